"""Load shedding for a queue that many routes share, such as a connection pool.

Each of twenty routes gets too few responses to recognize such a queue. So one more `LoadShedder`
watches all of them together. It only sheds the routes that have slowed down, and only if several
have at once, so that one route's trouble never gets the others shed. This module is sans-I/O.
"""

from math import inf

import msgspec

from microos._base.overload.shedding import (
    EVIDENCE_LIFETIME,
    HARMLESS_SHARE,
    ROUND_REQUESTS,
    SLOW_SHARE,
    TARGET_SHARE,
    Admission,
    LoadShedder,
)

DELAYED_ROUTES = 5
"""This many delayed routes suggest a shared queue. Fewer have enough responses of their own."""

DELAYED_REQUESTS = 2
"""A route is delayed after this many unusually slow requests. A usual one makes up for one."""

UNANSWERED_MAX = 10
"""Only this many requests of a route that hangs count, or they would fill the limit."""

USUAL_WEIGHT = 0.05
"""The weight of one request in its route's usual latency."""


class RouteLatency(msgspec.Struct, eq=False):
    """Whether one route is slower than usual."""

    usual: float = 0.0
    """The mean seconds that a request takes without the shared queue, or 0 until that is known."""
    slow_requests: int = 0
    """The count toward `DELAYED_REQUESTS`, and one beyond to tolerate a cache hit."""
    unanswered: int = 0
    """The number of requests that have been admitted since one last ended."""


class SharedQueue:
    """Decides which requests to admit, among those that their own routes have admitted."""

    def __init__(self) -> None:
        self.shedder = LoadShedder("all routes", may_share_queue=lambda now: True)
        self._delayed_until: dict[RouteLatency, float] = {}
        """When the evidence about each delayed route expires, soonest first."""
        self._moved_at = -inf
        """When a delayed route last responded."""

    def admit(self, route: RouteLatency, now: float, budget: float) -> Admission | None:
        """Admit a request that has `budget` seconds, or return None if it must be shed."""
        admission = self.shedder.admit(now, budget)
        is_always_slow = route.usual >= SLOW_SHARE * budget
        if admission is None:
            is_delayed = route.slow_requests >= DELAYED_REQUESTS and not is_always_slow
            # If stuck requests fill the limit, only new ones can show that the queue has gone.
            is_moving = now < self._moved_at + TARGET_SHARE * budget
            if is_delayed and is_moving and self.are_many_delayed(now):
                return None
            admission = self.shedder.admit_anyway(now, budget)
        route.unanswered += 1
        if is_always_slow or route.unanswered > UNANSWERED_MAX:
            admission.discard()  # It would distort our view of the other routes' queue.
        return admission

    def end(self, route: RouteLatency, request: Admission, now: float, is_finished: bool) -> None:
        """Record that a request has ended. `is_finished` means that it didn't fail."""
        route.unanswered = 0
        latency = now - request.arrival
        harmless = HARMLESS_SHARE * request.budget
        may_have_queued = request.backlog > ROUND_REQUESTS
        is_long_poll = is_finished and latency > request.budget and not may_have_queued
        if is_long_poll:
            route.usual = latency
        elif not route.usual:
            route.usual = min(latency, harmless)  # The worker may have started during a spike.

        is_slow = may_have_queued and latency > max(harmless, 2 * route.usual)
        if is_slow:
            route.slow_requests = min(route.slow_requests + 1, DELAYED_REQUESTS + 1)
        elif route.slow_requests:
            route.slow_requests -= 1
        is_delayed = route.slow_requests >= DELAYED_REQUESTS
        self._delayed_until.pop(route, None)
        if is_delayed and is_finished:  # Routes that only time out have an outage, not a queue.
            self._delayed_until[route] = now + EVIDENCE_LIFETIME * request.budget
            self._moved_at = now

        has_queue = self.are_many_delayed(now)
        # Don't learn from queued requests, or the queue would become the route's usual latency.
        if not (has_queue and may_have_queued):
            route.usual += USUAL_WEIGHT * (latency - route.usual)
        if has_queue and not is_delayed:
            request.discard()  # A route that bypasses the queue would make it look short.
        else:
            request.end(now, is_finished)

    def are_many_delayed(self, now: float) -> bool:
        """Return whether so many routes are slower than usual that they may share a queue."""
        while len(self._delayed_until) >= DELAYED_ROUTES:
            oldest = next(iter(self._delayed_until))
            if now < self._delayed_until[oldest]:
                return True
            del self._delayed_until[oldest]
        return False
