"""Registered HTTP instances, while they, their trackers and the network fail."""

from contextlib import suppress
from typing import Any

import pytest
import trio

import microos
from microos import Service, Settings
from microos._node.internals import features_of
from microos.discovery import _tracker
from microos.discovery._registration import Registration
from microos.discovery._registry import rank_nodes
from microos.discovery._state_machine import (
    HealthVerdict,
    RegistryStateMachine,
)
from microos.errors import ConflictError, MicroosError, RejectedError, UnavailableError
from tests.support.simulator.http_server import ReceivedRequest, SimulatedHttpServer
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

INTERVAL = 2.0


async def register(cluster: Cluster, id: str, url: str, service: str = "points") -> None:
    check: dict[str, Any] = {"health": f"/{id}", "interval": INTERVAL}
    await cluster.ask(0, "register", service=service, id=id, url=url, **check)


async def expect(cluster: Cluster, within: float, **health: str) -> None:
    def is_everywhere() -> bool:
        listings = [node.discovery.instances("points") for node in cluster.nodes]
        return all({each.name: each.health for each in found} == health for found in listings)

    await cluster.wait_until(is_everywhere, within, f"every node listed {health}")


def tracker_of(cluster: Cluster, id: str) -> int:
    ids = [node._kernel.node_id for node in cluster.nodes]
    return ids.index(rank_nodes(("points", id), ids)[0])


def committed_state(cluster: Cluster) -> bytes:
    """Return the leader's registry, in which even a repeated command changes a revision or time."""
    return cluster[cluster.leader()]._features.registry.state_machine.snapshot()


async def hang(request: ReceivedRequest) -> int:
    await trio.sleep_forever()


@pytest.mark.guarantee("registered-instances", "Checks")
def test_failed_instances_leave_the_rotation_within_two_intervals_whoever_checks_them() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        many = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        last = await SimulatedHttpServer(cluster, "10.9.0.2").start()
        ids = [f"i{number}" for number in range(40)]
        for id in ids:
            await register(cluster, id, many.url)
        await register(cluster, "last", last.url)
        await expect(cluster, 1.0, **dict.fromkeys(ids, "passing"), last="passing")
        created = [each for each in cluster[0].discovery.history() if each.kind == "created"]
        assert {each.after.health for each in created if each.after} == {"critical"}

        written = committed_state(cluster)
        many.requests.clear()
        await cluster.sleep(2 * INTERVAL)
        await register(cluster, "last", last.url)
        assert committed_state(cluster) == written
        assert len(many.requests) == pytest.approx(2 * len(ids), abs=2)

        many.respond = hang
        last.status = 302
        await expect(cluster, 2 * INTERVAL, **dict.fromkeys(ids, "critical"), last="critical")
        report = await cluster[1].monitor.checks(service="points")
        assert report.checks[-1].note == f"{last.url}/last responded with status 302"
        assert not report.missing
        (finding,) = [
            each for each in await cluster[1].monitor.findings() if each.kind == "service"
        ]
        assert "critical on 41 instances" in finding.problem and "didn't respond" in finding.problem

        cluster.crash(cluster.leader(), silent=True)
        many.respond = None
        await expect(cluster, 10.0, **dict.fromkeys(ids, "passing"), last="critical")

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_failed_check_is_repeated_soon_and_then_less_often() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        server = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        await cluster.ask(0, "register", service="points", id="a", url=server.url, health="/a")
        await expect(cluster, 1.0, a="passing")

        for _ in range(3):
            server.status = 503
            await expect(cluster, 11.0, a="critical")
            server.status = 200
            await expect(cluster, 1.0, a="passing")

        server.status = 503
        await cluster.sleep(30.0)
        server.requests.clear()
        await cluster.sleep(20.0)
        assert len(server.requests) == 2

    run_cluster(scenario, 1)


@pytest.mark.slow
def test_neither_a_cut_off_tracker_nor_a_stale_verdict_takes_a_healthy_instance_out() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        server = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        await register(cluster, "a", "http://10.9.0.2:8080")
        old = features_of(cluster[0]).registry.registrations["points", "a"]
        await register(cluster, "a", server.url)
        await expect(cluster, 1.0, a="passing")

        stale = HealthVerdict(old.key, old.revision, "refused", "", 1.0)
        assert not await cluster[0]._kernel.log.execute(RegistryStateMachine, stale, timeout=5.0)
        written = committed_state(cluster)
        cluster._rules.cut(f"n{tracker_of(cluster, 'a')}", "http-10.9.0.1")
        await cluster.sleep(4 * INTERVAL)
        assert committed_state(cluster) == written

        for number in range(3):
            cluster._rules.cut(f"n{number}", "http-10.9.0.1")
        await expect(cluster, 2 * INTERVAL, a="critical")

    run_cluster(scenario, 3)


@pytest.mark.slow
@pytest.mark.seeds(2)
@pytest.mark.guarantee("registered-instances", "TTLs")
def test_a_ttl_only_expires_when_the_renewals_stop(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tracker = tracker_of(cluster, "a")
        entry = (tracker + 1) % 3

        async def renew_for(seconds: int) -> None:
            request: dict[str, Any] = {
                "service": "points",
                "id": "a",
                "url": "http://10.9.0.1",
                "ttl": 4.0,
            }
            for _ in range(seconds):
                with suppress(MicroosError):
                    await cluster.ask(entry, "register", timeout=1.0, **request)
                await cluster.sleep(1.0)

        await renew_for(1)
        written = committed_state(cluster)
        await renew_for(6)
        assert committed_state(cluster) == written

        cluster.pause(tracker, 7.0)
        await renew_for(12)
        cluster.partition([0], [1], [2])
        await renew_for(5)
        (check,) = (await cluster[entry].monitor.checks(timeout=0.1)).checks
        assert check.state == "unknown"
        cluster.heal()
        await renew_for(10)
        cluster.crash(tracker, silent=True)
        await renew_for(10)
        assert [each.kind for each in cluster[entry].discovery.history("points")] == ["created"]

        await expect(cluster, 4.5, a="critical")
        await renew_for(1)
        await expect(cluster, 0.1, a="passing")

    run_cluster(scenario, 3, seed=seed)


@pytest.mark.slow
def test_orphans_are_removed_but_a_service_survives_an_outage_a_restart_and_a_restore() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await register(cluster, "a", "http://10.9.0.1:8080")
        await register(cluster, "b", "http://10.9.0.2:8080")
        await cluster.ask(0, "register", service="points", id="c", url="http://10.9.0.3", ttl=1.0)
        await cluster.sleep(25.0)
        cluster.crash(0)
        cluster.restart(0)
        await cluster.ready()
        await expect(cluster, 1.0, a="critical", b="critical")
        backup = await cluster[0].backup()

        await SimulatedHttpServer(cluster, "10.9.0.1").start()
        await cluster.sleep(8.0)
        await expect(cluster, 0.1, a="passing", b="critical")
        await expect(cluster, 6.0, a="passing")
        removal = (await cluster.ask(0, "audit"))[0]
        assert (removal["target"], removal["details"]) == ("points/b", "it stayed critical")

        await cluster[0].restore(backup)
        await expect(cluster, 2 * INTERVAL, a="passing", b="critical")

    run_cluster(scenario, 1, settings=Settings.local(discovery={"deregister_after": 10.0}))


@pytest.mark.slow
def test_an_external_service_is_one_instance_for_as_long_as_any_node_declares_it() -> None:
    def services(number: int) -> list[Service]:
        shared = Service.external("points", "http://10.9.0.1:8080", version=str(number))
        local = Service.external("sidecar", "http://127.0.0.1:8080", health="/")
        return [shared, local] if number else []

    async def scenario(cluster: Cluster) -> None:
        async def expect_versions(*versions: str) -> None:
            def listed() -> list[str]:
                return [each.version for each in cluster[0].discovery.instances("points")]

            await cluster.wait_until(lambda: listed() == [*versions], 15.0, f"listing {versions}")

        await cluster.ready()
        for number in (1, 2):
            await cluster.open(number, client=True)
            await cluster[number].wait_ready(10.0)
            (instance,) = cluster[number].discovery.instances("points")
            assert (instance.version, instance.health) == (str(number), "passing")
        assert len(cluster[2].discovery.instances("sidecar")) == 2
        checkers = [line.node for line in cluster.logged("discovery.instance_critical")]
        assert checkers == ["n1", "n2"]
        with pytest.raises(ConflictError, match="stop the nodes that declare it"):
            await cluster.ask(0, "deregister", service="points", id=instance.name)

        await cluster.stop(2)
        await expect_versions("1")
        cluster.pause(1, 20.0)
        await expect_versions()
        await cluster.sleep(15.0)
        await expect_versions("1")
        cluster[1].discovery.withdraw("points")
        await expect_versions()

    run_cluster(scenario, 3, seeds=1, first=1, services=services)


@pytest.mark.slow
def test_a_registered_instance_gets_none_of_the_work_of_a_node() -> None:
    points = Service("points")

    @points.rpc
    async def balance() -> int:
        return 7

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for service in ("points", "other"):
            await cluster.ask(0, "register", service=service, url="http://10.9.0.1", ttl=60.0)
        endpoint = microos.remote("points.balance", returns=int)
        assert [await cluster[0].call(endpoint) for _ in range(20)] == [7] * 20
        assert len(await cluster.ask(0, "contracts", service="points")) == 1
        with pytest.raises(RejectedError, match="has no contract"):
            await cluster.ask(0, "contracts", service="other")
        detail = await cluster.ask(0, "dashboard.service", name="points")
        assert [each["is_registered"] for each in detail["instances"]] == [False, True]

        await cluster.stop(1)
        with pytest.raises(UnavailableError, match="serve no RPC endpoints"):
            await cluster[0].call(endpoint)

        await register(cluster, "a", "http://10.9.0.2", service="unchecked")
        with pytest.raises(UnavailableError, match="are all critical"):
            cluster[0].router.select("unchecked")

    run_cluster(scenario, 2, services=lambda number: [points] * number)


def test_a_tracker_survives_a_check_that_raises_and_forgives_its_own_pause() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        invalid = Registration("points", "a", "http://10.9.0.1", health="/a\\b", is_admin=True)
        await cluster.ask(0, "register", service="points", id="b", url="http://10.9.0.2", ttl=4.0)
        await cluster[0]._features.registry._store(invalid, 5.0)
        await cluster.sleep(1.0)

        cluster.pause(0, 7.0)
        await cluster.sleep(9.0)

        await expect(cluster, 0.1, a="critical", b="passing")
        assert len(cluster.logged("discovery.instance_critical")) == 1

    run_cluster(scenario, 1)


@pytest.mark.slow
def test_a_server_stays_listed_while_the_workers_that_declare_it_are_replaced() -> None:
    def services(number: int) -> list[Service]:
        return [Service.external("points", "http://10.9.0.1:8080", health="/")] if number else []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await SimulatedHttpServer(cluster, "10.9.0.1").start()
        for number in (1, 2):
            await cluster.open(number, client=True)
            await cluster[number].wait_ready(10.0)
            await cluster.stop(number)
            await cluster.sleep(15.0)

        changes = cluster[0].discovery.history("points")
        assert [each.kind for each in changes] == ["changed", "created"]
        await expect(cluster, 10.0)

    run_cluster(scenario, 3, seeds=1, first=1, services=services)


REGIONS: dict[str, Any] = {
    "zones": ["eu/a", "us/a", "asia/a"],
    "settings": Settings.wan(discovery={"deregister_after": 60.0}),
}


async def register_in(cluster: Cluster, zone: str, id: str, url: str, **check: Any) -> None:
    labels = {"zone": zone} if zone else {}
    check = check or {"health": "/"}
    await cluster.ask(0, "register", service="points", id=id, url=url, labels=labels, **check)


@pytest.mark.slow
@pytest.mark.guarantee("registered-instances", "Regions")
def test_a_region_that_is_cut_off_keeps_its_instances() -> None:
    external = Service.external("declared", "http://10.9.0.2:8080", health="/")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(90)
        near = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        far = await SimulatedHttpServer(cluster, "10.9.0.2").start()
        await register_in(cluster, "eu/a", "near", near.url)
        await register_in(cluster, "eu/a", "dead", "http://10.9.0.3")
        await register_in(cluster, "asia/b", "far", far.url)
        await register_in(cluster, "", "unlabeled", far.url)
        await register_in(cluster, "asia/b", "ttl", far.url, ttl=15.0)

        cluster.partition([0, 1], [2])
        for number in (0, 1):
            far.reject_node(number)
        await cluster.sleep(150)
        listed = {each.name for each in cluster[0].discovery.instances("points")}
        assert listed == {"near", "far", "unlabeled", "ttl"}

        # The one with a TTL has really died, and a declared one is registered again.
        cluster.heal()
        await expect(cluster, 180.0, near="passing", far="passing", unlabeled="passing")
        assert [each.health for each in cluster[0].discovery.instances("declared")] == ["passing"]

    run_cluster(scenario, 3, services=lambda number: [external] * (number == 2), **REGIONS)


@pytest.mark.slow
def test_downtime_does_not_count_against_the_instances_of_a_silent_region() -> None:
    month = 31 * 86_400.0

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        near = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        await register_in(cluster, "eu/a", "near", near.url)
        await register_in(cluster, "asia/a", "far", "http://10.9.0.2")  # No node is there.
        await expect(cluster, 30.0, near="passing", far="critical")

        cluster.pause(0, month)
        await cluster.sleep(month + 30.0)

        await expect(cluster, 0.1, near="passing", far="critical")

    settings = Settings.local(discovery={"deregister_after": 10.0})
    run_cluster(scenario, 1, settings=settings, within=2 * month)


@pytest.mark.slow
def test_the_instances_of_a_region_that_never_returns_are_removed_in_the_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_tracker, "OUTAGE_MAX", 60.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        near = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        await register_in(cluster, "eu/a", "near", near.url)
        await register_in(cluster, "asia/a", "far", "http://10.9.0.2")  # No node is there.

        await cluster.sleep(60.0)
        await expect(cluster, 0.1, near="passing", far="critical")
        await expect(cluster, 20.0, near="passing")

    run_cluster(scenario, 1, settings=Settings.local(discovery={"deregister_after": 10.0}))
