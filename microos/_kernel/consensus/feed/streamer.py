"""Streams the replicated state to the clients and observers that follow this member.

Each follower (`client/`) receives a snapshot, followed by every entry that this member applies.
Followers also submit their commands and read barriers through this module.

A follower that submits one command at a time receives the new entries with each response, which
saves a stream message and its acknowledgement. The stream skips those entries once the next command
acknowledges them, and otherwise repeats them after `RESEND_AFTER` seconds.

A `RoutineEntry`, such as a consumer's progress or a lock, waits for up to `FEED_WAIT` seconds. Each
would otherwise wake every process in the cluster. Any other entry ends the delay, and so does a
command or read barrier from the stream's follower, or a lock that it gains or loses.

Compaction spares the entries that an open stream has yet to send, up to `raft.catch_up_bytes`, so
a follower on a slow link needs only one snapshot.

A stream resumes at the follower's position only if that position is part of this member's timeline
(`raft/lineage.py`). Otherwise it starts with `FeedTimelineReplaced`, which ends the follower's
leases, so a member must have a majority's confirmation before it says so.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from math import inf
from weakref import ref

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Index, NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.calls.streams import ItemSender
from microos._kernel.consensus.feed.last_known import LAST_KNOWN, KnownCopy, is_copy
from microos._kernel.consensus.feed.protocol import (
    BARRIER,
    COMMIT,
    CONFIRMATION_AGE,
    FEED,
    FRESHNESS,
    IS_REPLACED,
    VACANCY,
    CommitResponse,
    FeedEntries,
    FeedRequest,
    FeedResponse,
    FeedSnapshotChunk,
    FeedTimelineReplaced,
    decode_commit_request,
    decode_feed_request,
)
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.member.group import MemberGroup
from microos._kernel.consensus.member.requests import PendingCommands
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.sessions.batch import BatchOutcome
from microos._kernel.execution.scopes import CancelScopes
from microos.errors import (
    MicroosError,
    OverloadedError,
    RejectedError,
    UnavailableError,
)
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import (
    EntryKind,
    InitialCluster,
    RaftEntry,
    SnapshotMark,
    decode_command,
)
from microos.raft.lineage import first_replaced, leader_period_at
from microos.raft.log import entry_size
from microos.raft.state_machine import RoutineEntry

FEED_WAIT = 1.0
"""Seconds to delay members-only and routine entries, so that they can be batched with others."""

FEED_WAIT_BYTES = limits.MIB
"""Delayed entries are flushed when their total size reaches this many bytes.

The limit is needed because members evict old entries from memory, so a client that fell too far
behind would need a full snapshot.
"""

FEED_BYTES = 256 * limits.KIB
"""The size limit for the entries in one message. A single larger entry is sent by itself."""


RESEND_AFTER = 0.05
"""Seconds before the stream repeats piggybacked entries, in case their call was cancelled."""

ROUTINE_MAX = 64
"""How many routine entries are remembered until the next scan. Any others count as urgent."""

LEADER_STREAMS = 8
"""The leader invites busy clients only while it has fewer streams than this, because each stream
takes time away from replication.
"""

NO_POSITION = Index(0)
"""The position of a stream that has to start with a snapshot."""


class _StreamProgress(msgspec.Struct):
    """How much of the log one follower has received."""

    position: Index
    """The last index that was sent on the stream or acknowledged by a command."""
    snapshot: Index = Index(0)
    """The index of the last snapshot that the stream started to send."""
    piggybacked: Index = Index(0)
    """The last index that was sent with the response to a command."""
    wanted: Index = Index(0)
    """The last index that must be sent without waiting for the next batch."""
    batch_delay: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)

    def hurry(self, index: Index) -> None:
        self.wanted = max(self.wanted, index)
        self.batch_delay.cancel()

    def next_needed(self) -> Index:
        """Return the first entry that the stream has yet to send."""
        return Index(max(self.position, self.snapshot) + 1)


class _LogScan(msgspec.Struct):
    """How far `StateStreamer._scan_log` has read a group's log."""

    group: MemberGroup | None = None
    scanned: Index = Index(0)
    due: Index = Index(0)
    """The last index that a client must have applied to be up to date."""
    urgent: Index = Index(0)
    """The last of those that must be sent even to clients that haven't asked for it."""
    delayed_bytes: int = 0
    """The total size of the scanned entries after `urgent`."""


class _SharedSnapshot:
    """A snapshot of the replicated state that is shared between concurrent streams."""

    def __init__(self, state_machines: CompositeStateMachine, chunks: list[bytes]) -> None:
        self.epoch = state_machines.log_epoch
        self.index = state_machines.applied
        self.chunks = chunks


class StateStreamer:
    """Serves the clients and observers that follow this member."""

    def __init__(
        self,
        parts: GroupParts,
        log: ReplicatedLog,
        in_later_epoch: Callable[[InitialCluster], list[NodeId]],
        has_state: Callable[[], bool],
    ) -> None:
        self._has_state = has_state
        self._local = parts.local
        self._clock = parts.local.runtime.clock
        self._failover_timeout = parts.transport.links.timeouts.failover
        self._log = log
        self._in_later_epoch = in_later_epoch
        self._members_only = parts.state_machines.members_only

        self._streams = CancelScopes()
        """One cancel scope for each open stream."""
        self._progress: dict[NodeId, _StreamProgress] = {}
        """The progress of each follower's newest stream."""
        self._scan = _LogScan()
        self._routine: deque[int] = deque(maxlen=ROUTINE_MAX)
        parts.telemetry.subscribe(RoutineEntry, self._note_routine)
        self._latest_snapshot: ref[_SharedSnapshot] | None = None
        """This is a weak reference, so that the snapshot only lives while a stream sends it."""

        self._serve_endpoints(parts.transport.calls)

    def _serve_endpoints(self, calls: CallDriver) -> None:
        calls.serve(FEED, self._feed, while_draining=True)
        calls.serve_inline(COMMIT, self._commit)
        calls.serve(IS_REPLACED, self._is_replaced)
        calls.serve(LAST_KNOWN, self._describe_copy)
        calls.serve(VACANCY, self._vacancy)
        calls.serve(BARRIER, self._barrier, while_draining=True)
        calls.serve(FRESHNESS, self._serve_freshness, while_draining=True)

    async def end(self) -> None:
        """End all streams, so that the followers fail over to other members."""
        self._streams.cancel()

    def _note_routine(self, entry: RoutineEntry) -> None:
        """Let an entry be streamed late, except to the followers whose sessions wait for it."""
        self._routine.append(entry.index)  # The next scan of the log won't count it as urgent.
        group = self._log.member_group
        if group is None:
            return
        for session in entry.awaited_by:
            owner = group.state_machines.sessions().get(session)
            if owner is not None and (stream := self._progress.get(owner.node_id)) is not None:
                stream.hurry(Index(entry.index))

    def _commit(self, body: bytes, caller: NodeId, responder: DeferredResponder) -> None:
        group = self._log.require_member()
        request = decode_commit_request(body)
        commands = [group.decode_forwarded(data, caller) for data in request.commands]
        stream = self._progress.get(caller)
        if stream is not None:
            # The request acknowledges piggybacked entries, which the stream can now skip.
            stream.position = max(stream.position, min(request.applied, stream.piggybacked))
        respond = partial(self._respond, group, caller, request.applied, responder)
        # The commands need no deadline of their own, because the call is cancelled at its deadline.
        pending = PendingCommands(commands, inf, respond)
        requests = group.consensus.requests
        responder.on_cancel(partial(requests.remove, pending))
        requests.add(pending)

    def _respond(
        self,
        group: MemberGroup,
        follower: NodeId,
        applied: Index,
        responder: DeferredResponder,
        outcome: BatchOutcome,
    ) -> None:
        """Send the outcome of a follower's commands, and piggyback its next entries if possible.

        Args:
            applied: The follower's applied index, or 0 if it doesn't want piggybacked entries.
        """
        if isinstance(outcome, MicroosError):
            responder.fail(outcome)
            return

        # The commands' effects are visible to the follower once it has applied this index.
        awaited_index = self._scan_log(group).due
        stream = self._progress.get(follower)
        wants_entries = applied > 0
        if (
            wants_entries
            and applied < awaited_index  # The follower lacks entries,
            and stream is not None
            and stream.position <= applied  # which its stream hasn't sent yet,
            and applied + 1 >= _first_to_stream(group)  # and which we can send.
        ):
            entries = self._entries_after(group, applied)
            stream.piggybacked = entries[-1].index
            needs_stream = stream.piggybacked < awaited_index  # They may not all fit.
        else:
            entries = ()
            needs_stream = True

        if needs_stream:
            self._flush(group, follower)
        responder(encode(CommitResponse(awaited_index, outcome, entries)))

    async def _vacancy(self, call: IncomingCall) -> bytes:
        return encode(self._log.leads() and len(self._streams) < LEADER_STREAMS)

    async def _barrier(self, call: IncomingCall) -> bytes:
        group = await self._log.wait_member(call.deadline)
        await group.barrier(call.deadline)
        return encode(self._flush(group, call.caller))

    def _flush(self, group: MemberGroup, follower: NodeId) -> Index:
        """Send a follower's pending batch now, and return the index that it must wait for."""
        index = self._scan_log(group).due
        stream = self._progress.get(follower)
        if stream is not None and stream.position < index:
            stream.hurry(index)
        return index

    async def _serve_freshness(self, call: IncomingCall) -> bytes:
        # Time out before the client does, so that the client receives a descriptive error.
        deadline = call.deadline - self._failover_timeout / 8
        group = await self._log.wait_member(deadline)
        freshness = group.freshness
        if freshness.is_stale or self._clock.now() >= freshness.confirmed_at + CONFIRMATION_AGE:
            await group.barrier(deadline)
        return encode(self._scan_log(group).urgent)

    async def _is_replaced(self, call: IncomingCall) -> bytes:
        group = await self._log.wait_member(call.deadline)
        follow = decode_feed_request(call.body)
        notice = await self._check_timeline(group, follow)
        # Members have their own way into another epoch (`_kernel/formation/epochs.py`).
        return encode(notice is not None and group.state_machines.log_epoch == follow.epoch)

    def _require_copy(self) -> CompositeStateMachine:
        state = self._log.require_member().state_machines
        if not is_copy(state, self._local.node_id):
            raise UnavailableError("this member has yet to receive the cluster's state")
        return state

    async def _describe_copy(self, call: IncomingCall) -> bytes:
        state = self._require_copy()
        group = tuple(state.configuration.members())
        node_id = self._local.node_id
        is_stale = self._log.is_stale
        is_starting = not self._has_state()
        epoch = state.log_epoch
        return encode(KnownCopy(node_id, epoch, state.applied, is_stale, group, is_starting))

    async def _feed(self, call: IncomingCall) -> bytes:
        """Serve one follower's stream: decide where it starts, and then keep it going."""
        if call.streams is None:
            raise RejectedError(f"{FEED} returns a stream; declare it with yields=...")
        request = decode_feed_request(call.body)
        results = call.streams.results

        if request.wants_last_known:
            state = self._require_copy()
            with self._open_stream():
                snapshot = self._snapshot_after(state.applied, state, NO_POSITION)
                await _send_and_end(self._chunks(snapshot), results)
            return b""

        group = await self._log.wait_member(self._clock.now() + self._failover_timeout)
        if request.needs_all:
            # The joining node's Raft log must include any entries that it previously acknowledged.
            await group.barrier(self._clock.now() + self._failover_timeout)

        notice = await self._check_timeline(group, request)
        with self._open_stream():
            if notice is not None:
                # The follower's timeline has been replaced, so it must start over.
                await results.send(encode(notice))
                await self._keep_streaming(group, call.caller, results, NO_POSITION)
            elif request.needs_all:
                # The leader replicates the rest of the log to a joining node.
                await _send_and_end(self._full_snapshot(group), results)
            else:
                position = _resume_position(group.state_machines, request)
                await self._keep_streaming(group, call.caller, results, position)
        return b""

    async def _keep_streaming(
        self, group: MemberGroup, follower: NodeId, results: ItemSender, position: Index
    ) -> None:
        """Send everything after `position`, batch by batch, until cancelled or leaderless."""
        stream = _StreamProgress(position)
        self._progress[follower] = stream
        # Keep compaction from discarding the entries that this stream has yet to send.
        snapshots = group.consensus.storage.snapshots
        snapshots.needed_by_streams[results] = stream.next_needed
        try:
            while True:
                leader = await self._wait_leader(group)

                # Everything that has been applied so far belongs to this batch. If these messages
                # don't cover it all, `wanted` makes us skip the pause below and send the rest.
                stream.wanted = group.state_machines.applied
                for message, position_after in self._next(group, stream.position, leader):
                    if isinstance(message, FeedSnapshotChunk):
                        stream.snapshot = message.index
                    await results.send(encode(message))
                    stream.position = position_after

                await self._wait_due(group, stream, leader)
        finally:
            snapshots.needed_by_streams.pop(results, None)
            # The follower may already have opened a newer stream.
            if self._progress.get(follower) is stream:
                del self._progress[follower]

    async def _check_timeline(
        self, group: MemberGroup, follower: FeedRequest
    ) -> FeedTimelineReplaced | None:
        """Return the notice for a follower whose timeline has been replaced, or else None.

        Raises:
            UnavailableError: If this member can't tell, because it may be the one that is behind.
        """
        if not follower.cluster:
            return None  # The follower has no state yet.
        if self._includes(group.state_machines, follower):
            return None

        # The follower only applies committed entries. After a read barrier, this member has all of
        # those too, unless the cluster has lost them.
        await group.barrier(self._clock.now() + self._failover_timeout)
        state_machines = group.state_machines
        cluster = self._local.cluster_id
        if self._includes(state_machines, follower):
            return None

        if follower.cluster != cluster:
            # Two clusters have no entries in common.
            return FeedTimelineReplaced(cluster, state_machines.epoch, forked_at=Index(1))

        # The voters of an epoch that has just ended still form a majority for a moment, so the
        # barrier doesn't rule out that the follower is the one with the newer timeline.
        ours = InitialCluster(cluster, state_machines.log_epoch)
        if follower.epoch > ours.epoch and self._in_later_epoch(ours):
            raise UnavailableError("this member has yet to join the client's cluster epoch")
        forked_at = first_replaced(state_machines.leader_periods, follower.leader_period)
        return FeedTimelineReplaced(cluster, state_machines.epoch, forked_at)

    def _includes(self, state_machines: CompositeStateMachine, follow: FeedRequest) -> bool:
        """Return whether this member has applied the same entries as a follower, if not more."""
        if (follow.cluster, follow.epoch) != (self._local.cluster_id, state_machines.log_epoch):
            return False
        # A follower that predates all known periods is merely far behind, and gets a snapshot.
        period = leader_period_at(state_machines.leader_periods, follow.index)
        return follow.index <= state_machines.applied and period in (None, follow.leader_period)

    def _open_stream(self) -> AbstractContextManager[trio.CancelScope]:
        if len(self._streams) >= limits.STATE_STREAMS_MAX:
            raise OverloadedError(
                f"this member has reached its limit of {limits.STATE_STREAMS_MAX} concurrent "
                "state streams; try another member"
            )
        return self._streams.open()

    async def _wait_due(self, group: MemberGroup, stream: _StreamProgress, leader: NodeId) -> None:
        """Wait until there is something to send that no response has delivered."""
        position = stream.position
        wait_until = group.consensus.wait_until

        def has_news_after(index: Index) -> bool:
            return self._scan_log(group).urgent > index or group.leader != leader

        await wait_until(lambda: group.state_machines.applied != position or group.leader != leader)
        # Members-only and routine entries wait for an urgent one, or for `_flush`.
        if stream.wanted <= position:
            with self._clock.timeout(FEED_WAIT) as stream.batch_delay:
                await wait_until(lambda: has_news_after(position))
        # Give the follower's next command time to acknowledge the entries in a response.
        if stream.piggybacked > position and stream.wanted <= stream.piggybacked:
            with self._clock.timeout(RESEND_AFTER) as stream.batch_delay:
                await wait_until(lambda: has_news_after(stream.piggybacked))

    async def _wait_leader(self, group: MemberGroup) -> NodeId:
        """Wait until a leader is known. A leaderless member may be partitioned from the cluster.

        Raises:
            UnavailableError: If no leader is known within the failover timeout.
        """
        with self._clock.timeout(self._failover_timeout):
            await group.consensus.wait_until(lambda: group.leader is not None)
        if group.leader is None:
            raise UnavailableError(group.reason())
        return group.leader

    def _next(
        self, group: MemberGroup, position: Index, leader: NodeId
    ) -> Iterator[tuple[FeedResponse, Index]]:
        """Yield the messages after `position`, each paired with the resulting stream position."""
        first = _first_to_stream(group)
        if position == NO_POSITION or position + 1 < first:
            snapshot = self._snapshot_after(position, group.state_machines, first)
            for chunk in self._chunks(snapshot):
                yield chunk, snapshot.index if chunk.is_last else position
            yield FeedEntries(leader, ()), snapshot.index
        else:
            entries = self._entries_after(group, position)
            yield FeedEntries(leader, entries), entries[-1].index if entries else position

    def _entries_after(self, group: MemberGroup, position: Index) -> tuple[RaftEntry, ...]:
        log = group.consensus.raft.log
        entries = log.slice(Index(position + 1), group.state_machines.applied, bytes_max=FEED_BYTES)
        return tuple(map(self._for_client, entries))

    def _full_snapshot(self, group: MemberGroup) -> Iterator[FeedSnapshotChunk]:
        state_machines = group.state_machines
        term = group.consensus.raft.log.term(state_machines.applied)
        if term is None:
            raise UnavailableError("this member is waiting for a newer snapshot from the leader")
        mark = SnapshotMark(
            state_machines.applied, term, state_machines.configuration, state_machines.entry_time
        )
        return self._chunks(_SharedSnapshot(state_machines, state_machines.snapshot()), mark)

    def _chunks(
        self, snapshot: _SharedSnapshot, mark: SnapshotMark | None = None
    ) -> Iterator[FeedSnapshotChunk]:
        cluster = self._local.cluster_id
        epoch = snapshot.epoch
        index = snapshot.index
        *chunks, last = snapshot.chunks
        for data in chunks:
            yield FeedSnapshotChunk(cluster, epoch, index, data, is_last=False)
        yield FeedSnapshotChunk(cluster, epoch, index, last, is_last=True, mark=mark)

    def _scan_log(self, group: MemberGroup) -> _LogScan:
        """Find the last applied entry that clients need eventually (`due`), and now (`urgent`)."""
        log = group.consensus.raft.log
        applied = group.state_machines.applied
        # This runs for every stream after every commit, so it continues from the previous call.
        scan = self._scan
        if scan.group is not group or scan.scanned + 1 < log.first_index:
            # Earlier entries are no longer in memory, so assume that they concern clients.
            compacted = Index(log.first_index - 1)
            scan = self._scan = _LogScan(group, scanned=compacted, due=compacted, urgent=compacted)
        if scan.scanned < applied:
            for entry in log.slice(Index(scan.scanned + 1), applied):
                scan.delayed_bytes += entry_size(entry)
                must_flush = scan.delayed_bytes >= FEED_WAIT_BYTES
                if must_flush or self._concerns_clients(entry):
                    scan.due = entry.index
                    # `_note_routine` has listed the entries that may wait since the last scan.
                    if must_flush or entry.index not in self._routine:
                        scan.urgent = entry.index
                        scan.delayed_bytes = 0
            scan.scanned = applied
            self._routine.clear()
        return scan

    def _concerns_clients(self, entry: RaftEntry) -> bool:
        # The first element of an encoded `LogCommand` is the state machine number.
        return entry.kind != EntryKind.COMMAND or entry.data[1] not in self._members_only

    def _for_client(self, entry: RaftEntry) -> RaftEntry:
        """Strip the command body from an entry if it targets a members-only state machine."""
        if self._concerns_clients(entry):
            return entry
        command = msgspec.structs.replace(decode_command(entry.data), body=b"")
        return msgspec.structs.replace(entry, data=encode(command))

    def _snapshot_after(
        self, position: Index, state_machines: CompositeStateMachine, first: Index
    ) -> _SharedSnapshot:
        """Return a snapshot recent enough for the in-memory log to continue from it."""
        snapshot = None if self._latest_snapshot is None else self._latest_snapshot()
        if (
            snapshot is None
            or snapshot.epoch != state_machines.log_epoch
            or snapshot.index < max(position, first - 1)
        ):
            chunks = state_machines.snapshot(self._members_only, hides_results=True)
            snapshot = _SharedSnapshot(state_machines, chunks)
            self._latest_snapshot = ref(snapshot)
        return snapshot


def _first_to_stream(group: MemberGroup) -> Index:
    """Return the first entry that a follower can be sent. It needs a snapshot for earlier ones.

    They are either no longer in memory, or include a restore, which takes the members' upload.
    """
    after_restore = Index(group.state_machines.last_restore.index + 1)
    return max(group.consensus.raft.log.first_index, after_restore)


async def _send_and_end(chunks: Iterator[FeedSnapshotChunk], results: ItemSender) -> None:
    for chunk in chunks:
        await results.send(encode(chunk))
    results.end()
    await results.wait_arrived()


def _resume_position(state_machines: CompositeStateMachine, request: FeedRequest) -> Index:
    """Return where the stream starts for a follower whose timeline isn't known to be replaced."""
    if request.needs_snapshot:
        return NO_POSITION
    if leader_period_at(state_machines.leader_periods, request.index) is None:
        # The position is older than every known leader period, so it may be in another timeline.
        return NO_POSITION
    return request.index
