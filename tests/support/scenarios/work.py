"""A test service that records its handler invocations and can misbehave on chosen machines.

work = Work(1, 2, 3)                           served by machines 1, 2 and 3
work.behavior[1] = hang                        handlers on machine 1 never return
work.declining[2] = fail_unavailable           middleware on machine 2 raises UnavailableError
run_cluster(scenario, services=work, middleware=[work.middleware])
machine, id = await cluster[0].call(ONCE, id)
"""

from collections.abc import Awaitable, Callable, Iterable
from math import inf
from typing import Any

import msgspec
import trio

import microos
from microos import Call, Service, current_call
from microos.errors import MicroosError, UnavailableError, UncertainError
from microos.router import Policy, Random
from microos.service import HandlerCall
from tests.support.simulator.scenario import Cluster

ONCE = microos.remote("work.once", returns=tuple[int, int])
AGAIN = microos.remote("work.again", returns=tuple[int, int], idempotent=True)
"""Both endpoints return (machine, id)."""

Behavior = dict[int, Callable[[int], Awaitable[None]]]


class Run(msgspec.Struct, eq=False):
    """One handler invocation, or one attempt that the middleware declined."""

    machine: int
    id: int
    call: Call
    started: float
    """The start of the invocation, in seconds of simulation time."""
    ended: float = inf


class Work:
    """The `work` service. Pass it to a cluster as `services=`.

    Args:
        machines: The numbers of the machines that serve it.
    """

    def __init__(self, *machines: int) -> None:
        self.machines = machines
        self.behavior: Behavior = {}
        """Per-machine hooks that every handler awaits before returning."""
        self.declining: Behavior = {}
        """Per-machine hooks that `middleware` awaits before the handler. They should raise."""
        self.runs: list[Run] = []

        @microos.middleware("handler")
        async def decline(
            call: HandlerCall, proceed: Callable[[HandlerCall], Awaitable[Any]]
        ) -> Any:
            machine = int(microos.current_node().name.removeprefix("n"))
            if call.endpoint in (ONCE.name, AGAIN.name) and machine in self.declining:
                await self._run(machine, call.arguments[0], self.declining)
            return await proceed(call)

        self.middleware = decline

    def __call__(self, machine: int) -> tuple[Service, ...]:
        if machine not in self.machines:
            return ()
        service = Service("work", version="1")

        @service.rpc
        async def once(id: int) -> tuple[int, int]:
            return await self._run(machine, id, self.behavior)

        @service.rpc(idempotent=True)
        async def again(id: int) -> tuple[int, int]:
            return await self._run(machine, id, self.behavior)

        return (service,)

    async def _run(self, machine: int, id: int, behavior: Behavior) -> tuple[int, int]:
        run = Run(machine, id, current_call(), trio.current_time())
        self.runs.append(run)
        try:
            if machine in behavior:
                await behavior[machine](id)
        finally:
            run.ended = trio.current_time()
        return machine, id

    def runs_of(self, *ids: int) -> list[Run]:
        """Return the invocations with these IDs, in the order in which they started."""
        return [run for run in self.runs if run.id in ids]

    async def wait_until_known(self, cluster: Cluster) -> None:
        """Wait until all running nodes are ready and see all instances of the service.

        From then on, the nodes that host it `spread_calls`.
        """
        await cluster.ready()
        for node in cluster.nodes:
            await node.wait_ready(30.0)
        await cluster.wait_until(
            lambda: self._is_known(cluster), 10.0, "all nodes see all instances"
        )
        for machine in cluster.machines:
            if machine.running and machine.number in self.machines:
                spread_calls(cluster[machine.number])

    def _is_known(self, cluster: Cluster) -> bool:
        serving = {f"n{m}" for m in self.machines if cluster.machines[m].running}
        return all(names(cluster, m.number) == serving for m in cluster.machines if m.running)


def spread_calls(node: microos.Node) -> None:
    """Keep a node from preferring its own instance, so that its calls exercise the network."""
    node.router.apply("work.*", Policy(pick=Random()))


def names(cluster: Cluster, machine: int, service: str = "work") -> set[str]:
    """Return the names of the nodes that serve `service`, as the given machine sees them."""
    return {instance.name for instance in cluster[machine].discovery.instances(service)}


def counted(node: microos.Node, counter: str) -> int:
    """Return how often something has happened on a node, such as `links.lost`."""
    return node.statistics().counters.get(counter, 0)


def running_handlers(node: microos.Node) -> int:
    """Return the number of calls and messages that a node is handling."""
    [queue] = [each for each in node.statistics().queues if each.name == "calls.running"]
    return queue.size


async def fail_unavailable(id: int) -> None:
    """Decline a call. Use it in `Work.declining`, because a handler can't decline."""
    raise UnavailableError(f"nothing done of {id}", reason="taken")


async def fail_uncertain(id: int) -> None:
    """Raise an error that leaves the outcome unknown."""
    raise UncertainError(f"perhaps done: {id}", reason="connection_lost")


async def hang(id: int) -> None:
    """Never return."""
    await trio.sleep_forever()


async def sleep_briefly(id: int) -> None:
    """Sleep for a tenth of a second."""
    await trio.sleep(0.1)


class Calls:
    """Makes calls at a constant rate and records their results."""

    def __init__(self) -> None:
        self.took: list[float] = []
        """The latency of each successful call, in seconds."""
        self.started: list[float] = []
        """The start of each successful call, in seconds of simulation time."""
        self.errors: list[tuple[float, int, MicroosError]] = []
        """The (start time, calling machine, exception) of each failed call."""

    async def make(
        self,
        cluster: Cluster,
        callers: Callable[[], Iterable[int]],
        *,
        rate: float,
        until: trio.Event,
        timeout: float = 5.0,
    ) -> None:
        """Call `work.again` from several machines in round-robin order until an event is set.

        Args:
            callers: Invoked before each call to get the machines that may make it.
            rate: Calls per second. The load is open-loop: calls don't wait for earlier ones.
            until: Set this event to stop calling.
        """
        number = 0
        async with trio.open_nursery() as nursery:
            while not until.is_set():
                machines = list(callers())
                caller = machines[number % len(machines)]
                nursery.start_soon(self._call, cluster, caller, number, timeout)
                number += 1
                await cluster.sleep(1.0 / rate)

    async def _call(self, cluster: Cluster, caller: int, id: int, timeout: float) -> None:
        started = cluster.now
        if f"n{caller}" in names(cluster, caller):
            spread_calls(cluster[caller])  # It may have restarted since its last call.
        try:
            _, responded = await cluster[caller].call(AGAIN, id, timeout=timeout)
        except MicroosError as error:
            self.errors.append((started, caller, error))
        else:
            assert responded == id
            self.started.append(started)
            self.took.append(cluster.now - started)
