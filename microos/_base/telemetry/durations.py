"""Latency histograms for a node's operations, and the one definition of a failure.

| `outcome` | The operation | Comparable HTTP status |
|---|---|---|
| `ok` | returned, however many retries or hedges that took | 2xx |
| `rejected` | raised a `RejectedError` or any subclass, or exceeded a keyed rate limit | 4xx |
| `shed` | was refused by an overloaded server before it started, so it has no latency | 503 |
| `failed` | raised any other exception | 5xx |
| `cancelled` | was abandoned by its caller, so it neither succeeded nor failed | none |

Every error rate in microos is derived from this label, and so is every decision to eject an
instance or to roll back a version. A call is classified once its result has been decoded.
A task that raises an error from its `raises` counts as `rejected`, whatever the class.

A *mismatch* is a call whose arguments (`rejected`) or result (`failed`) didn't fit the declared
types. Either side may be wrong, so it only counts against an instance whose peers do better.

Threads: any. Durations are appended to a list without a lock, and merged under `shared_state.lock`.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import msgspec

from microos._base.concurrency import shared_state
from microos._base.encoding.codec import Decoder
from microos._base.failures.exceptions import TASK_OUTCOME, unwrap_group
from microos._base.limits import SERIES_MAX
from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.metric import OVERFLOW, Histogram, HistogramSeries
from microos._base.telemetry.metric_registry import MetricFamily, Registry
from microos._base.telemetry.span import CANCELLED
from microos.errors import OverloadedError, RejectedError, RemoteProtocolError

HANDLER_DURATIONS = "microos_handler_duration_seconds"

OK = "ok"
REJECTED = "rejected"
FAILED = "failed"
SHED = "shed"

CLIENT_ERROR = 400
"""The lowest HTTP status code of a rejection."""

SERVER_ERROR = 500
"""The lowest HTTP status code of a failure."""

MISMATCH_STATUSES = (405, 415, 422)
"""The HTTP status codes with which web frameworks reject a request that doesn't fit its route."""

OUTCOME_HEADER = "Microos-Outcome"
"""A response header whose value `rejected` marks such a status as the application's own choice.

The value `failed` marks a 503 as the failure of one request, on an instance that serves others.
The value `overloaded` says that a dependency's overload has caused that failure.
"""

OVERLOADED = "overloaded"

FACTOR = 8
"""Buckets per power of two for recent durations. Quantile estimates are accurate to 4.4%."""

BATCH_SIZE = 1024
"""Durations are added to the histogram in batches of this size, to reduce per-call overhead."""

LOCK_TIMEOUT = 0.5
"""Seconds that the node waits for an application's thread to finish merging a batch."""

SERIES_TTL = 86_400.0
"""Seconds without an operation after which a process drops a series. The ledger keeps its count.

Endpoints, topics and buckets come and go, and would otherwise leave no series for the new ones.
"""

INTERNAL_BUCKET = " microos."
"""Marks the span name of an operation on one of the platform's buckets, as in `get microos.traces`.

These aren't measured, because storing telemetry would then produce more telemetry to store.
"""

Labels = tuple[str, ...]

_decode_distribution: Decoder[Distribution] = Decoder(Distribution)


class _ErrorKey(NamedTuple):
    name: str | Labels
    outcome: str
    error: str


_BufferKey = str | Labels | _ErrorKey
"""Successful operations are buffered under their name alone, which is the cheapest to look up."""


def is_callers_fault(error: BaseException) -> bool:
    """Return whether `error` says something about the request, rather than about the service."""
    if isinstance(error, RejectedError) or TASK_OUTCOME in vars(error):
        return True
    return isinstance(error, OverloadedError) and "rate_key" in error.facts


def outcome_of(error: BaseException) -> str:
    """Return the outcome of an operation that raised `error`."""
    error = unwrap_group(error)
    if not isinstance(error, Exception):
        return CANCELLED
    return REJECTED if is_callers_fault(error) else FAILED


def outcome_labels(error: BaseException | None) -> tuple[str, str]:
    """Return the labels `outcome` and `error` of an operation that has ended."""
    if error is None:
        return OK, ""
    outcome = outcome_of(error)
    if outcome == CANCELLED:
        return outcome, ""
    return outcome, type(unwrap_group(error)).__name__


def outcome_of_status(status: int) -> str:
    """Return the outcome of an HTTP request that got a response with this status code."""
    if status < CLIENT_ERROR:
        return OK
    return FAILED if status >= SERVER_ERROR else REJECTED


def is_mismatch(error: BaseException, endpoint: str) -> bool:
    """Return whether a call to `endpoint` raised `error` because a value didn't fit its type."""
    if isinstance(error, RejectedError):
        # An application's own rejections have this reason by default, but lack the fact.
        return error.reason == "bad_request" and error.facts.get("endpoint") == endpoint
    return isinstance(error, RemoteProtocolError)


class _EncodedSeries(HistogramSeries):
    """The distribution of all durations so far, stored as MessagePack.

    Rare latencies keep adding buckets for hours, and a node has dozens of these series. A bucket
    takes about 5 bytes in this form, instead of 70 in a dictionary. In return, merging a batch
    takes tens of microseconds.
    """

    __slots__ = ("_encoded", "idle_since")
    _encoded: bytes

    def __init__(self) -> None:
        self.idle_since: float | None = None
        """The first time at which `expire` has seen the current values."""
        self.reset()

    def observe(self, value: float) -> None:
        raise TypeError("use `SpanDurations.add`, which also feeds the call history")

    def merge(self, batch: Distribution) -> None:
        self.idle_since = None
        while True:
            before = self._encoded
            total = _decode_distribution(before)
            total.merge(batch)
            after = msgspec.msgpack.encode(total)
            # The caller holds `shared_state.lock`, but a signal handler can re-enter it. Try again
            # if one has merged a batch meanwhile.
            if self._encoded is before:
                self._encoded = after
                return

    def read(self) -> Distribution:
        return _decode_distribution(self._encoded)

    def reset(self) -> None:
        self._encoded = msgspec.msgpack.encode(Distribution())


class SpanDurations(Histogram):
    """A latency histogram for one kind of span. Pass it to `SpanRecorder.span`.

    The last two labels are `outcome` and `error`, the exception's class name. Recent durations are
    also tracked separately, because `node.history` samples them every 10 seconds, and diffing the
    whole histogram against an earlier snapshot would be much slower.

    Args:
        labels: The labels that hold the span name. Without any, spans aren't broken down by name.
    """

    _new_series = _EncodedSeries
    _series: dict[Labels, _EncodedSeries]  # type: ignore[assignment]

    def __init__(self, registry: Registry, name: str, help: str, *labels: str) -> None:
        self._name_count = len(labels)
        self._buffers: dict[_BufferKey, list[float]] = {}
        """The durations that haven't been merged yet. Any thread may append."""
        self._recent: dict[Labels, Distribution] = {}
        super().__init__(name, help, [*labels, "outcome", "error"], registry=registry)

    def add(self, name: str | Labels, error: BaseException | None, duration: float) -> None:
        """Record the duration of one operation.

        Args:
            name: The span name, or a tuple if it has several labels. Any further items only
                distinguish the recent durations (`take`).
            error: The exception that ended the operation, or None if it succeeded.
            duration: The duration in seconds.
        """
        key = name if error is None else _ErrorKey(name, *self._error_labels(error))
        try:
            buffer = self._buffers[key]
        except KeyError:
            buffer = self._add_buffer(key)
        buffer.append(duration)
        if len(buffer) >= BATCH_SIZE:
            # An operation never waits for the lock. If it is taken, the next one tries again.
            with self._locked(0.0) as is_locked:
                if is_locked:
                    self._merge(key, buffer)

    def add_response(self, route: str, status: int, duration: float) -> None:
        """Record the duration of an HTTP request. Its `error` label is the status code."""
        key: _BufferKey = route
        if status >= CLIENT_ERROR:
            key = _ErrorKey(route, outcome_of_status(status), str(status))
        self._append(key, duration)

    def add_shed(self, name: str) -> None:
        """Count a request to an endpoint or route that this process has shed."""
        self._append(_ErrorKey(name, SHED, ""), 0.0)

    def add_labeled(self, name: str, outcome: str, error: str, duration: float) -> None:
        """Record the duration of another process's operation, given its `outcome_labels`."""
        self._append(_ErrorKey(name, outcome, error), duration)

    def _error_labels(self, error: BaseException) -> tuple[str, str]:
        return outcome_labels(error)

    def _append(self, key: _BufferKey, duration: float) -> None:
        try:
            self._buffers[key].append(duration)  # The next history sample merges it.
        except KeyError:
            self._add_buffer(key).append(duration)

    def _add_buffer(self, key: _BufferKey) -> list[float]:
        if len(self._buffers) > 2 * SERIES_MAX:
            with self._locked(0.0) as is_locked:
                if is_locked:  # Start afresh, so that unique names can't use up the memory.
                    for old_key in list(self._buffers):
                        self._merge(old_key, self._buffers.pop(old_key, []))
        return self._buffers.setdefault(key, [])

    @contextmanager
    def _locked(self, timeout: float) -> Iterator[bool]:
        """Try to exclude other threads. A signal handler may have suspended the lock's holder."""
        is_locked = shared_state.lock.acquire(timeout=timeout)
        try:
            yield is_locked
        finally:
            if is_locked:
                shared_state.lock.release()

    def _flush(self) -> None:
        for key, buffer in self._buffers.copy().items():
            self._merge(key, buffer)

    def _merge(self, key: _BufferKey, buffer: list[float]) -> None:
        """Move a buffer's durations into both the cumulative and the recent distributions."""
        durations = buffer[:]
        del buffer[: len(durations)]  # Other threads may have appended more in the meantime.
        if not isinstance(key, _ErrorKey):
            key = _ErrorKey(key, OK, "")
        if not durations or INTERNAL_BUCKET in key.name:
            return

        names: Labels = ()
        if self._name_count:
            names = (key.name,) if isinstance(key.name, str) else key.name
        labels = (*names[: self._name_count], key.outcome, key.error)
        batch = Distribution.from_values(durations)
        series = self._series.setdefault(_bounded(labels, self._series), _EncodedSeries())
        series.merge(batch)
        recent_labels = _bounded((*names, key.outcome, key.error), self._recent)
        self._recent.setdefault(recent_labels, Distribution(factor=FACTOR)).merge(batch)

    @property
    def has_series(self) -> bool:
        """Whether there is anything to `prune`."""
        return bool(self._series)

    def prune(self, is_obsolete: Callable[[Labels], bool]) -> None:
        """Delete the series that will never change again, to make room for new ones."""
        with self._locked(LOCK_TIMEOUT):
            for labels in list(filter(is_obsolete, self._series)):
                del self._series[labels]

    def expire(self, now: float) -> None:
        """Delete the series that haven't changed for `SERIES_TTL`. Call this periodically."""
        with self._locked(LOCK_TIMEOUT):
            self._flush()
            count = len(self._series)
            for labels, series in list(self._series.items()):
                if series.idle_since is None:
                    series.idle_since = now
                elif now >= series.idle_since + SERIES_TTL:
                    del self._series[labels]
            if len(self._series) < count:
                # The buffers hold the names too, and so may the recent durations.
                self._recent = {k: v for k, v in self._recent.items() if self._has_series_for(k)}
                for key in list(self._buffers):
                    self._merge(key, self._buffers.pop(key, []))

    def _has_series_for(self, recent: Labels) -> bool:
        return (*recent[: self._name_count], *recent[-2:]) in self._series

    def take(self) -> dict[Labels, Distribution]:
        """Return the durations recorded since the previous call, keyed by label values."""
        with self._locked(LOCK_TIMEOUT):
            self._flush()
            recent = self._recent
            self._recent = {}
        return recent

    def collect(self) -> MetricFamily:
        """Return a snapshot of all series, including the buffered durations."""
        with self._locked(LOCK_TIMEOUT):
            self._flush()
            return super().collect()


class CallDurations(SpanDurations):
    """The latencies of outgoing calls, which count as shed if their callee says so.

    A handler that raises the same error has started, and so it has failed.
    """

    def _error_labels(self, error: BaseException) -> tuple[str, str]:
        if isinstance(error, OverloadedError) and error.reason == SHED:
            return SHED, ""
        return super()._error_labels(error)


def _bounded(labels: Labels, existing: Collection[Labels]) -> Labels:
    """Apply the cardinality limit, but keep the outcome, so that failures are always counted."""
    if labels in existing or len(existing) < SERIES_MAX:
        return labels
    *names, outcome, _error = labels
    return (*(OVERFLOW for _ in names), outcome, OVERFLOW)
