"""Diagnostic events emitted by the Raft core.

They are returned with each turn's effects and are used for logging, metrics, simulation traces and
tests. They never influence the core's behavior.
"""

import msgspec

from microos._base.types import Index, NodeId, Term
from microos.raft.entry import Configuration


class BecameFollower(msgspec.Struct, frozen=True):
    term: Term
    leader: NodeId | None


class BecamePreCandidate(msgspec.Struct, frozen=True):
    term: Term
    """The member's current term, which is one less than the term it is campaigning for."""


class BecameCandidate(msgspec.Struct, frozen=True):
    term: Term


class BecameLeader(msgspec.Struct, frozen=True):
    _logged_as = ("info", "became_leader")

    term: Term


class SteppedDown(msgspec.Struct, frozen=True):
    """The leader stepped down.

    `reason` is `higher_term`, `quorum`, `removed`, `stalled` or `restored`.
    """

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
    """The member's current term, which may differ from the term of the committed entry."""


class LogTruncated(msgspec.Struct, frozen=True):
    """Conflicting entries from `index` onward were removed. They had never been committed."""

    index: Index


class BacktrackingStarted(msgspec.Struct, frozen=True):
    """The leader is backtracking to the point where a follower's log matches its own."""

    node_id: NodeId
    next: Index


class SnapshotStarted(msgspec.Struct, frozen=True):
    """The leader started sending a snapshot to a follower."""

    node_id: NodeId
    index: Index


class FollowerTooSlow(msgspec.Struct, frozen=True):
    """A follower that is catching up keeps falling further behind."""

    _logged_as = ("warning", "follower_too_slow")

    node_id: NodeId
    lag: int
    """The number of entries that the follower lacks."""
    advice: str = (
        "the cluster writes faster than this follower's link or disk can keep up with; give it "
        "more bandwidth, write less, or set raft.observer on it so that it doesn't receive events "
        "and durable buckets; if only the snapshot takes too long, raise raft.catch_up_bytes"
    )


class SnapshotRestored(msgspec.Struct, frozen=True):
    _logged_as = ("info", "snapshot_restored")

    index: Index


class LogCompacted(msgspec.Struct, frozen=True):
    """The Raft log was compacted and now starts at index `first`."""

    first: Index


class ConfigurationChanged(msgspec.Struct, frozen=True):
    """The Raft configuration changed. The change may be rolled back until it is committed."""

    _logged_as = ("info", "configuration_changed")

    configuration: Configuration


class ReadConfirmed(msgspec.Struct, frozen=True):
    """A quorum acknowledged heartbeat round `round`, confirming `count` reads."""

    round: int
    count: int


class DiskStalled(msgspec.Struct, frozen=True):
    """A write still isn't durable `age` seconds after it was submitted to storage."""

    _logged_as = ("warning", "stalled")

    age: float


class LateWake(msgspec.Struct, frozen=True):
    """A timer fired `by` seconds late, so missed heartbeats aren't treated as a peer failure."""

    by: float


RaftDiagnostic = (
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
    | BacktrackingStarted
    | SnapshotStarted
    | FollowerTooSlow
    | SnapshotRestored
    | LogCompacted
    | ConfigurationChanged
    | ReadConfirmed
    | DiskStalled
    | LateWake
)
