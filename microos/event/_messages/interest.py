"""Tells publishers who subscribes to what, which NATS calls *interest propagation*.

Each process that publishes or subscribes sends its subscriptions directly to its peers, and keeps
a copy of theirs. Neither gossip nor the Raft log is involved, so no quorum is needed.

    subscriber ── added and removed subscriptions ─▶ publisher
               ◀──────────── acknowledgment ────────
         │                                              │
         └── who publishes? ─▶ log holders ◀─ who subscribes?

The members that hold the log act as *introducers*. A process greets all of them before it first
publishes, and again when it first subscribes. Of any publisher and any subscriber, an introducer
hears from one first and names it to the other, which then makes contact and waits:

- A new subscription waits until every peer has acknowledged it.
- A process's first message waits until it has the subscriptions of every peer.

A message therefore reaches every subscription that was entered before it was published, even if
gossip hasn't yet told the two processes of each other. Processes that never use messages take no
part, and two that only publish never meet unless one is an introducer. A peer that has been
declared dead is named too, and is contacted as soon as it turns out to be alive.

Both waits are bounded, and a peer that has been silent for too long isn't waited for again until
it responds. Only one update per peer is in flight. Later changes are merged behind it, so a frozen
peer's backlog is at most the current subscriptions plus those that it was told about earlier.

Redis confirms `SUBSCRIBE` once its one server knows. NATS servers send each other the same kind of
deltas (`RS+` and `RS-`) but don't acknowledge them, so a client can't tell when its subscription
has reached the whole cluster (nats-server#1142).

Threads: node only.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum
from functools import partial
from math import inf
from typing import Annotated, NamedTuple

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder, encode
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.log_record import log_event
from microos._base.timing.backoff import Backoff
from microos._base.timing.clock import next_second
from microos._base.types import BootId, NodeId
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import health_of
from microos.discovery._eligibility import Eligibility, Standing
from microos.discovery._record import Subscription
from microos.errors import (
    LimitError,
    MicroosError,
    UnavailableError,
)
from microos.event._messages.pattern_index import PatternIndex
from microos.gossip.members import MEMBERS_MAX, GossipMember, MemberState

ENDPOINT = "microos.subscriptions"

WAIT_MAX = 2.0
"""Seconds for which a new subscription, or a process's first message, waits for a silent peer."""

SILENCE_STEPS = 20
"""The number of steps in which a peer's silence is counted up to `WAIT_MAX`."""

ENTRY_MAX = 10.0
"""Seconds for which a new subscription waits in all, while its peers work through a backlog."""

TIMEOUT = 5.0
"""Seconds after which an unacknowledged update is sent again."""

RETRY_BACKOFF = Backoff(0.02, 1.0)

JOIN_POLL_INTERVAL = 0.02
"""Seconds between the checks of whether a node that has just started has found its cluster."""

REFRESH_INTERVAL = 30.0
"""Seconds between updates while nothing changes.

They reveal that a peer has forgotten this process, as it does during a very long partition.
"""

IMMEDIATELY = -inf
"""The time of a refresh that is due whatever the clock says."""

UNLISTED_MAX = 2 * REFRESH_INTERVAL
"""Seconds of silence after which a peer that the member table has never listed is forgotten."""

INTRODUCERS_MAX = 16

UPDATE_SIZE = 1024
"""The maximum number of removals in an update, and of added segments before the last addition."""


class PeerId(NamedTuple):
    """Identifies a process. A node that restarts is a new peer, with no subscriptions."""

    node_id: Annotated[NodeId, msgspec.Meta(min_length=1, max_length=64)]
    boot: BootId


_Name = Annotated[str, msgspec.Meta(max_length=limits.SERVICE_NAME_LENGTH)]


class InterestUpdate(msgspec.Struct, frozen=True, array_like=True):
    """The changes to the sender's subscriptions since its previous update to the receiver."""

    sender: PeerId
    receiver: PeerId
    generation: int
    """Increases whenever the sender starts over. A new generation replaces all earlier updates."""
    number: int
    """Counts the updates of this generation, from 0."""
    removed: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=UPDATE_SIZE)] = ()
    added: Annotated[tuple[Subscription, ...], msgspec.Meta(max_length=UPDATE_SIZE)] = ()
    is_complete: bool = True
    """Whether the sender had no further changes to send."""
    is_subscriber: bool = False
    """Whether the sender has ever had a subscription."""
    wants_introductions: bool = False


class InterestStatus(IntEnum):
    """What the receiver did with an update."""

    APPLIED = 0
    FULL = 1
    """It ignored some additions, because the sender has too many subscriptions."""
    START_OVER = 2
    """It lacks the earlier updates."""
    GONE = 3
    """It is another process than the one that the update is for."""


class InterestAck(msgspec.Struct, frozen=True, array_like=True):
    """The response to an `InterestUpdate`."""

    status: InterestStatus
    introductions: Annotated[tuple[PeerId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    dead_introductions: Annotated[tuple[PeerId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    """Further peers that have been declared dead, but may only be frozen or partitioned."""


_decode_update: Decoder[InterestUpdate] = Decoder(InterestUpdate)
_decode_ack: Decoder[InterestAck] = Decoder(InterestAck)


class SubscriptionTarget(NamedTuple):
    """A subscription on a particular node."""

    node_id: NodeId
    name: str
    standing: Standing
    """A suspected node counts as critical."""


Receivers = tuple[tuple[SubscriptionTarget, ...], ...]
"""The subscriptions that match a topic, with one tuple per group or ungrouped subscriber."""


class _SubscriptionBacklog:
    """The changes to this process's subscriptions that one peer hasn't acknowledged."""

    def __init__(self, generation: int, subscriptions: Mapping[str, Subscription]) -> None:
        self.generation = generation
        self.number = 0
        self.added = dict(subscriptions)
        self.removed: OrderedSet[str] = OrderedSet()
        self.in_flight: Collection[str] = ()
        """The names of the additions in the current update."""

    def remove(self, name: str) -> None:
        # A subscription that ends before it is sent leaves no trace, which bounds the backlog.
        if self.added.pop(name, None) is None:
            self.removed.add(name)

    def holds(self, name: str) -> bool:
        return name in self.added or name in self.in_flight

    def take(self) -> tuple[tuple[str, ...], tuple[Subscription, ...]]:
        """Return the removals and the additions for the next update."""
        removed: list[str] = []
        while self.removed and len(removed) < UPDATE_SIZE:
            removed.append(self.removed.popitem()[0])
        if self.removed:
            # A name can be removed and added again, so no addition may overtake a removal.
            return tuple(removed), ()
        added: dict[str, Subscription] = {}
        size = 0
        for name, subscription in self.added.items():
            if size >= UPDATE_SIZE:
                break
            added[name] = subscription
            size += _size_of(subscription)
        for name in added:
            del self.added[name]
        self.in_flight = added
        return tuple(removed), tuple(added.values())


class _InterestPeer:
    """Another process that publishes or subscribes."""

    def __init__(self, id: PeerId, backlog: _SubscriptionBacklog, now: float) -> None:
        self.id = id
        self.met_at = now
        self.heard_at = now
        """When it last sent us an update or an acknowledgment."""
        self.is_listed = False
        """Whether the member table has listed this process. Until then, it counts as live."""
        self.is_live = True
        """False once it has been declared dead or forgotten. Nobody waits for it then."""
        self.is_forgotten = False
        """Whether it has been removed from the directory, which ends its sending task."""

        # What we tell it.
        self.backlog = backlog
        self.has_work = ResettableEvent()
        """Wakes the task that sends it updates."""
        self.refresh_at = IMMEDIATELY
        """When to send it an update even if nothing has changed."""
        self.silent_steps = 0
        """How long it has kept us waiting for an acknowledgment, as `_count_silence` counts."""
        self.is_full = False
        """Whether it ignored some of our latest additions for lack of room."""

        # What it tells us.
        self.generation = 0
        self.next_number = 0
        """The `InterestUpdate.generation` and `number` that we expect of its next update."""
        self.is_subscriber = False
        self.has_told_all = False
        """Whether our copy of its subscriptions has caught up at least once."""

        # Its role as an introducer, if it has one.
        self.is_introducer = False
        self.has_introduced = False
        """Whether it has responded to a request for introductions."""
        self.dead_introductions: tuple[PeerId, ...] = ()
        """The dead peers that it named last. Most never return, so we meet only those that do."""

    def delays(self, name: str) -> bool:
        """Return whether a new subscription has to wait for this peer."""
        return self.is_live and self.silent_steps < SILENCE_STEPS and self.backlog.holds(name)

    def delays_first_message(self) -> bool:
        """Return whether this peer has yet to tell us of subscriptions or subscribers."""
        owes_introductions = self.is_introducer and not self.has_introduced
        return self.is_live and (owes_introductions or not self.has_told_all)

    def refresh(self) -> None:
        """Send it an update even if nothing has changed. An introducer names its peers again."""
        self.refresh_at = IMMEDIATELY
        self.has_work.set()


class _SubscriptionTable:
    """The subscriptions of each process, indexed by pattern.

    Args:
        cache: Results by topic. The table evicts those that a change may affect.
    """

    def __init__(self, cache: dict[str, Receivers]) -> None:
        self._cache = cache
        self._by_process: dict[PeerId, dict[str, Subscription]] = {}
        self._index = PatternIndex[tuple[PeerId, str]]()
        self._sizes: Counter[NodeId] = Counter()
        """The size of each node's subscriptions."""

    def of(self, id: PeerId) -> Mapping[str, Subscription]:
        return self._by_process.get(id, {})

    def match(self, topic: str) -> list[tuple[PeerId, Subscription]]:
        return [(id, self._by_process[id][name]) for id, name in self._index.match(topic)]

    def has_room(self, id: PeerId, subscription: Subscription) -> bool:
        size = self._sizes[id.node_id] + _size_of(subscription)
        return size <= limits.SUBSCRIPTION_SEGMENTS_MAX

    def add(self, id: PeerId, subscription: Subscription) -> None:
        self.remove(id, [subscription.name])
        self._by_process.setdefault(id, {})[subscription.name] = subscription
        self._sizes[id.node_id] += _size_of(subscription)
        for pattern in subscription.patterns:
            self._index.add(pattern, (id, subscription.name))
            self._evict(pattern)

    def remove(self, id: PeerId, names: Iterable[str]) -> None:
        """Remove subscriptions of a process, ignoring the names that it doesn't have."""
        subscriptions = self._by_process.get(id, {})
        for name in names:
            subscription = subscriptions.pop(name, None)
            if subscription is None:
                continue
            self._sizes[id.node_id] -= _size_of(subscription)
            for pattern in dict.fromkeys(subscription.patterns):
                self._index.remove(pattern, (id, name))
                self._evict(pattern)
        if not subscriptions:
            self._by_process.pop(id, None)
        if not self._sizes[id.node_id]:
            del self._sizes[id.node_id]

    def clear(self, id: PeerId) -> None:
        self.remove(id, list(self.of(id)))

    def _evict(self, pattern: str) -> None:
        if "*" in pattern:
            self._cache.clear()
        else:
            self._cache.pop(pattern, None)


class SubscriptionDirectory:
    """Exchanges subscriptions with this process's peers, and finds the receivers of a topic."""

    def __init__(self, kernel: Kernel, eligibility: Eligibility) -> None:
        self._eligibility = eligibility
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._id = PeerId(kernel.node_id, kernel.local.boot)
        self._peers: dict[PeerId, _InterestPeer] = {}
        self._members: dict[NodeId, GossipMember] = {}
        """The member table, as of its latest change."""
        self.cache: dict[str, Receivers] = {}
        """Recent results of `receivers`. Any thread may read it, but must not change it."""
        self._table = _SubscriptionTable(self.cache)
        self._generation = 0
        """The generation of the newest backlog (see `InterestUpdate.generation`)."""
        self._incarnation = 0
        """This process's incarnation in the member table, when we last looked."""

        self._is_started = not kernel.settings.client
        """Whether this process takes part. A client does so on first use, as many never need to."""

        self._subscription_waiters: dict[str, trio.lowlevel.ParkingLot] = {}
        """The tasks that wait for peers, by subscription, so an acknowledgment wakes no others."""
        self._is_counting_silence = False
        """Whether the task `_count_silence` is running."""
        self._publish_waiters = trio.lowlevel.ParkingLot()
        """The tasks in `wait_informed` and `wait_introduced`."""

        self._is_subscriber = False
        """Whether this process has ever had a subscription."""
        self._is_informed = False
        """Whether this process has finished its initial wait for the peers' subscriptions."""
        self._has_joined = False
        """Whether the member table has ever listed an introducer."""
        self._join_deadline: float | None = None
        """When `_wait_joined` gives up. Its first call sets this."""
        self._join_lock = trio.Lock()
        """Held by the one task that polls in `_wait_joined`."""

        eligibility.on_splits_changed(self.cache.clear)
        kernel.members.on_change(self._on_members_changed)
        kernel.calls.serve_inline(ENDPOINT, self._receive)

    def _start(self) -> None:
        if not self._is_started:
            self._is_started = True
            self._on_members_changed()

    # Subscribing.

    def require_room(self, subscription: Subscription) -> None:
        """Raise `LimitError` if this process has too many subscriptions to add another."""
        if not self._table.has_room(self._id, subscription):
            raise LimitError(
                f"cannot subscribe to {subscription.patterns[0]!r}: the patterns of this node's "
                "subscriptions have reached the limit of "
                f"{limits.SUBSCRIPTION_SEGMENTS_MAX} segments; spread them over more nodes, or "
                "subscribe to a wildcard pattern such as `user.*` and filter in the application",
                reason="count",
            )

    def add(self, subscription: Subscription) -> None:
        """Add a subscription of this process, and start telling the peers."""
        self._start()
        self._table.add(self._id, subscription)
        for peer in self._peers.values():
            peer.backlog.added[subscription.name] = subscription
            peer.has_work.set()
            if not self._is_subscriber:
                # The update that carries the first subscription thus asks for introductions, and
                # whoever waits for its acknowledgment also learns whom else to wait for.
                peer.refresh_at = IMMEDIATELY
        self._is_subscriber = True

    def remove(self, name: str) -> None:
        """Remove a subscription of this process."""
        self._table.remove(self._id, [name])
        for peer in self._peers.values():
            peer.backlog.remove(name)
            peer.has_work.set()
        self._wake([name])  # No acknowledgment will come if it was never sent.

    async def wait_known(self, name: str) -> None:
        """Wait until each live peer knows a subscription of this process, or has fallen silent."""
        with self._clock.timeout(ENTRY_MAX):
            await self._wait_joined()
            # Look again after each round, because an introducer may have named further peers.
            while awaited := [peer for peer in self._peers.values() if peer.delays(name)]:
                for peer in awaited:
                    while peer.delays(name):
                        await self._park(name)
        if not self._is_confirmed(name):
            self._kernel.runtime.counters["subscriptions.unconfirmed"] += 1

    def _is_confirmed(self, name: str) -> bool:
        """Return whether every live publisher is sure to know a subscription."""
        live = [peer for peer in self._peers.values() if peer.is_live]
        # Without an introducer, there may be publishers that we have never heard of. Greeting every
        # listed node wouldn't help, because clients need a member to connect to each other.
        has_introducer = self._kernel.log.is_local or any(peer.is_introducer for peer in live)
        return has_introducer and not any(peer.backlog.holds(name) for peer in live)

    # Publishing.

    def is_informed(self) -> bool:
        """Return whether this process may publish without calling `wait_informed` first.

        The answer stays true, because from then on it is the subscribers that wait.
        """
        if not self._is_informed:
            self._start()
            self._is_informed = self._is_joined() and not self._awaited_by_first_message()
        return self._is_informed

    @property
    def was_informed(self) -> bool:
        """Whether `is_informed` has returned True. Threads: any."""
        return self._is_informed

    def is_introduced(self) -> bool:
        """Return whether a live introducer has told this process of its peers.

        Otherwise there may be publishers and subscribers that it will never hear of.
        """
        self._start()
        if self._kernel.log.is_local:
            return True
        return any(peer.is_live and peer.has_introduced for peer in self._peers.values())

    async def wait_introduced(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for `is_introduced`."""
        with self._clock.timeout(timeout):
            while not self.is_introduced():
                await self._publish_waiters.park()

    async def wait_informed(self, timeout: float = inf) -> None:
        """Wait up to `WAIT_MAX` for the subscriptions that exist in the cluster."""
        with self._clock.timeout(min(timeout, WAIT_MAX)):
            await self._wait_joined()
            while awaited := self._awaited_by_first_message():
                for peer in awaited:
                    with self._clock.timeout_at(peer.met_at + WAIT_MAX):
                        while peer.delays_first_message():
                            await self._publish_waiters.park()

    def receivers(self, topic: str) -> Receivers:
        """Return the subscriptions of live processes that match a topic."""
        cached = self.cache.get(topic)
        if cached is not None:
            return cached

        # A message goes to one target from each tuple, so a group shares a tuple, and every other
        # subscription gets its own.
        ungrouped: list[tuple[SubscriptionTarget, ...]] = []
        groups: dict[str, list[SubscriptionTarget]] = {}
        standings: dict[tuple[PeerId, str], Standing] = {}
        for id, subscription in self._table.match(topic):
            if id != self._id and not self._peers[id].is_live:
                continue  # Sending to a dead node would only slow down publishers.
            service, _, _ = subscription.name.rpartition(".")
            if (id, service) not in standings:
                standings[id, service] = self._standing(id, service)
            target = SubscriptionTarget(id.node_id, subscription.name, standings[id, service])
            if subscription.group:
                groups.setdefault(subscription.group, []).append(target)
            else:
                ungrouped.append((target,))
        receivers = (*ungrouped, *map(tuple, groups.values()))

        # Until we have heard from our peers, the result may be incomplete. Don't cache it, because
        # publishers only wait for those peers if the topic isn't cached.
        if self._is_informed:
            if len(self.cache) >= limits.TOPIC_CACHE_SIZE:
                self.cache.clear()
            self.cache[topic] = receivers
        return receivers

    def _standing(self, id: PeerId, service: str) -> Standing:
        member = self._member(id)
        is_critical = False
        if member is not None:
            health = health_of(member).for_service(service)
            is_critical = member.state is not MemberState.ALIVE or health == "critical"
        return self._eligibility.standing_on(id.node_id, service, is_critical=is_critical)

    # Waiting.

    async def _wait_joined(self) -> None:
        """Wait for this node to find its cluster. A node that can't find it waits only once."""
        if self._join_deadline is None:
            self._join_deadline = self._clock.now() + WAIT_MAX
        deadline = self._join_deadline
        if self._is_joining(deadline):
            async with self._join_lock:  # Thousands of subscriptions may wait, but only one polls.
                while self._is_joining(deadline):
                    await self._clock.sleep(JOIN_POLL_INTERVAL)

    def _is_joining(self, deadline: float) -> bool:
        return not self._is_joined() and self._clock.now() < deadline

    async def _park(self, name: str) -> None:
        waiting = self._subscription_waiters.setdefault(name, trio.lowlevel.ParkingLot())
        if not self._is_counting_silence:
            self._is_counting_silence = True
            self._kernel.tasks.spawn(self._count_silence)
        try:
            await waiting.park()
        finally:
            # Of several tasks that were woken together, another may already have parked again.
            if not waiting and self._subscription_waiters.get(name) is waiting:
                del self._subscription_waiters[name]

    def _wake(self, names: Iterable[str]) -> None:
        for name in names:
            if name in self._subscription_waiters:
                self._subscription_waiters[name].unpark_all()

    def _wake_all(self) -> None:
        self._wake(self._subscription_waiters)
        self._publish_waiters.unpark_all()

    async def _count_silence(self) -> None:
        """Release the waiting subscriptions from each peer that is silent for `WAIT_MAX`.

        Counting steps, rather than comparing times, keeps this process's own delays from being held
        against a peer. When thousands of WebSockets reconnect at once, the event loop can be busy
        for seconds while the acknowledgment lies unread, and that counts as a single step.
        """
        while self._subscription_waiters:
            await self._clock.sleep(WAIT_MAX / SILENCE_STEPS)
            for peer in self._peers.values():
                if peer.is_live and (peer.backlog.added or peer.backlog.in_flight):
                    peer.silent_steps += 1
                    if peer.silent_steps == SILENCE_STEPS:
                        self._wake(self._subscription_waiters)
        self._is_counting_silence = False

    def _awaited_by_first_message(self) -> list[_InterestPeer]:
        now = self._clock.now()
        return [
            peer
            for peer in self._peers.values()
            if peer.delays_first_message() and now < peer.met_at + WAIT_MAX
        ]

    def _is_joined(self) -> bool:
        """Return whether this node knows an introducer, or is the only one."""
        log = self._kernel.log
        return self._has_joined or (log.is_local and log.caught_up.is_set())

    # Membership.

    def _on_members_changed(self) -> None:
        if not self._is_started:
            return
        self.cache.clear()
        self._members = {member.node_id: member for member in self._kernel.members.all()}
        for peer in list(self._peers.values()):
            self._review(peer)
            self._meet_revived(peer.dead_introductions)
        # A process raises its incarnation to refute its death. Others may have started to publish
        # in the meantime, and its next subscription must wait for them too.
        me = self._member(self._id)
        if me is not None and me.incarnation != self._incarnation:
            self._incarnation = me.incarnation
            for peer in self._peers.values():
                if peer.is_introducer:
                    peer.refresh()
        self._meet_introducers()

    def _meet_introducers(self) -> None:
        # Sorting makes all processes choose the same ones, so that any two have one in common.
        for node_id in sorted(self._kernel.members.with_log())[:INTRODUCERS_MAX]:
            self._has_joined = True
            introducer = self._meet(PeerId(node_id, self._members[node_id].boot))
            if introducer is not None and not introducer.is_introducer:
                introducer.is_introducer = True
                introducer.refresh()

    def _meet_revived(self, ids: Iterable[PeerId]) -> None:
        for id in ids:
            member = self._member(id)
            if member is not None and member.state <= MemberState.SUSPECT:
                self._meet(id)

    def _member(self, id: PeerId) -> GossipMember | None:
        member = self._members.get(id.node_id)
        return member if member is not None and member.boot == id.boot else None

    def _meet(self, id: PeerId) -> _InterestPeer | None:
        """Return the peer for a process, or None if it has left or there is no room for it."""
        if id in self._peers:
            return self._peers[id]
        if id.node_id == self._id.node_id or len(self._peers) >= MEMBERS_MAX:
            return None
        peer = _InterestPeer(id, self._new_backlog(), self._clock.now())
        self._peers[id] = peer
        self._review(peer)
        if peer.is_forgotten:
            return None
        self._kernel.tasks.on_start(partial(self._send_updates, peer))
        return peer

    def _new_backlog(self) -> _SubscriptionBacklog:
        self._generation += 1
        return _SubscriptionBacklog(self._generation, self._table.of(self._id))

    def _review(self, peer: _InterestPeer) -> None:
        """Bring a peer in line with the member table."""
        if peer.is_forgotten:
            return  # It was forgotten while an update to it was waiting to be retried.
        member = self._member(peer.id)
        if member is None:
            if peer.is_listed or self._clock.now() > peer.heard_at + UNLISTED_MAX:
                self._forget(peer)
            return
        if member.state is MemberState.LEFT:
            self._forget(peer)
            return
        peer.is_listed = True
        # Keep a dead peer's subscriptions, because it may only be frozen or partitioned.
        is_live = member.state is not MemberState.DEAD
        if is_live != peer.is_live:
            peer.is_live = is_live
            peer.silent_steps = 0  # It deserves to be waited for again.
            peer.refresh()
            self._wake_all()

    def _forget(self, peer: _InterestPeer) -> None:
        if peer.is_forgotten:
            return
        del self._peers[peer.id]
        self._table.clear(peer.id)
        peer.is_forgotten = True
        peer.is_live = False
        peer.has_work.set()
        self._wake_all()

    # Sending updates.

    async def _send_updates(self, peer: _InterestPeer) -> None:
        """Send a peer this process's changes, one update at a time, until it is forgotten."""
        while not peer.is_forgotten:
            backlog = peer.backlog
            if backlog.added or backlog.removed or self._clock.now() >= peer.refresh_at:
                await self._deliver(peer, self._next_update(peer))
            else:
                await self._wait_for_work(peer, peer.refresh_at)

    async def _wait_for_work(self, peer: _InterestPeer, until: float) -> None:
        peer.has_work.clear()
        with self._clock.timeout_at(until):
            await peer.has_work.wait()

    def _next_update(self, peer: _InterestPeer) -> InterestUpdate:
        now = self._clock.now()
        is_refresh = now >= peer.refresh_at
        if is_refresh:
            peer.refresh_at = next_second(now + REFRESH_INTERVAL)
        backlog = peer.backlog
        removed, added = backlog.take()
        return InterestUpdate(
            self._id,
            peer.id,
            backlog.generation,
            backlog.number,
            removed,
            added,
            is_complete=not (backlog.added or backlog.removed),
            is_subscriber=self._is_subscriber,
            wants_introductions=is_refresh and peer.is_introducer,
        )

    async def _deliver(self, peer: _InterestPeer, update: InterestUpdate) -> None:
        """Send an update until the peer acknowledges it or is forgotten."""
        body = encode(update)
        while not peer.is_forgotten:
            if peer.is_live:
                ack = await self._send_while_live(peer, body)
                if ack is not None:
                    self._on_ack(peer, update, ack)
                    return
            else:
                await self._wait_for_work(peer, inf)  # `_review` wakes us if it revives or leaves.

    async def _send_while_live(self, peer: _InterestPeer, body: bytes) -> InterestAck | None:
        """Return the peer's acknowledgment, or None if it dies or is forgotten first."""
        failures = 0
        while peer.is_live and not peer.is_forgotten:
            try:
                deadline = self._clock.now() + TIMEOUT
                reply = await self._kernel.calls.attempt(peer.id.node_id, ENDPOINT, body, deadline)
                return _decode_ack(reply.body)
            except MicroosError as error:
                if error.reason == "unknown_endpoint":
                    self._forget(peer)  # The node has restarted, and hasn't used messages since.
                else:
                    await self._clock.sleep(RETRY_BACKOFF.delay(failures))
                    failures += 1
                    self._review(peer)  # Give up on a silent peer that gossip has never listed.
        return None

    def _on_ack(self, peer: _InterestPeer, update: InterestUpdate, ack: InterestAck) -> None:
        """Act on a peer's response to `update`, and wake the tasks that were waiting for it."""
        if ack.status is InterestStatus.GONE:
            self._forget(peer)
            return
        peer.heard_at = self._clock.now()
        peer.silent_steps = 0

        if ack.status is InterestStatus.START_OVER:
            # The peer lacks our earlier updates, so send all subscriptions again.
            peer.backlog = self._new_backlog()
            peer.refresh_at = IMMEDIATELY
            return

        self._track_room(peer, update, is_full=ack.status is InterestStatus.FULL)
        if update.wants_introductions:
            self._accept_introductions(peer, ack)

        # The update is acknowledged, so the subscriptions in it no longer wait for this peer.
        self._wake(peer.backlog.in_flight)
        peer.backlog.in_flight = ()
        peer.backlog.number += 1

    def _accept_introductions(self, introducer: _InterestPeer, ack: InterestAck) -> None:
        introducer.has_introduced = True
        for id in ack.introductions:
            self._meet(id)
        introducer.dead_introductions = ack.dead_introductions
        self._meet_revived(ack.dead_introductions)
        self._publish_waiters.unpark_all()

    def _track_room(self, peer: _InterestPeer, update: InterestUpdate, *, is_full: bool) -> None:
        """Warn when a peer runs out of room for our subscriptions, but not while it stays full."""
        if is_full and not peer.is_full:
            self._report_full(peer)
        if update.added:  # Only an update with additions shows whether there is room.
            peer.is_full = is_full

    def _report_full(self, peer: _InterestPeer) -> None:
        reason = (
            "the subscriptions of this node exceed the limit of "
            f"{limits.SUBSCRIPTION_SEGMENTS_MAX} pattern segments; spread them over more nodes"
        )
        log_event(
            self._kernel.runtime.observe,
            "warning",
            "messages.subscriptions_rejected",
            publisher=self._kernel.calls.name_of(peer.id.node_id),
            reason=reason,
        )

    # Receiving updates.

    def _receive(self, body: bytes, caller: NodeId, _: DeferredResponder) -> bytes:
        return encode(self._apply(_decode_update(body)))

    def _apply(self, update: InterestUpdate) -> InterestAck:
        """Apply a peer's update, provided that it is the next one, and return the response."""
        if update.receiver != self._id:
            return InterestAck(InterestStatus.GONE)
        peer = self._meet(update.sender)
        if peer is None:
            raise UnavailableError("the sender has left, or this node has too many peers")
        peer.heard_at = self._clock.now()
        if update.generation > peer.generation and update.number == 0:
            self._start_over(peer, update.generation)
        if update.generation != peer.generation or update.number > peer.next_number:
            return InterestAck(InterestStatus.START_OVER)
        status = InterestStatus.APPLIED
        # An update is repeated if its acknowledgment was lost, and the copy may arrive after later
        # updates. That includes update 0, which is why only a new generation clears the table.
        if update.number == peer.next_number:
            status = self._apply_changes(peer, update)
        if update.wants_introductions:
            return self._introduce(status, is_subscriber=update.is_subscriber)
        return InterestAck(status)

    def _introduce(self, status: InterestStatus, *, is_subscriber: bool) -> InterestAck:
        """Return an acknowledgment that names the peers whom the update's sender has to meet."""
        live = []
        dead = []
        for other in self._peers.values():
            # A subscriber must meet everyone, whereas a mere publisher needs only the subscribers.
            if not (is_subscriber or other.is_subscriber):
                continue
            if other.is_live:
                live.append(other.id)
            else:
                dead.append(other.id)
        return InterestAck(status, tuple(live), tuple(dead))

    def _apply_changes(self, peer: _InterestPeer, update: InterestUpdate) -> InterestStatus:
        peer.next_number += 1
        # Removals come first, because the update may add one of their names again.
        self._table.remove(peer.id, update.removed)
        status = self._add_all(peer, update.added)
        peer.is_subscriber = update.is_subscriber
        peer.has_told_all |= update.is_complete
        self._publish_waiters.unpark_all()
        return status

    def _add_all(self, peer: _InterestPeer, added: Iterable[Subscription]) -> InterestStatus:
        status = InterestStatus.APPLIED
        for subscription in added:
            if self._table.has_room(peer.id, subscription):
                self._table.add(peer.id, subscription)
            else:
                status = InterestStatus.FULL
        return status

    def _start_over(self, peer: _InterestPeer, generation: int) -> None:
        """Discard whatever the sender of a first update has told us before."""
        # Handlers keep their names across a restart, so the subscriptions of the node's previous
        # process would deliver each message to them a second time.
        for other in list(self._peers.values()):
            if other.id.node_id == peer.id.node_id and other is not peer:
                self._forget(other)
        peer.generation = generation
        if peer.next_number:
            self._table.clear(peer.id)
            peer.next_number = 0
            peer.refresh()  # It may have forgotten our subscriptions too.


def _size_of(subscription: Subscription) -> int:
    """Count the segments of a subscription's patterns, each of which takes room in the index."""
    return max(1, sum(pattern.count(".") + 1 for pattern in subscription.patterns))
