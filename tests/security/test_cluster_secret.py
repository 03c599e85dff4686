"""The cluster secret has no default, can't be bypassed, and can be replaced."""

import ast
import re
from pathlib import Path

import pytest

from microos._admin.control.client import ControlClient
from microos._base import limits
from microos.auth._messages import AddSigningKey
from microos.auth._passwords import create_recovery_proof
from microos.auth._tokens import new_key
from microos.errors import RejectedError, UnauthorizedError
from microos.settings import Settings
from microos.settings._settings import _FIELD_TYPES
from tests.support.processes import CLUSTER, Processes, eventually, free_port
from tests.support.scenarios.auth import WEB, is_valid, log_in
from tests.support.scenarios.keys import A, B, encrypted, key_ids
from tests.support.simulator.scenario import Cluster, run_cluster

ROOT = Path(__file__).parents[2] / "microos"


@pytest.mark.slow
def test_no_key_is_built_in() -> None:
    constants = {
        constant.value
        for path in sorted(ROOT.rglob("*.py"))
        for constant in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(constant, ast.Constant)
    }

    assert Settings().secret is None
    assert all(getattr(Settings, preset)().secret is None for preset in ("local", "lan", "wan"))
    for constant in constants:
        assert not (isinstance(constant, bytes) and len(constant) == limits.KEY_SIZE)
        assert not (isinstance(constant, str) and re.fullmatch(r"[\w+/-]{43}=", constant))


def test_no_setting_disables_tls_verification() -> None:
    words = ("insecure", "verify", "plain", "skip", "trust", "tls")
    source = (ROOT / "_kernel/net/tls.py").read_text(encoding="utf-8")

    suspicious = [name for name in _FIELD_TYPES if any(word in name for word in words)]
    # These only affect the headers that proxies add.
    assert suspicious == ["http.trusted_proxies", "http.trust_request_start"]
    assert "settings" not in source
    assert source.count("verify_mode") == source.count("verify_mode = ssl.CERT_REQUIRED") == 1


@pytest.mark.sim
@pytest.mark.slow
def test_keys_can_be_rotated_in_a_running_cluster() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for step, keys in enumerate((f"{A},{B}", f"{B},{A}", B)):
            for number in range(3):
                await cluster.stop(number)
                cluster.start(number, secret=keys)
                await cluster.ready()
                await cluster[number].config.set("step", step)
                await cluster.sleep(1.0)
        cluster.start(3, secret=B)
        await cluster.ready()
        cluster.start(4, secret=A)
        await cluster.sleep(10.0)

        state = await cluster[3].config.read_latest("step")
        assert (state.value, state.version) == (2, 9)
        assert all(node.statistics().members_alive == 4 for node in cluster.nodes[:4])
        assert cluster[4].statistics().members_alive == 1
        assert [type(n.what).__name__ for n in cluster.notes if n.source == "gossip"].count(
            "MemberSuspected"
        ) == 0

    run_cluster(scenario, 5, first=3, settings=encrypted(A))


@pytest.mark.sim
@pytest.mark.slow
def test_a_removed_secret_authenticates_nothing() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        secret = await node.auth.accounts.create("ann", user=True, scopes=["read"])
        await node.auth.accounts.create("web", **WEB)
        login = await log_in(node)
        # A full key table must not prevent the replacement.
        while len(key_ids(node)) < limits.SIGNING_KEYS_MAX:
            await node.auth.rotate()
        old_keyring, old_http_token = node.auth._issuer.keyring(), node.http_token
        backup = await node.backup()

        await cluster.stop(0)
        cluster.start(0, secret=B)
        await cluster.ready()
        node, auth = cluster[0], cluster[0].auth

        assert not await is_valid(node, login.access_token)
        assert node.http_token != old_http_token
        renewed = await auth.logins.refresh("web", login.refresh_token)
        assert await is_valid(node, renewed.access_token)
        with pytest.raises(UnauthorizedError, match="incorrect cluster secret"):
            await auth.accounts.recover("eve", create_recovery_proof(old_keyring, "eve", bytes(12)))
        with pytest.raises(RejectedError, match="different secret"):
            await node.restore(backup)

        # A key under the old secret is invalid even if it is committed afterward.
        late = new_key(node._kernel.runtime.entropy, old_keyring, 0)
        (current_id,) = key_ids(node)
        await auth._log.submit(AddSigningKey(auth._log.audit_context(), late, current_id), 5.0)
        assert late.id not in key_ids(node)
        token = (await auth.issue("ann", secret)).access_token
        assert await is_valid(node, token)

        await cluster.stop(0)
        cluster.machines[0].memory_disk.add("unsecured", b"")
        cluster.start(0, secret=None)
        await cluster.ready()
        assert not await is_valid(cluster[0], token)

    run_cluster(scenario, 1, settings=encrypted(A))


@pytest.mark.proc
@pytest.mark.slow
@pytest.mark.system
def test_node_without_key_is_rejected_and_rolling_restarts_rotate_keys(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text(A)
    secret.chmod(0o600)

    with Processes(tmp_path) as nodes:
        nodes.form(3, "--secret-file", str(secret))
        [a, *_] = nodes.all
        a.set("limits", 1)

        rejected = a.status()["counters"].get("links.plain", 0)
        plain = nodes.add("p", free_port(), a.address)
        plain.start()
        eventually(
            lambda: a.status()["counters"].get("links.plain", 0) > rejected, "a has rejected p"
        )
        assert plain.states() == {"p": "alive"}
        assert sorted(a.states()) == ["a", "b", "c"]
        plain.kill()

        for step, keys in enumerate((f"{A},{B}", f"{B},{A}", B), 2):
            secret.write_text(keys)
            for node in nodes.all[:3]:
                node.kill()
                node.start()
                nodes.wait_until_formed()
            a.set("limits", step)
            assert a.read("limits")["version"] == step

        with ControlClient(a.address, cluster=CLUSTER, timeout=5.0, secret=B) as client:
            assert client.call("config.get", path="limits", latest=True)["value"] == 4
        with pytest.raises(UnauthorizedError):
            ControlClient(a.address, cluster=CLUSTER, timeout=5.0, secret=A)
