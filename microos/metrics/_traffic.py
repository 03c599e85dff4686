"""Aggregates the nodes' history reports into cluster-wide call statistics.

    Report from each node ─▶ ClusterTraffic ─▶ CallSeries per service, endpoint or pair of them
      30 points                                  30 points, with rate, errors and quantiles

Nodes send their data points in encoded form. The CLI and the HTTP application decode and aggregate
the points outside the node's thread, so that this work doesn't block the node's event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from functools import cached_property
from typing import TypeVar

import msgspec

from microos._base.codec import Decoder
from microos._telemetry.distribution import Distribution
from microos._telemetry.durations import FACTOR

SAMPLE_INTERVAL = 10.0
"""Seconds between samples of a node's metrics."""

POINTS = 30
"""The number of data points per period."""

PERIODS = (300, 900, 3600, 21600, 86400)
"""The supported time windows, in seconds. Their resolutions range from 10 s to 48 min."""

K = TypeVar("K", bound=Hashable)


class CallStatistics(msgspec.Struct, array_like=True):
    """The error count and latency distribution of a set of completed calls."""

    errors: int = 0
    """The number of calls that failed, as defined in `_telemetry/durations.py`."""
    durations: Distribution = msgspec.field(default_factory=lambda: Distribution(factor=FACTOR))
    """The latencies of all calls, including failed ones, in seconds."""
    rejections: int = 0

    def add(self, other: CallStatistics) -> None:
        """Merge `other` into these statistics."""
        self.errors += other.errors
        self.rejections += other.rejections
        self.durations.merge(other.durations)

    @property
    def count(self) -> int:
        return self.durations.count


class HistoryPoint(msgspec.Struct, array_like=True):
    """One process's activity during one time interval."""

    calls: dict[str, dict[str, CallStatistics]] = {}
    """Call statistics, keyed by kind and then by name:

    | kind | name |
    |---|---|
    | `rpc` | the endpoint that this node called |
    | `attempt` | `SERVICE@NODE`, the instance that this node sent an attempt to |
    | `handler` | the local service that handled the call |
    | `kv`, `commit` | empty; these cover KV store operations, and config and lock changes |
    """
    cpu: float = 0.0
    """The CPU time that the process used, in seconds."""

    def add(self, other: HistoryPoint) -> None:
        """Merge another interval's activity into this point."""
        for kind, names in other.calls.items():
            own = self.calls.setdefault(kind, {})
            for name, calls in names.items():
                own.setdefault(name, CallStatistics()).add(calls)
        self.cpu += other.cpu


decode_point: Decoder[HistoryPoint] = Decoder(HistoryPoint)


class NodeTraffic(msgspec.Struct, frozen=True):
    """One node's contribution to the result of `node.history.read`.

    Example:
        >>> report = (await node.history.read()).nodes[node.name]
        >>> report.memory > 0, report.running
        (True, {})
    """

    version: str
    """The version of microos that the node runs."""
    uptime: float
    """Seconds since the node started."""
    memory: int
    """The resident memory of the process, in bytes."""
    applied: int
    """The index of the last Raft log entry that the node has applied."""
    running: dict[str, int]
    """The number of handlers currently running, keyed by service name."""
    points: list[tuple[int, bytes]]
    """(Unix start time, encoded data point) pairs. Recent points may cover shorter intervals."""


class TrafficHistory(msgspec.Struct, frozen=True):
    """The result of `node.history.read`.

    Example:
        >>> reports = await node.history.read(period=900)
        >>> len(reports.nodes), reports.missing
        (1, ())
    """

    time: float
    """When the reports were collected, as Unix time on the requesting node's clock."""
    clock: float
    """The same instant on the requesting node's monotonic clock, as used by `member.since`."""
    nodes: dict[str, NodeTraffic]
    """Each node's report, keyed by node name."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time."""


class CallSeries:
    """A time series of call statistics.

    Args:
        seconds: The interval that each data point covers, in seconds.
    """

    def __init__(self, seconds: list[float]) -> None:
        self._seconds = seconds
        self.points = [CallStatistics() for _ in seconds]

    @cached_property
    def total(self) -> CallStatistics:
        total = CallStatistics()
        for point in self.points:
            total.add(point)
        return total

    @cached_property
    def recent(self) -> CallStatistics:
        """The calls of the last two points, which are 20 seconds in the shortest period."""
        recent = CallStatistics()
        for point in self.points[-2:]:
            recent.add(point)
        return recent

    @property
    def rate(self) -> float:
        """Calls per second."""
        return _ratio(self.total.count, sum(self._seconds))

    @property
    def error_rate(self) -> float:
        """The fraction of calls that failed, from 0 to 1."""
        return _ratio(self.total.errors, self.total.count)

    def quantile(self, fraction: float) -> float:
        """Return a latency quantile over the whole period, in milliseconds."""
        return _milliseconds(self.total, fraction)

    def rates(self) -> list[float]:
        """Return the calls per second at each point."""
        pairs = zip(self.points, self._seconds, strict=True)
        return [_ratio(point.count, seconds) for point, seconds in pairs]

    def error_rates(self) -> list[float]:
        """Return the error rate at each point."""
        return [_ratio(point.errors, point.count) for point in self.points]

    def quantiles(self, fraction: float) -> list[float]:
        """Return a latency quantile at each point, in milliseconds."""
        return [_milliseconds(point, fraction) for point in self.points]


class ClusterTraffic:
    """The calls that all nodes made and handled during one period.

    Args:
        is_live: If true, include only the most recent 10 to 20 seconds. Otherwise, cover the whole
            period, omitting the current interval until it has been open for 10 seconds.

    Raises:
        RemoteProtocolError: If a report can't be decoded.
    """

    def __init__(self, reports: TrafficHistory, period: int, *, is_live: bool = False) -> None:
        length = period / POINTS
        last = int((reports.time - (0.0 if is_live else SAMPLE_INTERVAL)) // length)
        first = last - (1 if is_live else POINTS - 1)
        started = reports.time - max((node.uptime for node in reports.nodes.values()), default=0.0)
        self._seconds = [
            max(0.0, min(reports.time, (number + 1) * length) - max(started, number * length))
            for number in range(first, last + 1)
        ]
        self._points: dict[str, list[HistoryPoint]] = {}
        for name, node in reports.nodes.items():
            points = self._points[name] = [HistoryPoint() for _ in self._seconds]
            for begin, point in node.points:
                position = int(begin // length) - first
                if 0 <= position < len(points):
                    points[position].add(decode_point(point))

    def group_by(self, key: Callable[[str, str, str], K | None]) -> dict[K, CallSeries]:
        """Group the calls by a key, and return one series per group.

        Args:
            key: A function that takes a node name, a call kind and a call name (see
                `HistoryPoint.calls`) and returns the group key. If the function returns None, the
                call is skipped.
        """
        found: dict[K, CallSeries] = {}
        for node, position, kind, name, calls in self._all():
            group = key(node, kind, name)
            if group is not None:
                series = found.get(group)
                if series is None:
                    series = found[group] = CallSeries(self._seconds)
                series.points[position].add(calls)
        return found

    def of_kind(self, kind: str) -> CallSeries:
        """Return a series of all calls of one kind."""
        found = self.group_by(lambda node, other, name: kind if other == kind else None)
        return found.get(kind, self.empty_series())

    def empty_series(self) -> CallSeries:
        """Return an empty series."""
        return CallSeries(self._seconds)

    def cpu(self, node: str) -> list[float]:
        """Return a node's CPU usage at each point, as a fraction of one core."""
        pairs = zip(self._points.get(node, ()), self._seconds, strict=False)
        return [min(1.0, _ratio(point.cpu, seconds)) for point, seconds in pairs]

    def _all(self) -> Iterator[tuple[str, int, str, str, CallStatistics]]:
        for node, points in self._points.items():
            for position, point in enumerate(points):
                for kind, names in point.calls.items():
                    for name, calls in names.items():
                        yield node, position, kind, name, calls


def service_of(endpoint: str) -> str:
    """Return the service part of a `service.function` endpoint name."""
    return endpoint.rpartition(".")[0]


def _ratio(part: float, whole: float) -> float:
    return part / whole if whole else 0.0


def _milliseconds(calls: CallStatistics, fraction: float) -> float:
    return 1000.0 * calls.durations.quantile(fraction)
