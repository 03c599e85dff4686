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
    oldest = {
        lock_resource(each.owner.namespace, each.owner.name): each
        for each in sorted(usage, key=lambda each: each.age)
        if each.warn_after < math.inf
    }
    locks = nlargest(
        SERIES_MAX, oldest.items(), key=lambda item: (item[1].owner.waiters > 0, item[1].age)
    )
    return [
        MetricFamily(
            "microos_lock_held_seconds",
            "gauge",
            "Time for which the oldest holder has held a lock.",
            ("lock",),
            [Sample((name,), each.age) for name, each in locks],
        ),
        MetricFamily(
            "microos_lock_waiters",
            "gauge",
            "Tasks that are queued for a lock.",
            ("lock",),
            [Sample((name,), each.owner.waiters) for name, each in locks],
        ),
    ]
