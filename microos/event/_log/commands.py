"""The commands of the event log's state machine, and their results.

The Raft log stores these, so their fields are only ever appended.
"""

from typing import Annotated

import msgspec

from microos._base import limits
from microos._kernel.consensus.retention import ClockReading, ClockTime
from microos.event._log.kept import Share
from microos.event._log.provenance import (
    PERIODS_KNOWN,
    ClusterIdText,
    EventPeriod,
    Position,
)

_Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class PublishEvents(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Append events to the log atomically."""

    records: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)]
    closes_old_chunk: bool = False
    """Whether to close the open chunk first if it is old, so that its events can expire.

    Always true in new entries. Those of format 4 and earlier lack it, and must replay to the same
    chunks.
    """
    wall: ClockTime | None = None
    """The publisher's wall clock, which entries of format 5 and earlier lack."""
    spares_needed: bool = False
    """Always true in new entries. `state_machine.py` explains those of format 6 and earlier."""
    cause: int = 0
    """The `group_tag` of the handler that has caused these events, if they have lacked room."""


class SetRetention(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Change the retention policy. Fields that are None keep their current value."""

    seconds: _Number | None = None
    size: _Number | None = None
    quotas: dict[str, _Number] = {}
    """Topics that aren't listed keep their current quota. A value of 0 removes the quota."""
    spares_needed: bool = False


class Retention(msgspec.Struct, frozen=True, array_like=True):
    """The cluster's retention policy for durable events, as returned by `Events.retention`.

    Example:
        >>> await node.events.retention(seconds=3600, quotas={"audit.login": 1_000_000})
        Retention(seconds=3600, size=1073741824, quotas={'audit.login': 1000000})
    """

    seconds: int = limits.EVENT_RETENTION_SECONDS
    """Events expire once they are this many seconds old. Defaults to 24 hours.

    An expired event is removed as soon as no consumer group needs it.
    """
    size: int = limits.EVENT_RETENTION_BYTES
    """The oldest events expire while the others exceed this many bytes. Defaults to 1 GiB."""
    quotas: dict[str, int] = {}
    """Size limits in bytes for individual topics. A topic at its quota rejects new events."""

    def _changed(self, by: SetRetention) -> Retention:
        """Return the policy that results from applying a command."""
        quotas = {topic: size for topic, size in {**self.quotas, **by.quotas}.items() if size}
        return Retention(
            self.seconds if by.seconds is None else by.seconds,
            self.size if by.size is None else by.size,
            quotas,
        )


class PausePublishing(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Pause publishing because most voters' disks are nearly full, or resume it."""

    is_paused: bool


class DiscardChunks(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Remove the closed chunks whose loss an operator has accepted."""

    firsts: Annotated[tuple[int, ...], msgspec.Meta(max_length=limits.EVENT_CHUNKS_MAX)]
    """The position of each chunk's first event."""
    digests: Annotated[tuple[int, ...], msgspec.Meta(max_length=limits.EVENT_CHUNKS_MAX)] = ()
    """Their digests, which format 6 lacks. A chunk's intact replacement may have the same start."""


class ReadPosition(msgspec.Struct, frozen=True, array_like=True):
    """How far we have read the events that a cluster has published in one epoch."""

    cluster_id: ClusterIdText
    position: Position


class CopyOffset(msgspec.Struct, frozen=True, array_like=True):
    """How far another cluster's log has been copied (`_peering/offsets.py`)."""

    cluster_id: ClusterIdText = ""
    position: Position = 0
    """This holds for all topics. Only format 5 stores it, but requests and responses use it too."""
    lost_at: float = 0.0
    """The Unix time at which events were last found to have been lost before they were copied."""
    topics: dict[str, tuple[ReadPosition, ...]] = {}
    """The offset of each topic or pattern."""
    backlog_end: ReadPosition | None = None
    """How far the log went while a topic had to wait, until that topic has caught up."""
    periods: Annotated[tuple[EventPeriod, ...], msgspec.Meta(max_length=PERIODS_KNOWN)] = ()
    periods_of: ClusterIdText = ""
    """`periods` are the latest that we have seen in the log of the cluster with this ID."""
    rollbacks: _Number = 0
    """How often the other cluster has reused positions that we had read."""


class CopyEvents(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Append a peering's events and move its offset, provided that the offset is still `old`."""

    peering: str
    old: CopyOffset
    new: CopyOffset
    records: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)]
    spares_needed: bool = False


class ExpireEvents(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Apply the retention policy although nothing is being published."""

    reading: ClockReading
    spares_needed: bool = False


class ThinChunks(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Replace some adjacent expired chunks with one that has the events which must be kept."""

    epoch: int
    """The epoch in which the leader chose them. A restore may bring back groups that need more."""
    until: Position
    """The leader has looked at all chunks up to this position, and left the others as they are."""
    files: Annotated[tuple[str, ...], msgspec.Meta(max_length=limits.EVENT_CHUNKS_MAX)] = ()
    kept: bytes = b""
    """The file of the new chunk, or empty if nothing remains."""
    removed: dict[str, Position] = {}
    """The newest event that is removed from each topic."""


class SetShare(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Record how full a group's share is."""

    group: Annotated[str, msgspec.Meta(max_length=limits.SERVICE_NAME_LENGTH)]
    share: Share | None
    """None if less than half of it is in use."""


class PublishResult(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The result of `PublishEvents` and `CopyEvents`. Threads: any."""

    positions: tuple[int, ...]
    repeated: tuple[int, ...] = ()
    """The indexes of the records that were duplicates, and so weren't appended."""

    def part(self, start: int, end: int) -> PublishResult:
        """Return the result for a slice of the records."""
        repeated = tuple(i - start for i in self.repeated if start <= i < end)
        return PublishResult(self.positions[start:end], repeated)


class RetentionResult(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The result of every other command."""

    retention: Retention


PolicyCommand = PublishEvents | CopyEvents | SetRetention | ExpireEvents
Command = PolicyCommand | PausePublishing | DiscardChunks | ThinChunks | SetShare
Result = PublishResult | RetentionResult
