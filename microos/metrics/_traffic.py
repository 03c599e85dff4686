"""The calls of the whole cluster in the last minutes or hours, added up from reports of all nodes.

    Report of each node ─▶ Traffic ─▶ Series, one for each service, endpoint or pair of them
      30 points                         30 points, with rate, errors and quantiles

Nodes send their points as they keep them, encoded. The command line and the HTTP application decode
them and add them up in their own thread, so this does not delay the event loop of a node.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from functools import cached_property
from typing import TypeVar

import msgspec

from microos._base.codec import Decoder
from microos._telemetry.distribution import Distribution
from microos._telemetry.durations import FACTOR

SAMPLE = 10.0
"""Time between two samples of the metrics of a node [s]."""

POINTS = 30
"""Points of each period."""

PERIODS = (300, 900, 3600, 21600, 86400)
"""The times that a node remembers [s]. Each has 30 points, from 10 s to 48 min long."""

K = TypeVar("K", bound=Hashable)


class CallStatistics(msgspec.Struct, array_like=True):
    """Calls that have ended."""

    errors: int = 0
    durations: Distribution = msgspec.field(default_factory=lambda: Distribution(factor=FACTOR))
    """Of all calls, failed ones included [s]."""

    def add(self, other: CallStatistics) -> None:
        """Add other calls."""
        self.errors += other.errors
        self.durations.merge(other.durations)

    @property
    def count(self) -> int:
        return self.durations.count


class HistoryPoint(msgspec.Struct, array_like=True):
    """The work of one process in one period."""

    calls: dict[str, dict[str, CallStatistics]] = {}
    """By kind and name:

    | kind | name |
    |---|---|
    | `rpc` | the endpoint that the node has called |
    | `handler` | the service of the node that was called |
    | `kv`, `commit` | empty: operations of the store, changes of config and locks |
    """
    cpu: float = 0.0
    """CPU time that the process has used [s]."""

    def add(self, other: HistoryPoint) -> None:
        """Add the work of another period."""
        for kind, names in other.calls.items():
            own = self.calls.setdefault(kind, {})
            for name, calls in names.items():
                own.setdefault(name, CallStatistics()).add(calls)
        self.cpu += other.cpu


decode_point: Decoder[HistoryPoint] = Decoder(HistoryPoint)


class Report(msgspec.Struct, frozen=True):
    """The answer of one node."""

    version: str
    """Of microos."""
    uptime: float
    """Time since the start of the node [s]."""
    memory: int
    """Resident memory of the process [bytes]."""
    applied: int
    """Last entry of the Raft log that is applied."""
    running: dict[str, int]
    """Number of running handlers, by service."""
    points: list[tuple[int, bytes]]
    """Beginning in seconds since 1970, and encoded `HistoryPoint`. The newest ones may be shorter."""


class Reports(msgspec.Struct, frozen=True):
    """The answers of all nodes."""

    time: float
    """Wall-clock time of the asking node [s]."""
    clock: float
    """The same on its monotonic clock, which `Member.since` uses [s]."""
    nodes: dict[str, Report]
    """By name."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer."""


class CallSeries:
    """The calls of each point of a period.

    Args:
        seconds: Length of each point.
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

    @property
    def rate(self) -> float:
        """Calls per second."""
        return _ratio(self.total.count, sum(self._seconds))

    @property
    def error_rate(self) -> float:
        """Share of the calls that failed. 0..1."""
        return _ratio(self.total.errors, self.total.count)

    def quantile(self, fraction: float) -> float:
        """Return the duration below which this fraction of the calls lies [ms]."""
        return _milliseconds(self.total, fraction)

    def rates(self) -> list[float]:
        """Return the rate of each point."""
        pairs = zip(self.points, self._seconds, strict=True)
        return [_ratio(point.count, seconds) for point, seconds in pairs]

    def error_rates(self) -> list[float]:
        """Return the error rate of each point."""
        return [_ratio(point.errors, point.count) for point in self.points]

    def quantiles(self, fraction: float) -> list[float]:
        """Return a quantile of each point [ms]."""
        return [_milliseconds(point, fraction) for point in self.points]


class ClusterTraffic:
    """The calls of all nodes in one period.

    Args:
        is_live: Only cover the last 10 to 20 s, up to now. Otherwise, the newest point counts once
            it has lasted for 10 s.

    Raises:
        RemoteProtocolError: A report cannot be read.
    """

    def __init__(self, reports: Reports, period: int, *, is_live: bool = False) -> None:
        length = period / POINTS
        last = int((reports.time - (0.0 if is_live else SAMPLE)) // length)
        first = last - (1 if is_live else POINTS - 1)
        began = reports.time - max((node.uptime for node in reports.nodes.values()), default=0.0)
        self._seconds = [
            max(0.0, min(reports.time, (number + 1) * length) - max(began, number * length))
            for number in range(first, last + 1)
        ]
        self._points: dict[str, list[HistoryPoint]] = {}
        for name, node in reports.nodes.items():
            points = self._points[name] = [HistoryPoint() for _ in self._seconds]
            for begin, point in node.points:
                position = int(begin // length) - first
                if 0 <= position < len(points):
                    points[position].add(decode_point(point))

    def by(self, key: Callable[[str, str, str], K | None]) -> dict[K, CallSeries]:
        """Return the calls with equal keys together.

        Args:
            key: Called with the name of the node, and with the kind and the name of calls, as in
                `HistoryPoint`. None leaves them out.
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

    def of(self, kind: str) -> CallSeries:
        """Return all calls of one kind."""
        found = self.by(lambda node, other, name: kind if other == kind else None)
        return found.get(kind, self.nothing())

    def nothing(self) -> CallSeries:
        """Return a series without calls."""
        return CallSeries(self._seconds)

    def cpu(self, node: str) -> list[float]:
        """Return the share of one processor that a node has used in each point. 0..1."""
        pairs = zip(self._points.get(node, ()), self._seconds, strict=False)
        return [min(1.0, _ratio(point.cpu, seconds)) for point, seconds in pairs]

    def _all(self) -> Iterator[tuple[str, int, str, str, CallStatistics]]:
        for node, points in self._points.items():
            for position, point in enumerate(points):
                for kind, names in point.calls.items():
                    for name, calls in names.items():
                        yield node, position, kind, name, calls


def service_of(endpoint: str) -> str:
    """Return the service of `service.function`."""
    return endpoint.rpartition(".")[0]


def _ratio(part: float, whole: float) -> float:
    return part / whole if whole else 0.0


def _milliseconds(calls: CallStatistics, fraction: float) -> float:
    return 1000.0 * calls.durations.quantile(fraction)
