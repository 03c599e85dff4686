"""Access control on a real node: the scope of each admin operation, and the related commands."""

import io
import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from microos._admin.control.client import ControlClient
from microos._admin.operations import operations
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos._cli.commands import run
from microos.errors import RejectedError, UnauthorizedError
from tests.support.processes import CLUSTER, Process, Processes

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SECRET = format_key(bytes(range(KEY_SIZE)))

Microos = Callable[..., str]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Process]:
    """A node with a cluster secret."""
    with Processes(tmp_path, MICROOS_SECRET=SECRET) as nodes:
        yield nodes.form(1)[0]


@pytest.fixture
def microos(
    node: Process, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Microos:
    """Run `microos` in this process and return its output, prefixed with any non-zero exit code.

    Args:
        text: The text to send to stdin.
        token: The value of `MICROOS_TOKEN`.
    """

    def ask(line: str, text: str = "", token: str = "", secret: str = "") -> str:
        monkeypatch.setenv("MICROOS_NODE", node.address)
        monkeypatch.setenv("MICROOS_CLUSTER", CLUSTER)
        monkeypatch.setenv("MICROOS_TOKEN", token)
        monkeypatch.setenv("MICROOS_SECRET", secret)
        if not secret:
            monkeypatch.delenv("MICROOS_SECRET")
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        code = run(line.split())
        printed = capsys.readouterr()
        return f"{code} {printed.out}{printed.err}" if code else printed.out.rstrip("\n")

    return ask


def test_each_admin_operation_requires_its_scope(node: Process) -> None:
    def is_rejected(verb: str, token: str) -> bool:
        with ControlClient(node.address, cluster=CLUSTER, timeout=5.0, token=token) as client:
            with pytest.raises(RejectedError) as caught:
                next(client.stream(verb, unknown=1))  # No operation accepts this argument.
            return isinstance(caught.value, UnauthorizedError)

    scopes = [
        scope for scope in dict.fromkeys(each.scope for each in operations().values()) if scope
    ]
    secret = node.ask("account.create", name="ann", scopes=[*scopes, "other"])["secret"]
    tokens = {
        scope: node.ask("token.issue", name="ann", secret=secret, scopes=[scope])["token"]
        for scope in (*scopes, "other")
    }
    node.ask("account.create", name="root", scopes=["microos:admin"])
    node.ask("policy.mode", mode="enforce")

    for verb, operation in operations().items():
        scope = operation.scope
        if not scope:
            assert not is_rejected(verb, ""), verb
            continue
        if verb in ("members", "status", "doctor"):
            assert not is_rejected(verb, ""), verb
            continue
        allowed = {scope, "microos:admin"} | (
            {"microos:admin:read"} if scope.endswith(":read") else set()
        )
        assert is_rejected(verb, ""), verb
        assert is_rejected(verb, tokens["other"]), verb
        assert is_rejected(verb, tokens["microos:admin:read"]) == (
            "microos:admin:read" not in allowed
        ), verb
        assert not any(is_rejected(verb, tokens[each]) for each in allowed), verb

    # A stream is terminated when its account loses access.
    with (
        ControlClient(
            node.address, cluster=CLUSTER, timeout=5.0, token=tokens["microos:config:read"]
        ) as client,
        client.stream("config.watch", path="limits") as states,
    ):
        assert next(states)["value"] is None
        with ControlClient(
            node.address, cluster=CLUSTER, timeout=5.0, token=tokens["microos:admin"]
        ) as admin:
            admin.call("account.disable", name="ann")
        with pytest.raises(UnauthorizedError):
            next(states)


def test_commands_manage_accounts_tokens_and_rules(microos: Microos) -> None:
    # Accounts and their tokens.
    assert (
        microos("account create Ann --user --scope microos:admin", "correct horse")
        == "account Ann created"
    )
    secret = microos("account create billing --scope microos:kv:read --meta team=shop")
    assert len(secret) == 43
    ann = microos("token issue ann --ttl 5m", "correct horse")
    billing = microos("token issue billing", secret)
    assert microos("token issue ann", "wrong horse").startswith("5 microos: incorrect account name")
    assert microos("token show", ann).startswith("ann, until ")
    accounts = json.loads(microos("account list --json"))
    assert [(each["name"], each["kind"]) for each in accounts] == [
        ("ann", "user"),
        ("billing", "service"),
    ]

    # Try the rules out before enforcing them.
    assert "the policy is off" in microos("policy mode enforce")
    microos("policy mode permissive")
    assert microos("policy allow kv.*/carts --scope microos:kv:read") == (
        "rule 1 allows kv.*/carts to the scope 'microos:kv:read'"
    )
    microos("kv put stock book 1", token=ann)
    trial = microos("policy mode enforce", token=ann)
    assert trial.startswith("2 ")
    assert "kv.write/stock" in trial
    microos("policy allow kv.*/stock --scope microos:admin", token=ann)
    assert "kv.write/stock" not in microos("policy denials", token=ann)
    microos("policy mode enforce --yes", token=ann)

    # From now on, each command needs a token with the right scope.
    assert microos("kv get carts ann").startswith("5 microos: microos.kv.get: a token is required")
    assert microos("kv get carts ann", token=billing).startswith("1 microos: key 'ann' not found")
    assert microos("kv get stock book", token=billing).startswith("5 ")
    assert microos("kv put carts ann 1", token=billing).startswith("5 ")
    assert microos("policy explain microos.kv.put --account billing", token=ann) == (
        "denied: the endpoint requires the scope 'microos:kv:write'"
    )
    assert microos("policy explain kv.read/carts --account billing", token=ann).startswith(
        "allowed: rule 1 "
    )
    microos("config set db.password hunter2 --text --secret", token=ann)
    assert microos("config get db", token=ann) == '{"password":"(secret)"}'
    assert microos("config get db --reveal", token=ann, secret=SECRET) == '{"password":"hunter2"}'
    assert microos("config get db --reveal", token=billing, secret=SECRET).startswith("5 ")
    microos("config set limits 1 --reason trial", token=ann)
    assert "use config.read/limits instead" in microos(
        "policy allow config.read/limits.hour", token=ann
    )
    assert "is the last account" in microos("account update ann --scope microos:kv:read", token=ann)
    microos("account disable billing", token=ann)
    assert microos("kv get carts ann", token=billing).startswith("5 ")
    assert microos("token revoke --yes", ann, token=ann) == "token revoked"
    assert "revoked" in microos("services", token=ann)

    # Recover from losing the only administrator's password.
    assert "without the cluster secret" in microos("account recover ann --yes")
    wrong = format_key(bytes(KEY_SIZE))
    assert microos("account recover ann --yes", secret=wrong).startswith("5 ")
    new = microos("account recover ann --yes", secret=SECRET)
    ann = microos("token issue ann", new)
    records = json.loads(microos("audit --json", token=ann))
    assert ("reject token", "revoked") in {(each["action"], each["target"]) for each in records}
    changes = [each for each in records if each["action"] != "reject token"]
    assert [(change["actor"], change["action"], change["target"]) for change in changes[:4]] == [
        ("(cluster secret)", "change account", "ann"),
        ("ann", "revoke token", "ann"),
        ("ann", "change account", "billing"),
        ("ann", "set config", "limits"),
    ]
    assert not any(text in str(records) for text in (secret, new, "horse", ann, billing))
