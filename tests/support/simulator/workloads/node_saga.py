"""The `node` layer's workload of tasks with steps and compensations.

Each attempt takes its steps in a random order, as if it followed a deployment. Tasks fail, expire,
and are cancelled and retried. `tests/support/simulator/checkers/sagas.py` lists the invariants.
"""

from contextlib import suppress
from itertools import count

import trio

from microos._base.encoding.codec import encode
from microos._endpoints.remote import remote
from microos._node.node import Node
from microos.errors import MicroosError, RejectedError
from microos.service._service import Service
from microos.task._functions.current import current_task, running_attempt
from microos.task._records.commands import RecordStep
from microos.task._workers.attempt import LocalAttempt
from microos.testing._sim.simulation import SECOND, exponential
from tests.support.simulator.application import ApplicationProcess
from tests.support.simulator.checkers.sagas import OPTIONAL_STEPS, SAGA, SagaChecker, signature
from tests.support.simulator.layer import Layer
from tests.support.simulator.workloads.node_task import NEVER

RUN_SAGA = remote(SAGA, returns=None)
UNDO = remote("shop.undo", returns=None)


class SagaUsers:
    """The producer and the worker of one process."""

    def __init__(self, layer: Layer, process: ApplicationProcess, checker: SagaChecker) -> None:
        self._process = process
        self._sim = process.sim
        self._checker = checker
        self._think_ns = layer.config.sagas_ns
        self._stop = layer.stop_ns
        self._chance = process.random("sagas")

    def declare(self, service: Service) -> None:
        @service.task(attempts=3, max_crashes=2)
        async def saga(name: str) -> None:
            # A task's exceptions are part of the workload, so only mypy notices a wrong attribute.
            attempt = running_attempt.get()
            assert isinstance(attempt, LocalAttempt)
            fence = attempt._assignment.fence
            with self._checker.running(name, fence):
                if stale := self._checker.previous_fences.get(name):
                    # Faults alone rarely delay a request until another attempt is running.
                    late = RecordStep(name, SAGA, stale, "late", 0.0, encode(signature(stale)))
                    await attempt._host.store().submit([late], 5.0)
                await self._take_steps(name, fence)

        @service.task(max_crashes=NEVER, max_interruptions=NEVER)
        async def undo(name: str, step: str, author: str) -> None:
            self._checker.undone(name, step)
            await self._work()

    async def _take_steps(self, id: str, fence: int) -> None:
        task = current_task()

        async def step(name: str) -> str:
            self._checker.step_runs(id, name, fence)
            await self._work(signature(fence))
            return signature(fence)

        for name in self._chance.sample(("price", "charge", "reserve", "ship"), 4):
            if name != "price":
                await task.on_failure(name, UNDO, id, name, signature(fence))
                self._checker.registered(id, name)
            try:
                result = await task.step(name, step, name)
            except RejectedError as error:
                if name not in OPTIONAL_STEPS or error.reason != "asked":
                    raise
                result = str(error)
            self._checker.step_returned(id, name, fence, result)

    async def _work(self, message: str = "the task asks for it") -> None:
        await self._process.application.sleep(self._chance.choice((0.0, 0.05, 0.5)))
        if self._sim.now < self._stop and self._chance.random() < 0.2:
            raise self._chance.choice(
                (ConnectionError(message), RejectedError(message, reason="asked"))
            )

    async def run(self, node: Node) -> None:
        """Start one user after each think time, until `stop_ns`."""
        async with trio.open_nursery() as nursery:
            for number in count():
                pause = exponential(self._chance.getrandbits(64), self._think_ns)
                await self._sleep(pause / SECOND)
                if self._sim.now >= self._stop:
                    break
                id = f"saga.{self._process.name}.{self._process.boot}.{number}"
                nursery.start_soon(self._use, node, id)

    async def _use(self, node: Node, id: str) -> None:
        chance = self._chance
        self._checker.enqueuing(id)
        with suppress(MicroosError):
            expires = chance.choice((None, None, 1.0))
            handle = await node.tasks.enqueue(RUN_SAGA, id, id=id, expires=expires)
            for change in (handle.cancel, handle.retry):
                await self._sleep(chance.choice((0.0, chance.uniform(0.0, 1.5))))
                if chance.random() < 0.4:
                    await change()

    async def _sleep(self, seconds: float) -> None:
        await self._process.clock.sleep_until(self._process.clock.now() + seconds)
