"""Transient pub/sub, which sends messages directly to the nodes that subscribe to their topic.

    publish ─▶ matching subscriptions (`interest.py`) ─▶ per-node send queue ─▶ call ─▶ handlers
               one per group, chosen at random by standing

A message travels to each node once, in an envelope that names all its subscriptions there. The node
accepts or rejects it for each of them separately, so that each group can fail over on its own.
`sender.py` batches the envelopes and handles the failover.

Authorization is enforced at both ends. The receiver identifies the sending service from the
connection and drops any message that the service isn't allowed to publish.

Delivery is at most once: a message is lost if the subscriber stops or is overloaded. Subscribers
acknowledge messages on arrival, so a publisher never waits for handlers. Nodes without a matching
subscription receive no messages.

Threads: node only.
"""

from collections import Counter, deque
from collections.abc import Callable, Mapping
from functools import partial
from itertools import count
from typing import Any, NamedTuple, Self

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import ENCODE_ERRORS, Decoder, encode, type_name
from microos._base.python.arguments import require_str
from microos._base.telemetry.durations import SpanDurations
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.recorded_span import is_in_trace
from microos._base.types import NodeId
from microos._base.values import Codec, InvalidValueError, codec_of
from microos._base.values.secrets import without_marker
from microos._kernel.calls.incoming import NO_METADATA, Handler, IncomingCall
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.execution.batches import BatchRunnerFactory, NodeBatchRunner
from microos._kernel.execution.handle import in_caller, in_node, in_node_now
from microos._kernel.execution.iterator import ClosableIterator, Release
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._eligibility import Eligibility
from microos.discovery._record import Subscription
from microos.errors import (
    LimitError,
    MicroosError,
    RemoteProtocolError,
    UnavailableError,
)
from microos.event._messages.interest import SubscriptionDirectory
from microos.event._messages.sender import (
    ENDPOINT,
    MessageEnvelope,
    MessageSender,
    decode_batch,
)
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    INTERNAL_SUFFIX,
    PLATFORM_PREFIX,
    check_patterns,
    check_publishable,
    check_topic,
    may_read,
    require_read,
    require_subscribable,
    require_write,
    topic_matches,
)

READER_PREFIX = "microos.subscriptions."
"""Precedes a number to form the name of a subscription from `MessageBus.subscribe`."""


class Message[T](msgspec.Struct, frozen=True):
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


class MessageActivity(msgspec.Struct, frozen=True, array_like=True):
    """What a node's transient handlers are doing."""

    started: int
    """How many messages the handlers have ever been given."""
    running: tuple[str, ...]
    """The names of the handlers that are running."""
    is_sending: bool
    """Whether another node has yet to acknowledge a message."""


class _MessageListener(NamedTuple):
    """A subscription from `MessageBus.listen`."""

    topic: str
    receive: Callable[[bytes], None]


_decode_subscription: Decoder[Subscription] = Decoder(Subscription)
_ARRAY_OF_ONE = b"\x91"
_ARRAY_OF_TWO = b"\x92"
"""The MessagePack headers of arrays with one and two elements."""


class MessageBus:
    """Publishes and receives this node's transient messages.

    Args:
        subscribers: The handlers declared with `Service.on`, by endpoint name.
        declared_codecs: The codecs of the topics declared with `Service.publishes`.
        on_unreceived: Called with the topic of an application's message that has no subscriber.
            Its exception reaches the publisher.
    """

    def __init__(
        self,
        kernel: Kernel,
        catalog: ServiceCatalog,
        eligibility: Eligibility,
        subscribers: Mapping[str, MessageSubscriber],
        declared_codecs: Mapping[str, Codec[Any]],
        on_unreceived: Callable[[str], None],
    ) -> None:
        self._kernel = kernel
        self._on_unreceived = on_unreceived
        self.declared_codecs = declared_codecs
        self.access = kernel.access
        self._clock = kernel.runtime.clock
        self._sender = MessageSender(kernel)
        self._catalog = catalog
        self._subscribers = subscribers
        self._last_published = ""
        """The application's latest topic, which is known to be valid."""

        # This node's subscriptions.
        self._readers: dict[str, _MessageInbox] = {}
        """The inboxes of open `MessageReader`s, by subscription name."""
        self._listeners: dict[str, _MessageListener] = {}
        """The callbacks from `listen`, by subscription name."""
        self._numbers = count(1)
        """Numbers the subscriptions of readers and listeners, to give each a unique name."""
        self._running: Counter[str] = Counter()
        """The number of messages that each subscriber is handling."""
        self._started = 0
        self._overloaded: dict[str, None] = {}  # Every message touches it, hence the dict.
        """The subscribers that are shedding load, so that each episode is logged only once."""
        self._directory = SubscriptionDirectory(kernel, eligibility)
        self._declared: dict[str, Subscription] = {}
        """The subscriptions of the services that this node announces."""

        self._durations = SpanDurations(
            kernel.telemetry.metrics,
            "microos_publish_duration_seconds",
            "Time to send a message to all its subscribers.",
            "topic",
        )

        kernel.calls.serve_inline(ENDPOINT, self._receive)
        kernel.members.on_change(self._update_declared)
        self.access.on_change(self._check_readers)

    # Publishing.

    async def publish(self, topic: str, data: bytes, *, is_internal: bool = False) -> int:
        """Send a message, and return the number of subscribers and groups that it was sent to.

        Args:
            is_internal: Whether the sender is one of our own protocols, rather than an application.
        """
        receivers = self._directory.cache.get(topic)
        if is_internal:
            check_topic(topic)
        elif receivers is None or topic != self._last_published:
            # A cached topic has been validated before, so skip the check. Reserved topics are the
            # exception: we put them in the cache ourselves, but applications may not use them.
            is_reserved = topic.startswith(PLATFORM_PREFIX) or topic.endswith(INTERNAL_SUFFIX)
            if receivers is None or is_reserved:
                check_publishable(topic)
            self._last_published = topic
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
            # A node that has only just started must first learn who subscribes.
            if not self._directory.is_informed():
                await self._directory.wait_informed()
            receivers = self._directory.receivers(topic)
        if not receivers and not is_internal:
            self._on_unreceived(topic)

        recorder = self._kernel.telemetry.recorder
        if is_in_trace():
            with recorder.span("publish", topic, durations=self._durations) as span:
                await self._sender.send_to_all(
                    topic, packed, receivers, span.encode_event_context()
                )
        else:
            # Don't start a new trace, because a tight publishing loop would evict request spans
            # from the span buffer.
            started_at = recorder.now()
            await self._sender.send_to_all(topic, packed, receivers, span=b"")
            self._durations.add(topic, None, recorder.now() - started_at)
        return len(receivers)

    @property
    def is_prepared(self) -> bool:
        """Whether `forward_event` can be called without `prepare`. Threads: any."""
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
        receivers = []
        for targets in self._directory.receivers(topic):
            available = [target for target in targets if self._sender.has_room(target.node_id)]
            if available:
                receivers.append(available)
            else:
                self._kernel.runtime.counters["messages.lost"] += 1
        self._sender.send(topic, msgspec.Raw(value), receivers, span, is_republished)

    def may_have_subscribers(self, topic: str) -> bool:
        """Return False if `forward_event` is known to be pointless. Threads: any."""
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

    # Receiving.

    def _receive(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        """Acknowledge a batch on arrival, responding with the indexes of rejected deliveries."""
        deliveries = []
        for envelope in decode_batch(body):
            if envelope.more_subscriptions:
                deliveries += _one_per_subscription(envelope)
            else:
                deliveries.append(envelope)
        rejected = [n for n, each in enumerate(deliveries) if not self._accept(each, sender)]
        return encode(rejected) if rejected else b""

    def _accept(self, envelope: MessageEnvelope, sender: NodeId) -> bool:
        """Dispatch a message, or return False to make the publisher fail over.

        That happens if the subscription has ended or is overloaded.
        """
        name = envelope.subscription
        reader = self._readers.get(name)
        if self.access.guards_data and not self._is_authorized(envelope, sender, reader):
            self._kernel.runtime.counters["messages.forbidden"] += 1
            return True  # Drop it, rather than have the publisher fail over.

        # The name belongs to a listener, a reader or a handler. In each case, check the topic too,
        # because the name may have been reused since the node restarted, and because a publisher is
        # authorized only for the topic that it names.
        listener = self._listeners.get(name)
        if listener is not None and listener.topic == envelope.topic:
            try:
                listener.receive(without_marker(bytes(envelope.value)))
            except RemoteProtocolError as error:
                self.log_failure(envelope, str(error))
            return True

        if reader is not None and reader.matches(envelope.topic):
            if not reader.put(envelope):
                self._report_overload(envelope)
                return False
            self._overloaded.pop(name, None)  # Any overload is over, so log the next one again.
            return True

        return self._start_handler(envelope, sender)

    def _start_handler(self, envelope: MessageEnvelope, sender: NodeId) -> bool:
        """Like `_accept`, for an authorized message to a handler declared with `Service.on`."""
        name = envelope.subscription
        subscriber = self._subscribers.get(name)
        if subscriber is None:
            return False
        if not any(topic_matches(pattern, envelope.topic) for pattern in subscriber.patterns):
            return False
        if self._running[name] >= limits.MESSAGES_RUNNING:
            self._report_overload(envelope)
            return False
        handle = partial(self._handle, subscriber, envelope, sender)
        try:
            self._kernel.calls.handlers.start(name, handle)
        except UnavailableError:  # This node is stopping.
            return False
        self._running[name] += 1
        self._started += 1
        self._overloaded.pop(name, None)
        return True

    def activity(self) -> MessageActivity:
        running = tuple([name for name, count in self._running.items() if count])
        return MessageActivity(self._started, running, self._sender.is_sending)

    def _report_overload(self, envelope: MessageEnvelope) -> None:
        name = envelope.subscription
        if name not in self._overloaded:
            self._overloaded[name] = None
            reason = (
                f"{name} is overloaded and is rejecting messages; optimize the handler or add "
                "more subscribers to the group"
            )
            self.log_failure(envelope, reason)

    def _is_authorized(
        self, envelope: MessageEnvelope, sender: NodeId, reader: _MessageInbox | None
    ) -> bool:
        """Return whether the sender may publish a message, and this node may read it."""
        # A republished event was authorized for its original publisher, who isn't the sender.
        if not envelope.is_republished and not self._may_send(envelope.topic, sender):
            return False
        # Readers perform their own check, using the account on whose behalf they are reading.
        return reader is not None or may_read(self.access, envelope.topic)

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
        """Run a handler on a message. The publisher has moved on, so a failure is only logged.

        This runs among the node's call handlers, so it has their signature. Nobody receives its
        empty response.
        """
        name = envelope.subscription
        # The value is already encoded, so prefix an array header instead of encoding it again.
        value = without_marker(bytes(envelope.value))
        if subscriber.takes_topic:
            arguments = _ARRAY_OF_TWO + value + encode(envelope.topic)
        else:
            arguments = _ARRAY_OF_ONE + value
        deadline = self._clock.now() + subscriber.timeout
        incoming = IncomingCall(
            name,
            arguments,
            sender,
            deadline,
            attempt=1,
            metadata=NO_METADATA,
            span=envelope.span,
            is_own=True,
            waits_until=deadline,
        )

        failure: str | None = None
        try:
            with self._clock.timeout_at(deadline) as scope:
                await subscriber.handler(incoming)
            if scope.cancelled_caught:
                failure = (
                    f"{name} timed out after {subscriber.timeout:g} s and was cancelled; increase "
                    "the timeout passed to `Service.on`"
                )
        except MicroosError as error:
            # An exception from the handler itself has already been logged.
            if error.reason != "handler":
                failure = str(error)
        finally:
            self._running[name] -= 1  # `_start_handler` has counted the message.
        if failure is not None:
            self.log_failure(envelope, failure)
        return b""

    def log_failure(self, envelope: MessageEnvelope, reason: str) -> None:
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
        """Return a reader for the messages that match `patterns`. Threads: any."""
        check_patterns(patterns)
        require_str("group", group)
        subscription = Subscription(f"{READER_PREFIX}{next(self._numbers)}", patterns, group)
        reader: MessageReader[Any] = MessageReader(self, subscription, type)
        for pattern in patterns:
            self._kernel.declare_type("topic", pattern, reader._codec)
        return reader

    def begin(self, reader: _MessageInbox) -> None:
        """Start delivering messages to an inbox.

        Raises:
            UnauthorizedError: If the caller isn't allowed to read one of the topics.
            LimitError: If this node has too many subscriptions.
            TypeError: If other nodes couldn't decode the subscription.
        """
        subscription = reader.subscription
        require_subscribable(self.access, subscription.patterns)
        # Peers would reject the whole update that carries a subscription that they can't decode.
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


def _one_per_subscription(envelope: MessageEnvelope) -> list[MessageEnvelope]:
    """Return an envelope for each delivery. They share the value."""
    # A decoded value refers to the whole batch, so a queued one would keep all the names alive.
    value = envelope.value.copy()
    return [
        MessageEnvelope(envelope.topic, name, value, envelope.span, envelope.is_republished)
        for name in envelope.subscriptions()
    ]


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
        self._last_match: str | None = None
        """The topic that matched last, which the next message is likely to have too."""

    def matches(self, topic: str) -> bool:
        """Return whether the subscription matches `topic`."""
        if topic == self._last_match:
            return True
        if not any(topic_matches(pattern, topic) for pattern in self.subscription.patterns):
            return False
        self._last_match = topic
        return True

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


class MessageReader[T](ClosableIterator[Message[T]]):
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
                return Message(envelope.topic, self._codec.decode_marked(bytes(envelope.value)))
            except (InvalidValueError, MicroosError) as error:
                reason = f"the message is not of type {type_name(self._codec.hint)}: {error}"
                in_node_now(partial(self._messages.log_failure, envelope, reason))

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
