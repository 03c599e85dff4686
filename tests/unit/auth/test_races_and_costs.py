"""Races, caches and costs of authentication, which only a node's internals show."""

from collections import Counter
from functools import partial
from typing import Any

import pytest

import microos
from microos._kernel.net.links import LinkManager
from microos.auth import _issuer as issuer
from microos.auth import _passwords as passwords
from microos.auth import acting_as
from microos.auth._issuer import TokenIssuer
from microos.auth._messages import SigningKey
from microos.errors import ConflictError, NoQuorumError, UnauthorizedError
from microos.settings import AuthSettings
from tests.support.access import as_operator
from tests.support.scenarios.auth import (
    FOLLOW,
    PLAIN,
    SETTINGS,
    WEB,
    is_valid,
    log_in,
    reasons,
    services,
)
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.fixture
def hashes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record every secret that is verified against a hash."""
    compared: list[str] = []
    original = passwords.verify_secret

    def fits(secret: str, hash: str) -> bool:
        compared.append(secret)
        return original(secret, hash)

    monkeypatch.setattr(passwords, "verify_secret", fits)
    return compared


@pytest.fixture
def frames(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the frames sent over links, by channel."""
    sent: Counter[str] = Counter()
    original = LinkManager.send_each

    def send_each(self: LinkManager, node: Any, channel: Any, bodies: Any, **options: Any) -> int:
        sent[channel.name] += len(bodies)
        return original(self, node, channel, bodies, **options)

    monkeypatch.setattr(LinkManager, "send_each", send_each)
    return sent


def test_verifying_a_token_or_calling_with_it_costs_no_frames(frames: Counter[str]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a, b = cluster.nodes
        secret = await a.auth.accounts.create("billing")
        identity = await b.auth.verify((await a.auth.issue("billing", secret)).access_token)

        # A token adds nothing to the two frames of a call. Some rounds also include heartbeats.
        for who in (None, identity):
            counts = []
            with acting_as(who):
                for _ in range(20):
                    frames.clear()
                    await a.call(PLAIN[1])
                    counts.append(frames.total())
            assert counts.count(2) > 10

        unseen = await a.auth.issue("billing", secret)
        frames.clear()
        await b.auth.verify(unseen.access_token)
        assert frames.total() == 0

    run_cluster(scenario, 2, settings=SETTINGS, services=services)


def test_an_unknown_name_costs_a_hash_just_as_a_wrong_secret_does(hashes: list[str]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth
        await auth.accounts.create("billing")

        for name, wrong in (("billing", "wrong 1"), ("unknown", "wrong 2")):
            assert await reasons(partial(auth.issue, name, wrong)) == ["invalid_client"]
            assert wrong in hashes

    run_cluster(scenario, 1, settings=SETTINGS)


def test_concurrent_calls_share_one_renewal_of_the_services_token(hashes: list[str]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a = cluster[0]
        secret = await a.auth.accounts.create("worker", secret="correct horse", scopes=["write"])
        await cluster.open(2, auth=AuthSettings(client_id="worker", client_secret=secret))
        c = cluster[2]
        await c.wait_ready()

        async def call() -> None:
            assert await c.call(FOLLOW[0], []) == [("worker", "s2")]

        assert await reasons(*[call] * 100) == [""] * 100
        hashes.clear()
        await a.auth.revoke(await c.auth.token())
        assert await reasons(*[call] * 100) == [""] * 100
        assert hashes == [secret]

    run_cluster(scenario, 3, settings=SETTINGS, services=services, first=2, seeds=2)


def test_no_token_is_issued_for_a_secret_that_is_replaced_concurrently(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original = TokenIssuer._signing_key

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        secret = await node.auth.accounts.create("billing")

        async def find_key(self: TokenIssuer) -> SigningKey:
            await node.auth.accounts.update("billing", secret="a different secret")
            return await original(self)

        monkeypatch.setattr(TokenIssuer, "_signing_key", find_key)

        assert await reasons(lambda: node.auth.issue("billing", secret)) == ["invalid_client"]

    run_cluster(scenario, 1, settings=SETTINGS)


def test_a_new_node_makes_no_access_decision_before_it_has_the_policy() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].auth.accounts.create("root", scopes=["microos:admin"])
        await cluster[0].auth.policy.set_mode("enforce")
        with as_operator():
            await cluster[0].auth.policy.allow("s2.*")
        cluster.start(2)
        await cluster.machines[2].opened.wait()
        node = cluster[2]
        assert node.auth.policy.mode == "off"
        with pytest.raises(UnauthorizedError):
            await node.auth.policy._access.admit("s2.plain", "s0", "", scope=None, public=False)

    run_cluster(scenario, 3, settings=SETTINGS, services=services, first=2, seeds=2)


def test_a_running_stream_ends_when_its_token_is_revoked() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a, b = cluster[0], cluster[1]
        secret = await a.auth.accounts.create("ann", scopes=["write"])
        identity = await a.auth.verify((await a.auth.issue("ann", secret)).access_token)
        count = microos.remote("s1.count", yields=int)
        with acting_as(identity):
            async with a.call(count) as items:
                await anext(items)
                await a.auth.revoke(identity.token)
                revoked = cluster.now
                with pytest.raises(UnauthorizedError):
                    async for _ in items:
                        assert cluster.now - revoked < 1.0
        assert not b._kernel.access.streams

    run_cluster(scenario, 2, settings=SETTINGS, services=services)


def test_a_call_succeeds_when_the_callee_has_lost_the_token() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a, b = cluster.nodes
        secret = await a.auth.accounts.create("ann", scopes=["write"])
        token = await a.auth.issue("ann", secret)
        with acting_as(await a.auth.verify(token.access_token)):
            assert await a.call(FOLLOW[1], []) == [("ann", "s0")]
            (peer,) = [peer for peer in b._kernel.calls._peers.values() if peer.other is None]
            assert peer.connection._received_tokens
            peer.connection._received_tokens.clear()
            assert await a.call(FOLLOW[1], []) == [("ann", "s0")]

    run_cluster(scenario, 2, settings=SETTINGS, services=services)


def test_a_partitioned_node_issues_tokens_for_a_limited_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(issuer, "ACCESS_TOKEN_TTL_MAX", 6)
    monkeypatch.setattr("microos.auth._log.ACCESS_TOKEN_TTL_MAX", 6)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a, _, c = cluster.nodes
        secret = await a.auth.accounts.create("billing", scopes=["write"])
        await a.auth.accounts.create("web", **WEB)
        await a.auth.accounts.create("ann", secret="correct horse", scopes=["read"], user=True)
        await cluster.sleep(7.0)
        login = await log_in(c)
        cluster.partition([0, 1], [2])
        await cluster.sleep(2.0)

        token = await c.auth.issue("billing", secret)
        assert await is_valid(c, token.access_token)
        started = cluster.now
        with pytest.raises(NoQuorumError):
            await c.auth.logins.refresh("web", login.refresh_token, timeout=0.5)
        with pytest.raises(NoQuorumError):
            await c.auth.revoke(token.access_token, timeout=0.5)
        with pytest.raises(NoQuorumError):
            await c.auth.accounts.update("billing", disabled=True, timeout=0.5)
        assert cluster.now - started <= 1.5 + 3 * cluster.bounds.tick
        await cluster.sleep(4.0)
        with pytest.raises(NoQuorumError, match="partitioned for an hour"):
            await c.auth.issue("billing", secret)
        assert await is_valid(c, token.access_token)
        cluster.heal()
        await cluster.wait_until(lambda: not c.config.read("any").is_stale, 5.0)
        assert await is_valid(a, (await c.auth.issue("billing", secret)).access_token)
        with pytest.raises(ConflictError):
            await c.auth.accounts.create("billing")

    run_cluster(scenario, 3, settings=SETTINGS)
