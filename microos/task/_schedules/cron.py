"""The schedules that `Service.cron` declares, and their ticks.

cronsim parses an expression and finds the local times that match it. This module converts those to
instants, following Debian's cron(8) when daylight saving time begins or ends:

| Expression                        | Skipped local time          | Repeated local time |
|-----------------------------------|-----------------------------|---------------------|
| fixed time, as in `30 2 * * *`    | when the clocks have jumped | the first time only |
| minute or hour starts with `*`    | no tick                     | both times          |

cronsim can do this itself, but it exempts expressions with seconds, and near a transition at
midnight or of half an hour its results depend on where the search starts. Nodes that take over a
schedule at different times must agree on its ticks.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator
from functools import partial
from typing import ClassVar, Literal

from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_seconds, require_str
from microos._base.python.extras import missing_extra
from microos._base.values.times import LocalTime, add_seconds, to_datetime

Y2K = 946_684_800
"""The Unix time from which validation searches for an expression's first match."""

CATCH_UP_MIN = 10.0
"""Even an ordinary failover can delay a tick by this many seconds."""

NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The abbreviations from crontab(5), which cronsim doesn't know."""


class CronSchedule:
    """The validated options of `Service.cron`."""

    default_timezone: ClassVar[str] = "UTC"
    """The time zone of this process's schedules that name none. The Django app sets it."""

    def __init__(
        self,
        service: str,
        expression: str,
        timezone: str | None,
        overlap: Literal["skip", "allow"],
        catch_up: float,
    ) -> None:
        if not isinstance(expression, str):
            raise TypeError(
                f'{service}: @service.cron requires a cron expression, such as "0 3 * * *"'
            )
        if timezone is not None:
            require_str("timezone", timezone)
        require_seconds("catch_up", catch_up)
        if overlap not in ("skip", "allow"):
            raise ValueError(f'{service}: overlap must be "skip" or "allow", got {overlap!r}')
        # The comparison is negated so that it rejects NaN too.
        if not catch_up >= CATCH_UP_MIN:
            raise ValueError(
                f"{service}: catch_up must be at least {CATCH_UP_MIN:g} seconds, got {catch_up}"
            )
        if len(expression) > limits.CRON_EXPRESSION_LENGTH:
            raise ValueError(
                f"{service}: a cron expression may have {limits.CRON_EXPRESSION_LENGTH} "
                "characters; use ranges and steps to shorten it"
            )

        self.expression = NICKNAMES.get(expression, expression)
        self._timezone = timezone
        self.overlap: Literal["skip", "allow"] = overlap
        self.catch_up = float(catch_up)
        try:
            CronExpression(self.expression, self.timezone)  # Only to validate them.
        except ValueError as error:
            raise ValueError(f"{service}: {error}") from None

    @property
    def timezone(self) -> str:
        # The default is read late, because a schedule may be declared before Django is set up.
        return self.default_timezone if self._timezone is None else self._timezone


class CronExpression:
    """The ticks of a cron expression, as Unix times.

    Raises:
        ImportError: If the `cron` extra is not installed.
        ValueError: If the expression is invalid or never matches, or the time zone is unknown.
    """

    def __init__(self, expression: str, timezone: str) -> None:
        # These are imported late, because only applications with schedules need them.
        try:
            from cronsim import CronSim, CronSimError
        except ImportError as error:
            raise ImportError(missing_extra("@service.cron", "cron")) from error
        from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

        try:
            self._zone = ZoneInfo(timezone)
        except ZoneInfoNotFoundError, ValueError, OSError:
            raise ValueError(
                f"unknown time zone {quoted(timezone)}; "
                "expected an IANA name such as 'Europe/Berlin'"
            ) from None

        try:
            # An expression can be well formed and yet never match, so look for a first match.
            next(CronSim(expression, self._local_time(Y2K)))
        except CronSimError as error:
            raise _invalid_expression(expression, str(error).lower()) from None
        except StopIteration:
            raise _invalid_expression(expression, "no date matches") from None

        self._matches_after = partial(CronSim, expression)
        """Returns an iterator over the matching local times that follow a given one."""
        # There may be a field for the second in front.
        *_, minute, hour, _day, _month, _weekday = expression.split()
        self._is_fixed_time = not (minute.startswith("*") or hour.startswith("*"))
        """Which of the two rules for daylight saving time applies (see the module's table)."""

    def next_tick(self, after: float) -> float:
        """Return the first tick that is later than `after`."""
        after = math.floor(after)
        local = self._local_time(after)
        tick = self._search(after, local, fold=0)
        if self._is_fixed_time:
            return tick
        # If the clocks are about to go back, earlier local times will occur again.
        setback = self._instant(local, fold=1) - after
        repeated_tick = self._search(after, add_seconds(local, -setback), fold=1)
        return min(tick, repeated_tick)

    def ticks(self, after: float, until: float) -> Iterator[float]:
        """Yield the ticks that are later than `after`, up to and including `until`."""
        while (after := self.next_tick(after)) <= until:
            yield after

    def last_tick(self, after: float, until: float) -> float | None:
        """Return the last of `ticks(after, until)` without enumerating a long interval."""
        seconds = range(math.floor(after), math.floor(until) + 1)
        # The last tick is the first second after which there is no tick in the interval.
        index = bisect_right(seconds, until, key=self.next_tick)
        return float(seconds[index]) if index else None

    def _search(self, after: float, start: LocalTime, fold: int) -> float:
        """Return the first tick after `after`, among the local times that match after `start`.

        `fold` chooses between the two instants of a repeated local time, as in PEP 495.
        """
        for local in self._matches_after(start):
            if self._is_fixed_time:
                # A skipped time moves to the first minute after the clocks have jumped.
                while self._is_skipped(local):
                    local = add_seconds(local.replace(second=0), 60)
            elif self._is_skipped(local):
                continue
            tick = self._instant(local, fold)
            if tick > after:
                return tick
        return math.inf

    def _is_skipped(self, local: LocalTime) -> bool:
        return self._local_time(self._instant(local, fold=0)) != local

    def _instant(self, local: LocalTime, fold: int) -> float:
        return local.replace(tzinfo=self._zone, fold=fold).timestamp()

    def _local_time(self, instant: float) -> LocalTime:
        return to_datetime(instant, self._zone).replace(tzinfo=None, fold=0)


def _invalid_expression(expression: str, problem: str) -> ValueError:
    return ValueError(
        f"invalid cron expression {quoted(expression)}: {problem}; expected "
        "'MINUTE HOUR DAY-OF-MONTH MONTH DAY-OF-WEEK', such as '0 3 * * *'"
    )
