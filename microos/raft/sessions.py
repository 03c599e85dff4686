"""Client sessions, which deduplicate retried commands and serve as the basis for leases.

A session registers a client in the Raft log. The session ID is derived from the log position of the
command that opened the session, so IDs are never reused. A session ends when the leader expires it,
or when a node knows that the session's process has exited: its successor, its parent, or a worker
that shares its directory. All replicas end the session at the same log index.

    session   sequence          outcome
    unknown   any               rejected: the command may already have been applied
    known     acknowledged      rejected: the client already has the result
    known     cached            the cached result is returned and nothing is applied
    known     new               applied; the result is cached until it is acknowledged

Each command acknowledges a prefix of the sequence numbers, minus a list of *stragglers*. A command
that is stuck, for example in a blocked thread, thus keeps its result without filling the window.

This module never reads a clock; lease expiry is determined solely by the leader.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), §6.3.
"""

from collections.abc import Mapping
from math import isfinite
from types import MappingProxyType
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.types import BootId, Index, NodeId, SessionId, pack_position
from microos.errors import RemoteProtocolError
from microos.raft.entry import CommandStamp, LogCommand, decode_command
from microos.raft.state_machine import CommandRejected, rejected

CLUSTER_VERSION = 1
"""The highest cluster version that this release supports.

Increment this value whenever you add a command, message or field that older nodes can't safely
ignore. Before using such a feature, a node must check the cluster version through `kernel.log`.
"""

# Commands of the system state machine.


class OpenSession(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Opens a session. This is the only client command without an exactly-once guarantee."""

    ttl: float
    """Seconds that the session survives without a keep-alive."""
    node_id: NodeId
    boot: BootId
    ended: Annotated[tuple[SessionId, ...], msgspec.Meta(max_length=limits.SESSION_WINDOW)] = ()
    """Sessions to end immediately, because they belong to processes of this node that exited."""
    is_detached: bool = False
    """See `SessionInfo`."""


class CloseSessions(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Ends sessions whose processes are known to have exited.

    They end together, so that no lock or task passes from one dead process to another.
    """

    sessions: tuple[SessionId, ...]


class ExpireSessions(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Ends the sessions for which the leader received no keep-alive within their TTL."""

    sessions: tuple[SessionId, ...]


class CheckpointSession(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Records the remaining TTL of an inactive session, so that it survives a leader change."""

    session: SessionId
    remaining: float | None
    """The remaining TTL in seconds, or None if a keep-alive has restored the full TTL."""


class RaiseClusterVersion(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Raises the cluster version once all members support the new version.

    Commands that require the new version always follow this entry in the Raft log. A member that
    doesn't support the version halts at this entry, so it never misinterprets those commands.
    """

    cluster_version: Annotated[int, msgspec.Meta(ge=1)]


class PauseWrites(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Refuses the commands of the state machines that are about to be restored (`restore.py`)."""

    state_machines: Annotated[tuple[int, ...], msgspec.Meta(max_length=64)]


class RestoreBackup(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Replaces those state machines with the uploaded ones, and begins a new epoch."""

    upload_id: int
    ends_epoch: int
    paused_at: Index
    """The result of the restorer's `PauseWrites`."""


SystemCommand = (
    OpenSession
    | CloseSessions
    | ExpireSessions
    | CheckpointSession
    | RaiseClusterVersion
    | PauseWrites
    | RestoreBackup
)
decode_system_command: Decoder[SystemCommand] = Decoder(SystemCommand)


def is_reserved(data: bytes) -> bool:
    """Return whether this encoded command may only be proposed by the leader itself.

    `ExpireSessions` and `CheckpointSession` depend on the session deadlines that the leader tracks,
    and `RaiseClusterVersion` depends on the leader's view of all members' versions.
    """
    try:
        command = decode_command(data)
        if command.state_machine:
            return False
        return isinstance(
            decode_system_command(command.body),
            ExpireSessions | CheckpointSession | RaiseClusterVersion,
        )
    except RemoteProtocolError:
        return False


# Results.


class OpenSessionResult(msgspec.Struct, frozen=True, array_like=True, tag=1):
    session: SessionId


class EndSessionsResult(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The sessions ended by this command, sorted. Previously ended sessions are omitted."""

    sessions: tuple[SessionId, ...]


class CheckpointResult(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Reports whether the checkpointed session exists."""

    known: bool


class EntryResult(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The result of `PauseWrites` and `RestoreBackup`: the index at which they took effect."""

    index: Index


SystemResult = (
    CommandRejected | OpenSessionResult | EndSessionsResult | CheckpointResult | EntryResult
)
decode_system_result: Decoder[SystemResult] = Decoder(SystemResult)

# Events that the system state machine delivers to local listeners.


class SessionInfo(msgspec.Struct, frozen=True, array_like=True):
    """A session's owner and TTL."""

    ttl: float
    """Seconds that the session survives without a keep-alive."""
    node_id: NodeId
    boot: BootId
    checkpoint: float | None = None
    """The remaining TTL at the last checkpoint, in seconds, or None for the full TTL."""
    is_detached: bool = False
    """Whether its leases protect code in other processes, which the node's exit doesn't stop."""


class SessionOpened(msgspec.Struct, frozen=True):
    session: SessionId
    info: SessionInfo


class SessionChanged(msgspec.Struct, frozen=True):
    """The session's TTL checkpoint was set or cleared."""

    session: SessionId


class SessionEnded(msgspec.Struct, frozen=True):
    session: SessionId


class _SessionState(msgspec.Struct):
    acknowledged: int = 0
    """The client has finished with all sequence numbers up to this one, except `stragglers`."""
    results: dict[int, bytes] = msgspec.field(default_factory=dict)
    """At most `limits.SESSION_WINDOW` unacknowledged results, keyed by sequence number."""
    stragglers: frozenset[int] = frozenset()

    def is_awaited(self, sequence: int) -> bool:
        return sequence > self.acknowledged or sequence in self.stragglers

    def acknowledge(self, command: LogCommand) -> None:
        """Discard the results that a command acknowledges."""
        if self.stragglers or command.stragglers:
            self._merge_stragglers(command)
        elif command.acknowledged > self.acknowledged:
            self.acknowledged = command.acknowledged
        else:
            return
        covered = [sequence for sequence in self.results if sequence <= self.acknowledged]
        for sequence in covered:
            if sequence not in self.stragglers:
                del self.results[sequence]

    def _merge_stragglers(self, command: LogCommand) -> None:
        """Combine a command's acknowledgement with those of the commands before it.

        Commands can overtake each other, so a sequence number is only still awaited if both this
        command and all of those before it say so. Otherwise, a late command could revive a number
        whose result we have discarded, and a duplicate with that number would be applied again.
        """
        listed = frozenset(command.stragglers)
        acknowledged = max(self.acknowledged, command.acknowledged)
        stragglers = []
        for sequence in sorted(self.stragglers | listed):
            awaited_so_far = self.is_awaited(sequence)
            awaited_by_command = sequence > command.acknowledged or sequence in listed
            if sequence <= acknowledged and awaited_so_far and awaited_by_command:
                stragglers.append(sequence)
        self.stragglers = frozenset(stragglers)
        self.acknowledged = acknowledged


class SessionSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """The serialized state of one session in a snapshot."""

    session: SessionId
    info: SessionInfo
    acknowledged: int
    results: tuple[tuple[int, bytes], ...]
    stragglers: tuple[int, ...] = ()


class SessionTable:
    """All sessions in the cluster, with their cached results."""

    def __init__(self) -> None:
        self._sessions: dict[SessionId, _SessionState] = {}
        self._infos: dict[SessionId, SessionInfo] = {}
        self.infos: Mapping[SessionId, SessionInfo] = MappingProxyType(self._infos)
        """A live collection of all sessions, oldest first."""

    # Exactly-once semantics.

    def admit(self, command: LogCommand) -> bytes | None:
        """Return None if the command should be applied, or else its cached result or rejection.

        Either way, the cached results that the command acknowledges are discarded.

        Cost: O(newly acknowledged results).
        """
        session = SessionId(command.session)
        record = self._sessions.get(session)
        if record is None:
            return _expired(session)

        # This comes first, because it may free the room that the command's own result needs.
        record.acknowledge(command)

        if not record.is_awaited(command.sequence):
            return rejected(
                "UncertainError",
                "answered",
                f"command {command.sequence} arrived after its session had discarded the results "
                f"up to {record.acknowledged}, so it may or may not have been applied before",
            )
        cached = record.results.get(command.sequence)
        if cached is not None:
            return cached  # This is a retry of a command that has been applied.
        if len(record.results) >= limits.SESSION_WINDOW:
            # Use `UncertainError` rather than `OverloadedError`, because a duplicate of this
            # command may still be applied.
            return rejected(
                "UncertainError",
                "window",
                f"the session has reached its limit of {limits.SESSION_WINDOW} unacknowledged "
                "commands; wait for their results",
            )
        return None

    def cache_result(self, command: LogCommand, result: bytes) -> bytes:
        """Cache the result of an applied command, and return the response for the client."""
        session = SessionId(command.session)
        record = self._sessions.get(session)
        if record is None:
            return result  # The command closed its own session.
        assert record.is_awaited(command.sequence)
        assert command.sequence not in record.results
        if len(result) > limits.CACHED_RESULT_MAX:
            result = rejected(
                "UncertainError",
                "size",
                f"the command was applied, but its result of {len(result)} bytes exceeds the "
                f"limit of {limits.CACHED_RESULT_MAX} bytes",
            )
        record.results[command.sequence] = result
        return result

    def cached_result(self, session: SessionId, sequence: int) -> bytes | None:
        """Return the cached result of a command, or None if it hasn't been applied yet."""
        record = self._sessions.get(session)
        if record is None:
            return _expired(session)
        return record.results.get(sequence)

    # Commands of the system state machine. Each method returns (result, events).

    def open(
        self, command: OpenSession, stamp: CommandStamp
    ) -> tuple[SystemResult, tuple[object, ...]]:
        """Open a session, and end the sessions left behind by the node's earlier processes.

        Returns:
            The result or rejection, and an event for each session that was ended or opened.
        """
        is_ttl_valid = 0.0 < command.ttl <= limits.SESSION_TTL_MAX
        if not is_ttl_valid or not command.node_id or not command.boot:
            rejection = CommandRejected(
                "RejectedError",
                "bad_request",
                f"expected a node ID, a boot ID and a TTL of at most {limits.SESSION_TTL_MAX:g} s; "
                f"got a TTL of {command.ttl:g} s",
            )
            return rejection, ()

        # End the old sessions before checking the limit, so that a restart can reuse their places.
        end_events = self._end_predecessors(command)
        if len(self._sessions) >= limits.SESSIONS_MAX:
            rejection = CommandRejected(
                "OverloadedError",
                "queue_full",
                f"the limit of {limits.SESSIONS_MAX} sessions has been reached; try again later",
            )
            return rejection, end_events

        # No other command has this position in the log, so the ID is never reused.
        session = SessionId(pack_position(stamp.epoch, stamp.index))
        info = SessionInfo(
            command.ttl, command.node_id, command.boot, is_detached=command.is_detached
        )
        self._infos[session] = info
        self._sessions[session] = _SessionState()
        return OpenSessionResult(session), (*end_events, SessionOpened(session, info))

    def _end_predecessors(self, command: OpenSession) -> tuple[SessionEnded, ...]:
        """End the sessions of the earlier processes that `command` reports as having exited."""
        events = []
        for session in command.ended:
            info = self._infos.get(session)
            # A node can only confirm the exit of its own processes.
            if info is not None and info.node_id == command.node_id:
                events.append(self._end(session))
        return tuple(events)

    def end(self, sessions: tuple[SessionId, ...]) -> tuple[SystemResult, tuple[object, ...]]:
        """End the given sessions, ignoring any that have already ended."""
        existing = sorted({session for session in sessions if session in self._sessions})
        events = tuple(self._end(session) for session in existing)
        return EndSessionsResult(tuple(existing)), events

    def checkpoint(self, command: CheckpointSession) -> tuple[SystemResult, tuple[object, ...]]:
        """Set or clear a session's remaining TTL."""
        info = self._infos.get(command.session)
        if info is None:
            return CheckpointResult(known=False), ()
        remaining = command.remaining
        if remaining is not None and not (isfinite(remaining) and 0 <= remaining <= info.ttl):
            return CommandRejected(
                "RejectedError", "bad_request", "expected 0 <= remaining <= ttl"
            ), ()
        info = msgspec.structs.replace(info, checkpoint=remaining)
        self._infos[command.session] = info
        return CheckpointResult(known=True), (SessionChanged(command.session),)

    def _end(self, session: SessionId) -> SessionEnded:
        del self._sessions[session], self._infos[session]
        return SessionEnded(session)

    # Snapshots and invariants.

    def snapshot(self, *, hides_results: bool = False) -> tuple[SessionSnapshot, ...]:
        """Return the state of all sessions.

        Args:
            hides_results: Replace the cached results with empty ones, which still deduplicate.
        """
        snapshots = []
        for session, record in self._sessions.items():
            results = dict.fromkeys(record.results, b"") if hides_results else record.results
            snapshots.append(
                SessionSnapshot(
                    session,
                    self._infos[session],
                    record.acknowledged,
                    tuple(results.items()),
                    tuple(sorted(record.stragglers)),
                )
            )
        return tuple(snapshots)

    def restore(self, frozen: tuple[SessionSnapshot, ...]) -> None:
        """Replace all sessions with those from a snapshot.

        Raises:
            RemoteProtocolError: If the sessions aren't in ascending order.
        """
        order = [session.session for session in frozen]
        if order != sorted(set(order)):
            raise RemoteProtocolError("expected the snapshot's sessions in ascending order")
        self._sessions.clear()
        self._infos.clear()
        for session in frozen:
            self._infos[session.session] = session.info
            self._sessions[session.session] = _SessionState(
                session.acknowledged, dict(session.results), frozenset(session.stragglers)
            )

    def check(self) -> None:
        """Assert all invariants. Cost: O(sessions and cached results)."""
        assert len(self._sessions) <= limits.SESSIONS_MAX
        assert list(self._sessions) == list(self._infos) == sorted(self._sessions)
        for record in self._sessions.values():
            assert len(record.results) <= limits.SESSION_WINDOW
            assert all(map(record.is_awaited, record.results))


def _expired(session: SessionId) -> bytes:
    return rejected(
        "UncertainError",
        "session_expired",
        f"session {session:#x} has expired or been closed; the command may or may not have been "
        "applied",
    )
