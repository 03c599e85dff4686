"""The session, config and lock workload of the `cores` layer, and its history.

An `Agent` stands in for a node's session handling and its users. It opens a session and keeps it
alive with the leader, while its clients run operations sequentially and record the results. An
operation that gets no result has an unknown outcome.

Keep-alives follow the rules of `_kernel/consensus/sessions/driver.py`:

- The leader acknowledges a keep-alive only after a read index round.
- It stops acknowledging them once it has proposed to expire the session.
- The owner's lease is shorter than the leader's timeout by the maximum clock drift.
"""

from enum import IntEnum
from math import inf

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import BootId, FencingToken, Index, NodeId, SessionId, Term
from microos._kernel.consensus.sessions.session import NodeSession
from microos.config import _state_machine as config
from microos.config._messages import DeleteDocument, PutDocument
from microos.errors import MicroosError, UncertainError
from microos.raft.composite import SYSTEM, StateMachineRestored
from microos.raft.election import ElectionRole
from microos.raft.entry import LogCommand
from microos.raft.sessions import (
    ExpireSessions,
    OpenSession,
    OpenSessionResult,
    decode_system_result,
)
from microos.sync import _state_machine as sync
from microos.sync._messages import (
    AcquireLock,
    CancelAcquire,
    LockAcquired,
    LockGranted,
    LockQueued,
    ReleaseLock,
)
from microos.sync._state_machine import LockStateMachine
from microos.testing._sim.simulation import SECOND, exponential
from tests.support.simulator.heap_coroutine import Parked
from tests.support.simulator.host import Host
from tests.support.simulator.layer import Layer
from tests.support.simulator.member import Member

AGENT = b"A"
NAMESPACE = "sim"
TIMEOUT_RATIO = 5.0
"""Operation timeout, as a multiple of the election timeout."""
DRIFT_MAX = 0.10
KEEP_ALIVES = 4
"""Keep-alives sent per session TTL."""
SWEEPS = 8
"""How many times per TTL the leader checks for expired sessions."""


class KeepAlive(msgspec.Struct, frozen=True, array_like=True, tag=1):
    session: SessionId
    sent: float
    """Send time in seconds, by the owner's clock."""


class KeepAliveAck(msgspec.Struct, frozen=True, array_like=True, tag=2):
    session: SessionId
    sent: float


_decode: Decoder[KeepAlive | KeepAliveAck] = Decoder(KeepAlive | KeepAliveAck)


class Kind(IntEnum):
    """The type of an operation."""

    PUT = 1
    DELETE = 2
    READ = 3
    ACQUIRE = 4
    RELEASE = 5
    CANCEL = 6
    NODE = 7
    """A command issued by the node itself."""


class Operation(msgspec.Struct):
    """An operation in the history."""

    kind: Kind
    client: str
    name: str
    called_ns: int
    session: SessionId = SessionId(0)
    sequence: int = 0
    returned_ns: int | None = None
    """None if there was no result."""
    result: bytes | None = None
    index: Index = Index(0)
    """For reads, the applied index when the read was served."""
    version: int = 0
    """For reads, the document's version, or 0 if it does not exist."""


class Agent:
    """The session and all clients of one process."""

    def __init__(self, layer: Layer, host: Host, member: Member) -> None:
        self.host = host
        self.member = member
        self.held: dict[str, FencingToken] = {}
        """The locks held by this session, by name."""
        self._drawn = drawn = layer.config
        self._history = layer.history
        self._stop = layer.stop_ns
        self._sim = host.sim
        self._chance = host.random("clients")
        self._timeout = TIMEOUT_RATIO * drawn.raft.election_timeout_max
        self.session = NodeSession(SessionId(0), drawn.ttl, -inf, host.machine_clock.now)
        self._owner = 0
        self._waiting: dict[tuple[str, int], Parked] = {}
        """Pending lock requests, by name and owner number."""
        # Leader state.
        self._term: Term | None = None
        self._heard: dict[SessionId, float] = {}
        self._expiring: dict[SessionId, None] = {}
        member.on_event = self._on_event
        member.nursery.start_soon(self._live)
        member.nursery.start_soon(self._expire_sessions)

    # The session.

    async def _live(self) -> None:
        """Open a session, keep it alive, and open a new one whenever it is lost."""
        while True:
            await self._think()
            sent = self._now()
            body = OpenSession(self._drawn.ttl, self.host.id, BootId(self.host.boot))
            opened = await self._commit(self._system_command(body))
            response = None if opened is None else decode_system_result(opened)
            if not isinstance(response, OpenSessionResult):
                continue
            # Count from the send time, which is earlier than the apply time that the leader uses.
            session = self.session = NodeSession(
                response.session, self._drawn.ttl, sent + self._lease(), self.host.machine_clock.now
            )
            for number in range(self._drawn.clients):
                self.member.nursery.start_soon(self._client, number, session)
            while not session.lost:
                if self.member.leader is not None:
                    self._send(self.member.leader, KeepAlive(session.id, self._now()))
                await self.host.wait(int(self._drawn.ttl / KEEP_ALIVES * SECOND))
            self.host.note("client", "SessionLost")
            if self.held:
                self._sim.sometimes("client.lock_lost_under_owner")
            self.held.clear()

    def _lease(self) -> float:
        return self._drawn.ttl * (1 - DRIFT_MAX)

    def _system_command(self, body: OpenSession | ExpireSessions) -> LogCommand:
        return LogCommand(SYSTEM, 0, self._chance.getrandbits(60), 0, encode(body))

    def relies_on(self, name: str) -> bool:
        """Return whether a client of this process would use the lock `name` at this instant."""
        return name in self.held and self.has_valid_lease()

    def has_valid_lease(self) -> bool:
        return not self.session.lost and not self.host.gate.paused

    # Clients.

    async def _client(self, number: int, session: NodeSession) -> None:
        client = f"{self.host.name}.{self.host.boot}.{number}"
        while True:
            await self._think()
            if session.lost or self._sim.now >= self._stop:
                return
            dice = self._chance.randrange(10)
            name = f"k{self._chance.randrange(self._drawn.keys)}"
            if dice < 4:
                # Half of the time, write only if the known version is still current.
                known = self._version(name) if self._chance.random() < 0.5 else None
                document = encode([client, len(self._history), self._sim.now])
                put = PutDocument(NAMESPACE, name, document, known, client)
                await self._do(Kind.PUT, client, name, config.NUMBER, encode(put))
            elif dice < 5:
                delete = DeleteDocument(NAMESPACE, name, if_version=self._version(name) or None)
                await self._do(Kind.DELETE, client, name, config.NUMBER, encode(delete))
            elif dice < 7:
                await self._read(client, name)
            else:
                lock = f"l{self._chance.randrange(self._drawn.locks)}"
                await self._lock(client, lock, session)

    def _version(self, name: str) -> int:
        found = self.member.config.get(NAMESPACE, name)
        return 0 if found is None else found.version

    async def _read(self, client: str, name: str) -> None:
        """Read the newest version, after a read index round."""
        operation = Operation(Kind.READ, client, name, self._sim.now)
        self._history.append(operation)
        if await self._is_confirmed():
            operation.returned_ns = self._sim.now
            operation.index = self.member.state_machines.applied
            operation.version = self._version(name)

    async def _lock(self, client: str, name: str, session: NodeSession) -> None:
        """Acquire a lock, hold it for a while and release it."""
        self._owner += 1
        owner = self._owner
        waits = self._chance.random() < 0.7
        granted = self._waiting[name, owner] = Parked()
        self.host.clock.call_at(self._now() + self._timeout, granted.resume)
        acquire = encode(AcquireLock(NAMESPACE, name, owner, waits))
        result = await self._do(Kind.ACQUIRE, client, name, sync.NUMBER, acquire)
        response = None if result is None else LockStateMachine.decode_result(result)
        if isinstance(response, LockAcquired):
            granted.resume(response.token)
        is_open = response is None or isinstance(response, LockAcquired | LockQueued)
        token = await granted if is_open else None
        del self._waiting[name, owner]
        if session.lost or not is_open:
            return
        if token is None:
            cancel = encode(
                CancelAcquire(NAMESPACE, name, owner)
            )  # This settles an unknown outcome.
            await self._do(Kind.CANCEL, client, name, sync.NUMBER, cancel)
            return
        if name in self.held:
            self._sim.fail("safety", "sync.exclusion", f"{client} has {name} twice")
        self.held[name] = token
        await self._think()
        if not session.lost:
            release = encode(ReleaseLock(NAMESPACE, name, owner, self.held.pop(name)))
            await self._do(Kind.RELEASE, client, name, sync.NUMBER, release)

    def _on_event(self, state_machine: int, event: object) -> None:
        if state_machine != sync.NUMBER:
            return
        if isinstance(event, LockGranted):
            self._granted(event.name, event.session, event.owner, event.token)
        elif isinstance(event, StateMachineRestored):
            for info in self.member.locks.owners():
                self._granted(info.name, info.session, info.owner, info.token)

    def _granted(self, name: str, session: int, owner: int, token: FencingToken) -> None:
        if session == self.session.id and (name, owner) in self._waiting:
            self._waiting[name, owner].resume(token)

    # Commands and reads.

    async def submit(self, state_machine: int, body: bytes) -> bytes:
        """Commit a command on behalf of the node and return its result.

        Raises:
            UncertainError: If the outcome is unknown.
        """
        client = f"{self.host.name}.{self.host.boot}.node"
        result = await self._do(
            Kind.NODE, client, f"state machine {state_machine}", state_machine, body
        )
        if result is None:
            raise UncertainError("the command timed out")
        return result

    async def _do(
        self, kind: Kind, client: str, name: str, state_machine: int, body: bytes
    ) -> bytes | None:
        """Commit a command in the session, record it in the history and return its result."""
        session = self.session
        if session.lost:
            return None
        sequence = session.begin()
        operation = Operation(kind, client, name, self._sim.now, session.id, sequence)
        self._history.append(operation)
        command = LogCommand(state_machine, session.id, sequence, session.acknowledged, body)
        # An abandoned release would leave the lock taken until the session ends.
        is_patient = kind in (Kind.RELEASE, Kind.CANCEL)
        result = await self._commit(command, inf if is_patient else self._timeout)
        session.finish(sequence)
        if result is not None:
            operation.returned_ns = self._sim.now
            operation.result = result
            self._sim.trace("answer", client, name, result)
            self.host.trigger("answer")
        return result

    async def _commit(self, command: LogCommand, timeout: float | None = None) -> bytes | None:
        """Commit a command; return its result, or None if the outcome is unknown."""
        if self.member.consensus is None:
            return None
        deadline = self._now() + (self._timeout if timeout is None else timeout)
        try:
            return await self.member.consensus.submit(command, deadline)
        except MicroosError:
            return None

    async def _is_confirmed(self) -> bool:
        """Return whether this member has applied everything committed before the call."""
        if self.member.consensus is None:
            return False
        try:
            await self.member.consensus.barrier(self._now() + self._timeout)
        except MicroosError:
            return False
        return True

    # Keep-alives, for both the owner and the leader.

    def receive(self, body: bytes, sender: NodeId) -> None:
        message = _decode(body)
        if isinstance(message, KeepAlive):
            self.member.nursery.start_soon(self._acknowledge, message, sender)
        elif message.session == self.session.id:
            self.session.renew(message.sent + self._lease())

    async def _acknowledge(self, message: KeepAlive, sender: NodeId) -> None:
        session, arrived, term = message.session, self._now(), self.term_led()
        if term is None or not await self._is_confirmed():
            return
        if self.term_led() != term or session in self._expiring:
            return
        if session in self.member.state_machines.sessions():
            self._heard[session] = max(self._heard.get(session, -inf), arrived)
            self._send(sender, KeepAliveAck(session, message.sent))

    def _send(self, to: NodeId, message: KeepAlive | KeepAliveAck) -> None:
        if to == self.host.id:
            self.receive(encode(message), to)
        else:
            self.host.send(to, AGENT + encode(message))

    def term_led(self) -> Term | None:
        """Return the term that this member leads, once it has applied an entry of that term."""
        raft, term = self.member.raft, None
        if raft is not None and raft.role is ElectionRole.LEADER:
            term = (
                raft.term
                if raft.log.term(self.member.state_machines.applied) == raft.term
                else None
            )
        if term != self._term:
            self._term, self._heard, self._expiring = term, {}, {}
        return term

    async def _expire_sessions(self) -> None:
        """While leader, propose to expire sessions that have sent no keep-alive within their
        TTL.
        """
        while True:
            await self.host.wait(int(self._drawn.ttl / SWEEPS * SECOND))
            if self.term_led() is None:
                continue
            assert self.member.consensus is not None
            now, due = self._now(), []
            for session, info in self.member.state_machines.sessions().items():
                heard = self._heard.setdefault(session, now)
                if now >= heard + info.ttl and session not in self._expiring:
                    due.append(session)
            # The proposal is rejected during a leadership transfer, and retried on the next sweep.
            if due and self.member.consensus.requests.propose_as_leader(
                self._system_command(ExpireSessions(tuple(due)))
            ):
                self._expiring.update(dict.fromkeys(due))
                self._sim.sometimes("client.session_expired")

    # Time.

    def _now(self) -> float:
        return self.host.machine_clock.now()

    async def _think(self) -> None:
        await self.host.wait(1 + exponential(self._chance.getrandbits(64), self._drawn.think_ns))
