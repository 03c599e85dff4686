"""The cron schedules of formats 3 and 4."""

from typing import Annotated, Literal

import msgspec

from microos._kernel.formats.tasks4 import limits
from microos._kernel.formats.tasks4.record import Number, TaskId, TaskName, UnixTime

RETENTION = 30 * 86400.0
"""Seconds after its next tick at which a schedule that nobody runs is forgotten."""

_Text = Annotated[str, msgspec.Meta(max_length=limits.CRON_EXPRESSION_LENGTH)]


class ScheduleSpec(msgspec.Struct, frozen=True, array_like=True):
    """The options of `Service.cron` that concern the schedule."""

    expression: _Text
    timezone: _Text
    overlap: Literal["skip", "allow"]
    catch_up: UnixTime


class ScheduleRecord(msgspec.Struct, frozen=True, array_like=True):
    spec: ScheduleSpec
    cursor: UnixTime
    next_tick: UnixTime
    last_run: str = ""
    """The ID of the last task that the schedule enqueued."""
    missed: Number = 0
    overlapped: Number = 0
    machine: str = ""
    """The untrusted machine that last advanced it, if any."""
    is_orphan: bool = False
    """Whether that machine is gone, so that the schedule gives way if another needs its room."""

    def gives_way(self, admitted: tuple[str, ...] | None) -> bool:
        has_gone_since_snapshot = admitted is not None and self.machine not in ("", *admitted)
        return self.is_orphan or has_gone_since_snapshot

    def has_expired(self, now: float) -> bool:
        return self.next_tick + RETENTION < now


class ScheduledRun(msgspec.Struct, frozen=True, array_like=True):
    id: TaskId
    arguments: Annotated[bytes, msgspec.Meta(max_length=limits.KIB)]
    span: Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_TRACE_CONTEXT_MAX)]


class AdvanceSchedule(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Create or update a schedule, and enqueue its run if one is due."""

    name: TaskName
    expected_cursor: UnixTime | None
    """None if the schedule is expected not to exist."""
    spec: ScheduleSpec
    cursor: UnixTime
    next_tick: UnixTime
    missed: Annotated[int, msgspec.Meta(ge=0, le=limits.CRON_MISSED_MAX)] = 0
    run: ScheduledRun | None = None
    machine: str | None = None
    """See `TaskBatch`."""
    admitted: tuple[str, ...] | None = None
    """The machines that weren't gone. `format4.py` adds them, because it drops their registry."""
