"""Numbers the commands of one thread, and hands them to the Raft group in batches.

    submit ─▶ the session's queue ─▶ batch ─┬─▶ on a member: `RaftRequests`, in the node's thread
       ▲                                    └─▶ elsewhere: `ClientGroup`, which calls a member
       └──────────── each command's result ◀────┘

The node's thread has one sender, and so does each data path. Everything after `submit` happens in
callbacks, so a command needs no task, event or cancel scope. A lone command leaves immediately.
While others are in flight, the commands of one event loop iteration form a batch.

A sender only enforces the deadlines of queued commands. Those of a batch are up to the group,
because only the group knows whether the commands were sent and may therefore still commit.

Threads: one at a time. Each data path has its own.
"""

from collections.abc import Awaitable, Callable
from copy import copy
from functools import partial
from itertools import islice
from math import inf

import msgspec

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.ordered_set import OrderedSet
from microos._base.timing.alarm import TimerAlarm
from microos._kernel.calls.data_path import node_stopped_error
from microos._kernel.calls.driver import CallDriver
from microos._kernel.consensus.sessions.batch import BatchOutcome, CommandBatch
from microos._kernel.consensus.sessions.expiry import LogAccess
from microos._kernel.consensus.sessions.session import NodeSession, abandoned_error
from microos._kernel.consensus.state_machines import StateMachineRegistry
from microos._kernel.execution.scheduler import Waiter
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.raft.entry import LogCommand

IN_FLIGHT_MAX = limits.SESSION_WINDOW // 4
"""The commands that one sender may have in flight per session. Senders share a session's window."""

DEADLINE_SLACK = 0.01
"""The fraction of its timeout that a command may lose by sharing another one's deadline."""


class _Command(msgspec.Struct, eq=False):
    """One call to `CommandSender.submit`."""

    state_machine: int
    body: bytes
    deadline: float
    at_leader: bool
    waiter: Waiter[bytes]
    sequence: int = 0
    sent: _SentBatch | None = None


class _SessionQueue:
    """One sender's unfinished commands in one session."""

    def __init__(self, session: NodeSession | None) -> None:
        self.session = session
        self.waiting: OrderedSet[_Command] = OrderedSet()
        self.in_flight = 0


class _SentBatch(msgspec.Struct, eq=False):
    """What the sender remembers about a batch."""

    batch: CommandBatch
    queue: _SessionQueue
    commands: list[_Command]
    callers: int
    """The number of commands whose callers are still waiting."""
    log: LogAccess | None = None
    """The group to which the batch was last posted, or None if it went directly to the leader."""
    cancel: Callable[[], None] = do_nothing
    may_commit: bool = False
    """Whether the batch was sent through a group that this node has since left."""


class CommandSender:
    """Submits commands from the thread in which `calls` runs.

    Args:
        current_log: Returns the group in this node's current role. Thread-safe.
        post_to_leader: Like `LogAccess.post`, for a command that bypasses this node's disk.
        is_on_path: Whether this is the sender of a data path, rather than of the node's thread.
    """

    def __init__(
        self,
        calls: CallDriver,
        registry: StateMachineRegistry,
        current_log: Callable[[], LogAccess],
        post_to_leader: Callable[[CommandBatch], Callable[[], None]],
        *,
        is_on_path: bool,
    ) -> None:
        self._calls = calls
        self._scheduler = calls.scheduler
        self._registry = registry
        self._current_log = current_log
        self._post_to_leader = post_to_leader
        self._is_on_path = is_on_path

        self._queues: dict[NodeSession | None, _SessionQueue] = {}
        """The unfinished commands by session. Those that open a session are under None."""
        self._batches_in_flight: dict[CommandBatch, _SentBatch] = {}
        self._alarm = TimerAlarm(calls.scheduler, self._next_deadline, self._expire_waiting)
        """Fails the commands whose deadline passes while they are still queued."""
        self._is_flush_scheduled = False
        self._is_closed = False

    def submit(
        self,
        state_machine: int,
        body: bytes,
        session: NodeSession | None,
        deadline: float,
        *,
        at_leader: bool = False,
        nonce: int = 0,
    ) -> Awaitable[bytes]:
        """Commit a command exactly once. See `ReplicatedLog.submit` for the result and the errors.

        Args:
            session: One of this node's sessions, or None for the command that opens one.
            deadline: The deadline on the node's clock, in seconds.
            nonce: Without a session, a random number that identifies the command.
        """
        if self._is_closed:
            raise _not_sent_after_stop()

        waiter = self._scheduler.waiter()
        # The nonce stands in for the sequence number, which a session assigns later.
        command = _Command(state_machine, body, deadline, at_leader, waiter, sequence=nonce)

        queue = self._queues.get(session)
        if queue is None:
            queue = self._queues[session] = _SessionQueue(session)
        queue.waiting.add(command)

        if self._batches_in_flight or len(queue.waiting) > 1:
            # The sender is busy, so let the commands of this iteration form a batch.
            self._alarm.check_by(deadline)
            self._flush_soon()
        else:
            self._flush(queue)  # A lone command leaves immediately.
        return waiter.wait(partial(self._cancel, queue, command))

    def close(self) -> None:
        """Fail all commands, because the node has stopped or the data path was discarded."""
        self._is_closed = True
        self._alarm.stop()
        for queue in list(self._queues.values()):
            self._fail_waiting(queue, _not_sent_after_stop())
        for sent in list(self._batches_in_flight.values()):
            sent.cancel()
            self._complete(sent, node_stopped_error())
        if self._is_on_path:
            self._current_log().forget_commits(self._calls)

    # Sending.

    def _flush_soon(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._scheduler.call_soon(self._flush_all)

    def _flush_all(self) -> None:
        self._is_flush_scheduled = False
        for queue in list(self._queues.values()):
            self._flush(queue)

    def _flush(self, queue: _SessionQueue) -> None:
        """Send as many of a session's queued commands as its window allows."""
        session = queue.session
        timeline = self._registry.timeline
        if session is not None and session.timeline != timeline:
            # The new timeline may have given the session's ID to another session.
            self._fail_waiting(queue, abandoned_error())
            return

        while queue.waiting and queue.in_flight < IN_FLIGHT_MAX:
            commands = self._take_batch(queue)
            batch = CommandBatch(
                commands=_assign_sequences(commands, session),
                deadline=commands[0].deadline,
                timeline=timeline,
                calls=self._calls,
                is_on_path=self._is_on_path,
                done=self._ended,
            )

            # Record the batch before posting it, because `_ended` may be called immediately.
            sent = _SentBatch(batch, queue, commands, len(commands))
            self._batches_in_flight[batch] = sent
            queue.in_flight += len(commands)
            for command in commands:
                command.sent = sent
            self._post(sent)

    def _take_batch(self, queue: _SessionQueue) -> list[_Command]:
        """Dequeue and return the first command, and those behind it that can join its batch."""
        waiting = iter(queue.waiting)
        first = next(waiting)

        # The leader's endpoint takes a single command, and sessions are opened one at a time.
        if len(queue.waiting) == 1 or first.at_leader or queue.session is None:
            queue.waiting.remove(first)
            return [first]

        # A batch has the deadline of its first command, so the others' must be close to it.
        earliest = first.deadline
        latest = earliest + DEADLINE_SLACK * (earliest - self._scheduler.now())

        commands = [first]
        room = limits.COMMAND_BATCH_BYTES - len(first.body)
        for command in islice(waiting, limits.COMMAND_BATCH_SIZE - 1):
            room -= len(command.body)
            if room < 0 or command.at_leader or not earliest <= command.deadline <= latest:
                break  # The commands behind this one must not overtake it.
            commands.append(command)

        for command in commands:
            queue.waiting.remove(command)
        return commands

    def _post(self, sent: _SentBatch) -> None:
        if sent.commands[0].at_leader:
            sent.cancel = self._post_to_leader(sent.batch)
            return
        log = sent.log = self._current_log()
        cancel = log.post(sent.batch)
        if sent.log is log:  # Otherwise it has already failed, and was posted to the next group.
            sent.cancel = cancel

    # Completing.

    def _ended(self, batch: CommandBatch, outcome: BatchOutcome) -> None:
        """Report a batch's outcome, or post it again if it failed because the role changed."""
        sent = self._batches_in_flight.get(batch)
        if sent is None:
            return  # The outcome crossed a cancellation on its way from the node's thread.

        # A group fails its batches when this node switches between member and observer.
        has_role_changed = sent.log is not None and sent.log is not self._current_log()
        if (
            has_role_changed
            and isinstance(outcome, UnavailableError | UncertainError)
            # In a new timeline, the session's ID may belong to another session, in whose name a
            # retry would commit.
            and batch.timeline == self._registry.timeline
        ):
            # Try again through the new group, which is safe because commands are deduplicated.
            if isinstance(outcome, UncertainError):
                sent.may_commit = True
            self._post(sent)
        elif sent.may_commit and isinstance(outcome, UnavailableError | RejectedError):
            # These errors promise that nothing happened, but an earlier attempt may still commit.
            uncertain = UncertainError(
                "the command was sent before this node's role changed, but a later step failed "
                f"({outcome}); check the current state before you retry",
                reason="interrupted",
            )
            self._complete(sent, uncertain)
        else:
            self._complete(sent, outcome)

    def _complete(self, sent: _SentBatch, outcome: BatchOutcome) -> None:
        for number, command in enumerate(sent.commands):
            if command.sent is not None:
                self._finish(sent, command)
                if isinstance(outcome, MicroosError):
                    command.waiter.settle(copy(outcome))  # Raising an exception modifies it.
                else:
                    command.waiter.settle(outcome[number])

    def _cancel(self, queue: _SessionQueue, command: _Command) -> None:
        sent = command.sent
        if sent is None:
            queue.waiting.discard(command)
            self._forget_if_idle(queue)
            return
        self._finish(sent, command)
        if not sent.callers:
            sent.cancel()

    def _finish(self, sent: _SentBatch, command: _Command) -> None:
        """Record that nobody is waiting for a sent command anymore."""
        queue = sent.queue
        command.sent = None
        if queue.session is not None:
            queue.session.finish(command.sequence)
        queue.in_flight -= 1
        sent.callers -= 1
        if not sent.callers:
            del self._batches_in_flight[sent.batch]
        if queue.waiting:
            self._flush_soon()
        else:
            self._forget_if_idle(queue)

    def _forget_if_idle(self, queue: _SessionQueue) -> None:
        if not (queue.waiting or queue.in_flight) and self._queues.get(queue.session) is queue:
            del self._queues[queue.session]

    # Commands that fail before they are sent.

    def _fail_waiting(self, queue: _SessionQueue, error: MicroosError) -> None:
        commands = list(queue.waiting)
        queue.waiting.clear()
        self._forget_if_idle(queue)
        for command in commands:
            command.waiter.settle(copy(error))

    def _next_deadline(self) -> float:
        queues = self._queues.values()
        return min((each.deadline for queue in queues for each in queue.waiting), default=inf)

    def _expire_waiting(self) -> None:
        now = self._scheduler.now()
        for queue in list(self._queues.values()):
            for command in [each for each in queue.waiting if each.deadline <= now]:
                queue.waiting.remove(command)
                command.waiter.settle(
                    NoQuorumError(
                        "the command was not sent: it timed out behind earlier commands that the "
                        "cluster has yet to commit; check the voters with `microos doctor`, reduce "
                        "write concurrency or increase the timeout"
                    )
                )
            self._forget_if_idle(queue)


def _assign_sequences(commands: list[_Command], session: NodeSession | None) -> list[LogCommand]:
    """Allocate the commands' sequence numbers, and return them as they will appear in the log."""
    if session is None:
        return [LogCommand(each.state_machine, 0, each.sequence, 0, each.body) for each in commands]
    for command in commands:
        command.sequence = session.begin()
    acknowledged, stragglers = session.acknowledgement()
    return [
        LogCommand(
            each.state_machine, session.id, each.sequence, acknowledged, each.body, stragglers
        )
        for each in commands
    ]


def _not_sent_after_stop() -> NoQuorumError:
    return NoQuorumError(
        "the command was not sent: the node has stopped; open a new node", reason="stopped"
    )
