"""Cluster membership: SWIM with Lifeguard as a sans-I/O core.

Probes detect failures, gossip disseminates updates, and anti-entropy repairs what gossip missed.
The core takes messages, driver results and the current time as input, and produces effects as
output:

    datagrams ─┐                            ┌─▶ persist    the member file, first
    links     ─┼▶ receive ┐        ┌ take ──┼─▶ datagrams  pings, acks, updates
    dials     ─┘          ├ table ─┘        ├─▶ streams    push/pull, records
    clock ──────▶ wake ───┘                 ├─▶ dials      join, probe, evidence
                                            └─▶ diagnostic events

A failure is detected and confirmed as follows:

    probe fails ─▶ suspect ─▶ six verifiers probe in parallel ─▶ confirmations ─▶ dead
                      └─▶ the suspect is notified first and refutes: alive(i + 1)

After a stall, a node discards its pending probes, because any timeouts would reflect the stall
rather than a peer failure. The node doesn't suspect any peer until it has processed the backlog of
packets in its socket buffer.

Sources: Das, Gupta, Motivala, "SWIM" (DSN 2002); Dadgar, Phillips, Currey, "Lifeguard"
(arXiv:1707.00788); hashicorp/memberlist and serf; ringpop's heal by reincarnation.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Any

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Address, NodeId, RandomSource
from microos.errors import LimitError, RejectedError
from microos.gossip import diagnostics
from microos.gossip.effects import GossipEffects
from microos.gossip.exchange import StateExchange
from microos.gossip.leaving import GracefulLeave
from microos.gossip.members import (
    CLIENT,
    GossipMember,
    LocalMember,
    MemberFile,
    MemberState,
    StoredUserState,
)
from microos.gossip.messages import (
    STATE_KINDS,
    AliveUpdate,
    BucketDigests,
    BucketRecords,
    DatagramMessage,
    DeadNotice,
    DeadUpdate,
    DialCompleted,
    DigestMessage,
    GossipSender,
    JoinRejection,
    LeftUpdate,
    LinkClosed,
    LinkMessage,
    LinkPacket,
    Message,
    OpenLink,
    Ping,
    PingAck,
    PingNack,
    PingReq,
    PushPull,
    RecordPart,
    RecordPull,
    SuspectUpdate,
    UserState,
)
from microos.gossip.prober import UNHEALTHY_SCORE, Prober
from microos.gossip.reconnect import NO_RESPONSE, JoinOutcome
from microos.gossip.records import RecordFetcher, record_hash
from microos.gossip.rejoin import Rejoiner
from microos.gossip.state import GossipState, put_bounded
from microos.gossip.updates import NOTICE_INTERVAL, UpdateHandler
from microos.settings import GossipSettings

STALL_RATIO = 0.5
"""How late a timer may fire, as a fraction of the probe interval.

If a timer fires later than this, the node assumes that it was stalled and discards its pending
probes.
"""

DIRECT_MAX = 128
"""In a larger cluster even hints are gossiped, because one node would have too much to send."""


class Gossip:
    """One node's membership state machine."""

    def __init__(
        self,
        me: LocalMember,
        *,
        settings: GossipSettings,
        random: RandomSource,
        now: float,
        wall_ms: int,
        remembered: MemberFile | None = None,
        received_at: Callable[[NodeId], float] = lambda node_id: -inf,
    ) -> None:
        """Create a member table that contains only this node.

        Args:
            me: This node's identity. Its member record is empty until you call `announce`.
            settings: Timeouts, intervals and size limits.
            random: The core's only source of randomness.
            now: The node's clock, in seconds.
            wall_ms: Unix time in milliseconds, used as a lower bound for the first incarnation.
            remembered: The contents of the member file, if there is one.
            received_at: Returns when bytes last arrived from a node over TCP.

        Raises:
            LimitError: If an ID is out of range, or the name or the labels are too long.
            TypeError: If a label isn't a string.
        """
        _validate_local_member(me)
        state = GossipState(
            me,
            settings=settings,
            random=random,
            now=now,
            wall_ms=wall_ms,
            remembered=remembered,
        )
        self._state = state
        self._prober = Prober(state, received_at)
        self._pulls = RecordFetcher(state)
        self._updates = UpdateHandler(state, self._prober, self._pulls)
        self._exchange = StateExchange(state, self._prober, self._updates)
        self._rejoiner = Rejoiner(state, self._prober)
        self._leaving = GracefulLeave(state, self._prober)

        # A timer's key is a pair of a kind and a subject. The kind selects the handler, which
        # receives the subject and the time.
        self._on_timer: dict[str, Callable[[Any, float], None]] = {
            "period": self._prober.on_period,
            "ack_timeout": self._prober.on_ack_timeout,
            "verdict": self._prober.on_verdict,
            "indirect": self._prober.on_indirect_timeout,
            "evidence_dial": self._prober.on_evidence_dial,
            "suspect": self._updates.on_suspicion,
            "remind": self._updates.on_remind,
            "expiring": self._updates.on_expiring,
            "forget": self._updates.on_forget,
            "eager": state.on_eager,
            "tick": state.on_tick,
            "persist": state.on_persist,
            "merge": self._exchange.on_merge,
            "full_sync": self._exchange.on_full_sync,
            "pull": self._pulls.on_pull,
            "seed": self._rejoiner.on_seed,
            "dial_former": self._rejoiner.on_dial_former,
            "ping_dead": self._rejoiner.on_ping_dead,
            "leave": self._leaving.on_leave,
        }

        # The handlers of the messages that arrive over links, by type.
        self._on_link: dict[type, Callable[[Any, GossipSender, NodeId, float], None]] = {
            PushPull: self._exchange.on_push_pull,
            BucketDigests: self._exchange.on_buckets,
            BucketRecords: self._exchange.on_bucket_records,
            RecordPull: self._pulls.on_record_pull,
            RecordPart: self._pulls.on_record_part,
            OpenLink: lambda *_: None,  # Its only purpose was to make the peer's driver dial us.
            LinkPacket: self._on_link_packet,
            JoinRejection: self._exchange.on_join_rejection,
        }

        self._start(now)

    # The interface shared by all cores: receive, wake, deadline and take.

    def receive(self, message: Message, sender: GossipSender | None, now: float) -> None:
        """Handle a message from a peer or a result from the driver.

        `sender` may be None for driver results.
        """
        if isinstance(message, DialCompleted):
            self._advance_to(now)
            self._on_dial_completed(message, now)
        elif isinstance(message, LinkClosed):
            self._advance_to(now)
            self._on_link_lost(message, now)
        elif sender is None or sender.boot == self._state.me.boot:
            self._state.out.emit(diagnostics.GossipDropped("sender"))
        elif isinstance(message, DatagramMessage):
            self.receive_batch((message,), sender, now)
        elif sender.node_id is None or sender.node_id == self._state.me.node_id:
            self._state.out.emit(diagnostics.GossipDropped("sender"))
        else:
            self._receive_on_link(message, sender, sender.node_id, now)

    def _receive_on_link(
        self, message: LinkMessage, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        self._advance_to(now)
        put_bounded(self._state.linked, node_id, sender.boot)
        handler = self._on_link[type(message)]
        handler(message, sender, node_id, now)
        # Look the sender up only now, because this message may have introduced it.
        entry = self._state.table.boots.get(sender.boot)
        if entry is not None:
            entry.heard_at = now

    def _on_link_packet(
        self, packet: LinkPacket, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        self.receive_batch(packet.messages, sender, now)

    def receive_batch(
        self, messages: Iterable[DatagramMessage], sender: GossipSender, now: float
    ) -> None:
        """Handle the messages in one datagram, processing probe messages first."""
        if sender.boot == self._state.me.boot:
            return  # One of our own datagrams has come back to us.
        self._advance_to(now)

        digest: int | None = None  # The digest of the sender's member table, if it has sent one.
        for message in sorted(messages, key=_priority):
            match message:
                case Ping():
                    self._prober.on_ping(message, sender, now)
                    digest = message.digest
                case PingAck():
                    self._prober.on_ack(message, sender, now)
                    self._leaving.on_ack(message.seq, sender.boot)
                    digest = message.digest
                case PingNack():
                    self._prober.on_nack(message, sender, now)
                case PingReq():
                    self._prober.on_ping_req(message, sender, now)
                case DigestMessage():
                    digest = message.digest
                case DeadNotice():
                    self._updates.on_dead_notice(message, sender, now)
                case _:  # Everything else is an update about a member.
                    if self._updates.accepts(message, sender):
                        update = self._updates.clamp_leap(message, sender, now)
                        self._updates.on_update(update, sender, now)

        # Compare digests last, after the updates in the same datagram have been applied.
        self._check_sender(sender, digest, now)

    def wake(self, now: float) -> None:
        """Run all timers that are due at `now`."""
        self._state.awareness.add_lateness(now - self._state.timers.deadline, now)
        self._advance_to(now)
        while (key := self._state.timers.pop(now)) is not None:
            kind, subject = key
            self._on_timer[kind](subject, now)

    @property
    def deadline(self) -> float:
        """When to call `wake` next."""
        return self._state.timers.deadline

    def set_host_busy(self, is_busy: bool) -> None:
        """Probe less often and wait longer while this process competes for the CPU.

        Other members learn the score, and wait longer for us. It stays just low enough for this
        node to verify deaths, because every node may be busy.
        """
        self._state.awareness.minimum = UNHEALTHY_SCORE - 1 if is_busy else 0

    def take(self) -> GossipEffects:
        """Return and clear the effects that the driver must perform, in order."""
        return self._state.out.take(self._state.queue, self._state.limit)

    @property
    def score(self) -> int:
        """This node's local health score: 0 is healthy, and higher means less reliable timing."""
        return self._state.awareness.effective_score(self._state.now)

    @property
    def live_count(self) -> int:
        """The number of alive and suspect members, including this node. Threads: any."""
        return self._state.table.size

    @property
    def has_received_table(self) -> bool:
        """Whether a member has sent its whole table. Until then, `members` may be just a few."""
        return self._exchange.has_received_table

    @property
    def missing_records(self) -> frozenset[NodeId]:
        """The members whose record is still being fetched."""
        return self._pulls.owners

    @property
    def queued(self) -> int:
        """The number of queued broadcasts, which is bounded by the size of the member table."""
        return len(self._state.queue)

    # Requests from the local node. Their outcomes are reported as diagnostic events.

    def join(
        self, addresses: Sequence[Address], now: float, removed: Sequence[Address] = ()
    ) -> None:
        """Join the cluster through the seeds at `addresses`, or rejoin it after leaving.

        Each seed is retried indefinitely, for as long as there is no known live member at that
        address. The addresses in `removed` are dropped from the seed list.
        """
        if self._state.has_left:
            self._leaving.cancel()
            self._state.raise_incarnation(self._state.me.incarnation + 1, now)
            self._start(now)
        self._rejoiner.remove(removed)
        self._rejoiner.join(addresses, now)

    def leave(self, now: float) -> None:
        """Announce that this node is leaving. `LeaveCompleted` is emitted on completion."""
        state = self._state
        if state.has_left:
            return
        self._prober.stop()
        self._rejoiner.stop()
        state.timers.cancel(("full_sync", ""))
        state.table.move(state.me, state.me.incarnation + 1, MemberState.LEFT, now)
        state.reserve_incarnations()
        state.broadcast(("member", state.me.node_id), state.own_announcement(), now)
        # Persist the member list, because the seeds may no longer exist when this node restarts.
        state.save()
        self._leaving.start(now)

    def announce(self, record: bytes, now: float, *, is_serving: bool = True) -> None:
        """Replace this node's record and disseminate it to all members.

        Args:
            is_serving: Whether the record invites calls. If so, this node permanently stops being a
                leaf, which is a client that serves none.

        Raises:
            LimitError: If `record` is longer than `limits.RECORD_MAX`.
        """
        if len(record) > limits.RECORD_MAX:
            raise LimitError(
                f"member record size ({len(record)} bytes) exceeds the limit of "
                f"{limits.RECORD_MAX} bytes; reduce the number of services or endpoints on this "
                "node",
                reason="size",
            )

        state = self._state
        me = state.me
        hash = record_hash(record)
        if hash == me.body_hash and record == me.body:
            return

        if is_serving and me.is_leaf:
            self._become_ordinary_client()
        state.table.set_record(me, bytes(record), hash)
        me.announced_hash = hash
        me.announced_size = len(record)
        if state.has_left:
            # Announcing the record would rejoin the cluster, so it has to wait for `join`.
            state.table.changed(me)
        else:
            # Peers only accept new content under a higher incarnation. This also broadcasts it.
            state.raise_incarnation(me.incarnation + 1, now)

    def _become_ordinary_client(self) -> None:
        """Stop being a leaf, which is a client whose `CLIENT` label has the value `LEAF`."""
        me = self._state.me
        # Don't modify the labels in place, because earlier snapshots of this member share them.
        me.labels = me.labels | {CLIENT: ""}
        self._state.table.changed(me)

    def request_table(self, node_id: NodeId) -> None:
        """Exchange member tables with a peer. Its response sets `has_received_table`."""
        if not self._state.has_left:
            self._exchange.push_pull(node_id, needs_reply=True)

    def supersede(self, incarnation: int, now: float) -> None:
        """Raise this node's incarnation above one that it used in a previous run."""
        if not self._state.has_left and self._state.me.incarnation <= incarnation < 1 << 62:
            self._state.raise_incarnation(incarnation + 1, now)

    def set_state(self, kind: int, body: bytes, now: float, *, is_hint: bool = False) -> None:
        """Replace this node's user state of the given kind and disseminate it to all members.

        Args:
            is_hint: Whether a member that misses the change may wait for anti-entropy. It is then
                sent to each member once, which among nine takes 8 datagrams instead of about 100.

        Raises:
            LimitError: If `kind` is outside 0..63 or `body` is longer than `limits.USER_STATE_MAX`.
        """
        if not 0 <= kind < STATE_KINDS:
            raise LimitError(
                f"user state kind must be between 0 and {STATE_KINDS - 1}, got {kind}",
                reason="count",
            )
        if len(body) > limits.USER_STATE_MAX:
            raise LimitError(
                f"user state {kind} ({len(body)} bytes) exceeds the size limit of "
                f"{limits.USER_STATE_MAX} bytes",
                reason="size",
            )

        me = self._state.me
        stored = me.states.get(kind)
        if stored is not None and stored.body == body:
            return

        # Each kind has a version of its own, so a change needs no new incarnation.
        version = me.state_version(kind) + 1
        is_direct = is_hint and not me.is_leaf and len(self._state.table.ring) <= DIRECT_MAX
        update = UserState(me.boot, kind, version, bytes(body), is_direct)
        me.states[kind] = StoredUserState(version, update.body)
        self._state.table.changed(me)
        self._state.broadcast(("state", me.node_id, str(kind)), update, now)
        if is_direct:
            for member in self._state.pick(DIRECT_MAX, usable=lambda entry: True):
                self._state.send(member, update)

    def set_cluster(self, hash: int, now: float) -> None:
        """Set the 32-bit hash of the cluster ID, or 0 if the ID isn't known yet."""
        assert 0 <= hash < 1 << 32
        self._state.cluster = hash
        self._state.cluster_from = None
        self._state.foreign.clear()

    def forget(self, node_id: NodeId, now: float) -> None:
        """Mark a member as left throughout the cluster. A member that is alive will refute this.

        Raises:
            RejectedError: If `node_id` is unknown or refers to this node.
        """
        entry = self._state.table.entries.get(node_id)
        if entry is None or entry is self._state.me:
            raise RejectedError(
                f"cannot forget node {node_id}: it is the local node or is not a known member; see "
                "`members`",
                reason="bad_request",
            )
        update = LeftUpdate(node_id, entry.incarnation, age=0.0, by=self._state.me.node_id)
        self._updates.on_dead_or_left(update, sender=None, now=now)

    def members(self) -> tuple[GossipMember, ...]:
        """Return all known members, including this node, sorted by node ID.

        The same tuple is returned until a member changes.
        """
        return self._state.table.members()

    def last_heard(self) -> dict[NodeId, float]:
        """Return when this node last heard from each of the other members. Cost: O(n)."""
        return {entry.node_id: entry.heard_at for entry in self._state.other_entries()}

    def round_trip(self, node_id: NodeId) -> float | None:
        """Return the seconds that a quick probe of a member takes, if known. Threads: any."""
        entry = self._state.table.entries.get(node_id)
        round_trips = None if entry is None else self._prober.round_trips.get(entry.boot)
        return None if round_trips is None else round_trips.recent_min

    def probed_regularly(self) -> list[NodeId]:
        """Return the members that this node probes in every round. Cost: O(n)."""
        state = self._state
        if state.me.is_leaf or state.blocked_peers():
            return []
        return [entry.node_id for entry in state.table.live_entries() if entry is not state.me]

    def uplinks(self, leaf_id: NodeId) -> list[NodeId]:
        """Return the nodes to which a leaf keeps links."""
        return self._state.table.uplinks(leaf_id)

    def may_seeds_have_moved(self) -> bool:
        """Return whether the seeds' names should be resolved again without the usual delay."""
        return self._state.may_seeds_have_moved()

    def seeds_missing(self) -> dict[Address, JoinOutcome]:
        """Map each seed address that has no live member to its last join outcome."""
        state = self._state
        return {
            address: state.join_outcomes.get(address, NO_RESPONSE)
            for address in state.seeds
            if not state.is_occupied(address)
        }

    def _on_dial_completed(self, result: DialCompleted, now: float) -> None:
        """Treat a dial's result as evidence about the members at its address, whoever dialed."""
        state = self._state
        address = result.address
        is_joining = address in state.joining
        self._end_dials(result)

        match result.outcome:
            case "ok":
                self._on_dial_ok(result, now, is_joining=is_joining)
            case "refused" | "reset" | "rejected:other":
                for entry in state.others_at(address):
                    # If the member itself rejected the connection, it is evidently running.
                    if entry.node_id != result.node_id:
                        self._prober.connection_refused(entry, now)
            case "timeout":
                for entry in state.others_at(address):
                    self._prober.dial_timed_out(entry, now)
            case _:
                pass  # The remaining outcomes are no evidence that a member has failed.

    def _end_dials(self, result: DialCompleted) -> None:
        """End all dials to a result's address, because it doesn't say which one it belongs to."""
        state = self._state
        address = result.address
        for purpose in ("join", "probe", "evidence"):
            state.dialing.pop((address, purpose), None)
        if address in state.joining:
            state.joining.remove(address)
            state.record_join_outcome(address, JoinOutcome(result.outcome, result.node_id))

    def _on_dial_ok(self, result: DialCompleted, now: float, *, is_joining: bool) -> None:
        """Compare the process that accepted a connection with those we expected at its address."""
        state = self._state
        node_id = result.node_id
        boot = result.boot
        if node_id is None or boot is None:
            return  # Without an identity, there is nothing to compare.
        if node_id == state.me.node_id:
            if boot == state.me.boot:
                self._rejoiner.remove([result.address])  # The address leads back to this process.
            else:
                # Another process is using our node ID.
                state.out.emit(diagnostics.IdentityConflict(boot, result.address))
            return

        put_bounded(state.linked, node_id, boot)
        has_restarted = False
        for entry in state.others_at(result.address):
            if entry.boot == boot:
                # This is the process that we expected, so it has responded over TCP.
                self._prober.responded(entry, over_tcp=True)
            elif entry.node_id == node_id:
                # The failure evidence is about the member's previous process.
                self._prober.drop_evidence(entry.node_id)
                has_restarted = True
            else:
                # Another node has taken over this member's address.
                self._prober.connection_refused(entry, now)

        # Exchange member tables if either side is likely to be missing something.
        peer = state.table.entries.get(node_id)
        is_stranger = peer is None or not peer.is_live
        if is_joining or has_restarted or is_stranger:
            self._exchange.push_pull(node_id, needs_reply=True)
            if result.address in state.seeds:
                state.seeds[result.address].needs_exchange = False

    def _on_link_lost(self, lost: LinkClosed, now: float) -> None:
        if self._state.linked.get(lost.node_id) == lost.boot:
            del self._state.linked[lost.node_id]
        if lost.node_id in self._prober.monitor_links:
            self._prober.monitor_links.remove(lost.node_id)
        entry = self._state.table.entries.get(lost.node_id)
        if entry is not None and entry.boot == lost.boot and not lost.clean:
            self._prober.investigate(entry, now)

    def _check_sender(self, sender: GossipSender, digest: int | None, now: float) -> None:
        """Tell a datagram's sender if we list it as gone, or else compare its digest with ours."""
        state = self._state
        entry = state.table.boots.get(sender.boot)
        if entry is None or sender.boot in state.foreign:
            return
        entry.heard_at = now
        if not entry.is_live:
            if now - entry.notified_at >= NOTICE_INTERVAL:
                entry.notified_at = now
                state.out.send(sender.route, DeadNotice(entry.incarnation, int(entry.state)))
            return
        if digest is None or state.has_left:
            return
        is_quiet = len(state.queue) == 0 and now >= state.settle_until
        ours = state.table.digest.total
        has_started = state.repairs.start_on_mismatch(ours, digest, now, quiet=is_quiet)
        if has_started:
            state.send_buckets(entry.node_id)

    def _advance_to(self, now: float) -> None:
        """Record the time before a message or timer is handled, and recover from any stall."""
        state = self._state
        state.now = now
        overdue_by = now - state.timers.deadline  # This is negative unless a timer is overdue.
        has_stalled = overdue_by > STALL_RATIO * state.settings.probe_interval
        if has_stalled:
            self._recover_from_stall(overdue_by, now)

    def _recover_from_stall(self, gap: float, now: float) -> None:
        """After a stall of `gap` seconds, discard pending probes and postpone other deadlines."""
        state = self._state
        state.awareness.add_lateness(gap, now)
        self._prober.discard_all()
        # We couldn't have heard a refutation during the stall, so that time doesn't count.
        for node_id, suspicion in state.suspicions.items():
            suspicion.shift(gap)
            state.timers.set(("suspect", node_id), max(now, suspicion.deadline))
        state.timers.postpone_overdue(now)
        if not state.has_left:
            self._prober.start(now, immediately=True)

        # Accuse nobody for a grace period, which ends early once a ping sent after the stall is
        # acknowledged. By then, every packet that arrived during the stall has been read.
        state.settle_until = now + state.settings.probe_interval
        state.settle_seq = state.seq
        state.out.emit(diagnostics.GossipStalled(round(gap, 3)))

    def _start(self, now: float) -> None:
        self._prober.start(now)
        self._rejoiner.start(now)
        self._exchange.schedule_full_sync(now)

    def check(self) -> None:
        """Assert every invariant. Cost: O(n log n)."""
        state = self._state
        state.table.check()
        state.timers.check()
        state.queue.check()
        state.awareness.check()
        self._prober.check()
        self._pulls.check()

        # This node never suspects itself, and only uses incarnations that it has reserved.
        entries = state.table.entries
        assert entries[state.me.node_id] is state.me
        assert state.me.state in (MemberState.ALIVE, MemberState.LEFT)
        assert state.me.incarnation <= state.reserved
        assert state.udp_blocked.keys() <= entries.keys()

        # Every suspect has a suspicion that will expire, and every tombstone will be removed.
        suspects = {
            entry.node_id for entry in entries.values() if entry.state is MemberState.SUSPECT
        }
        assert suspects == state.suspicions.keys()
        for node_id, suspicion in state.suspicions.items():
            assert suspicion.incarnation == entries[node_id].incarnation
            assert state.timers.due_at(("suspect", node_id)) is not None
        for entry in entries.values():
            assert not entry.is_placeholder
            is_tombstone = not entry.is_live and entry is not state.me
            will_be_removed = state.timers.due_at(("forget", entry.node_id)) is not None
            assert is_tombstone == will_be_removed


def _validate_local_member(me: LocalMember) -> None:
    if not (0 < len(me.node_id) <= 32 and 0 < me.boot < 1 << 64):
        raise LimitError(
            "expected a node ID of 1 to 32 characters and a boot ID from 1 to 2**64 - 1, "
            f"got {me.node_id!r} and {me.boot}",
            reason="size",
        )
    if not all(isinstance(each, str) for each in (*me.labels, *me.labels.values())):
        raise TypeError(f"the names and values of labels must be strings, got {me.labels}")
    name_size = len(me.name.encode())
    labels_size = len(encode(me.labels))
    if not 0 < name_size <= limits.NAME_LENGTH:
        raise LimitError(
            f"the node name must be 1 to {limits.NAME_LENGTH} bytes long, got {me.name[:40]!r} "
            f"({name_size} bytes)",
            reason="size",
        )
    if labels_size > limits.LABEL_LENGTH or len(me.labels) > 64:
        raise LimitError(
            f"node {me.name!r} has {len(me.labels)} labels totaling {labels_size} bytes, but the "
            f"limit is 64 labels and {limits.LABEL_LENGTH} bytes; use fewer or shorter labels",
            reason="size",
        )


def _priority(message: DatagramMessage) -> int:
    """Return the rank by which the messages of a datagram are processed, lowest first."""
    match message:
        case Ping() | PingAck() | PingNack() | PingReq():
            return 0
        case AliveUpdate():
            return 1
        case SuspectUpdate() | DeadUpdate() | LeftUpdate():
            return 2
        case _:
            return 3
