"""What enqueuing a task and delaying an event have in common.

Threads: any.
"""

from numbers import Real
from typing import cast

from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_seconds
from microos._base.timing.clock import Clock
from microos._base.values.times import Duration, Instant, is_datetime, to_seconds, to_unix_time
from microos._kernel.kernel import Kernel
from microos.errors import LimitError
from microos.task._records.commands import Verdict
from microos.task._records.record import TIME_MAX

ID_BYTES = 12


class GeneratedId(str):
    """An ID that a library has generated, which is remembered like one of our own.

    A busy Celery application would otherwise make us forget the IDs that users have chosen.
    """

    __slots__ = ()


def new_id(kernel: Kernel) -> str:
    """Return a random ID for a task or a delayed event."""
    return kernel.runtime.entropy(ID_BYTES).hex()


def due_time(clock: Clock, delay: Duration | None, at: Instant | None) -> float:
    """Return the Unix time at which something is due, or 0 if it is due immediately."""
    if delay is not None and at is not None:
        raise TypeError("pass either `delay` or `at`, not both")
    if delay is not None:
        seconds = to_seconds(delay)
        _require_number("delay", seconds)
        if seconds <= 0:
            return 0.0  # Not the current time, which the leader's clock may not have reached.
        due = clock.wall() + seconds
    elif at is not None:
        seconds = to_unix_time("at", at)
        _require_number("at", seconds)
        due = seconds
    else:
        return 0.0
    # The comparison is negated so that it rejects NaN too.
    if not due < TIME_MAX:
        raise ValueError(f"`delay` and `at` must be finite and in seconds, got {seconds}")
    return max(0.0, float(due))


def _require_number(option: str, value: object) -> None:
    if not isinstance(value, Real):
        raise TypeError(
            "`delay` must be a number of seconds or a timedelta, and `at` a Unix time or an "
            f"aware datetime, got {option}={quoted(value)}"
        )


def expiry_time(clock: Clock, expires: Duration | Instant | None) -> float | None:
    """Return the Unix time at which a task expires. As in Celery, a number is a duration."""
    if expires is None:
        return None
    if is_datetime(expires):
        time = to_unix_time("expires", expires)
    else:
        seconds = to_seconds(cast(Duration, expires))
        require_seconds("expires", seconds)
        time = clock.wall() + seconds
    if not 0 < time < TIME_MAX:
        raise ValueError(f"`expires` must be finite and in seconds, got {expires}")
    return float(time)


def room_error(
    problem: str, name: str, verdict: Verdict, largest: str, wrapped: str = ""
) -> LimitError:
    """Return the error for a function's or a topic's request that has got a verdict in `NO_ROOM`.

    Args:
        largest: The `TaskVerdicts.largest` that came with the verdict.
        wrapped: The request's `EnqueueTask.wrapped`.
    """
    if verdict == "failures_full" and wrapped:
        selection = f"{name} failed --function {wrapped}"
        return LimitError(
            f"{problem}: the failed tasks of {wrapped} have filled their room; fix the cause and "
            f"run `microos task bulk retry {selection}`, or give them up with "
            f"`microos task bulk delete {selection}`",
            reason="quota",
            largest=name,
        )
    if verdict == "failures_full":
        return LimitError(
            f"{problem}: the failed tasks of {name} have filled their room; give them up with "
            f"`microos task bulk delete {name} failed` or, unless their compensations have run, "
            f"fix the cause and run `microos task bulk retry {name} failed` (both include any with "
            "a declared error); if it is a compensation, do the same for the `cancelled` ones",
            reason="quota",
            largest=name,
        )
    if verdict == "ids_full":
        return LimitError(
            f"{problem}: there is no room to remember another of its IDs, because those of the "
            "last hour exceed `task.remembered_ids`; try again later, leave the ID out, or raise "
            "that setting on the voters",
            reason="quota",
        )
    return quota_error(problem, largest)


def quota_error(problem: str, largest: str) -> LimitError:
    """Return the error for the verdict `full`, given `TaskVerdicts.largest`."""
    if not largest:
        return LimitError(f"{problem}: it is too large for `task.quota`", reason="quota")
    return LimitError(
        f"{problem}: too little of the task quota is left, and the largest backlog is that of "
        f"{largest}; add workers for it, give up its waiting or failed tasks with "
        f"`microos task bulk delete {largest} STATE`, or raise `task.quota` on the voters (if it "
        "is a topic, `microos doctor` says whether something holds up its delayed events)",
        reason="quota",
        largest=largest,
    )
