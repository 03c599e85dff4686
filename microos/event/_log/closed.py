"""What the replicated state says about a closed chunk, whose events are in a file."""

from collections.abc import Sequence

import msgspec

from microos._base.encoding.hashing import xxh3
from microos.event._log.chunk import EventChunk


class ClosedChunk(msgspec.Struct, frozen=True, array_like=True):
    """The descriptor of a closed, immutable chunk."""

    first: int
    """The position of the chunk's first event."""
    last: int
    time: int
    """When the last event was appended, in microseconds on the state machine's clock."""
    size: int
    digest: int
    """The XXH3-64 hash of the chunk's file."""
    earliest: int
    """`earliest` and `latest` span the chunk's event timestamps, in microseconds of Unix time."""
    latest: int
    topics: dict[str, int]
    """The total size of each topic's events in bytes."""
    generation: int = 0
    """The `EventStateMachine.generation` that began with this chunk, if it replaces others."""

    @property
    def file(self) -> str:
        """The name of the chunk's file."""
        return f"events-{self.first:016x}-{self.digest:016x}"


def describe_part(
    old: Sequence[ClosedChunk], chunk: EventChunk, data: bytes, generation: int
) -> ClosedChunk:
    """Describe a chunk that has some of the events of others, and whose file is `data`."""
    first, last = chunk.bounds
    earliest = min(each.earliest for each in old)
    latest = max(each.latest for each in old)
    topics = chunk.topic_sizes()
    return ClosedChunk(
        first, last, old[0].time, chunk.size, xxh3(data), earliest, latest, topics, generation
    )
