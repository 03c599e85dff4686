"""Simulated workers that share a data directory."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

import trio

from microos import Node, Service, Settings
from microos._base.telemetry.log_record import record_of
from microos._node.internals import features_of
from microos.kv import Bucket
from microos.testing._sim.machine import PORT
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.workers import SharedDirectory, SimulatedWorker
from tests.support.simulator.scenario import Cluster


class Site:
    """Simulated workers, given as the host of each. The machines after theirs run the agents.

    Args:
        has_data_dir: If false, the workers share a temporary directory.
        has_server: If false, a host's first worker is its member.
        services: Returns the services of the worker with a given number.
    """

    def __init__(
        self,
        hosts: list[int],
        settings: Settings,
        *,
        has_data_dir: bool = True,
        has_server: bool = True,
        services: Callable[[int], Sequence[Service]] = lambda _: (),
    ) -> None:
        distinct = list(dict.fromkeys(hosts))
        self.agents = {host: len(hosts) + index for index, host in enumerate(distinct)}
        """The number of the machine that runs each host's agent."""
        settings = settings.replace(agent=has_server)
        self.cluster = Cluster(len(hosts) + len(distinct), settings=settings, first=0)
        machines = self.cluster.machines
        self.directories = {
            host: SharedDirectory(
                f"host{host}", partial(self.cluster.start, agent), machines[agent]
            )
            for host, agent in self.agents.items()
        }
        self.warnings: list[str] = []
        self.starts_alone = False
        """Whether the first host forms a cluster without waiting for the others."""
        self._has_data_dir = has_data_dir
        self._services = services
        for machine, host in zip(machines, hosts + distinct, strict=True):
            machine.ip = f"10.0.0.{host + 1}"
            machine.machine_clock = machines[hosts.index(host)].machine_clock
            machine.live = partial(self._live, machine.number, host)  # type: ignore[method-assign]

    async def _live(self, number: int, host: int, process: SimulatedProcess) -> None:
        machine = self.cluster.machines[number]
        directory = self.directories[host]
        settings = self.cluster.settings.replace(
            bind=f"{machine.ip}:0", data_dir=directory.path if self._has_data_dir else None
        )
        if len(self.directories) > 1:
            seeds = [f"10.0.0.{each + 1}:{PORT}" for each in self.directories]
            if self.starts_alone:
                seeds = seeds[:1] if host else []
            settings = settings.replace(bind=f"{machine.ip}:{PORT}-{PORT + 9}", seeds=seeds)

        if machine is directory.agent:
            agent = SimulatedWorker(directory, machine, "agent")
            async with agent.open(settings, (), self._observe) as machine.node:
                await agent.wait_until_unwanted(machine.node)
                await self.stop(number)
        else:
            worker = SimulatedWorker(directory, machine)
            async with worker.open(settings, self._services(number), self._observe) as machine.node:
                await self.run_application(number, machine.node)

    async def run_application(self, number: int, node: Node) -> None:
        await trio.sleep_forever()

    def _observe(self, source: str, event: object) -> None:
        record = record_of(source, event)
        if record is not None and record.level in ("warning", "error"):
            self.warnings.append(f"{self.cluster.now:.2f} {record.event} {record.fields}")

    def sessions(self, number: int = 0) -> Bucket[str]:
        return self.cluster[number].kv.bucket("sessions", str)

    async def start(self, numbers: Iterable[int]) -> None:
        """Start workers, and wait until their nodes are open."""
        machines = [self.cluster.machines[number] for number in numbers]
        for machine in machines:
            self.cluster.start(machine.number)
            await self.cluster.sleep(0.1)
        await self.cluster.wait_until(lambda: all(each.node for each in machines), 30.0)

    async def stop(self, number: int, delay: float = 0.0) -> None:
        await self.cluster.sleep(delay)
        await features_of(self.cluster[number]).kernel.shutdown.stop()
        self.kill(number)

    def kill(self, *numbers: int, silent: bool = False) -> None:
        for number in numbers:
            process = self.cluster.machines[number].process
            assert process is not None
            process.crash(silent=silent)
