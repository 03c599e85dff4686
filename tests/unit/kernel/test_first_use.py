"""A node that is ready can be used at once, however large or old its cluster is."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

import microos
from microos._base.types import Address, BootId, Incarnation, NodeId
from microos._kernel.membership import directory, driver
from microos.gossip.core import Gossip
from microos.gossip.messages import GossipSender, LeftUpdate
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

COUNT = microos.remote("stock.count_0", returns=int)
ROLES = pytest.mark.parametrize("changes", [{"client": True}, {}], ids=["client", "member"])


def stock_service(heard: list[str], endpoints: int = 12) -> microos.Service:
    """Return a service whose record is too large for a datagram, so that nodes must fetch it."""
    stock = microos.Service("stock")
    for number in range(endpoints):

        async def count() -> int:
            """Return how many of the item are left."""
            return 1

        count.__name__ = f"count_{number}"
        stock.rpc(count)

    @stock.task
    async def reorder() -> int:
        return 2

    @stock.on("item.sold")
    async def sold(item: str) -> None:
        heard.append(item)

    return stock


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a few nodes hold changes back, as thousands would."""
    monkeypatch.setattr(directory, "THROTTLE_ABOVE", 1)
    monkeypatch.setattr(directory, "THROTTLE_PER_MEMBER", 0.4)
    monkeypatch.setattr(driver, "MANY_MEMBERS", 1)


@pytest.mark.repetitive
@pytest.mark.parametrize("use", ["call", "enqueue", "publish", "read", "discover"])
@ROLES
@pytest.mark.usefixtures("large")
def test_the_first_use_works_in_a_large_cluster(changes: dict[str, Any], use: str) -> None:
    heard: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv.bucket("items", int).put("book", 3)
        await cluster.sleep(2)
        # After a quiet start, the table is reported at once, and the records are held back.
        cluster.partition([0, 1, 2], [3])
        await cluster.open(3, **changes)
        await cluster.sleep(1.5)
        cluster.heal()
        node = cluster[3]
        await node.wait_ready(30)
        if use == "call":
            assert await node.call(COUNT) == 1
        elif use == "enqueue":
            task = await node.tasks.enqueue(microos.remote("stock.reorder", returns=int))
            assert await task.result() == 2
        elif use == "publish":
            await node.publish("item.sold", "book")
            await cluster.sleep(1)
            assert heard == ["book"]
        elif use == "read":
            assert await node.kv.bucket("items", int).get("book") == 3
        else:
            assert node.discovery.instances("stock")

    stock = stock_service(heard)
    run_cluster(scenario, 4, first=3, services=lambda number: [stock] * (number == 1))


@pytest.mark.repetitive
@ROLES
@pytest.mark.usefixtures("large")
def test_a_hook_can_call_others_and_then_its_own_service_is_known(changes: dict[str, Any]) -> None:
    shop = microos.Service("shop")

    @shop.lifespan
    async def left() -> AsyncIterator[int]:
        yield await microos.current_node().call(COUNT)

    @shop.rpc
    async def offer() -> int:
        return left.get()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2)
        await cluster.open(3, **changes)
        assert await cluster[3].call(offer) == 1

    services = {1: [stock_service([])], 3: [shop]}
    run_cluster(scenario, 4, first=3, services=lambda number: services.get(number, []))


@pytest.mark.slow
def test_the_first_call_waits_for_records_that_take_seconds_to_arrive() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2)
        cluster.throttle(3, 10_000)
        await cluster.open(3, client=True)
        await cluster[3].wait_ready(60)
        assert len(cluster[3].discovery.instances("stock")) == 3
        assert await cluster[3].call(COUNT) == 1
        assert not cluster.logged("node.catalog_incomplete")

    stock = stock_service([], endpoints=120)
    settings = Settings.wan()  # With less patience, gossip would declare the members dead.
    run_cluster(scenario, 4, first=3, settings=settings, services=lambda n: [stock] * (n < 3))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attribute", "value", "missing"),
    [
        ("has_received_table", False, "member table"),
        ("missing_records", frozenset({NodeId("a" * 32)}), "service records"),
    ],
)
def test_a_node_that_gives_up_waiting_for_the_catalog_says_so(
    monkeypatch: pytest.MonkeyPatch, attribute: str, value: object, missing: str
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        assert not cluster.logged("node.catalog_incomplete")
        monkeypatch.setattr(Gossip, attribute, value)

        await cluster.open(3, client=True)
        await cluster[3].wait_ready(30)

        [line] = cluster.logged("node.catalog_incomplete")
        assert line.fields["missing"] == missing

    run_cluster(scenario, 4, first=3)


def test_tombstones_delay_no_news(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "THROTTLE_PER_MEMBER", 1.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        departures = [LeftUpdate(NodeId(f"{n:032x}"), Incarnation(1), 0.0) for n in range(200)]
        sender = GossipSender(BootId(7), Address("10.0.0.99", 1))
        gossip = cluster[0]._kernel.members.gossip
        gossip.update(lambda core, now: core.receive_batch(departures, sender, now))
        await cluster.open(1, client=True)
        await cluster.sleep(2)
        assert await cluster[0].call(COUNT) == 1

    services = {1: [stock_service([])]}
    run_cluster(scenario, 2, first=1, seeds=1, services=lambda number: services.get(number, []))


@pytest.mark.slow
def test_a_restarted_sole_voter_knows_the_services_of_its_clients() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.open(1, client=True)
        await cluster.sleep(15)
        cluster.crash(0)
        await cluster.sleep(100)
        await cluster.open(0)
        await cluster[0].wait_ready(30)
        assert await cluster[0].call(COUNT) == 1

    services = {1: [stock_service([])]}
    run_cluster(scenario, 2, first=1, seeds=1, services=lambda number: services.get(number, []))


def shop_service(databases: list[str]) -> microos.Service:
    shop = microos.Service("shop")

    @shop.lifespan
    async def database() -> AsyncIterator[None]:
        databases.append(microos.current_node().config.get("database"))
        yield

    return shop


async def change_database_without(cluster: Cluster, number: int) -> None:
    await cluster.ready()
    await cluster[0].config.set("database", "old")
    await cluster.sleep(2)
    await cluster.stop(number)
    await cluster[0].config.set("database", "new")
    await cluster.sleep(5)


@pytest.mark.slow
@pytest.mark.repetitive
@pytest.mark.parametrize(
    ("preset", "latency", "silence"),
    [("lan", 0.001, 1), ("local", 0.001, 1), ("lan", 0.001, 2), ("wan", 0.08, 0), ("wan", 0.15, 1)],
)
def test_hooks_get_the_current_config_although_the_network_is_late(
    preset: str, latency: float, silence: float
) -> None:
    """The client reaches only the restarted member at first, as a web worker does its agent."""
    databases: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        await change_database_without(cluster, 2)
        databases.clear()
        cluster.set_fault_profile(latency=latency)
        if silence:
            cluster.partition([0, 1], [2, 3])
        cluster.start(2)
        cluster.start(3, client=True)
        await cluster.sleep(silence)
        cluster.heal()
        await cluster.ready(60)
        assert databases == ["new", "new"]

    settings = getattr(Settings, preset)()
    run_cluster(
        scenario, 4, first=3, settings=settings, services=lambda _: [shop_service(databases)]
    )


@pytest.mark.slow
def test_without_a_quorum_hooks_still_run_before_the_node_has_opened() -> None:
    databases: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        await change_database_without(cluster, 2)
        databases.clear()
        cluster.partition([0, 1], [2, 3])
        started = cluster.now
        cluster.start(3, client=True)
        await cluster.open(2)
        assert databases == ["old"]
        assert cluster.now < started + 7
        await cluster.sleep(2)
        assert databases == ["old", "old"]

    run_cluster(scenario, 4, first=3, services=lambda _: [shop_service(databases)])
