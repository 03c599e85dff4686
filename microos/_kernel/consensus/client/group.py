"""How a node uses the Raft group without belonging to it.

A client (`settings.client`) has no log and no vote, so that workers can come and go without
changing the Raft configuration. It still holds the replicated state, and reads config, locks and
the ring locally like any other node. To that end it follows one member at a time:

    member ── a snapshot if needed, then each applied entry ─▶ client's replica ─▶ features
           ◀─ commands, read barriers and freshness checks ───

The danger is that local reads keep working when the member doesn't. If the member is cut off from
the majority, its stream just goes quiet, and the client would go on reporting last hour's config as
current. So the client has to notice, report its state as stale, and fail over to another member,
where it resumes after its last applied entry.

This module opens one stream after another, and acts on their messages. It builds on four others:

| Module        | Question                                                  |
|---------------|-----------------------------------------------------------|
| `replica.py`  | What state do we hold, and can it be used?                |
| `stream.py`   | Has the member failed, or is the link merely slow?        |
| `selector.py` | Which member should we follow?                            |
| `requests.py` | How do commands and read barriers survive a failover?     |

Phases
------

                   a member passes                 a check or a snapshot is late,
                  a freshness check                    but data is arriving
    DISCONNECTED ──────────────────▶ FOLLOWING ─────────────────────────────────▶ LAGGING
         ▲                             │   ▲                                       │   │
         │                             │   └──── a check is on time again ─────────┘   │
         └──────── the stream ends ────┴───────────────────────────────────────────────┘

A move to a better member replaces the stream, but keeps the phase, so it disturbs nobody.

The node reports its state as stale whenever `leader` is None or `freshness` has lapsed, which
covers DISCONNECTED, LAGGING, and FOLLOWING until the first check's index has been applied. Checks
start every `FRESHNESS_INTERVAL`, so staleness goes undetected for at most that long, plus
`CONFIRMATION_AGE` and `DerivedTimeouts.failover`.

Invariants
----------

1. Requests go to a member (`source`) only once it has sent us entries. Each stream begins with the
   member checking that our state is on its timeline, and only the entries show that we have either
   passed, or loaded its snapshot. Any earlier, a command could reach a cluster that was restored
   from an old disk, and act in the name of another node's session that has the same ID.
2. If the timeline has been replaced, our sessions end immediately, rather than when the snapshot
   has arrived. That can take long, and the cluster may already have given our locks to others.
3. Within a timeline, the state never goes backward, or a caller would see its own write disappear.
   Entries arrive both on the stream and with the responses to commits, and either can be ahead.

Observers
---------

An observer is a node that may hold the log, but isn't in the Raft configuration. It behaves like a
client until it applies the entry that adds it. It then opens one more stream, for a full snapshot
that includes the members-only state machines, and starts its log from that. `run` returns, and
`roles/member_role.py` replaces this group with a `MemberGroup`.

Threads: node only. Other threads call `post` and `forget_commits`, and read `source`, `leader`,
`stream` and `freshness`.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from math import inf

import trio
from msgspec.structs import replace

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.timing.clock import next_second
from microos._base.types import Index, NodeId, Term
from microos._kernel.consensus.client.replica import ClientReplica
from microos._kernel.consensus.client.requests import RETRY_DELAY, ClientRequests
from microos._kernel.consensus.client.selector import MemberSelector
from microos._kernel.consensus.client.stream import (
    DISCONNECTED,
    FOLLOWING,
    LAGGING,
    FeedStream,
    PartialSnapshot,
)
from microos._kernel.consensus.feed.protocol import (
    FRESHNESS,
    SLOW_LINK,
    FeedEntries,
    FeedRequest,
    FeedSnapshotChunk,
    FeedTimelineReplaced,
    decode_index,
    position_of,
)
from microos._kernel.consensus.freshness import Freshness
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.sessions.driver import SessionManager
from microos._kernel.execution.scopes import CancelScopes
from microos._kernel.observability.statistics import QueueStatistics, RaftStatus
from microos.errors import MicroosError, RemoteProtocolError, UnavailableError
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import LogCommand

FRESHNESS_INTERVAL = 2.0
"""Seconds from the start of one freshness check to the start of the next."""

CLUSTER_TIMEOUT = 10.0
"""Seconds without a usable member after which a client also accepts members of other clusters."""

LOG_RETRY_DELAY = 10.0
"""Seconds before an observer with a full disk retries creating its log. Each attempt transfers a
full snapshot.
"""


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

    def __init__(
        self,
        parts: GroupParts,
        *,
        on_cluster: Callable[[bytes], None] = lambda cluster: None,
        sessions: SessionManager | None = None,
        begin_log: Callable[[FeedSnapshotChunk, list[bytes]], Awaitable[bool]] | None = None,
    ) -> None:
        self._parts = parts
        self._clock = parts.local.runtime.clock

        # The replicated state.
        failover_timeout = parts.transport.links.timeouts.failover
        self.freshness = Freshness(self._clock, FRESHNESS_INTERVAL, failover_timeout)
        is_observer = begin_log is not None
        self._replica = ClientReplica(parts, self.freshness, on_cluster, is_observer=is_observer)
        self.state_machines = self._replica.state_machines
        self._caught_up = trio.Event()

        # The member that we follow.
        self._selector = MemberSelector(parts)
        self._members_changed = ResettableEvent()
        self.stream = FeedStream(parts, self._replica)
        self.source: NodeId | None = None
        """The member that gets our requests. It lags behind `stream.member` (invariant 1)."""
        self.leader: NodeId | None = None
        """The Raft leader, or None if it is unknown or we are lagging."""
        self.call_scopes = CancelScopes()
        """The features' own calls to `source`, which are cancelled when `source` is replaced."""
        self.problem = ""
        """The error that caused the most recent failover."""

        # An observer's way into the group.
        self._begin_log = begin_log
        self._begin_log_after = -inf
        self._full_snapshot: tuple[FeedSnapshotChunk, list[bytes]] | None = None

        # Commands and read barriers. Binding the methods saves a call for each request.
        self._requests = ClientRequests(parts, self, self._replica, self._selector)
        self.post = self._requests.post
        self.forget_commits = self._requests.forget_commits
        self.barrier = self._requests.barrier

        # Sessions that are carried over still refer to the group that this one replaces.
        self.sessions: SessionManager = sessions or SessionManager(parts, self, self.state_machines)
        self.sessions.move(self, self.state_machines)

    # The transitions between phases.

    def _enter_stream(self, stream: FeedStream) -> None:
        # During a move, `source` stays with the previous member, so that commands aren't held up.
        stream.phase = LAGGING if self.stream.phase is LAGGING else FOLLOWING
        self.stream = stream

    def _start_lagging(self) -> None:
        self.stream.phase = LAGGING
        self.leader = None

    def _stop_lagging(self) -> None:
        self.stream.phase = FOLLOWING
        self.leader = self.stream.leader
        self.sessions.notify()

    def _disconnect(self) -> None:
        self.source = None
        self.stream = FeedStream(self._parts, self._replica)
        self.freshness.reset()
        # A node that is joining the Raft group still needs the leader's ID for session keep-alives.
        if not self._must_begin_log:
            self.leader = None

    # Following one member after another.

    async def run(self) -> None:
        """Follow members, failing over as needed, until cancelled or added to the group."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sessions.run)
            await self._follow_members()
            nursery.cancel_scope.cancel()

    async def _follow_members(self) -> None:
        origin = self._replica.origin
        pinned_until = -inf
        while True:
            # Choose a member. We normally reject those of other clusters, but ours may have lost
            # all its data and bootstrapped under a new ID. So we accept any cluster if none of our
            # members is left, or none has sent entries for a while.
            self._members_changed.clear()
            member = self._selector.choose()
            if member is None or self._clock.now() >= pinned_until:
                origin.unpin()
            if member is None:
                await self._members_changed.wait()
                continue

            # Follow it, and any better members that we move to. However the last stream ends, we
            # avoid its member for a while, because a timeout ends a stream without an error.
            try:
                await self._follow(member)
                while self.stream.next_member is not None:
                    member = self.stream.next_member
                    await self._follow(member)
            except MicroosError as error:
                self.problem = f"{self._parts.members.address_book.name_of(member)}: {error}"
                if isinstance(error, RemoteProtocolError):
                    self._replica.needs_snapshot = True  # The member may have corrupted the state.
            self._selector.report_failure(member)

            if self.source is not None:  # A member got as far as sending entries.
                pinned_until = self._clock.now() + CLUSTER_TIMEOUT
            self._disconnect()

            # If the stream has brought an observer's full snapshot, start the log from it.
            if self._full_snapshot is not None and self._begin_log is not None:
                has_begun = await self._begin_log(*self._full_snapshot)
                self._full_snapshot = None
                if has_begun:
                    return
                self._begin_log_after = self._clock.now() + LOG_RETRY_DELAY  # The disk is full.

            await self._clock.sleep(RETRY_DELAY)

    async def _follow(self, member: NodeId) -> None:
        """Open a stream from a member, and apply its messages until it ends or is cancelled.

        Raises:
            MicroosError: If the member or the stream fails.
        """
        # Start with a freshness check. We can't test the member by putting a timeout on the stream,
        # because its first message can be very large.
        checked_at = self._clock.now()
        deadline = checked_at + self.stream.timeout
        reply = await self._parts.transport.calls.attempt(member, FRESHNESS, b"", deadline)
        read_index = decode_index(reply.body)

        # Send our position even if we need a snapshot, so that the member can check our timeline.
        request = replace(
            position_of(self._replica.origin.cluster, self.state_machines),
            needs_all=self._must_begin_log,
            needs_snapshot=self._replica.needs_snapshot,
        )
        stream = FeedStream(self._parts, self._replica, member)
        stream.checked_at = checked_at

        # One task makes the call, one checks that the stream keeps up, and this one applies the
        # messages. The others report a failure by ending the messages with an error. We raise that
        # outside the nursery, which would wrap it in an exception group.
        failure: MicroosError | None = None
        async with trio.open_nursery() as nursery:
            stream.scope = nursery.cancel_scope
            self._enter_stream(stream)
            nursery.start_soon(stream.request, request)
            nursery.start_soon(self._keep_checking_freshness, stream)
            try:
                await self._apply_messages(stream, read_index, checked_at)
            except MicroosError as error:
                failure = error
            stream.scope.cancel()
        if failure is not None:
            raise failure

    async def _apply_messages(
        self, stream: FeedStream, read_index: Index, checked_at: float
    ) -> None:
        """Act on a stream's messages until it ends, or until this observer needs another kind.

        Args:
            read_index: The result of the freshness check that preceded the stream.
            checked_at: When that check started.
        """
        replica = self._replica
        async for message in stream.messages:
            replica.check_cluster_version()
            stream.message_at = self._clock.now()

            match message:
                case FeedEntries():
                    # The member has accepted our state, so it may have our requests (invariant 1).
                    if replica.needs_snapshot:
                        raise RemoteProtocolError("expected a snapshot, got entries")
                    if self.source != stream.member:
                        self.source = stream.member
                        self.call_scopes.cancel(keep=stream.member)
                    replica.origin.pin()

                    replica.apply(message.entries)
                    if self.state_machines.applied >= read_index:
                        self.freshness.confirm(checked_at)
                        self._caught_up.set()

                    # While we lag, we keep the leader to ourselves until `_stop_lagging`, unless we
                    # are joining the group, and need it for keep-alives.
                    stream.leader = message.leader or None
                    hides_leader = stream.phase is LAGGING and not self._must_begin_log
                    if stream.leader != self.leader and not hides_leader:
                        self.leader = stream.leader
                        self.sessions.notify()

                    replica.publish()
                    if self._must_begin_log:
                        return  # The next stream asks for a full snapshot.

                case FeedSnapshotChunk():
                    self._receive_chunk(stream, message)
                    if message.is_last and message.mark is not None:
                        return  # That was the full snapshot, and nothing follows it.

                case FeedTimelineReplaced():
                    self._abandon_timeline(message)

    def _receive_chunk(self, stream: FeedStream, chunk: FeedSnapshotChunk) -> None:
        """Add a chunk to the stream's snapshot, and use the snapshot if that completes it."""
        replica = self._replica
        snapshot = stream.snapshot

        # A snapshot that takes longer than the stream's timeout is outdated by the time it arrives.
        now = self._clock.now()
        if not snapshot.chunks:
            snapshot.started_at = now
        elif now > snapshot.started_at + stream.timeout and not self._must_begin_log:
            self._start_lagging()
        snapshot.add(chunk.data)
        if not chunk.is_last:
            replica.publish()
            return

        # Only an observer's full snapshot has a mark. It goes into the new log instead of the
        # replica, so validate it now, while we can still fail over to another member.
        if chunk.mark is not None:
            if not self._must_begin_log or chunk.mark.index < self.state_machines.applied:
                raise RemoteProtocolError("received an unexpected full snapshot")
            all_state_machines = CompositeStateMachine(1, self._parts.state_machines.all)
            all_state_machines.check_snapshot(chunk.mark, snapshot.chunks)
            self._full_snapshot = chunk, snapshot.chunks
            return

        # Commits continue during the transfer, and the entries that come with their responses may
        # have taken us beyond the snapshot. Loading it would then undo them (invariant 3).
        is_overtaken = (
            not replica.needs_snapshot
            and replica.shares_epoch_with(chunk)
            and chunk.index <= self.state_machines.applied
        )
        if not is_overtaken:
            replica.load(chunk, snapshot.chunks)
            replica.publish()
        stream.snapshot = PartialSnapshot()

    def _abandon_timeline(self, notice: FeedTimelineReplaced) -> None:
        """Stop sending requests, and give up the state and the sessions (invariants 1 and 2)."""
        self.source = None
        if self._replica.abandon(notice):
            self.sessions.end()
        self._replica.publish()

    async def _keep_checking_freshness(self, stream: FeedStream) -> None:
        """End the stream once its member has failed, or once there is a better member."""
        while True:
            # Align with whole seconds to coalesce timer wakeups in an idle process. `next_second`
            # rounds up, so start a second early in order not to exceed the interval.
            await self._clock.sleep_until(next_second(stream.checked_at + FRESHNESS_INTERVAL - 1.0))
            stream.checked_at = self._clock.now()
            if self.source is None:
                continue  # We have yet to receive entries, so the state already counts as stale.

            # A late check isn't yet a reason to fail over (`stream.py`). These calls only raise if
            # the member has failed, or if we keep falling further behind.
            try:
                if stream.phase is LAGGING or not await stream.check_freshness():
                    self._start_lagging()
                    self.freshness.reset()
                    await stream.catch_up()
                    self._stop_lagging()
            except MicroosError as error:
                stream.messages.end(UnavailableError(str(error)))
                return

            # An observer whose disk was full may be due for another try. In an idle cluster, no
            # entry would arrive to make `_apply_messages` notice that.
            if self._must_begin_log:
                stream.scope.cancel()
                return

            # The rest is an optimization. We don't leave the leader for a member in our region,
            # because our commands would have to travel to the leader anyway.
            member = stream.member
            better = await self._selector.probe_leader(member, self.leader, stream.checked_at)
            if better is None and member != self.leader:
                better = await self._selector.probe_own_region(member)
            if better is not None:
                stream.next_member = better
                stream.scope.cancel()

    def members_changed(self) -> None:
        """Wake `run` if it is waiting for a member to follow."""
        self._selector.members_changed()
        self._members_changed.set()

    # Starting up.

    async def wait_caught_up(self) -> None:
        """Wait until this client has received a state that a majority has confirmed."""
        await self._caught_up.wait()

    async def load_last_known(self, member: NodeId) -> bool:
        """Load a member's stale copy if this node has no state, and return whether it has now.

        This lets a node start while the cluster has no quorum. It runs alongside `run`, on a stream
        of its own, and leaves the phase, `source` and `freshness` alone.
        """
        replica = self._replica
        download = FeedStream(self._parts, replica, member)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(download.request, FeedRequest(wants_last_known=True))
            with suppress(MicroosError):
                async for chunk in download.messages:
                    if not isinstance(chunk, FeedSnapshotChunk):
                        break
                    download.snapshot.add(chunk.data)
                    if not chunk.is_last:
                        continue

                    # The quorum may have returned during the transfer. A stream that has opened
                    # since then hasn't checked this copy's timeline, and must not continue from it.
                    if not replica.needs_snapshot or self.stream.phase is not DISCONNECTED:
                        continue
                    # A former member already has a position, and only a majority may move it to an
                    # earlier index or to another timeline.
                    is_new_node = not replica.origin.cluster
                    is_behind = chunk.index < self.state_machines.applied
                    if is_new_node or (replica.shares_epoch_with(chunk) and not is_behind):
                        replica.load(chunk, download.snapshot.chunks)
            nursery.cancel_scope.cancel()
        return not replica.needs_snapshot

    # An observer's changes of role.

    def continue_from(self, position: FeedRequest) -> None:
        """Take over a former member's position, so that the first stream checks its timeline."""
        self._replica.origin.cluster = position.cluster
        self.state_machines.log_epoch = position.epoch
        self.state_machines.applied = position.index
        period = position.leader_period
        self.state_machines.leader_periods = () if period is None else (period,)

    @property
    def _must_begin_log(self) -> bool:
        """Whether this observer has been added to the group, and should now create a log."""
        if self._begin_log is None or self._replica.needs_snapshot:
            return False
        is_added = self._parts.local.node_id in self.state_machines.configuration.members()
        return is_added and self._clock.now() >= self._begin_log_after

    def end(self) -> None:
        """Make pending requests give up, because this node has become a member of the group."""
        self._replica.close()

    # Status.

    def reason(self) -> str:
        """Return a one-sentence explanation of why a command might not commit. Threads: any."""
        stream = self.stream
        source = self.source
        is_loading = source is None and stream.is_receiving
        if stream.phase is LAGGING or is_loading:
            name = self._parts.members.address_book.name_of(stream.member)
            return f"this node is catching up with member {name}; {SLOW_LINK}"
        if source is not None:
            return f"member {source[:8]} did not respond"
        cause = f" ({self.problem})" if self.problem else ""
        return f"no member is streaming its state to this node{cause}"

    def status(self) -> RaftStatus:
        applied = self.state_machines.applied
        role = "client" if self._parts.local.settings.client else "observer"
        return RaftStatus(role, 0, applied, applied, applied)

    def queues(self) -> Iterator[QueueStatistics]:
        return self._requests.queues()

    # The rest of `MemberGroup`'s interface, which is trivial for a node without a log.

    storage = "ok"
    waiting_reads = 0

    def disk_latency(self, since: float) -> tuple[float, float]:
        return 0.0, 0.0

    @property
    def election_timeout(self) -> float:
        """The longest election timeout, in seconds. Threads: any."""
        return self._parts.local.settings.raft.election_timeout_max

    def leads(self, term: Term | None = None) -> bool:
        return False

    def propose_as_leader(self, command: LogCommand) -> bool:
        return False
