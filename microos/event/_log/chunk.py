"""Chunks: indexed segments of the event log, each about 1 MiB in size.

    event log:  [chunk][chunk][chunk][open chunk]◀─ new events

Only the open chunk is mutable. Closed chunks are identical on every node and are stored in their
own files (`event/_log/state_machine.py`), so a snapshot of the state machine only has to refer to
them.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from math import inf

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos.errors import RemoteProtocolError
from microos.event._record import PARTITIONS, EventRecord, StoredEvent, decode_record, key_hash
from microos.event._topic import PLATFORM_PREFIX, matches_any

ALL_PARTITIONS = (1 << PARTITIONS) - 1


class EventFilter(msgspec.Struct, frozen=True, array_like=True):
    """The criteria that an event must meet to be returned by a read or a search."""

    patterns: tuple[str, ...] = ("**",)
    """Topic patterns, at least one of which must match."""
    partitions: int = ALL_PARTITIONS
    """A bit mask of the partitions to include."""
    key: str = ""
    """The `key` and `origin` filters are ignored when empty."""
    origin: str = ""
    since: float = 0.0
    until: float = inf
    """`since` and `until` restrict the range of publication times, in Unix time."""
    metadata: dict[str, str] = {}
    """Metadata entries that the event must contain."""
    platform_after: int = 0
    """Events on platform topics match only if their position is greater than this one."""

    def matches_topic(self, topic: str) -> bool:
        """Return whether any of the patterns matches `topic`."""
        return matches_any(self.patterns, topic)

    @property
    def needs_record(self) -> bool:
        """Whether matching requires decoding each record, because the chunk index isn't enough."""
        has_time_range = self.since > 0 or self.until < inf
        return has_time_range or bool(self.key or self.origin or self.metadata)

    def matches_record(self, record: EventRecord) -> bool:
        """Return whether a record matches, assuming that its topic and partition already do."""
        return (
            self.key in ("", record.key)
            and self.origin in ("", record.origin)
            and self.since <= record.time / 1e6 < self.until
            and self.metadata.items() <= record.metadata.items()
        )


class _ChunkFile(msgspec.Struct, frozen=True, array_like=True):
    topics: tuple[str, ...]
    positions: list[int]
    numbers: list[int]
    keys: list[int]
    records: list[bytes]


_decode: Decoder[_ChunkFile] = Decoder(_ChunkFile)


class EventChunk:
    """A run of events in log order, indexed by position, topic and key hash."""

    def __init__(self) -> None:
        self.topics: dict[str, int] = {}
        """Maps each topic to its number within this chunk."""
        self.size = 0
        """The total size of the records in bytes."""
        self._positions = array("Q")
        self._numbers = array("H")
        """The topic number of each event."""
        self._keys = array("I")
        """The key hash of each event, which also determines its partition."""
        self._records: list[bytes] = []

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[StoredEvent]:
        return map(StoredEvent, self._positions, self._keys, self._records)

    @property
    def bounds(self) -> tuple[int, int]:
        """The positions of the first and last events. The chunk must not be empty."""
        return self._positions[0], self._positions[-1]

    def with_topics(self) -> Iterator[tuple[str, StoredEvent]]:
        """Yield each event with its topic, without decoding it."""
        topics = list(self.topics)
        return zip(map(topics.__getitem__, self._numbers), self, strict=True)

    def topic_ends(self) -> dict[str, int]:
        """Return the position of each topic's last event."""
        topics = list(self.topics)
        ends = dict(zip(self._numbers, self._positions, strict=True))
        return {topics[number]: position for number, position in ends.items()}

    def topic_sizes(self) -> dict[str, int]:
        """Return the total size of each topic's events in bytes."""
        sizes = dict.fromkeys(self.topics, 0)
        for topic, stored in self.with_topics():
            sizes[topic] += len(stored.record)
        return sizes

    def add(self, topic: str, stored: StoredEvent) -> None:
        self._positions.append(stored.position)
        self._numbers.append(self.topics.setdefault(topic, len(self.topics)))
        self._keys.append(stored.key)
        self._records.append(stored.record)
        self.size += len(stored.record)

    def indexes(self, after: int, *, reverse: bool = False) -> range:
        """Return the indexes of the events that follow position `after`.

        With `reverse`, return the indexes of the events that precede it instead, newest first.
        """
        if reverse:
            return range(bisect_left(self._positions, after) - 1, -1, -1)
        return range(bisect_right(self._positions, after), len(self._records))

    def select(self, event_filter: EventFilter, indexes: range) -> Iterator[StoredEvent]:
        """Yield the events at `indexes` that match the filter."""
        # Each topic is examined only once. These two lists are indexed by topic number.
        topic_is_wanted = [event_filter.matches_topic(topic) for topic in self.topics]
        partition_mask = event_filter.partitions
        if not any(topic_is_wanted) or partition_mask == 0:
            return
        # Only platform topics have a lower bound. The others get 0, which precedes every position.
        wanted_after = [
            event_filter.platform_after if topic.startswith(PLATFORM_PREFIX) else 0
            for topic in self.topics
        ]

        # `key_hash` uses the position only for events without a key, so any will do here.
        wanted_hash = key_hash(event_filter.key, position=0) if event_filter.key else None
        needs_record = event_filter.needs_record
        topic_numbers = self._numbers

        for i in indexes:
            topic_number = topic_numbers[i]
            if not topic_is_wanted[topic_number]:
                continue
            event_hash = self._keys[i]
            if wanted_hash is not None and event_hash != wanted_hash:
                continue
            partition = event_hash % PARTITIONS
            partition_is_wanted = (partition_mask >> partition) & 1
            if not partition_is_wanted:
                continue
            position = self._positions[i]
            if position <= wanted_after[topic_number]:
                continue
            # Decoding is the expensive test, so it comes last. It also catches hash collisions.
            if needs_record and not event_filter.matches_record(decode_record(self._records[i])):
                continue
            yield StoredEvent(position, event_hash, self._records[i])

    def encode(self) -> bytes:
        """Return the contents of the chunk's file. The encoding is deterministic."""
        return encode(
            _ChunkFile(
                tuple(self.topics),
                self._positions.tolist(),
                self._numbers.tolist(),
                self._keys.tolist(),
                self._records,
            )
        )


def decode_chunk(data: bytes) -> EventChunk:
    """Decode the contents of a chunk file.

    Raises:
        RemoteProtocolError: If `data` is not a valid chunk.
    """
    file = _decode(data)
    chunk = EventChunk()
    try:
        chunk._positions = array("Q", file.positions)
        chunk._numbers = array("H", file.numbers)
        chunk._keys = array("I", file.keys)
    except (OverflowError, TypeError) as error:
        raise RemoteProtocolError(f"malformed event chunk: {error}") from error
    chunk._records = file.records
    chunk.topics = {topic: number for number, topic in enumerate(file.topics)}
    chunk.size = sum(map(len, file.records))
    lengths = {len(column) for column in (file.positions, file.numbers, file.keys, file.records)}
    has_unknown_topic = max(file.numbers, default=-1) >= len(chunk.topics)
    if len(lengths) > 1 or has_unknown_topic:
        raise RemoteProtocolError("malformed event chunk: incomplete index")
    return chunk
