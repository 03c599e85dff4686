"""Refused connections as failure evidence, which detects a killed process within milliseconds.

A link that closes without a goodbye, or a refused connection, suggests that the process has died
while its host is still up. The node investigates immediately with a ping and fresh dials:

    0 ms  ping + dial ── refused ──▶ 50 ms  dial ── refused ──▶ suspect (refused)
                      └─ timed out ▶ redial after 50 and 150 ms (a SYN may have been lost)
                      └─ accepted by the same process ▶ no accusation

A verifier needs only one refused connection, because its accusation is already the second. A
firewall that rejects connections makes a live process look dead, which is why a death takes two
accusers, and why the suspect is notified first so that it can refute.
"""

from __future__ import annotations

import msgspec

from microos._base.types import BootId

REFUSAL_SPACING = 0.05
"""Minimum seconds between two refused connections for both to count."""

REDIAL_DELAYS = (0.05, 0.15)
"""Seconds to wait before redialing after the first and second timeout."""


class FailureEvidence(msgspec.Struct):
    """The evidence collected against a process that is under investigation."""

    boot: BootId
    needed: int
    """The number of refused connections that justifies an accusation."""
    opened: float
    """When the investigation started. A new one may replace it after one probe interval."""
    refused_count: int = 0
    last: float = float("-inf")
    """When the last counted connection was refused."""
    timeouts: int = 0

    def refused(self, now: float) -> bool:
        """Count a refused connection, and return whether there is enough evidence to accuse."""
        # The second dial is due exactly one spacing after the first, so allow for rounding.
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
