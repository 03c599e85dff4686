"""The durable event workload of the `cores` layer: a publisher and a consumer per process.

The consumer follows the same steps as `event/_groups/log_consumer.py`, but has no tasks and instead
polls its partitions and the log every few milliseconds. It uses the session of the `Agent`.
"""

from itertools import count
from math import inf

from microos._base.encoding.codec import Decoder, encode
from microos._kernel.consensus.sessions.session import NodeSession
from microos.errors import UncertainError
from microos.event._groups import state_machine as group_state_machine
from microos.event._groups.assignment import ConsumerId
from microos.event._groups.commands import (
    Command,
    CommitOffsets,
    GroupCommandApplied,
    JoinGroup,
    LeaveGroup,
)
from microos.event._groups.delivery import ConsumerCore, DeadLetter, EventDelivery
from microos.event._log import state_machine as event_state_machine
from microos.event._log.chunk import EventChunk, EventFilter
from microos.event._log.closed import ClosedChunk
from microos.event._log.commands import PublishEvents, PublishResult, SetRetention
from microos.event._log.state_machine import EventStateMachine
from microos.event._record import EventRecord, decode_record
from microos.raft.state_machine import CommandRejected
from microos.testing._sim.simulation import MILLISECOND, SECOND, exponential
from tests.support.simulator.checkers.events import EventChecker
from tests.support.simulator.layer import Layer
from tests.support.simulator.swarm import EventWorkloadConfig
from tests.support.simulator.workloads.cores_config import Agent
from tests.support.simulator.workloads.event import GROUP, PATTERN, TOPIC, Order, draw_order

POLL_INTERVAL = 20 * MILLISECOND
"""Poll interval for the log and the partitions, in nanoseconds."""

RETRY_DELAY = 100 * MILLISECOND
"""Nanoseconds before a command with an unknown outcome is retried."""

COMMIT_INTERVAL = 0.1
"""Seconds between offset commits, unless another consumer is waiting for one."""

PARALLEL = 4
"""How many events a consumer processes concurrently."""

STAY = 20 * SECOND
"""Mean nanoseconds before a consumer leaves the group and rejoins."""

_decode: Decoder[Order] = Decoder(Order)


class EventUsers:
    """The publisher and the consumer of one process.

    Args:
        archive: Holds all closed chunks, and stands in for fetching them from other members.
    """

    def __init__(
        self,
        layer: Layer,
        events: EventWorkloadConfig,
        agent: Agent,
        checker: EventChecker,
        archive: EventStateMachine,
    ) -> None:
        self.events = events
        self.agent = agent
        self.checker = checker
        self.host = agent.host
        self.tail_ns = layer.config.tail_ns
        self.sim = layer.sim
        self._archive = archive
        self._stop = layer.stop_ns
        self._chance = self.host.random("events")
        self.nursery = agent.member.nursery
        self.nursery.start_soon(self._publish_orders)
        self.nursery.start_soon(self._subscribe)

    # Publishing.

    async def _publish_orders(self) -> None:
        keep = SetRetention(self.events.keep_seconds, self.events.keep_bytes)
        await self.submit(event_state_machine.NUMBER, encode(keep))
        for number in count():
            await self._wait(self.events.think_ns)
            if self.sim.now >= self._stop:
                return
            order = draw_order(self._chance, is_quiet=self.sim.now >= self.tail_ns)
            key = f"k{self._chance.randrange(self.events.keys)}"
            name = f"{self.host.name}.{self.host.boot}"
            now = int(self.host.machine_clock.wall() * 1e6)
            await self.publish(
                EventRecord(TOPIC, key, f"{name}.{number}", now, name, encode(order))
            )

    async def publish(self, record: EventRecord) -> None:
        """Publish an event, retrying until the outcome is known."""
        data = await self.submit(
            event_state_machine.NUMBER, encode(PublishEvents((encode(record),)))
        )
        response = event_state_machine.EventStateMachine.decode_result(data)
        if isinstance(response, PublishResult):
            self.checker.acknowledged(record.topic, record.id, response.positions[0])

    async def submit(self, number: int, command: bytes) -> bytes:
        """Commit a command, retrying in a later session if necessary."""
        while True:
            try:
                return await self.agent.submit(number, command)
            except UncertainError:
                await self.host.wait(RETRY_DELAY)

    async def _wait(self, mean_ns: int) -> None:
        await self.host.wait(1 + exponential(self._chance.getrandbits(64), mean_ns))

    # Handling.

    async def _subscribe(self) -> None:
        """Join the consumer group, and rejoin after leaving or losing the session."""
        for number in count(1):
            while self.agent.session.lost:
                await self.host.wait(RETRY_DELAY)
            leave_at: float = self.sim.now + exponential(self._chance.getrandbits(64), STAY)
            if leave_at >= self.tail_ns:
                leave_at = inf
            await Consumer(self, self.agent.session, number, leave_at).run()

    def load(self, closed: ClosedChunk) -> EventChunk | None:
        """Return a closed chunk from this member's memory, or from the archive."""
        own = self.agent.member.events.chunk_in_memory(closed)
        return own or self._archive.chunk_in_memory(closed)


class Consumer:
    """A consumer, for the duration of one session.

    Args:
        leave_at: When it leaves the group, in nanoseconds.
    """

    def __init__(
        self, users: EventUsers, session: NodeSession, number: int, leave_at: float
    ) -> None:
        self.name = users.host.name
        self._users = users
        self._host = users.host
        self._boot = users.host.boot
        self._session = session
        self._number = number
        self._leave_at = leave_at
        self._log = users.agent.member.events
        self._groups = users.agent.member.groups
        self._core = ConsumerCore(attempts=users.events.attempts, parallel=PARALLEL)
        self._reports = 0
        self._is_reporting = False
        self._report_at = 0.0

    def has_valid_lease(self) -> bool:
        """Return whether the process is running and its session is valid."""
        runs = self._host.is_running(self._boot) and not self._host.gate.paused
        return runs and not self._session.peek_lost()

    async def run(self) -> None:
        """Process events until the session is lost or it is time to leave."""
        await self._submit(JoinGroup(GROUP, self._number, self._log.last, self.name, (PATTERN,)))
        while not self._session.lost:
            is_leaving = self._users.sim.now >= self._leave_at
            self._follow(is_leaving=is_leaving)
            if is_leaving and not self._core.partitions:
                await self._submit(LeaveGroup(GROUP, self._number))
                return
            self._read()
            for item in self._core.take(self._now()):
                self._users.nursery.start_soon(self._process, item)
            if not self._is_reporting and (
                self._core.is_urgent or (self._core.has_progress and self._now() >= self._report_at)
            ):
                self._users.nursery.start_soon(self._report)
            await self._host.wait(POLL_INTERVAL)

    def _follow(self, *, is_leaving: bool) -> None:
        """Reconcile the core's partitions with the replicated assignment."""
        core = self._core
        for number, partition in self._groups.owned(GROUP, self._member).items():
            if number not in core.partitions and not is_leaving:
                core.assign(partition.progress, self._log.last)
            if partition.next is not None or is_leaving:
                core.revoke(number)

    @property
    def _member(self) -> ConsumerId:
        return self._session.id, self._number

    def _read(self) -> None:
        wanted = self._core.next_read()
        if wanted is None:
            return
        after, partitions = wanted
        selection = EventFilter((PATTERN,), partitions)
        chunks = [self._users.load(closed) for closed in self._log.closed if closed.last > after]
        for chunk in (*chunks, self._log.open):
            assert chunk is not None
            for found in chunk.select(selection, chunk.indexes(after)):
                self._core.offer(found)
        self._core.read_until(self._log.last)

    async def _report(self) -> None:
        self._is_reporting = True
        self._reports += 1
        report = CommitOffsets(GROUP, self._number, self._reports, self._core.prepare_commit())
        if isinstance(await self._submit(report), CommandRejected):
            self._session.end("revoked")
        self._core.committed()
        self._is_reporting, self._report_at = False, self._now() + COMMIT_INTERVAL

    async def _submit(self, command: Command) -> GroupCommandApplied | CommandRejected | None:
        """Commit a command in the session; return None if the session is lost."""
        while not self._session.lost:
            try:
                data = await self._users.agent.submit(group_state_machine.NUMBER, encode(command))
                return group_state_machine.GroupStateMachine.decode_result(data)
            except UncertainError:
                await self._host.wait(RETRY_DELAY)
        return None

    async def _process(self, item: EventDelivery | DeadLetter) -> None:
        found = item.stored
        if isinstance(item, DeadLetter):
            await self._users.publish(item.record(GROUP))
            self._core.handled(found)
            return
        order = _decode(decode_record(found.record).data)
        checker = self._users.checker
        checker.begins(self, GROUP, found.position, found.key)
        await self._host.wait(order.lasts_ns)
        if self._session.lost:
            return  # The handler was cancelled.
        if order.ends_process and self._users.sim.now < self._users.tail_ns:
            self._users.sim.sometimes("event.ended_process")
            self._host.cluster.restart(self._host.number)
            return
        is_handled = item.attempt > order.failures
        checker.ended(self, GROUP, found.position, found.key, is_handled=is_handled)
        if is_handled:
            self._core.handled(found)
        else:
            self._core.failed(found, "raised", self._now())

    def _now(self) -> float:
        return self._host.machine_clock.now()
