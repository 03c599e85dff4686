"""Refused connections as evidence: they reveal a killed process within milliseconds.

A link that ends without a goodbye, or a refused dial, suggests that the process is gone
while its host is up. The node investigates at once, with a Ping and new dials:

    0 ms  Ping + dial ── refused ──▶ 50 ms  dial ── refused ──▶ Suspect(refused)
                      └─ timed out ▶ 50, 150 ms dial again (a SYN may have been lost)
                      └─ answered by that process ▶ no accusation

A verifier needs only one refusal, because its accusation is already the second one. To
nodes behind a firewall that rejects connections, a live process looks dead. Therefore a
death needs two accusers, and the suspect is informed first so that it can refute.
"""

from __future__ import annotations

import msgspec

from microos._base.types import BootId

SPACING = 0.05
"""Minimum time between two refusals that count [s]."""

RETRIES = (0.05, 0.15)
"""Delays before the next dial after the first and second timeout [s]."""


class FailureEvidence(msgspec.Struct):
    """The evidence against one process, while it is investigated."""

    boot: BootId
    needed: int
    """Number of refusals that justify an accusation."""
    opened: float
    """When the investigation began [s]. After one probe interval a new one may replace it."""
    refusals: int = 0
    last: float = float("-inf")
    """When the last counted refusal arrived [s]."""
    timeouts: int = 0

    def refused(self, now: float) -> bool:
        """Count a refusal; return whether the evidence is complete."""
        # The second dial is due exactly SPACING after the first; tolerate rounding.
        if now - self.last >= SPACING * 0.999:
            self.refusals += 1
            self.last = now
        return self.refusals >= self.needed

    def timed_out(self) -> float | None:
        """Count a timeout; return the delay before the next dial [s], or None to give up."""
        if self.timeouts == len(RETRIES):
            return None
        self.timeouts += 1
        return RETRIES[self.timeouts - 1]
