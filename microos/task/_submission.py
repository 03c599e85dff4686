"""What enqueuing a task and delaying an event have in common."""

from __future__ import annotations

from numbers import Real

from microos._base.clock import Clock
from microos._cluster.kernel import Kernel
from microos._values.times import Duration, Instant, to_seconds, to_unix_time
from microos.errors import (
    LimitError,
)
from microos.task._record import TIME_MAX

ID_BYTES = 12


def new_id(kernel: Kernel) -> str:
    """Return a random ID for a task or a delayed event."""
    return kernel.runtime.entropy(ID_BYTES).hex()


def due_time(clock: Clock, delay: Duration | None, at: Instant | None) -> float:
    """Return the Unix time at which something is due, or 0 if it is due immediately."""
    if delay is not None and at is not None:
        raise TypeError("pass either `delay` or `at`, not both")
    at = None if at is None else to_unix_time("at", at)
    delay = None if delay is None else to_seconds(delay)
    if not all(each is None or isinstance(each, Real) for each in (delay, at)):
        given = f"{at=}" if delay is None else f"{delay=}"
        raise TypeError(
            "`delay` must be a number of seconds or a timedelta, and `at` a Unix time or an "
            f"aware datetime, got {given}"
        )
    if delay is not None:
        at = 0.0 if delay <= 0 else clock.wall() + delay
    if at is not None and not at < TIME_MAX:
        raise ValueError(f"`delay` and `at` must be finite and in seconds, got {delay or at}")
    return max(0.0, float(at or 0.0))


def quota_error(problem: str) -> LimitError:
    return LimitError(
        f"{problem}: the task quota is exhausted; add workers, cancel waiting tasks, or raise "
        "`task.quota` or lower `task.result_ttl` on the voters",
        reason="quota",
    )
