"""Tells an instance that is overloaded from one that is broken.

Both let calls time out, and both shed, since handlers that hang fill a queue too. The difference is
that an overloaded instance still completes calls. Its timeouts mustn't count as failures, because
an open circuit would leave it idle just when all of its capacity is needed.

A rejection proves neither, so it counts as neither a success nor a failure. It only sends the next
calls elsewhere for a moment, provided that another instance has room.

Source: Beyer et al., "Site Reliability Engineering" (2016), ch. 21, "Handling Overload".

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

from math import inf

from microos._base.timing.backoff import Backoff

MEMORY = 1.0
"""Seconds for which a rejection or a completed call describes an instance."""

AVOIDANCE = Backoff(0.1, 5.0)
"""How long an overloaded instance is avoided. This only grows while it completes nothing."""

KEY_PATIENCE = 3
"""The number of those periods in a row for which keyed calls still try their own instance first."""

BATCH_GAP_MAX = 3.0
"""The longest silence, in seconds, that an earlier slow response can explain."""

GROWTH_MAX = 8
"""In a spike, a call may wait this many times as long as the last one that has completed."""

QUEUE_MIN = 2
"""A slow call only suggests a queue if it leaves at least this many others behind."""


class InstanceQueue:
    """What one caller knows about the queue of one endpoint on one instance."""

    def __init__(self) -> None:
        self._shed_at = -inf
        self._completed_at = -inf
        self._queue_time = 0.0
        """The latency of the last completed call, or 0 if there was no queue."""
        self._avoided_until = -inf
        self._avoidances = 0
        """The number of `AVOIDANCE` periods since the instance last completed a call."""

    def completed(self, sent_at: float, now: float, others: int) -> None:
        """Record that a handler has finished in time, while `others` calls were still waiting."""
        self._completed_at = now
        self._queue_time = now - sent_at if others >= QUEUE_MIN else 0.0
        if self._avoidances:
            self._avoidances = 0
            self._avoided_until = min(self._avoided_until, now + AVOIDANCE.initial)

    def overflowed(self, now: float, *, was_shed: bool) -> None:
        """Avoid the instance for a while, because a call was shed or timed out in its queue."""
        if not was_shed:
            # Don't back off further. Timeouts arrive late, so the queue may be empty by now.
            self._avoided_until = max(self._avoided_until, now + AVOIDANCE.initial)
            return
        self._shed_at = now
        if now >= self._avoided_until:  # A burst of shed calls backs off only once.
            self._avoided_until = now + AVOIDANCE.delay(self._avoidances)
            self._avoidances += 1

    def is_avoided(self, now: float, *, is_keyed: bool = False) -> bool:
        """Return whether a new call should prefer another instance."""
        return now < self._avoided_until and (not is_keyed or self._avoidances > KEY_PATIENCE)

    def is_full(self, now: float) -> bool:
        """Return whether a retry or a hedge would only add to the instance's overload."""
        return now < max(self._avoided_until, self._shed_at + MEMORY)

    def explains_wait(self, sent_at: float, now: float) -> bool:
        """Return whether a request without a response is in a queue that is still moving.

        Any of three signs will do: the instance both sheds and completes calls, it has completed a
        slow call that was ahead of this one, or a recent call took over half as long as this one.
        """
        has_shed = self._shed_at >= sent_at - MEMORY
        has_completed = self._completed_at >= sent_at - MEMORY
        if has_shed and has_completed:
            return True
        # A sudden spike makes calls late before any is shed. The calls that complete have then
        # waited about as long, whereas they are as quick as ever if some handlers simply hang.
        wait = now - sent_at
        # The queue may also be growing severalfold from one response to the next. It has then moved
        # since this request joined it, and the last call to complete was one from further ahead.
        is_next_in_line = self._completed_at - self._queue_time < sent_at < self._completed_at
        if is_next_in_line and self._queue_time > wait / GROWTH_MAX:
            return True
        # A busy event loop completes its calls in batches, which are as far apart as they are slow.
        is_recent = self._completed_at >= sent_at - max(wait, min(self._queue_time, BATCH_GAP_MAX))
        return self._queue_time > wait / 2 and is_recent
