"""The consumer that runs one task function on this node.

    event ─▶ claim the task ─▶ run the function ─▶ report the outcome ─▶ acknowledge the event

Retries, timeouts, dead letters and draining are those of any durable handler
(`event/_subscriber.py`). An outcome is committed before its event is acknowledged, so a crash at
any point leads to a redelivery, which the claim discards if the task has already finished.
"""

from __future__ import annotations

from typing import Any

from microos._base.codec import encode
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.consensus.sessions.session import NodeSession
from microos.errors import (
    MicroosError,
    RejectedError,
    RemoteError,
    UnavailableError,
)
from microos.event._delivery import DeadLetter, EventDelivery
from microos.event._record import FAILED_GROUP, EventRecord, StoredEvent, decode_record
from microos.event._subscriber import RETRY_DELAY, TIMEOUT, ConsumerGroups, GroupConsumer
from microos.event._topic import DurableSubscription
from microos.event._transient import MessageSubscriber
from microos.rpc.failure import error_to_frame
from microos.rpc.messages import HandlerResponse
from microos.task._machine import ClaimTask, ReportTask, Verdict
from microos.task._record import EARLIER_ATTEMPTS, SERIAL
from microos.task._store import TaskStore


class TaskWorker(GroupConsumer):
    """A consumer whose events deliver tasks."""

    _declared_with = "Service.task"
    _runs_long = True

    def __init__(
        self,
        store: TaskStore,
        groups: ConsumerGroups,
        declared: DurableSubscription,
        subscriber: MessageSubscriber,
    ) -> None:
        super().__init__(groups, declared, subscriber)
        self._tasks = store
        self._results: dict[int, bytes] = {}
        """The return values that have yet to be reported, by event position."""
        self._kernel.access.own_tasks.add(declared.name)

    async def _handle(self, delivery: EventDelivery, session: NodeSession) -> MicroosError | None:
        name, position = self.declared.name, delivery.stored.position
        record = decode_record(delivery.stored.record)
        is_redrive = FAILED_GROUP in record.metadata
        if is_redrive and record.metadata[FAILED_GROUP] != self.declared.group:
            return None  # This retried dead letter is addressed to another group.
        earlier = 0 if is_redrive else int(record.metadata.get(EARLIER_ATTEMPTS, 0))
        attempt = earlier + delivery.attempt
        claim = ClaimTask(record.key, name, _serial(record), position, attempt, is_redrive)
        verdict = await self._commit(claim, session)
        if verdict == "ignored":
            return None
        if verdict == "failed":
            return RejectedError(f"task {record.key!r} has already failed; see its status")
        if verdict == "expired":
            return RejectedError(
                f"task {record.key!r} has expired, and may have succeeded or been cancelled since "
                "it failed; enqueue it again if it should run, and skip this dead letter"
            )
        if verdict is None or session.lost or self._leases.stopping.is_reached:
            self._queued.add(position)  # This doesn't count as an attempt.
            return UnavailableError(f"task {record.key!r} could not be started")
        error = await super()._handle(delivery, session)
        if error is None:
            data = self._results.pop(position, b"")
            if not await self._report(delivery.stored, session, "succeeded", data):
                return UnavailableError(f"the result of task {record.key!r} could not be stored")
        elif not self._leases.stopping.is_reached:
            is_held = super()._is_permanent(error)
            if is_held:
                error.args = (
                    f"{error}; the task was enqueued for a different signature, and is kept until "
                    "you retry it with a compatible function or cancel it",
                )
            await self._report(delivery.stored, session, "retrying", _pack(error), is_held=is_held)
            if attempt >= self.declared.attempts and position not in self._queued:
                return RejectedError(str(error))  # The consumer only counts this event's attempts.
        return error

    def _arguments(self, record: EventRecord, delivery: EventDelivery) -> tuple[bytes, int]:
        return record.data, 0

    async def _call(self, incoming: IncomingCall, position: int) -> None:
        response = await self._subscriber.handler(incoming)
        self._results[position] = (
            response.body if isinstance(response, HandlerResponse) else response
        )

    def _describe(self, record: EventRecord, position: int) -> str:
        return f"task {record.key} ({super()._describe(record, position)})"

    def _span_fields(self, record: EventRecord, delivery: EventDelivery) -> dict[str, Any]:
        return {**super()._span_fields(record, delivery), "task": record.key}

    def _is_permanent(self, error: MicroosError) -> bool:
        return isinstance(error, RejectedError)

    async def _store_dead_letter(self, letter: DeadLetter, session: NodeSession) -> bool:
        state = "cancelled" if self._is_skipped(letter.stored) else "failed"
        error = _pack(RemoteError(f"{self.declared.name}: {letter.reason}"))
        if not await self._report(letter.stored, session, state, error):
            return False
        return await super()._store_dead_letter(letter, session)

    async def _report(
        self,
        stored: StoredEvent,
        session: NodeSession,
        state: Any,
        data: bytes,
        *,
        is_held: bool = False,
    ) -> Verdict | None:
        record, name, now = decode_record(stored.record), self.declared.name, self._clock.wall()
        report = ReportTask(
            record.key, name, _serial(record), stored.position, state, now, data, is_held
        )
        return await self._commit(report, session)

    async def _commit(
        self, operation: ClaimTask | ReportTask, session: NodeSession
    ) -> Verdict | None:
        """Commit an idempotent operation, or return None if this consumer must leave first."""
        while True:
            try:
                return (await self._tasks.submit([operation], TIMEOUT, session))[0]
            except MicroosError as error:
                if isinstance(error, RejectedError):
                    self._report_failure(self.declared.group, f"task {operation.id!r}: {error}")
            await self._clock.sleep_until(self._clock.now() + RETRY_DELAY)
            if self._has_stalled or (isinstance(operation, ClaimTask) and self._must_leave):
                return None


def _serial(record: EventRecord) -> int:
    return int(record.metadata[SERIAL])


def _pack(error: MicroosError) -> bytes:
    return encode(error_to_frame(1, error, None))
