"""Aggregates the nodes' history reports into cluster-wide call statistics.

    report from each node ─┬▶ ClusterTraffic ─▶ CallSeries per service, endpoint or pair of them
    archive of all callers ┘                      30 points, with rate, errors and quantiles

Nodes send their data points in encoded form. The CLI and the HTTP application decode and aggregate
the points outside the node's thread, so that this work doesn't block the node's event loop.

A value that wasn't measured is None, never 0.
"""

import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from functools import cached_property
from typing import Annotated, Literal

import msgspec

from microos._base.encoding.codec import Decoder, encode_in_order
from microos._base.security.authentication import PEERING_CALLER
from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.durations import FACTOR

HISTORY = "microos.history"
"""The internal endpoint that responds to a `HistoryQuery` with a `NodeTraffic`."""

STORE = "microos.history.store"
"""The internal endpoint on which a member adds `CallerBatches` to the archive."""

GATHER = "microos.metrics.gather"
"""The internal endpoint on which a member collects the cluster's metrics for a client."""

CHECKPOINT = "microos.metrics.checkpoint"
"""The internal endpoint on which a member adds a client's own counts to the ledger."""

SAMPLE_INTERVAL = 10.0
"""Seconds between samples of a node's metrics."""

POINTS = 30
"""The number of data points per period."""

PERIODS = (300, 900, 3600, 21600, 86400)
"""The supported time windows, in seconds. Their resolutions range from 10 s to 48 min."""

LENGTHS = tuple(period // POINTS for period in PERIODS)
"""The interval that one data point covers at each resolution, in seconds.

Each interval is a multiple of the previous one.
"""

ARCHIVED_KINDS: tuple[CallKind, ...] = ("rpc", "attempt", "http", "kv", "commit")
"""The kinds of call that are kept after the process that measured them exits (`_archive.py`)."""

BATCH_AGE_MAX = 300
"""Seconds after which a batch is discarded, so that the archive can forget that it has seen it."""


CallKind = Literal["rpc", "attempt", "handler", "http", "kv", "commit"]

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Name = Annotated[str, msgspec.Meta(max_length=1024)]


class CallStatistics(msgspec.Struct, array_like=True, gc=False):
    """The error count and latency distribution of a set of completed calls."""

    errors: _Count = 0
    """The number of calls that failed, as defined in `_base/telemetry/durations.py`."""
    durations: Distribution = msgspec.field(default_factory=lambda: Distribution(factor=FACTOR))
    """The latencies of the calls that weren't shed, including failed ones, in seconds."""
    rejections: _Count = 0
    shed: _Count = 0
    """The number of calls that were shed. In `durations`, they would make overload look fast."""

    def add(self, other: CallStatistics) -> None:
        """Merge `other` into these statistics."""
        self.errors += other.errors
        self.rejections += other.rejections
        self.shed += other.shed
        self.durations.merge(other.durations)

    @property
    def count(self) -> int:
        return self.durations.count + self.shed


class HistoryPoint(msgspec.Struct, array_like=True):
    """One process's activity during one time interval."""

    calls: dict[CallKind, dict[str, CallStatistics]] = {}
    """Call statistics, keyed by kind and then by name:

    | kind | name |
    |---|---|
    | `rpc` | the endpoint that this node called, or `ENDPOINT@ACCOUNT` for another cluster |
    | `attempt` | `SERVICE@NODE`, the instance that this node sent an attempt to |
    | `handler` | the local service that handled the call |
    | `http` | `APPLICATION METHOD ROUTE`, for a request that this process served |
    | `kv`, `commit` | empty; these cover KV store operations, and config and lock changes |
    """
    cpu: float = 0.0
    """The CPU time that the process used, in seconds."""

    def add(self, other: HistoryPoint) -> None:
        """Merge another interval's activity into this point."""
        for kind, names in other.calls.items():
            own = self.calls.setdefault(kind, {})
            for name, calls in names.items():
                # Keep the most recently used names last, where trimming spares them.
                own[name] = own.pop(name) if name in own else CallStatistics()
                own[name].add(calls)
        self.cpu += other.cpu


class HistoryBatch(msgspec.Struct, array_like=True):
    """Calls from one 10 s interval, on their way to the archive."""

    number: _Count
    """The position among the process's batches, starting at 1."""
    start: int
    """The start of the interval, as Unix time."""
    point: HistoryPoint

    def is_timely(self, now: float) -> bool:
        return abs(now - self.start) < BATCH_AGE_MAX


class CallerBatches(msgspec.Struct, frozen=True, array_like=True):
    """One process's latest batches, oldest first."""

    node: _Name = ""
    boot: int = 0
    service: _Name = ""
    """The process's service, or an empty string unless it hosts exactly one."""
    batches: list[HistoryBatch] = []

    @property
    def process(self) -> str:
        return f"{self.node}/{self.boot:x}"

    @property
    def caller(self) -> str:
        """The name that calls are attributed to, which workers and their successors share."""
        return self.service or application_of(self.node)


class ArchivedPoint(msgspec.Struct, array_like=True):
    """The calls that all processes made during one time interval."""

    since: int
    """The start of the earliest batch, as Unix time."""
    callers: dict[str, HistoryPoint] = {}
    """The calls, keyed by `CallerBatches.caller`."""
    merged: dict[str, tuple[int, int]] = {}
    """The number and start of the last batch from each recent `CallerBatches.process`."""

    def contains(self, sender: CallerBatches, batch: HistoryBatch) -> bool:
        last_number, _ = self.merged.get(sender.process, (0, 0))
        return batch.number <= last_number


decode_point: Decoder[HistoryPoint] = Decoder(HistoryPoint)
decode_batches: Decoder[CallerBatches] = Decoder(CallerBatches)
decode_archived: Decoder[ArchivedPoint] = Decoder(ArchivedPoint)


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
    latest: bytes = encode_in_order(CallerBatches())
    """The node's latest calls in encoded form, which the archive may not contain yet."""
    archive: dict[int, bytes] | None = None
    """The encoded calls of all processes, including those that have exited, by Unix start time.

    Only one member's report has them, and only if that member could read the KV store.
    """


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
        seconds: The time that each data point covers, or 0 if nothing is known about its interval.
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
    def rate(self) -> float | None:
        """Calls per second."""
        return _ratio(self.total.count, sum(self._seconds))

    @property
    def error_rate(self) -> float | None:
        """The fraction of calls that failed, from 0 to 1."""
        return _ratio(self.total.errors, self.total.count)

    @property
    def rejection_rate(self) -> float | None:
        """The fraction of calls that were rejected, from 0 to 1."""
        return _ratio(self.total.rejections, self.total.count)

    @property
    def shed_rate(self) -> float | None:
        """The fraction of calls that were shed, from 0 to 1."""
        return _ratio(self.total.shed, self.total.count)

    def quantile(self, fraction: float) -> float | None:
        """Return a latency quantile over the whole period, in milliseconds."""
        return _milliseconds(self.total, fraction)

    def rates(self) -> list[float | None]:
        """Return the calls per second at each point."""
        pairs = zip(self.points, self._seconds, strict=True)
        return [_ratio(point.count, seconds) for point, seconds in pairs]

    def error_rates(self) -> list[float | None]:
        """Return the error rate at each point."""
        return [_ratio(point.errors, point.count) for point in self.points]

    def shed_rates(self) -> list[float | None]:
        """Return the fraction of calls that were shed at each point."""
        return [_ratio(point.shed, point.count) for point in self.points]

    def quantiles(self, fraction: float) -> list[float | None]:
        """Return a latency quantile at each point, in milliseconds."""
        return [_milliseconds(point, fraction) for point in self.points]


_SourcedCalls = tuple[str, CallKind, str, CallStatistics]


def _of_kind(kind: CallKind, points: Iterable[tuple[str, HistoryPoint]]) -> list[_SourcedCalls]:
    sourced: list[_SourcedCalls] = []
    for source, point in points:
        for name, calls in point.calls.get(kind, {}).items():
            if kind == "rpc" and "@" in name:
                endpoint, _, account = name.partition("@")
                sourced.append((PEERING_CALLER + account, kind, endpoint, calls))
            else:
                sourced.append((source, kind, name, calls))
    return sourced


def _count(sourced: list[_SourcedCalls]) -> int:
    return sum(calls.count for *_, calls in sourced)


def _decode_archive(reports: TrafficHistory, length: int) -> dict[int, ArchivedPoint] | None:
    """Return the archived points by interval number, or None if no report has the archive."""
    for node in reports.nodes.values():
        if node.archive is not None:
            return {start // length: decode_archived(data) for start, data in node.archive.items()}
    return None


class ClusterTraffic:
    """The calls that all nodes made and handled during one period.

    Args:
        is_live: If true, include only the most recent 10 to 20 seconds. Otherwise, cover the whole
            period, omitting the current interval until it has been open for 10 seconds.
        live_points: The number of points to include if `is_live` is true.

    Raises:
        RemoteProtocolError: If a report can't be decoded.
    """

    def __init__(
        self, reports: TrafficHistory, period: int, *, is_live: bool = False, live_points: int = 2
    ) -> None:
        self._now = reports.time
        self._length = period // POINTS
        """The seconds in each interval. A series has one point per interval."""
        if is_live:
            count = live_points
            last = int(reports.time // self._length)
        else:
            count = POINTS
            # An interval that has only just begun has too few calls to give a meaningful rate.
            last = int((reports.time - SAMPLE_INTERVAL) // self._length)
        self._interval_numbers = range(last - count + 1, last + 1)
        """The intervals to cover. Number `n` starts at the Unix time `n * _length`."""

        self._started = {name: reports.time - node.uptime for name, node in reports.nodes.items()}
        """When each node started, as Unix time."""
        self._latest_batches = {
            name: decode_batches(node.latest) for name, node in reports.nodes.items()
        }
        """Each node's latest batches, which the archive may not contain yet."""
        self._points = {name: self._decode_points(node) for name, node in reports.nodes.items()}
        """Each node's own point for each interval."""

        archive = _decode_archive(reports, self._length)
        self._calls = [list(self._calls_at(number, archive)) for number in self._interval_numbers]
        """The calls of each interval, each with its source, its kind and its name."""
        self._seconds = self._measured_seconds(archive)
        """For how many seconds of each interval the calls are known."""

    def _decode_points(self, node: NodeTraffic) -> list[HistoryPoint]:
        """Return one point per interval, merging those that come at a finer resolution."""
        points = [HistoryPoint() for _ in self._interval_numbers]
        for begin, encoded in node.points:
            number = begin // self._length
            if number not in self._interval_numbers:
                continue
            position = number - self._interval_numbers.start
            if points[position].calls or points[position].cpu:
                points[position].add(decode_point(encoded))
            else:  # Replacing an empty point saves merging every distribution into it.
                points[position] = decode_point(encoded)
        return points

    def _measured_seconds(self, archive: dict[int, ArchivedPoint] | None) -> list[float]:
        """Return for how many seconds of each interval the cluster's calls are known."""
        started = min(self._started.values(), default=self._now)
        if archive is None:
            # An interval that looks idle may belong to callers that have exited.
            pairs = zip(self._seconds_after(started), self._calls, strict=True)
            return [seconds if calls else 0.0 for seconds, calls in pairs]
        # The archive may reach back further than any running process.
        earlier = [
            each.since for each in archive.values() if each.since + SAMPLE_INTERVAL <= started
        ]
        return self._seconds_after(min(earlier, default=started))

    @property
    def starts(self) -> list[int]:
        """The Unix time at which each point begins."""
        return [number * self._length for number in self._interval_numbers]

    def _seconds_after(self, started: float) -> list[float]:
        """Return how many seconds of each point lie between `started` and now."""
        return [
            max(0.0, min(self._now, (n + 1) * self._length) - max(started, n * self._length))
            for n in self._interval_numbers
        ]

    def _calls_at(
        self, number: int, archive: dict[int, ArchivedPoint] | None
    ) -> Iterator[_SourcedCalls]:
        """Yield each call of one interval exactly once. `archive` is None if it is unavailable."""
        position = number - self._interval_numbers.start
        by_node = {name: points[position] for name, points in self._points.items()}
        # Handlers aren't archived, so only the running nodes know about them.
        yield from _of_kind("handler", by_node.items())

        if archive is not None and number in archive:
            archived = archive[number]
        else:
            archived = ArchivedPoint(since=number * self._length)  # A point without any calls.

        # There are two overlapping accounts of the other calls, so they must not be added up.
        from_running = [
            (self._latest_batches[name].caller or name, point) for name, point in by_node.items()
        ]
        from_archive = [*archived.callers.items(), *self._unarchived(number, archived)]
        for kind in ARCHIVED_KINDS:
            archived_calls = _of_kind(kind, from_archive)
            running_calls = _of_kind(kind, from_running)
            if _count(archived_calls) >= _count(running_calls):
                yield from archived_calls
            else:  # The archive is unavailable or has lost data.
                yield from running_calls

    def _unarchived(
        self, number: int, archived: ArchivedPoint
    ) -> Iterator[tuple[str, HistoryPoint]]:
        """Yield the batches of one interval that are on their way to the archive, with callers."""
        for sender in self._latest_batches.values():
            for batch in sender.batches:
                is_due = batch.start // self._length == number and batch.is_timely(self._now)
                if is_due and not archived.contains(sender, batch):
                    yield sender.caller, batch.point

    def group_by[K: Hashable](
        self, key: Callable[[str, str, str], K | None]
    ) -> dict[K, CallSeries]:
        """Group the calls by a key, and return one series per group.

        Args:
            key: A function that takes a source, a call kind and a call name (see
                `HistoryPoint.calls`) and returns the group key, or None to skip the call. The
                source is the node name for handlers, and otherwise `CallerBatches.caller`.
        """
        groups: dict[K, CallSeries] = {}
        for position, interval in enumerate(self._calls):
            for source, kind, name, calls in interval:
                group = key(source, kind, name)
                if group is None:
                    continue
                if group not in groups:
                    groups[group] = CallSeries(self._seconds)
                groups[group].points[position].add(calls)
        return groups

    def of_kind(self, *kinds: str) -> CallSeries:
        """Return a series of all calls of these kinds."""
        groups = self.group_by(lambda node, kind, name: kinds if kind in kinds else None)
        return groups.get(kinds, self.empty_series())

    def by_service(self, parts: Mapping[str, CallSeries]) -> dict[str, CallSeries]:
        """Add up the series of endpoints and routes for each service, as `service_total` does."""
        names: dict[str, list[str]] = {}
        for name in parts:
            service = name.partition(" ")[0] if " " in name else service_of(name)
            names.setdefault(service, []).append(name)
        totals = {service: self.empty_series() for service in names}
        for service, total in totals.items():
            for position in range(len(total.points)):
                calls = {name: parts[name].points[position] for name in names[service]}
                total.points[position] = service_total(calls)
        return totals

    def empty_series(self) -> CallSeries:
        """Return an empty series."""
        return CallSeries(self._seconds)

    def cpu(self, node: str) -> list[float | None]:
        """Return a node's CPU usage at each point, as a fraction of one core."""
        pairs = zip(self._points[node], self._seconds_after(self._started[node]), strict=True)
        return [_ratio(min(point.cpu, seconds), seconds) for point, seconds in pairs]


def service_total(parts: Mapping[str, CallStatistics]) -> CallStatistics:
    """Add up the calls to one service, given by `SERVICE.FUNCTION` or `SERVICE METHOD ROUTE`.

    A web application and its callers measure the same HTTP requests, so only the fuller account
    counts. Callers miss the public's requests, and servers miss those that never arrive.
    """
    total = CallStatistics()
    sent = CallStatistics()
    served = CallStatistics()
    for name, calls in parts.items():
        if " " in name:  # An HTTP route, as its server measured it.
            served.add(calls)
        elif name.endswith(".*"):  # All HTTP requests, as their callers measured them.
            sent.add(calls)
        else:
            total.add(calls)
    total.add(sent if sent.count >= served.count else served)
    return total


def start_of(time: float, length: int) -> int:
    """Round `time` down to the start of its `length`-second interval."""
    return int(time // length) * length


def application_of(node_name: str) -> str:
    """Return a node's name without the suffix that tells workers apart."""
    return re.sub(r"(-[0-9a-f]{8}){1,2}$", "", node_name)


def service_of(endpoint: str) -> str:
    """Return the service part of a `service.function` endpoint name."""
    return endpoint.rpartition(".")[0]


def _ratio(part: float, whole: float) -> float | None:
    return part / whole if whole else None


def _milliseconds(calls: CallStatistics, fraction: float) -> float | None:
    return 1000.0 * calls.durations.quantile(fraction) if calls.durations.count else None
