"""The sending half of transient pub/sub (`transient.py`): batching, backpressure and failover.

Batching works like Nagle's algorithm. A message is sent immediately if the destination node has
acknowledged all earlier messages. Otherwise, the message is buffered and sent in the next batch.
Batches arrive in the order in which they were sent (see `ORDERED` in `rpc/lanes.py`).

A *delivery* is one message for one subscription. The receiver responds with the indexes of the
deliveries that it rejects, and each of those goes to another subscriber in its group, if there is
one. A batch whose fate is unknown is never sent again, because delivery is at most once.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Collection, Sequence
from functools import partial
from itertools import accumulate
from typing import Annotated

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.types import NodeId
from microos._kernel.calls.outgoing import Outcome
from microos._kernel.kernel import Kernel
from microos.discovery._eligibility import group_weights
from microos.errors import (
    MicroosError,
    RemoteProtocolError,
    UnavailableError,
)
from microos.event._messages.interest import SubscriptionTarget

ENDPOINT = "microos.messages"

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


class MessageEnvelope(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message addressed to subscriptions on one node."""

    topic: str
    subscription: str
    """The name under which the receiving node announced the subscription."""
    value: msgspec.Raw
    span: bytes = b""
    """The publisher's span context (see `rpc/messages.py`), or empty outside a trace."""
    is_republished: bool = False
    """Whether this is an event that was authorized earlier, for its original publisher."""
    more_subscriptions: Annotated[tuple[str, ...], msgspec.Meta(max_length=RECIPIENTS_MAX)] = ()
    """The node's other subscriptions that get the same message."""

    def subscriptions(self) -> tuple[str, ...]:
        return (self.subscription, *self.more_subscriptions)


_Fallbacks = Sequence[SubscriptionTarget]
"""The other subscribers in a group, to which a delivery can fail over."""

NO_FALLBACKS: _Fallbacks = ()

_decode_indexes: Decoder[list[int]] = Decoder(list[int])


class _SendQueue(msgspec.Struct, eq=False):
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
decode_batch: Decoder[list[MessageEnvelope]] = Decoder(_Batch)


class MessageSender:
    """Sends this node's messages."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._random = kernel.runtime.random("messages")
        self._send_queues: dict[NodeId, _SendQueue] = {}
        self._published = 0
        self._confirmed = trio.lowlevel.ParkingLot()
        """The tasks that wait for a send queue to drain. Every response wakes them."""
        kernel.shutdown.on_leave(self._finish_sending)

    def send_to_all(
        self,
        topic: str,
        value: msgspec.Raw,
        receivers: Sequence[Sequence[SubscriptionTarget]],
        span: bytes,
    ) -> Awaitable[None]:
        """Send a message, and return an awaitable that applies backpressure."""
        full: Sequence[_SendQueue]
        if len(receivers) == 1:  # This is the common case, and it needs no grouping by node.
            (group,) = receivers
            target, others = (group[0], NO_FALLBACKS) if len(group) == 1 else self._choose(group)
            envelope = MessageEnvelope(topic, target.name, value, span)
            queue = self._enqueue(target.node_id, envelope, (others,))
            full = (queue,) if queue.count >= IN_FLIGHT_MAX else ()
        else:
            queues = self.send(topic, value, receivers, span)
            full = [each for each in queues if each.count >= IN_FLIGHT_MAX]
        self._published += 1
        if full or self._published % YIELD_EVERY == 0:
            return self._wait_for_room(full)
        return trio.lowlevel.checkpoint_if_cancelled()  # noqa: ASYNC105  # The caller waits.

    @property
    def is_sending(self) -> bool:
        """Whether any message is unacknowledged."""
        return bool(self._send_queues)

    def has_room(self, node_id: NodeId) -> bool:
        """Return whether a node is below its limit of unacknowledged messages."""
        queue = self._send_queues.get(node_id)
        return queue is None or queue.count < IN_FLIGHT_MAX

    def send(
        self,
        topic: str,
        value: msgspec.Raw,
        receivers: Sequence[Sequence[SubscriptionTarget]],
        span: bytes,
        is_republished: bool = False,
    ) -> Sequence[_SendQueue]:
        """Send a message to one target of each receiver, and return the send queues that it used.

        Args:
            receivers: The subscriptions of each group or lone subscriber. One of them gets the
                message, and the others are its fallbacks.
            span, is_republished: See `MessageEnvelope`.
        """
        # Sort the chosen subscriptions by node, so that the message travels to each node once.
        by_node: defaultdict[NodeId, dict[str, _Fallbacks]] = defaultdict(dict)
        for targets in receivers:
            target, others = self._choose(targets)
            by_node[target.node_id][target.name] = others

        queues = []
        for node_id, fallbacks_by_name in by_node.items():
            names = tuple(fallbacks_by_name)
            fallbacks = tuple(fallbacks_by_name.values())
            # One envelope is enough, unless the node has more recipients than it may name.
            for start in range(0, len(names), RECIPIENTS_MAX):
                end = start + RECIPIENTS_MAX
                first_name = names[start]
                more_names = names[start + 1 : end]
                envelope = MessageEnvelope(
                    topic, first_name, value, span, is_republished, more_names
                )
                queues.append(self._enqueue(node_id, envelope, fallbacks[start:end]))
        return queues

    def _choose(
        self, targets: Sequence[SubscriptionTarget]
    ) -> tuple[SubscriptionTarget, _Fallbacks]:
        """Return a random one of a group's best members, and the remaining members."""
        if len(targets) == 1:
            return targets[0], NO_FALLBACKS
        best_rank = min([t.standing.rank for t in targets])
        best = [t for t in targets if t.standing.rank == best_rank]
        if best[0].standing.share < 1.0:  # A traffic split applies.
            rule = self._choose_rule(best)
            best = [t for t in best if t.standing.group == rule]
        target = self._random.choice(best)
        others = [t for t in targets if t is not target]
        return target, others

    def _choose_rule(self, targets: Sequence[SubscriptionTarget]) -> str:
        weights = group_weights(target.standing for target in targets)
        bounds = list(accumulate(weights.values()))
        point = self._random.random() * bounds[-1]
        return list(weights)[bisect_left(bounds, point)]

    def _enqueue(
        self, node_id: NodeId, envelope: MessageEnvelope, fallbacks: Sequence[_Fallbacks]
    ) -> _SendQueue:
        queue = self._send_queues.get(node_id)
        if queue is None:
            queue = self._send_queues[node_id] = _SendQueue(node_id)
        queue.waiting.append(envelope)
        queue.fallbacks += fallbacks
        queue.count += 1
        queue.size += len(envelope.value)
        if not queue.calls or len(queue.fallbacks) >= BATCH_SIZE or queue.size >= BATCH_BYTES:
            self._flush(queue)
        return queue

    def _flush(self, queue: _SendQueue) -> None:
        """Send a send queue's unsent messages in a single call."""
        envelopes = queue.waiting
        done = partial(self._on_response, queue, envelopes, queue.fallbacks)
        queue.waiting = []
        queue.fallbacks = []
        queue.size = 0
        queue.calls += 1
        if queue.calls > limits.RPC_CALLS_MAX:
            # A slow node no longer holds publishers back, so nothing else bounds its backlog.
            done(UnavailableError("the node has too many unacknowledged messages"))
        else:
            body = encode(envelopes)
            deadline = self._clock.now() + TIMEOUT
            self._kernel.calls.post(queue.node_id, ENDPOINT, body, deadline, done, gather=True)

    def _on_response(
        self,
        queue: _SendQueue,
        envelopes: Sequence[MessageEnvelope],
        fallbacks: Sequence[_Fallbacks],
        outcome: Outcome,
    ) -> None:
        """Process an acknowledgment, resending rejected messages to other group members.

        Args:
            fallbacks: One item for each delivery in the batch.
            outcome: The node's response, or an error.
        """
        queue.calls -= 1
        queue.count -= len(envelopes)

        # Work out which deliveries have certainly failed, by their index in the batch.
        failed: Collection[int] = ()
        if isinstance(outcome, UnavailableError):
            failed = range(len(fallbacks))  # Nothing was delivered, so it is safe to fail over.
        elif isinstance(outcome, MicroosError):
            # The batch may have arrived, and failing over could deliver a message twice.
            self._kernel.runtime.counters["messages.lost"] += len(fallbacks)
        else:
            queue.is_slow = False
            if outcome.body:  # It is empty if the node has accepted everything.
                failed = self._read_response(outcome.body, fallbacks)
        if failed:
            self._fail_over(envelopes, fallbacks, failed)

        # Send what has been buffered behind this batch, or drop the send queue if it is idle.
        if queue.waiting:
            self._flush(queue)
        elif not queue.count:
            self._send_queues.pop(queue.node_id, None)
        self._confirmed.unpark_all()

    def _read_response(self, body: bytes, fallbacks: Sequence[_Fallbacks]) -> set[int]:
        """Return the failed deliveries in a response. If it is malformed, count all as lost."""
        try:
            return set(_decode_indexes(body))
        except RemoteProtocolError:
            # We can't tell what has been delivered, so nothing may fail over.
            self._kernel.runtime.counters["messages.lost"] += len(fallbacks)
            return set()

    def _fail_over(
        self,
        envelopes: Sequence[MessageEnvelope],
        fallbacks: Sequence[_Fallbacks],
        failed: Collection[int],
    ) -> None:
        """Send the failed deliveries of a batch to other members of their groups, if any."""
        end = 0
        for envelope in envelopes:
            first = end
            end += len(envelope.subscriptions())
            receivers = []
            for index in range(first, end):
                if index not in failed:
                    continue
                if fallbacks[index]:
                    receivers.append(fallbacks[index])
                else:
                    self._kernel.runtime.counters["messages.lost"] += 1
            self.send(
                envelope.topic, envelope.value, receivers, envelope.span, envelope.is_republished
            )

    async def _wait_for_room(self, full: Sequence[_SendQueue]) -> None:
        """Yield to other tasks, and wait up to `WAIT_MAX` for each full send queue to drain."""
        await trio.lowlevel.checkpoint()
        for queue in full:
            if queue.is_slow or queue.count < IN_FLIGHT_MAX:
                continue
            with self._clock.timeout(WAIT_MAX) as scope:
                while queue.count >= IN_FLIGHT_MAX:
                    await self._confirmed.park()
            queue.is_slow = scope.cancelled_caught

    async def _finish_sending(self) -> None:
        """Keep the links open for the messages that are still waiting behind an earlier batch."""
        with self._clock.timeout(EXIT_WAIT_MAX):
            while self._send_queues:
                await self._confirmed.park()
