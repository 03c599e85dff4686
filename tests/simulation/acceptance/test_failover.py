"""A call leaves its cluster only if the operator or the caller has chosen that."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
import trio

import microos
from microos import testing
from microos.service import in_cluster
from microos.testing import Clusters

pytestmark = pytest.mark.sim


@dataclass
class Receipt:
    cluster: str


class Payment:
    """A service that records where its handlers start, and can be made unusable."""

    def __init__(self) -> None:
        self.service = service = microos.Service("payment")
        self.started: list[str] = []
        self.unhealthy: set[str] = set()
        self.broken: set[str] = set()

        @service.rpc(idempotent=True)
        async def charge(seconds: float = 0.0) -> Receipt:
            cluster = microos.current_node().cluster
            self.started.append(cluster)
            await trio.sleep(seconds)
            if cluster in self.broken:
                raise microos.UnavailableError("the ledger is down")
            return Receipt(cluster)

        @service.rpc
        async def statement() -> AsyncIterator[str]:
            yield microos.current_node().cluster

        @service.task
        async def refund() -> None: ...

        @service.check(every=1.0)
        async def gateway() -> None:
            if microos.current_node().cluster in self.unhealthy:
                raise ConnectionError("the gateway is slow")

        self.charge: Any = charge
        self.statement: Any = statement
        self.refund: Any = refund


def run(
    scenario: Callable[[Clusters], Awaitable[None]], seed: int, layouts: Any, **options: Any
) -> None:
    testing.clusters(layouts, seed=seed, backend="trio", **options)(scenario)()


async def start_client(cluster: testing.Cluster, service: microos.Service) -> int:
    number = cluster.add_machine()
    cluster.deploy(number, service)
    cluster.start(number, client=True)
    await trio.sleep(5)
    return number


async def findings(world: Clusters, check: str) -> list[str]:
    found = await world["eu"][0].monitor.findings()
    return [each.problem for each in found if each.check == check]


@pytest.mark.repetitive
@pytest.mark.guarantee("peering", "No failover by default")
@pytest.mark.parametrize("is_peered_first", [False, True])
def test_calls_stay_whatever_happens_to_our_own_instances(seed: int, is_peered_first: bool) -> None:
    payment = Payment()

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]

        async def assert_calls_stay() -> None:
            payment.started.clear()
            for _ in range(10):
                with suppress(microos.MicroosError):
                    await eu[0].call(payment.charge)
                await trio.sleep(0.3)
            assert "us" not in payment.started
            assert await eu[0].call(payment.charge, cluster="us") == Receipt("us")

        async def assert_refused() -> None:
            with pytest.raises(microos.NoMemberError, match="microos forget service payment"):
                await eu[0].call(payment.charge)
            await assert_calls_stay()

        if is_peered_first:
            await world.peer("eu", "us", services=["payment"])
            assert await eu[0].call(payment.charge) == Receipt("us")
        host = await start_client(eu, payment.service)
        if is_peered_first:
            payment.unhealthy = {"eu"}
            await assert_calls_stay()
            payment.unhealthy = set()
            payment.broken = {"eu"}
            await assert_calls_stay()
        eu.crash(host)
        await trio.sleep(30)
        if not is_peered_first:
            await world.peer("eu", "us", services=["payment"])
        await assert_refused()

        # A new process has never seen an instance, and a backup omits the inventory.
        backup = await eu[0].backup()
        eu.crash(0)
        eu.restart(0)
        await eu.ready()
        await assert_refused()
        eu.crash(0)
        eu.restart(0, disk=False)
        await eu.ready()
        await eu[0].restore(backup)
        await world.peer("eu", "us", services=["payment"])
        await assert_refused()
        await eu.ask(0, "peering.remove", name="us")
        await world.peer("eu", "us", services=["payment"])
        await assert_refused()
        assert "no live instance of 'payment'" in str(await eu.ask(0, "doctor"))

        await eu.ask(0, "forget.service", name="payment")
        await trio.sleep(5)
        assert await eu[0].call(payment.charge) == Receipt("us")

    run(scenario, seed, {"eu": (1,), "us": (1, payment.service)})


@pytest.mark.slow
def test_an_instance_that_comes_and_goes_without_a_quorum_keeps_calls_at_home(seed: int) -> None:
    payment = Payment()

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        await world.peer("eu", "us", services=["payment"])
        eu.crash(1)
        eu.crash(2)
        host = await start_client(eu, payment.service)
        await trio.sleep(20)
        assert await eu[0].call(payment.charge) == Receipt("eu")
        eu.crash(host)
        await trio.sleep(120)
        with pytest.raises(microos.NoMemberError):
            await eu[0].call(payment.charge)

        eu.restart(1)
        await trio.sleep(20)
        with pytest.raises(microos.NoMemberError, match="microos forget service"):
            await eu[1].call(payment.charge)

    run(scenario, seed, {"eu": (3,), "us": (1, payment.service)})


def test_a_service_of_two_other_clusters_needs_a_name_or_failover(seed: int) -> None:
    payment = Payment()

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        world.set_round_trip("eu", "asia", 0.2)
        for provider in ("asia", "us"):
            await world.peer("eu", provider, services=["payment"])
        with pytest.raises(microos.NoMemberError, match=r"more than one cluster.*cluster='asia'"):
            await eu[0].call(payment.charge)
        assert not payment.started

        charge_in_asia = in_cluster("asia", payment.charge)
        assert await eu[0].call(charge_in_asia, seconds=0, timeout=1.0) == Receipt("asia")
        answer = await eu.ask(0, "call", endpoint="payment.charge", in_cluster="us")
        assert answer == [{"cluster": "us"}]

        await world.peer("eu", "asia", failover=["payment"])
        assert await eu[0].call(payment.charge) == Receipt("asia")
        await world.peer("eu", "us", failover=["payment"])
        await trio.sleep(2)
        assert await eu[0].call(payment.charge) == Receipt("us")
        with eu.acting_as("ann"), pytest.raises(microos.NoMemberError, match="has no user"):
            await eu[0].call(payment.charge)

    layouts = {"eu": (1,), "us": (1, payment.service), "asia": (1, payment.service)}
    run(scenario, seed, layouts, accounts={"ann": []})


@pytest.mark.slow
@pytest.mark.guarantee("peering", "What doesn't fail over")
@pytest.mark.parametrize("has_split", [False, True])
def test_only_calls_that_mean_the_same_everywhere_fail_over(seed: int, has_split: bool) -> None:
    payment = Payment()
    shop = microos.Service("shop")
    seen: dict[str, str] = {}

    async def charge() -> str:
        receipt = await microos.current_node().call(payment.charge)
        return str(receipt.cluster)

    @shop.rpc
    async def pay() -> str:
        return await charge()

    @shop.task
    async def remind() -> None:
        seen["plain task"] = await charge()
        seen["named stub"] = (await in_cluster("asia", payment.charge)(seconds=0)).cluster
        seen["own stub"] = (await in_cluster("eu", payment.charge)()).cluster

    @shop.task
    async def undo() -> None:
        seen["compensation"] = await charge()

    @shop.task(attempts=1)
    async def place() -> None:
        task = microos.current_task()
        await task.on_failure("undo", undo)
        seen["between steps"] = await charge()
        seen["step"] = (await task.step("stub", payment.charge)).cluster
        seen["in a step"] = await task.step("function", charge)
        seen["behind a step"] = await task.step("nested", pay)
        receipt = await task.step("named", in_cluster("us", payment.charge))
        seen["named step"] = receipt.cluster
        raise ValueError("we don't deliver there")

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        await world.peer("eu", "us", failover=["payment"])
        await world.peer("eu", "asia", services=["payment"])  # It is nearer, but has no failover.
        world.set_round_trip("eu", "us", 0.08)
        if has_split:
            await eu[0].routes.split("payment", {"2.0": 0.1})
        payment.unhealthy = {"eu"}
        await trio.sleep(15)
        assert not await findings(world, "peering")

        with eu.acting_as("ann"):
            seen["user"] = (await eu[0].call(payment.charge)).cluster
            seen["behind a user"] = await eu[0].call(pay)
            fallback = await eu[0].call(payment.charge, version="9", fallback="any")
            seen["user's fallback"] = fallback.cluster
        seen["named"] = (await eu[0].call(payment.charge, cluster="asia")).cluster
        async with eu[0].call(payment.statement) as items:
            seen["stream"] = await anext(items)
        await eu[0].tasks.enqueue(place)
        await trio.sleep(10)
        assert not await findings(world, "peering")

        await eu[0].tasks.enqueue(remind)
        seen["anonymous"] = await eu[0].call(pay)
        await trio.sleep(10)
        assert await findings(world, "peering") == [
            "peering us is taking calls to payment, which are failing over"
        ]

    layouts = {"eu": (1, shop, payment.service), "us": (1, payment.service)}
    layouts["asia"] = layouts["us"]
    run(scenario, seed, layouts, accounts={"ann": []})

    abroad = {"named step": "us", "named": "asia", "plain task": "us", "anonymous": "us"}
    abroad["named stub"] = "asia"
    assert {name: cluster for name, cluster in seen.items() if cluster != "eu"} == abroad
    assert len(seen) == 15


@pytest.mark.repetitive
@pytest.mark.guarantee("peering", "What doesn't fail over")
@pytest.mark.parametrize("fault", ["handler", "crash", "hang"])
@pytest.mark.parametrize("first", ["eu", "us"])
def test_a_call_that_may_have_started_stays_in_that_cluster(
    seed: int, first: str, fault: str
) -> None:
    payment = Payment()

    async def scenario(world: Clusters) -> None:
        hosts = {name: await start_client(world[name], payment.service) for name in ("eu", "us")}
        await world.peer("eu", "us", failover=["payment"])
        payment.unhealthy = {"eu"} - {first}
        await trio.sleep(5)
        assert await world["eu"][0].call(payment.charge) == Receipt(first)
        payment.started.clear()

        async def call() -> None:
            with pytest.raises((microos.UncertainError, microos.RemoteError)):
                await world["eu"][0].call(payment.charge, 5.0, timeout=60.0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await trio.sleep(0.05)
            payment.unhealthy = set()
            if fault == "handler":
                payment.broken = {first}
            else:
                world[first].crash(hosts[first], silent=fault == "hang")

    run(scenario, seed, {"eu": (1,), "us": (1,)})

    assert set(payment.started) == {first}


@pytest.mark.slow
def test_a_task_of_a_service_that_is_only_imported_is_refused(seed: int) -> None:
    payment = Payment()
    shop = microos.Service("shop")

    @shop.task
    async def place() -> None:
        task = microos.current_task()
        await task.on_failure("refund", payment.refund)
        await task.step("charge", payment.charge)

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        await world.peer("eu", "us", services=["payment"])
        tasks = eu[0].tasks
        with pytest.raises(microos.RejectedError, match="tasks don't cross"):
            await tasks.enqueue(payment.refund)
        with pytest.raises(microos.RejectedError, match="tasks don't cross"):
            await tasks.enqueue_many(payment.refund, [(), ()])
        with pytest.raises(TypeError, match="tasks don't cross"):
            await tasks.enqueue(in_cluster("us", payment.charge))

        saga = await tasks.enqueue(place)
        with pytest.raises(microos.MicroosError, match="tasks don't cross"):
            await saga.result(timeout=5)
        assert not payment.started

        # Once the service has run here, its tasks wait for it as any others do.
        eu.crash(await start_client(eu, payment.service))
        await trio.sleep(30)
        await tasks.enqueue(payment.refund)

    run(scenario, seed, {"eu": (1, shop), "us": (1, payment.service)})


@pytest.mark.parametrize("mistake", ["declared task", "task stub", "compensation", "enqueue"])
def test_naming_a_cluster_for_a_task_ends_the_saga(seed: int, mistake: str) -> None:
    payment = Payment()
    shop = microos.Service("shop")
    attempts = 0

    @shop.task(attempts=5)
    async def place() -> None:
        nonlocal attempts
        attempts += 1
        is_task = True if mistake == "task stub" else None
        stub = microos.remote("payment.refund", returns=None, task=is_task)
        refund: Any = in_cluster("us", payment.refund if mistake == "declared task" else stub)
        if mistake == "enqueue":
            await microos.current_node().tasks.enqueue(refund)
        await microos.current_task().on_failure("refund", refund)

    async def scenario(world: Clusters) -> None:
        saga = await world["eu"][0].tasks.enqueue(place)
        advice = "tasks don't cross between clusters; call an endpoint from a task of your own"
        with pytest.raises(microos.MicroosError, match=advice):
            await saga.result(timeout=300)

    run(scenario, seed, {"eu": (1, shop)})

    assert attempts == 1


@pytest.mark.guarantee("peering", "What doesn't fail over")
def test_a_resumed_saga_does_not_fail_over_before_its_first_step(seed: int) -> None:
    payment = Payment()
    shop = microos.Service("shop")

    @shop.task(attempts=2)
    async def place() -> None:
        await microos.current_node().call(payment.charge)
        await microos.current_task().step("reserve", reserve)
        raise ConnectionError("the warehouse is down")

    async def reserve() -> None: ...

    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", failover=["payment"])
        payment.unhealthy = {"eu"}
        await trio.sleep(15)
        saga = await world["eu"][0].tasks.enqueue(place)
        with pytest.raises(microos.MicroosError, match="warehouse"):
            await saga.result(timeout=300)

    run(scenario, seed, {"eu": (1, shop, payment.service), "us": (1, payment.service)})

    assert payment.started == ["us", "eu"]  # In its first attempt, it wasn't a saga yet.


@pytest.mark.slow
@pytest.mark.guarantee("peering", "What doesn't fail over")
def test_a_handler_that_serves_another_cluster_does_not_fail_over(seed: int) -> None:
    payment = Payment()
    shop = microos.Service("shop")

    @shop.rpc
    async def pay() -> str:
        return str((await microos.current_node().call(payment.charge)).cluster)

    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", services=["shop"])
        await world.peer("us", "asia", failover=["payment"])
        payment.unhealthy = {"us"}
        await trio.sleep(15)
        assert await world["us"][0].call(pay) == "asia"
        assert await world["eu"][0].call(pay) == "us"

    layouts = {"eu": (1,), "us": (1, shop, payment.service), "asia": (1, payment.service)}
    run(scenario, seed, layouts)


def test_add_says_which_calls_leave_and_what_it_has_removed(seed: int) -> None:
    payment = Payment()
    shop = microos.Service("shop")

    @shop.rpc
    async def browse() -> None: ...

    async def scenario(world: Clusters) -> None:
        async def add(name: str, **shared: Any) -> dict[str, list[str]]:
            urls = world.urls(name)
            added = await world["eu"].ask(
                0, "peering.add", name=name, urls=urls, allow_http=True, **shared
            )
            return {key: list(each) for key, each in added.items() if each and key != "name"}

        both = ["payment", "shop"]
        await world.peer("eu", "us", services=both, failover=["shop"], topics=["order.*"])
        assert await add("us", services=both) == {
            "only_imported": ["payment"],
            "removed_failover": ["shop"],
            "removed_topics": ["order.*"],
        }
        await world.peer("eu", "asia", services=["payment"])
        assert await add("us", services=["payment"]) == {
            "ambiguous": ["payment"],
            "removed_services": ["shop"],
        }
        with pytest.raises(TypeError, match=r"failover=\['payment'\]"):
            await world.peer("eu", "us", failover="payment")

    layouts = {"eu": (1, shop), "us": (1, shop, payment.service), "asia": (1, payment.service)}
    run(scenario, seed, layouts)


@pytest.mark.slow
def test_calls_that_should_name_a_cluster_are_reported_as_such(seed: int) -> None:
    payment = Payment()

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]

        async def findings_after_calls(**options: Any) -> list[microos.monitor.Finding]:
            for _ in range(60):
                with suppress(microos.NoMemberError):
                    await eu[0].call(payment.charge, **options)
                await trio.sleep(0.5)
            found = await eu[0].monitor.findings(test_network=True)
            return [each for each in found if each.level != "info"]

        for provider in ("us", "asia"):
            await world.peer("eu", provider, services=["payment"])
            with pytest.raises(microos.NoMemberError, match=r"only runs in .*'us'"):
                await eu[0].call(payment.charge, cluster="eu")
        assert not await findings_after_calls(cluster="us")

        found = {each.check: each for each in await findings_after_calls()}
        assert found.keys() == {"no_instance", "error_rate"}
        finding = found["no_instance"]
        assert "without being sent" in finding.problem
        assert "cluster=" in finding.advice
        assert "--failover payment" in finding.advice
        with pytest.raises(microos.NoMemberError, match="--in-cluster asia"):
            await eu[0].call(payment.charge)

    run(scenario, seed, {"eu": (1,), "us": (1, payment.service), "asia": (1, payment.service)})


@pytest.mark.parametrize("denier", ["us", "eu", "handler"])
def test_only_denials_by_the_providers_policy_make_an_instance_warn(seed: int, denier: str) -> None:
    vault = microos.Service("vault")

    @vault.rpc
    async def unlock() -> None:
        raise microos.UnauthorizedError("that isn't your vault")

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        await world.peer("eu", "us", services=["vault"])
        if denier != "handler":
            scope = "microos:export:service:vault" if denier == "us" else "guest"
            with world[denier].as_operator():
                await world[denier][0].auth.policy.deny("vault.*", scope=scope)
        await trio.sleep(3)

        for _ in range(10):
            with eu.acting_as("ann"), pytest.raises(microos.UnauthorizedError) as caught:
                await eu[0].call(unlock)
            assert ("your vault" in str(caught.value)) == (denier == "handler")
        await trio.sleep(3)
        (instance,) = eu[0].discovery.instances("vault")
        assert instance.health == ("warning" if denier == "us" else "passing")

    layouts = {"eu": (1,), "us": (1, vault)}
    run(scenario, seed, layouts, accounts={"ann": ["guest"]}, policy={"vault.*": ""})
