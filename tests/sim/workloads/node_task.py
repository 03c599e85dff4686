"""The `node` layer's workload of background tasks, a cron schedule and delayed events.

Every process runs a worker, and enqueues tasks that it then cancels, retries, enqueues again or
ignores. `tests/sim/checkers/tasks.py` lists the invariants.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import count

import trio

from microos._endpoints.remote import remote
from microos._node.node import Node
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError
from microos.service._service import Service
from microos.testing._sim.simulation import SECOND, exponential
from tests.sim.application import ApplicationProcess
from tests.sim.checkers.tasks import SCHEDULE, TICK_SECONDS, TOPIC, TaskChecker
from tests.sim.layer import Layer
from tests.sim.workloads.impatience import Impatience

WORK = remote("shop.work", returns=str)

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
        self._chance = process.random("tasks")
        self._impatience = Impatience(layer, f"{process.name}.{process.boot}.tasks")

    def declare(self, service: Service) -> None:
        checker, chance, application = self._checker, self._chance, self._process.application

        @service.task(concurrency=4)
        async def work(name: str, due: float) -> str:
            checker.starts(name, due)
            await application.sleep(chance.choice((0.0, 0.0, 0.05, 0.5)))
            if self._sim.now < self._stop and chance.random() < 0.3:
                raise chance.choice((ConnectionError, RejectedError))("the task asks for it")
            checker.returns(name)
            return name

        @service.cron(f"*/{TICK_SECONDS} * * * * *", overlap="allow")
        async def tick(time: datetime) -> None:
            id = f"{SCHEDULE}@{time:%Y-%m-%dT%H:%M:%SZ}"
            checker.starts(id, time.timestamp())
            checker.returns(id)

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
        kind = chance.choice(("event", "cancel", "cancel", "repeat", "retry", "ignore"))
        if kind == "event":
            due = self._process.clock.wall() + delay
            publish = partial(node.events.topic(TOPIC).publish, id, id=id, at=due)
            if await self._impatience.fails_definitely(publish):
                checker.failed(id)
                return
            await self._repeat(publish)
            checker.delayed(id, due)
            return
        timeout = chance.choice((0.5, 5.0))
        enqueue = partial(node.tasks.enqueue, WORK, id, due, id=id, at=due, timeout=timeout)
        if await self._impatience.fails_definitely(enqueue):
            checker.failed(id)
            return
        await self._repeat(enqueue)
        checker.enqueued(id, due)
        await self._sleep(chance.choice((0.0, delay, chance.uniform(0.0, 2.0))))
        handle = node.tasks.get(id, WORK)
        with suppress(UnavailableError, UncertainError):
            if kind == "cancel" and await handle.cancel():
                checker.cancelled(id)
            elif kind == "repeat":
                await enqueue()
            elif kind == "retry":
                try:
                    checker.resulted(id, await handle.result(timeout=5.0))
                except RejectedError as error:
                    if error.reason == "unknown_task":
                        raise
                    if await handle.retry():
                        self._sim.sometimes("task.retried")

    async def _repeat(self, act: Callable[[], Awaitable[object]]) -> None:
        """Run `act` until it succeeds."""
        while True:
            with suppress(MicroosError):
                await act()
                return
            await self._sleep(RETRY_DELAY)

    async def _sleep(self, seconds: float) -> None:
        await self._process.clock.sleep_until(self._process.clock.now() + seconds)
