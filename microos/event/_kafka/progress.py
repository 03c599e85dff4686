"""The consumer core for Kafka's partitions, and its progress in the form of committed offsets.

    offset:    0  1  2  3  4  5  6         committed offset: 2
    handled:   ✓  ✓  ·  ✓  ·  ✓            metadata: read up to 5; 2 and 4 are pending

The committed offset is contiguous, so any Kafka tool or consumer can rely on it. The commit's
metadata holds the rest of a `PartitionProgress`, which lets the partition's next owner skip what
has been handled, continue counting attempts, and tell whether its predecessor crashed.
"""

import zlib
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, pairwise
from math import inf
from operator import attrgetter

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.limits import MIB
from microos.event._groups.commands import PartitionProgress, UnackedEvent
from microos.event._groups.delivery import TOO_MANY_UNDECODABLE, ConsumerCore
from microos.event._groups.partition import OwnedPartition
from microos.event._record import StoredEvent

MARK = "microos1:"

METADATA_MAX = 4000
"""Brokers reject more than `offset.metadata.max.bytes`, which is 4,096 by default."""

EVENT_OVERHEAD = 320
QUEUE_OVERHEAD = 704
"""The bytes of bookkeeping for each event in memory, and for each key's queue."""

RUNNING_COPIES = 3
"""A running event's value also exists as a decoded record, as arguments, and in the handler."""


class CommitOrigin(msgspec.Struct, frozen=True, array_like=True):
    """Which cluster has made a commit, and for which topic. See `group_offsets.py`."""

    cluster_id: bytes
    cluster: str
    time: float
    """The Unix time of the commit."""
    hold: float
    """Seconds for which other clusters must leave the group alone, which may be infinite."""
    topic_id: str = ""
    kafka_id: str = ""
    """The ID of the Kafka cluster that has the topic."""


class _OffsetMetadata(msgspec.Struct, frozen=True, array_like=True):
    """A `PartitionProgress` whose positions are relative to the committed offset."""

    position: int
    crashes: int
    is_released: bool
    gaps: list[int]
    """The distance of each pending event from the previous one, which compresses well."""
    attempted: dict[int, tuple[int, bool, int]]
    """Events' `attempts`, `is_running` and `crashes`, by position, where they aren't all zero."""
    undecodable_since: dict[int, int] = {}
    """Events' `undecodable_since`, keyed like `attempted`, where it isn't zero."""
    retry_at: list[int] = []
    """For each pending event, in order."""
    origin: CommitOrigin | None = None


def to_commit(
    progress: PartitionProgress, base: int, origin: CommitOrigin | None = None
) -> tuple[int, str]:
    """Return the offset and the metadata to commit for a partition with a base position."""
    pending = sorted(progress.pending, key=attrgetter("position"))
    read_until = progress.position
    first_unhandled = pending[0].position if pending else read_until + 1
    text = _encode_metadata(progress, pending, first_unhandled, read_until, origin)

    # Until the metadata fits, treat the later half of the pending events as unread, at the price of
    # redelivering some. Without pending events, it always fits.
    while len(text) > METADATA_MAX:
        half = len(pending) // 2
        read_until = pending[half].position - 1
        pending = pending[:half]
        text = _encode_metadata(progress, pending, first_unhandled, read_until, origin)
    return first_unhandled - base, text


def _encode_metadata(
    progress: PartitionProgress,
    pending: list[UnackedEvent],
    first_unhandled: int,
    read_until: int,
    origin: CommitOrigin | None,
) -> str:
    """Encode a partition's progress, with `pending` and `read_until` in place of its own."""
    positions = [first_unhandled, *(each.position for each in pending)]
    metadata = _OffsetMetadata(
        position=read_until - first_unhandled,
        crashes=progress.crashes,
        is_released=progress.releases,
        gaps=[later - earlier for earlier, later in pairwise(positions)],
        attempted={
            each.position - first_unhandled: (each.attempts, each.is_running, each.crashes)
            for each in pending
            if each.attempts or each.is_running or each.crashes
        },
        undecodable_since={
            each.position - first_unhandled: each.undecodable_since
            for each in pending
            if each.undecodable_since
        },
        retry_at=[each.retry_at for each in pending],
        origin=origin,
    )
    compressed = zlib.compress(msgspec.msgpack.encode(metadata), level=1)
    return MARK + b64encode(compressed).decode()


def from_commit(offset: int, text: str | None, base: int) -> PartitionProgress:
    """Reverse `to_commit`, leaving the partition number at 0.

    If another kind of consumer or a tool committed the offset, its metadata is ignored.
    """
    first = base + offset
    if metadata := _decode_metadata(text):
        with suppress(ValueError):
            retry_times = metadata.retry_at or [0] * len(metadata.gaps)
            pending = tuple(
                UnackedEvent(
                    first + distance,
                    *metadata.attempted.get(distance, (0, False, 0)),
                    metadata.undecodable_since.get(distance, 0),
                    retry_at,
                )
                for distance, retry_at in zip(accumulate(metadata.gaps), retry_times, strict=True)
            )
            position = first + metadata.position
            return PartitionProgress(0, position, pending, metadata.crashes, metadata.is_released)
    return PartitionProgress(0, first - 1, releases=True)


def origin_of(text: str | None) -> CommitOrigin | None:
    """Return the origin in a commit's metadata, if it has one."""
    metadata = _decode_metadata(text)
    return None if metadata is None else metadata.origin


def _decode_metadata(text: str | None) -> _OffsetMetadata | None:
    if text and text.startswith(MARK):
        with suppress(*DECODE_ERRORS, ValueError, zlib.error):
            # Any client of the broker can commit metadata. If it is cut short, it doesn't decode.
            compressed = b64decode(text.removeprefix(MARK))
            data = zlib.decompressobj().decompress(compressed, limits.FRAME_MAX)
            return msgspec.msgpack.decode(data, type=_OffsetMetadata)
    return None


def without_expired(progress: PartitionProgress, first: int) -> tuple[PartitionProgress, int]:
    """Advance to the first retained position, and count the unhandled events before it."""
    pending = tuple(each for each in progress.pending if each.position >= first)
    position = max(progress.position, first - 1)
    expired = len(progress.pending) - len(pending) + position - progress.position
    return msgspec.structs.replace(progress, position=position, pending=pending), expired


class KafkaConsumerCore(ConsumerCore):
    """A core that accepts every event it is given, because Kafka can't reread a single key.

    `Backpressure` bounds its memory instead.
    """

    _partition_count = 1 << 32
    _can_reread = False
    _held_events_max = 384
    _held_bytes_max = MIB
    waits_for_read = False

    def push(self, number: int, events: Sequence[StoredEvent], until: int) -> None:
        """Accept all of a partition's events up to a position."""
        partition = self._partitions.get(number)
        if partition is None or partition.is_revoked:
            return
        # The core finds an event's partition from its key modulo `_partition_count`, so the
        # partition's number goes into the low bits of each key.
        for each in events:
            if each.position > partition.position or each.position in partition.inherited:
                self._accept(
                    partition, StoredEvent(each.position, each.key << 32 | number, each.record)
                )
        partition.has_progress |= until > partition.position
        self._buffer.advance(partition, until)
        if self.deadline < inf:
            self._make_room(partition)

    def _make_room(self, partition: OwnedPartition) -> None:
        """Give up on the undecodable events behind which too many others have queued up."""
        waiting = self._waiting_for_code(partition)
        waiting.sort(key=lambda event: len(self._buffer.queue_of(event)))
        while self._hold_too_much(waiting):
            event = waiting.pop()
            self._scheduler.remove({event.stored.position})
            event.attempts += 1  # As with any dead letter, the last attempt counts.
            self._give_up_waiting(event, TOO_MANY_UNDECODABLE)

    def touch(self, stored: StoredEvent | None = None) -> None:
        """Include an event's partition, or else any partition, in the next commit."""
        number = stored.key % self._partition_count if stored else next(iter(self._partitions), 0)
        if number in self._partitions:
            self._partitions[number].has_progress = True

    @property
    def has_write_ahead(self) -> bool:
        """Whether any events will start as soon as the last prepared commit has succeeded."""
        return self._scheduler.is_writing_ahead

    def backlogs(self) -> dict[int, int]:
        """Return the number of events in memory for each partition that has any."""
        return {
            each.number: len(each.pending) for each in self._partitions.values() if each.pending
        }

    def memory(self) -> int:
        """Return an estimate of the bytes that the events in memory take, once they are running."""
        count, size = self._buffer.count, self._buffer.size
        if not count:
            return 0
        queues = len(self._buffer.queues)
        may_run = min(queues, self._parallel)
        copies = RUNNING_COPIES * may_run * size // count
        return size + copies + EVENT_OVERHEAD * count + QUEUE_OVERHEAD * queues
