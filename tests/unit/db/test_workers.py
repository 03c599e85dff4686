"""The bounded thread pool for database calls."""

import threading

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from microos.db._backends.workers import DatabaseThreadPool
from microos.errors import OverloadedError


async def test_functions_share_the_threads_and_return_their_own_results() -> None:
    lock, running, most = threading.Lock(), 0, 0

    def divide(number: int) -> int:
        nonlocal running, most
        with lock:
            running += 1
            most = max(most, running)
        with lock:
            running -= 1
        return 1000 // number

    found: dict[int, object] = {}

    async def run(workers: DatabaseThreadPool, number: int) -> None:
        try:
            found[number] = await workers.run(lambda: divide(number))
        except ZeroDivisionError as error:
            found[number] = error

    async with trio.open_nursery() as nursery:
        workers = DatabaseThreadPool(3)
        for number in range(100):
            nursery.start_soon(run, workers, number)

    assert isinstance(found.pop(0), ZeroDivisionError)
    assert found == {number: 1000 // number for number in range(1, 100)}
    assert most <= 3


async def test_a_cancelled_function_does_not_start_later() -> None:
    started, end, ran = threading.Event(), threading.Event(), list[str]()

    def block() -> None:
        started.set()
        end.wait()
        ran.append("first")

    async with trio.open_nursery() as nursery:
        workers = DatabaseThreadPool(1)
        nursery.start_soon(workers.run, block)
        await trio.to_thread.run_sync(started.wait)
        with trio.move_on_after(0) as scope:
            await workers.run(lambda: ran.append("second"))
        assert scope.cancelled_caught
        end.set()
        await workers.run(lambda: ran.append("third"))

    assert ran == ["first", "third"]
    assert workers.statistics("db").drops == 1


async def test_a_running_function_completes_despite_cancellation() -> None:
    started, end, ended = threading.Event(), threading.Event(), threading.Event()

    def work() -> None:
        started.set()
        end.wait()
        ended.set()

    workers = DatabaseThreadPool(1)
    async with trio.open_nursery() as callers:
        callers.start_soon(workers.run, work)
        await trio.to_thread.run_sync(started.wait)
        callers.cancel_scope.cancel()
    end.set()
    await trio.to_thread.run_sync(ended.wait)
    with pytest.raises(ZeroDivisionError):
        await workers.run(lambda: 1 // 0)


async def test_a_function_runs_after_the_process_has_hit_its_thread_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    workers = DatabaseThreadPool(1)
    with monkeypatch.context() as patched, pytest.raises(OverloadedError):
        patched.setattr(trio.lowlevel, "start_thread_soon", fail)
        await workers.run(lambda: 1)
    with trio.fail_after(5.0):
        assert await workers.run(lambda: 2) == 2
    assert workers.waiting == 0


async def test_waiting_jobs_of_one_kind_run_as_a_batch() -> None:
    workers, release = DatabaseThreadPool(1), threading.Event()
    batches, results = list[list[int]](), dict[int, object]()

    def double(items: list[int]) -> list[object]:
        batches.append(items)
        return [2 * item if item else KeyError() for item in items]

    async def submit(item: int) -> None:
        try:
            results[item] = await workers.run(lambda: -1, double, item)
        except KeyError:
            results[item] = "failed"

    async with trio.open_nursery() as nursery:
        nursery.start_soon(workers.run, release.wait)
        await wait_all_tasks_blocked()
        for item in range(3):
            nursery.start_soon(submit, item)
        async with trio.open_nursery() as cancelled:
            cancelled.start_soon(submit, 3)
            await wait_all_tasks_blocked()
            cancelled.cancel_scope.cancel()
        release.set()

    assert [sorted(each) for each in batches] == [[0, 1, 2]]
    assert results == {0: "failed", 1: 2, 2: 4}


async def test_a_lone_job_does_not_wait_for_a_batch_to_form(autojump_clock: MockClock) -> None:
    workers = DatabaseThreadPool(1)
    submitted_at = trio.current_time()

    result = await workers.run(lambda: "alone", batch=list, item="in a batch")

    assert result == "alone"
    assert trio.current_time() == submitted_at
