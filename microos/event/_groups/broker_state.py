"""What the cluster remembers of a consumer group whose offsets an `EventBroker` keeps.

A broker forgets a group's offsets when the group has been idle for a week, and when their topic is
deleted. It then looks as if the group were new, and had lost nothing. So we keep each topic's ID,
and a copy of the offsets that is about a minute old at most.
"""

import msgspec

from microos.event._groups.commands import BROKER_TOPICS_MAX, BrokerTopic, UpdateBrokerState
from microos.event._topic import matches_any

LOST_TOPICS_MAX = 8


class BrokerState(msgspec.Struct, frozen=True, array_like=True):
    """A group's topics in the broker. It never changes in place, so any thread may read it."""

    patterns: tuple[str, ...] = ()
    """The patterns whose topics have been listed. Any other topic that matches them is newer."""
    topics: dict[str, BrokerTopic] = {}
    lost_topics: tuple[str, ...] = ()
    """The latest topics that were deleted, replaced or truncated."""
    rejection: str = ""
    """Why the group's consumers can't read from the broker, until an operator acts."""

    def is_new(self, topic: str) -> bool:
        """Return whether a topic that isn't in `topics` has appeared since the group began."""
        return matches_any(self.patterns, topic) and len(self.topics) < BROKER_TOPICS_MAX

    def updated(self, update: UpdateBrokerState) -> BrokerState:
        patterns = self.patterns if update.patterns is None else update.patterns
        # Another consumer may have listed a pattern earlier, when one of its topics didn't exist.
        topics = self.topics | {
            name: topic
            for name, topic in update.starts.items()
            if not matches_any(self.patterns, name)
        }
        for name, changed in update.topics.items():
            if changed is None:
                topics.pop(name, None)
            else:
                topics[name] = changed
        kept = [(name, topic) for name, topic in topics.items() if matches_any(patterns, name)]
        lost_topics = tuple(dict.fromkeys((*update.lost_topics, *self.lost_topics)))
        return BrokerState(
            patterns,
            dict(kept[:BROKER_TOPICS_MAX]),
            lost_topics[:LOST_TOPICS_MAX],
            self.rejection if update.rejection is None else update.rejection,
        )
