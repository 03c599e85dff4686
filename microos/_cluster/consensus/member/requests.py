"""Lets tasks wait for their commands to commit and for their reads to be confirmed.

Raft can silently drop both commands and reads, so they are retried periodically until their
deadline, and immediately after a leader change. The driver (`driver.py`) reports their outcomes
after each turn.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

import msgspec
import trio

from microos._base import limits
from microos._base.clock import Clock
from microos._base.codec import encode
from microos._base.types import Index, NodeId, SessionId, Term
from microos._cluster.calls.capacity import WeightedSemaphore
from microos._cluster.consensus.disk.storage import RaftStorage
from microos.errors import LimitError, NoQuorumError, OverloadedError, RejectedError, UncertainError
from microos.raft.composite import CompositeMachine
from microos.raft.core import Raft
from microos.raft.effects import ProposalDropped, RaftEffects
from microos.raft.election import ElectionRole
from microos.raft.entry import Configuration, LogCommand
from microos.settings import RaftSettings


class PendingCommand(msgspec.Struct, eq=False):
    """A command awaiting local application. `done` is called when it is applied or rejected."""

    data: bytes
    done: Callable[[], object]
    result: bytes | None = None
    sent: bool = False
    overloaded: bool = False
    retry_at: float = -inf


class PendingBarrier(msgspec.Struct, eq=False):
    """A read barrier. `done` is called once its read index has been applied locally."""

    done: Callable[[], object]
    context: int = 0
    index: Index | None = None
    retry_at: float = -inf


@dataclass(eq=False, repr=False)
class RaftRequests:
    """One member's pending commands and read barriers.

    Args:
        explain_unavailability: Given the leader and the configuration, returns why the group hasn't
            responded.
    """

    _clock: Clock
    _settings: RaftSettings
    _raft: Raft
    _machines: CompositeMachine
    _storage: RaftStorage
    _schedule_turn: Callable[[], None]
    _explain_unavailability: Callable[[NodeId | None, Configuration], str]

    def __post_init__(self) -> None:
        self._context = 0
        self.capacity = WeightedSemaphore(
            "consensus.commands", self._clock, limits.LOG_REQUESTS_MAX
        )
        self.commands: dict[tuple[int, int], PendingCommand] = {}
        """The pending commands, by session and sequence number."""
        self.reads: dict[int, PendingBarrier] = {}
        """The pending read barriers, keyed by request context."""

    # The `LogAccess` interface, used by sessions.

    async def submit(self, command: LogCommand, deadline: float) -> bytes:
        """Commit a command, and return the result of applying it locally.

        A lost command is resent with the same (session, sequence), so it is applied at most once.

        Args:
            command: The command, whose (session, sequence) must be unique to this call.
            deadline: The deadline on the node's clock, in seconds.

        Raises:
            NoQuorumError: If no leader was known, so the command was never sent.
            UncertainError: If the command was sent but timed out. It may still commit.
            LimitError: If the command is too large, or the disk is full.
            OverloadedError: If the queue stayed full until the deadline, so the command was never
                sent.
            RejectedError: If a command with the same (session, sequence) is already pending.
        """
        self._storage.check_writable()
        data = encode(command)
        if len(data) > limits.COMMAND_MAX:
            raise LimitError(
                f"command size ({len(data)} bytes) exceeds the limit of {limits.COMMAND_MAX} "
                "bytes; split it into smaller commands"
            )
        key = (command.session, command.sequence)
        await self.capacity.acquire(deadline)
        if key in self.commands:  # This also covers commands forwarded by other nodes.
            self.capacity.release()
            raise RejectedError(f"command {key} is already pending; use a new sequence number")
        done = trio.Event()
        pending = self.commands[key] = PendingCommand(data, done.set)
        self._schedule_turn()
        try:
            with self._clock.timeout_at(deadline):
                await done.wait()
        finally:
            del self.commands[key]
            self.capacity.release()
        if pending.result is not None:
            return pending.result
        if pending.overloaded:
            raise OverloadedError(
                "the command was not sent: it timed out while the backlog of uncommitted Raft "
                f"entries exceeded {self._settings.uncommitted_bytes_max} bytes; reduce write "
                "concurrency or increase the timeout"
            )
        if pending.sent:
            raise UncertainError(
                f"timed out waiting for a response after the command was sent: {self.reason()}"
            )
        raise NoQuorumError(f"the command was not sent: {self.reason()}")

    async def barrier(self, deadline: float) -> Index:
        """Wait until all earlier commits are applied locally, and return the read index.

        Source: Ongaro, dissertation §6.4 (read index).

        Raises:
            NoQuorumError: If a majority doesn't confirm the read index in time.
        """
        done = trio.Event()
        read = PendingBarrier(done.set)
        self.request_read(read)
        if self._storage.is_stopped:
            done.set()  # No response would ever be delivered.
        try:
            with self._clock.timeout_at(deadline):
                await done.wait()
        finally:
            self.reads.pop(read.context, None)
        # `done` is also set on shutdown, possibly before the read index has been applied.
        if not done.is_set() or read.index is None or read.index > self._machines.applied:
            raise NoQuorumError(f"the read could not be confirmed by a quorum: {self.reason()}")
        return read.index

    def propose_as_leader(self, command: LogCommand) -> bool:
        """Append a command only if this node is the leader, and return whether it was appended."""
        proposal = self._raft.propose([encode(command)], self._clock.now(), leader_only=True)
        self._schedule_turn()
        return not isinstance(proposal, ProposalDropped)

    @property
    def leader(self) -> NodeId | None:
        """The current leader's ID, or None if it is unknown."""
        return self._raft.leader

    @property
    def election_timeout(self) -> float:
        """The maximum election timeout in seconds, which grows with fsync latency."""
        return self._raft.election_timeout

    @property
    def waiting_reads(self) -> int:
        """The number of pending read barriers."""
        return len(self.reads)

    def leads(self, term: Term | None = None) -> bool:
        """Return whether this node is the leader, optionally in a specific `term`."""
        return self._raft.role is ElectionRole.LEADER and term in (None, self._raft.term)

    def reason(self) -> str:
        """Return a one-sentence explanation of why a command might not commit."""
        if self._storage.status == "full":
            return f"writes are rejected and reads may be stale: {self._storage.failure}"
        if self._storage.status == "failed":
            return self._storage.failure
        return self._explain_unavailability(self._raft.leader, self._machines.configuration)

    # The interface used by `RaftDriver`.

    def next_retry(self, due: float) -> float:
        """Return when the next request must be resent, or `due` if that is earlier."""
        for pending in self.commands.values():
            if pending.retry_at < due and pending.result is None:
                due = pending.retry_at
        for read in self.reads.values():
            if read.retry_at < due and read.index is None:
                due = read.retry_at
        return due

    def propose(self, now: float) -> None:
        """Propose all new commands and all commands due for a retry in a single batch."""
        due = [p for p in self.commands.values() if p.retry_at <= now and p.result is None]
        if not due:
            return
        outcome = self._raft.propose([p.data for p in due], now)
        dropped = outcome.reason if isinstance(outcome, ProposalDropped) else ""
        wait = self._raft.election_timeout * (0.125 if dropped else 1.0)
        for pending in due:
            pending.retry_at = now + wait
            pending.sent |= not dropped
            pending.overloaded = dropped == "uncommitted" and not pending.sent

    def request_read(self, read: PendingBarrier) -> None:
        """Request a read index for a new barrier."""
        self._context += 1
        read.context = self._context
        self.reads[self._context] = read
        self._send_read(read)

    def retry_reads(self, now: float) -> None:
        """Repeat the overdue reads.

        A retry keeps its context, so that a late response to an earlier attempt still counts.
        Otherwise, no read would complete while responses take longer than the election timeout.
        Unlike in etcd#20418, this is safe, because the core never sends a context to a peer.
        """
        for read in self.reads.values():
            if read.index is None and read.retry_at <= now:
                self._send_read(read)

    def _send_read(self, read: PendingBarrier) -> None:
        # The core reports a lost request sooner than this (see `complete_reads`).
        read.retry_at = self._clock.now() + 2 * self._raft.election_timeout
        self._raft.read(read.context, self._clock.now())
        self._schedule_turn()

    def complete_restored(self) -> None:
        """Complete the commands whose entries are covered by a received snapshot."""
        for (session, sequence), pending in self.commands.items():
            if session:
                pending.result = self._machines.cached_result(SessionId(session), sequence)
                if pending.result is not None:
                    pending.done()

    def complete_reads(self, effects: RaftEffects) -> None:
        """Record newly confirmed read indexes, and wake the reads whose index has been applied."""
        for ready in effects.reads:
            read = self.reads.get(ready.context)
            if read is not None and read.index is None:
                read.index = ready.index
        for context in effects.dropped:
            read = self.reads.get(context)
            if read is not None and read.index is None:
                read.retry_at = self._clock.now() + self._settings.heartbeat_interval
        applied = self._machines.applied
        for context, read in list(self.reads.items()):
            if read.index is not None and read.index <= applied:
                del self.reads[context]
                read.done()

    def wake_all(self) -> None:
        """Wake all waiting tasks without a result, because this member has stopped."""
        for pending in self.commands.values():
            pending.done()
        for read in self.reads.values():
            read.done()

    def retry_now(self) -> None:
        """Resend all requests in the next turn, because there is a new leader."""
        for pending in self.commands.values():
            pending.retry_at = -inf
        for read in self.reads.values():
            if read.index is None:
                read.retry_at = -inf
        self._schedule_turn()
