"""Runs a node's Raft core and carries out its effects.

    frames, commands, reads ─▶ inbox ─┐          ┌▶ persist ──▶ write ──▶ BatchPersisted ─▶ inbox
    BatchPersisted, EntriesApplied ───┤── turn ──┤▶ messages ─▶ links
    deadline ─────────────────────────┘          ├▶ committed ▶ state machines ─▶ results, events
                                                 └▶ reads, diagnostic events

The driver has three parts: `inbox.py` queues the core's input, `requests.py` holds the commands and
reads that tasks are waiting for, and `disk/` holds the log and the snapshots.

Each turn drains the whole inbox before it checks any timers, so a node that was paused reads its
messages before it suspects anyone. Draining the inbox also provides group commit: all commands in a
turn form one batch of entries, which requires only one message per follower and one disk write.

The task that reads a link runs the turn itself, once it has delivered all the frames of a read, and
results are reported through callbacks. An acknowledgement therefore commits its entries and answers
their submitters in the same event loop iteration. Only a disk write needs another task.

The commit index is piggybacked on the next batch of entries, because many callers submit another
command as soon as the previous one completes. The index is sent in a separate message (`announce`)
only if no further entries follow. If only its submitter is waiting for an entry, as with an
uncontended lock, the other followers learn of the commit up to `ANNOUNCE_DELAY` seconds later.

The simulator's `cores` layer calls `turn` and `write_queued` from its event heap
(`tests/support/simulator/member.py`), and overrides only the methods under "Scheduling".
"""

from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context, copy_context
from functools import partial
from math import inf

import trio

from microos._base.encoding.codec import encode
from microos._base.telemetry.log_record import log_event
from microos._base.timing.alarm import Alarm
from microos._base.types import NodeId
from microos._kernel.consensus.disk.snapshot_transfer import ReceivedSnapshot
from microos._kernel.consensus.disk.storage import RaftStorage
from microos._kernel.consensus.member.inbox import RaftInbox
from microos._kernel.consensus.member.requests import RaftRequests
from microos._kernel.consensus.member.uncommitted import UncommittedCommands
from microos._kernel.execution.scheduler import Waiter
from microos._kernel.local.runtime import Runtime
from microos._kernel.net.wire import Channel
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import (
    RemoteProtocolError,
    StorageError,
    UnavailableError,
)
from microos.raft.composite import CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.diagnostics import BecameLeader, LeaderChanged, RaftDiagnostic
from microos.raft.effects import RaftEffects
from microos.raft.entry import (
    BatchPersisted,
    Configuration,
    ConfigurationChange,
    EntriesApplied,
    PeerUnreachable,
    PersistBatch,
    RaftEntry,
    SnapshotMark,
    SnapshotSent,
)
from microos.raft.log import entry_size
from microos.raft.messages import (
    AppendRequest,
    InstallSnapshot,
    Message,
    pack_for_epoch,
)
from microos.raft.sessions import CLUSTER_VERSION
from microos.settings import RaftSettings

CALLER_STEPS = 3
"""The number of event loop iterations to wait for a caller to submit a follow-up command.

A caller that acquires a lock and immediately releases it needs up to three iterations.
"""

ANNOUNCE_DELAY = 0.01
"""Seconds for which a commit index that a follower isn't waiting for can await the next entries."""


class RaftDriver:
    """Runs one member's Raft core turn by turn, and carries out the effects.

    Args:
        send_snapshot: Transfers a snapshot to a node, and returns whether it arrived.
        on_event: Called with the state machine's number and the event, in log order.
        explain_unavailability: See `RaftRequests`.
    """

    def __init__(
        self,
        runtime: Runtime,
        settings: RaftSettings,
        raft: Raft,
        state_machines: CompositeStateMachine,
        storage: RaftStorage,
        *,
        send: Callable[[NodeId, Channel, bytes], bool],
        send_snapshot: Callable[[NodeId, InstallSnapshot], Awaitable[bool]],
        on_event: Callable[[int, object], None],
        on_diagnostic: Callable[[RaftDiagnostic], None],
        explain_unavailability: Callable[[NodeId | None, Configuration], str],
    ) -> None:
        self._runtime = runtime
        clock = runtime.clock
        self._clock = clock
        self.raft = raft
        self.storage = storage
        uncommitted = UncommittedCommands(raft)
        self.inbox = RaftInbox(
            clock, raft, uncommitted, state_machines, storage, self._schedule_turn
        )
        self.requests = RaftRequests(
            clock,
            settings,
            raft,
            uncommitted,
            state_machines,
            storage,
            self._schedule_turn,
            explain_unavailability,
        )
        self._state_machines = state_machines
        self._send = send
        self._send_snapshot = send_snapshot
        self._on_event = on_event
        self._on_diagnostic = on_diagnostic

        self._last_message: Message | None = None
        """The latest outgoing message, which the next follower is likely to be sent too."""
        self._last_frame = b""
        """The encoding of `_last_message`."""

        # An announcement is an empty `AppendRequest` that tells a follower the commit index. It is
        # held back, because the next entries would make it unnecessary.
        self._urgent_announcements: dict[NodeId, AppendRequest] = {}
        """The announcements that `announce` sends, unless a local caller submits entries first."""
        self._delayed_announcements: dict[NodeId, AppendRequest] = {}
        """The announcements that their followers aren't waiting for."""
        self._delayed_until = inf
        """The deadline at which the delayed announcements become urgent."""
        self._expects_more_commands = False
        """Whether local callers have just received results, and so may be about to submit more."""

        self._arrived_snapshots: dict[SnapshotMark, tuple[bytes, ...]] = {}
        """Received snapshots to pass to the core in the next turn. It accepts at most one."""

        # Scheduling: who runs the next turn, and who is waiting for one.
        self._alarm = Alarm(clock, lambda: self.deadline, self._wake)
        self._is_turn_due = True
        self._is_writing = False
        """Whether one of the two workers is in `write_queued`."""
        self._skips_wakeup = False
        """Whether `_schedule_turn` wakes no worker, because the current task will run the turn."""
        self._is_turn_left_to_link = False
        """Whether a turn is due for which no worker was woken, because `end_of_frames` runs it."""
        self._idle_workers = trio.lowlevel.ParkingLot()
        self._context: Context | None = None
        """The context variables in which turns run, or None unless `run` is active."""
        self._crash: Exception | None = None
        """An exception from a turn that ran in a link's task, which `run` must raise."""
        self._conditions: dict[Waiter[None], Callable[[], bool]] = {}
        """The condition that each task in `wait_until` is waiting for."""
        self._nursery: trio.Nursery  # Set by `run`.

    # Input.

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Handle a frame as `RaftInbox.receive` does. The caller must then call `end_of_frames`."""
        was_due = self._is_turn_due
        self._skips_wakeup = True
        try:
            self.inbox.receive(body, sender)
        finally:
            self._skips_wakeup = False
            if self._is_turn_due and not was_due:
                self._is_turn_left_to_link = True

    def end_of_frames(self) -> None:
        """Run the turn that a link's frames have made necessary, without a task switch."""
        if not self._is_turn_left_to_link:
            return
        self._is_turn_left_to_link = False
        if self._context is None or self.storage.is_stopped or self._crash is not None:
            self._idle_workers.unpark()
            return
        try:
            self._context.run(self._turn_now)
        except Exception as error:
            # The link would merely disconnect, but the state may be half applied, so the node must
            # stop.
            self._crash = error
            self._idle_workers.unpark()

    def arrived(self, snapshot: ReceivedSnapshot) -> None:
        """Hand a fully received snapshot to the core, or drop it if the disk isn't writable.

        Raises:
            RemoteProtocolError: If this node can't restore the snapshot.
        """
        try:
            self._state_machines.check_snapshot(snapshot.message.mark, snapshot.chunks)
        except RemoteProtocolError as error:
            log_event(
                self._runtime.observe,
                "warning",
                "node.snapshot_restore_failed",
                node=snapshot.sender,
                reason=str(error),
            )
            raise
        if self.storage.status == "ok":
            self._arrived_snapshots[snapshot.message.mark] = snapshot.chunks
            self.inbox.post(snapshot.message, snapshot.sender)

    # Requests.

    def process_exited(self, node_id: NodeId, rank: int) -> None:
        """Start an early election if a process that is known to have exited was the leader.

        Args:
            rank: This node's zero-based position among the remaining voters. It is used to stagger
                their campaigns and avoid a split vote.
        """

        def campaign() -> None:
            if self.raft.leader in (None, node_id) and self.storage.status == "ok":
                self.raft.campaign(self._clock.now())
                self._schedule_turn()

        if self.raft.leader == node_id:
            self.raft.forget_leader(self._clock.now())
            self._clock.call_at(self._clock.now() + 0.005 * rank, campaign)

    def change(self, change: ConfigurationChange) -> object:
        """Propose a configuration change, and return the Raft core's result."""
        outcome = self.raft.change(change, self._clock.now())
        self._schedule_turn()
        return outcome

    def transfer(self, to: NodeId) -> None:
        """Transfer leadership to another voter, if this node is the leader."""
        self.raft.transfer(to, self._clock.now())
        self._schedule_turn()

    def save_commit(self) -> None:
        """See `Raft.save_commit`."""
        self.raft.save_commit()
        self._schedule_turn()

    async def end(self) -> None:
        """Wake all waiters and close the Raft log after `run` exits at the end of an epoch."""
        self.requests.wake_all()
        await self.storage.close()

    # State.

    @property
    def has_active_leader(self) -> bool:
        """Whether this member is the leader or has recently heard from it."""
        return self.raft.has_active_leader(self._clock.now())

    @property
    def cluster_version(self) -> int:
        """The cluster version, as applied on this node."""
        return self._state_machines.cluster_version

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition on the applied state or the leader holds.

        The driver checks it after each change, which is far cheaper than waking the task to do so.
        This is a checkpoint only if it blocks.
        """
        while not condition():
            waiter: Waiter[None] = Waiter()
            self._conditions[waiter] = condition
            await waiter.wait(partial(self._conditions.pop, waiter))

    def queues(self) -> tuple[QueueStatistics, ...]:
        return self.inbox.statistics(), self.requests.statistics(), self.storage.statistics()

    def erase_applied(self) -> bool:
        """Start replacing the applied entries on disk with a snapshot, unless we aren't running."""
        is_running = self._context is not None and not self.storage.is_stopped
        if is_running:
            self.storage.snapshots.erase_applied()
        return is_running

    # Scheduling.

    async def run(self) -> None:
        """Participate in the Raft group until cancelled, or until the storage fails."""
        self._check_cluster_version()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self.storage.snapshots.attach(nursery, self._schedule_turn)
            nursery.start_soon(self._alarm.run)
            # `_work` explains why there are two workers.
            nursery.start_soon(self._work)
            nursery.start_soon(self._work)
            self._context = copy_context()
            try:
                await self._clock.sleep_until(inf)
            finally:
                self._context = None

    async def _work(self) -> None:
        """Run turns of the core and persist their output, until the storage fails.

        Two tasks run this loop, so that one can continue processing while the other is writing to
        disk. A batch therefore never has to wait for a task switch, either before or after its
        write.
        """
        while not self.storage.is_stopped:
            if self._crash is not None:
                raise self._crash

            # Each iteration does the most urgent job that there is.
            if self._is_turn_due:
                self._take_turn()
                if self._is_turn_due:  # A large backlog is applied over several iterations.
                    await trio.lowlevel.checkpoint()
            elif self._urgent_announcements and not self._expects_more_commands:
                self.announce()
            elif self.storage.unwritten and not self._is_writing:
                self._is_writing = True
                try:
                    await self.write_queued()
                except StorageError as error:
                    self._end(error)  # The storage itself retries whatever can be retried.
                self._is_writing = False
            elif self._urgent_announcements:
                # Let the callers submit the expected commands, whose entries would carry the commit
                # index. If they don't, a later iteration sends the announcements.
                self._expects_more_commands = False
                for _ in range(CALLER_STEPS):
                    await trio.lowlevel.checkpoint()
            else:
                await self._idle_workers.park()

        self._nursery.cancel_scope.cancel()  # This ends the other worker, and `run`.

    def _schedule_turn(self) -> None:
        """Schedule a call to `turn`."""
        if not self._is_turn_due:
            self._is_turn_due = True
            if not self._skips_wakeup:
                self._idle_workers.unpark()

    def _wake(self) -> None:
        """Run a turn directly in the timer's task when a deadline expires."""
        self.end_of_frames()  # No timer may depend on a reader.
        if not self._is_turn_due:
            self._turn_now()

    def _turn_now(self) -> None:
        """Run a turn outside the workers, and wake one of them only if there is work left."""
        self._take_turn()
        if not (self._expects_more_commands or self._is_turn_due):
            self.announce()
        must_write = self.storage.unwritten and not self._is_writing
        if must_write or self._urgent_announcements:
            self._idle_workers.unpark()

    def _take_turn(self) -> None:
        self._is_turn_due = False
        self.turn()
        self._alarm.moved()

    def announce(self) -> None:
        """Send the commit index to followers that haven't already received it with new entries."""
        announcements = self._urgent_announcements
        self._urgent_announcements = {}
        for node_id, message in announcements.items():
            self._dispatch(node_id, message)

    # A single iteration of the driver loop.

    def turn(self) -> None:
        """Process the inbox and any expired timers, and carry out the effects."""
        now = self._clock.now()
        self.inbox.drain(now)
        if self.storage.snapshots.compaction is not None:
            # Defer compaction until this point, when the Raft core has been notified that the
            # entries were applied.
            self.storage.snapshots.compact()
        self.requests.propose(now)
        self.requests.retry_reads(now)
        self.raft.wake(now)
        self._perform(self.raft.take())
        self._arrived_snapshots.clear()
        if now >= self._delayed_until:
            self._urgent_announcements |= self._delayed_announcements
            self._delayed_announcements = {}
            self._delayed_until = inf

    @property
    def deadline(self) -> float:
        """The time of the next scheduled turn, on the node's clock. Input can trigger it sooner."""
        return self.requests.next_retry(min(self.raft.deadline, self._delayed_until))

    def _perform(self, effects: RaftEffects) -> None:
        """Carry out a turn's effects, holding back messages that only announce the commit index."""
        if effects.persist is not None:
            self._persist(effects.persist)

        held_back: dict[NodeId, AppendRequest] = {}
        for node_id, message in effects.messages:
            if not isinstance(message, AppendRequest):
                self._dispatch(node_id, message)
            elif effects.committed and not message.entries and message.commit > 0:
                # This is an announcement, and replaces any delayed one. (An empty append with a
                # commit index of 0 is not: the leader is searching for the point where the logs
                # match, and is waiting for the response.)
                self._delayed_announcements.pop(node_id, None)
                held_back[node_id] = message
            else:
                # This append leaves now, so it supersedes both kinds of announcement.
                self._delayed_announcements.pop(node_id, None)
                self._urgent_announcements.pop(node_id, None)
                self._dispatch(node_id, message)

        if effects.committed:
            # How long an announcement may wait depends on whether other nodes may be waiting for
            # the entries, which only applying them reveals.
            is_private = self._apply(effects.committed)
            for node_id, message in held_back.items():
                self._defer(node_id, message, is_private)

        self.requests.complete_reads(effects)
        for diagnostic in effects.diagnostics:
            if isinstance(diagnostic, LeaderChanged | BecameLeader):
                # The old leader may have dropped our requests, and `wait_until` conditions may
                # depend on who leads.
                self.requests.retry_now()
                self._report_progress()
            self._on_diagnostic(diagnostic)

    def _defer(self, node_id: NodeId, announcement: AppendRequest, is_private: bool) -> None:
        """Queue an announcement, with a longer delay if the follower can't be waiting for it."""
        now = self._clock.now()
        is_urgent = (
            not is_private
            or announcement.commit > self._state_machines.applied  # It also covers unknown entries.
            or node_id in self._urgent_announcements
            or self.inbox.has_proposed(node_id, since=now - self.raft.election_timeout)
        )
        if is_urgent:
            self._urgent_announcements[node_id] = announcement
        else:
            if not self._delayed_announcements:
                # Under a steady load, restarting the timer here keeps it from ever expiring.
                self._delayed_until = now + ANNOUNCE_DELAY
            self._delayed_announcements[node_id] = announcement

    def _persist(self, persist: PersistBatch) -> None:
        if persist.snapshot is not None:
            chunks = self._arrived_snapshots[persist.snapshot]
            self.storage.snapshots.add_received(persist.snapshot, chunks)
            self._state_machines.restore(chunks)
            for state_machine, event in self._state_machines.restored():
                self._on_event(state_machine, event)
            self.requests.complete_restored()
            self._report_progress()
            self._check_cluster_version()
        self.storage.unwritten.append(persist)

    def _dispatch(self, node_id: NodeId, message: Message) -> None:
        if isinstance(message, InstallSnapshot):
            self._nursery.start_soon(self._transfer, node_id, message)
            return
        # Cache the encoding, because followers are often sent identical messages.
        if message != self._last_message:
            self._last_frame = pack_for_epoch(self._state_machines.log_epoch, encode(message))
            self._last_message = message
        if not self._send(node_id, Channel.RAFT, self._last_frame):
            self.inbox.post(PeerUnreachable(node_id))

    async def _transfer(self, node_id: NodeId, message: InstallSnapshot) -> None:
        ok = await self._send_snapshot(node_id, message)
        self.inbox.post(SnapshotSent(node_id, ok))

    def _apply(self, entries: Sequence[RaftEntry]) -> bool:
        """Apply committed entries, and return whether they were all private.

        An entry is private if no node but its submitter can be waiting for it.
        """
        is_private = True
        for entry in entries:
            outcome = self._state_machines.apply(entry)
            is_private = is_private and outcome.is_private
            self.storage.snapshots.bytes_since_mark += entry_size(entry)
            # Results are only collected here, and are reported together below.
            if outcome.result is not None:
                self.requests.record_result((outcome.session, outcome.sequence), outcome.result)
            for state_machine, event in outcome.events:
                self._on_event(state_machine, event)

            if self._state_machines.last_restore.index == entry.index:
                # The features' leader duties, such as reading the clocks and removing consumers
                # without a session, begin with a term. The restored state needs them all again.
                self.raft.renew_term(self._clock.now())
                self._schedule_turn()

            if self._state_machines.cluster_version > CLUSTER_VERSION:
                # This release could misread the following entries, so the member stops here.
                self._end_as_outdated()
                return False  # The entries that remain unapplied aren't known to be private.

        self.inbox.deliver(EntriesApplied(entries[-1].index))
        # Respond before `_report_progress` wakes the state streams, so that they skip the entries
        # that were piggybacked on the responses.
        self._expects_more_commands = self.requests.complete_commands()
        self._report_progress()
        self.storage.snapshot_if_due()
        return is_private

    def _check_cluster_version(self) -> None:
        """Stop this member if the cluster version is higher than this release supports."""
        if self._state_machines.cluster_version > CLUSTER_VERSION:
            self._end_as_outdated()

    def _end_as_outdated(self) -> None:
        cluster_version = self._state_machines.cluster_version
        self._end(
            UnavailableError(
                f"the cluster is at version {cluster_version}, but this release of microos "
                f"only supports versions up to {CLUSTER_VERSION}; upgrade this node"
            )
        )

    def _report_progress(self) -> None:
        """Wake the tasks in `wait_until` whose condition now holds."""
        for waiter, condition in list(self._conditions.items()):
            if condition():
                del self._conditions[waiter]
                waiter.settle(None)

    # Storage.

    async def write_queued(self) -> None:
        """Write the queued batches and notify the core. Errors propagate from `RaftStorage`."""
        batches = await self.storage.write_queued()
        self._skips_wakeup = True
        for batch in batches:
            self.inbox.deliver(BatchPersisted(batch.token))
        self._skips_wakeup = False

    def _end(self, error: Exception) -> None:
        """Stop this member permanently after damage to its log or an unsupported upgrade."""
        reason = str(error)
        if self._state_machines.cluster_version <= CLUSTER_VERSION:
            reason = f"storage failure: {reason}; check the disk, and restart the node"
        self.storage.stop(reason)
        self.requests.wake_all()
        self._schedule_turn()
