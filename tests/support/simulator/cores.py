"""The `cores` layer: the cores, drivers and storage code of a node, run on the event heap.

With no trio tasks or sockets, this layer is 10 to 50 times faster than full nodes, so it can
explore deep protocol states and large groups. Races between tasks are left to the `node` layer.
"""

import gc
import traceback
from collections.abc import Sequence
from math import log10

from microos._base.types import LEAP, LEAP_INTERVAL, Address, Index, NodeId, Term
from microos._kernel.membership.ring_membership import STATE_RING, STATES
from microos._kernel.net.wire import Channel
from microos.config._state_machine import ConfigStateMachine
from microos.errors import RemoteProtocolError
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.state_machine import EventStateMachine
from microos.gossip.suspicion import SUSPICION_CEILING_FACTOR
from microos.raft.composite import ApplyResult, CompositeStateMachine
from microos.raft.effects import ProposalAppended
from microos.raft.entry import Configuration, ConfigurationChange, RaftEntry, SnapshotMark
from microos.raft.messages import InstallSnapshot
from microos.ring.core import StoreCore
from microos.ring.reports import RingMemberView
from microos.ring.ring import ReplicaOwner
from microos.sync._state_machine import LockStateMachine
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.machine import SimulatedMachine
from microos.testing._sim.simulation import SECOND
from tests.support.simulator.calls import HeapCalls
from tests.support.simulator.checkers.events import EventChecker
from tests.support.simulator.checkers.gossip import GossipChecker
from tests.support.simulator.checkers.membership import MembershipChecker
from tests.support.simulator.checkers.raft import RaftChecker
from tests.support.simulator.checkers.witness import Witness
from tests.support.simulator.fake_membership import FakeMembership
from tests.support.simulator.faulty_member import FaultyMember
from tests.support.simulator.gossip_driver import GOSSIP, LINK, SimGossipDriver, address_of
from tests.support.simulator.host import Host, node_id, node_name
from tests.support.simulator.layer import RESTART_AFTER, Layer
from tests.support.simulator.member import EPOCH, RAFT, HeapConsensus, Member
from tests.support.simulator.rings import Rings, SharingStateMachine
from tests.support.simulator.store_driver import HeapProposer, HeapStoreDriver
from tests.support.simulator.swarm import Config, Fault, StoreWorkloadConfig
from tests.support.simulator.workloads.cores_config import AGENT, Agent
from tests.support.simulator.workloads.cores_event import EventUsers
from tests.support.simulator.workloads.cores_store import StoreWorkload
from tests.support.simulator.workloads.store_history import place_of

FRAME_HEAD = 1
SAMPLE_EVERY = SECOND
ELECTED_WITHIN, SERVED_WITHIN = 10, 20
"""Time limits in the quiet tail, in election timeouts."""


class CoresSimulation(Layer):
    """One simulation run of the `cores` layer."""

    machines: Sequence[Host]

    def __init__(self, config: Config, plan: Sequence[Fault]) -> None:
        super().__init__(config, plan)
        host_count = max(config.nodes, config.members)
        self._number = {node_id(n): n for n in range(host_count)}
        self._at = {address_of(n): n for n in range(host_count)}
        self.machines = [Host(self, n, self._line(n)) for n in range(host_count)]
        self._gossips: list[SimGossipDriver | None] = [None] * host_count
        self._gossip = GossipChecker(self.sim, self._running_gossip)
        self._membership = MembershipChecker(self.sim, config.gossip.reconnect_timeout)
        self._departed: list[NodeId] = []
        self._leaving: dict[int, Index] = {}
        """For each leaving node, the index of the entry that removes it."""
        self._left: dict[int, None] = {}
        """Nodes that have learned of their removal and are never restarted."""
        self._members: list[Member | None] = [None] * config.nodes
        self._agents: list[Agent | None] = [None] * config.nodes
        self._witness = Witness(self.sim, self._running_agents)
        self._rings = Rings()
        self._ring = SharingStateMachine(self._rings)
        self._events, groups = EventStateMachine(), GroupStateMachine()
        self._event_checker = EventChecker(self.sim, groups)
        state_machines = (
            LockStateMachine(),
            ConfigStateMachine(),
            self._events,
            groups,
            self._ring,
        )
        oracle = CompositeStateMachine(EPOCH, state_machines)
        self._checker = RaftChecker(self.sim, oracle, self._committed)
        self._calls: list[HeapCalls | None] = [None] * config.nodes
        self._store_drivers: dict[ReplicaOwner, HeapStoreDriver] = {}
        """The store drivers of the running processes."""
        self._fake_membership: FakeMembership | None = None
        if config.store is not None and config.members < config.nodes:
            hosts = self.machines[: config.nodes]
            self._fake_membership = FakeMembership(self.sim, hosts, config.store, config.tail_ns)
        voters = tuple(node_id(n) for n in range(config.nodes))
        self._first_mark = SnapshotMark(Index(1), Term(1), Configuration(voters=voters))

    def _line(self, number: int) -> MachineClock:
        if number >= self.config.nodes:
            return MachineClock(self.sim, offset=number * SECOND)
        offset, ppm = self.config.offsets_ns[number], self.config.ppm[number]
        return MachineClock(self.sim, offset=offset, ppm=ppm)

    # The run.

    def run(self) -> None:
        """Run to completion or to the first failure, which is left in `sim.failure`."""
        config, sim = self.config, self.sim
        collecting = gc.isenabled()
        gc.disable()
        try:
            for n in range(len(self.machines)):
                sim.call_at(0, lambda n=n: self.start(n))  # type: ignore[misc]
            if config.members:
                sim.call_at(SAMPLE_EVERY, self._sample)
            self._schedule()
            sim.run(config.end_ns)
            if sim.failure is None:
                self._final()
        except AssertionError:
            sim.fail("safety", "assertion", traceback.format_exc())
        except Exception:
            sim.fail("exception", "cores", traceback.format_exc())
        finally:
            if collecting:
                gc.enable()

    def _committed(self, entry: RaftEntry, done: ApplyResult) -> None:
        self._witness.committed(entry, done)
        self._event_checker.committed(entry, done)
        if self.kv is not None:
            self.kv.moved(self._ring.state)

    def _settle(self) -> None:
        self._settled = self._checker.last_index

    def _enter_quiet_tail(self) -> None:
        super()._enter_quiet_tail()
        self._expect(ELECTED_WITHIN, self._one_leader)
        self._expect(SERVED_WITHIN, self._served)
        if self.config.members > self.config.nodes:
            # Permanently kill a member outside the Raft group. All others must detect it.
            last = len(self.machines) - 1
            self._departed.append(self.machines[last].id)
            self.crash(last, silent=True)
        self._gossip.settled_ns = self.sim.now + self._longest_suspicion()

    def _longest_suspicion(self) -> int:
        """Return how many nanoseconds a suspicion raised before the quiet tail may last."""
        gossip = self.config.gossip
        base = gossip.suspicion_factor * max(1.0, log10(len(self.machines))) * gossip.probe_interval
        return int((SUSPICION_CEILING_FACTOR * base + 4 * gossip.probe_interval) * SECOND)

    def _sample(self) -> None:
        self._gossip.sample()
        self.sim.after(SAMPLE_EVERY, self._sample)

    def _expect(self, timeouts: int, fulfilled: object) -> None:
        """Schedule a check after the given number of election timeouts, one possibly extended."""
        configured = self.config.raft.election_timeout_max
        rafts = [m.raft for m in self._members if m is not None and m.raft is not None]
        extended = max((raft.election_timeout for raft in rafts), default=0.0)
        wait = timeouts * configured + max(0.0, extended - configured)
        # A faulty member may have made the term jump, and the others catch up in steps.
        terms = [raft.term for raft in rafts] or [Term(0)]
        wait += (max(terms) - min(terms)) // LEAP * LEAP_INTERVAL
        at = self.config.tail_ns + int(wait * SECOND)
        if at < self.config.end_ns:
            self.sim.call_at(at, fulfilled)  # type: ignore[arg-type]

    def _one_leader(self) -> None:
        leaders = [m for m in self._members if m is not None and m.is_leader()]
        if not leaders:
            self.sim.fail(
                "liveness", "leader", f"no leader after {ELECTED_WITHIN} election timeouts"
            )

    def _served(self) -> None:
        since = self.config.tail_ns
        served = any(
            o.returned_ns is not None and o.called_ns >= since and o.returned_ns < self.stop_ns
            for o in self.history
        )
        if not served:
            self.sim.fail(
                "liveness", "service", f"no operation served in {SERVED_WITHIN} election timeouts"
            )

    def _final(self) -> None:
        self._witness.final(self.history)
        oracle = self._checker.oracle
        members = oracle.configuration.members()
        self._event_checker.final(
            [session for session, info in oracle.sessions().items() if info.node_id not in members]
        )
        if self.config.members:
            self._gossip.final(self._departed)
        voters = self._checker.oracle.configuration.voters
        self._final_calls()
        for number, member in enumerate(self._members):
            if number in self._left:
                continue
            if member is None or member.raft is None:
                self.sim.fail("liveness", "recovery", f"n{number} has not recovered")
                continue
            self._checker.final(member.host, member.state_machines)
            behind = self._settled - member.state_machines.applied
            if behind > 0 and member.host.id in voters:
                raft = member.raft
                detail = f"{raft.role} of term {raft.term}, commit {raft.commit}"
                self.sim.fail("liveness", "views", f"{member.host.name} lags by {behind}: {detail}")

    def _final_calls(self) -> None:
        """Check that the store and calls work again on all nodes."""
        running = {
            f"{host.name}.{host.boot}": float(host.gate.undisturbed_ns)
            for host in self.machines[: self.config.nodes]
        }
        inside = self._checker.oracle.configuration.members()
        self._final_store([node_name(node) for node in inside], running)
        for calls in self._calls:
            if calls is not None:
                calls.check()

    # For hosts.

    def deliver(self, to: NodeId, data: bytes, sender: NodeId) -> None:
        number = self._number[to]
        host = self.machines[number]
        host.gate(lambda: self._receive(number, data, sender))

    def _receive(self, number: int, data: bytes, sender: NodeId) -> None:
        self.sim.trace("frame", self.machines[number].name, sender[-2:], data)
        try:
            self._handle(number, data[:FRAME_HEAD], data[FRAME_HEAD:], sender)
        except RemoteProtocolError:
            if not self.machines[self._number[sender]].is_faulty:
                raise

    def _handle(self, number: int, kind: bytes, body: bytes, sender: NodeId) -> None:
        if kind in (GOSSIP, LINK):
            gossip = self._gossips[number]
            if gossip is not None and gossip.is_alive():
                gossip.take(kind, body, sender)
            return
        member, agent = self._members[number], self._agents[number]
        if kind == RAFT and member is not None:
            member.receive(body, sender)
        elif kind == AGENT and agent is not None:
            agent.receive(body, sender)

    def deliver_snapshot(
        self, to: NodeId, data: bytes, message: InstallSnapshot, sender: NodeId
    ) -> bool:
        number = self._number[to]
        host, member = self.machines[number], self._members[number]
        if host.gate.dead or member is None or member.raft is None:
            return False
        self.sim.sometimes("raft.snapshot_sent")
        host.gate(lambda: member.arrived(data, message, sender))
        return True

    def is_up(self, node_id: NodeId) -> bool:
        return node_id in self._number and not self.machines[self._number[node_id]].gate.dead

    @property
    def has_faulty_member(self) -> bool:
        return any(machine.is_faulty for machine in self.machines)

    # For calls and the store.

    def _store_cores(self) -> dict[ReplicaOwner, StoreCore]:
        return {owner: driver.core for owner, driver in self._store_drivers.items()}

    def calls_of(self, node_id: NodeId) -> HeapCalls | None:
        calls = self._calls[self._number[node_id]]
        return calls if calls is not None and calls.is_alive() else None

    def is_silent_node(self, node_id: NodeId) -> bool:
        return self.machines[self._number[node_id]].silent

    def _views(self, number: int) -> tuple[RingMemberView, ...]:
        """Return the members as node `number` sees them."""
        if self._fake_membership is not None:
            return self._fake_membership.views(number)
        gossip = self._gossips[number]
        if gossip is None:
            return ()
        return tuple(
            RingMemberView(
                m.node_id,
                m.boot,
                m.incarnation,
                STATES[m.state],
                m.since,
                zone=self.config.zone(self._number[m.node_id]),
                in_sync_epoch=int.from_bytes(dict(m.states).get(STATE_RING, b"")),
            )
            for m in gossip.gossip.members()
            if self._number.get(m.node_id, self.config.nodes) < self.config.nodes
        )

    def _announce_in_sync(self, host: Host, epoch: int) -> None:
        """Announce to all nodes that a process's replicas are in sync as of a ring epoch."""
        gossip = self._gossips[host.number]
        if self._fake_membership is not None:
            self._fake_membership.report_in_sync(host, epoch)
        elif gossip is not None:
            gossip.update(lambda core, now: core.set_state(STATE_RING, epoch.to_bytes(8), now))

    # For gossip.

    def gossip_at(self, address: Address) -> SimGossipDriver | None:
        number = self._at.get(address)
        gossip = None if number is None else self._gossips[number]
        return gossip if gossip is not None and gossip.is_alive() else None

    def gossip_of(self, node_id: NodeId) -> SimGossipDriver | None:
        return (
            self.gossip_at(address_of(self._number[node_id])) if node_id in self._number else None
        )

    def is_silent(self, address: Address) -> bool:
        number = self._at.get(address)
        return number is None or self.machines[number].silent

    def _running_gossip(self) -> list[SimGossipDriver]:
        return [r for r in self._gossips if r is not None and r.is_alive()]

    def note(self, machine: SimulatedMachine, source: str, what: object) -> None:
        super().note(machine, source, what)
        if source == "gossip":
            self._gossip.on_diagnostic(machine.name, what)
            self._membership.on_diagnostic(machine.name, machine.boot, what)

    def restart(self, number: int) -> None:
        """Restart a process that has exited on its own, as a supervisor would."""
        fault = Fault(self.sim.now, "crash", {"node": number, "for_ns": RESTART_AFTER})
        self.sim.after(0, lambda: self._restart(fault))

    def _restart(self, fault: Fault) -> None:
        number = fault.number("node")
        self.crash(number, silent=False)
        self.sim.after(RESTART_AFTER, lambda: self.start(number))

    def trigger(self, node: int, point: str) -> None:
        if node in self._leaving:
            self._end_if_removed(node)
        super().trigger(node, point)

    def _running_agents(self) -> list[Agent]:
        return [a for a in self._agents if a is not None and not a.host.gate.dead]

    # Faults.

    def leader(self) -> int | None:
        found = [
            (m.raft.term, n) for n, m in enumerate(self._members) if m and m.raft and m.is_leader()
        ]
        return max(found)[1] if found else None

    def start(self, node: int) -> None:
        host = self.machines[node]
        if not host.gate.dead or node in self._left:
            return
        host.start()
        if node < self.config.members:
            self._gossips[node] = SimGossipDriver(host, self, self.config.gossip)
        if node >= self.config.nodes:
            return
        state_machine = SharingStateMachine(self._rings)
        member = Member(host, self._checker, self._first_mark, state_machine)
        self._members[node] = member
        agent = self._agents[node] = Agent(self, host, member)
        if self.config.events is not None:
            EventUsers(self, self.config.events, agent, self._event_checker, self._events)
        if self.config.store is not None:
            self._start_store(host, member, agent, state_machine, self.config.store)

    def _start_store(
        self,
        host: Host,
        member: Member,
        agent: Agent,
        state_machine: SharingStateMachine,
        store: StoreWorkloadConfig,
    ) -> None:
        number = host.number
        assert self.kv is not None
        if self._fake_membership is not None:
            self._fake_membership.forget(number)
        calls = self._calls[number] = HeapCalls(host, self)
        driver = HeapStoreDriver(
            member,
            calls,
            state_machine,
            self._rings,
            store.kv,
            views=lambda: self._views(number),
            report_in_sync=lambda epoch: self._announce_in_sync(host, epoch),
        )
        self._store_drivers[driver.core.me] = driver
        driver.proposer = HeapProposer(
            agent, state_machine, store.ring, lambda: self._views(number)
        )
        StoreWorkload(self, store, host, driver, calls)

    def faulty_member(self, node: int) -> FaultyMember | None:
        host, member = self.machines[node], self._members[node]
        if member is None or member.raft is None:
            return None
        gossip, calls = self._gossips[node], self._calls[node]

        def send(to: NodeId, channel: Channel, body: bytes) -> None:
            if channel is Channel.RAFT:
                member._send(to, channel, body)
            elif channel is Channel.GOSSIP and gossip is not None:
                gossip._send_frame(to, channel, body)
            elif channel in (Channel.RPC, Channel.STORE) and calls is not None:
                calls._send_frames(to, channel, [body])

        driver = self._store_drivers.get(ReplicaOwner(host.id, host.boot_id))
        return FaultyMember(
            host.random("fuzz"),
            [node_id(n) for n in range(self.config.nodes) if n != node],
            send,
            membership=gossip,
            calls=calls,
            raft=member.raft,
            core=None if driver is None else driver.core,
            slot=place_of(b"p0")[0],
        )

    def crash(self, node: int, *, silent: bool) -> None:
        host = self.machines[node]
        if host.gate.dead:
            return
        gossip, self._gossips[node] = self._gossips[node], None
        host.crash(silent=silent)
        if gossip is not None:
            gossip.end(silent=silent)
        if node < self.config.nodes:
            self._members[node] = self._agents[node] = None
            self._crash_store(host, silent=silent)

    def _crash_store(self, host: Host, *, silent: bool) -> None:
        calls, self._calls[host.number] = self._calls[host.number], None
        if calls is not None and self.kv is not None:
            calls.end(silent=silent)
            owner = ReplicaOwner(host.id, host.boot_id)
            del self._store_drivers[owner]
            self.kv.crashed(owner)

    def _leading(self) -> HeapConsensus | None:
        leader = self.leader()
        member = None if leader is None else self._members[leader]
        return None if member is None else member.consensus

    def transfer(self, to: int) -> None:
        consensus = self._leading()
        if consensus is not None:
            consensus.transfer(node_id(to))

    def change(self, node: int, number: int) -> None:
        """Have the leader add or demote one or more members.

        A demoted voter becomes a learner, because it still needs the log.
        """
        member = self._members[node]
        if member is None or member.consensus is None:
            return
        configuration = member.state_machines.configuration
        voters = configuration.voters
        candidates = [node_id(n) for n in range(self.config.nodes) if n not in self._leaving]
        outside = [node for node in candidates if node not in voters]
        inside = sorted(voters)
        demoted = inside[number % len(inside)]
        joining = outside[number // 16 % len(outside)] if outside else None
        change = ConfigurationChange(add_learners=(demoted,))
        if joining is not None:
            choices = (
                ConfigurationChange(add_voters=(joining,)),
                ConfigurationChange(add_voters=(joining,), add_learners=(demoted,)),
                ConfigurationChange(add_learners=(joining,)),
                ConfigurationChange(add_voters=tuple(outside)),
            )
            change = choices[number // 256 % len(choices)]
        elif len(inside) <= 2:
            return
        if isinstance(member.consensus.change(change), ProposalAppended):
            self.sim.sometimes("raft.change_proposed")

    def leave(self, node: int) -> None:
        """Have the leader remove a member, which exits permanently once it finds out."""
        consensus = self._leading()
        if consensus is None:
            return
        outcome = consensus.change(ConfigurationChange(remove=(node_id(node),)))
        if isinstance(outcome, ProposalAppended):
            self._leaving[node] = outcome.last

    def _end_if_removed(self, number: int) -> None:
        member = self._members[number]
        if member is None or member.state_machines.applied < self._leaving[number]:
            return
        if member.host.id not in member.state_machines.configuration.members():
            self._left[number] = None
            self._departed.append(member.host.id)
            self.sim.sometimes("raft.decommissioned")
            self.sim.after(0, lambda: self.crash(number, silent=False))
