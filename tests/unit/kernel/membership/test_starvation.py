"""A node tells CPU starvation from its own work, and allows for it in its handshakes."""

from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from microos._base.types import parse_address
from microos._hosting.workers.pacing import ReadPacer
from microos._kernel.membership.health import health_of
from microos._kernel.net.links import HANDSHAKE_TIMEOUT
from microos._kernel.workers.registry import ProcessRecords
from microos.gossip.members import MemberState
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


@pytest.mark.parametrize(("blocked", "supply"), [(0.0, "starved"), (8.0, "")])
def test_only_a_starved_node_waits_longer_for_a_handshake(blocked: float, supply: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.pause(0, 8.0)
        cluster[0]._kernel.runtime.loop.blocked_seconds += blocked
        await cluster.sleep(8.5)
        [member] = cluster[0].members()
        assert health_of(member).cpu == supply

        stream = await cluster.outside_host().dial(parse_address(cluster[0].address))
        with (
            trio.move_on_after(2 * HANDSHAKE_TIMEOUT) as waited,
            suppress(trio.BrokenResourceError),
        ):
            await stream.receive_some(1)

        assert waited.cancelled_caught == bool(supply)

    run_cluster(scenario, 1, seeds=1)


@pytest.mark.repetitive
@pytest.mark.parametrize("loss", [0.0, 1.0])
def test_a_cpu_advert_reaches_every_member_without_running_callbacks(loss: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(15.0)
        changes: list[float] = []
        cluster[1]._kernel.members.on_change(lambda: changes.append(cluster.now))

        cluster.set_fault_profile(loss=loss)
        cluster[0]._kernel.members.health.set_cpu("short")
        cluster.set_fault_profile(loss=0.0)
        await cluster.sleep(15.0 if loss else 0.5)

        for node in cluster.nodes:
            assert [each.name for each in node.members() if health_of(each).cpu] == ["n0"]
        assert not changes

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_an_advert_that_overload_causes_costs_one_datagram_per_member() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)
        health = cluster[0]._kernel.members.health
        traffic = cluster.capture()
        await cluster.sleep(4.0)
        idle = sum(each.kind == "datagram" for each in traffic)
        traffic.clear()

        for number in range(4):
            health.set_cpu("short" if number % 2 else "starved")
            await cluster.sleep(0.5)
            health.set_failing([number])
            await cluster.sleep(0.5)

        extra = sum(each.kind == "datagram" for each in traffic) - idle
        assert extra <= 8 * 2 + 6  # Each node may fit in another probe.

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_suspicion_causes_no_scans_of_the_directory_but_a_crash_does() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        own, other = (number for number in range(3) if number != cluster.leader())
        sibling: Any = SimpleNamespace(node_id=cluster[other]._kernel.node_id, phase="open")
        pacer = ReadPacer(cluster[own]._kernel, idle_interval=1000.0)
        scans: list[float] = []

        async def scan() -> None:
            while True:
                await pacer.pause(ProcessRecords([sibling], {}), 0.1)
                scans.append(cluster.now)

        cluster.start_soon(scan)
        await cluster.sleep(15.0)
        scans.clear()

        seconds = 0.5
        while not cluster.logged("gossip.suspected"):
            seconds += 0.2
            cluster.pause(other, seconds)
            await cluster.sleep(seconds + 3.0)
        assert not cluster.logged("gossip.died")
        assert not scans

        cluster.crash(other)
        await cluster.wait_until(lambda: bool(scans), within=2.0)

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_process_that_keeps_stalling_acts_on_suspicions_rarely_but_on_a_crash_soon() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def stall() -> None:
            while True:
                cluster.pause(0, 0.3)
                await cluster.sleep(0.37)

        await cluster.ready()
        members = cluster[0]._kernel.members
        cluster.start_soon(stall)
        await cluster.sleep(20.0)
        seen: list[set[MemberState]] = []
        members.on_change(lambda: seen.append({each.state for each in members.all()}))

        for number in range(20):
            cluster[1]._kernel.members.health.set_failing([number])
            await cluster.sleep(0.5)
            assert members.gossip.core.score >= 3
        assert 1 <= len(seen) <= 4

        cluster.crash(2)
        await cluster.wait_until(lambda: MemberState.DEAD in seen[-1], within=10.0)

    run_cluster(scenario, 3)
