"""The part of a consumer group's replicated state that tracks failing events and dead letters.

Offset commits carry the errors of failed attempts and the positions of new dead letters, so that an
event leaves the list of failing events and enters that of dead letters in one step. An operator
never changes an offset directly, because the partition's owner may be running the handler:

    failing event  ─ retry, skip ─▶ `Intervention`, which the current or next owner carries out
    dead letter    ─ skip ─▶ skipped
                   └ retry ▶ retrying ─ republished ▶ retried

The latest dead letters are listed with their state, so that recording one again doesn't undo its
resolution. Of the older ones, we only keep the positions of those that are unresolved. Each of them
is an event in the log, so the log's size limits their number.
"""

import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from heapq import merge
from math import inf

import msgspec

from microos._base import limits
from microos.errors import RemoteProtocolError
from microos.event._groups.commands import (
    BrokerFailure,
    DeadLetterState,
    FailedAttempt,
    FailingAction,
    NewDeadLetter,
    PartitionProgress,
    ReportFailures,
)
from microos.event._record import PARTITIONS

_UNRESOLVED = ("unresolved", "retrying")


class Intervention(msgspec.Struct, frozen=True, array_like=True):
    """An operator's request concerning a failing event, which its consumer has yet to carry out."""

    action: FailingAction
    attempts: int
    """The request stands until the event is acknowledged or has had more attempts than this."""
    error: str = ""
    """The event's last error, for its dead letter."""


class _UnlistedLetters(msgspec.Struct, array_like=True):
    """All that format 6 and earlier knew of a topic's older dead letters."""

    first: int
    last: int
    count: int = 0


class FailuresSnapshot(msgspec.Struct, frozen=True, array_like=True):
    interventions: tuple[tuple[int, Intervention], ...] = ()
    errors: tuple[FailedAttempt, ...] = ()
    letters: tuple[tuple[int, tuple[str, DeadLetterState]], ...] = ()
    evicted_until: int = 0
    unlisted: tuple[tuple[str, _UnlistedLetters], ...] = ()
    in_broker: tuple[BrokerFailure, ...] = ()
    older: dict[str, bytes] | None = None
    """The positions as little-endian 64-bit integers. None in format 6 and earlier."""
    older_retrying: tuple[int, ...] = ()
    doubtful_until: dict[str, int] = {}


class GroupFailures:
    """The errors of a group's failing events, and the state of its dead letters."""

    def __init__(self, state: FailuresSnapshot) -> None:
        self.interventions = dict(state.interventions)
        """Keyed by the position of the failing event."""
        self.errors: dict[int, dict[int, FailedAttempt]] = {}
        """Keyed by partition, then by event position."""
        for error in state.errors:
            self.errors.setdefault(error.partition, {})[error.position] = error
        self.letters = dict(state.letters)
        """The topic and state of the latest dead letters, by position."""
        self.evicted_until = state.evicted_until
        """The highest position that has been evicted from `letters`."""
        self._older = {topic: _unpack(data) for topic, data in (state.older or {}).items()}
        """The sorted positions of the unresolved dead letters that were evicted, by topic."""
        self._older_retrying = set(state.older_retrying)
        """Those among them that a retry has claimed."""
        self.keeps_positions = state.older is not None
        """False while entries of format 6 and earlier replay, which evict to `unlisted` instead."""
        self._doubtful_until = dict(state.doubtful_until)
        """By topic, the position up to which format 6 may have lost the record of a skip."""
        self.unlisted = dict(state.unlisted)
        """For each topic, the range of the unresolved dead letters that such entries evicted."""
        self.in_broker = {each.error.position: each for each in state.in_broker}
        """The failing events in an `EventBroker`, by position."""

    def dump(self) -> FailuresSnapshot:
        return FailuresSnapshot(
            tuple(self.interventions.items()),
            tuple(error for errors in self.errors.values() for error in errors.values()),
            tuple(self.letters.items()),
            self.evicted_until,
            tuple(self.unlisted.items()),
            tuple(self.in_broker.values()),
            {topic: _pack(each) for topic, each in self._older.items()}
            if self.keeps_positions
            else None,
            tuple(sorted(self._older_retrying)),
            self._doubtful_until,
        )

    def add_new(self, letters: tuple[NewDeadLetter, ...]) -> None:
        """Record the dead letters that a consumer has published."""
        for letter in letters:
            # An operator may have skipped the event while its dead letter was being published.
            request = self.interventions.get(letter.original)
            is_skipped = request is not None and request.action == "skip"
            self.add(letter.position, letter.topic, "skipped" if is_skipped else "unresolved")

    def report(self, body: ReportFailures) -> None:
        """Apply a report. Failing events beyond the limit are listed once there is room."""
        self.add_new(body.dead_letters)
        for position in (*body.handled, *(each.original for each in body.dead_letters)):
            if self.in_broker.pop(position, None) is not None:
                self.interventions.pop(position, None)
        for new in body.failing:
            position = new.error.position
            old = self.in_broker.get(position)
            if old or len(self.in_broker) < PARTITIONS * limits.EVENT_ERRORS_PER_PARTITION:
                since = old.error.since if old else new.error.time
                error = msgspec.structs.replace(new.error, since=since)
                self.in_broker[position] = BrokerFailure(error, new.attempts)
            request = self.interventions.get(position)
            if request is not None and new.attempts > request.attempts:
                del self.interventions[position]

    def forget_in_broker(self, topics: Sequence[str]) -> None:
        """Forget some topics' failing events, or a skip might hit new ones in their place."""
        for position, failure in list(self.in_broker.items()):
            if failure.error.topic in topics:
                del self.in_broker[position]
                self.interventions.pop(position, None)

    def update_errors(
        self, progress: PartitionProgress, reported: tuple[FailedAttempt, ...]
    ) -> None:
        """Record a partition's new errors, and forget those of events that aren't pending."""
        pending = {event.position for event in progress.pending}
        before = self.errors.pop(progress.partition, {})
        errors = {position: error for position, error in before.items() if position in pending}
        for new in reported:
            if new.partition != progress.partition or new.position not in pending:
                continue
            old = errors.get(new.position)
            if old is not None:
                errors[new.position] = msgspec.structs.replace(new, since=old.since)
            elif len(errors) < limits.EVENT_ERRORS_PER_PARTITION:
                errors[new.position] = msgspec.structs.replace(new, since=new.time)
        if errors:
            self.errors[progress.partition] = errors

    def retire_interventions(self, before: PartitionProgress, after: PartitionProgress) -> None:
        """Forget the requests whose event has since been acknowledged or attempted again."""
        attempts = {event.position: event.attempts for event in after.pending}
        for event in before.pending:
            request = self.interventions.get(event.position)
            if request is not None and attempts.get(event.position, inf) > request.attempts:
                del self.interventions[event.position]

    # Dead letters.

    def state(self, position: int, topic: str) -> DeadLetterState | None:
        """Return a dead letter's state, or None if it is unrecorded or was resolved long ago."""
        if position in self.letters:
            return self.letters[position][1]
        if self._is_older(position, topic):
            return "retrying" if position in self._older_retrying else "unresolved"
        unlisted = self.unlisted.get(topic)
        if unlisted is not None and unlisted.first <= position <= unlisted.last:
            return "unresolved"
        return None

    def _is_older(self, position: int, topic: str) -> bool:
        positions = self._older.get(topic, ())
        index = bisect_left(positions, position)
        return index < len(positions) and positions[index] == position

    def topic_of(self, position: int) -> str | None:
        """Return the topic of the unresolved dead letter at a position, if there is one."""
        if position in self.letters:
            topic, state = self.letters[position]
            return topic if state in _UNRESOLVED else None
        return next((topic for topic in self._older if self._is_older(position, topic)), None)

    def topics(self) -> set[str]:
        """Return the topics that have unresolved dead letters."""
        return {*self._older, *self.unlisted, *(topic for _, topic in self.latest(0))}

    def latest(self, first: int) -> list[tuple[int, str]]:
        """Like `unresolved`, but unsorted, and without those that have been evicted."""
        return [
            (position, topic)
            for position, (topic, state) in self.letters.items()
            if position >= first and state in _UNRESOLVED
        ]

    def unresolved(self, first: int) -> Iterator[tuple[int, str]]:
        """Return the positions and topics of the dead letters from `first` on, oldest first.

        Later commands don't affect the iterator.
        """

        def with_topic(positions: Sequence[int], topic: str) -> Iterator[tuple[int, str]]:
            return ((position, topic) for position in positions)

        older = [
            with_topic(positions[bisect_left(positions, first) :], topic)
            for topic, positions in self._older.items()
        ]
        return merge(sorted(self.latest(first)), *older)

    def count(self, first: int) -> int:
        """Count the unresolved dead letters. A partly expired unlisted range counts in full."""
        return len(self.latest(first)) + self.count_older(first, self.evicted_until)

    def count_older(self, first: int, last: int) -> int:
        """Like `count`, for the evicted dead letters from position `first` to `last`."""
        if first > last:
            return 0
        ranges = [each for each in self.unlisted.values() if each.first <= last]
        return sum(each.count for each in ranges if each.last >= first) + sum(
            bisect_right(each, last) - bisect_left(each, first) for each in self._older.values()
        )

    def add(self, position: int, topic: str, state: DeadLetterState) -> None:
        """Record a dead letter, unless it is already known."""
        if self._is_older(position, topic):
            return
        self.letters.setdefault(position, (topic, state))
        if len(self.letters) > limits.DEAD_LETTERS_LISTED:
            self._evict_oldest_letter()

    def _evict_oldest_letter(self) -> None:
        position = next(iter(self.letters))
        topic, state = self.letters.pop(position)
        self.evicted_until = max(self.evicted_until, position)
        if state not in _UNRESOLVED:
            return
        if self.keeps_positions:
            positions = self._older.setdefault(topic, array("Q"))
            positions.insert(bisect_left(positions, position), position)
            if state == "retrying":
                self._older_retrying.add(position)
            return
        old = self.unlisted.pop(topic, _UnlistedLetters(position, position))
        self.unlisted[topic] = _UnlistedLetters(
            min(old.first, position), max(old.last, position), old.count + 1
        )
        if len(self.unlisted) > limits.DEAD_LETTERS_LISTED:
            del self.unlisted[next(iter(self.unlisted))]

    def resolve(
        self, positions: Sequence[int], topic: str, state: DeadLetterState
    ) -> tuple[int, ...]:
        """Change the state of dead letters, and return those whose current state allows that."""
        accepted = []
        resolved_older: set[int] = set()
        for position in positions:
            if position > self.evicted_until:
                self.add(position, topic, "unresolved")  # Its consumer may not have committed yet.
            before = None if position in resolved_older else self.state(position, topic)
            may_be_republished = before == "retrying"
            if before not in _UNRESOLVED or (may_be_republished and state == "skipped"):
                continue

            if position in self.letters:
                self.letters[position] = self.letters[position][0], state
            elif self._is_older(position, topic):
                self._older_retrying.discard(position)
                if state == "retrying":
                    self._older_retrying.add(position)
                elif state != "unresolved":
                    resolved_older.add(position)
            elif state == "skipped":
                continue  # An unlisted range can't record that a single one was skipped.
            elif state == "retried":
                self._shrink_unlisted(position, topic)
            accepted.append(position)
        self._remove_older(topic, resolved_older)
        return tuple(accepted)

    def _remove_older(self, topic: str, removed: set[int]) -> None:
        """Forget some older dead letters, in one pass over those between the first and the last."""
        if not removed:
            return
        positions = self._older[topic]
        span = slice(bisect_left(positions, min(removed)), bisect_left(positions, max(removed) + 1))
        positions[span] = array("Q", [each for each in positions[span] if each not in removed])
        if not positions:
            del self._older[topic]

    def _shrink_unlisted(self, position: int, topic: str) -> None:
        # Such dead letters are retried, or lost, in order, so their range shrinks from the front.
        unlisted = self.unlisted[topic]
        unlisted.first = position + 1
        unlisted.count = max(1, unlisted.count - 1)
        if position == unlisted.last:
            del self.unlisted[topic]

    def list_range(
        self, topic: str, positions: Sequence[int], until: int, *, is_doubtful: bool
    ) -> None:
        """Replace a topic's unlisted range, up to a position, with its unresolved dead letters."""
        unlisted = self.unlisted.get(topic)
        if unlisted is None or until < unlisted.first or not self.keeps_positions:
            return
        last = min(until, unlisted.last)
        found = {each for each in positions if unlisted.first <= each <= last}
        found -= self.letters.keys()
        if found:
            if is_doubtful:
                self._doubtful_until[topic] = last
            self._older[topic] = array("Q", sorted(found.union(self._older.get(topic, ()))))
        unlisted.first = last + 1
        unlisted.count = max(1, unlisted.count - len(found))
        if last == unlisted.last:
            del self.unlisted[topic]

    def doubtful(self, topic: str) -> Sequence[int]:
        """Return a topic's unresolved dead letters that may have been skipped in format 6."""
        positions: Sequence[int] = self._older.get(topic, ())
        return positions[: bisect_right(positions, self._doubtful_until.get(topic, 0))]

    def discard(self, topic: str) -> None:
        """Skip all of a topic's dead letters, except for those that are being retried."""
        self.unlisted.pop(topic, None)
        retrying = [each for each in sorted(self._older_retrying) if self._is_older(each, topic)]
        self._older.pop(topic, None)
        if retrying:
            self._older[topic] = array("Q", retrying)
        for position, letter in self.letters.items():
            if letter == (topic, "unresolved"):
                self.letters[position] = topic, "skipped"


def _pack(positions: array[int]) -> bytes:
    if sys.byteorder == "big":
        positions = array("Q", positions)
        positions.byteswap()
    return positions.tobytes()


def _unpack(data: bytes) -> array[int]:
    if len(data) % 8:
        raise RemoteProtocolError("malformed positions of dead letters")
    positions = array("Q", data)
    if sys.byteorder == "big":
        positions.byteswap()
    return positions
