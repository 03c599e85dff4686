"""Lists the metrics of a process or of a node, and returns their present values."""

from __future__ import annotations

import re
from _thread import allocate_lock
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Protocol

import msgspec

from microos._telemetry.distribution import Distribution
from microos._telemetry.log_record import text_of

NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
"""The form of the names of metrics and labels."""


class Sample(NamedTuple):
    """The value of one series."""

    labels: tuple[str, ...]
    """Their values, in the order of the names."""
    value: float | Distribution


class Family(msgspec.Struct, array_like=True):
    """The values of all series of one metric."""

    name: str
    kind: str
    """`counter`, `gauge` or `histogram`."""
    help: str
    label_names: tuple[str, ...]
    samples: list[Sample]
    powers: tuple[int, int] = (0, 0)
    """The first and the last bound of the buckets that Prometheus sees, as powers of two."""


class Collector(Protocol):
    """A metric that a registry can collect."""

    @property
    def name(self) -> str: ...
    def collect(self) -> Family: ...


Source = Callable[[], Iterable[Family]]


class Registry:
    """A list of metrics."""

    def __init__(self) -> None:
        self._lock = allocate_lock()
        self._metrics: dict[str, Any] = {}
        self._sources: list[Source] = []
        self._labels: dict[str, str] = {}
        """Of all metrics."""

    def set_labels(self, **labels: object) -> None:
        """Add labels to all metrics, such as `shop="berlin"`. Call it once, at the start.

        A metric that has a label of the same name keeps its own values.

        Raises:
            ValueError: A name is invalid.
        """
        for name in labels:
            if not NAME.fullmatch(name) or name == "le":
                raise ValueError(f"a label of all metrics cannot have the name {name!r}; rename it")
        self._labels = {name: text_of(value) for name, value in labels.items()}

    def _labelled(self, family: Family) -> Family:
        """Return a metric with the labels that all metrics have."""
        added = {name: v for name, v in self._labels.items() if name not in family.label_names}
        if not added:
            return family
        values = tuple(added.values())
        samples = [Sample(sample.labels + values, sample.value) for sample in family.samples]
        names = family.label_names + tuple(added)
        return msgspec.structs.replace(family, label_names=names, samples=samples)

    def _add(self, metric: Collector) -> Any:
        """List a metric. Return the one that already has its name, else itself."""
        with self._lock:
            return self._metrics.setdefault(metric.name, metric)

    def _find(self, name: str) -> Any:
        """Return the metric with this name, or None."""
        return self._metrics.get(name)

    def add_source(self, source: Source) -> None:
        """Call a function for further metrics each time they are read."""
        self._sources.append(source)

    def remove_source(self, source: Source) -> None:
        """Do not call it any more."""
        self._sources.remove(source)

    def collect(self, *, has_sources: bool = True) -> list[Family]:
        """Return all metrics as they are now, sorted by name.

        Args:
            has_sources: Include those of the sources.
        """
        found = {metric.name: metric.collect() for metric in list(self._metrics.values())}
        for source in list(self._sources) if has_sources else ():
            found |= {family.name: family for family in source()}
        return [self._labelled(found[name]) for name in sorted(found)]


registry = Registry()
"""The metrics of this process, with those of its node while it is open."""
