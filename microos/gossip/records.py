"""Transfer of records that are too large for a packet, by hash, over a link.

An Alive contains the hash and size of the member's record. A node that lacks the record
requests it from the sender of the Alive, and from the record's owner only if the sender
does not have it. So the owner does not have to serve every node. The node requests one part
at a time, so at most one part is in flight. The previous record stays in use until the new
one is complete and its hash is correct.
"""

from __future__ import annotations

from math import inf

import msgspec

from microos._base import limits
from microos._base.hashing import secure_u64, u64
from microos._base.types import NodeId
from microos.gossip import diagnostics
from microos.gossip.members import MemberEntry
from microos.gossip.messages import (
    PAGE_BYTES,
    GossipSender,
    RecordPart,
    RecordPull,
)
from microos.gossip.state import AnnouncementSigner, GossipState

PULL_SPREAD = 0.05
"""Maximum random delay before a pull begins [s]."""


def record_hash(body: bytes, prover: AnnouncementSigner | None = None) -> int:
    """Return the hash of a record; 0 for the empty record, which is never pulled.

    Args:
        prover: Its proofs cover only the hash. So it must be hard to find another record with the
            same hash.
    """
    return (u64(body) if prover is None else secure_u64(body)) or 1 if body else 0


class PendingPull(msgspec.Struct):
    """One record that is being transferred to this node."""

    hash: int
    size: int
    source: NodeId
    """The node that gets the next request."""
    body: bytearray = msgspec.field(default_factory=bytearray)
    has_begun: bool = False
    """False while there is no memory for the record."""

    def add(self, offset: int, part: bytes) -> bool:
        """Append a part; return whether it was the requested one."""
        if not part or offset != len(self.body) or offset + len(part) > self.size:
            return False
        self.body += part
        return True

    @property
    def is_complete(self) -> bool:
        return len(self.body) == self.size


class RecordFetcher:
    """All pulls under way, at most one per member."""

    def __init__(self, state: GossipState) -> None:
        self._state = state
        self._pulls: dict[NodeId, PendingPull] = {}
        self._reserved = 0
        """Total size of the records whose transfer has begun."""
        self._next_drop = -inf
        """When records of absent members may be dropped again [s]."""

    @property
    def is_busy(self) -> bool:
        """Whether a record is being transferred."""
        return bool(self._pulls)

    def start(self, entry: MemberEntry, sender: GossipSender | None, now: float) -> None:
        under_way = self._pulls.get(entry.node_id)
        if under_way is not None and under_way.hash == entry.announced_hash:
            return
        forwarder = self._state.table.boots.get(sender.boot) if sender is not None else None
        source = forwarder.node_id if forwarder is not None and forwarder.present else entry.node_id
        self.end(entry.node_id)
        self._pulls[entry.node_id] = PendingPull(entry.announced_hash, entry.announced_size, source)
        self._state.timers.set(
            ("pull", entry.node_id), now + PULL_SPREAD * self._state.random.random()
        )

    def on_pull(self, owner: NodeId, now: float) -> None:
        pull = self._pulls[owner]
        if not pull.has_begun:
            if not self._has_room(pull.size, now):
                self._state.timers.set(("pull", owner), now + self._state.settings.exchange_timeout)
                return
            pull.has_begun = True
            self._reserved += pull.size
        self._state.out.stream(pull.source, RecordPull(owner, pull.hash, len(pull.body)))
        # If no answer comes, the next request goes to the owner, and so do all further ones.
        pull.source = owner
        self._state.timers.set(("pull", owner), now + self._state.settings.exchange_timeout)

    def _has_room(self, size: int, now: float) -> bool:
        """Return whether another record fits into the memory for all of them.

        If it does not, drop the records of absent members. If one returns, it is pulled again.

        Cost:
            O(1), and at times O(members): thousands of invented members may wait for room.
        """
        table = self._state.table
        room = limits.RECORDS_TOTAL - size - self._reserved
        if table.record_bytes > room and now >= self._next_drop:
            self._next_drop = now + self._state.settings.exchange_timeout
            for entry in table.entries.values():
                if entry.body and not entry.present:
                    table.set_record(entry, b"", 0)
        return table.record_bytes <= room

    def end(self, node_id: NodeId) -> None:
        pull = self._pulls.pop(node_id, None)
        if pull is not None:
            self._state.timers.cancel(("pull", node_id))
            if pull.has_begun:
                self._reserved -= pull.size

    def on_record_pull(
        self, request: RecordPull, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        entry = self._state.table.entries.get(request.node_id)
        if entry is None or entry.body_hash != request.hash or not entry.body:
            answer = RecordPart(request.node_id, request.hash, request.offset, 0, b"")
        else:
            part = entry.body[request.offset : request.offset + PAGE_BYTES]
            answer = RecordPart(
                request.node_id, request.hash, request.offset, len(entry.body), part
            )
        self._state.out.stream(node_id, answer)

    def on_record_part(
        self, part: RecordPart, sender: GossipSender, node_id: NodeId, now: float
    ) -> None:
        pull = self._pulls.get(part.node_id)
        if pull is None or not pull.has_begun or pull.hash != part.hash:
            return
        if part.size == 0:
            # The owner lacks a record only if it has replaced it. Its new Alive is on the way.
            soon = PULL_SPREAD if node_id != part.node_id else self._state.settings.probe_interval
            self._state.timers.set(("pull", part.node_id), now + soon)
            return
        if not pull.add(part.offset, part.body):
            return
        if not pull.is_complete:
            pull.source = node_id
            self.on_pull(part.node_id, now)
            return
        body = bytes(pull.body)
        if record_hash(body, self._state.prover) != pull.hash:
            self._state.out.note(diagnostics.GossipDropped("record"))
            pull.body.clear()
            self._state.timers.set(
                ("pull", part.node_id), now + self._state.settings.probe_interval
            )
            return
        entry = self._state.table.entries[part.node_id]
        self.end(part.node_id)
        self._state.table.set_record(entry, body, part.hash)
        self._state.out.note(diagnostics.MemberUpdated(part.node_id))

    def check(self) -> None:
        """Assert every invariant."""
        assert self._reserved == sum(p.size for p in self._pulls.values() if p.has_begun)
        for node_id, pull in self._pulls.items():
            assert pull.hash == self._state.table.entries[node_id].announced_hash
            assert len(pull.body) <= pull.size
            assert self._state.timers.due_at(("pull", node_id)) is not None
