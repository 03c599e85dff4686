"""Global load balancing: calls stay at home, or else go to the nearest place that can take them.

A *place* is our own region (home), another region of our cluster, or another cluster. The router
picks a place first, and then balances the load among that place's instances.

Circuits, health checks and backlogs show whether instances are dead or full. This module covers the
remaining case, in which they all respond, but with errors. Outlier detection
(`router/_health/outliers.py`) can't see that, because it needs peers that get calls too, and a
healthy home must keep all of them.

A place is therefore *broken* after a streak of failures that its usual failure rate can't explain:
five if failures are rare, and over twenty if half of the requests are bad anyway. It then gets one
trial call at a time, and a single success restores it. If the input was to blame after all, calls
have left for about a second, or every place is broken, and home gets the calls as the nearest one.

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

from collections.abc import Collection

import msgspec

from microos._base.types import RandomSource, is_in_region, region_of
from microos.discovery._instance import Instance
from microos.router._health.outliers import SHARE_MIN, SIGNIFICANCE, TRIAL_BACKOFF

HOME = ""

FAILURE_CHANCE_MIN = 0.15
"""The chance of failure that we assume for a place that hasn't failed lately."""

BORROWED_CHANCE_MAX = 0.7
"""The most that another place's failure rate counts for, because it may be left from an outage."""

SMOOTHING = 0.02
"""The weight of a call in a place's failure rate. A tenth of it counts as no failures."""


def place_of(instance: Instance, own_zone: str) -> str:
    """Return `HOME`, or a name such as `region 'us'` or `cluster 'us'`."""
    if instance.cluster:
        return f"cluster {instance.cluster!r}"
    if is_in_region(instance.zone, own_zone):
        return HOME
    return f"region {region_of(instance.zone)!r}"


class FailureStreak(msgspec.Struct):
    """A place's recent failures on one endpoint."""

    rate: float = 0.0
    """A moving average of the fraction of calls that fail."""
    length: int = 0
    """The number of failures since the last success."""
    chance: float = 0.0
    """The chance of each of them, going by the rate before the first."""
    trials: int = 0
    trial_at: float = 0.0

    @property
    def is_broken(self) -> bool:
        return self.chance**self.length < SIGNIFICANCE


class BrokenPlaces:
    """One caller's view of the places in which an endpoint's handlers fail."""

    def __init__(self, random: RandomSource) -> None:
        self._random = random
        self.streaks: dict[str, FailureStreak] = {}
        """The places that have failed lately. Usually empty. Read-only."""

    def draw_avoided(self, now: float) -> Collection[str]:
        """Return the broken places, except those for which one call may be a trial."""
        # Only some calls take a trial that is due. At low traffic one is always due, so a broken
        # place would otherwise get every call.
        return [
            place
            for place, streak in self.streaks.items()
            if streak.is_broken and (now < streak.trial_at or self._random.random() >= SHARE_MIN)
        ]

    def chosen(self, place: str, now: float) -> None:
        """Record that a call goes to a place. If it is a trial call, the next one has to wait."""
        streak = self.streaks.get(place)
        if streak is not None and streak.is_broken:
            streak.trial_at = now + TRIAL_BACKOFF.jittered_delay(streak.trials, self._random)
            streak.trials += 1

    def succeeded(self, place: str) -> None:
        streak = self.streaks.get(place)
        if streak is not None:
            if streak.is_broken:  # The cause may have been a common one, so try the others again.
                for other in self.streaks.values():
                    other.trial_at = 0.0
            streak.length = streak.trials = 0
            streak.rate -= SMOOTHING * streak.rate
            # If many calls fail here too, the input is probably bad. Most trial calls to the other
            # places would then fail, and keep them broken. So judge their streaks by our rate.
            for other in self.streaks.values():
                other.chance = max(other.chance, min(streak.rate, BORROWED_CHANCE_MAX))
            if streak.rate < SMOOTHING / 10:
                del self.streaks[place]

    def failed(self, place: str, now: float) -> None:
        streak = self.streaks.setdefault(place, FailureStreak())
        if not streak.length:
            streak.chance = FAILURE_CHANCE_MIN + (1 - FAILURE_CHANCE_MIN) * streak.rate
        streak.length += 1
        streak.rate += SMOOTHING * (1 - streak.rate)
        if not streak.trials:
            self.chosen(place, now)  # If this failure has broken the place, it was the first trial.

    def keep_only(self, places: Collection[str]) -> None:
        self.streaks = {place: each for place, each in self.streaks.items() if place in places}
