"""Capped exponential backoff and jitter.

These helpers are stateless, never read a clock and take the random number generator as an argument,
so they are safe to use in the sans-I/O protocol cores. Callers count their own consecutive failures
and reset the count on success.

Source: Brooker, "Exponential Backoff And Jitter" (AWS Architecture Blog, 2015).

Threads: any.
"""

from typing import NamedTuple

from microos._base.types import RandomSource

Jitter = tuple[float, float]
"""The range of the random factor by which a delay is multiplied."""

FULL_JITTER: Jitter = (0.0, 1.0)


def jittered(delay: float, jitter: Jitter, random: RandomSource) -> float:
    """Scale `delay` by a random factor, so that nodes don't retry in lockstep."""
    low, high = jitter
    return delay * (low + (high - low) * random.random())


class Backoff(NamedTuple):
    """A delay that starts at `initial` and doubles with each retry, up to `maximum`."""

    initial: float
    maximum: float
    jitter: Jitter = FULL_JITTER
    """Applied by `jittered_delay` after the cap, so a factor above 1 can exceed `maximum`."""

    def delay(self, retries: int) -> float:
        """Return the delay, without jitter, after `retries` previous retries."""
        # Cap the exponent to prevent an overflow during a long outage.
        return min(self.maximum, self.initial * 2.0 ** min(retries, 64))

    def jittered_delay(self, retries: int, random: RandomSource) -> float:
        """Return `delay(retries)` with jitter. This draws exactly one random number."""
        return jittered(self.delay(retries), self.jitter, random)
