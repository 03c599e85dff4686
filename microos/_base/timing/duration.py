"""Durations: parsing them, and deriving the timeouts that depend on each other.

Threads: any.
"""

import re
from typing import ClassVar

from msgspec import Struct

UNITS = {"d": 86_400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6}
"""The length of each unit in seconds."""

_PART = r"(?<!\d)(\d+(?:\.\d+)?)(ms|us|d|h|m|s)"


def duration_seconds(text: str) -> float | None:
    """Parse a duration such as `1m30s` into seconds, or return None if it isn't one."""
    if not re.fullmatch(f"(?:{_PART})+", text):
        return None
    return sum(float(number) * UNITS[unit] for number, unit in re.findall(_PART, text))


class DerivedTimeouts(Struct, frozen=True):
    """The internal timeouts that follow from the election timeout E, in seconds.

    `validate_sync` in `settings/_sync.py` checks them against the TTL settings.
    """

    election: float = 1.0

    clock_drift_max: ClassVar[float] = 0.10
    """The largest relative difference in clock rate under which leases are safe."""

    @property
    def latency_factor(self) -> float:
        """The factor by which dials and handshakes may take longer than on a local network."""
        return max(1.0, self.election / 2)

    @property
    def urgent_keepalive(self) -> float:
        """How long a link may be silent before it is redialed, if a lease or Raft depends on it."""
        return max(0.05, self.election / 8)

    @property
    def routine_keepalive(self) -> float:
        """How long any other keepalive may go unacknowledged before its connection is redialed."""
        return max(0.5, 2 * self.urgent_keepalive)

    @property
    def failover(self) -> float:
        """The time before a client fails over from an unresponsive, leaderless or removed member.

        It outlasts the replacement of a dropped link, whose keepalive is sent up to a second late.
        """
        return 1.0 + 2 * self.routine_keepalive

    @property
    def ttl_min(self) -> float:
        """The shortest session TTL, which lets a session survive an election."""
        return 2 * self.election

    @property
    def renewal_retry(self) -> float:
        """The time before an unacknowledged renewal is first retried."""
        return self.election / 4

    def renewal_backoff(self, overdue: float, left: float) -> float:
        """Return the time before a renewal is retried, given its delay and the remaining lease.

        The interval doubles, so that retries don't swamp a slow leader, but it shrinks again as the
        lease runs out.
        """
        return max(self.renewal_retry, min(overdue, left / 8))

    def renewal_interval(self, ttl: float) -> float:
        """Return the time between renewals of a session.

        The interval leaves enough of the TTL to recover from a lost message or to complete an
        election, including its fsyncs. A session whose TTL spans many election timeouts is renewed
        three times per TTL.
        """
        spare = ttl - 1.5 * self.election
        return max(self.renewal_retry, min(spare / 2, ttl / 3))

    def lease(self, ttl: float) -> float:
        """Return how long after sending a renewal its owner may rely on a session.

        The session ends slightly earlier still, to give critical sections time to exit.
        """
        return ttl * (1.0 - self.clock_drift_max) - 0.05

    def survives_dropped_connection(self, ttl: float) -> bool:
        """Return whether a lease outlasts the replacement of the link that carries its renewals.

        The next renewal reveals the drop. After the keepalive has timed out, the replacement takes
        up to one retry interval, and the renewal may then need another.
        """
        recovery = self.urgent_keepalive + 2 * self.renewal_retry
        return self.renewal_interval(ttl) + recovery < self.lease(ttl)
