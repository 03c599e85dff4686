"""The checkout of `examples/shop` under crashes, partitions, cancellations and a deployment."""

import random
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from types import ModuleType

import pytest
import trio

from microos import MicroosError, Service, Settings
from tests.support.example_shop import SHOP
from tests.support.scenarios.checkout import DONE, Customers, assert_all_or_nothing, next_release
from tests.support.shared_database import SERVERS, register_backend
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


# The first three machines are the members, and the others are clients.
ORDERS, STOCK, PAYMENT, WEB = (0, 1), 2, 3, 4
WORKERS = (*ORDERS, STOCK, PAYMENT)


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Service]]:
    """The services by name. Their modules are forgotten again, since other tests have a `shop`."""
    register_backend(monkeypatch)
    monkeypatch.setenv("SHOP_DATABASE", "shared://orders@shop")

    def load(name: str, source: str) -> ModuleType:
        module = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        exec(compile(source, name, "exec", dont_inherit=True), vars(module))
        return module

    load("shop", "")
    for name in ("models", "payment_client", "stock", "orders"):
        load(f"shop.{name}", (SHOP / "shop" / f"{name}.py").read_text())
    yield {
        "orders": sys.modules["shop.orders"].service,
        "next": load("shop.next", next_release((SHOP / "shop/orders.py").read_text())).service,
        "stock": sys.modules["shop.stock"].service,
        "payment": load("payment", (SHOP / "payment/payment.py").read_text()).service,
    }
    SERVERS.clear()


async def insist[T](act: Callable[..., Awaitable[T]], *arguments: str) -> T:
    for _ in range(100):
        with suppress(MicroosError):
            return await act(*arguments)
        await trio.sleep(0.5)
    return await act(*arguments)


@pytest.mark.seeds(1)
def test_every_order_ends_paid_and_shipped_or_neither(seed: int, shop: dict[str, Service]) -> None:
    chance = random.Random(seed)
    deployed = dict(zip(WORKERS, ("orders", "orders", "stock", "payment"), strict=True))

    async def inject(cluster: Cluster, fault: str) -> None:
        victim = chance.choice(WORKERS)
        if fault == "partition":
            cluster.partition([victim], [each for each in (*WORKERS, WEB) if each != victim])
            await cluster.sleep(chance.choice((3.0, 25.0)))  # The latter outlasts a lease.
            cluster.heal()
            return
        victims = WORKERS if fault == "blackout" else [victim]
        for number in victims:
            cluster.crash(number)
        await cluster.sleep(2.0)
        for number in victims:
            cluster.start(number, client=number == PAYMENT)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (PAYMENT, WEB):
            cluster.start(number, client=True)
        await cluster.ready()
        cluster.set_fault_profile(latency=0.01)
        customers = Customers(cluster[WEB])
        placed: list[str] = []

        async def place(*ids: str) -> tuple[str, ...]:
            for id in ids:
                await insist(customers.place, id)
            placed.extend(ids)
            return ids

        async def buy(id: str) -> None:
            await cluster.sleep(chance.uniform(0.0, 0.5))
            await insist(customers.check_out, id)
            if "cancelled" in id:
                await cluster.sleep(chance.uniform(0.0, 0.5))
                await insist(customers.cancel, id)

        async def settle() -> None:
            await cluster.ready(60.0)
            while await insist(customers.unfinished):
                await cluster.sleep(1.0)

        async def buy_during_faults(release: str, count: int) -> None:
            for fault in chance.sample(("crash", "partition", "blackout"), count):
                kinds = ("kept1", "kept2", "cancelled1", "cancelled2", "declined")
                async with trio.open_nursery() as nursery:
                    for id in await place(*(f"{release}-{fault}-{kind}" for kind in kinds)):
                        nursery.start_soon(buy, id)
                    await cluster.sleep(chance.uniform(0.2, 0.7))
                    await inject(cluster, fault)
                await cluster.ready(60.0)
            await settle()

        await buy_during_faults("old", 3)

        # A deployment replaces every worker while two checkouts are between charging and shipping.
        halfway = await place("resumed", "abandoned")
        cluster.crash(STOCK)
        for id in halfway:
            await insist(customers.check_out, id)
        while (await insist(customers.unfinished)).count("stock.recall") < len(halfway):
            await cluster.sleep(0.5)
        for number in ORDERS:
            cluster.crash(number)
            deployed[number] = "next"
            await cluster.sleep(1.0)
            cluster.start(number)
        await insist(customers.cancel, "abandoned")
        cluster.start(STOCK)
        await settle()

        await buy_during_faults("new", 1)

        outcomes = {id: await insist(customers.facts, id) for id in placed}
        assert_all_or_nothing(outcomes.values())
        assert DONE in outcomes.values()
        assert {*outcomes["resumed"]} == {*DONE, "screened"}
        assert {*outcomes["abandoned"]} >= {"cancelled", "charged", "refunded", "recalled"}
        assert any({"failed", "shipped", "recalled"} <= {*each} for each in outcomes.values())
        assert await insist(customers.refuses_late_calls, "abandoned")
        cluster.check_invariants()

    def services(number: int) -> list[Service]:
        return [shop[deployed[number]]] if number in deployed else []

    run_cluster(
        scenario, 5, first=3, seed=seed, settings=Settings(), services=services, within=900.0
    )
