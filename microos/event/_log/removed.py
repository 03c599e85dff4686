"""Tells whether a reader has missed events, from the newest removed one on each topic.

One position for the whole log wouldn't do. The last event that a reader has seen on a quiet topic
expires like any other, and we would report a loss although nothing had followed it.

An application may have a topic for each order, though, so we can't list them all. The ones that we
stop listing are merged into ever wider bounds, which may report a loss in error but never hide one:

    topics   order.17.status    exact
    kinds    order.*.*          all with this first segment and this many segments
    others                      all

So topics that come and go in great numbers only blur the answer for those that look like them.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from microos.event._topic import matches_any

REMOVED_TOPICS_MAX = 1024
"""How many topics we list, and how many kinds."""


class Removal(NamedTuple):
    """Upper bounds for the positions and the timestamps of some removed events."""

    position: int = 0
    time: int = 0
    """In microseconds of Unix time."""

    def merged(self, other: Removal) -> Removal:
        return Removal(max(self.position, other.position), max(self.time, other.time))

    def follows(self, after: int, since: float) -> bool:
        return self.position > after and self.time / 1e6 >= since


class RemovedTopics(msgspec.Struct, array_like=True):
    """The part of the log's state that knows what has been removed."""

    topics: dict[str, Removal] = {}
    kinds: dict[str, Removal] = {}
    """Like `topics`, these are in the order of their last change."""
    others: Removal = Removal()
    newest_listed: int = 0

    def add(self, removals: Mapping[str, Removal]) -> None:
        for topic, removal in removals.items():
            self.newest_listed = max(self.newest_listed, removal.position)
            self.topics[topic] = removal.merged(self.topics.pop(topic, removal))
        while len(self.topics) > REMOVED_TOPICS_MAX:
            topic = next(iter(self.topics))
            removal = self.topics.pop(topic)
            kind = topic.partition(".")[0] + ".*" * topic.count(".")
            self.kinds[kind] = removal.merged(self.kinds.pop(kind, removal))
        while len(self.kinds) > REMOVED_TOPICS_MAX:
            self.others = self.others.merged(self.kinds.pop(next(iter(self.kinds))))

    def newest(self, patterns: tuple[str, ...], after: int, since: float = 0.0) -> int:
        """Return the newest removed position after another and since a Unix time, or else 0."""
        newest = self.others.position if self.others.follows(after, since) else after
        if newest < self.newest_listed:  # This is an optimization for the readers that keep up.
            for removals, matches in (self.topics, matches_any), (self.kinds, _may_match_kind):
                for name, removal in removals.items():
                    if removal.follows(newest, since) and matches(patterns, name):
                        newest = removal.position
        return newest if newest > after else 0


def _may_match_kind(patterns: tuple[str, ...], kind: str) -> bool:
    first = kind.partition(".")[0]
    return any(
        pattern.partition(".")[0] in (first, "*", "**")
        and ("**" in pattern or pattern.count(".") == kind.count("."))
        for pattern in patterns
    )
