"""The life cycle of a consumer, which runs one durable handler in its consumer group.

Theory of operation
===================

As in Kafka, a group divides its events into partitions by key, and each partition has one owner at
a time. The difficulty is in changing the owner. Suppose that node A is handling "order 7 paid" when
it is told to stop. If B took over the partition immediately, B would run that event while A still
does, and could finish "order 7 shipped" first. But if B always waited for A's consent, a crash of A
would block the partition forever.

So a consumer owns its partitions under a session, which is a lease. Normally, it releases each one
when its handlers have exited. If it fails, the session expires, and the next owner resumes from the
last committed offset. A crash can therefore make an event run twice, but can't skip one.

A membership lasts from joining the group until leaving it or losing the session. Each one has a
new `ConsumerCore` (`delivery.py`), which decides what may run, and a new `Dispatcher`
(`dispatcher.py`), which runs it. `GroupConsumer` starts one membership after another until it is
stopped. How to join, read and commit depends on where the events are, and is left to its two
subclasses: `LogConsumer` (`log_consumer.py`) and `KafkaConsumer` (`event/_kafka/consumer.py`).

States
------

       ┌──────────────── end ───────────────────┐
       ▼                                        │
    OUTSIDE ── join ─▶ ACTIVE ─── leave ──▶ LEAVING
     │   ▲  ◀── end ──   │                   │   ▲
   stall │               │                 stall │
     │ resume            └───── stall ────┐  │ resume
     ▼   │                                ▼  ▼   │
    STALLED ◀─────────── end ──────────── STALLING

    join            It has a session, and begins a membership.
    leave           It was stopped, or the group has no more use for this membership.
    end             It has left the group, was rejected, or has lost its session.
    stall, resume   The node can't read new events, or can again (`node_groups.py`).

Invariants
----------

1. Events are only dispatched while the consumer is `ACTIVE`. Otherwise, a busy partition would
   never become idle, and so could never be released.
2. A partition is only released when all of its handlers have exited, even those in threads.
   Otherwise, they would overlap with the next owner's. A shutdown waits for them until the end of
   its grace period (`_kernel/shutdown/leases.py`).
3. Losing the session cancels the handlers, because their partitions may have a new owner already.
4. Only a new membership makes the consumer `ACTIVE` again, so one that resumes while `STALLING`
   still finishes leaving. Our replica of the group may list partitions that we have released
   meanwhile, and we would take them up again alongside their new owner.
5. A consumer only joins, and only stays, if it may read the topics that it names. With wildcards,
   the dispatcher checks each event instead. For a webhook, only the recipient's rights count.

Threads: node only. The handlers run elsewhere, and `attempts.py` brings their outcomes back.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from enum import Enum, auto
from math import inf
from typing import Literal, NamedTuple

import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.telemetry.log_record import log_event
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.kernel import Kernel
from microos._kernel.shutdown.leases import ShutdownPhase
from microos.discovery._eligibility import Eligibility
from microos.errors import (
    ConflictError,
    LimitError,
    MicroosError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
)
from microos.event._groups.attempts import EventPusher
from microos.event._groups.commands import NewDeadLetter
from microos.event._groups.delivery import ConsumerCore
from microos.event._groups.dispatcher import Dispatcher
from microos.event._groups.failures import Intervention
from microos.event._groups.fitness import FitnessTracker
from microos.event._groups.group import ConsumerGroup
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._messages.transient import MessageSubscriber
from microos.event._record import EventRecord, StoredEvent, key_hash
from microos.event._store import EventStore
from microos.event._topic import DurableSubscription, require_read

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


class GroupConsumer(ABC):
    """Keeps one durable handler on this node in its consumer group."""

    fitness: FitnessTracker
    """Set by the subclass, because a handler's two consumers share one."""

    def __init__(
        self,
        context: ConsumerContext,
        declared: DurableSubscription,
        subscriber: MessageSubscriber | EventPusher,
    ) -> None:
        self.declared = declared
        self.subscriber = subscriber
        self.is_pushing = not isinstance(subscriber, MessageSubscriber)
        """Whether the events are pushed to a registered service's webhook, not to a handler."""
        self._context = context
        self._kernel = context.kernel
        self._clock = context.kernel.runtime.clock
        self._leases = context.kernel.shutdown.leases
        self._service, _, self._handler_name = declared.name.rpartition(".")
        self._number = next(context.consumer_numbers)
        """Tells this consumer apart from the node's others, which may share its session."""

        self.state = MembershipState.OUTSIDE
        """Only `_transition` changes this."""
        self._stopping = ShutdownPhase()
        """Reached by `stop`. It isn't a state, because it can happen in each of them."""
        self.has_joined = trio.Event()
        """Set once the node's readiness no longer has to wait for this consumer."""
        self.rejection = ""
        """Why the cluster rejects this consumer, which only an operator can change, or ""."""

        self.core: ConsumerCore | None = None
        """The core of the current membership, or None between memberships."""
        self._dispatcher: Dispatcher | None = None
        """The dispatcher of the current or latest membership."""
        self.interventions: dict[int, Intervention] = {}
        """Operators' requests to retry or give up on events, by position."""
        self.may_start: Callable[[EventRecord], bool] | None = None
        """With a broker, this returns whether an event's key is free. See `key_locks.py`."""

        # Each subclass has a dispatch loop, which sleeps until the next redelivery is due. There
        # are two ways to wake it. `notify` makes it reload the group's state, which is too
        # expensive to do for every failed event, so `reschedule` only ends the sleep.
        self._changed = ResettableEvent()
        self._changed.set()
        self._sleep_scope = trio.CancelScope()

        self.progressed = trio.lowlevel.ParkingLot()
        """Whoever commits the offsets parks here until there may be something to commit."""

    # The life cycle.

    def _transition(self, trigger: Trigger) -> None:
        self.state = TRANSITIONS[self.state].get(trigger, self.state)

    async def run(self) -> None:
        """Run one membership after another, until `stop`."""
        access = self._kernel.access
        last_logged: tuple[str, bool] | None = None
        self._leases.expect_release(self)  # A shutdown must give us time to leave the group.

        while not self._stopping.is_reached:
            try:
                # `stop` may cancel these waits, but not the membership, which has to release its
                # partitions first (invariant 2).
                with self._stopping.cancels() as scope:
                    if access.is_token_pending and not self.is_pushing:
                        await access.authority.wait_for_token(inf)
                    session = await self._open_session()
                if not scope.cancel_called:
                    await self._run_membership(session)
            except MicroosError as error:
                # We retry after any error, because even a rejection ends when an operator grants
                # access or other consumers stop. That can take hours, so we don't log repetitions.
                # Outages aren't logged at all, since they aren't about this consumer.
                is_standby = self._is_standby(error)
                problem = str(error), is_standby
                if not isinstance(error, UnavailableError) and problem != last_logged:
                    last_logged = problem
                    if is_standby:
                        log_event(
                            self._kernel.runtime.observe,
                            "info",
                            "event.consumer_standing_by",
                            group=self.declared.group,
                            reason=(
                                f"the group has other topics or is full, so {self.declared.name} "
                                "takes over when its current consumers stop"
                            ),
                        )
                    else:
                        self.log_failure("", str(error))

                if isinstance(error, RejectedError):
                    self._on_rejected(error)
                with self._stopping.cancels():
                    await self._clock.sleep(RETRY_DELAY)

        self._leases.settle(self)
        if self.is_pushing:
            # Handlers last as long as their node, but webhooks come and go.
            self._context.consumers.remove(self)

    def _is_standby(self, error: MicroosError) -> bool:
        """Return whether an error only means that the service's other consumers must stop first."""
        group = self._group()
        if group is None or not group.has_consumer_of(self._service):
            return False
        if isinstance(error, LimitError):
            return len(group.consumers) >= limits.EVENT_CONSUMERS_MAX
        return isinstance(error, ConflictError) and {*group.patterns} != {*self.declared.patterns}

    def stop(self) -> None:
        """Stop starting handlers, release each partition as soon as it is idle, and end `run`."""
        self._stopping.reach()
        self._transition("leave")
        if self._dispatcher is not None:
            self._dispatcher.attempts.withdraw_queued()
        self.notify()

    @property
    def is_active(self) -> bool:
        return self.state is MembershipState.ACTIVE

    @property
    def must_leave(self) -> bool:
        """Whether this consumer is no longer `ACTIVE`, or may not read the group's topics.

        A denial isn't a state, because the consumer stays if access returns before it has left.
        """
        try:
            self._require_read()
        except UnauthorizedError:
            return True
        return not self.is_active

    def _require_read(self) -> None:
        # Pushed events are authorized for their recipient, so this node's rights don't matter.
        if not self.is_pushing:
            require_read(self._kernel.access, self.declared.patterns)

    # The dispatch loop. A subclass calls `_start_round` and `_wait_for_next_round` in turn.

    def notify(self) -> None:
        """Make the dispatch loop reload the assignment and the operators' requests."""
        self._changed.set()

    def reschedule(self) -> None:
        """Wake the dispatch loop, because a redelivery may be due before its sleep would end."""
        self._sleep_scope.cancel()

    def _start_round(self) -> bool:
        """Return whether `notify` has been called since the previous round started."""
        has_changed = self._changed.is_set()
        # A round may block. If we reset these at its end, we would miss a wakeup during it.
        self._changed.clear()
        self._sleep_scope = trio.CancelScope()
        return has_changed

    async def _wait_for_next_round(self, deadline: float) -> None:
        with self._sleep_scope, self._clock.timeout_at(deadline):
            await self._changed.wait()

    # Other things that both subclasses need.

    def _group(self) -> ConsumerGroup | None:
        """Return this node's replica of the group, or None if there is no such group."""
        return self._context.state_machine.groups.get(self.declared.group)

    def _start_dispatcher(
        self, core: ConsumerCore, session: NodeSession, nursery: trio.Nursery
    ) -> Dispatcher:
        """Return the dispatcher for a membership. Cancelling the nursery cancels its handlers."""
        store, publish = self._context.store, self._context.publish_dead_letter
        self._dispatcher = Dispatcher(self._kernel, self, core, session, nursery, store, publish)
        nursery.start_soon(self._dispatcher.attempts.run)
        return self._dispatcher

    def running_keys(self) -> set[int]:
        """Return the `key_hash` of each event with a key that this membership is running."""
        if self.core is None or self._dispatcher is None:
            return set()
        keys = (attempt.record.key for attempt in self._dispatcher.attempts.unsettled)
        return {key_hash(key, 0) for key in keys if key}

    async def step_aside(self) -> None:
        """End the current membership, and wait until it runs no event with a key."""
        self._transition("leave")
        self.notify()
        while self.running_keys():
            await self.progressed.park()

    def _may_isolate(self) -> bool:
        """Return whether no consumer on this node is running a suspected poison event."""
        return not any(each.core and each.core.is_isolating for each in self._context.consumers)

    def log_failure(self, topic: str, reason: str) -> None:
        """Log a warning about an event on `topic`, or about the consumer if that is empty."""
        log_event(
            self._kernel.runtime.observe,
            "warning",
            "messages.message_failed",
            subscriber=self.declared.name,
            topic=topic,
            error=reason,
        )

    # What a subclass provides.

    @abstractmethod
    async def _open_session(self) -> NodeSession:
        """Wait until the consumer may try to join, and return the session to do that in."""

    @abstractmethod
    async def _run_membership(self, session: NodeSession) -> None:
        """Join the group, and consume until this consumer has left it or has lost its session.

        This triggers `join` and `end`, and sets `core` for the time between them.

        Raises:
            MicroosError: If the consumer can't join or stay. `run` then tries again.
        """

    @abstractmethod
    def _on_rejected(self, error: RejectedError) -> None:
        """Decide what a rejected join means for `has_joined` and `rejection`."""

    @abstractmethod
    def stall(self) -> None:
        """React to the news that this node can't read new events from the cluster's log."""

    @abstractmethod
    def resume(self) -> None:
        """React to the news that it can. This follows every successful check, stalled or not."""

    @abstractmethod
    def on_dispatched(self, core: ConsumerCore) -> None:
        """See `DispatcherOwner`."""

    @abstractmethod
    def record_failure(self, stored: StoredEvent, error: str, *, is_final: bool = False) -> None:
        """See `DispatcherOwner`."""

    @abstractmethod
    async def record_dead_letters(self, letters: tuple[NewDeadLetter, ...]) -> bool:
        """See `DispatcherOwner`."""
