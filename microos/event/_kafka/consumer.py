"""The consumer that runs one durable handler in a Kafka consumer group.

    polling thread                       node's thread
      poll ── records ─────────────────▶ core ─▶ handler
      commit, pause, resume ◀─ actions ─ core

Handlers never run in the polling thread, so they can't make it miss `max.poll.interval.ms`. Only a
rebalance waits for them: the revocation callback returns once the running handlers have exited and
their progress is committed, so that two consumers never run the same key. The poll interval is
therefore derived from the handler's timeout.

Group membership is a lease that each successful commit renews, because librdkafka doesn't expose
its heartbeats. If Kafka evicts this consumer, or no commit succeeds within the session timeout, the
handlers are cancelled and the consumer rejoins.

The handler also has a `LogConsumer`, its *log consumer*. That one registers the group
with the cluster, and delivers whatever is in the cluster's own log: platform events, dead letters,
and events from before the move to Kafka. Failing events are reported to the same state machine, so
that operators list, retry and skip them in the usual way.

Kafka divides partitions evenly among a group's members, so a consumer stays out of Kafka's group
for as long as the cluster passes over its log consumer.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.types import SessionId
from microos._kernel.consensus.sessions.session import NodeSession
from microos.errors import MicroosError, RejectedError, UnavailableError
from microos.event._groups.commands import (
    CRASHES_MAX,
    BrokerFailure,
    FailedAttempt,
    NewDeadLetter,
    PartitionProgress,
    RecordLoss,
    ReportFailures,
    finished_attempts,
)
from microos.event._groups.delivery import ConsumerCore
from microos.event._groups.dispatcher import Dispatcher, shorten_error
from microos.event._groups.log_consumer import LogConsumer
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._groups.subscriber import (
    COMMIT_INTERVAL,
    RETRY_DELAY,
    TIMEOUT,
    GroupConsumer,
)
from microos.event._kafka.backpressure import Backpressure
from microos.event._kafka.cluster import (
    Consumer,
    KafkaCluster,
    KafkaError,
    KafkaException,
    Partition,
    TopicPartition,
)
from microos.event._kafka.dead_letters import recover_dead_letters
from microos.event._kafka.progress import (
    KafkaConsumerCore,
    from_commit,
    to_commit,
    without_expired,
)
from microos.event._kafka.reader import DISCOVERY_INTERVAL
from microos.event._kafka.records import base_position, from_kafka
from microos.event._record import StoredEvent, decode_record
from microos.event._topic import is_broker_topic
from microos.event._writer import EventWriter

COMMIT_DELAY_PER_EVENT = 1e-4
"""Seconds by which each event in memory delays the next commit, whose cost grows with them."""

RECOVERY_RETRY_DELAY = 10.0

RENEWALS = 4
"""The minimum number of commits per session timeout."""

POLL_INTERVAL_MARGIN = 300.0
"""Seconds by which `max.poll.interval.ms` exceeds the handler's timeout."""

_Batch = dict[Partition, tuple[list[StoredEvent], int]]
"""For each partition, its new events and the position up to which it has been read."""


class _Assignment(NamedTuple):
    """A partition that this consumer is taking over."""

    progress: PartitionProgress
    last_position: int
    """The position of the partition's newest event."""


class _PollerActions(msgspec.Struct):
    """What the polling thread must do next."""

    commits: list[TopicPartition]
    topics: list[str]
    paused: set[Partition]
    may_poll: bool
    poll_timeout: float
    has_partitions: bool
    must_leave: bool


class _MembershipLostError(Exception):
    """The consumer can no longer be sure that it owns its partitions."""


class KafkaConsumer(GroupConsumer):
    """Runs a durable handler on the events in Kafka."""

    def __init__(
        self, log_consumer: LogConsumer, cluster: KafkaCluster, writer: EventWriter
    ) -> None:
        super().__init__(log_consumer._context, log_consumer.declared, log_consumer.subscriber)
        self.cluster = cluster
        self._log_consumer = log_consumer
        self._writer = writer
        self._log_session: NodeSession | None = None
        """The log consumer's session in the current membership. A restore ends it."""
        self.fitness = log_consumer.fitness
        self._patterns = [each for each in self.declared.patterns if is_broker_topic(each)]
        self._errors: dict[int, FailedAttempt] = {}
        """The errors that await the next commit, by position."""
        self._unreported: dict[int, BrokerFailure | None] = {}
        """Updates for the group state machine, by position. None means the event was handled."""
        self._has_updates = ResettableEvent()

    def stall(self) -> None:
        """Do nothing, because Kafka's events don't depend on this node's disk."""

    def resume(self) -> None:
        """Do nothing, because this consumer never stalls."""

    def _on_rejected(self, error: RejectedError) -> None:
        """Leave it to the log consumer, so that Kafka's state never holds up a deployment."""
        self.has_joined.set()

    def on_dispatched(self, core: ConsumerCore) -> None:
        self.progressed.unpark_all()

    def node_cores(self) -> list[KafkaConsumerCore]:
        """Return the cores of all of this node's Kafka consumers, which share its memory."""
        cores = (each.core for each in self._context.consumers)
        return [core for core in cores if isinstance(core, KafkaConsumerCore)]

    async def _open_session(self) -> NodeSession:
        await self._log_consumer.has_joined.wait()
        # The cluster decides who may use the group's name, and who is fit to consume.
        while self._log_consumer.session is None or self._log_consumer.is_passed_over():
            self.has_joined.set()  # The log consumer has joined, or is standing by.
            await self._clock.sleep(RETRY_DELAY)
        try:
            for topic in self._patterns:
                if "*" not in topic:
                    await self.cluster.run(self.cluster.create, topic)
        except UnavailableError:
            # The log consumer has fixed the group's start, so the node can get ready without Kafka.
            self.has_joined.set()
            raise
        # This session is only a local lease on the partitions, which the cluster knows nothing of.
        # It is one heartbeat interval shorter than Kafka's session, so that it ends first.
        options = self.cluster.consumer_options(self.declared.group)
        ttl = (int(options["session.timeout.ms"]) - int(options["heartbeat.interval.ms"])) / 1000
        return NodeSession(SessionId(0), ttl, self._clock.now() + ttl, self._clock.now)

    async def _run_membership(self, session: NodeSession) -> None:
        """Run one membership in Kafka's group, until its lease or its polling thread ends."""
        declared = self.declared
        self._require_read()
        self._errors = {}
        group = self._context.state_machine.groups.get(declared.group)
        if group is None or self._log_consumer.session is None:
            raise UnavailableError("the consumer has left its group")

        self._transition("join")
        if self._log_consumer.is_passed_over():
            self._transition("leave")
        core = KafkaConsumerCore(
            attempts=declared.attempts,
            ordered=declared.ordered,
            may_isolate=self._may_isolate,
        )
        self.core = core
        # We haven't joined Kafka's group yet, but it will start at `group.since` however long that
        # takes, so no event that is published from now on can be missed.
        self.has_joined.set()

        # The log consumer's lease also covers a hung event loop.
        self._log_session = self._log_consumer.session
        unregister = self._log_session.on_lost(partial(session.end, "expired"))
        has_stopped = trio.Event()
        try:
            poller = await self._poll_and_dispatch(core, session, has_stopped, since=group.since)
        finally:
            session.end("revoked")  # After an error or a cancellation, the lease is still running.
            self._transition("end")
            self.core = None
            unregister()
            has_stopped.set()  # Only now may the polling thread give up the partitions.

        # If the lease ended first, the thread is still closing its consumer.
        await poller.has_exited.wait()
        if poller.error is not None:
            raise poller.error

    async def _poll_and_dispatch(
        self,
        core: KafkaConsumerCore,
        session: NodeSession,
        has_stopped: trio.Event,
        *,
        since: float,
    ) -> _Poller:
        """Run the handlers until the lease ends, and return the poller, which may outlive them."""
        async with trio.open_nursery() as nursery:
            session.on_lost(nursery.cancel_scope.cancel)
            dispatcher = self._start_dispatcher(core, session, nursery)
            membership = _Membership(
                self, core, session, dispatcher, has_stopped=has_stopped, since=since
            )
            nursery.start_soon(self._discover, membership)
            nursery.start_soon(self._send_failure_updates)
            nursery.start_soon(self._recover_dead_letters)
            nursery.start_soon(self._wake, core, session, dispatcher)

            poller = _Poller(self.cluster, membership, self.subscriber.value_type)
            poller.start(self.declared.group, self.subscriber.timeout)
            await poller.has_exited.wait()
            session.end("revoked")  # This cancels the nursery, and with it the handlers.
        return poller

    async def _wake(
        self, core: KafkaConsumerCore, session: NodeSession, dispatcher: Dispatcher
    ) -> None:
        """Start the redeliveries that are due, and notice when the session expires."""
        while not session.lost:
            has_changed = self._start_round()
            if has_changed:
                if self._log_consumer.is_passed_over():
                    self._transition("leave")
                failures = self._context.state_machine.failures.get(self.declared.group)
                if failures is not None:
                    self.interventions = failures.interventions
            dispatcher.dispatch(self.interventions if has_changed else None)
            await self._wait_for_next_round(min(core.deadline, session.deadline))

    async def _discover(self, membership: _Membership) -> None:
        """Keep the subscription up to date. Kafka's own patterns can't exclude dead letters."""
        membership.topics = sorted(self._patterns)
        if not any("*" in pattern for pattern in self._patterns):
            return
        membership.topics = []
        while True:
            with suppress(MicroosError):
                partitions = await self.cluster.run(self.cluster.partitions, self._patterns)
                membership.topics = sorted({topic for topic, _ in partitions})
            await self._clock.sleep(DISCOVERY_INTERVAL)

    # Failures.

    def record_failure(self, stored: StoredEvent, error: str, *, is_final: bool = False) -> None:
        self._errors[stored.position] = FailedAttempt(
            position=stored.position,
            partition=0,  # The state machine doesn't track Kafka's partitions.
            topic=decode_record(stored.record).topic,
            error=shorten_error(error),
            time=self._clock.wall(),
            is_final=is_final,
        )
        if isinstance(self.core, KafkaConsumerCore):
            self.core.touch(stored)

    def queue_failure_updates(self, progress: PartitionProgress, base: int) -> None:
        """Queue the changes to the group's failing events that a partition's progress implies."""
        failures = self._context.state_machine.failures.get(self.declared.group)
        failing = [*self._errors, *self._unreported]
        if failures is not None:
            failing += failures.in_broker
        positions = [position for position in failing if base <= position <= progress.position]
        if not positions:
            return
        pending = {event.position: event for event in progress.pending}
        for position in positions:
            error = self._errors.pop(position, None)
            if position not in pending:
                self._unreported[position] = None
            elif error is not None:
                event = pending[position]
                minimum = 0 if event.undecodable_since else 1
                attempts = max(minimum, finished_attempts(event))
                self._unreported[position] = BrokerFailure(error, attempts)
        if self._unreported:
            self._has_updates.set()

    async def _send_failure_updates(self) -> None:
        while True:
            await self._has_updates.wait()
            self._has_updates.clear()
            while self._unreported:
                updates = dict([*self._unreported.items()][: limits.EVENT_BATCH_SIZE // 4])
                failing = tuple(filter(None, updates.values()))
                handled = tuple(position for position, each in updates.items() if each is None)
                if await self._execute(ReportFailures(self.declared.group, failing, handled)):
                    for position, each in updates.items():
                        if self._unreported[position] is each:  # Keep a newer update.
                            del self._unreported[position]
            await self._clock.sleep(COMMIT_INTERVAL)

    async def record_dead_letters(self, letters: tuple[NewDeadLetter, ...]) -> bool:
        """Report a dead letter to the cluster before its event's offset is committed to Kafka."""
        # If a restore has just erased the dead letter, its session can't record it, so the event
        # stays unacknowledged.
        report = ReportFailures(self.declared.group, (), (), letters)
        while not await self._execute(report, self._log_session):
            if self.must_leave:
                return False
        return True

    async def _recover_dead_letters(self) -> None:
        assert self._log_session is not None
        subject = self._context, self._writer, self.cluster, self.declared.group, self._log_session
        while True:
            try:
                return await recover_dead_letters(*subject)
            except MicroosError as error:
                self.log_failure("", f"cannot yet recover dead letters after a restore: {error}")
            await self._clock.sleep(RECOVERY_RETRY_DELAY)

    async def _execute(
        self, report: ReportFailures | RecordLoss, session: NodeSession | None = None
    ) -> bool:
        """Commit a report, or wait a moment and return False."""
        with suppress(MicroosError):
            log = self._kernel.log
            await log.execute(GroupStateMachine, report, timeout=TIMEOUT, session=session)
            return True
        await self._clock.sleep(RETRY_DELAY)
        return False


class _Membership:
    """The node's side of one membership in a group. The polling thread calls its methods."""

    def __init__(
        self,
        consumer: KafkaConsumer,
        core: KafkaConsumerCore,
        session: NodeSession,
        dispatcher: Dispatcher,
        has_stopped: trio.Event,
        since: float,
    ) -> None:
        self._consumer = consumer
        self._clock = consumer._clock
        self._core = core
        self._session = session
        self._dispatcher = dispatcher
        self._has_stopped = has_stopped
        """Set once the handlers have exited."""
        self.since = since
        """The Unix time at which the group starts in a partition without a committed offset."""
        self.topics: list[str] = []
        """The topics that the polling thread should subscribe to."""
        self._partitions: list[Partition] = []
        """The assigned partitions. The core knows each one by its index."""
        self._numbers: dict[Partition, int] = {}
        """The index of each partition in `_partitions`."""
        self._backpressure = Backpressure(core, consumer.node_cores)
        self._commit_at = 0.0
        """The earliest time for the next commit, unless it is urgent or has to renew the lease."""
        self._commit_requested_at = self._clock.now()
        """When the last commit was requested. It has succeeded by the next call to `exchange`."""

    async def assign(self, assigned: dict[Partition, _Assignment]) -> None:
        """Take over partitions."""
        self._partitions = list(assigned)
        self._backpressure.paused.clear()
        self._commit_requested_at = self._clock.now()
        self._numbers = {partition: number for number, partition in enumerate(assigned)}
        for number, (progress, end) in enumerate(assigned.values()):
            self._core.assign(
                msgspec.structs.replace(progress, partition=number),
                end,
                now=self._clock.now(),
                unix_time=self._clock.wall(),
            )

    async def exchange(self, batch: _Batch, is_revoked: bool) -> _PollerActions:
        """Accept new events and return the next actions, once the previous ones are done.

        Args:
            is_revoked: Whether Kafka is taking the partitions away in a rebalance.

        Raises:
            _MembershipLostError: If the lease has ended.
        """
        core = self._core
        now = self._clock.now()

        # The polling thread only calls again if the commit that we asked for has succeeded. That
        # renews the lease, and lets the write-ahead events start: after a crash, an event must be
        # committed as running before it may run.
        starts_events = core.has_write_ahead  # Read this first, because `committed` resets it.
        core.committed()
        self._renew_lease(now)

        self._push(batch)
        must_leave = self._consumer.must_leave
        is_releasing = is_revoked or must_leave
        if is_releasing:
            for number in core.partitions:
                core.revoke(number)
        # The batch may have events in a backoff that an operator has already cut short.
        self._dispatcher.dispatch(self._consumer.interventions if batch else None)

        topics = self.topics
        may_poll = await self._hold_poller(now, awaits_commit=is_releasing or starts_events)
        commits = self._request_commits(now)

        # Leaving and a write-ahead need another exchange, which a poll would delay.
        is_in_a_hurry = must_leave or core.has_write_ahead
        return _PollerActions(
            commits=commits,
            topics=topics,
            paused={self._partitions[number] for number in self._backpressure.paused},
            may_poll=may_poll,
            poll_timeout=0.0 if is_in_a_hurry else COMMIT_INTERVAL,
            has_partitions=bool(core.partitions),
            must_leave=must_leave,
        )

    def _push(self, batch: _Batch) -> None:
        """Hand the new events of the assigned partitions to the core."""
        for partition, (events, until) in batch.items():
            if partition in self._numbers:
                self._core.push(self._numbers[partition], events, until)

    async def _hold_poller(self, now: float, *, awaits_commit: bool) -> bool:
        """Keep the polling thread here for a moment if necessary, and return whether it may poll.

        Args:
            awaits_commit: Whether the handlers are about to need a commit, which the thread
                couldn't make until its poll had timed out.
        """
        if not awaits_commit and not self._is_full():
            return True
        await self._wait_for_handlers(now + COMMIT_INTERVAL, awaits_commit=awaits_commit)
        return not self._is_full()

    def _request_commits(self, now: float) -> list[TopicPartition]:
        """Return the offsets for the polling thread to commit, and note when we asked for that."""
        commits = self._due_commits(now)
        if self._session.lost:  # Cancelled handlers leave the core in an undefined state.
            raise _MembershipLostError
        if commits:
            self._commit_requested_at = now
        return commits

    def _renew_lease(self, now: float) -> None:
        """Extend the lease from the last commit, or raise an error if it is too late for that."""
        # A consumer without partitions can't commit, but it has nothing to lose either.
        confirmed_at = self._commit_requested_at if self._core.partitions else now
        self._session.renew(confirmed_at + self._session.ttl)
        if self._session.lost:
            raise _MembershipLostError

    async def _wait_for_handlers(self, deadline: float, *, awaits_commit: bool) -> None:
        """Wait until a commit is urgent or, without `awaits_commit`, until there is room."""
        with self._clock.timeout_at(deadline):
            while self._core.partitions and not self._core.is_urgent:
                await self._consumer.progressed.park()
                if not awaits_commit and not self._is_full():
                    break

    def _due_commits(self, now: float) -> list[TopicPartition]:
        """Return the offsets to commit, or an empty list if no commit is due."""
        core = self._core
        if now >= self._commit_requested_at + self._session.ttl / RENEWALS:
            # Only a commit renews the lease, so make one even if there is no progress.
            core.touch()
            self._commit_at = now
        is_due = core.is_urgent or (now >= self._commit_at and core.has_progress)
        if not is_due:
            return []
        backlog = sum(core.backlogs().values())
        self._commit_at = now + COMMIT_INTERVAL + backlog * COMMIT_DELAY_PER_EVENT
        commits = []
        for progress in self._dispatcher.prepare_commit():
            partition = self._partitions[progress.partition]
            base = base_position(*partition)
            offset, metadata = to_commit(progress, base)
            commits.append(self._consumer.cluster.topic_partition(partition, offset, metadata))
            self._consumer.queue_failure_updates(progress, base)
        return commits

    async def end(self) -> float:
        """Cancel the handlers, and return the seconds to wait before leaving the group."""
        self._session.end("revoked")
        await self._has_stopped.wait()
        # Like any lease, the partitions are left to expire if threads outlast the grace period.
        return self._session.ttl if self._consumer._leases.overdue.is_reached else 0.0

    async def report(self, problem: str) -> None:
        self._consumer.log_failure("", problem)

    async def report_expired(self, partition: Partition, count: int, first: int) -> None:
        """Record the loss of a number of events, after which a partition goes on at `first`."""
        group = self._consumer.declared.group
        last = base_position(*partition) + first - 1
        loss = RecordLoss(group, (last, last), min(count, (1 << 32) - 1), self._clock.wall())
        if not await self._consumer._execute(loss):
            # We haven't committed an offset beyond the loss, so the next owner finds it again.
            raise _MembershipLostError
        advice = f"add consumers or increase the retention of {partition[0]!r} in Kafka"
        self._consumer._context.report_expired(group, count, advice)

    def _is_full(self) -> bool:
        """Return whether polling must wait. This also updates which partitions to pause."""
        return self._backpressure.must_wait(self._clock.now())


class _Poller:
    """The thread that owns a librdkafka consumer, which must not be used concurrently."""

    def __init__(self, cluster: KafkaCluster, membership: _Membership, value_type: Any) -> None:
        self._cluster = cluster
        self._membership = membership
        self._value_type = value_type
        self._token = trio.lowlevel.current_trio_token()
        self._paused: set[Partition] = set()
        self._rebalances = 0
        """The number of assignments and revocations so far."""
        self._next_offsets: dict[Partition, int] = {}
        """The offset that should come next in each assigned partition."""
        self._is_closing = False
        """Makes the rebalancing callbacks do nothing when `Consumer.close` runs them."""
        self._problem = ""
        self.has_exited = trio.Event()
        self.error: MicroosError | None = UnavailableError("the consumer lost its partitions")
        """Why the thread has exited, or None if the consumer left its group in an orderly way."""

    def start(self, group: str, handler_timeout: float) -> None:
        # librdkafka accepts at most one day.
        interval = int(min(handler_timeout + POLL_INTERVAL_MARGIN, 86_400) * 1000)
        options = {"max.poll.interval.ms": interval, **self._cluster.consumer_options(group)}
        name = f"microos-kafka-{group}"
        threading.Thread(target=self._run, name=name, args=(options,), daemon=True).start()

    def _call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return trio.from_thread.run(method, *arguments, trio_token=self._token)
        except (trio.RunFinishedError, trio.Cancelled):
            raise _MembershipLostError from None

    def _run(self, options: dict[str, Any]) -> None:
        """Poll until the membership ends, and then leave the group. This is the whole thread."""
        consumer = None
        try:
            consumer = Consumer(options)
            self._poll(consumer)
        except KafkaException as error:
            self.error = self._cluster.translate(error.args[0])
        except _MembershipLostError:
            pass  # `error` starts out saying that the consumer lost its partitions.
        else:
            self.error = None
        finally:
            self._leave_group(consumer)
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self.has_exited.set)

    def _leave_group(self, consumer: Consumer | None) -> None:
        """Stop the handlers, and only then close the consumer, which hands its partitions on."""
        self._is_closing = True
        with suppress(_MembershipLostError):  # If the node has stopped, there is nobody to ask.
            # If a handler's thread won't stop, keep the partitions until the lease has expired.
            lease_wait = self._call(self._membership.end)
            time.sleep(lease_wait)
        if consumer is not None:
            with suppress(KafkaException):
                consumer.close()

    def _poll(self, consumer: Consumer) -> None:
        topics: list[str] = []
        batch: _Batch = {}
        while True:
            actions = self._exchange(consumer, batch, is_revoked=False)
            if actions.must_leave and not actions.has_partitions:
                return
            if actions.topics != topics and actions.topics and not actions.must_leave:
                topics = actions.topics
                consumer.subscribe(
                    [self._cluster.url.prefix + topic for topic in topics],
                    on_assign=self._on_assign,
                    on_revoke=self._on_revoke,
                    on_lost=self._on_lost,
                )
            may_poll = actions.may_poll or actions.must_leave
            batch = self._receive(consumer, actions.poll_timeout) if may_poll else {}

    def _receive(self, consumer: Consumer, timeout: float) -> _Batch:
        first = consumer.poll(timeout)
        if first is None:
            return {}
        # Unlike `cluster.poll`, this must notice a rebalance between the two calls.
        rebalances = self._rebalances
        messages = [first, *consumer.consume(limits.EVENTS_PENDING, 0)]
        if rebalances != self._rebalances:
            if self._next_offsets:
                # It is impossible to tell which assignment each record belongs to.
                raise _MembershipLostError
            return {}  # The next owner rereads the records.
        return self._make_batch(consumer, messages)

    def _make_batch(self, consumer: Consumer, messages: list[Any]) -> _Batch:
        """Sort records into a batch, and check that each partition's offsets are consecutive."""
        cluster = self._cluster
        events: defaultdict[Partition, list[StoredEvent]] = defaultdict(list)
        for message in messages:
            error = message.error()
            # The end of a partition arrives as an error, along with the offset that comes next.
            is_at_end = error is not None and error.code() == KafkaError._PARTITION_EOF
            if error is not None and not is_at_end:
                self._handle_error(error)
                continue

            topic = cluster.topic_of(message)
            partition = topic, message.partition()
            offset = message.offset()
            if partition in self._next_offsets and offset != self._next_offsets[partition]:
                self._handle_offset_jump(consumer, partition, offset)

            if is_at_end:
                # The end of a partition may follow offsets without events, such as commit markers,
                # so it counts as progress too, and puts the partition in the batch.
                events.setdefault(partition, [])
                self._next_offsets[partition] = offset
            else:
                events[partition].append(from_kafka(message, topic, cluster.name, self._value_type))
                self._next_offsets[partition] = offset + 1

        batch: _Batch = {}
        for partition, partition_events in events.items():
            read_until = base_position(*partition) + self._next_offsets[partition] - 1
            batch[partition] = (partition_events, read_until)
        return batch

    def _handle_error(self, error: KafkaError) -> None:
        if error.fatal():
            raise KafkaException(error)
        problem = self._cluster.describe(error)
        if problem != self._problem:
            self._problem = problem
            self._call(self._membership.report, f"event.backend: {problem}")

    def _handle_offset_jump(self, consumer: Consumer, partition: Partition, offset: int) -> None:
        """Handle an unexpected offset. Compaction and transactions leave harmless gaps."""
        name = self._cluster.topic_partition(partition)
        expected = self._next_offsets[partition]
        if offset < expected:
            # Kafka has lost events and reuses their offsets, which we would skip. Earlier events
            # may still be pending, so the committed offset must not advance.
            (committed,) = consumer.committed([name], TIMEOUT)
            offset = min(offset, committed.offset) if committed.offset >= 0 else offset
            self._commit(consumer, [self._cluster.topic_partition(partition, offset)])
            raise _MembershipLostError
        first, _ = consumer.get_watermark_offsets(name, cached=True)
        if first > expected:
            first = min(first, offset)
            self._call(self._membership.report_expired, partition, first - expected, first)

    def _exchange(self, consumer: Consumer, batch: _Batch, *, is_revoked: bool) -> _PollerActions:
        actions: _PollerActions = self._call(self._membership.exchange, batch, is_revoked)
        self._commit(consumer, actions.commits)
        self._pause(consumer, actions.paused)
        return actions

    def _commit(self, consumer: Consumer, offsets: list[TopicPartition]) -> None:
        """Commit offsets. A failure ends the membership, because Kafka may have moved on."""
        if not offsets:
            return
        for each in consumer.commit(offsets=offsets, asynchronous=False):
            if each.error is not None:
                raise KafkaException(each.error)

    def _pause(self, consumer: Consumer, paused: set[Partition]) -> None:
        if paused != self._paused:
            consumer.pause([self._cluster.topic_partition(each) for each in paused - self._paused])
            consumer.resume([self._cluster.topic_partition(each) for each in self._paused - paused])
            self._paused = paused

    # Rebalancing. librdkafka calls these methods while it is being polled.

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        """Resume each new partition from its committed progress, and hand it to the core."""
        self._rebalances += 1
        if self._is_closing or not partitions:
            return

        cluster = self._cluster
        assigned = self._plan_resumption(self._read_commits(consumer, partitions))
        claims = []
        for partition, assignment in assigned.items():
            offset, metadata = to_commit(assignment.progress, base_position(*partition))
            claims.append(cluster.topic_partition(partition, offset, metadata))

        # Commit before any handler starts. Otherwise, the partitions would still appear released
        # after an immediate crash, and their next owner wouldn't know that there had been one.
        self._commit(consumer, claims)
        consumer.assign(
            [TopicPartition(each.topic, each.partition, each.offset) for each in claims]
        )
        self._next_offsets = {cluster.partition_of(each): each.offset for each in claims}
        self._call(self._membership.assign, assigned)

    def _plan_resumption(
        self, commits: dict[Partition, TopicPartition]
    ) -> dict[Partition, _Assignment]:
        """Work out where to resume each partition, given what Kafka still has of it."""
        cluster = self._cluster
        oldest = cluster.oldest_offsets(commits)
        ends = cluster.end_offsets(commits)
        # A negative offset means that the group has never committed in that partition, which then
        # starts at the group's start time.
        uncommitted = [partition for partition, commit in commits.items() if commit.offset < 0]
        initial_offsets = cluster.offsets(uncommitted, self._membership.since)

        assigned = {}
        for partition, commit in commits.items():
            base = base_position(*partition)
            end = ends[partition]
            if partition in initial_offsets:
                progress = from_commit(initial_offsets[partition], commit.metadata, base)
            else:
                committed = from_commit(commit.offset, commit.metadata, base)
                progress = self._fit_to_log(partition, committed, oldest[partition], end)
            assigned[partition] = _Assignment(_taken_over(progress), last_position=base + end - 1)
        return assigned

    def _read_commits(
        self, consumer: Consumer, partitions: list[TopicPartition]
    ) -> dict[Partition, TopicPartition]:
        commits = consumer.committed(partitions, TIMEOUT)
        for commit in commits:
            if commit.error:
                raise KafkaException(commit.error)
        return {self._cluster.partition_of(commit): commit for commit in commits}

    def _fit_to_log(
        self, partition: Partition, progress: PartitionProgress, first: int, end: int
    ) -> PartitionProgress:
        """Adjust committed progress to the offsets that Kafka still has, and report any loss."""
        base = base_position(*partition)
        if progress.position >= base + end:
            topic, number = partition
            self._call(
                self._membership.report,
                f"event.backend: Kafka has lost events of {topic!r} that may "
                f"not have been handled; partition {number} restarts at offset {first}",
            )
            return from_commit(first, None, base)
        progress, expired = without_expired(progress, base + first)
        if expired:
            self._call(self._membership.report_expired, partition, expired, first)
        return progress

    def _on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        """Block the rebalance until the handlers have exited and their progress is committed."""
        self._rebalances += 1
        self._next_offsets = {}
        try:
            while not self._is_closing:
                actions = self._exchange(consumer, {}, is_revoked=True)
                if not actions.has_partitions:
                    break
        except (KafkaException, _MembershipLostError):
            self._call(self._membership.end)  # The partitions are released as soon as we return.
            raise
        self._pause(consumer, set())  # librdkafka would remember it for the next assignment.

    def _on_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        if not self._is_closing:
            raise _MembershipLostError


def _taken_over(progress: PartitionProgress) -> PartitionProgress:
    """Return the progress with which a new owner continues from the previous owner's commit."""
    crashes = progress.crashes
    if not progress.releases:
        crashes += 1  # An owner that didn't release the partition has crashed.
    return msgspec.structs.replace(progress, crashes=min(CRASHES_MAX, crashes), releases=False)
