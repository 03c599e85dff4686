"""State shared by all parts of the gossip core.

core ──▶ Prober          detects failures through probes, indirect probes and refused connections
     ──▶ UpdateHandler   applies updates to the table and refutes accusations
     ──▶ StateExchange   compares and merges tables over links
     ──▶ RecordFetcher   transfers records that are too large for a packet
     ──▶ Rejoiner        contacts seeds and dead members
     ──▶ GracefulLeave   announces this node's departure
            └────────▶ GossipState: table, timers, broadcast queue, effects, incarnation

Updates spread by UDP gossip. Where that can't work, each update is also *flooded*: sent once over a
few links, which need no retransmission. Those are the links between a leaf and its uplinks and,
while UDP is blocked, the links to the monitored members and to a few random others.
"""

from collections.abc import Callable, Iterator
from math import inf
from typing import Any

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.ordered_set import OrderedSet
from microos._base.timing.timers import TimerHeap
from microos._base.types import Address, BootId, Incarnation, NodeId, RandomSource
from microos.gossip import diagnostics
from microos.gossip.awareness import Awareness
from microos.gossip.broadcast import MESSAGES_MAX, BroadcastQueue, Subject, pack, retransmit_limit
from microos.gossip.digest import RepairScheduler
from microos.gossip.effects import DialRequest, EffectBuffer
from microos.gossip.members import (
    CLIENT,
    OBSERVER,
    SAVED_MAX,
    GossipTable,
    LocalMember,
    MemberEntry,
    MemberFile,
    MemberState,
    SavedMember,
)
from microos.gossip.messages import (
    AliveUpdate,
    BucketDigests,
    DatagramMessage,
    DigestMessage,
    EvidenceKind,
    LeftUpdate,
    Route,
    SuspectUpdate,
    UserState,
)
from microos.gossip.reconnect import JoinOutcome, Seed
from microos.gossip.suspicion import Suspicion
from microos.settings import GossipSettings

INCARNATIONS_RESERVED = 1024
"""Number of incarnations reserved in advance, so that a refutation needs no disk write."""

PERSIST_INTERVAL = 10.0
"""Minimum interval between member file writes triggered by membership changes, in seconds."""

DIGEST_TIME = 2.0
"""How long the digest is piggybacked on gossip after the member table changes, in seconds."""

PACKETS_MAX = 8
"""Maximum packets per target in one gossip round. Remaining updates wait for the next round."""

BOUNDED_MAX = 1024
"""Maximum number of entries in a dict that is filled through `put_bounded`."""

NOWHERE = Address("", 0)
"""A route on which packets are dropped."""

HEALTH_SCORES = 8
"""The number of distinct Lifeguard health scores, which start at 0."""


def _own_entry(me: LocalMember, incarnation: Incarnation, now: float) -> MemberEntry:
    return MemberEntry(
        node_id=me.node_id,
        boot=me.boot,
        name=me.name,
        address=me.address,
        labels=dict(me.labels),
        incarnation=incarnation,
        state=MemberState.ALIVE,
        since=now,
        content_incarnation=incarnation,
    )


class GossipState:
    """The state and helper methods shared by all components of the gossip core."""

    def __init__(
        self,
        me: LocalMember,
        *,
        settings: GossipSettings,
        random: RandomSource,
        now: float,
        wall_ms: int,
        remembered: MemberFile | None,
    ) -> None:
        if remembered is None:
            remembered = MemberFile(reserved=Incarnation(0))
        self.settings = settings
        self.random = random
        self.now = now
        """The time passed to the current call into the core."""

        # Our announcements must override those of our previous run. The member file guarantees
        # that, and the wall clock stands in for it on a node that has none.
        incarnation = Incarnation(max(remembered.reserved + 1, wall_ms))
        self.me = _own_entry(me, incarnation, now)
        """This node's entry in the table."""
        self.reserved: int = remembered.reserved
        """The highest incarnation that this node may use without updating the member file."""
        self.table = GossipTable()
        self.table.add(self.me)
        self.timers: TimerHeap[tuple[str, object]] = TimerHeap()
        self.out = EffectBuffer(settings.datagram_size)
        """The messages and other effects that the driver has yet to perform."""

        # Telling clusters apart.
        self.cluster = 0
        """The hash of the cluster ID, or 0 if it isn't known yet."""
        self.cluster_from: NodeId | None = None
        """The member whose cluster ID we have provisionally adopted, if any."""
        self.foreign: dict[BootId, int] = {}
        """Processes from other clusters, with the hash of their cluster ID."""

        # Spreading updates.
        self.queue = BroadcastQueue()
        """The updates that are still being gossiped by UDP."""
        self._unflooded: dict[Subject, DatagramMessage] = {}
        """The updates that have yet to be sent over the links that stand in for UDP."""
        self.changes = 0
        """Number of updates that changed the table."""
        self._changed_at = -inf
        """When an update last changed the table."""
        self.repairs = RepairScheduler(
            interval=settings.probe_interval, tick=min(settings.gossip_interval, 1.0)
        )

        # Detecting failures.
        self.awareness = Awareness(score_count=HEALTH_SCORES, interval=settings.probe_interval)
        self.suspicions: dict[NodeId, Suspicion] = {}
        self.seq = random.randrange(1 << 62)
        """The sequence number of the last ping."""
        self.settle_until = -inf
        """The end of the grace period after our event loop stalled, in which we accuse nobody."""
        self.settle_seq = 0
        """The sequence number of the last ping that was sent before the stall."""

        # Reaching other nodes.
        self.linked: dict[NodeId, BootId] = {}
        """The processes to which this node has a link."""
        self.udp_blocked: OrderedSet[NodeId] = OrderedSet()
        """Members whose last response to a probe came only over TCP."""
        self.dialing: dict[tuple[Address, str], float] = {}
        """When each pending dial counts as lost, by address and purpose."""

        # Joining the cluster.
        self.seeds: dict[Address, Seed] = {}
        self.joining: OrderedSet[Address] = OrderedSet()
        """Addresses that are being dialed for a push/pull."""
        self.join_outcomes: dict[Address, JoinOutcome] = {}
        """The outcome of the last join attempt at each address."""
        self.former_members = tuple(
            member
            for member in remembered.members
            if member.node_id != me.node_id and member.address != me.address
        )
        """The other members from this node's previous run, including dead ones."""
        self.has_saved_others = False
        """Whether the member file lists any other members."""

        # Write the member file before we announce ourselves, or our next run might reuse the
        # incarnation.
        self.reserve_incarnations()

    @property
    def has_left(self) -> bool:
        """Whether this node has left and not rejoined."""
        return self.me.state is MemberState.LEFT

    def may_accuse(self, now: float) -> bool:
        """Return whether this node may suspect peers. False if it has left or just stalled."""
        return now >= self.settle_until and not self.has_left

    def other_entries(self) -> Iterator[MemberEntry]:
        """Yield the entries of all other members, including those that are dead or have left."""
        return (entry for entry in self.table.entries.values() if entry is not self.me)

    def involves_leaf(self, entry: MemberEntry) -> bool:
        """Return whether this node or the given member is a leaf, so that they never use UDP."""
        return entry.is_leaf or self.me.is_leaf

    def adopt_cluster_if_unknown(self, hash: int, source: NodeId) -> None:
        """Provisionally adopt the cluster ID that a peer reports, unless we already have one.

        Without an ID, we would accept every peer, and could leak the members of one cluster into
        another.
        """
        peer_knows_id = hash != 0
        we_know_id = self.cluster != 0
        if peer_knows_id and not we_know_id:
            self.cluster = hash
            self.cluster_from = source

    def forget_cluster(self) -> None:
        """Give up the cluster ID that we adopted provisionally."""
        self.cluster = 0
        self.cluster_from = None

    def same_cluster(self, boot: BootId, hash: int) -> bool:
        """Return True if `boot` is in this cluster, or if either cluster ID is unknown.

        The verdict is remembered in `foreign`, because most updates don't name their cluster.
        """
        if self.cluster_from is not None and hash not in (0, self.cluster):
            source = self.table.entries.get(self.cluster_from)
            if source is not None and source.boot == boot:
                # We adopted our provisional cluster ID from this member, which now reports a
                # different ID.
                self.forget_cluster()
        if not hash or not self.cluster or hash == self.cluster:
            self.foreign.pop(boot, None)
            return True
        if boot not in self.foreign:
            self.out.emit(diagnostics.ClusterMismatch(boot, hash))
        put_bounded(self.foreign, boot, hash)
        return False

    def own_announcement(self) -> AliveUpdate | LeftUpdate:
        """Return this node's announcement about itself."""
        if self.has_left:
            return LeftUpdate(self.me.node_id, self.me.incarnation, 0.0)
        return self.alive_of(self.me)

    def alive_of(self, entry: MemberEntry) -> AliveUpdate:
        """Return a member's latest known announcement about itself."""
        has_record = entry.body_hash == entry.announced_hash
        can_inline = has_record and len(entry.body) <= limits.BRIEF_MAX
        return AliveUpdate(
            node_id=entry.node_id,
            boot=entry.boot,
            incarnation=Incarnation(entry.content_incarnation),
            name=entry.name,
            host=entry.address.host,
            port=entry.address.port,
            labels=entry.labels,
            record_hash=entry.announced_hash,
            record_size=entry.announced_size,
            inline_record=entry.body if can_inline else b"",
        )

    def accusation(self, entry: MemberEntry) -> SuspectUpdate:
        """Return a `SuspectUpdate` for a suspect, attributed to the accuser with the lowest ID.

        Accusers that reported a refused connection take precedence.
        """
        suspicion = self.suspicions[entry.node_id]
        kind = EvidenceKind.REFUSED if suspicion.refused else EvidenceKind.SILENCE
        accusers = suspicion.refused or suspicion.accusers
        return SuspectUpdate(entry.node_id, entry.incarnation, min(accusers), kind)

    def raise_incarnation(self, incarnation: int, now: float) -> None:
        """Announce this node as alive with a higher incarnation."""
        self.me.content_incarnation = incarnation
        self.table.move(self.me, incarnation, MemberState.ALIVE, now)
        self.reserve_incarnations()
        self.broadcast(("member", self.me.node_id), self.own_announcement(), now)

    def broadcast(self, subject: Subject, message: DatagramMessage, now: float) -> None:
        """Queue an update that changed the table, and gossip it after a short delay."""
        self.changes += 1
        self._changed_at = now
        if not self.me.is_leaf:
            if not (isinstance(message, UserState) and message.is_direct):
                self.queue.put(subject, encode(message))
        elif not self._is_own_news(subject, message):
            return  # A leaf has heard everything else from its uplinks.
        self._unflooded[subject] = message
        if self.timers.due_at(("eager", "")) is None:
            self.timers.set(("eager", ""), now + self.settings.eager_delay)

    def _is_own_news(self, subject: Subject, message: DatagramMessage) -> bool:
        """Return whether an update starts at this leaf. Nobody takes its word for a death."""
        match message:
            case SuspectUpdate(accuser=origin) | LeftUpdate(by=origin):
                return self.me.node_id in (origin, message.node_id)
            case _:
                return self.me.node_id in subject

    def on_eager(self, _: object, now: float) -> None:
        self._flood()
        if not self.me.is_leaf:
            self._flush(now, is_periodic=False)

    def _flood(self) -> None:
        """Send the new updates over the links that stand in for UDP, if there are any."""
        updates = self._unflooded
        self._unflooded = {}
        leaves = self.table.leaves_of(self.me.node_id)
        targets = [leaf_id for leaf_id in leaves if leaf_id in self.linked]
        blocked = self.blocked_peers()
        if blocked or self.me.is_leaf:
            targets += self.monitored()
        if len(blocked) > 1:
            # Shortcuts across the ring make the number of hops logarithmic.
            targets += self.random.sample(blocked, min(self.settings.gossip_fanout, len(blocked)))
        for node_id in dict.fromkeys(targets):
            for update in updates.values():
                self.out.send(node_id, update)

    def monitored(self) -> list[NodeId]:
        """Return the members that this node keeps a link to, and probes most often."""
        if self.me.is_leaf:
            return self.table.uplinks(self.me.node_id)
        return self.table.successors(self.me.node_id, count=2)

    def blocked_peers(self) -> list[NodeId]:
        """Return the live members that UDP doesn't reach."""
        return [node_id for node_id in self.udp_blocked if self.table.entries[node_id].is_live]

    def route(self, entry: MemberEntry) -> Route:
        """Return where to send packets for a member."""
        if entry.is_leaf:
            # Only the leaf opens links for gossip. Its address may belong to any other node.
            return entry.node_id if entry.node_id in self.linked else NOWHERE
        needs_link = self.me.is_leaf or entry.node_id in self.udp_blocked
        return entry.node_id if needs_link else entry.address

    def send(self, entry: MemberEntry, message: DatagramMessage) -> None:
        """Send a message to another member."""
        self.out.send(self.route(entry), message)

    def on_tick(self, _: object, now: float) -> None:
        self._flush(now, is_periodic=True)

    def _flush(self, now: float, *, is_periodic: bool) -> None:
        """Gossip the queued updates to a few random members, and schedule the next round.

        A periodic round tries to send every queued update once, whereas an eager one stops as soon
        as all new updates have been sent.
        """
        targets = self.pick(self.settings.gossip_fanout, usable=lambda entry: True)
        if not targets:
            # There are no peers to gossip to, and any node that joins later receives the whole
            # member table by push/pull.
            self.queue.clear()
            return

        self._send_queued_updates(targets, now, is_periodic=is_periodic)

        # An eager round leaves a running timer alone, or a stream of new updates would keep
        # postponing the retransmission of older ones.
        is_tick_scheduled = self.timers.due_at(("tick", "")) is not None
        if not self.queue:
            self.timers.cancel(("tick", ""))
        elif is_periodic or not is_tick_scheduled:
            self.timers.set(("tick", ""), now + self.settings.gossip_interval)

    def _send_queued_updates(
        self, targets: list[MemberEntry], now: float, *, is_periodic: bool
    ) -> None:
        """Send the same packets to each target: enough to hold the whole queue, up to a limit."""
        packet_count = min(PACKETS_MAX, 1 + self.queue.size // self.out.room)
        # Shortly after a change, we add our digest, so that peers notice if they have missed it.
        needs_digest = is_periodic and now - self._changed_at < DIGEST_TIME
        for index in range(packet_count):
            if not is_periodic and not self.queue.has_fresh:
                return  # Retransmissions are left to the periodic rounds.
            is_first = index == 0
            parts = self._fill_packet(copies=len(targets), with_digest=needs_digest and is_first)
            if not parts:
                return
            payload = pack(parts)
            for target in targets:
                self.out.packet(target.address, payload)

    def _fill_packet(self, copies: int, *, with_digest: bool) -> list[bytes]:
        """Return the encoded messages of a gossip packet that goes to `copies` members."""
        parts: list[bytes] = []
        if with_digest:
            digest = self.table.digest
            parts.append(encode(DigestMessage(digest.total, digest.count)))
        room = self.out.room - sum(map(len, parts))
        count = MESSAGES_MAX - len(parts)
        return parts + self.queue.fill(room, count=count, limit=self.limit, copies=copies)

    @property
    def limit(self) -> int:
        """How many times this node transmits each update. Leaves get theirs over links."""
        return retransmit_limit(
            self.table.size - len(self.table.leaves), self.settings.retransmit_factor
        )

    def pick(self, count: int, usable: Callable[[MemberEntry], bool]) -> list[MemberEntry]:
        """Return up to `count` random live peers that satisfy `usable`.

        Leaves are never picked, and a leaf only picks its uplinks.
        """
        if self.me.is_leaf:
            return self._pick_among(self.monitored(), count, usable)
        ring = self.table.ring
        attempts = 4 * count + 4
        if len(ring) <= attempts:
            # In a small cluster, random sampling often misses usable members (memberlist#350).
            return self._pick_among([position.node_id for position in ring], count, usable)

        # In a large one, sampling spares us a scan of the whole table.
        picked: dict[NodeId, MemberEntry] = {}
        for _ in range(attempts):
            position = ring[self.random.randrange(len(ring))]
            entry = self.table.entries[position.node_id]
            if entry is not self.me and entry.node_id not in picked and usable(entry):
                picked[entry.node_id] = entry
                if len(picked) == count:
                    break
        return list(picked.values())

    def _pick_among(
        self, node_ids: list[NodeId], count: int, usable: Callable[[MemberEntry], bool]
    ) -> list[MemberEntry]:
        entries = [self.table.entries[node_id] for node_id in node_ids]
        candidates = [entry for entry in entries if entry is not self.me and usable(entry)]
        return self.random.sample(candidates, min(count, len(candidates)))

    def others_at(self, address: Address) -> list[MemberEntry]:
        """Return the live peers that listen at `address`."""
        return [entry for entry in self.table.at_address(address) if entry is not self.me]

    def is_occupied(self, address: Address) -> bool:
        """Return whether a live peer listens at `address`. A leaf's claim needs a dial as proof."""
        outcome = self.join_outcomes.get(address)
        reached = outcome.node_id if outcome is not None else None
        return any(
            not entry.is_leaf or entry.node_id == reached for entry in self.others_at(address)
        )

    def must_alert_seeds(self) -> bool:
        """Return whether all seeds seem to be down, and so could return empty and found a cluster.

        They only listen for an existing one briefly, so we can't wait until they are declared dead.
        """
        return CLIENT not in self.me.labels and all(map(self._seems_down, self.seeds))

    def may_seeds_have_moved(self) -> bool:
        """Return whether this member should look for the seeds at new addresses.

        It should if all of them seem down (`must_alert_seeds`), or if any one is suspected, because
        a lone survivor takes many seconds to suspect every seed.
        """
        if CLIENT in self.me.labels or not self.seeds:
            return False
        occupants = [entry for seed in self.seeds for entry in self.others_at(seed)]
        is_any_suspect = any(entry.state is MemberState.SUSPECT for entry in occupants)
        return is_any_suspect or self.must_alert_seeds()

    def _seems_down(self, seed: Address) -> bool:
        if occupants := list(self.others_at(seed)):
            return all(entry.state is MemberState.SUSPECT for entry in occupants)
        attempt = self.join_outcomes.get(seed)
        return attempt is None or not (attempt.outcome == "ok" or attempt.is_rejection)

    def next_seq(self) -> int:
        """Return a ping sequence number that is unique within this process."""
        self.seq += 1
        return self.seq

    def dial(
        self, address: Address, node_id: NodeId | None, timeout: float, purpose: str, now: float
    ) -> None:
        """Request a dial, unless one is already pending for this address and purpose."""
        if now < self.dialing.get((address, purpose), -inf):
            return
        put_bounded(self.dialing, (address, purpose), now + timeout + 1.0)
        self.out.dial(DialRequest(address, node_id, timeout))

    def dial_to_join(self, address: Address, now: float) -> None:
        """Dial `address` to exchange member tables with the node listening there."""
        if address != self.me.address:
            put_bounded(self.joining, address, None)
            self.dial(address, None, self.settings.exchange_timeout, "join", now)

    def stop_awaiting_join(self, address: Address) -> None:
        """Allow another dial to `address`, without cancelling one that may merely be slow."""
        self.dialing.pop((address, "join"), None)

    def record_join_outcome(self, address: Address, outcome: JoinOutcome) -> None:
        """Record the outcome of a join attempt, reporting each rejection only once."""
        before = self.join_outcomes.get(address)
        if outcome.outcome == "ok" and before is not None and before.node_id == outcome.node_id:
            return  # The subsequent push/pull exchange determines whether the join succeeds.
        put_bounded(self.join_outcomes, address, outcome)
        if outcome.is_rejection and (before is None or before.outcome != outcome.outcome):
            reason = outcome.outcome.removeprefix("rejected:")
            self.out.emit(diagnostics.JoinRejected(reason, outcome.node_id, address))

    def set_score(self, entry: MemberEntry, score: int) -> None:
        """Store the health score that a member reported."""
        if entry.score != score:
            entry.score = score
            self.table.invalidate(entry)

    def send_buckets(self, node_id: NodeId) -> None:
        """Start an anti-entropy repair with a peer."""
        self.out.stream(node_id, BucketDigests(self.cluster, tuple(self.table.digest.buckets)))

    def try_repair(self, node_id: NodeId, now: float) -> None:
        """Start an anti-entropy repair with a peer, unless we have only just started one."""
        if self.repairs.start(now):
            self.send_buckets(node_id)

    def reserve_incarnations(self) -> None:
        """Reserve more incarnations once half of the reserved range has been used."""
        if self.me.incarnation > self.reserved - INCARNATIONS_RESERVED // 2:
            self.reserved = self.me.incarnation + INCARNATIONS_RESERVED
            self.save()

    def save_soon(self, now: float) -> None:
        """Schedule a write of the member file.

        The file is written immediately the first time that it includes other members, because a
        node that restarts without seeds relies on the file to find its cluster.
        """
        wait = PERSIST_INTERVAL if self.has_saved_others else 0.0
        if self.timers.due_at(("persist", "")) is None:
            self.timers.set(("persist", ""), now + wait)

    def on_persist(self, _: object, now: float) -> None:
        if not self.has_left:
            self.save()

    def save(self) -> None:
        """Write the member file."""
        members = []
        for entry in self.other_entries():
            is_dialable = entry.address.host and not entry.is_leaf
            if is_dialable and entry.state is not MemberState.LEFT:
                may_vote = CLIENT not in entry.labels and OBSERVER not in entry.labels
                members.append(
                    SavedMember(entry.node_id, entry.name, entry.address, entry.state, may_vote)
                )
        members.sort(key=lambda each: each.state is MemberState.DEAD)  # The limit drops these.
        # Keep the member list from the previous run until at least one peer has been discovered.
        saved = tuple(members[:SAVED_MAX]) or self.former_members
        self.has_saved_others = bool(saved)
        self.out.persist = MemberFile(Incarnation(self.reserved), saved)


def put_bounded(memory: dict[Any, Any], key: object, value: object) -> None:
    """Set `memory[key]`, evicting the oldest entry if there are more than `BOUNDED_MAX`."""
    memory.pop(key, None)
    memory[key] = value
    if len(memory) > BOUNDED_MAX:
        del memory[next(iter(memory))]
