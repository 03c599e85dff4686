"""Keeps the statistics of calls in the KV store, so that they outlive the process that made them.

    caller ── numbered batches ─▶ one member ── compare-and-set ─▶ one key per point and resolution

Keys are named after time intervals and merge all callers, so the archive's size doesn't depend on
how many processes have come and gone. Each key records the last batch that it has merged from each
recent process, which makes a batch safe to resend, even to another member. Callers prefer the same
member only because it can then combine their writes.

Only members load this module.
"""

from collections.abc import Callable, Sequence
from functools import partial

import msgspec
import trio

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode_in_order
from microos._base.telemetry.metric import OVERFLOW
from microos._base.telemetry.span import INTERNAL
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos.errors import LimitError, MicroosError, UnavailableError
from microos.kv._buckets import Buckets
from microos.metrics._traffic import (
    BATCH_AGE_MAX,
    LENGTHS,
    PERIODS,
    POINTS,
    STORE,
    ArchivedPoint,
    CallerBatches,
    CallKind,
    HistoryBatch,
    HistoryPoint,
    decode_archived,
    decode_batches,
    start_of,
)

BUCKET = "microos.history"

POINT_BYTES = 256 * 1024
"""The size to which the calls in one key are trimmed."""

CALLERS_MAX = 200
"""The number of callers that one key lists individually."""

PROCESSES_MAX = 5000
"""The number of processes whose last batch one key remembers, which is also the queue's limit."""

COUNT_MAX = 1 << 40
"""A limit on the counts in a batch, which keeps their sums encodable."""

WRITE_TIMEOUT = 5.0
"""Seconds to wait for a write, which continues even if its callers have given up or exited."""


class _ArchiveWrite:
    """The requests that are written together."""

    def __init__(self) -> None:
        self.requests: list[CallerBatches] = []
        self.ended = trio.Event()
        self.has_failed = False


class HistoryArchive:
    """Stores and reads the archive on behalf of any node."""

    def __init__(self, kernel: Kernel, buckets: Buckets) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._bucket = buckets.internal(BUCKET, bytes)
        self._next = _ArchiveWrite()
        self._is_needed = ResettableEvent()
        kernel.calls.serve(STORE, self._handle_store)
        kernel.tasks.on_start(self._run)

    async def read(self, period: int, *, is_live: bool, timeout: float) -> dict[int, bytes] | None:
        """Return a period's encoded `ArchivedPoint`s by start time, or None if that fails."""
        if not self._kernel.ring.current()[0].number:
            return {}
        length = period // POINTS
        last = start_of(self._clock.wall(), length)
        ages = range(2 if is_live else POINTS + 1)
        starts = {f"{length}/{last - age * length}": last - age * length for age in ages}
        try:
            with self._kernel.telemetry.recorder.span(INTERNAL, BUCKET):
                # One replica suffices, because callers also report their latest batches directly.
                points = await self._bucket.get_many(starts, consistency="one", timeout=timeout)
        except MicroosError:
            return None
        return {starts[key]: point for key, point in points.items()}

    async def _handle_store(self, call: IncomingCall) -> bytes:
        """Merge a process's batches into the archive."""
        request = decode_batches(call.body)
        write = self._next
        for batch in request.batches:
            _check_counts(batch.point)
        if len(write.requests) >= PROCESSES_MAX:
            raise UnavailableError("too many history batches are queued; retry on another member")
        write.requests.append(request)
        self._is_needed.set()
        await write.ended.wait()
        if write.has_failed:
            raise UnavailableError("the KV store didn't accept the call history; retry later")
        return b""

    async def _run(self) -> None:
        with self._kernel.telemetry.recorder.span(INTERNAL, BUCKET).as_current():
            while True:
                await self._is_needed.wait()
                # Requests that arrive during this write are collected for the next one.
                write = self._next
                self._next = _ArchiveWrite()
                self._is_needed.clear()
                await self._write(write)
                write.ended.set()

    async def _write(self, write: _ArchiveWrite) -> None:
        """Merge the requests into every key whose interval they touch, at every resolution."""
        now = self._clock.wall()
        batches = [batch for request in write.requests for batch in request.batches]
        starts = [batch.start for batch in batches if batch.is_timely(now)]
        if len(starts) < len(batches):
            self._kernel.runtime.counters["history.lost"] += len(batches) - len(starts)
        async with trio.open_nursery() as nursery:
            for length, period in zip(LENGTHS, PERIODS, strict=True):
                ttl = period + 2 * length + BATCH_AGE_MAX
                for start in sorted({start_of(each, length) for each in starts}):
                    merge = partial(_merge, write.requests, start, length, now)
                    nursery.start_soon(self._update, write, f"{length}/{start}", merge, ttl)

    async def _update(
        self, write: _ArchiveWrite, key: str, merge: Callable[[bytes], bytes], ttl: float
    ) -> None:
        try:
            await self._bucket.update(key, merge, initial=b"", ttl=ttl, timeout=WRITE_TIMEOUT)
        except Exception as error:
            write.has_failed = True
            if not isinstance(error, MicroosError):
                self._kernel.telemetry.internal_error("history", error)


def _check_counts(point: HistoryPoint) -> None:
    for names in point.calls.values():
        for calls in names.values():
            if max(calls.count, calls.errors, calls.rejections) > COUNT_MAX:
                message = f"a history batch can hold at most {COUNT_MAX} calls"
                raise LimitError(message, reason="count")


def _forget_old_processes(point: ArchivedPoint, now: float) -> None:
    """Bound `point.merged`, which records each process's last batch in order to detect resends."""
    # A process can be forgotten once its last batch is too old to be accepted again.
    most_recent = list(point.merged.items())[-PROCESSES_MAX:]
    point.merged = {
        process: (number, batch_start)
        for process, (number, batch_start) in most_recent
        if batch_start > now - 2 * BATCH_AGE_MAX
    }


def _merge(
    requests: Sequence[CallerBatches], start: int, length: int, now: float, stored: bytes
) -> bytes:
    """Add to an encoded point the batches of its interval that it doesn't contain yet.

    Args:
        start: The start of the point's interval, as Unix time.
        length: The length of that interval, in seconds.
        stored: The encoded point, or empty if there is none yet.
    """
    # A new point's `since` starts at the end of its interval, and each batch moves it back.
    point = decode_archived(stored) if stored else ArchivedPoint(since=start + length)
    for request in requests:
        for batch in request.batches:
            belongs_here = start_of(batch.start, length) == start and batch.is_timely(now)
            # Skipping what the point already contains makes a batch safe to resend.
            if belongs_here and not point.contains(request, batch):
                _add_batch(point, request, batch)

    _forget_old_processes(point, now)
    _trim(point.callers)
    return encode_in_order(point)


def _add_batch(point: ArchivedPoint, sender: CallerBatches, batch: HistoryBatch) -> None:
    """Add a batch's calls to a point, and note that the point now contains it."""
    # Beyond the limit, new callers are counted together under one name.
    has_room = sender.caller in point.callers or len(point.callers) < CALLERS_MAX
    caller = sender.caller if has_room else OVERFLOW
    point.callers.setdefault(caller, HistoryPoint()).add(batch.point)
    point.since = min(point.since, batch.start)

    # Move the process to the end, because `_forget_old_processes` drops entries from the front.
    point.merged.pop(sender.process, None)
    point.merged[sender.process] = batch.number, batch.start


def _trim(callers: dict[str, HistoryPoint]) -> None:
    """Fit the calls into `POINT_BYTES`. The largest caller shrinks, so it can't displace others."""
    sizes = {name: len(msgspec.msgpack.encode(own)) for name, own in callers.items()}
    while sum(sizes.values()) > POINT_BYTES:
        largest = max(sizes, key=sizes.__getitem__)
        _halve(callers[largest])
        sizes[largest] = len(msgspec.msgpack.encode(callers[largest]))


def _halve(point: HistoryPoint) -> None:
    """Drop the less important half of the names of one kind of call."""
    calls = point.calls
    kind: CallKind
    if "attempt" in calls:
        # Instances go first, starting with those that haven't been called for the longest time.
        kind = "attempt"
        by_importance = list(calls[kind])
    else:
        kind = max(calls, key=lambda each: len(calls[each]))
        names = calls[kind]
        by_importance = sorted(names, key=lambda name: (names[name].errors, names[name].count))
    statistics = calls.pop(kind)
    if len(by_importance) > 1:
        calls[kind] = {name: statistics[name] for name in by_importance[len(by_importance) // 2 :]}
