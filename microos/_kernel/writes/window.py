"""Works out from the latency of writes how many bytes may be in flight to their destination.

A backlog that has been sent can't be refused anymore. It also delays heartbeats and renewals, and
causes retransmissions that add to it. So we send only what the destination answers with little
queueing, whether its limit is a link, a disk, a CPU or another node's burst. Each answer tells us
how many bytes were in flight and how long they took, and we scale that to the latency that we want:

    size = bytes in flight * target / latency

Only answers count, or an outage would look like overload. This module is sans-I/O.

Source: Wei, Jin, Low, Hegde, "FAST TCP" (IEEE/ACM Transactions on Networking, 2006).

Threads: any. Its `WriteQueue` holds `shared_state.lock` to change it.
"""

from math import inf

from microos._base import limits

WINDOW_MIN = 12 * limits.KIB
"""This many bytes may always be in flight, however slow the answers are."""

BURST_MAX = 128 * limits.KIB
"""This many bytes of small writes may leave at once, unless answers have been slow."""

DELAY_MAX = 0.15
"""The seconds of queueing that a window aims for, which is too short to cause an election."""

QUICK = 0.05
"""A latency of fewer seconds is no sign of a queue."""

GROWTH_MAX = 1.5
"""A window grows by at most this factor in one round trip."""

SILENCE_MAX = 1.0
"""If answers are overdue by this many seconds, the cause is an outage rather than overload."""

STALL_FACTOR = 4
"""A round that is this many times slower than its first answer has met a stall, not a backlog."""

MARGIN = 1.5
MARGIN_MAX = 0.75
"""A small write that has waited needs this many round trips to spare, or this many seconds."""

LOG_BASELINE_MAX = 0.5
"""The `baseline_max` of the Raft log on a local network, in seconds."""


class WriteWindow:
    """The controller of one `WriteQueue`.

    Args:
        baseline_max: The most seconds that a large write is believed to take without a queue. A
            burst's first writes already wait for each other. If their time counted as normal, the
            window would grow from there until it delayed Raft's heartbeats.
    """

    def __init__(self, baseline_max: float = inf) -> None:
        self._baseline_max = baseline_max
        self.size: float = WINDOW_MIN
        """The bytes in flight that the answers have shown to be harmless."""
        self._answered_at = -inf
        self.restart(0.0)

    def restart(self, now: float) -> None:
        """Begin afresh after all writes have ended, so that a past overload holds nothing back."""
        if now > self._answered_at + SILENCE_MAX:
            self.size = WINDOW_MIN
        self._baseline = inf
        """The latency without a queue."""
        self.congested_until = -inf
        """A slow answer is taken as a sign of congestion until this time."""
        self._burst_began_at = inf
        self._smallest_since = inf
        """Since when slow answers have kept the window at `WINDOW_MIN`."""

        # One write's latency says little, because it may have been the first or the last of a
        # batch, or have taken a quicker route. So we go by rounds, each of which ends once a write
        # that was sent during it is answered.
        self._round_began_at = -inf
        self._answers = 0
        self._latency = self._last_latency = 0.0
        """The mean latencies of this round and the last."""
        self._first_latency = self._last_first_latency = 0.0
        """The latencies of the answers that began them."""
        self._in_flight = 0.0
        """The most bytes in flight that a write of this round has met."""

    def allows(self, in_flight: float, now: float, has_waited: bool) -> bool:
        """Return whether a small write may be sent. If so, the caller must send it."""
        if in_flight < self.size:
            if not has_waited:
                self._burst_began_at = inf
            return True
        # A burst shouldn't have to wait for the window to grow. But if writes keep arriving faster
        # than they leave, the answers that would reveal the backlog are stuck in it. So we only go
        # beyond the window for a moment, and not again until a write finds room on arrival.
        if in_flight >= BURST_MAX or now < self.congested_until:
            return False
        self._burst_began_at = min(self._burst_began_at, now)
        return now < self._burst_began_at + DELAY_MAX

    def record_answer(self, sent_at: float, now: float, in_flight: float, is_small: bool) -> None:
        """Learn from a write's latency. `in_flight` is the bytes just after it was sent."""
        latency = now - sent_at
        self._answered_at = now
        if latency < self._baseline:
            self._baseline = latency if is_small else min(latency, self._baseline_max)
        # Only an optimization: an answer that is as quick as those before it, to a write that had
        # plenty of room, would change neither the size nor, noticeably, `time_needed`.
        if (
            latency + self._latency + self._last_latency < QUICK
            and GROWTH_MAX * in_flight < self.size
        ):
            return

        if sent_at >= self._round_began_at:
            self._round_began_at = now
            self._last_latency = self._latency
            self._last_first_latency, self._first_latency = self._first_latency, latency
            self._answers = 0
            self._in_flight = 0.0
        self._answers += 1
        latency = self._latency = self._latency + (latency - self._latency) / self._answers
        if in_flight > self._in_flight:
            self._in_flight = in_flight
        in_flight = self._in_flight

        # A slow disk or a distant leader takes as long for any amount, so there the window grows.
        # We allow two round trips, because a write may have to wait for the batch or sync ahead.
        target = 2 * self._baseline + DELAY_MAX
        if latency < target:
            if GROWTH_MAX * in_flight > self.size:
                growth = target / max(latency, self._last_latency, target / GROWTH_MAX)
                self.size = max(self.size, in_flight * growth)
                self._smallest_since = inf
        elif in_flight >= WINDOW_MIN:  # Less can't have caused the delay.
            self.congested_until = now + latency + SILENCE_MAX
            if sent_at >= self._smallest_since:
                # Even the smallest window is slow, so the destination itself has become slower.
                self._baseline = (1.2 * latency - DELAY_MAX) / 2  # It may now grow by a fifth.
            self.size = max(WINDOW_MIN, in_flight * target / latency)
            is_smallest = self.size == WINDOW_MIN
            self._smallest_since = min(self._smallest_since, now) if is_smallest else inf

    @property
    def time_needed(self) -> float:
        """A small write that has fewer seconds left should be refused."""
        # One slow round is no evidence, because an election delays everything in flight once.
        # That includes the stragglers of the round before, which then had a far quicker start.
        latency = min(self._latency, self._last_latency, STALL_FACTOR * self._last_first_latency)
        return latency + min(MARGIN * latency, MARGIN_MAX)

    def is_silent(self, now: float) -> bool:
        """Return whether the destination seems to be out of reach, rather than overloaded."""
        return now >= self._answered_at + self.time_needed + SILENCE_MAX
