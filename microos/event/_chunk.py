"""Chunks: consecutive events with an index, each about 1 MiB long.

    log of events:  [chunk][chunk][chunk][open chunk]◀─ new events

Only the open chunk changes. The others are equal on all nodes and are kept in files
(`event/_machine.py`), so a snapshot of the machine only names them.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from math import inf

import msgspec

from microos._base.codec import Decoder, encode
from microos.errors import RemoteProtocolError
from microos.event._record import PARTITIONS, EventRecord, StoredEvent, decode_record, key_hash
from microos.event._topic import PLATFORM_PREFIX, topic_matches

ALL_PARTITIONS = (1 << PARTITIONS) - 1


class EventFilter(msgspec.Struct, frozen=True, array_like=True):
    """Selects events."""

    patterns: tuple[str, ...] = ("**",)
    """Of topics."""
    partitions: int = ALL_PARTITIONS
    """As bits."""
    key: str = ""
    """Empty: all. The same for `origin`."""
    origin: str = ""
    since: float = 0.0
    until: float = inf
    """Times of publishing [s since 1970]."""
    metadata: dict[str, str] = {}
    """Values that the event must have."""
    platform_after: int = 0
    """Events of platform topics are selected only after this position."""

    def selects_topic(self, topic: str) -> bool:
        """Return whether the topic is selected."""
        return any(topic_matches(pattern, topic) for pattern in self.patterns)

    @property
    def needs_record(self) -> bool:
        """Whether the index of a chunk is not enough to select events."""
        return bool(self.key or self.origin or self.metadata or self.since > 0 or self.until < inf)

    def selects_record(self, record: EventRecord) -> bool:
        """Return whether an event is selected. Its topic and partition are."""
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
    """Some consecutive events."""

    def __init__(self) -> None:
        self.topics: dict[str, int] = {}
        """The number of each topic in this chunk."""
        self.size = 0
        """Bytes of all records."""
        self._positions = array("Q")
        self._numbers = array("H")
        """Of the topics, by event."""
        self._keys = array("I")
        self._records: list[bytes] = []

    def __len__(self) -> int:
        return len(self._records)

    @property
    def bounds(self) -> tuple[int, int]:
        """The positions of the first and last event. There must be one."""
        return self._positions[0], self._positions[-1]

    def add(self, topic: str, found: StoredEvent) -> None:
        """Append an event."""
        self._positions.append(found.position)
        self._numbers.append(self.topics.setdefault(topic, len(self.topics)))
        self._keys.append(found.key)
        self._records.append(found.record)
        self.size += len(found.record)

    def indexes(self, after: int, *, reverse: bool = False) -> range:
        """Return the indexes of the events after a position.

        Args:
            reverse: Return those of the events before the position, the newest first.
        """
        if reverse:
            return range(bisect_left(self._positions, after) - 1, -1, -1)
        return range(bisect_right(self._positions, after), len(self._records))

    def select(self, selection: EventFilter, indexes: range) -> Iterator[StoredEvent]:
        """Yield the selected events among those with these indexes."""
        wanted = [selection.selects_topic(topic) for topic in self.topics]
        if not any(wanted) or not selection.partitions:
            return
        key = key_hash(selection.key, 0) if selection.key else None
        partitions, needs_record = selection.partitions, selection.needs_record
        numbers, keys = self._numbers, self._keys
        after = [
            selection.platform_after * topic.startswith(PLATFORM_PREFIX) for topic in self.topics
        ]
        for i in indexes:
            if (
                wanted[numbers[i]]
                and (key is None or keys[i] == key)
                and partitions >> keys[i] % PARTITIONS & 1
                and self._positions[i] > after[numbers[i]]
                and not (
                    needs_record and not selection.selects_record(decode_record(self._records[i]))
                )
            ):
                yield StoredEvent(self._positions[i], keys[i], self._records[i])

    def encode(self) -> bytes:
        """Return the chunk as a file. Equal chunks give equal bytes."""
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
    """Return the chunk in a file.

    Raises:
        RemoteProtocolError: The bytes are not a chunk.
    """
    file = _decode(data)
    chunk = EventChunk()
    try:
        chunk._positions = array("Q", file.positions)
        chunk._numbers = array("H", file.numbers)
        chunk._keys = array("I", file.keys)
    except (OverflowError, TypeError) as error:
        raise RemoteProtocolError(f"expected a chunk of events, found {error}") from error
    chunk._records = file.records
    chunk.topics = {topic: number for number, topic in enumerate(file.topics)}
    chunk.size = sum(map(len, file.records))
    counts = {len(column) for column in (file.positions, file.numbers, file.keys, file.records)}
    if len(counts) > 1 or max(file.numbers, default=-1) >= len(file.topics):
        raise RemoteProtocolError("expected a chunk of events with a complete index")
    return chunk
