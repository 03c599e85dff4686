"""Commits the outcomes of a worker's attempts, as many at a time as possible.

    attempts end ─▶ wait for company ─▶ one command ─▶ their capacity is free

An attempt makes room for the next one only when its outcome has been committed, and a commit
costs more than a short task does. Left alone, a few concurrent short tasks fall out of step: each
one finishes during another's commit, and then needs a commit of its own. After a commit, the
reporter therefore waits until as many attempts have ended as that commit carried or held up.

The wait starts with the first outcome, because the attempts that a commit has made room for must
first reach the worker. It lasts no longer than two commits: one that a straggler would need for
itself, and one that it would wait behind. A worker that reports one outcome at a time never waits.

Source: the transaction batching of Linux's ext4 journal (`max_batch_time` in ext4(5)).
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import NamedTuple

import trio

from microos._base.encoding.codec import encode
from microos._kernel.kernel import Kernel
from microos._kernel.writes.batches import in_batches
from microos.errors import MicroosError
from microos.task._records.commands import FinishAttempt

LINGER_MAX = 0.01
"""The longest wait for company in seconds, however slow the last commit was."""

RETRY_DELAY = 1.0
"""Seconds to wait before retrying an outcome that was rejected."""


class OutcomeReport(NamedTuple):
    operation: FinishAttempt
    timeline: int
    """The `StateMachineRegistry.timeline` in which the attempt was assigned."""
    on_done: Callable[[], None]
    """Called once the outcome has been committed, or its timeline has been replaced."""


class OutcomeReporter:
    """Commits outcomes however long that takes, because their attempts use capacity until then.

    The queue needs no limit of its own, because the worker's capacity bounds it.

    Args:
        commit: Commits operations as one command, and raises only if that is rejected.
        on_rejected: Is told of each rejection.
    """

    def __init__(
        self,
        kernel: Kernel,
        commit: Callable[[Sequence[FinishAttempt]], Awaitable[None]],
        on_rejected: Callable[[MicroosError], None],
    ) -> None:
        self._state_machines = kernel.state_machines
        self._clock = kernel.runtime.clock
        self._commit = commit
        self._on_rejected = on_rejected
        self._queue: deque[OutcomeReport] = deque()
        self._awaited = 1
        """The length of the queue at which `run` wants to be woken."""
        self._has_enough = trio.lowlevel.ParkingLot()

    def add(self, report: OutcomeReport) -> None:
        self._queue.append(report)
        if len(self._queue) == self._awaited:
            self._has_enough.unpark_all()

    async def run(self) -> None:
        async with trio.open_nursery() as retries:
            while True:
                await self._wait_for(1, inf)
                batch = self._take_batch()
                was_full = bool(self._queue)
                started = self._clock.now()
                if not await self._try_commit(batch):
                    # One rejected outcome must not keep the others from being committed.
                    for report in batch:
                        retries.start_soon(self._commit_alone, report)
                # These are the attempts that the commit carried or held up. Waiting for as many
                # again keeps them in step, unless there was already more than one command could
                # carry.
                expected = len(batch) + len(self._queue)
                if expected > 1 and not was_full:
                    linger = min(2 * (self._clock.now() - started), LINGER_MAX)
                    await self._wait_for(1, inf)
                    await self._wait_for(expected, self._clock.now() + linger)

    async def _wait_for(self, count: int, deadline: float) -> None:
        self._awaited = count
        if len(self._queue) < count:
            with self._clock.timeout_at(deadline):
                await self._has_enough.park()

    def _take_batch(self) -> list[OutcomeReport]:
        batch = next(in_batches(self._queue, lambda report: (encode(report.operation),)))
        for _ in batch:
            self._queue.popleft()
        return batch

    async def _commit_alone(self, report: OutcomeReport) -> None:
        while not await self._try_commit([report]):
            await self._clock.sleep(RETRY_DELAY)

    async def _try_commit(self, reports: list[OutcomeReport]) -> bool:
        """Commit reports as one command, or return False if it is rejected."""
        # In a new timeline, the fencing number may belong to an unrelated attempt.
        timeline = self._state_machines.timeline
        operations = [each.operation for each in reports if each.timeline == timeline]
        if operations:
            try:
                with self._state_machines.until_timeline_replaced():
                    await self._commit(operations)
            except MicroosError as error:
                self._on_rejected(error)
                return False
        for report in reports:
            report.on_done()
        return True
