"""Replication of closed chunks, which snapshots refer to but don't contain.

    new node        ── which chunks do you hold? ─▶ every node with a log
                    ◀─ the chunks that it lacks ──  then it is ready
    stopping node   ── which chunks do you hold? ─▶ the remaining nodes
                    ◀─ their requests for chunks ─  until they hold all of its events

Chunks are always pulled, never pushed, so startup and handover share one transfer mechanism. If no
live node stores a chunk, the chunk is reported as unavailable and no longer blocks readiness. The
node keeps trying to fetch the missing chunk, because a replica may come back online.

Nodes that are shutting down don't count as replicas. This ensures that when two nodes shut down
concurrently, at least one of them hands its chunks over to a third node.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Annotated

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import xxh3
from microos._base.overload.window import TransferWindow
from microos._base.telemetry.log_record import log_event
from microos._base.timing.backoff import Backoff
from microos._base.types import NodeId
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.kernel import Kernel
from microos._kernel.membership.ring_membership import RingAdvert, advert_of
from microos._kernel.observability.diagnostics import NodeReady
from microos._kernel.observability.statistics import names_of
from microos._kernel.shutdown.handover import HandoverBacklog
from microos.errors import MicroosError, StorageError, UnavailableError
from microos.event._log.chunk import EventChunk
from microos.event._log.chunk_store import ChunkStore
from microos.event._log.closed import ClosedChunk
from microos.event._log.state_machine import EventStateMachine
from microos.event._store import GAP_ADVICE
from microos.event._topic import PLATFORM_PREFIX
from microos.gossip.members import GossipMember, MemberState

CHUNK = "microos.event.chunk"
"""The endpoint that returns the part of a chunk file that a `ChunkRange` selects."""

HOLDINGS = "microos.event.holdings"
"""The endpoint that returns a node's `ChunkInventory`."""

CHUNK_TIMEOUT = 10.0
"""Seconds to wait for one part of a chunk."""

INVENTORY_TIMEOUT = 2.0
"""Seconds to wait for a node's `ChunkInventory`."""

CONCURRENT_FETCHES = 4

WINDOW_MAX = 8 * limits.MIB
"""The maximum number of bytes requested from one node at a time. A slow link gets far fewer."""

SERVED_MAX = 16
"""The number of partly sent chunks to keep in memory, so that each is read only once."""

FETCH_BACKOFF = Backoff(0.25, CHUNK_TIMEOUT)
"""The backoff to apply after a round in which no chunks were fetched."""

UNAVAILABLE_BACKOFF = Backoff(FETCH_BACKOFF.initial, 300.0)
"""Replaces `FETCH_BACKOFF` once chunks have been reported as unavailable."""

POLL_INTERVAL = 0.05
"""Seconds between inventory requests while a stopping node hands over its chunks."""

REPLICAS = 3
"""A stopping node waits for this many other replicas of each chunk, if enough nodes remain."""

UNREACHABLE_AFTER = 60.0
"""Seconds without progress after which an unresponsive peer no longer blocks readiness."""


class ChunkRange(msgspec.Struct, frozen=True, array_like=True):
    """Requests `size` bytes of a chunk file. The response is shorter at the end of the file."""

    file: str
    offset: Annotated[int, msgspec.Meta(ge=0)]
    size: Annotated[int, msgspec.Meta(ge=1)]


class ChunkInventory(msgspec.Struct, frozen=True, array_like=True):
    """A node's report of which event chunks it stores."""

    last: int
    """The position of the node's newest event."""
    lacking: tuple[int, ...]
    """The start positions of the closed chunks that the node is missing, in ascending order."""
    declined: int
    """The node declines chunks that start at or before this position, for lack of memory."""
    is_stopping: bool
    progress: tuple[int, int]
    """See `kernel.log.progress`."""
    generation: int = 0
    """See `EventStateMachine.generation`."""

    def includes(self, closed: ClosedChunk, last: int) -> bool:
        """Return whether the node holds a chunk's events up to position `last`."""
        # A node that lags doesn't list the chunks that it has yet to learn of. Those are the new
        # ones at the end of the log, and those that have replaced others.
        if last > self.last or closed.generation > self.generation:
            return False
        index = bisect_left(self.lacking, closed.first)
        return self.lacking[index : index + 1] != (closed.first,)


class _ReplicaCount(msgspec.Struct):
    """How far the handover of one chunk has come among the nodes that stay."""

    holders: int = 0
    candidates: int = 0
    """The nodes that lack the chunk and haven't declined it."""
    healthy_candidates: int = 0
    """Those of them that respond, hold a log and have disk space."""

    @property
    def is_only_here(self) -> bool:
        """Whether no other node holds the chunk yet, although one could."""
        return self.holders == 0 and self.candidates > 0

    @property
    def awaited(self) -> int:
        """The number of replicas to wait for: those that are lacking and have a healthy taker."""
        shortfall = max(0, REPLICAS - self.holders)
        achievable = min(shortfall, self.healthy_candidates)
        # Wait for an unhealthy node only if the chunk would otherwise be lost.
        return max(achievable, 1) if self.is_only_here else achievable


class _FetchRound(msgspec.Struct):
    """One attempt to fetch all missing chunks, shared by the tasks that carry it out."""

    queue: Iterator[ClosedChunk]
    """The chunks that no task has taken yet. Any that fails waits for the next round."""
    sources: dict[NodeId, ChunkInventory]
    """The nodes that are still worth asking."""
    has_stored: bool = False


class _Stall:
    """A run of consecutive rounds in which no chunk was stored."""

    def __init__(self) -> None:
        self._retries = 0
        self._since: float | None = None
        """When the rounds began to suggest that the chunks are unavailable, if they do."""

    def has_lasted(self, seconds: float, now: float) -> bool:
        return self._since is not None and now - self._since >= seconds

    def add_round(self, now: float, *, suggests_unavailable: bool) -> None:
        if not suggests_unavailable:
            self._since = None
        elif self._since is None:
            self._since = now

    def next_delay(self, backoff: Backoff) -> float:
        """Count a retry, and return the seconds to wait before it."""
        delay = backoff.delay(self._retries)
        if delay < backoff.maximum:
            self._retries += 1
        return delay


_decode_inventory: Decoder[ChunkInventory] = Decoder(ChunkInventory)
_decode_range: Decoder[ChunkRange] = Decoder(ChunkRange)


class ChunkReplication:
    """Fetches missing chunks from other nodes, and serves local chunks to them."""

    def __init__(self, kernel: Kernel, state_machine: EventStateMachine, store: ChunkStore) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._random = kernel.runtime.random("events")
        self._state_machine = state_machine
        self._store = store

        # Fetching the chunks that this node lacks.
        self._wakeup = ResettableEvent()
        self._has_joined = False
        """Whether this node has joined the cluster, and so knows all of its peers."""
        self._unavailable: set[str] = set()
        """The files that were reported as unavailable."""
        self.read_error = ""
        """Why this node couldn't read one of them, or empty if they are all missing or damaged."""
        self._storage_error = ""
        """Why the last round couldn't store a chunk, or empty if nothing went wrong."""
        self._windows: dict[NodeId, TransferWindow] = {}
        """How many bytes to request from each node at a time."""

        # Handing chunks over when this node stops.
        self._handover_end: int | None = None
        """The last position that this node must hand over; None until it is stopping."""
        self._recipients: dict[NodeId, ChunkInventory] = {}
        """The latest inventory reported by each handover recipient."""
        self._unresponsive: set[NodeId] = set()
        """The recipients that neither responded to the last poll nor fetched anything."""
        self._log_progress: dict[NodeId, tuple[int, int]] = {}
        """The highest `ChunkInventory.progress` that each recipient reported while catching up."""
        self._sent_bytes: Counter[NodeId] = Counter()
        """The number of distinct bytes sent to each node during the handover."""
        self._sent_until: dict[tuple[NodeId, str], int] = {}
        """How far each file has been sent to each node, so that a repeated part counts once."""

        self._partly_sent: dict[str, bytes] = {}
        """The chunk files that other nodes are in the middle of fetching, by name."""

        store.on_damage = self.wake
        kernel.calls.serve(CHUNK, self._send_chunk, while_draining=True)
        kernel.calls.serve_inline(HOLDINGS, self._send_inventory)
        kernel.telemetry.subscribe(NodeReady, self._on_joined)
        kernel.tasks.on_start(self._run)
        kernel.shutdown.on_leave(self._include_last_events)
        kernel.readiness.add_condition(self._why_not_ready)
        kernel.shutdown.add_handover("events", self._advance_handover)

    def wake(self) -> None:
        """Look for missing chunks without waiting for the backoff to end."""
        self._wakeup.set()

    def _on_joined(self, note: NodeReady) -> None:
        self._has_joined = True
        self.wake()

    def _peers(self) -> list[GossipMember]:
        """Return the other nodes that may hold events, including starting and stopping ones."""
        peers = []
        for member in self._kernel.members.all():
            is_live = member.state <= MemberState.SUSPECT
            is_other_member = member.node_id != self._kernel.node_id and not member.is_client
            if is_live and is_other_member and advert_of(member).has_log:
                peers.append(member)
        return peers

    # Fetching.

    def _missing(self) -> list[ClosedChunk]:
        return [closed for closed in self._store.assigned() if not self._store.holds(closed)]

    def unavailable(self) -> list[ClosedChunk]:
        """Return the retained chunks that this node has found on no node, oldest first."""
        return [closed for closed in reversed(self._missing()) if closed.file in self._unavailable]

    def _why_not_ready(self) -> str:
        """Describe the missing chunks that block readiness, or return an empty string."""
        count = sum(closed.file not in self._unavailable for closed in self._missing())
        if not count:
            return ""
        advice = self._storage_error or "wait for replication from other nodes to complete"
        return f"{count} chunks of retained events are missing on this node; {advice}"

    async def _run(self) -> None:
        # On failure, the files are treated as missing, and so are read or fetched again.
        with suppress(StorageError):
            await self._store.open()
        while True:
            await self._wakeup.wait()
            await self._catch_up()

    async def _catch_up(self) -> None:
        """Fetch chunks until none is missing.

        If the rounds stop making progress, the missing chunks are reported as unavailable, so that
        they no longer block readiness. Even then, this keeps trying.
        """
        stall = _Stall()
        has_stored = False
        has_checked_all = False
        while True:
            self._wakeup.clear()
            # Flush chunks to disk first, because a snapshot from the leader may replace the Raft
            # log entries needed to rebuild them.
            with suppress(StorageError):
                await self._store.flush()
            # A read error may have passed, or an operator may have restored a file. While peers
            # are supplying chunks, looking for each one on disk again would only delay them.
            if not has_stored:
                await self._store.reread(self._missing())
            missing = self._missing()
            if not missing:
                self._unavailable.clear()
                self.read_error = ""
                return

            peers = [member.node_id for member in self._peers()]
            inventories = await self._request_inventories(peers)
            has_stored = await self._fetch_all(missing, inventories)
            has_gap = self._has_joined and not all(_holders(each, inventories) for each in missing)
            if has_stored:
                stall = _Stall()
            elif has_gap and not has_checked_all:
                # Damage rarely stops at one file, and the operator should learn of all of it.
                await self._store.reread(self._store.assigned())
                has_checked_all = True
            else:
                now = self._clock.now()
                # Check before adding this round, so that the first fruitless one never suffices:
                # a chunk may have moved between nodes while we were querying them.
                if stall.has_lasted(_patience(missing, peers, inventories), now):
                    self._give_up(missing)
                # Until the node has joined, its list of peers is incomplete. After a storage error,
                # the fault is ours.
                is_conclusive = self._has_joined and not self._storage_error
                stall.add_round(now, suggests_unavailable=is_conclusive)
                await self._back_off(stall, now)

    async def _back_off(self, stall: _Stall, now: float) -> None:
        """Wait until the next round is due."""
        backoff = UNAVAILABLE_BACKOFF if self._unavailable else FETCH_BACKOFF
        delay = stall.next_delay(backoff)
        # `wake` can cut the delay short, but not its first part. Otherwise, a stopping peer, whose
        # every poll wakes us, would make `_catch_up` spin.
        await self._clock.sleep_until(now + backoff.initial)
        with self._clock.timeout_at(now + delay):
            await self._wakeup.wait()

    def _give_up(self, missing: Sequence[ClosedChunk]) -> None:
        files = {closed.file for closed in missing}
        if not files <= self._unavailable:
            size = sum(closed.size for closed in missing)
            log_event(
                self._kernel.telemetry.emit,
                "warning",
                "event.events_unavailable",
                chunks=len(missing),
                size=size,
                reason=self._store.read_error or "no reachable node has an intact copy",
                advice=GAP_ADVICE,
            )
        self._unavailable = files
        self.read_error = self._store.read_error

    async def _request_inventories(self, nodes: Sequence[NodeId]) -> dict[NodeId, ChunkInventory]:
        """Return the inventories of the nodes that respond."""
        deadline = self._clock.now() + INVENTORY_TIMEOUT
        body = encode(self._is_stopping)
        inventories: dict[NodeId, ChunkInventory] = {}

        async def ask(node_id: NodeId) -> None:
            with suppress(MicroosError):
                response = await self._kernel.calls.attempt(node_id, HOLDINGS, body, deadline)
                inventories[node_id] = _decode_inventory(response.body)

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(ask, node)
        return inventories

    async def _fetch_all(
        self, missing: Sequence[ClosedChunk], inventories: dict[NodeId, ChunkInventory]
    ) -> bool:
        """Fetch chunks from the nodes that hold them, and return whether any were stored."""
        self._storage_error = ""
        fetch_round = _FetchRound(queue=iter(missing), sources=dict(inventories))
        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENT_FETCHES):
                nursery.start_soon(self._fetch_queued, fetch_round)
        return fetch_round.has_stored

    async def _fetch_queued(self, fetch_round: _FetchRound) -> None:
        """Take one chunk after another from a round's queue, and try one of its holders."""
        for closed in fetch_round.queue:
            holders = _holders(closed, fetch_round.sources)
            if holders:
                await self._fetch_and_store(fetch_round, self._random.choice(holders), closed)

    async def _fetch_and_store(
        self, fetch_round: _FetchRound, node_id: NodeId, closed: ClosedChunk
    ) -> None:
        data = await self._fetch_from(node_id, closed)
        if data is None:
            # Skip this node for the remaining chunks, to avoid a separate timeout for each one.
            fetch_round.sources.pop(node_id, None)
            return
        try:
            await self._store.add(closed, data)
        except StorageError as error:
            self._storage_error = str(error)
            fetch_round.sources.clear()  # Without sources, no task starts another fetch.
        else:
            fetch_round.has_stored = True

    async def fetch(self, closed: ClosedChunk) -> bytes | None:
        """Fetch a chunk's file from any other node, or return None if none can supply it."""
        peers = self._peers()
        self._random.shuffle(peers)
        for member in sorted(peers, key=lambda member: member.state):
            data = await self._fetch_from(member.node_id, closed)
            if data is not None:
                return data
        return None

    async def _fetch_from(self, node_id: NodeId, closed: ClosedChunk) -> bytes | None:
        """Return a chunk's file, or None if a node fails to supply an intact copy."""
        data = await self._download(node_id, closed.file)
        if data is None:
            self._windows.pop(node_id, None)  # After a failure, start again with a small window.
            return None
        return data if xxh3(data) == closed.digest else None

    async def _download(self, node_id: NodeId, file: str) -> bytes | None:
        """Fetch a file in parts that are too small to clog the link, or return None on failure."""
        window = self._window_for(node_id)
        data = bytearray()
        while len(data) <= limits.RPC_BODY_MAX:
            # Concurrent fetches from one node share its window.
            part = ChunkRange(file, len(data), window.size // CONCURRENT_FETCHES)
            sent_at = self._clock.now()
            try:
                response = await self._kernel.calls.attempt(
                    node_id, CHUNK, encode(part), sent_at + CHUNK_TIMEOUT
                )
            except MicroosError:
                return None
            data += response.body

            # Adapt the window to the link, assuming that the other fetches have as much in flight.
            window.measure(sent_at, self._clock.now())
            window.acknowledge(
                len(response.body), in_flight=CONCURRENT_FETCHES * len(response.body)
            )

            if len(response.body) < part.size:  # This is the end of the file.
                return bytes(data)
        return None  # No chunk is this large, so the node is faulty and might send forever.

    def _window_for(self, node_id: NodeId) -> TransferWindow:
        if node_id not in self._windows:
            # Forget the nodes that have gone before adding one, which bounds the dictionary.
            peers = {member.node_id for member in self._peers()}
            self._windows = {peer: each for peer, each in self._windows.items() if peer in peers}
        return self._windows.setdefault(node_id, TransferWindow(WINDOW_MAX))

    # Handover.

    async def _include_last_events(self) -> None:
        # Other nodes may continue publishing indefinitely, so extend the handover range only once,
        # after the application has stopped.
        if self._handover_end is not None:
            self._handover_end = self._state_machine.last

    def _advance_handover(self) -> HandoverBacklog | None:
        """Start the handover once there are both chunks and recipients, and return what remains.

        The open chunk is part of the Raft state, so it is handed over by
        `_kernel/shutdown/vote_handover.py`. The result is None if there is nothing to wait for.
        """
        held = [closed for closed in self._state_machine.closed if self._store.holds(closed)]
        staying = self._staying()
        if not staying:
            return self._unclaimed(held)
        if held and self._handover_end is None:
            self._handover_end = self._state_machine.last
            # Polling tells the recipients that we are stopping, which makes them fetch our chunks.
            self._kernel.tasks.spawn(self._poll_recipients)
        return self._backlog(held, staying)

    def _backlog(
        self, held: Sequence[ClosedChunk], staying: Mapping[NodeId, RingAdvert]
    ) -> HandoverBacklog | None:
        """Describe the replicas of our chunks that the staying nodes have yet to fetch, if any."""
        remaining = 0
        only_here = []
        for closed in held:
            replicas = self._count_replicas(closed, staying)
            remaining += replicas.awaited
            if replicas.is_only_here:
                only_here.append(closed)
        if not remaining:
            return None

        return HandoverBacklog(
            remaining=remaining,
            description=_describe(only_here) if only_here else f"{remaining} chunk replicas",
            has_recipient=True,
            # This changes whenever a recipient makes progress, even if `remaining` doesn't.
            marker=(dict(self._log_progress), self._sent_bytes.total()),
            obstacle=self._obstacle(staying),
            is_at_risk=bool(only_here),
        )

    def _staying(self) -> dict[NodeId, RingAdvert]:
        """Return the nodes that can take over chunks, because they aren't stopping themselves."""
        staying = {}
        for member in self._kernel.members.staying():
            # A node's inventory may reveal that it is stopping before gossip does.
            inventory = self._recipients.get(member.node_id)
            if inventory is None or not inventory.is_stopping:
                staying[member.node_id] = advert_of(member)
        return staying

    def _count_replicas(
        self, closed: ClosedChunk, staying: Mapping[NodeId, RingAdvert]
    ) -> _ReplicaCount:
        last = min(closed.last, self._handover_end or 0)
        count = _ReplicaCount()
        for node_id, advert in staying.items():
            inventory = self._recipients.get(node_id)
            if inventory is not None and inventory.includes(closed, last):
                count.holders += 1
            elif inventory is None or closed.first > inventory.declined:
                count.candidates += 1
                if advert.has_log and advert.writable and node_id not in self._unresponsive:
                    count.healthy_candidates += 1
        return count

    def _unclaimed(self, held: Sequence[ClosedChunk]) -> HandoverBacklog | None:
        """Report the application events that would be lost when the last nodes shut down."""
        chunks: list[EventChunk | ClosedChunk] = [*held, self._state_machine.open]
        topics = [topic for chunk in chunks for topic in chunk.topics]
        count = len({topic for topic in topics if not topic.startswith(PLATFORM_PREFIX)})
        if not count or self._kernel.log.is_durable():
            return None
        description = f"the retained events of {count} topics"
        return HandoverBacklog(remaining=count, description=description, has_recipient=False)

    def _obstacle(self, staying: Mapping[NodeId, RingAdvert]) -> str:
        names = names_of(self._kernel.members.all())
        problems = []
        for node_id, advert in staying.items():
            name = names.get(node_id, node_id)
            if not advert.writable:
                problems.append(f"{name} is out of disk space")
            elif node_id in self._unresponsive:
                problems.append(f"{name} is not responding")
        return "; ".join(problems)

    async def _poll_recipients(self) -> None:
        """Poll the remaining nodes for their chunk inventories until this node exits."""
        while self._kernel.log.is_local:
            nodes = [
                member.node_id
                for member in self._kernel.members.staying()
                if advert_of(member).has_log
            ]
            sent_before = self._sent_bytes.copy()
            inventories = await self._request_inventories(nodes)
            self._recipients |= inventories
            # On a slow link, the inventory may time out while the chunks are still moving.
            fetching = set(self._sent_bytes - sent_before)
            self._unresponsive = set(nodes) - inventories.keys() - fetching
            for node_id, inventory in inventories.items():
                # A node that is still catching up with the Raft log counts as making progress.
                if inventory.last < (self._handover_end or 0):
                    furthest = self._log_progress.get(node_id, inventory.progress)
                    self._log_progress[node_id] = max(furthest, inventory.progress)
            await self._clock.sleep(POLL_INTERVAL)

    # Request handling.

    @property
    def _is_stopping(self) -> bool:
        return self._kernel.members.health.phase == "draining"

    def _send_inventory(self, body: bytes, sender: NodeId, later: DeferredResponder) -> bytes:
        if body == encode(True):
            self.wake()  # The sender is shutting down, so fetch its chunks while we still can.
        state = self._state_machine
        closed = state.closed
        assigned = self._store.assigned()
        lacking = tuple(each.first for each in closed if not self._store.holds(each))
        # The assigned chunks are the newest ones, and all before them are declined.
        declined_count = len(closed) - len(assigned)
        declined = closed[declined_count - 1].first if declined_count else 0
        progress = self._kernel.log.progress()
        return encode(
            ChunkInventory(
                state.last, lacking, declined, self._is_stopping, progress, state.generation
            )
        )

    async def _send_chunk(self, call: IncomingCall) -> bytes:
        part = _decode_range(call.body)
        data = self._partly_sent.pop(part.file, None) or await self._read_chunk(part.file)
        end = part.offset + part.size
        if end <= len(data):  # The caller will ask for another part.
            self._partly_sent[part.file] = data
            if len(self._partly_sent) > SERVED_MAX:
                del self._partly_sent[next(iter(self._partly_sent))]
        if self._handover_end is not None:
            key = call.caller, part.file
            before = self._sent_until.get(key, 0)
            self._sent_until[key] = max(before, min(end, len(data)))
            self._sent_bytes[call.caller] += self._sent_until[key] - before
        return data[part.offset : end]

    async def _read_chunk(self, file: str) -> bytes:
        closed = next((each for each in self._state_machine.closed if each.file == file), None)
        if closed is not None:
            chunk = self._state_machine.chunk_in_memory(closed)
            data = await self._store.read(closed) if chunk is None else chunk.encode()
            if data is not None:
                return data
        raise UnavailableError("chunk not found on this node; try another node")


def _patience(
    missing: Sequence[ClosedChunk],
    peers: Sequence[NodeId],
    inventories: dict[NodeId, ChunkInventory],
) -> float:
    """Return for how many seconds fruitless rounds may go on before chunks count as unavailable."""
    # Waiting only makes sense if a peer holds a chunk, or might hold one but hasn't responded.
    all_responded = len(inventories) == len(peers)
    if not all_responded or any(_holders(closed, inventories) for closed in missing):
        return UNREACHABLE_AFTER
    return 0.0


def _holders(closed: ClosedChunk, inventories: Mapping[NodeId, ChunkInventory]) -> list[NodeId]:
    return [
        node_id
        for node_id, inventory in inventories.items()
        if inventory.includes(closed, closed.last)
    ]


def _describe(chunks: Sequence[ClosedChunk]) -> str:
    size = sum(closed.size for closed in chunks) / limits.MIB
    return f"{size:.1f} MiB of retained events in {len(chunks)} chunks"
