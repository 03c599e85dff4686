"""The base class of the simulation layers: a cluster of machines subjected to a fault plan."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from microos._base.telemetry.log_record import kind_of
from microos._base.types import Index
from microos._kernel.consensus.feed.streamer import FEED_WAIT, RESEND_AFTER
from microos.ring.core import StoreCore
from microos.ring.ring import ReplicaOwner
from microos.testing._sim.machine import SimulatedMachine
from microos.testing._sim.network import SimulatedNetwork
from microos.testing._sim.simulation import FAULT, SECOND, Simulation, exponential
from tests.support.simulator.checkers.calls import CallChecker
from tests.support.simulator.checkers.kv import KvChecker
from tests.support.simulator.columns import Columns
from tests.support.simulator.disk_faults import set_disk_fault
from tests.support.simulator.faulty_member import FaultyMember
from tests.support.simulator.swarm import (
    LEADER,
    RELEASES,
    Config,
    Fault,
    tail_fault_profile,
    with_quiet_tail,
)
from tests.support.simulator.workloads.store_history import keys_of

CRASH_WITHIN = 5
"""A triggered crash happens within this many mean sync times."""

RESTART_AFTER = SECOND
SERVED_AT_THE_END = 3 * SECOND // 2
"""In the last this many nanoseconds of the workload, every KV operation and call must succeed."""


class Layer:
    """One simulation run."""

    machines: Sequence[SimulatedMachine]

    extra_keys: Sequence[bytes] = ()
    """The keys that only this layer's workloads use."""

    def __init__(self, config: Config, plan: Sequence[Fault]) -> None:
        self.config = config
        self.sim = Simulation(config.seed)
        self.network = SimulatedNetwork(self.sim, config.fault_profile)
        self.network.horizon = config.tail_ns
        zones = {f"n{number}": zone for number, zone in enumerate(config.zones)}
        self.network.separate(zones, config.distance_ns)
        self.columns = Columns(self.sim)
        self.faults: list[Fault] = []
        """All faults applied so far, including triggered ones. This list is a valid plan."""
        self.history: list[Any] = []
        """The history of config and lock operations. The element type depends on the layer."""
        self._plan = plan
        self.is_operated = any(fault.kind in ("operator", "rollout") for fault in plan)
        """Whether nodes are only ever stopped and started by an operator."""
        self._trigger_chance = self.sim.random("triggers")
        self._fuzz_chance = self.sim.random("fuzz")
        self._faulty: dict[tuple[int, int], FaultyMember] = {}
        """The faulty members, by node and boot."""
        self.call_checker = CallChecker(self.sim)
        self.kv: KvChecker | None = None
        if config.store is not None:
            self.kv = KvChecker(
                self.sim, [*keys_of(config.store), *self.extra_keys], self._store_cores
            )
        self.stop_ns = config.end_ns - min(3 * SECOND, (config.end_ns - config.tail_ns) // 3)
        """When the clients stop."""
        self._settled = Index(0)
        """The last index that every member must have applied at the end."""

    def run(self) -> None:
        """Run to completion or to the first failure, which is left in `sim.failure`."""
        raise NotImplementedError

    def _store_cores(self) -> Mapping[ReplicaOwner, StoreCore]:
        """Return the store cores of all running processes."""
        raise NotImplementedError

    def _schedule(self) -> None:
        """Schedule the planned faults and the start of the quiet tail."""
        self.plan(self._plan)
        self.sim.call_at(self.config.tail_ns, self._enter_quiet_tail, FAULT)
        travel = int(2 * self.config.raft.election_timeout_max * SECOND)
        # Cron, consumers and retention never stop, and clients get their entries only in batches.
        if self.config.layer == "node":
            travel += int((FEED_WAIT + RESEND_AFTER) * SECOND)
        self.sim.call_at(self.config.end_ns - travel, self._settle)

    def _settle(self) -> None:
        """Record the commit index while every member still has time to apply it."""
        raise NotImplementedError

    def operations(self) -> int:
        """Return the number of operations in all histories."""
        asked = len(self.kv.history) if self.kv is not None else 0
        return len(self.history) + asked + len(self.call_checker.history)

    def note(self, machine: SimulatedMachine, source: str, what: object) -> None:
        """Record a diagnostic event from a machine's current process."""
        self.columns.add(machine.name, machine.boot, source, what)
        kind = what.partition(" ")[0] if isinstance(what, str) else kind_of(what)
        self.sim.sometimes(f"{source}.{kind}")
        self.sim.trace("note", machine.name, f"{source}.{kind}")

    def _enter_quiet_tail(self) -> None:
        """Enter the quiet tail: clear all faults and start all nodes."""
        timeout = int(self.config.raft.election_timeout_max * SECOND)
        self.network.clear_faults(tail_fault_profile(timeout))
        self.config = with_quiet_tail(self.config, timeout)
        for machine in self.machines:
            for kind in ("stall", "full", "sync_error"):
                set_disk_fault(machine, kind, False)
            machine.gate.slow(0)
            machine.gate.resume()
            self.start(machine.number)
        self.columns.add("-", 0, "fault", "quiet tail")

    def _final_store(self, nodes: Sequence[str], undisturbed_ns: Mapping[str, float]) -> None:
        """Check that the KV store and calls have recovered.

        Args:
            nodes: Names of the nodes that have not left.
            undisturbed_ns: Maps each running process (node and boot) to the end of its last fault.
                Its operations must have met their deadlines.
        """
        if self.kv is not None:
            since = self.stop_ns - SERVED_AT_THE_END
            self.kv.overdue(undisturbed_ns)
            self.kv.final(since, nodes)
            self.call_checker.final(since, undisturbed_ns)

    # The effects of faults on nodes.

    def leader(self) -> int | None:
        """Return the Raft leader with the highest term."""
        raise NotImplementedError

    def start(self, node: int) -> None:
        """Start a node, unless it is already running or has left permanently."""
        raise NotImplementedError

    def crash(self, node: int, *, silent: bool) -> None:
        """Kill a node's process and, if `silent`, its machine too."""
        raise NotImplementedError

    def reboot(self, node: int, *, power: bool) -> Callable[[], None] | None:
        """Kill all workers of a node's host, and return what starts them (`node` layer only).

        Args:
            power: Whether the host loses power, rather than only its processes.
        """
        return None

    def transfer(self, to: int) -> None:
        """Transfer leadership to a node."""
        raise NotImplementedError

    def leave(self, node: int) -> None:
        """Make a node leave the cluster permanently."""
        raise NotImplementedError

    def stop(self, node: int) -> None:
        """Stop a node gracefully (`node` layer only)."""

    def break_link(self, node: int, fault: Fault) -> Callable[[], None] | None:
        """Break one of a node's links and return a function that repairs it (`node` layer only)."""
        return None

    def drop_connections(self, pairs: Sequence[tuple[int, int]], *, acknowledged: bool) -> None:
        """Silently drop the open connections of (sender, receiver) pairs (`node` layer only)."""

    def hang(self, node: int) -> Callable[[], None] | None:
        """Block an application's event loop and return its resume function (`node` layer only)."""
        return None

    def operate(self, number: int) -> None:
        """Run a simulated operator until the quiet tail (`node` layer only).

        Args:
            number: Seeds the operator's decisions.
        """

    def roll_out(self, number: int) -> None:
        """Replace every node, gated only by readiness (`node` layer only).

        Args:
            number: Seeds the order and manner of the replacements.
        """

    def shut_down(self, number: int) -> None:
        """Stop all nodes gracefully, and start all but one again (`node` layer only).

        Args:
            number: Seeds the order and spacing of the stops, and which node stays off.
        """

    def change(self, node: int, number: int) -> None:
        """Change the Raft configuration. The `node` layer leaves this to the autopilot."""

    def faulty_member(self, node: int) -> FaultyMember | None:
        """Create a `FaultyMember` for a node's current process.

        Returns None if the node is still starting, or no other node is running.
        """
        return None

    # Faults.

    def _fuzz(self, machine: SimulatedMachine, pause: int, until: int) -> None:
        """Have a process send random messages every `pause` nanoseconds on average until
        `until`.
        """
        key = machine.number, machine.boot
        if machine.running and key not in self._faulty:
            made = self.faulty_member(machine.number)
            if made is not None:
                self._faulty[key] = made
        member, now = self._faulty.get(key), self.sim.now
        if member is not None:
            member.is_active = now < until
            if member.is_active:
                machine.gate(member.send_random_message)
        if now < until:
            later = now + 1 + exponential(self._fuzz_chance.getrandbits(64), pause)
            self.sim.call_at(min(later, until), lambda: self._fuzz(machine, pause, until))

    def trigger(self, node: int, point: str) -> None:
        """With a small probability, crash a node shortly after this critical step."""
        ppm = self.config.triggers_ppm
        if ppm and self._trigger_chance.randrange(1_000_000) < ppm:
            later = self._trigger_chance.randrange(CRASH_WITHIN * self.config.sync_ns)
            lasts = self._trigger_chance.randrange(1, SECOND)
            what: dict[str, int | list[int]] = {"node": node, "for_ns": lasts}
            self.plan([Fault(self.sim.now + later, "crash", what)])
            self.sim.sometimes(f"trigger.{point}")

    def plan(self, faults: Sequence[Fault]) -> None:
        """Schedule faults."""
        for fault in faults:
            self.sim.call_at(fault.at_ns, lambda fault=fault: self._apply(fault), FAULT)  # type: ignore[misc]

    def _apply(self, fault: Fault) -> None:
        """Inject a fault and schedule its end. No fault starts during the quiet tail."""
        if self.sim.now >= self.network.horizon:
            return
        self.faults.append(fault)
        self.columns.add("-", 0, "fault", fault)
        self.sim.sometimes(f"fault.{fault.kind}")
        self.sim.trace("fault", fault.kind, str(fault.what))
        undo = self._begin(fault)
        if undo is not None:
            self.sim.call_at(self.sim.now + fault.number("for_ns"), undo, FAULT)

    def _begin(self, fault: Fault) -> Callable[[], None] | None:
        """Inject a fault and return the function that undoes it."""
        node = fault.number("node")
        if node == LEADER:
            found = self.leader()
            if found is None:
                return None
            node = found
        machine = self.machines[node]
        match fault.kind:
            case "cut":
                return self._cut_links([(fault.number("from"), fault.number("to"))])
            case "link":
                return self.break_link(node, fault)
            case "partition":
                return self._cut_links(self._between(fault.numbers("side")))
            case "isolate" | "forget":
                pairs = self._between([node])
                one_way = fault.number("one_way")
                if one_way:
                    pairs = [pair for pair in pairs if pair[one_way - 1] == node]
                if fault.kind == "isolate":
                    return self._cut_links(pairs)
                self.drop_connections(pairs, acknowledged=bool(fault.number("acknowledged")))
            case "bridge":
                side = fault.numbers("side")
                return self._cut_links([p for p in self._between(side) if node not in p])
            case "clog":
                until = min(self.network.horizon, self.sim.now + fault.number("for_ns"))
                for other in range(self.config.nodes):
                    if other != node:
                        self.network.clog(machine.name, f"n{other}", until)
            case "crash":
                self.crash(node, silent=bool(fault.number("silent")))
                return lambda: self.start(node)
            case "reboot":
                return self.reboot(node, power=bool(fault.number("power")))
            case "stop":
                self.stop(node)
            case "leave":
                self.leave(node)
            case "hang":
                return self.hang(node)
            case "pause":
                machine.gate.pause()
                return lambda: machine.gate.resume()
            case "slow":
                machine.gate.slow(fault.number("delay_ns"))
                return lambda: machine.gate.slow(0)
            case "stall" | "full":
                set_disk_fault(machine, fault.kind, True)
                return lambda: set_disk_fault(machine, fault.kind, False)
            case "sync_error":
                set_disk_fault(machine, fault.kind, True)
            case "fuzz":
                machine.is_faulty = True
                until = min(self.network.horizon, self.sim.now + fault.number("for_ns"))
                self._fuzz(machine, fault.number("pause_ns"), until)
            case "wall":
                machine.machine_clock.wall_offset += fault.number("jump_ns")
            case "transfer":
                self.transfer(fault.number("to"))
            case "operator":
                self.operate(fault.number("number"))
            case "rollout":
                self.roll_out(fault.number("number"))
            case "shutdown":
                self.shut_down(fault.number("number"))
            case "change":
                self.change(node, fault.number("number"))
            case kind if kind in RELEASES:
                pass  # The processes have started with it.
            case _:
                raise ValueError(f"expected a known kind of fault, got {fault.kind!r}")
        return None

    def _between(self, side: Sequence[int]) -> list[tuple[int, int]]:
        others = [n for n in range(self.config.nodes) if n not in side]
        return [pair for a in side for b in others for pair in ((a, b), (b, a))]

    def _cut_links(self, pairs: Sequence[tuple[int, int]]) -> Callable[[], None]:
        for a, b in pairs:
            self.network.cut(f"n{a}", f"n{b}")

        def undo() -> None:
            for a, b in pairs:
                self.network.restore(f"n{a}", f"n{b}")

        return undo
