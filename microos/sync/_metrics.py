"""The cluster-level metrics of locks."""

import math
from collections.abc import Iterable
from heapq import nlargest

from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos.sync._messages import LockUsage, lock_resource

SERIES_MAX = 100
"""The number of locks that are exported, because lock names often contain IDs."""


def lock_metrics(usage: Iterable[LockUsage]) -> list[MetricFamily]:
    """Return the age and the waiters of the longest-held locks, contended ones first.

    Elections and locks that are meant to be held forever are left out, so that an alert on the age
    needs no list of exceptions.
    """
    exported = nlargest(SERIES_MAX, _oldest_lease_of_each_lock(usage), key=_priority)
    return [
        MetricFamily(
            name="microos_lock_held_seconds",
            kind="gauge",
            help="Time for which the oldest holder has held a lock.",
            label_names=("lock",),
            samples=[Sample((_lock_name(lease),), lease.age) for lease in exported],
        ),
        MetricFamily(
            name="microos_lock_waiters",
            kind="gauge",
            help="Tasks that are queued for a lock.",
            label_names=("lock",),
            samples=[Sample((_lock_name(lease),), lease.owner.waiters) for lease in exported],
        ),
    ]


def _oldest_lease_of_each_lock(usage: Iterable[LockUsage]) -> list[LockUsage]:
    """Return one lease per lock, ignoring the leases that are meant to be held forever."""
    oldest: dict[str, LockUsage] = {}
    # The youngest come first, so that older ones replace them.
    for lease in sorted(usage, key=lambda each: each.age):
        is_temporary = lease.warn_after < math.inf
        if is_temporary:
            oldest[_lock_name(lease)] = lease
    return list(oldest.values())


def _priority(lease: LockUsage) -> tuple[bool, float]:
    is_contended = lease.owner.waiters > 0
    return is_contended, lease.age


def _lock_name(lease: LockUsage) -> str:
    return lock_resource(lease.owner.namespace, lease.owner.name)
