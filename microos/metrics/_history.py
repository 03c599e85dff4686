"""Implements `node.history`: call rates, errors and latencies over the last 24 hours.

    every 10 s   durations, CPU time ─▶ a 10 s point
    later        3 points of 10 s ─▶ 30 s, 4 of these ─▶ 2 min, 6 ─▶ 12 min, 4 ─▶ 48 min

Each node keeps the last 30 data points at each resolution. That takes less than 2 MB on a node that
calls 50 endpoints, and 30 kB on an idle node. After each sample, and once more at shutdown, a node
also sends its new outgoing calls to the archive (`_archive.py`), where they outlive it. While it
lacks CPU time, it only sends them once a minute.
"""

from collections import deque
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, get_args

import msgspec

from microos._base.encoding.codec import Decoder, encode, encode_in_order
from microos._base.process.platform import resident_memory
from microos._base.telemetry.durations import FAILED, REJECTED, SERIES_TTL, SHED, SpanDurations
from microos._base.telemetry.metric import OVERFLOW
from microos._base.telemetry.process_metrics import cpu_time
from microos._base.telemetry.span import CANCELLED
from microos._base.version import microos_version
from microos._kernel.calls.broadcast import ClusterQuery
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.ask_member.failover import never_final
from microos._kernel.execution.handle import Handle
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._record import is_internal
from microos.errors import MicroosError, RejectedError
from microos.kv._buckets import Buckets
from microos.metrics._ledger import current_callees
from microos.metrics._traffic import (
    ARCHIVED_KINDS,
    HISTORY,
    LENGTHS,
    PERIODS,
    POINTS,
    SAMPLE_INTERVAL,
    STORE,
    CallerBatches,
    CallKind,
    CallStatistics,
    HistoryBatch,
    HistoryPoint,
    NodeTraffic,
    TrafficHistory,
    application_of,
    decode_point,
    service_of,
    start_of,
)

if TYPE_CHECKING:
    from microos.metrics._archive import HistoryArchive

NAMES_MAX = 200
"""The maximum number of endpoints to track individually.

Calls to any additional endpoints are aggregated into a single entry.
"""

KINDS: tuple[CallKind, ...] = get_args(CallKind)
"""The kinds of operation to sample, each from its `microos_KIND_duration_seconds` histogram."""

STORE_TIMEOUT = 2.0
"""Seconds to wait for a member to archive a batch, and the limit for all attempts at shutdown."""

BUSY_STORE_INTERVAL = 60
"""Seconds between the writes to the archive while the process lacks CPU time."""


class HistoryQuery(msgspec.Struct, frozen=True, array_like=True):
    """Requests the data points for one period."""

    period: int
    is_live: bool = False
    """Whether to return only the two most recent points."""
    archive_reader: str = ""
    """The ID of the member that should add the archive to its report."""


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
        begin = start_of(time, LENGTHS[0])
        if begin != self._begin:
            self._complete[0][self._begin] = msgspec.msgpack.encode(self._newest)
            self._begin = begin
            self._newest = HistoryPoint()
            self._merge()
            for points, period, length in zip(self._complete, PERIODS, LENGTHS, strict=True):
                # If the wall clock was set back, this also drops points that lie in the future.
                for old in [b for b in points if not begin - period - length < b < begin]:
                    del points[old]
        return self._newest

    def _merge(self) -> None:
        """Downsample the complete points into the lower resolutions."""
        for level in range(1, len(LENGTHS)):
            fine = self._complete[level - 1]
            coarse = self._complete[level]
            length = LENGTHS[level]
            intervals: dict[int, list[bytes]] = {}
            for begin, point in fine.items():
                intervals.setdefault(start_of(begin, length), []).append(point)
            for begin, points in intervals.items():
                has_ended = begin + length <= self._begin
                if has_ended and begin not in coarse:
                    coarse[begin] = _sum_points(points)

    def read(self, query: HistoryQuery) -> list[tuple[int, bytes]]:
        """Return (start time, data point) pairs for the requested period.

        Recent intervals that haven't been downsampled yet are returned at a higher resolution.
        """
        selected: list[tuple[int, bytes]] = []
        after = self._begin - LENGTHS[0] if query.is_live else 0
        for level in range(PERIODS.index(query.period), -1, -1):
            points = self._complete[level]
            selected += [(begin, point) for begin, point in points.items() if begin >= after]
            # The next finer resolution only has to cover this one's unfinished interval.
            after = max(after, start_of(self._begin, LENGTHS[level]))
        return [*selected, (self._begin, msgspec.msgpack.encode(self._newest))]


def _sum_points(points: list[bytes]) -> bytes:
    total = HistoryPoint()
    for point in points:
        total.add(decode_point(point))
    attempts = total.calls.get("attempt", {})
    for name in list(attempts)[:-NAMES_MAX]:  # Recycled workers have new names.
        del attempts[name]
    return msgspec.msgpack.encode(total)


def _is_former_callee(callees: set[str], labels: tuple[str, ...]) -> bool:
    _service, callee, *_ = labels
    return callee not in callees


class History(Handle):
    """The cluster's call statistics over the last 24 hours, available as `node.history`.

    These statistics are the data source for `microos top` and the web console's charts. They
    include the calls of processes that have exited.

    Example:
        >>> reports = await node.history.read(period=3600)
        >>> list(reports.nodes) == [node.name]
        True
    """

    def __init__(
        self,
        kernel: Kernel,
        buckets: Buckets,
        catalog: ServiceCatalog,
    ) -> None:
        """Don't instantiate this class; use `node.history`."""
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._points = PointStore()
        self._tracked_names: dict[str, dict[str, float]] = {"rpc": {}, "http": {}}
        """The endpoints (`rpc`) and the routes (`http`) whose calls are counted individually, each
        with the time of its last call.
        """
        self._catalog = catalog

        self._batches: deque[HistoryBatch] = deque(maxlen=POINTS)
        """The latest calls on their way to the archive, oldest first."""
        self._last_sent = 0
        """The number of the last batch that was sent. Batches are numbered from 1."""
        self._last_archived = 0
        """The number of the last batch that the archive has acknowledged."""

        self._started = self._clock.now()
        self._sampled_at = self._started
        """When the last sample was taken."""
        self._cpu_at_sample = 0.0
        """The seconds of CPU time that the process had used by then."""

        self._query = ClusterQuery[NodeTraffic](
            kernel.broadcaster,
            HISTORY,
            self._handle_request,
            response_type=NodeTraffic,
            operation="history",
            scope="microos:node:read",
        )
        self._archive: HistoryArchive | None = None
        """None on a client, because only members store and read the archive."""
        if not kernel.settings.client:
            from microos.metrics._archive import HistoryArchive

            self._archive = HistoryArchive(kernel, buckets)
        kernel.tasks.on_start(self._run)
        kernel.shutdown.on_leave(self._leave)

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
        query = encode(HistoryQuery(period, is_live, self._archive_reader()))
        reports, missing = await self._query.ask(query, timeout)
        return TrafficHistory(self._clock.wall(), self._clock.now(), reports, missing)

    def _archive_reader(self) -> str:
        """Return the ID of the one member that adds the archive to its report, if there is any."""
        kernel = self._kernel
        if self._archive is not None:
            return kernel.node_id
        return kernel.log.followed or next(iter(kernel.members.with_log()), "")

    async def _run(self) -> None:
        self._cpu_at_sample = cpu_time()
        while True:
            # Align samples with the wall clock, so that points line up across nodes.
            left = SAMPLE_INTERVAL - self._clock.wall() % SAMPLE_INTERVAL
            await self._clock.sleep(left)
            self._sample()
            self._forget_unused_names()
            if not self._kernel.starvation.is_chronic:
                await self._store()
            elif self._clock.wall() % BUSY_STORE_INTERVAL < SAMPLE_INTERVAL:
                # Wait longer too. Giving up early would have a second member repeat the work.
                await self._store(attempt_timeout=3 * STORE_TIMEOUT)

    async def _leave(self) -> None:
        self._sample()
        if self._has_unarchived_batches() and self._kernel.members.with_log():
            deadline = self._clock.now() + STORE_TIMEOUT
            with self._kernel.quorum_check.until_cluster_gone(), self._clock.timeout_at(deadline):
                await self._store(attempt_timeout=STORE_TIMEOUT / 2)

    def _has_unarchived_batches(self) -> bool:
        return bool(self._batches) and self._batches[-1].number > self._last_archived

    async def _store(self, attempt_timeout: float = STORE_TIMEOUT) -> None:
        """Send the unacknowledged batches to the archive. Those that fail are resent later."""
        if not self._has_unarchived_batches():
            return

        last_number = self._batches[-1].number
        self._last_sent = last_number  # From now on, new calls go into another batch.
        body = encode_in_order(self._batches_after(self._last_archived))
        try:
            await self._kernel.any_member.ask(
                STORE,
                body,
                timeout=inf,  # Only a few members are tried, each for `attempt_timeout`.
                attempt_timeout=attempt_timeout,
                # All nodes prefer the same member, so that it can combine their writes.
                prefer=sorted(self._kernel.members.adverts.with_log()),
                is_final=never_final,
            )
        except MicroosError:
            return  # The batches remain unacknowledged, so the next call sends them again.
        self._mark_archived(last_number)

    def _mark_archived(self, last_number: int) -> None:
        """Note that the archive has the batches up to `last_number`, and drop most of them."""
        # The `_store` at shutdown can overlap a periodic one, and may have finished first.
        self._last_archived = max(self._last_archived, last_number)
        # Keep the last two batches. A reader combines ours with the archive, which it may have
        # fetched just before they were stored, so it would otherwise miss them.
        oldest_kept = last_number - 1
        while self._batches[0].number < oldest_kept:
            self._batches.popleft()

    def _batches_after(self, number: int) -> CallerBatches:
        services = [name for name in self._catalog.own if not is_internal(name)]
        return CallerBatches(
            self._kernel.name,
            self._kernel.local.boot,
            services[0] if len(services) == 1 else "",
            [batch for batch in self._batches if batch.number > number],
        )

    def _add_to_batch(self, start: int, sample: HistoryPoint) -> None:
        calls = {kind: sample.calls[kind] for kind in ARCHIVED_KINDS if kind in sample.calls}
        if calls.keys() <= {"commit"}:  # Even an idle node commits now and then.
            return
        newest = self._batches[-1] if self._batches else HistoryBatch(0, start, sample)
        # A batch must not change once it has been sent, because the archive ignores a number that
        # it has already merged.
        if newest.number <= self._last_sent or newest.start != start:
            if len(self._batches) == POINTS and self._batches[0].number > self._last_archived:
                self._kernel.runtime.counters["history.lost"] += 1
            self._batches.append(HistoryBatch(newest.number + 1, start, HistoryPoint()))
        self._batches[-1].point.add(HistoryPoint(calls))

    def _sample(self) -> None:
        """Record the activity since the last sample. This takes a few ms per 50 endpoints."""
        now = self._clock.now()
        cpu_used = cpu_time()
        # Samples are taken just after an interval ends, so file the activity under its midpoint.
        midpoint = self._clock.wall() - (now - self._sampled_at) / 2
        point = HistoryPoint(cpu=cpu_used - self._cpu_at_sample)
        self._sampled_at = now
        self._cpu_at_sample = cpu_used

        metrics = self._kernel.telemetry.metrics.by_name
        for kind in KINDS:
            durations = metrics.get(f"microos_{kind}_duration_seconds")
            if durations is not None:
                self._take_calls(kind, durations, into=point)
        self._forget_former_callees()

        self._points.point_at(midpoint).add(point)
        self._add_to_batch(start_of(midpoint, LENGTHS[0]), point)

    def _forget_unused_names(self) -> None:
        """Drop the series and the names of what is no longer called, to make room for new ones."""
        now = self._clock.now()
        for metric in list(self._kernel.telemetry.metrics.by_name.values()):
            if isinstance(metric, SpanDurations):
                metric.expire(now)
        for kind, names in self._tracked_names.items():
            self._tracked_names[kind] = {
                name: called_at for name, called_at in names.items() if now < called_at + SERIES_TTL
            }

    def _forget_former_callees(self) -> None:
        """Remove the series of the attempts that were sent to nodes that are long gone.

        Every recycled worker has a new name, so they would otherwise pile up forever.
        """
        attempts = self._kernel.telemetry.metrics.by_name.get("microos_attempt_duration_seconds")
        if attempts is not None and attempts.has_series:
            callees = current_callees(self._kernel, self._catalog)
            attempts.prune(partial(_is_former_callee, callees))

    def _take_calls(self, kind: CallKind, durations: Any, *, into: HistoryPoint) -> None:
        """Add to a point the calls that a metric has recorded since the previous sample."""
        for labels, latencies in durations.take().items():
            *names, outcome, _error = labels
            # A cancelled call is neither a success nor an error. A cancelled attempt still
            # shows for how long an instance didn't respond.
            if outcome == CANCELLED and kind != "attempt":
                continue
            name = self._name_of(kind, "@".join(names))
            calls = into.calls.setdefault(kind, {}).setdefault(name, CallStatistics())
            if outcome == SHED:
                calls.shed += latencies.count
                continue
            errors = latencies.count if outcome == FAILED else 0
            rejections = latencies.count if outcome == REJECTED else 0
            calls.add(CallStatistics(errors, latencies, rejections))

    def _name_of(self, kind: str, name: str) -> str:
        """Return the name under which calls are counted."""
        if kind == "handler":
            return service_of(name)
        names = self._tracked_names.get(kind)
        if names is not None:
            if name not in names and len(names) >= NAMES_MAX:
                name = OVERFLOW
            names[name] = self._clock.now()
        if kind == "http":
            service = self._kernel.telemetry.recorder.service
            return f"{service or application_of(self._kernel.name)} {name}"
        return name

    async def _handle_request(self, call: IncomingCall) -> bytes:
        """Serve `HISTORY`, adding the archive if the caller has chosen this member to read it."""
        query = _decode_query(call.body)
        if query.period not in PERIODS:
            raise RejectedError(f"period must be one of {PERIODS}, got {query.period}")

        archive = None
        if self._archive is not None and query.archive_reader == self._kernel.node_id:
            # If the KV store is slow, keep half of the time for responding without the archive.
            timeout = (call.deadline - self._clock.now()) / 2
            archive = await self._archive.read(query.period, is_live=query.is_live, timeout=timeout)

        # Include the activity since the last periodic sample.
        self._sample()
        running = self._kernel.calls.handlers.running_by_service()
        all_batches = self._batches_after(0)  # Their numbers start at 1.
        report = NodeTraffic(
            version=microos_version(),
            uptime=self._clock.now() - self._started,
            memory=resident_memory(),
            applied=self._kernel.statistics().raft_applied_index,
            running={name: count for name, count in running.items() if not is_internal(name)},
            points=self._points.read(query),
            latest=encode_in_order(all_batches),
            archive=archive,
        )
        return encode_in_order(report)
