"""Cron expressions, especially where daylight saving time begins or ends."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from microos.task._schedules.cron import CronExpression, CronSchedule

TRANSITIONS = [
    ("Europe/Berlin", "2025-03-30T01:00Z"),
    ("Europe/Berlin", "2025-10-26T01:00Z"),
    ("America/Santiago", "2025-04-06T03:00Z"),  # At midnight.
    ("America/Santiago", "2025-09-07T04:00Z"),
    ("America/Havana", "2025-11-02T05:00Z"),  # Midnight occurs twice.
    ("Australia/Lord_Howe", "2025-04-05T15:00Z"),  # By half an hour.
    ("Australia/Lord_Howe", "2025-10-04T15:30Z"),
    ("Antarctica/Troll", "2025-10-26T01:00Z"),  # By two hours.
    ("Pacific/Apia", "2011-12-30T10:00Z"),  # A whole day is skipped.
]
STEP = 900
MINUTES = {"*/15": {0, 15, 30, 45}, "*/30": {0, 30}, "0": {0}, "30": {30}, "15,45": {15, 45}}
HOURS = {"*": set(range(24)), "*/2": set(range(0, 24, 2)), "1-3": {1, 2, 3}}
HOURS |= {str(hour): {hour} for hour in (0, 1, 2, 3, 23)}


def unix(time: str) -> int:
    return int(datetime.fromisoformat(time).timestamp())


def watch_the_clock(minute: str, hour: str, zone: str, times: range) -> list[int]:
    """Return the ticks of a daemon that looks at the local time at each of `times`."""

    def local(time: int) -> datetime:
        return datetime.fromtimestamp(time, ZoneInfo(zone)).replace(tzinfo=None)

    ticks, latest = [], local(times[0] - STEP)
    for time in times:
        reached = []
        while latest < local(time):
            latest += timedelta(seconds=STEP)
            reached.append(latest)
        if "*" in minute + hour:
            reached = [local(time)]
        if any(each.minute in MINUTES[minute] and each.hour in HOURS[hour] for each in reached):
            ticks.append(time)
    return ticks


@pytest.mark.slow
@given(
    st.sampled_from(TRANSITIONS),
    st.sampled_from(["", "0 "]),
    st.sampled_from(list(MINUTES)),
    st.sampled_from(list(HOURS)),
    st.integers(-3 * 3600, 3 * 3600),
)
@example(TRANSITIONS[0], "", "30", "2", -1)
@example(TRANSITIONS[1], "0 ", "30", "2", 60)
@example(TRANSITIONS[1], "", "*/15", "2", -60)
def test_ticks_near_a_transition_match_the_clock_wherever_the_search_starts(
    transition: tuple[str, str], second: str, minute: str, hour: str, offset: int
) -> None:
    zone, at = transition[0], unix(transition[1])
    times = range(at - 86400, at + 2 * 86400, STEP)
    expected = watch_the_clock(minute, hour, zone, times)
    start = at + offset + 0.5

    cron = CronExpression(f"{second}{minute} {hour} * * *", zone)

    assert list(cron.ticks(times[0] - 1, times[-1])) == expected
    assert cron.next_tick(start) == min(tick for tick in expected if tick > start)
    earlier = [tick for tick in expected if tick <= start]
    assert cron.last_tick(times[0] - 1, start) == max(earlier, default=None)


def test_the_last_tick_is_found_after_an_outage_of_years() -> None:
    now = unix("2026-01-01T12:00:07Z")

    assert CronExpression("*/5 * * * * *", "UTC").last_tick(0, now) == now - 2
    december = CronExpression("* * * * 12 *", "UTC")
    assert december.last_tick(0, now + 60 * 86400) == unix("2025-12-31T23:59:59Z")


@pytest.mark.parametrize(
    ("expression", "timezone", "message"),
    [
        ("0 3 * *", "UTC", "wrong number of fields; expected 'MINUTE HOUR"),
        ("0 24 * * *", "UTC", "'0 24 \\* \\* \\*': bad hour"),
        ("0 0 30 2 *", "UTC", "bad day-of-month"),
        ("0 0 */20 * 1L", "UTC", "no date matches"),
        ("0 3 * * *", "Berlin", "unknown time zone 'Berlin'"),
        ("0 3 * * *", "Europe", "unknown time zone"),
        ("0 3 * * *", "", "unknown time zone"),
    ],
)
def test_an_invalid_schedule_is_explained(expression: str, timezone: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        CronExpression(expression, timezone)


def test_a_nickname_is_expanded() -> None:
    assert CronSchedule("shop", "@weekly", "UTC", "skip", 60.0).expression == "0 0 * * 0"
