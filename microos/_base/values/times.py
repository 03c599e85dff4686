"""Converts between the `datetime` values of applications and the Unix times that nodes use.

Nothing here reads a clock, so simulated code can use this module in place of `datetime`.

Threads: any.
"""

from datetime import UTC, datetime, timedelta, tzinfo
from typing import TypeGuard

Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""

Instant = float | datetime
"""A Unix time, or an aware `datetime`."""

LocalTime = datetime
"""A naive `datetime`, as a wall clock shows it."""


def to_seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def to_unix_time(name: str, instant: Instant) -> float:
    """Return the Unix time of the argument `name`, or raise `ValueError` if it is naive."""
    if not isinstance(instant, datetime):
        return instant
    if instant.utcoffset() is None:
        raise ValueError(
            f"`{name}` must have a time zone, got {instant!r}; "
            "use datetime.now(UTC) or astimezone()"
        )
    return instant.timestamp()


def to_datetime(unix_time: float, zone: tzinfo = UTC) -> datetime:
    return datetime.fromtimestamp(unix_time, zone)


def is_datetime(value: object) -> TypeGuard[datetime]:
    return isinstance(value, datetime)


def is_datetime_type(hint: object) -> bool:
    return hint is datetime


def add_seconds(local: LocalTime, seconds: float) -> LocalTime:
    """Return what a wall clock shows `seconds` later, ignoring daylight saving changes."""
    return local + timedelta(seconds=seconds)
