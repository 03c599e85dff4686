"""Consumer groups that record which durable events they have handled."""

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import trio

from microos import Event, Service
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster

TTL = 2.0
SETTINGS = Settings.local(sync={"ttl": TTL}, ring={"participate": False})


class Run(msgspec.Struct, frozen=True):
    """One invocation of a handler."""

    machine: int
    value: Any
    event: Event[Any]
    started: float
    """The start of the invocation, in seconds of simulation time."""


class Group:
    """A consumer group that records every invocation of its handler.

    Args:
        machines: The numbers of the machines that run a consumer.
        topics: The topic pattern to subscribe to.
        type: The type of the event values.
        options: Keyword arguments for `Service.on`.
    """

    def __init__(
        self,
        name: str,
        *machines: int,
        topics: str = "order.*",
        type: Any = int,
        **options: Any,
    ) -> None:
        self.name = name
        self.service_name = name
        self.machines = machines
        self.runs: list[Run] = []
        self.before: Callable[[Run], Awaitable[None]] = nothing
        """A hook that each handler invocation awaits."""
        self._topics = topics
        self._type = type
        self._options = options

    def service(self, machine: int) -> Service:
        service = Service(self.service_name)

        async def handle(value: Any, event: Event[Any]) -> None:
            run = Run(machine, value, event, trio.current_time())
            self.runs.append(run)
            await self.before(run)

        handle.__annotations__["value"] = self._type
        service.on(self._topics, group=self.name, durable=True, **self._options)(handle)
        return service

    @property
    def values(self) -> list[Any]:
        return [run.value for run in self.runs]


async def nothing(run: Run) -> None: ...


def members(*groups: Group) -> Callable[[int], list[Service]]:
    """Return a function that maps a machine number to its services."""
    return lambda machine: [g.service(machine) for g in groups if machine in g.machines]


async def joined(cluster: Cluster, *groups: Group) -> None:
    """Wait until every consumer of these groups has joined and has been assigned partitions."""
    await cluster.ready()
    expected = {group.name: len(group.machines) for group in groups}
    deadline = cluster.now + 10.0
    while True:
        found = {each.name: len(each.consumers) for each in await cluster.nodes[0].events.groups()}
        if found.items() >= expected.items():
            break
        assert cluster.now < deadline, found
        await cluster.sleep(0.05)
    await cluster.sleep(1.0)  # The earlier consumers hand over a share of their partitions.


def chunk_files(cluster: Cluster, machine: int) -> list[str]:
    names = cluster.machines[machine].memory_disk.seen()
    return [name for name in names if name.startswith("events-")]
