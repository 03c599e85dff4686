"""Condenses the nodes' call histories into what the rules for errors and latency need."""

from collections.abc import Mapping
from math import inf

import msgspec
from msgspec.structs import replace

from microos.discovery._record import is_internal
from microos.metrics._traffic import (
    LENGTHS,
    PERIODS,
    POINTS,
    CallSeries,
    CallStatistics,
    ClusterTraffic,
    TrafficHistory,
    start_of,
)

WINDOW_MIN = 2 * LENGTHS[0]
WINDOW_MAX = 6 * LENGTHS[0]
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
    by_caller: Mapping[str, Mapping[str, Series]] = {}
    """Like `instances`, but for each calling service or application, and only the last minute."""
    endpoints_by_caller: Mapping[str, Mapping[str, Series]] = {}
    """The same for `endpoints`. A call to a service that is down makes no attempt."""


def recent_calls(history: TrafficHistory) -> RecentCalls:
    """Merge the nodes' data points. The older ones are only decoded to date a failure."""
    length = LENGTHS[0]
    points = int(WINDOW_MAX / length)
    split = start_of(history.time, length) - (points - 1) * length
    traffic = _decode(_between(history, archived_from=split, own_from=split, end=inf), points)
    recent = _merge(traffic)
    if not any(map(_has_errors, [*recent.endpoints.values(), *recent.routes.values()])):
        return recent

    # The archive has the older calls already merged, which is far cheaper with many nodes.
    has_archive = any(node.archive for node in history.nodes.values())
    own_from = history.time - WINDOW_MAX - length if has_archive else 0
    earlier = _between(history, archived_from=0, own_from=own_from, end=split)
    older = _merge(_decode(earlier, POINTS))
    return RecentCalls(
        endpoints=_join(older.endpoints, recent.endpoints, split),
        instances=_join(older.instances, recent.instances, split),
        routes=_join(older.routes, recent.routes, split),
        by_caller=_by_caller(traffic, "attempt"),
        endpoints_by_caller=_by_caller(traffic, "rpc"),
    )


def _has_errors(series: Series) -> bool:
    return any(point.errors or point.shed for point in series.values())


def _join(
    older: Mapping[str, Series], recent: Mapping[str, Series], split: int
) -> dict[str, Series]:
    """Combine the points of `older` that begin before `split` with all points of `recent`."""
    joined: dict[str, Series] = {}
    for name in {**older, **recent}:
        before = {begin: calls for begin, calls in older.get(name, {}).items() if begin < split}
        joined[name] = {**before, **recent.get(name, {})}
    return joined


def _between(
    history: TrafficHistory, *, archived_from: float, own_from: float, end: float
) -> TrafficHistory:
    """Return the history without the data points that needn't be decoded."""
    nodes = {}
    for name, node in history.nodes.items():
        points = [(begin, point) for begin, point in node.points if own_from <= begin < end]
        archive = node.archive
        if archive is not None:
            archive = {
                begin: point for begin, point in archive.items() if archived_from <= begin < end
            }
        nodes[name] = replace(node, points=points, archive=archive)
    return replace(history, nodes=nodes)


def _decode(history: TrafficHistory, points: int) -> ClusterTraffic:
    return ClusterTraffic(history, PERIODS[0], is_live=True, live_points=points)


def _merge(traffic: ClusterTraffic) -> RecentCalls:
    def of_kind(kind: str) -> dict[str, Series]:
        groups = traffic.group_by(lambda _, other, name: name if other == kind else None)
        return {
            name: _by_start(series, traffic)
            for name, series in groups.items()
            if not is_internal(name)
        }

    return RecentCalls(of_kind("rpc"), of_kind("attempt"), of_kind("http"))


def _by_caller(traffic: ClusterTraffic, wanted: str) -> dict[str, dict[str, Series]]:
    """Return the series of the `wanted` kind, such as "rpc", by caller and then by target."""

    def key(caller: str, kind: str, name: str) -> tuple[str, str] | None:
        return (caller, name) if kind == wanted else None

    by_caller: dict[str, dict[str, Series]] = {}
    for (caller, name), series in traffic.group_by(key).items():
        by_caller.setdefault(caller, {})[name] = _by_start(series, traffic)
    return by_caller


def _by_start(series: CallSeries, traffic: ClusterTraffic) -> Series:
    points = zip(traffic.starts, series.points, strict=True)
    return {start: calls for start, calls in points if calls.count}


def within(series: Series, now: float, window: float) -> CallStatistics:
    """Return the calls of the data points that began in the last `window` seconds."""
    total = CallStatistics()
    for begin, calls in series.items():
        if begin > now - window:
            total.add(calls)
    return total


def latest(series: Series, now: float, enough: int) -> CallStatistics:
    """Return the calls of the shortest window that has `enough` of them, or else the longest."""
    total = CallStatistics()
    for begin in sorted(series, reverse=True):
        window = WINDOW_MIN if total.count >= enough else WINDOW_MAX
        if begin <= now - window:
            break
        total.add(series[begin])
    return total
