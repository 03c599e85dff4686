"""The ticks of a translated `beat_schedule`, compared with those that Celery computes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any

import pytest
from celery import Celery
from celery.beat import Scheduler
from celery.schedules import crontab
from hypothesis import given, settings
from hypothesis import strategies as st

import microos
from microos.integrations.celery._beat import INTERVALS, declare_schedules
from microos.task._cron import CronExpression

START = datetime(2027, 1, 4, tzinfo=UTC)


def sent_between(schedule: Any, start: datetime, end: datetime) -> list[datetime]:
    """Return the times at which the bridge would send an entry's task."""
    app = Celery(set_as_current=False, timezone="Asia/Kolkata")
    app.conf.beat_schedule = {"entry": {"task": "work", "schedule": schedule}}
    calls: list[object] = []
    app.send_task = lambda *arguments, **options: calls.append(arguments)
    service = microos.Service("beat")
    declare_schedules(service, app, ())
    ((endpoint, cron),) = (each for each in service._schedules if each[0].function == "entry")

    sent: list[datetime] = []
    expression = CronExpression(cron.expression, cron.timezone)
    for tick in expression.ticks(start.timestamp(), end.timestamp()):
        endpoint.handler(datetime.fromtimestamp(tick, UTC))
        if len(calls) > len(sent):
            sent.append(datetime.fromtimestamp(tick, UTC))
    return sent


@settings(max_examples=25)
@given(
    minute=st.sampled_from(["0", "7,50", "*/25", "10-50/20"]),
    hour=st.sampled_from(["0", "*/7", "22-2"]),
    weekday=st.sampled_from(["*", "mon", "sat-sun", "*/2"]),
    day=st.sampled_from(["*", "1-7", "*/10", "2-30/2", "31"]),
    month=st.sampled_from(["*", "1", "*/2", "feb,mar"]),
)
def test_a_crontab_ticks_when_celery_would(
    minute: str, hour: str, weekday: str, day: str, month: str
) -> None:
    schedule = crontab(minute, hour, day_of_week=weekday, day_of_month=day, month_of_year=month)
    end = START + timedelta(days=70)

    sent = sent_between(schedule, START, end)

    expected = []
    now = START.astimezone(schedule.tz)
    schedule.nowfun = lambda: now
    while (now := now + schedule.remaining_estimate(now)) <= end:
        expected.append(now)
    assert sent == expected


@pytest.mark.parametrize("seconds", INTERVALS)
def test_an_interval_has_even_gaps(seconds: int) -> None:
    sent = sent_between(timedelta(seconds=seconds), START, START + timedelta(seconds=70 * seconds))

    assert {(later - earlier).total_seconds() for earlier, later in pairwise(sent)} == {seconds}


def test_a_tick_passes_the_method_that_sentrys_monitors_wrap(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[str] = []
    original = Scheduler.apply_entry

    def apply_entry(scheduler: Any, entry: Any) -> None:
        seen.append(entry.name)
        original(scheduler, entry)

    monkeypatch.setattr(Scheduler, "apply_entry", apply_entry)

    sent = sent_between(60, START, START + timedelta(minutes=3))

    assert seen == ["entry"] * len(sent) != []


def test_a_tick_fails_if_its_task_cannot_be_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    def apply_async(*_: Any, **__: Any) -> None:
        raise ConnectionError

    monkeypatch.setattr(Scheduler, "apply_async", apply_async)

    with pytest.raises(ConnectionError):
        sent_between(60, START, START + timedelta(minutes=3))
