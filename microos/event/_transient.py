"""Transient pub/sub, which sends messages directly to the nodes that subscribe to their topic.

    publish ─▶ matching subscriptions (`_interest.py`) ─▶ per-node outbox ─▶ call ─▶ handlers
               one per group, chosen at random

A message travels to each node once, in an envelope that names all its subscriptions there. The node
accepts or rejects it for each of them separately, so that each group can fail over on its own.

Batching works like Nagle's algorithm. A message is sent immediately if the destination node has
acknowledged all earlier messages. Otherwise, the message is buffered and sent in the next batch.
Batches arrive in the order in which they were sent (see `ORDERED` in `rpc/lanes.py`).

Authorization is enforced at both ends. The receiver identifies the sending service from the
connection and drops any message that the service isn't allowed to publish.

An untrusted client exchanges messages only with trusted nodes, which check both its service and its
token. Messages between two untrusted clients therefore pass through a member:

    untrusted publisher ─▶ trusted node: may it write? ─▶ may it read? ─▶ untrusted subscriber

Delivery is at most once: a message is lost if the subscriber stops or is overloaded. Subscribers
acknowledge messages on arrival, so a publisher never waits for handlers. Nodes without a matching
subscription receive no messages.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Annotated, Any, Generic, NamedTuple, Self, TypeVar

import msgspec
import trio

from microos._base import limits
from microos._base.arguments import require_str
from microos._base.codec import ENCODE_ERRORS, Decoder, encode, type_name
from microos._base.types import NodeId, is_untrusted
from microos._cluster.calls.incoming import NO_METADATA, Handler, IncomingCall
from microos._cluster.calls.outgoing import Outcome
from microos._cluster.calls.peer import DeferredResponder
from microos._cluster.kernel import Kernel
from microos._execution.batches import BatchRunnerFactory, NodeBatchRunner
from microos._execution.handle import in_caller, in_node, in_node_now
from microos._execution.iterator import ClosableIterator, Release
from microos._security.access import on_behalf_of
from microos._telemetry.durations import SpanDurations
from microos._telemetry.log_record import log_event
from microos._telemetry.span_recorder import is_in_trace
from microos._values import InvalidValueError, codec_of
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._record import Subscription
from microos.errors import (
    LimitError,
    MicroosError,
    RemoteProtocolError,
    UnauthorizedError,
    UnavailableError,
)
from microos.event._interest import SubscriptionDirectory, SubscriptionTarget
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    PLATFORM_PREFIX,
    check_patterns,
    check_publishable,
    may_read,
    require_publishable,
    require_read,
    require_write,
    topic_matches,
)

T = TypeVar("T")

ENDPOINT = "microos.messages"
FORWARD_ENDPOINT = "microos.messages.relay"
"""The endpoint at which a trusted node accepts an untrusted client's messages for any node."""

READER_PREFIX = "microos.subscriptions."
"""Precedes a number to form the name of a subscription from `MessageBus.subscribe`."""

TIMEOUT = 5.0
"""Seconds to wait for a message to be acknowledged."""

IN_FLIGHT_MAX = 512
"""The number of unacknowledged messages to one node at which backpressure applies to publishers."""

BATCH_SIZE = 128
BATCH_BYTES = 64 * limits.KIB
"""A batch that reaches either limit is sent without waiting for the previous acknowledgment.

`BATCH_SIZE` counts *deliveries*: a message counts once for each subscription that it is for.
"""

RECIPIENTS_MAX = 16_384
"""The number of subscriptions that one envelope may name, which bounds the work for a batch."""

YIELD_EVERY = 64
"""The number of messages after which a publisher yields to the application's other tasks."""

WAIT_MAX = 0.05
"""The maximum number of seconds that backpressure blocks a publisher.

If the wait times out, the destination node is marked as slow and no longer blocks publishers until
it responds again.
"""

EXIT_WAIT_MAX = 0.5
"""Seconds for which a stopping node waits until its last messages have been acknowledged."""


class MessageEnvelope(msgspec.Struct, frozen=True, array_like=True):
    """A message addressed to subscriptions on one node."""

    topic: str
    subscription: str
    """The name under which the receiving node announced the subscription."""
    value: msgspec.Raw
    span: bytes = b""
    """The publisher's span context (see `rpc/messages.py`), or empty outside a trace."""
    client_id: str = ""
    """The sender, if a member has authorized the message: an untrusted client, or that member."""
    more_subscriptions: Annotated[tuple[str, ...], msgspec.Meta(max_length=RECIPIENTS_MAX)] = ()
    """The node's other subscriptions that get the same message."""

    def subscriptions(self) -> tuple[str, ...]:
        return (self.subscription, *self.more_subscriptions)


class Message(msgspec.Struct, Generic[T], frozen=True):
    """A transient message, as yielded by a `MessageReader`.

    Example:
        >>> async with node.subscribe("price.*", type=int) as messages:
        ...     receivers = await node.publish("price.book", 995)
        ...     message = await anext(messages)
        >>> message
        Message(topic='price.book', value=995)
    """

    topic: str
    """The topic that the message was published to."""
    value: T
    """The decoded payload."""


class MessageSubscriber(NamedTuple):
    """A handler that was declared with `Service.on`."""

    handler: Handler
    takes_topic: bool
    takes_event: bool
    """Whether the handler's second parameter is an `Event`."""
    timeout: float
    """Seconds after which the handler is cancelled."""
    value_type: Any
    """The type of the handler's first parameter."""
    patterns: tuple[str, ...] = ()
    """The topics on which the handler accepts transient messages."""
    batch_runner: BatchRunnerFactory = NodeBatchRunner
    """Reaches the event loop in which `handler` must be called."""


class _MessageListener(NamedTuple):
    """A subscription from `MessageBus.listen`."""

    topic: str
    receive: Callable[[bytes], None]


_Fallbacks = Sequence[SubscriptionTarget]
"""The other subscribers in a group, to which a delivery can fail over."""

NO_FALLBACKS: _Fallbacks = ()


class _MessageOutbox(msgspec.Struct, eq=False):
    """The unacknowledged messages for one node."""

    node_id: NodeId
    waiting: list[MessageEnvelope] = []
    """The messages that haven't been sent yet."""
    fallbacks: list[_Fallbacks] = []
    """One item for each delivery of the unsent messages, in order."""
    size: int = 0
    """The size of the unsent messages in bytes."""
    count: int = 0
    """The number of unacknowledged messages, whether sent or not."""
    calls: int = 0
    """The number of calls in flight."""
    is_slow: bool = False
    """Whether backpressure has timed out, which suspends it until the node responds again."""


_Batch = Annotated[list[MessageEnvelope], msgspec.Meta(max_length=IN_FLIGHT_MAX)]
_decode: Decoder[list[MessageEnvelope]] = Decoder(_Batch)
_decode_forwarded: Decoder[tuple[NodeId, list[MessageEnvelope]]] = Decoder(tuple[NodeId, _Batch])
_decode_rejected: Decoder[list[int]] = Decoder(list[int])
"""Decodes the indexes of a batch's rejected deliveries. `~index` marks an unreadable one."""
_decode_subscription: Decoder[Subscription] = Decoder(Subscription)
_array_1, _array_2 = b"\x91", b"\x92"
"""The MessagePack headers of arrays with one and two elements."""


class MessageBus:
    """Publishes and receives this node's transient messages.

    Args:
        subscribers: The handlers declared with `Service.on`, by endpoint name.
    """

    def __init__(
        self, kernel: Kernel, catalog: ServiceCatalog, subscribers: Mapping[str, MessageSubscriber]
    ) -> None:
        self._kernel = kernel
        self.access = kernel.access
        self._clock = kernel.runtime.clock
        self._random = kernel.runtime.random("messages")
        self._catalog = catalog
        self._subscribers = subscribers
        self._readers: dict[str, _MessageInbox] = {}
        """The inboxes of open `MessageReader`s, by subscription name."""
        self._listeners: dict[str, _MessageListener] = {}
        self._numbers = count(1)
        self._running: Counter[str] = Counter()
        """The number of messages that each subscriber is handling."""
        self._overloaded: dict[str, None] = {}
        """The subscribers that are shedding load, so that each episode is logged only once."""
        self._directory = SubscriptionDirectory(kernel)
        self._declared: dict[str, Subscription] = {}
        """The subscriptions of the services that this node announces."""
        self._outboxes: dict[NodeId, _MessageOutbox] = {}
        self._published = 0
        self._confirmed = trio.lowlevel.ParkingLot()
        self._durations = SpanDurations(
            kernel.telemetry.metrics,
            "microos_publish_duration_seconds",
            "Time to send a message to all its subscribers.",
            "topic",
        )
        kernel.calls.serve_inline(ENDPOINT, self._receive)
        if not kernel.local.is_untrusted:
            kernel.gateway.serve(FORWARD_ENDPOINT, self._forward_for_client)
        kernel.members.on_change(self._update_declared)
        kernel.shutdown.on_leave(self._finish_sending)
        self.access.on_change(self._check_readers)

    # Publishing.

    async def publish(self, topic: str, data: bytes) -> int:
        """Send a message, and return the number of subscribers and groups that it was sent to."""
        receivers = self._directory.cache.get(topic)
        if receivers is None or topic.startswith(PLATFORM_PREFIX):
            check_publishable(topic)
        if self.access.guards_data:
            require_write(self.access, topic)
        packed = msgspec.Raw(data)
        if len(packed) > limits.MESSAGE_MAX:
            raise LimitError(
                f"cannot publish to {topic!r}: message size ({len(packed)} bytes) exceeds the "
                f"limit of {limits.MESSAGE_MAX} bytes; store the payload in the KV store and "
                "publish its key instead"
            )
        if receivers is None:
            if not self._directory.is_informed():
                await self._directory.wait_informed()
            receivers = self._directory.receivers(topic)
        recorder = self._kernel.telemetry.recorder
        if is_in_trace():
            with recorder.span("publish", topic, durations=self._durations) as span:
                await self._send_to_all(topic, packed, receivers, span.encode_event_context())
        else:
            # Don't start a new trace, because a tight publishing loop would evict request spans
            # from the span buffer.
            started_at = recorder.now()
            await self._send_to_all(topic, packed, receivers, b"")
            self._durations.add(topic, None, recorder.now() - started_at)
        return len(receivers)

    def _send_to_all(
        self,
        topic: str,
        value: msgspec.Raw,
        receivers: Sequence[Sequence[SubscriptionTarget]],
        span: bytes,
    ) -> Awaitable[None]:
        """Send a message, and return an awaitable that applies backpressure."""
        full: Sequence[_MessageOutbox] = ()
        for outbox in self._send(topic, value, receivers, span):
            if outbox.count >= IN_FLIGHT_MAX:
                full = (*full, outbox)
        self._published += 1
        if full or self._published % YIELD_EVERY == 0:
            return self._wait_for_room(full)
        return trio.lowlevel.checkpoint_if_cancelled()  # noqa: ASYNC105  # The caller waits.

    @property
    def is_prepared(self) -> bool:
        """Whether `forward_event` can be called without `prepare`. Any thread may read this."""
        return self._directory.was_informed

    async def prepare(self, timeout: float) -> None:
        """Learn the existing subscriptions, waiting for no longer than `timeout` seconds."""
        if not self._directory.is_informed():
            await self._directory.wait_informed(timeout)

    def forward_event(self, topic: str, value: bytes, span: bytes, *, is_republished: bool) -> None:
        """Forward a durable event to transient subscribers, skipping any that are backlogged.

        Args:
            is_republished: Whether the event was authorized earlier, for its original publisher.
        """
        client_id = self._kernel.node_id if is_republished else ""
        receivers = []
        for targets in self._directory.receivers(topic):
            available = [target for target in targets if self._has_room(target.node_id)]
            if available:
                receivers.append(available)
            else:
                self._kernel.runtime.counters["messages.lost"] += 1
        self._send(topic, msgspec.Raw(value), receivers, span, client_id)

    def may_have_subscribers(self, topic: str) -> bool:
        """Return False if `forward_event` is known to be pointless. Thread-safe."""
        return self._directory.cache.get(topic) != ()

    def count_receivers(self, topic: str) -> int:
        """Return the number of live subscribers and groups that this node knows for a topic."""
        return len(self._directory.receivers(topic))

    async def require_cluster(self, action: str, timeout: float) -> None:
        """Wait until this node can find every publisher and subscriber, which needs no quorum.

        Raises:
            UnavailableError: If no member that holds the log responds within `timeout` seconds.
        """
        if not self._directory.is_introduced():
            await self._directory.wait_introduced(timeout)
        if not self._directory.is_introduced():
            raise UnavailableError(
                f"cannot {action}: no member of the cluster has responded within {timeout:g} s; "
                "check that the workers or daemons are running, for example with `microos doctor`"
            )

    def _has_room(self, node_id: NodeId) -> bool:
        """Return whether a node is below its limit of unacknowledged messages."""
        outbox = self._outboxes.get(node_id)
        return outbox is None or outbox.count < IN_FLIGHT_MAX

    def _send(
        self,
        topic: str,
        value: msgspec.Raw,
        receivers: Sequence[Sequence[SubscriptionTarget]],
        span: bytes,
        client_id: str = "",
    ) -> Sequence[_MessageOutbox]:
        """Send a message to one target of each receiver, and return the outboxes that it used."""
        if len(receivers) == 1:  # This is the common case, and it needs no grouping by node.
            target, others = self._choose(receivers[0])
            envelope = MessageEnvelope(topic, target.name, value, span, client_id)
            return (self._enqueue(target.node_id, envelope, (others,)),)
        by_node: defaultdict[NodeId, dict[str, _Fallbacks]] = defaultdict(dict)
        for targets in receivers:
            target, others = self._choose(targets)
            by_node[target.node_id][target.name] = others
        outboxes = []
        for node_id, deliveries in by_node.items():
            names = tuple(deliveries)
            fallbacks = tuple(deliveries.values())
            for start in range(0, len(names), RECIPIENTS_MAX):
                end = start + RECIPIENTS_MAX
                more = names[start + 1 : end]
                envelope = MessageEnvelope(topic, names[start], value, span, client_id, more)
                outboxes.append(self._enqueue(node_id, envelope, fallbacks[start:end]))
        return outboxes

    def _choose(
        self, targets: Sequence[SubscriptionTarget]
    ) -> tuple[SubscriptionTarget, _Fallbacks]:
        """Return a random member of a group, and the remaining members."""
        if len(targets) == 1:
            return targets[0], NO_FALLBACKS
        target = self._random.choice([t for t in targets if t.is_usable] or targets)
        return target, [t for t in targets if t is not target]

    def _enqueue(
        self, node_id: NodeId, envelope: MessageEnvelope, fallbacks: Sequence[_Fallbacks]
    ) -> _MessageOutbox:
        outbox = self._outboxes.get(node_id)
        if outbox is None:
            outbox = self._outboxes[node_id] = _MessageOutbox(node_id)
        outbox.waiting.append(envelope)
        outbox.fallbacks += fallbacks
        outbox.count += 1
        outbox.size += len(envelope.value)
        if not outbox.calls or len(outbox.fallbacks) >= BATCH_SIZE or outbox.size >= BATCH_BYTES:
            self._flush(outbox)
        return outbox

    def _flush(self, outbox: _MessageOutbox) -> None:
        """Send an outbox's unsent messages in a single call."""
        envelopes = outbox.waiting
        done = partial(self._on_response, outbox, envelopes, outbox.fallbacks)
        outbox.waiting = []
        outbox.fallbacks = []
        outbox.size = 0
        outbox.calls += 1
        kernel = self._kernel
        node_id = outbox.node_id
        deadline = self._clock.now() + TIMEOUT
        if outbox.calls > limits.RPC_CALLS_MAX:
            # A slow node no longer holds publishers back, so nothing else bounds its backlog.
            done(UnavailableError("the node has too many unacknowledged messages"))
        elif node_id == kernel.node_id or not (kernel.local.is_untrusted or is_untrusted(node_id)):
            kernel.calls.post(node_id, ENDPOINT, encode(envelopes), deadline, done, gather=True)
        elif kernel.local.is_untrusted:
            next_hop = kernel.log.followed if is_untrusted(node_id) else node_id
            if next_hop is None:
                kernel.calls.scheduler.call_soon(partial(done, UnavailableError("no member")))
            else:
                body = encode((node_id, envelopes))
                kernel.calls.post(next_hop, FORWARD_ENDPOINT, body, deadline, done, gather=True)
        else:

            async def deliver() -> None:
                try:
                    rejected = await self._deliver(node_id, _by_index(envelopes), deadline)
                except MicroosError as error:
                    done(error)
                else:
                    done(rejected)

            kernel.tasks.spawn(deliver)

    async def _forward_for_client(self, call: IncomingCall) -> bytes:
        """Deliver the messages that an untrusted client is allowed to publish."""
        node_id, envelopes = _decode_forwarded(call.body)
        _check_recipients(envelopes)
        allowed = {}
        for index, envelope in _by_index(envelopes).items():
            try:
                require_publishable(self.access, envelope.topic)
            except UnauthorizedError:
                self._kernel.runtime.counters["messages.forbidden"] += 1
                continue
            # A forwarded event has a header, so it can be slightly larger than a message.
            if len(envelope.value) + len(envelope.span) > limits.MESSAGE_MAX + 2 * limits.KIB:
                self._kernel.runtime.counters["messages.lost"] += 1
            else:
                allowed[index] = msgspec.structs.replace(envelope, client_id=call.caller)
        with on_behalf_of(None):
            deadline = min(call.deadline, self._clock.now() + TIMEOUT)
            return encode(await self._deliver(node_id, allowed, deadline))

    async def _deliver(
        self, node_id: NodeId, envelopes: Mapping[int, MessageEnvelope], deadline: float
    ) -> list[int]:
        """Send a node the messages that it may read. See `_decode_rejected` for the result.

        Args:
            envelopes: The messages, each under the index of its first delivery.
        """
        readable = envelopes
        if is_untrusted(node_id):
            with on_behalf_of(await self._kernel.gateway.identify(node_id, deadline)):
                readable = {n: e for n, e in envelopes.items() if may_read(self.access, e.topic)}
        unreadable = {n: e for n, e in envelopes.items() if n not in readable}
        rejected = [~index for index in _delivery_indexes(unreadable)]
        if readable:
            body = encode(list(readable.values()))
            reply = await self._kernel.calls.attempt(node_id, ENDPOINT, body, deadline)
            declined = {*_decode_rejected(reply.body)} if reply.body else ()
            rejected += [
                index for n, index in enumerate(_delivery_indexes(readable)) if n in declined
            ]
        return rejected

    def _on_response(
        self,
        outbox: _MessageOutbox,
        envelopes: Sequence[MessageEnvelope],
        fallbacks: Sequence[_Fallbacks],
        outcome: Outcome | list[int],
    ) -> None:
        """Process an acknowledgment, resending rejected messages to other group members."""
        outbox.calls -= 1
        outbox.count -= len(envelopes)
        batch = range(len(fallbacks))
        failed: Collection[int] = ()
        if not isinstance(outcome, MicroosError):
            outbox.is_slow = False
            try:
                if not isinstance(outcome, list):
                    outcome = _decode_rejected(outcome.body) if outcome.body else []
                if rejected := {*outcome}:
                    # A message that its only subscriber may not read doesn't count as lost.
                    failed = {
                        n for n in batch if n in rejected or (fallbacks[n] and ~n in rejected)
                    }
            except RemoteProtocolError:
                self._kernel.runtime.counters["messages.lost"] += len(batch)
        elif isinstance(outcome, UnavailableError):
            failed = batch
        else:
            self._kernel.runtime.counters["messages.lost"] += len(batch)
        if failed:
            self._fail_over(envelopes, fallbacks, failed)
        if outbox.waiting:
            self._flush(outbox)
        elif not outbox.count:
            self._outboxes.pop(outbox.node_id, None)
        self._confirmed.unpark_all()

    def _fail_over(
        self,
        envelopes: Sequence[MessageEnvelope],
        fallbacks: Sequence[_Fallbacks],
        failed: Collection[int],
    ) -> None:
        """Send the failed deliveries of a batch to other members of their groups, if any."""
        for first, envelope in _by_index(envelopes).items():
            receivers = []
            for index in range(first, first + len(envelope.subscriptions())):
                if index not in failed:
                    continue
                if fallbacks[index]:
                    receivers.append(fallbacks[index])
                else:
                    self._kernel.runtime.counters["messages.lost"] += 1
            self._send(envelope.topic, envelope.value, receivers, envelope.span, envelope.client_id)

    async def _wait_for_room(self, full: Sequence[_MessageOutbox]) -> None:
        """Yield to other tasks, and wait up to `WAIT_MAX` for each full outbox to drain."""
        await trio.lowlevel.checkpoint()
        for outbox in full:
            if outbox.is_slow:
                continue
            with self._clock.timeout_at(self._clock.now() + WAIT_MAX) as scope:
                while outbox.count >= IN_FLIGHT_MAX:
                    await self._confirmed.park()
            outbox.is_slow = scope.cancelled_caught

    async def _finish_sending(self) -> None:
        """Keep the links open for the messages that are still waiting behind an earlier batch."""
        with self._clock.timeout_at(self._clock.now() + EXIT_WAIT_MAX):
            while self._outboxes:
                await self._confirmed.park()

    # Receiving.

    def _receive(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        """Acknowledge a batch on arrival, responding with the indexes of rejected deliveries."""
        deliveries = []
        for envelope in _decode(body):
            if envelope.more_subscriptions:
                deliveries += _one_per_subscription(envelope)
            else:
                deliveries.append(envelope)
        rejected = [n for n, each in enumerate(deliveries) if not self._accept(each, sender)]
        return encode(rejected) if rejected else b""

    def _accept(self, envelope: MessageEnvelope, sender: NodeId) -> bool:
        """Dispatch a message. Return False if the subscription has ended or is overloaded."""
        name = envelope.subscription
        reader, subscriber = self._readers.get(name), self._subscribers.get(name)
        if self.access.guards_data and not (
            (envelope.client_id or self._may_send(envelope.topic, sender))
            # Readers perform their own authorization check, using the account on whose behalf they
            # are reading.
            and (reader is not None or may_read(self.access, envelope.topic))
        ):
            self._kernel.runtime.counters["messages.forbidden"] += 1
            return True
        # Check the topic, because the subscription name may have been reused since the node
        # restarted, and because a publisher is authorized only for the topic that it names.
        listener = self._listeners.get(name)
        if listener is not None and listener.topic == envelope.topic:
            try:
                listener.receive(bytes(envelope.value))
            except RemoteProtocolError as error:
                self.failed(envelope, str(error))
            return True
        if reader is not None and reader.matches(envelope.topic):
            has_room = reader.put(envelope)
        elif subscriber is None or not any(
            topic_matches(pattern, envelope.topic) for pattern in subscriber.patterns
        ):
            return False
        else:
            has_room = self._running[name] < limits.MESSAGES_RUNNING
            if has_room:
                try:
                    self._kernel.calls.handlers.start(
                        name, partial(self._handle, subscriber, envelope, sender)
                    )
                except UnavailableError:  # This node is stopping.
                    return False
                self._running[name] += 1
        if has_room:
            self._overloaded.pop(name, None)
        elif name not in self._overloaded:
            self._overloaded[name] = None
            reason = (
                f"{name} is overloaded and is rejecting messages; optimize the handler or add "
                "more subscribers to the group"
            )
            self.failed(envelope, reason)
        return has_room

    def _may_send(self, topic: str, sender: NodeId) -> bool:
        """Return whether a node may publish to a topic. Any consumer may publish dead letters."""
        return topic.endswith(DEAD_LETTER_SUFFIX) or self.access.accepts(
            "event.write", topic, self._kernel.calls.service_of(sender)
        )

    async def _handle(
        self,
        subscriber: MessageSubscriber,
        envelope: MessageEnvelope,
        sender: NodeId,
        _: IncomingCall,
    ) -> bytes:
        name, value = envelope.subscription, bytes(envelope.value)
        arguments = (
            _array_2 + value + encode(envelope.topic)
            if subscriber.takes_topic
            else (_array_1 + value)
        )
        deadline = self._clock.now() + subscriber.timeout
        sender = NodeId(envelope.client_id or sender)
        incoming = IncomingCall(
            name, arguments, sender, deadline, 1, NO_METADATA, 0, envelope.span, is_own=True
        )
        failure: str | None = (
            f"{name} timed out after {subscriber.timeout:g} s and was cancelled; increase the "
            "timeout passed to `Service.on`"
        )
        try:
            with self._clock.timeout_at(deadline):
                await subscriber.handler(incoming)
                failure = None
        except MicroosError as error:
            # An exception from the handler itself has already been logged.
            failure = None if error.reason == "handler" else str(error)
        finally:
            self._running[name] -= 1
        if failure is not None:
            self.failed(envelope, failure)
        return b""

    def failed(self, envelope: MessageEnvelope, reason: str) -> None:
        """Log a message that wasn't handled."""
        log_event(
            self._kernel.runtime.observe,
            "warning",
            "messages.message_failed",
            subscriber=envelope.subscription,
            topic=envelope.topic,
            error=reason,
        )

    # Subscribing.

    def subscribe(self, *patterns: str, type: Any, group: str) -> MessageReader[Any]:
        """Return a reader for the messages that match `patterns`."""
        check_patterns(patterns)
        require_str("group", group)
        subscription = Subscription(f"{READER_PREFIX}{next(self._numbers)}", patterns, group)
        return MessageReader(self, subscription, type)

    def begin(self, reader: _MessageInbox) -> None:
        """Start delivering messages to an inbox.

        Raises:
            UnauthorizedError: If the caller isn't allowed to read one of the topics.
            LimitError: If this node has too many subscriptions.
            TypeError: If other nodes couldn't decode the subscription.
        """
        subscription = reader.subscription
        require_read(self.access, subscription.patterns)
        try:
            _decode_subscription(encode(subscription))
        except (*ENCODE_ERRORS, RemoteProtocolError) as error:
            raise TypeError(
                f"cannot subscribe to {subscription.patterns[0]!r}: the patterns and the group "
                f"must be valid Unicode, and the group at most {limits.SERVICE_NAME_LENGTH} "
                "characters long"
            ) from error
        self._directory.require_room(subscription)
        self._directory.add(subscription)
        self._readers[subscription.name] = reader

    def listen(self, topic: str, receive: Callable[[bytes], None], group: str = "") -> str:
        """Subscribe a callback to a topic, and return the subscription's name.

        Unlike readers, which have a queue each, callbacks see a publisher's messages in order even
        across topics. They run in the node's thread, and may raise only `RemoteProtocolError`, for
        a message that they can't decode.

        Raises:
            UnauthorizedError, LimitError: As for `begin`.
        """
        subscription = Subscription(f"{READER_PREFIX}{next(self._numbers)}", (topic,), group)
        require_read(self.access, subscription.patterns)
        self._directory.require_room(subscription)
        self._directory.add(subscription)
        self._listeners[subscription.name] = _MessageListener(topic, receive)
        return subscription.name

    def stop_listening(self, name: str) -> None:
        """Withdraw a subscription from `listen`."""
        del self._listeners[name]
        self._directory.remove(name)

    async def wait_known(self, name: str) -> None:
        """Wait, for a bounded time, until the live publishers know a subscription."""
        await self._directory.wait_known(name)

    async def wait_handlers_known(self) -> None:
        """Like `wait_known`, for the handlers of the services that this node announces."""
        self._update_declared()  # A large cluster delays its change notifications.
        for name in list(self._declared):
            await self._directory.wait_known(name)

    def end(self, reader: _MessageInbox) -> None:
        """Withdraw an inbox's subscription."""
        name = reader.subscription.name
        del self._readers[name]
        self._overloaded.pop(name, None)
        self._directory.remove(name)
        reader.has_ended = True
        reader.changed.unpark_all()

    def _check_readers(self) -> None:
        for reader in self._readers.values():
            reader.changed.unpark_all()

    def _update_declared(self) -> None:
        """Subscribe a service's handlers for as long as this node announces the service."""
        records = self._catalog.own.values()
        declared = {each.name: each for record in records for each in record.subscriptions}
        for name, subscription in list(self._declared.items()):
            if declared.get(name) != subscription:
                self._directory.remove(name)
                del self._declared[name]
        for name, subscription in declared.items():
            if name not in self._declared:
                self._directory.add(subscription)
                self._declared[name] = subscription


def _by_index(envelopes: Iterable[MessageEnvelope]) -> dict[int, MessageEnvelope]:
    """Return the messages of a batch, each under the index of its first delivery."""
    indexed = {}
    index = 0
    for envelope in envelopes:
        indexed[index] = envelope
        index += len(envelope.subscriptions())
    return indexed


def _delivery_indexes(envelopes: Mapping[int, MessageEnvelope]) -> Iterator[int]:
    for first, envelope in envelopes.items():
        yield from range(first, first + len(envelope.subscriptions()))


def _one_per_subscription(envelope: MessageEnvelope) -> list[MessageEnvelope]:
    """Return an envelope for each delivery. They share the value."""
    # A decoded value refers to the whole batch, so a queued one would keep all the names alive.
    value = envelope.value.copy()
    return [
        MessageEnvelope(envelope.topic, name, value, envelope.span, envelope.client_id)
        for name in envelope.subscriptions()
    ]


def _check_recipients(envelopes: Sequence[MessageEnvelope]) -> None:
    """Refuse an untrusted client's batch if it would cause more work than an honest one can."""
    recipients = [envelope.subscriptions() for envelope in envelopes]
    is_too_large = sum(map(len, recipients)) > BATCH_SIZE + RECIPIENTS_MAX
    if is_too_large or any(len(set(names)) < len(names) for names in recipients):
        raise RemoteProtocolError("a batch of messages names too many subscriptions, or one twice")


class _MessageInbox:
    """The bounded queue behind a `MessageReader`.

    The message bus references this queue rather than the reader, so that an abandoned reader can be
    garbage collected.
    """

    def __init__(self, subscription: Subscription) -> None:
        self.subscription = subscription
        self.waiting: deque[MessageEnvelope] = deque()
        self.waiting_bytes = 0
        self.changed = trio.lowlevel.ParkingLot()
        self.has_ended = False
        self.dropped = 0

    def matches(self, topic: str) -> bool:
        """Return whether the subscription matches `topic`."""
        return any(topic_matches(pattern, topic) for pattern in self.subscription.patterns)

    def put(self, envelope: MessageEnvelope) -> bool:
        """Enqueue a message, or return False if the queue is full."""
        size = len(envelope.value)
        if (
            len(self.waiting) >= limits.MESSAGES_WAITING
            or self.waiting_bytes + size > limits.MESSAGES_WAITING_BYTES
        ):
            self.dropped += 1
            return False
        self.waiting.append(envelope)
        self.waiting_bytes += size
        if len(self.waiting) == 1:
            self.changed.unpark_all()
        return True


class MessageReader(ClosableIterator[Message[T]]):
    """An async iterator over transient messages, as returned by `Node.subscribe`.

    Use it as an async context manager, so that the subscription starts when you enter the block and
    ends when you exit the block. Entering waits, for a bounded time, until the live publishers know
    of the subscription. Messages that arrived before the reader was closed can still be read
    afterward.

    The reader buffers up to 1,024 messages or 16 MiB, and rejects new messages while the buffer is
    full. Cancelling a task that is waiting for a message leaves the subscription open.

    Don't instantiate this class yourself.

    Example:
        >>> async with node.subscribe("price.*", type=int) as messages:
        ...     receivers = await node.publish("price.book", 995)
        ...     async for message in messages:
        ...         print(message.topic, message.value)
        ...         break
        price.book 995
    """

    def __init__(self, messages: MessageBus, subscription: Subscription, type: Any) -> None:
        self._inbox = _MessageInbox(subscription)
        self._messages = messages
        self._access = messages.access
        self._codec = codec_of(type, f"subscription to {subscription.patterns[0]!r}")

    @property
    def dropped(self) -> int:
        """The number of messages that this reader has missed because its buffer was full."""
        return self._inbox.dropped

    async def _acquire(self) -> Release:
        self._messages.begin(self._inbox)
        return partial(self._messages.end, self._inbox)

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        try:
            await self._messages.wait_known(self._inbox.subscription.name)
        except BaseException:
            self._close()  # The block was never entered, so nothing else would close the reader.
            raise
        return self

    @in_caller
    async def __anext__(self) -> Message[T]:
        """Return the next message. Messages of the wrong type are logged and dropped."""
        while True:
            envelope = await in_node(self._next())
            try:
                return Message(envelope.topic, self._codec.decode(envelope.value))
            except (InvalidValueError, MicroosError) as error:
                reason = f"the message is not of type {type_name(self._codec.hint)}: {error}"
                in_node_now(partial(self._messages.failed, envelope, reason))

    async def _next(self) -> Any:
        # Buffered messages have already been acknowledged, so deliver them even after closing.
        return await (self._receive() if self._inbox.waiting else super()._next())

    async def _receive(self) -> MessageEnvelope:
        inbox = self._inbox
        while True:
            while not inbox.waiting:
                if inbox.has_ended:
                    raise StopAsyncIteration
                require_read(self._access, inbox.subscription.patterns)
                await inbox.changed.park()
            envelope = inbox.waiting.popleft()
            inbox.waiting_bytes -= len(envelope.value)
            if may_read(self._access, envelope.topic):
                return envelope
