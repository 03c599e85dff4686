"""Statistics of a running node, as frozen values.

Every queue of the node is listed with its bound, its policy and its drops.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

import msgspec

from microos._base import limits
from microos._base.types import NodeId
from microos._net.outbox import FrameQueue
from microos.gossip.members import GossipMember
from microos.raft.autopilot import MemberHealth
from microos.raft.entry import Configuration
from microos.raft.quorum import failure_tolerance


class QueueStatistics(msgspec.Struct, frozen=True):
    """One bounded queue."""

    name: str
    size: int
    """With the policy `wait`, it includes the waiting callers and can exceed the bound."""
    bound: int
    policy: Literal["wait", "refuse", "drop_newest", "drop_oldest", "latest"]
    """The effect of a full queue: the caller waits or is rejected, one end is dropped, or only
    the newest state is kept."""
    drops: int


class NodeStatistics(msgspec.Struct, frozen=True):
    """One node's view of itself and of the cluster."""

    node: str
    name: str
    address: str
    cluster: str
    """The cluster id in hex; empty until the node belongs to a cluster."""
    ready: bool
    reason: str
    """Why the node is not ready or has no leader, in one sentence; else empty."""
    role: str
    leader: str
    """Name of the Raft leader; empty if none is known."""
    raft_term: int
    raft_commit_index: int
    raft_applied_index: int
    raft_last_index: int
    voters: tuple[str, ...]
    """While the configuration changes (joint consensus), the old and the new voters."""
    voters_may_fail: int
    """How many more voters may fail before the group loses its quorum."""
    learners: tuple[str, ...]
    cluster_version: int
    """Features of higher levels are refused, because some members do not know them yet."""
    version_held_by: tuple[str, ...]
    """Names of the members that run an older version of microos than this node."""
    members_alive: int
    members_suspect: int
    members_dead: int
    """Does not count members whose name a newer member uses; nor does `members_left`."""
    members_left: int
    sessions: int
    health_score: int
    """Lifeguard's local health score: 0 is healthy; a high score means that this node is slow."""
    storage: str
    """`ok`, `full` or `failed`."""
    queues: tuple[QueueStatistics, ...]
    counters: dict[str, int]
    other_clusters: tuple[str, ...] = ()
    """Nodes with the same label and secret that belong to other clusters, one of each."""


def link_queues(
    outboxes: Mapping[NodeId, FrameQueue], members: Sequence[GossipMember]
) -> Iterator[QueueStatistics]:
    """Yield the queue of each link, under the name of the node at its other end."""
    names = names_of(members)
    for node_id, outbox in outboxes.items():
        name, bound = f"links.{names.get(node_id, node_id)}", limits.LINK_OUTBOX_FRAMES
        yield QueueStatistics(name, len(outbox), bound, "refuse", outbox.drops)


def voters_may_fail(configuration: Configuration, group: Mapping[NodeId, MemberHealth]) -> int:
    """Return how many more voters may fail before the group loses its quorum.

    Args:
        group: All members, as the autopilot sees them.
    """
    if not configuration.voters:
        return 0
    able = {node_id for node_id, view in group.items() if view.state == "alive" and view.writable}
    return max(0, failure_tolerance(configuration, able))


def names_of(members: Sequence[GossipMember]) -> dict[NodeId, str]:
    return {member.node_id: member.name for member in members}
