"""Tells whether the calls that a member forwards to an imported service are failing.

The other cluster only reports the results of its health checks. Those still pass while its handlers
raise, or while a proxy lets polls through and loses calls.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from microos._base.failures.exceptions import origin_of
from microos._base.telemetry.durations import FAILED, outcome_of
from microos._base.timing.clock import Clock
from microos._kernel.membership.health import Health
from microos.errors import UnauthorizedError

CALLS = 50
WINDOW = 60.0
"""A service is judged by at most this many calls, from at most this many seconds."""

FAILURES_MIN = 2
FAILURE_SHARE = 0.2

TIMER_SLACK = 0.05
"""A call that is cancelled within this many seconds of its deadline has timed out."""


class RecentOutcomes:
    """The latest outcomes of the calls to each of one peering's services."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._calls: dict[str, deque[tuple[float, bool]]] = {}
        """When each call ended, and whether it failed. A critical service has no entry."""

    @contextmanager
    def recording(self, service: str, deadline: float) -> Iterator[None]:
        """Count the call that the `with` block makes, unless its caller gives up early."""
        calls = self._calls.get(service, deque())
        try:
            yield
        except BaseException as error:
            now = self._clock.now()
            if isinstance(error, Exception):
                calls.append((now, _is_failure(error)))
            elif now >= deadline - TIMER_SLACK:
                calls.append((now, True))
            raise
        calls.append((self._clock.now(), False))

    def health(self, service: str, reported: Health) -> Health:
        """Return the health to announce, given what the other cluster says or our polls show."""
        if reported == "critical":
            # That explains the failures, which mustn't outlast the outage.
            self._calls.pop(service, None)
            return reported
        since = self._clock.now() - WINDOW
        calls = self._calls.setdefault(service, deque(maxlen=CALLS))
        recent = [has_failed for at, has_failed in calls if at > since]
        # Only warn. A critical instance would get no calls with which to show its recovery.
        is_failing = sum(recent) >= max(FAILURES_MIN, FAILURE_SHARE * len(recent))
        return "warning" if is_failing else reported


def _is_failure(error: Exception) -> bool:
    # A denial is normally the caller's fault. But all of our callers share the peering's account,
    # so if the provider's policy denies that, none of them can do better. A handler's own denial
    # is about one request, and our own policy has had its say before a call is counted.
    if isinstance(error, UnauthorizedError):
        return origin_of(error) != "callee"
    return outcome_of(error) == FAILED
