"""Ring epochs: the current and the next owners of each slot, agreed on in the Raft log.

                 Propose                  next owners pull               Settle
     settled ──────────────▶ joint ──────────────────────────▶ joint ──────────▶ settled
     current               current + next                                   current = what
                             │      ▲                                       was next
                             └──────┘ Propose: the new row replaces next;
                                      if it equals current, the slot is settled again

Each slot changes independently, and its chain never has more than two rows. All slots share one
table with three replicas (`placement.py`). A row contains the owners from the table of the newest
ring epoch, with the boots that they have in it. So the restart of a member is a change of owners,
although the table stays the same. So is a change of their order, because the first owner
coordinates the key's conditional writes.

The row of the newest epoch is next in a joint slot, and current in a settled one. Rows are stored
as they are. So no older epoch is stored, however many slots are joint.

An owner is *gone* only on proof, never on suspicion: a newer boot of its node takes part, it has
left, or an operator has declared it. If too few current owners of a slot remain to have one in
common with every quorum, writes that only the others had are lost. The slot may settle all the
same, and is reported as lossy.

State and commands are values. `apply` is a deterministic and total function of both.

Encoded form, one MessagePack array: revision, number, members, owners (sorted), current and next
(per slot three indexes of owners, each 2 bytes little-endian, 0xFFFF for none), positions (per slot
8 bytes little-endian), gone, newest boots, pause; about 20 KiB.

Source: the stages of topology changes in ScyllaDB (docs/dev/topology-over-raft.md in its
repository); Aguilera et al., "Dynamic Atomic Storage Without Consensus" (2011).
"""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from struct import Struct as Layout
from struct import error as LayoutError

import msgspec

from microos._base import limits
from microos._base.codec import Decoder, encode
from microos._base.types import BootId, Incarnation, NodeId, Revision, region_of
from microos.errors import RemoteProtocolError
from microos.ring.diagnostics import (
    OwnersDecommissioned,
    ReplicasLost,
    RingDiagnostic,
    RingEpochProposed,
    RingPaused,
    RingResumed,
    SlotsSettled,
)
from microos.ring.placement import PlacementCache, digest, placement_table
from microos.ring.ring import (
    SLOT_SET_BYTES,
    SLOTS,
    ReplicaOwner,
    ReplicaSet,
    ReplicaSets,
    Ring,
    RingMember,
    distinct_owners,
    slots_in,
)

REPLICAS = limits.RING_REPLICAS

_NO_REPLICA_SETS: tuple[ReplicaSet, ...] = ((),) * SLOTS
_NO_POSITIONS = (Revision(0),) * SLOTS


class DecommissionReason(IntEnum):
    """Why an owner is known to be dead for good."""

    BOOT = 0
    """A newer boot of its node takes part."""
    LEFT = 1
    """It has left the cluster, or a newer boot of its node does not take part."""
    OPERATOR = 2
    """An operator has declared it dead."""


class RingState(msgspec.Struct, frozen=True):
    """The ring state that Raft replicates; immutable."""

    revision: Revision = Revision(0)
    """Revision of the last command that changed something; 0: none has."""
    number: int = 0
    """The newest ring epoch; 0 before the first."""
    members: tuple[RingMember, ...] = ()
    """The members of the newest ring epoch, sorted by node."""
    current: tuple[ReplicaSet, ...] = _NO_REPLICA_SETS
    """The current owners of each slot; empty rows before the first epoch."""
    next: tuple[ReplicaSet, ...] = _NO_REPLICA_SETS
    """The next owners of each slot; an empty row means that the slot is settled."""
    positions: tuple[Revision, ...] = _NO_POSITIONS
    """For each slot, the revision of the command that last changed it."""
    decommissioned: Mapping[ReplicaOwner, DecommissionReason] = msgspec.field(default_factory=dict)
    """Owners in some chain that are proven dead, sorted."""
    newest: Mapping[NodeId, tuple[Incarnation, BootId]] = msgspec.field(default_factory=dict)
    """The newest known boot of each node that is a member or an owner, sorted by node. A proposer
    with older information cannot prove that boot dead by proposing an older one."""
    paused: str = ""
    """Why nothing is proposed at present; empty if the ring is not paused."""

    def joint(self) -> tuple[int, ...]:
        """Return the joint slots, ascending."""
        return tuple(slot for slot, replica_set in enumerate(self.next) if replica_set)

    def owners(self) -> tuple[ReplicaOwner, ...]:
        """Return all owners of any slot, sorted."""
        return _owners(self.current, self.next)

    def ring(self, before: Ring | None = None) -> Ring:
        """Return the snapshot for lookups. It shares unchanged chains with `before`.

        Cost:
            About 1 ms.
        """
        replica_sets = [_active_sets(*pair) for pair in zip(self.current, self.next, strict=True)]
        if before is not None:
            both = zip(before.replica_sets, replica_sets, strict=True)
            replica_sets = [old if old == new else new for old, new in both]
        all_owners = tuple(distinct_owners(sets) if sets else () for sets in replica_sets)
        holdings: dict[ReplicaOwner, list[int]] = {}
        for slot, owners in enumerate(all_owners):
            for owner in owners:
                holdings.setdefault(owner, []).append(slot)
        return Ring(
            self.revision,
            self.number,
            self.members,
            tuple(replica_sets),
            all_owners,
            self.positions,
            self.decommissioned,
            {owner: tuple(slots) for owner, slots in holdings.items()},
            self.paused,
        )

    def check(self) -> None:
        """Assert all invariants. Cost: O(slots), and a table."""
        nodes = [member.node_id for member in self.members]
        assert nodes == sorted({*nodes})
        assert len(self.current) == len(self.next) == len(self.positions) == SLOTS
        assert bool(self.number) == bool(self.members)
        newest = _place_replicas(self.members, PlacementCache())
        for slot, replica_set in enumerate(newest):
            assert replica_set == (self.next[slot] or self.current[slot])
            assert self.next[slot] != self.current[slot] or not replica_set
            assert bool(replica_set) == (self.positions[slot] > 0)
            assert self.positions[slot] <= self.revision
        owners = self.owners()
        assert list(self.decommissioned) == [
            owner for owner in owners if owner in self.decommissioned
        ]
        # Only an operator can declare a present member dead.
        assert all(
            self.decommissioned.get(member.owner, DecommissionReason.OPERATOR)
            is DecommissionReason.OPERATOR
            for member in self.members
        )
        assert list(self.newest) == sorted({*nodes, *(owner.node_id for owner in owners)})


# Commands: MessagePack arrays that begin with their tag.


class ProposeRingEpoch(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Begin the next ring epoch."""

    number: int
    """The number after the newest epoch. So one of two concurrent proposals is refused."""
    members: tuple[RingMember, ...]
    """Sorted by node, each once; at least one."""
    decommissioned: tuple[ReplicaOwner, ...] = ()
    """Owners that will not answer again: they have left, or restarted without taking part."""
    digest: int = 0
    """Digest of the table that the proposer has computed (`placement.digest`)."""


class SettleSlots(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Make the next row current in these slots, unless they have changed since `seen`."""

    slots: bytes
    """Bit set. Slots that are not joint, or have changed since `seen`, are left as they are."""
    seen: Revision
    """The ring revision that the proposer knew."""
    lossy: bytes = b""
    """Bit set of the slots whose copies are lost in part; empty: none."""


class DecommissionOwners(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """An operator declares these owners dead for good. If one is alive, data may be lost."""

    owners: tuple[ReplicaOwner, ...]


class PauseRing(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Stop proposals until the ring is resumed."""

    reason: str
    """Not empty, at most `limits.LABEL_LENGTH` characters."""


class ResumeRing(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Allow proposals again."""


RingCommand = ProposeRingEpoch | SettleSlots | DecommissionOwners | PauseRing | ResumeRing
decode_command: Decoder[RingCommand] = Decoder(RingCommand)


# Results of commands.


class RingCommandRejected(msgspec.Struct, frozen=True):
    """The command is refused: class name of the error, reason, message."""

    error: str
    reason: str
    message: str


class RingCommandResult(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The state is as the command requires."""

    revision: Revision
    """Revision of the state."""
    number: int
    """The newest ring epoch."""
    count: int
    """How many slots or owners the command changed."""


class RingTransition(msgspec.Struct, frozen=True):
    """State, answer and notes after a command."""

    state: RingState
    """The same object as before if the command changed nothing."""
    result: RingCommandResult | RingCommandRejected
    notes: tuple[RingDiagnostic, ...] = ()


def apply(
    state: RingState, command: RingCommand, revision: Revision, cache: PlacementCache | None = None
) -> RingTransition:
    """Apply one command to the state.

    Args:
        state: The state before the command.
        command: Decoded, but not yet checked against the state.
        revision: Log index of the command; above the state's revision.
        kept: Cached scores of earlier tables. They change the cost, never the result.

    Cost:
        `ProposeRingEpoch`: a table. Others: O(slots).
    """
    assert revision > state.revision
    match command:
        case ProposeRingEpoch():
            rejection = _validate_proposal(state, command)
            return (
                RingTransition(state, rejection)
                if rejection
                else _propose(state, command, revision, cache)
            )
        case SettleSlots():
            return _settle(state, command, revision)
        case DecommissionOwners():
            return _decommission(state, command, revision)
        case PauseRing():
            return _pause(state, command, revision)
        case ResumeRing():
            if not state.paused:
                return RingTransition(state, _result(state))
            after = msgspec.structs.replace(state, revision=revision, paused="")
            return RingTransition(after, _result(after), (RingResumed(),))


# Propose.


def _validate_proposal(state: RingState, command: ProposeRingEpoch) -> RingCommandRejected | None:
    """Return why a proposal is refused, or None if it is not."""
    members = command.members
    if command.number != state.number + 1:
        return RingCommandRejected(
            "ConflictError",
            "version",
            f"the next ring epoch is {state.number + 1}, not {command.number}; read the ring again",
        )
    if state.paused:
        return _stale(f"the ring is paused ({state.paused})")
    if not 0 < len(members) <= limits.RING_MEMBERS_MAX:
        return RingCommandRejected(
            "LimitError",
            "count",
            f"a ring has 1..{limits.RING_MEMBERS_MAX} members, not {len(members)}",
        )
    nodes = [member.node_id for member in members]
    if nodes != sorted({*nodes}):
        return _bad_request("members sorted by node, each once")
    proposed = {member.owner for member in members}
    if not all(is_valid_member(member) for member in members):
        return _bad_request(
            f"members with a node, a boot, a weight of 1..{limits.RING_WEIGHT_MAX} "
            f"and a zone of at most {limits.LABEL_LENGTH} bytes, with its region or none"
        )
    if any(owner in proposed for owner in command.decommissioned):
        return _bad_request("gone owners that are not members")
    if command.digest != digest(members, REPLICAS):
        return _bad_request("the digest that this version of microos computes for the table")
    if any(owner in proposed for owner in state.decommissioned):
        return _stale("a proposed member is known to be gone")
    for member in members:
        incarnation, boot = state.newest.get(member.node_id, (member.incarnation, member.boot))
        if member.boot != boot and member.incarnation < incarnation:
            return _stale(f"a newer boot of {member.node_id} is known")
    return None


def is_valid_member(member: RingMember) -> bool:
    """Return whether every field of a member is within its range."""
    return (
        0 < len(member.node_id.encode()) <= limits.NAME_LENGTH
        and 0 < member.boot < 1 << 64
        and 1 <= member.weight <= limits.RING_WEIGHT_MAX
        and len(member.zone.encode()) <= limits.LABEL_LENGTH
        and member.region in ("", region_of(member.zone))
        and 0 <= member.incarnation < 1 << 63
    )


def _bad_request(needed: str) -> RingCommandRejected:
    return RingCommandRejected("RejectedError", "bad_request", f"the command needs {needed}")


def _stale(found: str) -> RingCommandRejected:
    return RingCommandRejected("ConflictError", "version", f"{found}; read the ring again")


def _propose(
    state: RingState, command: ProposeRingEpoch, revision: Revision, cache: PlacementCache | None
) -> RingTransition:
    newest = _place_replicas(command.members, cache)
    current, next = list(state.current), list(state.next)
    changed: dict[int, None] = {}
    for slot, replica_set in enumerate(newest):
        if replica_set == (next[slot] or current[slot]):
            continue
        changed[slot] = None
        if not current[slot]:
            current[slot] = replica_set  # The first epoch: there are no owners to pull from.
        else:
            next[slot] = () if replica_set == current[slot] else replica_set
    decommissioned = {**state.decommissioned, **_decommissioned_by(state, command)}
    proposed = msgspec.structs.replace(state, number=command.number, members=command.members)
    after = _with_replica_sets(proposed, revision, current, next, changed, decommissioned)
    joint = sum(map(bool, next))
    notes: list[RingDiagnostic] = [
        RingEpochProposed(command.number, revision, len(command.members), len(changed), joint)
    ]
    newly_decommissioned = tuple(
        owner for owner in after.decommissioned if owner not in state.decommissioned
    )
    if newly_decommissioned:
        notes.append(OwnersDecommissioned(revision, newly_decommissioned))
    return RingTransition(after, _result(after, len(changed)), tuple(notes))


def _decommissioned_by(
    state: RingState, command: ProposeRingEpoch
) -> dict[ReplicaOwner, DecommissionReason]:
    """Return the owners that a proposal proves dead."""
    boots = {member.node_id: member.boot for member in command.members}
    replaced = [o for o in state.owners() if boots.get(o.node_id, o.boot) != o.boot]
    return {
        **dict.fromkeys(command.decommissioned, DecommissionReason.LEFT),
        **dict.fromkeys(replaced, DecommissionReason.BOOT),
    }


# Settle.


def _settle(state: RingState, command: SettleSlots, revision: Revision) -> RingTransition:
    if len(command.slots) != SLOT_SET_BYTES or len(command.lossy) not in (0, SLOT_SET_BYTES):
        return RingTransition(state, _bad_request(f"slot sets of {SLOT_SET_BYTES} bytes"))
    current, next = list(state.current), list(state.next)
    lossy = {*slots_in(command.lossy)}
    changed: dict[int, None] = {}
    for slot in slots_in(command.slots):
        if next[slot] and state.positions[slot] <= command.seen:
            current[slot], next[slot] = next[slot], ()
            changed[slot] = None
    if not changed:
        return RingTransition(state, _result(state))
    after = _with_replica_sets(state, revision, current, next, changed, state.decommissioned)
    notes: list[RingDiagnostic] = [SlotsSettled(revision, len(changed), sum(map(bool, next)))]
    lost = tuple(slot for slot in changed if slot in lossy)
    if lost:
        former = [o for slot in lost for o in state.current[slot] if o in state.decommissioned]
        notes.append(ReplicasLost(revision, lost, tuple(sorted({*former}))))
    return RingTransition(after, _result(after, len(changed)), tuple(notes))


# Gone, Pause.


def _decommission(
    state: RingState, command: DecommissionOwners, revision: Revision
) -> RingTransition:
    named = {*command.owners}
    newly_decommissioned = tuple(
        o for o in state.owners() if o in named and o not in state.decommissioned
    )
    if not newly_decommissioned:
        return RingTransition(state, _result(state))
    decommissioned = {
        **state.decommissioned,
        **dict.fromkeys(newly_decommissioned, DecommissionReason.OPERATOR),
    }
    after = msgspec.structs.replace(
        state,
        revision=revision,
        decommissioned={owner: decommissioned[owner] for owner in sorted(decommissioned)},
    )
    return RingTransition(
        after,
        _result(after, len(newly_decommissioned)),
        (OwnersDecommissioned(revision, newly_decommissioned),),
    )


def _pause(state: RingState, command: PauseRing, revision: Revision) -> RingTransition:
    if not 0 < len(command.reason) <= limits.LABEL_LENGTH:
        return RingTransition(
            state, _bad_request(f"a reason of 1..{limits.LABEL_LENGTH} characters")
        )
    if state.paused == command.reason:
        return RingTransition(state, _result(state))
    after = msgspec.structs.replace(state, revision=revision, paused=command.reason)
    return RingTransition(after, _result(after), (RingPaused(command.reason),))


# Common parts.


def _with_replica_sets(
    state: RingState,
    revision: Revision,
    current: list[ReplicaSet],
    next: list[ReplicaSet],
    changed: Mapping[int, None],
    decommissioned: Mapping[ReplicaOwner, DecommissionReason],
) -> RingState:
    """Return the state with new chains, without records of former owners and nodes."""
    owners = _owners(current, next)
    newest = dict(state.newest)
    newest.update({m.node_id: (m.incarnation, m.boot) for m in state.members})
    nodes = sorted({*(m.node_id for m in state.members), *(owner.node_id for owner in owners)})
    return msgspec.structs.replace(
        state,
        revision=revision,
        current=tuple(current),
        next=tuple(next),
        positions=tuple(
            revision if slot in changed else position
            for slot, position in enumerate(state.positions)
        ),
        decommissioned={
            owner: decommissioned[owner] for owner in owners if owner in decommissioned
        },
        newest={node_id: newest[node_id] for node_id in nodes},
    )


def _place_replicas(
    members: Iterable[RingMember], cache: PlacementCache | None
) -> tuple[ReplicaSet, ...]:
    """Return the owners of each slot; equal rows are the same object."""
    owners = [member.owner for member in members]
    found = placement_table(members, REPLICAS, cache)
    replica_sets = {indexes: tuple(owners[index] for index in indexes) for indexes in found}
    return tuple(replica_sets[indexes] for indexes in found)


def _active_sets(current: ReplicaSet, next: ReplicaSet) -> ReplicaSets:
    if not current:
        return ()
    return (current, next) if next else (current,)


def _owners(current: Iterable[ReplicaSet], next: Iterable[ReplicaSet]) -> tuple[ReplicaOwner, ...]:
    replica_sets = {**dict.fromkeys(current), **dict.fromkeys(next)}
    return tuple(sorted({owner for replica_set in replica_sets for owner in replica_set}))


def _result(state: RingState, count: int = 0) -> RingCommandResult:
    return RingCommandResult(state.revision, state.number, count)


# Encoding.


class _RingSnapshot(msgspec.Struct, frozen=True, array_like=True):
    revision: Revision
    number: int
    members: tuple[RingMember, ...]
    owners: tuple[ReplicaOwner, ...]
    current: bytes
    next: bytes
    positions: bytes
    decommissioned: tuple[tuple[ReplicaOwner, DecommissionReason], ...]
    newest: tuple[tuple[NodeId, Incarnation, BootId], ...]
    paused: str


_decode_snapshot: Decoder[_RingSnapshot] = Decoder(_RingSnapshot)
_REPLICA_SET = Layout(f"<{REPLICAS}H")
_POSITIONS = Layout(f"<{SLOTS}Q")
_NO_OWNER = 0xFFFF


def encode_state(state: RingState) -> bytes:
    """Return a state as bytes; equal states give equal bytes. Cost: about 1 ms."""
    owners = state.owners()
    index = {owner: number for number, owner in enumerate(owners)}

    def packed(replica_sets: tuple[ReplicaSet, ...]) -> bytes:
        encoded = {
            replica_set: _REPLICA_SET.pack(
                *(index[o] for o in replica_set), *[_NO_OWNER] * (REPLICAS - len(replica_set))
            )
            for replica_set in dict.fromkeys(replica_sets)
        }
        return b"".join([encoded[replica_set] for replica_set in replica_sets])

    return encode(
        _RingSnapshot(
            state.revision,
            state.number,
            state.members,
            owners,
            packed(state.current),
            packed(state.next),
            _POSITIONS.pack(*state.positions),
            tuple(state.decommissioned.items()),
            tuple((node_id, *known) for node_id, known in state.newest.items()),
            state.paused,
        )
    )


def decode_state(data: bytes) -> RingState:
    """Return the state that `frozen` has encoded.

    Raises:
        RemoteProtocolError: The bytes are not a valid state.
    """
    found = _decode_snapshot(data)
    try:
        state = RingState(
            found.revision,
            found.number,
            found.members,
            _unpack_replica_sets(found.current, found.owners),
            _unpack_replica_sets(found.next, found.owners),
            _POSITIONS.unpack(found.positions),
            dict(found.decommissioned),
            {node_id: (incarnation, boot) for node_id, incarnation, boot in found.newest},
            found.paused,
        )
    except (IndexError, LayoutError) as error:
        raise RemoteProtocolError(f"cannot decode the ring state: {error}") from error
    return state


def _unpack_replica_sets(data: bytes, owners: tuple[ReplicaOwner, ...]) -> tuple[ReplicaSet, ...]:
    if len(data) != SLOTS * _REPLICA_SET.size:
        raise IndexError(f"{len(data)} bytes of rows")
    replica_sets: dict[tuple[int, ...], ReplicaSet] = {}
    for indexes in _REPLICA_SET.iter_unpack(data):
        if indexes not in replica_sets:
            replica_sets[indexes] = tuple(owners[index] for index in indexes if index != _NO_OWNER)
    return tuple(replica_sets[indexes] for indexes in _REPLICA_SET.iter_unpack(data))
