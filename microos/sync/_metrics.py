"""The cluster-level metrics of locks."""

from __future__ import annotations

import math
from collections.abc import Iterable
from heapq import nlargest

from microos._telemetry.metric_registry import MetricFamily, Sample
from microos.sync._messages import LockUsage, lock_resource

SERIES_MAX = 100
"""The number of locks that are exported, because lock names often contain IDs."""


def lock_metrics(usage: Iterable[LockUsage]) -> list[MetricFamily]:
    """Return the age and the waiters of the longest-held locks, contended ones first.

    Elections and locks that are meant to be held forever are left out, so that an alert on the age
    needs no list of exceptions.
    """
    # Find each lock's oldest lease. The youngest come first, so that older ones replace them.
    oldest: dict[str, LockUsage] = {}
    for lease in sorted(usage, key=lambda each: each.age):
        if lease.warn_after < math.inf:  # Otherwise, it is meant to be held forever.
            oldest[lock_resource(lease.owner.namespace, lease.owner.name)] = lease

    def priority(name: str) -> tuple[bool, float]:
        is_contended = oldest[name].owner.waiters > 0
        return is_contended, oldest[name].age

    names = nlargest(SERIES_MAX, oldest, key=priority)
    return [
        MetricFamily(
            name="microos_lock_held_seconds",
            kind="gauge",
            help="Time for which the oldest holder has held a lock.",
            label_names=("lock",),
            samples=[Sample((name,), oldest[name].age) for name in names],
        ),
        MetricFamily(
            name="microos_lock_waiters",
            kind="gauge",
            help="Tasks that are queued for a lock.",
            label_names=("lock",),
            samples=[Sample((name,), oldest[name].owner.waiters) for name in names],
        ),
    ]
