"""Condenses the nodes' call histories into what the rules for errors and latency need."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from microos.discovery._record import is_internal
from microos.metrics._traffic import (
    LENGTHS,
    PERIODS,
    POINTS,
    CallStatistics,
    ClusterTraffic,
    TrafficHistory,
)

WINDOW_MIN, WINDOW_MAX = 2 * LENGTHS[0], 6 * LENGTHS[0]
"""The rules examine the data points that began within the last `WINDOW_MIN` seconds. Where there is
too little traffic for a verdict, they go back up to `WINDOW_MAX`.
"""

Series = Mapping[int, CallStatistics]
"""The calls in each data point that has any, keyed by the point's Unix start time."""


class RecentCalls(msgspec.Struct, frozen=True):
    """The calls of the last minutes, as measured by their callers."""

    endpoints: Mapping[str, Series] = {}
    """The calls to each endpoint, each counted once by its final outcome."""
    instances: Mapping[str, Series] = {}
    """The attempts sent to each instance, keyed by `SERVICE@NODE`."""
    routes: Mapping[str, Series] = {}
    """The HTTP requests, as measured by their servers, keyed by `APPLICATION METHOD ROUTE`."""


def recent_calls(history: TrafficHistory) -> RecentCalls:
    """Merge the nodes' data points. The older ones are only decoded to date a failure."""
    calls = _merge(history, int(WINDOW_MAX / LENGTHS[0]))
    series = (*calls.endpoints.values(), *calls.routes.values())
    has_errors = any(point.errors for each in series for point in each.values())
    if has_errors and any(node.archive for node in history.nodes.values()):
        # The archive has the older calls already merged, which is far cheaper with many nodes.
        after = history.time - WINDOW_MAX - LENGTHS[0]
        nodes = {
            name: replace(node, points=[each for each in node.points if each[0] >= after])
            for name, node in history.nodes.items()
        }
        history = replace(history, nodes=nodes)
    return _merge(history, POINTS) if has_errors else calls


def _merge(history: TrafficHistory, points: int) -> RecentCalls:
    traffic = ClusterTraffic(history, PERIODS[0], is_live=True, live_points=points)

    def of_kind(kind: str) -> dict[str, Series]:
        groups = traffic.group_by(lambda _, other, name: name if other == kind else None)
        return {
            name: {
                start: calls
                for start, calls in zip(traffic.starts, series.points, strict=True)
                if calls.count
            }
            for name, series in groups.items()
            if not is_internal(name)
        }

    return RecentCalls(of_kind("rpc"), of_kind("attempt"), of_kind("http"))


def latest(series: Series, now: float, enough: int) -> CallStatistics:
    """Return the calls of the shortest window that has `enough` of them, or else the longest."""
    total = CallStatistics()
    for begin in sorted(series, reverse=True):
        if begin <= now - (WINDOW_MIN if total.count >= enough else WINDOW_MAX):
            break
        total.add(series[begin])
    return total
