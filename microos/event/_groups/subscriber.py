"""A consumer, which runs one durable handler in its consumer group.

    `state_machine.py`  assignments ──────┐
    `_store.py`         events            ├─▶ `delivery.py` ─▶ `attempts.py` ─▶ handler
    offset commits      ◀── every 0.1 s ──┘

A consumer is always in one `MembershipState`, and only starts handlers while it is `ACTIVE`:

       ┌──────────────── end ───────────────────┐
       ▼                                        │
    OUTSIDE ── join ─▶ ACTIVE ─── leave ──▶ LEAVING
     │   ▲  ◀── end ──   │                   │   ▲
   stall │               │                 stall │
     │ resume            └───── stall ────┐  │ resume
     ▼   │                                ▼  ▼   │
    STALLED ◀─────────── end ──────────── STALLING

    leave           It was stopped, or the group no longer lists it.
    end             It has left the group, was rejected, or has lost its session.
    stall, resume   The node can't read new events, or can again (`node_groups.py`).

A consumer that resumes still finishes leaving before it rejoins, because the local group state may
list partitions that it has already released.

Like lock ownership, group membership is tied to a session. If the session is lost, the partitions
may already have been reassigned to another consumer, so the node cancels the running handlers and
rejoins the group. A new leader restarts the TTL of every session, so after an outage the lost
session may still own its partitions. The consumer releases them once its handlers have exited.

A partition is released only after all handlers for its events have exited, including those running
in threads. During shutdown, running handlers have until the end of the grace period to finish
(`_kernel/shutdown/leases.py`). Handler failures during shutdown don't count toward the retry
limit, because the shutdown itself may have caused them.

A consumer doesn't join its group unless it is authorized to read all of the group's topics. For
wildcard subscriptions, authorization is checked per event instead, and unauthorized events are
skipped.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from math import inf
from typing import Literal, NamedTuple, NoReturn

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.task_pool import TaskPool
from microos._base.encoding.codec import encode
from microos._base.telemetry.log_record import log_event
from microos._base.types import NodeId
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.kernel import Kernel
from microos._kernel.shutdown.leases import ShutdownPhase
from microos.discovery._eligibility import Eligibility, Standing
from microos.errors import (
    ConflictError,
    LimitError,
    MicroosError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
)
from microos.event._groups.attempts import Attempt, AttemptRunner, EventPusher
from microos.event._groups.commands import (
    Command,
    CommitOffsets,
    ConsumerFitness,
    FailedAttempt,
    GroupCommandApplied,
    JoinGroup,
    LeaveGroup,
    NewDeadLetter,
    PartitionProgress,
)
from microos.event._groups.delivery import ConsumerCore, DeadLetter, EventDelivery
from microos.event._groups.failure_streak import FailureStreak
from microos.event._groups.failures import Intervention
from microos.event._groups.state_machine import GroupPartition, GroupStateMachine
from microos.event._log.chunk import EventFilter
from microos.event._log.follower import next_page
from microos.event._messages.transient import MessageSubscriber
from microos.event._record import (
    FAILED_GROUP,
    PARTITIONS,
    EventRecord,
    StoredEvent,
    decode_record,
    effective_id,
)
from microos.event._store import EVICTED, EventPage, EventStore
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    PLATFORM_PREFIX,
    DurableSubscription,
    awaits_token,
    may_read,
    require_read,
)

COMMIT_INTERVAL = 0.1
"""The minimum number of seconds between offset commits, unless a commit is urgent.

After a crash, the events that were handled since the last commit are redelivered.
"""

TIMEOUT = 5.0
"""Seconds to wait for a command to be committed."""

RETRY_DELAY = 1.0
"""Seconds to wait before retrying a failed step."""


class MembershipState(Enum):
    """Where a consumer stands in its group. The module's docstring draws the transitions."""

    OUTSIDE = auto()
    """Not in the group. It joins as soon as it has a session, unless it was stopped."""
    ACTIVE = auto()
    """Joining the group, or consuming."""
    LEAVING = auto()
    """Releasing each partition once its handlers have exited."""
    STALLING = auto()
    """Like `LEAVING`, but its commands go straight to the leader, bypassing the local disk."""
    STALLED = auto()
    """Staying out of the group until the node can read new events."""


Trigger = Literal["join", "leave", "end", "stall", "resume"]

TRANSITIONS: dict[MembershipState, dict[Trigger, MembershipState]] = {
    MembershipState.OUTSIDE: {"join": MembershipState.ACTIVE, "stall": MembershipState.STALLED},
    MembershipState.ACTIVE: {
        "leave": MembershipState.LEAVING,
        "stall": MembershipState.STALLING,
        "end": MembershipState.OUTSIDE,
    },
    MembershipState.LEAVING: {"stall": MembershipState.STALLING, "end": MembershipState.OUTSIDE},
    MembershipState.STALLING: {"resume": MembershipState.LEAVING, "end": MembershipState.STALLED},
    MembershipState.STALLED: {"resume": MembershipState.OUTSIDE},
}
"""A state ignores the triggers that it doesn't list."""


class ConsumerContext(NamedTuple):
    """What the consumers on one node share."""

    kernel: Kernel
    state_machine: GroupStateMachine
    store: EventStore
    eligibility: Eligibility
    node_name: str
    consumers: list[GroupConsumer]
    consumer_numbers: Iterator[int]
    publish_dead_letter: Callable[[EventRecord], Awaitable[int]]
    report_expired: Callable[[str, int, str], None]
    report_rejection: Callable[[str, str, str], None]
    """Takes a service, a health check's name, and why a handler is refused, or "" once it isn't."""


class LostMembership(NamedTuple):
    """A consumer's membership under a session that has been lost."""

    session: NodeSession
    leave: LeaveGroup
    cancelled: list[Attempt]
    """The attempts whose handlers may still be running."""

    async def release(self, kernel: Kernel, groups: GroupStateMachine) -> None:
        """Release the partitions once the handlers have exited, unless the session has expired."""
        for attempt in self.cancelled:
            await attempt.wait_ended()
        state = groups.groups.get(self.leave.group)
        if state and state.consumer((self.session.id, self.leave.consumer)) is not None:
            leave = partial(
                kernel.log.execute,
                GroupStateMachine,
                self.leave,
                timeout=TIMEOUT,
                session=self.session,
            )
            await kernel.log.give_back(self.session, leave)


class GroupConsumer:
    """Drives a `ConsumerCore` for one durable handler on this node."""

    def __init__(
        self,
        context: ConsumerContext,
        declared: DurableSubscription,
        subscriber: MessageSubscriber | EventPusher,
    ) -> None:
        self.declared = declared
        self._context = context
        kernel = context.kernel
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._store = context.store
        self._leases = kernel.shutdown.leases
        self._subscriber = subscriber
        self.is_forwarding = not isinstance(subscriber, MessageSubscriber)
        self.state = MembershipState.OUTSIDE
        self._stopping = ShutdownPhase()
        """Keeps `run` from joining again."""
        self._number = next(context.consumer_numbers)
        """Tells this consumer apart from the node's others, which may share its session."""
        self._filter = EventFilter(declared.patterns)
        """Selects the events to read. Joining replaces it with the group's own filter."""

        # How the tasks that dispatch, commit and read wake each other.
        self._changed = trio.Event()
        """Tells the dispatch task to reload the assignment and the operators' requests."""
        self._changed.set()
        self._sleep_scope = trio.CancelScope()
        """Cancels the dispatch task's sleep if a redelivery may be due sooner."""
        self._progressed = trio.lowlevel.ParkingLot()
        """The commit task parks here until there is progress to commit."""
        self._urgent_commit = trio.lowlevel.ParkingLot()
        """The commit task parks here for `COMMIT_INTERVAL`, or until a commit becomes urgent."""
        self._has_room = trio.Event()
        """Wakes the read task once the core can take more events."""
        self._read_scope = trio.CancelScope()
        """Cancels the current read if it is out of date."""
        self._read_source: NodeId | None = None
        """The member that this node was following when the current read started."""
        self._last_read_error = ""
        """The read error that was logged last, so that retries don't repeat it."""

        # The membership in the group.
        self.core: ConsumerCore | None = None
        """The consumer core, or None if this consumer is neither in its group nor joining it."""
        self.session: NodeSession | None = None
        """The session under which this consumer has joined its group."""
        self._dispatcher: Dispatcher | None = None
        """The dispatcher of the current or latest membership."""
        self._lost: LostMembership | None = None
        """An earlier membership whose session was lost, and which may still own partitions."""
        self.has_joined = trio.Event()
        """Set once the consumer has joined its group, or waits for a reason that is harmless."""
        self.rejection = ""
        """Why the cluster refuses this consumer, which only an operator can change, or ""."""

        # What decides this consumer's number of partitions.
        self._service, _, self._handler_name = declared.name.rpartition(".")
        self._streak = FailureStreak()
        self._reported_fitness = ConsumerFitness()

        # Failing events.
        self._interventions: dict[int, Intervention] = {}
        """Operators' requests to retry or give up on events, by position."""
        self._failures: dict[int, dict[int, FailedAttempt]] = {}
        """The errors to report with the next commit, by partition and position."""
        self._dead_letters: list[NewDeadLetter] = []
        """The dead letters to report with the next commit, which acknowledges their events."""

    def _transition(self, trigger: Trigger) -> None:
        self.state = TRANSITIONS[self.state].get(trigger, self.state)

    def notify(self) -> None:
        """Wake the consumer to recheck its assignment and its pending events."""
        self._changed.set()

    @property
    def is_passed_over(self) -> bool:
        """Whether this consumer is in its group, but the partitions go to fitter ones."""
        group = self._context.state_machine.groups.get(self.declared.group)
        if group is None or self.session is None:
            return False
        return (self.session.id, self._number) not in group.preferred()

    def _fitness(self) -> ConsumerFitness:
        # A forwarder applies health and traffic splits to each event's recipient instead.
        eligibility = self._context.eligibility
        standing = Standing() if self.is_forwarding else eligibility.standing(self._service)
        return ConsumerFitness(standing, self._streak.is_failing)

    def _count_success(self) -> None:
        if self._streak.is_failing:
            self.notify()
        self._streak.succeeded()

    def _count_failure(self, key: int) -> None:
        was_failing = self._streak.is_failing
        self._streak.failed(key)
        if self._streak.is_failing and not was_failing:
            self.notify()

    def _review_streak(self) -> None:
        """Schedule or begin a failing consumer's next chance, and warn when it loses its work."""
        streak = self._streak
        # `trial_at` is its next chance, and is only finite while it is passed over for failing.
        was_ejected = streak.trial_at < inf
        streak.update(self._clock.now(), is_passed_over=streak.is_failing and self.is_passed_over)
        if streak.trial_at < inf and not was_ejected and not self._must_leave:
            log_event(
                self._kernel.runtime.observe,
                "warning",
                "event.consumer_ejected",
                group=self.declared.group,
                reason=f"{self.declared.name} keeps failing here, so other consumers take over",
            )

    def stall(self) -> None:
        """Leave the group once the running handlers finish, and don't rejoin until `resume`."""
        self._transition("stall")
        self.notify()

    def resume(self) -> None:
        """Record that this node can read the newest events."""
        self._transition("resume")
        if self._read_source != self._kernel.log.followed:
            # The read may be blocked on a member that no longer receives events.
            self._read_scope.cancel()

    async def run(self) -> None:
        """Maintain this consumer's group membership, rejoining as needed, until `stop`."""
        reported: tuple[str, bool] | None = None
        self._leases.expect_release(self)
        while not self._stopping.is_reached:
            try:
                with self._stopping.cancels() as scope:
                    if self._kernel.access.is_token_pending and not self.is_forwarding:
                        await self._kernel.access.authority.wait_for_token(inf)
                    session = await self._open_session()
                if not scope.cancel_called:
                    await self._consume(session)
            except MicroosError as error:
                stands_by = self._is_standing_by(error)
                if not isinstance(error, UnavailableError) and (str(error), stands_by) != reported:
                    reported = str(error), stands_by  # Log it once, not on every retry.
                    if stands_by:
                        self._report_standing_by()
                    else:
                        self._report_failure("", str(error))
                if isinstance(error, RejectedError):
                    self._on_rejected(error)
                with self._stopping.cancels():
                    await self._clock.sleep(RETRY_DELAY)
        self._leases.settle(self)
        if self.is_forwarding:
            self._context.consumers.remove(self)

    def _is_standing_by(self, error: MicroosError) -> bool:
        """Return whether an error only means that the service's other consumers must stop first."""
        group = self._context.state_machine.groups.get(self.declared.group)
        if group is None or not group.has_consumer_of(self._service):
            return False
        if isinstance(error, LimitError):
            return len(group.consumers) >= limits.EVENT_CONSUMERS_MAX
        return isinstance(error, ConflictError) and {*group.patterns} != {*self.declared.patterns}

    def _report_standing_by(self) -> None:
        log_event(
            self._kernel.runtime.observe,
            "info",
            "event.consumer_standing_by",
            group=self.declared.group,
            reason=(
                f"the group has other topics or is full, so {self.declared.name} takes over when "
                "its current consumers stop"
            ),
        )

    def _on_rejected(self, error: RejectedError) -> None:
        """Keep the node from saying that it is ready and serving, while nobody gets its events."""
        if self.is_forwarding:
            return  # This node only helps out, and the registration has had the same error.
        if self._kernel.log.is_stale:
            return  # Without a quorum, the rules that we have may be out of date.

        # If a release changes a handler's topics, its consumers are rejected until the old ones
        # have stopped, and a rollout only stops those once the new ones are ready. The service's
        # events are being handled meanwhile, as they are if its group has too many consumers.
        group = self._context.state_machine.groups.get(self.declared.group)
        is_covered = group is not None and group.has_consumer_of(self._service)
        if is_covered and not isinstance(error, UnauthorizedError):
            self._mark_joined()
        else:
            self._set_rejection(str(error))

    def _mark_joined(self) -> None:
        self._set_rejection("")
        self.has_joined.set()

    def _set_rejection(self, rejection: str) -> None:
        if rejection != self.rejection:
            self.rejection = rejection
            check = f"{self._handler_name}.consumer_group"
            self._context.report_rejection(self._service, check, rejection)

    def _require_read(self) -> None:
        if not self.is_forwarding:
            require_read(self._kernel.access, self.declared.patterns)

    async def _open_session(self) -> NodeSession:
        return await self._kernel.log.session(self._kernel.settings.sync.ttl, timeout=TIMEOUT)

    def stop(self) -> None:
        """Stop starting handlers, and release each partition as soon as it is idle."""
        self._stopping.reach()
        self._transition("leave")
        if self._dispatcher is not None:
            self._dispatcher.attempts.withdraw_queued()
        self.notify()

    async def _consume(self, session: NodeSession) -> None:
        """Join the group and consume until this consumer has left or its session is lost.

        Raises:
            MicroosError: If the group rejects this consumer.
        """
        declared = self.declared
        self._require_read()
        if self.state is MembershipState.STALLED:
            raise UnavailableError("this node cannot read new events")

        self._transition("join")
        self._dispatcher = None
        core = ConsumerCore(
            attempts=declared.attempts,
            ordered=declared.ordered,
            may_isolate=self._may_isolate,
        )
        self.core = core

        # Once the session is lost, another consumer may own the partitions, so cancel everything.
        with trio.CancelScope() as scope:
            unregister = session.on_lost(scope.cancel)
            try:
                await self._join(session)
                self.session = session
                self._mark_joined()
                await self._run_membership(core, session)
                await self._submit(session, LeaveGroup(declared.group, self._number))
            finally:
                self._end_membership(session)
                unregister()

    def _end_membership(self, session: NodeSession) -> None:
        self._transition("end")
        self.core = None
        self.session = None
        if session.lost:
            # The group may still list this membership as the owner of its partitions, so remember
            # it for the next membership to release them.
            leave = LeaveGroup(self.declared.group, self._number)
            self._lost = LostMembership(session, leave, self._unsettled_attempts())
        for each in self._context.consumers:
            # Only one consumer at a time may retry an event that is suspected of crashing the
            # process, so another one may have been waiting for this one.
            each.notify()

    async def _run_membership(self, core: ConsumerCore, session: NodeSession) -> None:
        """Read, dispatch and commit until the consumer has released its partitions to leave."""
        async with trio.open_nursery() as nursery:
            dispatcher = self._start_dispatcher(core, session, nursery)
            nursery.start_soon(self._read, core, dispatcher)
            nursery.start_soon(self._commit_offsets, core, session, dispatcher)
            if self._lost is not None and self._lost.session.id != session.id:
                nursery.start_soon(self._lost.release, self._kernel, self._context.state_machine)
            await self._work(core, session, dispatcher)
            nursery.cancel_scope.cancel()

    def _start_dispatcher(
        self, core: ConsumerCore, session: NodeSession, nursery: trio.Nursery
    ) -> Dispatcher:
        """Return the dispatcher for a membership. Cancelling the nursery cancels its handlers."""
        self._dispatcher = Dispatcher(self, core, session, TaskPool(nursery, _propagate))
        nursery.start_soon(self._dispatcher.attempts.run)
        return self._dispatcher

    def _unsettled_attempts(self) -> list[Attempt]:
        return [] if self._dispatcher is None else list(self._dispatcher.attempts.unsettled)

    def _may_isolate(self) -> bool:
        return not any(each.core and each.core.is_isolating for each in self._context.consumers)

    async def _join(self, session: NodeSession) -> None:
        """Join the group, creating it if it doesn't exist."""
        end = await self._store.end()
        join = self._join_command(end)
        self._reported_fitness = join.fitness
        joined = await self._submit(session, join)
        self._report_replaced(joined)
        group = self._context.state_machine.groups.get(self.declared.group)
        consumer = session.id, self._number
        if group is None or group.consumer(consumer) is None:
            return  # The session has ended, or this node stalled and is leaving the group.
        self._filter = group.event_filter()
        if joined.has_created:
            self._kernel.tasks.spawn(partial(self._log_backlog, join.position, end))

    async def reserve_group(self) -> None:
        """Create the group without joining it, or raise the error that would reject a join."""
        group = self._context.state_machine.groups.get(self.declared.group)
        wanted = self._service, self.declared.patterns
        # Skip the write if an earlier registration has created the very same group.
        if group is None or not group.is_push or (group.service, group.patterns) != wanted:
            join = self._join_command(await self._store.end())
            command = msgspec.structs.replace(join, only_reserves=True)
            reserved = await self._kernel.log.execute(GroupStateMachine, command, timeout=TIMEOUT)
            self._report_replaced(reserved)

    def _report_replaced(self, joined: GroupCommandApplied) -> None:
        if joined.replaced:
            log_event(
                self._kernel.runtime.observe,
                "warning",
                "event.group_replaced",
                group=joined.replaced,
                by=self.declared.group,
            )

    def _join_command(self, end: int) -> JoinGroup:
        """Return the command to join the group, given the position of the newest event."""
        declared = self.declared
        is_platform_only = all(each.startswith(PLATFORM_PREFIX) for each in declared.patterns)
        has_default_start = declared.start is None

        # These say where the group starts if it is new. At 0, they precede every event.
        position = 0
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
            fitness=self._fitness(),
            is_push=self.is_forwarding,
            records_use=True,
        )

    async def _log_backlog(self, after: int, end: int) -> None:
        """Log a new group's backlog by counting its events between two positions."""
        backlog = 0
        while after < end:
            try:
                page = await next_page(self._store, self._clock, after, self._filter, wait=0.0)
            except MicroosError:
                break
            backlog += sum(stored.position <= end for stored in page.events)
            if page.position <= after:
                break
            after = page.position
        log_event(
            self._kernel.runtime.observe,
            "info",
            "event.group_created",
            group=self.declared.group,
            backlog=backlog,
        )

    async def _work(self, core: ConsumerCore, session: NodeSession, dispatcher: Dispatcher) -> None:
        """Dispatch events until the consumer must leave and has released all its partitions."""
        while not (self._must_leave and not core.partitions):
            has_changed = self._start_round()
            if has_changed:
                self._leave_if_evicted(session)
                self._load_interventions()
                await self._assign(core, session)
            self._review_streak()
            dispatcher.dispatch(self._interventions if has_changed else None)
            await self._wait_for_next_round(min(core.deadline, self._streak.trial_at))

    def _start_round(self) -> bool:
        """Start a round of the dispatch task, and return whether `notify` has asked for it."""
        has_changed = self._changed.is_set()
        # Replace these first, so that a wakeup during this round causes another one.
        self._changed = trio.Event()
        self._sleep_scope = trio.CancelScope()
        return has_changed

    async def _wait_for_next_round(self, deadline: float) -> None:
        with self._sleep_scope, self._clock.timeout_at(deadline):
            await self._changed.wait()

    def _wake_tasks(self, core: ConsumerCore) -> None:
        """Wake the tasks that read and commit, because the core has changed."""
        if core.waits_for_read:
            self._read_scope.cancel()
            self._has_room.set()
        self._progressed.unpark_all()
        if core.is_urgent:
            self._urgent_commit.unpark_all()

    @property
    def _must_leave(self) -> bool:
        """Whether this consumer is no longer `ACTIVE`, or may not read the group's topics.

        A denial isn't a state, because the consumer stays if access returns before it has left.
        """
        try:
            self._require_read()
        except UnauthorizedError:
            return True
        return self.state is not MembershipState.ACTIVE

    async def _submit(self, session: NodeSession, command: Command) -> GroupCommandApplied:
        """Commit a command, retrying until it is either applied or rejected."""
        while True:
            try:
                data = await self._kernel.log.submit(
                    GroupStateMachine.number,
                    encode(command),
                    timeout=TIMEOUT,
                    session=session,
                    at_leader=self.state is MembershipState.STALLING,
                )
                break
            except MicroosError:
                await self._clock.sleep(RETRY_DELAY)
        return GroupStateMachine.unwrap(data)

    def _leave_if_evicted(self, session: NodeSession) -> None:
        """Leave if the group no longer lists us, because another service has reclaimed its name."""
        group = self._context.state_machine.groups.get(self.declared.group)
        is_evicted = group is None or group.consumer((session.id, self._number)) is None
        # If we are leaving already, another `notify` would only make `_work` spin.
        if is_evicted and self.state is MembershipState.ACTIVE:
            self._transition("leave")  # The attempt to rejoin reports the reason.
            self.notify()

    def _load_interventions(self) -> None:
        failures = self._context.state_machine.failures.get(self.declared.group)
        self._interventions = {} if failures is None else failures.interventions

    async def _assign(self, core: ConsumerCore, session: NodeSession) -> None:
        """Reconcile the core's partitions with the replicated assignment."""
        owned = self._context.state_machine.owned(self.declared.group, (session.id, self._number))
        if self._must_leave:
            for number in core.partitions:
                core.revoke(number)
            return

        new = [owned[number] for number in sorted(owned.keys() - core.partitions)]
        await self._take_over(core, new)
        # Start releasing the partitions that another consumer is waiting for.
        for number in core.partitions:
            has_successor = number in owned and owned[number].next is not None
            if has_successor:
                core.revoke(number)

    async def _take_over(self, core: ConsumerCore, partitions: list[GroupPartition]) -> None:
        """Give the core new partitions, or try again later if the event store doesn't respond."""
        # After a crash, the core needs the end of the log to know which events are in doubt.
        in_doubt = any(partition.progress.crashes for partition in partitions)
        end = None
        # This task also releases partitions, so an unresponsive event store must not block it.
        with suppress(MicroosError), self._clock.timeout(TIMEOUT):
            end = await self._store.end() if in_doubt else 0
        if end is None:
            self._clock.call_at(self._clock.now() + RETRY_DELAY, self.notify)
        elif not core.is_leaving:
            for partition in partitions:
                core.assign(
                    partition.progress, end, now=self._clock.now(), unix_time=self._clock.wall()
                )

    async def _read(self, core: ConsumerCore, dispatcher: Dispatcher) -> None:
        """Feed the core with the events of its partitions, whenever it has room for them."""
        self._last_read_error = ""
        while True:
            page = await self._next_page(core)
            if page.evicted:
                self._report_failure("", EVICTED)

            for stored in page.events:
                core.offer(stored)
            core.read_until(page.position)
            dispatcher.dispatch()
            await trio.lowlevel.checkpoint()  # Let the handlers start before the next read.

    async def _next_page(self, core: ConsumerCore) -> EventPage:
        """Wait until the core has room and return its next events, retrying any failed read."""
        while True:
            self._has_room = trio.Event()
            next_read = core.next_read()
            if next_read is None:
                await self._has_room.wait()
                continue

            after, partitions = next_read
            event_filter = msgspec.structs.replace(self._filter, partitions=partitions)
            self._read_source = self._kernel.log.followed
            # `_wake_tasks` and `resume` cancel a read that is out of date, and we then start over.
            with trio.CancelScope() as self._read_scope:
                try:
                    return await next_page(self._store, self._clock, after, event_filter)
                except MicroosError as error:
                    self._on_read_error(error)
                    await self._clock.sleep(RETRY_DELAY)

    def _on_read_error(self, error: MicroosError) -> None:
        if str(error) != self._last_read_error:
            self._last_read_error = str(error)
            self._report_failure("", self._last_read_error)

    async def _commit_offsets(
        self, core: ConsumerCore, session: NodeSession, dispatcher: Dispatcher
    ) -> None:
        """Commit offsets periodically, or immediately when a commit is urgent."""
        sequence_number = 0
        while True:
            # Wait until there is something to commit, and then let more of it accumulate.
            while not (core.has_progress or self._failures or self._unreported_fitness()):
                await self._progressed.park()
            with self._clock.timeout(COMMIT_INTERVAL):
                while not core.is_urgent:
                    await self._urgent_commit.park()

            sequence_number += 1
            commit = self._prepare_commit(sequence_number, core, dispatcher)
            try:
                await self._submit(session, commit)
            except MicroosError:
                # `_submit` retries outages, so the group itself has rejected the commit. Ending the
                # session cancels `_consume`, and the consumer then rejoins.
                session.end("revoked")

            core.committed()  # If the commit has failed, this membership is ending anyway.
            self.notify()
            for each in self._context.consumers:
                # Wake the other consumers, which may be waiting to retry a suspected poison event
                # in isolation.
                each._progressed.unpark_all()

    def _unreported_fitness(self) -> ConsumerFitness | None:
        fitness = self._fitness()
        return None if fitness == self._reported_fitness else fitness

    def _prepare_commit(
        self, number: int, core: ConsumerCore, dispatcher: Dispatcher
    ) -> CommitOffsets:
        """Collect the progress, errors and dead letters since the previous commit."""
        progress = dispatcher.prepare_commit()
        commit = CommitOffsets(
            group=self.declared.group,
            consumer=self._number,
            number=number,
            progress=progress,
            still_owned=tuple(sorted(core.partitions)) if core.is_leaving else None,
            failures=tuple(each for part in self._failures.values() for each in part.values()),
            dead_letters=tuple(self._dead_letters),
            fitness=self._unreported_fitness(),
        )
        self._reported_fitness = self._fitness()
        self._failures = {}
        self._dead_letters = []
        return commit

    # Failures.

    async def _store_dead_letter(self, letter: DeadLetter) -> bool:
        """Publish a dead letter, or return False if the partition's next owner must do so."""
        record = decode_record(letter.stored.record)
        subject = f"event {effective_id(record, letter.stored.position)}"
        outcome = "skipped" if self._is_skipped(letter.stored) else "dead-lettered"
        self._report_failure(
            record.topic,
            f"{subject} is being {outcome} after {letter.attempts} attempts: {letter.reason}",
        )
        if record.topic.endswith(DEAD_LETTER_SUFFIX):
            return True  # It is already a dead letter.

        # The event may only be acknowledged once its dead letter is stored, so keep trying, even
        # after a rejection. An operator can end this by skipping the event.
        has_reported_rejection = False
        while not self._is_skipped(letter.stored):
            try:
                await self._publish_dead_letter(letter, record.topic)
                return True
            except RejectedError as error:
                if not has_reported_rejection:
                    has_reported_rejection = True
                    self._report_rejected_letter(letter, record.topic, error)
            except MicroosError:
                pass  # Unlike a rejection, an outage ends without an operator.
            await self._clock.sleep(RETRY_DELAY)
            if self._must_leave:
                return False
        return True  # The event was skipped, so it needs no dead letter.

    async def _publish_dead_letter(self, letter: DeadLetter, topic: str) -> None:
        """Publish the dead letter of an event on a topic, and include it in the next commit."""
        position = await self._context.publish_dead_letter(letter.record(self.declared.group))
        self._dead_letters.append(NewDeadLetter(position, topic, original=letter.stored.position))

    def _report_rejected_letter(self, letter: DeadLetter, topic: str, error: RejectedError) -> None:
        """Tell operators that an event is stuck, both in the log and among the failing events."""
        self._report_failure(topic, str(error))
        reason = f"cannot store the dead letter: {error}; last error: {letter.reason}"
        self._record_failure(letter.stored, reason, is_final=True)

    def _is_skipped(self, stored: StoredEvent) -> bool:
        request = self._interventions.get(stored.position)
        return request is not None and request.action == "skip"

    def _record_failure(self, stored: StoredEvent, error: str, *, is_final: bool = False) -> None:
        """Include an event's error in the next commit."""
        partition = stored.key % PARTITIONS
        topic = decode_record(stored.record).topic
        text = shorten_error(error)
        now = self._clock.wall()
        failures = self._failures.setdefault(partition, {})
        if stored.position in failures or len(failures) < limits.EVENT_ERRORS_PER_PARTITION:
            failures[stored.position] = FailedAttempt(
                stored.position, partition, topic, text, now, is_final
            )
        self._progressed.unpark_all()

    def _report_failure(self, topic: str, reason: str) -> None:
        log_event(
            self._kernel.runtime.observe,
            "warning",
            "messages.message_failed",
            subscriber=self.declared.name,
            topic=topic,
            error=reason,
        )


class Dispatcher:
    """Carries out one membership's deliveries and dead letters, and tells its core the outcomes."""

    def __init__(
        self, consumer: GroupConsumer, core: ConsumerCore, session: NodeSession, pool: TaskPool
    ) -> None:
        self._consumer = consumer
        self._core = core
        self._session = session
        self._pool = pool
        self._unsent_count = 0
        self._access = consumer._kernel.access
        self._clock = consumer._clock
        self.attempts = AttemptRunner(
            consumer._kernel,
            consumer.declared,
            consumer._subscriber,
            session,
            pool,
            outcomes=self,
            log_failure=consumer._report_failure,
        )

    def dispatch(self, interventions: dict[int, Intervention] | None = None) -> None:
        """Start everything that the core is ready to deliver."""
        consumer = self._consumer
        if consumer.state is not MembershipState.ACTIVE:
            self._core.leave()
        # Recheck the session, because a process that resumes after a long pause can reach this
        # point before the cancellation is delivered.
        if not self._session.lost:
            self._start(self._core.take(self._clock.now(), interventions))
        consumer._wake_tasks(self._core)

    def prepare_commit(self) -> tuple[PartitionProgress, ...]:
        """Return the core's progress, without counting the attempts that are still queued."""
        return self._core.prepare_commit(self.attempts.queued.copy())

    def _start(self, items: list[EventDelivery | DeadLetter]) -> None:
        """Start the handler on the deliveries that are meant for it, and dispose of the rest."""
        if not items:
            return
        interventions = self._consumer._interventions
        lacks_token = awaits_token(self._access) and not self._consumer.is_forwarding
        batch = []
        for item in items:
            intervention = interventions.get(item.stored.position)
            if isinstance(item, DeadLetter):
                self._pool.start(self._set_aside, item)
            elif intervention is not None and intervention.action != "retry":
                # An operator has given up on the event, so this attempt doesn't take place.
                reason = intervention.error or "an operator skipped the event"
                finished_attempts = item.attempt - 1
                letter = DeadLetter(item.stored, finished_attempts, reason)
                self._pool.start(self._set_aside, letter)
            elif lacks_token:
                # Until this node has its token, the event would seem unreadable, and so be
                # acknowledged without being handled. Put it back for later.
                self._core.not_started(item.stored, self._clock.now())
                self._consumer._sleep_scope.cancel()  # The redelivery deadline has changed.
            else:
                record = decode_record(item.stored.record)
                if self._is_for_handler(record):
                    batch.append((item, record))
                else:
                    self._pool.start(self._pass_over, item.stored)
        if batch:
            self.attempts.start(batch)

    def _is_for_handler(self, record: EventRecord) -> bool:
        if record.metadata and not record.topic.endswith(DEAD_LETTER_SUFFIX):
            failed_group = record.metadata.get(FAILED_GROUP)
            if failed_group and failed_group != self._consumer.declared.group:
                return False  # This retried dead letter is addressed to another group.
        return self._consumer.is_forwarding or may_read(self._access, record.topic)

    async def _pass_over(self, _: trio.CancelScope, stored: StoredEvent) -> None:
        """Acknowledge an event that isn't meant for the handler."""
        await trio.lowlevel.checkpoint()  # A backlog of such events mustn't starve the node.
        self._core.handled(stored)
        self.dispatch()

    async def _set_aside(self, _: trio.CancelScope, letter: DeadLetter) -> None:
        """Store a dead letter, and acknowledge its event if that succeeds."""
        if await self._consumer._store_dead_letter(letter):
            self._core.handled(letter.stored)
        else:
            self._core.failed(letter.stored, letter.reason, self._clock.now(), permanent=True)
        await trio.lowlevel.checkpoint()  # Skipping an event doesn't block either.
        self.dispatch()

    # The outcomes of attempts.

    def handled(self, events: list[StoredEvent]) -> None:
        for stored in events:
            self._core.handled(stored)
        self._consumer._count_success()
        self.dispatch()

    def failed(self, stored: StoredEvent, error: MicroosError) -> None:
        reason = shorten_error(str(error))
        now = self._clock.now()
        # A rejection is about the event, not about us, and so may be a repeated failure.
        # What a forwarder's recipient responds isn't about us either.
        is_blameless = isinstance(error, RejectedError) or self._consumer.is_forwarding
        if self._core.is_first_attempt(stored) and not is_blameless:
            self._consumer._count_failure(stored.key)
        if self._is_undecodable(error):
            # An operator's retry must count, because the request stands until an attempt has.
            is_requested = stored.position in self._consumer._interventions
            self._core.undecodable(
                stored,
                reason,
                now,
                unix_time=self._clock.wall(),
                is_counted=is_requested,
                is_split=self._consumer._fitness().standing.share < 1.0,
            )
        else:
            self._core.failed(stored, reason, now, unix_time=self._clock.wall())
        self._consumer._record_failure(stored, reason)
        self._consumer._sleep_scope.cancel()  # The redelivery deadline may have changed.
        self.dispatch()

    def not_started(self, stored: StoredEvent) -> None:
        if self._consumer.is_forwarding:
            # Other members may be able to reach the service. An event that wasn't sent can't be
            # poisonous, so each of its failures counts as that of another key.
            self._unsent_count += 1
            self._consumer._count_failure(self._unsent_count)
        self._core.not_started(stored, self._clock.now())
        self._consumer._sleep_scope.cancel()
        self.dispatch()

    def _is_undecodable(self, error: MicroosError) -> bool:
        """Return whether the value doesn't fit the handler's type."""
        is_own = error.facts.get("endpoint") == self._consumer.declared.name
        return is_own and isinstance(error, RejectedError)


def _propagate(error: Exception) -> NoReturn:
    """Crash the consumer, because an exception from one of its own jobs is a bug."""
    raise error


def shorten_error(error: str) -> str:
    """Make an error valid UTF-8, and so short that a commit with many fits in a log entry."""
    return error.encode(errors="replace")[: limits.EVENT_STRING_LENGTH].decode(errors="ignore")
