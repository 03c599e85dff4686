"""Guesses are limited on every route, without letting a stranger lock an account."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import pytest
import trio

from microos._base.addresses.networks import client_of, network_of
from microos._base.security.keyring import format_key
from microos.auth import _passwords as passwords
from microos.auth._guesses import (
    ACCOUNT_BURST,
    CLIENT_BURST,
    FAILURE_BURST,
    FAILURE_INTERVAL,
    NETWORK_INTERVAL,
    GuessLimiter,
    LeakyBuckets,
)
from microos.auth._secrets import HASHES_MAX
from microos.errors import MicroosError, OverloadedError, RejectedError
from microos.settings import Settings
from tests.support.admin_messages import invoke
from tests.support.simulator.scenario import Cluster, run_cluster

SETTINGS = Settings.local(secret=format_key(b"a" * 32))
PASSWORD = "correct horse"


@pytest.mark.sim
@pytest.mark.slow
def test_every_route_limits_guesses_but_accepts_a_generated_secret(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(passwords, "verify_secret", lambda secret, _: secret == PASSWORD)

    async def attempts(route: Callable[[str], Awaitable[object]], *secrets: str) -> Counter[str]:
        outcomes = Counter[str]()

        async def attempt(secret: str) -> None:
            try:
                await route(secret)
                outcomes["ok"] += 1
            except MicroosError as error:
                outcomes[error.reason] += 1

        async with trio.open_nursery() as nursery:
            for secret in secrets:
                nursery.start_soon(attempt, secret)
        return outcomes

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth
        await auth.accounts.create("ann", secret=PASSWORD, user=True)
        generated = await auth.accounts.create("billing")
        routes: list[Callable[[str, str], Awaitable[object]]] = [
            lambda name, secret: invoke(cluster[0], "token.issue", name=name, secret=secret),
            auth.issue,
            auth.accounts.authenticate,
            partial(auth.issue, address="any client key"),
        ]
        for route in routes:
            ann, billing = partial(route, "Ann"), partial(route, "billing")
            for target in (ann, billing):
                outcomes = await attempts(target, *map(str, range(30)))
                assert set(outcomes) == {"invalid_client", "rate_limit"}
                assert outcomes["invalid_client"] < FAILURE_BURST + HASHES_MAX

            # At the very same instant, rounding may have rejected the last guess of the burst.
            await cluster.sleep(0.01)
            await attempts(ann, "wrong")
            assert await attempts(billing, generated) == {"ok": 1}
            assert await attempts(ann, PASSWORD) == {"rate_limit": 1}
            await auth.issue("ann", PASSWORD, address="10.0.0.1")
            await cluster.sleep(HASHES_MAX * FAILURE_INTERVAL)
            assert await attempts(ann, PASSWORD) == {"ok": 1}
            await cluster.sleep(FAILURE_BURST * FAILURE_INTERVAL)

    run_cluster(scenario, 1, settings=SETTINGS)


@pytest.mark.slow
@pytest.mark.sim
def test_trivial_secrets_are_rejected_on_every_route() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node, name = cluster[0], "zbigniew.kowalczyk"
        await node.auth.accounts.create(name)
        routes: list[Callable[..., Awaitable[object]]] = [
            partial(node.auth.accounts.create, f"{name}@example.com", user=True),
            partial(node.auth.accounts.update, name),
            partial(invoke, node, "account.create", name=f"{name}@example.com"),
            partial(invoke, node, "account.update", name=name),
        ]
        for route in routes:
            for secret in ("k8Tq2mZ", "P@ssw0rd123", "Winter2026", "a" * 100, f"{name}1"):
                with pytest.raises((ValueError, RejectedError), match="too easy to guess") as found:
                    await route(secret=secret)
                assert secret not in str(found.value)
        with pytest.raises(ValueError, match="too easy to guess"):
            await routes[0](secret="")

    run_cluster(scenario, 1, settings=SETTINGS)


def guess(limiter: GuessLimiter, attempts: Iterable[tuple[str, str | None]], now: float = 0) -> int:
    """Try a wrong password for each name and address, and return how many were checked."""
    checked = 0
    for name, address in attempts:
        try:
            limiter.check(name, address, now)
        except OverloadedError:
            continue
        limiter.record_failure(name, address, now)
        checked += 1
    return checked


def test_failed_attempts_expire_one_by_one() -> None:
    limiter, attempts = GuessLimiter(), [("ann", "10.0.0.1")] * 100

    assert guess(limiter, attempts) == FAILURE_BURST
    assert guess(limiter, attempts, FAILURE_INTERVAL - 1) == 0
    assert guess(limiter, attempts, FAILURE_INTERVAL) == 1


def test_one_persistent_attacker_does_not_affect_its_neighbors() -> None:
    limiter = GuessLimiter()
    for now in range(1000):
        guess(limiter, [("ann", "10.0.0.1")], now)
        limiter.check("ann", "10.0.0.2", now)


def test_spraying_is_limited_but_spares_the_users_who_share_the_address() -> None:
    limiter = GuessLimiter()
    limiter.record_success("ann", "10.0.0.1")

    assert guess(limiter, ((f"user{n}", "10.0.0.1") for n in range(200))) == CLIENT_BURST
    limiter.check("ann", "10.0.0.1", 0)


def test_spraying_without_an_address_is_slowed_but_spares_the_other_accounts() -> None:
    limiter = GuessLimiter()
    spray = [(f"user{n}", None) for n in range(200)]
    for name, _ in spray:
        limiter.record_success(name, None)

    assert guess(limiter, spray * 10) == len(spray) + CLIENT_BURST
    limiter.check("bob", None, 0)


@pytest.mark.slow
def test_a_botnet_gets_one_guess_per_network_and_cannot_lock_the_user_out() -> None:
    limiter = GuessLimiter()
    limiter.record_success("ann", "10.0.0.250")
    botnet = [("ann", f"10.0.{n % 4}.{n // 4}") for n in range(400)]
    botnet += [("ann", f"2001:db8:0:{n:x}::1") for n in range(400)]

    assert guess(limiter, botnet) == ACCOUNT_BURST + 5
    limiter.check("ann", "10.0.0.250", 0)
    limiter.check("ann", "192.0.2.1", 0)
    assert guess(limiter, botnet, FAILURE_INTERVAL) == 1


def test_buckets_cannot_be_flushed_and_are_deleted_once_they_have_drained() -> None:
    buckets = LeakyBuckets(1, NETWORK_INTERVAL)
    for key in ("ann", "x" * 1_000_000, *range(20_000)):
        buckets.add(key, 0)

    assert buckets.wait("ann", 0) == NETWORK_INTERVAL
    buckets.add("x" * 1_000_000, NETWORK_INTERVAL)
    assert [len(key) for key in buckets._empty_at] == [16]


def test_clients_are_told_apart_by_their_address_or_ipv6_prefix() -> None:
    hosts = ("10.0.0.1", "::ffff:10.0.0.1", "::ffff:10.0.0.2", "2001:db8::1", "2001:db8::2%eth0")
    one, same, other, first, second = map(client_of, hosts)
    assert one == same != other
    assert first == second
    assert client_of("machine a") == network_of("machine a") != client_of("machine b")
