"""The part of a consumer group's replicated state that tracks failing events and dead letters.

Offset commits carry the errors of failed attempts and the positions of new dead letters, so that an
event leaves the list of failing events and enters that of dead letters in one step. An operator
never changes an offset directly, because the partition's owner may be running the handler:

    failing event  ─ retry, skip ─▶ `Intervention`, which the current or next owner carries out
    dead letter    ─ skip ─▶ skipped
                   └ retry ▶ retrying ─ republished ▶ retried
"""

from math import inf

import msgspec

from microos._base import limits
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


class Intervention(msgspec.Struct, frozen=True, array_like=True):
    """An operator's request concerning a failing event, which its consumer has yet to carry out."""

    action: FailingAction
    attempts: int
    """The request stands until the event is acknowledged or has had more attempts than this."""
    error: str = ""
    """The event's last error, for its dead letter."""


class _UnlistedLetters(msgspec.Struct, array_like=True):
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
        self.unlisted = dict(state.unlisted)
        """For each topic, the range of the dead letters that were evicted while unresolved."""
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

    def unresolved(self, first: int) -> list[tuple[int, str]]:
        """Return the positions and topics of the listed dead letters from position `first` on."""
        return [
            (position, topic)
            for position, (topic, state) in self.letters.items()
            if position >= first and state in ("unresolved", "retrying")
        ]

    def count(self, first: int) -> int:
        """Count the unresolved dead letters. A partly expired unlisted range counts in full."""
        unlisted = sum(each.count for each in self.unlisted.values() if each.last >= first)
        return len(self.unresolved(first)) + unlisted

    def add(self, position: int, topic: str, state: DeadLetterState) -> None:
        """Record a dead letter, unless it is already known."""
        self.letters.setdefault(position, (topic, state))
        if len(self.letters) > limits.DEAD_LETTERS_LISTED:
            self._evict_oldest_letter()

    def _evict_oldest_letter(self) -> None:
        """Stop listing the oldest dead letter. If it is unresolved, it remains counted."""
        position = next(iter(self.letters))
        topic, state = self.letters.pop(position)
        self.evicted_until = max(self.evicted_until, position)
        if state in ("unresolved", "retrying"):
            old = self.unlisted.pop(topic, _UnlistedLetters(position, position))
            self.unlisted[topic] = _UnlistedLetters(
                min(old.first, position), max(old.last, position), old.count + 1
            )
            if len(self.unlisted) > limits.DEAD_LETTERS_LISTED:
                del self.unlisted[next(iter(self.unlisted))]

    def resolve(self, position: int, topic: str, state: DeadLetterState) -> bool:
        """Change the state of a dead letter, and return whether its current state allows that."""
        if position > self.evicted_until:
            self.add(position, topic, "unresolved")  # Its consumer may not have committed yet.
        if position in self.letters:
            topic, before = self.letters[position]
            is_resolved = before in ("retried", "skipped")
            may_be_republished = before == "retrying"
            if is_resolved or (may_be_republished and state == "skipped"):
                return False
            self.letters[position] = topic, state
            return True
        return self._resolve_unlisted(position, topic, state)

    def _resolve_unlisted(self, position: int, topic: str, state: DeadLetterState) -> bool:
        # Only the range of these dead letters is known. It can shrink from the front as they are
        # retried in order, but it can't record that a single one was skipped.
        unlisted = self.unlisted.get(topic)
        if unlisted is None or state == "skipped":
            return False
        if not unlisted.first <= position <= unlisted.last:
            return False
        if state == "retried":
            unlisted.first = position + 1
            unlisted.count = max(1, unlisted.count - 1)
            if position == unlisted.last:
                del self.unlisted[topic]
        return True

    def discard(self, topic: str) -> None:
        """Skip all of a topic's dead letters, except for listed ones that are being retried."""
        self.unlisted.pop(topic, None)
        for position, letter in self.letters.items():
            if letter == (topic, "unresolved"):
                self.letters[position] = topic, "skipped"
