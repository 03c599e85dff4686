"""Notices that a consumer fails whatever it is given, as opposed to a few poisonous keys.

The consumer only reports that. Its group compares it with the others (`ConsumerGroup.preferred`).
"""

from math import inf

from microos._base.timing.backoff import Backoff

FAILING_KEYS = 5
"""A consumer is failing once this many different keys have failed, with no success in between."""

USUAL_FACTOR = 4
USUAL_DECAY = 0.99
USUAL_MAX = 64
"""In a partial outage, streaks happen by chance. One must therefore also outlast a multiple of the
longest that has ended in a success, whose length decays with every further success.
"""

TRIAL_BACKOFF = Backoff(30.0, 300.0)
"""How long a failing consumer goes without partitions before it is tried again."""


class FailureStreak:
    """One handler's failed first attempts since its last success."""

    def __init__(self) -> None:
        self.is_failing = False
        self.trial_at = inf
        """When to ask for partitions again, on the node's clock."""
        self._keys: set[int] = set()
        self._usual_length = 0.0
        self._trials = 0

    def succeeded(self) -> None:
        self.is_failing = False
        length = min(len(self._keys), USUAL_MAX)
        self._usual_length = max(length, USUAL_DECAY * self._usual_length)
        self._keys.clear()
        self._trials = 0

    def failed(self, key: int) -> None:
        needed = FAILING_KEYS + int(USUAL_FACTOR * self._usual_length)
        if len(self._keys) < needed:
            self._keys.add(key)
        self.is_failing = len(self._keys) == needed

    def update(self, now: float, *, is_passed_over: bool) -> None:
        """Schedule or begin a trial, because a consumer without events can't show that it works."""
        if not (self.is_failing and is_passed_over):
            self.trial_at = inf
        elif self.trial_at == inf:
            self.trial_at = now + TRIAL_BACKOFF.delay(self._trials)
        elif now >= self.trial_at:
            self.is_failing = False  # The keys remain, so that one more failure ends the trial.
            self.trial_at = inf
            self._trials += 1
