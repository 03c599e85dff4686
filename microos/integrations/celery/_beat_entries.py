"""Reports a scheduler's entries to the cluster, which stores them beside its cron schedules.

Those records serve three purposes. `microos task schedules` lists them, `doctor` notices when the
reports stop, and a scheduler without a database of its own finds its last ticks in them.
"""

import re
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from datetime import datetime
from itertools import islice
from math import inf
from typing import Any
from uuid import NAMESPACE_URL, uuid5

from celery import schedules
from msgspec.structs import replace

from microos import blocking
from microos._base import limits
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.internals import features_of
from microos.errors import RejectedError
from microos.integrations.celery._beat_identity import SCHEDULER_PREFIX, SERVICE, Identity, queue_of
from microos.integrations.celery._cluster import logger
from microos.integrations.celery._routing import DEFAULT_QUEUE, as_word, function_name, usable_name
from microos.task._client.inspector import TaskInspector
from microos.task._records.commands import ReportedEntry
from microos.task._records.record import FINISHED, TIME_MAX
from microos.task._records.summary import ScheduleStatus

REPORT_INTERVAL = 30.0
"""Seconds between two reports of a scheduler that has nothing to send."""

RELOAD_INTERVAL = 2.0
"""The fewest seconds between two readings of all entries, if they keep changing."""

TIMEOUT = 10.0


class Entries:
    """What the cluster knows of one scheduler's entries. Only the scheduler's thread uses this."""

    def __init__(self, app: Any, identity: Identity) -> None:
        self._app = app
        self._identity = identity
        self._election = identity.election
        self._own = ReportedEntry(identity.election, "", "", 0.0, 0.0)
        """The record of the scheduler itself, whose next tick is its next report."""
        self._stored: dict[str, ReportedEntry] = {}
        self._ticks: dict[str, ReportedEntry] = {}
        """The entries that have ticked since the last report."""
        self._predecessors: dict[str, dict[str, ReportedEntry]] = {}
        """The records of the schedulers that had one of our claims, by election and name."""
        self._translated: dict[str, ScheduleStatus] = {}
        """The cron schedules as which format 6 and earlier stored entries, by name."""
        self._clock_offset = 0.0
        self._read_at = -inf
        self._seen_schedule: object = None
        self._has_warned = False

    @property
    def has_new_ticks(self) -> bool:
        return bool(self._ticks)

    def load(self, scheduler: str) -> None:
        """Read what earlier terms have reported. `scheduler` is the name of its class."""
        reading = _in_node(lambda inspector: inspector.summarize_all(TIMEOUT))
        self._clock_offset = reading.now - time.time()
        self._own = replace(self._own, expression=_text(scheduler + self._identity.claims_text))
        self._predecessors = {
            each.name: {}
            for each in reading.schedules
            if each.name == each.scheduler != self._election
            and self._identity.overlaps(each.expression)
        }
        records = self._predecessors | {self._election: self._stored}
        for each in reading.schedules:
            if each.scheduler in records:
                records[each.scheduler][each.name] = ReportedEntry(
                    *(each.name, each.expression, each.timezone, each.last_tick, each.next_tick),
                    function=each.function,
                    last_run=re.sub(r":\d+$", "", each.last_run),  # That would be a retry.
                    missed=each.missed,
                )
            elif not each.scheduler and each.name.startswith(f"{SERVICE}."):
                self._translated[each.name] = each
        # `doctor` must hear even of a scheduler that has never managed to start, and a successor
        # of its claims.
        own = self._stored.pop(self._election, None)
        if own is None or own.expression != self._own.expression:
            self._write([self._heartbeat()])

    def restore(self, scheduler: Any) -> None:
        """Give the entries the last ticks that the cluster knows, and store the new entries'."""
        unsent = []
        for entry in scheduler.schedule.values():
            if stored := self._previous(entry):
                last_tick = stored.last_tick
            elif cron := self._translated.get(_translated_name(entry)):
                last_tick = _last_tick_of(cron, entry)
                if _is_unsent(cron):
                    unsent.append(cron)
            else:
                continue
            entry.last_run_at = datetime.fromtimestamp(last_tick, entry.last_run_at.tzinfo)
        self._store_all(list(scheduler.schedule.values()))
        for cron in unsent:  # No worker declares its function any more.
            with suppress(RejectedError):
                blocking.current_node().tasks.get(cron.last_run).cancel()

    def tick_id(self, entry: Any) -> str:
        """Return the ID for an entry's due task, which is the same until that tick is stored.

        Neither part would do alone. A custom entry may never change its `last_run_at`, and a crash
        can keep the previous ID from reaching the cluster.
        """
        previous = self._previous(entry)
        # The election would tell namesakes' first ticks apart too, but a release may change it.
        last_run = previous.last_run if previous else ""
        origin = last_run or f"{entry.task}/{queue_of(self._app, entry.task, entry.options)}"
        milliseconds = int(_timestamp(entry.last_run_at) * 1000)  # Some databases keep no more.
        return str(uuid5(NAMESPACE_URL, f"{self._app.main}/{entry.name}/{milliseconds}/{origin}"))

    def note_tick(self, entry: Any, id: str, has_failed: bool) -> None:
        """Have the next report include a task that has been sent, or has failed to be."""
        described = self._describe(entry)
        self._ticks[described.name] = replace(
            described,
            last_run=str(id)[: limits.TASK_ID_LENGTH],
            missed=described.missed + has_failed,
        )

    def report(self, scheduler: Any) -> None:
        """Store the new ticks and, when it is time or they have been edited, all the entries."""
        if self._ticks:
            room = max(0, limits.SCHEDULER_ENTRIES_MAX - len(self._stored))
            known = [each for each in self._ticks.values() if each.name in self._stored]
            new = [each for each in self._ticks.values() if each.name not in self._stored]
            self._write(known + new[:room])
            self._ticks.clear()

        # Celery's `tick` makes a new copy of the schedule whenever that has changed.
        is_edited = getattr(scheduler, "old_schedulers", None) is not self._seen_schedule
        if time.monotonic() >= self._read_at + (RELOAD_INTERVAL if is_edited else REPORT_INTERVAL):
            self._report_all(scheduler)

    def _report_all(self, scheduler: Any) -> None:
        self._read_at = time.monotonic()
        self._seen_schedule = getattr(scheduler, "old_schedulers", None)
        try:
            entries = list(islice(_all_entries(scheduler), limits.SCHEDULER_ENTRIES_MAX))
        except Exception as error:  # A scheduler may well keep ticking without its database.
            logger.warning("cannot list the entries of %s: %r", self._election, error)
        else:
            self._store_all(entries)
        self._write([self._heartbeat()])

    def _store_all(self, entries: list[Any]) -> None:
        current = {each.name: each for each in map(self._describe, entries)}
        if gone := [name for name in self._stored if name not in current]:
            self._write([], gone)
        changed = [each for name, each in current.items() if each != self._stored.get(name)]
        translated = [name for name in map(_translated_name, entries) if name in self._translated]
        self._write(changed, translated)
        # Only now can we do without them. A scheduler's own record leads to the others, so it
        # goes last.
        for election, records in self._predecessors.items():
            self._write([], [*(name for name in records if name != election), election])
        self._predecessors = {}

    def _heartbeat(self) -> ReportedEntry:
        now = time.time() + self._clock_offset  # `doctor` compares it with the cluster's clock.
        return replace(self._own, last_tick=now, next_tick=now + REPORT_INTERVAL)

    def _write(self, entries: list[ReportedEntry], removed: Iterable[str] = ()) -> None:
        names = list(removed)
        has_room = _in_node(
            lambda inspector: inspector.report_entries(self._election, entries, names, TIMEOUT)
        )
        self._stored |= {each.name: each for each in entries if each.name != self._election}
        for name in names:
            self._stored.pop(name, None)
            self._translated.pop(name, None)
        if not (has_room or self._has_warned):
            self._has_warned = True
            logger.warning(
                "the cluster stores at most %d entries of schedulers, so some of %s's run without "
                "being listed, and may miss or repeat a tick when their worker is replaced",
                *(limits.REPORTED_ENTRIES_MAX, self._election),
            )

    def _name_of(self, entry: Any) -> str:
        return record_name(self._election, entry.name)

    def _previous(self, entry: Any) -> ReportedEntry | None:
        """Return an entry's latest record, which may be a predecessor's."""
        name = self._name_of(entry)
        found = [self._stored.get(name)]
        for election, records in self._predecessors.items():
            found.append(records.get(record_name(election, entry.name)))
        latest = max(filter(None, found), key=lambda each: each.last_tick, default=None)
        return self._ticks.get(name) or latest

    def _describe(self, entry: Any) -> ReportedEntry:
        name = self._name_of(entry)
        schedule = getattr(entry, "schedule", None)
        previous = self._previous(entry)
        return ReportedEntry(
            name,
            _text(expression_of(schedule)),
            _text(getattr(schedule, "tz", None) or self._app.timezone),
            last_tick=_timestamp(entry.last_run_at),
            next_tick=_next_tick(schedule, entry.last_run_at),
            function=function_name(str(entry.task), DEFAULT_QUEUE),
            last_run=previous.last_run if previous else "",
            missed=previous.missed if previous else 0,
        )


def record_name(election: str, entry: str) -> str:
    """Return the name under which one of a scheduler's entries is stored and listed."""
    application = election.removeprefix(f"{SERVICE}.{SCHEDULER_PREFIX}")
    return usable_name(f"{SERVICE}.{application}.{entry}", SERVICE)


def stored_function(name: str) -> str:
    """Return the function of the entry with this `record_name`, or "" if none is stored."""
    record = _in_node(lambda inspector: inspector.read_schedule(name, TIMEOUT)).schedule
    return "" if record is None else record.function


def is_redbeat(scheduler: type) -> bool:
    return _derives_from(scheduler, "redbeat.")


def _derives_from(scheduler: type, package: str) -> bool:
    return any(each.__module__.startswith(package) for each in scheduler.__mro__)


def _all_entries(scheduler: Any) -> Iterable[Any]:
    """Yield a scheduler's entries. Some only have those in `schedule` that are due soon."""
    if _derives_from(type(scheduler), "django_celery_beat."):
        for row in scheduler.Model.objects.enabled().order_by("pk")[: limits.SCHEDULER_ENTRIES_MAX]:
            with suppress(ValueError, AttributeError):  # The scheduler skips such a row too.
                yield scheduler.Entry(row, app=scheduler.app)
    elif is_redbeat(type(scheduler)):
        from redbeat.schedulers import get_redis  # type: ignore[import-untyped]

        schedule_key = scheduler.app.redbeat_conf.schedule_key
        for key in get_redis(scheduler.app).zrange(schedule_key, 0, limits.SCHEDULER_ENTRIES_MAX):
            with suppress(KeyError):  # It has just been deleted.
                if (entry := scheduler.Entry.from_key(key, app=scheduler.app)).enabled:
                    yield entry
    else:
        yield from list((scheduler.schedule or {}).values())


def expression_of(schedule: Any) -> str:
    if type(schedule) is schedules.schedule:
        return f"every {schedule.run_every}"
    # Celery keeps a crontab's fields as they were written, but only under private names.
    fields = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")
    written = [getattr(schedule, f"_orig_{field}", None) for field in fields]
    if None not in written:
        return " ".join(str(each).replace(" ", "") for each in written)
    return re.sub(r" object at 0x\w+", "", repr(schedule)).strip("<>")


def _next_tick(schedule: Any, last_run_at: Any) -> float:
    """Estimate when an entry is due, or return 0. Its `is_due` may have side effects."""
    try:
        remaining = schedule.remaining_estimate(last_run_at.astimezone(schedule.tz))
        return min(float(round(time.time() + max(remaining.total_seconds(), 0.0))), TIME_MAX - 1)
    except Exception:  # A custom schedule needn't know.
        return 0.0


def _timestamp(moment: object) -> float:
    with suppress(OverflowError, OSError, ValueError):
        if isinstance(moment, datetime):
            return min(max(moment.timestamp(), 0.0), TIME_MAX - 1)
    return 0.0


def _text(value: object) -> str:
    encoded = str(value).encode(errors="replace")
    return encoded[: limits.CRON_EXPRESSION_LENGTH].decode(errors="ignore")


def _translated_name(entry: Any) -> str:
    return usable_name(f"{SERVICE}.{as_word(str(entry.name))}", SERVICE)


def _is_unsent(cron: ScheduleStatus) -> bool:
    """Return whether a cron schedule's last run, whose job was to send the task, is still to do."""
    return bool(cron.last_state) and cron.last_state not in FINISHED


def _last_tick_of(cron: ScheduleStatus, entry: Any) -> float:
    """Return the `last_run_at` with which an entry is next due when its cron schedule was."""
    due = cron.next_tick
    if _is_unsent(cron) and (tick := re.search(r"@(\d{4}-[\d-]+T[\d:]+Z)", cron.last_run)):
        due = datetime.fromisoformat(tick[1]).timestamp()
    # Cron aligned intervals with the clock, so the first one could be shorter than the others.
    interval = entry.schedule.seconds if type(entry.schedule) is schedules.schedule else 1.0
    return float(min(cron.last_tick, due - interval))


def _in_node[T](call: Callable[[TaskInspector], Coroutine[Any, Any, T]]) -> T:
    features = features_of(handle_of(blocking.current_node()))
    done = threading.Event()
    request = features.kernel.tasks.portal.send(call(features.task_inspector), done.set)
    done.wait()
    result: T = request.result()
    return result
