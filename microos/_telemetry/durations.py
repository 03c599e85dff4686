"""Latency histograms for a node's operations, populated from finished spans."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from microos._base import shared_state
from microos._base.limits import SERIES_MAX
from microos._telemetry.distribution import Distribution
from microos._telemetry.metric import Histogram
from microos._telemetry.metric_registry import MetricFamily, Registry

FACTOR = 8
"""Buckets per power of two for recent durations. Quantile estimates are accurate to 4.4%."""

BATCH_SIZE = 500
"""Durations are added to the histogram in batches of this size, to reduce per-call overhead."""

LOCK_TIMEOUT = 0.5
"""Seconds that the node waits for an application's thread to finish merging a batch."""

Labels = tuple[str, ...]


class SpanDurations(Histogram):
    """A latency histogram for one kind of span. Pass it to `SpanRecorder.span`.

    The `outcome` label is `ok`, `cancelled` or the name of an exception type. Recent durations are
    also tracked separately, because `node.history` samples them every 10 seconds, and diffing the
    whole histogram against an earlier snapshot would be much slower.

    Args:
        label: The label that holds the span name. If empty, spans aren't broken down by name.
    """

    def __init__(self, registry: Registry, name: str, help: str, label: str = "") -> None:
        self._has_names = bool(label)
        self._new: deque[tuple[str, str, float]] = deque()
        """The name, error and duration of each buffered span. Any thread may append."""
        self._recent: dict[Labels, Distribution] = {}
        labels = [label, "outcome"] if label else ["outcome"]
        super().__init__(name, help, labels, registry=registry)

    def add(self, name: str, error: str, duration: float) -> None:
        """Record the duration of one operation.

        Args:
            error: The span's error, or an empty string if it succeeded.
            duration: The duration in seconds.
        """
        self._new.append((name, error, duration))
        if len(self._new) >= BATCH_SIZE:
            with self._locked(0.0) as is_locked:
                if is_locked:
                    self._flush()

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
        """Merge the buffered durations into both the cumulative and the recent distributions."""
        new = defaultdict(list)
        with suppress(IndexError):
            for _ in range(len(self._new)):
                name, error, duration = self._new.popleft()
                new[name, error and error.partition(":")[0]].append(duration)
        for (name, error), durations in new.items():
            outcome = error or "ok"
            labels: Labels = (name, outcome) if self._has_names else (outcome,)
            found = Distribution.from_values(durations)
            self.labels(*labels)._distribution.merge(found)
            if labels not in self._recent and len(self._recent) < SERIES_MAX:
                self._recent[labels] = Distribution(factor=FACTOR)
            if labels in self._recent:
                self._recent[labels].merge(found)

    def take(self) -> dict[Labels, Distribution]:
        """Return the durations recorded since the previous call, keyed by label values."""
        with self._locked(LOCK_TIMEOUT):
            self._flush()
            recent, self._recent = self._recent, {}
        return recent

    def collect(self) -> MetricFamily:
        """Return a snapshot of all series, including the buffered durations."""
        with self._locked(LOCK_TIMEOUT):
            self._flush()
            return super().collect()
