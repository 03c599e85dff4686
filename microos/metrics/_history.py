"""`node.history`: calls, errors and durations of the last 24 hours.

    every 10 s   durations, CPU time ─▶ a point of 10 s
    later        3 points of 10 s ─▶ 30 s, 4 of these ─▶ 2 min, 6 ─▶ 12 min, 4 ─▶ 48 min

Each node remembers its own history, in memory: the last 30 points of each length. A restarted
process begins anew. A node that calls 50 endpoints needs less than 2 MB, and an idle one 30 kB.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from microos._base.codec import Decoder, encode
from microos._base.handle import Handle
from microos._cluster.calls.broadcast import call_all
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.kernel import Kernel
from microos._cluster.statistics import NodeStatistics
from microos._telemetry.metric import OVERFLOW
from microos._telemetry.process_metrics import cpu_time, memory, own_version
from microos._telemetry.span_recorder import CANCELLED
from microos.discovery._record import is_internal
from microos.errors import RejectedError
from microos.metrics._traffic import (
    PERIODS,
    POINTS,
    SAMPLE,
    CallStatistics,
    HistoryPoint,
    Report,
    Reports,
    decode_point,
    service_of,
)

HISTORY = "microos.history"
"""Endpoint of every node: answers a `HistoryQuery` with a `Report`."""

NAMES_MAX = 200
"""Called endpoints with figures of their own. All others are counted together."""

KINDS = ("rpc", "handler", "kv", "commit")
"""The metrics `microos_KIND_duration_seconds` are sampled."""

LENGTHS = tuple(period // POINTS for period in PERIODS)
"""Of the points [s]. Each is a multiple of the one before."""


class HistoryQuery(msgspec.Struct, frozen=True, array_like=True):
    """Asks for the points of a period."""

    period: int
    is_live: bool = False
    """Only the newest two."""


_decode_query: Decoder[HistoryQuery] = Decoder(HistoryQuery)


class PointStore:
    """The points of all lengths. Complete ones are kept encoded, in a tenth of the memory."""

    def __init__(self) -> None:
        self._complete: tuple[dict[int, bytes], ...] = tuple({} for _ in LENGTHS)
        """For each length, by beginning in seconds since 1970."""
        self._begin = 0
        self._newest = HistoryPoint()

    def at(self, time: float) -> HistoryPoint:
        """Return the point to which work at this wall-clock time is added. Later points follow."""
        begin = _begin_of(time, LENGTHS[0])
        if begin != self._begin:
            self._complete[0][self._begin] = msgspec.msgpack.encode(self._newest)
            self._begin, self._newest = begin, HistoryPoint()
            self._merge()
            for points, period, length in zip(self._complete, PERIODS, LENGTHS, strict=True):
                # If the wall clock was set back, points of the future are dropped as well.
                for old in [b for b in points if not begin - period - length < b < begin]:
                    del points[old]
        return self._newest

    def _merge(self) -> None:
        """Make longer points of the complete ones."""
        for short, long, length in zip(
            self._complete, self._complete[1:], LENGTHS[1:], strict=False
        ):
            for begin in {_begin_of(b, length): None for b in short}:
                if begin + length <= self._begin and begin not in long:
                    merged = HistoryPoint()
                    for each, point in short.items():
                        if _begin_of(each, length) == begin:
                            merged.add(decode_point(point))
                    long[begin] = msgspec.msgpack.encode(merged)

    def read(self, query: HistoryQuery) -> list[tuple[int, bytes]]:
        """Return points by beginning. Shorter ones cover the time that no long one covers yet."""
        found: list[tuple[int, bytes]] = []
        after = self._begin - LENGTHS[0] if query.is_live else 0
        for number in range(PERIODS.index(query.period), -1, -1):
            found += [(b, point) for b, point in self._complete[number].items() if b >= after]
            after = max(after, _begin_of(self._begin, LENGTHS[number]))
        return [*found, (self._begin, msgspec.msgpack.encode(self._newest))]


def _begin_of(time: float, length: int) -> int:
    """Return the beginning of the point that covers a time."""
    return int(time // length) * length


class History(Handle):
    """`node.history`."""

    def __init__(self, kernel: Kernel, statistics: Callable[[], NodeStatistics]) -> None:
        """Called by microos only.

        Args:
            statistics: Returns the figures of the node.
        """
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._statistics = statistics
        self._points = PointStore()
        self._names: dict[str, None] = {}
        """Called endpoints with figures of their own."""
        self._cpu = 0.0
        self._began = self._sampled = self._clock.now()
        kernel.calls.serve(HISTORY, self._answer)
        kernel.tasks.on_start(self._run)

    async def read(
        self, period: int = 300, *, is_live: bool = False, timeout: float = 0.8
    ) -> Reports:
        """Ask all nodes for their history.

        Args:
            period: 300, 900, 3600, 21600 or 86400 [s].
            is_live: Only the last 10 to 20 s, which is much less data.
            timeout: Nodes that answer later are named in `missing` [s].

        Raises:
            ValueError: The period is none of these.
        """
        if period not in PERIODS:
            raise ValueError(
                f"period must be one of {', '.join(map(str, PERIODS))}, found {period}"
            )
        query = encode(HistoryQuery(period, is_live))
        reports, missing = await call_all(self._kernel, HISTORY, query, Report, timeout)
        return Reports(self._clock.wall(), self._clock.now(), reports, missing)

    async def _run(self) -> None:
        self._cpu = cpu_time()
        while True:
            # Points begin at the same time on all nodes.
            left = SAMPLE - self._clock.wall() % SAMPLE
            await self._clock.sleep_until(self._clock.now() + left)
            self._sample()

    def _sample(self) -> None:
        """Add the work since the last sample. Cost: about 1 ms for 50 busy endpoints."""
        now, used = self._clock.now(), cpu_time()
        point = self._points.at(self._clock.wall() - (now - self._sampled) / 2)
        point.cpu += used - self._cpu
        self._sampled, self._cpu = now, used
        for kind in KINDS:
            durations = self._kernel.telemetry.metrics._find(f"microos_{kind}_duration_seconds")
            for (*names, outcome), found in durations.take().items():
                # A cancelled call is neither a success nor an error.
                if outcome != CANCELLED:
                    name = self._name_of(kind, "".join(names))
                    calls = point.calls.setdefault(kind, {}).setdefault(name, CallStatistics())
                    calls.add(CallStatistics(0 if outcome == "ok" else found.count, found))

    def _name_of(self, kind: str, name: str) -> str:
        """Return the name under which calls are counted."""
        if kind == "handler":
            return service_of(name)
        if kind == "rpc" and name not in self._names:
            if len(self._names) >= NAMES_MAX:
                return OVERFLOW
            self._names[name] = None
        return name

    async def _answer(self, call: IncomingCall) -> bytes:
        query = _decode_query(call.body)
        if query.period not in PERIODS:
            raise RejectedError(f"this node has no history of {query.period} s, only of {PERIODS}")
        self._sample()
        running = self._kernel.calls.handlers.running_by_service()
        report = Report(
            version=own_version(),
            uptime=self._clock.now() - self._began,
            memory=memory(),
            applied=self._statistics().raft_applied_index,
            running={name: count for name, count in running.items() if not is_internal(name)},
            points=self._points.read(query),
        )
        return encode(report)
