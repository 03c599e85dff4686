"""A node's replicated state: its named state machines and the client sessions.

    entry ─▶ deduplication (sessions.py) ─▶ its state machine ─▶ result, cached until acknowledged
          ─▶ sessions that ended ─▶ every state machine, in numerical order, at the same index

The state is a pure function of the log: the same entries produce the same state, results and events
on every member, regardless of how the entries are batched. That is why an invalid command returns
`CommandRejected` instead of raising, and why results never include error messages from libraries.

A snapshot is a list of chunks, each a MessagePack array (state machine, version, payload) of at
most `limits.SNAPSHOT_CHUNK` bytes. A state machine's serialized state is the concatenation of its
payloads. The chunks of the system state machine come first and include the snapshot's Raft log
position.

A negative version marks the state of an earlier format, whose entries follow in the log and need
that format's rules. An `OldStateMachine` then stands in for today's, which stays empty, until the
first new leader's no-op converts the state. The members thus all convert at the same index,
whichever old entries turn out to be committed, and before any read barrier can pass.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from io import BytesIO
from itertools import chain
from typing import NamedTuple

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import xxh3
from microos._base.failures.exceptions import public_error_name
from microos._base.types import Index, SessionId
from microos.errors import MicroosError, RemoteProtocolError, UnavailableError
from microos.raft.entry import (
    CommandStamp,
    Configuration,
    EntryKind,
    LogCommand,
    RaftEntry,
    SnapshotMark,
    decode_command,
    decode_configuration,
)
from microos.raft.lineage import LEADER_PERIODS_MAX, LeaderPeriod
from microos.raft.restore import (
    PAUSE_MAX,
    LastRestore,
    ReceivesFiles,
    UploadStateMachine,
    WritePause,
    decode_replacement,
    rejection_for,
)
from microos.raft.sessions import (
    CheckpointSession,
    CloseSessions,
    EndSessionsResult,
    EntryResult,
    ExpireSessions,
    OpenSession,
    PauseWrites,
    RaiseClusterVersion,
    RestoreBackup,
    SessionEnded,
    SessionInfo,
    SessionSnapshot,
    SessionTable,
    SystemCommand,
    SystemResult,
    decode_system_command,
)
from microos.raft.state_machine import (
    CommandRejected,
    DeferrableEvent,
    HasOldRules,
    OldStateMachine,
    StateMachine,
    rejected,
)

SYSTEM = 0
"""ID of the system state machine, which stores sessions, the applied index and configuration."""

SYSTEM_VERSION = 1

_PAYLOAD_MAX = limits.SNAPSHOT_CHUNK - 32
"""Maximum payload bytes per chunk, leaving room for the chunk's header and length prefixes."""


class ApplyResult(msgspec.Struct, frozen=True):
    """The result of applying one Raft log entry on this member."""

    index: Index
    session: int = 0
    sequence: int = 0
    result: bytes | None = None
    """The encoded result or `CommandRejected`, or None if the entry isn't a command."""
    events: tuple[tuple[int, object], ...] = ()
    """(state machine number, event) pairs, in the order the events occurred."""

    @property
    def is_private(self) -> bool:
        """Whether the events show that only the submitter is waiting for this entry."""
        for _, event in self.events:
            if not (isinstance(event, DeferrableEvent) and event.concerns_only(self.session)):
                return False
        return bool(self.events)


class StateMachineRestored(msgspec.Struct, frozen=True):
    """A state machine was restored from a snapshot, so its listeners must reload its state."""

    index: Index


class _SnapshotChunk(msgspec.Struct, frozen=True, array_like=True):
    state_machine: int
    version: int
    payload: bytes


class _Part(NamedTuple):
    """The serialized state of one state machine."""

    version: int
    data: bytes


_MISSING = _Part(0, b"")


class _SystemState(msgspec.Struct, frozen=True, array_like=True):
    """The snapshot format of the system state machine."""

    index: Index
    time: int
    configuration: Configuration
    sessions: tuple[SessionSnapshot, ...]
    cluster_version: int
    leader_periods: tuple[LeaderPeriod, ...] = ()
    pause: WritePause = WritePause()
    last_restore: LastRestore = LastRestore()
    """Snapshots of format 6 and earlier lack it, because their restores began a new Raft log."""


_decode_chunk: Decoder[_SnapshotChunk] = Decoder(_SnapshotChunk)
_decode_system: Decoder[_SystemState] = Decoder(_SystemState)


class CompositeStateMachine:
    """Applies log entries to all of a member's state machines."""

    def __init__(self, epoch: int, state_machines: Sequence[StateMachine]) -> None:
        """Create the initial state, before any entries have been applied.

        Args:
            epoch: The cluster epoch in which the Raft log began, starting at 1.
            state_machines: The state machines, which must be the same on all members and have
                distinct positive numbers.
        """
        ordered = sorted(state_machines, key=lambda state_machine: state_machine.number)
        self._state_machines: dict[int, StateMachine] = {
            state_machine.number: state_machine for state_machine in ordered
        }
        assert len(self._state_machines) == len(state_machines)
        assert SYSTEM not in self._state_machines
        self._old: dict[int, OldStateMachine] = {}
        """The stand-ins for the state machines that are still under an earlier format's rules."""
        self.log_epoch = epoch
        """The epoch in which the Raft log began, which tells it from the cluster's earlier logs."""
        self._sessions = SessionTable()

        self.applied = Index(0)
        """Index of the last applied entry."""
        self.time = 0
        """Log time of the last applied entry, in microseconds."""
        self.configuration = Configuration()
        """The last applied configuration."""
        self.cluster_version = 1
        """The current cluster version; see `sessions.CLUSTER_VERSION`."""
        self.leader_periods: tuple[LeaderPeriod, ...] = ()
        """The most recent leader periods, oldest first, which identify this timeline."""
        self._pause = WritePause()
        self.last_restore = LastRestore()

    @property
    def epoch(self) -> int:
        """The cluster epoch, which is part of every ID that is derived from a log position."""
        return max(self.log_epoch, self.last_restore.epoch)

    @property
    def entry_time(self) -> int:
        """`time` without the jumps that restores have caused, as the Raft core knows it."""
        return self.time - self.last_restore.time_offset

    def begin(self, mark: SnapshotMark) -> None:
        """Advance the empty state to `mark`, the initial snapshot of a new cluster."""
        assert self.applied == 0
        self.applied = mark.index
        self.time = mark.time
        self.configuration = mark.configuration

    def check_next(self, entry: RaftEntry) -> None:
        """Check that an entry received from another node is the next one to apply.

        Raises:
            RemoteProtocolError: If the entry has the wrong index.
        """
        if entry.index != self.applied + 1:
            raise RemoteProtocolError(f"expected entry {self.applied + 1}, got {entry.index}")

    def apply(self, entry: RaftEntry) -> ApplyResult:
        """Apply the next log entry.

        Raises:
            RemoteProtocolError: If the entry contains an invalid configuration.
        """
        assert entry.index == self.applied + 1
        # Clamp the timestamp. State machines rely on monotonic time, but a faulty leader can commit
        # an entry with an earlier timestamp, and every member must still apply that entry.
        self.time = max(self.time, entry.time + self.last_restore.time_offset)
        self.applied = entry.index

        if entry.kind != EntryKind.COMMAND:
            self._apply_raft_entry(entry)
            converted = self._end_old_rules() if entry.kind == EntryKind.EMPTY else ()
            return ApplyResult(entry.index, events=converted)

        # A malformed command is committed like any other, so raising would halt every member.
        try:
            command = decode_command(entry.data)
        except RemoteProtocolError:
            result = rejected("RejectedError", "bad_request", "expected a LogCommand")
            return ApplyResult(entry.index, result=result)

        is_restored = self.last_restore.epoch > self.log_epoch
        stamp = CommandStamp(self.epoch, entry.index, entry.term, self.time, is_restored)
        events: list[tuple[int, object]] = []
        result = self._apply_once(command, stamp, events)
        return ApplyResult(entry.index, command.session, command.sequence, result, tuple(events))

    def _apply_raft_entry(self, entry: RaftEntry) -> None:
        """Apply one of Raft's own entries, which reach no state machine and have no result."""
        if entry.kind == EntryKind.CONFIGURATION:
            self.configuration = decode_configuration(entry.data)
        elif entry.kind == EntryKind.EMPTY:
            # Each leader begins its period with a no-op entry, which holds its boot ID.
            boot = int.from_bytes(entry.data[:8])
            period = LeaderPeriod(entry.index, boot)
            self.leader_periods = (*self.leader_periods, period)[-LEADER_PERIODS_MAX:]

    def _end_old_rules(self) -> tuple[tuple[int, object], ...]:
        """Hand the stand-ins' state to today's state machines, and return the resulting events."""
        old, self._old = self._old, {}
        for number, state_machine in old.items():
            self._state_machines[number].restore(state_machine.converted())
        return tuple((number, StateMachineRestored(self.applied)) for number in old)

    def _running(self) -> dict[int, StateMachine]:
        """Return the state machines that hold the state now, in numerical order."""
        return {**self._state_machines, **self._old}

    def _apply_once(
        self, command: LogCommand, stamp: CommandStamp, events: list[tuple[int, object]]
    ) -> bytes:
        """Apply a command unless it is a duplicate, and return its result (dissertation §6.3)."""
        if command.session == 0:
            return self._without_session(command, stamp, events)
        response = self._sessions.admit(command)
        if response is not None:
            return response
        return self._sessions.cache_result(command, self._perform(command, stamp, events))

    def _without_session(
        self, command: LogCommand, stamp: CommandStamp, events: list[tuple[int, object]]
    ) -> bytes:
        """Apply a command that needs no session: `OpenSession` or a leader-only command."""
        body = _system_command_or_none(command.body) if command.state_machine == SYSTEM else None
        if not isinstance(
            body, OpenSession | ExpireSessions | CheckpointSession | RaiseClusterVersion
        ):
            return rejected(
                "RejectedError", "bad_request", "this command requires a session; open one first"
            )
        return self._apply_system_command(body, stamp, events)

    def _perform(
        self, command: LogCommand, stamp: CommandStamp, events: list[tuple[int, object]]
    ) -> bytes:
        """Pass a command that isn't a duplicate to its state machine, and return the result.

        The events that it causes are appended to `events`, each with its state machine's number.
        """
        if command.state_machine == SYSTEM:
            body = _system_command_or_none(command.body)
            if body is None:
                return rejected(
                    "RejectedError",
                    "bad_request",
                    "expected a command for the system state machine",
                )
            return self._apply_system_command(body, stamp, events)

        if rejection := rejection_for(command, self.time, self._pause, self.last_restore):
            return rejection

        number = command.state_machine
        state_machine = self._old.get(number) or self._state_machines.get(number)
        if state_machine is None:
            return rejected(
                "RejectedError",
                "unknown_state_machine",
                f"state machine {command.state_machine} is not supported by nodes running an older "
                "release of microos; upgrade all nodes",
            )

        outcome = state_machine.apply(SessionId(command.session), command.body, stamp)
        events.extend((command.state_machine, event) for event in outcome.events)
        return outcome.result

    def _apply_system_command(
        self, body: SystemCommand, stamp: CommandStamp, events: list[tuple[int, object]]
    ) -> bytes:
        """Apply a system command, and tell all state machines of the sessions that it ended."""
        result: SystemResult
        match body:
            case OpenSession():
                result, system_events = self._sessions.open(body, stamp)
            case CloseSessions(sessions) | ExpireSessions(sessions):
                result, system_events = self._sessions.end(sessions)
            case CheckpointSession():
                result, system_events = self._sessions.checkpoint(body)
            case RaiseClusterVersion(cluster_version):
                self.cluster_version = max(self.cluster_version, cluster_version)
                result = EndSessionsResult(())  # This command has no result type of its own.
                system_events = ()
            case PauseWrites(numbers):
                self._pause = WritePause(stamp.index, self.time + PAUSE_MAX, numbers)
                return encode(EntryResult(stamp.index))
            case RestoreBackup():
                return encode(self._try_restoring_backup(body, stamp, events))
        events.extend((SYSTEM, event) for event in system_events)

        ended = tuple(event.session for event in system_events if isinstance(event, SessionEnded))
        if ended:
            self._release_ended(ended, stamp, events)
        return encode(result)

    def _release_ended(
        self, ended: tuple[SessionId, ...], stamp: CommandStamp, events: list[tuple[int, object]]
    ) -> None:
        """Release what these sessions held, such as locks, at the same index at which they end."""
        for number, state_machine in self._running().items():
            released = state_machine.on_sessions_ended(ended, stamp)
            events.extend((number, event) for event in released)

    # Restoring a backup.

    def _try_restoring_backup(
        self, command: RestoreBackup, stamp: CommandStamp, events: list[tuple[int, object]]
    ) -> SystemResult:
        try:
            self._restore_backup(command, stamp, events)
        except RemoteProtocolError:
            return CommandRejected("RejectedError", "bad_request", "the upload is not a backup")
        except MicroosError as error:
            return CommandRejected(public_error_name(error), error.reason, str(error))
        return EntryResult(stamp.index)

    def _restore_backup(
        self, command: RestoreBackup, stamp: CommandStamp, events: list[tuple[int, object]]
    ) -> None:
        """Replace the paused state machines with the upload, or raise without changing anything.

        A client has no upload, so it always raises. That keeps it in step with the members, because
        they send it a snapshot in place of an entry that has succeeded.
        """
        upload = self._state_machines.get(UploadStateMachine.number)
        if not isinstance(upload, UploadStateMachine):
            raise RemoteProtocolError("expected an upload")
        data = upload.contents(command.upload_id, command.ends_epoch, stamp)
        if command.paused_at != self._pause.index or self.time >= self._pause.until:
            raise UnavailableError("its last step was held up for too long", reason="restoring")
        replacement = decode_replacement(data)
        del data
        if replacement.epoch <= self.epoch:
            raise RemoteProtocolError("expected a later epoch")

        numbers = self.replace(replacement.chunks)
        for number in numbers:
            state_machine = self._state_machines[number]
            if isinstance(state_machine, ReceivesFiles):
                with suppress(RemoteProtocolError):  # A malformed file counts as a missing one.
                    state_machine.receive(replacement.files)

        # Log time must not run backward, either for the kept state or for the restored one.
        jump = max(0, replacement.time - self.time)
        self.time += jump
        time_offset = self.last_restore.time_offset + jump
        self.last_restore = LastRestore(replacement.epoch, stamp.index, numbers, time_offset)
        self._pause = WritePause()
        upload.discard()

        events.extend((number, StateMachineRestored(stamp.index)) for number in (SYSTEM, *numbers))

    # Reads.

    def sessions(self) -> Mapping[SessionId, SessionInfo]:
        """Return a live, read-only mapping of all sessions by ID, oldest first."""
        return self._sessions.infos

    def cached_result(self, session: SessionId, sequence: int) -> bytes | None:
        """Look up the result of a command whose entry was superseded by a snapshot.

        Returns:
            The cached result, an encoded `CommandRejected` if the session has ended, or None if the
            command hasn't been applied yet.
        """
        return self._sessions.cached_result(session, sequence)

    # Snapshots, digest, invariants.

    def snapshot(
        self, without: Collection[int] = (), *, hides_results: bool = False
    ) -> list[bytes]:
        """Serialize the current state into chunks. Cost: O(state).

        Args:
            without: Numbers of the state machines to omit.
            hides_results: Omit the contents of the sessions' cached results, which could reveal the
                state of those state machines. Only a member ever returns a cached result.
        """
        chunks = list(self.snapshot_lazily(without, hides_results=hides_results))
        assert all(len(chunk) <= limits.SNAPSHOT_CHUNK for chunk in chunks)
        return chunks

    def snapshot_lazily(
        self, without: Collection[int] = (), *, hides_results: bool = False
    ) -> Iterator[bytes]:
        """Like `snapshot`, but produce the chunks only as they are consumed."""
        system = _SystemState(
            index=self.applied,
            time=self.time,
            configuration=self.configuration,
            sessions=self._sessions.snapshot(hides_results=hides_results),
            cluster_version=self.cluster_version,
            leader_periods=self.leader_periods,
            pause=self._pause,
            last_restore=self.last_restore,
        )
        chunk_iterators = [_encode_chunks(SYSTEM, SYSTEM_VERSION, [encode(system)])]

        for number, state_machine in self._running().items():
            if number not in without:
                # Capture the state now, because entries may be applied while the caller is still
                # consuming the chunks. That is why this method must not be a generator itself.
                state = state_machine.snapshot_parts()
                chunk_iterators.append(_encode_chunks(number, state_machine.version, state))
        return chain.from_iterable(chunk_iterators)

    def snapshot_only(self, numbers: Iterable[int]) -> list[bytes]:
        """Serialize only the given state machines into chunks."""
        chunks: list[bytes] = []
        for number in numbers:
            state_machine = self._running()[number]
            chunks += _encode_chunks(number, state_machine.version, state_machine.snapshot_parts())
        return chunks

    def replace(self, chunks: Iterable[bytes]) -> tuple[int, ...]:
        """Restore only the state machines contained in `chunks`, and return their numbers.

        No entries follow such a state, so that of an earlier format is converted at once.

        Raises:
            RemoteProtocolError: If the chunks are invalid, in which case nothing is changed.
        """
        joined = self._reassemble(chunks)
        if SYSTEM in joined:
            raise RemoteProtocolError("expected a partial snapshot, got a full one")
        numbers = tuple(sorted(joined))
        states = {number: self._converted(number, joined.pop(number)) for number in numbers}
        # A failed `restore` corrupts the state, so do a dry run on fresh instances.
        for number in numbers:
            type(self._state_machines[number])().restore(states[number])
        for number in numbers:
            self._old.pop(number, None)
            self._state_machines[number].restore(states.pop(number))
        return numbers

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Restore all state from a snapshot, resetting any state machine that is missing from it.

        Raises:
            RemoteProtocolError: If the chunks are invalid or belong to an unknown state machine.
                The state is unusable afterward.
        """
        joined = self._reassemble(chunks)
        system = _decode_system(joined.get(SYSTEM, _MISSING).data)
        self._sessions.restore(system.sessions)
        self._old = {}
        for number, state_machine in self._state_machines.items():
            part = joined.pop(number, _MISSING)
            if part.version < 0:
                self._old[number] = self._restored_stand_in(number, part)
            state_machine.restore(b"" if part.version < 0 else part.data)
        self.applied = system.index
        self.time = system.time
        self.configuration = system.configuration
        self.cluster_version = system.cluster_version
        self.leader_periods = system.leader_periods
        self._pause = system.pause
        self.last_restore = system.last_restore

    def check_snapshot(self, mark: SnapshotMark, chunks: Iterable[bytes]) -> None:
        """Check that a snapshot from another node can be restored on this node. Cost: O(state).

        Raises:
            RemoteProtocolError: If the snapshot is invalid, contains unknown state machines, or
                doesn't match `mark`.
        """
        joined = self._reassemble(chunks)
        system = _decode_system(joined.get(SYSTEM, _MISSING).data)
        if system.index != mark.index:
            raise RemoteProtocolError(
                f"expected the state at entry {mark.index}, got {system.index}"
            )
        # A failed `restore` corrupts the state, so do a dry run on fresh instances.
        SessionTable().restore(system.sessions)
        for number, state_machine in self._state_machines.items():
            type(state_machine)().restore(self._converted(number, joined.get(number, _MISSING)))

    def _converted(self, number: int, part: _Part) -> bytes:
        """Return a serialized state as today's state machine restores it."""
        return self._restored_stand_in(number, part).converted() if part.version < 0 else part.data

    def _restored_stand_in(self, number: int, part: _Part) -> OldStateMachine:
        state_machine = self._state_machines[number]
        assert isinstance(state_machine, HasOldRules)  # `_check_version` has seen to that.
        old = state_machine.with_rules_of(-part.version)
        old.restore(part.data)
        return old

    def _reassemble(self, chunks: Iterable[bytes]) -> dict[int, _Part]:
        """Return the serialized state of each state machine in `chunks`, keyed by its number.

        Raises:
            RemoteProtocolError: If a chunk is malformed, or has an unknown number or version.
        """
        # Joining a list of payloads would hold two copies of the state, whereas `getvalue` returns
        # the buffer itself.
        buffers: dict[int, BytesIO] = {}
        versions: dict[int, int] = {}
        for data in chunks:
            chunk = _decode_chunk(data)
            self._check_version(chunk.state_machine, chunk.version)
            if versions.setdefault(chunk.state_machine, chunk.version) != chunk.version:
                raise RemoteProtocolError("expected one version of each state machine's snapshot")
            buffers.setdefault(chunk.state_machine, BytesIO()).write(chunk.payload)
        return {
            number: _Part(versions[number], data.getvalue()) for number, data in buffers.items()
        }

    def _check_version(self, number: int, version: int) -> None:
        """Raise `RemoteProtocolError` unless we have this state machine, in that version."""
        if number == SYSTEM:
            expected = SYSTEM_VERSION
        elif version < 0 and isinstance(self._state_machines.get(number), HasOldRules):
            return  # `with_rules_of` checks the format.
        elif number in self._state_machines:
            expected = self._state_machines[number].version
        else:
            raise RemoteProtocolError(
                f"expected a snapshot of state machines {list(self._state_machines)}, "
                f"got {number}; register the same state machines on every node"
            )
        if version != expected:
            raise RemoteProtocolError(
                f"expected snapshot version {expected} for state machine {number}, got {version}"
            )

    def restored(self) -> tuple[tuple[int, object], ...]:
        """Return the events to deliver to each state machine's listeners after `restore`."""
        return tuple(
            (number, StateMachineRestored(self.applied))
            for number in (SYSTEM, *self._state_machines)
        )

    def digest(self) -> int:
        """Return a hash of the state, for comparing replicas. Cost: O(state)."""
        return xxh3(b"".join(self.snapshot()))

    def check(self) -> None:
        """Assert all invariants, including those of each state machine. Cost: O(state)."""
        assert list(self._state_machines) == sorted(self._state_machines)
        self._sessions.check()
        for state_machine in self._running().values():
            state_machine.check()


def _encode_chunks(state_machine: int, version: int, parts: Iterable[bytes]) -> Iterator[bytes]:
    """Cut a serialized state into chunks, which don't depend on where its parts end."""
    rest = b""
    for part in parts:
        data = rest + part
        end = len(data) - len(data) % _PAYLOAD_MAX
        for start in range(0, end, _PAYLOAD_MAX):
            yield encode(_SnapshotChunk(state_machine, version, data[start : start + _PAYLOAD_MAX]))
        rest = data[end:]
    if rest:
        yield encode(_SnapshotChunk(state_machine, version, rest))


def _system_command_or_none(body: bytes) -> SystemCommand | None:
    try:
        return decode_system_command(body)
    except RemoteProtocolError:
        return None
