"""Acceptance tests for retiring a cluster secret."""

from __future__ import annotations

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
