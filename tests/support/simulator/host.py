"""A machine in the `cores` layer, with a clock and a disk that outlive its processes."""

import traceback
from random import Random
from typing import Protocol, cast

from microos._base.types import BootId, NodeId
from microos._kernel.local.runtime import Runtime
from microos._kernel.net.network import Network
from microos.raft.messages import InstallSnapshot
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.gate import Gate
from microos.testing._sim.machine import SimulatedMachine
from microos.testing._sim.network import SimulatedNetwork
from microos.testing._sim.simulation import Simulation
from tests.support.simulator.disk_faults import crash_disk
from tests.support.simulator.heap_clock import HeapClock
from tests.support.simulator.heap_coroutine import Delay
from tests.support.simulator.swarm import Config


def node_id(number: int) -> NodeId:
    """Return the id of the node called `n<number>`."""
    return NodeId(f"{number:032x}")


def node_name(id: NodeId) -> str:
    return f"n{int(id, 16)}"


class HostEnvironment(Protocol):
    """The interface through which a host uses the cluster."""

    sim: Simulation
    network: SimulatedNetwork
    config: Config

    def deliver(self, to: NodeId, data: bytes, sender: NodeId) -> None: ...
    def deliver_snapshot(
        self, to: NodeId, data: bytes, message: InstallSnapshot, sender: NodeId
    ) -> bool: ...
    def is_up(self, node_id: NodeId) -> bool: ...
    @property
    def has_faulty_member(self) -> bool: ...
    def restart(self, number: int) -> None: ...
    def trigger(self, number: int, point: str) -> None: ...
    def note(self, machine: SimulatedMachine, source: str, what: object) -> None: ...


class Host(SimulatedMachine):
    """A machine of the `cores` layer."""

    def __init__(self, cluster: HostEnvironment, number: int, machine_clock: MachineClock) -> None:
        super().__init__(cluster.sim, number, machine_clock)
        self.cluster = cluster
        self.id = node_id(number)
        self.memory_disk.before = self._before
        self.clock: HeapClock
        self.runtime: Runtime
        """The clock and the runtime belong to the current process."""
        self.silent = False
        """Whether the machine is down, so that connections time out instead of being refused."""
        self.remembered: object = None
        """The gossip member file, kept for the next boot."""
        self._crash_chance = self.sim.random(f"{self.name}/crash")

    # Processes.

    def start(self) -> None:
        """Start the next process."""
        assert self.gate.dead
        self.boot += 1
        self.gate = Gate(self.sim)
        self.clock = HeapClock(self.machine_clock, self.gate)
        self.runtime = Runtime(
            clock=self.clock,
            random=self.random,
            entropy=self.random("entropy").randbytes,
            network=cast(Network, None),
            disk=self.memory_disk.attach(),
            observe=self.note,
        )
        self.silent = False
        self.fsync_failed = False
        self.note("process", "Started")

    def crash(self, *, silent: bool = False) -> None:
        """Kill the process."""
        self.silent = silent
        self.note("process", "Crashed")
        self.gate.kill()
        crash_disk(self, self._crash_chance)

    def is_running(self, boot: int) -> bool:
        return self.boot == boot and not self.gate.dead

    @property
    def boot_id(self) -> BootId:
        """The boot ID of the current or most recent process."""
        return BootId(self.number + 1 << 32 | self.boot)

    def random(self, consumer: str) -> Random:
        """Return this boot's random number generator for `consumer`."""
        return self.sim.random(f"{self.name}/{self.boot}/{consumer}")

    # For processes.

    def note(self, source: str, what: object) -> None:
        self.cluster.note(self, source, what)

    def send(self, node_id: NodeId, data: bytes) -> bool:
        """Send one frame; return False if the other node is down."""
        cluster = self.cluster
        if not cluster.is_up(node_id):
            return False
        for delay, copy in cluster.network.datagram(self.name, node_name(node_id), data):
            if copy is data:
                self.sim.after(delay, lambda: cluster.deliver(node_id, data, self.id))
            else:
                self.sim.sometimes("net.checksum")  # A corrupted frame fails its checksum.
        return True

    def distance(self, node_id: NodeId) -> tuple[int, int] | None:
        """Return the outbound and return latency in nanoseconds, or None if partitioned."""
        there = self.cluster.network.segment(self.name, node_name(node_id))
        back = self.cluster.network.segment(node_name(node_id), self.name)
        return None if there is None or back is None else (there, back)

    def trigger(self, point: str) -> None:
        """Report a critical step, after which a crash may follow."""
        self.cluster.trigger(self.number, point)

    def failed(self, error: Exception) -> None:
        """Fail the run with an exception raised by the process."""
        text = "".join(traceback.format_exception(error))
        self.sim.fail("exception", f"{self.name}.{type(error).__name__}", text)

    # The disk.

    async def _before(self, operation: str, name: str) -> None:
        try:
            await super()._before(operation, name)
        except OSError:
            self.sync_fails = False  # The next fsync succeeds, although data may be lost.
            raise

    def sync_time(self) -> int:
        self.trigger("sync")
        return self.cluster.config.sync_time(self.chance.getrandbits(64), self.sim.now)

    async def wait(self, delay: int) -> None:
        await Delay(delay)
