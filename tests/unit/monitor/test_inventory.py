"""The cluster remembers its services and voters, and reports those that are down."""

from typing import Any

import pytest

from microos import remote
from microos._admin.operations import operations
from microos._admin.registry import AdminCaller
from microos._base import limits
from microos.errors import RejectedError
from microos.monitor._inventory.state_machine import (
    RESTART_GRACE,
    ExpectedService,
    InventoryStateMachine,
    UpdateInventory,
    admit_service,
)
from microos.service import Service
from microos.settings import Settings
from tests.support.quorum_recovery import recover
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

PAYMENTS = 3
"""The machine that runs the only instance of `payments`."""

SETTLE = RESTART_GRACE + 2.0


def services(number: int) -> list[Service]:
    payments = Service("payments")

    @payments.rpc
    async def charge() -> None: ...

    return [payments] * (number == PAYMENTS)


async def start_client(cluster: Cluster, number: int) -> None:
    cluster.start(number, client=True)
    await cluster.ready()


def outages(cluster: Cluster, *numbers: int) -> list[tuple[str, float]]:
    """Return the name and the time of each outage, on which the given nodes must agree."""
    first, *others = (
        [(each.name, each.since) for each in cluster[number].monitor.outages()]
        for number in numbers
    )
    assert all(other == first for other in others)
    return first


async def findings(cluster: Cluster, number: int, check: str) -> list[tuple[str, str]]:
    found = await cluster[number].monitor.findings()
    return [(each.subject, each.level) for each in found if each.check == check]


@pytest.mark.slow
@pytest.mark.guarantee("monitoring", "Services that are down")
@pytest.mark.parametrize("way", ["crash", "stop"])
def test_a_lost_service_stays_down_until_it_is_forgotten(way: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, PAYMENTS)
        await cluster.sleep(1.0)
        with pytest.raises(RejectedError, match="still running on"):
            await cluster[0].monitor.forget_service("payments")

        lost_at = cluster[0]._kernel.runtime.clock.wall()
        cluster.crash(PAYMENTS) if way == "crash" else await cluster.stop(PAYMENTS)
        await cluster.sleep(SETTLE)
        ((name, since),) = down = outages(cluster, 0, 1, 2)
        assert name == "payments"
        assert abs(since - lost_at) < 4.0  # The leader's wall clock may be 2 s ahead of this one.

        for number in range(3):
            cluster.crash(number)
        cluster.restart(0)
        await cluster.sleep(2.0)
        assert cluster[0].monitor.services()[0].down_since is not None  # There is no quorum.
        cluster.restart(1)
        cluster.restart(2)
        await start_client(cluster, 4)
        await cluster.sleep(2.0)
        assert outages(cluster, 0, 1, 2, 4) == down
        assert await findings(cluster, 4, "service_down") == [("payments", "critical")]
        (family,) = await cluster[1]._kernel.telemetry.cluster_collectors["services"](1.0)
        assert [sample.value for sample in family.samples] == [0.0] * 3
        assert (await cluster[1].monitor.checks(service="payments")).checks == []

        await cluster[4].monitor.forget_service("payments")
        cluster.crash(cluster.leader())
        await cluster.sleep(SETTLE)
        assert [node.monitor.services() for node in cluster.nodes] == [()] * 3
        with pytest.raises(RejectedError, match="no service named"):
            await cluster[4].monitor.forget_service("payments")

    run_cluster(scenario, 5, services=services, first=3)


@pytest.mark.slow
def test_the_losses_of_unrecorded_services_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "INVENTORY_LOSSES_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, PAYMENTS)
        await cluster.sleep(SETTLE)
        survivor = cluster.leader()
        for number in sorted({0, 1, 2} - {survivor}):
            cluster.crash(number)  # Without a quorum, nothing more is recorded.
        await cluster.sleep(5.0)
        for number in range(10):
            cluster[PAYMENTS].discovery.announce(f"late{number}", port=80)
        await cluster.sleep(2.0)

        cluster.crash(PAYMENTS)
        await cluster.sleep(10.0)

        losses = cluster[survivor]._features.inventory.losses
        assert 0 < sum(name.startswith("late") for name in losses) <= 3

    run_cluster(scenario, 4, services=services, first=3)


@pytest.mark.slow
def test_recycling_is_silent_and_a_loss_without_a_quorum_is_not() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, PAYMENTS)
        await cluster.sleep(SETTLE)
        survivor = cluster.leader()
        inventory = cluster[survivor]._features.inventory.state_machine
        written = inventory.services  # Every command replaces this dictionary.
        for _ in range(3):
            await cluster.stop(PAYMENTS)
            await cluster.sleep(3.0)
            assert await findings(cluster, 0, "service_down") == []
            await start_client(cluster, PAYMENTS)
            await cluster.sleep(3.0)
        assert inventory.services is written

        others = [number for number in range(3) if number != survivor]
        for number in others:
            cluster.crash(number)
        await cluster.sleep(5.0)
        cluster[PAYMENTS].discovery.announce("late", port=80)
        await cluster.sleep(1.0)
        cluster.crash(PAYMENTS)
        await cluster.sleep(SETTLE)
        expected = ["late", "payments", *(f"n{number}" for number in others)]
        assert [name for name, _ in outages(cluster, survivor)] == expected
        assert len(await findings(cluster, survivor, "service_down")) == 2

        for number in others:
            cluster.restart(number)
        await start_client(cluster, PAYMENTS)
        await cluster.sleep(SETTLE)
        assert "payments" not in dict(outages(cluster, 0, 1, 2))

    run_cluster(scenario, 4, services=services, first=3)


@pytest.mark.slow
@pytest.mark.parametrize("is_durable", [True, False])
def test_a_replaced_voter_stays_down_only_if_it_had_a_data_directory(is_durable: bool) -> None:
    changes: dict[str, Any] = {} if is_durable else {"data_dir": None}

    async def scenario(cluster: Cluster) -> None:
        for number in range(3):
            cluster.start(number, **changes)
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
        await cluster.sleep(1.0)
        with pytest.raises(RejectedError, match="still running"):
            await cluster[0].monitor.forget_node("n2")
        cluster.crash(2)
        await cluster.wait_until(lambda: len(cluster[0].members()) == 2, 60.0, "gossip forgot it")
        down = outages(cluster, 0, 1)
        assert [(each.name, each.since) for each in cluster[0].monitor.nodes()][2:] == down
        assert await findings(cluster, 0, "node_down") == [("n2", "critical")]
        kernel = cluster[0]._kernel
        for name in ("members", "dashboard.nodes"):
            caller = AdminCaller(cluster[0], kernel.runtime.clock, kernel.access, 5.0, "")
            rows = await operations()[name].invoke(caller, {})
            assert [row.name for row in rows if row.state == "dead"] == ["n2"]
        with pytest.raises(RejectedError, match="still a voter"):
            await cluster[0].monitor.forget_node("n2")

        cluster.start(3, **changes)
        await cluster.wait_until(lambda: "n3" in cluster[0].statistics().voters, 60.0)
        await cluster.sleep(SETTLE)
        if is_durable:
            assert outages(cluster, 0, 1, 3) == down
            assert await findings(cluster, 3, "node_down") == [("n2", "warning")]
            await cluster[3].monitor.forget_node("n2")
        await cluster.leave(1)
        await cluster.sleep(SETTLE)
        assert outages(cluster, 0, 3) == []

    run_cluster(scenario, 4, settings=Settings.local(gossip={"reconnect_timeout": 30.0}), first=0)


@pytest.mark.slow
def test_registered_services_cannot_fill_the_inventory() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, PAYMENTS)
        await join_client(cluster, 1)
        await cluster.stop(PAYMENTS)
        url = "http://10.9.0.1:8000"
        for batch in range(2):
            names = [f"{batch}-{n}" for n in range(limits.INVENTORY_REGISTERED_MAX)]
            for name in names:
                await cluster.ask(0, "register", service=name, id="a", url=url, ttl=60)
            await cluster.sleep(1.0)
            for name in names:
                await cluster.ask(0, "deregister", service=name, id="a")
            await cluster.sleep(SETTLE)

        assert [name for name, _ in outages(cluster, 0, 1)] == [*sorted(names), "payments"]

    run_cluster(scenario, 4, settings=SETTINGS, services=services, first=0)


def test_throwaway_names_displace_each_other() -> None:
    state_machine = InventoryStateMachine()

    def run(name: str, seconds: float) -> None:
        command = UpdateInventory((ExpectedService(name, "", 1.0),), (), ((name, seconds, ""),))
        state_machine.execute(command, *[None] * 2, [])  # type: ignore[arg-type, call-arg]

    run("payments", 3600.0)
    for number in range(limits.INVENTORY_SERVICES_MAX + 10):
        run(f"test-{number}", 5.0)

    assert len(state_machine.services) == limits.INVENTORY_SERVICES_MAX
    assert "payments" in state_machine.services


def test_registered_services_displace_only_each_other() -> None:
    services = {"payments": ExpectedService("payments", "", first_seen=1.0, down_since=2.0)}

    for number in range(limits.INVENTORY_REGISTERED_MAX + 1):
        entry = ExpectedService(f"test-{number}", "registered", first_seen=1.0, down_since=60.0)
        assert admit_service(services, entry)

    assert "payments" in services
    assert len(services) == limits.INVENTORY_REGISTERED_MAX + 1


async def run_operation(cluster: Cluster, name: str, **arguments: str) -> None:
    kernel = cluster[0]._kernel
    caller = AdminCaller(cluster[0], kernel.runtime.clock, kernel.access, 5.0, "")
    await operations()[name].invoke(caller, arguments)


@pytest.mark.slow
def test_after_a_recovery_each_lost_voter_has_one_finding_whose_advice_ends_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
        await cluster.sleep(SETTLE)
        for number in range(3):
            cluster.crash(number)
        await recover(cluster, 0)
        cluster.start(0)
        await cluster.sleep(SETTLE)

        down = [each for each in await cluster[0].monitor.findings() if each.check == "node_down"]
        assert sorted(each.subject for each in down) == ["n1", "n2"]
        for each in down:
            await cluster[0].kv.force_remove(each.advice.rstrip("`").split()[-1])
        await cluster.sleep(3.0)
        assert await findings(cluster, 0, "node_down") == []

    run_cluster(scenario, 3)


@pytest.mark.slow
@pytest.mark.guarantee("monitoring", "Services that are down")
def test_a_restore_keeps_an_outage_and_deregistering_the_database_ends_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 3)
        await cluster[3].db.serve("shop", "sqlite://")
        backup = await cluster[0].backup()
        await cluster.sleep(1.0)
        await cluster.stop(3)
        await cluster.sleep(SETTLE)
        await cluster[0].restore(backup)
        await cluster.sleep(SETTLE)
        assert await findings(cluster, 0, "service_down") == [("db.shop", "critical")]

        await run_operation(cluster, "db.deregister", database="shop")
        assert outages(cluster, 0) == []

    run_cluster(scenario, 4, first=3)


@pytest.mark.slow
def test_a_module_of_celery_tasks_is_only_missed_if_tasks_wait_for_it() -> None:
    def celery(number: int) -> list[Service]:
        names = {3: ["celery", "celery.mail", "celery.beat"], 4: ["celery", "celery.emails"]}
        declared = [Service(name) for name in names.get(number, [])]
        for service in declared:

            @service.task
            async def send() -> None: ...

        return declared

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 3)
        await cluster.sleep(1.0)
        await cluster.stop(3)
        await start_client(cluster, 4)
        await cluster.sleep(SETTLE)

        # The inventory has recorded these outages, as one of an earlier release would have.
        assert await findings(cluster, 0, "service_down") == []
        (family,) = await cluster[0]._kernel.telemetry.cluster_collectors["services"](1.0)
        assert {sample.labels[0] for sample in family.samples} == {"celery", "celery.emails"}
        await cluster[0].monitor.forget_service("celery.beat")

        await cluster[0].tasks.enqueue(remote("celery.mail.send", returns=None))
        await cluster.stop(4)
        await cluster.sleep(SETTLE + SETTINGS.monitor.consumer_delay)
        assert await findings(cluster, 0, "service_down") == [("celery", "critical")]
        assert await findings(cluster, 0, "task_backlog") == [("celery.mail.send", "warning")]

    run_cluster(scenario, 5, services=celery, first=3)
