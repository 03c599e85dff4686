"""Keeps delayed events in the task table until `_leader/delayed_events.py` publishes them."""

from microos.errors import RemoteProtocolError
from microos.event._record import decode_record
from microos.task._queue.entry import CurrentEntry
from microos.task._queue.lifecycle import Lifecycle
from microos.task._queue.table import TaskTable
from microos.task._records.commands import DelayEvent, SettleDelayedEvents, Verdict
from microos.task._records.record import TaskRecord, event_key, is_event_key


class DelayedEventTable:
    def __init__(self, entry: CurrentEntry, tasks: TaskTable, lifecycle: Lifecycle) -> None:
        self._entry = entry
        self._tasks = tasks
        self._lifecycle = lifecycle

    def add(self, request: DelayEvent) -> Verdict:
        try:
            event = decode_record(request.record)
        except RemoteProtocolError:
            return "conflict"  # Raising would claim that the rest of the batch had no effect.
        key = event_key(event.topic, event.id)
        if self._tasks.knows(key):
            return "ignored"
        if request.has_own_id and not self._tasks.make_room_for_id("", self._entry.uptime):
            return "ids_full"
        record = TaskRecord(
            name=event.topic,
            payload=request.record,
            enqueued=request.due,  # `due` differs from this once the event has been postponed.
            due=request.due,
            has_own_id=request.has_own_id,
        )
        return self._lifecycle.admit(key, record)

    def settle(self, command: SettleDelayedEvents) -> None:
        for key, serial in command.published:
            event = self._delayed_event(key)
            # With another serial number, it is a later event that has reused the ID.
            if event is None or event.serial != serial:
                continue
            if event.has_own_id:
                # The application may rely on the ID for deduplication, so it stays taken.
                event.state = "succeeded"
                self._tasks.remember(key, event, self._entry.uptime)
            else:
                self._tasks.remove(key)
        for key, due in command.postponed:
            event = self._delayed_event(key)
            if event is not None:
                event.due = due
                self._tasks.put(key, event)

    def _delayed_event(self, key: str) -> TaskRecord | None:
        return self._tasks.get(key) if is_event_key(key) else None
