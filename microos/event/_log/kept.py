"""What the event log's state machine knows about the part of the log that has expired.

`event/_retention/thinning.py` explains how the events that a group still needs are kept there.
"""

from collections.abc import Mapping
from shlex import quote
from zlib import crc32

import msgspec

from microos.event._log.provenance import Position
from microos.event._topic import matches_any

REMOVED_TOPICS_MAX = 1024

REMOVED_TOPICS_AGE = 7 * 86_400
"""Seconds for which we remember a topic by name after the last of its events was removed."""


class Share(msgspec.Struct, frozen=True, array_like=True):
    """How much of its room for expired events a group uses, if that is at least half."""

    patterns: tuple[str, ...]
    """The topics that are refused while the share is full."""
    used: Position
    size: Position
    """Like `used`, this is in bytes."""

    @property
    def is_full(self) -> bool:
        return self.used >= self.size


def group_tag(group: str) -> int:
    """Return the nonzero 32 bits that stand for a consumer group in the flags of a call."""
    return crc32(group.encode()) or 1


def share_advice(group: str) -> str:
    """Return the ways to make room in a group's share."""
    name = quote(group)
    return (
        f"let its consumers catch up, give up its dead letters with `microos event discard {name}` "
        f"or the whole group with `microos event delete-group {name}`, or raise "
        "`microos event retention --size`"
    )


class RemovedTopics(msgspec.Struct, array_like=True):
    """Tells whether a reader has missed events, from the newest removed one on each topic.

    One position for the whole log wouldn't do. The last event that a reader has seen on a quiet
    topic expires like any other, and we would report a loss although nothing had followed it.
    """

    topics: dict[str, tuple[int, float]] = {}
    """Each topic's position, and when it was last noted, in that order."""
    others: int = 0
    """An upper bound for the topics that we no longer list."""
    newest_listed: int = 0

    def add(self, positions: Mapping[str, int], now: float) -> None:
        for topic, position in positions.items():
            known, _ = self.topics.pop(topic, (0, now))
            self.topics[topic] = max(known, position), now
            self.newest_listed = max(self.newest_listed, position)
        for topic, (position, noted_at) in list(self.topics.items()):
            if len(self.topics) <= REMOVED_TOPICS_MAX and now - noted_at < REMOVED_TOPICS_AGE:
                break
            del self.topics[topic]
            self.others = max(self.others, position)

    def newest(self, patterns: tuple[str, ...], after: int) -> int:
        """Return the position of the newest removed event after another, or 0 if there is none."""
        newest = max(after, self.others)
        if newest < self.newest_listed:  # This is an optimization for the readers that keep up.
            for topic, (position, _) in self.topics.items():
                if position > newest and matches_any(patterns, topic):
                    newest = position
        return newest if newest > after else 0
