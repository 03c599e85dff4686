"""Client sessions: retried commands are applied once, and leases depend on them.

A session is the registration of a client in the log. Its id is derived from the
position of its opening in the log, so ids are never reused. A session ends in one of
three ways: by `CloseSession`, by the leader's `ExpireSessions`, or when a new process of the same node has
proved that the old one has ended. All replicas agree on each end.

    session is   sequence is     outcome
    unknown      any             refused: the command may have been applied before
    known        <= answered     refused: the client already has the result
    known        kept            the kept result again, nothing applied
    known        new             applied; the result is kept until answered

This module does not measure time. The leader's clock decides which leases have expired.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), §6.3.
"""

from collections.abc import Mapping
from math import isfinite
from types import MappingProxyType
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.codec import Decoder
from microos._base.types import BootId, NodeId, SessionId, pack_position
from microos.errors import RemoteProtocolError
from microos.raft.entry import CommandStamp, LogCommand, decode_command
from microos.raft.machine import CommandRejected, rejected

CLUSTER_VERSION = 1
"""The newest feature level that this version supports.

Raise it with any change that adds a command, a message or a field that older nodes must understand.
Before a node uses a command or a message of a new level, it calls `kernel.log.require_cluster_version` or
checks `kernel.log.cluster_version`.
"""

# Commands of machine 0.


class OpenSession(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Opens a session. The only command without exactly-once guarantee."""

    ttl: float
    """Lifetime without a keep-alive [s]."""
    node_id: NodeId
    boot: BootId
    ended: Annotated[tuple[SessionId, ...], msgspec.Meta(max_length=limits.SESSION_WINDOW)] = ()
    """Sessions of earlier processes of `node` that have certainly ended. They end at once."""


class CloseSession(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Ends a session at the client's request."""

    session: SessionId


class ExpireSessions(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Ends sessions that sent no keep-alive for longer than their ttl, as the leader decided."""

    sessions: tuple[SessionId, ...]


class CheckpointSession(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Records the remaining ttl of a silent session for the next leader."""

    session: SessionId
    remaining: float | None
    """[s]; None if the session has sent a keep-alive again, which restores its full ttl."""


class RaiseClusterVersion(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Raises the feature level of the cluster, because all members support it.

    Commands of that level follow in the log. A member that does not support it ends here, so it
    never misunderstands one of them.
    """

    cluster_version: Annotated[int, msgspec.Meta(ge=1)]


SystemCommand = (
    OpenSession | CloseSession | ExpireSessions | CheckpointSession | RaiseClusterVersion
)
decode_system_command: Decoder[SystemCommand] = Decoder(SystemCommand)


def is_reserved(data: bytes) -> bool:
    """Return whether only the leader itself may append this encoded command.

    `ExpireSessions` and `CheckpointSession` follow from the deadlines that the leader has measured, `RaiseClusterVersion`
    from the versions of all members.
    """
    try:
        command = decode_command(data)
        if command.machine:
            return False
        return isinstance(
            decode_system_command(command.body),
            ExpireSessions | CheckpointSession | RaiseClusterVersion,
        )
    except RemoteProtocolError:
        return False


# Their results.


class OpenSessionResult(msgspec.Struct, frozen=True, array_like=True, tag=1):
    session: SessionId


class EndSessionsResult(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The sessions that this command ended, sorted. Sessions that had ended before are missing."""

    sessions: tuple[SessionId, ...]


class CheckpointResult(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Whether the session exists."""

    known: bool


SystemResult = CommandRejected | OpenSessionResult | EndSessionsResult | CheckpointResult
decode_system_result: Decoder[SystemResult] = Decoder(SystemResult)

# Events for the listeners of machine 0 on this node.


class SessionInfo(msgspec.Struct, frozen=True, array_like=True):
    """The properties of one session."""

    ttl: float
    """[s]"""
    node_id: NodeId
    boot: BootId
    checkpoint: float | None = None
    """Remaining ttl at the last checkpoint [s]; None for the full ttl."""


class SessionOpened(msgspec.Struct, frozen=True):
    session: SessionId
    info: SessionInfo


class SessionChanged(msgspec.Struct, frozen=True):
    """The checkpoint of the session was set or cleared."""

    session: SessionId


class SessionEnded(msgspec.Struct, frozen=True):
    session: SessionId


class _SessionState(msgspec.Struct):
    answered: int = 0
    """The client has received the results of all sequence numbers up to this one."""
    kept: dict[int, bytes] = msgspec.field(default_factory=dict)
    """Results by sequence number, all above `answered`; at most `limits.SESSION_WINDOW`."""


class SessionSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """One session in a snapshot."""

    session: SessionId
    info: SessionInfo
    answered: int
    kept: tuple[tuple[int, bytes], ...]


class SessionTable:
    """All sessions of the cluster, with the kept results of each."""

    def __init__(self) -> None:
        self._sessions: dict[SessionId, _SessionState] = {}
        self._infos: dict[SessionId, SessionInfo] = {}
        self.infos: Mapping[SessionId, SessionInfo] = MappingProxyType(self._infos)
        """All sessions in the order of their opening, as a live view."""

    # Exactly once.

    def admit(self, command: LogCommand) -> bytes | None:
        """Return the answer to a command that must not be applied, or None if it is new.

        Cost: O(results newly answered).
        """
        session = SessionId(command.session)
        record = self._sessions.get(session)
        if record is None:
            return _expired(session)
        if command.answered > record.answered:
            record.answered = command.answered
            for sequence in [s for s in record.kept if s <= command.answered]:
                del record.kept[sequence]
        if command.sequence <= record.answered:
            return rejected(
                "RejectedError",
                "answered",
                f"expected a sequence above {record.answered}, because earlier commands are "
                f"answered; found {command.sequence}",
            )
        kept = record.kept.get(command.sequence)
        if kept is not None:
            return kept
        if len(record.kept) >= limits.SESSION_WINDOW:
            # Uncertain instead of overloaded: a later copy of this command may be accepted.
            return rejected(
                "UncertainError",
                "window",
                f"expected at most {limits.SESSION_WINDOW} unanswered commands of one session; "
                "wait for answers",
            )
        return None

    def keep(self, command: LogCommand, result: bytes) -> bytes:
        """Keep the result of an applied command, and return the answer for the client."""
        session = SessionId(command.session)
        record = self._sessions.get(session)
        if record is None:
            return result  # The command closed its own session.
        assert command.sequence > record.answered
        assert command.sequence not in record.kept
        if len(result) > limits.CACHED_RESULT_MAX:
            result = rejected(
                "UncertainError",
                "size",
                f"the command was applied, but its result of {len(result)} bytes exceeds the "
                f"limit of {limits.CACHED_RESULT_MAX} bytes",
            )
        record.kept[command.sequence] = result
        return result

    def answer(self, session: SessionId, sequence: int) -> bytes | None:
        """Return the kept result of a command, or None if it is not applied yet."""
        record = self._sessions.get(session)
        if record is None:
            return _expired(session)
        return record.kept.get(sequence)

    # Commands of machine 0. Each returns (result, events); ended sessions are in the result.

    def open(
        self, command: OpenSession, stamp: CommandStamp
    ) -> tuple[SystemResult, tuple[object, ...]]:
        """Open a session, and end those of the node's earlier processes."""
        if not (0.0 < command.ttl <= limits.SESSION_TTL_MAX and command.node_id and command.boot):
            return CommandRejected(
                "RejectedError",
                "bad_request",
                f"expected a ttl of at most {limits.SESSION_TTL_MAX:g} s, a node and its boot; "
                f"found a ttl of {command.ttl:g} s",
            ), ()
        ended = [
            self._end(session)
            for session in command.ended
            if session in self._infos and self._infos[session].node_id == command.node_id
        ]
        if len(self._sessions) >= limits.SESSIONS_MAX:
            return CommandRejected(
                "OverloadedError",
                "queue_full",
                f"expected at most {limits.SESSIONS_MAX} sessions; try again once some have ended",
            ), tuple(ended)
        session = SessionId(pack_position(stamp.epoch, stamp.index))
        info = SessionInfo(command.ttl, command.node_id, command.boot)
        self._infos[session] = info
        self._sessions[session] = _SessionState()
        return OpenSessionResult(session), (*ended, SessionOpened(session, info))

    def end(self, sessions: tuple[SessionId, ...]) -> tuple[SystemResult, tuple[object, ...]]:
        """End those of the given sessions that still exist."""
        known = sorted({session for session in sessions if session in self._sessions})
        return EndSessionsResult(tuple(known)), tuple(self._end(session) for session in known)

    def checkpoint(self, command: CheckpointSession) -> tuple[SystemResult, tuple[object, ...]]:
        """Set or clear the remaining ttl of a session."""
        info = self._infos.get(command.session)
        if info is None:
            return CheckpointResult(False), ()
        remaining = command.remaining
        if remaining is not None and not (isfinite(remaining) and 0 <= remaining <= info.ttl):
            return CommandRejected(
                "RejectedError", "bad_request", "expected 0 <= remaining <= ttl"
            ), ()
        info = msgspec.structs.replace(info, checkpoint=remaining)
        self._infos[command.session] = info
        return CheckpointResult(True), (SessionChanged(command.session),)

    def _end(self, session: SessionId) -> SessionEnded:
        del self._sessions[session], self._infos[session]
        return SessionEnded(session)

    # Snapshots and invariants.

    def snapshot(self) -> tuple[SessionSnapshot, ...]:
        return tuple(
            SessionSnapshot(
                session, self._infos[session], record.answered, tuple(record.kept.items())
            )
            for session, record in self._sessions.items()
        )

    def restore(self, frozen: tuple[SessionSnapshot, ...]) -> None:
        """Replace all sessions by those of a snapshot.

        Raises:
            RemoteProtocolError: The sessions are not in the order of their opening.
        """
        order = [session.session for session in frozen]
        if order != sorted(set(order)):
            raise RemoteProtocolError("expected the sessions of the snapshot in ascending order")
        self._sessions.clear()
        self._infos.clear()
        for session in frozen:
            self._infos[session.session] = session.info
            self._sessions[session.session] = _SessionState(session.answered, dict(session.kept))

    def check(self) -> None:
        """Assert all invariants. Cost: O(sessions and kept results)."""
        assert len(self._sessions) <= limits.SESSIONS_MAX
        assert list(self._sessions) == list(self._infos) == sorted(self._sessions)
        for record in self._sessions.values():
            assert len(record.kept) <= limits.SESSION_WINDOW
            assert all(sequence > record.answered for sequence in record.kept)


def _expired(session: SessionId) -> bytes:
    return rejected(
        "UncertainError",
        "session_expired",
        f"session {session:#x} has ended; the command may or may not have been applied",
    )
