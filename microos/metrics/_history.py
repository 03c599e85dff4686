"""Implements `node.history`: call rates, errors and latencies over the last 24 hours.

    every 10 s   durations, CPU time ─▶ a 10 s point
    later        3 points of 10 s ─▶ 30 s, 4 of these ─▶ 2 min, 6 ─▶ 12 min, 4 ─▶ 48 min

Each node keeps the last 30 data points at each resolution. The history is held in memory, so it is
lost on restart. It uses less than 2 MB on a node that calls 50 endpoints, and 30 kB on an idle
node.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from microos._base.codec import Decoder, encode
from microos._base.handle import Handle
from microos._cluster.calls.broadcast import ClusterQuery
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.kernel import Kernel
from microos._cluster.statistics import NodeStatistics
from microos._telemetry.durations import FAILED, REJECTED
from microos._telemetry.metric import OVERFLOW
from microos._telemetry.process_metrics import cpu_time, memory, microos_version
from microos._telemetry.span_recorder import CANCELLED
from microos.discovery._record import is_internal
from microos.errors import RejectedError
from microos.metrics._traffic import (
    PERIODS,
    POINTS,
    SAMPLE_INTERVAL,
    CallStatistics,
    HistoryPoint,
    NodeTraffic,
    TrafficHistory,
    decode_point,
    service_of,
)

HISTORY = "microos.history"
"""The internal endpoint that responds to a `HistoryQuery` with a `NodeTraffic`."""

NAMES_MAX = 200
"""The maximum number of endpoints to track individually.

Calls to any additional endpoints are aggregated into a single entry.
"""

KINDS = ("rpc", "attempt", "handler", "kv", "commit")
"""The kinds of operation to sample, each from its `microos_KIND_duration_seconds` histogram."""

LENGTHS = tuple(period // POINTS for period in PERIODS)
"""The interval that one data point covers at each resolution, in seconds.

Each interval is a multiple of the previous one.
"""


class HistoryQuery(msgspec.Struct, frozen=True, array_like=True):
    """Requests the data points for one period."""

    period: int
    is_live: bool = False
    """Whether to return only the two most recent points."""


_decode_query: Decoder[HistoryQuery] = Decoder(HistoryQuery)


class PointStore:
    """Stores data points at all resolutions.

    Completed points are stored as MessagePack, which reduces their memory use by 90%.
    """

    def __init__(self) -> None:
        self._complete: tuple[dict[int, bytes], ...] = tuple({} for _ in LENGTHS)
        """For each resolution, the encoded data points, keyed by their Unix start time."""
        self._begin = 0
        self._newest = HistoryPoint()

    def point_at(self, time: float) -> HistoryPoint:
        """Return the data point that covers the Unix time `time`, finalizing the previous point."""
        begin = _start_of(time, LENGTHS[0])
        if begin != self._begin:
            self._complete[0][self._begin] = msgspec.msgpack.encode(self._newest)
            self._begin, self._newest = begin, HistoryPoint()
            self._merge()
            for points, period, length in zip(self._complete, PERIODS, LENGTHS, strict=True):
                # If the wall clock was set back, this also drops points that lie in the future.
                for old in [b for b in points if not begin - period - length < b < begin]:
                    del points[old]
        return self._newest

    def _merge(self) -> None:
        """Downsample the complete points into the lower resolutions."""
        for short, long, length in zip(
            self._complete, self._complete[1:], LENGTHS[1:], strict=False
        ):
            for begin in {_start_of(b, length): None for b in short}:
                if begin + length <= self._begin and begin not in long:
                    merged = HistoryPoint()
                    for each, point in short.items():
                        if _start_of(each, length) == begin:
                            merged.add(decode_point(point))
                    long[begin] = msgspec.msgpack.encode(merged)

    def read(self, query: HistoryQuery) -> list[tuple[int, bytes]]:
        """Return (start time, data point) pairs for the requested period.

        Recent intervals that haven't been downsampled yet are returned at a higher resolution.
        """
        found: list[tuple[int, bytes]] = []
        after = self._begin - LENGTHS[0] if query.is_live else 0
        for number in range(PERIODS.index(query.period), -1, -1):
            found += [(b, point) for b, point in self._complete[number].items() if b >= after]
            after = max(after, _start_of(self._begin, LENGTHS[number]))
        return [*found, (self._begin, msgspec.msgpack.encode(self._newest))]


def _start_of(time: float, length: int) -> int:
    """Round `time` down to the start of its `length`-second interval."""
    return int(time // length) * length


class History(Handle):
    """The cluster's call statistics over the last 24 hours, available as `node.history`.

    These statistics are the data source for `microos top` and the web console's charts.

    Example:
        >>> reports = await node.history.read(period=3600)
        >>> list(reports.nodes) == [node.name]
        True
    """

    def __init__(self, kernel: Kernel, statistics: Callable[[], NodeStatistics]) -> None:
        """Don't instantiate this class; use `node.history`."""
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._statistics = statistics
        self._points = PointStore()
        self._names: dict[str, None] = {}
        """The names of the outgoing endpoints that are tracked individually."""
        self._cpu = 0.0
        self._started = self._sampled = self._clock.now()
        self._query = ClusterQuery[NodeTraffic](
            kernel, HISTORY, self._handle_request, NodeTraffic, "history", "microos:node:read"
        )
        kernel.tasks.on_start(self._run)

    async def read(
        self, period: int = 300, *, is_live: bool = False, timeout: float = 0.8
    ) -> TrafficHistory:
        """Return the recent history of every node.

        Cancelling the call has no side effects.

        Args:
            period: The time window in seconds: 300 (the default), 900, 3600, 21600 or 86400.
            is_live: If true, fetch only the last 10 to 20 seconds, which transfers much less data.
                Defaults to false.
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 0.8.

        Raises:
            ValueError: If `period` is not one of the supported values.
        """
        if period not in PERIODS:
            raise ValueError(f"period must be one of {', '.join(map(str, PERIODS))}, got {period}")
        query = encode(HistoryQuery(period, is_live))
        reports, missing = await self._query.ask(query, timeout)
        return TrafficHistory(self._clock.wall(), self._clock.now(), reports, missing)

    async def _run(self) -> None:
        self._cpu = cpu_time()
        while True:
            # Align samples with the wall clock, so that points line up across nodes.
            left = SAMPLE_INTERVAL - self._clock.wall() % SAMPLE_INTERVAL
            await self._clock.sleep_until(self._clock.now() + left)
            self._sample()

    def _sample(self) -> None:
        """Record the activity since the last sample. This takes about 1 ms per 50 endpoints."""
        now, used = self._clock.now(), cpu_time()
        point = self._points.point_at(self._clock.wall() - (now - self._sampled) / 2)
        point.cpu += used - self._cpu
        self._sampled, self._cpu = now, used
        for kind in KINDS:
            durations = self._kernel.telemetry.metrics._find(f"microos_{kind}_duration_seconds")
            if durations is None:  # A client creates most features on first use.
                continue
            recent = durations.take()
            for (*names, outcome, _), found in recent.items():
                # A cancelled call is neither a success nor an error. A cancelled attempt still
                # shows for how long an instance didn't respond.
                if outcome != CANCELLED or kind == "attempt":
                    name = self._name_of(kind, "@".join(names))
                    calls = point.calls.setdefault(kind, {}).setdefault(name, CallStatistics())
                    errors, rejections = (found.count * (outcome == o) for o in (FAILED, REJECTED))
                    calls.add(CallStatistics(errors, found, rejections))
            if kind == "attempt" and recent:
                # Recycled workers have new names, and would soon exhaust the cardinality limit.
                known = {OVERFLOW, *(member.name for member in self._kernel.members.all())}
                durations.prune(lambda labels, known=known: labels[1] not in known)

    def _name_of(self, kind: str, name: str) -> str:
        """Return the name under which calls are counted."""
        if kind == "handler":
            return service_of(name)
        if kind == "rpc" and name not in self._names:
            if len(self._names) >= NAMES_MAX:
                return OVERFLOW
            self._names[name] = None
        return name

    async def _handle_request(self, call: IncomingCall) -> bytes:
        query = _decode_query(call.body)
        if query.period not in PERIODS:
            raise RejectedError(f"period must be one of {PERIODS}, got {query.period}")
        self._sample()
        running = self._kernel.calls.handlers.running_by_service()
        report = NodeTraffic(
            version=microos_version(),
            uptime=self._clock.now() - self._started,
            memory=memory(),
            applied=self._statistics().raft_applied_index,
            running={name: count for name, count in running.items() if not is_internal(name)},
            points=self._points.read(query),
        )
        return encode(report)
