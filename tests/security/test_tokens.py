"""Forged tokens and codes achieve nothing and cost little, and no secret can be stolen."""

from base64 import b64encode, urlsafe_b64encode
from collections import Counter
from functools import partial
from typing import Any

import pytest

from microos._base.security.actors import acting_as
from microos._base.security.keyring import Keyring, format_key
from microos._base.telemetry.log_record import record_of
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.net.links import LinkManager
from microos.auth import _rejections as rejections
from microos.auth._tokens import base64url, decrypt_key
from microos.errors import UnauthorizedError
from microos.settings._settings import tune
from tests.support.access import as_operator
from tests.support.scenarios.auth import (
    CHALLENGE,
    PLAIN,
    REDIRECT,
    SETTINGS,
    VERIFIER,
    WEB,
    is_valid,
    reasons,
    services,
)
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.token_issuer import Issuer

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_tokens_with_unknown_keys_cost_few_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    looks = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        secret = await node.auth.accounts.create("ann")
        token = (await node.auth.issue("ann", secret)).access_token
        barrier = ReplicatedLog.barrier

        async def look(log: ReplicatedLog, *, timeout: float) -> None:
            looks.append(timeout)
            await barrier(log, timeout=timeout)

        monkeypatch.setattr(ReplicatedLog, "barrier", look)
        for number in range(20):
            header = f'{{"alg": "ES256", "typ": "at+jwt", "kid": "{number}"}}'
            forged = ".".join([base64url(header.encode()), *token.split(".")[1:]])
            assert not await is_valid(node, forged)
            await cluster.sleep(0.01)

    run_cluster(scenario, 1, settings=SETTINGS)

    assert len(looks) == 1


def test_unknown_codes_and_refresh_tokens_cost_few_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth
        await auth.accounts.create("web", **WEB)
        revision, barrier = auth._state_machine.revision, ReplicatedLog.barrier

        async def look(log: ReplicatedLog, *, timeout: float) -> None:
            looks.append(timeout)
            await barrier(log, timeout=timeout)

        monkeypatch.setattr(ReplicatedLog, "barrier", look)
        exchange = partial(auth.logins.exchange, "web", "x", redirect=REDIRECT, verifier=VERIFIER)
        refresh = partial(auth.logins.refresh, "web", f"{'x' * 24}.x")
        assert await reasons(*[exchange, refresh] * 20) == ["invalid_grant"] * 40
        assert auth._state_machine.revision == revision

    run_cluster(scenario, 1, settings=SETTINGS)

    assert len(looks) == 1


def test_invalid_tokens_are_audited_without_flooding_the_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rejections, "INTERVAL", 5.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth
        token = (await auth.issue("ann", await auth.accounts.create("ann"))).access_token
        sign = partial(
            auth._issuer.tokens.sign,
            auth.accounts._stored("ann"),
            (),
            key=await auth._issuer._signing_key(),
            keyring=auth._issuer.keyring(),
            id="1",
            client="ann",
        )
        tokens = {
            "forged": f"{token[:-8]}AAAAAAAA",
            "expired": sign(ttl=-60),
            "foreign": Issuer().token(),
        }
        earlier = auth.audit()

        for problem, invalid in [*tokens.items()] * 50:
            with pytest.raises(UnauthorizedError) as caught:
                await auth.verify(invalid)
            assert caught.value.facts["problem"] == problem
        await cluster.sleep(4 * rejections.INTERVAL)

        records = [record for record in auth.audit() if record not in earlier]
        assert Counter((each.action, each.target) for each in records) == {
            ("reject token", problem): 2 for problem in tokens
        }
        assert any(each.details.endswith("it has expired (and 48 more)") for each in records)

    run_cluster(scenario, 1, settings=SETTINGS)


def encodings(secret: bytes) -> set[bytes]:
    """Return the encodings in which `secret` might leak."""
    return {secret, secret.hex().encode(), b64encode(secret).rstrip(b"=")} | {
        urlsafe_b64encode(secret).rstrip(b"=")
    }


def test_no_secret_is_stored_sent_or_logged_in_plaintext(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scan every byte that a scenario produces. The public name `billing` is the control."""
    sent: list[bytes] = []
    original, seal = LinkManager.send_each, Keyring.encrypt

    def send_each(self: LinkManager, node: Any, channel: Any, bodies: Any, **options: Any) -> int:
        sent.extend(bodies)
        return original(self, node, channel, bodies, **options)

    def seal_datagram(self: Keyring, *arguments: Any) -> bytes:
        sent.append(arguments[-1])
        return seal(self, *arguments)

    monkeypatch.setattr(LinkManager, "send_each", send_each)
    monkeypatch.setattr(Keyring, "encrypt", seal_datagram)
    places: dict[str, bytes] = {}
    secrets: list[str] = ["correct horse", "battery staple", format_key(b"a" * 32)]
    keys: list[bytes] = [b"a" * 32]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a, b, c = cluster.nodes
        secrets.append(await a.auth.accounts.create("billing", scopes=["read"]))
        await a.auth.accounts.create("ann", secret=secrets[0], scopes=["read"], user=True)
        await a.auth.accounts.create("web", **WEB)
        await a.auth.accounts.create("root", scopes=["microos:admin"])
        for _ in range(2):
            await a.auth.rotate()
            code = await a.auth.logins.authorize(
                "web", "ann", scopes=["read"], redirect=REDIRECT, challenge=CHALLENGE
            )
            login = await b.auth.logins.exchange("web", code, redirect=REDIRECT, verifier=VERIFIER)
            again = await c.auth.logins.refresh("web", login.refresh_token)
            for refresh in (login.refresh_token, again.refresh_token):
                secrets.extend(refresh.split("."))
            secrets.extend([code, VERIFIER])
        await reasons(partial(c.auth.logins.refresh, "web", login.refresh_token))
        await reasons(partial(a.auth.issue, "billing", "battery staple"))
        await a.auth.accounts.update("ann", secret="battery staple")
        await a.auth.policy.set_mode("enforce")
        with as_operator():
            await a.auth.policy.deny("s1.*")
        await cluster.sleep(0.5)
        token = await a.auth.issue("billing", secrets[3])
        with acting_as(await a.auth.verify(token.access_token)):
            assert await reasons(partial(a.call, PLAIN[1])) == ["forbidden"]
        await cluster.sleep(1.0)

        state_machine, keyring = a.auth._state_machine, a._kernel.keyring
        assert keyring is not None
        keys.extend(decrypt_key(key, keyring) for key in state_machine.keys.values())
        for member in cluster.machines:
            files = member.memory_disk.seen()
            assert any(name.endswith(".snap") for name in files)
            places.update({f"{member.name} {name}": data for name, data in files.items()})
        with as_operator():
            responses = (
                a.auth.accounts.list(),
                a.auth.audit(),
                a.auth.policy.rules(),
                a.statistics(),
                login,
            )
        places["responses"] = repr(responses).encode()
        places["log lines"] = "\n".join(
            f"{note.what!r} {record_of(note.source, note.what)}" for note in cluster.notes
        ).encode()
        places["packets"] = b"\n".join(sent)

    settings = tune(SETTINGS, raft={"snapshot_after_entries": 10})
    run_cluster(scenario, 3, settings=settings, services=services)

    hidden = set().union(*(encodings(text.encode()) for text in secrets), *map(encodings, keys))
    assert [name for name, data in places.items() if any(text in data for text in hidden)] == []
    for name in ("responses", "log lines", "packets"):
        assert b"billing" in places[name], name
    for member in ("n0", "n1", "n2"):
        assert any(b"billing" in data for name, data in places.items() if name.startswith(member))
