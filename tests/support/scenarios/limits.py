"""Puts load on a service that has rate limits."""

from collections.abc import Callable, Sequence

import trio

import microos
from microos import Service
from microos.errors import OverloadedError, UnavailableError, UncertainError
from tests.support.simulator.scenario import Cluster

USE = microos.remote("api.use", returns=int)


class Load:
    """Generates calls at constant rates and records their outcomes."""

    def __init__(self, cluster: Cluster, timeout: float = 1.0) -> None:
        self._cluster = cluster
        self._timeout = timeout
        self.responses: list[float] = []
        """The arrival time of each response, in seconds of simulation time."""
        self.rejected: list[OverloadedError] = []

    async def run(self, rates: dict[int, float], seconds: float) -> float:
        """Call from each machine at its rate, and return the throughput in responses per second."""
        before = len(self.responses)
        async with trio.open_nursery() as nursery:
            for caller, rate in rates.items():
                for number in range(int(rate * seconds)):
                    nursery.start_soon(self._call, caller, number / rate)
        return (len(self.responses) - before) / seconds

    async def _call(self, caller: int, after: float) -> None:
        await self._cluster.sleep(after)
        try:
            await self._cluster[caller].call(USE, timeout=self._timeout)
        except OverloadedError as error:
            self.rejected.append(error)
        except UnavailableError, UncertainError:
            pass
        else:
            self.responses.append(self._cluster.now)


def api_on(
    *machines: int,
    shed_load: bool = True,
    has_work: bool = False,
    **limit: float,
) -> Callable[[int], Sequence[Service]]:
    """Return a service factory that serves `api.use` on some of the machines."""

    def services(machine: int) -> Sequence[Service]:
        if machine not in machines:
            return ()
        service = Service("api", shed_load=shed_load)
        worker = trio.CapacityLimiter(1)

        @service.rpc(**limit)  # type: ignore[call-overload, untyped-decorator]
        async def use() -> int:
            if has_work:
                async with worker:
                    await trio.sleep(0.02)
            return machine

        return (service,)

    return services


def reachable(node: microos.Node) -> int:
    """Return the number of instances that `node` considers reachable."""
    return sum(instance.reachable for instance in node.discovery.instances("api"))


async def known(cluster: Cluster, count: int) -> None:
    await cluster.ready()
    await cluster.wait_until(lambda: all(reachable(node) == count for node in cluster.nodes), 5.0)
