"""Explains why the Raft group is unavailable, for status output, logs and error messages.

a leader is known                       ─▶ it hasn't responded
enough voters are alive and writable    ─▶ they haven't elected a leader yet
too many voters are missing             ─▶ their names and addresses
most have restarted without their data  ─▶ the majority is lost: `microos-node recover`
"""

from collections.abc import Collection, Mapping, Sequence

from microos._base.types import NodeId
from microos.gossip.members import GossipMember, MemberState, SavedMember
from microos.raft.configuration import voters as all_voters
from microos.raft.entry import Configuration
from microos.raft.health import MemberHealth
from microos.raft.quorum import failure_tolerance

_Directory = dict[NodeId, GossipMember | SavedMember]


def explain_unavailability(
    leader: NodeId | None,
    configuration: Configuration,
    members: Sequence[GossipMember],
    health: Mapping[NodeId, MemberHealth],
    former: Sequence[SavedMember],
) -> str:
    """Describe why the Raft group is unavailable, and how to fix it.

    Args:
        health: Each member's state according to gossip, and whether it can write to its disk.
        former: The member list that this node saved before it restarted.
    """
    # After a restart, only the saved member list knows the voters that are still down.
    directory: _Directory = {member.node_id: member for member in former}
    directory |= {member.node_id: member for member in members if member.name}

    if leader:
        name = directory[leader].name if leader in directory else leader
        return f"leader {name} has not responded"
    if not configuration.voters:
        return (
            "this node has not been added to the Raft group yet; if this persists, the cluster "
            "that it found may have lost its quorum, so run `microos status` on a node that still "
            "has its data, which says whether `microos-node recover` is needed"
        )
    return _explain_missing_leader(configuration, members, health, directory)


def _explain_missing_leader(
    configuration: Configuration,
    members: Sequence[GossipMember],
    health: Mapping[NodeId, MemberHealth],
    directory: _Directory,
) -> str:
    """Describe whether the voters can elect a leader now, later, or never again."""
    # A voter only helps if it is running and can write. A suspected one may well be running.
    voters = all_voters(configuration)
    running = [node_id for node_id in health if health[node_id].state in ("alive", "suspect")]
    writable = [node_id for node_id in running if health[node_id].writable]
    if _is_quorum(configuration, writable):
        return f"waiting for a majority of the {len(voters)} voters to respond"

    # Voters that have lost their data never return. If the rest can't form a quorum even when all
    # of them are running, waiting is pointless.
    unavailable = [node_id for node_id in voters if node_id not in writable]
    lost = _restarted_without_data(unavailable, running, members, directory)
    with_data = set(voters) - set(lost)
    if not _is_quorum(configuration, with_data):
        return (
            f"quorum lost: {len(lost)} of {len(voters)} voters restarted without their data: "
            f"{_describe(lost, running, directory)}. Stop this node and run "
            "`microos-node recover`"
        )
    return (
        f"no quorum: {len(unavailable)} of {len(voters)} voters are unavailable: "
        f"{_describe(unavailable, running, directory)}. {_advice(unavailable, health)}"
    )


def _is_quorum(configuration: Configuration, nodes: Collection[NodeId]) -> bool:
    return failure_tolerance(configuration, nodes) >= 0


def _restarted_without_data(
    missing: Sequence[NodeId],
    running: Sequence[NodeId],
    members: Sequence[GossipMember],
    directory: _Directory,
) -> list[NodeId]:
    """Return the voters that have rejoined as new members, which keep only their name."""
    names_in_use = {member.name for member in members if member.state is MemberState.ALIVE}
    gone = [node_id for node_id in missing if node_id not in running and node_id in directory]
    return [node_id for node_id in gone if directory[node_id].name in names_in_use]


def _describe(
    unavailable: Sequence[NodeId], running: Sequence[NodeId], directory: _Directory
) -> str:
    descriptions = []
    for node_id in unavailable:
        member = directory.get(node_id)
        description = node_id if member is None else f"{member.name} ({member.address})"
        if node_id in running:  # A running voter is unavailable only if it can't write.
            description += ", whose disk is full"
        descriptions.append(description)
    return "; ".join(descriptions)


def _advice(missing: Sequence[NodeId], health: Mapping[NodeId, MemberHealth]) -> str:
    advice = (
        "Restart them or restore network connectivity; if their addresses have changed, add one "
        "of the new addresses to the seeds; if their disks are lost, see `microos-node recover "
        "--help`"
    )
    if any(node_id in health and health[node_id].state == "stopped" for node_id in missing):
        advice += "; to scale in, start them and remove each with `microos leave`"
    return advice
