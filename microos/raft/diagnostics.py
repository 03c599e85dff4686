"""Diagnostic events emitted by the Raft core.

They are part of a turn's effects and feed the log, the metrics, the simulator's trace and the
tests. No decision ever depends on them.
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
    """The member's current term, not the one it is campaigning for."""


class BecameCandidate(msgspec.Struct, frozen=True):
    term: Term


class BecameLeader(msgspec.Struct, frozen=True):
    _logged_as = ("info", "became_leader")

    term: Term


class SteppedDown(msgspec.Struct, frozen=True):
    """The leader stepped down. `reason` is `higher_term`, `quorum`, `removed` or `stalled`."""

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
    """The member's term, not the entry's."""


class LogTruncated(msgspec.Struct, frozen=True):
    """Conflicting entries from `index` onward were removed. They had never been committed."""

    index: Index


class FollowerProbeStarted(msgspec.Struct, frozen=True):
    """The leader is probing for the point where a follower's log matches its own."""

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
    """The log now starts at `first`."""

    first: Index


class ConfigurationChanged(msgspec.Struct, frozen=True):
    """The latest configuration in the log changed. It can be overwritten until it is committed."""

    _logged_as = ("info", "configuration_changed")

    configuration: Configuration


class ReadConfirmed(msgspec.Struct, frozen=True):
    """A quorum acknowledged heartbeat round `round`, confirming `count` reads."""

    round: int
    count: int


class DiskStalled(msgspec.Struct, frozen=True):
    """A write still isn't durable `age` seconds after it was submitted to storage."""

    _logged_as = ("warning", "stalled")

    since: float
    age: float


class LateWake(msgspec.Struct, frozen=True):
    """The core was woken `by` seconds late, so missing heartbeats prove nothing."""

    by: float


RaftDiagnostic: TypeAlias = (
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
