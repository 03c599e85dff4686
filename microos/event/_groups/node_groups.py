"""Starts, wakes, stalls and stops all of the consumers on this node (`subscriber.py`).

An active session doesn't guarantee that a node can still read events: a full or unresponsive disk
prevents the node from applying the Raft log, but not from renewing leases. The node therefore
periodically checks both the Raft log and the event store. If a check fails, the consumers leave
their groups by sending leave commands directly to the Raft leader, bypassing the local disk.
"""

import itertools
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.metric import Counter
from microos._base.timing.clock import next_second
from microos._kernel.kernel import Kernel
from microos.discovery._eligibility import Eligibility
from microos.errors import (
    MicroosError,
)
from microos.event._groups.backlog import log_left_behind
from microos.event._groups.commands import CheckHolds, RecordLoss, RemoveConsumers
from microos.event._groups.state_machine import (
    CHECK_INTERVAL,
    GroupChanged,
    GroupStateMachine,
    HoldEnded,
    StandbyEnded,
)
from microos.event._groups.subscriber import RETRY_DELAY, TIMEOUT, ConsumerContext, GroupConsumer
from microos.event._record import (
    EventRecord,
    StoredEvent,
    decode_record,
)
from microos.event._store import EventStore
from microos.event._topic import DEAD_LETTER_SUFFIX
from microos.raft.composite import StateMachineRestored
from microos.raft.diagnostics import BecameLeader

ACCESS_CHECK_INTERVAL = 5.0
"""Seconds between checks that this node can read new events."""

ACCESS_CHECK_TIMEOUT = 5.0
"""Seconds allowed for reading the newest events before this node releases its partitions."""

FIRST_CHECK_DELAY = 5.0
"""Seconds from an election to its `CheckHolds`, in which the consumers of a restart can join."""


class ConsumerGroups:
    """Manages this node's consumers and its replica of the consumer group state.

    Args:
        name: The name of this node.
        publish_dead_letter: Stores the record of a dead letter, and returns its position.
        report_rejection: See `ConsumerContext`.
    """

    def __init__(
        self,
        kernel: Kernel,
        state_machine: GroupStateMachine,
        store: EventStore,
        name: str,
        publish_dead_letter: Callable[[EventRecord], Awaitable[int]],
        eligibility: Eligibility,
        report_rejection: Callable[[str, str, str], None],
    ) -> None:
        self.eligibility = eligibility
        self.kernel = kernel
        self.store = store
        self.state_machine = state_machine

        kernel.state_machines.register(self.state_machine, self._on_event)
        kernel.state_machines.add_audit_trail(lambda: self.state_machine.audit)
        self.consumers: list[GroupConsumer] = []
        self.context = ConsumerContext(
            kernel,
            state_machine,
            store,
            eligibility,
            node_name=name,
            consumers=self.consumers,
            consumer_numbers=itertools.count(1),
            publish_dead_letter=publish_dead_letter,
            report_expired=self.report_expired,
            report_rejection=report_rejection,
        )
        kernel.telemetry.subscribe(BecameLeader, self._on_elected)
        if not kernel.settings.client:
            kernel.tasks.on_start(self._check_holds)
        self._was_elected = ResettableEvent()
        self._is_watching = False
        self._is_checking = False
        """Whether this node is committing a `CheckHolds`, and so is the one to log its outcome."""
        self._expired_counter = Counter(
            "microos_events_expired",
            "Events deleted by the retention policy before a consumer group processed them.",
            ["group"],
            registry=kernel.telemetry.metrics,
        )

    def _on_event(self, event: object) -> None:
        if isinstance(event, GroupChanged) and event.group not in self.state_machine.groups:
            self._expired_counter._remove(event.group)
        if isinstance(event, StandbyEnded) and self._is_checking:
            group = self.state_machine.groups.get(event.group)
            if group is not None:
                subject = self.kernel, self.store, event.group, group
                self.kernel.tasks.spawn(partial(log_left_behind, *subject, event.patterns))
        if isinstance(event, HoldEnded) and self._is_checking:
            log_event(
                self.kernel.runtime.observe,
                "warning",
                "event.group_abandoned",
                group=event.group,
                advice=(
                    "it has had no consumer for a week, so its unhandled events now expire; start "
                    f"a consumer, or run `microos event delete-group {event.group}`"
                ),
            )
        for consumer in self.consumers:
            if isinstance(event, StateMachineRestored) or (
                isinstance(event, GroupChanged) and event.group == consumer.declared.group
            ):
                consumer.notify()

    def _on_elected(self, event: BecameLeader) -> None:
        self.kernel.tasks.spawn(self._remove_orphans)
        self._was_elected.set()

    async def _remove_orphans(self) -> None:
        """Remove the consumers that a backup has brought back without their sessions.

        Only the end of its session removes a dead consumer, so these would keep their partitions
        forever. Every restore is followed by an election, and so is the upgrade of a cluster that
        format 5 has restored. A session's ID is never reused, so this can't hit a live consumer.
        """
        log = self.kernel.log
        clock = self.kernel.runtime.clock
        while log.leads():
            try:
                group = await log.wait_member(clock.now() + TIMEOUT)
                await group.barrier(clock.now() + TIMEOUT)
                sessions = self.state_machine.sessions()
                orphans = sessions - group.state_machines.sessions().keys()
                restore = group.state_machines.last_restore
                if GroupStateMachine.number in restore.state_machines:
                    # A session from before the restore may still be open, but can't commit offsets.
                    orphans |= set(filter(restore.predates, sessions))
                if not orphans:
                    return
                command = RemoveConsumers(tuple(sorted(orphans)[: limits.SESSIONS_MAX]))
                await log.execute(GroupStateMachine, command, timeout=TIMEOUT)
            except MicroosError:
                await clock.sleep(RETRY_DELAY)

    async def _check_holds(self) -> None:
        """While leading, tell the groups that time passes, which they only learn from commands."""
        log = self.kernel.log
        clock = self.kernel.runtime.clock
        while True:
            # A server that recycles its workers may have no leader that lives for a whole interval,
            # so each one also checks when it begins.
            with clock.timeout(next_second(clock.now() + CHECK_INTERVAL) - clock.now()):
                await self._was_elected.wait()
                await clock.sleep_until(next_second(clock.now() + FIRST_CHECK_DELAY))
            self._was_elected.clear()
            if log.leads() and self.state_machine.needs_checks():
                self._is_checking = True
                with suppress(MicroosError):
                    await log.execute(GroupStateMachine, CheckHolds(), timeout=TIMEOUT)
                self._is_checking = False

    async def wait_joined(self) -> None:
        """Wait until every consumer on this node has joined its group, or is standing by."""
        for consumer in self._with_handlers():
            await consumer.has_joined.wait()

    def _with_handlers(self) -> list[GroupConsumer]:
        return [each for each in self.consumers if not each.is_pushing]

    def why_not_joined(self) -> str:
        """Return what `wait_joined` is waiting for and what to do, or an empty string."""
        for consumer in self._with_handlers():
            if not consumer.has_joined.is_set():
                advice = consumer.rejection or "increase the timeout, or check the log for warnings"
                return f"{consumer.declared.name} has not joined its consumer group; {advice}"
        return ""

    async def _watch(self) -> None:
        """Stall this node's consumers whenever it is unable to read new events."""
        clock = self.kernel.runtime.clock
        observe = self.kernel.runtime.observe
        while True:
            await clock.sleep_until(next_second(clock.now() + ACCESS_CHECK_INTERVAL - 1))
            if not any(consumer.core for consumer in self.consumers):
                continue
            if reason := await self._check_access():
                log_event(observe, "warning", "event.consumers_stalled", reason=reason)
                for consumer in self.consumers:
                    consumer.stall()
                while await self._check_access():
                    pass  # A check that fails takes `ACCESS_CHECK_TIMEOUT`, so this doesn't spin.
                log_event(observe, "info", "event.consumers_resumed")
            for consumer in self.consumers:
                consumer.resume()

    async def _check_access(self) -> str:
        """Check that this node can read the newest events.

        Return an empty string on success. Otherwise, keep retrying for `ACCESS_CHECK_TIMEOUT`
        seconds, or longer in a slow cluster, and then return the reason for the failure.
        """
        clock = self.kernel.runtime.clock
        reason = ""
        timeout = ACCESS_CHECK_TIMEOUT * self.kernel.members.patience.factor
        with clock.timeout(timeout):
            while True:
                try:
                    await self.kernel.log.barrier(timeout=timeout)
                    await self.store.end()
                    return ""
                except MicroosError as error:
                    reason = str(error)
                await clock.sleep(RETRY_DELAY)
        timed_out = (
            f"this node failed to catch up with the event log within {timeout:g} s; "
            "check the node's disk and network connectivity"
        )
        return self.kernel.readiness.reason() or reason or timed_out

    async def record_losses(self, dropped: Iterable[StoredEvent], epoch: int) -> None:
        """Tell the groups which of their unfinished events the log is about to remove.

        Args:
            dropped: At most one chunk's worth of events, oldest first, whether finished or not.
            epoch: The epoch in which they were read. A loss doesn't apply to restored groups.

        Raises:
            MicroosError: If a loss may not have been recorded. The events must then stay.
        """
        by_topic: dict[str, list[StoredEvent]] = {}
        for stored in dropped:
            by_topic.setdefault(decode_record(stored.record).topic, []).append(stored)

        for name, hold in self.state_machine.holds().items():
            await trio.lowlevel.checkpoint()  # Counting can take tens of milliseconds per group.
            unhandled: list[int] = []
            letters: dict[str, tuple[int, ...]] = {}
            for topic in filter(hold.concerns, by_topic):
                events = by_topic[topic]
                unhandled += [each.position for each in events if hold.is_unhandled(topic, each)]
                if own := [each.position for each in events if hold.is_dead_letter(topic, each)]:
                    letters[topic.removesuffix(DEAD_LETTER_SUFFIX)] = tuple(own)
            lost = set(unhandled).union(*letters.values())
            group = self.state_machine.groups.get(name)
            if not lost or group is None:
                continue

            pending = [event.position for each in group.offsets() for event in each.pending]
            command = RecordLoss(
                name,
                bounds=(min(lost), max(lost)),
                count=len(lost),
                time=self.kernel.runtime.clock.wall(),
                pending=tuple(sorted(lost.intersection(pending))),
                dead_letters=letters,
                epoch=epoch,
            )
            is_repeated = command.bounds == group.loss.bounds
            await self.kernel.log.execute(GroupStateMachine, command, timeout=TIMEOUT)
            if not is_repeated:
                advice = (
                    "add consumers, or raise the size with `microos event retention --size`"
                    if group.consumers
                    else f"start a consumer, or run `microos event delete-group {name}`"
                )
                self.report_expired(name, len(lost), advice)

    def report_expired(self, group: str, count: int, advice: str) -> None:
        """Count and log events that were removed before a group had handled them."""
        self._expired_counter.labels(group).inc(count)
        log_event(
            self.kernel.runtime.observe,
            "warning",
            "event.events_expired",
            group=group,
            count=count,
            advice=advice,
        )

    def add(self, consumer: GroupConsumer) -> None:
        """Register a new consumer, which joins its group when the node starts.

        Raises:
            ValueError: If another handler in the same group has different topics.
        """
        declared = consumer.declared
        for other in (each.declared for each in self.consumers):
            if other.group == declared.group and set(other.patterns) != set(declared.patterns):
                # Each event is delivered to only one handler in the group, so it would be lost if
                # that handler weren't subscribed to the event's topic.
                raise ValueError(
                    f"{declared.name} and {other.name} are both in consumer group "
                    f"{declared.group!r} but subscribe to different topics; use separate groups "
                    "or declare a single handler for all of the topics"
                )
        self.start(consumer)

    def start(self, consumer: GroupConsumer) -> None:
        """Run a consumer until it or the node is stopped."""
        if not self._is_watching:
            self._is_watching = True
            self.kernel.tasks.on_start(self._watch)
            self.kernel.access.on_change(self._notify_all)
            self.eligibility.on_change(self._notify_all)
            self.kernel.shutdown.leases.stopping.on_reached(self._stop_all)
        self.consumers.append(consumer)
        self.kernel.tasks.on_serving(consumer.run)

    def _notify_all(self) -> None:
        for consumer in self.consumers:
            consumer.notify()

    def _stop_all(self) -> None:
        for consumer in self.consumers:
            consumer.stop()
