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
that operators list, retry and skip them in the usual way. A retried dead letter comes through the
log, and `event/_groups/key_locks.py` keeps it from overlapping with Kafka's events of its key.

Kafka divides partitions evenly among a group's members, so a consumer stays out of Kafka's group
for as long as the cluster passes over its log consumer.
"""

from contextlib import suppress
from functools import partial
from math import inf

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.types import SessionId
from microos._kernel.consensus.sessions.session import NodeSession
from microos.errors import ConflictError, MicroosError, RejectedError, UnavailableError
from microos.event._groups.broker_state import BrokerState
from microos.event._groups.commands import (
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
    KafkaCluster,
    Partition,
    TopicPartition,
)
from microos.event._kafka.dead_letters import recover_dead_letters
from microos.event._kafka.group_keeper import GroupKeeper, our_origin
from microos.event._kafka.group_offsets import is_same
from microos.event._kafka.poller import (
    KafkaPoller,
    MembershipLostError,
    PartitionAssignment,
    PollerActions,
    RecordBatch,
)
from microos.event._kafka.progress import (
    CommitOrigin,
    KafkaConsumerCore,
    to_commit,
)
from microos.event._kafka.reader import DISCOVERY_INTERVAL
from microos.event._kafka.records import base_position
from microos.event._record import EventRecord, StoredEvent, decode_record, key_hash
from microos.event._topic import is_broker_topic
from microos.event._writer import EventWriter

COMMIT_DELAY_PER_EVENT = 1e-4
"""Seconds by which each event in memory delays the next commit, whose cost grows with them."""

RECOVERY_RETRY_DELAY = 10.0

SAVE_INTERVAL = 60.0
"""Seconds between the copies of a group's offsets that the cluster keeps."""

FINAL_SAVE_TIMEOUT = 2.0
"""Seconds by which that copy may delay a consumer that has left its group."""

RENEWALS = 4
"""The minimum number of commits per session timeout."""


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
        log_consumer.pair_with(self)
        self.may_start = self._is_unlocked
        self._patterns = [each for each in self.declared.patterns if is_broker_topic(each)]
        self.keeper = GroupKeeper(self._context, cluster, self.declared.group, self._patterns)
        self._errors: dict[int, FailedAttempt] = {}
        """The errors that await the next commit, by position."""
        self._unreported: dict[int, BrokerFailure | None] = {}
        """Updates for the group state machine, by position. None means the event was handled."""
        self._has_updates = ResettableEvent()

    def stall(self) -> None:
        """Do nothing, because the log consumer takes us along when it leaves the group."""

    def resume(self) -> None:
        """Do nothing, because this consumer never stalls."""

    def _on_rejected(self, error: RejectedError) -> None:
        """Leave it to the log consumer, so that Kafka's state never holds up a deployment."""
        self.has_joined.set()

    def on_dispatched(self, core: ConsumerCore) -> None:
        self.progressed.unpark_all()
        if self._log_consumer.locker.blocked:  # A retry may be waiting for one of our handlers.
            self._log_consumer.progressed.unpark_all()

    def _is_unlocked(self, record: EventRecord) -> bool:
        blocked = self._log_consumer.locker.blocked
        return not (blocked and record.key and key_hash(record.key, 0) in blocked)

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
            # The node gets ready even if a later step fails, as asking the group's coordinator may
            # on a new Kafka cluster. So we first record where the group begins.
            hidden = (await self.keeper.refresh_topics()).status.hidden
            for topic in self._patterns:
                if "*" not in topic and topic not in hidden:
                    await self.cluster.run(self.cluster.create, topic)
            await self.keeper.refresh()
        except RejectedError as error:
            self.has_joined.set()
            await self.keeper.report_rejection(str(error))
            raise
        except MicroosError:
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
        # We haven't joined Kafka's group yet, and that may take long. But its start is on record,
        # so no event that is published from now on can be missed.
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
            self.on_dispatched(core)  # Some may be waiting for the handlers that were cancelled.
            unregister()
            has_stopped.set()  # Only now may the polling thread give up the partitions.

        # If the lease ended first, the thread is still closing its consumer.
        await poller.has_exited.wait()
        if isinstance(poller.error, RejectedError):
            await self.keeper.report_rejection(str(poller.error))
        if poller.error is not None:
            raise poller.error
        with suppress(MicroosError), self._clock.timeout(FINAL_SAVE_TIMEOUT):
            await self.keeper.refresh()

    async def _poll_and_dispatch(
        self,
        core: KafkaConsumerCore,
        session: NodeSession,
        has_stopped: trio.Event,
        *,
        since: float,
    ) -> KafkaPoller:
        """Run the handlers until the lease ends, and return the poller, which may outlive them."""
        async with trio.open_nursery() as nursery:
            session.on_lost(nursery.cancel_scope.cancel)
            dispatcher = self._start_dispatcher(core, session, nursery)
            membership = _Membership(
                self, core, session, dispatcher, has_stopped=has_stopped, since=since
            )
            nursery.start_soon(self._watch_group, membership, session)
            nursery.start_soon(self._send_failure_updates)
            nursery.start_soon(self._recover_dead_letters)
            nursery.start_soon(self._wake, core, session, dispatcher)

            poller = KafkaPoller(self.cluster, membership, self.subscriber.value_type)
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

    async def _watch_group(self, membership: _Membership, session: NodeSession) -> None:
        """Follow the group's topics and its owner. Kafka's patterns can't exclude dead letters."""
        named = [each for each in self._patterns if "*" not in each]
        denial = ""
        while True:
            try:
                set_aside = membership.set_aside  # A later assignment is newer than `found`.
                found = await self.keeper.refresh_topics()
                status = found.status
                # Kafka rejects the commits for a topic that we may not read, which would end each
                # membership at its start.
                topics = {*named, *(topic for topic, _ in found.partitions)}
                membership.topics = sorted(topics.difference(status.hidden, status.denied))

                # librdkafka goes on at the old offsets in a recreated topic, so we rejoin.
                for topic, old_id in membership.topic_ids.items():
                    if topic in status.ids and not is_same(old_id, status.ids[topic]):
                        self._transition("leave")
                if set_aside.intersection(found.partitions) - status.leaderless:
                    self._transition("leave")

                is_due = self._clock.now() >= membership.refresh_at
                if is_due:
                    membership.refresh_at = self._clock.now() + SAVE_INTERVAL
                    await self.keeper.refresh(is_consuming=True)
                # An assignment ends a rejection. But there may be nothing to assign, or the
                # rejected consumer may have been another one, which has gone since.
                if is_due or not membership.topics or denial != self.keeper.denial:
                    denial = self.keeper.denial
                    await self.keeper.report_rejection()
            except ConflictError:
                session.end("revoked")  # Another cluster has joined at the same moment as we did.
            except RejectedError as error:
                await self.keeper.report_rejection(str(error))
            except MicroosError:
                pass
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
                return await recover_dead_letters(*subject, warn=partial(self.log_failure, ""))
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
        """See `initial_offsets`."""
        self.topics: list[str] = []
        """The topics that the polling thread should subscribe to."""
        self.topic_ids: dict[str, str] = {}
        """The IDs that the assigned topics had when they were assigned."""
        self.set_aside: set[Partition] = set()
        """The assigned partitions that we don't read, because they had no leader."""
        self.refresh_at = inf
        """When to check the group's owner and to copy its offsets, once we have partitions."""
        self._partitions: list[Partition] = []
        """The assigned partitions. The core knows each one by its index."""
        self._numbers: dict[Partition, int] = {}
        """The index of each partition in `_partitions`."""
        self._backpressure = Backpressure(core, consumer.node_cores)
        self._commit_at = 0.0
        """The earliest time for the next commit, unless it is urgent or has to renew the lease."""
        self._commit_requested_at = self._clock.now()
        """When the last commit was requested. It has succeeded by the next call to `exchange`."""

    async def broker_state(self) -> BrokerState:
        group = self._consumer._group()
        if group is None:
            raise MembershipLostError
        return group.broker

    async def origin(self) -> CommitOrigin:
        return self._origin()

    def _origin(self) -> CommitOrigin:
        # When we stop, we give up the lease, because our cluster may return under another ID.
        lease = 0.0 if self._consumer._stopping.is_reached else self._session.ttl
        ours = our_origin(self._consumer._kernel, lease)
        return msgspec.structs.replace(ours, kafka_id=self._consumer.cluster.id)

    async def assign(
        self,
        assigned: dict[Partition, PartitionAssignment],
        topic_ids: dict[str, str],
        set_aside: set[Partition],
    ) -> None:
        """Take over partitions."""
        await self._consumer.keeper.report_rejection()
        self.topic_ids = topic_ids
        self.set_aside = set_aside
        self.refresh_at = (
            self._clock.now() + DISCOVERY_INTERVAL
        )  # All owners have committed by then.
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

    async def exchange(self, batch: RecordBatch, is_revoked: bool) -> PollerActions:
        """Accept new events and return the next actions, once the previous ones are done.

        Args:
            is_revoked: Whether Kafka is taking the partitions away in a rebalance.

        Raises:
            MembershipLostError: If the lease has ended.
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
        return PollerActions(
            commits=commits,
            topics=topics,
            paused={self._partitions[number] for number in self._backpressure.paused},
            may_poll=may_poll,
            poll_timeout=0.0 if is_in_a_hurry else COMMIT_INTERVAL,
            has_partitions=bool(core.partitions),
            must_leave=must_leave,
        )

    def _push(self, batch: RecordBatch) -> None:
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
            raise MembershipLostError
        if commits:
            self._commit_requested_at = now
        return commits

    def _renew_lease(self, now: float) -> None:
        """Extend the lease from the last commit, or raise an error if it is too late for that."""
        # A consumer without partitions can't commit, but it has nothing to lose either.
        confirmed_at = self._commit_requested_at if self._core.partitions else now
        self._session.renew(confirmed_at + self._session.ttl)
        if self._session.lost:
            raise MembershipLostError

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
        ours = self._origin()
        for progress in self._dispatcher.prepare_commit():
            partition = self._partitions[progress.partition]
            base = base_position(*partition)
            origin = msgspec.structs.replace(ours, topic_id=self.topic_ids[partition[0]])
            offset, metadata = to_commit(progress, base, origin)
            commits.append(self._consumer.cluster.topic_partition(partition, offset, metadata))
            self._consumer.queue_failure_updates(progress, base)
        return commits

    async def end(self) -> float:
        """Cancel the handlers, and return the seconds to wait before leaving the group."""
        self._session.end("revoked")
        await self._has_stopped.wait()
        # Like any lease, the partitions are left to expire if threads outlast the grace period.
        return self._session.ttl if self._consumer._leases.overdue.is_reached else 0.0

    async def report(self, problem: MicroosError) -> None:
        self._consumer.log_failure("", str(problem))
        if isinstance(problem, RejectedError):
            await self._consumer.keeper.report_rejection(str(problem))

    async def report_truncated(self, partition: Partition, offset: int) -> None:
        """Record that Kafka has lost the end of a partition, which goes on at `offset`."""
        topic, number = partition
        try:
            await self._consumer.keeper.report_truncated(topic)
        except MicroosError:
            raise MembershipLostError from None
        self._consumer.log_failure(
            "",
            f"event.backend: Kafka has lost events of {topic!r} that may not have been handled; "
            f"partition {number} restarts at offset {offset}",
        )

    async def report_expired(self, partition: Partition, count: int, first: int) -> None:
        """Record the loss of a number of events, after which a partition goes on at `first`."""
        group = self._consumer.declared.group
        last = base_position(*partition) + first - 1
        loss = RecordLoss(group, (last, last), min(count, (1 << 32) - 1), self._clock.wall())
        if not await self._consumer._execute(loss):
            # We haven't committed an offset beyond the loss, so the next owner finds it again.
            raise MembershipLostError
        advice = f"add consumers or increase the retention of {partition[0]!r} in Kafka"
        self._consumer._context.report_expired(group, count, advice)

    def _is_full(self) -> bool:
        """Return whether polling must wait. This also updates which partitions to pause."""
        return self._backpressure.must_wait(self._clock.now())
