"""Brute-force protection for secrets."""

from __future__ import annotations

import pytest
import trio

from microos._security.keyring import format_key
from microos.auth import _passwords as passwords
from microos.auth import _secrets as secrets
from microos.auth._secrets import FAILURE_BURST, FAILURE_INTERVAL, GuessLimiter, network_of
from microos.errors import MicroosError, OverloadedError
from microos.settings import Settings
from tests.admin.messages import invoke
from tests.sim.scenario import Cluster, run_cluster


@pytest.mark.sim
@pytest.mark.slow
def test_secrets_cannot_be_guessed_with_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    compared = []

    def fits(secret: str, hash: str) -> bool:
        compared.append(secret)
        return secret == "right"

    monkeypatch.setattr(passwords, "verify_secret", fits)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.auth.accounts.create("billing", secret="right")
        found = []

        async def attempt(secret: str, name: str = "billing") -> None:
            try:
                await invoke(node, "token.issue", name=name, secret=secret)
                found.append("")
            except MicroosError as error:
                found.append(error.reason)

        async with trio.open_nursery() as nursery:
            for number in range(30):
                nursery.start_soon(attempt, str(number))
        assert sorted(set(found)) == ["invalid_client", "rate_limit"]
        assert len(compared) < FAILURE_BURST + secrets.HASHES_MAX

        # The lockout is brief and applies only to this client.
        found.clear()
        await attempt("right")
        await node.auth.issue("billing", "right", address="10.0.0.1")
        await cluster.sleep(2 * FAILURE_INTERVAL)
        await attempt("right")
        assert found == ["rate_limit", ""]

    run_cluster(scenario, 1, seed=1, settings=Settings.local(secret=format_key(b"a" * 32)))


def test_long_names_of_unknown_accounts_are_not_kept() -> None:
    guesses = GuessLimiter()

    guesses.record_failure("x" * 1_000_000, "10.0.0.1", 0.0)

    assert sum(len(name) for name, _ in guesses._due) < 1000


def test_failed_attempts_expire_one_by_one() -> None:
    guesses = GuessLimiter()
    for _ in range(FAILURE_BURST):
        guesses.check("Ann", "10.0.0.1", 0.0)
        guesses.record_failure("ann", "10.0.0.1", 0.0)

    with pytest.raises(OverloadedError):
        guesses.check("ann", "10.0.0.1", FAILURE_INTERVAL - 1)
    guesses.check("ann", "10.0.0.2", 0.0)
    guesses.check("ann", "10.0.0.1", FAILURE_INTERVAL)


def test_clients_are_told_apart_by_their_network() -> None:
    hosts = ("10.0.0.1", "::ffff:10.0.0.1", "::ffff:10.0.0.2", "2001:db8::1", "2001:db8::2")
    one, same, other, first, second = map(network_of, hosts)
    assert one == same != other
    assert first == second
