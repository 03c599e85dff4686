"""Checks what happens to a new version of a service, which is alive but may be wrong.

| invariant | meaning |
|---|---|
| release.available | calls fail only in handlers, and work continues even if all are wrong |
| release.ejected | a broken instance loses most of its calls, and one that raises its tasks too |
| release.restored | an instance that has been repaired gets its work back |
| release.excluded | an instance that is critical or at 0% gets no work while a better one runs |
| release.rolled_back | a broken canary is rolled back |
| release.kept | a canary that fails no more than the old version isn't |
| release.task | no task fails or spends its only attempt on a worker that is too old for it |
| release.event | no event becomes a dead letter because its consumer is too old for it |

The release lives through all other faults of its run. Those can excuse almost any routing decision,
so it is judged afterward, in an extension of the quiet tail. The last two rules cover the whole
run.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import NoReturn, Protocol

import trio

from microos._node.node import Node
from microos.errors import MicroosError
from microos.event._topic import DEAD_LETTER_SUFFIX
from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.simulator.checkers.nodes import NodesChecker
from tests.support.simulator.swarm import Fault

SERVICE = "depot"
TOPIC = "parcel"
NEW_VERSION = "2"

WORK = ("call", "task", "event", "leader")

WINDOW = 3 * SECOND
"""Nanoseconds over which the distribution of work is measured."""

PATIENCE = 45 * SECOND
"""Nanoseconds to wait for a change, which allows for the longest backoff between trials."""

EJECTED_SHARE = 0.25
RESTORED_SHARE = 0.6
"""The bounds for the new version's work, as fractions of what round robin would give it."""


class ServingMachine(Protocol):
    """A machine that runs an instance of the service."""

    number: int
    node: Node | None
    end_requested: trio.Event


class Release:
    """The state of one run's release, and its checks.

    Args:
        fault: The fault that describes the release (see `RELEASES` in
        `tests/support/simulator/swarm.py`).
    """

    def __init__(self, sim: Simulation, fault: Fault, checker: NodesChecker) -> None:
        self._sim = sim
        self._fault = fault
        self._checker = checker
        self.kind = fault.kind
        self.upgraded = set(fault.numbers("nodes"))
        """The machines whose next process runs the new version."""
        self.share = fault.number("percent") / 100 if "percent" in fault.what else None
        """The new version's share in the traffic split, if there is one."""
        self.is_judged = False
        self.is_over = False
        self.task_ids: list[str] = []
        self._is_repaired = False
        self._work: Counter[tuple[str, bool]] = Counter()
        """The work in the current window, by its kind and whether the new version did it."""
        self._new_fraction = 0.0
        """The fraction of the instances that run the new version when it is judged."""

    @property
    def defect(self) -> str:
        """What is wrong with the new version at this moment, as the name of a kind of fault."""
        if self._is_repaired or self._sim.now < self._fault.number("from_ns"):
            return ""
        if self.kind == "bad_canary":
            return "raising" if self._fault.number("raises") else "contract"
        return self.kind

    def record_work(self, work: str, *, is_new: bool) -> None:
        self._work[work, is_new] += 1

    def record_unserved(self, caller: str, error: MicroosError) -> None:
        """Record a call that has failed for another reason than what its handler did."""
        if self.is_judged and not self.is_over:
            self._sim.fail("liveness", "release.available", f"{caller}: {error!r}")

    async def judge(self, machines: Sequence[ServingMachine]) -> None:
        """Extend the run until all checks are done, given the machines that run the service."""
        if not machines:
            return  # Only clients behind NAT are left.
        self.is_judged = True
        old = [each for each in machines if each.number not in self.upgraded]
        self._new_fraction = 1 - len(old) / len(machines)
        node = machines[0].node
        assert node is not None

        if self.kind == "mixed":
            await self._judge_mixed_versions(old, has_new=self._new_fraction > 0)
        elif self._new_fraction in (0, 1):
            await self._measure_until("available")
        elif self.kind in ("raising", "contract"):
            await self._judge_ejection()
        elif self.kind == "good_canary":
            await self._judge_good_canary(node)
        else:
            await self._judge_exclusion(node)
        self.is_over = True

    async def _judge_ejection(self) -> None:
        affected = ("call", "task") if self.kind == "raising" else ("call",)
        await self._measure_until("ejected", lambda: max(map(self._load, affected)) < EJECTED_SHARE)
        await self._repair(affected)

    async def _judge_good_canary(self, node: Node) -> None:
        # Crashes and partitions may have made the canary fail for real, so it starts afresh.
        shares = {NEW_VERSION: 0.4}
        await node.routes.split(SERVICE, shares)
        await self._sleep(2 * WINDOW)
        if node.routes.all()[SERVICE] != shares:
            await self._fail("kept", f"the split is {node.routes.all()}")
        await self._measure_until("kept", lambda: self._load("call") > 0)

    async def _judge_exclusion(self, node: Node) -> None:
        if self.kind == "bad_canary":
            rolled_back = {SERVICE: {NEW_VERSION: 0.0}}
            await self._wait_until("rolled_back", lambda: node.routes.all() == rolled_back)
            await self._sleep(WINDOW)  # Workers and consumers have yet to react.

        await self._measure_until("available")
        if any(is_new for _, is_new in self._work):
            await self._fail("excluded", "the new version still gets work")
        self._sim.sometimes("release.excluded")

        await node.routes.split(SERVICE, {})
        await self._repair(("call", "task", "event"))

    async def _repair(self, affected: Sequence[str]) -> None:
        self._is_repaired = True
        waiting = set(affected)

        def is_restored() -> bool:
            waiting.difference_update(each for each in WORK if self._load(each) > RESTORED_SHARE)
            return not waiting

        await self._measure_until("restored", is_restored)

    async def _judge_mixed_versions(self, old: Sequence[ServingMachine], *, has_new: bool) -> None:
        await self._sleep(WINDOW)
        self.is_over = True
        # One new worker is enough for the tasks, but an event waits for its partition's owner.
        if has_new:
            await self._wait_until("task", self._have_tasks_succeeded)
        for machine in old:
            await self._upgrade(machine)
        await self._wait_until("task", self._have_tasks_succeeded)

        events = self._checker.events
        await self._wait_until("event", lambda: not events.has_pending(SERVICE))
        if events.has_topic(TOPIC + DEAD_LETTER_SUFFIX):
            await self._fail("event", "there are dead letters")

    async def _upgrade(self, machine: ServingMachine) -> None:
        before = machine.node
        self.upgraded.add(machine.number)
        machine.end_requested.set()

        def has_restarted() -> bool:
            node = machine.node
            return node is not None and node is not before and node.statistics().ready

        await self._wait_until("available", has_restarted)

    def _have_tasks_succeeded(self) -> bool:
        tasks = [self._checker.tasks.get(f"{SERVICE}.ship", id) for id in self.task_ids]
        for id, task in zip(self.task_ids, tasks, strict=True):
            if task is None or task.state == "failed":
                self._sim.fail("safety", "release.task", f"{id} is {task}")
        return all(task is not None and task.state == "succeeded" for task in tasks)

    def _total(self, work: str) -> int:
        return self._work[work, False] + self._work[work, True]

    def _load(self, work: str) -> float:
        """Return the new version's work, as a fraction of what round robin would give it."""
        return self._work[work, True] / max(1, self._total(work)) / self._new_fraction

    async def _measure_until(
        self, invariant: str, condition: Callable[[], bool] = lambda: True
    ) -> None:
        """Wait for a window in which every kind of work is done, and `condition` holds."""
        for _ in range(PATIENCE // WINDOW):
            self._work.clear()
            await self._sleep(WINDOW)
            if all(map(self._total, WORK)) and condition():
                self._sim.sometimes(f"release.{invariant}")
                return
        await self._fail(invariant, "timed out")

    async def _wait_until(self, invariant: str, condition: Callable[[], bool]) -> None:
        deadline = self._sim.now + PATIENCE
        while not condition():
            if self._sim.now >= deadline:
                await self._fail(invariant, "timed out")
            await self._sleep(SECOND // 4)
        self._sim.sometimes(f"release.{invariant}")

    async def _fail(self, invariant: str, problem: str) -> NoReturn:
        detail = f"{problem}; {self._fault}; work by (kind, is new): {sorted(self._work.items())}"
        self._sim.fail("liveness", f"release.{invariant}", detail)
        await trio.sleep_forever()  # The failure ends the run.

    async def _sleep(self, nanoseconds: int) -> None:
        elapsed = trio.Event()
        self._sim.after(nanoseconds, elapsed.set)
        await elapsed.wait()
