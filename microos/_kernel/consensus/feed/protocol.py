"""The protocol that members (`streamer.py`) use to stream state to clients and observers."""

from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.types import INDEX_BITS, Index, NodeId
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import RaftEntry, SnapshotMark
from microos.raft.lineage import LeaderPeriod, leader_period_at

FEED = "microos.feed"
"""The endpoint that responds to a `FeedRequest` with a stream of `FeedResponse` messages."""

COMMIT = "microos.commit"
"""The endpoint that commits a `CommitRequest` and returns a `CommitResponse`."""

VACANCY = "microos.vacancy"
"""The endpoint that returns whether the member is the leader and has room for a busy client."""

BARRIER = "microos.barrier"
"""The endpoint that returns a read index, which covers everything committed so far."""

BACKUP = "microos.take_backup"
"""The endpoint that streams a backup file, and then returns what it lacks."""

FREE_SPACE = "microos.free_space"
"""The endpoint that returns the bytes that are left on a member's disk, before a restore."""

IS_REPLACED = "microos.replaced"
"""The endpoint that returns whether a `FeedRequest`'s position belongs to a replaced timeline."""

FRESHNESS = "microos.freshness"
"""Like `BARRIER`, but ignores routine entries, and reuses a confirmation for `CONFIRMATION_AGE`."""

CONFIRMATION_AGE = 1.0
"""Seconds between the read barriers with which a member confirms its own state. It reuses them to
respond to freshness checks, so that the leader's load doesn't grow with the number of clients.
"""

SLOW_LINK = (
    "if this persists, its link is slower than the cluster's writes, so give it more bandwidth or "
    "write less"
)
"""The advice for a node that is catching up."""

_Cluster = Annotated[bytes, msgspec.Meta(max_length=16)]
_Epoch = Annotated[int, msgspec.Meta(ge=0)]
_Position = Annotated[Index, msgspec.Meta(ge=0)]


class FeedRequest(msgspec.Struct, frozen=True, array_like=True):
    """Requests the state stream, resuming at `index` if the member still has those entries."""

    cluster: _Cluster = b""
    """The cluster ID, or empty if the client has no state yet."""
    epoch: _Epoch = 0
    """The epoch in which the Raft log began. A restore doesn't change it."""
    index: _Position = Index(0)
    needs_all: bool = False
    """Whether to send a full snapshot of all state machines and then end the stream.

    A node requests this after it has been added to the Raft group.
    """
    leader_period: LeaderPeriod | None = None
    """The leader period that `index` belongs to, which identifies the client's timeline."""
    needs_snapshot: bool = False
    """Whether the client's state is unusable. Its position then only identifies its timeline."""
    wants_last_known: bool = False
    """Whether to send only a snapshot, even without a quorum (`last_known.py`)."""


def position_of(cluster: bytes, state_machines: CompositeStateMachine) -> FeedRequest:
    """Return the request that resumes after the last entry that `state_machines` have applied."""
    period = leader_period_at(state_machines.leader_periods, state_machines.applied)
    epoch = state_machines.log_epoch
    return FeedRequest(cluster, epoch, state_machines.applied, leader_period=period)


class FeedSnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """One chunk of a snapshot."""

    cluster: _Cluster
    epoch: _Epoch
    """As in `FeedRequest`."""
    index: _Position
    data: bytes
    is_last: bool
    mark: SnapshotMark | None = None
    """The snapshot's position. Only set on the last chunk of a full snapshot (see `needs_all`)."""


class FeedEntries(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The next entries that the member has applied."""

    leader: NodeId
    """The leader's node ID, or an empty string if there is no leader."""
    entries: tuple[RaftEntry, ...]


class FeedTimelineReplaced(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Opens a stream whose state doesn't continue the client's. A snapshot follows."""

    cluster: _Cluster
    epoch: Annotated[int, msgspec.Meta(ge=1, lt=1 << 25)]
    """The cluster's current epoch."""
    forked_at: Annotated[Index, msgspec.Meta(ge=0, lt=1 << INDEX_BITS)]
    """The first index at which the two timelines differ, as far as the member can tell."""


class CommitRequest(msgspec.Struct, frozen=True, array_like=True):
    """Commands from a client or observer, which are committed as separate entries."""

    commands: Annotated[
        list[bytes], msgspec.Meta(min_length=1, max_length=limits.COMMAND_BATCH_SIZE)
    ]
    """The encoded `LogCommand`s."""
    applied: _Position = Index(0)
    """The client's applied index, if it wants the next entries piggybacked on the response."""


class CommitResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response from `COMMIT`."""

    index: Index
    """The log index that the client must apply before the commands' effects are visible to it."""
    results: list[bytes]
    entries: tuple[RaftEntry, ...] = ()
    """The entries that follow `CommitRequest.applied`. The stream may repeat them."""


FeedResponse = FeedSnapshotChunk | FeedEntries | FeedTimelineReplaced
decode_commit_request: Decoder[CommitRequest] = Decoder(CommitRequest)
decode_commit_response: Decoder[CommitResponse] = Decoder(CommitResponse)
decode_feed_request: Decoder[FeedRequest] = Decoder(FeedRequest)
decode_index: Decoder[Index] = Decoder(_Position)
decode_vacancy: Decoder[bool] = Decoder(bool)
