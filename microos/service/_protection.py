"""Refuse calls that a service cannot or should not answer: limits of its rate and of its load.

`RateLimiter` lets `rate` calls a second through, and `burst` at once. It is a leaky bucket that
stores one number: the time at which all calls so far would have been due. A limit for all instances
together is divided by their number. So it needs no messages and holds for any distribution of the
callers, as long as each instance gets enough calls. For a minute, an instance whose node has died
keeps its part: the node may only be cut off, and still answer callers on its side.

`ConcurrencyLimiter` limits how many calls of a service run at once. The limit adapts: it falls by a
tenth if most calls need more than half of the time that their callers allow, and rises by one for
each round of calls that end in time. So the calls that are accepted end before their callers give
up. A few callers that allow too little time do not reduce the limit.

Source: ITU-T I.371, annex A, the generic cell rate algorithm (GCRA); Jacobson, "Congestion
avoidance and control" (SIGCOMM 1988), additive increase and multiplicative decrease.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import msgspec

from microos._base.clock import Clock
from microos._cluster.calls.incoming import Handler, IncomingCall
from microos.errors import OverloadedError
from microos.rpc.messages import HandlerResponse

INITIAL_LIMIT = 20.0
LIMIT_MIN, LIMIT_MAX = 2.0, 1000.0
"""Calls of a service that may run at once: at first, and the limits of this limit."""

LATE_FRACTION = 0.5
"""A call is late if it needs more than this share of the time that its caller allows."""

DECREASE_FACTOR = 0.9

SMOOTHING = 0.1
"""Weight of the newest call in moving averages."""


class RateLimit(msgspec.Struct, frozen=True):
    """The options of `Service.rpc` for a rate limit.

    Raises:
        ValueError: A number is too small.
    """

    rate: float
    """Calls a second."""
    burst: int
    """Calls that may arrive at once."""
    shared: bool = False
    """Whether all instances share the limit."""
    wait: bool = False
    """Whether calls wait for their turn."""

    def __post_init__(self) -> None:
        if not 0.0 < self.rate < inf or self.burst < 1:
            raise ValueError(
                f"rate must be above 0 and burst at least 1; found {self.rate} and {self.burst}"
            )


class RateLimiter:
    """Limits the calls of one endpoint.

    Args:
        instances: Returns the number of instances that share the limit. It runs for every call.
    """

    def __init__(
        self, endpoint: str, limit: RateLimit, instances: Callable[[], int], clock: Clock
    ) -> None:
        self._endpoint = endpoint
        self._limit = limit
        self._instances = instances
        self._clock = clock
        self._due = -inf
        """When all calls so far would have been due at an even rate [s]."""

    def protect(self, handler: Handler) -> Handler:
        """Return a handler that refuses the calls above the limit, or lets them wait."""

        async def limited(call: IncomingCall) -> bytes | HandlerResponse:
            turn = self.turn(self._clock.now(), call.deadline)
            if turn is not None:
                await self._clock.sleep_until(turn)
            return await handler(call)

        return limited

    def turn(self, now: float, deadline: float) -> float | None:
        """Return when a call that arrives now may run [s]; None: at once.

        Raises:
            OverloadedError: `rate_limit`: not before its deadline, or calls do not wait.
        """
        limit = self._limit
        count = max(1, self._instances()) if limit.shared else 1
        interval = count / limit.rate
        due = max(self._due, now)
        wait = due - now - (max(1.0, limit.burst / count) - 1.0) * interval
        # Sums of intervals are not exact.
        if wait > 1e-9 and not (limit.wait and now + wait < deadline):
            raise OverloadedError(
                f"{self._endpoint} accepts {limit.rate:g} calls a second; call again in "
                f"{wait:.3f} s",
                reason="rate_limit",
                retry_after=wait,
            )
        self._due = due + interval
        return now + wait if wait > 1e-9 else None


class ConcurrencyLimiter:
    """Limits how many calls of one service run at once."""

    def __init__(self, service: str, clock: Clock) -> None:
        self._service = service
        self._clock = clock
        self.limit = INITIAL_LIMIT
        self._running = 0
        self._reduced_at = -inf
        self._mean_duration = 0.0
        """Moving average of the duration of a call [s]."""
        self._late = 0.0
        """Moving share of the calls that are late."""

    def protect(self, handler: Handler) -> Handler:
        """Return a handler that refuses calls while too many run."""

        async def limited(call: IncomingCall) -> bytes | HandlerResponse:
            if self._running >= self.limit:
                raise OverloadedError(
                    f"{call.endpoint} was not started: {self._running} calls of "
                    f"{self._service!r} run, as many as end in time; call another instance",
                    reason="shed",
                    retry_after=self._mean_duration,
                )
            started = self._clock.now()
            self._running += 1
            try:
                return await handler(call)
            finally:
                self._running -= 1
                self._ended(started, call.deadline)

        return limited

    def _ended(self, started: float, deadline: float) -> None:
        elapsed = self._clock.now() - started
        self._mean_duration += SMOOTHING * (elapsed - self._mean_duration)
        is_late = elapsed > LATE_FRACTION * (deadline - started)
        self._late += SMOOTHING * (is_late - self._late)
        if is_late:
            # Calls that began earlier say nothing about the reduced limit.
            if self._late > 0.5 and started >= self._reduced_at:
                self.limit = max(LIMIT_MIN, self.limit * DECREASE_FACTOR)
                self._reduced_at = started + elapsed
        elif 2 * self._running >= self.limit:
            self.limit = min(LIMIT_MAX, self.limit + 1.0 / self.limit)
