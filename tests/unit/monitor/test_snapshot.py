"""A snapshot keeps its deadline, and records what it couldn't read."""

from typing import Any

import pytest
import trio

from microos.event._parts import EventParts
from microos.monitor._evidence.snapshot import DEADLINE_MARGIN, take_snapshot
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_a_read_that_hangs_is_given_up_at_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(_: EventParts) -> Any:
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        monkeypatch.setattr(EventParts, "all_groups", hang)
        sources = cluster[0].monitor._evaluator._node
        started = cluster.now

        snapshot = await take_snapshot(sources, timeout=1.0, earlier=None)

        assert cluster.now - started == pytest.approx(1.0 + DEADLINE_MARGIN, abs=0.05)
        assert snapshot.unknown == {"the consumer groups": "no response within 1 s"}

    run_cluster(scenario, 1, seeds=1)
