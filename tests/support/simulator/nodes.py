"""The `node` layer: a cluster of full nodes within a single trio run.

Only the clock, randomness, network and disk are simulated; drivers, links, features and recovery
are production code. This layer finds races across `await`, and bugs in cancellation and startup.

In some runs, several machines are processes of one host: they share its address and its directory.
The first of them runs the host's agents, unless it is alone and so keeps the member in-process.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path

import trio

from microos._admin.attach import attach_admin
from microos._base.types import FencingToken, NodeId
from microos._kernel.consensus.member.group import MemberGroup
from microos._kernel.storage.memory import MemoryDisk
from microos._node.node import Node
from microos._node.startup.build import open_in_runtime
from microos.errors import StorageError
from microos.gossip.members import MemberState
from microos.raft.election import ElectionRole
from microos.ring.core import StoreCore
from microos.ring.ring import ReplicaOwner
from microos.service._service import Service
from microos.settings import EventSettings, Settings, ShutdownSettings, SyncSettings
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.loop import simulate
from microos.testing._sim.machine import PORT, NodeMachine, SimulatedMachine, final_settings
from microos.testing._sim.memory_network import MemoryNetwork
from microos.testing._sim.network import BREAKAGES
from microos.testing._sim.simulation import FAULT, SECOND
from microos.testing._sim.workers import SharedDirectory, SimulatedWorker
from tests.support.log_events import is_logged
from tests.support.simulator.application import ApplicationProcess
from tests.support.simulator.checkers.near_cache import STALENESS
from tests.support.simulator.checkers.nodes import NodesChecker, core_of, raft_of
from tests.support.simulator.checkers.platform_events import PlatformEventChecker
from tests.support.simulator.checkers.releases import Release
from tests.support.simulator.checkers.served_config import ServedConfigChecker
from tests.support.simulator.checkers.tasks import FINISH_WITHIN
from tests.support.simulator.checkers.workers import WorkerChecker
from tests.support.simulator.disk_faults import crash_disk
from tests.support.simulator.faulty_member import FaultyMember
from tests.support.simulator.layer import RESTART_AFTER, Layer
from tests.support.simulator.operator import FullShutdown, Operator, Rollout
from tests.support.simulator.swarm import FOLLOWED, RELEASES, Config, Fault
from tests.support.simulator.workloads.impatience import Impatience
from tests.support.simulator.workloads.node_auth import AuthUsers
from tests.support.simulator.workloads.node_bucket import BucketHistory
from tests.support.simulator.workloads.node_config import HeldLock, Users
from tests.support.simulator.workloads.node_event import EventUsers
from tests.support.simulator.workloads.node_feature import FeatureChecker, FeatureUsers
from tests.support.simulator.workloads.node_intervention import intervene
from tests.support.simulator.workloads.node_link import LinkChecker, LinkUsers
from tests.support.simulator.workloads.node_near_cache import SINGLE_WRITER_KEYS, NearCacheUsers
from tests.support.simulator.workloads.node_platform_event import subscribe_to_platform_events
from tests.support.simulator.workloads.node_release import ReleaseUsers
from tests.support.simulator.workloads.node_saga import SagaUsers
from tests.support.simulator.workloads.node_store import StoreWorkload, service_of
from tests.support.simulator.workloads.node_task import TaskUsers
from tests.support.simulator.workloads.node_update import UpdateChecker, UpdateUsers
from tests.support.simulator.workloads.store_history import place_of

SEEDS = 3
CHECK_EVERY = SECOND // 4

LAST_WORKER_PORT = PORT + 15

AGENT_START_TIME = 0.2

WORKER_COMMAND_TTL = 600.0
"""The TTL of workers' command sessions, which outlasts the run, so only the member ends one."""


class Member(NodeMachine):
    """A machine whose fsyncs are occasionally slow and may trigger a crash."""

    process_type = ApplicationProcess
    process: ApplicationProcess | None

    def __init__(self, cluster: NodesSimulation, number: int) -> None:
        config = cluster.config
        machine_clock = MachineClock(
            cluster.sim, offset=config.offsets_ns[number], ppm=config.ppm[number]
        )
        super().__init__(cluster.sim, number, machine_clock)
        self._cluster = cluster
        self.is_client = number >= config.nodes - config.client_nodes
        self.end_requested = trio.Event()
        """Set to ask the current process to stop or leave."""
        self.should_leave = False
        """Whether the process should leave the cluster rather than just stop."""
        self.has_left = False
        """Whether the node has left the cluster permanently and must not be restarted."""
        self.stays_off = False
        """Whether the operator keeps the machine from being restarted for now."""
        self.directory: SharedDirectory | None = None
        self.worker: SimulatedWorker | None = None
        """The current process, if it shares `directory`."""
        self.is_agent = config.hosts.count(number) > 1

    def sync_time(self) -> int:
        self._cluster.trigger(self.number, "sync")
        return self._cluster.config.sync_time(self.chance.getrandbits(64), self.sim.now)


class NodesSimulation(Layer):
    """One simulation run of the `node` layer."""

    machines: Sequence[Member]
    extra_keys = tuple(SINGLE_WRITER_KEYS.values())

    def __init__(self, config: Config, plan: Sequence[Fault]) -> None:
        super().__init__(config, plan)
        self._hub = MemoryNetwork(self.network)
        self._hub.udp_blocked = {
            (f"n{a}", f"n{b}") for a in range(config.nodes) for b in config.without_udp
        }
        if config.are_clients_behind_nat:
            clients = range(config.nodes - config.client_nodes, config.nodes)
            self._hub.inbound_denied = {f"n{number}": "drop" for number in clients}
        self._holdings: dict[int, HeldLock] = {}
        self._checker = NodesChecker(
            self.sim,
            lambda: list(self._holdings.values()),
            config.gossip,
            FeatureChecker(self.sim, self.stop_ns),
            PlatformEventChecker(self.sim, self.stop_ns),
            WorkerChecker(self.sim, lambda: [node._kernel.local.boot for node in self._nodes()]),
            self._latest_time,
        )
        self.machines = [Member(self, number) for number in range(config.nodes)]
        self.directories = {
            host: SharedDirectory(f"n{host}", partial(self._spawn, host), self.machines[host])
            for host in config.hosts
        }
        for machine, host in zip(self.machines, config.hosts, strict=False):
            machine.directory = self.directories[host]
            machine.directory.agent_start_time = AGENT_START_TIME
            machine.ip = self.machines[host].ip
        self._checker.kv = self.kv
        self._link_checker = LinkChecker(self.sim)
        self._served_config = ServedConfigChecker(self.sim, config.keys)
        self._durable = BucketHistory(self.sim, durable=True)
        self._memory = None
        if self.kv is not None:
            slot, _ = place_of(b"m0")  # The checker only follows the slots of its own keys.
            self._memory = BucketHistory(
                self.sim, durable=False, slot=slot, is_intact=self.kv.is_intact
            )
        self._updates = UpdateChecker(self.sim)
        self._abandoned: dict[FencingToken, str] = {}
        """Locks that had an owner but no running `async with` block when `_settle` ran."""
        self._access_tokens: list[str] = []
        """The access tokens of the most recent logins."""
        release = next((fault for fault in plan if fault.kind in RELEASES), None)
        self._release = None if release is None else Release(self.sim, release, self._checker)
        self._nursery: trio.Nursery

    # The run.

    def run(self) -> None:
        simulate(self.sim, self._main)
        if self.sim.failure is None:
            self._checker.final(self.history)
            self._durable.check()
            if self._memory is not None:
                self._memory.check()

    def _store_cores(self) -> dict[ReplicaOwner, StoreCore]:
        found = {}
        for machine in self.machines:
            core = core_of(machine.node) if machine.node is not None else None
            if core is not None and machine.running:
                found[core.me] = core
        return found

    async def _main(self) -> None:
        end = trio.Event()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for machine in self.machines:
                self.start(machine.number)
            self._schedule()
            self.sim.call_at(self.config.end_ns, end.set, FAULT)
            self.sim.call_at(CHECK_EVERY, self._check)
            await end.wait()
            self._final()
            if self.config.tasks_ns:
                await self._finish_tasks()
            serving = [each for each in self.machines if self._can_serve(each)]
            if self._release is not None and self.sim.failure is None:
                await self._release.judge(serving)
            nursery.cancel_scope.cancel()

    def _can_serve(self, machine: Member) -> bool:
        return not (
            machine.has_left or machine.is_agent or machine.name in self._hub.inbound_denied
        )

    async def _finish_tasks(self) -> None:
        """Extend the run until everything that is due on every clock has finished."""
        now = min(machine.machine_clock.wall() for machine in self.machines)
        # A retry that the fastest clock has scheduled may have to wait for the slowest one.
        skew = int((self._latest_time() - now) * SECOND)
        deadline = self.sim.now + FINISH_WITHIN + skew
        tasks, sagas = self._checker.tasks, self._checker.sagas
        while (tasks.pending(now) or sagas.pending()) and self.sim.now < deadline:
            self.sim.after(CHECK_EVERY, (elapsed := trio.Event()).set)
            await elapsed.wait()
        sagas.final()
        tasks.final(tasks.pending(now))

    def _latest_time(self) -> float:
        """Return an upper bound for the Unix times that any clock has shown."""
        steps_back = sum(min(0, fault.number("jump_ns")) for fault in self.faults)
        return max(machine.machine_clock.wall() for machine in self.machines) - steps_back / SECOND

    def _settle(self) -> None:
        self._settled = self._checker.last_index
        self._abandoned = self._checker.abandoned(self._nodes())

    def _nodes(self) -> list[Node]:
        return [machine.node for machine in self.machines if machine.node is not None]

    def _enter_quiet_tail(self) -> None:
        for machine in self.machines:
            if machine.end_requested.is_set():
                self.crash(machine.number, silent=False)  # It would leave during the tail.
        self._hub.rejected.clear()
        super()._enter_quiet_tail()

    def _check(self) -> None:
        """Check the invariants of every core."""
        for machine in self.machines:
            if machine.node is not None and machine.running:
                raft = raft_of(machine.node)
                if raft is not None:
                    raft.check()
                self._checker.agrees(machine.name, machine.node)
                core = core_of(machine.node)
                if core is not None:
                    core.check()
                machine.node._kernel.calls.check()
                for path in machine.node._kernel.paths.open:
                    path.calls.check()
        members = self._checker.oracle.configuration.members()
        self._served_config.record_copies(members, self._nodes())
        self.sim.after(CHECK_EVERY * (16 if self.config.ballast else 1), self._check)

    def _final(self) -> None:
        """Check that the cluster has recovered: one leader, equal state, and successful clients."""
        leaders, applied = [], []
        staying = [machine for machine in self.machines if not machine.has_left]
        running = [machine.node for machine in staying if machine.node is not None]
        for machine in staying:
            if machine.node is None:
                self.sim.fail("liveness", "recovery", f"{machine.name} has no node")
                return
        for node in running:
            if node._kernel.settings.client or not node._kernel.log.is_local:
                state = node._kernel.log.digest()
                applied.append(0 if state is None else state[0])
                continue
            raft = raft_of(node)
            if raft is None:
                self.sim.fail("liveness", "recovery", f"{node.name} is not in the Raft group")
                return
            if raft.role is ElectionRole.LEADER:
                leaders.append(node)
            applied.append(raft.applied)
        if len(leaders) != 1:
            names = [node.name for node in leaders]
            self.sim.fail("liveness", "leader", f"leaders at the end: {names}")
            return
        if min(applied) < self._settled:
            self.sim.fail(
                "liveness", "views", f"applied {applied}, expected at least {self._settled}"
            )
        writes = [o for o in self.history if o.kind == "set" and o.called_ns >= self.config.tail_ns]
        if writes and not any(write.outcome == "ok" for write in writes):
            self.sim.fail("liveness", "service", "no config write succeeded in the quiet tail")
        for machine in staying:
            assert machine.node is not None
            accounts = machine.node.auth.accounts.list()
            self._checker.auth.final(machine.name, [account.name for account in accounts])
            alive = [m for m in machine.node.members() if m.state == MemberState.ALIVE]
            if len(alive) != len(running):
                names = [m.name for m in alive]
                self.sim.fail("liveness", "members", f"{machine.name} sees only {names} alive")

        kept = self._abandoned.keys() & self._checker.abandoned(self._nodes()).keys()
        if kept:
            names = [self._abandoned[token] for token in sorted(kept)]
            self.sim.fail("liveness", "sync.abandoned", f"locks are never released: {names}")

        if self.is_operated and self.sim.counts.get("ring.ReplicasLost"):
            self.sim.fail("safety", "operator.replicas", "the operator's actions lost keys")

        self._checker.workers.final(self.directories.values(), self._checker.oracle.sessions())
        applications = [machine for machine in staying if not machine.is_agent]
        if self.config.has_platform_events:
            serving = [machine.node for machine in applications if machine.node is not None]
            self._checker.platform.final(leaders[0], serving, "sim")
        if self.config.has_features:
            processes = {m.process: m.node for m in applications if m.process and m.node}
            self._checker.features.final(processes.items())
        self._final_store([machine.name for machine in applications], {})

    # One process.

    def start(self, node: int) -> None:
        if not self.machines[node].is_agent:  # Only its workers start an agent.
            self._spawn(node)

    def _spawn(self, node: int) -> None:
        machine = self.machines[node]
        if machine.running or machine.has_left or machine.stays_off:
            return
        if machine.is_client:
            machine.memory_disk = MemoryDisk()
        machine.end_requested = trio.Event()
        machine.should_leave = False
        process = machine.begin(self._hub)
        assert isinstance(process, ApplicationProcess)
        if self.config.front_ends and not machine.is_agent:
            process.application.front_end = self.config.front_ends[node]
        self.note(machine, "process", "Started")
        self._nursery.start_soon(process.run, lambda _: self._live(machine, process))

    async def _live(self, machine: Member, process: ApplicationProcess) -> None:
        """Run a node with its workload, and schedule a restart if it exits on its own."""
        if process.gate.dead:
            return  # It crashed at the very instant it started.
        machine.has_data_path = machine.number in self.config.data_paths
        services, workloads = self._application(machine, process)
        try:
            async with self._open(machine, process, services) as node, trio.open_nursery() as n:
                machine.node = node
                for each in workloads:
                    n.start_soon(each, node)
                if not machine.is_agent:
                    n.start_soon(Users(self, node, process, self._holdings).run)
                n.start_soon(self._depart, machine, process, node)
                why = await node.wait_failed()
                self.note(machine, "process", f"failed {why}")
                n.cancel_scope.cancel()
        except* StorageError as group:
            self.note(machine, "process", f"StorageError {group.exceptions[0]}")
            if not (machine.fsync_failed or machine.memory_disk.full):
                raise
        else:
            assert machine.fsync_failed or process.gate.dead, (
                "the node exited on its own although its disk is healthy"
            )
        self._end(machine, process)

    def _application(
        self, machine: Member, process: ApplicationProcess
    ) -> tuple[list[Service], list[Callable[[Node], Awaitable[None]]]]:
        """Return a process's services, and what it runs once its node is open."""
        if machine.is_agent:
            return [], [partial(self._check_agent_stays, machine)]
        service, workload = self._workload(machine, process)
        if self._release is None:
            return [service], [workload]
        users = ReleaseUsers(self._release, machine.number, process, self._checker.events)
        services = [service, users.service()] if self._can_serve(machine) else [service]
        # The other workloads have ended by the time that the release restarts a process.
        return services, [] if self._release.is_over else [workload, users.run]

    async def _check_agent_stays(self, machine: Member, node: Node) -> None:
        assert machine.worker is not None
        await machine.worker.wait_until_unwanted(node)
        self.sim.fail("liveness", "workers.agent", f"{machine.name} stops before its server")

    def _open(
        self, machine: Member, process: ApplicationProcess, services: Sequence[Service]
    ) -> AbstractAsyncContextManager[Node]:
        def observe(source: str, note: object) -> None:
            node = machine.node
            self.note(machine, source, note)
            if machine.process is process and not process.gate.dead and node is not None:
                self._checker.on_diagnostic(process, node, source, note)

        settings = self._settings(machine)
        attach = process.application.attach
        if machine.directory is not None:
            machine.worker = SimulatedWorker(
                machine.directory, machine, "agent" if machine.is_agent else "worker"
            )
            return machine.worker.open(settings, services, observe, attach)
        runtime = machine.runtime(process, observe)
        return open_in_runtime(
            runtime, settings, services, make_adapter=attach, attach_admin=attach_admin
        )

    def _workload(
        self, machine: Member, process: ApplicationProcess
    ) -> tuple[Service, Callable[[Node], Awaitable[None]]]:
        """Return a process's service and its workloads, other than the config and lock workload."""
        store = self.config.store
        service = shop = service_of(process, machine.number, self.call_checker)
        if machine.name in self._hub.inbound_denied:
            service = Service("visitor")  # It subscribes to events, but has no endpoints.
        events = self._event_users(machine, process)
        if events is not None:
            events.subscribe(service)
        if self.config.has_platform_events:
            subscribe_to_platform_events(service, process, self._checker.events)
        features = None
        if self.config.has_features:
            features = FeatureUsers(self, process, self._checker.features)
            features.declare(shop)
        tasks = TaskUsers(self, process, self._checker.tasks) if self.config.tasks_ns else None
        if tasks is not None:
            tasks.declare(shop)
        sagas = None
        if tasks is not None and self.config.sagas_ns:
            sagas = SagaUsers(self, process, self._checker.sagas)
            sagas.declare(shop)
        check_config = self._served_config.declare(shop, process)

        def is_over() -> bool:
            return self.sim.now >= self.network.horizon or machine.end_requested.is_set()

        async def mix_operations(history: BucketHistory, node: Node, name: str) -> None:
            impatience = Impatience(self, f"{process.name}.{process.boot}.{name}")
            await history.run(node, process.random(name), self.stop_ns, impatience.timeout)

        async def run(node: Node) -> None:
            async with trio.open_nursery() as nursery:
                if service is shop:
                    nursery.start_soon(check_config, node)
                if self.config.has_one_broken_link:
                    nursery.start_soon(LinkUsers(node, process, self._link_checker, is_over).run)
                if store is not None:
                    nursery.start_soon(StoreWorkload(self, store, node, process).run)
                # Near caches poll their keys several times a second, and a rollout takes minutes.
                if store is not None and not self.config.ballast:
                    nursery.start_soon(NearCacheUsers(self, store, node, process).run)
                if self._memory is not None and not self.config.ballast:
                    nursery.start_soon(mix_operations, self._memory, node, "memory")
                if events is not None:
                    nursery.start_soon(events.run, node)
                if features is not None:
                    nursery.start_soon(features.run, node)
                    nursery.start_soon(mix_operations, self._durable, node, "durable")
                if self.config.impatience:
                    nursery.start_soon(UpdateUsers(self, node, process, self._updates).run)
                if tasks is not None:
                    nursery.start_soon(tasks.run, node)
                if sagas is not None:
                    nursery.start_soon(sagas.run, node)
                if self.config.interventions_ns:
                    nursery.start_soon(intervene, self, node, process)
                if self.config.logins_ns:
                    users = AuthUsers(self, node, process, self._checker.auth, self._access_tokens)
                    nursery.start_soon(users.run)

        return service, run

    def _event_users(self, machine: Member, process: ApplicationProcess) -> EventUsers | None:
        def end() -> None:
            self.sim.after(0, lambda: self._end(machine, process))

        events = self.config.events
        if events is None:
            return None
        return EventUsers(self, events, process, self._checker.events, end)

    async def _depart(self, machine: Member, process: ApplicationProcess, node: Node) -> None:
        """Wait for a request to stop or leave, carry it out, and terminate the process."""
        await machine.end_requested.wait()
        if machine.should_leave:
            await node._kernel.shutdown.leave()
        else:
            await node._kernel.shutdown.stop()
        machine.has_left = machine.should_leave
        self.note(machine, "process", "Left" if machine.should_leave else "Stopped")
        self.crash(machine.number, silent=False)
        self.sim.after(RESTART_AFTER, lambda: self.start(machine.number))

    def _end(self, machine: Member, process: ApplicationProcess) -> None:
        """Restart a process that has exited on its own, as a supervisor would."""
        if machine.process is process and not process.gate.dead:
            self.crash(machine.number, silent=False)
            self.sim.after(RESTART_AFTER, lambda: self.start(machine.number))

    def _settings(self, machine: Member) -> Settings:
        config = self.config
        seeds = tuple(dict.fromkeys(f"{m.ip}:{PORT}" for m in self.machines[:SEEDS]))
        command_ttl = 2 * config.ttl if machine.directory is None else WORKER_COMMAND_TTL
        settings = Settings(
            name=machine.name,
            bind=f"{machine.ip}:{PORT}",
            seeds=seeds,
            cluster="sim",
            data_dir=Path(machine.name),
            gossip=config.gossip,
            raft=config.raft,
            sync=SyncSettings(ttl=config.ttl, command_ttl=command_ttl),
            event=EventSettings(platform=config.has_platform_events),
            shutdown=ShutdownSettings(grace_period=config.grace_period),
        )
        if config.store is not None:
            settings = settings.replace(ring=config.store.ring, kv=config.store.kv)
            settings = settings.replace(kv={"near_cache_staleness": STALENESS})
        if config.zones:
            settings = settings.replace(ring={"zone": config.zones[machine.number]})
        if machine.directory is not None:
            settings = settings.replace(
                name=machine.directory.path.name,
                data_dir=machine.directory.path,
                agent=machine.directory.agent is not machine,
                bind=f"{settings.bind}-{LAST_WORKER_PORT}",
                seeds=seeds if len(seeds) > 1 else (),
            )
        return final_settings(settings.replace(client=machine.is_client))

    def note(self, machine: SimulatedMachine, source: str, what: object) -> None:
        super().note(machine, source, what)
        if is_logged(what, "*.internal_error"):
            self.sim.fail("exception", machine.name, what.fields["traceback"])
        if is_logged(what, "kv.keys_saved") and self.kv is not None:
            node = self.machines[machine.number].node
            if node is not None and (core := core_of(node)) is not None:
                self.kv.saved(core.me)
        if is_logged(what, "node.handover_incomplete") and self.config.ballast:
            self.sim.fail("safety", "rollout.handover", f"{machine.name}: {what}")

    # Faults.

    def leader(self) -> int | None:
        found = []
        for machine in self.machines:
            raft = None if machine.node is None else raft_of(machine.node)
            if raft is not None and raft.role is ElectionRole.LEADER and machine.running:
                found.append((raft.term, machine.number))
        return max(found)[1] if found else None

    def crash(self, node: int, *, silent: bool) -> None:
        machine = self.machines[node]
        if machine.process is None or not machine.running:
            return
        crashed = machine.node
        self._kill(machine, silent=silent and machine.directory is None)
        if machine.directory is None:
            crash_disk(machine, machine.chance)
        self._check_disk(machine, crashed)

    def reboot(self, node: int, *, power: bool) -> Callable[[], None] | None:
        directory = self.machines[node].directory
        if directory is None:
            return None
        workers = [machine for machine in self.machines if machine.directory is directory]
        running = {machine: machine.node for machine in workers if machine.running}
        for machine in running:
            self._kill(machine, silent=power)
        if power:
            directory.disk.crash(workers[0].chance)
            directory.reboot()
            self._checker.workers.rebooted(directory)
        for machine, crashed in running.items():
            self._check_disk(machine, crashed)

        def start() -> None:
            for machine in workers:
                self.start(machine.number)

        return start

    def _kill(self, machine: Member, *, silent: bool) -> None:
        assert machine.process is not None
        machine.process.crash(silent=silent)
        self.note(machine, "process", "Crashed")
        core = None if machine.node is None else core_of(machine.node)
        if core is not None and self.kv is not None:
            self.kv.crashed(core.me)
        machine.node = None
        machine.worker = None
        if machine.directory is not None:
            self._checker.workers.exited(machine.directory, self._checker.oracle.sessions())

    def _check_disk(self, machine: Member, crashed: Node | None) -> None:
        if crashed is not None:
            self._checker.crashed(machine.name, crashed, machine.memory_disk.seen())

    def faulty_member(self, node: int) -> FaultyMember | None:
        machine = self.machines[node]
        if machine.node is None or machine.process is None:
            return None
        others = [NodeId(m.node.id) for m in self.machines if m is not machine and m.node]
        if not others:
            return None
        if self.kv is not None:
            self.kv.has_faulty_member = True
        kernel = machine.node._kernel
        return FaultyMember(
            machine.process.random("fuzz"),
            others,
            kernel.transport.links.send,
            membership=kernel.members.gossip,
            calls=kernel.calls,
            raft=raft_of(machine.node),
            core=core_of(machine.node),
            slot=place_of(b"p0")[0],
        )

    def transfer(self, to: int) -> None:
        leader = self.leader()
        target = self.machines[to].node
        if leader is not None and target is not None:
            node = self.machines[leader].node
            group = node._kernel.log.group if node is not None else None
            assert isinstance(group, MemberGroup)
            if not target._kernel.local.never_holds_log:
                group.consensus.transfer(NodeId(target.id))

    def break_link(self, node: int, fault: Fault) -> Callable[[], None] | None:
        machine, peer = self.machines[node], fault.number("peer")
        if peer == FOLLOWED and machine.node is not None:
            followed = machine.node._kernel.log.followed
            peer = next((m.number for m in self.machines if m.node and m.node.id == followed), peer)
        if peer < 0:
            peer = self.leader() or 0
        if peer == node:
            return None
        how = BREAKAGES[fault.number("how")]
        return self.network.break_link(self._hub, machine.name, self.machines[peer].name, how)

    def drop_connections(self, pairs: Sequence[tuple[int, int]], *, acknowledged: bool) -> None:
        for sender, receiver in pairs:
            names = self.machines[sender].name, self.machines[receiver].name
            self._hub.drop_connections(*names, acknowledged=acknowledged)

    def operate(self, number: int) -> None:
        chance = self.sim.random(f"operator {number}")
        operator = Operator(self, self.machines, chance, self.network.horizon)
        self._nursery.start_soon(operator.run)

    def roll_out(self, number: int) -> None:
        chance = self.sim.random(f"rollout {number}")
        rollout = Rollout(self, self.machines, chance, self.network.horizon, self.config.ballast)
        self._nursery.start_soon(rollout.run)

    def shut_down(self, number: int) -> None:
        chance = self.sim.random(f"shutdown {number}")
        shutdown = FullShutdown(
            self, self.machines, chance, self.network.horizon, self.config.ballast
        )
        self._nursery.start_soon(shutdown.run)

    def hang(self, node: int) -> Callable[[], None] | None:
        machine = self.machines[node]
        if machine.process is None or machine.node is None:
            return None
        application, group = machine.process.application, machine.node._kernel.log.group
        if application.hung_since is not None or group is None:
            return None
        application.hang()
        began, sessions = machine.process.clock.now(), list(group.sessions._own.values())

        def resume() -> None:
            for session in sessions:
                if session.has_leases and session.deadline > began + session.ttl:
                    detail = f"{machine.name} renewed session {session.id} while it was hung"
                    self.sim.fail("liveness", "sync.hung", detail)
            application.resume()

        return resume

    def stop(self, node: int) -> None:
        self.machines[node].end_requested.set()

    def leave(self, node: int) -> None:
        # If a seed leaves before the others have joined, they may wait for it forever.
        running = [machine.node for machine in self.machines if machine.node is not None]
        if all(other.statistics().ready for other in running):
            self.machines[node].should_leave = True
            self.machines[node].end_requested.set()
