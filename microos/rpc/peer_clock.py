"""Converts a caller's deadline to the callee's clock, however long the call was in transit.

A call carries the time remaining until its deadline, but that value doesn't account for time spent
in the caller's send queue or in the socket buffer of a suspended callee. Each call therefore also
carries a send timestamp from the caller's monotonic clock, and the callee tracks the smallest
clock offset (arrival time minus send time) observed so far.

If a call's offset is close to that minimum, the call wasn't delayed and is started immediately. A
larger offset doesn't necessarily indicate a delay, because the clocks may have drifted or the
caller's machine may have been asleep. In that case, and for the first call on a connection, the
callee holds the call and queries the caller's clock before subtracting the transit time:

    caller                              callee
    CallFrame(sent) ──── delayed ─────▶ held
                   ◀─── ClockRequest ── requested
    ClockResponse(requested, sent) ───▶ started with the remaining time, or rejected

Source: Cristian, "Probabilistic Clock Synchronization" (1989).

Threads: one at a time, like the `RpcConnection` that owns it.
"""

from math import inf

from microos.rpc.messages import FOREVER_MS, CallFrame, ClockResponse

TOLERANCE = 0.05
TOLERANCE_SHARE = 0.01
"""The fraction of a call's time budget that is added to `TOLERANCE` to get the tolerated delay.

Shorter delays are ignored, because they don't justify a round trip to read the caller's clock.
"""

DRIFT = 200e-6
"""Typical clock drift (200 ppm).

Accumulated drift could mask a delay, so the tolerance decreases while a connection is idle.
"""

ROUND_TRIP_MAX = 0.3
"""A `ClockResponse` with a longer round-trip time, in seconds, is assumed to have been delayed."""


class PeerClock:
    """The offset between this node's monotonic clock and that of one caller."""

    __slots__ = ("_confirmed", "_offset")

    def __init__(self, same_clock: bool) -> None:
        self._offset = 0.0 if same_clock else -inf
        self._confirmed = inf
        """The time at which the offset was last confirmed by a call or a `ClockResponse`."""

    def is_prompt(self, call: CallFrame, deadline: float) -> bool:
        """Return whether a call arrived promptly enough to trust its locally computed deadline."""
        if call.sent_ms is None or call.budget_ms == FOREVER_MS:
            return True
        budget = call.budget_ms / 1000.0
        arrival = deadline - budget
        offset = arrival - call.sent_ms / 1000.0
        if offset < self._offset:
            self._offset = offset
        drift = DRIFT * (arrival - self._confirmed) if arrival > self._confirmed else 0.0
        if offset - self._offset + drift > TOLERANCE + TOLERANCE_SHARE * budget:
            return False
        self._confirmed = arrival
        return True

    def synchronize(self, response: ClockResponse, now: float) -> None:
        """Update the offset from a reading of the caller's clock."""
        requested = response.requested_ms / 1000.0
        sent = response.sent_ms / 1000.0
        # The true clock offset lies between `requested - sent` and `now - sent`. Use the upper
        # bound, so that calls never expire early. After a slow round trip, however, the previous
        # estimate is more accurate, so keep it if it lies within that range.
        was_quick = now - requested <= ROUND_TRIP_MAX
        is_estimate_plausible = requested - TOLERANCE <= self._offset + sent <= now
        if was_quick or not is_estimate_plausible:
            self._offset = now - sent
            self._confirmed = now

    def deadline_of(self, call: CallFrame) -> float:
        """Return the caller's deadline on this node's clock. Call `synchronize` first."""
        assert call.sent_ms is not None
        return (call.sent_ms + call.budget_ms) / 1000.0 + self._offset
