"""Which events the log must keep beyond its retention limits, for the sake of a consumer group.

A group *holds* the events that it has yet to handle, and its unresolved dead letters. The log
limits what each group holds to a share of its size, and the group's `HoldState` decides what
happens when that is full:

    State   Unhandled events   Dead letters   Entered when
    ------  -----------------  -------------  -----------------------------------------------------
    firm    firm               firm           a handler joins
    loose   loose              loose          a webhook joins, or a handler whose topics are in a
                                              broker; also until the first join after an upgrade
    ended   not held           loose          the group has had no consumer for `ABANDONED_AFTER`

Whatever the state, a claim is only firm if rejecting new events would stop its growth. The platform
and other groups' dead letters are never rejected, so the claims on those are loose.

The week is measured in *running time*, which leaves out downtime and suspensions. Log time counts
suspensions, and a restore moves it forward to the backup's, which would end every hold at once.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple

import msgspec

from microos.event._groups.failures import GroupFailures
from microos.event._groups.group import ConsumerGroup
from microos.event._groups.offsets import SavedOffsets
from microos.event._record import (
    BROKER_POSITIONS,
    FAILED_GROUP,
    EventRecord,
    StoredEvent,
    decode_record,
    key_hash,
)
from microos.event._topic import DEAD_LETTER_SUFFIX, PLATFORM_PREFIX, is_broker_topic, matches_any
from microos.raft.entry import CommandStamp

_FAILED_GROUP_BYTES = FAILED_GROUP.encode()

SILENCE_MAX = 900 * 1_000_000
"""Microseconds of log time between two commands, beyond which they don't count as running time.

While a hold may end, the leader sends a command every `CHECK_INTERVAL`. A longer silence means that
it was suspended or had no quorum, and then no consumer could have joined either.
"""


class RunningClock(msgspec.Struct, array_like=True):
    """Measures running time, from the first command of format 7 on."""

    epoch: int
    log_time: int
    """`epoch` and `log_time` are those of the last command."""
    time: int = 0
    """In microseconds."""

    def advance(self, stamp: CommandStamp) -> None:
        step = stamp.time - self.log_time
        if stamp.epoch == self.epoch and 0 < step <= SILENCE_MAX:
            self.time += step
        self.epoch = stamp.epoch
        self.log_time = stamp.time


class Claim(IntEnum):
    """How much a group needs an event."""

    NONE = 0
    LOOSE = 1
    """When the group's share is full, it loses the oldest of these."""
    FIRM = 2
    """When the group's share is full, new events on its topics are rejected."""


class _TopicRole(NamedTuple):
    is_current: bool
    """Whether the group's consumers read the topic, so that its offsets apply."""
    is_wanted: bool
    """Whether they or a release that stands by read it."""
    may_have_letters: bool


class Hold:
    """What a group needs of the log.

    It never claims less than the group needs later, unless `GroupStateMachine.holds_version` has
    changed. Use it for one scan, because it caches something for each topic.
    """

    def __init__(self, name: str, group: ConsumerGroup, failures: GroupFailures) -> None:
        self._name = name
        self._state = group.hold
        self._patterns = group.patterns
        self._wanted_patterns = group.wanted_patterns()
        self._platform_after = group.platform_after
        self._created_after = group.created_after
        self._is_handled = group.progress()
        self._offsets = group.offsets()
        self._saved = SavedOffsets(group.saved)
        self._topics_version = tuple([(each.patterns, each.saved_at) for each in group.saved])
        self._failures = failures
        self._letter_topics = failures.topics()
        self._roles: dict[str, _TopicRole] = {}

    def concerns(self, topic: str) -> bool:
        """Return whether any event on a topic can be unfinished."""
        role = self._role(topic)
        return role.is_wanted or role.may_have_letters

    def may_need(self, first: int, last: int, topics: Iterable[str]) -> bool:
        """Return false only if no event on these topics, in a range of positions, is unfinished."""
        offsets, pending, _ = self._sorted_positions
        has_pending = bisect_left(pending, first) < bisect_right(pending, last)
        is_behind = offsets[0] < last or has_pending
        # A dead letter may be unrecorded, so only reading it tells.
        return any(
            role.may_have_letters or (role.is_wanted and (is_behind or not role.is_current))
            for role in map(self._role, topics)
        )

    def claim(self, topic: str, stored: StoredEvent) -> Claim:
        """Return how much the group needs an event."""
        if self.is_dead_letter(topic, stored):
            source = topic.removesuffix(DEAD_LETTER_SUFFIX)
        elif self._state != "ended" and self.is_unhandled(topic, stored):
            source = topic
        else:
            return Claim.NONE
        return Claim.FIRM if self._state == "firm" and is_broker_topic(source) else Claim.LOOSE

    def mark(self, first: int, last: int) -> Hashable:
        """Return a value that changes when the claims on the events in a range of positions do.

        It saves reading those events again, and stays the same while the group works on later ones.
        """
        offsets, pending, letters = self._sorted_positions

        def within(positions: list[int]) -> tuple[int, int]:
            return bisect_left(positions, first), bisect_right(positions, last)

        # While the topics stay the same, offsets only rise, so it doesn't matter whose each one is.
        behind, passed = within(offsets)
        pending_from, pending_until = within(pending)
        letters_from, letters_until = within(letters)
        return (
            (self._state, self._created_after, self._wanted_patterns, self._topics_version),
            (behind, tuple(offsets[behind:passed]), tuple(pending[pending_from:pending_until])),
            (tuple(letters[letters_from:letters_until]), self._failures.count_older(first, last)),
        )

    @cached_property
    def _sorted_positions(self) -> tuple[list[int], list[int], list[int]]:
        """The offsets, the pending events, and the latest unresolved dead letters."""
        offsets = [each.position for each in self._offsets]
        offsets += [offset for each in self._offsets for _, offset in each.lagging]
        pending = [event.position for each in self._offsets for event in each.pending]
        letters = [position for position, _ in self._failures.latest(0)]
        return sorted(offsets), sorted(pending), sorted(letters)

    def is_unhandled(self, topic: str, stored: StoredEvent) -> bool:
        """Return whether the group has yet to handle an event."""
        if not self._awaits(topic, stored.position, stored.key):
            return False
        # A retried dead letter is only for the group that had failed on it. Searching the bytes
        # first is an optimization.
        if _FAILED_GROUP_BYTES in stored.record and not topic.endswith(DEAD_LETTER_SUFFIX):
            return decode_record(stored.record).metadata.get(FAILED_GROUP, "") in ("", self._name)
        return True

    def is_dead_letter(self, topic: str, stored: StoredEvent) -> bool:
        """Return whether an event is one of the group's unresolved dead letters."""
        if not self._role(topic).may_have_letters:
            return False
        record = decode_record(stored.record)
        if record.metadata.get(FAILED_GROUP) != self._name:
            return False
        source = topic.removesuffix(DEAD_LETTER_SUFFIX)
        state = self._failures.state(stored.position, source)
        if state is not None:
            return state in ("unresolved", "retrying")
        return stored.position > self._created_after and self._may_be_recorded(stored, record)

    def _may_be_recorded(self, letter: StoredEvent, record: EventRecord) -> bool:
        """Return whether a dead letter that the group doesn't know may yet become one of its own.

        A consumer publishes a dead letter first, and then records it in the commit that
        acknowledges the event. If it crashes in between, its successor's dead letter is dropped as
        a duplicate, and it records the first one. So we need that while the event is unhandled.
        """
        try:
            original = int(record.id.partition("/")[0], 16)
        except ValueError:
            return False  # An application has published it.
        if original >= BROKER_POSITIONS:
            # We can't see the broker's offsets, so we keep it unless it has been resolved.
            failures = self._failures
            return letter.position > failures.evicted_until or original in failures.in_broker
        source = record.topic.removesuffix(DEAD_LETTER_SUFFIX)
        return self._awaits(source, original, key_hash(record.key, original))

    def _awaits(self, topic: str, position: int, key: int) -> bool:
        role = self._role(topic)
        if not role.is_wanted or (role.is_current and self._is_handled(position, key)):
            return False
        if position <= self._platform_after and topic.startswith(PLATFORM_PREFIX):
            return False
        return not self._saved.covers(topic, position, key)

    def _role(self, topic: str) -> _TopicRole:
        role = self._roles.get(topic)
        if role is None:
            source = topic.removesuffix(DEAD_LETTER_SUFFIX)
            # A dead letter stays even if a release has since removed its topic from the group.
            may_have_letters = source != topic and (
                source in self._letter_topics or matches_any(self._wanted_patterns, source)
            )
            role = self._roles[topic] = _TopicRole(
                is_current=matches_any(self._patterns, topic),
                is_wanted=matches_any(self._wanted_patterns, topic),
                may_have_letters=may_have_letters,
            )
        return role
