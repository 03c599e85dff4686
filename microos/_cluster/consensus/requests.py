"""Lets tasks wait for their commands to commit and for their reads to be confirmed.

Raft may drop either without notice, so both are retried until their deadline, and immediately when
the leader changes. The driver (`driver.py`) reports what each of its turns has achieved.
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
from microos._cluster.consensus.storage import RaftStorage
from microos.errors import LimitError, NoQuorumError, OverloadedError, RejectedError, UncertainError
from microos.raft.composite import CompositeMachine
from microos.raft.core import Raft
from microos.raft.effects import ProposalDropped, RaftEffects
from microos.raft.election import ElectionRole
from microos.raft.entry import Configuration, LogCommand
from microos.settings import RaftSettings


class PendingCommand(msgspec.Struct, eq=False):
    """A command that is not applied here yet. `done` is called when it is applied or refused."""

    data: bytes
    done: Callable[[], object]
    result: bytes | None = None
    sent: bool = False
    overloaded: bool = False
    retry_at: float = -inf


class PendingBarrier(msgspec.Struct, eq=False):
    """A read that waits for its index. `done` is called when that index is applied here."""

    done: Callable[[], object]
    context: int = 0
    index: Index | None = None
    retry_at: float = -inf


@dataclass(eq=False, repr=False)
class RaftRequests:
    """The pending commands and read barriers of one member.

    Args:
        why_undecided: Returns why the group hasn't responded, given its leader and its members.
    """

    _clock: Clock
    _settings: RaftSettings
    _raft: Raft
    _machines: CompositeMachine
    _storage: RaftStorage
    _want_turn: Callable[[], None]
    _explain_unavailability: Callable[[NodeId | None, Configuration], str]

    def __post_init__(self) -> None:
        self._context = 0
        self.capacity = WeightedSemaphore(
            "consensus.commands", self._clock, limits.LOG_REQUESTS_MAX
        )
        self.commands: dict[tuple[int, int], PendingCommand] = {}
        """The pending commands, by session and sequence number."""
        self.reads: dict[int, PendingBarrier] = {}
        """The pending reads, by context."""

    # What sessions use (`LogAccess`).

    async def submit(self, command: LogCommand, deadline: float) -> bytes:
        """Commit one command and return its result from this node's own machines.

        A lost command is sent again under the same (session, sequence), so it is applied once.

        Args:
            command: Its (session, sequence) must be unique to this call.
            deadline: On the node's clock [s].

        Raises:
            NoQuorumError: Never sent: no leader was known.
            UncertainError: Sent and not answered in time; it may still commit.
            LimitError: The command is too big, or the disk is full.
            OverloadedError: Never sent: earlier commands left no room until the deadline.
            RejectedError: A command with this (session, sequence) is waiting already.
        """
        self._storage.check_writable()
        data = encode(command)
        if len(data) > limits.COMMAND_MAX:
            raise LimitError(
                f"expected a command of at most {limits.COMMAND_MAX} bytes, found {len(data)}; "
                "split it"
            )
        key = (command.session, command.sequence)
        await self.capacity.acquire(deadline)
        if key in self.commands:  # Commands of other nodes arrive here as well.
            self.capacity.release()
            raise RejectedError(f"command {key} is waiting already; use a new sequence")
        done = trio.Event()
        pending = self.commands[key] = PendingCommand(data, done.set)
        self._want_turn()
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
                f"the command was not sent: more than {self._settings.uncommitted_bytes_max} bytes "
                "were uncommitted until its deadline; reduce write concurrency or use a longer "
                "timeout"
            )
        if pending.sent:
            raise UncertainError(f"sent to the group and not answered in time: {self.reason()}")
        raise NoQuorumError(f"not sent: {self.reason()}")

    async def barrier(self, deadline: float) -> Index:
        """Wait until everything committed before the call is applied here; return its last index.

        Source: Ongaro, dissertation §6.4 (read index).

        Raises:
            NoQuorumError: A majority did not confirm in time.
        """
        done = trio.Event()
        read = PendingBarrier(done.set)
        self.request_read(read)
        if self._storage.status == "failed":
            done.set()  # No answer would reach it.
        try:
            with self._clock.timeout_at(deadline):
                await done.wait()
        finally:
            self.reads.pop(read.context, None)
        # `done` is also set when this member ends, perhaps before it has applied the index.
        if not done.is_set() or read.index is None or read.index > self._machines.applied:
            raise NoQuorumError(f"not confirmed by a majority: {self.reason()}")
        return read.index

    def propose_as_leader(self, command: LogCommand) -> bool:
        """Append a command if this node leads; never forward it. Return whether it was appended."""
        proposal = self._raft.propose([encode(command)], self._clock.now(), leader_only=True)
        self._want_turn()
        return not isinstance(proposal, ProposalDropped)

    @property
    def leader(self) -> NodeId | None:
        """The leader that this member follows, if it knows one."""
        return self._raft.leader

    @property
    def election_timeout(self) -> float:
        """Upper end of the election timeout, which grows with the duration of disk syncs [s]."""
        return self._raft.election_timeout

    @property
    def waiting_reads(self) -> int:
        """How many reads wait for a majority to confirm them."""
        return len(self.reads)

    def leads(self, term: Term | None = None) -> bool:
        """Return whether this node leads, in `term` if one is given."""
        return self._raft.role is ElectionRole.LEADER and term in (None, self._raft.term)

    def reason(self) -> str:
        """Say in one sentence why nothing can be committed, or that it can."""
        if self._storage.status == "full":
            return f"writes are refused, and reads may be outdated: {self._storage.failure}"
        if self._storage.status == "failed":
            return self._storage.failure
        return self._explain_unavailability(self._raft.leader, self._machines.configuration)

    # What the driver uses.

    def next_retry(self, due: float) -> float:
        """Return when a request must be sent again, or `due` if that is earlier."""
        for pending in self.commands.values():
            if pending.retry_at < due and pending.result is None:
                due = pending.retry_at
        for read in self.reads.values():
            if read.retry_at < due and read.index is None:
                due = read.retry_at
        return due

    def propose(self, now: float) -> None:
        """Propose all commands that are due as one batch."""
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
        """Request the read index under a new context: etcd#20418 reused one."""
        self._context += 1
        read.context = self._context
        self.reads[self._context] = read
        read.retry_at = self._clock.now() + self._raft.election_timeout
        self._raft.read(self._context, self._clock.now())
        self._want_turn()

    def retry_reads(self, now: float) -> None:
        for context, read in list(self.reads.items()):
            if read.index is None and read.retry_at <= now:
                del self.reads[context]
                self.request_read(read)

    def complete_restored(self) -> None:
        """Complete the commands whose entries are covered by a received snapshot."""
        for (session, sequence), pending in self.commands.items():
            if session:
                pending.result = self._machines.answer(SessionId(session), sequence)
                if pending.result is not None:
                    pending.done()

    def complete_reads(self, effects: RaftEffects) -> None:
        """Record the read indexes of a turn, and wake the reads whose index has been applied."""
        for ready in effects.reads:
            read = self.reads.get(ready.context)
            if read is not None:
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
        """Wake all waiting tasks without a result, because this member has ended."""
        for pending in self.commands.values():
            pending.done()
        for read in self.reads.values():
            read.done()

    def retry_now(self) -> None:
        """Send all requests again in the next turn, because there is a new leader."""
        for pending in self.commands.values():
            pending.retry_at = -inf
        for read in self.reads.values():
            if read.index is None:
                read.retry_at = -inf
        self._want_turn()
