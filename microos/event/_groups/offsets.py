"""Remembers what a group has handled of each topic, across the releases that change its topics.

A group has one offset per partition, for all of its topics, so its consumers must agree on them. A
release that adds a topic therefore stands by until the old consumers have stopped. Meanwhile, those
move the offsets past the added topic's events, which the new consumers would never see.

So the group keeps `TopicOffsets`, each of which says that some topics need no handling up to some
offsets. Here a release goes from `a` to `a` and `b`:

    position     1   2   3   4   5   6
    topic        a   b   a   b   a   b
                       ▲           ▲
                       │           └ The last old consumer leaves. We save "a is done up to 5".
                       └ The first new one stands by. We save "b is done up to 2".

That is with `start="latest"`. By default, `b` is only done up to its last expired event.

The new consumers then rewind the group to 2, and pass over what a saved entry covers, which leaves
events 4 and 6. Rolling back is the same change in reverse. It saves the offsets of `b`, so that a
later release resumes there, with the events that are still retained.

An entry never covers an event that the group owes a delivery. Forgetting one can therefore repeat
events, but can't skip any of a topic that the group has.
"""

from collections.abc import Callable, Sequence

import msgspec

from microos._base import limits
from microos.event._groups.commands import PartitionProgress, UnackedEvent
from microos.event._record import PARTITIONS
from microos.event._topic import matches_any, topic_matches

ENTRIES_MAX = 16
PATTERNS_MAX = 8 * limits.TOPIC_PATTERNS
"""Beyond this many entries, or this many patterns in them, a group forgets the oldest."""

Progress = Sequence[PartitionProgress]
"""The progress in every partition, in order."""


class TopicOffsets(msgspec.Struct, frozen=True, array_like=True):
    """How far the events of some topics have been handled, or precede the subscription to them."""

    patterns: tuple[str, ...]
    excluded: tuple[str, ...]
    """The topics that `patterns` match, but that the group had before, with other offsets."""
    progress: tuple[PartitionProgress, ...]
    saved_at: int
    """In microseconds of running time."""
    is_start: bool = False
    """Whether the events precede the subscription, instead of having been handled."""

    def covers(self, topic: str) -> bool:
        return matches_any(self.patterns, topic) and not matches_any(self.excluded, topic)


def handled_test(progress: Progress) -> Callable[[int, int], bool]:
    """Return a predicate that tests, by position and key hash, whether offsets cover an event.

    Cost: O(unacknowledged events).
    """
    unacknowledged = {event.position for each in progress for event in each.pending}
    lagging = {key: position for each in progress for key, position in each.lagging}

    def is_handled(position: int, key: int) -> bool:
        until = lagging.get(key, progress[key % PARTITIONS].position)
        return position <= until and position not in unacknowledged

    return is_handled


def lowest_offset(progress: PartitionProgress) -> int:
    """Return the position up to which a partition has no unhandled events."""
    lagging = [offset for _, offset in progress.lagging]
    pending = [event.position - 1 for event in progress.pending]
    return max(0, min([progress.position, *lagging, *pending]))


class SavedOffsets:
    """Tests events against a group's `TopicOffsets`."""

    def __init__(self, entries: Sequence[TopicOffsets]) -> None:
        self._tests = [(entry, handled_test(entry.progress)) for entry in entries]
        self._by_topic: dict[str, list[Callable[[int, int], bool]]] = {}
        self.until = max((each.position for entry in entries for each in entry.progress), default=0)
        """No later event is covered, which saves finding out its topic."""

    def covers(self, topic: str, position: int, key: int) -> bool:
        if position > self.until:
            return False
        tests = self._by_topic.get(topic)
        if tests is None:
            if len(self._by_topic) >= limits.TOPIC_CACHE_SIZE:
                self._by_topic.clear()
            tests = self._by_topic[topic] = [test for e, test in self._tests if e.covers(topic)]
        return any(test(position, key) for test in tests)


def uncovered(patterns: Sequence[str], by: Sequence[str]) -> tuple[str, ...]:
    """Return the patterns that may match a topic which none of the others matches."""
    return tuple([each for each in patterns if each not in by and not matches_any(by, each)])


def with_added(
    entries: list[TopicOffsets], current: Sequence[str], wanted: Sequence[str], end: int, now: int
) -> list[TopicOffsets]:
    """Let the topics that are new to a group begin after position `end`."""
    known = [*current, *(pattern for entry in entries for pattern in entry.patterns)]
    added = uncovered(wanted, by=known)
    if not added:
        return entries
    excluded = tuple(dict.fromkeys(each for each in known if _may_overlap([each], added)))
    progress = tuple([PartitionProgress(number, end) for number in range(PARTITIONS)])
    return _bounded([*entries, TopicOffsets(added, excluded, progress, now, is_start=True)])


def with_former(
    entries: list[TopicOffsets], patterns: tuple[str, ...], progress: Progress, now: int
) -> list[TopicOffsets]:
    """Save the offsets of the topics that a group has had until now."""
    offsets = [
        PartitionProgress(
            each.partition,
            each.position,
            pending=tuple([UnackedEvent(event.position) for event in each.pending]),
            lagging=each.lagging,
        )
        for each in progress
    ]
    # An entry that the new one supersedes would make a later change rewind further than it must.
    remaining = [
        entry
        for entry in entries
        if uncovered(entry.patterns, by=patterns) or not has_passed(progress, entry)
    ]
    return _bounded([*remaining, TopicOffsets(patterns, (), tuple(offsets), now)])


def has_passed(progress: Progress, entry: TopicOffsets) -> bool:
    """Return whether a group has read every partition and key at least as far as an entry goes."""
    return all(
        min([ours.position, *(position for _, position in ours.lagging)]) >= theirs.position
        for ours, theirs in zip(progress, entry.progress, strict=True)
    )


def entries_of(entries: Sequence[TopicOffsets], patterns: Sequence[str]) -> list[TopicOffsets]:
    """Return the entries that may cover a topic of some patterns."""
    return [each for each in entries if _may_overlap(each.patterns, patterns)]


def rewound(
    entries: Sequence[TopicOffsets], old: Sequence[str], new: Sequence[str], progress: Progress
) -> list[PartitionProgress]:
    """Return the progress from which a group reads everything that its new topics need."""
    added = uncovered(new, by=old)
    relevant = [each for each in entries if _may_overlap(uncovered(each.patterns, by=old), added)]

    result = []
    for ours in progress:
        needed = [lowest_offset(entry.progress[ours.partition]) for entry in relevant]
        position = min([ours.position, *needed])

        # Pending events beyond the offset will be read again anyway, and only stay listed for the
        # sake of their attempts. A commit must have room for them and for a full buffer.
        required = [event for event in ours.pending if event.position <= position]
        optional = [event for event in ours.pending if event.position > position and event.attempts]
        room = max(0, limits.EVENTS_PENDING - len(required))
        result.append(
            msgspec.structs.replace(
                ours,
                position=position,
                pending=(*required, *optional[:room]),
                lagging=tuple([(key, offset) for key, offset in ours.lagging if offset < position]),
            )
        )
    return result


def _bounded(entries: list[TopicOffsets]) -> list[TopicOffsets]:
    kept = entries[-ENTRIES_MAX:]
    while len(kept) > 1 and sum(len(e.patterns) + len(e.excluded) for e in kept) > PATTERNS_MAX:
        del kept[0]
    return kept


def _may_overlap(patterns: Sequence[str], others: Sequence[str]) -> bool:
    """Return false if no topic matches both lists. If in doubt, return true."""

    def may_overlap(one: str, other: str) -> bool:
        if "*" not in one or "*" not in other:
            return topic_matches(one, other) or topic_matches(other, one)
        prefix, other_prefix = one.partition("*")[0], other.partition("*")[0]
        return prefix.startswith(other_prefix) or other_prefix.startswith(prefix)

    return any(may_overlap(one, other) for one in patterns for other in others)
