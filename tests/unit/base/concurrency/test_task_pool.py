"""Pooled tasks run one handler after another, each as isolated as in a task of its own."""

import weakref
from collections.abc import Generator
from contextvars import ContextVar

import trio
import trio.testing

from microos._base.concurrency.task_pool import IDLE_MAX, TaskPool

number_of_job: ContextVar[int] = ContextVar("number_of_job", default=-1)


def unexpected(error: Exception) -> None:
    raise error


async def test_a_blocked_job_delays_no_other_and_keeps_its_context() -> None:
    seen: list[int] = []
    tasks: dict[trio.lowlevel.Task, None] = {}
    gate = trio.Event()

    async def job(scope: trio.CancelScope, number: int) -> None:
        assert number_of_job.get() == -1
        number_of_job.set(number)
        tasks[trio.lowlevel.current_task()] = None
        if number % 3 == 0:
            await gate.wait()
        seen.append(number_of_job.get())

    async with trio.open_nursery() as nursery:
        workers = TaskPool(nursery, unexpected)
        for number in range(9):
            workers.start(job, number)
        await trio.testing.wait_all_tasks_blocked()

        assert sorted(seen) == [1, 2, 4, 5, 7, 8]
        gate.set()
        await trio.testing.wait_all_tasks_blocked()

        assert sorted(seen) == list(range(9))
        assert len(tasks) < 9
        nursery.cancel_scope.cancel()


async def test_cancelling_a_job_does_not_affect_the_others() -> None:
    scopes: dict[int, trio.CancelScope] = {}
    ended: list[int] = []
    errors: list[Exception] = []

    async def job(scope: trio.CancelScope, number: int) -> None:
        scopes[number] = scope
        try:
            await trio.sleep_forever()
        finally:
            ended.append(number)
            if number == 1:
                raise ValueError("found while it ended")

    async with trio.open_nursery() as nursery:
        workers = TaskPool(nursery, errors.append)
        for number in range(3):
            workers.start(job, number)
        await trio.testing.wait_all_tasks_blocked()
        scopes[0].cancel()
        scopes[1].cancel()
        await trio.testing.wait_all_tasks_blocked()

        assert sorted(ended) == [0, 1]
        assert list(map(type, errors)) == [ValueError]
        workers.start(job, 3)
        await trio.testing.wait_all_tasks_blocked()

        assert sorted(scopes) == [0, 1, 2, 3]
        assert sorted(ended) == [0, 1]
        nursery.cancel_scope.cancel()


async def test_an_idle_worker_keeps_no_arguments() -> None:
    class Body:
        """A stand-in for a large argument."""

    async def job(scope: trio.CancelScope, body: Body) -> None:
        await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        workers = TaskPool(nursery, unexpected)
        body = Body()
        known = weakref.ref(body)
        workers.start(job, body)
        del body
        await trio.testing.wait_all_tasks_blocked()

        assert known() is None
        nursery.cancel_scope.cancel()


async def test_a_job_that_is_cancelled_and_does_not_wait_cancels_no_other() -> None:
    ended: list[int] = []

    async def job(scope: trio.CancelScope, number: int) -> None:
        if number == 0:
            scope.cancel()
        else:
            await trio.lowlevel.checkpoint()
        ended.append(number)

    async with trio.open_nursery() as nursery:
        workers = TaskPool(nursery, unexpected)
        for number in range(2):
            workers.start(job, number)
        await trio.testing.wait_all_tasks_blocked()

        assert ended == [0, 1]
        nursery.cancel_scope.cancel()


async def test_idle_workers_are_bounded() -> None:
    gate = trio.Event()

    async def job(scope: trio.CancelScope) -> None:
        await gate.wait()

    async with trio.open_nursery() as nursery:
        workers = TaskPool(nursery, unexpected)
        for _ in range(2 * IDLE_MAX):
            workers.start(job)
        await trio.testing.wait_all_tasks_blocked()
        assert len(nursery.child_tasks) == 2 * IDLE_MAX
        gate.set()
        await trio.testing.wait_all_tasks_blocked()

        assert len(nursery.child_tasks) == IDLE_MAX
        nursery.cancel_scope.cancel()


class Foreign:
    """An awaitable that belongs to another async library, like an asyncio future."""

    def __await__(self) -> Generator[object]:
        yield self


async def test_a_job_that_awaits_a_foreign_awaitable_gets_the_error() -> None:
    errors: list[TypeError] = []

    async def job(scope: trio.CancelScope) -> None:
        try:
            await Foreign()
        # Raised inside the job, as in a trio task, so that the traceback points at the await.
        except TypeError as error:
            errors.append(error)

    async with trio.open_nursery() as nursery:
        TaskPool(nursery, unexpected).start(job)
        await trio.testing.wait_all_tasks_blocked()

        assert len(errors) == 1
        nursery.cancel_scope.cancel()
