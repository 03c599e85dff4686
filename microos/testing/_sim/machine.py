"""A simulated machine: the clock, disk and address that survive a restart of its process."""

import errno
from collections.abc import Callable

import trio

from microos._base.security.user_credential import UserCredential
from microos._kernel.local.port import avoid_seed_port
from microos._kernel.local.runtime import Runtime
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.memory import MemoryDisk
from microos._node.node import Node
from microos.errors import SettingsError
from microos.settings._settings import Settings, client_settings
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.gate import Gate
from microos.testing._sim.memory_network import MemoryNetwork
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import MILLISECOND, Simulation
from microos.testing._sim.tables import SimulatedTables

PORT = 7946
STALL_STEP = 10 * MILLISECOND


def final_settings(settings: Settings) -> Settings:
    """Return the settings that a real process would derive from these, and run its node with.

    Raises:
        SettingsError: If a real process would reject them.
    """
    if settings.client:
        # The simulator has chosen the port, so another one will do even for a client's services.
        settings = avoid_seed_port(client_settings(settings), needs_port=False)
    try:
        settings.validate()
    except SettingsError as invalid:
        # Only a real network needs a secret, without which simulations run faster.
        errors = [each for each in invalid.errors if "requires a cluster secret" not in each]
        if errors:
            raise SettingsError(errors) from None
    return settings


class SimulatedMachine:
    """A machine that runs one process at a time, in either the core or the node simulation.

    Args:
        machine_clock: The machine's clock.
        prefix: The start of its name, if the simulation has several clusters.
    """

    def __init__(
        self, sim: Simulation, number: int, machine_clock: MachineClock, prefix: str = ""
    ) -> None:
        self.sim = sim
        self.number = number
        self.name = f"{prefix}n{number}"
        self.machine_clock = machine_clock
        self.has_data_path = False
        """Whether its nodes run a data path, as they would for an asyncio application."""
        self.memory_disk = MemoryDisk()
        self.boot = 0
        """The number of processes that have been started so far."""
        self.gate = Gate(sim)
        """The current process's gate."""
        self.gate.dead = True  # No process is running yet.

        # Faults.
        self.stalled = False
        """Whether every disk operation hangs."""
        self.sync_fails = False
        """Whether every fsync fails."""
        self.fsync_failed = False
        """Whether an fsync has failed, which means that the current process will exit."""
        self.is_faulty = False
        """Whether this machine's processes occasionally send malformed messages
        (`tests/support/simulator/faulty_member.py`).
        """
        self.chance = sim.random(f"{self.name}/disk")
        """The source of randomness for the disk, such as its latency."""

    @property
    def running(self) -> bool:
        return not self.gate.dead

    async def _before(self, operation: str, name: str) -> None:
        """Inject latency and failures before a disk operation."""
        while self.stalled:
            await self.wait(STALL_STEP)
        if operation not in ("sync", "syncdir"):
            return
        await self.wait(self.sync_time())
        if self.sync_fails:
            self.fsync_failed = True
            raise OSError(errno.EIO, "input/output error", name)
        self.sim.trace("sync", self.name, name)

    def sync_time(self) -> int:
        """Return the latency of the next fsync, in nanoseconds."""
        raise NotImplementedError

    async def wait(self, delay: int) -> None:
        """Block the current process for `delay` nanoseconds."""
        raise NotImplementedError


class NodeMachine(SimulatedMachine):
    """A machine that runs complete nodes under trio."""

    process_type = SimulatedProcess

    def __init__(
        self,
        sim: Simulation,
        number: int,
        machine_clock: MachineClock,
        prefix: str = "",
        subnet: int = 0,
    ) -> None:
        super().__init__(sim, number, machine_clock, prefix)
        self.ip = f"10.0.{subnet}.{number + 1}"
        self.user_key = b""
        """The user credential of the next process. Without one, a node admits everyone."""
        self.process: SimulatedProcess | None = None
        self.node: Node | None = None
        """The current process's node, or None if it hasn't been opened yet."""

    def begin(self, hub: MemoryNetwork) -> SimulatedProcess:
        """Create and return this machine's next process."""
        self.boot += 1
        self.fsync_failed = False
        self.node = None
        self.process = self.process_type(
            self.sim, self.name, self.boot, machine_clock=self.machine_clock, hub=hub, ip=self.ip
        )
        self.gate = self.process.gate
        return self.process

    def inject_faults(self, disk: MemoryDisk) -> None:
        """Subject the operations on `disk` to this machine's latency and faults."""
        disk.before = self._before

    def runtime(
        self,
        process: SimulatedProcess,
        observe: Callable[[str, object], None],
        disk: Disk | None = None,
    ) -> Runtime:
        """Return the simulated runtime for a node in this process, by default on its own disk."""
        tables = None
        if disk is None:
            self.inject_faults(self.memory_disk)
            disk = self.memory_disk.attach()
            tables = SimulatedTables(self.memory_disk, process.gate)
        credential = None
        if self.user_key:
            # Without any directories to keep keys in, the credential falls back on the given key.
            credential = UserCredential(
                runtime_directories=(),
                data_dir=None,
                entropy=process.entropy,
                last_resort=self.user_key,
            )
        return Runtime(
            clock=process.clock,
            random=process.random,
            entropy=process.entropy,
            network=process.network,
            disk=disk,
            tables=tables,
            observe=observe,
            simulates_data_path=self.has_data_path,
            user_credential=credential,
        )

    async def wait(self, delay: int) -> None:
        lot = trio.lowlevel.ParkingLot()
        gate = self.gate  # By the time the delay is over, `self.gate` may be another process's.
        self.sim.after(delay, lambda: gate(lot.unpark_all))
        await lot.park()
