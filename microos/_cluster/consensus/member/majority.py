"""Explains why the Raft group is unavailable, for status output, logs and error messages.

a leader is known                       ─▶ it hasn't responded
enough voters are alive and writable    ─▶ they haven't elected a leader yet
too many voters are missing             ─▶ their names and addresses
most have restarted without their data  ─▶ the majority is lost: `microos-node recover`
"""

from collections.abc import Mapping, Sequence

from microos._base.types import NodeId
from microos.gossip.members import GossipMember, MemberState, SavedMember
from microos.raft.configuration import voters as all_voters
from microos.raft.entry import Configuration
from microos.raft.health import MemberHealth
from microos.raft.quorum import failure_tolerance


def explain_unavailability(
    leader: NodeId | None,
    configuration: Configuration,
    members: Sequence[GossipMember],
    group: Mapping[NodeId, MemberHealth],
    former: Sequence[SavedMember],
) -> str:
    """Describe why the Raft group is unavailable, and how to fix it.

    Args:
        group: The autopilot's view of the members.
        former: The member list that this node saved before it restarted.
    """
    known: dict[NodeId, GossipMember | SavedMember] = {member.node_id: member for member in former}
    known |= {member.node_id: member for member in members if member.name}
    if leader:
        return f"leader {known[leader].name if leader in known else leader} has not responded"
    if not configuration.voters:
        return (
            "this node has not been added to the Raft group yet; if this persists, run `microos "
            "status` on the other nodes to find the cause"
        )
    voters = all_voters(configuration)
    alive = [node_id for node_id, view in group.items() if view.state in ("alive", "suspect")]
    able = [node_id for node_id in alive if group[node_id].writable]
    if failure_tolerance(configuration, able) >= 0:
        return f"waiting for a majority of the {len(voters)} voters to respond"

    def describe(nodes: Sequence[NodeId]) -> str:
        descriptions = []
        for node_id in nodes:
            text = (
                f"{known[node_id].name} ({known[node_id].address})" if node_id in known else node_id
            )
            descriptions.append(f"{text}, whose disk is full" if node_id in alive else text)
        return "; ".join(descriptions)

    missing = [node_id for node_id in voters if node_id not in able]
    # A process that restarts without its data rejoins as a new member under the same name.
    names = {member.name for member in members if member.state is MemberState.ALIVE}
    replaced = [
        node_id
        for node_id in missing
        if node_id not in alive and node_id in known and known[node_id].name in names
    ]
    if failure_tolerance(configuration, set(voters) - set(replaced)) < 0:
        return (
            f"quorum lost: {len(replaced)} of {len(voters)} voters restarted without their data: "
            f"{describe(replaced)}. Stop this node and run `microos-node recover`"
        )
    is_scaled_in = any(
        node_id in group and group[node_id].state == "stopped" for node_id in missing
    )
    return (
        f"no quorum: {len(missing)} of {len(voters)} voters are unavailable: {describe(missing)}. "
        "Restart them or restore network connectivity; if their addresses have changed, add one "
        "of the new addresses to the seeds; if their disks are lost, see `microos-node recover "
        "--help`"
        + ("; to scale in, start them and remove each with `microos leave`" if is_scaled_in else "")
    )
