"""The consumer that reads the cluster's own event log, and commits its offsets through Raft.

Read `subscriber.py` first, for the states and invariants that all consumers share.

Theory of operation
===================

The group is a replicated state machine (`state_machine.py`), which plays the part of Kafka's group
coordinator. We send it `JoinGroup`, any number of `CommitOffsets`, and `LeaveGroup`. It doesn't
send us assignments: we read them from this node's replica whenever `notify` reports a change.

Between joining and leaving, three loops share the core.

    group ── assignment ─▶ `_dispatch_loop` ─▶ ┌──────┐
    event store ── events ───▶ `_read_loop` ─▶ │ core │ ◀─▶ dispatcher ◀─▶ handler
    group ◀─── offsets ───── `_commit_loop` ◀─ └──────┘

    Loop      Sleeps until                                  Woken by
    --------  --------------------------------------------  ------------------------------
    dispatch  the group changes, or a redelivery is due     `notify`, `reschedule`
    read      the core has room, and the store has events   `on_dispatched`, `resume`
    commit    there is something to commit                  `on_dispatched`, `record_failure`

Rebalancing is cooperative, so only the partitions that move are interrupted:

1. The group names the partition's `next` owner. We remain its `owner`.
2. The dispatch loop revokes the partition in the core, which starts no more of its events.
3. Once its handlers have exited, the commit loop sends its final offset, which releases it.
4. The group makes `next` the owner, whose dispatch loop resumes from that offset.

To leave, we take steps 2 and 3 for every partition, and then send `LeaveGroup`.

Invariants
----------

1. One commit is in flight at a time, and it is retried until it is applied or the membership ends.
   Each contains only the changes since the previous one, so dropping it could lose a release.
2. Commits are numbered, and the group ignores old numbers. A request that has timed out may still
   be applied later, and would otherwise move the offsets back.
3. The dispatch loop never waits for the event store without a timeout. A consumer whose store hangs
   could otherwise not hand its partitions to one whose store works.

Threads: node only.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import filterfalse
from typing import NamedTuple

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode
from microos._base.telemetry.log_record import log_event
from microos._base.types import NodeId, SessionId
from microos._kernel.consensus.sessions.session import NodeSession
from microos.discovery._eligibility import Standing
from microos.errors import MicroosError, RejectedError, UnauthorizedError, UnavailableError
from microos.event._groups.attempts import Attempt, EventPusher
from microos.event._groups.backlog import log_left_behind, log_new_group, log_skipped_start
from microos.event._groups.commands import (
    Command,
    CommitOffsets,
    ConsumerFitness,
    FailedAttempt,
    GroupCommandApplied,
    JoinGroup,
    LeaveGroup,
    NewDeadLetter,
)
from microos.event._groups.delivery import ConsumerCore
from microos.event._groups.dispatcher import Dispatcher, shorten_error
from microos.event._groups.fitness import FitnessTracker
from microos.event._groups.key_locks import KeyLocker
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._groups.subscriber import (
    COMMIT_INTERVAL,
    RETRY_DELAY,
    TIMEOUT,
    ConsumerContext,
    GroupConsumer,
    MembershipState,
)
from microos.event._log.chunk import EventFilter
from microos.event._log.follower import next_page
from microos.event._messages.transient import MessageSubscriber
from microos.event._record import (
    PARTITIONS,
    EventRecord,
    StoredEvent,
    decode_record,
    is_redelivery,
    key_hash,
)
from microos.event._store import EVICTED
from microos.event._topic import PLATFORM_PREFIX, DurableSubscription, is_broker_topic

END_TIMEOUT = 1.0
"""Seconds for which a consumer that is leaving waits to learn where the log ends."""


class _LostMembership(NamedTuple):
    """A membership whose session was lost, but which the group may still list."""

    session: NodeSession
    cancelled: list[Attempt]
    """The attempts whose handlers may still be running."""


class LogConsumer(GroupConsumer):
    """Runs a durable handler on the events in the cluster's own log."""

    def __init__(
        self,
        context: ConsumerContext,
        declared: DurableSubscription,
        subscriber: MessageSubscriber | EventPusher,
    ) -> None:
        super().__init__(context, declared, subscriber)
        self._store = context.store
        self.session: NodeSession | None = None
        """The session of the current membership, from the moment that the join has succeeded."""
        self._lost: _LostMembership | None = None
        """The latest membership whose session was lost."""
        self._partner: GroupConsumer | None = None
        """The same handler's consumer of a broker's events."""
        self.locker = KeyLocker((SessionId(0), self._number), (), set)
        """Each membership has a new one."""

        # For a webhook, health and traffic splits apply to each event's recipient, not to us.
        standing = partial(context.eligibility.standing, self._service)
        self.fitness = FitnessTracker(Standing if self.is_pushing else standing, self.notify)

        # The read loop.
        self._filter = EventFilter(declared.patterns)
        """Selects the events to read. Joining replaces it with the group's own filter."""
        self._is_done: Callable[[StoredEvent], bool] | None = None
        """Finds the events to pass over, if a change of topics has rewound the group."""
        self._has_room = ResettableEvent()
        """Set when the core can take more events."""
        self._read_scope = trio.CancelScope()
        """Cancelling this makes the read loop start over."""
        self._read_source: NodeId | None = None
        """The member that this node was following when the current read started."""

        # The commit loop, and what its next commit reports besides the offsets.
        self._urgent_commit = trio.lowlevel.ParkingLot()
        """The commit loop parks here for `COMMIT_INTERVAL`, or until a commit becomes urgent."""
        self._failures: dict[int, dict[int, FailedAttempt]] = {}
        """The latest errors, by partition and position."""
        self._dead_letters: list[NewDeadLetter] = []
        self._reported_fitness = ConsumerFitness()
        """What the group was told last. A commit only includes the fitness if it differs."""

    def pair_with(self, partner: GroupConsumer) -> None:
        """Share the group's keys with the same handler's consumer of a broker's events."""
        self._partner = partner
        if self.declared.ordered:
            self.may_start = self._has_key

    def _has_key(self, record: EventRecord) -> bool:
        needs_lock = record.key and is_redelivery(record) and is_broker_topic(record.topic)
        return not needs_lock or self.locker.may_retry(key_hash(record.key, 0))

    def _follow_locks(self) -> None:
        if (group := self._group()) is not None:
            self.locker.follow(group)

    # One membership, from beginning to end.

    async def _open_session(self) -> NodeSession:
        return await self._kernel.log.session(self._kernel.settings.sync.ttl, timeout=TIMEOUT)

    async def _run_membership(self, session: NodeSession) -> None:
        declared = self.declared
        self._require_read()
        if self.state is MembershipState.STALLED:
            raise UnavailableError("this node cannot read new events")

        self._transition("join")
        self._dispatcher = dispatcher = None
        self.core = core = ConsumerCore(
            attempts=declared.attempts,
            ordered=declared.ordered,
            may_isolate=self._may_isolate,
        )

        # Once the session is lost, another consumer may own the partitions, so cancel everything.
        with trio.CancelScope() as scope:
            unregister = session.on_lost(scope.cancel)
            try:
                await self._join(session)
                running = set[int] if self._partner is None else self._partner.running_keys
                self.locker = KeyLocker((session.id, self._number), core.pending_keys, running)
                self._follow_locks()
                self.session = session
                self._set_rejection("")
                self.has_joined.set()

                async with trio.open_nursery() as nursery:
                    dispatcher = self._start_dispatcher(core, session, nursery)
                    nursery.start_soon(self._read_loop, core, dispatcher)
                    nursery.start_soon(self._commit_loop, core, session, dispatcher)
                    if self._lost is not None and self._lost.session.id != session.id:
                        nursery.start_soon(self._release_lost_partitions, self._lost)
                    # This returns when we must leave, and have released all of our partitions.
                    await self._dispatch_loop(core, session, dispatcher)
                    nursery.cancel_scope.cancel()

                # Once we have left, no retry waits for our partner's handlers any more.
                self.session = None
                if self._partner is not None:
                    await self._partner.step_aside()
                leave = LeaveGroup(declared.group, self._number, await self._end_if_known())
                await self._submit(session, leave)
            finally:
                self._transition("end")
                self.core = None
                self.session = None
                if session.lost:
                    # We can't send anything now, so the next membership cleans up after this one.
                    cancelled = [] if dispatcher is None else list(dispatcher.attempts.unsettled)
                    self._lost = _LostMembership(session, cancelled)
                # Only one consumer on a node may run a suspected poison event at a time, so another
                # may have been waiting for us.
                for consumer in self._context.consumers:
                    consumer.notify()
                unregister()

    async def _end_if_known(self) -> int:
        """Return `LeaveGroup.end`. Without it, a topic that is added later just begins earlier."""
        with suppress(MicroosError), self._kernel.runtime.clock.timeout(END_TIMEOUT):
            return await self._context.store.end()
        return 0

    async def _release_lost_partitions(self, lost: _LostMembership) -> None:
        # A new Raft leader restarts the TTL of every session. So after an outage, a session that
        # we have long given up may still own its partitions, and block them for another TTL.
        # Leaving in its name ends that wait, but is only safe once its handlers have exited.
        for attempt in lost.cancelled:
            await attempt.wait_ended()
        if self._is_listed(lost.session):
            log = self._kernel.log
            leave = LeaveGroup(self.declared.group, self._number)
            send = partial(
                log.execute, GroupStateMachine, leave, timeout=TIMEOUT, session=lost.session
            )
            await log.give_back(lost.session, send)

    def stall(self) -> None:
        """Leave the group once the running handlers finish, and don't rejoin until `resume`."""
        self._transition("stall")
        self.notify()

    def resume(self) -> None:
        self._transition("resume")
        if self._read_source != self._kernel.log.followed:
            # The read may be blocked on a member that no longer receives events.
            self._read_scope.cancel()

    # Talking to the group.

    async def _submit(self, session: NodeSession, command: Command) -> GroupCommandApplied:
        """Commit a command, retrying until the group has applied it.

        Raises:
            MicroosError: If the group rejects the command.
        """
        while True:
            # Normally, we wait until our own replica has applied the command. A stalled node's
            # replica may never do that, so it asks the leader for the result.
            try:
                result = await self._kernel.log.submit(
                    GroupStateMachine.number,
                    encode(command),
                    timeout=TIMEOUT,
                    session=session,
                    at_leader=self.state is MembershipState.STALLING,
                )
            except MicroosError:
                await self._clock.sleep(RETRY_DELAY)
            else:
                return GroupStateMachine.unwrap(result)

    def _is_listed(self, session: NodeSession) -> bool:
        """Return whether our replica of the group lists this consumer under a session."""
        group = self._group()
        return group is not None and group.consumer((session.id, self._number)) is not None

    def is_passed_over(self) -> bool:
        """Return whether this consumer is in its group, but the partitions go to fitter ones."""
        group = self._group()
        if group is None or self.session is None:
            return False
        return (self.session.id, self._number) not in group.preferred()

    # Joining.

    async def _join(self, session: NodeSession) -> None:
        """Join the group, creating it if it doesn't exist."""
        join = await self._join_command()
        self._reported_fitness = join.fitness
        joined = await self._submit(session, join)
        self._log_replaced_group(joined)

        group = self._group()
        if group is None or not self._is_listed(session):
            return  # The session has ended, or this node stalled and is leaving the group.
        self._filter = group.event_filter()
        self._is_done = group.saved_test() if group.saved else None

        spawn = self._kernel.tasks.spawn
        subject = self._kernel, self._store, self.declared.group
        if joined.has_created:
            spawn(partial(log_new_group, *subject, self._filter, join.position, join.end or 0))
        if joined.removed_patterns:
            spawn(partial(log_left_behind, *subject, group, joined.removed_patterns))
        if joined.added_patterns:
            spawn(partial(log_skipped_start, *subject, group, joined.added_patterns))
        if joined.was_abandoned and group.loss.count:
            log_event(
                self._kernel.runtime.observe,
                "warning",
                "event.events_expired",
                group=self.declared.group,
                count=group.loss.count,
                advice="the group had no consumer for a week, and resumes with the retained events",
            )

    async def reserve_group(self) -> None:
        """Create the group without joining it, or raise the error that would reject a join."""
        group = self._group()
        wanted = self._service, self.declared.patterns
        # Skip the write if the very same group exists already. A group that has reached its limit
        # of consumers would reject it, although we add none.
        if group is None or not group.is_push or (group.service, group.patterns) != wanted:
            join = await self._join_command()
            command = msgspec.structs.replace(join, only_reserves=True)
            reserved = await self._kernel.log.execute(GroupStateMachine, command, timeout=TIMEOUT)
            self._log_replaced_group(reserved)

    async def _join_command(self) -> JoinGroup:
        """Return the command to join the group."""
        bounds = await self._store.search(EventFilter(), limit=0)
        end = bounds.position
        declared = self.declared
        is_platform_only = all(each.startswith(PLATFORM_PREFIX) for each in declared.patterns)
        has_default_start = declared.start is None

        # These say where a new group or an added topic starts. The log may still have events that
        # have expired, but only for the groups that hold them.
        position = bounds.expired
        platform_after = 0
        since = 0.0
        if declared.start == "latest" or (has_default_start and is_platform_only):
            position = end
            since = self._clock.wall()
        elif has_default_start:
            platform_after = end  # Replay the application's events, but not the platform's.

        return JoinGroup(
            group=declared.group,
            consumer=self._number,
            position=position,
            node=self._context.node_name,
            patterns=declared.patterns,
            platform_after=platform_after,
            service=self._service,
            since=since,
            time=self._clock.wall(),
            fitness=self.fitness.current(),
            is_push=self.is_pushing,
            records_use=True,
            end=end,
            uses_broker=bool(self._kernel.settings.event.backend),
        )

    def _log_replaced_group(self, joined: GroupCommandApplied) -> None:
        """Warn if an abandoned group, or a webhook's, was deleted for the sake of ours."""
        if joined.replaced:
            log_event(
                self._kernel.runtime.observe,
                "warning",
                "event.group_replaced",
                group=joined.replaced,
                by=self.declared.group,
            )

    def _on_rejected(self, error: RejectedError) -> None:
        """Keep the node from saying that it is ready and serving, while nobody gets its events."""
        if self.is_pushing:
            return  # The webhook isn't this node's service, and `reserve_group` tells its owner.
        if self._kernel.log.is_stale:
            return  # Without a quorum, the rules that we have may be out of date.

        # If a release changes a handler's topics, its consumers are rejected until the old ones
        # have stopped, and a rollout only stops those once the new ones are ready. The service's
        # events are being handled meanwhile, as they are if its group has too many consumers. So
        # we count as joined in those cases, or the rollout would deadlock.
        group = self._group()
        has_other_consumers = group is not None and group.has_consumer_of(self._service)
        if has_other_consumers and not isinstance(error, UnauthorizedError):
            self._set_rejection("")
            self.has_joined.set()
        else:
            self._set_rejection(str(error))

    def _set_rejection(self, rejection: str) -> None:
        """Fail the handler's health check with a reason, or pass it if that is empty."""
        if rejection != self.rejection:
            self.rejection = rejection
            check = f"{self._handler_name}.consumer_group"
            self._context.report_rejection(self._service, check, rejection)

    # The three loops.

    async def _dispatch_loop(
        self, core: ConsumerCore, session: NodeSession, dispatcher: Dispatcher
    ) -> None:
        """Follow the group and start redeliveries, until we must leave and own no partitions."""
        name = self.declared.group
        while not (self.must_leave and not core.partitions):
            has_changed = self._start_round()
            if has_changed:
                # The group stops listing us if another service reclaims its name. We leave, and the
                # attempt to rejoin reports the reason. The `notify` gets us past the sleep below,
                # and would make this loop spin if we repeated it while leaving.
                if self.is_active and not self._is_listed(session):
                    self._transition("leave")
                    self.notify()

                failures = self._context.state_machine.failures.get(name)
                self.interventions = {} if failures is None else failures.interventions
                self._follow_locks()
                await self._follow_assignment(core, session)

            was_just_ejected = self.fitness.update(self._clock.now(), self.is_passed_over)
            # The group also passes over a consumer that is leaving, which deserves no warning.
            if was_just_ejected and not self.must_leave:
                log_event(
                    self._kernel.runtime.observe,
                    "warning",
                    "event.consumer_ejected",
                    group=name,
                    reason=f"{self.declared.name} keeps failing here, so other consumers take over",
                )

            dispatcher.dispatch(self.interventions if has_changed else None)
            await self._wait_for_next_round(min(core.deadline, self.fitness.trial_at))

    async def _follow_assignment(self, core: ConsumerCore, session: NodeSession) -> None:
        """Give the core the partitions that we have gained, and revoke those that must move."""
        if self.must_leave:
            for number in core.partitions:
                core.revoke(number)
            return

        clock = self._clock
        owned = self._context.state_machine.owned(self.declared.group, (session.id, self._number))
        gained = [owned[number] for number in sorted(owned.keys() - core.partitions)]

        # If a previous owner has crashed, any event up to the current end of the log may have been
        # the cause, so the core needs that position. If the store doesn't tell us in time, we go
        # on without the new partitions (invariant 3), and try again later.
        follows_crash = any(partition.progress.crashes for partition in gained)
        end = None
        with suppress(MicroosError), clock.timeout(TIMEOUT):
            end = await self._store.end() if follows_crash else 0
        if end is None:
            clock.call_at(clock.now() + RETRY_DELAY, self.notify)
        elif not core.is_leaving:  # We may have begun to leave during that wait.
            for partition in gained:
                core.assign(partition.progress, end, now=clock.now(), unix_time=clock.wall())

        # Start releasing the partitions that another consumer is waiting for.
        for number in core.partitions:
            if number in owned and owned[number].next is not None:
                core.revoke(number)

    async def _read_loop(self, core: ConsumerCore, dispatcher: Dispatcher) -> None:
        """Feed the core with the events of its partitions, whenever it has room for them."""
        last_logged = ""
        while True:
            self._has_room.clear()
            next_read = core.next_read()
            if next_read is None:
                await self._has_room.wait()
                continue
            after, partitions = next_read
            event_filter = msgspec.structs.replace(self._filter, partitions=partitions)

            # A read is a long poll, so it can become out of date while it waits. The core may need
            # a partition that it doesn't cover, or this node may follow another member by now.
            # `on_dispatched` and `resume` then cancel it, and we ask the core again.
            page = None
            self._read_source = self._kernel.log.followed
            with trio.CancelScope() as self._read_scope:
                try:
                    page = await next_page(self._store, self._clock, after, event_filter)
                except MicroosError as error:
                    if str(error) != last_logged:
                        last_logged = str(error)
                        self.log_failure("", last_logged)
                    await self._clock.sleep(RETRY_DELAY)
            if page is None:
                continue

            if page.evicted:
                self.log_failure("", EVICTED)
            is_done = self._is_done
            for stored in page.events if is_done is None else filterfalse(is_done, page.events):
                core.offer(stored)
            core.read_until(page.position)
            dispatcher.dispatch()
            await trio.lowlevel.checkpoint()  # Let the handlers start before the next read.

    async def _commit_loop(
        self, core: ConsumerCore, session: NodeSession, dispatcher: Dispatcher
    ) -> None:
        """Commit the offsets, and with them the errors, dead letters and fitness."""
        sequence_number = 0
        while True:
            # Each commit is a Raft entry, so an idle consumer makes none, and a busy one lets its
            # progress accumulate. A commit is urgent if an event or another consumer waits for it.
            while not (
                core.has_progress
                or self._failures
                or self.locker.has_news
                or self.fitness.current() != self._reported_fitness
            ):
                await self.progressed.park()
            with self._clock.timeout(COMMIT_INTERVAL):
                while not core.is_urgent:
                    await self._urgent_commit.park()

            # Handlers keep finishing while the commit is in flight, so we collect and reset all
            # of this before we wait. Whatever happens later belongs to the next commit.
            sequence_number += 1
            progress = dispatcher.prepare_commit()
            fitness = self.fitness.current()
            commit = CommitOffsets(
                group=self.declared.group,
                consumer=self._number,
                number=sequence_number,
                progress=progress,
                # This tells the group to assign us nothing more, and to take back the partitions
                # that it has assigned to us but that we never took up.
                still_owned=tuple(sorted(core.partitions)) if core.is_leaving else None,
                failures=tuple(each for part in self._failures.values() for each in part.values()),
                dead_letters=tuple(self._dead_letters),
                fitness=None if fitness == self._reported_fitness else fitness,
                locks=self.locker.prepare_commit(),
            )
            self._reported_fitness = fitness
            self._failures.clear()
            self._dead_letters.clear()

            try:
                await self._submit(session, commit)
            except MicroosError:
                # `_submit` retries outages, so the group itself has rejected the commit. We can't
                # go on without it (invariant 1). Ending the session cancels this membership, so it
                # doesn't matter what we tell the core below, and `run` then rejoins.
                session.end("revoked")

            # The commit may have released our last partition, or allowed events to start, and the
            # dispatch loop acts on both. The node's other consumers may be waiting for their turn
            # to run a suspected poison event, which begins with a commit of theirs.
            core.committed()
            self.notify()
            for consumer in self._context.consumers:
                consumer.progressed.unpark_all()

    # What the dispatcher reports.

    def on_dispatched(self, core: ConsumerCore) -> None:
        if core.waits_for_read:
            # The read loop is either in a read that is out of date, or waiting for room.
            self._read_scope.cancel()
            self._has_room.set()
        self.progressed.unpark_all()
        if core.is_urgent:
            self._urgent_commit.unpark_all()

    def record_failure(self, stored: StoredEvent, error: str, *, is_final: bool = False) -> None:
        self.locker.give_up(stored.key)
        partition = stored.key % PARTITIONS
        topic = decode_record(stored.record).topic
        text = shorten_error(error)
        now = self._clock.wall()
        # A commit has to fit in a log entry, so it only has room for a few errors per partition.
        failures = self._failures.setdefault(partition, {})
        if stored.position in failures or len(failures) < limits.EVENT_ERRORS_PER_PARTITION:
            failures[stored.position] = FailedAttempt(
                stored.position, partition, topic, text, now, is_final
            )
        self.progressed.unpark_all()

    async def record_dead_letters(self, letters: tuple[NewDeadLetter, ...]) -> bool:
        self._dead_letters += letters  # The commit that acknowledges the event will include them.
        return True
