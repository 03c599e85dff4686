"""State machine 4: consumer groups, with their partition assignments and committed offsets.

Each group divides its events into 64 partitions by key hash. A partition has only one owner at a
time, so events with the same key are handled in order.

    join, leave, end of a session ─▶ rebalance
        unowned partition ─▶ assigned to its new owner immediately
        owned partition   ─▶ released by its owner once the running handlers have finished

Each owner commits an offset together with a list of unacknowledged events. All other events up to
that offset have been handled. If an owner's session ends, the next owner resumes from the committed
offset. There is no record of which later events were in flight, and one of them may have crashed
the process, so the partition's crash count is incremented.

A consumer whose node is shutting down receives no new partitions, and each partition that it
releases is reassigned immediately. Because such a consumer has stopped delivering events, the end
of its session isn't counted as a crash.

A group belongs to the service that created it. Trusted nodes may share a group between services,
but not if the creator or the joining consumer is an untrusted client. Such a client can't keep a
name from the service that the group is named after, and it holds a limited number of groups. Once
the last machine that has consumed in a group is revoked, the group is an *orphan*. It keeps its
offsets for the service's next machine, but gives way if another service needs its name or its room.

Commits also carry the errors of failed attempts and the positions of new dead letters, so that an
event leaves the list of failing events and enters that of dead letters in one step. An operator
never changes an offset directly, because the partition's owner may be running the handler:

    failing event  ─ retry, skip ─▶ `Intervention`, which the current or next owner carries out
    dead letter    ─ skip ─▶ skipped
                   └ retry ▶ retrying ─ republished ▶ retried

This state machine never accesses the events themselves, so consumer groups work with any event
store.
"""

from collections.abc import Callable
from math import inf
from typing import Annotated, Literal

import msgspec

from microos._base import limits
from microos._base.types import SessionId, pack_position, registered_id
from microos._security.access import ADMIN_READ, Authorizer, current_client
from microos._security.audit import AuditRecord, AuditSnapshot, AuditTrail
from microos.errors import ConflictError, LimitError, UnauthorizedError
from microos.event._chunk import ALL_PARTITIONS, EventChunk, EventFilter
from microos.event._record import PARTITIONS
from microos.event._topic import (
    check_patterns,
    rejecting_invalid_topics,
    require_joinable,
    require_read,
)
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import AdmissionChange, TypedStateMachine

NUMBER = 4

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.SERVICE_NAME_LENGTH)]
_Text = Annotated[str, msgspec.Meta(max_length=limits.EVENT_STRING_LENGTH)]
_Position = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
_Time = Annotated[float, msgspec.Meta(ge=0, lt=1 << 37)]

FailingAction = Literal["retry", "skip", "dead-letter"]
DeadLetterState = Literal["unresolved", "retrying", "retried", "skipped"]


class UnackedEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event that hasn't been handled yet, although later ones may have been."""

    position: _Position
    attempts: _Count = 0
    """The number of times that the event has been delivered to a handler."""
    is_running: bool = False
    """Whether the event is in flight, meaning that its handler is running or about to start."""
    crashes: _Count = 0
    """How many crashes occurred while this event was in flight. Reset when the handler raises."""


class PartitionProgress(msgspec.Struct, frozen=True, array_like=True):
    """The committed progress of a consumer group in one partition."""

    partition: Annotated[int, msgspec.Meta(ge=0, lt=PARTITIONS)]
    position: _Position
    """The committed offset.

    Every event up to this position has been handled, except as listed in `pending` and `lagging`.
    """
    pending: Annotated[
        tuple[UnackedEvent, ...], msgspec.Meta(max_length=2 * limits.EVENTS_PENDING)
    ] = ()
    crashes: Annotated[int, msgspec.Meta(ge=0, le=2)] = 0
    """The number of consecutive owners, capped at two, that crashed with events in doubt."""
    releases: bool = False
    """Whether the owner releases the partition with this commit."""
    lagging: Annotated[
        tuple[tuple[int, _Position], ...], msgspec.Meta(max_length=4 * limits.EVENTS_PENDING)
    ] = ()
    """The hashes of keys that lag behind `position`, each with its own offset."""


class FailedAttempt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest failure of an event."""

    position: _Position
    partition: Annotated[int, msgspec.Meta(ge=0, lt=PARTITIONS)]
    topic: _Text
    error: _Text
    time: _Time
    """The Unix time of the failure, according to the consumer."""
    is_final: bool = False
    """Whether the event has no attempts left, but its dead letter was rejected."""
    since: _Time = 0.0
    """The `time` of the event's first failure, which the state machine fills in."""


class NewDeadLetter(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A dead letter that a consumer has published."""

    position: _Position
    topic: _Text
    """The topic of the original event."""
    original: _Position
    """The position of the original event."""


class JoinGroup(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Add a consumer to a group. A new group starts consuming after `position`."""

    group: _Name
    consumer: int
    """The consumer's number, which is unique within its session."""
    position: _Position
    node: _Text = ""
    """The name of the consumer's node."""
    patterns: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=limits.TOPIC_PATTERNS)] = ()
    platform_after: _Position = 0
    """A new group also skips the events on platform topics up to this position."""
    service: _Text = ""
    """The service that declares the consumer's handler."""
    client_id: _Text = ""
    """The node ID of an untrusted consumer, whose projection must include the group."""
    since: _Time = 0.0
    """The Unix time at which a new group starts in an `EventBroker`."""
    time: _Time = 0.0
    """The current Unix time according to the consumer, for the audit log."""


class LeaveGroup(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Remove a consumer from its group, after it has committed its final offsets."""

    group: _Name
    consumer: int


class CommitOffsets(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Commit a consumer's progress."""

    group: _Name
    consumer: int
    number: _Position
    """A sequence number, so that a delayed commit can't overwrite a newer one."""
    progress: Annotated[tuple[PartitionProgress, ...], msgspec.Meta(max_length=PARTITIONS)]
    still_owned: Annotated[tuple[int, ...], msgspec.Meta(max_length=PARTITIONS)] | None = None
    """The partitions that the consumer may still be processing. Set only during shutdown."""
    failures: Annotated[
        tuple[FailedAttempt, ...],
        msgspec.Meta(max_length=PARTITIONS * limits.EVENT_ERRORS_PER_PARTITION),
    ] = ()
    dead_letters: Annotated[
        tuple[NewDeadLetter, ...], msgspec.Meta(max_length=2 * PARTITIONS * limits.EVENTS_PENDING)
    ] = ()


class DeleteGroup(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Delete a group that has no consumers."""

    group: _Name


class EventOperator(msgspec.Struct, frozen=True, array_like=True):
    """Who retries or skips an event, for the audit log."""

    time: _Time
    actor: str
    node: str


class ResolveFailing(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Ask the owner of a failing event's partition to retry or skip the event."""

    group: _Name
    position: _Position
    action: FailingAction
    by: EventOperator


class ResolveDeadLetters(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Move some of a group's dead letters to a new state, unless they are already resolved."""

    group: _Name
    topic: _Text
    positions: Annotated[tuple[_Position, ...], msgspec.Meta(max_length=limits.EVENTS_PER_CHUNK)]
    """In ascending order."""
    state: DeadLetterState
    by: EventOperator


class DiscardDeadLetters(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Skip a group's dead letters of one topic, including those that can no longer be listed."""

    group: _Name
    topic: _Text
    first: _Position
    """The position below which dead letters have expired, and so aren't counted."""
    by: EventOperator


class BrokerFailure(msgspec.Struct, frozen=True, array_like=True):
    """A failing event in an `EventBroker`."""

    error: FailedAttempt
    attempts: _Count


class ReportFailures(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Record the failures of a consumer whose partitions and offsets an `EventBroker` manages."""

    group: _Name
    failing: Annotated[tuple[BrokerFailure, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)]
    handled: Annotated[tuple[_Position, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)]
    """The positions of events that are no longer failing."""
    dead_letters: Annotated[tuple[NewDeadLetter, ...], msgspec.Meta(max_length=1)] = ()


class GroupCommandApplied(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The result of every successful command."""

    has_created: bool = False
    """Whether the command created its group."""
    accepted: tuple[int, ...] = ()
    """The positions for which a `ResolveFailing` or `ResolveDeadLetters` took effect."""
    discarded: int = 0
    """The number of dead letters that a `DiscardDeadLetters` skipped."""


OperatorCommand = ResolveFailing | ResolveDeadLetters | DiscardDeadLetters

Command = JoinGroup | LeaveGroup | CommitOffsets | ReportFailures | DeleteGroup | OperatorCommand

ConsumerId = tuple[SessionId, int]
"""A session and the consumer's number within it."""


class GroupChanged(msgspec.Struct, frozen=True):
    """A group's consumers, partition assignment or interventions changed."""

    group: str


class GroupPartition(msgspec.Struct, array_like=True):
    """The progress and ownership of one partition in a consumer group."""

    progress: PartitionProgress
    owner: ConsumerId | None = None
    next: ConsumerId | None = None
    """The consumer that takes over once the current owner has released the partition."""


class _ConsumerState(msgspec.Struct, array_like=True):
    node: str
    client_id: str = ""
    """See `JoinGroup`."""
    last_commit: int = 0
    """The sequence number of the consumer's last offset commit."""
    is_stopping: bool = False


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


class _FailuresSnapshot(msgspec.Struct, frozen=True, array_like=True):
    interventions: tuple[tuple[int, Intervention], ...] = ()
    errors: tuple[FailedAttempt, ...] = ()
    letters: tuple[tuple[int, tuple[str, DeadLetterState]], ...] = ()
    evicted_until: int = 0
    unlisted: tuple[tuple[str, _UnlistedLetters], ...] = ()
    in_broker: tuple[BrokerFailure, ...] = ()


class GroupFailures:
    """The errors of a group's failing events, and the state of its dead letters."""

    def __init__(self, state: _FailuresSnapshot) -> None:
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

    def dump(self) -> _FailuresSnapshot:
        return _FailuresSnapshot(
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
            position, old = new.error.position, self.in_broker.get(new.error.position)
            if old or len(self.in_broker) < PARTITIONS * limits.EVENT_ERRORS_PER_PARTITION:
                since = old.error.since if old else new.error.time
                error = msgspec.structs.replace(new.error, since=since)
                self.in_broker[position] = BrokerFailure(error, new.attempts)
            request = self.interventions.get(position)
            if request is not None and new.attempts > request.attempts:
                del self.interventions[position]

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
        if len(self.letters) <= limits.DEAD_LETTERS_LISTED:
            return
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
            if before in ("retried", "skipped") or (before, state) == ("retrying", "skipped"):
                return False
            self.letters[position] = topic, state
            return True
        unlisted = self.unlisted.get(topic)
        if state == "skipped" or not (unlisted and unlisted.first <= position <= unlisted.last):
            return False
        if state == "retried":
            unlisted.first, unlisted.count = position + 1, max(1, unlisted.count - 1)
            if position == unlisted.last:
                del self.unlisted[topic]
        return True

    def discard(self, topic: str) -> None:
        """Skip all of a topic's dead letters, except for listed ones that are being retried."""
        self.unlisted.pop(topic, None)
        for position, letter in self.letters.items():
            if letter == (topic, "unresolved"):
                self.letters[position] = topic, "skipped"


class ConsumerGroup(msgspec.Struct, array_like=True):
    """The replicated state of one consumer group."""

    patterns: tuple[str, ...]
    """The topic patterns that all consumers share. Immutable while the group has consumers."""
    consumers: list[tuple[ConsumerId, _ConsumerState]]
    """The consumers, in the order in which they joined."""
    partitions: list[GroupPartition]
    platform_after: int = 0
    """The group skips the events on platform topics up to this position."""
    service: str = ""
    """The service that created the group."""
    is_untrusted: bool = False
    """Whether an untrusted client created the group, and so chose its first offsets."""
    since: float = 0.0
    """See `JoinGroup`."""
    holders: tuple[str, ...] = ()
    """The untrusted machines that have consumed in a group that `is_untrusted`.

    An empty string stands for the trusted nodes that have done so, which no revocation removes.
    """
    is_orphan: bool = False
    """Whether its last holder was revoked, and nobody has joined it since."""

    def event_filter(self, partitions: int = ALL_PARTITIONS) -> EventFilter:
        """Return a filter for this group's events, restricted to the `partitions` bit mask."""
        return EventFilter(self.patterns, partitions, platform_after=self.platform_after)

    def unhandled(self, chunk: EventChunk) -> int:
        """Count the events in a chunk that this group hasn't handled. Cost: O(events)."""
        _, last = chunk.bounds
        progress = [partition.progress for partition in self.partitions]
        lagging = sum(
            1 << each.partition
            for each in progress
            if each.pending or each.lagging or each.position < last
        )
        if not lagging:
            return 0
        is_handled = self.progress()
        return sum(
            not is_handled(state.position, state.key)
            for state in chunk.select(self.event_filter(lagging), chunk.indexes(0))
        )

    def progress(self) -> Callable[[int, int], bool]:
        """Return a predicate that tests, by position and key hash, whether an event was handled.

        Cost: O(unacknowledged events).
        """
        progress = [partition.progress for partition in self.partitions]
        unacknowledged = {event.position for each in progress for event in each.pending}
        lagging = {key: position for each in progress for key, position in each.lagging}

        def is_handled(position: int, key: int) -> bool:
            until = lagging.get(key, progress[key % PARTITIONS].position)
            return position <= until and position not in unacknowledged

        return is_handled

    def staying(self) -> list[ConsumerId]:
        """Return the consumers that aren't stopping, and so can be assigned partitions."""
        return [consumer for consumer, state in self.consumers if not state.is_stopping]

    def consumer(self, consumer_id: ConsumerId) -> _ConsumerState | None:
        """Return a consumer's state, or None if it isn't in the group. Cost: O(consumers)."""
        return next((state for consumer, state in self.consumers if consumer == consumer_id), None)


class _GroupSnapshot(msgspec.Struct, frozen=True, array_like=True):
    groups: dict[str, ConsumerGroup] = {}
    failures: dict[str, _FailuresSnapshot] = {}
    audit: AuditSnapshot = AuditSnapshot()


def _is_named_after(group: str, service: str) -> bool:
    return group == service or group.startswith(f"{service}.")


class GroupStateMachine(TypedStateMachine[Command, GroupCommandApplied, _GroupSnapshot]):
    """The replicated state machine that tracks all consumer groups."""

    number = NUMBER
    name = "consumer groups"

    def __init__(self) -> None:
        self.load(_GroupSnapshot())

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> GroupCommandApplied:
        """Apply one command from an open session. Cost: O(consumers in the group)."""
        match command:
            case JoinGroup():
                self._make_way(command, stamp, events)
                is_new = command.group not in self.groups
                self._join((session, command.consumer), command, events)
                return GroupCommandApplied(is_new)
            case LeaveGroup(name, consumer):
                self._remove(name, ((session, consumer),), events)
            case CommitOffsets():
                self._commit_offsets((session, command.consumer), command, events)
            case ReportFailures() if command.group in self.groups:
                self.failures[command.group].report(command)
                events.append(GroupChanged(command.group))
            case DeleteGroup(name):
                self._delete(name)
            case ResolveFailing() if command.group in self.groups:
                return GroupCommandApplied(accepted=self._intervene(command, stamp, events))
            case ResolveDeadLetters() if command.group in self.groups:
                return GroupCommandApplied(accepted=self._resolve_dead_letters(command, stamp))
            case DiscardDeadLetters() if command.group in self.groups:
                return GroupCommandApplied(discarded=self._discard(command, stamp))
        return GroupCommandApplied()

    def _join(self, consumer: ConsumerId, body: JoinGroup, events: list[object]) -> None:
        machine_id = registered_id(body.client_id) if body.client_id else ""
        group = self.groups.get(body.group)
        if group is None:
            if machine_id:
                self._check_client_quota(body, machine_id)
            if len(self.groups) >= limits.EVENT_GROUPS_MAX:
                raise LimitError(
                    f"cannot create consumer group {body.group!r}: the limit of "
                    f"{limits.EVENT_GROUPS_MAX} groups has been reached; delete unused groups "
                    "with `microos event delete-group`",
                    reason="count",
                )
            partitions = [
                GroupPartition(PartitionProgress(n, body.position)) for n in range(PARTITIONS)
            ]
            group = self.groups[body.group] = ConsumerGroup(
                body.patterns,
                [],
                partitions,
                body.platform_after,
                body.service,
                bool(body.client_id),
                body.since,
            )
            self.failures[body.group] = GroupFailures(_FailuresSnapshot())
        # `authorize` can't decide this, because it may run before the group has been created.
        if group.service != body.service and (group.is_untrusted or body.client_id):
            raise UnauthorizedError(
                f"consumer group {body.group!r} belongs to another service; use a different group "
                "name, or delete the group with `microos event delete-group`"
            )
        if group.consumers and set(group.patterns) != set(body.patterns):
            # Each event is delivered to only one consumer in the group, so it would be lost if that
            # consumer weren't subscribed to the event's topic.
            raise ConflictError(
                f"consumer group {body.group!r} is already subscribed to different topics: "
                f"{', '.join(group.patterns)}; use a different group name or stop the existing "
                "consumers",
                reason="exists",
            )
        if len(group.consumers) >= limits.EVENT_CONSUMERS_MAX:
            raise LimitError(
                f"consumer group {body.group!r} has reached the limit of "
                f"{limits.EVENT_CONSUMERS_MAX} consumers",
                reason="count",
            )
        if group.consumer(consumer) is None:
            group.consumers.append((consumer, _ConsumerState(body.node, body.client_id)))
        if group.is_untrusted and machine_id not in group.holders:
            group.holders += (machine_id,)
        group.is_orphan = False
        group.patterns = body.patterns
        self._rebalance(body.group, events)

    def _make_way(self, body: JoinGroup, stamp: CommandStamp, events: list[object]) -> None:
        """Delete and audit the untrusted client's group, if any, that must yield to a join."""
        name = self._group_in_the_way(body)
        if name is None:
            return
        details = f"from the service {self.groups[name].service}"
        # Any consumers notice that the group has gone, and try to rejoin.
        del self.groups[name]
        del self.failures[name]
        events.append(GroupChanged(name))
        revision = pack_position(stamp.epoch, stamp.index)
        record = AuditRecord(
            body.time, body.service, body.node, "reclaim group", name, details, revision
        )
        self.audit.append(record)

    def _group_in_the_way(self, body: JoinGroup) -> str | None:
        group = self.groups.get(body.group)
        if group is None:
            if len(self.groups) < limits.EVENT_GROUPS_MAX:
                return None
            if body.client_id:
                # Don't delete anything for a join that will be rejected.
                self._check_client_quota(body, registered_id(body.client_id))
            # The order of the groups may differ between replicas, but their names don't.
            return min((name for name, each in self.groups.items() if each.is_orphan), default=None)
        if not group.is_untrusted or group.service == body.service:
            return None
        if _is_named_after(body.group, group.service):
            return None
        if group.is_orphan or _is_named_after(body.group, body.service):
            return body.group
        return None

    def _check_client_quota(self, body: JoinGroup, machine_id: str) -> None:
        """Raise `LimitError` if an untrusted client may not create another group."""
        # The service counts too, because a client without a data directory is a new machine each
        # time that it starts.
        held = sum(
            machine_id in group.holders or group.service == body.service
            for group in self.groups.values()
            if group.is_untrusted and not group.is_orphan
        )
        if held >= limits.CLIENT_GROUPS_MAX:
            raise LimitError(
                f"cannot create consumer group {body.group!r}: an untrusted client and its service "
                f"may hold at most {limits.CLIENT_GROUPS_MAX} groups; delete unused groups with "
                "`microos event delete-group`",
                reason="count",
            )

    def _commit_offsets(
        self, consumer: ConsumerId, body: CommitOffsets, events: list[object]
    ) -> None:
        group = self.groups.get(body.group)
        state = None if group is None else group.consumer(consumer)
        if group is None or state is None or body.number <= state.last_commit:
            return  # The commit is stale, or the consumer is no longer in the group.
        state.last_commit = body.number
        self._record_failures(consumer, body, group)
        has_released = False
        for progress in body.progress:
            partition = group.partitions[progress.partition]
            if partition.owner != consumer:
                continue
            partition.progress = msgspec.structs.replace(progress, releases=False)
            if progress.releases:
                partition.owner = None
                has_released = True
        if body.still_owned is not None:
            state.is_stopping = has_released = True
            for number, partition in self.owned(body.group, consumer).items():
                if number not in body.still_owned:
                    partition.owner = None
        if has_released:
            self._rebalance(body.group, events)

    def _record_failures(
        self, consumer: ConsumerId, body: CommitOffsets, group: ConsumerGroup
    ) -> None:
        """Apply a commit's errors and dead letters, and forget the events that it acknowledges."""
        failures = self.failures[body.group]
        interventions = failures.interventions
        failures.add_new(body.dead_letters)
        if not (failures.errors or body.failures or interventions):
            return
        changed = {
            each.partition: group.partitions[each.partition].progress for each in body.failures
        }
        changed |= {each.partition: each for each in body.progress}
        for number, progress in changed.items():
            partition = group.partitions[number]
            if partition.owner != consumer:
                continue
            attempts = {event.position: event.attempts for event in progress.pending}
            before = failures.errors.pop(number, {})
            errors = {position: each for position, each in before.items() if position in attempts}
            for new in body.failures:
                has_room = new.position in errors or len(errors) < limits.EVENT_ERRORS_PER_PARTITION
                if new.partition == number and new.position in attempts and has_room:
                    since = errors[new.position].since if new.position in errors else new.time
                    errors[new.position] = msgspec.structs.replace(new, since=since)
            if errors:
                failures.errors[number] = errors
            for event in partition.progress.pending:
                request = interventions.get(event.position)
                if request is not None and attempts.get(event.position, inf) > request.attempts:
                    del interventions[event.position]

    def _intervene(
        self, body: ResolveFailing, stamp: CommandStamp, events: list[object]
    ) -> tuple[int, ...]:
        interventions = self.failures[body.group].interventions
        event, error = self.failing(body.group).get(body.position, (None, None))
        earlier = interventions.get(body.position)
        if event is None or (earlier is not None and earlier.action == body.action):
            return ()
        attempts = event.attempts if body.action == "retry" else 1 << 32
        text = "" if error is None else error.error
        interventions[body.position] = Intervention(body.action, attempts, text)
        events.append(GroupChanged(body.group))
        self._audit(body, f"{body.action} event", f"event {body.position:x}", stamp)
        return (body.position,)

    def _resolve_dead_letters(
        self, body: ResolveDeadLetters, stamp: CommandStamp
    ) -> tuple[int, ...]:
        failures = self.failures[body.group]
        accepted = tuple(p for p in body.positions if failures.resolve(p, body.topic, body.state))
        # A retry is audited before its events are republished, which a crash might prevent later.
        if accepted and body.state in ("retrying", "skipped"):
            action = "skip dead letter" if body.state == "skipped" else "retry dead letter"
            others = f" and {len(accepted) - 1} more" if accepted[1:] else ""
            self._audit(body, action, f"event {accepted[0]:x}{others} of {body.topic}", stamp)
        return accepted

    def _discard(self, body: DiscardDeadLetters, stamp: CommandStamp) -> int:
        failures = self.failures[body.group]
        before = failures.count(body.first)
        failures.discard(body.topic)
        if count := before - failures.count(body.first):
            self._audit(body, "discard dead letters", f"{count} of {body.topic}", stamp)
        return count

    def _audit(
        self,
        body: OperatorCommand,
        action: str,
        details: str,
        stamp: CommandStamp,
    ) -> None:
        by, revision = body.by, pack_position(stamp.epoch, stamp.index)
        self.audit.append(
            AuditRecord(by.time, by.actor, by.node, action, body.group, details, revision)
        )

    def _delete(self, name: str) -> None:
        group = self.groups.get(name)
        if group is not None and group.consumers:
            raise ConflictError(
                f"consumer group {name!r} still has consumers; stop them before deleting the group",
                reason="exists",
            )
        self.groups.pop(name, None)
        self.failures.pop(name, None)

    def on_admission_changed(self, change: AdmissionChange) -> tuple[object, ...]:
        """Make orphans of the groups that only revoked machines hold. Cost: O(groups + holders)."""
        events: list[object] = []
        for name, group in self.groups.items():
            holders = tuple(each for each in group.holders if not each or each in change.admitted)
            if holders != group.holders:
                was_revoked = not change.revoked.isdisjoint(group.holders)
                group.is_orphan = was_revoked and not holders
                group.holders = holders
                events.append(GroupChanged(name))
        return tuple(events)

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        """Reassign the partitions owned by sessions that have ended.

        Cost: O(groups + consumers).
        """
        events: list[object] = []
        removed = set(sessions)
        for name, group in self.groups.items():
            consumers = tuple(consumer for consumer, _ in group.consumers if consumer[0] in removed)
            if consumers:
                self._remove(name, consumers, events, crashed=True)
        return tuple(events)

    def _remove(
        self,
        name: str,
        removed: tuple[ConsumerId, ...],
        events: list[object],
        *,
        crashed: bool = False,
    ) -> None:
        group = self.groups.get(name)
        if group is None or not any(consumer in removed for consumer, _ in group.consumers):
            return
        staying = group.staying()
        group.consumers = [each for each in group.consumers if each[0] not in removed]
        for partition in group.partitions:
            if partition.owner in removed:
                if crashed and partition.owner in staying:
                    crashes = min(2, partition.progress.crashes + 1)
                    partition.progress = msgspec.structs.replace(
                        partition.progress, crashes=crashes
                    )
                partition.owner = None
        self._rebalance(name, events)

    def _rebalance(self, name: str, events: list[object]) -> None:
        """Distribute the partitions evenly among the consumers, with minimal reassignment."""
        group = self.groups[name]
        consumers = group.staying()
        events.append(GroupChanged(name))
        counts: dict[ConsumerId | None, int] = dict.fromkeys(consumers, 0)
        least, more = divmod(PARTITIONS, len(consumers)) if consumers else (0, 0)
        moving: list[GroupPartition] = []
        for partition in group.partitions:
            consumer = partition.next if partition.next in counts else partition.owner
            if consumer in counts and counts[consumer] < least + (more > 0):
                counts[consumer] += 1
                more -= counts[consumer] > least
                self._assign(partition, consumer)
            else:
                moving.append(partition)
        for partition in moving:
            consumer = min(consumers, key=counts.__getitem__, default=None)
            counts[consumer] = counts.get(consumer, 0) + 1
            self._assign(partition, consumer)

    @staticmethod
    def _assign(partition: GroupPartition, consumer: ConsumerId | None) -> None:
        if partition.owner is None:
            partition.owner = consumer
        partition.next = consumer if consumer != partition.owner else None

    # Local reads of this node's applied state.

    def owned(self, name: str, consumer: ConsumerId) -> dict[int, GroupPartition]:
        """Return a consumer's partitions by number, including those that it must release."""
        group = self.groups.get(name)
        if group is None:
            return {}
        return {n: state for n, state in enumerate(group.partitions) if state.owner == consumer}

    def failing(self, name: str) -> dict[int, tuple[UnackedEvent, FailedAttempt | None]]:
        """Return a group's failing events by position, with their errors if these are recorded.

        Events that an operator has skipped are omitted, even if no consumer has acted on that yet,
        unless their dead letter was rejected.
        """
        group, failures, found = self.groups[name], self.failures[name], {}
        candidates = [
            (event, failures.errors.get(number, {}).get(event.position))
            for number, partition in enumerate(group.partitions)
            for event in partition.progress.pending
        ]
        for position, each in failures.in_broker.items():
            candidates.append((UnackedEvent(position, each.attempts), each.error))
        for event, error in candidates:
            request = failures.interventions.get(event.position)
            # An attempt that is still running doesn't count as a failure.
            has_failed = error is not None or event.attempts > event.is_running
            action = "retry" if request is None else request.action
            is_rejected = action == "dead-letter" and error is not None and error.is_final
            if has_failed and (action == "retry" or is_rejected):
                found[event.position] = event, error
        return found

    # Untrusted clients.

    def authorize(self, command: Command, access: Authorizer) -> None:
        group, resource = self.groups.get(command.group), f"consumer group {command.group!r}"
        # A client may always leave, and commands affect only the consumers of their own session.
        match command:
            case JoinGroup():
                with rejecting_invalid_topics():
                    check_patterns(command.patterns)
                require_read(access, command.patterns)
                require_joinable(access, command.patterns)
                access.require_own_name(resource, command.node)
                if command.client_id != current_client() or not access.runs(command.service):
                    access.reject(resource, "the consumer is attributed to another node or service")
            case CommitOffsets() if group is not None:
                require_read(access, group.patterns)
            case ReportFailures():
                if group is None or not access.runs(group.service):
                    access.reject(resource, "it doesn't belong to the client's service")
                else:
                    require_read(access, group.patterns)
            case DeleteGroup():
                self.authorize_deletion(command.group, access)
            case ResolveFailing() | ResolveDeadLetters() | DiscardDeadLetters():
                super().authorize(command, access)  # A member must check the event's topic.

    def authorize_deletion(self, name: str, access: Authorizer) -> None:
        """Raise `UnauthorizedError` unless the current actor may delete a group."""
        group = self.groups.get(name)
        if group is not None:
            require_read(access, group.patterns)
        if group is None or not access.runs(group.service):
            access.require_scope("event.delete_group", "microos:event:write")

    def projection(self, access: Authorizer) -> _GroupSnapshot:
        """Return the groups in which a client consumes. It asks a member about the others."""
        client_id, may_audit = current_client(), access.has_scope("audit", ADMIN_READ)
        groups = {
            name: group
            for name, group in self.groups.items()
            if any(state.client_id == client_id for _, state in group.consumers)
        }
        failures = {
            name: _FailuresSnapshot(
                tuple(self.failures[name].interventions.items()),
                # The client needs only the positions, and may not be allowed to read the errors.
                in_broker=tuple(
                    BrokerFailure(FailedAttempt(position, 0, "", "", 0.0), 0)
                    for position in self.failures[name].in_broker
                ),
            )
            for name in groups
        }
        return _GroupSnapshot(groups, failures, self.audit.tail(100 if may_audit else 0))

    # Snapshots and invariants.

    def dump(self) -> _GroupSnapshot:
        failures = {name: each.dump() for name, each in self.failures.items()}
        return _GroupSnapshot(self.groups, failures, self.audit.snapshot())

    def load(self, state: _GroupSnapshot) -> None:
        self.audit = AuditTrail(limits.EVENT_AUDIT_RECORDS, state.audit)
        self.groups: dict[str, ConsumerGroup] = dict(state.groups)
        self.failures = {
            name: GroupFailures(state.failures.get(name, _FailuresSnapshot()))
            for name in self.groups
        }

    def check(self) -> None:
        """Assert all invariants. Cost: O(groups + consumers)."""
        assert len(self.groups) <= limits.EVENT_GROUPS_MAX
        for group in self.groups.values():
            consumers = [consumer for consumer, _ in group.consumers]
            assert len(set(consumers)) == len(consumers)
            assert len(group.partitions) == PARTITIONS
            counts = dict.fromkeys(group.staying(), 0)
            for number, partition in enumerate(group.partitions):
                assert partition.progress.partition == number
                assert partition.owner is not None or not counts
                assert partition.owner in (None, *consumers)
                assert partition.next != partition.owner or partition.next is None
                if counts and partition.owner is not None:
                    counts[partition.next or partition.owner] += 1
            assert max(counts.values(), default=0) - min(counts.values(), default=0) <= 1
