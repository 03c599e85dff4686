"""The endpoints and messages through which a member (`streamer.py`) serves its followers."""

from __future__ import annotations

from typing import Annotated

import msgspec

from microos._base.codec import Decoder
from microos._base.types import Index, NodeId
from microos.raft.entry import RaftEntry, SnapshotMark

FEED = "microos.feed"
"""Endpoint of members: answers `FeedRequest` with a stream of `FeedSnapshotChunk` and `FeedEntries`."""

COMMIT = "microos.commit"
"""Endpoint of members: commits a command of a client, and answers with `CommitResponse`."""

BARRIER = "microos.barrier"
"""Endpoint of members: the index up to which everything is committed now (read index)."""

PROBE = "microos.probe"
"""Endpoint of members: like `BARRIER`, but reuses a confirmation for `PROBE_AGE` seconds."""

MEMBER_TIMEOUT = 2.0
"""A member that is not in the group, has no leader or does not answer for so long is left [s]."""

PROBE_AGE = 1.0
"""Seconds for which all probes of a member share one read barrier, so that the leader's load
doesn't grow with the number of clients."""

_Cluster = Annotated[bytes, msgspec.Meta(max_length=16)]
_Epoch = Annotated[int, msgspec.Meta(ge=0)]
_Position = Annotated[Index, msgspec.Meta(ge=0)]


class FeedRequest(msgspec.Struct, frozen=True, array_like=True):
    """The position of a client: the stream continues there if the member has the next entries."""

    cluster: _Cluster = b""
    """Its id; empty if the client has no state."""
    epoch: _Epoch = 0
    index: _Position = Index(0)
    needs_all: bool = False
    """The group has taken this node. It gets the state of all machines, and the stream ends."""


class FeedSnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A part of a snapshot."""

    cluster: _Cluster
    epoch: _Epoch
    index: _Position
    data: bytes
    is_last: bool
    mark: SnapshotMark | None = None
    """With the last chunk of the state of all machines."""


class FeedEntries(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The next entries, which the member has applied."""

    leader: NodeId
    """Empty if there is none."""
    entries: tuple[RaftEntry, ...]


class CommitResponse(msgspec.Struct, frozen=True, array_like=True):
    """The answer of `COMMIT`."""

    index: Index
    """The client has the effects of the command once it has applied this entry."""
    result: bytes


FeedResponse = FeedSnapshotChunk | FeedEntries
decode_commit_response: Decoder[CommitResponse] = Decoder(CommitResponse)
decode_feed_request: Decoder[FeedRequest] = Decoder(FeedRequest)
decode_index: Decoder[Index] = Decoder(_Position)
