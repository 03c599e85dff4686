"""The `node` layer's workload of background tasks, a cron schedule and delayed events.

Every process runs a worker, and enqueues tasks that it then cancels, retries, enqueues again,
depends on or ignores. `tests/support/simulator/checkers/tasks.py` lists the invariants.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import count
from typing import Any

import trio

from microos._endpoints.remote import remote
from microos._node.node import Node
from microos.errors import (
    MicroosError,
    RejectedError,
    RemoteError,
    UnavailableError,
    UncertainError,
)
from microos.service._service import Service
from microos.testing._sim.simulation import SECOND, exponential
from tests.support.simulator.application import ApplicationProcess
from tests.support.simulator.checkers.tasks import (
    CONCURRENCY,
    GLOBAL_CONCURRENCY,
    RATE,
    SCHEDULE,
    TICK_SECONDS,
    TOPIC,
    TaskChecker,
)
from tests.support.simulator.layer import Layer
from tests.support.simulator.workloads.impatience import Impatience

WORK = remote("shop.work", returns=str)
FUNCTIONS = [remote(f"shop.{name}", returns=str) for name in ("scarce", "metered")]
LINGER = remote("shop.linger", returns=str)

NEVER = 1000
"""A budget that no run uses up, so that faults alone fail no task."""

RETRY_DELAY = 0.1
"""Seconds before a failed operation is retried."""


class TaskUsers:
    """The producer and the worker of one process."""

    def __init__(self, layer: Layer, process: ApplicationProcess, checker: TaskChecker) -> None:
        self._process = process
        self._sim = process.sim
        self._checker = checker
        self._think_ns = layer.config.tasks_ns
        self._stop = layer.stop_ns
        self._can_stop_tasks = "threads" not in layer.config.front_ends
        self._chance = process.random("tasks")
        self._impatience = Impatience(layer, f"{process.name}.{process.boot}.tasks")

    def declare(self, service: Service) -> None:
        checker = self._checker
        patient: dict[str, Any] = {"max_crashes": NEVER, "max_interruptions": NEVER}

        @service.task(concurrency=CONCURRENCY, **patient)
        async def work(name: str, due: float) -> str:
            return await self._work(name, due, (0.0, 0.0, 0.05, 0.5), may_fail=True)

        @service.task(global_concurrency=GLOBAL_CONCURRENCY, **patient)
        async def scarce(name: str, due: float) -> str:
            return await self._work(name, due, (0.0, 0.05, 0.2), may_fail=False)

        @service.task(rate=RATE, **patient)
        async def metered(name: str, due: float) -> str:
            return await self._work(name, due, (0.0,), may_fail=False)

        @service.task(**patient)
        async def linger(name: str, due: float) -> str:
            return await self._work(name, due, (1.0,), may_fail=False)

        @service.cron(
            f"*/{TICK_SECONDS} * * * * *",
            overlap="allow",
            max_crashes=NEVER,
            max_interruptions=NEVER,
        )
        async def tick(time: datetime) -> None:
            id = f"{SCHEDULE}@{time:%Y-%m-%dT%H:%M:%SZ}"
            with checker.running(id, time.timestamp()):
                checker.returns(id)

    async def _work(
        self, id: str, due: float, durations: tuple[float, ...], *, may_fail: bool
    ) -> str:
        chance = self._chance
        application = self._process.application
        with self._checker.running(id, due):
            await application.sleep(chance.choice(durations))
            while self._can_stop_tasks and self._checker.is_cancelled(id):
                await application.sleep(1.0)  # Only its worker ends this.
            if may_fail and self._sim.now < self._stop and chance.random() < 0.3:
                raise chance.choice((ConnectionError, RejectedError))("the task asks for it")
            self._checker.returns(id)
        return id

    async def run(self, node: Node) -> None:
        """Start one user after each think time, until `stop_ns`."""
        async with trio.open_nursery() as nursery:
            for number in count():
                await self._sleep(
                    exponential(self._chance.getrandbits(64), self._think_ns) / SECOND
                )
                if self._sim.now >= self._stop:
                    break
                id = f"{self._process.name}.{self._process.boot}.{number}"
                nursery.start_soon(self._use, node, id)

    async def _use(self, node: Node, id: str) -> None:
        chance, checker = self._chance, self._checker
        delay = chance.choice((0.0, 0.0, chance.uniform(0.0, 1.0), chance.uniform(1.0, 6.0)))
        due = delay and self._process.clock.wall() + delay
        kind = chance.choice(("event", "cancel", "stop", "repeat", "retry", "chord", "ignore"))
        function = LINGER if kind == "stop" else WORK
        if kind == "event":
            due = self._process.clock.wall() + delay
            publish = partial(node.events.topic(TOPIC).publish, id, id=id, at=due)
            if await self._impatience.fails_definitely(publish):
                checker.failed(id)
                return
            await self._repeat(publish)
            checker.delayed(id, due)
            return
        if kind == "chord":
            await self._enqueue_chord(node, id)
            return
        timeout = chance.choice((0.5, 5.0))
        enqueue = partial(node.tasks.enqueue, function, id, due, id=id, at=due, timeout=timeout)
        if await self._impatience.fails_definitely(enqueue):
            checker.failed(id)
            return
        await self._repeat(enqueue)
        checker.enqueued(id, due)
        await self._sleep(chance.choice((0.0, delay, chance.uniform(0.0, 2.0))))
        handle = node.tasks.get(id, function)
        with suppress(UnavailableError, UncertainError):
            if kind in ("cancel", "stop") and await handle.cancel():
                checker.cancelled(id)
            elif kind == "repeat":
                await enqueue()
            elif kind == "retry":
                try:
                    checker.resulted(id, await handle.result(timeout=5.0))
                except (RejectedError, RemoteError) as error:
                    if error.reason == "unknown_task":
                        raise
                    if await handle.retry():
                        self._sim.sometimes("task.retried")

    async def _enqueue_chord(self, node: Node, id: str) -> None:
        """Enqueue a burst of tasks whose functions have limits, and one that waits for them."""
        parts = [f"{id}.{number}" for number in range(3)]
        function = self._chance.choice([*FUNCTIONS, WORK])
        async with trio.open_nursery() as nursery:
            for part in parts:
                enqueue = partial(node.tasks.enqueue, function, part, 0.0, id=part)
                nursery.start_soon(self._repeat, enqueue)
        for part in parts:
            self._checker.enqueued(part, 0.0)
        self._checker.depends(id, parts)
        await self._repeat(partial(node.tasks.enqueue, WORK, id, 0.0, id=id, after=parts))
        self._checker.enqueued(id, 0.0)

    async def _repeat(self, act: Callable[[], Awaitable[object]]) -> None:
        """Run `act` until it succeeds."""
        while True:
            with suppress(MicroosError):
                await act()
                return
            await self._sleep(RETRY_DELAY)

    async def _sleep(self, seconds: float) -> None:
        await self._process.clock.sleep_until(self._process.clock.now() + seconds)
