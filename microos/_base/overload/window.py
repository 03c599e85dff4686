"""Flow control for bulk transfers that share a link with heartbeats and lease renewals.

TCP fills every buffer on its path, and nothing can overtake the bytes that a socket has accepted.
On a slow link, a fixed window that suits a fast one therefore delays everything else by seconds.
A `TransferWindow` follows the *queueing delay* instead, which is the round-trip time in excess of
the lowest one seen:

    0 ──── grow with each acknowledgment ───── half the limit ── hold ── limit ──── halve ────▶

Transfers that share a link see the same delay, so the one with the lower limit yields to the other.

Source: RFC 6817 (LEDBAT).
"""

from math import inf

from microos._base import limits

WINDOW_MIN = 32 * limits.KIB
"""The initial and smallest window, which takes a quarter of a second at 1 Mbit/s."""

BACKGROUND_DELAY = 0.2
"""Seconds of queueing delay at which background transfers back off. Raft tolerates more."""


class TransferWindow:
    """The number of bytes that a transfer may have in flight to or from one peer.

    Args:
        size_max: The largest window, in bytes.
        delay_max: The limit on the queueing delay, in seconds.
    """

    def __init__(self, size_max: int, delay_max: float = BACKGROUND_DELAY) -> None:
        self.size = min(WINDOW_MIN, size_max)
        self._size_max = size_max
        self._delay_max = delay_max
        self._round_trip_min = inf
        self._halved_at = -inf
        self._may_grow = True

    def measure(self, sent_at: float, now: float) -> None:
        """Record the round trip of a message that was queued behind the transfer's data."""
        self._round_trip_min = min(self._round_trip_min, now - sent_at)
        delay = now - sent_at - self._round_trip_min
        self._may_grow = delay < self._delay_max / 2
        # A message that was sent before the last reduction says nothing about its effect.
        if delay > self._delay_max and sent_at >= self._halved_at:
            size_min = min(WINDOW_MIN, self.size)  # `size_max` may be below `WINDOW_MIN`.
            self.size = max(size_min, self.size // 2)
            self._halved_at = now

    def acknowledge(self, size: int, in_flight: int) -> None:
        """Record that `size` bytes have arrived, out of the `in_flight` that were under way."""
        # A window that is mostly unused hasn't shown that the link can carry it.
        if self._may_grow and 2 * in_flight >= self.size:
            self.size = min(self._size_max, self.size + size)
