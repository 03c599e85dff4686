"""Admin requests share the traffic reports that they collect from the cluster."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from microos._admin import cluster_view
from microos._base.timing.clock import SystemClock
from microos.metrics._traffic import NodeTraffic


async def test_concurrent_requests_query_the_nodes_once(
    monkeypatch: pytest.MonkeyPatch, mock_clock: MockClock
) -> None:
    queries = []
    history = b"calls"
    report = NodeTraffic("1.0", 5.0, 100, 7, {}, [(0, history)], history, {0: history})

    async def read(period: int) -> Any:
        queries.append(period)
        await trio.lowlevel.checkpoint()
        return SimpleNamespace(nodes={"n1": report})

    monkeypatch.setattr(cluster_view, "TrafficSummary", lambda reports, period: reports)
    node = SimpleNamespace(history=SimpleNamespace(read=read))
    view: Any = SimpleNamespace(node=node, period=300, states={"n1": "alive"})
    caller: Any = SimpleNamespace(clock=SystemClock())
    cache = cluster_view._TrafficCache()

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(cache.get, view, caller)
    assert queries == [300]

    mock_clock.jump(2 * cluster_view.MAX_AGE)
    await wait_all_tasks_blocked()
    assert not cache._summaries, "an outdated summary is freed without another request"
    assert cache.last_reports == {"n1": NodeTraffic("1.0", 5.0, 100, 7, {}, [], b"", None)}
    await cache.get(view, caller)
    assert queries == [300, 300]
