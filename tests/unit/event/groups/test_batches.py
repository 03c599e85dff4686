"""Durable handlers on asyncio, whose attempts cross to the application's loop in batches."""

import asyncio
import threading
from collections.abc import Callable
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from microos import Event, Service, aio
from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos._kernel.execution.asyncio_batches import AsyncioBatchRunner
from microos._kernel.execution.batches import BatchJob
from microos._kernel.execution.portal.portal import REJECTED, interruption_error
from microos.event._groups import delivery
from microos.event._groups.attempts import Attempt
from microos.event._messages.transient import MessageBus, MessageSubscriber
from tests.support.app import SETTINGS


class Job(BatchJob):
    def __init__(self, *, hangs: bool) -> None:
        super().__init__()
        self._hangs = hangs

    async def run(self) -> None:
        if self._hangs:
            await asyncio.Event().wait()


def test_a_batch_crosses_once_in_each_direction_without_waiting_for_a_hanging_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hanging, *others = (Job(hangs=number == 0) for number in range(64))

    async def main() -> None:
        loop = asyncio.get_running_loop()
        wakeups: list[Callable[[], None]] = []
        monkeypatch.setattr(loop, "call_soon_threadsafe", wakeups.append)
        reports = asyncio.Queue[list[Job]]()
        portal: Any = SimpleNamespace(post=lambda function: function())
        runner = AsyncioBatchRunner[Job](loop, portal, reports.put_nowait)

        runner.start([hanging, *others])
        (create_tasks,) = wakeups
        create_tasks()
        assert await reports.get() == others

        runner.cancel(hanging)
        wakeups[-1]()
        assert await reports.get() == [hanging]
        monkeypatch.undo()

    asyncio.run(main())


def test_a_job_that_is_cancelled_before_its_first_step_never_runs() -> None:
    started: list[BatchJob] = []

    class NotingJob(BatchJob):
        async def run(self) -> None:
            started.append(self)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        reports = asyncio.Queue[list[BatchJob]]()
        portal: Any = SimpleNamespace(post=loop.call_soon)
        runner = AsyncioBatchRunner[BatchJob](loop, portal, reports.put_nowait)
        job = NotingJob()

        runner.start([job])
        await asyncio.sleep(0)  # This creates the task, whose first step is now ahead of `cancel`.
        runner.cancel(job)

        assert await reports.get() == [job]

    asyncio.run(main())
    assert started == []


def test_events_of_one_batch_have_their_own_task_context_and_outcome(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(delivery, "REDELIVERY_BACKOFF", Backoff(0.0, 0.0))
    count = 3 * limits.EVENTS_RUNNING
    mailer = Service("mailer")
    order = ContextVar[int | None]("order", default=None)
    attempts: list[tuple[int, int | None, object]] = []
    others_are_done = asyncio.Event()
    is_done = asyncio.Event()

    @mailer.on("order", group="mail", durable=True, timeout=600.0)
    async def mail(number: int, event: Event[Any]) -> None:
        attempts.append((number, order.get(), asyncio.current_task()))
        order.set(number)
        if len(attempts) == count + 1:
            others_are_done.set()
        if number == 0:
            await others_are_done.wait()
            is_done.set()
        elif number == 1 and event.attempt == 1:
            raise ValueError("only this event is retried")

    async def main() -> None:
        async with aio.open(mailer, settings=SETTINGS) as node:
            await node.wait_ready(60.0)
            await node.events.topic("order", int).publish_many(range(count), timeout=60.0)
            await asyncio.wait_for(is_done.wait(), 120.0)

    asyncio.run(main())

    numbers, inherited, tasks = zip(*attempts, strict=True)
    assert sorted(numbers) == sorted([1, *range(count)])
    assert set(inherited) == {None}
    assert len(set(tasks)) == len(tasks)


def test_a_job_that_is_cancelled_ends_only_with_the_thread_that_it_was_awaiting() -> None:
    has_started = asyncio.Event()
    has_exited = asyncio.Event()
    may_end = threading.Event()

    def block(loop: asyncio.AbstractEventLoop) -> None:
        loop.call_soon_threadsafe(has_started.set)
        may_end.wait()

    class ThreadJob(BatchJob):
        async def run(self) -> None:
            try:
                await asyncio.to_thread(block, asyncio.get_running_loop())
            finally:
                has_exited.set()

    async def main() -> None:
        loop = asyncio.get_running_loop()
        reports = asyncio.Queue[list[BatchJob]]()
        portal: Any = SimpleNamespace(post=loop.call_soon_threadsafe)
        runner = AsyncioBatchRunner[BatchJob](loop, portal, reports.put_nowait)
        job = ThreadJob()
        runner.start([job])
        await has_started.wait()

        runner.cancel(job)
        await has_exited.wait()
        for _ in range(10):  # A report would take three iterations of the loop.
            await asyncio.sleep(0)
        was_reported_early = not reports.empty()
        may_end.set()

        assert not was_reported_early
        assert await reports.get() == [job]

    asyncio.run(main())


@pytest.mark.parametrize("is_session_lost", [False, True])
def test_an_attempt_checks_its_session_and_starts_its_timeout_when_its_turn_comes(
    is_session_lost: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Attempt, "_incoming_call", lambda attempt, _: attempt.deadline)
    handler = AsyncMock()
    runner = Mock(subscriber=Mock(MessageSubscriber, handler=handler, timeout=4.0), now=lambda: 3.0)
    runner.session.peek_lost.return_value = "expired" if is_session_lost else ""
    attempt = Attempt(runner, Mock(), Mock(), deadline=4.0)

    asyncio.run(attempt.run())

    deadlines = [call.args[0] for call in handler.await_args_list]
    assert deadlines == ([] if is_session_lost else [7.0])
    assert attempt.has_succeeded is not is_session_lost


def test_a_batch_is_reported_even_if_a_signal_handler_interrupts_its_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    jobs = [Job(hangs=number > 0) for number in range(3)]
    create_task = asyncio.Task
    tasks: list[object] = []

    def exit_after_second_task(*arguments: Any, **options: Any) -> object:
        tasks.append(create_task(*arguments, **options))
        if len(tasks) == 2:
            raise SystemExit
        return tasks[-1]

    async def main() -> None:
        loop = asyncio.get_running_loop()
        wakeups: list[Callable[[], None]] = []
        reported: list[Job] = []
        portal: Any = SimpleNamespace(post=lambda function: function())
        runner = AsyncioBatchRunner[Job](loop, portal, reported.extend)
        with monkeypatch.context() as patch:
            patch.setattr(loop, "call_soon_threadsafe", wakeups.append)
            patch.setattr(asyncio, "Task", exit_after_second_task)
            runner.start(jobs)
            with pytest.raises(SystemExit):
                wakeups[0]()
        await asyncio.sleep(0)

        assert reported == jobs
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())


@pytest.mark.parametrize(
    "invalid",
    [
        {"keys": ["a", "\ud800"]},
        {"ids": ["a", "\ud800"]},
        {"metadata": [{}, {"a": "\ud800"}]},
        {"metadata": [{}, {"\ud800": "a"}]},
    ],
    ids=["key", "id", "metadata value", "metadata name"],
)
def test_invalid_text_is_refused_before_any_event_reaches_a_backend(invalid: Any) -> None:
    async def main() -> None:
        async with aio.open(settings=SETTINGS) as node:
            with pytest.raises(ValueError, match="is not valid Unicode"):
                await node.events.topic("order", int).publish_many([1, 2], **invalid)

    asyncio.run(main())


def test_a_stored_event_is_acknowledged_even_if_the_node_stops_before_forwarding_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse(bus: MessageBus, timeout: float) -> None:
        raise interruption_error(REJECTED)

    async def main() -> None:
        async with aio.open(settings=SETTINGS) as node:
            await node.wait_ready(60.0)
            monkeypatch.setattr(MessageBus, "is_prepared", False)
            monkeypatch.setattr(MessageBus, "prepare", refuse)
            assert await node.events.topic("order", int).publish(1, id="a", timeout=60.0) == "a"
            monkeypatch.undo()

    asyncio.run(main())
