"""Builds the parts that store, read and deliver durable events.

Applications use them through `node.events` (`event/_events.py`). Delayed events, outboxes and
monitoring use them directly.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import msgspec

from microos._base.python.arguments import require_seconds
from microos._kernel.kernel import Kernel
from microos.discovery._eligibility import Eligibility
from microos.errors import UnavailableError
from microos.event._activity import serve_activity
from microos.event._groups.attempts import EventPusher
from microos.event._groups.info import GroupInfo
from microos.event._groups.lag import LagMeter
from microos.event._groups.log_consumer import LogConsumer
from microos.event._groups.node_groups import ConsumerGroups
from microos.event._groups.remedies import EventFailures
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._groups.subscriber import GroupConsumer
from microos.event._log.publisher import EventPublisher
from microos.event._log.remote import RemoteLog
from microos.event._messages.transient import MessageBus, MessageSubscriber
from microos.event._reader import StoreReads
from microos.event._store import EventBroker, EventStore
from microos.event._topic import (
    DurableSubscription,
    is_broker_topic,
)
from microos.event._writer import EventWriter

if TYPE_CHECKING:
    from microos.event._log.local import EventLog


class EventParts:
    """A node's event store, and what writes to it, reads from it and consumes it.

    Args:
        report_rejection: See `ConsumerContext`.
    """

    def __init__(
        self,
        kernel: Kernel,
        messages: MessageBus,
        eligibility: Eligibility,
        report_rejection: Callable[[str, str, str], None],
    ) -> None:
        self._clock = kernel.runtime.clock

        # Where events are stored. A client has no log of its own, so it uses that of a member.
        self.publisher = EventPublisher(kernel)
        self.log: EventLog | None = None
        if not kernel.settings.client:
            from microos.event._log.local import EventLog

            self.log = EventLog(kernel, self.publisher)
        self.store: EventStore = self.log or RemoteLog(kernel)
        self.broker = _open_broker(kernel)

        origin = kernel.local.service or kernel.name
        self.writer = EventWriter(kernel, self.publisher, self.broker, messages, origin)
        self.reads = StoreReads(kernel, self.store, self.broker)

        # Consumer groups.
        groups = GroupStateMachine()
        self.consumer_groups = ConsumerGroups(
            kernel,
            groups,
            self.store,
            kernel.name,
            self.writer.append_dead_letter,
            eligibility,
            report_rejection,
        )
        if self.log is not None:
            from microos.event._retention.thinning import ChunkThinner

            self._thinner = ChunkThinner(kernel, self.log, self.consumer_groups)

        # Monitoring, and the operator's remedies for failing events.
        serve_activity(kernel, messages, self.consumer_groups)
        self._lag = LagMeter(groups, self.reads, self.broker)
        self.failures = EventFailures(kernel, self.broker, groups, self.writer, self.reads)
        if not kernel.settings.client:
            kernel.telemetry.add_cluster_metrics("consumer_lag", self._lag.collect)

    def add_consumer(self, declared: DurableSubscription, subscriber: MessageSubscriber) -> None:
        """Run a durable handler as a consumer of its group."""
        for consumer in self.build_consumers(declared, subscriber):
            self.consumer_groups.add(consumer)

    def build_consumers(
        self, declared: DurableSubscription, subscriber: MessageSubscriber | EventPusher
    ) -> tuple[LogConsumer, *tuple[GroupConsumer, ...]]:
        """Return a subscription's consumer for each place where its events are stored."""
        consumer = LogConsumer(self.consumer_groups.context, declared, subscriber)
        if self.broker is not None and any(map(is_broker_topic, declared.patterns)):
            return consumer, self.broker.consumer(consumer, self.writer)
        return (consumer,)

    @contextmanager
    def read_timeout(self, operation: str, timeout: float) -> Iterator[None]:
        """Apply a timeout to a read, which has no side effects and so is always safe to retry."""
        require_seconds("timeout", timeout)
        with self._clock.timeout(timeout):
            yield
            return
        raise UnavailableError(
            f"event.{operation} timed out after {timeout:g} s; retry or increase the timeout",
            reason="deadline",
        )

    async def all_groups(self) -> list[GroupInfo]:
        """Return every group with its lag, without authorizing the caller."""
        groups = self.failures.summarize(await self.failures.first_position())
        lags = [await self._lag.measure(each.name) for each in groups]
        return [
            msgspec.structs.replace(
                each,
                lag=found.lag,
                oldest=found.oldest,
                lost=each.lost + found.expired,
                lost_topics=tuple(dict.fromkeys((*found.lost_topics, *each.lost_topics))),
                rejection=each.rejection or found.rejection,
            )
            for each, found in zip(groups, lags, strict=True)
        ]


def _open_broker(kernel: Kernel) -> EventBroker | None:
    if not kernel.settings.event.backend:
        return None
    from microos.event._kafka.broker import KafkaBroker  # Kafka's client is an optional dependency.

    return KafkaBroker(kernel)
