"""How a node uses the Raft group without belonging to it.

    member ── Feed: a snapshot, then each applied entry ─▶ machines of the client ─▶ features
           ◀── commands and read barriers ────────────────

A client (`settings.client`) has no log and no vote. It holds the replicated state, so its features
read config, locks and the ring locally, as on every node. It follows any one member: the state
comes from there as a stream, and commands go there. If that member stops, lags, or has no leader,
the client continues with another one, from the entry that it has reached.

An idle stream looks the same as a broken link. The client therefore probes its member every
`PROBE_INTERVAL` seconds for an index that a majority has recently confirmed, and must have applied
that index within `MEMBER_TIMEOUT`. Otherwise it reports its state as stale and moves on, so an
outdated state goes unnoticed for at most `STALE_AFTER` seconds.

An observer does the same until the group takes it (`role.py`). Then it gets the whole state of a
member, with which its own log begins.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from math import inf
from typing import Annotated
from weakref import ref

import msgspec
import trio

from microos._base import limits
from microos._base.clock import Clock, next_second
from microos._base.codec import Decoder, encode
from microos._base.types import BootId, Index, NodeId, Term
from microos._cluster.calls.driver import CallerStreams, Calls, Incoming
from microos._cluster.calls.streams import ItemReceiver
from microos._cluster.consensus.group import Group, Standing
from microos._cluster.consensus.sessions import Sessions
from microos._cluster.runtime import Runtime
from microos._cluster.statistics import QueueStatistics
from microos._net.wire import Channel
from microos.errors import (
    MicroosError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.gossip.members import Member
from microos.raft.composite import Machines
from microos.raft.entry import Command, Entry, Kind, SnapshotMark, decode_command
from microos.raft.log import size_of
from microos.raft.machine import Machine
from microos.raft.sessions import LEVEL
from microos.settings import Settings

FEED = "microos.feed"
"""Endpoint of members: answers `Follow` with a stream of `Chunk` and `Applied`."""

COMMIT = "microos.commit"
"""Endpoint of members: commits a command of a client, and answers with `Committed`."""

BARRIER = "microos.barrier"
"""Endpoint of members: the index up to which everything is committed now (read index)."""

PROBE = "microos.probe"
"""Endpoint of members: like `BARRIER`, but reuses a confirmation for `PROBE_AGE` seconds."""

RETRY = 0.1
"""Pause before another member is asked [s]."""

MEMBER_TIMEOUT = 2.0
"""A member that is not in the group, has no leader or does not answer for so long is left [s]."""

PROBE_INTERVAL = 2.0
"""Seconds between the starts of two probes of the followed member."""

PROBE_AGE = 1.0
"""Seconds for which all probes of a member share one read barrier, so that the leader's load
doesn't grow with the number of clients."""

STALE_AFTER = PROBE_AGE + PROBE_INTERVAL + MEMBER_TIMEOUT
"""Seconds after a change is committed by which a client either has it or knows that it is stale."""

AVOID = 30.0
"""Seconds for which a client prefers other members to one that has failed it."""

CLUSTER_TIMEOUT = 10.0
"""A client that no member has accepted for so long also accepts those of another cluster [s]."""

LOG_RETRY = 10.0
"""An observer whose disk is full tries again after this time to begin a log [s]. Each time, it gets
the whole state."""

FEED_WAIT = 1.0
"""Entries that concern only members wait so long for others before a client gets them [s]."""

FEED_WAIT_BYTES = limits.MIB
"""Such entries wait until they have so many bytes. Members soon drop them from their memory, and a
client that needs them would get the whole state."""

FEED_BYTES = 256 * limits.KIB
"""Entries in one message. A larger single entry travels alone."""


_Cluster = Annotated[bytes, msgspec.Meta(max_length=16)]
_Epoch = Annotated[int, msgspec.Meta(ge=0)]
_Position = Annotated[Index, msgspec.Meta(ge=0)]


class Follow(msgspec.Struct, frozen=True, array_like=True):
    """The position of a client: the stream continues there if the member has the next entries."""

    cluster: _Cluster = b""
    """Its id; empty if the client has no state."""
    epoch: _Epoch = 0
    index: _Position = Index(0)
    needs_all: bool = False
    """The group has taken this node. It gets the state of all machines, and the stream ends."""


class Chunk(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A part of a snapshot."""

    cluster: _Cluster
    epoch: _Epoch
    index: _Position
    data: bytes
    is_last: bool
    mark: SnapshotMark | None = None
    """With the last chunk of the state of all machines."""


class Applied(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The next entries, which the member has applied."""

    leader: NodeId
    """Empty if there is none."""
    entries: tuple[Entry, ...]


class Committed(msgspec.Struct, frozen=True, array_like=True):
    """The answer of `COMMIT`."""

    index: Index
    """The client has the effects of the command once it has applied this entry."""
    result: bytes


class _Snapshot:
    """A copy of the replicated state, which several streams share."""

    def __init__(self, machines: Machines, members_only: Collection[int]) -> None:
        self.epoch = machines.epoch
        self.index = machines.applied
        self.chunks = machines.freeze(members_only)


Feed = Chunk | Applied
_decode_committed: Decoder[Committed] = Decoder(Committed)
_decode_follow: Decoder[Follow] = Decoder(Follow)
_decode_index: Decoder[Index] = Decoder(_Position)


class Feeder:
    """Serves the clients of one member.

    Args:
        cluster: Returns the id of the cluster.
        wait_group: Returns the Raft group once this node belongs to it, or raises at the deadline.
        members_only: Numbers of the machines that clients do not have.
    """

    def __init__(
        self,
        clock: Clock,
        calls: Calls,
        *,
        cluster: Callable[[], bytes],
        wait_group: Callable[[float], Awaitable[Group]],
        members_only: Collection[int],
    ) -> None:
        self._clock = clock
        self._cluster = cluster
        self._wait_group = wait_group
        self._members_only = members_only
        self._scopes: dict[trio.CancelScope, None] = {}
        """Of the streams to clients."""
        self._searched: tuple[Group | None, Index, Index, int] = None, Index(0), Index(0), 0
        """A group, the last entry that was looked at, the last one for which clients are woken, and
        the bytes after it."""
        self._snapshot: Callable[[], _Snapshot | None] = lambda: None
        """The newest one, while a stream still sends it."""
        self._confirmed_at = -inf
        """When the last successful barrier of a probe began."""
        calls.serve(FEED, self._feed, while_draining=True)
        calls.serve(COMMIT, self._commit, while_draining=True)
        calls.serve(BARRIER, self._barrier, while_draining=True)
        calls.serve(PROBE, self._probe, while_draining=True)

    async def end(self) -> None:
        """End all streams, because this node stops. The clients continue with other members."""
        for scope in list(self._scopes):
            scope.cancel()

    async def _commit(self, call: Incoming) -> bytes:
        group = await self._wait_group(call.deadline)
        result = await group.consensus.submit_for_another(call.body, call.caller, call.deadline)
        return encode(Committed(self._newest(group), result))

    async def _barrier(self, call: Incoming) -> bytes:
        group = await self._wait_group(call.deadline)
        await group.barrier(call.deadline)
        return encode(self._newest(group))

    async def _probe(self, call: Incoming) -> bytes:
        # Give up before the client does, so that it learns the reason.
        deadline = call.deadline - MEMBER_TIMEOUT / 8
        group = await self._wait_group(deadline)
        now = self._clock.now()
        if now >= self._confirmed_at + PROBE_AGE:
            await group.barrier(deadline)
            self._confirmed_at = now
        return encode(self._newest(group))

    async def _feed(self, call: Incoming) -> bytes:
        if call.streams is None:
            raise RejectedError(f"{FEED} returns a stream; declare it with yields=...")
        if len(self._scopes) >= limits.FEEDS_MAX:
            raise OverloadedError(
                f"this member already sends its state to {limits.FEEDS_MAX} clients, which is the "
                "limit; ask another member"
            )
        follow = _decode_follow(call.body)
        group = await self._wait_group(self._clock.now() + MEMBER_TIMEOUT)
        if follow.needs_all:
            # The log of the new member must not lack an entry that it has acknowledged before.
            await group.barrier(self._clock.now() + MEMBER_TIMEOUT)
        is_same = (follow.cluster, follow.epoch) == (self._cluster(), group.machines.epoch)
        position = follow.index if is_same else Index(0)
        if position > group.machines.applied:
            raise UnavailableError("this member is behind the client")
        results, scope = call.streams.results, trio.CancelScope()
        self._scopes[scope] = None
        try:
            with scope:
                if follow.needs_all:
                    for chunk in self._whole_state(group):
                        await results.send(encode(chunk))
                    results.end()
                    await results.wait_arrived()
                    return b""
                while True:
                    leader = await self._wait_leader(group)
                    for message, after in self._next(group, position, leader):
                        await results.send(encode(message))
                        position = after
                    while (position, leader) == (group.machines.applied, group.leader):
                        await group.consensus.wait_progress()
                    with self._clock.timeout_at(self._clock.now() + FEED_WAIT):
                        while self._newest(group) <= position and leader == group.leader:
                            await group.consensus.wait_progress()
        finally:
            del self._scopes[scope]
        return b""

    async def _wait_leader(self, group: Group) -> NodeId:
        """Return the leader. Without one, this member may be cut off from the others.

        Raises:
            UnavailableError: There is still none after an election.
        """
        with self._clock.timeout_at(self._clock.now() + MEMBER_TIMEOUT):
            while group.leader is None:
                await group.consensus.wait_progress()
        if group.leader is None:
            raise UnavailableError(group.reason())
        return group.leader

    def _next(self, group: Group, position: Index, leader: NodeId) -> Iterator[tuple[Feed, Index]]:
        """Yield what follows a position, each message with the position after it."""
        log, applied = group.consensus.raft.log, group.machines.applied
        if not position or position + 1 < log.first_index:
            # The entries are no longer in memory.
            snapshot = self._snapshot_after(position, group.machines, log.first_index)
            for chunk in self._chunks(snapshot):
                yield chunk, snapshot.index if chunk.is_last else position
            yield Applied(leader, ()), snapshot.index
        else:
            entries = log.slice(Index(position + 1), applied, bytes_max=FEED_BYTES)
            position = entries[-1].index if entries else position
            yield Applied(leader, tuple(map(self._for_client, entries))), position

    def _whole_state(self, group: Group) -> Iterator[Chunk]:
        machines = group.machines
        term = group.consensus.raft.log.term(machines.applied)
        if term is None:
            raise UnavailableError("this member is about to receive a newer state itself")
        mark = SnapshotMark(machines.applied, term, machines.configuration, machines.time)
        return self._chunks(_Snapshot(machines, ()), mark)

    def _chunks(self, snapshot: _Snapshot, mark: SnapshotMark | None = None) -> Iterator[Chunk]:
        cluster, epoch, index = self._cluster(), snapshot.epoch, snapshot.index
        *chunks, last = snapshot.chunks
        for data in chunks:
            yield Chunk(cluster, epoch, index, data, False)
        yield Chunk(cluster, epoch, index, last, True, mark)

    def _newest(self, group: Group) -> Index:
        """Return the index of the last applied entry for which clients are woken."""
        log, applied = group.consensus.raft.log, group.machines.applied
        searched, last, newest, size = self._searched
        if searched is not group or last + 1 < log.first_index:
            last = newest = Index(log.first_index - 1)  # Earlier entries are no longer in memory.
            size = 0
        if last < applied:
            for entry in log.slice(Index(last + 1), applied):
                size += size_of(entry)
                if self._concerns_clients(entry) or size >= FEED_WAIT_BYTES:
                    newest, size = entry.index, 0
            last = applied
        self._searched = group, last, newest, size
        return newest

    def _concerns_clients(self, entry: Entry) -> bool:
        # The first element of a `Command` is the number of its machine.
        return entry.kind != Kind.COMMAND or entry.data[1] not in self._members_only

    def _for_client(self, entry: Entry) -> Entry:
        """Return an entry without a command that concerns only members."""
        if self._concerns_clients(entry):
            return entry
        command = msgspec.structs.replace(decode_command(entry.data), body=b"")
        return msgspec.structs.replace(entry, data=encode(command))

    def _snapshot_after(self, position: Index, machines: Machines, first: Index) -> _Snapshot:
        """Return a copy of the state from which the log in memory continues."""
        snapshot = self._snapshot()
        if (
            snapshot is None
            or snapshot.epoch != machines.epoch
            or snapshot.index < max(position, first - 1)
        ):
            snapshot = _Snapshot(machines, self._members_only)
            self._snapshot = ref(snapshot)
        return snapshot


class ClientGroup:
    """The Raft group, as a client or an observer uses it. It has the interface of `Group`.

    Args:
        machines: The replicated machines of the features.
        members_only: Numbers of those machines that only members have.
        members: Returns the member table.
        with_log: Returns the nodes that can be followed.
        on_cluster: Called with the id of the cluster once it is known, and with an empty id if no
            member of it is left.
        on_replaced: Called when the state of another cluster has replaced that of the old one.
        on_event: Called with (machine, event) for each event of a machine, in log order.
        sessions: Those of this node, if it was a member of the group.
        begin_log: Called once the group has taken this node, with the whole state and its last
            message. It returns whether `run` shall end; otherwise the disk is full. None for a
            client, which never becomes a member.
    """

    storage = "ok"
    waiting_reads = 0

    def __init__(
        self,
        *,
        runtime: Runtime,
        settings: Settings,
        node: NodeId,
        boot: BootId,
        machines: Sequence[Machine],
        members_only: Collection[int],
        calls: Calls,
        send: Callable[[NodeId, Channel, bytes], bool],
        members: Callable[[], tuple[Member, ...]],
        with_log: Callable[[], list[NodeId]],
        on_cluster: Callable[[bytes], None],
        on_replaced: Callable[[], None],
        on_event: Callable[[int, object], None],
        sessions: Sessions | None = None,
        begin_log: Callable[[Chunk, list[bytes]], Awaitable[bool]] | None = None,
    ) -> None:
        self._clock = runtime.clock
        self._random = runtime.random("client")
        self._settings = settings
        self._node = node
        self._calls = calls
        self._members = members
        self._with_log = with_log
        self._begin_log = begin_log
        self._whole: tuple[Chunk, list[bytes]] | None = None
        """The state with which the log of this node begins."""
        self._log_after = -inf
        """When this node may begin a log [s]."""
        self._has_ended = False
        self._on_cluster = on_cluster
        self._on_replaced = on_replaced
        self._cluster = b""
        """Id of the cluster that the state comes from."""
        self._belongs = False
        """This client refuses members of other clusters."""
        self._on_event = on_event
        self.machines = Machines(1, [m for m in machines if m.number not in members_only])
        self._all_machines = Machines(1, machines)
        """They check the state with which a log begins. Nothing is applied to them."""
        self.leader: NodeId | None = None
        self.source: NodeId | None = None
        """The member that this client follows."""
        self._following = trio.CancelScope()
        self.requests: dict[trio.CancelScope, NodeId] = {}
        """Requests to members that are cancelled once this client follows a different member."""
        self._failed_at: dict[NodeId, float] = {}
        """By member: when this client last had to leave it."""
        self._needs_snapshot = True
        """There is no state yet, or a faulty member has damaged it."""
        self._problem = ""
        """Why the last member did not send it."""
        self._has_state = trio.Event()
        self._applied_moved = trio.lowlevel.ParkingLot()
        self._members_changed = trio.Event()
        self._in_flight = 0
        self.sessions = sessions or Sessions(
            runtime=runtime,
            settings=settings.raft,
            consensus=self,
            machines=self.machines,
            node=node,
            boot=boot,
            send=send,
            attempt=calls.attempt,
            with_log=with_log,
        )
        self.sessions.move(self, self.machines)

    # Following a member.

    async def run(self) -> None:
        """Follow one member after the other, until cancelled or until the group takes this node."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sessions.run)
            followed_at = -inf
            while True:
                self._members_changed = trio.Event()
                member = self._choose()
                is_lost = member is None or self._clock.now() >= followed_at + CLUSTER_TIMEOUT
                if self._belongs and is_lost:
                    # Its members may have restarted without their data, as a new cluster.
                    self._belongs = False
                    self._on_cluster(b"")
                if member is None:
                    await self._members_changed.wait()
                    continue
                try:
                    await self._follow(member)
                except MicroosError as error:
                    self._problem = self._explained(member, error)
                    if isinstance(error, RemoteProtocolError):
                        self._needs_snapshot = True
                self._failed_at[member] = self._clock.now()
                if self.source is not None:
                    followed_at = self._clock.now()
                self.source = None
                if not self._is_taken:  # Else it renews the sessions of this node meanwhile.
                    self.leader = None
                if self._whole is not None and self._begin_log is not None:
                    whole, self._whole = self._whole, None
                    if await self._begin_log(*whole):
                        break
                    self._log_after = self._clock.now() + LOG_RETRY
                await self._clock.sleep_until(self._clock.now() + RETRY)
            nursery.cancel_scope.cancel()

    @property
    def _is_taken(self) -> bool:
        """Whether the group has taken this observer, so that it needs a log."""
        members = self.machines.configuration.members()
        may_begin = self._begin_log is not None and self._clock.now() >= self._log_after
        return may_begin and not self._needs_snapshot and self._node in members

    def end(self) -> None:
        """Answer all that wait, because this node has become a member of the group."""
        self._has_ended = True
        self._applied_moved.unpark_all()

    def _explained(self, member: NodeId, error: MicroosError) -> str:
        name = next((m.name for m in self._members() if m.node == member), member)
        return f"{name}: {error}"

    def problems(self) -> list[str]:
        """Return why the last member did not send its state, if there is a reason."""
        return [self._problem] if self._problem else []

    def _choose(self) -> NodeId | None:
        """Return a member that hasn't failed recently, or else the one that failed longest ago."""
        able, since = self._with_log(), self._clock.now() - AVOID
        failed = self._failed_at = {n: at for n, at in self._failed_at.items() if at > since}
        others = [node for node in able if node not in failed]
        if others:
            return self._random.choice(others)
        return min(able, key=failed.__getitem__, default=None)

    async def _follow(self, member: NodeId) -> None:
        """Apply what a member sends, until its stream ends.

        Raises:
            MicroosError: It ended with an error.
        """
        # The first message of the stream may be too large for any timeout, so test the link first.
        began = self._clock.now()
        await self._calls.attempt(member, PROBE, b"", began + MEMBER_TIMEOUT)
        feed = ItemReceiver[Feed](
            FEED, Feed, clock=self._clock, idle=self._settings.rpc.idle, at_caller=True
        )

        follow = encode(
            Follow()
            if self._needs_snapshot
            else Follow(self._cluster, self.machines.epoch, self.machines.applied, self._is_taken)
        )

        async def call() -> None:
            error: MicroosError | None = None
            try:
                await self._calls.attempt(
                    member, FEED, follow, inf, streams=CallerStreams(None, feed)
                )
            except MicroosError as caught:
                error = caught
            feed.end(error)

        async with trio.open_nursery() as nursery:
            self._following = nursery.cancel_scope
            nursery.start_soon(call)
            nursery.start_soon(self._keep_probing, member, began, feed)
            error: MicroosError | None = None
            try:
                await self._apply(feed, member)
            except MicroosError as caught:
                error = caught
            nursery.cancel_scope.cancel()
        if error is not None:
            raise error

    async def _keep_probing(self, member: NodeId, began: float, feed: ItemReceiver[Feed]) -> None:
        """End the feed once its member fails to prove that this client's state is current."""
        while True:
            # At a full second, an idle process wakes up anyway.
            await self._clock.sleep_until(next_second(began + PROBE_INTERVAL - 1.0))
            began = self._clock.now()
            if self.source is None:
                continue  # A snapshot is arriving, and the state counts as stale until it has.
            deadline = began + MEMBER_TIMEOUT
            try:
                reply = await self._calls.attempt(member, PROBE, b"", deadline)
                if not await self._wait_applied(_decode_index(reply.body), deadline):
                    raise UnavailableError("the member's updates arrive too late")
            except MicroosError as error:
                feed.end(UnavailableError(str(error)))
                return

    async def _apply(self, feed: ItemReceiver[Feed], member: NodeId) -> None:
        chunks: list[bytes] = []
        size = 0
        async for message in feed:
            self._check_level()
            match message:
                case Chunk():
                    chunks.append(message.data)
                    size += len(message.data)
                    if size > limits.SNAPSHOT_MAX:
                        raise RemoteProtocolError("expected a shorter snapshot")
                    if message.is_last and message.mark is not None:
                        if not self._is_taken or message.mark.index < self.machines.applied:
                            raise RemoteProtocolError("expected no state that begins a log")
                        self._all_machines.check_snapshot(message.mark, chunks)
                        self._whole = message, chunks
                        return
                    if message.is_last:
                        before = self._cluster, self.machines.epoch
                        self.machines.epoch = message.epoch
                        self._needs_snapshot = True
                        self.machines.restore(chunks)
                        self._needs_snapshot = False
                        chunks, size = [], 0
                        self._cluster, self._belongs = message.cluster, False
                        self._belong()
                        if before[0] and before != (message.cluster, message.epoch):
                            self.sessions.end()
                        if before[0] not in (b"", message.cluster):
                            self._on_replaced()
                        self._has_state.set()
                        for machine, event in self.machines.restored():
                            self._on_event(machine, event)
                case Applied():
                    if self._needs_snapshot:
                        raise RemoteProtocolError("expected a snapshot, found entries")
                    if self.source is None:
                        self.source = member
                        for scope, asked in self.requests.items():
                            if asked != member:
                                scope.cancel()
                    self._belong()
                    for entry in message.entries:
                        self._check_level()
                        self.machines.check_next(entry)
                        for machine, event in self.machines.apply(entry).events:
                            self._on_event(machine, event)
                    if message.leader != (self.leader or ""):
                        self.leader = message.leader or None
                        self.sessions.notify()
                    if self._is_taken:
                        self._applied_moved.unpark_all()
                        return
            self._applied_moved.unpark_all()

    def _check_level(self) -> None:
        if self._begin_log is not None and self.machines.level > LEVEL:
            raise UnavailableError(
                f"the cluster uses feature level {self.machines.level}, and this version of "
                f"microos supports {LEVEL}; upgrade this node"
            )

    def _belong(self) -> None:
        """Refuse members of other clusters from now on."""
        if not self._belongs:
            self._belongs = True
            self._on_cluster(self._cluster)

    async def wait_caught_up(self) -> None:
        """Wait until this client has the state of a member."""
        await self._has_state.wait()

    def members_changed(self) -> None:
        """Look for a member, if there was none."""
        self._members_changed.set()

    # The interface that `Sessions` and `Kernel` use.

    @property
    def election_timeout(self) -> float:
        return self._settings.raft.election_timeout_max

    def leads(self, term: Term | None = None) -> bool:
        return False

    def propose_as_leader(self, command: Command) -> bool:
        return False

    async def submit(self, command: Command, deadline: float) -> bytes:
        """Commit one command through a member; return its result once it is applied here.

        It is repeated under the same (session, sequence), so it is applied once.

        Raises:
            NoQuorumError: Nothing was changed.
            UncertainError: It was sent and not answered in time; it may still commit.
        """
        data, is_sent = encode(command), False
        full: list[NodeId | None] = []
        while True:
            member, following = self.source, self._following
            try:
                committed = _decode_committed(await self._ask(COMMIT, data, deadline))
                break
            except UncertainError:
                is_sent = True
            except UnavailableError:
                pass
            except RejectedError as error:
                if error.reason == "quota" and member not in full and len(self._with_log()) > 1:
                    full.append(member)
                    following.cancel()  # This member's disk is full, so follow another one.
                elif not is_sent:  # Otherwise the earlier attempt may still commit.
                    raise
            if self._clock.now() + RETRY >= deadline or self._has_ended:
                if is_sent:
                    raise UncertainError(f"sent and not answered in time: {self.reason()}")
                raise NoQuorumError(f"not sent: {self.reason()}")
            await self._clock.sleep_until(self._clock.now() + RETRY)
        if not await self._wait_applied(committed.index, deadline):
            raise UncertainError("done, but this node has not received the new state in time")
        return committed.result

    async def barrier(self, deadline: float) -> Index:
        """Wait until everything committed before the call is applied here; return its last index.

        Raises:
            NoQuorumError: No member confirmed it in time.
        """
        while True:
            try:
                index = _decode_index(await self._ask(BARRIER, b"", deadline))
                break
            except (UnavailableError, UncertainError) as error:
                if self._clock.now() + RETRY >= deadline or self._has_ended:
                    raise NoQuorumError(f"not confirmed by a majority in time: {error}") from error
            await self._clock.sleep_until(self._clock.now() + RETRY)
        if not await self._wait_applied(index, deadline):
            raise NoQuorumError("this node has not received the newest state in time")
        return index

    async def _ask(self, endpoint: str, body: bytes, deadline: float) -> bytes:
        """Call an endpoint of the member that this client follows."""
        if self.source is None:
            raise UnavailableError(self.reason())
        self._in_flight += 1
        following, patience = self._following, self._clock.now() + MEMBER_TIMEOUT
        try:
            until = min(deadline, patience)
            return (await self._calls.attempt(self.source, endpoint, body, until)).body
        except MicroosError as error:
            # A call that only waited behind this node's own calls says nothing about the member.
            if self._clock.now() >= patience and not isinstance(error, OverloadedError):
                following.cancel()  # This member hangs, so follow another one.
            raise
        finally:
            self._in_flight -= 1

    async def _wait_applied(self, index: Index, deadline: float) -> bool:
        """Wait until an entry is applied here, so that reads see it; return whether it is."""
        following, patience = self._following, self._clock.now() + MEMBER_TIMEOUT
        while self.machines.applied < index:
            if self._has_ended:
                return False
            with self._clock.timeout_at(min(deadline, patience)) as scope:
                await self._applied_moved.park()
            if scope.cancelled_caught:
                if self._clock.now() >= deadline:
                    return False
                following.cancel()  # This member lags, so follow another one.
                patience = inf
        return True

    # Status.

    def reason(self) -> str:
        """Say in one sentence why nothing can be committed, or that it can."""
        if self.source is not None:
            return f"member {self.source[:8]} did not answer"
        return f"no member sends the state to this node{self._problem and f' ({self._problem})'}"

    def standing(self) -> Standing:
        """Return the figures of this node for its statistics."""
        applied = self.machines.applied
        role = "client" if self._settings.client else "observer"
        return Standing(role, 0, applied, applied, applied)

    def queues(self) -> Iterator[QueueStatistics]:
        """Yield the queue of commands."""
        yield QueueStatistics("client.commands", self._in_flight, limits.RPC_CALLS_MAX, "wait", 0)
