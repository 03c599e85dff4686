"""Operations for inspecting KV store data placement and forcibly removing dead nodes."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from msgspec import UNSET, Struct, UnsetType

from microos._admin.output import Output, TextTable, project, properties
from microos._admin.parameters import MemberName
from microos._admin.registry import GROUPS, Arguments, operation
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.ring.ring import ReplicaOwner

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
        padded = enumerate([*sets, (), ()] for sets in ring["slots"])
        rows = ({"slot": slot, "owners": sets[0], "next": sets[1]} for slot, sets in padded)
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
    from microos.ring.epochs import DecommissionReason

    ring = features_of(node).kernel.ring.current()[0]
    names = {member.node_id: member.name for member in node.members() if member.name}
    members = {member.owner: member for member in ring.members}
    first = Counter(row[0] for chain in ring.replica_sets for row in chain[:1])
    proofs = {
        owner: proof.name.lower()
        for owner, proof in ring.decommissioned.items()
        if isinstance(proof, DecommissionReason)
    }

    def name(owner: ReplicaOwner) -> str:
        return names.get(owner.node_id, owner.node_id)

    return RingStatus(
        epoch=ring.number,
        revision=ring.revision,
        paused=ring.paused,
        under_replicated=node.kv.statistics().under_replicated,
        joint=sum(len(chain) == 2 for chain in ring.replica_sets),
        members=[
            project(
                RingMemberStatus,
                member,
                node=member.node_id,
                name=name(owner),
                primaries=first[owner],
                replicas=len(ring.slots_of(owner)),
            )
            for owner, member in members.items()
        ],
        former=[
            FormerOwner(name(owner), len(held), proofs.get(owner, ""), owner.node_id)
            for owner, held in ring.holdings.items()
            if owner not in members or owner in ring.decommissioned
        ],
        slots=[[list(map(name, row)) for row in chain] for chain in ring.replica_sets]
        if slots
        else UNSET,
    )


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
