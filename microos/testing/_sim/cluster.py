"""Runs a written scenario against a cluster of real nodes on virtual time.

    Cluster(5, seed=7)._run(scenario)

starts the nodes and awaits `scenario(cluster)`. It fails if the scenario or a node raises. Only the
clock, the random numbers, the sockets and the files are simulated. `cluster[0]` is the same `Node`
that an application gets from `microos.open`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain, permutations, product
from pathlib import Path
from typing import Any

import trio
from msgspec.structs import replace

from microos._node.node import MakeAdapter, Node, in_own_loop
from microos._node.open import open_in_runtime
from microos._storage.memory import MemoryDisk
from microos.service._service import Service
from microos.settings import Settings
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.loop import simulate
from microos.testing._sim.machine import PORT, NodeMachine
from microos.testing._sim.memory_network import MemoryNetwork
from microos.testing._sim.network import Breakage, FaultProfile, SimulatedNetwork
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import MILLISECOND, SECOND, Simulation, exponential

DISTANCE = 40 * MILLISECOND
"""Added to the latency between regions, in each direction [ns]."""

POLL_INTERVAL = 0.005
"""Seconds between two checks of a condition."""

SCENARIO_TIMEOUT = 600.0
"""A scenario fails if it runs longer than this [s of world time]."""


class ObservableNetwork(SimulatedNetwork):
    """A simulated network whose packets can be observed.

    Args:
        sealed: Streams use TLS. OpenSSL's random numbers change their bytes in every run, but not
            their sizes. So the trace records sizes only, and the world can still be replayed.
    """

    def __init__(
        self, sim: Simulation, fault_profile: FaultProfile, *, sealed: bool = False
    ) -> None:
        super().__init__(sim, fault_profile)
        self._sealed = sealed
        self.taps: dict[str, Callable[[str, str, str, bytes], None]] = {}
        """Called with the kind, the sender, the receiver and the data of each delivered packet."""

    def delivered(self, kind: str, sender: str, receiver: str, data: bytes) -> None:
        hidden = self._sealed and kind == "segment"
        super().delivered(kind, sender, receiver, b"%d" % len(data) if hidden else data)
        for tap in self.taps.values():
            tap(kind, sender, receiver, data)


class ClusterMachine(NodeMachine):
    """A machine of a `Cluster`."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        line = MachineClock(cluster._sim, offset=(number + 1) * SECOND)
        super().__init__(cluster._sim, number, line)
        self.cluster = cluster
        self.sync_ns = cluster._sync_ns
        """Mean duration of an fsync [ns]."""
        self.opened = trio.Event()
        self.stop = trio.Event()
        self.program: MakeAdapter = in_own_loop
        """How this machine runs event handlers and leader tasks, from its next start on."""
        self.changes: dict[str, Any] = {}
        """Settings that differ on this machine, from its next start on."""

    def sync_time(self) -> int:
        return self.sync_ns // 4 + exponential(self.chance.getrandbits(64), self.sync_ns)

    def settings(self) -> Settings:
        own = {
            "name": self.name,
            "bind": f"{self.ip}:{PORT}",
            "seeds": self.cluster._seeds,
            # Any path selects the simulated disk. With None the node keeps its data in memory.
            "data_dir": Path(self.name),
        }
        settings = self.cluster.settings
        if self.cluster._zones:
            own["ring"] = replace(settings.ring, zone=self.cluster._zones[self.number])
        return replace(settings, **{**own, **self.changes})

    def observe(self, boot: int, source: str, what: object) -> None:
        sim = self.cluster._sim
        kind = type(what).__name__
        sim.sometimes(f"{source}.{kind}")
        sim.trace("note", self.name, kind)
        self.cluster._record(self.number, boot, source, what)

    async def live(self, process: SimulatedProcess) -> None:
        """Run a node until `stop` is set or the process is killed."""
        runtime = self.runtime(process, partial(self.observe, process.boot))
        cluster = self.cluster
        services = cluster._services(self.number)
        async with open_in_runtime(
            runtime, self.settings(), services, cluster._middleware, self.program
        ) as node:
            self.node = node
            self.opened.set()
            await self.stop.wait()
        await runtime.disk.close()


class Cluster:
    """A simulated cluster, with methods that start, stop and disturb its nodes.

    A test receives it from the `cluster` decorator. `nodes[0]` is the node on the first machine.
    """

    def __init__(
        self,
        nodes: int,
        *,
        seed: int = 0,
        settings: Settings | None = None,
        seeds: int = 3,
        fault_profile: FaultProfile | None = None,
        sync_ns: int = MILLISECOND,
        first: int | None = None,
        services: Callable[[int], Sequence[Service]] = lambda _: (),
        middleware: Sequence[Callable[..., Any]] = (),
        platform_events: bool = False,
        zones: Sequence[str] = (),
    ) -> None:
        """Create the machines.

        Args:
            nodes: Number of machines.
            seed: Determines the whole run.
            settings: Settings of every node except name and addresses. Default: `Settings.local()`.
            seeds: The first machines, this many, are the seed nodes.
            weather: Latency, loss and corruption of the network.
            sync_ns: Mean duration of an fsync [ns].
            first: Number of machines that start at once; default all. `start` starts the others.
            services: Return the services of a machine, by its number. Called at each start.
            middleware: Middleware of every node.
            platform_events: Whether the nodes publish events such as `microos.member.died`.
            zones: The zone of each machine. Its regions are `DISTANCE` apart.
        """
        self._sim = Simulation(seed)
        settings = settings or Settings.local()
        self.settings = settings.replace(event={"platform": platform_events})
        """The settings that all nodes share."""
        self._sync_ns = sync_ns
        self._services = services
        self._middleware = middleware
        self._zones = zones
        sealed = self.settings.secret is not None or self.settings._uses_tokens
        self._rules = ObservableNetwork(
            self._sim, fault_profile or FaultProfile(rare=False), sealed=sealed
        )
        self._hub = MemoryNetwork(self._rules)
        self._machines = [ClusterMachine(self, number) for number in range(nodes)]
        self._rules.separate({f"n{number}": zone for number, zone in enumerate(zones)}, DISTANCE)
        self._seeds = tuple(f"{m.ip}:{PORT}" for m in self._machines[:seeds])
        self._departed: dict[str, None] = {}
        """The ids of the nodes that left cleanly and haven't returned."""
        self._error: Exception | None = None
        self._first = nodes if first is None else first
        self._nursery: trio.Nursery | None = None

    # Running.

    def _run(
        self, scenario: Callable[[Cluster], Awaitable[None]], within: float = SCENARIO_TIMEOUT
    ) -> None:
        """Start the nodes and run the scenario to its end.

        Raises:
            AssertionError: A node failed, or the scenario took longer than `within`
                [s of world time].
        """
        self._sim.at(int(within * SECOND), lambda: self._too_long(within))
        simulate(self._sim, lambda: self._main(scenario))
        if self._error is not None:
            raise self._error
        if self._sim.failure is not None:
            raise AssertionError(f"seed {self._sim.seed}: {self._sim.failure}")

    def _record(self, number: int, boot: int, source: str, what: object) -> None:
        """Receive an observation of a node. The checkers of microos's own tests override this."""

    def _too_long(self, within: float) -> None:
        self._sim.fail("liveness", "scenario", f"the scenario did not end within {within:g} s")

    async def _main(self, scenario: Callable[[Cluster], Awaitable[None]]) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for machine in self._machines[: self._first]:
                self._boot(machine)
            try:
                await scenario(self)
            except Exception as error:
                self._error = error
            nursery.cancel_scope.cancel()

    def _boot(self, machine: ClusterMachine) -> None:
        assert self._nursery is not None
        machine.opened = trio.Event()
        machine.stop = trio.Event()
        self._nursery.start_soon(machine.begin(self._hub).run, machine.live)

    def __getitem__(self, number: int) -> Node:
        node = self._machines[number].node
        assert node is not None, f"n{number} has not opened yet"
        return node

    @property
    def nodes(self) -> list[Node]:
        """All running nodes, by machine number."""
        return [m.node for m in self._machines if m.running and m.node is not None]

    @property
    def now(self) -> float:
        """World time [s]."""
        return self._sim.now / SECOND

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task beside the scenario."""
        assert self._nursery is not None
        self._nursery.start_soon(task)

    async def sleep(self, seconds: float) -> None:
        """Sleep in world time [s]."""
        lot = trio.lowlevel.ParkingLot()
        timer = self._sim.at(self._sim.now + int(seconds * SECOND), lot.unpark_all)
        try:
            await lot.park()
        finally:
            timer.cancel()

    async def wait_until(
        self, condition: Callable[[], bool], within: float, what: str = "the condition"
    ) -> float:
        """Wait until `condition()` is true and return how long that took, to within a tick [s].

        Raises:
            AssertionError: The condition did not hold within `within` [s].
        """
        begun = self.now
        while not condition():
            if self.now - begun > within:
                raise AssertionError(f"{what} did not hold within {within:g} s (seed {self.seed})")
            await self.sleep(POLL_INTERVAL)
        return self.now - begun

    async def ready(self, within: float = 30.0) -> None:
        """Wait until every running node is ready, has a leader and sees all others alive."""
        await self.wait_until(self._is_whole, within, "the cluster was whole")

    def _is_whole(self) -> bool:
        """Return whether every running node is ready, has a leader and sees all others alive."""
        running = [m for m in self._machines if m.running]
        return all(
            m.node is not None
            and m.node._kernel.readiness.is_ready  # Cheap, and false for most of the wait.
            and (s := m.node.statistics())
            and s.members_alive == len(running)
            and s.leader
            for m in running
        )

    @property
    def seed(self) -> int:
        """The seed that determines this run."""
        return self._sim.seed

    def leader(self) -> int:
        """Return the machine number of the Raft leader.

        Raises:
            AssertionError: No running node is leader.
        """
        leaders = [
            m.number
            for m in self._machines
            if m.running and m.node is not None and m.node.statistics().role == "leader"
        ]
        assert leaders, "no running node is leader"
        return max(leaders, key=lambda number: self[number].statistics().raft_term)

    # Faults.

    def crash(self, number: int, *, silent: bool = False, power: bool = True) -> None:
        """Kill a process.

        Args:
            silent: The machine fails, so peers see neither a reset nor a refusal.
            power: The machine loses power, so writes without fsync are lost or torn.
        """
        machine = self._machines[number]
        assert machine.process is not None
        machine.process.crash(silent=silent)
        if power:
            machine.platter.crash(self._sim.random(f"{machine.name}/{machine.boot}/crash"))
        else:
            machine.platter.kill()

    def start(self, number: int, **changes: Any) -> None:
        """Start the node of a machine, with changed settings if any are given."""
        machine = self._machines[number]
        assert not machine.running
        machine.changes.update(changes)
        if machine.node is not None:
            self._departed.pop(machine.node.id, None)
        self._boot(machine)

    def restart(self, number: int, *, disk: bool = True) -> None:
        """Start a process again, with its old disk or an empty one."""
        machine = self._machines[number]
        assert not machine.running
        if not (disk and machine.settings().data_dir):
            machine.platter = MemoryDisk()
        self.start(number)

    async def leave(self, number: int) -> None:
        """Let a node leave the cluster for good, and end its process."""
        await self._end(number, self[number].leave)

    async def stop(self, number: int) -> None:
        """Stop a node cleanly, as SIGTERM does, and end its process."""
        await self._end(number, self[number]._kernel.shutdown.stop)

    async def _end(self, number: int, way: Callable[[], Awaitable[None]]) -> None:
        machine = self._machines[number]
        self._departed[self[number].id] = None
        await way()
        machine.stop.set()
        await self.wait_until(lambda: not machine.running, 10.0, "the process ended")

    def partition(self, *groups: Sequence[int]) -> None:
        """Cut all links between the groups.

        Raises:
            ValueError: There is no node with such a number.
        """
        for number in chain(*groups):
            if number not in range(len(self._machines)):
                raise ValueError(
                    f"partition: expected numbers of nodes below {len(self._machines)}, "
                    f"found {number!r}"
                )
        for group, other in permutations(groups, 2):
            for a, b in product(group, other):
                self._rules.cut(f"n{a}", f"n{b}")

    def break_link(self, a: int, b: int, how: Breakage = "drop") -> None:
        """Break the link between two nodes, until `heal`.

        Args:
            how: `drop` silently discards all packets, `outbound` only those from `a` to `b`, and
                `inbound` only those from `b` to `a`. `reset` also resets the connection and refuses
                new ones, as a rejecting firewall does.
        """
        self._rules.break_link(self._hub, f"n{a}", f"n{b}", how)

    def heal(self) -> None:
        """Restore all cut links."""
        self._hub.rejected.clear()
        self._rules.calm(self._rules.fault_profile)

    def set_fault_profile(self, *, loss: float = 0.0, latency: float = 0.001) -> None:
        """Set the packet loss (0 to 1) and the mean one-way latency [s] of every link."""
        self._rules.fault_profile = FaultProfile(
            loss_ppm=int(loss * 1_000_000), latency_mean_ns=int(latency * SECOND), rare=False
        )

    def disk(
        self,
        number: int,
        *,
        full: bool | None = None,
        broken: bool | None = None,
        stalled: bool | None = None,
        sync: float | None = None,
    ) -> None:
        """Change the state of a disk. Arguments that are None change nothing.

        Args:
            full: Writes fail for lack of space.
            broken: Every fsync fails.
            stalled: Every operation hangs.
            sync: Mean duration of an fsync [s].
        """
        machine = self._machines[number]
        if full is not None:
            machine.platter.full = full
        if broken is not None:
            machine.sync_fails = broken
        if stalled is not None:
            machine.stalled = stalled
        if sync is not None:
            machine.sync_ns = int(sync * SECOND)

    def pause(self, number: int, seconds: float) -> None:
        """Pause a process for `seconds`."""
        process = self._machines[number].process
        assert process is not None
        process.gate.pause()
        self._sim.at(self._sim.now + int(seconds * SECOND), process.gate.resume)

    def shift_wall_clock(self, number: int, seconds: float) -> None:
        """Move the wall clock of a machine by `seconds`."""
        self._machines[number].line.wall_offset += int(seconds * SECOND)
