"""The `node` layer's workload of updates with slow functions and very short timeouts.

Each update appends its own number to a list, in a bucket, a durable bucket or a config document.
Its function runs late, as it does when the application's threads or event loop are busy.

| invariant | meaning |
|---|---|
| update.no_effect | no stored list includes an update that raised a definite error |
| update.once | no stored list includes an update twice |
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any

import trio

from microos._node.node import Node
from microos.config._value import update_unchecked
from microos.errors import MicroosError
from microos.testing._sim.simulation import MILLISECOND, SECOND, Simulation, exponential
from tests.support.simulator.application import ApplicationProcess
from tests.support.simulator.layer import Layer
from tests.support.simulator.workloads.impatience import DEFINITE, Impatience

UPDATED = "updates"
"""The name of the config document, and of the key in each bucket."""

THINK = 600 * MILLISECOND
"""Mean nanoseconds between two bursts of one node."""

DELAYS = (0.0, 0.0, 0.005, 0.05, 0.25)
"""The seconds by which a function may be delayed."""

KEPT = 50
"""The number of updates that a list retains."""


class UpdateChecker:
    """Checks the updates of one run."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self.numbers = count(1)
        self._stored: set[int] = set()
        self._failed: dict[int, str] = {}
        """The definite error of each update that raised one."""

    def succeeded(self, stored: list[int]) -> None:
        self._sim.sometimes("update.ok")
        if len(set(stored)) < len(stored):
            self._sim.fail("safety", "update.once", f"an update returned {stored}")
        self._stored.update(stored)
        self._check_no_effect()

    def failed(self, number: int, detail: str) -> None:
        self._sim.sometimes("update.no_effect")
        self._failed[number] = detail
        self._check_no_effect()

    def _check_no_effect(self) -> None:
        for number in sorted(self._stored & self._failed.keys()):
            detail = f"update {number} was stored, despite {self._failed[number]}"
            self._sim.fail("safety", "update.no_effect", detail)


class UpdateUsers:
    """The users of one process."""

    def __init__(
        self, layer: Layer, node: Node, process: ApplicationProcess, checker: UpdateChecker
    ) -> None:
        self._node = node
        self._process = process
        self._checker = checker
        self._stop = layer.stop_ns
        self._chance = process.random("updates")
        self._impatience = Impatience(layer, f"{process.name}.{process.boot}.updates")

    async def run(self) -> None:
        """Start updates in bursts, so that some of them share a write, until `stop_ns`."""
        async with trio.open_nursery() as nursery:
            while True:
                pause = exponential(self._chance.getrandbits(64), THINK) / SECOND
                await self._process.application.sleep(pause)
                if self._process.sim.now >= self._stop:
                    return
                place = self._chance.choice(("memory", "durable", "config"))
                for _ in range(self._chance.choice((1, 3))):
                    nursery.start_soon(self._append, place)

    async def _append(self, place: str) -> None:
        number = next(self._checker.numbers)
        timeout = self._impatience.timeout(2.0)

        def append(numbers: list[int]) -> list[int]:
            return [*numbers[-KEPT:], number]

        with suppress(MicroosError):  # A faulty member can respond with any class of error.
            try:
                stored = await self._update(place, append, timeout)
            except DEFINITE as error:
                self._checker.failed(number, f"{error!r} from {place}")
            else:
                self._checker.succeeded(stored)

    async def _update(
        self, place: str, change: Callable[[list[int]], list[int]], timeout: float
    ) -> list[int]:
        # The public methods take their executor from the front end, and trio's never waits.
        if place != "config":
            bucket = self._node.kv.bucket(
                f"{place}-{UPDATED}", list[int], durable=place == "durable"
            )
            turn = bucket._turn(bucket._kind("updates"), timeout)
            return await bucket._update(UPDATED, change, [], None, turn, self._run_late)

        def change_document(document: dict[str, list[int]]) -> dict[str, list[int]]:
            return {"numbers": change(document.get("numbers", []))}

        value = self._node.config.value(UPDATED, dict[str, list[int]])
        return (await update_unchecked(value, change_document, timeout, self._run_late))["numbers"]

    async def _run_late(self, function: Callable[[], Any]) -> Any:
        await self._process.application.sleep(self._chance.choice(DELAYS))
        return function()
