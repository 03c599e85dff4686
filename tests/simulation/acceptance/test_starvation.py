"""`doctor` blames CPU starvation on the CPU, and the cluster recovers soon after it ends."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pytest
import trio

from microos import MicroosError, Service, Settings
from microos.errors import OverloadedError
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.starvation import starve
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

RECOVERY_TIME = 30.0
MISDIAGNOSES = {"network_path", "network_untested", "node_unresponsive", "slow_disk"}


async def doctor(cluster: Cluster, number: int = 0) -> dict[str, Any]:
    """Return the findings that need action, by check and most urgent first."""
    findings = await cluster.ask(number, "doctor", level="warning")
    # The log is shared with the other tests in this process.
    return {each["check"]: each for each in findings if each["check"] != "logged_problem"}


async def start(cluster: Cluster) -> None:
    await cluster.ready()
    await cluster.sleep(12.0)
    assert await doctor(cluster) == {}


@pytest.mark.guarantee("monitoring", "CPU starvation")
@pytest.mark.parametrize(
    ("size", "starved", "seconds", "wait"),
    [
        pytest.param(9, range(9), 30.0, 1.0, id="all of nine", marks=pytest.mark.slow),
        pytest.param(3, [2], 90.0, 0.6, id="one stays a member"),
        pytest.param(5, [3, 4], 50.0, 12.0, id="two are declared dead"),
    ],
)
def test_a_cluster_recovers_from_starvation(
    size: int, starved: Sequence[int], seconds: float, wait: float
) -> None:
    service = Service("stock")

    @service.rpc
    async def take() -> None: ...

    async def scenario(cluster: Cluster) -> None:
        async def call_impatiently() -> None:
            while True:
                with suppress(MicroosError):
                    await cluster[0].call(take, timeout=0.1)
                await cluster.sleep(0.25)

        await start(cluster)
        cluster.start_soon(call_impatiently)
        end = cluster.now + seconds
        starve(cluster, starved, seconds, wait=wait)

        for at in (end - 10.0, end + 1.0):
            await cluster.sleep(at - cluster.now)
            findings = await doctor(cluster)
            assert next(iter(findings)) == "cpu_starved"
            assert not findings.keys() & MISDIAGNOSES

        await cluster.sleep(end + RECOVERY_TIME - cluster.now)
        assert await doctor(cluster) == {}
        for node in cluster.nodes:
            status = node.statistics()
            assert status.ready
            assert (status.members_alive, len(status.voters)) == (size, min(size, 5))
            await node.kv.bucket("cache", int).put(node.name, 1)
            async with node.sync.lock("shelf", wait=1.0):
                await node.call(take)
        assert not any(each.suspect for each in cluster[0].router.statistics().instances)

    run_cluster(scenario, size, services=lambda number: [service] * (number in starved))


def test_a_starved_node_stores_few_traces_of_the_same_failure() -> None:
    service = Service("stock")

    @service.rpc
    async def take() -> None:
        raise ValueError

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        starve(cluster, range(3), 30.0, wait=0.3)
        await cluster.sleep(10.0)

        for _ in range(15):
            with suppress(MicroosError):
                await cluster[0].call(take)
            await cluster.sleep(0.5)

        assert 10 <= cluster[0].statistics().counters["traces.dropped"] < 15

    run_cluster(scenario, 3, services=lambda number: [service] * (number == 1))


def test_starvation_does_not_hide_a_network_fault() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        starve(cluster, [2], 20.0, wait=1.5)
        await cluster.sleep(12.0)
        findings = await doctor(cluster)
        assert findings["cpu_starved"]["problem"].startswith("n2 recently")
        assert not findings.keys() & MISDIAGNOSES

        cluster.deny_inbound(2)

        findings = await doctor(cluster)
        assert "cpu_starved" in findings
        assert "a firewall" in findings["network_path"]["problem"]

    run_cluster(scenario, 3)


def test_a_brief_shortage_is_only_reported_if_it_causes_a_timeout() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        cluster.pause(2, 1.6)
        await cluster.sleep(2.0)
        assert await doctor(cluster) == {}

        cluster.pause(2, 3.0)

        findings = await doctor(cluster)
        assert "cpu_starved" in findings
        assert not findings.keys() & MISDIAGNOSES

    run_cluster(scenario, 3)


def test_writes_that_waited_for_a_cpu_are_not_held_against_the_disk() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        for number in range(3):
            cluster.disk(number, sync=0.01)  # No write fits between two pauses.
        end = cluster.now + 10.0
        starve(cluster, range(3), 10.0, wait=0.3)
        while cluster.now < end - 3.0:
            await cluster[0].config.set("shop.limit", cluster.now, timeout=10.0)

        await cluster.sleep(end + 17.0 - cluster.now)

        assert await doctor(cluster) == {}

    run_cluster(scenario, 3)


def test_the_stalls_of_a_starved_node_cause_no_dials() -> None:
    async def scenario(cluster: Cluster) -> None:
        def count_dials() -> int:
            counters = [node.statistics().counters for node in cluster.nodes]
            return sum(each.get("links.replacements_dialed", 0) for each in counters)

        async def stall_repeatedly() -> None:
            for _ in range(5):
                cluster.pause(follower, 3.0)
                await cluster.sleep(4.0)

        await cluster.ready()
        follower = (cluster.leader() + 1) % 3
        await stall_repeatedly()
        dials_at_onset = count_dials()

        await stall_repeatedly()

        assert count_dials() == dials_at_onset

    run_cluster(scenario, 3)


@pytest.mark.parametrize("symptom", ["slow", "late", "shed"])
def test_a_symptom_of_overload_stores_few_traces_and_hides_no_rare_one(symptom: str) -> None:
    service = Service("stock")

    @service.rpc
    async def take(outcome: str) -> None:
        if outcome == "fine":
            return
        if outcome == "broken":
            raise ValueError
        if outcome == "shed":
            raise OverloadedError("the database is full")
        await trio.sleep(1.1)

    @service.rpc
    async def count() -> None:
        await trio.sleep(1.1)

    async def scenario(cluster: Cluster) -> None:
        def count_dropped() -> int:
            return cluster[0].statistics().counters["traces.dropped"]

        await cluster.ready()
        for _ in range(15):
            with suppress(MicroosError):
                await cluster[0].call(take, symptom, timeout=0.5 if symptom == "late" else 5.0)
            for _ in range(2):  # Keep the circuit closed.
                await cluster[0].call(take, "fine")
            await cluster.sleep(1.5)
        dropped = count_dropped()
        assert 9 <= dropped <= 12

        await cluster[0].call(count)
        with suppress(MicroosError):
            await cluster[0].call(take, "broken")
        await cluster.sleep(1.5)
        assert count_dropped() == dropped

    run_cluster(scenario, 3, services=lambda number: [service] * (number == 1))


def test_a_node_that_was_starved_redials_in_time_to_keep_a_short_lease() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        cluster.pause(3, 6.5)
        await cluster.sleep(10.0)

        async with client.sync.lock("report", ttl=5.0):  # This raises if the lock is lost.
            for member in ("n0", "n1", "n2"):
                cluster.hub.drop_connections("n3", member, acknowledged=False)
                cluster.hub.drop_connections(member, "n3", acknowledged=False)
            await cluster.sleep(7.0)

        assert client.statistics().counters["links.replacements_dialed"]

    run_cluster(scenario, 4, first=3, settings=Settings.lan())
