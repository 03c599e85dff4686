"""Delayed events, which wait in the task store until the leader publishes them."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from microos._base.codec import encode
from microos._cluster.consensus.batches import in_batches
from microos._cluster.kernel import Kernel
from microos._values.times import Duration, Instant
from microos.errors import (
    MicroosError,
    UncertainError,
)
from microos.event._record import EventRecord
from microos.task._machine import DelayEvent
from microos.task._store import TaskStore
from microos.task._submission import due_time, new_id, quota_error


class DelayedEvents:
    """The `DelayStore` behind `Topic.publish(..., delay=...)`."""

    def __init__(self, kernel: Kernel, store: TaskStore) -> None:
        self._kernel = kernel
        self._store = store

    def due_time(self, delay: Duration | None, at: Instant | None) -> float:
        return due_time(self._kernel.runtime.clock, delay, at)

    async def store(self, records: Sequence[EventRecord], due: float, timeout: float) -> list[str]:
        """Store events for the leader to publish at a Unix time, and return their IDs."""
        topic, ids, operations = records[0].topic, [], []
        with self._kernel.telemetry.recorder.span("publish", topic) as span:
            for record in records:
                ids.append(record.id or new_id(self._kernel))
                event = msgspec.structs.replace(
                    record, id=ids[-1], span=span.encode_event_context()
                )
                operations.append(DelayEvent(encode(event), due, bool(record.id)))
            stored = 0
            for part in in_batches(operations, lambda each: (each.record,)):
                try:
                    verdicts = await self._store.submit(part, timeout)
                    if "full" in verdicts:
                        stored += verdicts.index("full")
                        raise quota_error(f"cannot delay an event on {topic!r}")
                except MicroosError as error:
                    if not stored:
                        raise
                    raise UncertainError(
                        f"only the first {stored} of {len(records)} delayed events on {topic!r} "
                        f"were acknowledged: {error}; republish the remaining events",
                        stored=stored,
                    ) from error
                stored += len(part)
        return ids
