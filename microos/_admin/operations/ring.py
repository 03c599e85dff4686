"""Operations for inspecting KV store data placement and forcibly removing dead nodes."""

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec import UNSET, Struct, UnsetType

from microos._admin.output import Output, TextTable, project, properties
from microos._admin.parameters import MemberName
from microos._admin.registry import GROUPS, Arguments, operation
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.ring.ring import ReplicaOwner, Ring

GROUPS["ring"] = "Inspect data placement and remove dead replica owners."


class RingMemberStatus(Struct):
    name: str
    weight: int
    zone: str
    primaries: int
    replicas: int
    node: str


class FormerOwner(Struct):
    """A node that still owns slots but isn't a ring member in the latest epoch."""

    name: str
    replicas: int
    removal_reason: str
    node: str


class RingStatus(Struct):
    epoch: int
    revision: int
    paused: str
    under_replicated: int
    joint: int
    members: list[RingMemberStatus]
    former: list[FormerOwner]
    slots: list[list[list[str]]] | UnsetType = UNSET
    """Each slot's current replica set, followed by its target replica set if it is being moved."""


class OwnersRemoved(Struct):
    node: str
    owners: int


def _show_ring(ring: Any, _: Arguments) -> Output:
    summary = ("epoch", "revision", "under_replicated", "joint", "paused")
    yield properties({key: ring[key] for key in summary})
    yield TextTable(ring["members"], "name weight zone primaries replicas node")
    if ring["former"]:
        yield TextTable(ring["former"], "name replicas removal_reason node")
    if "slots" in ring:
        rows = []
        for slot, replica_sets in enumerate(ring["slots"]):
            # A slot has no replica set until the ring is formed, and two while it is being moved.
            owners = replica_sets[0] if replica_sets else ()
            next_owners = replica_sets[1] if len(replica_sets) > 1 else ()
            rows.append({"slot": slot, "owners": owners, "next": next_owners})
        yield TextTable(rows, "slot owners next")


@operation(
    "ring",
    scope="microos:ring:read",
    http="GET /ring",
    local=True,
    command="ring show",
    show=_show_ring,
)
async def show(node: Node, *, slots: bool = False) -> RingStatus:
    """Show the ring's epoch, members and replication state.

    `under_replicated` is the number of slots that may have too few live replicas. When this number
    is 0, you can stop any single node without losing data. `joint` is the number of slots that are
    moving to new owners.

    PRIMARIES is the number of slots for which a member is the primary, and REPLICAS is the total
    number of slots that the member replicates. Former owners that are still being replaced appear
    in a separate table, where REMOVAL_REASON shows why an owner was decommissioned.

    Args:
        slots: Also list the replica set of each of the 1024 slots.

    Example:
        microos ring show --json
    """
    ring, _ = features_of(node).kernel.ring.current()
    names = {member.node_id: member.name for member in node.members() if member.name}

    def name_of(owner: ReplicaOwner) -> str:
        return names.get(owner.node_id, owner.node_id)

    status = RingStatus(
        epoch=ring.number,
        revision=ring.revision,
        paused=ring.paused,
        under_replicated=node.kv.statistics().under_replicated,
        # A slot that is moving has both a current and a target replica set.
        joint=sum(len(replica_sets) == 2 for replica_sets in ring.replica_sets),
        members=_current_members(ring, name_of),
        former=_former_owners(ring, name_of),
    )
    if slots:
        status.slots = [
            [list(map(name_of, owners)) for owners in replica_sets]
            for replica_sets in ring.replica_sets
        ]
    return status


def _current_members(ring: Ring, name_of: Callable[[ReplicaOwner], str]) -> list[RingMemberStatus]:
    primary_counts: Counter[ReplicaOwner] = Counter()
    for replica_sets in ring.replica_sets:
        if replica_sets:
            current_owners = replica_sets[0]
            primary_counts[current_owners[0]] += 1
    return [
        project(
            RingMemberStatus,
            member,
            node=member.node_id,
            name=name_of(member.owner),
            primaries=primary_counts[member.owner],
            replicas=len(ring.slots_of(member.owner)),
        )
        for member in ring.members
    ]


def _former_owners(ring: Ring, name_of: Callable[[ReplicaOwner], str]) -> list[FormerOwner]:
    from microos.ring.epochs import DecommissionReason

    current_owners = {member.owner for member in ring.members}
    former = []
    for owner, slots in ring.holdings.items():
        if owner in current_owners and owner not in ring.decommissioned:
            continue
        reason = ring.decommissioned.get(owner)
        reason_name = reason.name.lower() if isinstance(reason, DecommissionReason) else ""
        former.append(FormerOwner(name_of(owner), len(slots), reason_name, owner.node_id))
    return former


@operation(
    "ring.force_remove",
    scope="microos:ring:write",
    confirm="data stored only on {member} will be permanently lost",
    show="{member} removed from the ring (replica owners removed: {owners})",
)
async def force_remove(node: Node, member: MemberName, *, timeout: float) -> OwnersRemoved:
    """Remove a dead node from the ring and abandon its data.

    MEMBER is the node's name or ID. A node that is still alive can't be removed.

    Dead nodes are normally replaced automatically after `ring.replace_after`. You need this command
    only if so many nodes have failed at the same time that some keys have lost a majority of their
    replicas. Any data that was stored only on the removed nodes is lost.

    Example:
        microos ring force-remove n3
    """
    return OwnersRemoved(member, await node.kv.force_remove(member, timeout=timeout))
