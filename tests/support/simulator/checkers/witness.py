"""Checks the histories of config and lock operations against the committed log.

The log totally orders all operations, so linearizability can be verified in O(n log n) without a
search. Two conditions suffice:

- Every acknowledged result matches that of a simple model that applies the log in order. The model
  shares no code with the state machines.
- The log respects real-time order: no operation precedes one that finished before it started.

Locks are also checked as the run proceeds. When a grant is first applied, no previous owner may
still be using the lock.
"""

from collections.abc import Callable

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import Index, Revision, Version
from microos.config import _messages as config
from microos.config._state_machine import NUMBER as CONFIG
from microos.errors import MicroosError
from microos.raft.composite import SYSTEM, ApplyResult
from microos.raft.entry import EntryKind, LogCommand, RaftEntry, decode_command
from microos.raft.sessions import SessionEnded, SessionOpened
from microos.raft.state_machine import CommandRejected, RoutineEntry
from microos.sync._messages import LockFreed, LockGranted, LockLost, LockQueued
from microos.sync._state_machine import NUMBER as SYNC
from microos.sync._state_machine import LockStateMachine
from microos.testing._sim.simulation import Simulation
from tests.support.simulator.checkers.linearizability import LoggedOperation, real_time_violation
from tests.support.simulator.workloads.cores_config import Agent, Operation
from tests.support.simulator.workloads.cores_config import Kind as OperationKind

_decode_change: Decoder[config.ConfigCommand] = Decoder(config.ConfigCommand)


class Witness:
    """Tracks the committed log and checks histories against it.

    Args:
        agents: Returns the agents of all running processes.
    """

    def __init__(self, sim: Simulation, agents: Callable[[], list[Agent]]) -> None:
        self._sim = sim
        self._agents = agents
        self._sessions: dict[int, None] = {}
        self._first: dict[tuple[int, int], tuple[Index, bytes | None]] = {}
        """Maps a session and sequence number to the command's log index and result."""
        self._versions: dict[str, list[tuple[Index, int]]] = {}
        """The (index, version) pairs of each document. Version 0 means deleted."""
        self._documents: dict[bytes, Index] = {}
        self._present: dict[str, bool] = {}
        self._counts: dict[str, int] = {}
        self._last_token = 0
        self._owners: dict[str, tuple[int, int]] = {}
        self._queues: dict[str, list[tuple[int, int]]] = {}

    def _fail(self, kind: str, invariant: str, detail: str) -> None:
        self._sim.fail(kind, invariant, detail)

    # Entries, processed as soon as they are committed.

    def committed(self, entry: RaftEntry, done: ApplyResult) -> None:
        for state_machine, event in done.events:
            if state_machine == SYSTEM:
                self._session_event(event)
        command = _command(entry)
        if command is not None and command.session:
            self._command(entry, command, done)
        for state_machine, event in done.events:
            if state_machine == SYNC and not isinstance(event, RoutineEntry):
                self._lock_event(event)

    def _session_event(self, event: object) -> None:
        if isinstance(event, SessionOpened):
            self._sessions[event.session] = None
        elif isinstance(event, SessionEnded):
            del self._sessions[event.session]
            for agent in self._agents():
                if agent.session.id == event.session and agent.has_valid_lease():
                    self._fail(
                        "safety",
                        "sync.expired_early",
                        f"{agent.host.name} uses {event.session} until {agent.session.deadline}",
                    )

    def _command(self, entry: RaftEntry, command: LogCommand, done: ApplyResult) -> None:
        """Check that a duplicate command has no effect and a new one has the expected result."""
        key = (command.session, command.sequence)
        if key in self._first or command.session not in self._sessions:
            if done.events:
                self._fail("safety", "exactly_once", f"{key} again at {entry.index}: {done.events}")
            return
        if _reason(done.result) == "answered":
            # The client abandoned this command, and a later one overtook it.
            self._first[key] = (entry.index, done.result)
            return
        expected: bytes | None = None
        if command.state_machine == CONFIG:
            expected = self._change(entry.index, command.body)
        elif command.state_machine == SYNC and done.result is not None:
            self._queue(command, done.result)
        if expected is not None and not _agrees(expected, done.result):
            self._fail(
                "linearizability",
                "config.result",
                f"{key} at {entry.index}: expected {expected!r}, found {done.result!r}",
            )
        self._first[key] = (entry.index, done.result)

    def _change(self, index: Index, body: bytes) -> bytes:
        """Apply a config change to the model, in which a document is a counter and a flag."""
        change = _decode_change(body)
        count = self._counts.get(change.name, 0)
        present = self._present.get(change.name, False)
        wanted = change.if_version
        if wanted is not None and wanted != count and (wanted != 0 or present):
            return encode(CommandRejected("ConflictError", "version", ""))
        if isinstance(change, config.PutDocument):
            if change.document in self._documents:
                self._fail("safety", "exactly_once", f"{change.document!r} written twice")
            self._documents[change.document] = index
        elif not present:
            return encode(config.DocumentWritten(Version(count), Revision(0)))
        self._present[change.name] = present = isinstance(change, config.PutDocument)
        self._counts[change.name] = count + 1
        self._versions.setdefault(change.name, []).append((index, count + 1 if present else 0))
        return encode(config.DocumentWritten(Version(count + 1), Revision(0)))

    # Locks.

    def _queue(self, command: LogCommand, result: bytes) -> None:
        body = msgspec.msgpack.decode(command.body)
        name, owner = body[2], body[3]
        queue = self._queues.setdefault(name, [])
        waiter = (command.session, owner)
        if isinstance(LockStateMachine.decode_result(result), LockQueued):
            if waiter not in queue:
                queue.append(waiter)
        elif waiter in queue:
            queue.remove(waiter)

    def _lock_event(self, event: object) -> None:
        match event:
            case LockGranted(_, name, session, owner, token):
                self._granted(name, (session, owner), token)
            case LockFreed(_, name, session, owner, _):
                if self._owners.pop(name, None) != (session, owner):
                    self._fail(
                        "safety", "sync.freed", f"{name} was freed, but not by its owner: {event}"
                    )
            case LockLost(_, name, session, owner, token):
                queue = self._queues.get(name, [])
                if token:
                    self._owners.pop(name, None)
                elif (session, owner) in queue:
                    queue.remove((session, owner))
            case _:
                self._fail("simulator", "witness", f"unknown event {event}")

    def _granted(self, name: str, owner: tuple[int, int], token: int) -> None:
        """Check that fencing tokens increase across all locks and that grants are FIFO."""
        if token <= self._last_token:
            self._fail("safety", "sync.token", f"{name}: {token} after {self._last_token}")
        self._last_token = token
        if name in self._owners:
            self._fail("safety", "sync.exclusion", f"{name} already has owner {self._owners[name]}")
        self._owners[name] = owner
        if owner[0] not in self._sessions:
            self._fail("safety", "sync.dead_owner", f"{name} granted to ended session {owner[0]}")
        queue = self._queues.setdefault(name, [])
        if queue:
            if queue[0] != owner:
                self._fail("safety", "sync.fifo", f"{name}: {owner} got it before {queue[0]}")
            queue.pop(0)
        for agent in self._agents():
            if agent.relies_on(name) and agent.session.id != owner[0]:
                self._fail(
                    "safety",
                    "sync.lost_after_grant",
                    f"{agent.host.name} relies on {name} until {agent.session.deadline}",
                )

    # The history.

    def final(self, history: list[Operation]) -> None:
        """Check every operation that returned a result."""
        placed: list[LoggedOperation] = []
        for operation in history:
            if operation.returned_ns is None:
                continue
            if operation.kind is OperationKind.READ:
                placed.append(LoggedOperation(operation, operation.index))
                self._read(operation)
                continue
            if _reason(operation.result) == "answered":
                self._fail("linearizability", "forgotten_early", f"{operation}")
            first = self._first.get((operation.session, operation.sequence))
            if first is None:
                if not _is_rejected(operation.result):
                    self._fail("linearizability", "acknowledged_unapplied", f"{operation}")
                continue
            if not _is_rejected(operation.result) and operation.result != first[1]:
                self._fail(
                    "linearizability", "result", f"{operation}, expected from the log: {first}"
                )
            placed.append(LoggedOperation(operation, first[0]))
        detail = real_time_violation(placed)
        if detail:
            self._fail("linearizability", "real_time", detail)

    def _read(self, operation: Operation) -> None:
        version = 0
        for index, found in self._versions.get(operation.name, ()):
            if index > operation.index:
                break
            version = found
        if version != operation.version:
            self._fail(
                "linearizability", "read", f"{operation}, expected from the log: version {version}"
            )


def _command(entry: RaftEntry) -> LogCommand | None:
    if entry.kind != EntryKind.COMMAND:
        return None
    try:
        return decode_command(entry.data)
    except MicroosError:
        return None


def _is_rejected(result: bytes | None) -> bool:
    return result is not None and msgspec.msgpack.decode(result)[0] == 0


def _reason(result: bytes | None) -> str:
    """Return the reason for a rejection, or an empty string."""
    return str(msgspec.msgpack.decode(result or b"")[2]) if _is_rejected(result) else ""


def _agrees(expected: bytes, found: bytes | None) -> bool:
    """Return whether both results have the same class, and the same version or error class."""
    if found is None:
        return False
    return bool(msgspec.msgpack.decode(expected)[:2] == msgspec.msgpack.decode(found)[:2])
