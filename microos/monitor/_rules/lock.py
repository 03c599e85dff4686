"""The health rule for distributed locks.

A lock is stuck if it is contended and none of its owners is recent, because a semaphore or a busy
lock that changes hands always has a recent owner. Without contention, a lock harms nobody yet, so
the threshold is much higher. Elections are exempt, because their `warn_after` is infinite.
"""

import shlex
from collections.abc import Iterable, Iterator
from itertools import islice
from urllib.parse import urlencode

from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import Finding, FindingLink, pluralize
from microos.settings import SyncSettings
from microos.sync._messages import LockUsage, lock_resource

REPORTED_LOCKS_MAX = 20
"""The number of stuck locks that are reported. A hung process may hold thousands."""


def _stuck_locks(
    usage: Iterable[LockUsage], settings: SyncSettings
) -> list[tuple[LockUsage, bool]]:
    """Return each stuck lock's oldest owner and whether it blocks others, most urgent first."""
    locks: dict[tuple[str, str], list[LockUsage]] = {}
    for each in sorted(usage, key=lambda each: -each.age):
        locks.setdefault((each.owner.namespace, each.owner.name), []).append(each)
    blocking = []
    harmless = []
    for owners in locks.values():
        oldest = owners[0]
        is_contended = oldest.owner.waiters or oldest.gave_up
        if is_contended and all(_is_overdue(each, settings.stuck_after) for each in owners):
            blocking.append((oldest, True))
            continue
        overdue = [each for each in owners if _is_overdue(each, settings.stuck_after_uncontended)]
        if overdue:
            harmless.append((overdue[0], False))
    return blocking + harmless


def _is_overdue(usage: LockUsage, threshold: float) -> bool:
    return usage.age > max(usage.warn_after, threshold)


def _describe_stuck_lock(subject: str, usage: LockUsage, *, is_blocking: bool) -> str:
    """Say who has held a lock for how long and, if it blocks others, how many."""
    owner = usage.owner
    age = f"{usage.age:.0f} s" if usage.age < 120 else f"{usage.age / 60:.0f} min"
    held = (
        f"lock {subject} has been held for {age} by {owner.node} (process {owner.pid} on "
        f"{owner.host or 'an unknown host'})"
    )
    if not is_blocking:
        return held
    if owner.waiters:
        return f"{held}, which blocks {pluralize(owner.waiters, 'waiter')}"
    return f"{held}, and {pluralize(usage.gave_up, 'waiter')} gave up"


def check_locks(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the most urgent stuck locks, each with the command that would release it."""
    stuck = _stuck_locks(snapshot.locks, snapshot.lock_settings)
    for usage, is_blocking in islice(stuck, REPORTED_LOCKS_MAX):
        owner = usage.owner
        subject = lock_resource(owner.namespace, owner.name)
        command = ["microos", "unlock", owner.name, str(owner.token)]
        if owner.namespace != "default":
            command += ["--namespace", owner.namespace]
        yield Finding(
            "lock_held",
            "warning",
            kind="lock",
            subject=subject,
            problem=_describe_stuck_lock(subject, usage, is_blocking=is_blocking),
            advice=(
                f"if the holder hangs, restart it or run `{shlex.join(command)}`; if it is meant "
                "to hold the lock this long, pass `warn_after` when acquiring it"
            ),
            since=snapshot.time - usage.age,
            links=(FindingLink("Lock", f"#/locks?{urlencode({'name': owner.name})}"),),
        )
