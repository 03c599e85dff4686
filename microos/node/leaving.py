"""Stops a node cleanly: first its keys, its leadership and its vote move to other nodes.

    refuse new calls; copies of keys move to others             (HAND_OVER_TIMEOUT)
    announce the departure; leadership and, if need be, the
    vote in the Raft group move to others                       (LEAVE_TIMEOUT)
    announce through gossip that the node has left
    close all links

Stopping is not leaving. A node with a data directory keeps its vote when it stops, because it
will return. It gives the vote up only if the other voters are no majority without it and
another node can take over. A node that leaves for good waits until the group has removed it.

The leader moves leadership and vote (`raft/autopilot.py`), and the leaving node waits for
that. After each timeout, the other nodes proceed as after a crash.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

from microos.clock import Clock
from microos.net.links import Links
from microos.node.calls import Calls
from microos.node.health import OwnHealth
from microos.node.membership import Membership
from microos.node.ring_membership import RingMembership
from microos.raft.autopilot import MemberView
from microos.raft.configuration import is_voter
from microos.raft.entry import Configuration
from microos.raft.quorum import tolerated
from microos.settings import Settings
from microos.types import NodeId

HAND_OVER_TIMEOUT = 15.0
"""Longest wait until other nodes have copied all keys of a leaving node [s]."""

LEAVE_TIMEOUT = 5.0
"""Longest wait until the group has replaced a leaving voter, and then until gossip has spread
the departure [s]. The first wait lasts at least three election timeouts."""

VOTE_TIMEOUT = 20.0
"""The same for a node that leaves for good. Its vote is lost with it, and that of the only voter is
the whole group, so it waits for the end of a short partition [s]."""


class Leaving:
    """Stops one node cleanly.

    Args:
        tasks: Registered by features; they end before the node leaves the group.
        leads: Whether this node leads the Raft group.
        configuration: Returns the members of the Raft group, as applied here.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        settings: Settings,
        node: NodeId,
        membership: Membership,
        links: Links,
        calls: Calls,
        health: OwnHealth,
        ring_membership: RingMembership,
        tasks: Sequence[Callable[[], Awaitable[None]]],
        leads: Callable[[], bool],
        configuration: Callable[[], Configuration],
    ) -> None:
        self._clock = clock
        self._settings = settings
        self._node = node
        self._membership = membership
        self._links = links
        self._calls = calls
        self._health = health
        self._ring_membership = ring_membership
        self._tasks = tasks
        self._leads = leads
        self._configuration = configuration
        self._is_spread = trio.Event()
        self._lock = trio.Lock()
        self._has_left = False
        self.has_handed_over = False
        """Whether the copies are handed over, so that this node must not join again."""

    def departure_spread(self) -> None:
        """Note that gossip has spread the departure."""
        self._is_spread.set()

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
                pause = self._settings.raft.heartbeat_interval
                await self._clock.sleep_until(self._clock.now() + pause)
        self._membership.ask(lambda gossip, now: gossip.leave(now))
        with self._clock.timeout_at(self._clock.now() + LEAVE_TIMEOUT):
            await self._is_spread.wait()
        await self._links.bye(self._settings.gossip.leave_timeout)

    async def _drain(self) -> None:
        """Refuse new calls, wait for running handlers, hand over the copies of keys."""
        now = self._clock.now()
        self._health.enter("draining")
        self._ring_membership.end()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._calls.drain, now + self._settings.shutdown.grace_period)
            with self._clock.timeout_at(now + HAND_OVER_TIMEOUT):
                for task in self._tasks:
                    await task()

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
