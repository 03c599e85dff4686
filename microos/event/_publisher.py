"""Publishes a node's events, batching concurrent calls into a single Raft log entry.

Most of the overhead is incurred per log entry, so committing a batch costs little more than
committing a single event.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy

import msgspec

from microos._cluster.combiner import UpdateCombiner
from microos._cluster.kernel import Kernel
from microos.errors import MicroosError, RejectedError, UncertainError
from microos.event._machine import (
    EventMachine,
    PausePublishing,
    PublishEvents,
    PublishResult,
    Retention,
    RetentionResult,
    SetRetention,
)
from microos.event._store import in_batches

INTERVAL = 0.01
"""The minimum number of seconds between batches, like `linger.ms` in a Kafka producer.

Without this delay, 1,000 `publish` calls per second would produce about 300 Raft log entries per
second. That would slow down lock and configuration updates, which use the same log.
"""

TIMEOUT = 5.0
"""Seconds that the leader waits for `PausePublishing` to be committed."""


class _PendingPublish(msgspec.Struct, eq=False):
    """The records and the outcome of one call to `publish`."""

    records: Sequence[bytes]
    result: PublishResult | MicroosError | None = None


class EventPublisher:
    """Commits this node's events to the Raft log, using an `UpdateCombiner` to batch them."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._waiting: UpdateCombiner[list[_PendingPublish]] = UpdateCombiner(
            "event.publish",
            self._clock,
            kernel.runtime.random("event.publish"),
            kernel.tasks.spawn,
            INTERVAL,
        )
        self._callers = 0
        """The number of `publish` calls in progress."""
        kernel.telemetry.add_queues(self._waiting.queues)

    async def publish(self, records: Sequence[bytes], *, timeout: float) -> PublishResult:
        """See `EventStore`."""
        request = _PendingPublish(records)

        def add(requests: list[_PendingPublish]) -> list[_PendingPublish]:
            requests.append(request)
            return requests

        self._callers += 1
        try:
            # There are no concurrent publishers, so skip the batching delay.
            if self._callers == 1:
                await self._commit([request], self._clock.now() + timeout)
            else:
                await self._waiting.update("", self, add, timeout)
            if isinstance(request.result, MicroosError):
                raise request.result
        except UncertainError as error:
            raise UncertainError(
                f"the event was sent but not acknowledged within {timeout:g} s, so it may or may "
                "not have been stored; retrying is safe if the event was published with an `id`"
            ) from error
        finally:
            self._callers -= 1
        assert request.result is not None
        return request.result

    async def set_retention(self, command: SetRetention, *, timeout: float) -> Retention:
        """See `EventStore`."""
        result = await self._kernel.log.execute(EventMachine, command, timeout=timeout)
        assert isinstance(result, RetentionResult)
        return result.retention

    async def pause(self, is_paused: bool) -> None:
        """Pause or resume publishing throughout the cluster."""
        await self._kernel.log.execute(EventMachine, PausePublishing(is_paused), timeout=TIMEOUT)

    # The interface required by `UpdateCombiner`.

    async def read(self, deadline: float) -> list[_PendingPublish]:
        return []

    async def release(self) -> None: ...

    async def write(
        self, before: list[_PendingPublish], after: list[_PendingPublish], deadline: float
    ) -> None:
        """Commit a batch of requests and set their results."""
        for part in in_batches(after, lambda request: request.records):
            try:
                await self._commit(part, deadline)
            except MicroosError as error:
                for request in part:
                    if isinstance(error, RejectedError) and len(part) > 1:
                        # Retry individually, so that one rejected request doesn't fail the others.
                        await self.write([], [request], deadline)
                    else:
                        request.result = copy(error)

    async def _commit(self, requests: Sequence[_PendingPublish], deadline: float) -> None:
        records = tuple(record for request in requests for record in request.records)
        timeout = deadline - self._clock.now()
        result = await self._kernel.log.execute(
            EventMachine, PublishEvents(records), timeout=timeout
        )
        assert isinstance(result, PublishResult)
        end = 0
        for request in requests:
            begin, end = end, end + len(request.records)
            request.result = result.part(begin, end)
