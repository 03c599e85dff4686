"""A retention size is honored or rejected, and the log says so if it still can't reach it."""

import pytest

from microos._base import limits
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

GIB = 1 << 30


def test_a_size_that_the_log_cannot_hold_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        assert (await events.retention(size=4 * GIB)).size == 4 * GIB
        with pytest.raises(ValueError, match=r"at most 4 GiB.*Kafka"):
            await events.retention(size=4 * GIB + 1, seconds=60)
        policy = await events.retention()
        assert (policy.size, policy.seconds) == (4 * GIB, 24 * 3600)

    run_cluster(scenario, 1)


def test_a_log_that_many_topics_fill_early_says_so_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "EVENT_CHUNKS_MAX", 3)
    monkeypatch.setattr("microos.event._log.state_machine.CHUNK_TOPICS", 4)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for user in range(40):
            await cluster[0].events.topic(f"inbox.{user}", int).publish(1)
        assert not await cluster[0].events.search("inbox.0")
        assert len(cluster.logged("event.removed_early")) == 1

    run_cluster(scenario, 1)
