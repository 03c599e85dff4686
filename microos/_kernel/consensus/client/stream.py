"""One member's stream of state to a client, and the failure detector that watches it.

An idle stream looks exactly like a broken one. The client therefore makes freshness checks: it
asks the member for a read index, which a majority has recently confirmed, and expects to have
applied that index within `FeedStream.timeout`.

A missed deadline has two possible causes, which call for opposite reactions:

- If nothing is arriving, the member or the link has failed, and the client must fail over.
- If data is still arriving, the link is merely slow. Failing over would make that worse, because
  only this member retains the entries that the client needs. The next one might start again with a
  snapshot, and a client on a slow link would never get beyond snapshots. So the client stays, for
  as long as it doesn't keep falling further behind.

Before a timeout ends a stream, `FeedStream.is_receiving` therefore tells the two apart. A late
freshness check also waits for one more message, because the link may have broken behind the last.

Each stream is a new object with a cancel scope of its own. A request remembers the stream on which
it began, so a timeout that fires after a failover cancels a scope that is already cancelled, rather
than the stream of a member that isn't to blame.

Threads: node only.
"""

from collections.abc import Sequence
from contextvars import copy_context
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

import trio

from microos._base.encoding.codec import encode
from microos._base.types import Index, NodeId
from microos._kernel.calls.outgoing import CallerStreams
from microos._kernel.calls.streams import ItemReceiver
from microos._kernel.consensus.client.replica import ClientReplica
from microos._kernel.consensus.feed.protocol import (
    FEED,
    FRESHNESS,
    SLOW_LINK,
    FeedRequest,
    FeedResponse,
    decode_index,
)
from microos._kernel.consensus.parts import GroupParts
from microos.errors import MicroosError, OverloadedError, RemoteProtocolError, UnavailableError
from microos.raft.entry import RaftEntry
from microos.raft.restore import SNAPSHOT_WITH_UPLOAD_MAX

STALL_TIMEOUT = 10.0
"""Seconds without data after which a client that is catching up fails over."""

SETBACKS_MAX = 2
"""A client that is catching up fails over once its lag has grown this many times in a row."""

_NO_MEMBER = NodeId("")


class StreamPhase(Enum):
    """The phase of a client's stream. `group.py` has the diagram, and makes the transitions."""

    DISCONNECTED = auto()  # There is no stream, and the `FeedStream` is a placeholder.
    FOLLOWING = auto()  # The stream keeps up, as far as we know.
    LAGGING = auto()  # Data is arriving, but too slowly for the state to count as up to date.


# The phase is tested for every message, and looking up a member through its enum is slow.
DISCONNECTED = StreamPhase.DISCONNECTED
FOLLOWING = StreamPhase.FOLLOWING
LAGGING = StreamPhase.LAGGING


@dataclass
class PartialSnapshot:
    """The part of a snapshot that has arrived on a stream."""

    chunks: list[bytes] = field(default_factory=list)
    size: int = 0
    started_at: float = inf

    def add(self, data: bytes) -> None:
        self.chunks.append(data)
        self.size += len(data)
        if self.size > SNAPSHOT_WITH_UPLOAD_MAX:
            raise RemoteProtocolError("the snapshot exceeds the size limit")


class FeedStream:
    """The client's end of one `FEED` call. Without a member, it stands for having no stream."""

    def __init__(
        self, parts: GroupParts, replica: ClientReplica, member: NodeId = _NO_MEMBER
    ) -> None:
        self._parts = parts
        self._clock = parts.local.runtime.clock
        self._calls = parts.transport.calls
        self._registry = parts.state_machines
        self._replica = replica
        self._context = copy_context()

        self.member = member
        self.phase = DISCONNECTED
        self.scope = trio.CancelScope()
        """Cancelling this ends the stream. The client then fails over, or moves."""
        self.next_member: NodeId | None = None
        """The member to move to, if the stream was cancelled for that purpose."""

        self.messages = ItemReceiver[FeedResponse](
            FEED,
            FeedResponse,
            scheduler=self._calls.scheduler,
            idle=parts.local.settings.rpc.idle,
            at_caller=True,
        )
        self.snapshot = PartialSnapshot()
        self.leader: NodeId | None = None
        """The leader according to the last message."""
        self.message_at = -inf
        """When the last complete message arrived."""
        self.checked_at = -inf
        """When the latest freshness check started."""

    async def request(self, request: FeedRequest) -> None:
        """Make the call that fills `messages`, and end them with the call's outcome."""
        # The call has no deadline, because it lasts for as long as the member works.
        streams = CallerStreams(None, self.messages)
        try:
            await self._calls.attempt(self.member, FEED, encode(request), inf, streams=streams)
        except MicroosError as error:
            self.messages.end(error)
        else:
            self.messages.end(None)

    def apply_piggybacked(self, entries: Sequence[RaftEntry]) -> None:
        """Apply the entries that came with the response to a commit, ahead of the stream."""
        # Only an open stream vouches that the member's entries continue our state. Dropping them is
        # safe, because a later stream sends them again.
        replica = self._replica
        if self.scope.cancel_called or replica.needs_snapshot:
            return
        try:
            # Use the stream's context, or event handlers would inherit a caller's span and account.
            self._context.run(replica.apply, entries)
        except MicroosError as error:
            self.messages.end(error)
        replica.publish()

    # Telling a failed member from a slow link.

    @property
    def timeout(self) -> float:
        """Seconds after which the client fails over if no data is arriving. Threads: any."""
        return self._parts.transport.links.timeouts.failover * self._parts.members.patience.factor

    @property
    def received_at(self) -> float:
        """When a message or a part of one last arrived. Threads: any."""
        return max(self.message_at, self.messages.received_at())

    @property
    def is_receiving(self) -> bool:
        """Whether data has just arrived, or more of a large transfer is due. Threads: any."""
        received_at = self.received_at
        expects_more = self.phase is LAGGING or received_at > self.message_at
        timeout = STALL_TIMEOUT if expects_more else self.timeout
        return self._clock.now() < received_at + timeout

    def fail_over_if_silent(self, give_up_at: float, error: MicroosError) -> None:
        """End the stream if a call failed because the member had sent nothing by `give_up_at`."""
        if isinstance(error, OverloadedError):
            return  # The call timed out in our own send queue.
        if self._clock.now() >= give_up_at and not self.is_receiving:
            self.scope.cancel()

    async def wait_applied_or_fail_over(self, index: Index, deadline: float, timeline: int) -> bool:
        """Wait until an entry is visible to local reads, and end this stream if it is silent.

        The wait outlasts the stream, because the next one can bring the entry just as well.

        Args:
            timeline: The value of `StateMachineRegistry.timeline` that `index` belongs to.

        Returns:
            False if the deadline expires, that timeline is replaced, or this node becomes a member.
        """
        replica = self._replica
        wake_at = min(deadline, self._clock.now() + self.timeout)

        while replica.state_machines.applied < index:
            if replica.is_closed or timeline != self._registry.timeline:
                return False

            with self._clock.timeout_at(wake_at) as timeout:
                await replica.progress.park()
            if timeout.cancelled_caught:
                if self._clock.now() >= deadline:
                    return False
                if not self.is_receiving:
                    self.scope.cancel()
                wake_at = deadline  # Each wait causes at most one failover.

        # Another timeline may have reached the same index with different entries.
        return timeline == self._registry.timeline

    async def check_freshness(self) -> bool:
        """Make the check that is due at `checked_at`. Return False if the link is too slow for it.

        Raises:
            MicroosError: If the member has failed.
        """
        replica = self._replica
        started = self.checked_at
        deadline = started + self.timeout
        try:
            reply = await self._calls.attempt(self.member, FRESHNESS, b"", deadline)
            index = decode_index(reply.body)
            # Name the timeline of the state that we hold. Until a replacement has been loaded, that
            # differs from the registry's, so an abandoned state can't pass the check.
            if await self.wait_applied_or_fail_over(index, deadline, replica.origin.timeline):
                replica.freshness.confirm(started)
                return True
            raise UnavailableError("the state stream from the member is lagging")
        except MicroosError:
            is_slow_link = self._clock.now() >= deadline and await self._keeps_receiving()
            if not is_slow_link:
                raise
        return False

    async def _keeps_receiving(self) -> bool:
        """Wait for another message, and return whether it has arrived, at least in part."""
        # A message that arrived just after a check began proves nothing, because the link may have
        # broken right behind it. If we took that link for slow, it would get `STALL_TIMEOUT`.
        # In return, we needlessly fail over if a slow link has only just delivered its last entry.
        with self._clock.timeout_at(self.message_at + self.timeout):
            await self._replica.progress.park()
        return self.is_receiving

    async def catch_up(self) -> None:
        """Repeat freshness checks back to back, until one completes within `timeout`.

        Raises:
            MicroosError: If the member has failed, or the stream can't keep up.
        """
        # A burst of writes makes the lag grow for a while, so one setback proves nothing. If it
        # keeps growing, the link is slower than the cluster's writes, and we would never arrive.
        lag = await self._measure_lag()
        setbacks = 0
        while lag > self.timeout:
            if setbacks == SETBACKS_MAX:
                raise UnavailableError(f"this node keeps falling behind; {SLOW_LINK}")
            previous_lag = lag
            lag = await self._measure_lag()
            setbacks = setbacks + 1 if lag > previous_lag else 0

    async def _measure_lag(self) -> float:
        """Return the seconds that a freshness check takes. It has time while data is arriving."""
        clock = self._clock
        replica = self._replica

        # Get a read index. The response can be stuck behind a very large entry, and then we ask
        # again.
        while True:
            started = clock.now()
            self.checked_at = started
            deadline = started + STALL_TIMEOUT
            try:
                reply = await self._calls.attempt(self.member, FRESHNESS, b"", deadline)
                break
            except MicroosError:
                if clock.now() < deadline or not self.is_receiving:
                    raise
        index = decode_index(reply.body)

        # Wait for that index. Any data that arrives extends the wait.
        while replica.state_machines.applied < index:
            stalls_at = max(started, self.received_at) + STALL_TIMEOUT
            if clock.now() >= stalls_at:
                raise UnavailableError("the state stream from the member has stalled")
            with clock.timeout_at(stalls_at):
                await replica.progress.park()

        replica.freshness.confirm(started)
        return clock.now() - started
