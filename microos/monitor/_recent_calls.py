"""Condenses the nodes' call histories into what the rules for errors and latency need."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

import msgspec
from msgspec.structs import astuple, replace

from microos.discovery._record import is_internal
from microos.metrics._traffic import (
    LENGTHS,
    PERIODS,
    POINTS,
    CallStatistics,
    ClusterTraffic,
    TrafficHistory,
    start_of,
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
    points = int(WINDOW_MAX / LENGTHS[0])
    split = start_of(history.time, LENGTHS[0]) - (points - 1) * LENGTHS[0]
    calls = _merge(_between(history, split, split, inf), points)
    series = (*calls.endpoints.values(), *calls.routes.values())
    if not any(point.errors for each in series for point in each.values()):
        return calls
    # The archive has the older calls already merged, which is far cheaper with many nodes.
    has_archive = any(node.archive for node in history.nodes.values())
    after = history.time - WINDOW_MAX - LENGTHS[0] if has_archive else 0
    older = _merge(_between(history, 0, after, split), POINTS)

    def join(old: Mapping[str, Series], new: Mapping[str, Series]) -> dict[str, Series]:
        before = {name: {k: v for k, v in each.items() if k < split} for name, each in old.items()}
        return {name: {**before.get(name, {}), **new.get(name, {})} for name in {**old, **new}}

    return RecentCalls(*map(join, astuple(older), astuple(calls)))


def _between(
    history: TrafficHistory, archived_from: float, own_from: float, end: float
) -> TrafficHistory:
    """Return the history without the data points that needn't be decoded."""
    nodes = {
        name: replace(
            node,
            points=[each for each in node.points if own_from <= each[0] < end],
            archive=node.archive
            and {start: p for start, p in node.archive.items() if archived_from <= start < end},
        )
        for name, node in history.nodes.items()
    }
    return replace(history, nodes=nodes)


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
