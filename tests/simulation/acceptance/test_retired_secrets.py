"""Acceptance tests for retiring a cluster secret."""

import pytest

from microos.settings import Settings
from tests.support.scenarios.auth import is_valid
from tests.support.scenarios.keys import A, B, key_ids
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_removing_a_secret_ends_the_signing_keys_that_it_protected() -> None:
    old, new = A, B

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        secret = await cluster[0].auth.accounts.create("billing")
        tokens = []
        for secrets in (f"{new},{old}", new):
            tokens.append((await cluster[0].auth.issue("billing", secret)).access_token)
            assert await is_valid(cluster[0], tokens[0])
            await cluster.stop(0)
            cluster.start(0, secret=secrets)
            await cluster.ready()
            await cluster.sleep(1.0)

        assert [await is_valid(cluster[0], token) for token in tokens] == [False, True]
        assert len(key_ids(cluster[0])) == 1

    run_cluster(scenario, 1, settings=Settings.local(secret=old))


def test_changing_the_secret_excludes_a_machine_that_returns_with_its_disk() -> None:
    old, new = A, B
    remaining, excluded = (0, 1, 3), 2

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("password", "known", secret=True)
        await cluster[excluded].config.read_latest("password")
        http_token = cluster[excluded].http_token
        cluster.crash(excluded, power=False)
        cluster.start(3)
        await cluster.wait_until(
            lambda: set(cluster[0].statistics().voters) == {"n0", "n1", "n3"}, 60.0
        )

        for secrets in (f"{old},{new}", f"{new},{old}", new):
            for number in remaining:
                await cluster.stop(number)
                await cluster.open(number, secret=secrets)
                await cluster[number].wait_ready(30.0)
                await cluster.sleep(2.0)
        assert cluster[0].config.get("password") == "known"
        await cluster[0].config.set("password", "changed", secret=True)
        cluster.start(excluded)
        await cluster.sleep(10.0)

        assert cluster[excluded].statistics().members_alive == 1
        assert cluster[excluded].config.get("password") != "changed"
        assert cluster[0].statistics().members_alive == len(remaining)
        assert cluster[0].http_token != http_token

    settings = Settings.local(secret=old, raft={"dead_after": 10.0})
    run_cluster(scenario, 4, first=3, settings=settings)
