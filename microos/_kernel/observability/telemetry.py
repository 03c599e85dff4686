"""Collects diagnostic events, metrics, spans and queue statistics from all parts of a node."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from traceback import format_exception
from typing import Any

from microos._base.telemetry.durations import SpanDurations
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.metric_registry import MetricFamily, NodeRegistry
from microos._base.telemetry.span_recorder import SpanRecorder
from microos._kernel.local.local_node import LocalNode
from microos._kernel.local.tasks import NodeTasks
from microos._kernel.observability.statistics import QueueStatistics

ClusterCollector = Callable[[float], Awaitable[Iterable[MetricFamily]]]


class NodeTelemetry:
    """A node's metric registry, span recorder and diagnostic event bus."""

    def __init__(self, local: LocalNode, tasks: NodeTasks) -> None:
        runtime = local.runtime
        self._runtime = runtime
        self._tasks = tasks
        self._subscribers: dict[type, list[Callable[[Any], None]]] = {}
        self._queues: list[Callable[[], tuple[QueueStatistics, ...]]] = []
        self.metrics = NodeRegistry()
        self.cluster_collectors: dict[str, ClusterCollector] = {}
        trace = local.settings.trace
        self.recorder = SpanRecorder(
            runtime.clock.timer,
            runtime.clock.wall,
            runtime.random("trace"),
            sample=trace.sample,
            slow=trace.slow,
            rate=trace.rate,
            ttl=trace.ttl,
        )
        # With a key that others know, they could try all short tokens against a digest. So without
        # a cluster secret, only the requests that reach this node can be compared.
        keyring = local.keyring
        self.recorder.path_key = (
            runtime.random("path key").getrandbits(256).to_bytes(32)
            if keyring is None
            else keyring.path_key()
        )
        self.recorder.requests = SpanDurations(
            self.metrics,
            "microos_http_duration_seconds",
            "Latency of the HTTP requests that this process served.",
            "route",
        )

    def emit(self, source: str, diagnostic: object) -> None:
        """Report a diagnostic event, and pass it to its subscribers."""
        self._runtime.observe(source, diagnostic)
        self.publish(diagnostic)

    def subscribe[T](self, kind: type[T], callback: Callable[[T], None]) -> None:
        """Call `callback` with each diagnostic event or state machine event of this exact type."""
        self._subscribers.setdefault(kind, []).append(callback)

    def publish(self, event: object) -> None:
        """Pass an event to its subscribers without logging it."""
        for callback in self._subscribers.get(type(event), ()):
            callback(event)

    def internal_error(self, source: str, error: Exception) -> None:
        """Report an unexpected exception that caused a message or a connection to be dropped.

        The node keeps running, unless the exception indicates a broken invariant.
        """
        if isinstance(error, AssertionError):
            # An exception in one of the node's tasks stops the node, wherever we were called from.
            async def crash() -> None:
                raise error

            self._tasks.spawn(crash)
            return
        self._runtime.counters["internal_errors"] += 1
        log_event(
            self._runtime.observe,
            "error",
            f"{source}.internal_error",
            traceback="".join(format_exception(error)),
        )

    def add_cluster_metrics(self, name: str, collect: ClusterCollector) -> None:
        """Add metrics that describe the whole cluster, such as consumer lag, to `/metrics/cluster`.

        A client has a member respond to its scrapes, so `collect` runs on one member per scrape.

        Args:
            name: Identifies the collector in `microos_collector_up`, which is 0 if it raises a
                `MicroosError` or is cancelled.
            collect: Receives the seconds that it may wait for other nodes, and is cancelled after
                twice that time.
        """
        self.cluster_collectors[name] = collect

    def add_queues(self, queues: Callable[[], tuple[QueueStatistics, ...]]) -> None:
        """Add a feature's queues to the node's statistics."""
        self._queues.append(queues)

    def queues(self) -> Iterator[QueueStatistics]:
        for queues in self._queues:
            yield from queues()
