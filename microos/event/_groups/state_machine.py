"""State machine 4: consumer groups, with their partition assignments and committed offsets.

Each group divides its events into 64 partitions by key hash. A partition has only one owner at a
time, so events with the same key are handled in order.

    join, leave, change of fitness, end of a session ─▶ rebalance (`assignment.py`)
        unowned partition ─▶ assigned to its new owner immediately
        owned partition   ─▶ released by its owner once the running handlers have finished

Each owner commits an offset together with a list of unacknowledged events. All other events up to
that offset have been handled. If an owner's session ends, the next owner resumes from the committed
offset. There is no record of which later events were in flight, and one of them may have crashed
the process, so the partition's crash count is incremented.

A consumer whose node is shutting down receives no new partitions, and each partition that it
releases is reassigned immediately. Because such a consumer has stopped delivering events, the end
of its session isn't counted as a crash.

A group belongs to the service that created it, although the handlers of other services may join it.
A *push group*, whose events go to the webhooks of a registered service, is created on behalf
of an account, so stricter rules apply. No other service may join it, and it can't keep a name from
the service that the group is named after. Each registered service is also limited in its number of
groups and wildcards.

A group outlives its consumers, because nothing tells a job that runs once a month from a service
that has been retired. But an application that names a group after each of its pods would then
use up all the room, and no new handler could ever start. So a new group that finds no room replaces
the one that has been without consumers the longest, if that is at least `ABANDONED_AFTER`, and if
it has no dead letters.

This state machine never accesses the events themselves, so consumer groups work with any event
store. Its commands are in `commands.py`, and one group's state is in `group.py`. `failures.py`
tracks failed events, `offsets.py` a change of topics, and `holds.py` what the log must keep.
"""

import msgspec

from microos._base import limits
from microos._base.security.audit import AuditRecord, AuditSnapshot, AuditTrail
from microos._base.types import SessionId, pack_position
from microos.errors import ConflictError, LimitError, UnauthorizedError
from microos.event._groups.assignment import ConsumerId, assign_partitions
from microos.event._groups.commands import (
    CRASHES_MAX,
    CheckHolds,
    Command,
    CommitOffsets,
    DeleteGroup,
    DiscardDeadLetters,
    FailedAttempt,
    GroupCommandApplied,
    JoinGroup,
    LeaveGroup,
    ListDeadLetters,
    OperatorCommand,
    PartitionProgress,
    RecordLoss,
    RemoveConsumers,
    ReportFailures,
    ResolveDeadLetters,
    ResolveFailing,
    UnackedEvent,
    UpdateBrokerState,
    finished_attempts,
)
from microos.event._groups.failures import FailuresSnapshot, GroupFailures, Intervention
from microos.event._groups.group import (
    ABANDONED_AFTER,
    ConsumerGroup,
    GroupLoss,
    GroupPartition,
    HoldState,
)
from microos.event._groups.holds import Hold, RunningClock
from microos.event._groups.offsets import uncovered
from microos.event._record import PARTITIONS
from microos.event._topic import (
    wildcard_segments,
)
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import RoutineEntry, TypedStateMachine

NUMBER = 4

CHECK_INTERVAL = 600.0
"""Seconds between two `CheckHolds`, while anything waits for running time to pass."""

STANDBY_CHECKS = 6
"""After this many checks without a sign of it, a release that stood by counts as rolled back."""

_UNTIL_ACKNOWLEDGED = 1 << 32
"""An `Intervention.attempts` that no event can exceed."""


class GroupChanged(msgspec.Struct, frozen=True):
    """A group was deleted, or something about it changed other than its offsets."""

    group: str


class HoldEnded(msgspec.Struct, frozen=True):
    """A group has had no consumer for so long that it no longer holds its unhandled events."""

    group: str


class StandbyEnded(msgspec.Struct, frozen=True):
    """A release that stood by has been rolled back, and no other has these patterns."""

    group: str
    patterns: tuple[str, ...]


class _Restore(msgspec.Struct, frozen=True, array_like=True):
    """The latest restore, as far as it concerns the groups that are created later."""

    letters_missing_since: float
    running_time: int


class _GroupSnapshot(msgspec.Struct, frozen=True, array_like=True):
    groups: dict[str, ConsumerGroup] = {}
    failures: dict[str, FailuresSnapshot] = {}
    audit: AuditSnapshot = AuditSnapshot()
    timed_since: int | None = None
    clock: RunningClock | None = None
    holds_version: int = 0
    restore: _Restore | None = None


_SKIP_ACTION = "skip dead letter"


def _describe_letters(positions: tuple[int, ...], topic: str) -> str:
    """Return an audit record's details. `_first_letter` reads them, also those of format 6."""
    others = f" and {len(positions) - 1} more" if len(positions) > 1 else ""
    return f"event {positions[0]:x}{others} of {topic}"


def _first_letter(details: str) -> int:
    """Return the first position in the result of `_describe_letters`. A skip has only one."""
    return int(details.split()[1], 16)


def _is_named_after(group: str, service: str) -> bool:
    return group == service or group.startswith(f"{service}.")


class GroupStateMachine(TypedStateMachine[Command, GroupCommandApplied, _GroupSnapshot]):
    """The replicated state machine that tracks all consumer groups."""

    number = NUMBER
    name = "consumer groups"

    def __init__(self) -> None:
        # Format 5 has no `used_at`. Each member replays a different part of its log, so they would
        # disagree if they filled it in. They all begin with the first join of a later format, and
        # this is the log time of that join.
        self._timed_since: int | None
        self._clock: RunningClock | None
        self._restore: _Restore | None
        self.failures: dict[str, GroupFailures]
        self.load(_GroupSnapshot())

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> GroupCommandApplied:
        """Apply one command from an open session. Cost: O(consumers in the group)."""
        is_new_join = isinstance(command, JoinGroup) and command.end is not None
        if self._clock is None and (
            is_new_join or isinstance(command, CheckHolds | ListDeadLetters)
        ):
            # This is the first command of format 7, so every member changes its rules here.
            self._clock = RunningClock(stamp.epoch, stamp.time)
            for failures in self.failures.values():
                failures.keeps_positions = True
        if self._clock is not None:
            self._clock.advance(stamp)

        if isinstance(command, CheckHolds):
            self._check_holds(events)
            return GroupCommandApplied()
        if isinstance(command, RemoveConsumers):
            # The backup doesn't say that they crashed, so none of their events is a suspect.
            self._remove_sessions(command.sessions, stamp, events, crashed=False)
            return GroupCommandApplied()
        # A command that a restore interrupts is sent again. By then, the restore has erased the
        # redeliveries that it rests on, or has brought back the events that it gives up.
        epoch = command.epoch if isinstance(command, ResolveDeadLetters | RecordLoss) else None
        if epoch not in (None, stamp.epoch):
            raise ConflictError("a backup has been restored in the meantime", reason="version")
        if command.group not in self.groups and not isinstance(command, JoinGroup):
            return GroupCommandApplied()  # The group has been deleted in the meantime.

        match command:
            case JoinGroup():
                return self._join((session, command.consumer), command, stamp, events)
            case LeaveGroup():
                consumer = (session, command.consumer)
                group = self.groups[command.group]
                # One that has crashed, or that a backup has brought back, stopped long before we
                # remove it, so only an orderly departure counts.
                if group.consumer(consumer) is not None:
                    group.left_at = max(group.left_at, command.end)
                self._remove(command.group, {consumer}, stamp, events)
                return GroupCommandApplied()
            case CommitOffsets():
                self._commit_offsets((session, command.consumer), command, events)
                if not (events or command.failures or command.dead_letters):
                    events.append(RoutineEntry(stamp.index))
                return GroupCommandApplied()
            case ReportFailures():
                self.failures[command.group].report(command)
                if command.unrecovered is not None:
                    self.groups[command.group].letters_missing_since = None
                    self.groups[command.group].denied_letters = command.unrecovered
                events.append(GroupChanged(command.group))
                return GroupCommandApplied()
            case UpdateBrokerState():
                group = self.groups[command.group]
                group.broker = group.broker.updated(command)
                if command.lost_topics:
                    group.loss = msgspec.structs.replace(group.loss, time=command.time)
                    self.failures[command.group].forget_in_broker(command.lost_topics)
                    events.append(GroupChanged(command.group))
                return GroupCommandApplied()
            case DeleteGroup():
                self._delete(command.group, events)
                return GroupCommandApplied()
            case ResolveFailing():
                return GroupCommandApplied(accepted=self._intervene(command, stamp, events))
            case ResolveDeadLetters():
                events.append(GroupChanged(command.group))
                accepted = self._resolve_dead_letters(command, stamp)
                return GroupCommandApplied(accepted=accepted, epoch=stamp.epoch)
            case DiscardDeadLetters():
                events.append(GroupChanged(command.group))
                return GroupCommandApplied(discarded=self._discard(command, stamp))
            case ListDeadLetters(name, topic, positions, until, is_doubtful):
                self.failures[name].list_range(topic, positions, until, is_doubtful=is_doubtful)
                events.append(GroupChanged(name))
                return GroupCommandApplied()
            case RecordLoss():
                self._record_loss(command)
                return GroupCommandApplied()

    def _join(
        self, consumer: ConsumerId, body: JoinGroup, stamp: CommandStamp, events: list[object]
    ) -> GroupCommandApplied:
        if body.records_use and self._timed_since is None:
            self._timed_since = stamp.time
        if body.is_push:
            self._check_wildcards(body)
        # A push group may have to give up the name. The join then creates a new group, so this
        # must precede the test for `is_new`.
        has_reclaimed = self._reclaim_name(body, stamp, events)

        is_new = body.group not in self.groups
        replaced = body.group if has_reclaimed and body.end is not None else ""
        if is_new:
            if body.is_push:
                self._check_group_quota(body)
            replaced = self._make_room(body, stamp, events) or replaced
            self._create(body)
        group = self.groups[body.group]
        self._check_owner(group, body)

        # A release with other topics is ready as soon as it stands by, so its topics begin here
        # even if the join is rejected below. Another service that clashes never gets ready.
        may_take_over = body.is_push or not group.consumers or group.has_consumer_of(body.service)
        if body.end is not None and may_take_over:
            self.holds_version += group.expect_topics(body, self.running_time)
        self._check_consumers(group, body)
        self._record_use(group, stamp)

        was_abandoned = group.hold == "ended"
        removed_patterns: tuple[str, ...] = ()
        added_patterns: tuple[str, ...] = ()
        if body.end is not None:
            hold: HoldState = "loose" if body.is_push or body.uses_broker else "firm"
            self.holds_version += is_new or hold != group.hold
            group.hold = hold
            if not body.only_reserves and set(body.patterns) != set(group.patterns):
                removed_patterns = uncovered(group.patterns, by=body.patterns)
                added_patterns = uncovered(body.patterns, by=group.patterns)
                group.change_topics(body.patterns, self.running_time)
                self.holds_version += 1

        if not body.only_reserves:
            group.add_consumer(consumer, body)
            group.patterns = body.patterns
            self._rebalance(body.group, events)
        return GroupCommandApplied(
            has_created=is_new,
            replaced=replaced,
            was_abandoned=was_abandoned,
            removed_patterns=removed_patterns,
            added_patterns=added_patterns,
        )

    @property
    def running_time(self) -> int:
        """The running time of the last command, which is 0 until there is one of format 7."""
        return 0 if self._clock is None else self._clock.time

    def _record_use(self, group: ConsumerGroup, stamp: CommandStamp) -> None:
        if self._timed_since is not None:
            group.used_at = stamp.time
        if self._clock is not None:
            group.idle_since = self.running_time

    def _check_holds(self, events: list[object]) -> None:
        """End the holds of abandoned groups, and of the releases that have been rolled back."""
        for name, group in self.groups.items():
            if group.consumers and group.standbys:
                # A consumer that stands by keeps trying to join, which resets its count.
                for standby in group.standbys:
                    standby.missed_checks += 1
                waiting = [each for each in group.standbys if each.missed_checks <= STANDBY_CHECKS]
                if len(waiting) < len(group.standbys):
                    before = group.added_patterns()
                    group.standbys = waiting
                    removed = uncovered(before, by=group.wanted_patterns())
                    events += [StandbyEnded(name, removed), GroupChanged(name)]
            if group.hold != "ended" and self.idle_time(group) >= ABANDONED_AFTER:
                group.hold = "ended"
                events += [HoldEnded(name), GroupChanged(name)]

    def _record_loss(self, body: RecordLoss) -> None:
        """Count lost events, and stop listing them as failing events or dead letters."""
        group = self.groups[body.group]
        failures = self.failures[body.group]
        # If the log fails to remove the events, it announces them again when it retries.
        count = 0 if body.bounds == group.loss.bounds else body.count
        group.loss = GroupLoss(group.loss.count + count, body.time, body.bounds)

        for topic, positions in body.dead_letters.items():
            # Unlike a skip, this transition is open to every unresolved dead letter.
            failures.resolve(positions, topic, "retried")

        # An owner still has its pending events in memory, or finds out that they have gone.
        lost = set(body.pending)
        for partition in group.partitions:
            before = partition.progress
            if lost and partition.owner is None:
                pending = tuple([each for each in before.pending if each.position not in lost])
                partition.progress = msgspec.structs.replace(before, pending=pending)
                failures.update_errors(partition.progress, ())
                failures.retire_interventions(before, partition.progress)

    def _make_room(self, body: JoinGroup, stamp: CommandStamp, events: list[object]) -> str:
        """Delete an abandoned group if a new one needs its place, and return its name.

        Raises:
            LimitError: If there is no room, and no group has been abandoned.
        """
        if len(self.groups) < limits.EVENT_GROUPS_MAX:
            return ""

        unused = {name: group for name, group in self.groups.items() if not group.consumers}
        if body.end is not None:
            now = self.running_time
            exception = " or have dead letters"
            candidates = [
                (group.idle_since, name)
                for name, group in unused.items()
                if now - group.idle_since >= ABANDONED_AFTER and not self.failures[name].topics()
            ]
        else:
            # The joins of format 6 go by log time. A group that has no `used_at` may be expecting
            # its consumers back at any moment, so its wait begins with the upgrade to that format.
            now = stamp.time
            exception = ""
            timed_since = now if self._timed_since is None else self._timed_since
            candidates = [(max(group.used_at, timed_since), name) for name, group in unused.items()]
        used_at, name = min(candidates, default=(now, ""))
        if now - used_at < ABANDONED_AFTER:
            raise LimitError(
                f"cannot create consumer group {body.group!r}: the limit of "
                f"{limits.EVENT_GROUPS_MAX} groups has been reached, and all have had a consumer "
                f"within a week{exception}; delete unused groups with `microos event delete-group`",
                reason="count",
            )
        self._delete(name, events)
        self._audit_join(body, "delete group", name, f"abandoned, replaced by {body.group}", stamp)
        return name

    def _create(self, body: JoinGroup) -> None:
        """Create a group without consumers."""
        # Every partition starts unowned, at the position that the first consumer has chosen.
        partitions = [
            GroupPartition(PartitionProgress(number, body.position)) for number in range(PARTITIONS)
        ]
        group = ConsumerGroup(
            patterns=body.patterns,
            consumers=[],
            partitions=partitions,
            platform_after=body.platform_after,
            service=body.service,
            since=body.since,
            is_push=body.is_push,
            created_after=body.end or 0,
            letters_missing_since=self._letters_missing_since(),
        )
        self.groups[body.group] = group
        failures = self.failures[body.group] = GroupFailures(FailuresSnapshot())
        failures.keeps_positions = self._clock is not None

    def _letters_missing_since(self) -> float | None:
        """Return the value of that field for a new group.

        After a restore in a new cluster, a group that is new to us may have a past in a broker,
        which remembers its offsets for a week.
        """
        restore = self._restore
        if restore is None or self.running_time - restore.running_time >= ABANDONED_AFTER:
            return None
        return restore.letters_missing_since

    @staticmethod
    def _check_owner(group: ConsumerGroup, body: JoinGroup) -> None:
        """Raise `UnauthorizedError` if a consumer has no right to a group."""
        # Only handlers may share a group between services.
        if group.service != body.service and (group.is_push or body.is_push):
            raise UnauthorizedError(
                f"consumer group {body.group!r} belongs to another service; use a different group "
                "name, or delete the group with `microos event delete-group`"
            )
        # The right to register an instance must not give away the events of a service's handlers.
        if group.is_push != body.is_push:
            raise UnauthorizedError(
                f"consumer group {body.group!r} cannot serve both handlers and registered "
                "instances; use a different group name"
            )

    @staticmethod
    def _check_consumers(group: ConsumerGroup, body: JoinGroup) -> None:
        """Raise an error if a group's current consumers must stop before another can join."""
        # Pushers leave by themselves once a registration has changed their topics.
        has_fixed_topics = group.consumers and not body.only_reserves
        if has_fixed_topics and set(group.patterns) != set(body.patterns):
            # Each event is delivered to only one consumer in the group, so it would be lost if that
            # consumer weren't subscribed to the event's topic.
            raise ConflictError(
                f"consumer group {body.group!r} is already subscribed to different topics: "
                f"{', '.join(group.patterns)}; stop its consumers first, or rename the service "
                "and change its topics in separate releases; a different group name also works, "
                "but doesn't keep the offsets",
                reason="exists",
            )
        if len(group.consumers) >= limits.EVENT_CONSUMERS_MAX:
            raise LimitError(
                f"consumer group {body.group!r} has reached the limit of "
                f"{limits.EVENT_CONSUMERS_MAX} consumers",
                reason="count",
            )

    def _reclaim_name(self, body: JoinGroup, stamp: CommandStamp, events: list[object]) -> bool:
        """Delete another service's push group if its name belongs to the joining service.

        An account could otherwise block a service's handlers by taking their group's name first.
        Return whether a group was deleted.
        """
        name = body.group
        group = self.groups.get(name)
        if group is None or not group.is_push:
            return False
        if _is_named_after(name, group.service) or not _is_named_after(name, body.service):
            return False
        details = f"from the service {group.service}"
        # Any consumers notice that the group has gone, and try to rejoin.
        del self.groups[name]
        del self.failures[name]
        events.append(GroupChanged(name))
        self._audit_join(body, "reclaim group", name, details, stamp)
        return True

    def _audit_join(
        self, body: JoinGroup, action: str, name: str, details: str, stamp: CommandStamp
    ) -> None:
        """Record what a join has done to another group."""
        revision = pack_position(stamp.epoch, stamp.index)
        record = AuditRecord(body.time, body.service, body.node, action, name, details, revision)
        self.audit.append(record)

    def _check_group_quota(self, body: JoinGroup) -> None:
        """Raise `LimitError` if a registered service may not create another group."""
        held = sum(
            group.is_push and group.service == body.service for group in self.groups.values()
        )
        if held >= limits.WEBHOOK_GROUPS_MAX:
            raise LimitError(
                f"cannot create consumer group {body.group!r}: a registered service "
                f"may hold at most {limits.WEBHOOK_GROUPS_MAX} groups; delete unused groups with "
                "`microos event delete-group`",
                reason="count",
            )

    def _check_wildcards(self, join: JoinGroup) -> None:
        """Raise `LimitError` if a registered service adds too many wildcards to its groups."""
        wanted = sum(map(wildcard_segments, join.patterns))
        if not wanted:
            return
        held = {
            name: sum(map(wildcard_segments, group.patterns))
            for name, group in self.groups.items()
            if group.service == join.service
        }
        growth = wanted - held.get(join.group, 0)
        if growth > 0 and sum(held.values()) + growth > limits.WEBHOOK_WILDCARD_SEGMENTS_MAX:
            raise LimitError(
                f"cannot join consumer group {join.group!r}: the groups of a registered service "
                f"may have {limits.WEBHOOK_WILDCARD_SEGMENTS_MAX} segments from their "
                "first wildcards on; delete unused groups with `microos event delete-group`",
                reason="count",
            )

    def _commit_offsets(
        self, consumer: ConsumerId, body: CommitOffsets, events: list[object]
    ) -> None:
        """Store a consumer's progress, and reassign the partitions that it gives up."""
        group = self.groups[body.group]
        state = group.consumer(consumer)
        if state is None:
            return  # The consumer is no longer in the group.
        if body.number <= state.last_commit:
            return  # The commit is a duplicate, or a newer one has overtaken it.
        state.last_commit = body.number
        if body.fitness is not None:
            state.fitness = body.fitness
        if body.locks is not None:
            group.set_locks(state, body.locks)
            events.append(GroupChanged(body.group))
        # This compares the old progress with the new, so it must precede the update below.
        self._record_failures(consumer, body, group)

        has_released = False
        for progress in body.progress:
            partition = group.partitions[progress.partition]
            if partition.owner != consumer:
                continue  # Only its owner may move a partition's offset.
            # `releases` applies to this commit only, so the next owner must not inherit it.
            partition.progress = msgspec.structs.replace(progress, releases=False)
            if progress.releases:
                partition.owner = None
                has_released = True

        if body.still_owned is not None:  # Only a consumer that is shutting down sends this.
            state.is_stopping = True
            self._release_unclaimed(body.group, consumer, body.still_owned)
            self._rebalance(body.group, events)
        elif has_released or body.fitness is not None:
            self._rebalance(body.group, events)

    def _release_unclaimed(self, name: str, consumer: ConsumerId, claimed: tuple[int, ...]) -> None:
        """Free the partitions that were assigned to a consumer after it had begun to stop.

        It won't take those up, so it would never release them either.
        """
        for number, partition in self.owned(name, consumer).items():
            if number not in claimed:
                partition.owner = None

    def _record_failures(
        self, consumer: ConsumerId, body: CommitOffsets, group: ConsumerGroup
    ) -> None:
        """Apply a commit's errors and dead letters, and forget the events that it acknowledges."""
        failures = self.failures[body.group]
        # A new dead letter's state depends on its intervention, which may be retired below.
        failures.add_new(body.dead_letters)
        if not (failures.errors or body.failures or failures.interventions):
            return
        # A partition that has a new error but no new progress keeps its committed progress.
        changed = {
            each.partition: group.partitions[each.partition].progress for each in body.failures
        }
        changed |= {each.partition: each for each in body.progress}
        for number, progress in changed.items():
            partition = group.partitions[number]
            if partition.owner == consumer:
                failures.update_errors(progress, body.failures)
                failures.retire_interventions(before=partition.progress, after=progress)

    def _intervene(
        self, body: ResolveFailing, stamp: CommandStamp, events: list[object]
    ) -> tuple[int, ...]:
        interventions = self.failures[body.group].interventions
        event, error = self.failing(body.group).get(body.position, (None, None))
        earlier = interventions.get(body.position)
        if event is None or (earlier is not None and earlier.action == body.action):
            return ()
        attempts = event.attempts if body.action == "retry" else _UNTIL_ACKNOWLEDGED
        text = "" if error is None else error.error
        interventions[body.position] = Intervention(body.action, attempts, text)
        events.append(GroupChanged(body.group))
        self._audit(body, f"{body.action} event", f"event {body.position:x}", stamp)
        return (body.position,)

    def _resolve_dead_letters(
        self, body: ResolveDeadLetters, stamp: CommandStamp
    ) -> tuple[int, ...]:
        failures = self.failures[body.group]
        is_unknown = any(failures.state(each, body.topic) is None for each in body.positions)
        accepted = failures.resolve(body.positions, body.topic, body.state)
        if accepted and is_unknown and self._clock is not None:
            self.holds_version += 1  # A retry has taken up a dead letter that nobody had recorded.
        # A retry is audited before its events are republished, which a crash might prevent later.
        if accepted and body.state in ("retrying", "skipped"):
            action = _SKIP_ACTION if body.state == "skipped" else "retry dead letter"
            self._audit(body, action, _describe_letters(accepted, body.topic), stamp)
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
        by = body.by
        revision = pack_position(stamp.epoch, stamp.index)
        self.audit.append(
            AuditRecord(by.time, by.actor, by.node, action, body.group, details, revision)
        )

    def _delete(self, name: str, events: list[object]) -> None:
        if self.groups[name].consumers:
            raise ConflictError(
                f"consumer group {name!r} still has consumers; stop them before deleting the group",
                reason="exists",
            )
        del self.groups[name]
        del self.failures[name]
        events.append(GroupChanged(name))

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        """Reassign the partitions owned by sessions that have ended.

        Cost: O(groups + consumers).
        """
        events: list[object] = []
        if self._clock is not None:
            self._clock.advance(stamp)
        self._remove_sessions(sessions, stamp, events, crashed=True)
        return tuple(events)

    def _remove_sessions(
        self,
        sessions: tuple[SessionId, ...],
        stamp: CommandStamp,
        events: list[object],
        *,
        crashed: bool,
    ) -> None:
        removed = set(sessions)
        for name, group in self.groups.items():
            consumers = {
                (session, number) for (session, number), _ in group.consumers if session in removed
            }
            if consumers:
                self._remove(name, consumers, stamp, events, crashed=crashed)

    def _remove(
        self,
        name: str,
        removed: set[ConsumerId],
        stamp: CommandStamp,
        events: list[object],
        *,
        crashed: bool = False,
    ) -> None:
        """Remove consumers from a group, and reassign their partitions.

        Args:
            crashed: Whether their sessions ended before they had left the group.
        """
        group = self.groups[name]
        if not any(consumer in removed for consumer, _ in group.consumers):
            return

        # A consumer that was stopping had no more events to start, so it left none in doubt.
        were_delivering = set(group.staying())
        for partition in group.partitions:
            if partition.owner not in removed:
                continue
            if crashed and partition.owner in were_delivering:
                crashes = min(CRASHES_MAX, partition.progress.crashes + 1)
                partition.progress = msgspec.structs.replace(partition.progress, crashes=crashes)
            partition.owner = None

        group.consumers = [
            (consumer, state) for consumer, state in group.consumers if consumer not in removed
        ]
        self._record_use(group, stamp)
        self._rebalance(name, events)

    def _rebalance(self, name: str, events: list[object]) -> None:
        """Distribute the partitions among the preferred consumers, with minimal reassignment."""
        group = self.groups[name]
        consumers = group.preferred()
        events.append(GroupChanged(name))
        if not consumers:
            for partition in group.partitions:
                self._assign(partition, None)
            return

        # A handover that is under way goes ahead, provided that its recipient is still preferred.
        current = [each.next if each.next in consumers else each.owner for each in group.partitions]
        assigned = assign_partitions(current, consumers)
        for partition, consumer in zip(group.partitions, assigned, strict=True):
            self._assign(partition, consumer)

    @staticmethod
    def _assign(partition: GroupPartition, consumer: ConsumerId | None) -> None:
        # Never take a partition from its owner, whose handlers may still be running. The owner
        # sees `next`, and releases the partition once they have finished.
        if partition.owner is None:
            partition.owner = consumer
        partition.next = consumer if consumer != partition.owner else None

    # Changes to the copy in a backup, before it is restored.

    def add_idle_group(self, join: JoinGroup, hold: HoldState) -> None:
        """Create a group as a join would, but without a consumer."""
        self._create(join)
        self.groups[join.group].hold = hold
        self.groups[join.group].idle_since = self.running_time

    def expect_missing_letters(self, since: float) -> None:
        """Have the groups look in their broker for the dead letters from a Unix time on."""

        def earliest(pending: float | None) -> float:
            # The backup may have been taken before an earlier restore's gap was closed.
            return since if pending is None else min(since, pending)

        for group in self.groups.values():
            group.letters_missing_since = earliest(group.letters_missing_since)
        self._restore = _Restore(earliest(self._letters_missing_since()), self.running_time)

    # Local reads of this node's applied state.

    def owned(self, name: str, consumer: ConsumerId) -> dict[int, GroupPartition]:
        """Return a consumer's partitions by number, including those that it must release."""
        group = self.groups.get(name)
        if group is None:
            return {}
        return {n: state for n, state in enumerate(group.partitions) if state.owner == consumer}

    def hold(self, name: str) -> Hold:
        """Return what a group needs of the log. Cost: O(unacknowledged events)."""
        return Hold(name, self.groups[name], self.failures[name])

    def holds(self) -> dict[str, Hold]:
        return {name: self.hold(name) for name in self.groups}

    def idle_time(self, group: ConsumerGroup) -> int:
        """Return for how many microseconds of running time a group has had no consumer."""
        return 0 if group.consumers else self.running_time - group.idle_since

    def skipped_letters(self, name: str) -> tuple[set[int], bool]:
        """Return the dead letters that the audit log shows as skipped, and whether that is all."""
        records = list(self.audit)
        skips = [e for e in records if (e.action, e.target) == (_SKIP_ACTION, name)]
        positions = {_first_letter(each.details) for each in skips}
        return positions, len(records) < limits.EVENT_AUDIT_RECORDS

    def needs_checks(self) -> bool:
        """Return whether anything waits for running time, which only passes with commands."""
        # A restore begins the week anew for a group that it adds, even if its hold has ended.
        return self._letters_missing_since() is not None or any(
            group.standbys
            if group.consumers
            else group.hold != "ended" or self.idle_time(group) < ABANDONED_AFTER
            for group in self.groups.values()
        )

    def sessions(self) -> set[SessionId]:
        """Return the sessions of all groups' consumers."""
        groups = self.groups.values()
        return {SessionId(session) for group in groups for (session, _), _ in group.consumers}

    def failing(self, name: str) -> dict[int, tuple[UnackedEvent, FailedAttempt | None]]:
        """Return a group's failing events by position, with their errors if these are recorded.

        Events that an operator has skipped are omitted, even if no consumer has acted on that yet,
        unless their dead letter was rejected.
        """
        group = self.groups[name]
        failures = self.failures[name]
        candidates = [
            (event, failures.errors.get(number, {}).get(event.position))
            for number, partition in enumerate(group.partitions)
            for event in partition.progress.pending
        ]
        for position, each in failures.in_broker.items():
            candidates.append((UnackedEvent(position, each.attempts), each.error))
        failing = {}
        for event, error in candidates:
            request = failures.interventions.get(event.position)
            is_undecodable = event.undecodable_since > 0
            has_failed = error is not None or finished_attempts(event) > 0 or is_undecodable
            action = "retry" if request is None else request.action
            is_rejected = action == "dead-letter" and error is not None and error.is_final
            if has_failed and (action == "retry" or is_rejected):
                failing[event.position] = (event, error)
        return failing

    # Snapshots and invariants.

    def dump(self) -> _GroupSnapshot:
        failures = {name: each.dump() for name, each in self.failures.items()}
        return _GroupSnapshot(
            self.groups,
            failures,
            self.audit.snapshot(),
            self._timed_since,
            self._clock,
            self.holds_version,
            self._restore,
        )

    def load(self, state: _GroupSnapshot) -> None:
        self.audit = AuditTrail(limits.EVENT_AUDIT_RECORDS, state.audit)
        self._timed_since = state.timed_since
        self._clock = state.clock
        self._restore = state.restore
        self.holds_version: int = state.holds_version
        """Rises whenever a group may come to need an event that no earlier `Hold` has claimed."""
        self.groups: dict[str, ConsumerGroup] = dict(state.groups)
        self.failures = {
            name: GroupFailures(state.failures.get(name, FailuresSnapshot()))
            for name in self.groups
        }

    def check(self) -> None:
        """Assert all invariants. Cost: O(groups + consumers)."""
        assert len(self.groups) <= limits.EVENT_GROUPS_MAX
        for group in self.groups.values():
            consumers = [consumer for consumer, _ in group.consumers]
            assert len(set(consumers)) == len(consumers)
            assert len(group.partitions) == PARTITIONS
            preferred = group.preferred()
            counts = dict.fromkeys(preferred, 0)
            for number, partition in enumerate(group.partitions):
                assert partition.progress.partition == number
                assert partition.owner is not None or not counts
                assert partition.owner in (None, *consumers)
                assert partition.next != partition.owner or partition.next is None
                if counts and partition.owner is not None:
                    counts[partition.next or partition.owner] += 1
            for rule in sorted({standing.group for standing in preferred.values()}):
                loads = [counts[each] for each in preferred if preferred[each].group == rule]
                assert max(loads) - min(loads) <= 1
