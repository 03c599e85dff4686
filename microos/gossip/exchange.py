"""Member table synchronization: a full push/pull on join, or only the buckets that differ.

Records of live members are applied like any other update. A record that marks a member as dead
isn't applied directly but triggers a probe, because the sender may itself have been partitioned
from that member. If the peer's table lists several members as dead that we consider alive, a
partition is probably healing, so those members are notified first and given a chance to refute the
report:

    partition heals ──▶ DeadNotice to each accused member ──▶ each increments its incarnation
                    └── 1 s ──▶ merge again, probing the members that haven't refuted

Source: memberlist's push/pull; ringpop-go, heal_partition.go.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from microos._base.encoding.codec import encode
from microos._base.timing.backoff import jittered
from microos._base.types import Address, NodeId
from microos.gossip import diagnostics, reconnect
from microos.gossip.digest import bucket_of
from microos.gossip.members import CLIENT, MemberEntry, MemberState
from microos.gossip.messages import (
    PAGE_BYTES,
    AliveUpdate,
    BucketDigests,
    BucketRecords,
    DeadNotice,
    DeadUpdate,
    EvidenceKind,
    GossipSender,
    JoinRejection,
    LeftUpdate,
    PushPull,
    Record,
    UserState,
)
from microos.gossip.probe import ProbePurpose
from microos.gossip.prober import UNHEALTHY_SCORE, Prober
from microos.gossip.reconnect import JITTER, JoinOutcome
from microos.gossip.state import GossipState, put_bounded
from microos.gossip.updates import UpdateHandler

MERGE_DELAY = 1.0
"""Seconds that members get to refute their death before tables are merged after a partition."""


class _SentNotice(NamedTuple):
    """A `DeadNotice` that we have sent to a member."""

    incarnation: int
    sent_at: float

    def has_expired(self, now: float) -> bool:
        """Return whether the member has had its time to refute the notice."""
        # The next merge is scheduled exactly `MERGE_DELAY` later, so allow for rounding.
        return now - self.sent_at >= MERGE_DELAY * 0.999


class StateExchange:
    """Exchanges member tables with peers and merges them into the local table."""

    def __init__(self, state: GossipState, prober: Prober, updates: UpdateHandler) -> None:
        self._state = state
        self._prober = prober
        self._updates = updates
        self._notified: dict[NodeId, _SentNotice] = {}
        """The last `DeadNotice` sent to each accused member."""
        self.has_received_table = False

    def push_pull(self, node_id: NodeId, *, needs_reply: bool) -> None:
        """Send our whole member table to a peer."""
        state = self._state
        is_joining = state.table.size == 1
        pages = list(self._pages(state.other_entries(), own_first=True))
        for number, page in enumerate(pages):
            # Only the first page asks for a reply, or the peer would send its table once per page.
            asks_for_reply = needs_reply and number == 0
            is_last = number == len(pages) - 1
            push = PushPull(state.cluster, is_joining, asks_for_reply, page, is_last)
            state.out.stream(node_id, push)

    def on_push_pull(
        self, push: PushPull, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        """Merge a page of a peer's member table, unless the peer has no place in our cluster."""
        state = self._state
        if state.has_left:
            return
        if not state.same_cluster(sender.boot, push.cluster):
            state.out.stream(node_id, JoinRejection("other_cluster"))
            return
        state.adopt_cluster_if_unknown(push.cluster, source=node_id)

        holder = self._name_holder(push, node_id)
        if holder is not None:
            self._reject_name(node_id, holder, now)
            return

        self._merge(push.records, sender, node_id, now)
        if push.is_last and not push.join:  # A node that asks to join knows nobody yet.
            self.has_received_table = True
        if state.me.is_leaf:
            self._prober.open_monitor_links()  # The new members may include our uplinks.
        if push.needs_reply:
            self.push_pull(node_id, needs_reply=False)

    def _name_holder(self, push: PushPull, node_id: NodeId) -> MemberEntry | None:
        """If the sender asks to join under a name that is taken, return the member that has it."""
        if not push.join or not push.records:
            return None
        announcement = push.records[0]
        if not isinstance(announcement, AliveUpdate) or announcement.node_id != node_id:
            return None
        return self._state.table.with_name(announcement.name, other_than=node_id)

    def _reject_name(self, node_id: NodeId, holder: MemberEntry, now: float) -> None:
        """Turn away a joining node whose name another member holds, and check on that member."""
        rejection = JoinRejection("name", holder.address.host, holder.address.port)
        self._state.out.stream(node_id, rejection)
        # The name is often still held by a previous process of the joining node that crashed.
        if holder is not self._state.me:
            self._prober.investigate(holder, now)

    def on_join_rejection(
        self, rejection: JoinRejection, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        holder = Address(rejection.host, rejection.port) if rejection.host else None
        outcome = JoinOutcome(f"rejected:{rejection.reason}", node_id, holder)
        for address, before in list(self._state.join_outcomes.items()):
            if before.node_id == node_id:
                self._state.record_join_outcome(address, outcome)
        source = self._state.cluster_from
        if rejection.reason == "other_cluster" and source is not None:
            entry = self._state.table.entries.get(source)
            if source == node_id or entry is None or entry.state is not MemberState.ALIVE:
                # The member whose cluster ID we adopted was faulty or has exited.
                self._state.forget_cluster()

    def on_buckets(
        self, theirs: BucketDigests, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        if self._state.has_left or not self._state.same_cluster(sender.boot, theirs.cluster):
            return
        ours = self._state.table.digest.buckets
        mask = 0
        for bucket, hash in enumerate(theirs.hashes):
            if hash != ours[bucket]:
                mask |= 1 << bucket
        if mask and self._state.repairs.serve(now):
            self._send_records(node_id, mask, needs_reply=True)

    def _send_records(self, node_id: NodeId, mask: int, *, needs_reply: bool) -> None:
        """Send the records of the members in those buckets whose bit is set in `mask`."""
        state = self._state
        entries = (
            entry
            for entry in state.table.entries.values()
            if mask & (1 << bucket_of(entry.node_id))
        )
        for number, page in enumerate(self._pages(entries, own_first=False)):
            asks_for_reply = needs_reply and number == 0
            state.out.stream(node_id, BucketRecords(state.cluster, mask, asks_for_reply, page))

    def on_bucket_records(
        self, part: BucketRecords, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        if self._state.has_left or not self._state.same_cluster(sender.boot, part.cluster):
            return
        before = self._state.changes
        self._merge(part.records, sender, node_id, now)
        if self._state.changes > before:
            self._state.out.emit(diagnostics.DigestRepaired(self._state.changes - before))
        if part.needs_reply:
            self._send_records(node_id, part.mask, needs_reply=False)

    def _pages(self, entries: Iterable[MemberEntry], *, own_first: bool) -> Iterator[list[Record]]:
        """Yield the entries' records in pages, each headed by our own if `own_first` is true."""
        head: list[Record] = list(self._records_of(self._state.me)) if own_first else []
        page = list(head)
        size = 0
        for entry in entries:
            for record in self._records_of(entry):
                size += len(encode(record))
                if size > PAGE_BYTES:
                    yield page
                    page = list(head)
                    size = 0
                page.append(record)
        yield page

    def _records_of(self, entry: MemberEntry) -> Iterator[Record]:
        """Yield the updates from which a peer can reconstruct a member's entry."""
        if not entry.is_live:
            yield self._tombstone_of(entry)
            return
        # The announcement comes first, because the others are ignored for an unknown member.
        yield self._state.alive_of(entry)
        if entry.state is MemberState.SUSPECT:
            yield self._state.accusation(entry)
        for kind, stored in sorted(entry.states.items()):
            yield UserState(entry.boot, kind, stored.version, stored.body)

    def _tombstone_of(self, entry: MemberEntry) -> DeadUpdate | LeftUpdate:
        """Return the update that tells a peer that a member is dead or has left.

        The peer may never have seen the member's announcement, so the update also identifies it.
        """
        # The age lets the peer remove the tombstone at about the same time as we do.
        age = max(0.0, self._state.now - entry.since)
        if entry.state is MemberState.LEFT:
            return LeftUpdate(
                entry.node_id,
                entry.incarnation,
                age=age,
                name=entry.name,
                host=entry.address.host,
                port=entry.address.port,
                is_client=CLIENT in entry.labels,
            )

        evidence = EvidenceKind.REFUSED if entry.is_refused else EvidenceKind.SILENCE
        return DeadUpdate(
            entry.node_id,
            entry.incarnation,
            accusers=(),  # The table doesn't keep them.
            evidence=evidence,
            age=age,
            name=entry.name,
            host=entry.address.host,
            port=entry.address.port,
            is_client=CLIENT in entry.labels,
        )

    def _merge(
        self, records: Sequence[Record], sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        """Apply the records from a peer's table, verifying newly reported deaths by probing."""
        disputed: list[DeadUpdate] = []
        for received in records:
            record = self._updates.clamp_leap(received, sender, now)
            if self._updates.is_leaf_verdict(record, sender, now):
                continue
            if isinstance(record, DeadUpdate) and self._disputes(record):
                disputed.append(record)
            else:
                self._updates.on_update(record, sender, now)
        self._settle_disputes(disputed, node_id, now)

    def _disputes(self, record: DeadUpdate) -> bool:
        """Return whether the record declares a member dead that we consider live."""
        entry = self._state.table.entries.get(record.node_id)
        return (
            entry is not None
            and entry is not self._state.me
            and entry.is_live
            and entry.overridden_by(record.incarnation, MemberState.DEAD)
        )

    def _settle_disputes(self, disputed: list[DeadUpdate], node_id: NodeId, now: float) -> None:
        """Verify reported deaths. If there are several, first let the members refute them.

        Args:
            disputed: The reported deaths of members that we consider live.
            node_id: The peer that has reported them.
        """
        suggests_partition = len(disputed) > 1
        to_verify: list[DeadUpdate] = []
        has_notified = False
        for record in disputed:
            notice = self._notified.get(record.node_id)
            if notice is not None and notice.incarnation >= record.incarnation:
                # The member has been notified of this death, and hasn't refuted it so far.
                if notice.has_expired(now):
                    to_verify.append(record)
            elif suggests_partition:
                self._notify_accused(record, now)
                has_notified = True
            else:
                to_verify.append(record)

        # Compare tables with the peer again later, which brings back the unrefuted records.
        if has_notified:
            self._state.timers.set(("merge", node_id), now + MERGE_DELAY)
        for record in to_verify:
            self._verify_death(record, node_id, now)

    def _notify_accused(self, record: DeadUpdate, now: float) -> None:
        """Tell a member that it has been reported dead, so that it can refute that."""
        put_bounded(self._notified, record.node_id, _SentNotice(int(record.incarnation), now))
        notice = DeadNotice(record.incarnation, int(MemberState.DEAD))
        self._state.send(self._state.table.entries[record.node_id], notice)

    def on_merge(self, node_id: NodeId, now: float) -> None:
        entry = self._state.table.entries.get(node_id)
        if entry is not None and entry.is_live and not self._state.has_left:
            self._state.send_buckets(entry.node_id)

    def _verify_death(self, record: DeadUpdate, node_id: NodeId, now: float) -> None:
        """Suspect a member that the peer `node_id` lists as dead, and settle that with a probe."""
        if not self._disputes(record):
            return  # Another record of the same page has settled the matter.
        state = self._state
        entry = state.table.entries[record.node_id]
        accusers = record.accusers or (node_id,)
        self._updates.downgrade_death(record, accusers, now)
        # A single failed probe now means death, so we only try if our own timing can be trusted.
        is_healthy = state.awareness.effective_score(now) < UNHEALTHY_SCORE
        if is_healthy and state.may_accuse(now) and entry.state is MemberState.SUSPECT:
            self._prober.probe(entry, ProbePurpose.CONFIRM, now)

    def on_full_sync(self, _: object, now: float) -> None:
        for entry in self._state.pick(1, lambda entry: entry.state is MemberState.ALIVE):
            self.push_pull(entry.node_id, needs_reply=True)
        self.schedule_full_sync(now)

    def schedule_full_sync(self, now: float) -> None:
        stretch = reconnect.full_sync_stretch(self._state.table.size)
        wait = jittered(
            self._state.settings.full_sync_interval * stretch, JITTER, self._state.random
        )
        self._state.timers.set(("full_sync", ""), now + wait)
