"""The member table, and the rule that decides which update overrides which.

    the rule   an update is a pair (incarnation, rank), rank alive < suspect < dead < left;
               the greater pair wins, an equal or smaller one is dropped

A maximum is commutative, associative and idempotent. So the same updates lead to the same
table, in any order and with any repetition. The data that a member announces about itself
(address, labels, record) is its *content*. Content has an incarnation of its own, so an
accusation that arrives before the member's Alive does not discard the content.

The table also maintains data derived from it: the index by boot id, the digest, and the
ring of living members in the order of xxh64 of their node ids. Each member monitors its
two successors in the ring.

Source: Das, Gupta, Motivala, "SWIM" (DSN 2002), §4.2; memberlist, state.go.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from enum import IntEnum

import msgspec

from microos._base.hashing import u64
from microos._base.types import Address, BootId, Incarnation, NodeId
from microos.gossip.digest import TableDigest, member_hash

MEMBERS_MAX = 8192
"""Maximum number of members and tombstones. Further unknown members are ignored."""

SAVED_MAX = 2048
"""Members in the member file. Those known for longest come first."""

INCARNATION_MAX = 1 << 42
"""Incarnations begin at the wall time [ms]. Only faulty nodes make them higher than this, which is
a time in the year 2109."""

VERSION_MAX = 1 << 32
"""Only faulty nodes make the versions of user states higher."""

INCREASE_MAX = 1 << 20
"""Above these maxima, no correct node increases a number by more at a time. A larger increase is a
leap."""

CLIENT = "client"
"""The label of members that only use the cluster."""

OBSERVER = "observer"
"""The label of a node that never joins the Raft group (`raft.observer`). Unlike a user state, a
label arrives with the first news of its member."""


class MemberState(IntEnum):
    """The state of a member. The number is its rank among updates of one incarnation."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class LocalMember(msgspec.Struct, frozen=True):
    """The identity of this node."""

    node_id: NodeId
    boot: BootId
    name: str
    """A readable name. 1..`limits.NAME_LENGTH` bytes."""
    address: Address
    """Where other nodes reach it, by datagram and by stream."""
    labels: dict[str, str]
    """At most `limits.LABEL_LENGTH` bytes encoded."""


class GossipMember(msgspec.Struct, frozen=True):
    """An immutable snapshot of one member, as this node sees it."""

    node_id: NodeId
    boot: BootId
    """0 if this node knows only its death or leave."""
    name: str
    address: Address
    state: MemberState
    incarnation: Incarnation
    labels: dict[str, str]
    record: bytes
    """The newest record held here. While a newer one is being pulled, the previous record."""
    record_hash: int
    """xxh64 of `record`; 0 if it is empty."""
    states: tuple[tuple[int, bytes], ...]
    """User states as (kind, body), by kind."""
    since: float
    """When it entered `state`, on this node's clock [s]."""
    score: int
    """Its own health score, as last received; 0 is healthy."""
    is_refused: bool = False
    """Whether it is dead and refused connections proved it."""

    @property
    def is_client(self) -> bool:
        """Whether it only uses the cluster: it owns no keys and never votes."""
        return CLIENT in self.labels


def listed_members(members: Sequence[GossipMember]) -> list[GossipMember]:
    """Return the members without those that are gone and need no attention.

    These are clients, and members whose name a newer one uses: a process that restarts without
    its data directory is a new member with the old name.
    """
    newest: dict[str, GossipMember] = {}
    for member in members:
        before = newest.get(member.name)
        if before is None or _age_key(member) > _age_key(before):
            newest[member.name] = member
    return [
        member
        for member in members
        if member.state <= MemberState.SUSPECT
        or (not member.is_client and (not member.name or newest[member.name] is member))
    ]


def _age_key(member: GossipMember) -> tuple[bool, float, NodeId]:
    """Return a sort key. Among members that share a name, the newest has the greatest key."""
    return member.state <= MemberState.SUSPECT, member.since, member.node_id


class SavedMember(msgspec.Struct, frozen=True, array_like=True):
    """Another member, as stored in the member file."""

    node_id: NodeId
    name: str
    address: Address
    state: MemberState


class MemberFile(msgspec.Struct, frozen=True, array_like=True):
    """The contents of the member file, which outlives the process."""

    reserved: Incarnation
    """Upper bound of all incarnations that this node has ever used."""
    members: tuple[SavedMember, ...] = ()
    """The other members, dead ones included. The node tries to join them if no seed answers."""


class MemberEntry(msgspec.Struct, eq=False):
    """One member in the table."""

    node_id: NodeId
    boot: BootId
    name: str
    address: Address
    labels: dict[str, str]
    incarnation: Incarnation
    state: MemberState
    since: float
    content_incarnation: int
    """Incarnation that announced name, address, labels and record; -1: none. <= incarnation"""
    announced_hash: int = 0
    """Hash of the newest announced record; 0: it has none."""
    announced_size: int = 0
    body: bytes = b""
    body_hash: int = 0
    """Hash of `body`. It differs from `announced_hash` while the record is being pulled."""
    proof: bytes = b""
    """Of its newest announcement."""
    states: dict[int, tuple[int, bytes, bytes]] = msgspec.field(default_factory=dict)
    """User states: kind to (version, body, proof)."""
    score: int = 0
    is_refused: bool = False
    """Whether refused connections proved its last death."""
    expiring: bool = False
    """Whether it is a tombstone past half its lifetime, and so no longer in the digest."""
    notified_at: float = float("-inf")
    """When this node last sent it a DeadNotice [s]."""
    leapt_at: float = float("-inf")
    """When another node has last increased one of its numbers by a leap [s]."""
    heard_at: float = float("-inf")
    """When this node last received a message from it, or else first learned of it [s]."""
    share: int = 0
    """Its hash in the digest; 0: not in the digest."""
    view: GossipMember | None = None

    @property
    def present(self) -> bool:
        """Whether it is alive or suspect."""
        return self.state <= MemberState.SUSPECT

    def overridden_by(self, incarnation: int, state: MemberState) -> bool:
        """Return whether an update with this incarnation and state overrides the entry."""
        return (incarnation, state) > (self.incarnation, self.state)


class GossipTable:
    """All members, including this node, with an up-to-date ring and digest."""

    def __init__(self) -> None:
        self.entries: dict[NodeId, MemberEntry] = {}
        self.boots: dict[BootId, MemberEntry] = {}
        self._index: dict[str | Address, dict[NodeId, MemberEntry]] = {}
        """The members with each name, and those with each address."""
        self.record_bytes = 0
        """Total size of the records of all members."""
        self.digest = TableDigest()
        self.ring: list[tuple[int, NodeId]] = []
        """Alive and suspect members by (xxh64 of the node id, node id)."""
        self.dead = 0
        """Number of dead members, without those that left."""
        self._members: tuple[GossipMember, ...] | None = None

    @property
    def size(self) -> int:
        """Number of alive and suspect members, including this node."""
        return len(self.ring)

    def add(self, entry: MemberEntry) -> None:
        """Add an unknown member. Cost: O(log n) and one memmove."""
        assert entry.node_id not in self.entries
        self.entries[entry.node_id] = entry
        if entry.boot:
            self.boots[entry.boot] = entry
        self.identify(entry, entry.name, entry.address)
        self.dead += entry.state is MemberState.DEAD
        if entry.present:
            insort(self.ring, _ring_position(entry.node_id))
        self.changed(entry)

    def move(self, entry: MemberEntry, incarnation: int, state: MemberState, now: float) -> None:
        """Set a newer incarnation and state of `entry`."""
        assert entry.overridden_by(incarnation, state)
        was_present = entry.present
        self.dead -= entry.state is MemberState.DEAD
        if entry.state is not state:
            entry.since = now
        entry.incarnation, entry.state = Incarnation(incarnation), state
        entry.expiring = False
        self.dead += entry.state is MemberState.DEAD
        if was_present and not entry.present:
            del self.ring[bisect_left(self.ring, _ring_position(entry.node_id))]
        elif entry.present and not was_present:
            insort(self.ring, _ring_position(entry.node_id))
        self.changed(entry)

    def set_boot(self, entry: MemberEntry, boot: BootId) -> None:
        """Set the boot id of a member's new process. User states of the old process are dropped."""
        if entry.boot != boot:
            if self.boots.get(entry.boot) is entry:
                del self.boots[entry.boot]
            entry.boot = boot
            entry.states = {}
            entry.score = 0
        self.boots[boot] = entry

    def identify(self, entry: MemberEntry, name: str, address: Address) -> None:
        """Set the name and the address of a member."""
        self._unindex(entry)
        entry.name, entry.address = name, address
        for key in (name, address):
            self._index.setdefault(key, {})[entry.node_id] = entry

    def _unindex(self, entry: MemberEntry) -> None:
        for key in (entry.name, entry.address):
            found = self._index.get(key, {})
            found.pop(entry.node_id, None)
            if not found:
                self._index.pop(key, None)

    def set_record(self, entry: MemberEntry, body: bytes, hash: int) -> None:
        """Set the record of a member."""
        self.record_bytes += len(body) - len(entry.body)
        entry.body, entry.body_hash = body, hash
        self.invalidate(entry)

    def changed(self, entry: MemberEntry) -> None:
        """Update digest and snapshot after `entry` has changed."""
        self.invalidate(entry)
        share = _share(entry)
        self.digest.replace(entry.node_id, entry.share, share)
        entry.share = share

    def invalidate(self, entry: MemberEntry) -> None:
        """Drop the snapshot of `entry` after a change of data that is not in the digest."""
        entry.view = None
        self._members = None

    def remove(self, entry: MemberEntry) -> None:
        """Remove a dead or left member."""
        assert not entry.present
        self.digest.replace(entry.node_id, entry.share, 0)
        self.dead -= entry.state is MemberState.DEAD
        if self.boots.get(entry.boot) is entry:
            del self.boots[entry.boot]
        self._unindex(entry)
        self.record_bytes -= len(entry.body)
        del self.entries[entry.node_id]
        self._members = None

    def members(self) -> tuple[GossipMember, ...]:
        """Return all members by node id. Cost: O(1) until something changes, then O(n)."""
        if self._members is None:
            self._members = tuple(_view(self.entries[node_id]) for node_id in sorted(self.entries))
        return self._members

    def present(self) -> Iterator[MemberEntry]:
        """Yield alive and suspect members, including this node, in ring order."""
        for _, node_id in self.ring:
            yield self.entries[node_id]

    def at_address(self, address: Address) -> list[MemberEntry]:
        """Return the alive and suspect members that listen at `address`."""
        return [entry for entry in self._index.get(address, {}).values() if entry.present]

    def with_name(self, name: str, other_than: NodeId) -> MemberEntry | None:
        """Return an alive or suspect member with `name`, except `other_than`."""
        for entry in self._index.get(name, {}).values():
            if entry.present and entry.node_id != other_than:
                return entry
        return None

    def successors(self, node_id: NodeId, count: int) -> list[NodeId]:
        """Return the next `count` members after `node` in the ring, or fewer if it is small."""
        start = bisect_left(self.ring, _ring_position(node_id))
        count = min(count, len(self.ring) - 1)
        return [self.ring[(start + k) % len(self.ring)][1] for k in range(1, count + 1)]

    def predecessors(self, node_id: NodeId, count: int) -> list[NodeId]:
        """Return the `count` members before `node` in the ring, nearest first."""
        start = bisect_left(self.ring, _ring_position(node_id))
        count = min(count, len(self.ring) - 1)
        return [self.ring[(start - k) % len(self.ring)][1] for k in range(1, count + 1)]

    def check(self) -> None:
        """Assert that ring, digest, counts and index match the entries. Cost: O(n log n)."""
        fresh = TableDigest()
        for entry in self.entries.values():
            assert entry.content_incarnation <= entry.incarnation
            assert entry.share == _share(entry)
            assert not entry.expiring or not entry.present
            fresh.replace(entry.node_id, 0, entry.share)
        assert fresh.buckets == self.digest.buckets
        assert fresh.total == self.digest.total
        assert fresh.count == self.digest.count
        assert self.ring == sorted(
            _ring_position(e.node_id) for e in self.entries.values() if e.present
        )
        assert self.dead == sum(e.state is MemberState.DEAD for e in self.entries.values())
        for boot, entry in self.boots.items():
            assert entry.boot == boot
            assert self.entries[entry.node_id] is entry
        assert sum(map(len, self._index.values())) == 2 * len(self.entries)
        for entry in self.entries.values():
            assert self._index[entry.name][entry.node_id] is entry
            assert self._index[entry.address][entry.node_id] is entry
        assert self.record_bytes == sum(len(entry.body) for entry in self.entries.values())


def _ring_position(node_id: NodeId) -> tuple[int, NodeId]:
    return u64(node_id.encode()), node_id


def _share(entry: MemberEntry) -> int:
    # Suspicions are not in the digest, because their timers are local. For dead and left
    # members, only incarnation and state count. Differences of their content need no repair.
    if entry.expiring:
        return 0
    if not entry.present:
        return member_hash((entry.node_id, entry.incarnation, int(entry.state)))
    return member_hash(
        (
            entry.node_id,
            entry.boot,
            entry.incarnation,
            entry.address,
            entry.announced_hash,
            tuple((kind, entry.states[kind][0]) for kind in sorted(entry.states)),
        )
    )


def _view(entry: MemberEntry) -> GossipMember:
    if entry.view is None:
        entry.view = GossipMember(
            node_id=entry.node_id,
            boot=entry.boot,
            name=entry.name,
            address=entry.address,
            state=entry.state,
            incarnation=entry.incarnation,
            labels=entry.labels,
            record=entry.body,
            record_hash=entry.body_hash,
            states=tuple((kind, entry.states[kind][1]) for kind in sorted(entry.states)),
            since=entry.since,
            score=entry.score,
            is_refused=entry.is_refused and entry.state is MemberState.DEAD,
        )
    return entry.view
