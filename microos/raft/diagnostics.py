"""Events that a member of a Raft group reports, as small frozen values.

They feed the log, the metrics, the simulator's trace and the tests. Notes are part of
the effects of a turn. No decision depends on them.
"""

from typing import TypeAlias

import msgspec

from microos._base.types import Index, NodeId, Term
from microos.raft.entry import Configuration


class BecameFollower(msgspec.Struct, frozen=True):
    term: Term
    leader: NodeId | None


class BecamePreCandidate(msgspec.Struct, frozen=True):
    term: Term
    """The member's current term, not the one it asks for."""


class BecameCandidate(msgspec.Struct, frozen=True):
    term: Term


class BecameLeader(msgspec.Struct, frozen=True):
    _logged_as = ("info", "became_leader")

    term: Term


class SteppedDown(msgspec.Struct, frozen=True):
    """The member is no longer leader. Reasons: `higher_term`, `quorum`, `removed`, `stalled`."""

    _logged_as = ("info", "stepped_down")

    term: Term
    reason: str


class TermChanged(msgspec.Struct, frozen=True):
    term: Term


class LeaderChanged(msgspec.Struct, frozen=True):
    _logged_as = ("info", "leader_changed")

    leader: NodeId | None
    term: Term


class VoteGranted(msgspec.Struct, frozen=True):
    term: Term
    to: NodeId


class CommitAdvanced(msgspec.Struct, frozen=True):
    index: Index
    term: Term
    """Term of the member, not of the entry."""


class LogTruncated(msgspec.Struct, frozen=True):
    """The log was truncated from `index` on. The removed entries were never committed."""

    index: Index


class FollowerProbeStarted(msgspec.Struct, frozen=True):
    """The leader must find out where a follower's log matches its own."""

    node_id: NodeId
    next: Index


class SnapshotStarted(msgspec.Struct, frozen=True):
    """A follower needs a snapshot."""

    node_id: NodeId
    index: Index


class SnapshotRestored(msgspec.Struct, frozen=True):
    _logged_as = ("info", "snapshot_restored")

    index: Index


class LogCompacted(msgspec.Struct, frozen=True):
    """The log now begins at `first`."""

    first: Index


class ConfigurationChanged(msgspec.Struct, frozen=True):
    """The log has a new newest configuration. It can be replaced until it is committed."""

    _logged_as = ("info", "configuration_changed")

    configuration: Configuration


class ReadConfirmed(msgspec.Struct, frozen=True):
    """A majority has answered heartbeat round `round`, which confirms `count` reads."""

    round: int
    count: int


class DiskStalled(msgspec.Struct, frozen=True):
    """A write is not durable `age` seconds after it was handed to storage."""

    _logged_as = ("warning", "stalled")

    since: float
    age: float


class LateWake(msgspec.Struct, frozen=True):
    """The core was woken `by` seconds late, so missing heartbeats prove nothing."""

    by: float


Note: TypeAlias = (
    BecameFollower
    | BecamePreCandidate
    | BecameCandidate
    | BecameLeader
    | SteppedDown
    | TermChanged
    | LeaderChanged
    | VoteGranted
    | CommitAdvanced
    | LogTruncated
    | FollowerProbeStarted
    | SnapshotStarted
    | SnapshotRestored
    | LogCompacted
    | ConfigurationChanged
    | ReadConfirmed
    | DiskStalled
    | LateWake
)
