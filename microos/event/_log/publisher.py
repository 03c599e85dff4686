"""Submits a node's commands to the event log. Concurrent publishes share a Raft log entry.

Threads: any.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from microos._kernel.consensus.retention import clamp_time
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.handle import current_deadline, in_caller
from microos._kernel.kernel import Kernel
from microos._kernel.writes.batches import BatchWriter
from microos.errors import LimitError, UncertainError
from microos.event._log.commands import (
    PausePublishing,
    PublishEvents,
    PublishResult,
    Retention,
    RetentionResult,
    SetRetention,
)
from microos.event._log.kept import SHARE_FULL
from microos.event._log.state_machine import EventStateMachine
from microos.event._record import decode_record
from microos.rpc.messages import GROUP_BITS, GROUP_SHIFT

LINGER = 0.01
"""The minimum number of seconds between batches.

Without this delay, 1,000 `publish` calls per second would produce about 300 Raft log entries per
second. That would slow down lock and configuration updates, which use the same log.
"""

TIMEOUT = 5.0
"""Seconds that the leader waits for `PausePublishing` to be committed."""


class EventPublisher:
    """Commits this node's events to the Raft log."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._batches = BatchWriter(
            kernel.runtime.clock,
            kernel.transport,
            kernel.telemetry,
            "event.publish",
            self._commit,
            linger=LINGER,
        )

    @in_caller
    async def publish(self, records: Sequence[bytes], *, timeout: float) -> PublishResult:
        """Atomically append encoded `EventRecord`s.

        Raises:
            LimitError: If a topic has reached its quota, or a group's share is full.
            MicroosError: Any error raised by `kernel.log.execute`.
        """
        now = self._kernel.runtime.clock.now
        deadline = now() + timeout
        try:
            try:
                return await self._batches.submit(records, records, timeout)
            except LimitError as error:
                handler = current_deadline.get()
                cause = (handler.inherited_flags & GROUP_BITS) >> GROUP_SHIFT if handler else 0
                if not (cause and error.reason == SHARE_FULL) or now() >= deadline:
                    raise
            # A handler may pass some full shares. A command has one cause, so we can't batch this.
            (result,) = await self._commit([records], deadline - now(), None, cause)
            return result
        except LimitError as error:
            if error.reason != SHARE_FULL:
                raise
            # A durable handler that fails with this fact waits for room. A peering drops it.
            topic = decode_record(records[0]).topic
            raise LimitError(str(error), reason="quota", refused_topic=topic) from None
        except UncertainError as error:
            raise UncertainError(
                f"the event was sent but not acknowledged within {timeout:g} s, so it may or may "
                "not have been stored; retrying is safe if the event was published with an `id`"
            ) from error

    async def set_retention(self, command: SetRetention, *, timeout: float) -> Retention:
        """Update the retention policy, and return the policy now in effect."""
        command = replace(command, spares_needed=True)
        result = await self._kernel.log.execute(EventStateMachine, command, timeout=timeout)
        assert isinstance(result, RetentionResult)
        return result.retention

    async def pause(self, is_paused: bool) -> None:
        """Pause or resume publishing throughout the cluster."""
        await self._kernel.log.execute(
            EventStateMachine, PausePublishing(is_paused), timeout=TIMEOUT
        )

    async def _commit(
        self,
        requests: list[Sequence[bytes]],
        timeout: float,
        session: NodeSession | None,
        cause: int = 0,
    ) -> list[PublishResult]:
        batch = tuple(record for records in requests for record in records)
        wall = clamp_time(self._kernel.runtime.clock.wall())
        command = PublishEvents(
            batch, closes_old_chunk=True, wall=wall, spares_needed=True, cause=cause
        )
        result = await self._kernel.log.execute(
            EventStateMachine, command, timeout=timeout, session=session
        )
        assert isinstance(result, PublishResult)
        parts = []
        begin = 0
        for records in requests:
            parts.append(result.part(begin, begin + len(records)))
            begin += len(records)
        return parts
