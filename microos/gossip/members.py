"""The member table, and the precedence rule for updates.

    rule   an update is a pair (incarnation, rank), ranked alive < suspect < dead < left;
           the greater pair wins, and an equal or smaller one is dropped

Taking the maximum is commutative, associative and idempotent, so tables converge even if updates
are reordered or duplicated. The data that a member announces about itself (address, labels and
record) is called its *content*. The content's incarnation is tracked separately, so that new
content isn't discarded when an accusation arrives before the member's `AliveUpdate`.

The table also maintains derived data: an index by boot ID, the digest, and a ring of the live
members ordered by the xxh64 hash of their node IDs. Each member monitors its two successors in the
ring.

A client that serves nothing is a *leaf*. It may be behind NAT, so its address means nothing and it
stays out of the ring. Instead, it keeps links to its *uplinks*, which every node derives from the
table. They monitor the leaf and exchange updates with it.

Source: Das, Gupta, Motivala, "SWIM" (DSN 2002), §4.2; memberlist, state.go.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

import msgspec

from microos._base.encoding.hashing import u64
from microos._base.ordered_set import OrderedSet
from microos._base.types import Address, BootId, Incarnation, NodeId
from microos.gossip.digest import TableDigest, member_hash

MEMBERS_MAX = 8192
"""Maximum size of the member table, including tombstones. Further members are ignored."""

SAVED_MAX = 2048
"""Maximum number of members in the member file. Members discovered first take priority."""

INCARNATION_MAX = 1 << 42
"""The highest plausible incarnation.

Incarnations are initialized to the Unix time in milliseconds, so a correct node won't exceed this
value until the year 2109.
"""

VERSION_MAX = 1 << 32
"""The highest plausible user state version. Only a faulty node exceeds it."""

INCREASE_MAX = 1 << 20
"""The largest plausible increase for an incarnation or version number.

This applies only to values above `INCARNATION_MAX` or `VERSION_MAX`. Larger increases, called
leaps, are rate-limited.
"""

CLIENT = "client"
"""The label that marks a client node."""

LEAF = "leaf"
"""The value of the `CLIENT` label until the client first announces a service that can be called."""

UPLINKS = 3
"""The number of nodes to which a leaf keeps a link."""

OBSERVER = "observer"
"""The label that marks a node that never joins the Raft group (`raft.observer`).

Using a label rather than user state ensures that peers learn this from the member's first
announcement.
"""


class MemberState(IntEnum):
    """A member's state. The value is its precedence among updates with the same incarnation.

    Example:
        >>> from microos.discovery import MemberState
        >>> [member.state is MemberState.ALIVE for member in node.members()]
        [True]
    """

    ALIVE = 0
    """The member responds to probes."""
    SUSPECT = 1
    """The member missed a probe, and will be declared dead unless it refutes the suspicion."""
    DEAD = 2
    """The member didn't refute a suspicion in time."""
    LEFT = 3
    """The member announced its departure."""


class LocalMember(msgspec.Struct, frozen=True):
    """The identity of this node."""

    node_id: NodeId
    boot: BootId
    name: str
    """A human-readable name of 1 to `limits.NAME_LENGTH` bytes."""
    address: Address
    """The address that the node advertises for both UDP and TCP."""
    labels: dict[str, str]
    """The node's labels, which must encode to at most `limits.LABEL_LENGTH` bytes."""


class GossipMember(msgspec.Struct, frozen=True):
    """An immutable snapshot of one member, as this node sees it.

    Example:
        >>> (member,) = node.members()
        >>> member.name == node.name, member.state.name
        (True, 'ALIVE')
    """

    node_id: NodeId
    """The node's unique ID, which survives a restart if the node has a data directory."""
    boot: BootId
    """The boot ID, or 0 if this node learned of the member only after it had died or left."""
    name: str
    """The node's human-readable name."""
    address: Address
    """The address that the node advertises for both UDP and TCP."""
    state: MemberState
    """Whether the member is alive, suspect, dead or has left."""
    incarnation: Incarnation
    """A counter that the member increments to refute a suspicion or publish a change."""
    labels: dict[str, str]
    """The labels from the node's settings."""
    record: bytes
    """The member's latest complete record, which is kept until a newer one is fully fetched."""
    record_hash: int
    """The xxh64 of `record`, or 0 if it is empty."""
    states: tuple[tuple[int, bytes], ...]
    """User states as (kind, body) pairs, sorted by kind."""
    since: float
    """When the member entered `state`, in seconds on this node's clock."""
    score: int
    """The local health score that the member last reported, where 0 is healthy."""
    is_refused: bool = False
    """Whether the member was declared dead because it refused connections."""

    @property
    def is_client(self) -> bool:
        """Whether the member is a client node, which owns no keys and never votes."""
        return CLIENT in self.labels

    @property
    def is_leaf(self) -> bool:
        """Whether the member is a client that serves no calls, and so needs no inbound port."""
        return self.labels.get(CLIENT) == LEAF


def listed_members(members: Sequence[GossipMember]) -> list[GossipMember]:
    """Return the members to display, omitting irrelevant dead or departed ones.

    A dead or departed member is omitted if it is a client node or if a newer member has taken over
    its name, as happens when a process restarts without its data directory.
    """
    newest: dict[str, GossipMember] = {}
    for member in members:
        before = newest.get(member.name)
        if before is None or _age_key(member) > _age_key(before):
            newest[member.name] = member

    listed = []
    for member in members:
        is_live = member.state <= MemberState.SUSPECT
        is_replaced = bool(member.name) and newest[member.name] is not member
        if is_live or not (member.is_client or is_replaced):
            listed.append(member)
    return listed


def _age_key(member: GossipMember) -> tuple[bool, float, NodeId]:
    """Return a sort key that is greatest for the newest of the members sharing a name."""
    return member.state <= MemberState.SUSPECT, member.since, member.node_id


class SavedMember(msgspec.Struct, frozen=True, array_like=True):
    """Another member, as stored in the member file."""

    node_id: NodeId
    name: str
    address: Address
    state: MemberState
    may_vote: bool = True
    """False for a client or an observer."""


class MemberFile(msgspec.Struct, frozen=True, array_like=True):
    """The contents of the member file, which persists membership state across restarts."""

    reserved: Incarnation
    """An upper bound on every incarnation that this node has ever used."""
    members: tuple[SavedMember, ...] = ()
    """The other members, including dead ones, which serve as a fallback if no seed responds."""


class StoredUserState(NamedTuple):
    """The latest version of one kind of a member's user state."""

    version: int
    body: bytes


class RingPosition(NamedTuple):
    hash: int
    """The xxh64 of the node ID."""
    node_id: NodeId


class MemberEntry(msgspec.Struct, eq=False):
    """A member's mutable entry in the table."""

    node_id: NodeId
    boot: BootId
    name: str
    address: Address
    labels: dict[str, str]
    incarnation: Incarnation
    state: MemberState
    since: float
    content_incarnation: int
    """Incarnation of the last `AliveUpdate` applied, or -1 if none. Never exceeds `incarnation`."""
    announced_hash: int = 0
    """Hash of the latest announced record, or 0 if the member has none."""
    announced_size: int = 0
    body: bytes = b""
    body_hash: int = 0
    """Hash of `body`, which differs from `announced_hash` while the record is being fetched."""
    states: dict[int, StoredUserState] = msgspec.field(default_factory=dict)
    """The member's user states, by kind."""
    score: int = 0
    is_refused: bool = False
    """Whether the member was last declared dead because it refused connections."""
    expiring: bool = False
    """Whether this is a tombstone past half its TTL, and therefore excluded from the digest."""
    notified_at: float = float("-inf")
    """When this node last sent the member a `DeadNotice` or a forgery of its boot ID."""
    leapt_at: float = float("-inf")
    """When another node last reported an implausibly large incarnation or version increase."""
    heard_at: float = float("-inf")
    """When the member's last message arrived, or when it was discovered if none has."""
    digest_hash: int = 0
    """The member's contribution to the digest, or 0 if it is excluded."""
    snapshot: GossipMember | None = None

    @property
    def is_live(self) -> bool:
        """Whether the member is alive or suspect."""
        return self.state <= MemberState.SUSPECT

    @property
    def is_leaf(self) -> bool:
        return self.labels.get(CLIENT) == LEAF

    @property
    def is_placeholder(self) -> bool:
        """Whether the entry was only just created, and no update has been applied to it yet."""
        return self.incarnation < 0

    def state_version(self, kind: int) -> int:
        """Return the version of one kind of user state, or 0 if the member hasn't set it."""
        stored = self.states.get(kind)
        return 0 if stored is None else stored.version

    def overridden_by(self, incarnation: int, state: MemberState) -> bool:
        """Return whether an update with this incarnation and state overrides the entry."""
        return (incarnation, state) > (self.incarnation, self.state)


class GossipTable:
    """The member table, including this node, with its probe ring and anti-entropy digest."""

    def __init__(self) -> None:
        self.entries: dict[NodeId, MemberEntry] = {}
        self.boots: dict[BootId, MemberEntry] = {}
        self._index: dict[str | Address, dict[NodeId, MemberEntry]] = {}
        """The members indexed by both name and address."""
        self.record_bytes = 0
        """Total size of the records of all members."""
        self.digest = TableDigest()
        self.ring: list[RingPosition] = []
        """The live members other than leaves, sorted."""
        self.leaves: OrderedSet[NodeId] = OrderedSet()
        """The live leaves."""
        self._recent_records: deque[bytes] = deque(maxlen=16)
        self._uplink_candidates: list[RingPosition] | None = None
        """The part of the ring from which uplinks are chosen, computed on demand."""
        self._leaves_by_uplink: dict[NodeId, list[NodeId]] = {}
        """The cached results of `leaves_of`."""
        self.dead = 0
        """The number of dead members, not counting those that left."""
        self._members: tuple[GossipMember, ...] | None = None

    @property
    def size(self) -> int:
        """Number of alive and suspect members, including this node. Threads: any."""
        return len(self.ring) + len(self.leaves)

    def add(self, entry: MemberEntry) -> None:
        """Add a new member. Cost: O(log n) plus one memmove."""
        assert entry.node_id not in self.entries
        self.entries[entry.node_id] = entry
        if entry.boot:
            self.boots[entry.boot] = entry
        self.identify(entry, entry.name, entry.address)
        if entry.state is MemberState.DEAD:
            self.dead += 1
        self.changed(entry)

    def move(self, entry: MemberEntry, incarnation: int, state: MemberState, now: float) -> None:
        """Advance `entry` to a newer incarnation and state."""
        assert entry.overridden_by(incarnation, state)
        if entry.state is MemberState.DEAD:
            self.dead -= 1
        if entry.state is not state:
            entry.since = now
        entry.incarnation = Incarnation(incarnation)
        entry.state = state
        entry.expiring = False
        if entry.state is MemberState.DEAD:
            self.dead += 1
        self.changed(entry)

    def set_boot(self, entry: MemberEntry, boot: BootId) -> None:
        """Set a member's boot ID, dropping the old process's user states if it has changed."""
        if entry.boot != boot:
            if self.boots.get(entry.boot) is entry:
                del self.boots[entry.boot]
            entry.boot = boot
            entry.states = {}
            entry.score = 0
        self.boots[boot] = entry

    def identify(self, entry: MemberEntry, name: str, address: Address) -> None:
        """Set a member's name and address, and reindex it."""
        self._unindex(entry)
        entry.name = name
        entry.address = address
        for key in (name, address):
            self._index.setdefault(key, {})[entry.node_id] = entry

    def _unindex(self, entry: MemberEntry) -> None:
        for key in (entry.name, entry.address):
            sharing = self._index.get(key, {})
            sharing.pop(entry.node_id, None)
            if not sharing:
                self._index.pop(key, None)

    def set_record(self, entry: MemberEntry, body: bytes, hash: int) -> None:
        """Set a member's record."""
        self.record_bytes += len(body) - len(entry.body)
        entry.body = self._intern(body)
        entry.body_hash = hash
        self.invalidate(entry)

    def _intern(self, record: bytes) -> bytes:
        """Return an equal record that was seen recently, so that its members share one copy.

        Workers announce identical records, and each one that exits leaves a tombstone for a day.
        """
        for recent in self._recent_records:
            if recent == record:
                return recent
        self._recent_records.append(record)
        return record

    def changed(self, entry: MemberEntry) -> None:
        """Update the digest and invalidate the cached snapshot after `entry` has changed."""
        self.invalidate(entry)
        digest_hash = _digest_hash(entry)
        self.digest.replace(entry.node_id, entry.digest_hash, digest_hash)
        entry.digest_hash = digest_hash
        self._place(entry)

    def _place(self, entry: MemberEntry) -> None:
        """Put a member in the ring, among the leaves or in neither, as its entry requires."""
        position = _ring_position(entry.node_id)
        index = bisect_left(self.ring, position)
        was_in_ring = index < len(self.ring) and self.ring[index] == position
        was_in_leaves = entry.node_id in self.leaves

        belongs_in_ring = entry.is_live and not entry.is_leaf
        belongs_in_leaves = entry.is_live and entry.is_leaf
        if belongs_in_ring == was_in_ring and belongs_in_leaves == was_in_leaves:
            return  # The cached uplinks stay valid.

        if was_in_ring:
            del self.ring[index]
        if was_in_leaves:
            self.leaves.remove(entry.node_id)
        if belongs_in_ring:
            self.ring.insert(index, position)
        if belongs_in_leaves:
            self.leaves.add(entry.node_id)
        # Any leaf may have different uplinks now, so drop the caches.
        self._uplink_candidates = None
        self._leaves_by_uplink = {}

    def invalidate(self, entry: MemberEntry) -> None:
        """Invalidate the cached snapshot after a change that doesn't affect the digest."""
        entry.snapshot = None
        self._members = None

    def remove(self, entry: MemberEntry) -> None:
        """Remove a member that is dead or has left."""
        assert not entry.is_live
        self.digest.replace(entry.node_id, entry.digest_hash, 0)
        if entry.state is MemberState.DEAD:
            self.dead -= 1
        if self.boots.get(entry.boot) is entry:
            del self.boots[entry.boot]
        self._unindex(entry)
        self.record_bytes -= len(entry.body)
        del self.entries[entry.node_id]
        self._members = None

    def members(self) -> tuple[GossipMember, ...]:
        """Return all members sorted by node ID. Cost: O(n) after a change, otherwise O(1)."""
        if self._members is None:
            self._members = tuple(
                [_snapshot(self.entries[node_id]) for node_id in sorted(self.entries)]
            )
        return self._members

    def live_entries(self) -> Iterator[MemberEntry]:
        """Yield alive and suspect members, including this node, in ring order, without leaves."""
        for _, node_id in self.ring:
            yield self.entries[node_id]

    def uplinks(self, leaf_id: NodeId, count: int = UPLINKS) -> list[NodeId]:
        """Return a leaf's uplinks: the members that follow it in the ring.

        Observers and clients only stand in if no other member is alive, because they come and go.
        """
        if self._uplink_candidates is None:
            self._uplink_candidates = self._stable_positions() or list(self.ring)
        candidates = self._uplink_candidates
        start = bisect_left(candidates, _ring_position(leaf_id))
        count = min(count, len(candidates))
        return [candidates[(start + step) % len(candidates)].node_id for step in range(count)]

    def _stable_positions(self) -> list[RingPosition]:
        stable = []
        for position in self.ring:
            labels = self.entries[position.node_id].labels
            if CLIENT not in labels and OBSERVER not in labels:
                stable.append(position)
        return stable

    def leaves_of(self, node_id: NodeId) -> list[NodeId]:
        """Return an uplink's leaves. Cost: O(leaves) after a change, else O(1)."""
        if node_id not in self._leaves_by_uplink:
            self._leaves_by_uplink[node_id] = [
                leaf_id for leaf_id in self.leaves if node_id in self.uplinks(leaf_id)
            ]
        return self._leaves_by_uplink[node_id]

    def at_address(self, address: Address) -> list[MemberEntry]:
        """Return the alive and suspect members that listen at `address`."""
        return [entry for entry in self._index.get(address, {}).values() if entry.is_live]

    def with_name(self, name: str, other_than: NodeId) -> MemberEntry | None:
        """Return a live member called `name`, ignoring `other_than`."""
        for entry in self._index.get(name, {}).values():
            if entry.is_live and entry.node_id != other_than:
                return entry
        return None

    def successors(self, node_id: NodeId, count: int) -> list[NodeId]:
        """Return up to `count` members that follow `node_id` in the ring."""
        start = bisect_left(self.ring, _ring_position(node_id))
        count = min(count, len(self.ring) - 1)
        return [self.ring[(start + step) % len(self.ring)].node_id for step in range(1, count + 1)]

    def predecessors(self, node_id: NodeId, count: int) -> list[NodeId]:
        """Return up to `count` members that precede `node_id` in the ring, nearest first."""
        start = bisect_left(self.ring, _ring_position(node_id))
        count = min(count, len(self.ring) - 1)
        return [self.ring[(start - step) % len(self.ring)].node_id for step in range(1, count + 1)]

    def check(self) -> None:
        """Assert that all derived data is consistent with the entries. Cost: O(n log n)."""
        entries = self.entries.values()
        for entry in entries:
            assert entry.content_incarnation <= entry.incarnation
            assert not (entry.expiring and entry.is_live)
        live = [entry for entry in entries if entry.is_live]
        in_ring = [entry.node_id for entry in live if not entry.is_leaf]
        assert self.ring == sorted(map(_ring_position, in_ring))
        assert self.leaves.keys() == {entry.node_id for entry in live if entry.is_leaf}
        assert self.dead == sum(entry.state is MemberState.DEAD for entry in entries)
        assert self.record_bytes == sum(len(entry.body) for entry in entries)
        self._check_digest()
        self._check_indexes()

    def _check_digest(self) -> None:
        recomputed = TableDigest()
        for entry in self.entries.values():
            assert entry.digest_hash == _digest_hash(entry)
            recomputed.replace(entry.node_id, 0, entry.digest_hash)
        assert recomputed.buckets == self.digest.buckets
        assert recomputed.total == self.digest.total
        assert recomputed.count == self.digest.count

    def _check_indexes(self) -> None:
        for boot, entry in self.boots.items():
            assert entry.boot == boot
            assert self.entries[entry.node_id] is entry
        assert sum(map(len, self._index.values())) == 2 * len(self.entries)
        for entry in self.entries.values():
            assert self._index[entry.name][entry.node_id] is entry
            assert self._index[entry.address][entry.node_id] is entry


def _ring_position(node_id: NodeId) -> RingPosition:
    return RingPosition(u64(node_id.encode()), node_id)


def _digest_hash(entry: MemberEntry) -> int:
    # Suspicions are excluded from the digest because each node expires them independently. For
    # tombstones, only the incarnation and state are hashed, since differences in the other fields
    # don't justify an anti-entropy exchange.
    if entry.expiring:
        return 0
    if not entry.is_live:
        return member_hash((entry.node_id, entry.incarnation, int(entry.state)))
    return member_hash(
        (
            entry.node_id,
            entry.boot,
            entry.incarnation,
            entry.address,
            entry.announced_hash,
            tuple((kind, entry.states[kind].version) for kind in sorted(entry.states)),
        )
    )


def _snapshot(entry: MemberEntry) -> GossipMember:
    if entry.snapshot is None:
        entry.snapshot = GossipMember(
            node_id=entry.node_id,
            boot=entry.boot,
            name=entry.name,
            address=entry.address,
            state=entry.state,
            incarnation=entry.incarnation,
            labels=entry.labels,
            record=entry.body,
            record_hash=entry.body_hash,
            states=tuple((kind, entry.states[kind].body) for kind in sorted(entry.states)),
            since=entry.since,
            score=entry.score,
            is_refused=entry.is_refused and entry.state is MemberState.DEAD,
        )
    return entry.snapshot
