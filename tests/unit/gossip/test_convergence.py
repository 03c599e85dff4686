"""Clusters of gossip cores on virtual time, with faults."""

from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.types import Incarnation, NodeId
from microos.gossip import diagnostics, updates
from microos.gossip.core import Gossip
from microos.gossip.members import MemberState
from microos.gossip.messages import GossipSender, LeftUpdate
from microos.settings import GossipSettings
from tests.unit.gossip.network import Process, Simulation, address, alive, member, present

pytestmark = pytest.mark.system

GOSSIP_SPREAD = 8 * 0.2
"""Seconds for gossip to reach 50 nodes: ceil(log2(n) + 2) gossip intervals."""


def ready(size: int, *, seed: int | None = None, seeds: int = 1, loss: float = 0.0) -> Simulation:
    sim = Simulation(seed, loss=loss)
    sim.checked = size <= 10
    sim.cluster(size, seeds=seeds)
    sim.run_until(sim.agree, 10.0)
    return sim


@pytest.mark.sim
@pytest.mark.parametrize("size", [2, 3, 5, 50])
def test_nodes_started_together_find_each_other(size: int) -> None:
    sim = Simulation()
    sim.checked = size <= 10

    sim.cluster(size)
    sim.run_until(sim.agree, 2.0)
    sim.run(5.0)

    assert sim.agree()
    assert sim.same()
    assert not sim.diagnostics(diagnostics.MemberSuspected)


@pytest.mark.sim
def test_record_reaches_fifty_nodes_within_gossip_time_plus_one_second() -> None:
    sim = ready(50)
    first = sim.running[0]

    for size in (300, 70_000):
        body = bytes(size)
        sim.do(first, partial(_announce, body))
        sim.run_until(partial(_all_hold, sim, first, body), GOSSIP_SPREAD + 1.0)


def _announce(body: bytes, core: Gossip, now: float) -> None:
    core.announce(body, now)


def _all_hold(sim: Simulation, owner: Process, body: bytes) -> bool:
    return all(member(process, owner).record == body for process in sim.running)


@pytest.mark.sim
def test_join_exchanges_records_in_both_directions() -> None:
    sim = Simulation()
    one, other = sim.start(0), sim.start(1)
    sim.do(one, lambda core, now: core.announce(b"early", now))
    sim.do(other, lambda core, now: core.announce(b"also early", now))

    sim.do(other, lambda core, now: core.join([address(0)], now))
    sim.run(1.0)
    sim.do(one, lambda core, now: core.announce(b"late", now))
    sim.run(1.0)

    assert member(other, one).record == b"late"
    assert member(one, other).record == b"also early"


@pytest.mark.sim
@pytest.mark.parametrize("fresh", [False, True], ids=["same-identity", "new-identity"])
def test_cluster_recovers_after_all_seeds_restart(fresh: bool) -> None:
    sim = ready(9, seeds=3)
    sim.run(5.0)

    for seed in sim.running[:3]:
        sim.crash(seed)
    for index in range(3):
        node = f"fresh-{index}" if fresh else f"node-{index:03}"
        sim.start(index, seeds=range(3), node=node)

    sim.run_until(lambda: sim.agree() and sim.same(), 10.0)
    assert len(sim.running) == 9


@pytest.mark.sim
def test_remaining_nodes_find_seeds_that_return_late() -> None:
    sim = ready(6, seeds=2)
    for seed in sim.running[:2]:
        sim.crash(seed, host_down=True)
    sim.run(120.0)

    for index in range(2):
        sim.start(index, seeds=range(2), node=f"late-{index}")

    sim.run_until(sim.agree, 10.0)


@pytest.mark.sim
@pytest.mark.parametrize(("host_down", "within"), [(False, 0.5), (True, 12.0)])
def test_crash_is_reported_once_on_every_other_node(host_down: bool, within: float) -> None:
    sim = ready(5)
    sim.run(5.0)
    victim = sim.running[2]

    sim.crash(victim, host_down=host_down)
    sim.run_until(sim.agree, within)
    sim.run(10.0)

    deaths = [
        (process.me.node_id, diagnostic.node_id)
        for process in sim.running
        for _, diagnostic in process.diagnostics
        if isinstance(diagnostic, diagnostics.MemberDied)
    ]
    assert sorted(deaths) == [(process.me.node_id, victim.me.node_id) for process in sim.running]


@pytest.mark.sim
def test_leave_is_never_reported_as_a_death() -> None:
    sim = ready(10)
    leaver = sim.running[3]

    sim.do(leaver, lambda core, now: core.leave(now))
    sim.run(0.1)
    assert diagnostics.LeaveCompleted(3) in sim.diagnostics(diagnostics.LeaveCompleted)
    leaver.running = False
    sim.run(30.0)

    assert {member(p, leaver).state for p in sim.running} == {MemberState.LEFT}
    assert len(sim.diagnostics(diagnostics.MemberLeft)) == 9
    assert not sim.diagnostics(diagnostics.MemberDied)
    assert not sim.diagnostics(diagnostics.MemberSuspected)


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_twenty_percent_packet_loss_causes_no_death(seed: int) -> None:
    sim = ready(10, seed=seed, loss=0.2)
    sim.checked = False

    sim.run(120.0)

    assert not sim.diagnostics(diagnostics.MemberDied)
    assert sim.agree()


@pytest.mark.sim
@pytest.mark.slow
def test_loss_jitter_and_pauses_cause_no_death_in_a_thousand_intervals() -> None:
    sim = ready(6)
    sim.checked = False
    sim.loss, sim.jitter = 0.1, 0.05
    interval = sim.settings.probe_interval

    for turn in range(100):
        paused = sim.running[turn % 6]
        sim.pause(paused, 3.0 * interval)
        sim.run(10.0 * interval)
        assert all(paused.me.node_id in alive(process) for process in sim.running)

    assert sim.diagnostics(diagnostics.SelfAccused)
    assert not sim.diagnostics(diagnostics.MemberDied)


@pytest.mark.sim
@pytest.mark.parametrize(("size", "cut"), [(3, 1), (5, 2), (20, 10)])
def test_partition_heals_without_intervention(size: int, cut: int) -> None:
    sim = ready(size)
    sides = sim.running[:cut], sim.running[cut:]
    sim.split(*sides)
    sim.run(60.0)
    assert {len(present(p)) for p in sides[0]} == {cut}
    assert {len(present(p)) for p in sides[1]} == {size - cut}
    suspected = len(sim.diagnostics(diagnostics.MemberSuspected))

    sim.heal()
    sim.run_until(sim.agree, 10.0)
    sim.run(10.0)

    assert sim.agree()
    assert sim.same()
    # Each accused node raises its incarnation before the tables merge, so few are suspected.
    assert len(sim.diagnostics(diagnostics.MemberSuspected)) - suspected <= size


@pytest.mark.sim
@pytest.mark.parametrize("cut", [3.0, 10.0, 25.0])
@pytest.mark.seeds(1)
def test_suspicions_of_a_partitioned_node_clear_soon_after_healing(cut: float, seed: int) -> None:
    sim = ready(30, seed=seed)
    sim.split(sim.running[1:], sim.running[:1])
    sim.run(cut)
    sim.heal()
    died = len(sim.diagnostics(diagnostics.MemberDied))

    sim.run_until(sim.agree, 5.0)
    sim.run(60.0)

    assert sim.agree()
    assert len(sim.diagnostics(diagnostics.MemberDied)) == died


@pytest.mark.sim
@pytest.mark.parametrize("cut", [8.0, 12.0])
def test_node_never_loses_members_of_its_own_side(cut: float) -> None:
    sim = ready(40)
    sides = sim.running[::2], sim.running[1::2]
    sim.split(*sides)
    sim.run(cut)
    sim.heal()
    sim.run_until(sim.agree, 5.0)
    sim.run(20.0)

    for side in sides:
        names = {process.me.node_id for process in side}
        died = {
            n.node_id
            for p in side
            for _, n in p.diagnostics
            if isinstance(n, diagnostics.MemberDied)
        }
        assert not died & names


@pytest.mark.sim
def test_paused_node_refutes_and_accuses_no_other_node() -> None:
    sim = ready(7)
    sim.run(5.0)
    paused = sim.running[2]

    # Each node probes the others in random order, so a short pause may go unnoticed.
    paused.paused = True
    sim.run(2.5)
    sim.run_until(lambda: bool(sim.diagnostics(diagnostics.MemberSuspected)), 12.0)
    sim.resume(paused)
    sim.run(12.0)

    accusers = {diagnostic.by for diagnostic in sim.diagnostics(diagnostics.MemberSuspected)}
    assert any(
        isinstance(diagnostic, diagnostics.GossipStalled) for _, diagnostic in paused.diagnostics
    )
    assert any(
        isinstance(diagnostic, diagnostics.SelfAccused) for _, diagnostic in paused.diagnostics
    )
    assert paused.me.node_id not in accusers
    assert not sim.diagnostics(diagnostics.MemberDied)
    assert sim.agree()


@pytest.mark.sim
@pytest.mark.slow
def test_stalling_nodes_do_not_accuse_healthy_nodes() -> None:
    sim = ready(12)
    stalling = sim.running[:3]
    sim.checked = False

    for _ in range(7):
        for process in stalling:
            sim.pause(process, 8.0)
        sim.run(9.0)
    sim.run(15.0)

    victims = {diagnostic.node_id for diagnostic in sim.diagnostics(diagnostics.MemberSuspected)}
    assert victims <= {process.me.node_id for process in stalling}
    assert sim.agree()


@pytest.mark.sim
def test_restart_replaces_the_old_process_immediately_without_suspicion() -> None:
    sim = ready(6)
    sim.run(5.0)

    again = sim.restart(sim.running[3])
    sim.run_until(lambda: all(member(p, again).boot == again.me.boot for p in sim.running), 1.0)
    suspected = len(sim.diagnostics(diagnostics.MemberSuspected))
    sim.run(10.0)

    assert len(sim.diagnostics(diagnostics.MemberSuspected)) == suspected
    assert sim.agree()


@pytest.mark.sim
def test_anti_entropy_delivers_updates_that_gossip_lost() -> None:
    sim = ready(6)
    sim.run(10.0)
    sim.loss = 1.0
    one = sim.running[1]

    sim.do(one, lambda core, now: core.set_state(5, b"news", now))
    sim.run_until(lambda: one.core.queued == 0, 5.0)
    sim.loss = 0.0
    assert not any(member(p, one).states for p in sim.running if p is not one)

    sim.run_until(lambda: all(member(p, one).states for p in sim.running), 8.0)
    assert sim.diagnostics(diagnostics.DigestRepaired)
    assert not sim.diagnostics(diagnostics.MemberDied)


@pytest.mark.sim
def test_node_rejoins_from_its_member_file_if_no_seed_responds() -> None:
    sim = ready(4)
    sim.run(15.0)
    sim.crash(sim.running[0], host_down=True)
    sim.run(30.0)

    sim.restart(sim.running[0], seeds=[0])

    sim.run_until(sim.agree, 10.0)


@pytest.mark.sim
def test_new_identity_can_take_over_the_address_of_a_dead_member() -> None:
    sim = ready(5)
    sim.run(5.0)
    old = sim.running[4]

    sim.crash(old)
    sim.start(4, seeds=[0], node="newcomer", name=old.me.name)

    sim.run_until(sim.agree, 5.0)
    assert member(sim.running[0], old).state is MemberState.DEAD


@pytest.mark.sim
def test_idle_cluster_sends_one_ping_and_one_ack_per_node_and_interval() -> None:
    sim = ready(8)
    sim.run(20.0)
    before = sum(process.packets for process in sim.running)

    sim.run(100.0)

    packets = sum(process.packets for process in sim.running) - before
    assert 0.97 * 2 * 8 * 100 <= packets <= 2 * 8 * 101


Fault = Callable[[Simulation, Process], object]
FAULTS: list[Fault] = [
    lambda sim, process: sim.crash(process),
    lambda sim, process: sim.crash(process, host_down=True),
    lambda sim, process: sim.pause(process, 3.0),
    lambda sim, process: sim.restart(process, seeds=range(3)),
    lambda sim, process: sim.split([], [process]),
    lambda sim, process: sim.heal(),
    lambda sim, process: sim.do(process, lambda core, now: core.announce(b"x" * 500, now)),
    lambda sim, process: sim.do(process, lambda core, now: core.set_state(1, b"y", now)),
]


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=12, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    loss=st.sampled_from([0.0, 0.1]),
    plan=st.lists(
        st.tuples(st.sampled_from(FAULTS), st.integers(0, 4), st.floats(0.0, 4.0)), max_size=6
    ),
)
def test_running_nodes_agree_after_any_faults(
    seed: int, loss: float, plan: list[tuple[Fault, int, float]]
) -> None:
    sim = Simulation(seed, loss=loss, settings=GossipSettings(reconnect_interval=2.0))
    sim.cluster(5, seeds=3)

    for fault, victim, wait in plan:
        process = sim.processes[list(sim.processes)[victim]]
        if process.running and not process.paused and len(sim.running) > 2:
            fault(sim, process)
        sim.run(wait)
    sim.loss = 0.0
    sim.heal()
    sim.run(40.0)

    assert sim.agree(), {p.me.node_id: alive(p) for p in sim.running}
    assert sim.same()


def recycle(sim: Simulation, names: list[str]) -> None:
    """Start workers with new node IDs, and let them leave together."""
    workers = [sim.start(100 + k, seeds=[0], node=name) for k, name in enumerate(names)]
    sim.run(0.5)
    for worker in workers:
        sim.do(worker, Gossip.leave)
    sim.run(0.3)
    for worker in workers:
        sim.crash(worker)


def assert_no_tombstone_circulates(sim: Simulation) -> None:
    sim.run(5.0)  # The news of the last departures may still be spreading.
    reaped = len(sim.diagnostics(diagnostics.MemberReaped))
    sim.run(1.0)
    assert len(sim.diagnostics(diagnostics.MemberReaped)) == reaped
    assert sim.agree()


@pytest.mark.sim
@pytest.mark.parametrize("remaining", [0.004, 0.005, 0.006, 0.1])
def test_tombstone_that_a_new_member_receives_just_before_it_expires_dies_out(
    remaining: float,
) -> None:
    sim = Simulation(settings=GossipSettings(reconnect_timeout=20.0))
    sim.cluster(5)
    recycle(sim, ["worker"])

    sim.run(20.0 - 0.3 - remaining)
    sim.start(9, seeds=[0])

    assert_no_tombstone_circulates(sim)


@pytest.mark.sim
def test_tombstone_that_is_too_old_for_full_tables_dies_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(updates, "TOMBSTONES_MIN", 24)
    sim = ready(5)
    for batch in range(9):
        recycle(sim, [f"worker-{batch}-{k}" for k in range(3)])
    receiver, stale = sim.running[:2]
    evicted = LeftUpdate(NodeId("old"), Incarnation(1), age=3600.0)
    sender = GossipSender(stale.me.boot, stale.me.address)

    sim.do(receiver, lambda core, now: core.receive(evicted, sender, now))

    assert_no_tombstone_circulates(sim)
