"""The leader's side of sessions: acknowledges keep-alives and expires unrenewed sessions.

See `driver.py` for the session owner's side and for the rules that make leases safe.

Threads: node only.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Annotated, Protocol

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode
from microos._base.ordered_set import OrderedSet
from microos._base.types import Index, NodeId, SessionId, Term
from microos._kernel.calls.driver import CallDriver
from microos._kernel.consensus.sessions.batch import CommandBatch
from microos._kernel.local.runtime import Runtime
from microos.errors import NoQuorumError
from microos.raft.composite import SYSTEM, CompositeStateMachine
from microos.raft.entry import NO_SESSION, LogCommand
from microos.raft.sessions import (
    CheckpointSession,
    ExpireSessions,
    SessionChanged,
    SessionEnded,
    SessionOpened,
)
from microos.settings import RaftSettings

CONFIRM_TIMEOUT = 10
"""Election timeouts for which the leader waits for a confirmation, before it drops a keep-alive.

In an overloaded cluster, a heartbeat round can take several, and starting over would never succeed.
"""


class LogAccess(Protocol):
    """The part of the Raft group that sessions use."""

    @property
    def leader(self) -> NodeId | None: ...
    @property
    def election_timeout(self) -> float: ...
    @property
    def waiting_reads(self) -> int: ...
    def leads(self, term: Term | None = None) -> bool: ...
    def reason(self) -> str: ...
    async def barrier(self, deadline: float) -> Index: ...
    def propose_as_leader(self, command: LogCommand) -> bool: ...

    def forget_commits(self, calls: CallDriver) -> None:
        """Drop whatever is left of the batches of a data path that is being closed.

        An exception from a signal handler can strike between `post` and the sender's record of it,
        and then nobody would ever cancel the batch. Threads: any.
        """

    def post(self, batch: CommandBatch) -> Callable[[], None]:
        """Start committing a batch from its sender's thread, and return a function that cancels it.

        Lost commands are resent with the same (session, sequence), so each is applied at most once.
        The batch finishes by its deadline, possibly before this method returns. If it succeeds,
        its effects are visible to this node's reads. Otherwise, the outcome is one of these:

        - `NoQuorumError`: No leader or member was known, so the commands were never sent.
        - `UncertainError`: The commands were sent but timed out. They may still commit.
        - `OverloadedError`: A queue stayed full until the deadline, so they were never sent.
        - `LimitError`: A command is too large, or the disk is full.
        """


_Ids = Annotated[tuple[SessionId, ...], msgspec.Meta(max_length=limits.SESSION_WINDOW)]

_Origin = Annotated[NodeId, msgspec.Meta(max_length=32)]


class KeepAliveRequest(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Renews sessions. The leader responds, and any other member forwards it to the leader."""

    number: int
    sessions: _Ids
    origin: _Origin = NodeId("")
    """The owner of the sessions, if a member has forwarded the message."""


class KeepAliveResponse(msgspec.Struct, frozen=True, array_like=True, tag=2):
    number: int
    renewed: _Ids
    gone: _Ids
    """The requested sessions that no longer exist in the replicated state."""
    origin: _Origin = NodeId("")
    """The node to which the receiver must forward this response."""


@dataclass(eq=False, repr=False)
class SessionExpiry:
    """Tracks the deadlines of all nodes' sessions while this node is the leader.

    Args:
        respond: Sends a keep-alive response to the node that made the request.
        check_link: Checks the link to a silent node, which may be unable to dial a replacement.
    """

    _runtime: Runtime
    _settings: RaftSettings
    _consensus: LogAccess
    _state_machines: CompositeStateMachine
    _respond: Callable[[KeepAliveResponse, NodeId], None]
    _check_link: Callable[[NodeId], None]

    def __post_init__(self) -> None:
        self._clock = self._runtime.clock
        self._term = Term(0)
        self._leading = False
        """Whether this node leads, and has initialized the deadlines in its term."""
        self._deadlines: dict[SessionId, float] = {}
        self._unsettled: OrderedSet[SessionId] = OrderedSet()
        """The sessions whose expiry or checkpoint has been proposed, but not yet applied."""
        self._deadlines_moved = ResettableEvent()
        self.nursery: trio.Nursery | None = None

    def on_event(self, event: object) -> None:
        """Process an event from the system state machine."""
        match event:
            case SessionOpened(session, info):
                if self._leading:
                    self._deadlines[session] = self._clock.now() + info.ttl
                    self._deadlines_moved.set()
            case SessionChanged(session):
                self._unsettled.discard(session)
                # Recheck the deadlines, because a session can't expire while an update to it is
                # pending.
                self._deadlines_moved.set()
            case SessionEnded(session):
                self._deadlines.pop(session, None)
                self._unsettled.discard(session)

    def lead(self, term: Term) -> None:
        """Start tracking all sessions' deadlines, because this node became leader in `term`."""
        self._term = term
        self._leading = False
        self._deadlines.clear()
        self._unsettled.clear()
        if self.nursery is not None:  # Otherwise, this node is stopping.
            self.nursery.start_soon(self._lead, term)

    def receive(self, message: KeepAliveRequest, sender: NodeId) -> None:
        """Acknowledge a keep-alive once a majority has confirmed that this node is the leader."""
        # Respond even if this leader hasn't initialized its deadlines yet (`_leading`), because
        # sessions are close to expiring after an election.
        if self._consensus.waiting_reads >= limits.INBOX:
            return  # The sender will retry.
        if self._consensus.leads(self._term) and self.nursery is not None:
            arrival = self._clock.now()
            self.nursery.start_soon(self._acknowledge, message, sender, arrival, self._term)

    async def _lead(self, term: Term) -> None:
        """Expire and checkpoint sessions for as long as this node is the leader of `term`."""
        # The confirmation also applies every session that an earlier leader has committed.
        while not await self._confirm(term):
            if not self._consensus.leads(term):
                return
        now = self._clock.now()
        for session_id, info in self._state_machines.sessions().items():
            remaining = info.ttl if info.checkpoint is None else info.checkpoint
            self._deadlines[session_id] = now + remaining
        self._leading = True
        while self._consensus.leads(term):
            wake_at = self._next_check()
            self._deadlines_moved.clear()
            with self._clock.timeout_at(wake_at):
                await self._deadlines_moved.wait()
            self._extend_if_suspended(wake_at)

            if (self._due() or self._silent()) and await self._confirm(term):
                # Recompute both lists, because sessions may have been renewed while leadership was
                # being confirmed.
                self._expire(self._due())
                self._checkpoint(self._silent())
        if self._term == term:  # Otherwise, the flag belongs to a later term's task.
            self._leading = False

    async def _confirm(self, term: Term) -> bool:
        """Return whether a fresh heartbeat round confirms this node as the leader of `term`."""
        if not self._consensus.leads(term):
            return False
        timeout = CONFIRM_TIMEOUT * self._consensus.election_timeout
        try:
            await self._consensus.barrier(self._clock.now() + timeout)
        except NoQuorumError:
            return False
        return self._consensus.leads(term)

    def _next_check(self) -> float:
        """Return when the next session must be expired or checkpointed."""
        # Cap the sleep duration, so that we detect loss of leadership even if no session is due to
        # expire.
        wake_at = self._clock.now() + 10 * self._settings.election_timeout_max
        sessions = self._state_machines.sessions()
        for session_id, deadline in self._deadlines.items():
            if session_id in self._unsettled:
                continue  # Nothing more can be done until its pending change has been applied.
            wake_at = min(wake_at, deadline)
            info = sessions.get(session_id)
            if info is not None and info.checkpoint is None:
                # A checkpoint is due once half of the TTL has passed without a renewal.
                wake_at = min(wake_at, deadline - info.ttl / 2)
        return wake_at

    def _extend_if_suspended(self, wake_at: float) -> None:
        """Extend all deadlines if this process has woken up much later than `wake_at`.

        The process was then suspended, so unread keep-alives may still be in the socket buffers.
        """
        overslept = self._clock.now() - wake_at
        if overslept > self._settings.heartbeat_interval:
            for session_id in self._deadlines:
                self._deadlines[session_id] += overslept

    def _due(self) -> tuple[SessionId, ...]:
        """Return the sessions whose deadline has passed."""
        now = self._clock.now()
        due = [
            session_id
            for session_id, deadline in self._deadlines.items()
            if deadline <= now and session_id not in self._unsettled
        ]
        return tuple(due[: limits.SESSION_WINDOW])

    def _silent(self) -> tuple[SessionId, ...]:
        """Return the sessions that need a checkpoint because half their TTL passed unrenewed."""
        now = self._clock.now()
        silent = []
        for session_id, info in self._state_machines.sessions().items():
            if info.checkpoint is not None or session_id in self._unsettled:
                continue
            if self._deadlines.get(session_id, inf) - info.ttl / 2 <= now:
                silent.append(session_id)
        return tuple(silent[: limits.SESSION_WINDOW])

    def _expire(self, due: tuple[SessionId, ...]) -> None:
        if due and self._propose(ExpireSessions(due)):
            self._unsettled.update(due)

    def _checkpoint(self, silent: tuple[SessionId, ...]) -> None:
        now = self._clock.now()
        for session_id in silent:
            info = self._state_machines.sessions()[session_id]
            self._check_link(info.node_id)
            remaining = max(0.0, self._deadlines[session_id] - now)
            if self._propose(CheckpointSession(session_id, min(remaining, info.ttl))):
                self._unsettled.add(session_id)

    def _propose(self, command: ExpireSessions | CheckpointSession) -> bool:
        """Propose a command if this node is still the leader. The command is never forwarded."""
        nonce = self._runtime.random("sessions").randrange(1 << 62)
        return self._consensus.propose_as_leader(
            LogCommand(SYSTEM, NO_SESSION, sequence=nonce, acknowledged=0, body=encode(command))
        )

    async def _acknowledge(
        self, message: KeepAliveRequest, sender: NodeId, arrival: float, term: Term
    ) -> None:
        """Renew the sessions of a keep-alive, and tell their owner which ones it can rely on."""
        # A deposed leader must not respond, because its successor may be expiring the sessions.
        if not await self._confirm(term):
            return

        owner = message.origin or sender  # `origin` is only set if `sender` has forwarded it.
        # A session that ends up in neither list stays unconfirmed, so its owner tries again.
        sessions = self._state_machines.sessions()
        renewed: list[SessionId] = []
        gone: list[SessionId] = []
        for session_id in message.sessions:
            info = sessions.get(session_id)
            if info is None:
                gone.append(session_id)
            elif info.node_id != owner:
                pass  # Only the node that opened a session can renew it.
            elif session_id in self._unsettled:
                pass  # An expiry or a checkpoint has been proposed, and may still commit.
            elif info.checkpoint is not None:
                # The log says that only part of the TTL is left, and a new leader would go by that.
                # The owner can't rely on a full TTL until that checkpoint has been removed.
                self._extend(session_id, arrival + info.ttl)
                self._remove_checkpoint(session_id)
            else:
                self._extend(session_id, arrival + info.ttl)
                renewed.append(session_id)

        response = KeepAliveResponse(message.number, tuple(renewed), tuple(gone), message.origin)
        self._respond(response, sender)

    def _extend(self, session_id: SessionId, deadline: float) -> None:
        # Keep-alives can be confirmed out of order, so a deadline must never move backward.
        self._deadlines[session_id] = max(self._deadlines.get(session_id, -inf), deadline)

    def _remove_checkpoint(self, session_id: SessionId) -> None:
        if self._propose(CheckpointSession(session_id, None)):
            self._unsettled.add(session_id)
