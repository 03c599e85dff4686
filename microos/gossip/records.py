"""Fetches member records that are too large to fit in a UDP packet.

An `AliveUpdate` carries the hash and size of the member's record. A node that lacks the record
requests it over TCP from the peer that forwarded the update, and contacts the record's owner only
if that request fails. This spares the owner from serving the whole cluster. Only one chunk is in
flight at a time. The previous record remains in use until the new one is complete and its hash has
been verified.
"""

from math import inf
from typing import NamedTuple

import msgspec

from microos._base import limits
from microos._base.encoding.hashing import u64
from microos._base.types import NodeId
from microos.gossip import diagnostics
from microos.gossip.members import MemberEntry
from microos.gossip.messages import (
    PAGE_BYTES,
    GossipSender,
    RecordPart,
    RecordPull,
)
from microos.gossip.state import GossipState, put_bounded

PULL_SPREAD = 0.05
"""Maximum random delay before a record is fetched, in seconds."""


def record_hash(body: bytes) -> int:
    """Return a record's hash, or 0 for an empty record, which is never fetched."""
    if not body:
        return 0
    return u64(body) or 1  # Don't let a record pass for an empty one.


class _PartRequest(NamedTuple):
    source: NodeId
    sent_at: float


class _PartDelivery(NamedTuple):
    requested_at: float
    arrived_at: float


class PendingPull(msgspec.Struct):
    """A record that is being fetched."""

    hash: int
    size: int
    source: NodeId
    """The node to send the next request to."""
    body: bytearray = msgspec.field(default_factory=bytearray)
    has_started: bool = False
    """False while the transfer is waiting for room in the memory budget."""
    request: _PartRequest | None = None
    """The outstanding request, if any."""

    def add(self, offset: int, part: bytes) -> bool:
        """Append `part` if it is the next expected chunk, and return whether it was accepted."""
        if not part or offset != len(self.body) or offset + len(part) > self.size:
            return False
        self.body += part
        return True

    @property
    def is_complete(self) -> bool:
        return len(self.body) == self.size


class RecordFetcher:
    """Fetches member records, one transfer per member at a time, and serves them to peers."""

    def __init__(self, state: GossipState) -> None:
        self._state = state
        self._pulls: dict[NodeId, PendingPull] = {}
        self._reserved = 0
        """Total size of the records whose transfer has started."""
        self._next_drop = -inf
        """The earliest time at which records of departed members may be evicted again."""
        self._delivered: dict[NodeId, _PartDelivery] = {}
        """The latest part that each source has delivered."""

    @property
    def owners(self) -> frozenset[NodeId]:
        """The members whose record is being transferred."""
        return frozenset(self._pulls)

    def start(self, entry: MemberEntry, sender: GossipSender | None, now: float) -> None:
        """Schedule a fetch of the member's announced record, preferably from `sender`."""
        pending = self._pulls.get(entry.node_id)
        if pending is not None and pending.hash == entry.announced_hash:
            return
        source = entry.node_id
        if sender is not None:
            announcer = self._state.table.boots.get(sender.boot)
            if announcer is not None and announcer.is_live:
                source = announcer.node_id
        self.stop(entry.node_id)
        self._pulls[entry.node_id] = PendingPull(entry.announced_hash, entry.announced_size, source)
        self._state.timers.set(
            ("pull", entry.node_id), now + PULL_SPREAD * self._state.random.random()
        )

    def on_pull(self, owner: NodeId, now: float) -> None:
        """Request the next part of a member's record, and set a timer to try again."""
        pull = self._pulls[owner]
        if not pull.has_started:
            if not self._has_room(pull.size, now):
                self._state.timers.set(("pull", owner), now + self._state.settings.exchange_timeout)
                return
            pull.has_started = True
            self._reserved += pull.size
        if not self._is_queued(pull, now):
            self._state.out.stream(pull.source, RecordPull(owner, pull.hash, len(pull.body)))
            pull.request = _PartRequest(pull.source, now)
            # If this request times out, fall back to fetching the record from its owner.
            pull.source = self._fallback(owner)
        self._state.timers.set(("pull", owner), now + self._state.settings.exchange_timeout)

    def _is_queued(self, pull: PendingPull, now: float) -> bool:
        """Return whether a slow link is still delivering the parts that were requested earlier."""
        if pull.request is None:
            return False
        delivery = self._delivered.get(pull.request.source)
        if delivery is None:
            return False
        is_ahead_of_ours = delivery.requested_at <= pull.request.sent_at
        is_recent = now < delivery.arrived_at + self._state.settings.exchange_timeout
        return is_ahead_of_ours and is_recent

    def _fallback(self, owner: NodeId) -> NodeId:
        """Return the owner, or an uplink if either node is a leaf and they have no link."""
        state = self._state
        leaf = state.me if state.me.is_leaf else state.table.entries[owner]
        if owner in state.linked or not leaf.is_leaf:
            return owner
        uplinks = [
            uplink for uplink in state.table.uplinks(leaf.node_id) if uplink != state.me.node_id
        ]
        return state.random.choice(uplinks) if uplinks else owner

    def _has_room(self, size: int, now: float) -> bool:
        """Return whether a record of `size` bytes fits in the memory budget.

        If the budget is exhausted, the records of departed members are evicted first. Evicted
        records are fetched again if those members rejoin.

        Cost:
            O(1), plus an O(members) eviction. Evictions are rate-limited because thousands of
            forged members may be waiting for space.
        """
        table = self._state.table
        room = limits.RECORDS_TOTAL - size - self._reserved
        if table.record_bytes > room and now >= self._next_drop:
            self._next_drop = now + self._state.settings.exchange_timeout
            for entry in table.entries.values():
                if entry.body and not entry.is_live:
                    table.set_record(entry, b"", 0)
        return table.record_bytes <= room

    def stop(self, node_id: NodeId) -> None:
        pull = self._pulls.pop(node_id, None)
        if pull is not None:
            self._state.timers.cancel(("pull", node_id))
            if pull.has_started:
                self._reserved -= pull.size
        if not self._pulls:
            self._delivered.clear()

    def on_record_pull(
        self, request: RecordPull, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        entry = self._state.table.entries.get(request.node_id)
        if entry is None or entry.body_hash != request.hash or not entry.body:
            response = RecordPart(request.node_id, request.hash, request.offset, 0, b"")
        else:
            part = entry.body[request.offset : request.offset + PAGE_BYTES]
            response = RecordPart(
                request.node_id, request.hash, request.offset, len(entry.body), part
            )
        self._state.out.stream(node_id, response)

    def on_record_part(
        self, part: RecordPart, sender: GossipSender, sender_id: NodeId, now: float
    ) -> None:
        """Add a part to its transfer, and request the next one."""
        owner = part.node_id
        pull = self._pulls.get(owner)
        if pull is None or not pull.has_started or pull.hash != part.hash:
            return  # The part belongs to a transfer that has ended or been replaced.

        sender_lacks_record = part.size == 0
        if sender_lacks_record:
            pull.request = None
            self._ask_again_later(owner, sender_id, now)
            return

        is_accepted = pull.add(part.offset, part.body)
        if not is_accepted:
            return  # It isn't the next part. The timer is still set, and will ask again.

        if pull.request is not None:
            # Other transfers may be queued behind this one on a slow link. Note the delivery, so
            # that `_is_queued` keeps them from repeating requests that haven't been lost.
            put_bounded(self._delivered, sender_id, _PartDelivery(pull.request.sent_at, now))
            pull.request = None

        if pull.is_complete:
            self._complete(owner, pull, now)
        else:
            pull.source = sender_id  # The sender evidently has the record, so ask it again.
            self.on_pull(owner, now)

    def _ask_again_later(self, owner: NodeId, asked_id: NodeId, now: float) -> None:
        """Schedule another request, because the node that we asked doesn't have the record."""
        # If even the owner can't supply the record, the record has been superseded and a newer
        # update will follow, so there is no hurry.
        delay = self._state.settings.probe_interval if asked_id == owner else PULL_SPREAD
        self._state.timers.set(("pull", owner), now + delay)

    def _complete(self, owner: NodeId, pull: PendingPull, now: float) -> None:
        """Store a fully transferred record, or start over later if its hash is wrong."""
        state = self._state
        body = bytes(pull.body)
        if record_hash(body) != pull.hash:
            state.out.emit(diagnostics.GossipDropped("record"))
            pull.body.clear()
            state.timers.set(("pull", owner), now + state.settings.probe_interval)
            return
        self.stop(owner)
        state.table.set_record(state.table.entries[owner], body, pull.hash)
        state.out.emit(diagnostics.MemberUpdated(owner))

    def check(self) -> None:
        """Assert every invariant."""
        assert self._reserved == sum(pull.size for pull in self._pulls.values() if pull.has_started)
        for node_id, pull in self._pulls.items():
            assert pull.hash == self._state.table.entries[node_id].announced_hash
            assert len(pull.body) <= pull.size
            assert self._state.timers.due_at(("pull", node_id)) is not None
