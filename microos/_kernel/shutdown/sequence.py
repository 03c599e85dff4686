"""The steps of a graceful shutdown, from draining calls to leaving the cluster.

    reject new calls and announce the shutdown
    application code exits (`leases.py`)      ┐ concurrently   shutdown.grace_period
    data moves to other nodes (`handover.py`) ┘                while it makes progress
    lifespan hooks finish (`on_drained`)
    features clean up (`on_leave`); any late writes are handed over too
    data that no node could take is saved (`add_saver`)
    leadership and, if necessary, the Raft vote move         `vote_handover.py`
    gossip announces the departure, and all links close
    the last worker of a server waits for the agent (`on_stopped`)

`abort` stops waiting for application code and for the data handover.
"""

from collections.abc import Awaitable, Callable
from math import inf

import trio

from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.quorum_check import QuorumCheck
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.observability.telemetry import NodeTelemetry
from microos._kernel.shutdown.handover import HandoverBacklog, HandoverTracker
from microos._kernel.shutdown.leases import LeaseTracker
from microos._kernel.shutdown.vote_handover import VoteHandover
from microos._kernel.transport.node_transport import NodeTransport
from microos.errors import ShutdownError
from microos.gossip.diagnostics import LeaveCompleted
from microos.settings._shutdown import grace_period_of

POLL_INTERVAL = 0.05
"""Seconds between polls of the handovers."""

KILL_EXPECTED_AFTER = 5.0
"""Seconds into a stop from which it may be killed. Docker allows 10, and Kubernetes 30."""

CLEANUP_TIMEOUT = 15.0
"""The total timeout in seconds for all `on_leave` tasks. Cancelling them loses no user data."""

LEAVE_GOSSIP_TIMEOUT = 5.0
"""Seconds to wait for gossip to propagate this node's departure."""

UNREACHABLE_CLOSE_TIMEOUT = 0.1
"""Seconds that a client waits for its links to close if the cluster is unreachable."""


class ShutdownSequence:
    """Stops a node cleanly, running the steps that its features have registered."""

    def __init__(
        self,
        local: LocalNode,
        telemetry: NodeTelemetry,
        transport: NodeTransport,
        members: MemberDirectory,
        log: ReplicatedLog,
        quorum_check: QuorumCheck,
    ) -> None:
        self._clock = local.runtime.clock
        self._settings = local.settings
        self._name = local.name
        self._emit = telemetry.emit
        self._transport = transport
        self._members = members
        self._quorum_check = quorum_check
        self._vote = VoteHandover(local, members, log, quorum_check)

        # The steps that the features have registered.
        self._on_stop: list[Callable[[float], Awaitable[None]]] = []
        self._on_drained: list[Callable[[float], Awaitable[None]]] = []
        self._on_leave: list[Callable[[], Awaitable[None]]] = []
        self._on_stopped: list[Callable[[], Awaitable[None]]] = []
        self._on_kill_expected: list[Callable[[bool], None]] = []
        self._savers: dict[str, Callable[[float], Awaitable[bool]]] = {}
        self._backlogs: dict[str, Callable[[], HandoverBacklog | None]] = {}

        # The progress of the shutdown.
        self._is_departure_acknowledged = False
        """Whether any member has acknowledged the gossip about this node's departure."""
        self._departure_spread = trio.Event()
        """Set when gossip has finished announcing the departure."""
        self._lock = trio.Lock()
        """Held by the task that runs the sequence."""
        self._has_left = False
        self._expects_kill = False
        self._drain_scope = trio.CancelScope()
        """Surrounds the waits that `abort` cuts short."""
        self._aborted_at: float | None = None
        """When `abort` was first called, if it has been."""

        self.leases = LeaseTracker(local.runtime, local.settings, quorum_check)
        self.leave_confirmed = trio.Event()
        """Set once `microos leave` has its response, after which the process should exit."""
        self.error: ShutdownError | None = None
        """Set if the node abandoned a handover that could have succeeded."""
        self.has_successor = False
        """Whether an agent will restart this node from its files after it has stopped."""
        self.grace_period = grace_period_of(local.settings.shutdown)
        """Seconds for application code. A companion only gets what its workers have left."""
        self.is_leaving = False
        """Whether the node has been told to leave the cluster permanently."""

        telemetry.subscribe(LeaveCompleted, self._on_leave_completed)

    def on_stop(self, task: Callable[[float], Awaitable[None]]) -> None:
        """Run `task` when a shutdown begins, to stop application code.

        All such tasks run concurrently. Each receives the grace period's deadline, on the node's
        clock, and must return soon after that deadline. Aborting the shutdown cancels the tasks.
        """
        self._on_stop.append(task)

    def on_drained(self, task: Callable[[float], Awaitable[None]]) -> None:
        """Run `task` with the grace period's deadline, once the `on_stop` tasks have returned."""
        self._on_drained.append(task)

    def on_leave(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a short cleanup `task` after the `on_stop` tasks, while the node is still a member.

        The tasks run in the order in which they were registered. An aborted shutdown cancels or
        skips them.
        """
        self._on_leave.append(task)

    def on_stopped(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run `task` last, once the node has left the network."""
        self._on_stopped.append(task)

    def add_handover(self, name: str, backlog: Callable[[], HandoverBacklog | None]) -> None:
        """Delay the node's exit until a feature has handed over its data.

        Args:
            name: Identifies the feature in logs and errors.
            backlog: Returns the data that remains to be handed over, or None if there is none. It
                is polled throughout the shutdown, and at least once after application code has
                finished.
        """
        self._backlogs[name] = backlog

    def add_saver(self, name: str, save: Callable[[float], Awaitable[bool]]) -> None:
        """Let a feature save what it couldn't hand over, unless the shutdown is aborted.

        Args:
            name: The name of the feature's handover.
            save: Receives a deadline, which may be infinite, and returns whether the data is safe.
        """
        self._savers[name] = save

    def on_kill_expected(self, callback: Callable[[bool], None]) -> None:
        """Call `callback` with the new value whenever `expect_kill` changes it."""
        self._on_kill_expected.append(callback)

    def expect_kill(self, is_expected: bool) -> None:
        """Have the features make their data safe now, and keep it so, while they go on serving it.

        A stop that waits for long tasks or a long handover may outlast the patience of systemd or
        Kubernetes, which then kill every process. The data is in use until then, so it can't simply
        be saved. Once this node's own stop has become long, a kill stays expected.
        """
        is_expected = is_expected or self._is_stop_long()
        if is_expected != self._expects_kill:
            self._expects_kill = is_expected
            for callback in self._on_kill_expected:
                callback(is_expected)

    async def stop(self) -> None:
        """Hand over the node's data and leadership, then announce its departure.

        A voter with a data directory remains a voter while it is stopped, unless `leave_on_stop` is
        set.
        """
        await self._run_once()

    async def leave(self) -> None:
        """Stop the node and permanently remove it from the Raft group."""
        self.is_leaving = True
        await self._run_once()

    @property
    def is_aborted(self) -> bool:
        return self._aborted_at is not None

    def abort(self) -> None:
        """Skip the waits for application code and handovers in the current or next shutdown."""
        if self._aborted_at is None:
            self._aborted_at = self._clock.now()
        self._drain_scope.cancel()

    def conclude_interrupted(self) -> None:
        """Report the data at risk if the node's tasks ended in the middle of the handover."""
        if self._has_begun() and not self._members.is_departing:
            now = self._clock.now()
            handovers = HandoverTracker(self._backlogs, self._settings.shutdown, self._emit, now)
            handovers.poll(now)
            self.error = handovers.conclude(self._name, "aborted")

    def _has_begun(self) -> bool:
        return self._members.shutdown_started_at < inf

    def _is_stop_long(self) -> bool:
        return self._clock.now() >= self._members.shutdown_started_at + KILL_EXPECTED_AFTER

    def _is_permanent(self) -> bool:
        is_last_run = self._settings.leave_on_stop or self._settings.data_dir is None
        return self.is_leaving or (is_last_run and not self.has_successor)

    def _on_leave_completed(self, diagnostic: LeaveCompleted) -> None:
        self._is_departure_acknowledged = diagnostic.acknowledged > 0
        self._departure_spread.set()

    async def _run_once(self) -> None:
        """Run the shutdown sequence, or wait for it if another task has already started it."""
        async with self._lock:
            if not self._has_left:
                await self._leave()
                self._has_left = True
                for task in self._on_stopped:
                    await task()

    async def _leave(self) -> None:
        await self._drain()
        self._members.is_departing = True
        await self._hand_over_vote(is_permanent=self._is_permanent())
        self._members.gossip.update(lambda gossip, now: gossip.leave(now))
        deadline = self._clock.now() + LEAVE_GOSSIP_TIMEOUT
        with self._clock.timeout_at(deadline), self._quorum_check.until_cluster_gone():
            await self._departure_spread.wait()
        timeout = self._settings.gossip.leave_timeout
        is_announced = self._is_departure_acknowledged
        if self._settings.client and (self._quorum_check.is_cluster_gone or not is_announced):
            timeout = min(timeout, UNREACHABLE_CLOSE_TIMEOUT)

        # A call that has no response when its link closes is uncertain, even if it never started.
        # So receive the calls that are still on their way, and reject them. A peer that hangs must
        # leave us enough time to send the other peers their responses.
        deadline = self._clock.now() + timeout
        await self._transport.links.stop_accepting(timeout / 2)
        self._transport.calls.reject_unstarted()
        await self._transport.links.bye(deadline - self._clock.now())

    async def _hand_over_vote(self, *, is_permanent: bool) -> None:
        """Wait until the Raft group no longer needs this node, or report a failed handover."""
        self._vote.begin(is_permanent=is_permanent)
        reason = await self._wait_for_vote()
        self._vote.warn_if_majority_stops(self._emit)

        # An unfinished handover of the vote is reported in the same way as one of data.
        backlogs = {"raft": self._vote.backlog}
        handovers = HandoverTracker(
            backlogs, self._settings.shutdown, self._emit, self._clock.now()
        )
        handovers.poll(self._clock.now())
        error = handovers.conclude(self._name, reason)
        self.error = self.error or error

    async def _wait_for_vote(self) -> str:
        """Wait until the Raft group no longer needs this node's vote.

        Returns:
            An empty string, or why the wait was cut short: `aborted`, `timeout` or `stalled`.
        """
        clock = self._clock

        # Allow enough time for one Raft configuration change, even if the shutdown was aborted or
        # timed out.
        minimum_wait = self._settings.raft.election_timeout_max
        timeout_at = self._last_step_deadline()

        while not await self._vote.poll():
            if self._aborted_at is not None and clock.now() > self._aborted_at + minimum_wait:
                return "aborted"
            if clock.now() > timeout_at:
                return "timeout"
            # This deadline moves for as long as the other nodes make progress.
            if clock.now() > self._vote.deadline:
                return "stalled"
            await clock.sleep(POLL_INTERVAL)
        return ""

    def _last_step_deadline(self) -> float:
        """Return when `drain_timeout` expires, but leave a moment for a step that begins late."""
        drain_timeout = self._settings.shutdown.drain_timeout
        if drain_timeout is None:
            return inf
        earliest = self._clock.now() + self._settings.raft.election_timeout_max
        return max(self._members.shutdown_started_at + drain_timeout, earliest)

    async def _drain(self) -> None:
        """Drain application code and hand over data concurrently, recording any handover error."""
        settings = self._settings.shutdown
        # This method runs again if `leave` was cancelled. The time limits keep counting from the
        # first run, but a cancel scope can only be used once.
        if not self._has_begun():
            self._members.shutdown_started_at = self._clock.now()
        started_at = self._members.shutdown_started_at
        self._drain_scope = trio.CancelScope()
        if self._aborted_at is not None:
            self._drain_scope.cancel()

        # Announce the shutdown, so that calls and ring slots start moving to other nodes.
        self._members.health.enter("draining")
        self._members.adverts.end(is_last_run=self._is_permanent())
        if self.leases.has_tasks_to_finish:
            self.expect_kill(True)

        # Wait for application code, and then for the data, to which that code may have added.
        # Finally, save whatever no other node has taken.
        handovers = HandoverTracker(self._backlogs, settings, self._emit, started_at)
        give_up_reason: str | None = None
        with self._drain_scope:
            await self._wait_for_work(handovers, started_at + self.grace_period)
            self._members.adverts.set_stage("drained")
            give_up_reason = await self._wait_for_data(handovers)

        if give_up_reason is None:
            # `abort` has cancelled the waits, so the last poll is out of date, if there was one.
            handovers.poll(self._clock.now())
            self.error = handovers.conclude(self._name, "aborted")
        else:
            self.error = handovers.conclude(self._name, give_up_reason)

    async def _wait_for_work(self, handovers: HandoverTracker, deadline: float) -> None:
        """Run `_end_work`, while tracking the progress that the handovers make meanwhile."""
        work_ended = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_work, deadline, work_ended)
            while not work_ended.is_set():
                self._poll(handovers)
                with self._clock.timeout(POLL_INTERVAL):
                    await work_ended.wait()

    async def _wait_for_data(self, handovers: HandoverTracker) -> str:
        """Poll the handovers and run the savers. Return why the wait was cut short, if it was."""
        savers = dict(self._savers)
        while True:
            self._poll(handovers)
            reason = handovers.reason_to_give_up(self._clock.now())
            for name in list(savers):
                if reason or not handovers.is_waiting_for(name):
                    is_saved = await savers.pop(name)(self._last_step_deadline())
                    handovers.end(name, is_saved=is_saved)
            if reason or not handovers.is_pending:
                return reason
            await self._clock.sleep(POLL_INTERVAL)

    def _poll(self, handovers: HandoverTracker) -> None:
        if self._is_stop_long():
            self.expect_kill(True)
        handovers.poll(self._clock.now())

    async def _end_work(self, deadline: float, ended: trio.Event) -> None:
        """Give application code until `deadline` to finish, then let the features clean up."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.leases.shut_down, deadline, self._transport.drain_calls)
            for stop in self._on_stop:
                nursery.start_soon(stop, deadline)
        for finish in self._on_drained:
            await finish(deadline)
        with self._clock.timeout(CLEANUP_TIMEOUT):
            for clean_up in self._on_leave:
                await clean_up()
        ended.set()
