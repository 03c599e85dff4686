"""Decides whether a node's replica may be reported as up to date, by one rule for every role.

Hearing from the leader proves nothing, because heartbeats overtake a backlog of entries, and a
process that was paused reads old ones from its socket buffers. The only evidence is a read index:
a node that asks for one at time T, and then applies it, has everything that was committed before T.
Every node therefore asks regularly, and its replica is stale unless the latest request succeeded.

A busy node is always a few entries behind, but it reaches any given read index within moments, so
its replica is never reported as stale.

Threads: node only.
"""

from math import inf

from microos._base.timing.clock import Clock


class Freshness:
    """Records when a node's replica was last known to be complete.

    Args:
        interval: The maximum seconds between two requests for a read index.
        timeout: Seconds within which a read index must be applied.
    """

    def __init__(self, clock: Clock, interval: float, timeout: float) -> None:
        self._clock = clock
        self._interval = interval
        self._timeout = timeout
        self.confirmed_at = -inf
        """The replica includes everything that was committed before this time."""
        self._is_interrupted = True

    @property
    def is_stale(self) -> bool:
        """Whether the replica may be outdated. Threads: any."""
        # Reading the clock makes this true after a pause, before any of the node's tasks has run.
        is_overdue = self._clock.now() > self.confirmed_at + self._interval + self._timeout
        return self._is_interrupted or is_overdue

    def confirm(self, requested_at: float) -> None:
        """Record that a read index has been applied.

        One that took too long doesn't count, because more may have been committed in the meantime.
        """
        if self._clock.now() <= requested_at + self._timeout:
            self.confirmed_at = max(self.confirmed_at, requested_at)
            self._is_interrupted = False

    def reset(self) -> None:
        """Require a new confirmation, because the node has lost the source of its entries."""
        self._is_interrupted = True
