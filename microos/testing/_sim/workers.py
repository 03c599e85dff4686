"""Simulated workers and agents, which run the real `DirectorySharing` and `CompanionLifetime`.

Only what the operating system provides is simulated: a process record is live for as long as its
process runs, and the directory's lock is the one on its `MemoryDisk`.
"""

import errno
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path

import trio
from msgspec.structs import replace

from microos._admin.attach import attach_admin
from microos._base.ordered_set import OrderedSet
from microos._base.types import Address
from microos._hosting.workers.lifetime import CompanionLifetime
from microos._hosting.workers.sharing import (
    POLL_INTERVAL,
    DirectorySharing,
    as_client_of,
    may_start_agent,
    with_machine_zone,
)
from microos._kernel.execution.portal.front_ends import AdapterFactory, same_loop_adapter
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.workers.registry import (
    ProcessRecord,
    ProcessRecords,
    ProcessRole,
    WorkerRegistry,
)
from microos._node.internals import features_of
from microos._node.node import Node
from microos._node.startup.build import open_in_runtime
from microos.errors import UnavailableError
from microos.service._service import Service
from microos.settings import Settings
from microos.testing._sim.machine import NodeMachine, final_settings
from microos.testing._sim.tables import SimulatedTables


class SharedDirectory:
    """The directory of one host, which outlives its processes.

    Args:
        spawn_agent: Starts a process that opens a `SimulatedWorker` with the role `agent`.
    """

    def __init__(self, name: str, spawn_agent: Callable[[], None], agent: NodeMachine) -> None:
        self.path = Path(name)
        self.spawn_agent = spawn_agent
        self.agent = agent
        """The machine whose processes are the directory's agents."""
        self.disk = agent.memory_disk
        self.agent_start_time = 1.0
        """Seconds that a new agent spends on imports."""
        self.is_server_stopping = False
        self.setup: dict[str, str] = {}
        """Stands for the version and the settings of the workers that start from now on."""
        self.inheritance = ""
        """Stands for their release."""
        self.starter: ProcessRecord | None = None
        """The worker that has started the latest agent."""
        self.pids = count(1)
        self.records: dict[Path, ProcessRecord] = {}
        self.live: OrderedSet[Path] = OrderedSet()

    def reboot(self) -> None:
        """Make the records of the workers, which have all died, prove nothing any longer."""
        assert not self.live
        for path, record in self.records.items():
            self.records[path] = replace(record, boots=())


class SimulatedWorker(WorkerRegistry):
    """The current process of a simulated machine, as a worker or the agent of a directory."""

    def __init__(
        self, shared: SharedDirectory, machine: NodeMachine, role: ProcessRole = "worker"
    ) -> None:
        origin = shared.starter if role == "agent" and shared.starter else shared
        own = ProcessRecord(
            pid=next(shared.pids),
            network="",
            cluster="",
            secrets=(),
            services=(),
            role=role,
            server="server",
            is_supervised=True,
            setup=origin.setup,
            inheritance=origin.inheritance,
        )
        super().__init__(shared.path, own)
        assert machine.process is not None
        self._shared = shared
        self._machine = machine
        self._process = machine.process
        self._path = shared.path / str(own.pid)

        # The operating system releases a process's file locks when it dies.
        self._process.gate.on_kill.append(self._release_locks)

    @asynccontextmanager
    async def open(  # det: closed by its own `async with`
        self,
        settings: Settings,
        services: Sequence[Service],
        observe: Callable[[str, object], None],
        make_adapter: AdapterFactory = same_loop_adapter,
    ) -> AsyncIterator[Node]:
        """Run this process's node until the block exits, which simulates a crash.

        Without the setting `agent`, the first worker is the member, as it is outside a server.
        """
        shared = self._shared
        if self.own.role == "agent":
            await self._sleep(shared.agent_start_time)
        is_member = self.own.role == "agent" or not (settings.agent or shared.live)
        await self.update(is_member=is_member)

        settings = with_machine_zone(final_settings(settings))
        if is_member:
            disk = shared.disk
            self._machine.inject_faults(disk)
        else:
            disk = MemoryDisk()
            settings = as_client_of(await self._wait_for_member(), settings)
        runtime = self._machine.runtime(self._process, observe, disk.attach())
        tables = SimulatedTables(shared.disk, self._process.gate)
        runtime = replace(runtime, tables=tables, is_shared=is_member, workers=self)

        async with open_in_runtime(
            runtime, settings, services, make_adapter=make_adapter, attach_admin=attach_admin
        ) as node:
            kernel = features_of(node).kernel
            if is_member:
                sharing = DirectorySharing(kernel, self)
            else:
                sharing = DirectorySharing(kernel, self, self._start_agent, self._is_stopping)
            await sharing.start()
            yield node

    async def wait_until_unwanted(self, agent: Node) -> None:
        """Wait until the agent would stop of its own accord."""
        features = features_of(agent)
        take_turn = features.health_endpoints.take_turn_to_stop
        await CompanionLifetime(features.kernel, self, take_turn=take_turn).wait_until_over()

    async def _wait_for_member(self) -> Address:
        while True:
            others = await self.read()
            member = others.member
            if member is not None and member.address is not None and member.phase == "open":
                return member.address
            if may_start_agent(self.own, others):
                with suppress(UnavailableError):  # A server would start this worker again.
                    await self._start_agent()
            await self._sleep(POLL_INTERVAL)

    async def _start_agent(self) -> None:
        """Start the directory's agent unless it is running, and wait until its node has opened."""
        shared = self._shared
        if shared.agent.running:
            return
        shared.starter = self.own
        shared.spawn_agent()
        gate = shared.agent.gate
        while shared.agent.node is None:
            if gate.dead:
                raise UnavailableError("the agent was killed while it was starting")
            await self._sleep(POLL_INTERVAL)

    async def _is_stopping(self) -> bool:
        return self._shared.is_server_stopping

    async def _sleep(self, seconds: float) -> None:
        clock = self._process.clock
        await clock.sleep(seconds)

    def _release_locks(self) -> None:
        self._shared.live.discard(self._path)
        if self.own.is_member:
            self._shared.disk.kill()

    def _require_running(self) -> None:
        if self._process.gate.dead:  # Its shielded cleanup code still runs, but has no effect.
            raise OSError(errno.ESRCH, "the process has been killed")

    # The `WorkerRegistry` interface.

    async def read(self) -> ProcessRecords:
        await trio.lowlevel.checkpoint()
        self._require_running()
        others = ProcessRecords([], {})
        for path, record in self._shared.records.items():
            if path not in self._shared.live:
                others.ended[path] = record
            elif path != self._path:
                others.live.append(record)
        return others

    async def remove(self, path: Path) -> None:
        self._require_running()
        self._shared.records.pop(path, None)

    def is_server_running(self, server: str) -> bool:
        return True

    async def _store(self) -> None:
        self._require_running()
        self._shared.records[self._path] = self.own
        self._shared.live.add(self._path)
