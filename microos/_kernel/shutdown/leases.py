"""Holds each lease until the code that it protects has finished, even during shutdown.

    stopping   no new events, elections or leader tasks; running leader tasks are cancelled
       │       calls finish, and so does any code that held a lease when the last call ended
    closed     no new locks either; any locks that this code took in the meantime are released
       │       the grace period ends: sessions that still protect code are left to expire
    done       the cluster has acknowledged the releases

Locks, leaderships and partitions are each released by their owner as soon as the protected code
finishes, and the underlying sessions are renewed until then. This module doesn't release anything
itself; it determines how long the node waits.

A task that must finish, as Celery's do, fails if it is interrupted. A web server's stop therefore
doesn't hurry it, and a dedicated worker's grace period lasts until it has ended.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import inf

import trio

from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.log_record import log_event
from microos._kernel.consensus.quorum_check import QuorumCheck
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.scopes import CancelScopes
from microos._kernel.local.runtime import Runtime
from microos.settings import Settings

WEB_TASK_GRACE = 2.5
"""Seconds for the tasks of a web server that stops, whose site is down until they have ended."""

WAIT_REPORT_INTERVAL = 60.0
"""Seconds between the reports of the tasks that a dedicated worker is still waiting for."""

FIRST_WAIT_REPORT_DELAY = 0.5


class ShutdownPhase:
    """A stage of the shutdown. Reaching it cancels the operations that are registered with it."""

    def __init__(self) -> None:
        self.is_reached = False
        self._callbacks: list[Callable[[], None]] = []
        self._scopes = CancelScopes()

    def on_reached(self, callback: Callable[[], None]) -> None:
        """Call `callback` when this phase is reached, before any operation is cancelled."""
        self._callbacks.append(callback)

    @contextmanager
    def cancels(self) -> Iterator[trio.CancelScope]:
        """Cancel the `with` block when this phase is reached, or immediately if it already was."""
        with self._scopes.open() as scope:
            if self.is_reached:
                scope.cancel()
            yield scope

    def reach(self) -> None:
        if not self.is_reached:
            self.is_reached = True
            for callback in self._callbacks:
                callback()
            self._scopes.cancel()


class LeaseTracker:
    """Tracks the application code that runs under a lease on this node."""

    def __init__(self, runtime: Runtime, settings: Settings, quorum_check: QuorumCheck) -> None:
        self._clock = runtime.clock
        self._observe = runtime.observe
        self._settings = settings
        self._quorum_check = quorum_check
        self.stopping = ShutdownPhase()
        self.tasks_due = ShutdownPhase()
        """Reached ahead of the grace period's end if a web server is waiting (`hurry_tasks`)."""
        self.closed = ShutdownPhase()
        self.overdue = ShutdownPhase()
        """Reached when the grace period expires while application code is still running."""
        self.has_code_ended = False
        """Whether all code running under a lease finished before the node shut down."""
        self.is_dedicated_worker = False
        """Whether the node belongs to a dedicated worker, whose stop keeps no visitor waiting."""
        self._held: dict[object, tuple[str, NodeSession]] = {}
        self._must_finish: OrderedSet[object] = OrderedSet()
        """The owners in `_held` whose tasks must finish."""
        self._abandoned: set[object] = set()
        """The owners in `_held` that the shutdown doesn't wait for."""
        self._unsettled: OrderedSet[object] = OrderedSet()
        self._changed = trio.lowlevel.ParkingLot()

    @property
    def has_tasks_to_finish(self) -> bool:
        return bool(self._must_finish)

    @property
    def waits_without_limit(self) -> bool:
        """Whether a shutdown would wait for the tasks that are running, however long they take."""
        has_limit = self._settings.shutdown.grace_period is not None
        return self.is_dedicated_worker and self.has_tasks_to_finish and not has_limit

    def hold(
        self, owner: object, title: str, session: NodeSession, *, must_finish: bool = False
    ) -> None:
        """Record that code is running under a lease. `title` names the lease in log output."""
        self._held[owner] = title, session
        if must_finish:
            self._must_finish.add(owner)

    def drop(self, owner: object) -> None:
        """Record that the code has finished, or that its lease is lost."""
        del self._held[owner]
        self._must_finish.discard(owner)
        self._changed.unpark_all()

    def hurry_tasks(self, stopped_at: float) -> None:
        """Give tasks only `WEB_TASK_GRACE`, unless the user has chosen a grace period.

        Args:
            stopped_at: When the web server began to stop, on the node's clock.
        """
        if self._settings.shutdown.grace_period is None:
            self._clock.call_at(stopped_at + WEB_TASK_GRACE, self.tasks_due.reach)

    def abandon(self, owner: object) -> None:
        """End the grace period for code that can't be interrupted, such as a thread."""
        self._abandoned.add(owner)
        self._changed.unpark_all()

    def expect_release(self, owner: object) -> None:
        """Delay shutdown until `settle` is called, because `owner` may still hold a lease."""
        self._unsettled.add(owner)

    def settle(self, owner: object) -> None:
        self._unsettled.remove(owner)
        self._changed.unpark_all()

    async def shut_down(
        self, deadline: float, drain_calls: Callable[[float], Awaitable[None]]
    ) -> None:
        """Wait for application code to finish, and then for its leases to be released.

        Cancelling this method ends the grace period early.

        Args:
            deadline: The end of the grace period, on the node's clock.
            drain_calls: Waits for running RPC handlers, and cancels them at the given time.
        """
        self.stopping.reach()
        has_ended = False
        release_by = -inf
        try:
            await drain_calls(deadline)
            # If the deadline has passed, `drain_calls` may have had to cancel handlers.
            have_calls_ended = self._clock.now() < deadline
            if self.waits_without_limit:
                await self._wait_finished()
                release_by = inf  # The outcomes of those tasks are worth waiting for too.
            with self._clock.timeout_at(deadline):
                await self._wait_ended()
                has_ended = have_calls_ended and not self._held
        finally:
            self._expire()
            if not has_ended:
                self.overdue.reach()
        await self._wait_released(max(release_by, deadline if has_ended else self._clock.now()))

    async def _wait_finished(self) -> None:
        """Wait for the tasks that must finish, and keep saying which they are."""
        interval = FIRST_WAIT_REPORT_DELAY
        while True:
            with self._clock.timeout(interval):
                while self._must_finish:
                    await self._changed.park()
                return
            interval = WAIT_REPORT_INTERVAL
            log_event(
                self._observe,
                "warning",
                "node.awaiting_tasks",
                tasks=tuple(self._held[owner][0] for owner in self._must_finish),
                advice=(
                    "the worker stops once they have finished; to interrupt them, send it SIGTERM "
                    "or press Ctrl-C again"
                ),
            )

    async def _wait_released(self, grace_ends_at: float) -> None:
        now = self._clock.now()
        # There is no point in waiting beyond the TTL, when the leases expire anyway. However, allow
        # time for the releases to commit across an election, even after the grace period.
        deadline = min(grace_ends_at, now + self._settings.sync.ttl)
        deadline = max(deadline, now + 2 * self._settings.raft.election_timeout_max)
        with self._clock.timeout_at(deadline), self._quorum_check.until_cluster_gone():
            while self._unsettled:
                await self._changed.park()

    async def _wait_ended(self) -> None:
        # A lease holder may need to acquire further locks before it can finish, so keep granting
        # locks. Wait only for the current holders, because two threads that take turns holding a
        # lock could otherwise delay shutdown indefinitely.
        for owner in list(self._held):
            while owner in self._held and owner not in self._abandoned:
                await self._changed.park()
        self.closed.reach()
        while not self._abandoned.issuperset(self._held):
            await self._changed.park()

    def _expire(self) -> None:
        """Stop renewing the leases whose code is still running."""
        self.closed.reach()
        held = list(self._held.values())
        self.has_code_ended = not held
        if held:
            titles = tuple(dict.fromkeys(title for title, _ in held))
            log_event(
                self._observe,
                "warning",
                "node.grace_period_exceeded",
                leases=titles,
                advice=(
                    "these leases were not released and will expire after their TTL; release them "
                    "sooner during shutdown, or increase shutdown.grace_period"
                ),
            )
        for _, session in held:
            session.end("expired")
