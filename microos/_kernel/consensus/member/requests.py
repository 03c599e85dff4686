"""Tracks the commands that are waiting to commit, and the reads that are waiting to be confirmed.

Raft can silently drop both commands and reads, so they are retried periodically until their
deadline, and immediately after a leader change. The driver (`driver.py`) reports their outcomes
after each turn.

Threads: node only.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.ordered_set import OrderedSet
from microos._base.timing.clock import Clock
from microos._base.types import Index, NodeId, SessionId, Term
from microos._kernel.calls.driver import CallDriver
from microos._kernel.consensus.disk.storage import RaftStorage
from microos._kernel.consensus.member.uncommitted import UncommittedCommands
from microos._kernel.consensus.sessions.batch import BatchOutcome, CommandBatch
from microos._kernel.execution.scheduler import Waiter
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import (
    LimitError,
    MicroosError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    UncertainError,
)
from microos.raft.composite import CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.effects import ProposalAppended, ProposalDropped, RaftEffects
from microos.raft.election import ElectionRole
from microos.raft.entry import Configuration, LogCommand
from microos.raft.replication import APPEND_BYTES_MAX
from microos.settings import RaftSettings

FORWARD_PATIENCE_MAX = 3
"""The number of election timeouts after which even the largest forwarded commands are repeated."""

CommandKey = tuple[int, int]
"""A command's session and sequence number."""


class PendingCommands:
    """Commands that are proposed together, and await local application.

    Args:
        done: Called once with the outcome, unless the commands are removed first.
        has_local_caller: Whether a task of this event loop is waiting, and may soon submit more.
    """

    __slots__ = (
        "deadline",
        "done",
        "has_local_caller",
        "is_overloaded",
        "is_sent",
        "keys",
        "results",
        "retry_at",
        "sent_at",
        "unapplied",
    )

    def __init__(
        self,
        commands: Sequence[LogCommand],
        deadline: float,
        done: Callable[[BatchOutcome], None],
        *,
        has_local_caller: bool = False,
    ) -> None:
        self.keys = [(each.session, each.sequence) for each in commands]
        self.unapplied = dict(zip(self.keys, map(encode, commands), strict=True))
        self.results: dict[CommandKey, bytes] = {}
        self.deadline = deadline
        self.done = done
        self.has_local_caller = has_local_caller
        self.is_sent = False
        self.is_overloaded = False
        """Whether the last proposal was dropped because of a backlog of uncommitted entries."""
        self.retry_at = -inf
        self.sent_at = -inf
        """When the commands were first proposed."""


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
    _uncommitted: UncommittedCommands
    _state_machines: CompositeStateMachine
    _storage: RaftStorage
    _schedule_turn: Callable[[], None]
    _explain_unavailability: Callable[[NodeId | None, Configuration], str]

    def __post_init__(self) -> None:
        self._context = 0
        self._admitted: OrderedSet[PendingCommands] = OrderedSet()
        """The commands that are being proposed, up to `LOG_REQUESTS_MAX` of them."""
        self._queued: OrderedSet[PendingCommands] = OrderedSet()
        """The commands that are waiting for room among the admitted ones, oldest first."""
        self._by_key: dict[CommandKey, PendingCommands] = {}
        """Every admitted command that hasn't been applied yet."""
        self._applied: list[PendingCommands] = []
        """The commands that `complete_commands` has yet to report."""
        self._queue_timeouts = 0
        self._has_ended = False
        self.reads: dict[int, PendingBarrier] = {}
        """The pending read barriers, keyed by request context."""

    # Commands.

    def add(self, pending: PendingCommands) -> None:
        """Start committing commands, whose keys must be unique. See `LogAccess.post`."""
        try:
            self._check(pending)
        except MicroosError as error:
            pending.done(error)
            return
        self._queued.add(pending)
        self._schedule_turn()

    def _check(self, pending: PendingCommands) -> None:
        self._storage.check_writable()
        if self._has_ended:
            raise self._failure(pending)
        size = max(map(len, pending.unapplied.values()))
        if size > limits.COMMAND_MAX:
            raise LimitError(
                f"command size ({size} bytes) exceeds the limit of {limits.COMMAND_MAX} "
                "bytes; split it into smaller commands"
            )

    def remove(self, pending: PendingCommands) -> None:
        """Stop resending commands and waiting for them. Idempotent."""
        self._queued.discard(pending)
        if pending in self._admitted:
            self._admitted.remove(pending)
            for key in pending.unapplied:
                del self._by_key[key]
            if self._queued:
                self._schedule_turn()

    async def submit(self, command: LogCommand, deadline: float) -> bytes:
        """Commit one command for a handler that runs in a task, and return its result."""
        waiter: Waiter[list[bytes]] = Waiter()
        pending = PendingCommands([command], deadline, waiter.settle)
        self.add(pending)
        (result,) = await waiter.wait(partial(self.remove, pending))
        return result

    def statistics(self) -> QueueStatistics:
        size = len(self._by_key) + sum(len(pending.keys) for pending in self._queued)
        bound = limits.LOG_REQUESTS_MAX
        return QueueStatistics("consensus.commands", size, bound, "wait", self._queue_timeouts)

    # The `LogAccess` interface, used by sessions.

    def post(self, batch: CommandBatch) -> Callable[[], None]:
        """See `LogAccess.post`. Threads: any."""
        pending = PendingCommands(
            batch.commands,
            batch.deadline,
            batch.finish_from_node,
            has_local_caller=not batch.is_on_path,
        )
        batch.call_in_node(partial(self.add, pending))
        return partial(batch.call_in_node, partial(self.remove, pending))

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
        if not done.is_set() or read.index is None or read.index > self._state_machines.applied:
            raise NoQuorumError(f"the read could not be confirmed by a quorum: {self.reason()}")
        return read.index

    def forget_commits(self, calls: CallDriver) -> None:
        """Do nothing, because the node's thread ends each batch by its deadline. Threads: any."""

    def propose_as_leader(self, command: LogCommand) -> bool:
        """Append a command only if this node is the leader, and return whether it was appended."""
        proposal = self._raft.propose([encode(command)], self._clock.now(), leader_only=True)
        self._schedule_turn()
        return not isinstance(proposal, ProposalDropped)

    @property
    def leader(self) -> NodeId | None:
        """The current leader's ID, or None if it is unknown. Threads: any."""
        return self._raft.leader

    @property
    def election_timeout(self) -> float:
        """The maximum election timeout in seconds, which grows with fsync latency. Threads: any."""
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
        return self._explain_unavailability(self._raft.leader, self._state_machines.configuration)

    # The interface used by `RaftDriver`.

    def next_retry(self, due: float) -> float:
        """Return when the next request must be resent or failed, or `due` if that is earlier."""
        for pending in self._admitted:
            due = min(due, pending.retry_at, pending.deadline)
        for pending in self._queued:
            due = min(due, pending.deadline)
        for read in self.reads.values():
            if read.retry_at < due and read.index is None:
                due = read.retry_at
        return due

    def propose(self, now: float) -> None:
        """Propose all new commands and all commands due for a retry in a single batch."""
        if not (self._admitted or self._queued):
            return

        # Fail the expired commands first, which makes room for queued ones.
        for pending in (*self._admitted, *self._queued):  # A copy, because `_fail` removes them.
            if pending.deadline <= now:
                self._fail(pending)
        self._admit()

        # A new command is due immediately, because its `retry_at` starts at -inf.
        due = [pending for pending in self._admitted if pending.retry_at <= now]
        if not due:
            return
        commands: list[bytes] = []
        for pending in due:
            commands += pending.unapplied.values()
        # A client that has given up on another member may repeat what this leader already has. The
        # outcome is None if all of the commands are in our log.
        new_commands = self._uncommitted.drop_repetitions(commands)
        outcome = self._raft.propose(new_commands, now) if new_commands else None

        if isinstance(outcome, ProposalDropped):
            # Nothing has left this node, so it is cheap to try again soon.
            for pending in due:
                pending.retry_at = now + self._raft.election_timeout / 8
                # `uncommitted` means that the leader's backlog of entries is at its limit.
                pending.is_overloaded = outcome.reason == "uncommitted"
            return

        if outcome is None or isinstance(outcome, ProposalAppended):
            # Only a change of leader can lose these entries, and `retry_now` follows that.
            retry_at = inf
        else:
            # Forwarded commands may be lost silently, so repeat them unless they are applied soon.
            # Large ones get longer, because they are more likely to be slow than lost.
            patience = min(1 + sum(map(len, commands)) // APPEND_BYTES_MAX, FORWARD_PATIENCE_MAX)
            retry_at = now + patience * self._raft.election_timeout
        for pending in due:
            pending.retry_at = retry_at
            if not pending.is_sent:
                pending.sent_at = now
            pending.is_sent = True  # From now on, a timeout leaves the outcome uncertain.
            pending.is_overloaded = False

    def _admit(self) -> None:
        """Admit queued commands, oldest first, for as long as there is room."""
        by_key = self._by_key
        while self._queued:
            pending = next(iter(self._queued))
            if by_key and len(by_key) + len(pending.keys) > limits.LOG_REQUESTS_MAX:
                return
            self._queued.remove(pending)
            if by_key.keys().isdisjoint(pending.keys):
                self._admitted.add(pending)
                by_key.update(dict.fromkeys(pending.keys, pending))
            else:  # An earlier attempt, whose cancellation hasn't arrived yet.
                pending.done(
                    RejectedError("the command is already pending; use a new sequence number")
                )

    def _fail(self, pending: PendingCommands) -> None:
        if pending in self._admitted or pending in self._queued:
            error = self._failure(pending)
            if error.reason == "pending":
                self._queue_timeouts += 1
            self.remove(pending)
            pending.done(error)

    def _failure(self, pending: PendingCommands) -> MicroosError:
        """Return the error for abandoned commands, which tells whether they may still commit."""
        # A result proves that a command has committed. A snapshot can bring one before the command
        # has been proposed here, so `is_sent` alone might wrongly promise that nothing happened.
        if pending.is_sent or pending.results:
            return UncertainError(
                f"timed out waiting for a response after the command was sent: {self.reason()}"
            )

        # The commands were never sent, so all that remains is to say what held them up.
        if pending.is_overloaded:
            return OverloadedError(
                "the command was not sent: it timed out while the backlog of uncommitted Raft "
                f"entries exceeded {self._settings.uncommitted_bytes_max} bytes; reduce write "
                "concurrency or increase the timeout"
            )
        has_no_room = len(self._by_key) + len(pending.keys) > limits.LOG_REQUESTS_MAX
        if has_no_room and pending in self._queued:
            return OverloadedError(
                "the operation was not started: its deadline expired in this node's "
                "consensus.commands queue; reduce concurrency or increase the timeout",
                reason="pending",
            )
        return NoQuorumError(f"the command was not sent: {self.reason()}")

    def record_result(self, key: CommandKey, result: bytes) -> None:
        """Keep the result of an applied command, if anybody is waiting for it."""
        pending = self._by_key.pop(key, None)
        if pending is not None:
            del pending.unapplied[key]
            pending.results[key] = result
            if not pending.unapplied:
                self._applied.append(pending)

    def complete_commands(self) -> bool:
        """Report the recorded results, and return whether a task of this event loop was woken."""
        applied = self._applied
        self._applied = []
        has_local_caller = False
        for pending in applied:
            if pending in self._admitted:  # An event handler may have cancelled it.
                self.remove(pending)
                pending.done([pending.results[key] for key in pending.keys])
                has_local_caller |= pending.has_local_caller
        if applied:
            self._postpone_retries(applied[-1].sent_at)
        return has_local_caller

    def _postpone_retries(self, sent_after: float) -> None:
        """Don't repeat the forwarded commands that stand in line behind one that has committed.

        The leader would drop them (`uncommitted.py`), but a backlog of one second would still
        double the traffic to it. A command that was sent earlier was probably lost, so its retry
        isn't postponed. Nor is one at `-inf`, which has yet to be sent to this leader.
        """
        retry_at = self._clock.now() + self._raft.election_timeout
        for pending in self._admitted:
            if pending.sent_at > sent_after and -inf < pending.retry_at < retry_at:
                pending.retry_at = retry_at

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
        for session, sequence in list(self._by_key):
            if not session:
                continue  # Only sessions keep results.
            result = self._state_machines.cached_result(SessionId(session), sequence)
            if result is not None:
                self.record_result((session, sequence), result)
        self.complete_commands()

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
        applied = self._state_machines.applied
        for context, read in list(self.reads.items()):
            if read.index is not None and read.index <= applied:
                del self.reads[context]
                read.done()

    def wake_all(self) -> None:
        """Fail all requests, because this member has stopped."""
        self._has_ended = True
        self.complete_commands()
        for pending in [*self._admitted, *self._queued]:
            self._fail(pending)
        for read in self.reads.values():
            read.done()

    def retry_now(self) -> None:
        """Resend all requests in the next turn, because there is a new leader."""
        for pending in self._admitted:
            pending.retry_at = -inf
        for read in self.reads.values():
            if read.index is None:
                read.retry_at = -inf
        self._schedule_turn()
