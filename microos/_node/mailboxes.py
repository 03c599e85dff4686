"""Bounded queues that any process can send to by name, and groups of them, for Django Channels.

    send("….ADDRESS!id") ─▶ topic of that process ─┐
                                                   ├─▶ mailbox in its memory ─▶ take
    send_to_group(name)  ─▶ topic of the group ────┘      ▲
    send("thumbnails")   ─▶ queue in a bucket ────────────┘ one message for each `wait`

A *private mailbox* has a `!` in its name, after the address of the only process that reads it. That
process also keeps its group memberships, so they end with the process. It has one subscription for
each group, however many of its mailboxes are members, and a mailbox itself costs nothing while it
is empty. That matters because Channels never says when a mailbox is no longer needed.

Any process may read a *shared mailbox*, so its messages wait in a bucket. Its memberships are kept
by whichever processes added them.

Everything but `send_to_group` is a request that its receivers reply to. A request travels as a
message even within one process, so that it can't overtake an earlier message to a group.

All methods run in the node's thread, except for `take`.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from math import inf
from typing import Literal, NamedTuple
from weakref import WeakValueDictionary

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.encoding.codec import Decoder, encode
from microos._node.features import Features
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError
from microos.event._messages.interest import ENTRY_MAX
from microos.event._topic import INTERNAL_SUFFIX
from microos.kv._queues import BucketQueues

logger = logging.getLogger("microos.channels")

MESSAGE_MAX = limits.MESSAGE_MAX - limits.KIB
"""The size limit of a message, which leaves room for the rest of a request."""

ADDRESS_LENGTH = 24

EVERYONE = "all"
"""The address of all processes that have mailboxes."""

LIVENESS_INTERVAL = 0.25
"""Seconds between the checks of whether a process that owes a reply still exists."""

RETRY_DELAY = 1.0
"""Seconds before a reader of a shared mailbox tries again, after the store has failed."""


class MailboxOptions(NamedTuple):
    """The options of `MicroosChannelLayer`, which describes them."""

    prefix: str
    expiry: float
    group_expiry: float
    timeout: float
    capacity_of: Callable[[str], int]


class MailboxRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    action: Literal["send", "add", "discard", "clear"]
    mailbox: str = ""
    group: str = ""
    message: bytes = b""
    sender: str = ""
    number: int = 0


class MailboxReply(msgspec.Struct, frozen=True, array_like=True, tag=True):
    number: int
    is_full: bool = False
    error: str = ""


_decode: Decoder[MailboxRequest | MailboxReply] = Decoder(MailboxRequest | MailboxReply)
_decode_group_message: Decoder[bytes] = Decoder(bytes)


class _Mailbox:
    """The unread messages of a mailbox, each with the time at which it expires."""

    def __init__(self) -> None:
        self.messages: deque[tuple[float, bytes]] = deque()
        self.has_overflowed = False
        """Whether a drop has been logged. That happens once, until the reader has caught up."""
        self.expired = 0
        """The number of expired messages that the next sweep has yet to log."""

    def drop_expired(self, now: float) -> None:
        while self.messages:
            expires_at, _ = self.messages[0]
            if expires_at > now:
                return
            self.messages.popleft()
            self.expired += 1


class _MembershipKey(NamedTuple):
    """Identifies one of this process's subscriptions to a group."""

    group: str
    shared_mailbox: str
    """The shared mailbox that it serves, or "" for all of the private ones."""


class _Membership(NamedTuple):
    """The local members that one subscription to a group serves."""

    subscription: str
    expiry_times: dict[str, float]


class Mailboxes:
    """One process's mailboxes, and its access to those of the others."""

    def __init__(self, features: Features, options: MailboxOptions) -> None:
        runtime = features.kernel.runtime
        self._bus = features.messages
        self._tasks = features.kernel.tasks
        self.portal = features.kernel.tasks.portal
        """The way for other threads to run the methods."""
        self._clock = runtime.clock
        self._entropy = runtime.entropy
        self._options = options
        self._queues = BucketQueues(
            features.kv, runtime, f"channels.{options.prefix}", options.expiry
        )

        self.address = runtime.entropy(ADDRESS_LENGTH // 2).hex()
        """This process's random address, which is part of its private mailboxes' names."""
        self._subscriptions: list[str] = []
        """The subscriptions to requests. A process that only sends to groups needs none."""
        self._are_subscriptions_known = False
        """Whether the other processes have learned of those subscriptions."""

        self._mailboxes: dict[str, _Mailbox] = {}
        """The mailboxes that aren't empty. `take` changes them, so hold `shared_state.lock`."""
        self._readers: dict[str, trio.lowlevel.ParkingLot] = {}
        """The tasks that are waiting for a message, by private mailbox."""
        self._fetch_locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        """Lets one task at a time fetch a message for each shared mailbox."""
        self._memberships: dict[_MembershipKey, _Membership] = {}
        """The local members of the groups, by the subscription that serves them."""

        self._request_numbers = count(1)
        self._replies: dict[int, trio.MemorySendChannel[MailboxReply]] = {}
        """Where to deliver the replies to each pending request, by the request's number."""
        self._is_sweeping = False
        """Whether the task that frees expired messages and memberships is running."""

    # Sending.

    async def create(self, prefix: str) -> str:
        """Return the name of a new private mailbox, which other processes can reach immediately."""
        await self._listen()
        return f"{prefix}.{self.address}!{self._entropy(12).hex()}"

    async def send(self, name: str, message: bytes) -> bool:
        """Append a message to a mailbox, or return False if it is full."""
        if not is_private(name):
            return await self._queues.put(name, message, self._options.capacity_of(name))
        request = MailboxRequest("send", name, message=message)
        replies = await self._ask(address_of(name), request, f"send to channel {name}")
        if not replies:
            logger.info("dropped a message for channel %s, whose process has stopped", name)
        return not any(reply.is_full for reply in replies)

    async def send_to_group(self, group: str, message: bytes) -> None:
        """Send a message to a group, without waiting for the processes of its members."""
        await self._bus.require_cluster(f"send to group {group}", self._options.timeout)
        await self._bus.publish(self._topic("group", group), encode(message), is_internal=True)

    async def add(self, group: str, name: str) -> None:
        """Add a mailbox to a group, and wait until every sender knows."""
        action = f"add channel {name} to group {group}"
        await self._bus.require_cluster(action, self._options.timeout)
        address = address_of(name) if is_private(name) else self.address
        await self._ask(address, MailboxRequest("add", name, group), action)

    async def discard(self, group: str, name: str) -> None:
        """Remove a mailbox from a group, if it is a member."""
        address = address_of(name) if is_private(name) else EVERYONE
        action = f"remove channel {name} from group {group}"
        await self._ask(address, MailboxRequest("discard", name, group), action)

    async def clear(self) -> None:
        """Remove all messages and memberships, in all processes."""
        await self._ask(EVERYONE, MailboxRequest("clear"), "flush the channel layer")
        await self._queues.clear()

    async def _ask(self, address: str, request: MailboxRequest, action: str) -> list[MailboxReply]:
        """Send a request, and return the replies of the processes that are still running.

        Args:
            address: The address of one process, or `EVERYONE`.
            action: What the request is for, to complete the error message "cannot …".
        """
        timeout = self._options.timeout
        if address == self.address:
            # A request to ourselves needs no cluster, but we may be busy with many subscriptions.
            timeout += ENTRY_MAX
        else:
            await self._bus.require_cluster(action, timeout)
        await self._listen()  # The replies arrive on this process's own topic.

        replies = await self._exchange(address, request, action, timeout)
        for reply in replies:
            if reply.error:
                raise RejectedError(f"cannot {action}: {reply.error}")
        return replies

    async def _exchange(
        self, address: str, request: MailboxRequest, action: str, timeout: float
    ) -> list[MailboxReply]:
        """Publish a request, and wait until each addressed process has replied or stopped."""
        topic = self._topic("process", address)
        number = next(self._request_numbers)
        numbered_request = msgspec.structs.replace(request, sender=self.address, number=number)
        send_channel, receive_channel = trio.open_memory_channel[MailboxReply](inf)
        self._replies[number] = send_channel

        deadline = self._clock.now() + timeout
        replies: list[MailboxReply] = []
        try:
            expected = await self._bus.publish(topic, encode(numbered_request), is_internal=True)
            if address != EVERYONE:
                expected = min(expected, 1)  # Any further subscriber is an eavesdropper.
            # A process that stops will never reply, so wake up regularly to recount the receivers.
            while len(replies) < min(expected, self._bus.count_receivers(topic)):
                if self._clock.now() >= deadline:
                    raise UncertainError(
                        f"cannot {action}: a process has not responded within {timeout:g} s, but "
                        "may still do it; check the workers with `microos doctor`",
                        reason="deadline",
                    )
                with self._clock.timeout(LIVENESS_INTERVAL):
                    replies.append(await receive_channel.receive())
        finally:
            del self._replies[number]

        if len(replies) < expected:
            # A receiver has vanished. If it has stopped, that is fine. If we have lost the cluster
            # instead, it may still be running without having seen the request, so this raises.
            await self._bus.require_cluster(action, max(0.0, deadline - self._clock.now()))
        return replies

    def _topic(self, kind: str, name: str) -> str:
        # A name may have dots anywhere, which isn't true of a topic, but it has no colons.
        segments = ("channels", self._options.prefix, kind, name)
        return ".".join(segment.replace(".", ":") for segment in segments) + INTERNAL_SUFFIX

    # Serving requests.

    async def _listen(self) -> None:
        if not self._subscriptions:
            topics = [self._topic("process", address) for address in (self.address, EVERYONE)]
            self._subscriptions = [self._bus.listen(topic, self._receive) for topic in topics]
        if not self._are_subscriptions_known:
            for subscription in self._subscriptions:
                await self._bus.wait_known(subscription)
            self._are_subscriptions_known = True

    def _receive(self, data: bytes) -> None:
        received = _decode(data)
        if isinstance(received, MailboxRequest):
            self._serve(received)
        elif received.number in self._replies:
            self._replies[received.number].send_nowait(received)

    def _serve(self, request: MailboxRequest) -> None:
        """Carry out a request before the next message is handled, and then reply."""
        match request.action:
            case "send":
                is_full = not self._put(request.mailbox, request.message)
                self._reply(request, is_full=is_full)
            case "add":
                try:
                    subscription = self._add(request.group, request.mailbox)
                except MicroosError as error:
                    self._reply(request, error=str(error))
                else:
                    # If we replied earlier, `add` could return while some senders still leave the
                    # new member out of the group's messages.
                    self._reply(request, once_known=subscription)
            case "discard":
                self._discard(request.group, request.mailbox)
                self._reply(request)
            case "clear":
                self._clear()
                self._reply(request)

    def _reply(
        self,
        request: MailboxRequest,
        *,
        is_full: bool = False,
        error: str = "",
        once_known: str | None = None,
    ) -> None:
        """Reply from a task, because publishing has to wait, which `_serve` can't do.

        Args:
            once_known: A subscription that the other processes must have learned of first.
        """
        reply = MailboxReply(request.number, is_full=is_full, error=error)

        async def send_reply() -> None:
            if once_known is not None:
                await self._bus.wait_known(once_known)
            topic = self._topic("process", request.sender)
            await self._bus.publish(topic, encode(reply), is_internal=True)

        self._spawn(f"reply about channel {request.mailbox}", send_reply)

    def _spawn(self, action: str, task: Callable[[], Awaitable[None]]) -> None:
        """Start a task whose failure must not stop the node."""

        async def run() -> None:
            try:
                await task()
            except (MicroosError, ValueError) as error:
                logger.warning("cannot %s: %s", action, error)

        self._tasks.spawn(run)

    def _clear(self) -> None:
        with shared_state.lock:
            self._mailboxes.clear()
        for membership in self._memberships.values():
            self._bus.stop_listening(membership.subscription)
        self._memberships.clear()

    # Groups.

    def _add(self, group: str, name: str) -> str:
        """Add or renew a membership, and return the subscription that serves it."""
        key = _membership_key(group, name)
        if key not in self._memberships:
            # Several processes may add the same shared mailbox. Their subscriptions form a
            # consumer group, so that only one of them gets each message.
            consumer_group = key.shared_mailbox
            topic = self._topic("group", group)
            subscription = self._bus.listen(topic, partial(self._fan_out, key), consumer_group)
            self._memberships[key] = _Membership(subscription, {})
        membership = self._memberships[key]
        membership.expiry_times[name] = self._clock.now() + self._options.group_expiry
        self._start_sweeping()
        return membership.subscription

    def _discard(self, group: str, name: str) -> None:
        key = _membership_key(group, name)
        membership = self._memberships.get(key)
        if membership is None:
            return
        membership.expiry_times.pop(name, None)
        if not membership.expiry_times:
            self._bus.stop_listening(membership.subscription)
            del self._memberships[key]

    def _fan_out(self, key: _MembershipKey, data: bytes) -> None:
        """Deliver a group's message to the local members that one subscription serves."""
        message = _decode_group_message(data)
        group = key.group
        now = self._clock.now()

        overflowed = []  # The mailboxes that have only now started to drop messages.
        for name, expires_at in self._memberships[key].expiry_times.items():
            if expires_at <= now:
                continue  # The membership has expired, and the next sweep will remove it.
            if is_private(name):
                is_delivered = self._put(name, message)
                if not is_delivered and self._note_overflow(name):
                    overflowed.append(name)
            else:
                # A shared mailbox lives in a bucket, and writing to that needs a task.
                action = f"send a message for group {group} to channel {name}"
                self._spawn(action, partial(self._forward, name, message))

        if overflowed:
            logger.warning(
                "dropping messages for %d of the channels in group %s, such as %s, which are over "
                "capacity; their consumers are too slow, or have ended without group_discard",
                len(overflowed),
                group,
                overflowed[0],
            )

    async def _forward(self, name: str, message: bytes) -> None:
        if not await self.send(name, message):
            raise UnavailableError("it is over capacity; start more workers for it")

    def _note_overflow(self, name: str) -> bool:
        """Return whether this is the first drop since the mailbox was empty."""
        with shared_state.lock:
            mailbox = self._mailboxes.get(name, _Mailbox())
            is_first = not mailbox.has_overflowed
            mailbox.has_overflowed = True
        return is_first

    # Receiving.

    def _put(self, name: str, message: bytes) -> bool:
        """Append a message to a local mailbox and wake its readers, or return False if full."""
        now = self._clock.now()
        capacity = self._options.capacity_of(name)
        with shared_state.lock:
            if name not in self._mailboxes:
                self._mailboxes[name] = _Mailbox()
            mailbox = self._mailboxes[name]
            mailbox.drop_expired(now)
            # A shared mailbox has applied its capacity in the bucket.
            if is_private(name) and len(mailbox.messages) >= capacity:
                return False
            mailbox.messages.append((now + self._options.expiry, message))
        if name in self._readers:
            self._readers[name].unpark_all()
        self._start_sweeping()
        return True

    def take(self, name: str) -> bytes | None:
        """Remove and return a mailbox's oldest message, if it has one. Thread-safe.

        The reader calls this in its own thread, so a message is never between two threads when the
        reader is cancelled.
        """
        with shared_state.lock:
            mailbox = self._mailboxes.get(name)
            if mailbox is None:
                return None
            mailbox.drop_expired(self._clock.now())
            if not mailbox.messages:
                return None
            _, message = mailbox.messages.popleft()
            if not (mailbox.messages or mailbox.expired):
                del self._mailboxes[name]
            return message

    async def wait(self, name: str) -> None:
        """Wait until it is worth calling `take` again."""
        if not is_private(name):
            # A cancelled reader may still be fetching a message. If we waited for the bucket
            # meanwhile, we wouldn't notice that message arrive in this process.
            async with self._fetch_locks.setdefault(name, trio.Lock()):
                if not self._has_message(name):
                    await self._fetch(name)
            return
        if self._has_message(name):
            return
        readers = self._readers.setdefault(name, trio.lowlevel.ParkingLot())
        try:
            await readers.park()
        finally:
            if not readers and self._readers.get(name) is readers:
                del self._readers[name]

    def _has_message(self, name: str) -> bool:
        with shared_state.lock:
            return name in self._mailboxes and bool(self._mailboxes[name].messages)

    async def _fetch(self, name: str) -> None:
        """Move a message of a shared mailbox into this process."""
        try:
            await self._queues.wait(name)
            with trio.CancelScope(shield=True):  # Cancelling this halfway would lose the message.
                message = await self._queues.take(name)
                if message is not None:
                    self._put(name, message)
        except (UnavailableError, UncertainError) as error:
            # `runworker` would never read the channel again after an exception.
            logger.warning("cannot receive from channel %s, and will try again: %s", name, error)
            await self._clock.sleep(RETRY_DELAY)

    # Expiry.

    def _start_sweeping(self) -> None:
        if not self._is_sweeping:
            self._is_sweeping = True
            self._tasks.spawn(self._sweep)

    async def _sweep(self) -> None:
        """Free the expired messages and memberships, for as long as any are left to expire."""
        interval = min(self._options.expiry, self._options.group_expiry)
        while self._mailboxes or self._memberships:
            await self._clock.sleep(interval)
            self._expire_messages()
            self._expire_memberships()
        self._is_sweeping = False

    def _expire_messages(self) -> None:
        now = self._clock.now()
        expired = 0
        with shared_state.lock:
            for name, mailbox in list(self._mailboxes.items()):
                mailbox.drop_expired(now)
                expired += mailbox.expired
                mailbox.expired = 0
                if not mailbox.messages:
                    del self._mailboxes[name]
        if expired:
            logger.info("dropped %d messages that nobody read before they expired", expired)

    def _expire_memberships(self) -> None:
        now = self._clock.now()
        for key, membership in list(self._memberships.items()):
            for name, expires_at in list(membership.expiry_times.items()):
                if expires_at <= now:
                    self._discard(key.group, name)


def is_private(name: str) -> bool:
    return "!" in name


def address_of(name: str) -> str:
    """Return the address of the process that owns a private mailbox."""
    return name.partition("!")[0][-ADDRESS_LENGTH:]


def _membership_key(group: str, name: str) -> _MembershipKey:
    return _MembershipKey(group, shared_mailbox="" if is_private(name) else name)
