"""Sessions, which a node registers in the log and renews, and which the leader expires.

A session holds leases and provides exactly-once semantics for commands. The owning node and the
leader each measure the session's TTL on their own monotonic clock, and the node considers the
session expired earlier than the leader does:

    node     sent ──────────────── ttl·(1 − drift) − margin ─▶ lost: locked blocks are cancelled
    leader        arrived ────────────────────────── ttl ────▶ ExpireSessions is proposed

The node therefore stops using a lock before another node can acquire it, provided that the two
clock rates differ by less than `DerivedTimeouts.clock_drift_max`. Three rules ensure this:

- The leader acknowledges a keep-alive only after completing a heartbeat round that started after
  the keep-alive arrived, so a deposed leader never acknowledges one.
- Once a session's expiry has been proposed, none of its keep-alives are acknowledged.
- A lost session stays lost, even if an acknowledgement arrives later.

If a whole machine is suspended, so is its leader, which then expires nothing. A session of the
kind `outlasts_suspension` therefore doesn't count the time for which its process was suspended, and
lets the leader decide: an acknowledgement proves that the session has never ended. Until a response
arrives, somebody else may have its leases. Running tasks can accept that, whereas locks can't.
Celery's tasks accept it for any length of time (`NodeSession.outlasts_outages`).

A new leader resets every session's TTL when it commits its first entry, so repeated failovers could
keep a dead session alive forever. To prevent that, the leader checkpoints a session's remaining
time in the Raft log once the session hasn't been renewed for half its TTL. Further keep-alives for
that session aren't acknowledged until the checkpoint's removal has been committed. Gossip suspicion
neither ends nor extends a session.

The node renews a session early enough to survive a lost message or an election
(`renewal_interval`), and stops renewing it once no lock has used it for a full TTL. If the node can
prove that its previous process has exited, opening a new session also ends the sessions of the
previous process. The member of a shared directory has better proof, and closes the sessions itself
(`_hosting/workers/sharing.py`).

A session that its node considers lost may live on in the log, especially after a quorum outage.
Each holder therefore gives its lease back once its code has ended (`ReplicatedLog.give_back`).

A session that holds leases is renewed only if the application's event loop has just proved
responsive. To the cluster, a hung event loop therefore looks like a suspended process.

Keep-alives are sent directly to the leader. If the previous keep-alive wasn't acknowledged, or no
leader is known, a second copy is sent through another member, so that a single broken link
doesn't cause a lease to expire. The route has no effect on safety, because the node measures the
TTL from the moment it sent the keep-alive. Every keep-alive also checks its link, so that a
silently dropped connection is replaced while most of the lease remains
(`_kernel/net/resumption.py`).

Source: Ongaro, dissertation §6.3; Burrows, "The Chubby lock service" (OSDI 2006) §2.8.

Threads: node only.
"""

from collections.abc import Callable, Collection
from math import ceil, inf, log
from typing import NamedTuple

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder, encode
from microos._base.telemetry.log_record import log_event
from microos._base.timing.duration import DerivedTimeouts
from microos._base.types import BootId, NodeId, SessionId
from microos._kernel.calls.data_path import DataPath
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.outgoing import Outcome
from microos._kernel.consensus.ask_member.chooser import MemberChooser
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.sessions.batch import CommandBatch
from microos._kernel.consensus.sessions.expiry import (
    KeepAliveRequest,
    KeepAliveResponse,
    LogAccess,
    SessionExpiry,
)
from microos._kernel.consensus.sessions.sender import CommandSender
from microos._kernel.consensus.sessions.session import NodeSession, SessionKind
from microos._kernel.net.wire import Channel
from microos.errors import MicroosError, NoQuorumError, OverloadedError
from microos.raft.composite import SYSTEM, CompositeStateMachine, StateMachineRestored
from microos.raft.sessions import (
    CloseSessions,
    OpenSession,
    OpenSessionResult,
    SessionEnded,
    decode_system_result,
)
from microos.raft.state_machine import CommandRejected

SUBMIT = "microos.submit"
"""The leader's endpoint that commits a command for a node whose disk is full or stalled."""

FORWARDER_BACKOFF = 30.0
"""Seconds for which a member is avoided after it fails to forward a keep-alive."""

EXACT_TTLS = 16
TTL_STEP = 1.25
"""The first `EXACT_TTLS` distinct TTLs each use a separate session. Any additional TTLs are rounded
up to a power of `TTL_STEP`, so that locks with similar TTLs can share a session.
"""

UNANSWERED_MAX = 128
"""The number of unacknowledged keep-alives whose late responses are still accepted."""

_decode: Decoder[KeepAliveRequest | KeepAliveResponse] = Decoder(
    KeepAliveRequest | KeepAliveResponse
)


class _KeepAlive(NamedTuple):
    sent_at: float
    suspended_before: float
    to: NodeId


class SessionManager:
    """Opens and renews a node's sessions. The leader's side is delegated to `expiry`."""

    def __init__(
        self, parts: GroupParts, consensus: LogAccess, state_machines: CompositeStateMachine
    ) -> None:
        runtime = parts.local.runtime
        self._runtime = runtime
        self._clock = runtime.clock
        self._settings = parts.local.settings.raft
        self._node = parts.local.node_id
        self._boot = parts.local.boot
        self._send = parts.transport.send_raft  # Renewals must overtake bulk transfers.
        self._check_link = parts.transport.links.check_alive
        self._calls = parts.transport.calls
        self._members = parts.members
        self._registry = parts.state_machines
        self._suspended = parts.starvation.seconds_suspended

        self._own: dict[tuple[float, SessionKind], NodeSession] = {}
        """This node's sessions, keyed by their TTL and kind."""
        parts.transport.links.watchdogs.shortest_lease = self._shortest_lease
        self._open_lock = trio.Lock()
        """Held while a session is opened, so that concurrent tasks share it."""

        self._keep_alive_number = 0
        """The number of the latest keep-alive."""
        self._sent: dict[int, _KeepAlive] = {}
        """The unacknowledged keep-alives, keyed by their numbers."""
        self._leader_is_silent = False
        """Whether the leader has yet to respond to the last keep-alive sent directly to it."""
        self._forwarder: NodeId | None = None
        """The member that forwards keep-alives. It is replaced if one isn't acknowledged."""
        self._forwarder_chooser = MemberChooser(
            self._clock, runtime.random("forwarders"), FORWARDER_BACKOFF
        )

        self._renewal_needed = ResettableEvent()
        """Wakes `_keep_alive`, because there is a new leader or a new session."""
        self._session_added = ResettableEvent()
        """Wakes `_watch_own`, because there is a new session."""
        self._has_logged_hang = False
        """Whether the current hang of the application's event loop has been logged."""
        self.sender = self._create_sender(self._calls, is_on_path=False)
        """Submits the commands of the node's thread."""

        # These three depend on this node's role, so they are set by `move`.
        self._consensus: LogAccess
        self._state_machines: CompositeStateMachine
        self.expiry: SessionExpiry
        self.move(consensus, state_machines)

    def move(self, consensus: LogAccess, state_machines: CompositeStateMachine) -> None:
        """Switch to another interface to the same Raft group, because this node's role changed."""
        self._consensus = consensus
        self._state_machines = state_machines
        self.expiry = SessionExpiry(
            self._runtime,
            self._settings,
            consensus,
            state_machines,
            self._respond,
            self._check_link,
        )

    async def get(self, ttl: float, deadline: float, kind: SessionKind = "plain") -> NodeSession:
        """Return this node's session with the given TTL, opening one if necessary.

        Args:
            ttl: The TTL in seconds. A TTL shorter than two election timeouts is raised to that
                minimum. If this node's locks use many distinct TTLs, the value is also rounded up
                by at most 25%.
            deadline: The deadline on the node's clock, in seconds.

        Raises:
            NoQuorumError, UncertainError, OverloadedError: If the session wasn't opened in time.
        """
        ttl = max(ttl, self._timeouts.ttl_min)
        session = self._usable(ttl, kind)
        if session is not None:
            return session
        with self._clock.timeout_at(deadline) as scope:
            async with self._open_lock:
                ttl = self._shared_ttl(ttl, kind)
                # Another task may have opened the session while this one waited for the lock.
                session = self._usable(ttl, kind)
                if session is None:
                    session = await self._open(ttl, kind, deadline)
                    # A restore may have been applied right after the session's entry, and before
                    # we resumed. `on_event` didn't know the session then, so it hasn't ended it.
                    while self._state_machines.last_restore.predates(session.id):
                        session = await self._open(ttl, kind, deadline)
                    self._own[ttl, kind] = session
                    self._renewal_needed.set()
                    self._session_added.set()
                return session
        assert scope.cancelled_caught
        raise NoQuorumError(f"timed out opening a session: {self._consensus.reason()}")

    def peek(self, ttl: float) -> NodeSession | None:
        """Return the session that `get` would, or None if that might have to wait. Threads: any."""
        session = self._own.get((max(ttl, self._timeouts.ttl_min), "plain"))
        return None if session is None or session.peek_lost() else session

    def _shared_ttl(self, ttl: float, kind: SessionKind) -> float:
        """Round `ttl` up if there are already too many distinct TTLs."""
        if (ttl, kind) in self._own or len(self._own) < EXACT_TTLS:
            return ttl
        return max(ttl, TTL_STEP ** ceil(log(ttl, TTL_STEP)))

    def _usable(self, ttl: float, kind: SessionKind) -> NodeSession | None:
        session = self._own.get((ttl, kind))
        return None if session is None or session.lost else session

    async def _open(self, ttl: float, kind: SessionKind, deadline: float) -> NodeSession:
        """Register a new session in the log, and return it."""
        if len(self._own) >= limits.SESSION_WINDOW:
            raise OverloadedError(
                f"too many distinct lock TTLs are in use on this node ({len(self._own)}); use the "
                "same TTL for multiple locks"
            )

        # Measure the lease from before the request, because the leader can't start its own timer
        # any earlier than that.
        sent_at = self._clock.now()

        # This command belongs to no session yet, so a random number identifies its result.
        nonce = self._runtime.random("sessions").randrange(1 << 62)
        command = OpenSession(
            ttl=ttl,
            node_id=self._node,
            boot=self._boot,
            ended=self._left_by_predecessor(),
            is_detached=kind == "detached",
        )
        result = await self.sender.submit(
            SYSTEM, encode(command), session=None, deadline=deadline, nonce=nonce
        )

        match decode_system_result(result):
            case OpenSessionResult(session_id):
                return NodeSession(
                    id=session_id,
                    ttl=ttl,
                    deadline=self._local_expiry(sent_at, ttl),
                    now=self._clock.now,
                    timeline=self._registry.timeline,
                    suspended=self._suspended if kind == "outlasts_suspension" else None,
                )
            case CommandRejected() as rejection:
                raise rejection.to_error()
            case other:
                raise AssertionError(f"expected an OpenSessionResult, got {other!r}")

    def _left_by_predecessor(self) -> tuple[SessionId, ...]:
        """Return the sessions of this node's earlier processes, if those have surely exited."""
        if self._runtime.is_shared or not self._runtime.disk.predecessor_ended:
            return ()
        session_ids = []
        for session_id, info in self._state_machines.sessions().items():
            is_predecessors = info.node_id == self._node and info.boot != self._boot
            if is_predecessors and not info.is_detached:
                session_ids.append(session_id)
        return tuple(session_ids[: limits.SESSION_WINDOW])

    def left_by(self, boots: Collection[BootId]) -> tuple[SessionId, ...]:
        """Return the sessions that protect nothing once these nodes' processes have exited."""
        sessions = self._state_machines.sessions().items()
        return tuple(id for id, info in sessions if info.boot in boots and not info.is_detached)

    async def close_left_by(
        self, boots: Collection[BootId], own: NodeSession, deadline: float
    ) -> None:
        """Close the sessions of exited processes, with a command in the session `own`."""
        # The IDs are looked up only once `own` exists. If the timeline is replaced from here on,
        # they may come to mean other sessions, but `own` then can't be used either.
        command = encode(CloseSessions(self.left_by(boots)))
        result = decode_system_result(await self.sender.submit(SYSTEM, command, own, deadline))
        if isinstance(result, CommandRejected):
            raise result.to_error()

    def is_in_log(self, session: NodeSession) -> bool:
        """Return whether the replicated state still has one of this node's sessions."""
        info = self._state_machines.sessions().get(session.id)
        # If the timeline has been replaced, the ID may now belong to an unrelated session.
        is_same_timeline = session.timeline == self._registry.timeline
        return is_same_timeline and info is not None and info.boot == self._boot

    def _local_expiry(self, sent: float, ttl: float) -> float:
        return sent + self._timeouts.lease(ttl)

    @property
    def _timeouts(self) -> DerivedTimeouts:
        """Threads: any."""
        return DerivedTimeouts(self._consensus.election_timeout)  # It grows with fsync latency.

    def sender_on(self, path: DataPath | None) -> CommandSender:
        """Return the sender of a data path, or that of the node's thread if `path` is None.

        Threads: any.
        """
        if path is None:
            return self.sender
        sender: CommandSender | None = path.parts.get(self)
        if sender is None:
            sender = path.parts[self] = self._create_sender(path.calls, is_on_path=True)
            path.on_close.append(sender.close)
            if path.is_closed:  # The node has just stopped, so nothing would enforce a deadline.
                sender.close()
        return sender

    def _shortest_lease(self) -> float:
        return min((each.ttl for each in self._own.values() if each.has_leases), default=inf)

    def _create_sender(self, calls: CallDriver, *, is_on_path: bool) -> CommandSender:
        """Threads: any."""
        return CommandSender(
            calls,
            self._registry,
            lambda: self._consensus,
            self._post_to_leader,
            is_on_path=is_on_path,
        )

    def _post_to_leader(self, batch: CommandBatch) -> Callable[[], None]:
        """Have the leader, or else another member, commit a command and return its result."""
        assert not batch.is_on_path
        (command,) = batch.commands
        leader = self._consensus.leader or self._choose_forwarder()
        if leader is None:
            batch.finish(NoQuorumError(f"the command was not sent: {self._consensus.reason()}"))
            return do_nothing

        def done(outcome: Outcome) -> None:
            batch.finish(outcome if isinstance(outcome, MicroosError) else [outcome.body])

        return self._calls.post(leader, SUBMIT, encode(command), batch.deadline, done)

    def notify(self) -> None:
        """Renew the sessions now, because there is a new leader."""
        self._renewal_needed.set()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Renew this node's sessions and, on the leader, expire those that aren't renewed."""
        async with trio.open_nursery() as nursery:
            self.expiry.nursery = nursery
            task_status.started()
            nursery.start_soon(self._keep_alive)
            nursery.start_soon(self._watch_own)
            # The links may deliver one more keep-alive while we stop. A nursery closes a turn
            # before its block ends, so we must withdraw it from within.
            try:
                await self._clock.sleep_until(inf)
            finally:
                self.expiry.nursery = None

    async def _keep_alive(self) -> None:
        """Renew all sessions in one message whenever any is due, retrying until acknowledged."""
        while True:
            has_new_leader = self._renewal_needed.is_set()
            self._renewal_needed.clear()
            now = self._clock.now()
            self._forget_unused()
            own = self._own.values()
            wake_at = min((self._next_attempt(session, now) for session in own), default=inf)
            if any(has_new_leader or self._due_at(session) <= now for session in own):
                renewable = await self._renewable(now + self._timeouts.renewal_retry)
                if renewable:
                    self._renew(tuple(session.id for session in renewable))
            with self._clock.timeout_at(wake_at):
                await self._renewal_needed.wait()

    def _next_attempt(self, session: NodeSession, now: float) -> float:
        """Return when to renew a session or, if that is already due, when to retry."""
        due = self._due_at(session)
        if due > now:
            return due
        return now + self._timeouts.renewal_backoff(now - due, session.deadline - now)

    async def _renewable(self, deadline: float) -> list[NodeSession]:
        """Return the sessions to renew, omitting those with leases if the event loop is hung.

        Args:
            deadline: The application's event loop counts as hung unless it responds by then.
        """
        with self._clock.timeout_at(deadline) as scope:
            await self._runtime.loop.ping()
        live = [session for session in self._own.values() if not session.lost]
        is_loop_responsive = not scope.cancelled_caught
        if is_loop_responsive:
            self._has_logged_hang = False
            return live

        self._warn_about_hang(live)
        # The leases are left to expire, so that a hung process can't hold its locks forever.
        return [session for session in live if not session.has_leases]

    def _warn_about_hang(self, sessions: list[NodeSession]) -> None:
        """Warn once per hang, and only when it has gone on long enough to endanger a lease."""
        now = self._clock.now()
        is_lease_at_risk = any(
            session.has_leases and session.deadline - now < session.ttl / 2 for session in sessions
        )
        if is_lease_at_risk and not self._has_logged_hang:
            self._has_logged_hang = True
            log_event(
                self._runtime.observe,
                "warning",
                "node.event_loop_hung",
                advice=(
                    "leases on locks, leader elections and partitions cannot be renewed while the "
                    "event loop is blocked; move blocking calls to a worker thread or a "
                    "synchronous (`def`) handler"
                ),
            )

    def _forget_unused(self) -> None:
        """Stop renewing sessions that have ended or are no longer used by any lock.

        This bounds the number of sessions by the number of locks held. It also ensures that a lock
        is eventually freed even if its release can't be committed.
        """
        for key, session in list(self._own.items()):
            if session.is_unused:
                session.end("expired")
            if session.lost:
                del self._own[key]

    def _due_at(self, session: NodeSession) -> float:
        """Return when the next renewal is due, based on the last acknowledged renewal."""
        renewed = session.deadline - self._local_expiry(0.0, session.ttl)
        return renewed + self._timeouts.renewal_interval(session.ttl)

    def _renew(self, ids: tuple[SessionId, ...]) -> None:
        """Send a keep-alive to the leader, and through a member too if that may not arrive."""
        leader = self._consensus.leader
        if leader != self._node and (self._leader_is_silent or not leader):
            forwarder = self._choose_forwarder()
            self._forwarder = None  # An acknowledgement reinstates it.
            if forwarder is not None:
                self._send_keep_alive(forwarder, ids)
        if leader:
            self._leader_is_silent = True
            self._send_keep_alive(leader, ids)

    def _choose_forwarder(self) -> NodeId | None:
        """Return the last member to forward a keep-alive successfully, or choose a new one."""
        members = [
            node_id for node_id in self._members.with_log() if node_id != self._consensus.leader
        ]
        if self._forwarder in members:
            return self._forwarder
        chosen = self._forwarder_chooser.choose(members)
        if chosen is not None:
            # Assume failure until an acknowledgement arrives.
            self._forwarder_chooser.report_failure(chosen)
        return chosen

    def _send_keep_alive(self, to: NodeId, ids: tuple[SessionId, ...]) -> None:
        self._keep_alive_number += 1
        self._sent[self._keep_alive_number] = _KeepAlive(self._clock.now(), self._suspended(), to)
        while len(self._sent) > UNANSWERED_MAX:
            del self._sent[next(iter(self._sent))]
        message = KeepAliveRequest(self._keep_alive_number, ids)
        if to == self._node:
            self.expiry.receive(message, self._node)
        else:
            self._send(to, Channel.SESSION, encode(message))

    async def _watch_own(self) -> None:
        """Expire each session at its deadline, even if no task is polling its status."""
        while True:
            self._session_added.clear()
            # Reading `lost` ends an overdue session, which cancels the blocks that depend on it.
            live = [session for session in self._own.values() if not session.lost]
            next_deadline = min((session.gives_up_at for session in live), default=inf)
            with self._clock.timeout_at(next_deadline):
                await self._session_added.wait()

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Process a frame from the session channel.

        Raises:
            RemoteProtocolError: If the frame violates the protocol.
        """
        message = _decode(body)
        leader = self._consensus.leader
        # `origin` is set only between the leader and a member that forwards for the owner.
        match message:
            case KeepAliveRequest() if leader == self._node:
                # A client must not be able to renew other nodes' sessions.
                if not message.origin or sender in self._state_machines.configuration.members():
                    self.expiry.receive(message, sender)
            case KeepAliveRequest(origin="") if leader and leader != sender:
                self._forward(message, leader, origin=sender)
            case KeepAliveResponse(origin=""):
                self._handle_response(message, sender)
            case KeepAliveResponse() if sender == leader and message.origin != self._node:
                self._forward(message, message.origin, origin=NodeId(""))
            case _:
                pass  # The session owner will resend the keep-alive.

    def _forward(
        self, message: KeepAliveRequest | KeepAliveResponse, to: NodeId, origin: NodeId
    ) -> None:
        self._send(to, Channel.SESSION, encode(msgspec.structs.replace(message, origin=origin)))

    def _respond(self, response: KeepAliveResponse, to: NodeId) -> None:
        if to == self._node:
            self._handle_response(response, to)
        else:
            self._send(to, Channel.SESSION, encode(response))

    def _handle_response(self, response: KeepAliveResponse, sender: NodeId) -> None:
        sent = self._sent.get(response.number)
        if sent is None or sent.to != sender:
            return  # The response is a duplicate, is too old, or comes from the wrong node.
        del self._sent[response.number]
        if sender == self._consensus.leader:
            self._leader_is_silent = False
        else:
            self._forwarder = sender
        for session in self._own.values():
            if session.id in response.renewed:
                # The lease counts from when the keep-alive was sent, so a delayed response can't
                # extend it past the leader's deadline.
                session.renew(self._local_expiry(sent.sent_at, session.ttl), sent.suspended_before)
            elif session.id in response.gone:
                session.end("expired")

    def on_event(self, event: object) -> None:
        """Process an event from the system state machine."""
        if isinstance(event, StateMachineRestored):
            sessions = self._state_machines.sessions()
            last_restore = self._state_machines.last_restore
            # What we hold in a session from before a restore may not exist in the restored state.
            self._lose(lambda each: each not in sessions or last_restore.predates(each))
            return
        self.expiry.on_event(event)
        if isinstance(event, SessionEnded):
            self._lose(lambda each: each == event.session)

    def _lose(self, is_gone: Callable[[SessionId], bool]) -> None:
        for session in list(self._own.values()):
            if is_gone(session.id):
                session.end("expired")

    def end(self) -> None:
        """End all of this node's sessions, because the Raft log that recorded them was replaced."""
        for session in self._own.values():
            session.end("expired")
        self._own.clear()
        self._sent.clear()  # A late response must not affect a new session with the same ID.
