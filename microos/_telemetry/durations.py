"""Counts the durations of a node's operations."""

from __future__ import annotations

from collections import defaultdict

from microos._base.limits import SERIES_MAX
from microos._telemetry.distribution import Distribution
from microos._telemetry.metric import Histogram
from microos._telemetry.metric_registry import Family, Registry

FACTOR = 8
"""Resolution of the recent durations. Their quantiles are within 4.4 % of the true values."""

NEW_MAX = 500
"""Number of spans of the same name that are added to the histogram together, which is faster."""

Labels = tuple[str, ...]


class SpanDurations(Histogram):
    """A histogram of the spans of one kind. Pass it to `Recorder.span`.

    Its label `outcome` is `ok`, `cancelled` or the type of an exception. It also keeps the recent
    durations apart, because `node.history` needs them every 10 s. A comparison of the whole
    histogram with an earlier copy would take much longer.

    Args:
        label: Of the names of the spans. Empty: they are counted together.
    """

    def __init__(self, registry: Registry, name: str, help: str, label: str = "") -> None:
        self._has_names = bool(label)
        self._new: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
        """By name and outcome."""
        self._recent: dict[Labels, Distribution] = {}
        labels = [label, "outcome"] if label else ["outcome"]
        super().__init__(name, help, labels, registry=registry)

    def add(self, name: str, error: str, duration: float) -> None:
        """Count an operation.

        Args:
            error: Of its span; empty if there was none.
            duration: [s].
        """
        new = self._new[name, error and error.partition(":")[0]]
        new.append(duration)
        if len(new) >= NEW_MAX or len(self._new) >= NEW_MAX:
            self.settle()

    def settle(self) -> None:
        """Add the last spans to the histogram and to the recent durations."""
        new, self._new = self._new, defaultdict(list)
        for (name, error), durations in new.items():
            outcome = error or "ok"
            labels: Labels = (name, outcome) if self._has_names else (outcome,)
            found = Distribution.of(durations)
            # Only the thread of the node uses these series, so they need no lock.
            self.labels(*labels)._distribution.merge(found)
            if labels not in self._recent and len(self._recent) < SERIES_MAX:
                self._recent[labels] = Distribution(factor=FACTOR)
            if labels in self._recent:
                self._recent[labels].merge(found)

    def take(self) -> dict[Labels, Distribution]:
        """Return the durations since the last call, by labels."""
        self.settle()
        recent, self._recent = self._recent, {}
        return recent

    def collect(self) -> Family:
        """Return all series as they are now."""
        self.settle()
        return super().collect()
