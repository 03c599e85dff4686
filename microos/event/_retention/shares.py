"""Decides which expired events are kept, and how much each group may keep. This does no I/O.

A group's *share* is a quarter of the retention size. When it is full, the group's firm claims make
the log refuse new events on its topics, whereas its loose claims lose their oldest events
(`event/_groups/holds.py`). The two kinds are counted apart, so that loose claims can never be the
cause of a rejection.
"""

from collections import Counter
from collections.abc import Iterator, Mapping

import msgspec

from microos._base import limits
from microos.event._groups.holds import Claim, Hold
from microos.event._log.chunk import EventChunk
from microos.event._log.state_machine import CHUNK_TOPICS
from microos.event._record import StoredEvent

SHARES = 4
"""The retention size is this many shares. It is also the room for all shares together."""


class ClaimedBytes(msgspec.Struct):
    """The bytes that each group keeps in one chunk."""

    firm: Counter[str] = msgspec.field(default_factory=Counter)
    loose: Counter[str] = msgspec.field(default_factory=Counter)


class ChunkSieve:
    """Finds the events of a chunk that must be kept, one group at a time."""

    def __init__(self, chunk: EventChunk, retention_size: int = 0) -> None:
        self._chunk = chunk
        self._by_topic: dict[str, list[StoredEvent]] = {topic: [] for topic in chunk.topics}
        for topic, stored in chunk.with_topics():
            self._by_topic[topic].append(stored)
        # A descriptor lists its chunk's topics, and every snapshot has all descriptors. Tiny events
        # on ever new topics would make those as large as a share, so each topic takes up room too.
        self._topic_cost = retention_size // (limits.EVENT_CHUNKS_MAX * CHUNK_TOPICS)
        self._kept: set[int] = set()
        self.claimed = ClaimedBytes()

    def add(self, name: str, hold: Hold, loose_max: float) -> bool:
        """Keep what a group claims and has room for, and return whether it claims anything."""
        claims = sorted(self._claims(hold), reverse=True)  # The oldest are the first to be dropped.
        firm = loose = 0
        has_dropped = False
        topics: set[str] = set()
        for position, size, topic, claim in claims:
            cost = size + (0 if topic in topics else self._topic_cost)
            if claim is Claim.FIRM:
                firm += cost
            elif has_dropped or loose + cost > loose_max:
                has_dropped = True
                continue
            else:
                loose += cost
            topics.add(topic)
            self._kept.add(position)
        if firm:
            self.claimed.firm[name] = firm
        if loose:
            self.claimed.loose[name] = loose
        return bool(claims)

    def _claims(self, hold: Hold) -> Iterator[tuple[int, int, str, Claim]]:
        for topic in filter(hold.concerns, self._by_topic):
            for stored in self._by_topic[topic]:
                if claim := hold.claim(topic, stored):
                    yield stored.position, len(stored.record), topic, claim

    def split(self) -> tuple[EventChunk, list[StoredEvent], dict[str, int]]:
        """Return the kept events, the others, and the newest position among those by topic."""
        if len(self._kept) == len(self._chunk):
            return self._chunk, [], {}
        rest = EventChunk()
        dropped: list[StoredEvent] = []
        newest: dict[str, int] = {}
        for topic, stored in self._chunk.with_topics():
            if stored.position in self._kept:
                rest.add(topic, stored)
            else:
                dropped.append(stored)
                newest[topic] = stored.position
        return rest, dropped, newest


def share_size(retention_size: int, used: Mapping[str, int], total: int) -> int:
    """Return the bytes that each group may keep.

    Args:
        used: What each group keeps now.
        total: What they keep together. This is less than the sum if they need the same events.
    """
    share = retention_size // SHARES
    if not total:
        return share
    sizes = sorted(used.values())
    if total < retention_size:
        # The largest holder reaches this size just as the total runs out, so it is warned in time.
        return min(share, sizes[-1] * retention_size // total + 1)

    # Find the size to which the largest holders would have to shrink for the total to fit.
    room = sum(sizes) * retention_size // total
    for index, size in enumerate(sizes):
        level = room // (len(sizes) - index)
        if size >= level:
            return min(share, level)
        room -= size
    return min(share, sizes[-1])
