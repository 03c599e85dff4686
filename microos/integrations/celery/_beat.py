"""Declares the entries of `beat_schedule` as cron schedules."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from datetime import datetime
from math import inf
from typing import Any

from celery import schedules
from celery.beat import Scheduler

from microos._endpoints.remote import DECLARATION
from microos.errors import SettingsError
from microos.integrations.celery._cluster import logger
from microos.integrations.celery._routing import as_word, usable_name
from microos.service._service import Service
from microos.task._cron import CATCH_UP_MIN

PLAIN_SCHEDULERS = ("celery.beat.PersistentScheduler", "celery.beat.Scheduler")
"""The schedulers whose entries are those of `beat_schedule`."""

MINUTE, HOUR, DAY, WEEK = 60, 3600, 86400, 7 * 86400

INTERVALS = {
    **{n: f"*/{n} * * * * *" for n in range(1, 60) if 60 % n == 0},
    **{n * MINUTE: f"*/{n} * * * *" for n in range(1, 60) if 60 % n == 0},
    **{n * HOUR: f"0 */{n} * * *" for n in range(1, 24) if 24 % n == 0},
    DAY: "0 0 * * *",
    WEEK: "0 0 * * 0",
}
"""The intervals that cron can express, by seconds. `*/7` would tick at :56 and again at :00."""


def declare_schedules(service: Service, app: Any, selectors: Iterable[str]) -> None:
    """Declare a function for each entry, which sends the entry's task.

    Args:
        selectors: The names in `task.only`. A worker for one queue sends the others' ticks too, or
            there might be none that does.

    Raises:
        SettingsError: If an entry, or the application's scheduler, can't be translated.
    """
    _require_plain_scheduler(app)
    scheduler = Scheduler(app, lazy=False)
    deadline = app.conf.get("beat_cron_starting_deadline")
    catch_up = inf if deadline is None else max(deadline, CATCH_UP_MIN)
    for name, entry in scheduler.schedule.items():
        function_name = usable_name(f"{service.name}.{as_word(name)}", service.name)
        try:
            expression, timezone = _as_cron(entry.schedule)
            declare = service.cron(
                expression,
                timezone=timezone,
                catch_up=catch_up,
                name=function_name.rpartition(".")[2],
                executor="thread",
            )
            function = declare(_sender_of(app, entry))
        except ValueError as error:
            raise SettingsError([f"beat_schedule[{name!r}]: {error}"]) from None
        getattr(function, DECLARATION).selectors.update(selectors)


def _require_plain_scheduler(app: Any) -> None:
    scheduler = app.conf.beat_scheduler
    if isinstance(scheduler, type):
        scheduler = f"{scheduler.__module__}.{scheduler.__qualname__}"
    remedy = "microos only runs `beat_schedule`, so move the entries there"
    if scheduler.replace(":", ".") not in PLAIN_SCHEDULERS:
        problem = f"beat_scheduler: {scheduler} keeps entries of its own"
        raise SettingsError([f"{problem}; {remedy}, and remove this setting"])
    if "django_celery_beat.models" in sys.modules:  # It can be chosen on beat's command line too.
        logger.warning("the periodic tasks of django-celery-beat won't run; %s", remedy)


class _Scheduler(Scheduler):  # type: ignore[misc]
    """Sends one tick, and remembers why it couldn't."""

    error: Exception | None = None

    def apply_async(self, *arguments: Any, **options: Any) -> Any:
        try:
            return super().apply_async(*arguments, **options)
        except Exception as error:
            self.error = error


def _sender_of(app: Any, entry: Any) -> Callable[[datetime], None]:
    def send(tick: datetime) -> None:
        schedule = entry.schedule
        if isinstance(schedule, schedules.crontab):
            weekday = tick.astimezone(schedule.tz).isoweekday() % 7
            if weekday not in schedule.day_of_week:  # `_as_cron` explains this.
                return
        # Sentry's monitors wrap `apply_entry`. It only logs an error, but we want to be retried.
        scheduler = _Scheduler(app, lazy=True)
        scheduler.apply_entry(entry)
        if scheduler.error is not None:
            raise scheduler.error

    return send


def _as_cron(schedule: Any) -> tuple[str, str]:
    """Return the expression and the time zone for one of Celery's schedules."""
    if type(schedule) is schedules.schedule:
        if schedule.seconds not in INTERVALS:
            raise ValueError(
                f"cron can't express an interval of {schedule.seconds:g} seconds; use one that "
                "divides a minute, an hour or a day evenly, or a `crontab`"
            )
        return INTERVALS[schedule.seconds], "UTC"  # Daylight saving time mustn't stretch it.

    if type(schedule).is_due is not schedules.crontab.is_due or schedule.nowfun:
        raise ValueError(f"cron can't express {schedule!r}; use a plain `crontab` or an interval")
    if not hasattr(schedule.tz, "key") and schedule.tz.utcoffset(None) is None:
        raise ValueError("its time zone has no name; set `timezone` to one such as Europe/Berlin")
    days = _field(schedule.day_of_month, range(1, 32))
    # With days of both kinds, Celery needs both to match, and cron either. So a first Monday
    # becomes the first seven days, and the tick checks the weekday.
    weekdays = _field(schedule.day_of_week, range(7)) if days == "*" else "*"
    minutes = _field(schedule.minute, range(60))
    hours = _field(schedule.hour, range(24))
    months = _field(schedule.month_of_year, range(1, 13))
    return f"{minutes} {hours} {days} {months} {weekdays}", str(schedule.tz)


def _field(values: set[int], possible: range) -> str:
    """Write a set of values as a field of a cron expression."""
    ordered = sorted(values)
    if ordered == list(possible):
        return "*"
    if len(ordered) > 2 and ordered == list(possible[:: ordered[1] - ordered[0]]):
        return f"*/{ordered[1] - ordered[0]}"
    return ",".join(map(str, ordered))
