"""Runs a scripted scenario against a cluster of real nodes on virtual time.

`Cluster(5, seed=7)._run(scenario)` starts the nodes and awaits `scenario(cluster)`. The run fails
if the scenario or any node raises an exception. Only the clock, randomness, sockets and files are
simulated: `cluster[0]` is a real `Node`, just like one returned by `microos.open`.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from itertools import chain, permutations, product
from pathlib import Path
from typing import Any

import trio

from microos._admin.attach import attach_admin
from microos._admin.operations import operations
from microos._admin.registry import AdminCaller
from microos._base.encoding.jsonable import to_jsonable
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.log_record import DiagnosticConverter, kind_of
from microos._endpoints.types import is_async
from microos._kernel.execution.portal.front_ends import AdapterFactory, same_loop_adapter
from microos._kernel.storage.memory import MemoryDisk
from microos._node.internals import features_of
from microos._node.node import Node
from microos._node.startup.build import open_in_runtime
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.log._recent import LogLine
from microos.ring.ring import seed_of, slot_of
from microos.service._service import Service, declared_functions
from microos.settings import Settings
from microos.testing._accounts import AccountAccess
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.loop import simulate
from microos.testing._sim.machine import PORT, NodeMachine, final_settings
from microos.testing._sim.memory_network import MemoryNetwork
from microos.testing._sim.network import FaultProfile, LinkFault, SimulatedNetwork
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import MILLISECOND, SECOND, Simulation, exponential

DISTANCE = 40 * MILLISECOND
"""The extra one-way latency between regions, in nanoseconds."""

POLL_INTERVAL = 0.005
"""The poll interval for conditions, in seconds."""

LONG_WAIT = 3.0
LONG_WAIT_POLL_INTERVAL = 0.05
"""The poll interval after `LONG_WAIT` seconds. A condition that reads statistics every 5 ms would
cost several times as much CPU time as the idle nodes that it is waiting for.
"""

SCENARIO_TIMEOUT = 600.0
"""Seconds of virtual time after which a scenario fails."""

IS_TRACED = False
"""Whether clusters compute a trace hash. Only microos's own tests that compare runs need one."""


def require_async(services: Sequence[Service]) -> None:
    """Raise `TypeError` unless these are services, none of whose functions needs a thread."""
    for service in services:
        if not isinstance(service, Service):
            raise TypeError(f"expected each Service as a separate argument, got {service!r}")
        if not all(map(is_async, declared_functions([service]))):
            raise TypeError(
                f"service {service.name!r} defines synchronous (`def`) functions, which cannot "
                "run in virtual time; define them with `async def`, or use microos.testing.nodes"
            )


class ObservableNetwork(SimulatedNetwork):
    """A simulated network whose packets can be observed.

    Args:
        encrypted: Whether streams use TLS. OpenSSL isn't seeded, so the ciphertext differs between
            runs, although its length is the same. The trace therefore records only segment sizes,
            which keeps the run reproducible.
    """

    def __init__(
        self, sim: Simulation, fault_profile: FaultProfile, *, encrypted: bool = False
    ) -> None:
        super().__init__(sim, fault_profile)
        self._encrypted = encrypted
        self.taps: dict[str, Callable[[str, str, str, bytes], None]] = {}
        """Callbacks that receive the kind, sender, receiver and data of each delivered packet."""

    def delivered(self, kind: str, sender: str, receiver: str, data: bytes) -> None:
        hidden = self._encrypted and kind == "segment"
        super().delivered(kind, sender, receiver, b"%d" % len(data) if hidden else data)
        for tap in self.taps.values():
            tap(kind, sender, receiver, data)


class ClusterMachine(NodeMachine):
    """A simulated machine that belongs to a `Cluster`."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        # Monotonic clocks are unrelated, but wall clocks are within milliseconds, as under NTP.
        uptime = (number + 1) * SECOND
        machine_clock = MachineClock(cluster._sim, offset=uptime)
        machine_clock.wall_offset = number % 10 * MILLISECOND - uptime
        super().__init__(cluster._sim, number, machine_clock, cluster._prefix, cluster._subnet)
        self.cluster = cluster
        self.sync_ns = cluster._sync_ns
        """The mean fsync latency, in nanoseconds."""
        self.opened = trio.Event()
        self.stop = trio.Event()
        self.services: Sequence[Service] | None = None
        """What `Cluster.deploy` has installed, in place of the cluster's services."""
        self.adapter_factory = cluster._adapter_factory_of(self)
        """Creates the adapter for event handlers and leader tasks at this machine's next start."""
        self.changes: dict[str, Any] = {}
        """This machine's setting overrides, which take effect at its next start."""
        self.is_awaited = False
        """Whether `Cluster.open` is waiting for this machine's node to open."""
        self.open_error: MicroosError | None = None
        """Why the awaited node failed to open."""
        self._converter = DiagnosticConverter()

    def sync_time(self) -> int:
        return self.sync_ns // 4 + exponential(self.chance.getrandbits(64), self.sync_ns)

    def settings(self, **changes: Any) -> Settings:
        """Return the settings of the machine's next node, with any further changes."""
        changes = {**self.changes, **changes}
        shared = self.cluster.settings
        assigned: dict[str, Any] = {
            "name": self.name,
            "bind": f"{self.ip}:{PORT}",
            "seeds": self.cluster._seeds,
            # Any path selects the simulated disk, whereas None keeps the data in memory.
            "data_dir": None if shared.replace(**changes).raft.observer else Path(self.name),
        }
        if self.cluster._zones:
            assigned["ring"] = {"zone": self.cluster._zones[self.number]}
        return final_settings(shared.replace(**assigned).replace(**changes))

    def observe(self, boot: int, source: str, what: object) -> None:
        sim = self.cluster._sim
        kind = kind_of(what)
        sim.sometimes(f"{source}.{kind}")
        sim.trace("note", self.name, kind)
        self.cluster._record(self.number, boot, source, what)
        record = self._converter.record_of(source, what)
        if record is not None:
            time = self.machine_clock.wall()
            line = LogLine(
                time, record.level, "microos", record.event, record.fields, node=self.name
            )
            self.cluster._log.append(line)

    async def live(self, process: SimulatedProcess) -> None:
        """Run a node until `stop` is set or the process is killed."""
        cluster = self.cluster
        services = cluster._services(self.number) if self.services is None else self.services
        settings = self.settings()
        # Without a data directory, the files end with the process, and no disk fault reaches them.
        disk = None if settings.data_dir else MemoryDisk().attach()
        runtime = self.runtime(process, partial(self.observe, process.boot), disk)
        try:
            async with open_in_runtime(
                runtime,
                settings,
                services,
                cluster._middleware,
                self.adapter_factory,
                attach_admin=attach_admin,
            ) as node:
                self.node = node
                self.opened.set()
                await cluster._run_until_stopped(self)
        except MicroosError as error:
            # An error that nobody is waiting for must fail the run, or it would go unnoticed.
            if self.node is not None or not self.is_awaited:
                raise
            self.open_error = error
        await runtime.disk.close()


class Cluster(AccountAccess):
    """A simulated cluster, with methods that start and stop nodes and inject faults.

    Tests normally receive an instance from the `cluster` decorator. Machines are numbered from 0,
    and indexing the cluster returns a machine's `Node`. All durations are in virtual time.

    Cancelling a method that only waits has no side effects, but cancelling `stop` or `leave` can
    leave the node partly shut down.

    Example:
        >>> @microos.testing.cluster(3, seed=7)
        ... async def test_failover(nodes):
        ...     old = nodes.leader()
        ...     nodes.crash(old)
        ...     await nodes.sleep(30)
        ...     assert nodes.leader() != old
        >>> test_failover()
    """

    # These keep the names and addresses of several clusters apart (`clusters.py`).
    _prefix = ""
    _subnet = 0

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
        """Create the machines, without starting them.

        Args:
            nodes: The number of machines.
            seed: The random seed that determines the run. Defaults to 0.
            settings: The settings for every node. Names and addresses are assigned automatically.
                Defaults to `Settings.local()`.
            seeds: The number of seed machines, counting from machine 0. The cluster forms once all
                of them run. Defaults to 3.
            fault_profile: The network's latency, loss and corruption. By default, latency is about
                a millisecond and no packets are lost.
            sync_ns: The mean fsync latency in nanoseconds. Defaults to one millisecond.
            first: The number of machines that start immediately; use `start` for the rest. Defaults
                to all.
            services: A function that returns the services for a machine number. It is called each
                time a node starts. By default, nodes host no services.
            middleware: The call middleware for every node. Empty by default.
            platform_events: Whether nodes publish events such as `microos.member.died`. Defaults to
                false.
            zones: Each machine's zone. Links between regions have 40 ms of extra latency. Empty by
                default.
        """
        settings = settings or Settings.local()
        self.settings: Settings = settings.replace(event={"platform": platform_events})
        """The settings that all nodes share."""
        self._sync_ns = sync_ns
        self._services = services
        self._middleware = middleware
        self._zones = zones
        self._adapter_factory_of: Callable[[ClusterMachine], AdapterFactory] = lambda _: (
            same_loop_adapter
        )
        """Returns the `adapter_factory` that suits a machine's services."""

        if fault_profile is None:
            fault_profile = FaultProfile(rare=False)  # No occasional spikes in latency.
        self._create_simulation(seed, fault_profile)

        self._machines = [ClusterMachine(self, number) for number in range(nodes)]
        zone_by_machine = {f"n{number}": zone for number, zone in enumerate(zones)}
        self._rules.separate(zone_by_machine, DISTANCE)
        self._seeds = tuple(f"{machine.ip}:{PORT}" for machine in self._machines[:seeds])

        self._departed: OrderedSet[str] = OrderedSet()
        """The IDs of the nodes that left cleanly and haven't rejoined."""
        self._log: list[LogLine] = []
        self._error: Exception | None = None
        """What the scenario raised, which `_run` raises once the simulation has ended."""
        self._initial_size = nodes if first is None else first
        """The number of machines that start with the scenario."""
        self._nursery: trio.Nursery | None = None
        """Runs the machines' processes and the background tasks, once the scenario has begun."""

    def _create_simulation(self, seed: int, fault_profile: FaultProfile) -> None:
        self._sim = Simulation(seed, is_traced=IS_TRACED)
        # The rules decide the fate of each packet, and the hub connects the machines' sockets.
        encrypted = self.settings.secret is not None
        self._rules = ObservableNetwork(self._sim, fault_profile, encrypted=encrypted)
        self._hub = MemoryNetwork(self._rules)

    # Running scenarios.

    def _run(
        self, scenario: Callable[[Cluster], Awaitable[None]], within: float = SCENARIO_TIMEOUT
    ) -> None:
        """Start the nodes and run the scenario to completion.

        Raises:
            AssertionError: If a node fails, or the scenario takes longer than `within` seconds of
                virtual time.
        """
        self._sim.call_at(int(within * SECOND), lambda: self._fail_on_timeout(within))
        simulate(self._sim, lambda: self._main(scenario))
        if self._error is not None:
            raise self._error
        if self._sim.failure is not None:
            raise AssertionError(f"seed {self._sim.seed}: {self._sim.failure}")

    def _record(self, number: int, boot: int, source: str, what: object) -> None:
        """Receive a node's diagnostic event. The checkers in microos's own tests override this."""

    def _fail_on_timeout(self, within: float) -> None:
        problem = f"the scenario did not finish within {within:g} s of virtual time (see `timeout`)"
        self._sim.fail("liveness", "scenario", problem)

    async def _main(self, scenario: Callable[[Cluster], Awaitable[None]]) -> None:
        async with trio.open_nursery() as nursery:
            self._start_in(nursery)
            try:
                await scenario(self)
            except Exception as error:
                self._error = error
            nursery.cancel_scope.cancel()

    def _start_in(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        for machine in self._machines[: self._initial_size]:
            self._boot(machine)

    async def _run_until_stopped(self, machine: ClusterMachine) -> None:
        """Do whatever a machine's process does while its node is open."""
        await machine.stop.wait()

    def _boot(self, machine: ClusterMachine) -> None:
        assert self._nursery is not None
        machine.opened = trio.Event()
        machine.stop = trio.Event()
        self._nursery.start_soon(machine.begin(self._hub).run, machine.live)

    def __getitem__(self, number: int) -> Node:
        node = self._machines[number].node
        assert node is not None, f"node n{number} is not open yet"
        return node

    @property
    def nodes(self) -> list[Node]:
        """The running nodes, in order of machine number."""
        return list(self._running_nodes().values())

    def _running_nodes(self) -> dict[int, Node]:
        return {
            machine.number: machine.node
            for machine in self._machines
            if machine.running and machine.node is not None
        }

    @property
    def now(self) -> float:
        """Seconds of virtual time since the simulation started."""
        return self._sim.now / SECOND

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start a background task, which is cancelled when the test function returns.

        Args:
            task: An async function that takes no arguments.
        """
        assert self._nursery is not None
        self._nursery.start_soon(task)

    async def sleep(self, seconds: float) -> None:
        """Sleep in virtual time.

        Args:
            seconds: How long to sleep.
        """
        lot = trio.lowlevel.ParkingLot()
        timer = self._sim.call_at(self._sim.now + int(seconds * SECOND), lot.unpark_all)
        try:
            await lot.park()
        finally:
            timer.cancel()

    async def wait_until(
        self, condition: Callable[[], bool], within: float, what: str = "the condition"
    ) -> float:
        """Poll a condition until it is true, and return the seconds that it took.

        The condition is checked every 5 ms, and every 50 ms once three seconds have passed.

        Args:
            condition: A function that takes no arguments.
            within: Seconds to keep polling.
            what: A description for the failure message. Defaults to "the condition".

        Raises:
            AssertionError: If the condition doesn't hold in time.
        """
        started = self.now
        while not condition():
            waited = self.now - started
            if waited > within:
                raise AssertionError(f"{what} did not hold within {within:g} s (seed {self.seed})")
            # A long interval must not carry us past the deadline, which would extend it.
            is_long_wait = LONG_WAIT <= waited < within - LONG_WAIT_POLL_INTERVAL
            await self.sleep(LONG_WAIT_POLL_INTERVAL if is_long_wait else POLL_INTERVAL)
        return self.now - started

    async def ready(self, within: float = 30.0) -> None:
        """Wait until every running node is ready, has a leader and sees all the others as alive.

        Args:
            within: Seconds to wait. Defaults to 30.

        Raises:
            AssertionError: If the cluster doesn't converge in time.
        """
        await self.wait_until(self._has_converged, within, "cluster readiness")

    def _has_converged(self) -> bool:
        running = [machine for machine in self._machines if machine.running]
        for machine in running:
            if machine.node is None:
                return False
            # Check this before the statistics, because it is cheap and usually decides.
            kernel = features_of(machine.node).kernel
            if not kernel.readiness.is_ready or kernel.log.is_stale:
                return False
            statistics = machine.node.statistics()
            if statistics.members_alive != len(running) or not statistics.leader:
                return False
        # A node that had to wait for its state has only just announced its services.
        records = {
            (member.node_id, member.record_hash)
            for node in self.nodes
            for member in node.members()
            if member.state is MemberState.ALIVE
        }
        return len(records) == len(running)

    @property
    def seed(self) -> int:
        """The seed that determines this run."""
        return self._sim.seed

    def leader(self) -> int:
        """Return the machine number of the Raft leader.

        Raises:
            AssertionError: If no running node is the leader.
        """
        terms = {}
        for number, node in self._running_nodes().items():
            statistics = node.statistics()
            if statistics.role == "leader":
                terms[number] = statistics.raft_term
        assert terms, "no running node is the leader"
        # A deposed leader may not know it yet, but it has an older term.
        return max(terms, key=lambda number: terms[number])

    # Inspection.

    async def ask(
        self,
        number: int,
        operation: str,
        /,
        *,
        timeout: float = 5.0,
        token: str = "",
        **arguments: Any,
    ) -> Any:
        """Run an admin operation on a node, as the `microos` command would, and return its result.

        The request doesn't cross the network, so it also works during a partition.

        Args:
            number: The machine number.
            operation: The operation's name, such as `status` or `config.get`.
            timeout: Seconds that the operation may take. Defaults to 5.
            token: The caller's access token. By default, the caller is anonymous.
            arguments: The operation's arguments.

        Returns:
            The result, converted to JSON types. For a streaming operation, this is a list of all
            items, so the stream must be finite.

        Raises:
            ValueError: If there is no such operation.
            MicroosError: If the operation fails or is denied.
        """
        declared = operations().get(operation)
        if declared is None:
            raise ValueError(
                f"there is no admin operation {operation!r}; choose one of "
                f"{', '.join(sorted(operations()))}"
            )

        # A streaming operation sends its items through the caller, rather than returning them.
        items: list[Any] = []

        async def collect(item: Any) -> None:
            items.append(item)

        node = self[number]
        kernel = features_of(node).kernel
        caller = AdminCaller(
            node, kernel.runtime.clock, kernel.access, timeout=timeout, token=token, send=collect
        )
        try:
            result = await declared.invoke(caller, arguments)
        finally:
            # A real server runs this after responding, even with an error. `leave` relies on it.
            if caller.after_response is not None:
                caller.after_response()
        return to_jsonable(items if declared.is_stream else result)

    def logged(self, *events: str) -> list[LogLine]:
        """Return the lines that microos itself has logged on all machines, oldest first.

        Unlike `node.logs.read`, this includes the lines of nodes that have stopped or crashed.
        A line's `node` is the name of its machine, such as `n2`, even if a client wrote it.

        Args:
            events: Event names such as `gossip.died`, in which `*` matches any text. By default,
                all lines are returned.
        """
        patterns = events or ("*",)
        return [
            line
            for line in self._log
            if any(fnmatchcase(line.text, pattern) for pattern in patterns)
        ]

    def wall_clock(self, number: int) -> float:
        """Return the Unix time on a machine's clock, against which `at=` arguments are measured.

        Args:
            number: The machine number.
        """
        return self._machines[number].machine_clock.wall()

    def monotonic_clock(self, number: int) -> float:
        """Return a machine's monotonic time in seconds, against which `Call.deadline` is measured.

        Args:
            number: The machine number.
        """
        return self._machines[number].machine_clock.now()

    def followed(self, number: int) -> int | None:
        """Return the machine number of the member that streams the cluster's state to a client.

        Args:
            number: The machine number of a client or an observer.

        Returns:
            None if the node isn't following anyone, or has a log of its own.
        """
        node_id = features_of(self[number]).kernel.log.followed
        for machine in self._machines:
            if machine.node is not None and machine.node.id == node_id:
                return machine.number
        return None

    def replica_owners(self, bucket: str, key: str) -> list[int]:
        """Return the numbers of the running machines that own a key's replicas, primary first.

        The result comes from the first running node, whose ring may lag behind during a partition.

        Args:
            bucket: The name of a bucket in the in-memory store.
            key: The key, which doesn't have to exist.
        """
        running = {node.id: number for number, node in self._running_nodes().items()}
        ring, _ = features_of(self.nodes[0]).kernel.ring.current()
        owners = ring.current(slot_of(seed_of(bucket), key.encode()))
        return [running[owner.node_id] for owner in owners if owner.node_id in running]

    # Fault injection.

    def crash(self, number: int, *, silent: bool = False, power: bool = True) -> None:
        """Kill a node's process.

        Args:
            number: The machine number.
            silent: If true, the whole machine goes down, so peers' connections time out instead of
                being reset or refused. Defaults to false.
            power: If true (the default), the machine loses power, so writes that weren't synced are
                lost or torn.
        """
        machine = self._machines[number]
        assert machine.process is not None
        machine.process.crash(silent=silent)
        if power:
            machine.memory_disk.crash(self._sim.random(f"{machine.name}/{machine.boot}/crash"))
        else:
            machine.memory_disk.kill()

    def add_machine(self) -> int:
        """Add a machine with an empty disk, and return its number.

        It doesn't run until you call `start` or `open`. Its node hosts the cluster's services,
        unless you `deploy` others.
        """
        machine = ClusterMachine(self, len(self._machines))
        self._machines.append(machine)
        return machine.number

    def deploy(self, number: int, *services: Service) -> None:
        """Replace the services that a machine's node hosts, from its next start onward.

        Args:
            number: The machine number.
            services: The services. Without any, the node is a daemon or a script.

        Raises:
            TypeError: If a service has synchronous (`def`) handlers.
        """
        require_async(services)
        machine = self._machines[number]
        machine.services = services
        machine.adapter_factory = self._adapter_factory_of(machine)

    def start(self, number: int, **changes: Any) -> None:
        """Start the node on a machine that isn't running.

        Args:
            number: The machine number.
            changes: Settings to override on this machine, as for `Settings.replace`. The overrides
                persist across restarts.

        Raises:
            SettingsError: If the settings are invalid.
        """
        machine = self._machines[number]
        assert not machine.running, f"node n{number} is already running"
        for section, earlier in machine.changes.items():
            if isinstance(earlier, Mapping) and isinstance(changes.get(section), Mapping):
                changes[section] = {**earlier, **changes[section]}
        machine.settings(**changes)  # Invalid changes must neither persist nor fail the whole run.
        machine.changes.update(changes)
        if machine.node is not None:
            self._departed.discard(machine.node.id)
        self._boot(machine)

    async def open(self, number: int, **changes: Any) -> None:
        """Start the node on a machine that isn't running, and wait until it is open.

        Unlike `start`, this lets a test expect a node not to start. The node may not be ready yet
        when the method returns. If the wait is cancelled, the node continues to start.

        Args:
            number: The machine number.
            changes: Settings to override on this machine. The overrides persist across restarts.

        Raises:
            MicroosError: What `microos.open` would raise, such as `StorageError` for another
                cluster's data directory. The machine can then be started again.
        """
        machine = self._machines[number]
        self.start(number, **changes)
        machine.open_error = None
        machine.is_awaited = True
        try:
            while machine.running and machine.node is None:
                await self.sleep(POLL_INTERVAL)
        finally:
            machine.is_awaited = False
        if machine.open_error is not None:
            raise machine.open_error

    def restart(self, number: int, *, disk: bool = True) -> None:
        """Start a node again after it has crashed or stopped.

        Args:
            number: The machine number.
            disk: Whether to keep the machine's disk (the default) or start with an empty one.
        """
        if not disk:
            self.erase_disk(number)
        self.start(number)

    def erase_disk(self, number: int) -> None:
        """Give a machine that isn't running an empty disk.

        Args:
            number: The machine number.
        """
        machine = self._machines[number]
        assert not machine.running, f"stop or crash node n{number} before you erase its disk"
        machine.memory_disk = MemoryDisk()

    async def leave(self, number: int) -> None:
        """Make a node leave the cluster permanently, and wait for its process to exit.

        Args:
            number: The machine number.
        """
        await self._end(number, self[number].leave)

    async def stop(self, number: int) -> None:
        """Stop a node gracefully, as SIGTERM does, and wait for its process to exit.

        Args:
            number: The machine number.
        """
        await self._end(number, features_of(self[number]).kernel.shutdown.stop)

    async def _end(self, number: int, way: Callable[[], Awaitable[None]]) -> None:
        machine = self._machines[number]
        self._departed.add(self[number].id)
        await way()
        machine.stop.set()
        await self.wait_until(lambda: not machine.running, 10.0, "the process ended")

    def partition(self, *groups: Sequence[int]) -> None:
        """Partition the network by cutting all links between the groups, until `heal` is called.

        Args:
            groups: Sequences of machine numbers. Machines that aren't listed in any group remain
                fully connected.

        Raises:
            ValueError: If a machine number is out of range.
        """
        for number in chain(*groups):
            if number not in range(len(self._machines)):
                raise ValueError(
                    f"partition: machine numbers must be less than {len(self._machines)}, got "
                    f"{number!r}"
                )
        for group, other in permutations(groups, 2):
            for a, b in product(group, other):
                self._rules.cut(self._machines[a].name, self._machines[b].name)

    def break_link(self, a: int, b: int, how: LinkFault = "drop") -> None:
        """Break the link between two nodes, until `heal` is called.

        Args:
            a: The first machine's number.
            b: The second machine's number.
            how: `drop` (the default) silently discards all packets, `outbound` discards only
                packets from `a` to `b`, and `inbound` discards only packets from `b` to `a`.
                `reset` discards all packets, resets existing connections and refuses new ones, like
                a firewall with a reject rule.
        """
        self._rules.break_link(self._hub, self._machines[a].name, self._machines[b].name, how)

    def heal(self) -> None:
        """Undo all partitions and broken links in the simulation."""
        self._hub.rejected.clear()
        self._rules.clear_faults(self._rules.fault_profile)

    def set_fault_profile(self, *, loss: float = 0.0, latency: float = 0.001) -> None:
        """Set the packet loss and latency of every link in the simulation.

        Args:
            loss: The probability that a packet is lost, from 0 (the default) to 1.
            latency: The mean one-way latency in seconds. Defaults to 0.001.
        """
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
        """Inject or clear disk faults. Options left as None (the default) are unchanged.

        Args:
            number: The machine number.
            full: Whether writes fail for lack of space.
            broken: Whether every fsync fails.
            stalled: Whether every disk operation hangs.
            sync: The mean fsync latency, in seconds.
        """
        machine = self._machines[number]
        if full is not None:
            machine.memory_disk.full = full
        if broken is not None:
            machine.sync_fails = broken
        if stalled is not None:
            machine.stalled = stalled
        if sync is not None:
            machine.sync_ns = int(sync * SECOND)

    def pause(self, number: int, seconds: float) -> None:
        """Suspend a node's process, as SIGSTOP would. This method returns immediately.

        Args:
            number: The machine number.
            seconds: How long the process stays suspended.
        """
        process = self._machines[number].process
        assert process is not None
        process.gate.pause()
        self._sim.call_at(self._sim.now + int(seconds * SECOND), process.gate.resume)

    def shift_wall_clock(self, number: int, seconds: float) -> None:
        """Make a machine's wall clock jump, without affecting its monotonic clock.

        Args:
            number: The machine number.
            seconds: The amount to shift the clock by. A negative value sets the clock back.
        """
        self._machines[number].machine_clock.wall_offset += int(seconds * SECOND)
