"""Graceful shutdown: finish the work, hand over the data, move leadership and vote, depart.

    reject new calls and announce the shutdown
    application code ends (`leases.py`)       ┐ concurrently   shutdown.grace_period
    data moves to other nodes (`handover.py`) ┘                while it makes progress
    features clean up (`on_leave`); whatever the application still wrote moves, too
    leadership and, if need be, the Raft vote move           `vote_handover.py`
    gossip announces the departure, and all links close

`abort` cuts the waits for application code and for data short.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf

import trio

from microos._base.clock import Clock
from microos._cluster.calls.driver import Calls
from microos._cluster.consensus.quorum_probe import Presence
from microos._cluster.membership.driver import Membership
from microos._cluster.membership.health import OwnHealth
from microos._cluster.membership.ring_membership import RingMembership
from microos._cluster.shutdown.handover import Backlog, Handovers
from microos._cluster.shutdown.leases import Leases
from microos._cluster.shutdown.vote_handover import VoteHandover
from microos._net.links import Links
from microos.errors import ShutdownError
from microos.settings import Settings

POLL_INTERVAL = 0.05
"""Seconds between two polls of the handovers."""

CLEANUP_TIMEOUT = 15.0
"""Seconds for all `on_leave` tasks together, in case one hangs. They hold no application data."""

SPREAD_TIMEOUT = 5.0
"""Seconds to wait for gossip to spread the departure."""

UNHEARD_BYE_TIMEOUT = 0.1
"""Seconds that a client's links get to close if its cluster doesn't respond."""


class Leaving:
    """Stops one node cleanly.

    Args:
        on_stop, on_leave, backlogs: What features have registered with the `Kernel`.
        note: Reports a diagnostic event.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        settings: Settings,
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
        presence: Presence,
        vote: VoteHandover,
    ) -> None:
        self._clock = clock
        self._settings = settings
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
        self._presence = presence
        self._vote = vote
        self._is_acknowledged = False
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
        """Whether draining has ended, completely or not, so that this node must not join again."""

    def departure_spread(self, acknowledgements: int) -> None:
        """Note that gossip has finished announcing the departure."""
        self._is_acknowledged = acknowledgements > 0
        self._is_spread.set()

    def abort(self) -> None:
        """Stop waiting for application code and handovers, now or when the shutdown begins."""
        self._aborted_at = min(self._aborted_at, self._clock.now())
        self._drain_scope.cancel()

    def conclude_interrupted(self) -> None:
        """Report the data at risk if the node's tasks ended in the middle of the handover."""
        if self.began < inf and not self.has_handed_over:
            now = self._clock.now()
            handovers = Handovers(self._backlogs, self._settings.shutdown, self._note, now)
            handovers.poll(now)
            self.error = handovers.conclude(self._name, "aborted")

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
        await self._hand_over_vote(for_good=for_good)
        self._membership.ask(lambda gossip, now: gossip.leave(now))
        deadline = self._clock.now() + SPREAD_TIMEOUT
        with self._clock.timeout_at(deadline), self._presence.until_cluster_gone():
            await self._is_spread.wait()
        timeout = self._settings.gossip.leave_timeout
        if self._settings.client and (self._presence.is_cluster_gone or not self._is_acknowledged):
            timeout = min(timeout, UNHEARD_BYE_TIMEOUT)
        await self._links.bye(timeout)

    async def _hand_over_vote(self, *, for_good: bool) -> None:
        """Wait until the Raft group can do without this node, and report if it can't."""
        clock, vote, settings = self._clock, self._vote, self._settings
        drain_timeout = settings.shutdown.drain_timeout
        # Even a shutdown that was cut short has time for an ordinary change of the voters.
        least = settings.raft.election_timeout_max
        limit = (
            inf if drain_timeout is None else max(self.began + drain_timeout, clock.now() + least)
        )
        vote.begin(self.began, is_permanent=for_good)
        reason = ""
        while not await vote.poll():
            if clock.now() > self._aborted_at + least:
                reason = "aborted"
            elif clock.now() > min(limit, vote.deadline):
                reason = "timeout" if clock.now() > limit else "stalled"
            if reason:
                break
            await clock.sleep_until(clock.now() + POLL_INTERVAL)
        if warning := vote.warning():
            self._note(warning)
        handovers = Handovers({"raft": vote.backlog}, settings.shutdown, self._note, clock.now())
        handovers.poll(clock.now())
        error = handovers.conclude(self._name, reason)
        self.error = self.error or error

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
