"""Graceful shutdown: finish the work, hand over the data, move leadership and vote, depart.

    reject new calls and announce the shutdown
    application code ends (`leases.py`)       ┐ concurrently   shutdown.grace_period
    data moves to other nodes (`handover.py`) ┘                while it makes progress
    features clean up (`on_leave`); whatever the application still wrote moves, too
    leadership and, if need be, the Raft vote move           LEAVE_TIMEOUT
    gossip announces the departure, and all links close

`abort` cuts the waits for application code and for data short.

Stopping is not leaving. A node with a data directory keeps its vote when it stops, because it
will return. It gives the vote up only if the other voters are no majority without it and
another node can take over. A node that leaves for good waits until the group has removed it.

The leader moves leadership and vote (`raft/autopilot.py`), and the leaving node waits for
that. After each timeout, the other nodes proceed as after a crash.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf

import trio

from microos.clock import Clock
from microos.errors import ShutdownError
from microos.net.links import Links
from microos.node.calls import Calls
from microos.node.handover import Backlog, Handovers
from microos.node.health import OwnHealth
from microos.node.leases import Leases
from microos.node.membership import Membership
from microos.node.ring_membership import RingMembership
from microos.raft.autopilot import MemberView
from microos.raft.configuration import is_voter
from microos.raft.entry import Configuration
from microos.raft.quorum import tolerated
from microos.settings import Settings
from microos.types import NodeId

POLL_INTERVAL = 0.05
"""Seconds between two polls of the handovers."""

CLEANUP_TIMEOUT = 15.0
"""Seconds for all `on_leave` tasks together, in case one hangs. They hold no application data."""

LEAVE_TIMEOUT = 5.0
"""Longest wait until the group has replaced a leaving voter, and then until gossip has spread
the departure [s]. The first wait lasts at least three election timeouts."""

VOTE_TIMEOUT = 20.0
"""The same for a node that leaves for good. Its vote is lost with it, and that of the only voter is
the whole group, so it waits for the end of a short partition [s]."""


class Leaving:
    """Stops one node cleanly.

    Args:
        on_stop, on_leave, backlogs: What features have registered with the `Kernel`.
        note: Reports a diagnostic event.
        leads: Whether this node leads the Raft group.
        configuration: Returns the members of the Raft group, as applied here.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        settings: Settings,
        node: NodeId,
        name: str,
        membership: Membership,
        links: Links,
        calls: Calls,
        leases: Leases,
        health: OwnHealth,
        ring_membership: RingMembership,
        on_stop: Sequence[Callable[[float], Awaitable[None]]],
        on_leave: Sequence[Callable[[], Awaitable[None]]],
        backlogs: Mapping[str, Callable[[], Backlog | None]],
        note: Callable[[object], None],
        leads: Callable[[], bool],
        configuration: Callable[[], Configuration],
    ) -> None:
        self._clock = clock
        self._settings = settings
        self._node = node
        self._name = name
        self._membership = membership
        self._links = links
        self._calls = calls
        self._leases = leases
        self._health = health
        self._ring_membership = ring_membership
        self._on_stop = on_stop
        self._on_leave = on_leave
        self._backlogs = backlogs
        self._note = note
        self._leads = leads
        self._configuration = configuration
        self._is_spread = trio.Event()
        self._lock = trio.Lock()
        self._has_left = False
        self._drain_scope = trio.CancelScope()
        self._aborted_at = inf
        self.began = inf
        """When the shutdown began, on the node's clock; infinite until then."""
        self.error: ShutdownError | None = None
        """Set if the node gave up a handover that was possible."""
        self.has_handed_over = False
        """Whether the copies are handed over, so that this node must not join again."""

    def departure_spread(self) -> None:
        """Note that gossip has spread the departure."""
        self._is_spread.set()

    def abort(self) -> None:
        """Stop waiting for application code and handovers, now or when the shutdown begins."""
        self._aborted_at = min(self._aborted_at, self._clock.now())
        self._drain_scope.cancel()

    async def run(self, *, for_good: bool) -> None:
        """Hand over and leave; if another task does so already, wait until it is done.

        Args:
            for_good: Also give up the vote in the Raft group.
        """
        async with self._lock:
            if not self._has_left:
                await self._leave(for_good=for_good)
                self._has_left = True

    async def _leave(self, *, for_good: bool) -> None:
        await self._drain()
        self.has_handed_over = True
        self._ring_membership.end("leave" if for_good else "stop")
        shortest = VOTE_TIMEOUT if for_good else LEAVE_TIMEOUT
        timeout = max(shortest, 3 * self._settings.raft.election_timeout_max)
        with self._clock.timeout_at(self._clock.now() + timeout):
            while not self._may_go(for_good=for_good):
                if self._clock.now() > self._aborted_at + self._settings.raft.election_timeout_max:
                    break
                pause = self._settings.raft.heartbeat_interval
                await self._clock.sleep_until(self._clock.now() + pause)
        self._membership.ask(lambda gossip, now: gossip.leave(now))
        with self._clock.timeout_at(self._clock.now() + LEAVE_TIMEOUT):
            await self._is_spread.wait()
        await self._links.bye(self._settings.gossip.leave_timeout)

    async def _drain(self) -> None:
        """Let application code finish while the data moves, and record an incomplete handover."""
        clock, settings = self._clock, self._settings.shutdown
        self.began = min(self.began, clock.now())
        self._health.enter("draining")
        self._ring_membership.end()
        handovers = Handovers(self._backlogs, settings, self._note, self.began)
        work_ended = trio.Event()
        reason = "aborted"
        # A scope can be entered only once, and a cancelled `leave` is followed by another run.
        self._drain_scope = trio.CancelScope()
        if self._aborted_at < inf:
            self._drain_scope.cancel()
        with self._drain_scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._end_work, self.began + settings.grace_period, work_ended)
                while not work_ended.is_set():
                    handovers.poll(clock.now())
                    with clock.timeout_at(clock.now() + POLL_INTERVAL):
                        await work_ended.wait()
            while True:
                handovers.poll(clock.now())
                if not handovers.is_pending or handovers.reason_to_give_up(clock.now()):
                    reason = handovers.reason_to_give_up(clock.now())
                    break
                await clock.sleep_until(clock.now() + POLL_INTERVAL)
        if reason == "aborted":
            handovers.poll(clock.now())
        self.error = handovers.conclude(self._name, reason)

    async def _end_work(self, deadline: float, ended: trio.Event) -> None:
        """Give application code until `deadline` to finish, then let the features clean up."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._leases.shut_down, deadline, self._calls.drain)
            for stop in self._on_stop:
                nursery.start_soon(stop, deadline)
        with self._clock.timeout_at(self._clock.now() + CLEANUP_TIMEOUT):
            for clean_up in self._on_leave:
                await clean_up()
        ended.set()

    def _may_go(self, *, for_good: bool) -> bool:
        """Return whether the Raft group works without this node, or no other node is left."""
        configuration = self._configuration()
        members = self._ring_membership.group()
        # A suspected node is probably alive: under packet loss, all others may be suspected.
        others = {
            node: members[node]
            for node in configuration.members()
            if node != self._node and node in members
        }
        staying = {
            n: member for n, member in others.items() if member.state in ("alive", "suspect")
        }
        if not staying:
            # A dead member may only be cut off. Without this vote it could never elect a leader.
            return not (for_good and any(self._may_return(n, m) for n, m in others.items()))
        if not is_voter(configuration, self._node):
            return not self._leads()
        if for_good:
            return False
        if tolerated(configuration, staying) >= 0:
            return not self._leads()
        # Only a node with a data directory may replace a voter that returns with its own.
        return not any(
            member.durable and not is_voter(configuration, node) for node, member in staying.items()
        )

    def _may_return(self, node: NodeId, member: MemberView) -> bool:
        """Return whether a member counts as dead, but could take part again.

        It may only be cut off. If its process has ended, which a refused connection shows, it can
        return only with a data directory.
        """
        has_ended = self._settings.raft.evidence and any(
            known.node == node and known.is_refused for known in self._membership.members
        )
        return member.state == "dead" and not (has_ended and member.durable is False)
