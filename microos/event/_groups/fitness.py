"""Tracks how fit a consumer is to own partitions, as in Envoy's outlier detection.

A handler that has lost its database fails every event, and would block its partitions although
other nodes could handle them. So each consumer reports its fitness: its service's health and share
of the traffic, and whether it keeps failing (`failure_streak.py`). The group compares the reports,
and passes over the consumers that are less fit than the rest (`ConsumerGroup.preferred`).

A consumer that is passed over for failing has been ejected. Without events, it can't show that it
has recovered, so after a backoff it reports itself as working again, for a trial.

Threads: node only.
"""

from collections.abc import Callable
from math import inf

from microos.discovery._eligibility import Standing
from microos.event._groups.commands import ConsumerFitness
from microos.event._groups.failure_streak import FailureStreak


class FitnessTracker:
    """The fitness of one handler on this node.

    Args:
        standing: Returns the current standing of the handler's service.
        on_change: Called when an outcome makes the handler start or stop counting as failing.
    """

    def __init__(self, standing: Callable[[], Standing], on_change: Callable[[], None]) -> None:
        self._standing = standing
        self._on_change = on_change
        self._streak = FailureStreak()

    def current(self) -> ConsumerFitness:
        return ConsumerFitness(self._standing(), self._streak.is_failing)

    def succeeded(self) -> None:
        if self._streak.is_failing:
            self._on_change()
        self._streak.succeeded()

    def failed(self, key: int) -> None:
        was_failing = self._streak.is_failing
        self._streak.failed(key)
        if self._streak.is_failing and not was_failing:
            self._on_change()

    @property
    def trial_at(self) -> float:
        """When to call `update` again, on the node's clock. It is only finite while ejected."""
        return self._streak.trial_at

    def update(self, now: float, is_passed_over: Callable[[], bool]) -> bool:
        """Schedule or begin a trial, and return whether the consumer has just been ejected."""
        streak = self._streak
        was_ejected = streak.trial_at < inf
        # Only an optimization: `is_passed_over` compares all consumers, so we rarely call it.
        streak.update(now, is_passed_over=streak.is_failing and is_passed_over())
        return streak.trial_at < inf and not was_ejected
