"""How a node uses the Raft group without belonging to it.

    member ── feed: a snapshot, then each applied entry ─▶ the client's state machines ─▶ features
           ◀── commands and read barriers ────────────────

A client (`settings.client`) has no log and no vote, but it does hold the replicated state, so it
reads config, locks and the ring locally like any other node. The client follows one member at a
time, which streams state to the client and accepts its commands. If that member stops, lags or
loses its leader, the client fails over to another member and resumes from the last applied entry.

A worker prefers its own agent. Other clients choose at random, which spreads the streams, but in
their own region if they can. A client that commits many commands moves to the leader if that has
room, saving two messages per command.

An idle stream is indistinguishable from a broken link. The client therefore asks the member every
`FRESHNESS_INTERVAL` seconds to obtain a log index that a majority has recently confirmed. If the
client hasn't applied that index within `DerivedTimeouts.failover`, it reports its state as stale
and fails over, so staleness goes undetected for at most that long plus `CONFIRMATION_AGE` and
`FRESHNESS_INTERVAL`. If data is still arriving, however, the link is merely slow. The client then
stays for as long as it gains on the member, because only that member retains the entries that it
needs. The state also counts as stale from the start of each stream until the first index is applied
(`freshness.py`).

Each stream begins with the member checking that the client's state is part of its own history. If
it isn't, the client ends its sessions, abandons its requests and loads a snapshot.

An observer behaves the same way until it is added to the group (`_kernel/roles/member_role.py`).
It then fetches a full snapshot from a member and initializes its own log from that snapshot.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from math import inf

import trio
from msgspec.structs import replace

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.codec import encode
from microos._base.timing.clock import Clock, next_second
from microos._base.types import Index, NodeId, Term
from microos._kernel.calls.outgoing import CallerStreams, Outcome
from microos._kernel.calls.streams import ItemReceiver
from microos._kernel.consensus.ask_member.chooser import MemberChooser
from microos._kernel.consensus.client.origin import StateOrigin
from microos._kernel.consensus.feed.protocol import (
    BARRIER,
    COMMIT,
    FEED,
    FRESHNESS,
    SLOW_LINK,
    VACANCY,
    CommitRequest,
    CommitResponse,
    FeedEntries,
    FeedRequest,
    FeedResponse,
    FeedSnapshotChunk,
    FeedTimelineReplaced,
    decode_commit_response,
    decode_index,
    decode_vacancy,
    position_of,
)
from microos._kernel.consensus.freshness import Freshness
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.sessions.batch import CommandBatch
from microos._kernel.consensus.sessions.driver import SessionManager
from microos._kernel.consensus.sessions.session import abandoned_error
from microos._kernel.execution.scopes import CancelScopes
from microos._kernel.observability.statistics import QueueStatistics, RaftStatus
from microos.errors import (
    MicroosError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import LogCommand, RaftEntry, SnapshotMark
from microos.raft.sessions import CLUSTER_VERSION

RETRY_DELAY = 0.1
"""Seconds to wait before retrying with another member."""

LARGE_BATCH_BYTES = 64 * limits.KIB
"""A batch above this size gets up to twice as long before it is sent again."""

LAST_ATTEMPT_TIME = 1.0
"""The seconds before its deadline by which a large batch must still be sent to another member."""

FRESHNESS_INTERVAL = 2.0
"""Seconds from the start of one freshness check to the start of the next."""

FAILED_MEMBER_BACKOFF = 30.0
"""Seconds for which a client avoids a member after a failure."""

STALL_TIMEOUT = 10.0
"""Seconds without data after which a client that is catching up fails over."""

SETBACKS_MAX = 2
"""A client that is catching up fails over once its lag has grown this many times in a row."""

BUSY_COMMANDS = 50
"""A client that submits this many commands between two checks tries to move to the leader."""

VACANCY_TIMEOUT = 0.5
"""Seconds that a client waits for a better member's response. It must not delay the next check."""

CLUSTER_TIMEOUT = 10.0
"""Seconds without a usable member after which a client also accepts members of other clusters."""

LOG_RETRY_DELAY = 10.0
"""Seconds before an observer with a full disk retries creating its log. Each attempt transfers a
full snapshot.
"""

_DECLINE_ENTRIES = Index(0)
"""The value of `CommitRequest.applied` that asks for a response without entries."""


@dataclass
class StreamActivity:
    """What has arrived on one stream, which tells a slow link from a failed member."""

    _clock: Clock
    _parts: GroupParts
    member: NodeId | None = None
    _feed: ItemReceiver[FeedResponse] | None = None
    message_at: float = -inf
    leader: NodeId | None = None
    """The leader according to the last message."""
    is_lagging: bool = False

    @property
    def timeout(self) -> float:
        """Seconds after which the client fails over if no data is arriving."""
        return self._parts.transport.links.timeouts.failover * self._parts.members.patience.factor

    @property
    def received_at(self) -> float:
        """When a message or a part of one last arrived."""
        if self._feed is None:
            return self.message_at
        return max(self.message_at, self._feed.received_at())

    @property
    def is_receiving(self) -> bool:
        """Whether data has just arrived, or the rest of a large message can still be expected."""
        expects_more = self.is_lagging or self.received_at > self.message_at
        timeout = STALL_TIMEOUT if expects_more else self.timeout
        return self._clock.now() < self.received_at + timeout


@dataclass
class _IncomingSnapshot:
    """The part of a snapshot that has arrived on a stream."""

    chunks: list[bytes] = field(default_factory=list)
    size: int = 0
    started_at: float = inf

    def add(self, data: bytes) -> None:
        self.chunks.append(data)
        self.size += len(data)
        if self.size > limits.SNAPSHOT_MAX:
            raise RemoteProtocolError("the snapshot exceeds the size limit")


@dataclass
class _OpenFeed:
    """One member's feed, and what the client must remember in order to apply its messages."""

    member: NodeId
    messages: ItemReceiver[FeedResponse]
    checked_at: float
    """When the freshness check that preceded the stream started."""
    read_index: Index
    """The result of that check, which covers everything that had been committed by then."""
    snapshot: _IncomingSnapshot = field(default_factory=_IncomingSnapshot)


@dataclass(eq=False, slots=True)
class RemoteCommit:
    """The attempts to commit one batch through a member."""

    batch: CommandBatch
    stream_scope: trio.CancelScope
    """The scope of the stream that was current during the latest attempt."""
    piggyback: Callable[[Sequence[RaftEntry]], None] = do_nothing
    member: NodeId | None = None
    sent_at: float = inf
    give_up_at: float = inf
    """When the latest attempt's member counts as unresponsive."""
    is_sent: bool = False
    """Whether an earlier attempt may still commit."""
    full: list[NodeId | None] = field(default_factory=list)
    """The members that have reported a full disk."""
    cancel_step: Callable[[], None] = do_nothing
    """Cancels the call or the timer that the batch is waiting for."""


class ClientGroup:
    """The Raft group, as seen from a client or observer, with the same interface as `MemberGroup`.

    Args:
        on_cluster: Called with the cluster ID once it is known, and with an empty ID if none of the
            cluster's members remain.
        sessions: The existing sessions to carry over if this node was previously a group member.
        begin_log: Called with the last chunk and the full snapshot once this node has been added to
            the group. It returns True to make `run` exit, or False if the disk is full. Clients
            pass None, because they never join the group.
    """

    storage = "ok"
    waiting_reads = 0

    def __init__(
        self,
        parts: GroupParts,
        *,
        on_cluster: Callable[[bytes], None] = lambda cluster: None,
        sessions: SessionManager | None = None,
        begin_log: Callable[[FeedSnapshotChunk, list[bytes]], Awaitable[bool]] | None = None,
    ) -> None:
        self._clock = parts.local.runtime.clock
        self._chooser = MemberChooser(
            self._clock, parts.local.runtime.random("client"), FAILED_MEMBER_BACKOFF
        )
        self._parts = parts
        self._calls = parts.transport.calls
        self._registry = parts.state_machines

        # An observer follows like a client until it is added to the group, and then creates a log.
        self._begin_log = begin_log
        self._full_snapshot: tuple[FeedSnapshotChunk, list[bytes]] | None = None
        """The full snapshot that this node's log will start from."""
        self._begin_log_after = -inf
        """The earliest time at which this node may try to create a log."""
        self._has_become_member = False
        """Whether this node has become a member of the group, so that waiters must give up."""

        # The replicated state, and the stream that feeds it.
        self._origin = StateOrigin(parts, on_cluster)
        members_only = self._registry.members_only
        replicated = [each for each in self._registry.all if each.number not in members_only]
        self.state_machines = CompositeStateMachine(epoch=1, state_machines=replicated)
        self.leader: NodeId | None = None
        self.source: NodeId | None = None
        """The member that this client follows."""
        self._stream_scope = trio.CancelScope()
        """The scope of the current stream. Cancelling it makes the client fail over or move."""
        self.stream = StreamActivity(self._clock, parts)
        """What has arrived on the current stream, and when."""
        failover_timeout = parts.transport.links.timeouts.failover
        self.freshness = Freshness(self._clock, FRESHNESS_INTERVAL, failover_timeout)
        self._piggyback: Callable[[Sequence[RaftEntry]], None] = do_nothing
        """Applies entries that the current stream's member sent with a response."""

        # Failing over, and moving to the leader.
        self._next_member: NodeId | None = None
        """The member to follow once the current stream has been cancelled on purpose."""
        self._move_after = -inf
        """The earliest time at which this client may try to move to the leader again."""
        self._checked_at = -inf
        """When the most recent freshness check started."""
        self._recent_command_count = 0
        """The number of commands submitted since the last freshness check."""
        self.requests = CancelScopes()
        """The cancel scopes of in-flight requests, which are cancelled on failover."""
        self._needs_snapshot = True
        """Whether the state is missing, abandoned, or has been corrupted by a faulty member."""
        self.problem = ""
        """The error that caused the most recent failover."""

        # Waiting for progress.
        self._caught_up = trio.Event()
        """Set once a member with a quorum has streamed what was committed before we asked."""
        self._applied_moved = trio.lowlevel.ParkingLot()
        """The tasks that wait for more entries to be applied."""
        self._members_changed = trio.Event()
        """Set to wake `run` while it has no member to follow."""

        # Committing and reading.
        self._has_other_members = len(parts.members.with_log()) > 1
        """Whether there is a choice of members to follow. Any thread may read this."""
        self._visible_index = Index(0)
        """The last index whose effects other threads can rely on. `applied` may be ahead."""
        self._in_flight: dict[object, None] = {}
        """The calls to the member, from any thread."""

        # Sessions that are carried over still refer to the group that this one replaces.
        self.sessions = sessions or SessionManager(parts, self, self.state_machines)
        self.sessions.move(self, self.state_machines)

    # Following a member.

    async def run(self) -> None:
        """Follow members, failing over as needed, until cancelled or added to the group."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sessions.run)
            await self._follow_until_log_begins()
            nursery.cancel_scope.cancel()

    async def _follow_until_log_begins(self) -> None:
        """Follow one member after another. Only an observer that joins the group ever returns."""
        # The cluster's members may have lost their data and bootstrapped a new cluster. If none of
        # them has sent entries for a while, or none is left, we therefore accept any cluster's ID.
        insist_on_cluster_until = -inf
        while True:
            self._members_changed = trio.Event()
            members = self._usable_in_region() or self._parts.members.with_log()
            member = self._chooser.choose(members, self._parts.members.nearest)
            if member is None:
                self._origin.unpin()
                await self._members_changed.wait()
                continue
            if self._clock.now() >= insist_on_cluster_until:
                self._origin.unpin()

            await self._follow_until_failover(member)
            if self.source is not None:  # The member got as far as sending entries.
                insist_on_cluster_until = self._clock.now() + CLUSTER_TIMEOUT
            self._forget_stream()

            if await self._try_to_begin_log():
                return
            await self._clock.sleep(RETRY_DELAY)

    def _usable_in_region(self) -> list[NodeId]:
        members = self._parts.members.with_log_in_region()
        return [member for member in members if not self._chooser.is_avoided(member)]

    async def _follow_until_failover(self, member: NodeId) -> None:
        """Follow a member, and any that this client moves to, until the last stream ends."""
        try:
            self._next_member = None
            await self._follow(member)
            # `source` stays set during a move, so that commands aren't held up.
            while self._next_member is not None:
                member = self._next_member
                self._next_member = None
                await self._follow(member)
        except MicroosError as error:
            self.problem = f"{self._parts.members.address_book.name_of(member)}: {error}"
            if isinstance(error, RemoteProtocolError):
                self._needs_snapshot = True  # A faulty member may have corrupted the state.
        self._chooser.report_failure(member)

    def _forget_stream(self) -> None:
        self.source = None
        self.stream = StreamActivity(self._clock, self._parts)
        self.freshness.reset()
        # A node that is joining the Raft group still needs the leader's ID for session keep-alives.
        if not self._must_begin_log:
            self.leader = None

    async def _try_to_begin_log(self) -> bool:
        """Create a log if a full snapshot has arrived, and return whether `run` must exit."""
        if self._full_snapshot is None or self._begin_log is None:
            return False
        last_chunk, chunks = self._full_snapshot
        self._full_snapshot = None
        if await self._begin_log(last_chunk, chunks):
            return True
        self._begin_log_after = self._clock.now() + LOG_RETRY_DELAY  # The disk is full.
        return False

    @property
    def _must_begin_log(self) -> bool:
        """Whether this observer has been added to the group, and should now create a log."""
        members = self.state_machines.configuration.members()
        may_begin = self._begin_log is not None and self._clock.now() >= self._begin_log_after
        return may_begin and not self._needs_snapshot and self._parts.local.node_id in members

    def continue_from(self, position: FeedRequest) -> None:
        """Take over a former member's position, so that the first stream checks its history."""
        self._origin.cluster = position.cluster
        self.state_machines.epoch = position.epoch
        self.state_machines.applied = position.index
        period = position.leader_period
        self.state_machines.leader_periods = () if period is None else (period,)

    def end(self) -> None:
        """Wake all waiters, because this node has become a member of the group."""
        self._has_become_member = True
        self._applied_moved.unpark_all()

    async def _follow(self, member: NodeId) -> None:
        """Apply a member's feed until it ends.

        Raises:
            MicroosError: If the feed fails.
        """
        # Check the member first. The stream itself has no timeout, because its first message can
        # be very large.
        checked_at = self._clock.now()
        self._checked_at = checked_at
        reply = await self._calls.attempt(member, FRESHNESS, b"", checked_at + self.stream.timeout)
        read_index = decode_index(reply.body)

        messages = self._new_receiver()
        feed = _OpenFeed(member, messages, checked_at, read_index)

        # Ask the member to resume after our last entry, unless we need a snapshot. An observer that
        # has been added to the group needs a full one, from which it starts its log.
        position = position_of(self._origin.cluster, self.state_machines)
        request = replace(
            position, needs_all=self._must_begin_log, needs_snapshot=self._needs_snapshot
        )

        self.stream = StreamActivity(
            self._clock,
            self._parts,
            member=member,
            _feed=messages,
            is_lagging=self.stream.is_lagging,
        )
        await self._run_stream(feed, request)

    def _new_receiver(self) -> ItemReceiver[FeedResponse]:
        """Return a receiver for the messages that a member streams in reply to a `FEED` call."""
        return ItemReceiver[FeedResponse](
            FEED,
            FeedResponse,
            scheduler=self._calls.scheduler,
            idle=self._parts.local.settings.rpc.idle,
            at_caller=True,
        )

    async def load_last_known(self, member: NodeId) -> bool:
        """Load a member's stale copy if this node has no state, and return whether it has now."""
        # No majority has confirmed this copy, so there is no freshness check to record.
        feed = _OpenFeed(member, self._new_receiver(), checked_at=-inf, read_index=Index(0))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._request_feed, feed, FeedRequest(wants_last_known=True))
            with suppress(MicroosError):
                async for chunk in feed.messages:
                    if not isinstance(chunk, FeedSnapshotChunk):
                        break
                    feed.snapshot.add(chunk.data)
                    if chunk.is_last and self._may_load_last_known(chunk):
                        self._load_snapshot(feed, chunk)
            nursery.cancel_scope.cancel()
        return not self._needs_snapshot

    def _may_load_last_known(self, last_chunk: FeedSnapshotChunk) -> bool:
        """Return whether a downloaded copy is still needed, and wouldn't set this node back."""
        # The quorum may have returned during the transfer. A stream that has opened since then
        # hasn't checked this copy's history, and must not continue from it.
        if not self._needs_snapshot or self.stream.member is not None:
            return False
        if not self._origin.cluster:
            return True  # This node has no cluster's history to lose.
        # Only a majority may move a former member to an earlier index, or to another history.
        return (
            last_chunk.cluster == self._origin.cluster
            and last_chunk.epoch == self.state_machines.epoch
            and last_chunk.index >= self.state_machines.applied
        )

    async def _run_stream(self, feed: _OpenFeed, request: FeedRequest) -> None:
        """Request a feed and apply its messages, while checking that they keep up."""
        context = copy_context()  # Event handlers must not inherit a caller's span or account.

        # The error is raised outside the nursery, which would wrap it in an exception group.
        failure: MicroosError | None = None
        async with trio.open_nursery() as nursery:
            scope = nursery.cancel_scope
            self._stream_scope = scope
            self._piggyback = partial(self._apply_piggybacked, feed.messages, scope, context)
            nursery.start_soon(self._request_feed, feed, request)
            nursery.start_soon(self._keep_checking_freshness, feed.member, feed.messages)
            try:
                # The other two tasks stop this one by ending the feed or cancelling the scope.
                await self._apply_feed(feed)
            except MicroosError as error:
                failure = error
            scope.cancel()
        if failure is not None:
            raise failure

    async def _request_feed(self, feed: _OpenFeed, request: FeedRequest) -> None:
        """Make the call that fills `feed`, and end the feed with the call's outcome."""
        streams = CallerStreams(None, feed.messages)
        try:
            await self._calls.attempt(feed.member, FEED, encode(request), inf, streams=streams)
        except MicroosError as error:
            feed.messages.end(error)
        else:
            feed.messages.end(None)

    def _apply_piggybacked(
        self,
        messages: ItemReceiver[FeedResponse],
        stream_scope: trio.CancelScope,
        context: Context,
        entries: Sequence[RaftEntry],
    ) -> None:
        """Apply the entries that came with a response, unless their member's stream has ended."""
        if stream_scope.cancel_called or self._needs_snapshot:
            return
        try:
            context.run(self._apply_entries, entries)
        except MicroosError as error:
            messages.end(error)
        self._report_applied()

    async def _keep_checking_freshness(
        self, member: NodeId, messages: ItemReceiver[FeedResponse]
    ) -> None:
        """End the feed as soon as the member fails to confirm that our state is up to date."""
        while True:
            # Align with whole seconds to coalesce timer wakeups in an idle process. `next_second`
            # rounds up, so start a second early in order not to exceed the interval.
            await self._clock.sleep_until(next_second(self._checked_at + FRESHNESS_INTERVAL - 1.0))
            self._checked_at = self._clock.now()
            if self.source is None:
                # A snapshot is still being transferred, so the state is already marked stale.
                continue
            try:
                is_up_to_date = not self.stream.is_lagging and await self._check_freshness(member)
                if not is_up_to_date:
                    # Late entries aren't yet a reason to fail over. This only raises if the member
                    # has failed, or if we keep falling further behind.
                    await self._catch_up(member)
            except MicroosError as error:
                messages.end(UnavailableError(str(error)))
                return
            if self._must_begin_log:
                # It is time to retry after a full disk. In an idle cluster, no entry would arrive
                # to make `_apply_feed` notice that.
                self._stream_scope.cancel()
                return
            await self._move_to_leader_if_busy(member)
            await self._return_to_region(member)

    async def _return_to_region(self, member: NodeId) -> None:
        """Leave a follower in another region, through which every command takes a detour."""
        if member == self.leader or self._next_member is not None:
            return  # Commands take no detour, or a move is already under way.
        if member in self._parts.members.with_log_in_region():
            return
        nearby = self._chooser.choose(self._usable_in_region(), self._parts.members.nearest)
        if nearby is None:
            return
        try:  # Check that the nearby member can reach a majority.
            await self._calls.attempt(nearby, FRESHNESS, b"", self._clock.now() + VACANCY_TIMEOUT)
        except MicroosError:
            self._chooser.report_failure(nearby)  # The current member still works, so stay with it.
        else:
            self._next_member = nearby
            self._stream_scope.cancel()  # Once the stream has ended, we follow `_next_member`.

    async def _move_to_leader_if_busy(self, member: NodeId) -> None:
        """Leave `member` for the leader, if enough commands were sent since the last check."""
        is_busy = self._recent_command_count >= BUSY_COMMANDS
        self._recent_command_count = 0
        may_move = is_busy and self._checked_at >= self._move_after
        if may_move and self.leader is not None and self.leader != member:
            await self._move_to(self.leader)

    async def _check_freshness(self, member: NodeId) -> bool:
        """Return whether the state is up to date, or False if it is still arriving.

        Raises:
            MicroosError: If the member has failed.
        """
        started = self._checked_at
        deadline = started + self.stream.timeout
        try:
            reply = await self._calls.attempt(member, FRESHNESS, b"", deadline)
            index = decode_index(reply.body)
            # The origin's number lags behind the registry's until the new snapshot is loaded.
            if await self._wait_applied_or_fail_over(index, deadline, self._origin.timeline):
                self.freshness.confirm(started)
                return True
            raise UnavailableError("the state stream from the member is lagging")
        except MicroosError:
            is_slow_link = self._clock.now() >= deadline and self.stream.is_receiving
            if not is_slow_link:
                raise
        return False

    async def _catch_up(self, member: NodeId) -> None:
        """Report the state as stale until a freshness check's index arrives in time again.

        Raises:
            MicroosError: If the member has failed, or its stream can't keep up.
        """
        stream = self.stream
        stream.is_lagging = True
        self.leader = None
        self.freshness.reset()

        # Repeat the check until one completes within the usual timeout.
        lag = await self._time_slow_check(member, stream)
        setbacks = 0  # How many times in a row the lag has grown.
        while lag > stream.timeout:
            if setbacks == SETBACKS_MAX:
                raise UnavailableError(f"this node keeps falling behind; {SLOW_LINK}")
            previous_lag = lag
            lag = await self._time_slow_check(member, stream)
            if lag > previous_lag:
                setbacks += 1
            else:
                setbacks = 0

        # We have caught up, so report the leader again, and tell the sessions about it.
        stream.is_lagging = False
        self.leader = stream.leader
        self.sessions.notify()

    async def _time_slow_check(self, member: NodeId, stream: StreamActivity) -> float:
        """Complete a freshness check while data keeps arriving, and return the seconds it took."""
        while True:
            started = self._clock.now()
            self._checked_at = started
            deadline = started + STALL_TIMEOUT
            try:
                reply = await self._calls.attempt(member, FRESHNESS, b"", deadline)
            except MicroosError:
                if self._clock.now() >= deadline and stream.is_receiving:
                    continue  # The response is queued behind a very large entry, so ask again.
                raise
            await self._wait_applied_unless_stalled(decode_index(reply.body), stream, started)
            self.freshness.confirm(started)
            return self._clock.now() - started

    async def _wait_applied_unless_stalled(
        self, index: Index, stream: StreamActivity, started: float
    ) -> None:
        """Wait for an entry for as long as data keeps arriving, or raise `UnavailableError`."""
        while self.state_machines.applied < index:
            stalls_at = max(started, stream.received_at) + STALL_TIMEOUT
            if self._clock.now() >= stalls_at:
                raise UnavailableError("the state stream from the member has stalled")
            with self._clock.timeout_at(stalls_at):
                await self._applied_moved.park()

    async def _move_to(self, leader: NodeId) -> None:
        """End the current stream in favor of the leader's, if it is reachable and has room."""
        deadline = self._checked_at + VACANCY_TIMEOUT
        with suppress(MicroosError):  # The current member still works, so just stay with it.
            reply = await self._calls.attempt(leader, VACANCY, b"", deadline)
            if decode_vacancy(reply.body):
                self._next_member = leader
                # Don't oscillate if the leader's stream turns out not to work.
                self._move_after = self._clock.now() + FAILED_MEMBER_BACKOFF
                self._stream_scope.cancel()

    async def _apply_feed(self, feed: _OpenFeed) -> None:
        """Apply a feed's messages until it ends, or until this observer must create its log."""
        async for message in feed.messages:
            self._check_cluster_version()
            self.stream.message_at = self._clock.now()
            match message:
                case FeedTimelineReplaced():
                    self._abandon_timeline(message)
                    self._report_applied()
                case FeedSnapshotChunk(is_last=False):
                    self._add_chunk(feed.snapshot, message.data)
                    self._report_applied()
                case FeedSnapshotChunk(mark=SnapshotMark() as mark):
                    # This completes the full snapshot that an observer gets once it has been added
                    # to the group. It isn't loaded here, because `run` starts the log from it.
                    self._add_chunk(feed.snapshot, message.data)
                    self._check_full_snapshot(mark, feed.snapshot.chunks)
                    self._full_snapshot = message, feed.snapshot.chunks
                    return
                case FeedSnapshotChunk():
                    self._finish_snapshot(feed, message)
                case FeedEntries():
                    self._receive_entries(feed, message)
                    self._report_applied()
                    if self._must_begin_log:
                        return  # The next stream asks for a full snapshot.

    def _finish_snapshot(self, feed: _OpenFeed, last_chunk: FeedSnapshotChunk) -> None:
        """Load the snapshot that a chunk completes, unless that would take the state backward."""
        self._add_chunk(feed.snapshot, last_chunk.data)
        if not self._has_overtaken(last_chunk):
            self._load_snapshot(feed, last_chunk)
            self._report_applied()
        feed.snapshot = _IncomingSnapshot()

    def _receive_entries(self, feed: _OpenFeed, message: FeedEntries) -> None:
        self._accept_source(feed.member)
        self._apply_entries(message.entries)
        if self.state_machines.applied >= feed.read_index:
            self.freshness.confirm(feed.checked_at)
            self._caught_up.set()
        self._update_leader(message.leader or None)  # An empty ID means no leader.

    def _add_chunk(self, snapshot: _IncomingSnapshot, data: bytes) -> None:
        now = self._clock.now()
        if not snapshot.chunks:
            snapshot.started_at = now
        elif now > snapshot.started_at + self.stream.timeout and not self._must_begin_log:
            # The transfer is so slow that the snapshot will be outdated by the time it is complete.
            self.stream.is_lagging = True
            self.leader = None
        snapshot.add(data)

    def _check_full_snapshot(self, mark: SnapshotMark, chunks: list[bytes]) -> None:
        """Raise `RemoteProtocolError` unless this node can start its log from a snapshot."""
        if not self._must_begin_log or mark.index < self.state_machines.applied:
            raise RemoteProtocolError("received an unexpected full snapshot")
        CompositeStateMachine(1, self._registry.all).check_snapshot(mark, chunks)

    def _has_overtaken(self, last_chunk: FeedSnapshotChunk) -> bool:
        """Return whether piggybacked entries have already taken the state beyond a snapshot."""
        if self._needs_snapshot:
            return False
        return (
            last_chunk.cluster == self._origin.cluster
            and last_chunk.epoch == self.state_machines.epoch
            and last_chunk.index <= self.state_machines.applied
        )

    def _load_snapshot(self, feed: _OpenFeed, last_chunk: FeedSnapshotChunk) -> None:
        """Replace the state with the snapshot that has arrived on a feed."""
        self.state_machines.epoch = last_chunk.epoch

        # If loading fails halfway, the next stream must not resume from what is left.
        self._needs_snapshot = True
        self.state_machines.restore(feed.snapshot.chunks)
        self._needs_snapshot = False

        # Only now that the state is complete may waiters and features learn of it.
        self._origin.loaded(last_chunk.cluster)
        for state_machine, event in self.state_machines.restored():
            self._registry.dispatch(state_machine, event)

    def _accept_source(self, member: NodeId) -> None:
        """Direct requests to a member, now that its stream has reached the entries."""
        if self._needs_snapshot:
            raise RemoteProtocolError("expected a snapshot, got entries")
        if self.source != member:
            self.source = member
            self.requests.cancel(keep=member)
        self._origin.pin()

    def _update_leader(self, leader: NodeId | None) -> None:
        self.stream.leader = leader
        # A lagging client reports no leader until `_catch_up` has finished.
        hides_leader = self.stream.is_lagging and not self._must_begin_log
        if leader != self.leader and not hides_leader:
            self.leader = leader
            self.sessions.notify()

    def _report_applied(self) -> None:
        self._visible_index = Index(0) if self._needs_snapshot else self.state_machines.applied
        self._applied_moved.unpark_all()

    def _abandon_timeline(self, notice: FeedTimelineReplaced) -> None:
        """Stop relying on the state. The leases can't wait for the snapshot, which may be large."""
        self._needs_snapshot = True
        self.source = None
        self.freshness.reset()
        if self._origin.abandon(notice, self.state_machines):
            self.sessions.end()

    def _apply_entries(self, entries: Sequence[RaftEntry]) -> None:
        for entry in entries:
            if entry.index <= self.state_machines.applied:
                continue  # The stream can repeat piggybacked entries.
            self._check_cluster_version()
            self.state_machines.check_next(entry)
            for state_machine, event in self.state_machines.apply(entry).events:
                self._registry.dispatch(state_machine, event)

    def _check_cluster_version(self) -> None:
        # Only an observer is affected, because it may have to hold the log one day.
        if self._begin_log is not None and self.state_machines.cluster_version > CLUSTER_VERSION:
            raise UnavailableError(
                f"the cluster is at version {self.state_machines.cluster_version}, but this "
                f"release of microos only supports versions up to {CLUSTER_VERSION}; "
                "upgrade this node"
            )

    async def wait_caught_up(self) -> None:
        """Wait until this client has received a state that a majority has confirmed."""
        await self._caught_up.wait()

    def members_changed(self) -> None:
        """Wake `run` if it is waiting for a member to follow."""
        self._has_other_members = len(self._parts.members.with_log()) > 1
        self._members_changed.set()

    # The interface used by `SessionManager` and `ReplicatedLog`.

    def disk_latency(self, since: float) -> tuple[float, float]:
        """Return zeros, because this node writes no log."""
        return 0.0, 0.0

    @property
    def election_timeout(self) -> float:
        return self._parts.local.settings.raft.election_timeout_max

    def leads(self, term: Term | None = None) -> bool:
        return False

    def propose_as_leader(self, command: LogCommand) -> bool:
        return False

    def post(self, batch: CommandBatch) -> Callable[[], None]:
        """Commit a batch through the member that this node follows. See `LogAccess.post`."""
        self._recent_command_count += len(batch.commands)
        commit = RemoteCommit(batch, self._stream_scope)
        self._attempt(commit)
        return partial(self._cancel, commit)

    async def barrier(self, deadline: float) -> Index:
        """Wait until all earlier commits are applied locally, and return the read index.

        Raises:
            NoQuorumError: If no member confirms the read index in time.
        """
        while True:
            started = self._clock.now()
            # An index only has a meaning within one history, so note which one we ask about.
            history_number = self._registry.timeline
            try:
                index = decode_index(await self._request_read_index(deadline))
            except (UnavailableError, UncertainError) as error:
                is_out_of_time = self._clock.now() + RETRY_DELAY >= deadline
                if is_out_of_time or self._has_become_member:
                    raise NoQuorumError(
                        f"timed out waiting for a quorum to confirm the read: {error}"
                    ) from error
            else:
                if await self._wait_applied_or_fail_over(index, deadline, history_number):
                    self.freshness.confirm(started)
                    return index
                is_history_replaced = history_number != self._registry.timeline
                if not is_history_replaced:
                    raise NoQuorumError(
                        "timed out waiting for this node to catch up with the cluster state"
                    )

            # Either the member has failed, or its index belongs to a history that has since been
            # replaced. Ask again, perhaps with another member.
            await self._clock.sleep(RETRY_DELAY)

    async def _request_read_index(self, deadline: float) -> bytes:
        if self.source is None:
            raise UnavailableError(self.reason())
        stream_scope = self._stream_scope
        give_up_at = self._clock.now() + self.stream.timeout
        call = object()
        self._in_flight[call] = None
        try:
            until = min(deadline, give_up_at)
            reply = await self._calls.attempt(self.source, BARRIER, b"", until)
            return reply.body
        except MicroosError as error:
            self._fail_over_if_silent(stream_scope, give_up_at, error)
            raise
        finally:
            del self._in_flight[call]

    def _fail_over_if_silent(
        self, stream_scope: trio.CancelScope, give_up_at: float, error: MicroosError
    ) -> None:
        # Don't fail over if the call timed out in the local send queue.
        is_late = self._clock.now() >= give_up_at and not isinstance(error, OverloadedError)
        if is_late and not self.stream.is_receiving:
            stream_scope.cancel()

    async def _wait_applied_or_fail_over(
        self, index: Index, deadline: float, history_number: int
    ) -> bool:
        """Wait until an entry is visible to local reads, and replace a stream that can't bring it.

        Args:
            history_number: The value of `StateMachineRegistry.timeline` that `index` belongs to.

        Returns:
            False if the deadline expires, that history is replaced, or this node becomes a member.
        """
        # If the entry is late, we cancel the stream that we began to wait for. By then,
        # `self._stream_scope` may belong to another member, which isn't to blame.
        original_scope = self._stream_scope
        wake_at = min(deadline, self._clock.now() + self.stream.timeout)

        while self.state_machines.applied < index:
            if self._has_become_member or history_number != self._registry.timeline:
                return False

            with self._clock.timeout_at(wake_at) as timeout:
                await self._applied_moved.park()
            if timeout.cancelled_caught:
                if self._clock.now() >= deadline:
                    return False
                if not self.stream.is_receiving:
                    original_scope.cancel()  # The member is lagging, so fail over to another.
                wake_at = deadline  # Each wait causes at most one failover.
        return history_number == self._registry.timeline

    # Committing. These methods run in the sender's thread, which may not be the node's. They only
    # read the stream's state, and leave any changes to `call_in_node`.

    def _attempt(self, commit: RemoteCommit) -> None:
        """Send a batch to the member that this node follows, or try later if there is none."""
        batch = commit.batch

        # Read the member before the history. The node's thread replaces the history before it
        # follows a new member, so a command of the old history can never be sent to that member.
        member = self.source
        commit.member = member
        commit.stream_scope = self._stream_scope
        commit.piggyback = self._piggyback

        if batch.timeline != self._registry.timeline:
            uses_session = bool(batch.commands[0].session)
            if uses_session:
                # The new history may have given the session's ID to another session.
                error = _replaced_after_sending() if commit.is_sent else abandoned_error()
                batch.finish(error)
                return
            batch.timeline = self._registry.timeline  # Opening a session is safe in any history.
        if member is None:
            self._retry(commit)
            return

        if self._in_flight or batch.is_on_path:
            # Concurrent responses would all carry the same entries, so the stream is cheaper. A
            # data path couldn't apply them at all.
            applied = _DECLINE_ENTRIES
        else:
            applied = self.state_machines.applied  # The response brings the entries after this.
        body = encode(CommitRequest([encode(each) for each in batch.commands], applied))

        commit.sent_at = self._clock.now()
        commit.give_up_at = self._give_up_at(len(body), batch.deadline)
        until = min(batch.deadline, commit.give_up_at)
        self._in_flight[commit] = None
        done = partial(self._attempt_ended, commit)
        cancel = batch.calls.post(member, COMMIT, body, until, done)
        # If the call has already failed, `cancel_step` may belong to the timer for its retry.
        if commit in self._in_flight:
            commit.cancel_step = cancel

    def _give_up_at(self, size: int, deadline: float) -> float:
        """Return when a member that hasn't committed a batch of `size` bytes counts as silent."""
        usual = self._clock.now() + self.stream.timeout
        if size <= LARGE_BATCH_BYTES:
            return usual
        # A large batch is more likely to be slow than lost. Repeating it would add to the
        # congestion that is delaying it, so that each repetition would be late too.
        patient = min(usual + self.stream.timeout, deadline - LAST_ATTEMPT_TIME)
        return max(usual, patient)

    def _cancel(self, commit: RemoteCommit) -> None:
        self._in_flight.pop(commit, None)
        commit.cancel_step()

    def _attempt_ended(self, commit: RemoteCommit, outcome: Outcome) -> None:
        del self._in_flight[commit]
        if isinstance(outcome, MicroosError):
            self._attempt_failed(commit, outcome)
            return
        try:
            response = decode_commit_response(outcome.body)
            if len(response.results) != len(commit.batch.commands):
                raise RemoteProtocolError("expected one result for each command")
        except RemoteProtocolError as error:
            commit.batch.finish(error)
        else:
            self._parts.members.patience.record_response(commit.sent_at)
            self._committed(commit, response)

    def _attempt_failed(self, commit: RemoteCommit, error: MicroosError) -> None:
        """Retry a batch after a failed call, unless the error is the member's final response."""
        batch = commit.batch
        batch.call_in_node(
            partial(self._fail_over_if_silent, commit.stream_scope, commit.give_up_at, error)
        )
        if isinstance(error, UncertainError):
            commit.is_sent = True
        elif isinstance(error, RejectedError):
            is_newly_full = error.reason == "quota" and commit.member not in commit.full
            if is_newly_full and self._has_other_members:
                commit.full.append(commit.member)
                batch.call_in_node(commit.stream_scope.cancel)  # Fail over to a disk with room.
            elif not commit.is_sent:  # An earlier attempt that was sent may still commit.
                batch.finish(error)
                return
        elif not isinstance(error, UnavailableError):
            batch.finish(error)
            return
        self._retry(commit)

    def _retry(self, commit: RemoteCommit) -> None:
        batch = commit.batch
        retry_at = self._clock.now() + RETRY_DELAY
        if retry_at < batch.deadline and not self._has_become_member:
            retry = partial(self._attempt, commit)
            commit.cancel_step = batch.calls.scheduler.call_at(retry_at, retry)
        elif commit.is_sent:
            batch.finish(
                UncertainError(
                    f"timed out waiting for a response after the command was sent: {self.reason()}"
                )
            )
        else:
            batch.finish(NoQuorumError(f"the command was not sent: {self.reason()}"))

    def _committed(self, commit: RemoteCommit, response: CommitResponse) -> None:
        """Finish a batch as soon as this node's reads reflect it."""
        batch = commit.batch
        if response.entries and not batch.is_on_path:
            commit.piggyback(response.entries)
        is_visible = self._visible_index >= response.index
        if is_visible and batch.timeline == self._registry.timeline:
            batch.finish(response.results)
        else:
            batch.call_in_node(partial(self._spawn_wait, batch, response))

    def _spawn_wait(self, batch: CommandBatch, response: CommitResponse) -> None:
        async def finish_when_applied() -> None:
            if await self._wait_applied_or_fail_over(
                response.index, batch.deadline, batch.timeline
            ):
                batch.finish_from_node(response.results)
            elif batch.timeline != self._registry.timeline:
                batch.finish_from_node(_replaced_after_sending())
            else:
                batch.finish_from_node(
                    UncertainError(
                        "the command was committed, but this node timed out waiting for the "
                        "updated state"
                    )
                )

        # If the node has stopped, its senders fail their batches themselves.
        Context().run(self._parts.tasks.spawn, finish_when_applied)

    # Status.

    def reason(self) -> str:
        """Return a one-sentence explanation of why a command might not commit."""
        stream = self.stream
        is_loading = self.source is None and stream.is_receiving
        if stream.member and (stream.is_lagging or is_loading):
            name = self._parts.members.address_book.name_of(stream.member)
            return f"this node is catching up with member {name}; {SLOW_LINK}"
        if self.source is not None:
            return f"member {self.source[:8]} did not respond"
        cause = f" ({self.problem})" if self.problem else ""
        return f"no member is streaming its state to this node{cause}"

    def status(self) -> RaftStatus:
        applied = self.state_machines.applied
        role = "client" if self._parts.local.settings.client else "observer"
        return RaftStatus(role, 0, applied, applied, applied)

    def queues(self) -> Iterator[QueueStatistics]:
        size = len(self._in_flight)
        yield QueueStatistics("client.commands", size, limits.RPC_CALLS_MAX, "wait", 0)


def _replaced_after_sending() -> UncertainError:
    return UncertainError(
        "the cluster's history was replaced after the command was sent; read the current state to "
        "find out whether it took effect"
    )
