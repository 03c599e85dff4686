"""Failover timeouts follow a lasting slowdown, but not a single delay."""

from collections import Counter
from typing import Any

import pytest

from microos import Settings
from microos._kernel.consensus.ask_member.queries import MemberQuery
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.membership.patience import FACTOR_MAX, MEMORY
from tests.support.scenarios.backpressure import gather
from tests.support.scenarios.clients import following
from tests.support.scenarios.starvation import starve
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_only_slow_responses_in_a_row_make_a_client_patient() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def write_slowly() -> None:
            cluster.pause(followed, 0.7)
            await gather([lambda: shelves.incr("book")] * 5)

        await cluster.ready()
        client, followed = await following(cluster, 3)
        patience = client._kernel.members.patience
        shelves = client.kv.bucket("shelves", int, durable=True)
        await shelves.incr("book")

        await write_slowly()
        assert patience.factor == 1.0
        await write_slowly()
        assert patience.factor > 2.0

        await shelves.incr("book")
        assert patience.factor == 1.0

        await write_slowly()
        await write_slowly()
        await cluster.sleep(MEMORY + 0.1)
        assert patience.factor == 1.0

    run_cluster(scenario, 4, first=3, settings=Settings.lan())


@pytest.mark.slow
def test_a_client_does_not_start_its_reads_over_on_another_starved_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    attempts: Counter[str] = Counter()
    ask_once = MemberQuery.ask_once

    def count(query: MemberQuery[Any, Any], *arguments: Any) -> Any:
        attempts[query._endpoint] += 1
        return ask_once(query, *arguments)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client, _ = await following(cluster, 3)
        shelves = client.kv.bucket("shelves", int, durable=True)
        await shelves.put("book", 1)
        starve(cluster, range(3), 90.0, wait=0.5)
        await cluster.sleep(15.0)
        monkeypatch.setattr(MemberQuery, "ask_once", count)

        for _ in range(20):
            assert await shelves.get("book", timeout=30.0) == 1

        assert 20 <= attempts["microos.kv.durable"] <= 24  # A few may run into an election.

    run_cluster(scenario, 4, first=3, settings=Settings.lan())


@pytest.mark.slow
def test_an_idle_client_learns_from_gossip_to_wait_for_starved_members() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client, _ = await following(cluster, 3)
        group = client._kernel.log.group
        assert isinstance(group, ClientGroup)
        ordinary = group.stream.timeout

        starve(cluster, range(3), 20.0, wait=0.3)
        await cluster.sleep(20.0)

        assert group.stream.timeout == FACTOR_MAX * ordinary

    run_cluster(scenario, 4, first=3, settings=Settings.lan())
