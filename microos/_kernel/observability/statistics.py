"""Immutable snapshots of a running node's statistics.

A snapshot lists each of the node's queues, along with its size limit, overflow policy and drop
count.

Threads: any.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from microos._base import limits
from microos._base.types import NodeId
from microos._kernel.net.send_queue import FrameQueue
from microos.gossip.members import GossipMember
from microos.raft.entry import Configuration
from microos.raft.health import MemberHealth
from microos.raft.quorum import failure_tolerance


class QueueStatistics(msgspec.Struct, frozen=True):
    """The state of one of a node's bounded queues.

    Example:
        >>> queues = {queue.name: queue for queue in node.statistics().queues}
        >>> pending = queues["calls.pending"]
        >>> pending.policy, pending.drops
        ('wait', 0)
    """

    name: str
    """The queue's name, such as `calls.pending`."""
    size: int
    """The current length. With the `wait` policy, this includes blocked callers and can exceed
    `bound`.
    """
    bound: int
    """The queue's capacity."""
    policy: Literal["wait", "reject", "drop_newest", "drop_oldest", "latest"]
    """What happens when the queue is full: the caller waits (`wait`) or is rejected (`reject`), an
    item is discarded (`drop_newest`, `drop_oldest`), or only the most recent state is kept
    (`latest`).
    """
    drops: int
    """The number of items that were discarded, were rejected, or timed out while waiting."""


class RaftStatus(NamedTuple):
    """A node's Raft role and log position, as reported in its statistics."""

    role: str
    term: int
    commit_index: int
    applied_index: int
    last_index: int


class NodeStatistics(msgspec.Struct, frozen=True):
    """A snapshot of a node's state and its view of the cluster, returned by `node.statistics()`.

    Example:
        >>> statistics = node.statistics()
        >>> statistics.members_alive, statistics.members_dead, statistics.storage
        (1, 0, 'ok')
    """

    node: str
    """The node's unique ID."""
    name: str
    """The node's name."""
    address: str
    """The `HOST:PORT` at which other nodes reach this one."""
    cluster: str
    """The cluster ID in hex, or an empty string until the node belongs to a cluster."""
    ready: bool
    """Whether the node has caught up with the Raft log and its storage is usable."""
    reason: str
    """A sentence explaining why the node isn't ready or has no leader, or an empty string."""
    role: str
    """The node's role, such as `leader` or `follower`, or an empty string before it joins."""
    leader: str
    """The name of the Raft leader, or an empty string if none is known."""
    raft_term: int
    """The current Raft term."""
    raft_commit_index: int
    """The index of the last log entry known to be committed."""
    raft_applied_index: int
    """The index of the last log entry that this node has applied."""
    raft_last_index: int
    """The index of the last entry in this node's log."""
    voters: tuple[str, ...]
    """The names of the voters, including both the old and the new set during joint consensus."""
    voters_may_fail: int
    """How many more voters can fail before the Raft group loses its quorum."""
    learners: tuple[str, ...]
    """The names of the members that replicate the log without voting."""
    cluster_version: int
    """The cluster version. Features that need a higher one are disabled until all nodes upgrade."""
    version_held_by: tuple[str, ...]
    """The names of the members that run an older version of microos than this node."""
    members_alive: int
    """The number of live members, including this node."""
    members_suspect: int
    """The number of members that are suspected of having failed."""
    members_dead: int
    """The number of members declared dead, unless replaced by a member with the same name."""
    members_left: int
    """The number of members that left cleanly, unless replaced by a member with the same name."""
    sessions: int
    """The number of open sessions in the cluster."""
    health_score: int
    """The Lifeguard local health score: 0 is healthy, and a high score means this node is slow."""
    storage: str
    """The state of the node's storage: `ok`, `full` or `failed`."""
    queues: tuple[QueueStatistics, ...]
    """The state of each of the node's bounded queues."""
    counters: dict[str, int]
    """Cumulative event counts since the node started, by name."""
    other_clusters: tuple[str, ...] = ()
    """The foreign clusters that tried to connect with this cluster's label and secret.

    Each cluster is identified by the name and address of one of its nodes.
    """


def link_queues(
    send_queues: Mapping[NodeId, FrameQueue], members: Sequence[GossipMember]
) -> Iterator[QueueStatistics]:
    """Yield statistics for each link's send queue, named after the peer."""
    names = names_of(members)
    for node_id, send_queue in send_queues.items():
        name = f"links.{names.get(node_id, node_id)}"
        bound = limits.LINK_QUEUE_FRAMES
        yield QueueStatistics(name, len(send_queue), bound, "reject", send_queue.drops)


def voters_may_fail(configuration: Configuration, group: Mapping[NodeId, MemberHealth]) -> int:
    """Return how many more voters can fail before the group loses its quorum.

    Args:
        group: The autopilot's view of all members.
    """
    if not configuration.voters:
        return 0
    able = {
        node_id for node_id, health in group.items() if health.state == "alive" and health.writable
    }
    return max(0, failure_tolerance(configuration, able))


def names_of(members: Sequence[GossipMember]) -> dict[NodeId, str]:
    """Return the known names. A member of which this node heard only the death has none."""
    return {member.node_id: member.name for member in members if member.name}
