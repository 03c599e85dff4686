"""Runs the Raft driver on the event heap, for one member of the `cores` layer.

The log, recovery and snapshots are production code as well. This module only schedules turns and
coroutines and transfers snapshots. The checker observes every effect that the core emits and every
entry that the state machines apply.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf

from microos._base.types import Index, NodeId, Term
from microos._kernel.consensus.disk.snapshot_transfer import ReceivedSnapshot
from microos._kernel.consensus.disk.storage import RaftStorage
from microos._kernel.consensus.member.driver import RaftDriver
from microos._kernel.consensus.member.requests import PendingBarrier, PendingCommands
from microos._kernel.consensus.sessions.batch import BatchOutcome
from microos._kernel.net.wire import Channel
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import DirectoryIdentity
from microos._kernel.storage.snapshot import (
    decode_snapshot,
    read_snapshot,
    read_snapshot_bytes,
    write_snapshot,
)
from microos._kernel.storage.wal import WriteAheadLog
from microos.config._state_machine import ConfigStateMachine
from microos.errors import MicroosError, NoQuorumError, StorageError, UncertainError
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.state_machine import EventStateMachine
from microos.raft.composite import ApplyResult, CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.effects import RaftEffects
from microos.raft.election import ElectionRole
from microos.raft.entry import (
    HardState,
    LogCommand,
    PersistBatch,
    PersistToken,
    RaftEntry,
    SnapshotMark,
)
from microos.raft.log import RaftLog
from microos.raft.messages import InstallSnapshot
from microos.raft.state_machine import StateMachine
from microos.sync._state_machine import LockStateMachine
from microos.testing._sim.simulation import SECOND
from tests.support.simulator.checkers.raft import RaftChecker
from tests.support.simulator.heap_clock import HeapAlarm
from tests.support.simulator.heap_coroutine import HeapLock, HeapNursery, Parked
from tests.support.simulator.host import Host
from tests.support.simulator.rings import SharingStateMachine

CLUSTER = b"simulated world!"
EPOCH = 1
TRANSFER_TIMEOUT = SECOND
RAFT = b"R"
ANNOUNCE_AFTER = 50e-6
"""Seconds to wait for an append to piggyback the commit index on, before sending it separately."""


class Member:
    """The Raft member of one process.

    Args:
        first_mark: The snapshot that every log starts from.
        ring: The ring state machine.
    """

    def __init__(
        self, host: Host, checker: RaftChecker, first_mark: SnapshotMark, ring: SharingStateMachine
    ) -> None:
        self.host = host
        self.boot = host.boot
        self.raft: Raft | None = None
        self.locks = LockStateMachine()
        self.config = ConfigStateMachine()
        self.events = EventStateMachine()
        self.groups = GroupStateMachine()
        state_machines = (self.locks, self.config, self.events, self.groups, ring)
        self.state_machines: CompositeStateMachine = _WatchedStateMachines(self, state_machines)
        self.consensus: HeapConsensus | None = None
        """None until the log is open."""
        self.on_event: Callable[[int, object], None] = _ignore
        """Called with (state machine, event) for each event that a state machine emits."""
        self.failed = False
        self._sim = host.sim
        self._checker = checker
        self._config = host.cluster.config
        self._first_mark = first_mark
        self._alarm = HeapAlarm(host.clock, self._deadline, self._turn)
        self._is_turn_due = False
        self.nursery = HeapNursery(
            host.sim, alive=self.is_alive, gate=host.gate, failed=self._failed
        )
        self.nursery.start_soon(self._start)

    # Startup.

    async def _start(self) -> None:
        """Open the log, once the disk has room for it."""
        while self.raft is None:
            try:
                await self._open(self.host.runtime.disk)
            except StorageError as error:
                if error.reason != "full":
                    raise
                await self.host.wait(SECOND // 10)

    async def _open(self, disk: Disk) -> None:
        identity = DirectoryIdentity(
            node_id=self.host.id, cluster=CLUSTER, epoch=EPOCH, label="sim"
        )
        wal, loaded = await WriteAheadLog.open(
            disk, identity, segment_bytes=self._config.segment_bytes
        )
        wal._lock = HeapLock()  # type: ignore[assignment]
        mark, hard_state = loaded.mark, loaded.hard_state
        self._checker.recovered(self.host, loaded)
        if mark is None:
            mark = self._first_mark
            first = CompositeStateMachine(EPOCH, ())
            first.begin(mark)
            await write_snapshot(disk, mark, tuple(first.snapshot()))
            hard_state = HardState(Term(1), NodeId(""), Index(1))
            await wal.write([PersistBatch(PersistToken(0, Term(1)), (), hard_state, mark)])
            self._checker.bootstrapped(self.host, mark, hard_state)
        self.state_machines.restore(await read_snapshot(disk, mark))
        now = self.host.machine_clock.now()
        grant_after = now + self._config.raft.election_timeout_max / 2
        raft = Raft(
            self.host.id,
            RaftLog(loaded.entries, mark),
            hard_state,
            applied=self.state_machines.applied,
            settings=self._config.raft,
            random=self.host.random("raft"),
            now=now,
            grant_after=grant_after if hard_state.term > 1 else -inf,
        )
        runtime, settings = self.host.runtime, self._config.raft
        storage = RaftStorage(
            runtime,
            settings,
            raft,
            self._watched(wal),
            self.state_machines,
            on_status=lambda status: self._sim.sometimes(f"storage.{status}"),
        )
        storage.snapshots.attach(self.nursery, self.soon)  # type: ignore[arg-type]
        consensus = self.consensus = HeapConsensus(
            runtime,
            settings,
            raft,
            self.state_machines,
            storage,
            send=self._send,
            send_snapshot=self._send_snapshot,
            on_event=lambda state_machine, event: self.on_event(state_machine, event),
            on_diagnostic=_ignore,
            explain_unavailability=lambda leader, configuration: "",
        )
        consensus.member = self
        consensus._nursery = self.nursery  # type: ignore[assignment]
        self.raft = raft
        self._checker.restored(self.host, self.state_machines)
        self.host.note("raft", f"started with {loaded.hard_state} last={raft.log.last_index}")
        self._turn()

    # Input.

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Handle a message from another member."""
        if self.consensus is not None:
            self.consensus.inbox.receive(body, sender)

    def arrived(self, data: bytes, message: InstallSnapshot, sender: NodeId) -> None:
        """Handle a fully received snapshot."""
        mark, chunks = decode_snapshot(data)
        assert mark == message.mark and self.consensus is not None
        self.consensus.arrived(ReceivedSnapshot(message, sender, chunks))

    def soon(self) -> None:
        """Schedule a turn."""
        if not self._is_turn_due and self.consensus is not None:
            self._is_turn_due = True
            self._sim.after(self._config.turn_ns, lambda: self.host.gate(self._turn))

    def is_alive(self) -> bool:
        return self.host.is_running(self.boot) and not self.failed

    def is_leader(self) -> bool:
        return self.raft is not None and self.raft.role is ElectionRole.LEADER and self.is_alive()

    @property
    def leader(self) -> NodeId | None:
        """The leader that this member follows, or None if unknown."""
        return None if self.raft is None else self.raft.leader

    # One turn.

    def _turn(self) -> None:
        raft, consensus = self.raft, self.consensus
        self._is_turn_due = False
        if raft is None or consensus is None or not self.is_alive():
            return
        applied = self.state_machines.applied
        consensus.turn()
        if self.state_machines.applied > applied:
            self.host.trigger("applied")
        if self._sim.executed & 7 == 0:
            raft.check()
        self._alarm.moved()

    def _deadline(self) -> float:
        if self.consensus is None or not self.is_alive():
            return inf
        return self.consensus.deadline

    # Hooks for the checker.

    def taken(self, raft: Raft, effects: RaftEffects) -> None:
        """Inspect the effects of a turn before they are carried out."""
        for note in effects.diagnostics:
            self.host.note("raft", note)
            self._checker.on_diagnostic(self.host, raft, note)
        if effects.persist is not None:
            self._checker.handed(self.host, effects.persist)
        for node, message in effects.messages:
            self._checker.sent(self.host, node, message)

    def compacted(self, mark: SnapshotMark) -> None:
        self._checker.compacted(self.host, mark)

    def applied(self, entry: RaftEntry, done: ApplyResult) -> None:
        self._checker.applied(self.host, self.state_machines, entry, done)

    def restored(self) -> None:
        if self.raft is not None:  # Otherwise `_open` reports it when it finishes.
            self._checker.restored(self.host, self.state_machines)

    def _watched(self, wal: WriteAheadLog) -> WriteAheadLog:
        """Wrap the log so that it reports durable batches to the checker."""
        write = wal.write

        async def watched(batches: Sequence[PersistBatch]) -> None:
            await write(batches)
            for batch in batches:
                self._checker.durable(self.host, batch)

        wal.write = watched  # type: ignore[method-assign]
        return wal

    # Network, storage and tasks.

    def _send(self, node_id: NodeId, channel: Channel, body: bytes) -> bool:
        self.host.trigger("sent")
        return self.host.send(node_id, RAFT + body)

    async def _send_snapshot(self, node_id: NodeId, message: InstallSnapshot) -> bool:
        """Send a snapshot followed by its message, and return whether they arrived."""
        self.host.trigger("sent")
        try:
            data = await read_snapshot_bytes(self.host.runtime.disk, message.mark)
        except StorageError:
            return False  # A newer snapshot has replaced it.
        delays = self.host.distance(node_id)
        if delays is None:
            await self.host.wait(TRANSFER_TIMEOUT)
            return False
        there, back = delays
        await self.host.wait(there)
        arrived = self.host.cluster.deliver_snapshot(node_id, data, message, self.host.id)
        await self.host.wait(back)
        return arrived

    def _failed(self, error: Exception) -> None:
        """Terminate this member after a failed write or sync, and have it restarted."""
        if isinstance(error, StorageError) and error.reason == "full" and self.raft is None:
            self._sim.sometimes("storage.full_at_start")
        elif isinstance(error, StorageError | OSError) and self.host.fsync_failed:
            self._sim.sometimes("storage.failed_sync_ended_member")
        else:
            self.host.failed(error)
            return
        self.failed = True
        self.host.cluster.restart(self.host.number)


class HeapConsensus(RaftDriver):
    """The production Raft driver, scheduled by the event heap."""

    member: Member

    async def submit(self, command: LogCommand, deadline: float) -> bytes:
        done = Parked()
        outcomes: list[BatchOutcome] = []

        def finish(outcome: BatchOutcome) -> None:
            outcomes.append(outcome)
            done.resume()

        self.requests.add(PendingCommands([command], deadline, finish))
        if not outcomes:
            await done
        if isinstance(outcomes[0], MicroosError):
            raise UncertainError(str(outcomes[0]))
        return outcomes[0][0]

    async def barrier(self, deadline: float) -> Index:
        done = Parked()
        read = PendingBarrier(done.resume)
        self.requests.request_read(read)
        self._clock.call_at(deadline, done.resume)
        await done
        self.requests.reads.pop(read.context, None)
        if read.index is None or read.index > self._state_machines.applied:
            raise NoQuorumError("not confirmed by a majority in time")
        return read.index

    def turn(self) -> None:
        compaction = self.storage.snapshots.compaction
        super().turn()
        if compaction is not None:
            self.member.compacted(compaction)
        if self._urgent_announcements:
            self._clock.call_at(self._clock.now() + ANNOUNCE_AFTER, self.announce)
        if self.storage.unwritten and not self._is_writing:
            self._is_writing = True
            self._nursery.start_soon(self._write)

    def _perform(self, effects: RaftEffects) -> None:
        self.member.taken(self.raft, effects)
        super()._perform(effects)

    def _schedule_turn(self) -> None:
        self.member.soon()

    async def _write(self) -> None:
        while self.storage.unwritten:
            await self.write_queued()
        self._is_writing = False


class _WatchedStateMachines(CompositeStateMachine):
    """State machines that report everything they apply to their member."""

    def __init__(self, member: Member, state_machines: Sequence[StateMachine]) -> None:
        super().__init__(EPOCH, state_machines)
        self._member = member

    def apply(self, entry: RaftEntry) -> ApplyResult:
        done = super().apply(entry)
        self._member.applied(entry, done)
        return done

    def restore(self, chunks: Iterable[bytes]) -> None:
        super().restore(chunks)
        self._member.restored()


def _ignore(*_: object) -> None:
    """Ignore a diagnostic event, which the member has already seen in `taken`."""
