"""Transient messages: each goes directly to the nodes that have subscribed to its topic.

    publish ─▶ subscriptions in the member records ─▶ outbox of a node ─▶ call ─▶ handlers
               one per group: a random member

A message leaves at once if its node has confirmed all earlier ones. Else it leaves with the others
that wait meanwhile. So many messages need few calls.

A subscriber ignores messages that no rule allows to the service of their sender, also if its node
has not checked them. It knows that service from the link.

A message is delivered at most once. It is lost if its subscriber stops, or is overloaded. The
subscriber confirms a message when it arrives, so the publisher never waits for handlers. A node
without a subscription receives nothing.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Annotated, Any, Generic, NamedTuple, TypeVar

import msgspec
import trio

from microos._base import limits
from microos._base.arguments import require_str
from microos._base.codec import Decoder, encode, type_name
from microos._base.handle import in_caller, in_node, in_node_now
from microos._base.iterator import ClosableIterator, Release
from microos._base.types import NodeId
from microos._cluster.calls.incoming import NO_METADATA, Handler, IncomingCall
from microos._cluster.calls.outgoing import Outcome
from microos._cluster.calls.peer import DeferredResponder
from microos._cluster.kernel import Kernel
from microos._telemetry.durations import SpanDurations
from microos._telemetry.span_recorder import is_in_trace
from microos._values import InvalidValueError, codec_of
from microos.discovery._discovery import Discovery
from microos.discovery._record import Subscription
from microos.errors import (
    LimitError,
    MicroosError,
    RemoteProtocolError,
    UnavailableError,
)
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    PLATFORM_PREFIX,
    check_patterns,
    check_publishable,
    require_read,
    topic_matches,
)

T = TypeVar("T")

ENDPOINT = "microos.messages"
SERVICE = "microos.subscriptions"
"""Announces what `MessageBus.subscribe` has subscribed to."""

TIMEOUT = 5.0
"""Longest wait for the confirmation of a message [s]."""

IN_FLIGHT_MAX = 512
"""A publisher waits while a subscriber has not confirmed this many messages."""

BATCH_SIZE = 128
BATCH_BYTES = 64 * limits.KIB
"""With so many waiting messages, a call leaves before the last one is answered."""

YIELD_EVERY = 64
"""After this number of messages, other tasks of the publisher's program run."""

WAIT_MAX = 0.05
"""Longest such wait [s]. Until the subscriber answers again, nothing waits for it."""


class MessageEnvelope(msgspec.Struct, frozen=True, array_like=True):
    """A message on its way to one subscription."""

    topic: str
    subscription: str
    """The name that its node has announced."""
    value: msgspec.Raw
    span: bytes = b""
    """Of the publisher (`rpc/messages.py`); empty if no request has caused the message."""


class Message(msgspec.Struct, Generic[T], frozen=True):
    """A message that a `MessageReader` has received."""

    topic: str
    value: T


class MessageFailed(msgspec.Struct, frozen=True):
    """A subscriber on this node has refused a message, or has failed to handle it."""

    _logged_as = ("warning", "message_failed")

    subscriber: str
    topic: str
    error: str


class MessageSubscriber(NamedTuple):
    """A handler of `Service.on`."""

    handler: Handler
    takes_topic: bool
    takes_event: bool
    """Whether its second argument is an `Event`."""
    timeout: float
    """It is cancelled after this time [s]."""
    value_type: Any
    """Of its first argument."""


class _SubscriptionTarget(NamedTuple):
    """One subscription of one node."""

    node_id: NodeId
    name: str
    is_usable: bool
    """Others are chosen only if no usable one is left."""


_Waiting = tuple[MessageEnvelope, Sequence[_SubscriptionTarget]]
"""A message, and the other members of its group."""

NO_TARGETS: Sequence[_SubscriptionTarget] = ()


class _MessageOutbox(msgspec.Struct, eq=False):
    """The messages to one node that it has not confirmed."""

    node_id: NodeId
    waiting: list[_Waiting] = []
    """Those that were not sent yet."""
    size: int = 0
    """Their bytes."""
    count: int = 0
    """All messages."""
    calls: int = 0
    """In flight."""
    is_slow: bool = False
    """Whether publishers have waited for it in vain. Until it answers, none waits again."""


_decode: Decoder[list[MessageEnvelope]] = Decoder(
    Annotated[list[MessageEnvelope], msgspec.Meta(max_length=IN_FLIGHT_MAX)]
)
_decode_rejected: Decoder[list[int]] = Decoder(list[int])
_array_1, _array_2 = b"\x91", b"\x92"
"""MessagePack: the head of an array with 1 or 2 elements."""


class MessageBus:
    """Publishes and receives messages.

    Args:
        subscribers: Of `Service.on`, by endpoint.
    """

    def __init__(
        self, kernel: Kernel, discovery: Discovery, subscribers: Mapping[str, MessageSubscriber]
    ) -> None:
        self._kernel = kernel
        self.access = kernel.access
        self._clock = kernel.runtime.clock
        self._random = kernel.runtime.random("messages")
        self._discovery = discovery
        self._subscribers = subscribers
        self._readers: dict[str, _MessageInbox] = {}
        """Of `subscribe`, by the name of their subscription."""
        self._numbers = count(1)
        self._running: Counter[str] = Counter()
        """By subscriber: messages that are being handled."""
        self._overloaded: dict[str, None] = {}
        """Subscribers that refuse messages. This is logged once, until they accept one again."""
        self._targets: dict[str, tuple[tuple[_SubscriptionTarget, ...], ...]] = {}
        """By topic: one tuple for each subscriber or group. Cache."""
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
        # Registered after discovery, which must process the new members first.
        kernel.members.on_change(self._targets.clear)
        self.access.on_change.append(self._check_readers)

    # Publishing.

    async def publish(self, topic: str, data: bytes) -> int:
        """Send a message; return the number of subscribers and groups that it was sent to."""
        receivers = self._targets.get(topic)
        if receivers is None or topic.startswith(PLATFORM_PREFIX):
            check_publishable(topic)
        if self.access.guards_data:
            self.access.require("event.write", topic)
        packed = msgspec.Raw(data)
        if len(packed) > limits.MESSAGE_MAX:
            raise LimitError(
                f"a message to {topic!r} has {len(packed)} bytes, and the limit is "
                f"{limits.MESSAGE_MAX}; put the data into the store and publish its key"
            )
        if receivers is None:
            receivers = self._find_targets(topic)
        recorder = self._kernel.telemetry.recorder
        if is_in_trace():
            with recorder.span("publish", topic, durations=self._durations) as span:
                await self._send_to_all(topic, packed, receivers, span._packed(0))
        else:
            # The spans of a loop that publishes messages would replace those of all requests.
            began = recorder.now()
            await self._send_to_all(topic, packed, receivers, b"")
            self._durations.add(topic, "", recorder.now() - began)
        return len(receivers)

    def _send_to_all(
        self,
        topic: str,
        value: msgspec.Raw,
        receivers: Sequence[Sequence[_SubscriptionTarget]],
        span: bytes,
    ) -> Awaitable[None]:
        """Send a message; return the wait for nodes that have too many to confirm."""
        full: Sequence[_MessageOutbox] = ()
        for targets in receivers:
            outbox = self._send(topic, value, targets, span)
            if outbox.count >= IN_FLIGHT_MAX:
                full = (*full, outbox)
        self._published += 1
        if full or self._published % YIELD_EVERY == 0:
            return self._wait_for_room(full)
        return trio.lowlevel.checkpoint_if_cancelled()  # noqa: ASYNC105  # The caller waits.

    def send_copy(self, topic: str, value: bytes, span: bytes) -> None:
        """Send a durable event to the subscribers of messages, without waiting for them."""
        for targets in self._find_targets(topic):
            able = [target for target in targets if self._has_room(target.node_id)]
            if able:
                self._send(topic, msgspec.Raw(value), able, span)
            else:
                self._kernel.runtime.counters["messages.lost"] += 1

    def _has_room(self, node_id: NodeId) -> bool:
        """Return whether a node has confirmed enough messages to get another one."""
        outbox = self._outboxes.get(node_id)
        return outbox is None or outbox.count < IN_FLIGHT_MAX

    def _find_targets(self, topic: str) -> tuple[tuple[_SubscriptionTarget, ...], ...]:
        """Return the subscriptions for a topic, those of one group together."""
        found = self._targets.get(topic)
        if found is None:
            alone: list[tuple[_SubscriptionTarget, ...]] = []
            groups: dict[str, list[_SubscriptionTarget]] = {}
            for instance in self._discovery.all_instances():
                if not instance.reachable:
                    continue  # It would receive nothing, and slow down its publishers.
                for subscription in instance.subscriptions:
                    if any(topic_matches(pattern, topic) for pattern in subscription.patterns):
                        is_usable = instance.state == "alive" and instance.health != "critical"
                        target = _SubscriptionTarget(
                            NodeId(instance.node), subscription.name, is_usable
                        )
                        if subscription.group:
                            groups.setdefault(subscription.group, []).append(target)
                        else:
                            alone.append((target,))
            found = (*alone, *map(tuple, groups.values()))
            if len(self._targets) >= limits.TOPIC_CACHE_SIZE:
                self._targets.clear()
            self._targets[topic] = found
        return found

    def _send(
        self, topic: str, value: msgspec.Raw, targets: Sequence[_SubscriptionTarget], span: bytes
    ) -> _MessageOutbox:
        """Send a message to one of these subscriptions; return the outbox of its node."""
        target, others = targets[0], NO_TARGETS
        if len(targets) > 1:
            target = self._random.choice([t for t in targets if t.is_usable] or targets)
            others = [t for t in targets if t is not target]
        outbox = self._outboxes.get(target.node_id)
        if outbox is None:
            outbox = self._outboxes[target.node_id] = _MessageOutbox(target.node_id)
        outbox.waiting.append((MessageEnvelope(topic, target.name, value, span), others))
        outbox.count += 1
        outbox.size += len(value)
        if not outbox.calls or len(outbox.waiting) >= BATCH_SIZE or outbox.size >= BATCH_BYTES:
            self._flush(outbox)
        return outbox

    def _flush(self, outbox: _MessageOutbox) -> None:
        """Send the waiting messages of a node in one call."""
        batch, outbox.waiting, outbox.size = outbox.waiting, [], 0
        outbox.calls += 1
        self._kernel.calls.post(
            outbox.node_id,
            ENDPOINT,
            encode([sent for sent, _ in batch]),
            self._clock.now() + TIMEOUT,
            partial(self._answered, outbox, batch),
            gather=True,
        )

    def _answered(
        self, outbox: _MessageOutbox, batch: Sequence[_Waiting], outcome: Outcome
    ) -> None:
        """Process a confirmation. If a member of a group has refused a message, try another."""
        outbox.calls -= 1
        outbox.count -= len(batch)
        failed: Iterable[_Waiting] = ()
        if not isinstance(outcome, MicroosError):
            outbox.is_slow = False
            try:
                refused = {*_decode_rejected(outcome.body)} if outcome.body else ()
                failed = [waiting for n, waiting in enumerate(batch) if n in refused]
            except RemoteProtocolError:
                self._kernel.runtime.counters["messages.lost"] += len(batch)
        elif isinstance(outcome, UnavailableError):
            failed = batch
        else:
            self._kernel.runtime.counters["messages.lost"] += len(batch)
        for sent, others in failed:
            if others:
                self._send(sent.topic, sent.value, others, sent.span)
            else:
                self._kernel.runtime.counters["messages.lost"] += 1
        if outbox.waiting:
            self._flush(outbox)
        elif not outbox.count:
            self._outboxes.pop(outbox.node_id, None)
        self._confirmed.unpark_all()

    async def _wait_for_room(self, full: Sequence[_MessageOutbox]) -> None:
        """Let other tasks run. Wait while nodes have too much to confirm, but not long."""
        await trio.lowlevel.checkpoint()
        for outbox in full:
            if outbox.is_slow:
                continue
            with self._clock.timeout_at(self._clock.now() + WAIT_MAX) as scope:
                while outbox.count >= IN_FLIGHT_MAX:
                    await self._confirmed.park()
            outbox.is_slow = scope.cancelled_caught

    # Receiving.

    def _receive(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        """Accept messages before they are handled. Return the numbers of those that are refused."""
        refused = [n for n, sent in enumerate(_decode(body)) if not self._accept(sent, sender)]
        return encode(refused) if refused else b""

    def _accept(self, sent: MessageEnvelope, sender: NodeId) -> bool:
        """Pass a message to its subscription; return False if that has ended or is overloaded."""
        name = sent.subscription
        reader, subscriber = self._readers.get(name), self._subscribers.get(name)
        if self.access.guards_data and not (
            self._may_send(sent.topic, sender)
            # A reader checks it for the account that it works for.
            and (reader is not None or self.access.allows("event.read", sent.topic))
        ):
            self._kernel.runtime.counters["messages.forbidden"] += 1
            return True
        # An earlier process of this node may have had another subscription of that name.
        if reader is not None and reader.wants(sent.topic):
            has_room = reader.put(sent)
        elif subscriber is None:
            return False
        else:
            has_room = self._running[name] < limits.MESSAGES_RUNNING
            if has_room:
                try:
                    self._kernel.calls.handlers.start(
                        name, partial(self._handle, subscriber, sent, sender)
                    )
                except UnavailableError:  # This node is leaving.
                    return False
                self._running[name] += 1
        if has_room:
            self._overloaded.pop(name, None)
        elif name not in self._overloaded:
            self._overloaded[name] = None
            why = (
                f"{name} has too many messages to handle, so it refuses further ones; "
                "make it faster, or add a member to its group"
            )
            self.failed(sent, why)
        return has_room

    def _may_send(self, topic: str, sender: NodeId) -> bool:
        """Return whether a node may publish to a topic. All members of groups may bury events."""
        return topic.endswith(DEAD_LETTER_SUFFIX) or self.access.accepts(
            "event.write", topic, self._kernel.calls.service_of(sender)
        )

    async def _handle(
        self, subscriber: MessageSubscriber, sent: MessageEnvelope, sender: NodeId, _: IncomingCall
    ) -> bytes:
        """Run a handler."""
        name, value = sent.subscription, bytes(sent.value)
        arguments = (
            _array_2 + value + encode(sent.topic) if subscriber.takes_topic else (_array_1 + value)
        )
        deadline = self._clock.now() + subscriber.timeout
        incoming = IncomingCall(
            name, arguments, sender, deadline, 1, NO_METADATA, 0, sent.span, is_own=True
        )
        failure: str | None = (
            f"{name} did not end within {subscriber.timeout:g} s and was cancelled; "
            "pass a longer timeout to `Service.on`"
        )
        try:
            with self._clock.timeout_at(deadline):
                await subscriber.handler(incoming)
                failure = None
        except MicroosError as error:
            # An exception of the handler itself has already been logged.
            failure = None if error.reason == "handler" else str(error)
        finally:
            self._running[name] -= 1
        if failure is not None:
            self.failed(sent, failure)
        return b""

    def failed(self, sent: MessageEnvelope, why: str) -> None:
        """Report a message that was not handled."""
        note = MessageFailed(sent.subscription, sent.topic, why)
        self._kernel.runtime.observe("messages", note)

    def subscribe(self, *patterns: str, type: Any, group: str) -> MessageReader[Any]:
        """Return a reader of the messages to these topics."""
        check_patterns(patterns)
        require_str("group", group)
        subscription = Subscription(f"{SERVICE}.{next(self._numbers)}", patterns, group)
        return MessageReader(self, subscription, type)

    def begin(self, reader: _MessageInbox) -> None:
        """Pass messages to a reader from now on.

        Raises:
            UnauthorizedError: This program may not read one of its topics.
            LimitError: This node has too many subscriptions.
        """
        require_read(self.access, reader.subscription.patterns)
        if len(self._readers) >= limits.ENDPOINTS_PER_SERVICE:
            raise LimitError(
                f"this node already has {len(self._readers)} subscriptions, which is the limit; "
                "subscribe to a pattern such as `user.*`, and select the messages yourself",
                reason="count",
            )
        # Announce it first: if that fails, nothing may be left that spoils the next announcement.
        readers = {**self._readers, reader.subscription.name: reader}
        self._announce(readers)
        self._readers = readers

    def end(self, reader: _MessageInbox) -> None:
        """Withdraw the subscription of a reader."""
        del self._readers[reader.subscription.name]
        reader.has_ended = True
        reader.changed.unpark_all()
        self._announce(self._readers)

    def _check_readers(self) -> None:
        for reader in self._readers.values():
            reader.changed.unpark_all()

    def _announce(self, readers: Mapping[str, _MessageInbox]) -> None:
        if readers:
            subscriptions = tuple(reader.subscription for reader in readers.values())
            self._discovery.announce(SERVICE, subscriptions=subscriptions)
        else:
            self._discovery.withdraw(SERVICE)


class _MessageInbox:
    """The bounded queue of a `MessageReader`, kept apart so that the reader can be collected."""

    def __init__(self, subscription: Subscription) -> None:
        self.subscription = subscription
        self.waiting: deque[MessageEnvelope] = deque()
        self.waiting_bytes = 0
        self.changed = trio.lowlevel.ParkingLot()
        self.has_ended = False

    def wants(self, topic: str) -> bool:
        """Return whether the subscription covers a topic."""
        return any(topic_matches(pattern, topic) for pattern in self.subscription.patterns)

    def put(self, sent: MessageEnvelope) -> bool:
        """Add a message; return False if the queue is full."""
        size = len(sent.value)
        if (
            len(self.waiting) >= limits.MESSAGES_WAITING
            or self.waiting_bytes + size > limits.MESSAGES_WAITING_BYTES
        ):
            return False
        self.waiting.append(sent)
        self.waiting_bytes += size
        if len(self.waiting) == 1:
            self.changed.unpark_all()
        return True


class MessageReader(ClosableIterator[Message[T]]):
    """Iterates over the messages of a subscription. `Node.subscribe` returns it.

    Messages that arrived before it was closed can still be read afterwards.
    """

    def __init__(self, messages: MessageBus, subscription: Subscription, type: Any) -> None:
        self._inbox = _MessageInbox(subscription)
        self._messages = messages
        self._access = messages.access
        self._codec = codec_of(type, f"subscription to {subscription.patterns[0]!r}")

    async def _acquire(self) -> Release:
        self._messages.begin(self._inbox)
        return partial(self._messages.end, self._inbox)

    @in_caller
    async def __anext__(self) -> Message[T]:
        """Return the next message. Those of another type are dropped and logged."""
        while True:
            sent = await in_node(self._next())
            try:
                return Message(sent.topic, self._codec.decode(sent.value))
            except (InvalidValueError, MicroosError) as error:
                why = f"the message is not of type {type_name(self._codec.hint)}: {error}"
                in_node_now(partial(self._messages.failed, sent, why))

    async def _next(self) -> Any:
        # These messages were acknowledged to their publishers, so closing must not drop them.
        return await (self._receive() if self._inbox.waiting else super()._next())

    async def _receive(self) -> MessageEnvelope:
        inbox = self._inbox
        while True:
            while not inbox.waiting:
                if inbox.has_ended:
                    raise StopAsyncIteration
                require_read(self._access, inbox.subscription.patterns)
                await inbox.changed.park()
            sent = inbox.waiting.popleft()
            inbox.waiting_bytes -= len(sent.value)
            if not self._access.guards_data or self._access.allows("event.read", sent.topic):
                return sent
