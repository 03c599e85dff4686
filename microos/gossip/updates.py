"""Applies membership updates to the table.

`members.py` defines which update takes precedence, and this module handles the consequences:
starting and ending suspicions, fetching records, keeping tombstones, rebroadcasting updates, and
refuting accusations against this node.

Source: SWIM (DSN 2002), §4.2.
"""

from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from microos._base.encoding.codec import encode
from microos._base.types import LEAP_INTERVAL, Address, BootId, Incarnation, NodeId
from microos.gossip import diagnostics, reconnect
from microos.gossip.members import (
    CLIENT,
    INCARNATION_MAX,
    INCREASE_MAX,
    MEMBERS_MAX,
    VERSION_MAX,
    MemberEntry,
    MemberState,
    StoredUserState,
)
from microos.gossip.messages import (
    ACCUSERS_MAX,
    AliveUpdate,
    DatagramMessage,
    DeadNotice,
    DeadUpdate,
    EvidenceKind,
    GossipSender,
    LeftUpdate,
    Record,
    SuspectUpdate,
    UserState,
)
from microos.gossip.prober import Prober
from microos.gossip.records import RecordFetcher, record_hash
from microos.gossip.state import GossipState, put_bounded
from microos.gossip.suspicion import (
    SUSPICION_CEILING_FACTOR,
    Suspicion,
    expected_confirmations,
    min_timeout,
)

TOMBSTONES_MIN = 256
"""Lower bound on the tombstone limit, which otherwise scales with the cluster size."""

NOTICE_INTERVAL = 1.0
"""Minimum seconds between `DeadNotice`s or forwarded forgeries to one member."""

REMINDERS = 8
"""Maximum number of accusations that are resent to their suspects per probe interval."""


class _FormerEntry(NamedTuple):
    """The parts of a member's entry that an announcement is about to overwrite."""

    state: MemberState
    boot: BootId
    address: Address


class UpdateHandler:
    """Applies updates, accusations and deaths to the member table."""

    def __init__(self, state: GossipState, prober: Prober, pulls: RecordFetcher) -> None:
        self._state = state
        self._prober = prober
        self._record_fetcher = pulls
        self._outbid_at: dict[BootId, float] = {}
        """Other processes that claim this node's ID, and when we last outbid each.

        To *outbid* an announcement is to announce ourselves with a higher incarnation.
        """
        self._accused_at = -inf
        """When an accusation last worsened this node's health score."""
        prober.handler = self

    def accepts(self, message: DatagramMessage, sender: GossipSender) -> bool:
        """Return whether to apply an update from this sender."""
        if sender.boot in self._state.foreign:
            return False
        entry = self._state.table.boots.get(sender.boot)
        if entry is None or entry.is_live:
            return True
        # From a dead or departed member, only accept an `AliveUpdate` about that member itself.
        return isinstance(message, AliveUpdate) and message.node_id == entry.node_id

    def clamp_leap(self, update: Record, sender: GossipSender, now: float) -> Record:
        """Clamp an update's incarnation or version so that the member can still supersede it.

        Implausibly large increases are applied in bounded steps. A single bogus value therefore
        can't lock out a live member, while tables that are several steps apart still converge.
        """
        if isinstance(update, UserState):
            return self._clamp_version(update, sender, now)
        if update.incarnation <= INCARNATION_MAX:
            return update
        entry = self._state.table.entries.get(update.node_id)
        # We have no incarnation for an unknown member, so our own has to serve as the yardstick.
        current = self._state.me.incarnation if entry is None else entry.incarnation
        is_first_hand = isinstance(update, AliveUpdate) and sender.boot == update.boot
        incarnation = _clamp_number(
            update.incarnation, current, INCARNATION_MAX, entry, now, is_first_hand=is_first_hand
        )
        return replace(update, incarnation=Incarnation(incarnation))

    def _clamp_version(self, update: UserState, sender: GossipSender, now: float) -> UserState:
        if update.version <= VERSION_MAX:
            return update
        entry = self._state.table.boots.get(update.boot)
        current = 0 if entry is None else entry.state_version(update.kind)
        is_first_hand = sender.boot == update.boot
        version = _clamp_number(
            update.version, current, VERSION_MAX, entry, now, is_first_hand=is_first_hand
        )
        return replace(update, version=version)

    def on_update(self, message: Record, sender: GossipSender | None, now: float) -> None:
        match message:
            case AliveUpdate():
                self.on_alive(message, sender, now)
            case SuspectUpdate():
                self.on_suspect(message, sender, now)
            case DeadUpdate() | LeftUpdate():
                self.on_dead_or_left(message, sender, now)
            case UserState():
                self.on_user_state(message, now)

    def on_alive(self, update: AliveUpdate, sender: GossipSender | None, now: float) -> None:
        """Apply a member's announcement. `sender` may merely be passing it on."""
        if update.node_id == self._state.me.node_id:
            self.on_alive_self(update, sender, now)
            return
        if update.boot == self._state.me.boot:
            # This update is forged, because it assigns our boot ID to another member. No other node
            # can detect the forgery, so declare that member dead to protect our own entry.
            self._declare_impostor_dead(update, now)
            return

        entry = self._entry_to_update(update, now)
        if entry is None:
            return  # The update is stale or invalid, or the table is full.
        if entry.overridden_by(update.incarnation, MemberState.ALIVE):
            self._mark_alive(entry, update, sender, now)
            if _is_from_advertised_address(update, sender):
                self._doubt_others_at_address(entry, now)
        else:
            self._apply_overtaken(entry, update, sender, now)

    def _declare_impostor_dead(self, forged: AliveUpdate, now: float) -> None:
        death = DeadUpdate(
            forged.node_id, forged.incarnation, accusers=(), evidence=EvidenceKind.SILENCE, age=0.0
        )
        self.on_dead_or_left(death, sender=None, now=now)

    def _doubt_others_at_address(self, occupant: MemberEntry, now: float) -> None:
        """Count a refused connection against the members that can't be listening there any more."""
        for previous in self._state.others_at(occupant.address):
            if previous is not occupant:
                self._prober.connection_refused(previous, now)

    def _apply_overtaken(
        self, entry: MemberEntry, update: AliveUpdate, sender: GossipSender | None, now: float
    ) -> None:
        """Apply an announcement that a suspicion, death or departure has overtaken.

        The member's state stays as it is, but only an announcement has its labels and record.
        """
        self._apply_content(entry, update, sender, now)
        self._state.table.changed(entry)
        if not entry.is_live:
            # That may have started a fetch of the record, which a tombstone doesn't need.
            self._record_fetcher.stop(entry.node_id)

    def _entry_to_update(self, update: AliveUpdate, now: float) -> MemberEntry | None:
        """Return the announced member's entry, which may be new, or None to drop the update.

        An update with another live member's boot ID is forwarded to that member.
        """
        state = self._state
        entry = state.table.entries.get(update.node_id)
        boot_owner = state.table.boots.get(update.boot)
        if boot_owner is not None and boot_owner is not entry and boot_owner.is_live:
            # Datagrams identify their sender by its boot ID, so two live members can't share one.
            state.out.emit(diagnostics.GossipDropped("boot"))
            # A peer that has accepted the forgery credits it with the owner's acks, and so never
            # suspects it. Only the owner can be sure that it is forged (see `on_alive`), so we
            # forward it there. We do so even if it is stale here, because it isn't for that peer.
            if self._fits_in_packet(update):
                self._notify(boot_owner, update, now)
            return None
        if entry is not None and update.incarnation <= entry.content_incarnation:
            return None
        if not self._fits_in_packet(update):
            # It would stay in the broadcast queue forever.
            state.out.emit(diagnostics.GossipDropped("size"))
            return None
        if entry is None:
            if len(state.table.entries) >= MEMBERS_MAX > state.table.size:
                self._evict_oldest_tombstone(now)  # Departed members must not keep a live one out.
            return self._add_unknown(update.node_id, now)
        return entry

    def _fits_in_packet(self, update: AliveUpdate) -> bool:
        return len(encode(update)) <= self._state.out.room

    def _mark_alive(
        self, entry: MemberEntry, update: AliveUpdate, sender: GossipSender | None, now: float
    ) -> None:
        """Apply an announcement that overrides the entry, pass it on, and report what changed."""
        state = self._state
        is_new_member = entry.is_placeholder
        former = _FormerEntry(state=entry.state, boot=entry.boot, address=entry.address)

        content_changed = self._apply_content(entry, update, sender, now)
        self._end_suspicion(entry)
        state.table.move(entry, update.incarnation, MemberState.ALIVE, now)
        if former.state in (MemberState.DEAD, MemberState.LEFT):  # A new member starts as `LEFT`.
            self._revive(entry)
        state.broadcast(("member", entry.node_id), update, now)
        state.save_soon(now)

        if is_new_member:
            self._report_join(entry, now)
        else:
            self._report_changes(entry, former, now, content_changed=content_changed)
            # A restart loses the member's table, and while it was dead, either side missed updates.
            may_have_diverged = entry.boot != former.boot or former.state is MemberState.DEAD
            if may_have_diverged and not state.involves_leaf(entry):
                state.try_repair(entry.node_id, now)

    def _report_changes(
        self, entry: MemberEntry, former: _FormerEntry, now: float, *, content_changed: bool
    ) -> None:
        """Report at most one change of state, and then any changes of address or content."""
        emit = self._state.out.emit
        if former.state is MemberState.LEFT:
            self._report_join(entry, now)
        elif entry.boot != former.boot:
            emit(diagnostics.MemberRestarted(entry.node_id, former.boot, entry.boot))
        elif former.state is not MemberState.ALIVE:
            emit(diagnostics.MemberRefuted(entry.node_id, former.state))

        if entry.address != former.address:
            emit(diagnostics.MemberMoved(entry.node_id, former.address, entry.address))
        if content_changed:
            emit(diagnostics.MemberUpdated(entry.node_id))

    def _report_join(self, entry: MemberEntry, now: float) -> None:
        self._state.out.emit(diagnostics.MemberJoined(entry.node_id, entry.name, entry.address))
        namesake = self._state.table.with_name(entry.name, other_than=entry.node_id)
        if namesake is not None:
            first, second = sorted((entry.node_id, namesake.node_id))
            self._state.out.emit(diagnostics.NameConflict(entry.name, (first, second)))
        # Declaring its predecessor dead can take longer than an empty seed waits for us.
        is_successor = not entry.is_leaf and len(self._state.others_at(entry.address)) > 1
        if is_successor:
            self._redial_if_seed(entry.address, now)

    def _add_unknown(self, node_id: NodeId, now: float) -> MemberEntry | None:
        """Add a placeholder entry that any update overrides. Return None if the table is full."""
        if len(self._state.table.entries) >= MEMBERS_MAX:
            self._state.out.emit(diagnostics.GossipDropped("members"))
            return None
        entry = MemberEntry(
            node_id=node_id,
            boot=BootId(0),
            name="",
            address=Address("", 0),
            labels={},
            incarnation=Incarnation(-1),
            state=MemberState.LEFT,
            since=now,
            content_incarnation=-1,
            heard_at=now,
            expiring=True,
        )
        self._state.table.add(entry)
        return entry

    def _apply_content(
        self, entry: MemberEntry, update: AliveUpdate, sender: GossipSender | None, now: float
    ) -> bool:
        """Store a member's metadata, and return whether its name, labels or record changed."""
        if update.boot != entry.boot:
            # Failure evidence for the previous process doesn't apply after a restart.
            self._prober.forget_process(entry.node_id)
            self._prober.forget_round_trips(entry.boot)
        self._state.table.set_boot(entry, update.boot)

        is_relabeled = entry.labels != update.labels or entry.name != update.name
        self._state.table.identify(entry, update.name, update.address)
        entry.labels = update.labels
        entry.announced_hash = update.record_hash
        entry.announced_size = update.record_size
        entry.content_incarnation = update.incarnation

        is_record_replaced = self._obtain_record(entry, update, sender, now)
        return is_relabeled or is_record_replaced

    def _obtain_record(
        self, entry: MemberEntry, update: AliveUpdate, sender: GossipSender | None, now: float
    ) -> bool:
        """Store or start fetching the announced record. Return whether one was stored just now."""
        if update.record_hash == entry.body_hash:
            # We already have this record, so any transfer in progress is for an obsolete one.
            self._record_fetcher.stop(entry.node_id)
            return False
        if update.record_hash == record_hash(update.inline_record):
            # The record was small enough to come with the announcement.
            self._record_fetcher.stop(entry.node_id)
            self._state.table.set_record(entry, update.inline_record, update.record_hash)
            return True
        # The old record stays in use until the fetch is complete, which reports the change itself.
        self._record_fetcher.start(entry, sender, now)
        return False

    def on_alive_self(self, update: AliveUpdate, sender: GossipSender | None, now: float) -> None:
        """Override an announcement in this node's name, unless it is our own or outdated."""
        me = self._state.me
        if update.incarnation < me.incarnation or self._state.has_left:
            return

        if update.boot == me.boot:
            # This is normally an echo. We have never used a higher incarnation, but peers would
            # prefer it to our real announcement, so outbid it.
            if update.incarnation > me.incarnation:
                self._state.raise_incarnation(update.incarnation + 1, now)
        elif update.boot not in self._outbid_at:
            # This is the first claim from that process, which is probably our own previous run.
            self._outbid(update, sender, now)
        else:
            # Only a running process claims the ID a second time. Outbid it at a limited rate, or
            # the two of us would keep outbidding each other without pause.
            self._contest_identity(update, now)
            if now - self._outbid_at[update.boot] >= self._state.settings.probe_interval:
                self._outbid(update, sender, now)

    def _outbid(self, claim: AliveUpdate, sender: GossipSender | None, now: float) -> None:
        """Override another process's claim to this node's ID, and respond to its sender."""
        put_bounded(self._outbid_at, claim.boot, now)
        self._state.raise_incarnation(claim.incarnation + 1, now)
        if sender is not None:
            self._state.out.send(sender.route, self._state.own_announcement())

    def _contest_identity(self, claim: AliveUpdate, now: float) -> None:
        """Report a process that has our ID, and dial it: the handshake decides who must exit."""
        self._state.out.emit(diagnostics.IdentityConflict(claim.boot, claim.address))
        timeout = self._state.settings.exchange_timeout
        self._state.dial(claim.address, node_id=None, timeout=timeout, purpose="evidence", now=now)

    def on_suspect(self, update: SuspectUpdate, sender: GossipSender | None, now: float) -> None:
        if update.node_id == self._state.me.node_id:
            self._refute(update.incarnation, update.accuser, sender, now)
            return
        entry = self._state.table.entries.get(update.node_id)
        accuser = self._state.table.entries.get(update.accuser)
        if entry is None or entry.content_incarnation < 0 or update.accuser == update.node_id:
            return
        if accuser is not None and accuser.state is MemberState.LEFT:
            return
        if accuser is not None and accuser.is_leaf:
            self._pass_on_doubt(entry, update.incarnation, now)
        else:
            self.accuse(entry, update.incarnation, update.accuser, update.evidence, now)

    def _pass_on_doubt(self, entry: MemberEntry, incarnation: int, now: float) -> None:
        """Tell a member that a leaf has lost it, so that it can refute that without any suspicion.

        Failing to reach a member says more about the leaf's network than about the member.
        """
        if entry.is_live and incarnation >= entry.incarnation:
            self._notify(entry, DeadNotice(entry.incarnation, int(MemberState.DEAD)), now)

    def _notify(self, entry: MemberEntry, notice: DeadNotice | AliveUpdate, now: float) -> None:
        """Send a member a `DeadNotice` or a forgery of its boot ID, unless it has just had one."""
        if now - entry.notified_at >= NOTICE_INTERVAL:
            entry.notified_at = now
            self._state.send(entry, notice)

    def is_leaf_verdict(self, update: Record, sender: GossipSender, now: float) -> bool:
        """Return whether to ignore a record because it is a leaf's report of another's death."""
        table = self._state.table
        source = table.boots.get(sender.boot)
        if not isinstance(update, DeadUpdate) or source is None or not source.is_leaf:
            return False
        entry = table.entries.get(update.node_id)
        if entry is None or entry is self._state.me or not entry.is_live:
            return False
        self._pass_on_doubt(entry, update.incarnation, now)
        return True

    def accuse(
        self, entry: MemberEntry, incarnation: int, by: NodeId, kind: EvidenceKind, now: float
    ) -> None:
        """Start or confirm a suspicion of a member, and spread the accusation if it is news."""
        is_first_accusation = entry.overridden_by(incarnation, MemberState.SUSPECT)
        is_confirmation = entry.state is MemberState.SUSPECT and entry.incarnation == incarnation
        if not (is_first_accusation or is_confirmation):
            return  # The member has refuted this accusation, or it is already dead or gone.

        update = SuspectUpdate(entry.node_id, Incarnation(incarnation), by, kind)
        is_refused = kind is EvidenceKind.REFUSED
        if is_first_accusation:
            suspicion = self._begin_suspicion(entry, incarnation, by, now)
            if is_refused:
                suspicion.add_refused(by, now)
            self._state.out.emit(
                diagnostics.MemberSuspected(entry.node_id, entry.incarnation, by, is_refused)
            )
            self._pursue_accusation(entry, update, now)
        else:
            suspicion = self._state.suspicions[entry.node_id]
            is_new_accuser = suspicion.confirm(by)
            # A refused connection can be news even if its accuser isn't.
            is_new_evidence = is_refused and suspicion.add_refused(by, now)
            if is_new_accuser or is_new_evidence:
                self._pursue_accusation(entry, update, now)

    def _pursue_accusation(self, entry: MemberEntry, update: SuspectUpdate, now: float) -> None:
        """Spread an accusation that is news, set the suspect's deadline, and follow it up."""
        state = self._state
        state.broadcast(("member", entry.node_id), update, now)
        # A confirmation shortens the timeout, which may move the deadline into the past.
        deadline = state.suspicions[entry.node_id].deadline
        state.timers.set(("suspect", entry.node_id), max(now, deadline))
        if update.accuser == state.me.node_id:
            self._send_own_accusation(entry, update, now)
        else:
            self._prober.verify(entry, update.evidence, now)

    def _send_own_accusation(self, entry: MemberEntry, update: SuspectUpdate, now: float) -> None:
        """Notify the suspect first, and after a refused connection also those who verify it."""
        state = self._state
        state.send(entry, update)
        if state.timers.due_at(("remind", "")) is None:
            state.timers.set(("remind", ""), now + state.settings.probe_interval)
        if update.evidence is EvidenceKind.REFUSED and not state.me.is_leaf:
            for node_id in self._prober.verifiers(entry):
                if node_id != state.me.node_id:
                    state.send(state.table.entries[node_id], update)

    def _begin_suspicion(
        self, entry: MemberEntry, incarnation: int, by: NodeId, now: float
    ) -> Suspicion:
        """Mark a member as suspect, with a timeout that depends on how many could confirm that."""
        state = self._state
        probers = self._count_probers(entry)
        if not entry.is_live:
            # The suspicion is for a newer incarnation than the tombstone: the member has rejoined.
            self._revive(entry)
        state.table.move(entry, incarnation, MemberState.SUSPECT, now)
        if entry.address in state.seeds and state.must_alert_seeds():
            for address in state.seeds:
                self._redial_if_seed(address, now)

        # This is the number of confirmations that shortens the timeout to its minimum.
        if state.me.is_leaf and by == state.me.node_id:
            expected = 0  # Nobody takes up a leaf's accusation.
        elif entry.is_leaf:
            expected = max(0, probers - 1)  # The accuser can't confirm itself.
        else:
            expected = expected_confirmations(probers + 1)  # Its count includes the suspect.

        base = min_timeout(state.table.size, state.settings)
        suspicion = Suspicion(
            Incarnation(incarnation),
            since=now,
            expected=expected,
            base=base,
            ceiling=base * SUSPICION_CEILING_FACTOR,
            accusers={by},
            # Refused connections need a second prober, provided that there is one.
            refused_needed=1 if probers <= 1 else 2,
            refused_wait=state.settings.refused_wait,
        )
        state.suspicions[entry.node_id] = suspicion
        return suspicion

    def _count_probers(self, suspect: MemberEntry) -> int:
        """Count the members that can probe a suspect: a leaf's uplinks, or the rest of the ring."""
        table = self._state.table
        if suspect.is_leaf:
            return len(table.uplinks(suspect.node_id))
        is_in_ring = suspect.is_live
        return len(table.ring) - 1 if is_in_ring else len(table.ring)

    def on_remind(self, _: object, now: float) -> None:
        """Resend some accusations, in case the suspects missed them during a partition."""
        if self._state.has_left:
            return
        me = self._state.me.node_id
        accused = [
            node_id for node_id, each in self._state.suspicions.items() if me in each.accusers
        ]
        for node_id in self._state.random.sample(accused, min(REMINDERS, len(accused))):
            entry = self._state.table.entries[node_id]
            self._state.send(entry, self._state.accusation(entry))
        if accused:
            self._state.timers.set(("remind", ""), now + self._state.settings.probe_interval)

    def on_suspicion(self, node_id: NodeId, now: float) -> None:
        entry = self._state.table.entries[node_id]
        suspicion = self._state.suspicions[entry.node_id]
        if not self._state.may_accuse(now):
            later = max(self._state.settle_until, now + self._state.settings.probe_interval)
            self._state.timers.set(("suspect", entry.node_id), later)
        elif suspicion.deadline > now:
            # An ack has invalidated the connection-refused evidence and extended the suspicion
            # timeout.
            self._state.timers.set(("suspect", entry.node_id), suspicion.deadline)
        else:
            kind = EvidenceKind.REFUSED if suspicion.is_confirmed else EvidenceKind.SILENCE
            self.declare_dead(entry, kind, now)

    def declare_dead(self, entry: MemberEntry, kind: EvidenceKind, now: float) -> None:
        suspicion = self._state.suspicions[entry.node_id]
        accusers = tuple(sorted(suspicion.accusers | suspicion.refused))[:ACCUSERS_MAX]
        update = DeadUpdate(entry.node_id, entry.incarnation, accusers, kind, age=0.0)
        # Notify the member first, so that it can immediately refute the claim if it is still alive.
        self._state.send(entry, update)
        self.on_dead_or_left(update, sender=None, now=now)

    def _end_suspicion(self, entry: MemberEntry) -> None:
        if self._state.suspicions.pop(entry.node_id, None) is not None:
            self._state.timers.cancel(("suspect", entry.node_id))

    def on_dead_or_left(
        self, update: DeadUpdate | LeftUpdate, sender: GossipSender | None, now: float
    ) -> None:
        """Apply a death or departure. `sender` is None if this node has decided on it."""
        if update.node_id == self._state.me.node_id:
            if isinstance(update, LeftUpdate):
                accuser = update.by
            else:
                accuser = next(iter(update.accusers), None)
            self._refute(update.incarnation, accuser, sender, now)
            return
        if sender is not None and isinstance(update, DeadUpdate) and self._is_doubtful(update, now):
            self.downgrade_death(update, update.accusers, now)
            return
        is_news = self._add_tombstone(update, now)
        if is_news:
            self._state.broadcast(("member", update.node_id), update, now)

    def downgrade_death(self, update: DeadUpdate, accusers: Iterable[NodeId], now: float) -> None:
        """Downgrade a death reported by other nodes to a suspicion."""
        entry = self._state.table.entries[update.node_id]
        for accuser in accusers:
            if accuser != entry.node_id:
                self.accuse(entry, update.incarnation, accuser, EvidenceKind.SILENCE, now)

    def _is_doubtful(self, update: DeadUpdate, now: float) -> bool:
        """Return whether a death report may come from the other side of a network partition.

        An unresponsive member is suspected for several seconds before it is declared dead, which is
        long enough for the suspicion to reach every node that can communicate with the accusers. A
        death report is therefore doubtful if this node learned of the suspicion only recently, or
        not at all.
        """
        entry = self._state.table.entries.get(update.node_id)
        if entry is None or not entry.is_live or update.evidence is EvidenceKind.REFUSED:
            return False
        if not update.accusers:
            return False  # The member's announcement was forged; see `on_alive`.
        if not self._state.may_accuse(now):
            return False  # After a stall, all missed updates arrive in one burst.
        suspicion = self._state.suspicions.get(update.node_id)
        return suspicion is None or now - suspicion.since < suspicion.base / 2

    def _add_tombstone(self, update: DeadUpdate | LeftUpdate, now: float) -> bool:
        """Mark a member as dead or left, and return whether to pass the news on.

        A node that has removed a tombstone can't tell it from news. One that is about to be removed
        must therefore not be gossiped, or the nodes would keep reintroducing it to each other.
        """
        new_state = MemberState.DEAD if isinstance(update, DeadUpdate) else MemberState.LEFT
        entry = self._entry_for_tombstone(update, now)
        if entry is None or not entry.overridden_by(update.incarnation, new_state):
            return False

        old_state = entry.state
        was_live = entry.is_live
        self._end_suspicion(entry)
        self._prober.forget_process(entry.node_id)
        self._record_fetcher.stop(entry.node_id)
        self._store_tombstone(entry, update, new_state, now)
        if was_live:
            self._prober.schedule.removed(entry.node_id)
            self._redial_if_seed(entry.address, now)
        self._report_tombstone(entry, old_state)

        self._evict_excess_tombstone(now)
        was_evicted = entry.node_id not in self._state.table.entries  # It may be the oldest.
        return not was_evicted

    def _entry_for_tombstone(
        self, update: DeadUpdate | LeftUpdate, now: float
    ) -> MemberEntry | None:
        """Return the entry of the update's member, which may be new, or None to drop the update."""
        ttl = self._state.settings.reconnect_timeout
        if update.age >= ttl:
            return None  # The tombstone has expired.
        entry = self._state.table.entries.get(update.node_id)
        if entry is not None:
            return entry
        if update.age < ttl / 2.0:
            return self._add_unknown(update.node_id, now)
        return None  # A tombstone this old may be one that we have already removed.

    def _report_tombstone(self, entry: MemberEntry, old_state: MemberState) -> None:
        """Report a death or departure, unless the member was already gone in that sense."""
        # A member that we never knew starts out as `LEFT`, so it isn't reported either.
        was_live = old_state in (MemberState.ALIVE, MemberState.SUSPECT)
        if entry.state is MemberState.DEAD and was_live:
            self._state.out.emit(
                diagnostics.MemberDied(entry.node_id, entry.boot, entry.is_refused)
            )
        elif entry.state is MemberState.LEFT and old_state is not MemberState.LEFT:
            self._state.out.emit(diagnostics.MemberLeft(entry.node_id))

    def _store_tombstone(
        self,
        entry: MemberEntry,
        update: DeadUpdate | LeftUpdate,
        new_state: MemberState,
        now: float,
    ) -> None:
        """Turn an entry into a tombstone, and set the timers that expire and remove it."""
        table = self._state.table
        is_address_known = bool(entry.address.host)
        if not is_address_known:
            # We never saw this member's announcement, so the update is all that we know of it.
            table.identify(entry, update.name, Address(update.host, update.port))
            entry.labels = {CLIENT: ""} if update.is_client else {}
        table.move(entry, update.incarnation, new_state, now)
        entry.is_refused = (
            isinstance(update, DeadUpdate) and update.evidence is EvidenceKind.REFUSED
        )
        self._start_tombstone_ttl(entry, update.age, now)
        table.changed(entry)
        self._state.save_soon(now)

    def _start_tombstone_ttl(self, entry: MemberEntry, age: float, now: float) -> None:
        """Let a tombstone leave the digest halfway through its TTL, and the table at the end."""
        ttl = self._state.settings.reconnect_timeout
        entry.since = now - age  # Backdate it, so that all nodes remove it at about the same time.
        entry.expiring = age >= ttl / 2.0
        if entry.expiring:
            self._state.timers.cancel(("expiring", entry.node_id))  # It is past halfway already.
        else:
            self._state.timers.set(("expiring", entry.node_id), entry.since + ttl / 2.0)
        self._state.timers.set(("forget", entry.node_id), entry.since + ttl)

    def _redial_if_seed(self, address: Address, now: float) -> None:
        """Start dialing a seed address that has just been vacated, in case a successor appears."""
        seed = self._state.seeds.get(address)
        if seed is not None:
            seed.reset(now)
            seed.needs_exchange = bool(self._state.cluster) and CLIENT not in self._state.me.labels
            self._state.timers.set(("seed", address), now + reconnect.FIRST_DELAY)

    def _revive(self, entry: MemberEntry) -> None:
        """Put a member into the probe rotation, and cancel the removal of its tombstone."""
        self._prober.schedule.added(entry.node_id)
        self._state.timers.cancel(("expiring", entry.node_id))
        self._state.timers.cancel(("forget", entry.node_id))

    def _evict_excess_tombstone(self, now: float) -> None:
        """Evict the oldest tombstone if there are too many."""
        state = self._state
        tombstone_count = len(state.table.entries) - state.table.size
        if tombstone_count > max(TOMBSTONES_MIN, 4 * state.table.size):
            self._evict_oldest_tombstone(now)

    def _evict_oldest_tombstone(self, now: float) -> None:
        state = self._state
        tombstones = [entry for entry in state.other_entries() if not entry.is_live]
        if not tombstones:
            return  # Only this node itself has left.
        # Recycled web workers must not displace a dead member, which we keep trying to reach.
        clients = [entry for entry in tombstones if CLIENT in entry.labels]
        if 2 * len(clients) > len(tombstones):
            tombstones = clients
        oldest = min(tombstones, key=lambda entry: (entry.since, entry.node_id))
        state.timers.cancel(("expiring", oldest.node_id))
        state.timers.cancel(("forget", oldest.node_id))
        self.on_forget(oldest.node_id, now)

    def on_expiring(self, node_id: NodeId, now: float) -> None:
        # Exclude the tombstone from the digest long before deleting it, so that digests still match
        # even though nodes delete it at slightly different times.
        entry = self._state.table.entries[node_id]
        entry.expiring = True
        self._state.table.changed(entry)

    def on_forget(self, node_id: NodeId, now: float) -> None:
        entry = self._state.table.entries[node_id]
        self._state.table.remove(entry)
        self._prober.forget_round_trips(entry.boot)
        self._state.udp_blocked.discard(node_id)
        self._state.queue.discard(("member", entry.node_id))
        self._state.out.emit(diagnostics.MemberReaped(entry.node_id))

    def on_user_state(self, update: UserState, now: float) -> None:
        entry = self._state.table.boots.get(update.boot)
        if entry is None or update.version <= entry.state_version(update.kind):
            return
        if entry is self._state.me:
            # Only this node may set its own user state, so the update must be forged. Supersede the
            # update by publishing our real state under a higher version.
            stored = entry.states.get(update.kind)
            body = b"" if stored is None else stored.body
            update = replace(update, version=update.version + 1, body=body, is_direct=False)
        entry.states[update.kind] = StoredUserState(update.version, update.body)
        self._state.table.changed(entry)
        self._state.broadcast(("state", entry.node_id, str(update.kind)), update, now)

    def on_dead_notice(self, notice: DeadNotice, sender: GossipSender, now: float) -> None:
        if sender.boot not in self._state.foreign:
            me = self._state.me
            incarnation = _clamp_number(
                notice.incarnation, me.incarnation, INCARNATION_MAX, me, now
            )
            self._refute(incarnation, by=None, sender=sender, now=now)

    def _refute(
        self, incarnation: int, by: NodeId | None, sender: GossipSender | None, now: float
    ) -> None:
        """Refute an accusation with a higher incarnation, and respond directly to the sender."""
        if self._state.has_left:
            return
        if incarnation >= self._state.me.incarnation:
            self._state.raise_incarnation(incarnation + 1, now)
            # Rate-limit the local health penalty, because a faulty member could report us as
            # suspect repeatedly.
            if now - self._accused_at >= self._state.settings.probe_interval:
                self._accused_at = now
                self._state.awareness.change(1)
                self._state.out.emit(diagnostics.SelfAccused(by, self._state.me.incarnation))
        if sender is not None:
            self._state.out.send(sender.route, self._state.own_announcement())


def _is_from_advertised_address(update: AliveUpdate, sender: GossipSender | None) -> bool:
    """Return whether the member itself has sent its announcement, from the address in it."""
    return sender is not None and sender.boot == update.boot and sender.route == update.address


def _clamp_number(
    number: int,
    current: int,
    maximum: int,
    entry: MemberEntry | None,
    now: float,
    *,
    is_first_hand: bool = False,
) -> int:
    """Return the incarnation or version number to use when applying an update.

    After one implausibly large jump, subsequent jumps are treated as stale for `LEAP_INTERVAL`
    seconds. Otherwise, a flood of such updates could exhaust a member's incarnation space or
    significantly delay convergence of the member tables.

    Args:
        current: The current incarnation or version.
        maximum: The highest value that a correct node uses, which is also the largest allowed step.
        entry: The member, if it is known.
        is_first_hand: Whether the member itself sent the update, which skips the rate limit.
    """
    if number <= max(maximum, current + INCREASE_MAX):
        return number
    if entry is not None and not is_first_hand:
        if now - entry.leapt_at < LEAP_INTERVAL:
            return max(0, current - 1)  # This makes the update stale.
        entry.leapt_at = now
    return min(number, max(maximum, current + maximum))
