"""The `node` layer's workload for the features that coordinate the instances of a service.

The leader task `shop.lead` writes keys, which all nodes watch. It also changes, deletes and rolls
back a config document. All nodes increment a counter in config, which each of them overrides
locally. They also call an endpoint with a shared rate limit, and one whose results are cached.

| invariant | meaning |
|---|---|
| sync.leader_task | the leader task never runs on two nodes, and at the end on one |
| sync.hung | a hung event loop renews no lease (checked in `tests/support/simulator/nodes.py`) |
| service.rate | all instances together accept no more calls than their shared rate allows |
| kv.watch | at the end, every watch has yielded the latest value |
| kv.cache | only one caller at a time runs a cached function |
| config.history | every node has the last versions of a document, and a rollback restores one |
| config.layers | a node reads its own override, which does not change the cluster's counter |
| discovery.changes | replaying a service's changes yields its current instances |

`service.rate` and `kv.cache` hold at the end of the quiet tail only, because they depend on a
complete view of the cluster.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import cycle
from random import Random

import msgspec
import trio

from microos._base import limits
from microos._endpoints.remote import remote
from microos._kernel.execution.current_node import current_node
from microos._node.node import Node
from microos.config._messages import DocumentChanged
from microos.discovery._instance import Instance
from microos.errors import MicroosError, NoQuorumError
from microos.kv._caching.cached import cached
from microos.service._service import Service
from microos.sync._lease import Lease
from microos.testing._sim.simulation import MILLISECOND, SECOND, Simulation, exponential
from tests.support.simulator.application import ApplicationProcess
from tests.support.simulator.layer import SERVED_AT_THE_END, Layer

PLAN = "plan"
"""The config document that the leader task writes."""

TOTAL = "total"
"""The config document that holds the counter."""

OVERRIDE = -1

KEYS = "abcdef"
"""The keys that the leader task writes. More keys mean more chances to miss a final value."""

THINK = 150 * MILLISECOND
"""Mean think time in nanoseconds."""

TIMEOUT = 0.5
"""Operation timeout in seconds."""

LOAD = 0.15
"""Seconds that the cached function takes."""

RATE = 4.0
"""The shared rate limit of `shop.rare`, in calls per second."""

RARE = remote("shop.rare", returns=None)
PRICE = remote("shop.price", returns=int)


class FeatureChecker:
    """Checks the features of one run.

    Args:
        stop_ns: When the users stop.
    """

    def __init__(self, sim: Simulation, stop_ns: int) -> None:
        self._sim = sim
        self._since = stop_ns - SERVED_AT_THE_END
        self._plan: list[object] = [None]
        """The document's value at each version, or None where it was deleted."""
        self._totals: dict[int, None] = {}
        self._accepted = 0
        self._loading = 0
        self._leading: dict[ApplicationProcess, Lease] = {}
        """The processes that are currently running the leader task."""
        self.written: dict[str, int] = {}
        """The last value that a leader task wrote to each key."""
        self.shown: dict[ApplicationProcess, dict[str, int]] = {}
        """The last value that each process's watch yielded for each key."""
        self.instances: dict[ApplicationProcess, dict[str, Instance]] = {}
        """The instances by node, as each process reconstructs them from the change stream."""

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("safety", invariant, detail)

    @contextmanager
    def leads(self, process: ApplicationProcess, lease: Lease) -> Iterator[None]:
        """Check the leader task of a process while it runs."""
        others = [p.name for p, held in self._leading.items() if _must_be_alone(p, held)]
        if others:
            self._fail("sync.leader_task", f"it runs on {others} and starts on {process.name}")
        self._leading[process] = lease
        try:
            yield
        finally:
            del self._leading[process]

    # Config.

    def changed(self, event: DocumentChanged) -> None:
        """Record a committed change of the document `PLAN`."""
        value = None if event.document is None else msgspec.msgpack.decode(event.document)
        self._plan.append(value)

    def check_history(self, node: Node) -> None:
        found = [(item.version, item.value) for item in reversed(node.config.history(PLAN))]
        last = found[-1][0] if found else 0
        first = max(1, last - limits.HISTORY_VERSIONS + 1)
        if found != list(enumerate(self._plan[: last + 1]))[first:]:
            self._fail("config.history", f"{node.name} has {found}, the log: {self._plan}")

    def rolled_back(self, to: int, version: int) -> None:
        if self._plan[version] != self._plan[to]:
            self._fail("config.history", f"{version} does not match {to}: {self._plan}")

    def added(self, total: int, read: object) -> None:
        """Check the counter after an increment, and the value that the node reads afterward."""
        if total in self._totals or read != OVERRIDE:
            self._fail("config.layers", f"a node made {total} and read {read}: {[*self._totals]}")
        self._totals[total] = None

    # Calls.

    def accepted(self, instances: int) -> None:
        """Check a call of `shop.rare`. Each instance may accept one call more than its share."""
        if self._since <= self._sim.now:
            self._accepted += 1
            seconds = (self._sim.now - self._since) / SECOND
            if self._accepted > RATE * seconds + instances + 1:
                self._fail("service.rate", f"{self._accepted} calls in {seconds} s")

    async def load(self, process: ApplicationProcess) -> int:
        """Act as the cached function, checking that only one caller runs it at a time."""
        begun = self._sim.now
        if begun >= self._since:
            self._loading += 1
            if self._loading > 1:
                # Callers also load without a claim while the store is unavailable.
                detail = f"{self._loading} callers load a value; has the store recovered by now?"
                self._fail("kv.cache", detail)
        try:
            await process.clock.sleep_until(process.clock.now() + LOAD)
        finally:
            if begun >= self._since:
                self._loading -= 1
        return begun

    def final(self, running: Iterable[tuple[ApplicationProcess, Node]]) -> None:
        """Run the checks for the end of the quiet tail."""
        if len(self._leading) != 1:
            names = [process.name for process in self._leading]
            self._sim.fail("liveness", "sync.leader_task", f"it runs on {names}")
        for process, node in running:
            if self.shown[process] != self.written:
                detail = f"{process.name} saw {self.shown[process]}, not {self.written}"
                self._sim.fail("liveness", "kv.watch", detail)
            instances = {i.node: i for i in node.discovery.instances("sim")}
            if self.instances[process] != instances:
                detail = f"{process.name} has {instances}, and followed {self.instances[process]}"
                self._fail("discovery.changes", detail)


def _must_be_alone(process: ApplicationProcess, lease: Lease) -> bool:
    """Return whether no other instance may start the leader task that this process is running."""
    if process.gate.dead or process.gate.paused:
        return False
    # Only code in the node's own event loop is sure to stop when its lease runs out.
    return process.application.front_end == "trio" or process.clock.now() < lease._session.deadline


class FeatureUsers:
    """The users of one process."""

    def __init__(self, layer: Layer, process: ApplicationProcess, checker: FeatureChecker) -> None:
        self._process = process
        self._sim = process.sim
        self._checker = checker
        self._nodes = layer.config.nodes
        self._stop = layer.stop_ns
        self._slow_ns, self._tail = layer.config.slow_ns, layer.config.tail_ns
        self._chance: Random = process.random("features")

    def declare(self, service: Service) -> None:
        """Declare the leader task and the endpoints."""
        process, checker = self._process, self._checker

        @service.leader_task
        async def lead(lease: Lease) -> None:
            with checker.leads(process, lease):
                await self._lead(current_node(), lease)

        @service.rpc(rate=RATE, burst=1, shared=True)
        async def rare() -> None:
            checker.accepted(self._nodes)

        @cached(ttl=0.2, timeout=1.0, name="price")
        async def load() -> int:
            return await checker.load(process)

        @service.rpc
        async def price() -> int:
            return await load()

    async def run(self, node: Node) -> None:
        """Run all users. Read-only users continue past `stop_ns`."""
        node.config.override(f"{TOTAL}.number", OVERRIDE)
        async with trio.open_nursery() as nursery:
            self._checker.shown[self._process] = {}
            for key in KEYS:
                nursery.start_soon(self._watch, node, key)
            nursery.start_soon(self._follow, node)
            nursery.start_soon(self._stampede, node)
            while await self._thinks():
                with suppress(MicroosError):
                    await node.call(self._chance.choice((RARE, RARE, PRICE)), timeout=TIMEOUT)
                if self._chance.random() < 0.2:
                    with suppress(MicroosError):
                        await self._add(node)
                with suppress(NoQuorumError):  # The node may not have the config yet.
                    self._checker.check_history(node)

    async def _stampede(self, node: Node) -> None:
        """Request the cached value at the same moments as all other nodes, in the quiet tail."""
        clock = self._process.clock
        for moment in range(self._stop - SERVED_AT_THE_END, self._stop, SECOND // 2):
            if moment > self._sim.now:
                await clock.sleep_until(clock.now() + (moment - self._sim.now) / SECOND)
                with suppress(MicroosError):
                    await node.call(PRICE, timeout=TIMEOUT)

    async def _lead(self, node: Node, lease: Lease) -> None:
        news, keys = node.kv.bucket("news", int), cycle(KEYS)
        while await self._thinks():
            if self._slow_ns and self._sim.now < self._tail and self._chance.random() < 0.5:
                await self._process.application.sleep(self._slow_ns / SECOND)
            lease.check()
            key = next(keys)
            with suppress(MicroosError):
                for _ in range(2):  # The second write may arrive while a watch reads the first.
                    value = self._sim.now
                    await news.put(key, value, timeout=TIMEOUT)
                    self._checker.written[key] = value
            with suppress(MicroosError):
                await self._change_plan(node)
        while self._process.application.front_end == "threads":
            await self._thinks()
            lease.check()
        await trio.sleep_forever()

    async def _change_plan(self, node: Node) -> None:
        config, dice = node.config, self._chance.random()
        known = config.history(PLAN)
        if dice < 0.4 or not known:
            await config.set(PLAN, self._sim.now, timeout=TIMEOUT)
        elif dice < 0.6:
            await config.delete(PLAN, timeout=TIMEOUT)
        else:
            to = self._chance.choice(known[:10]).version
            self._checker.rolled_back(to, await config.rollback(PLAN, to, timeout=TIMEOUT))

    async def _add(self, node: Node) -> None:
        """Increment the counter, which this node's override hides from local reads."""

        def add(document: dict[str, int]) -> dict[str, int]:
            return {"number": document.get("number", 0) + 1}

        total = await node.config.value(TOTAL, dict[str, int]).update(add, timeout=TIMEOUT)
        self._checker.added(total["number"], node.config.get(f"{TOTAL}.number"))

    async def _watch(self, node: Node, key: str) -> None:
        with suppress(MicroosError):
            async for item in node.kv.bucket("news", int).watch(key):
                if item is not None:
                    self._checker.shown[self._process][key] = item.value
                    # Take time over each item, so that writes arrive while the watch isn't waiting.
                    await self._process.application.sleep(0.05)

    async def _follow(self, node: Node) -> None:
        known = self._checker.instances[self._process] = {}
        async with node.discovery.subscribe("sim") as changes:
            async for change in changes:
                if change.after is not None:
                    known[change.after.node] = change.after
                elif change.before is not None:
                    del known[change.before.node]

    async def _thinks(self) -> bool:
        """Sleep for a think time, and return whether the workload should continue."""
        pause = exponential(self._chance.getrandbits(64), THINK) / SECOND
        await self._process.clock.sleep_until(self._process.clock.now() + pause)
        return self._sim.now < self._stop
