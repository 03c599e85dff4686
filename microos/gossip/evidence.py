"""Fast failure detection: refused connections reveal a killed process within milliseconds.

A connection that is refused or closes unexpectedly suggests that the peer's process has died
while its host is still up. The node investigates immediately with a ping and fresh dials:

    0 ms  ping + dial ── refused ──▶ 50 ms  dial ── refused ──▶ suspect (refused)
                      └─ timed out ▶ redial after 50 and 150 ms (a SYN may have been lost)
                      └─ accepted by the same process ▶ no accusation

When a node is verifying a suspicion raised by another node, a single refused connection is
sufficient. A firewall that rejects connections can make a live process look dead, so two nodes must
report refused connections before a member is declared dead, and the suspect is notified first so
that it can refute the suspicion.
"""

import msgspec

REFUSAL_SPACING = 0.05
"""Minimum interval between refused connections, in seconds, for them to count separately."""

REDIAL_DELAYS = (0.05, 0.15)
"""Seconds to wait before redialing after the first and second timeout."""


class FailureEvidence(msgspec.Struct):
    """Evidence that a peer process has crashed, collected by redialing it."""

    needed: int
    """The number of refused connections required to suspect the process."""
    opened: float
    """When the investigation started. A new investigation may start one probe interval later."""
    refused_count: int = 0
    last: float = float("-inf")
    """The time of the last refused connection that was counted."""
    timeouts: int = 0

    def refused(self, now: float) -> bool:
        """Count a refused connection, and return whether the process should now be suspected."""
        # The second dial is scheduled exactly `REFUSAL_SPACING` later, so allow for rounding error.
        if now - self.last >= REFUSAL_SPACING * 0.999:
            self.refused_count += 1
            self.last = now
        return self.refused_count >= self.needed

    def timed_out(self) -> float | None:
        """Count a timeout, and return the seconds until the next dial, or None to give up."""
        if self.timeouts == len(REDIAL_DELAYS):
            return None
        self.timeouts += 1
        return REDIAL_DELAYS[self.timeouts - 1]
