"""Which commands share a batch, and what happens to those that have to wait for one."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.timing.clock import SystemClock
from microos._base.types import SessionId
from microos._kernel.consensus.sessions.batch import CommandBatch
from microos._kernel.consensus.sessions.sender import IN_FLIGHT_MAX, CommandSender
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.scheduler import TrioScheduler
from microos.errors import NoQuorumError


class StalledLog:
    """A sender whose batches are recorded, but never committed."""

    def __init__(self, nursery: trio.Nursery) -> None:
        scheduler = TrioScheduler(SystemClock())
        nursery.start_soon(scheduler.run)
        self._nursery = nursery
        self.batches: list[CommandBatch] = []
        self._session = NodeSession(SessionId(1), 10.0, inf, scheduler.now)
        calls: Any = SimpleNamespace(scheduler=scheduler)
        registry: Any = SimpleNamespace(timeline=self._session.timeline)
        log: Any = self
        self._sender = CommandSender(calls, registry, lambda: log, self.post, is_on_path=False)

    def post(self, batch: CommandBatch) -> Callable[[], None]:
        self.batches.append(batch)
        return do_nothing

    def submit(self, body: bytes = b"", timeout: float = 10.0) -> Awaitable[bytes]:
        return self._sender.submit(1, body, self._session, trio.current_time() + timeout)

    def start(self, body: bytes = b"", timeout: float = 10.0) -> None:
        """Submit a command now, and wait for it in the background."""
        result = self.submit(body, timeout)

        async def wait() -> None:
            await result

        self._nursery.start_soon(wait)

    async def later_batches(self) -> list[list[bytes]]:
        """Return the commands of each batch but the first."""
        await wait_all_tasks_blocked()
        return [[command.body for command in batch.commands] for batch in self.batches[1:]]


@asynccontextmanager
async def open_log() -> AsyncIterator[StalledLog]:
    """Yield a log with one command in flight, so that the next ones can form batches."""
    async with trio.open_nursery() as nursery:
        log = StalledLog(nursery)
        log.start()
        yield log
        nursery.cancel_scope.cancel()


async def test_commands_share_a_batch_only_if_their_deadlines_are_close(
    autojump_clock: MockClock,
) -> None:
    async with open_log() as log:
        log.start(b"first", 10.0)
        log.start(b"similar", 10.05)
        log.start(b"patient", 20.0)
        log.start(b"impatient", 1.0)

        assert await log.later_batches() == [[b"first", b"similar"], [b"patient"], [b"impatient"]]


async def test_a_batch_is_limited_in_commands_and_in_bytes(autojump_clock: MockClock) -> None:
    async with open_log() as log:
        for _ in range(limits.COMMAND_BATCH_SIZE):
            log.start()
        for _ in range(3):
            log.start(bytes(limits.COMMAND_BATCH_BYTES // 2))

        assert [*map(len, await log.later_batches())] == [limits.COMMAND_BATCH_SIZE, 2, 1]


async def test_a_command_that_times_out_in_the_queue_is_never_sent(
    autojump_clock: MockClock,
) -> None:
    async with open_log() as log:
        for _ in range(IN_FLIGHT_MAX - 1):
            log.start(timeout=60.0)
        await wait_all_tasks_blocked()
        count = len(log.batches)

        with trio.fail_after(1.1), pytest.raises(NoQuorumError, match="was not sent"):
            await log.submit(b"late", 1.0)
        log.batches[0].finish([b""])  # This makes room for it.
        await wait_all_tasks_blocked()

        assert len(log.batches) == count
