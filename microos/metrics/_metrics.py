"""`node.metrics`: the metrics of this node and of the whole cluster.

took = await node.metrics.cluster("microos_rpc_duration_seconds", endpoint="shop.price")
took.quantile(0.99)

A restart does not lower a counter of the cluster, because the nodes remember the last values of
processes that have ended. Each question and each answer carries these values, so they outlive every
single node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import msgspec
import trio

from microos._base import limits
from microos._base.clock import next_second
from microos._base.codec import Decoder, encode_in_order
from microos._base.exceptions import error_from_name
from microos._base.handle import Handle
from microos._base.types import BootId
from microos._cluster.calls.broadcast import call_all
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.kernel import Kernel
from microos._cluster.statistics import NodeStatistics
from microos._telemetry import process_metrics
from microos._telemetry.distribution import Distribution
from microos._telemetry.metric import Histogram
from microos._telemetry.metric_registry import Family, Sample
from microos._telemetry.metric_registry import registry as process_registry
from microos._telemetry.span_recorder import CANCELLED
from microos.errors import UnavailableError
from microos.gossip.members import MemberState
from microos.metrics._traffic import service_of

HAND_OVER_TIMEOUT = 0.5
"""Longest wait for answers when the node stops [s]."""

METRICS = "microos.metrics"
"""Endpoint of every node: answers a `MetricReport` with its own."""


class MetricReport(msgspec.Struct, frozen=True, array_like=True):
    """What a node knows about a metric."""

    name: str
    process: BootId
    """Of the node."""
    family: Family | None
    """Its own values, if it has this metric."""
    ended: dict[BootId, Family] = {}
    """The last values of a counter in processes that have ended."""


_decode_counted: Decoder[MetricReport] = Decoder(MetricReport)


class Total(msgspec.Struct, frozen=True):
    """One metric, summed over the nodes of the cluster."""

    name: str
    value: float
    """The sum of a counter or gauge; the number of values of a histogram."""
    distribution: Distribution
    """Of a histogram; else empty."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer. Of these, only counters are included, with their last
    known values."""

    def quantile(self, fraction: float) -> float:
        """Return the value below which this fraction of all values lies, e.g. 0.99."""
        return self.distribution.quantile(fraction)


class EndpointCalls(msgspec.Struct, frozen=True):
    """The calls to one endpoint by their outcome, with their durations [s]."""

    success: Distribution = msgspec.field(default_factory=Distribution)
    error: Distribution = msgspec.field(default_factory=Distribution)
    dropped: Distribution = msgspec.field(default_factory=Distribution)
    """Not executed, because no instance was usable or accepted them: `UnavailableError`."""


class ServiceCalls(msgspec.Struct, frozen=True):
    """The calls of all nodes to one service, since each node started."""

    endpoints: dict[str, EndpointCalls]
    """By name."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer. Their calls are not included."""


class Metrics(Handle):
    """`node.metrics`."""

    def __init__(self, kernel: Kernel, statistics: Callable[[], NodeStatistics]) -> None:
        """Called by microos only.

        Args:
            statistics: Returns the figures of the node.
        """
        self._clock = kernel.runtime.clock
        self._registry = kernel.telemetry.metrics
        self._statistics = statistics
        self._registry.add_source(self._figures)
        self._delay = Histogram(
            "microos_loop_delay_seconds",
            "How late the event loop of the node runs a task that is due.",
            registry=self._registry,
        )
        kernel.tasks.on_start(self._measure_delay)
        self._kernel = kernel
        self._counters: dict[str, dict[BootId, Family]] = {}
        """The last known values of counters, by name and process."""
        kernel.calls.serve(METRICS, self._answer)
        kernel.shutdown.on_leave(self._hand_over)

    async def _measure_delay(self) -> None:
        """Measure the event loop's delay every second."""
        while True:
            due = next_second(self._clock.now())
            await self._clock.sleep_until(due)
            self._delay.observe(max(0.0, self._clock.now() - due))

    def collect(self) -> list[Family]:
        """Return the metrics of this node. `microos.metrics.registry` has all of the process."""
        return self._registry.collect()

    async def cluster(self, name: str, *, timeout: float = 1.0, **labels: str) -> Total:
        """Ask all nodes for a metric, and return the sum.

        If a process has several nodes, the metrics of its program count several times.

        Args:
            name: Of the metric, with or without the suffix `_total`.
            timeout: Nodes that answer later are named in `missing` [s].
            labels: Only series that have these label values are included.

        Raises:
            ValueError: No node that answers has this metric, or it has no such label.
        """
        name = name.removesuffix("_total")
        families, missing = await self._exchange(name, timeout)
        value, distribution = 0.0, Distribution()
        known = [
            *self._counters.get(name, {}).values(),
            *(family for family in families if family.kind != "counter"),
        ]
        kinds = {family.kind for family in known}
        if len(kinds) > 1:
            raise ValueError(f"metric {name!r} is a {' and a '.join(sorted(kinds))} on other nodes")
        if not known:
            raise ValueError(f"no node has the metric {name!r}; see node.metrics.collect()")
        unknown = labels.keys() - {label for family in known for label in family.label_names}
        if unknown:
            raise ValueError(
                f"metric {name!r} has the labels {list(known[0].label_names)}, found "
                f"{sorted(unknown)}"
            )
        for family in known:
            for sample in family.samples:
                found = dict(zip(family.label_names, sample.labels, strict=False))
                if not labels.items() <= found.items():
                    continue
                if isinstance(sample.value, Distribution):
                    distribution.merge(sample.value)
                    value += sample.value.count
                else:
                    value += sample.value
        return Total(name, value, distribution, missing)

    async def calls(self, service: str, *, timeout: float = 1.0) -> ServiceCalls:
        """Ask all nodes for their calls to a service. Cancelled ones do not count.

        Args:
            timeout: Nodes that answer later are named in `missing` [s].
        """
        families, missing = await self._exchange("microos_rpc_duration_seconds", timeout)
        endpoints: dict[str, EndpointCalls] = {}
        for family in families:
            for sample in family.samples:
                labels = dict(zip(family.label_names, sample.labels, strict=False))
                endpoint, outcome = labels.get("endpoint", ""), labels.get("outcome", "")
                if (
                    service_of(endpoint) == service
                    and outcome != CANCELLED
                    and isinstance(sample.value, Distribution)
                ):
                    found = endpoints.setdefault(endpoint, EndpointCalls())
                    _with_outcome(found, outcome).merge(sample.value)
        return ServiceCalls(dict(sorted(endpoints.items())), missing)

    async def _exchange(self, name: str, timeout: float) -> tuple[list[Family], tuple[str, ...]]:
        """Tell all nodes what this one knows of a metric, and learn what they know.

        Returns:
            Their own values, and the names of the nodes that did not answer.
        """
        question = encode_in_order(self._counted(name))
        answers, missing = await call_all(self._kernel, METRICS, question, MetricReport, timeout)
        for answer in answers.values():
            self._learn(answer)
        return [answer.family for answer in answers.values() if answer.family], missing

    async def _hand_over(self) -> None:
        """Leave the last values of this process with the other nodes."""
        with self._kernel.quorum_probe.until_cluster_gone():
            async with trio.open_nursery() as nursery:
                for name in self._counters:
                    nursery.start_soon(self._exchange, name, HAND_OVER_TIMEOUT)

    async def _answer(self, call: IncomingCall) -> bytes:
        question = _decode_counted(call.body)
        self._learn(question)
        return encode_in_order(self._counted(question.name))

    def _counted(self, name: str) -> MetricReport:
        families = [
            *process_registry.collect(has_sources=False),
            *map(process_registry._labelled, [*process_metrics.collect(), *self.collect()]),
        ]
        own = next((family for family in families if family.name == name), None)
        alive = {
            member.boot
            for member in self._kernel.members.all()
            if member.state is MemberState.ALIVE
        }
        counters, ended = self._counters.get(name, {}), {}
        left = limits.SERIES_RETIRED_MAX
        for process in reversed(list(counters)):  # The newest first.
            if process not in alive:
                left -= len(counters[process].samples)
                if left < 0:
                    del counters[process]
                else:
                    ended[process] = counters[process]
        return MetricReport(name, self._kernel.local.boot, own, ended)

    def _learn(self, counted: MetricReport) -> None:
        """Remember the values of a counter."""
        own = counted.family
        if own is not None and own.kind == "counter":
            self._counters.setdefault(counted.name, {})[counted.process] = own
        for process, family in counted.ended.items():
            counters = self._counters.setdefault(counted.name, {})
            if process not in counters or _sum(counters[process]) < _sum(family):
                counters[process] = family

    def _figures(self) -> Iterator[Family]:
        """Yield the node's statistics as metrics."""
        found = self._statistics()
        for name, help, value in (
            ("ready", "1 if the node is ready, else 0.", found.ready),
            ("leader", "1 if the node leads the Raft group, else 0.", found.leader == found.name),
            ("raft_term", "Term of the Raft group.", found.raft_term),
            ("raft_applied_index", "Last entry that is applied.", found.raft_applied_index),
            ("voters_may_fail", "Voters that may fail before writes stop.", found.voters_may_fail),
            ("sessions", "Sessions of all nodes, which hold their locks.", found.sessions),
            ("health_score", "0 if the node's timing is reliable.", found.health_score),
        ):
            yield _gauge(name, help, [Sample((), float(value))])
        states = ("alive", "suspect", "dead", "left")
        yield _gauge(
            "members",
            "Members of the cluster, as this node sees them.",
            [Sample((state,), float(getattr(found, f"members_{state}"))) for state in states],
            "state",
        )
        yield _gauge(
            "queue_length",
            "Items that wait in a queue.",
            [Sample((queue.name,), float(queue.size)) for queue in found.queues],
            "queue",
        )
        yield _counter(
            "queue_drops",
            "Items that a full queue has dropped or refused.",
            ((queue.name, queue.drops) for queue in found.queues),
            "queue",
        )
        yield _counter(
            "events", "Rare events inside the node, by name.", found.counters.items(), "event"
        )


def _with_outcome(calls: EndpointCalls, outcome: str) -> Distribution:
    if outcome == "ok":
        return calls.success
    was_dropped = isinstance(error_from_name(outcome, "", ""), UnavailableError)
    return calls.dropped if was_dropped else calls.error


def _sum(counter: Family) -> float:
    return sum(sample.value for sample in counter.samples if isinstance(sample.value, float))


def _gauge(name: str, help: str, samples: list[Sample], *labels: str) -> Family:
    return Family(f"microos_{name}", "gauge", help, labels, samples)


def _counter(name: str, help: str, values: Iterable[tuple[str, int]], label: str) -> Family:
    samples = [Sample((each,), float(value)) for each, value in values]
    return Family(f"microos_{name}", "counter", help, (label,), samples)
