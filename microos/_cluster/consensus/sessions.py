"""Sessions: registrations of a node in the log, renewed by the node and ended by the leader.

A session makes commands exactly-once and carries leases. Node and leader measure its ttl on
their own monotonic clocks, and the node measures a shorter time:

    node     sent ──────────────── ttl·(1 − drift) − margin ─▶ lost: locked blocks are cancelled
    leader        arrived ────────────────────────── ttl ────▶ Expire goes into the log

So the node stops using a lock before another node can get it, provided that the two clocks
drift apart by less than `CLOCK_DRIFT_MAX`. Three rules ensure this:

- The leader acknowledges a keep-alive only after a round of heartbeats that began after its
  arrival. So a deposed leader acknowledges none.
- Once an expiry is proposed, no keep-alive of that session is acknowledged.
- A lost session stays lost, whatever acknowledgement arrives later.

A new leader gives every session its full ttl from its own first commit. Failovers alone could
therefore keep a dead session alive for ever. To prevent this, the leader writes a checkpoint of
the remaining time to the log once a session has been silent for half its ttl. Such a session is
acknowledged again only after the checkpoint has been cleared in the log. Suspicions of gossip
neither end nor extend a session.

The node renews a session early enough to survive a lost message or an election
(`renewal_interval`). It lets a session expire that has held no lock for one ttl. If it can prove
that its last process has ended, it ends the sessions of that process with its own first one.

A session that carries leases is renewed only right after the application's event loop has had a
turn. To the cluster, a hung event loop therefore looks like a suspended process.

A keep-alive goes to the leader. If the previous one went unacknowledged, or the node knows no
leader, another member forwards a second one, so that a single broken link costs no lease. The route
doesn't affect safety, because the node counts from the moment it sent the keep-alive.

Source: Ongaro, dissertation §6.3; Burrows, "The Chubby lock service" (OSDI 2006) §2.8.
"""

from collections.abc import Awaitable, Callable
from math import ceil, inf, log
from typing import Annotated, Protocol

import msgspec
import trio

from microos._base import limits
from microos._base.codec import Decoder, encode
from microos._base.types import BootId, Index, NodeId, SessionId, Term
from microos._cluster.runtime import Runtime
from microos._net.wire import Channel
from microos.errors import NoQuorumError, OverloadedError, UnavailableError, UncertainError
from microos.raft.composite import Machines
from microos.raft.entry import Command
from microos.raft.machine import Refused
from microos.raft.sessions import (
    Checkpoint,
    Expire,
    Open,
    Opened,
    SessionChanged,
    SessionEnded,
    SessionOpened,
    decode_system_result,
)
from microos.rpc.messages import Answer
from microos.settings import RaftSettings

CLOCK_DRIFT_MAX = 0.10
"""The largest relative difference between the rates of two clocks under which leases are safe."""

MARGIN = 0.05
"""The node stops this long before its deadline, so that the locked block has time to end [s]."""

SUBMIT = "microos.submit"
"""Endpoint on the leader that commits a command for a node whose disk is full or hangs."""

TTL_MIN_ELECTIONS = 2.0
"""Shortest ttl of a session, in election timeouts: an election must not end it."""

EXACT_TTLS = 16
TTL_STEP = 1.25
"""The first 16 different ttls get one session each. Further ttls are rounded up to a power of
this step, so that they share sessions."""

Attempt = Callable[[NodeId, str, bytes, float], Awaitable[Answer]]
"""Calls an endpoint of a node: (node, endpoint, body, deadline)."""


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
    async def submit(self, command: Command, deadline: float) -> bytes: ...
    async def barrier(self, deadline: float) -> Index: ...
    def propose_as_leader(self, command: Command) -> bool: ...


_Ids = Annotated[tuple[SessionId, ...], msgspec.Meta(max_length=limits.SESSION_WINDOW)]
_Origin = Annotated[NodeId, msgspec.Meta(max_length=32)]


class KeepAlive(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Renews sessions. The leader responds, and any other member forwards it to the leader."""

    number: int
    sessions: _Ids
    origin: _Origin = NodeId("")
    """The owner of the sessions, if a member has forwarded the message."""


class KeepAliveAnswer(msgspec.Struct, frozen=True, array_like=True, tag=2):
    number: int
    renewed: _Ids
    gone: _Ids
    """Sessions that are no longer in the log."""
    origin: _Origin = NodeId("")
    """The node to which the receiver must forward this response."""


_decode: Decoder[KeepAlive | KeepAliveAnswer] = Decoder(KeepAlive | KeepAliveAnswer)


class EventLoopHung(msgspec.Struct, frozen=True):
    """The application's event loop is blocked, so its leases are about to expire."""

    advice: str = (
        "locks, leaderships and partitions aren't renewed until the event loop responds; move "
        "blocking calls to a thread or a `def` handler"
    )


def renewal_interval(ttl: float, election_timeout: float) -> float:
    """Return the time from one renewal of a session to the next [s].

    The rest of the ttl covers an election with its disk syncs, or the loss of a message. A ttl
    of many election timeouts is renewed three times.
    """
    spare = ttl - 1.5 * election_timeout
    return max(retry_interval(election_timeout), min(spare / 2, ttl / 3))


def retry_interval(election_timeout: float) -> float:
    """Return the time after which an unanswered renewal is repeated [s]."""
    return election_timeout / 4


class Session:
    """One session of this node."""

    def __init__(
        self, id: SessionId, ttl: float, deadline: float, now: Callable[[], float]
    ) -> None:
        self.id = id
        self.ttl = ttl
        self.deadline = deadline
        """The session is certainly valid until then, on the node's clock [s]."""
        self.released_at = inf
        """Time of the last release of a lock, on the node's clock [s]; inf before the first."""
        self._now = now
        self._ended = ""
        self._sequence = 0
        self._open: dict[int, None] = {}
        self._on_lost: dict[object, Callable[[], None]] = {}
        self.freed = trio.lowlevel.ParkingLot()

    @property
    def lost(self) -> str:
        """Why the session ended (`expired`, `revoked`), or an empty string. Final."""
        if not self._ended and self._now() >= self.deadline:
            self.end("expired")
        return self._ended

    def why_lost(self) -> str:
        """Return `lost` without calling the `on_lost` callbacks. Safe in every thread."""
        return self._ended or ("expired" if self._now() >= self.deadline else "")

    def renew(self, deadline: float) -> None:
        """Extend the deadline, unless the session is lost."""
        if not self.lost:
            self.deadline = max(self.deadline, deadline)

    def end(self, why: str) -> None:
        """End the session for good and call the `on_lost` callbacks."""
        if self._ended:
            return
        self._ended = why
        for callback in list(self._on_lost.values()):
            callback()

    def on_lost(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` once the session is lost; return a function that unregisters it."""
        key = object()
        self._on_lost[key] = callback
        if self.lost:
            callback()

        def unregister() -> None:
            self._on_lost.pop(key, None)
            self.released_at = self._now()

        return unregister

    @property
    def has_leases(self) -> bool:
        """Whether a lock, a waiter or a consumer is using the session."""
        return bool(self._on_lost)

    @property
    def is_unused(self) -> bool:
        """Whether no lock has used the session for one ttl."""
        return not self._on_lost and self._now() >= self.released_at + self.ttl

    # Sequence numbers, which make commands exactly-once.

    @property
    def in_flight(self) -> int:
        return len(self._open)

    def begin(self) -> int:
        """Return the next sequence number."""
        self._sequence += 1
        self._open[self._sequence] = None
        return self._sequence

    def finish(self, sequence: int) -> None:
        """Note that this sequence number will not be submitted again."""
        del self._open[sequence]
        self.freed.unpark()

    @property
    def answered(self) -> int:
        """All sequence numbers up to this one are answered, so their results may be forgotten."""
        return next(iter(self._open), self._sequence + 1) - 1


class Sessions:
    """All sessions of one node; on the leader also the deadlines of all nodes' sessions.

    Args:
        with_log: Returns the other live nodes that hold the log, which can forward keep-alives.
    """

    def __init__(
        self,
        *,
        runtime: Runtime,
        settings: RaftSettings,
        consensus: LogAccess,
        machines: Machines,
        node: NodeId,
        boot: BootId,
        send: Callable[[NodeId, Channel, bytes], bool],
        attempt: Attempt,
        with_log: Callable[[], list[NodeId]],
    ) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self._settings = settings
        self._consensus = consensus
        self._machines = machines
        self._node = node
        self._boot = boot
        self._send = send
        self._attempt = attempt
        self._with_log = with_log

        self._own: dict[float, Session] = {}
        """By ttl."""
        self._opening = trio.Lock()
        self._number = 0
        self._sent: dict[int, tuple[float, NodeId]] = {}
        """By number: when a keep-alive was sent, and to which node."""
        self._leader_is_silent = False
        """Whether the leader has yet to respond to the last keep-alive sent directly to it."""
        self._forwarder: NodeId | None = None
        """The member that forwards keep-alives, until one of them goes unacknowledged."""
        self._forwarder_turn = 0
        self._notified = trio.Event()
        self._opened = trio.Event()
        self._has_logged_hang = False

        self._term = Term(0)
        self._leading = False
        self._deadlines: dict[SessionId, float] = {}
        self._unsettled: dict[SessionId, None] = {}
        self._deadlines_moved = trio.Event()
        self._nursery: trio.Nursery | None = None

    def move(self, consensus: LogAccess, machines: Machines) -> None:
        """Continue with another part in the same Raft group, because this node's role changes."""
        self._consensus, self._machines = consensus, machines
        self._leading = False

    # The side of the node that owns the sessions.

    async def get(self, ttl: float, deadline: float) -> Session:
        """Return this node's session with that ttl, opening one if there is none.

        Args:
            ttl: At least two election timeouts are used [s]. If the locks of this node have many
                different ttls, it is raised by up to a quarter.
            deadline: On the node's clock [s].

        Raises:
            NoQuorumError, UncertainError, OverloadedError: The session was not opened in time.
        """
        ttl = max(ttl, TTL_MIN_ELECTIONS * self._consensus.election_timeout)
        session = self._usable(ttl)
        if session is not None:
            return session
        with self._clock.timeout_at(deadline) as scope:
            async with self._opening:
                ttl = self._shared_ttl(ttl)
                session = self._usable(ttl)
                if session is None:
                    session = await self._open(ttl, deadline)
                    self._own[ttl] = session
                    self._notified.set()
                    self._opened.set()
                return session
        assert scope.cancelled_caught
        raise NoQuorumError(f"no session could be opened in time: {self._consensus.reason()}")

    def _shared_ttl(self, ttl: float) -> float:
        """Return the ttl of the session to use."""
        if ttl in self._own or len(self._own) < EXACT_TTLS:
            return ttl
        return max(ttl, TTL_STEP ** ceil(log(ttl, TTL_STEP)))

    def _usable(self, ttl: float) -> Session | None:
        session = self._own.get(ttl)
        return None if session is None or session.lost else session

    async def _open(self, ttl: float, deadline: float) -> Session:
        if len(self._own) >= limits.SESSION_WINDOW:
            raise OverloadedError(
                f"locks with {len(self._own)} different ttls are held or waited for; "
                "use the same ttl for more of them"
            )
        sent = self._clock.now()
        nonce = self._runtime.random("sessions").randrange(1 << 62)
        ended: tuple[SessionId, ...] = ()
        if self._runtime.disk.predecessor_ended:
            known = self._machines.sessions().items()
            earlier = [s for s, i in known if i.node == self._node and i.boot != self._boot]
            ended = tuple(earlier[: limits.SESSION_WINDOW])
        body = encode(Open(ttl, self._node, self._boot, ended))
        answer = await self._submit(Command(0, 0, nonce, 0, body), deadline)
        match decode_system_result(answer):
            case Opened(session):
                return Session(session, ttl, self._until(sent, ttl), self._clock.now)
            case Refused() as refusal:
                raise refusal.to_error()
            case other:
                raise AssertionError(f"expected an answer to open, found {other!r}")

    def _until(self, sent: float, ttl: float) -> float:
        return sent + ttl * (1.0 - CLOCK_DRIFT_MAX) - MARGIN

    async def submit(
        self,
        machine: int,
        body: bytes,
        session: Session,
        deadline: float,
        *,
        at_leader: bool = False,
    ) -> bytes:
        """Commit one command exactly once under a session; return the machine's answer.

        Args:
            machine: Number of the replicated machine.
            body: The command.
            session: A session of this node.
            deadline: On the node's clock [s].
            at_leader: Get the answer from the leader, so that this node's disk is not needed. If
                no leader is known, another member is asked.
        """
        while session.in_flight >= limits.SESSION_WINDOW // 2:
            with self._clock.timeout_at(deadline) as scope:
                await session.freed.park()
            if scope.cancelled_caught:
                raise NoQuorumError(f"not sent: {self._consensus.reason()}")
        sequence = session.begin()
        try:
            command = Command(machine, session.id, sequence, session.answered, body)
            if not at_leader:
                return await self._submit(command, deadline)
            leader = self._consensus.leader or self._choose_forwarder()
            if leader is None:
                raise NoQuorumError(f"not sent: {self._consensus.reason()}")
            return (await self._attempt(leader, SUBMIT, encode(command), deadline)).body
        finally:
            session.finish(sequence)

    async def _submit(self, command: Command, deadline: float) -> bytes:
        was_sent = False
        while True:
            consensus = self._consensus
            try:
                return await consensus.submit(command, deadline)
            except UncertainError:
                if consensus is self._consensus:
                    raise
                was_sent = True
            except UnavailableError as error:
                if consensus is self._consensus:
                    if was_sent:
                        raise UncertainError(
                            "the command was sent before this node's role changed, so it may still "
                            f"commit, but it could not be confirmed: {error}"
                        ) from error
                    raise
            # This node's role has changed. The command is applied only once if it is repeated.

    def notify(self) -> None:
        """Renew the sessions now, because there is a new leader."""
        self._notified.set()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Renew this node's sessions; on the leader, end the sessions that are not renewed."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            nursery.start_soon(self._keep_alive)
            nursery.start_soon(self._watch_own)

    async def _keep_alive(self) -> None:
        """Renew all sessions in one message when one is due; repeat it until it is answered."""
        while True:
            has_new_leader = self._notified.is_set()
            self._notified = trio.Event()
            now = self._clock.now()
            self._forget_unused()
            due = [self._due_at(session) for session in self._own.values()]
            retry = now + retry_interval(self._consensus.election_timeout)
            if due and (has_new_leader or min(due) <= now):
                renewable = await self._renewable(retry)
                if renewable:
                    self._renew(tuple(session.id for session in renewable))
            with self._clock.timeout_at(
                min((at if at > now else retry for at in due), default=inf)
            ):
                await self._notified.wait()

    async def _renewable(self, deadline: float) -> list[Session]:
        """Return the sessions to renew: those with leases only if the event loop responds."""
        with self._clock.timeout_at(deadline) as scope:
            await self._runtime.loop.probe()
        own = [session for session in self._own.values() if not session.lost]
        if not scope.cancelled_caught:
            self._has_logged_hang = False
            return own
        now = self._clock.now()
        if not self._has_logged_hang and any(
            session.has_leases and session.deadline - now < session.ttl / 2 for session in own
        ):
            self._has_logged_hang = True
            self._runtime.observe("node", EventLoopHung())
        return [session for session in own if not session.has_leases]

    def _forget_unused(self) -> None:
        """Stop renewing sessions that have ended or that no lock uses any more.

        This bounds the number of sessions by the number of locks held. It also ends a lock whose
        release cannot be committed.
        """
        for session in list(self._own.values()):
            if session.is_unused:
                session.end("expired")
            if session.lost:
                del self._own[session.ttl]

    def _due_at(self, session: Session) -> float:
        """Return the time of the next renewal, counted from the last answered one."""
        renewed = session.deadline - self._until(0.0, session.ttl)
        return renewed + renewal_interval(session.ttl, self._consensus.election_timeout)

    def _renew(self, ids: tuple[SessionId, ...]) -> None:
        leader = self._consensus.leader
        if leader != self._node and (self._leader_is_silent or not leader):
            forwarder, self._forwarder = self._choose_forwarder(), None
            if forwarder is not None:
                self._send_keep_alive(forwarder, ids)
        if leader:
            self._leader_is_silent = True
            self._send_keep_alive(leader, ids)

    def _choose_forwarder(self) -> NodeId | None:
        """Return the member whose last forwarded keep-alive succeeded, or else the next in turn."""
        members = [node for node in self._with_log() if node != self._consensus.leader]
        if self._forwarder in members:
            return self._forwarder
        self._forwarder_turn += 1
        # The boot id spreads the nodes of a large cluster over the members.
        return members[(self._boot + self._forwarder_turn) % len(members)] if members else None

    def _send_keep_alive(self, to: NodeId, ids: tuple[SessionId, ...]) -> None:
        self._number += 1
        self._sent[self._number] = self._clock.now(), to
        while len(self._sent) > 128:
            del self._sent[next(iter(self._sent))]
        message = KeepAlive(self._number, ids)
        if to == self._node:
            self._arrived(message, self._node)
        else:
            self._send(to, Channel.SESSION, encode(message))

    async def _watch_own(self) -> None:
        """End each session at its deadline, even if no code checks it."""
        while True:
            self._opened = trio.Event()
            live = [s for s in self._own.values() if not s.lost]
            at = min((s.deadline for s in live), default=inf)
            with self._clock.timeout_at(at):
                await self._opened.wait()

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Process one frame of the session channel.

        Raises:
            RemoteProtocolError: The frame breaks the protocol.
        """
        message, leader = _decode(body), self._consensus.leader
        match message:
            case KeepAlive() if leader == self._node:
                # A client must not keep the sessions of others alive.
                if not message.origin or sender in self._machines.configuration.members():
                    self._arrived(message, sender)
            case KeepAlive(origin="") if leader and leader != sender:
                self._forward(message, leader, origin=sender)
            case KeepAliveAnswer(origin=""):
                self._answered(message, sender)
            case KeepAliveAnswer() if sender == leader and message.origin != self._node:
                self._forward(message, message.origin, origin=NodeId(""))
            case _:
                pass  # The owner of the sessions retries.

    def _forward(self, message: KeepAlive | KeepAliveAnswer, to: NodeId, origin: NodeId) -> None:
        self._send(to, Channel.SESSION, encode(msgspec.structs.replace(message, origin=origin)))

    def _answered(self, answer: KeepAliveAnswer, sender: NodeId) -> None:
        sent, to = self._sent.get(answer.number, (0.0, None))
        if to != sender:
            return
        del self._sent[answer.number]
        if sender == self._consensus.leader:
            self._leader_is_silent = False
        else:
            self._forwarder = sender
        for session in self._own.values():
            if session.id in answer.renewed:
                session.renew(self._until(sent, session.ttl))
            elif session.id in answer.gone:
                session.end("expired")

    def on_event(self, event: object) -> None:
        """Process an event of the system machine."""
        match event:
            case SessionOpened(session, info):
                if self._leading:
                    self._deadlines[session] = self._clock.now() + info.ttl
                    self._deadlines_moved.set()
            case SessionChanged(session):
                self._unsettled.pop(session, None)
                self._deadlines_moved.set()  # The leader ignored its deadline while unsettled.
            case SessionEnded(session):
                self._deadlines.pop(session, None)
                self._unsettled.pop(session, None)
                self._lose(session)

    def restored(self) -> None:
        """End the sessions that are missing in a newly restored snapshot."""
        known = self._machines.sessions()
        for session in list(self._own.values()):
            if session.id not in known:
                self._lose(session.id)

    def _lose(self, id: SessionId) -> None:
        for session in self._own.values():
            if session.id == id:
                session.end("expired")

    def end(self) -> None:
        """End all sessions of this node, because the log that has them is gone."""
        for session in self._own.values():
            session.end("expired")
        self._own.clear()

    # The side of the leader.

    def lead(self, term: Term) -> None:
        """Begin to measure the deadlines of all sessions, because this node now leads `term`."""
        self._term = term
        self._leading = False
        self._deadlines.clear()
        self._unsettled.clear()
        assert self._nursery is not None
        self._nursery.start_soon(self._lead, term)

    async def _lead(self, term: Term) -> None:
        if not await self._confirm(term):
            return
        now = self._clock.now()
        for id, info in self._machines.sessions().items():
            left = info.ttl if info.checkpoint is None else info.checkpoint
            self._deadlines[id] = now + left
        self._leading = True
        while self._consensus.leads(term):
            await self._sleep_until_due()
            if (self._due() or self._silent()) and await self._confirm(term):
                # Sessions may have been renewed during the confirmation, so compute both again.
                self._expire(self._due())
                self._checkpoint(self._silent())
        if self._term == term:
            self._leading = False

    async def _confirm(self, term: Term) -> bool:
        """Return whether a majority confirms, in a new round, that this node leads `term`."""
        while self._consensus.leads(term):
            try:
                until = self._clock.now() + self._consensus.election_timeout
                await self._consensus.barrier(until)
            except NoQuorumError:
                continue
            return self._consensus.leads(term)
        return False

    async def _sleep_until_due(self) -> None:
        known = self._machines.sessions()
        ends = [d for id, d in self._deadlines.items() if id not in self._unsettled]
        silences = [
            self._deadlines[id] - info.ttl / 2
            for id, info in known.items()
            if info.checkpoint is None and id in self._deadlines and id not in self._unsettled
        ]
        # Leadership may end while nothing is due, so never sleep for long.
        far = self._clock.now() + 10 * self._settings.election_timeout_max
        at = min([far, *ends, *silences])
        self._deadlines_moved = trio.Event()
        with self._clock.timeout_at(at):
            await self._deadlines_moved.wait()
        late = self._clock.now() - at
        if late > self._settings.heartbeat_interval:
            # This process was suspended, so keep-alives may wait in its buffers.
            for id in self._deadlines:
                self._deadlines[id] += late

    def _due(self) -> tuple[SessionId, ...]:
        """Return the sessions whose deadline has passed."""
        now = self._clock.now()
        return tuple(
            id for id, d in self._deadlines.items() if d <= now and id not in self._unsettled
        )[: limits.SESSION_WINDOW]

    def _silent(self) -> tuple[SessionId, ...]:
        """Return the sessions that need a checkpoint: silent for half their ttl."""
        now = self._clock.now()
        return tuple(
            id
            for id, info in self._machines.sessions().items()
            if info.checkpoint is None
            and id not in self._unsettled
            and self._deadlines.get(id, inf) - info.ttl / 2 <= now
        )[: limits.SESSION_WINDOW]

    def _expire(self, due: tuple[SessionId, ...]) -> None:
        if due and self._propose(Expire(due)):
            self._unsettled.update(dict.fromkeys(due))

    def _checkpoint(self, silent: tuple[SessionId, ...]) -> None:
        now = self._clock.now()
        for id in silent:
            left = max(0.0, self._deadlines[id] - now)
            if self._propose(Checkpoint(id, min(left, self._machines.sessions()[id].ttl))):
                self._unsettled[id] = None

    def _propose(self, command: Expire | Checkpoint) -> bool:
        """Propose a command, provided that this node still leads; it is never forwarded."""
        nonce = self._runtime.random("sessions").randrange(1 << 62)
        return self._consensus.propose_as_leader(Command(0, 0, nonce, 0, encode(command)))

    def _arrived(self, message: KeepAlive, sender: NodeId) -> None:
        # Answer even before the new leader has set its deadlines (`_leading`). After an election a
        # session has little of its ttl left.
        if self._consensus.waiting_reads >= limits.INBOX:
            return  # The sender repeats it.
        if self._consensus.leads(self._term) and self._nursery is not None:
            arrival = self._clock.now()
            self._nursery.start_soon(self._acknowledge, message, sender, arrival, self._term)

    async def _acknowledge(
        self, message: KeepAlive, sender: NodeId, arrival: float, term: Term
    ) -> None:
        if not await self._confirm(term):
            return
        known = self._machines.sessions()
        gone = tuple(id for id in message.sessions if id not in known)
        # Only the node that has opened a session keeps it alive.
        owner = message.origin or sender
        own = [id for id in message.sessions if id in known and known[id].node == owner]
        heard = [id for id in own if id not in self._unsettled]
        renewed = tuple(id for id in heard if known[id].checkpoint is None)
        for id in heard:
            until = arrival + known[id].ttl
            self._deadlines[id] = max(self._deadlines.get(id, -inf), until)
            if known[id].checkpoint is not None and self._propose(Checkpoint(id, None)):
                self._unsettled[id] = None
        answer = KeepAliveAnswer(message.number, renewed, gone, message.origin)
        if sender == self._node:
            self._answered(answer, sender)
        else:
            self._send(sender, Channel.SESSION, encode(answer))
