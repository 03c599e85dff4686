"""Calls and events cross between independent clusters."""

import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos import testing
from microos.testing import Clusters

pytestmark = pytest.mark.sim


@dataclass
class Quote:
    currency: str
    rate: Decimal


@dataclass
class UnknownCurrencyError(microos.RejectedError):
    currency: str


def current_trace_id() -> str:
    return microos.trace.headers()["traceparent"].split("-")[1]


class Rate:
    """A service that records what its handlers do."""

    def __init__(self) -> None:
        self.service = service = microos.Service("rate")
        self.started: list[str] = []
        self.cancelled_at: list[float] = []

        @service.rpc(idempotent=True, raises=[UnknownCurrencyError])
        async def quote(currency: str) -> Quote:
            if currency == "XXX":
                raise UnknownCurrencyError(currency)
            return Quote(currency, Decimal("1.10") / len(currency.strip()))

        @service.rpc
        async def book(id: str, seconds: float = 0.0) -> str:
            self.started.append(id)
            try:
                await trio.sleep(seconds)
            except trio.Cancelled:
                self.cancelled_at.append(trio.current_time())
                raise
            return microos.current_node().cluster

        @service.rpc
        async def context() -> dict[str, Any]:
            identity = microos.auth.current_identity()
            return {
                "trace": current_trace_id(),
                "deadline": microos.current_call().deadline,
                "caller": microos.current_call().caller,
                "account": identity and identity.name,
            }

        @service.rpc
        async def history() -> AsyncIterator[int]:
            yield 1

        self.quote: Any = quote
        self.book: Any = book
        self.context: Any = context
        self.history: Any = history


def run(
    scenario: Callable[[Clusters], Awaitable[None]], seed: int, layouts: Any, **options: Any
) -> None:
    testing.clusters(layouts, seed=seed, backend="trio", **options)(scenario)()


def imported_health(world: Clusters, importer: str) -> set[str]:
    instances = world[importer][0].discovery.instances("rate")
    return {each.health for each in instances if each.cluster}


async def status_of(world: Clusters, importer: str) -> dict[str, Any]:
    (status,) = await world[importer].ask(0, "peering.list")
    return dict(status)


@pytest.mark.guarantee("peering", "Calls")
def test_a_call_keeps_its_types_errors_deadline_and_trace(seed: int) -> None:
    rate = Rate()

    async def scenario(world: Clusters) -> None:
        world.set_round_trip("eu", "us", 0.1)
        await world.peer("eu", "us", services=["rate"])
        eu = world["eu"][0]

        assert await eu.call(rate.quote, "A") == Quote("A", Decimal("1.10"))
        with pytest.raises(UnknownCurrencyError) as declared:
            await eu.call(rate.quote, currency="XXX")
        assert declared.value.currency == "XXX"
        with pytest.raises(microos.RemoteError, match="DivisionByZero") as failure:
            await eu.call(rate.quote, " ")
        assert "traceback" not in failure.value.facts
        with pytest.raises(microos.RejectedError, match="no endpoint 'hedge'"):
            await eu.call(microos.remote("rate.hedge", returns=int))
        assert await world["eu"].ask(0, "call.collect", endpoint="rate.book", arguments=["a"])

        called_at = world["us"].monotonic_clock(0)
        with microos.span("order"):
            seen = await eu.call(rate.context, timeout=2.0)
            assert 1.9 < seen.pop("deadline") - called_at < 1.96  # The response needs the rest.
            assert seen == {"trace": current_trace_id(), "caller": "peering eu", "account": None}

        # Cancelling reaches the handler, and a call that can't return in time isn't sent.
        with trio.move_on_after(1.0):
            await eu.call(rate.book, "cancelled", 60.0, timeout=90.0)
        await trio.sleep(0.2)
        assert len(rate.cancelled_at) == 1
        with pytest.raises(microos.UnavailableError, match="increase the timeout"):
            await eu.call(rate.book, "hopeless", timeout=0.08)
        assert "hopeless" not in rate.started

        with pytest.raises(microos.NoMemberError, match="stream can't cross"):
            async with eu.call(rate.history) as items:
                await anext(items)

        status = await status_of(world, "eu")
        assert (status["state"], status["latency"]) == ("connected", pytest.approx(0.1, abs=0.02))

    run(scenario, seed, {"eu": (1,), "us": (1, rate.service)})


@pytest.mark.guarantee("peering", "Unavailable and uncertain")
@pytest.mark.seeds(2)
def test_a_call_runs_at_most_once_and_never_if_it_is_unavailable(seed: int) -> None:
    rate = Rate()
    outcomes: dict[str, str] = {}
    chance = random.Random(seed)

    async def scenario(world: Clusters) -> None:
        world.set_round_trip("eu", "us", 0.08)
        await world.peer("eu", "us", services=["rate"])
        eu, us = world["eu"], world["us"]

        async def call(id: str) -> None:
            try:
                outcomes[id] = await eu[0].call(rate.book, id, 0.3, timeout=2.0)
            except microos.UnavailableError:
                outcomes[id] = "unavailable"
            except microos.UncertainError:
                outcomes[id] = "uncertain"

        async def faults() -> None:
            for number in range(3):
                await trio.sleep(chance.uniform(1, 2))
                us.crash(number, silent=number == 1)
                await trio.sleep(3)
                us.restart(number)
            eu.crash(1)
            await trio.sleep(2)
            world.cut_off("us")
            await trio.sleep(10)
            assert imported_health(world, "eu") == {"critical"}
            world.heal()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults)
            for number in range(400):
                nursery.start_soon(call, str(number))
                await trio.sleep(0.1)

    run(scenario, seed, {"eu": (3,), "us": (3, rate.service)})

    runs = Counter(rate.started)
    assert set(outcomes.values()) == {"us", "unavailable", "uncertain"}
    assert set(runs.values()) == {1}
    assert not [id for id, outcome in outcomes.items() if outcome == "unavailable" and runs[id]]
    assert outcomes["399"] == "us"


@pytest.mark.guarantee("peering", "One crossing")
def test_health_is_real_and_a_call_never_crosses_twice(seed: int) -> None:
    rate = Rate()

    async def scenario(world: Clusters) -> None:
        await world.peer("us", "asia", services=["rate"])
        await world.peer("eu", "us", services=["rate"])
        await world["eu"].wait_until(lambda: imported_health(world, "eu") == {"critical"}, 10)

        assert await world["us"][0].call(rate.book, "direct") == "asia"
        with pytest.raises(microos.UnavailableError):
            await world["eu"][0].call(rate.book, "through us")
        assert rate.started == ["direct"]

    run(scenario, seed, {"eu": (1,), "us": (1,), "asia": (1, rate.service)})


@pytest.mark.slow
def test_a_relayed_call_does_not_fail_over_to_a_third_cluster(seed: int) -> None:
    rate = Rate()
    broken = microos.Service("rate")

    @broken.rpc
    async def book(id: str) -> str:
        raise RuntimeError("the database is down")

    async def scenario(world: Clusters) -> None:
        await world.peer("us", "asia", failover=["rate"])
        await world.peer("eu", "us", services=["rate"])
        for _ in range(20):
            with pytest.raises(microos.RemoteError, match="database is down"):
                await world["eu"][0].call(rate.book, "through us")
        assert not rate.started

    run(scenario, seed, {"eu": (1,), "us": (1, broken), "asia": (1, rate.service)})


@pytest.mark.slow
def test_overload_is_still_overload_on_the_other_side(seed: int) -> None:
    service = microos.Service("rate")
    connection = trio.Semaphore(1)
    outcomes: Counter[str] = Counter()

    @service.rpc(timeout=1.0)
    async def quote() -> None:
        async with connection:
            await trio.sleep(0.02)

    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", services=["rate"])

        async def call() -> None:
            try:
                await world["eu"][0].call(quote)
                outcomes["served"] += 1
            except microos.MicroosError as error:
                outcomes[type(error).__name__] += 1

        async with trio.open_nursery() as nursery:
            for _ in range(1500):  # Ten seconds at three times the capacity.
                nursery.start_soon(call)
                await trio.sleep(1 / 150)

    run(scenario, seed, {"eu": (1,), "us": (1, service)})

    assert outcomes["served"] > 0.85 * 500
    assert outcomes["OverloadedError"] > 0.9 * (1500 - outcomes["served"])
    assert "CircuitOpenError" not in outcomes


@pytest.mark.slow
@pytest.mark.guarantee("peering", "Events")
@pytest.mark.seeds(2)
def test_events_cross_both_ways_in_order_and_exactly_once(seed: int) -> None:
    chance = random.Random(seed)
    names = ("eu", "us")
    count = 150

    async def scenario(world: Clusters) -> None:
        world.set_round_trip("eu", "us", 0.08)
        await world.peer("eu", "us", topics=["order.*"])
        await world.peer("us", "eu", topics=["order.*"])

        async def publish(name: str) -> None:
            for number in range(count):
                while True:  # Both clusters use the same IDs and keys.
                    events = chance.choice(world[name].nodes).events
                    with suppress(microos.UnavailableError, microos.UncertainError):
                        topic = events.topic("order.placed", int)
                        await topic.publish(number, key=str(number % 3), id=f"o-{number}")
                        await events.topic("private", int).publish(number)
                        break
                    await trio.sleep(0.5)
                await trio.sleep(0.2)

        async def faults() -> None:
            for number in range(3):  # One of them copies the events.
                for name in names:
                    await trio.sleep(chance.uniform(0.5, 1.5))
                    world[name].pause(number, 3.0)
            world.cut_off("eu")
            await trio.sleep(15)
            status = await status_of(world, "eu")
            assert status["state"] == "down"
            assert status["lag"] > 5
            world.heal()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults)
            for name in names:
                nursery.start_soon(publish, name)
        for number in range(3):
            world["eu"].crash(number)
            world["eu"].restart(number)
            await world["eu"].ready()
        await trio.sleep(35)

        for name, other in (names, names[::-1]):
            by_cluster = defaultdict(list)
            for event in await world[name][0].events.search("order.placed", limit=1000):
                by_cluster[event.cluster].append((event.value, event.id))
            assert by_cluster == {
                "": [(each, f"o-{each}") for each in range(count)],
                other: [(each, f"{other}/o-{each}") for each in range(count)],
            }
            private = await world[name][0].events.search("private", limit=1000)
            assert {each.cluster for each in private} == {""}
            assert (await status_of(world, name))["lag"] == 0

    run(scenario, seed, {"eu": (3,), "us": (3,)})


def test_subscribers_get_copies_once_although_the_original_is_retried(seed: int) -> None:
    mail = microos.Service("mail")
    durable: list[tuple[str, str]] = []
    transient: list[str] = []

    @mail.on("order.placed", group="mail", durable=True, attempts=1)
    async def send(order: int, event: microos.event.Event[Any]) -> None:
        durable.append((microos.current_node().cluster, event.cluster))
        if durable.count(("us", "")) == 1 and not event.cluster:
            raise ValueError("the first attempt fails")

    @mail.on("order.placed")
    async def count(order: int) -> None:
        transient.append(microos.current_node().cluster)

    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", topics=["order.**"])
        events = world["us"][0].events
        await events.topic("order.placed", int).publish(1)
        await trio.sleep(3)
        await events.retry("order.placed")
        await trio.sleep(3)

        # Adding the peering again doesn't start over either.
        await world["eu"].ask(0, "peering.remove", name="us")
        await world.peer("eu", "us", topics=["order.**"])
        await trio.sleep(3)

    run(scenario, seed, {"eu": (1, mail), "us": (1, mail)})

    assert sorted(durable) == [("eu", "us"), ("us", ""), ("us", "")]
    assert sorted(transient) == ["eu", "us"]


@pytest.mark.slow
def test_events_that_expire_during_an_outage_are_reported(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", topics=["order.placed"])
        events = world["us"][0].events
        await events.retention(seconds=10)
        await events.topic("order.placed", int).publish(0)
        await trio.sleep(25)
        assert (await status_of(world, "eu"))["lost_at"] is None

        world.cut_off("eu")
        for number in range(1, 20):
            await events.topic("order.placed", int).publish(number)
            await trio.sleep(2)
        world.heal()
        await trio.sleep(10)

        copies = [each.value for each in await world["eu"][0].events.search("order.placed")]
        assert copies[-1] == 19
        assert len(copies) < 20
        assert (await status_of(world, "eu"))["lost_at"] is not None
        assert world["eu"].logged("peering.events_lost")

    run(scenario, seed, {"eu": (1,), "us": (1,)})


@pytest.mark.guarantee("peering", "Independence")
def test_a_cluster_starts_and_works_while_the_other_is_down(seed: int) -> None:
    rate = Rate()

    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["rate"], topics=["order.*"])
        us.crash(0, silent=True)
        eu.crash(0)
        eu.restart(0)
        await eu.ready(within=10)

        await eu[0].events.topic("order.placed").publish(1)
        async with eu[0].sync.lock("stock"):
            assert await eu[0].call(rate.book, "home") == "eu"
        await trio.sleep(5)
        with pytest.raises(microos.UnavailableError, match="peering 'us' is down"):
            await eu[0].call(rate.book, "abroad", cluster="us")

        us.restart(0)
        await eu.wait_until(lambda: imported_health(world, "eu") == {"passing"}, 10)
        assert await eu[0].call(rate.book, "abroad", cluster="us") == "us"

        await eu.ask(0, "peering.remove", name="us")
        await eu.wait_until(lambda: not imported_health(world, "eu"), 10)

    run(scenario, seed, {"eu": (1, rate.service), "us": (1, rate.service)})


@pytest.mark.slow
def test_many_of_the_largest_results_cross_at_the_same_time(seed: int) -> None:
    service = microos.Service("rate")
    size = 16 * 1024 * 1024

    @service.rpc(timeout=60.0)
    async def download() -> bytes:
        return bytes(size)

    async def scenario(world: Clusters) -> None:
        world.set_round_trip("eu", "us", 0.08)
        await world.peer("eu", "us", services=["rate"])

        async def call() -> None:
            assert len(await world["eu"][0].call(download)) == size

        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(call)

    run(scenario, seed, {"eu": (1,), "us": (1, service)})


def test_calls_resume_as_soon_as_the_peering_is_back(seed: int) -> None:
    rate = Rate()

    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["rate"])
        us.crash(0)
        for _ in range(100):  # This opens the circuit, for longer each time.
            with pytest.raises((microos.UnavailableError, microos.UncertainError)):
                await eu[0].call(rate.book, "too early")
            await trio.sleep(0.2)

        us.restart(0)
        await eu.wait_until(lambda: imported_health(world, "eu") == {"passing"}, 10)
        await trio.sleep(0.1)
        assert await eu[0].call(rate.book, "back") == "us"

    run(scenario, seed, {"eu": (1,), "us": (1, rate.service)})


def test_an_importer_can_call_as_soon_as_it_has_restarted(seed: int) -> None:
    rate = Rate()

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        world.set_round_trip("eu", "us", 0.25)
        await world.peer("eu", "us", services=["rate"])
        eu.crash(0)
        eu.restart(0)
        await eu.ready()

        assert await eu[0].call(rate.book, "before the first poll") == "us"

    run(scenario, seed, {"eu": (1,), "us": (1, rate.service)})


@pytest.mark.slow
def test_a_backlog_that_exceeds_the_importers_quota_is_copied_bit_by_bit(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"][0].events, world["us"][0].events
        await eu.retention(seconds=10, quotas={"order.placed": 10_000})
        for _ in range(15):
            await us.topic("order.placed", str).publish("x" * 1000)
        await us.topic("order.placed", str).publish("last")
        await world.peer("eu", "us", topics=["order.*"])
        await trio.sleep(3)
        assert "quota" in (await status_of(world, "eu"))["problem"]

        with trio.fail_after(60):  # The first copies have to expire.
            while "last" not in [each.value for each in await eu.search("order.placed")]:  # noqa: ASYNC110
                await trio.sleep(1)
        await trio.sleep(1)
        assert (await status_of(world, "eu"))["state"] == "connected"

    run(scenario, seed, {"eu": (1,), "us": (1,)})


def test_a_peering_keeps_its_credential_but_only_for_its_urls(seed: int) -> None:
    rate = Rate()

    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", services=["rate"])
        shared: Any = {"services": ["rate"], "topics": ["order.*"]}
        export = await world["us"].ask(0, "peering.export", name="eu", **shared)
        assert export["credential"] is None

        add = partial(world["eu"].ask, 0, "peering.add", name="us", allow_http=True, **shared)
        await add(urls=world.urls("us"))
        assert (await status_of(world, "eu"))["topics"] == ("order.*",)
        with pytest.raises(microos.RejectedError, match="credential is missing"):
            await add(urls=world.urls("eu"))

    run(scenario, seed, {"eu": (1,), "us": (1, rate.service)})


def test_a_provider_that_was_rebuilt_is_copied_from_its_start(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", topics=["order.placed"])
        for number in range(50):  # This takes the offset beyond the new log's first positions.
            await world["us"][0].events.topic("order.placed", int).publish(number)
        await trio.sleep(2)

        world["us"].crash(0)
        world["us"].restart(0, disk=False)
        await world["us"].ready()
        for number in range(50, 70):
            await world["us"][0].events.topic("order.placed", int).publish(number)
        await world.peer("eu", "us", topics=["order.placed"])
        await trio.sleep(3)

        copies = await world["eu"][0].events.search("order.placed", limit=100)
        assert [each.value for each in copies] == list(range(70))
        assert len({each.id for each in copies}) == 70

    run(scenario, seed, {"eu": (1,), "us": (1,)})


def test_a_request_that_waits_for_events_gets_none_after_the_export_has_ended(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        us = world["us"]
        await world.peer("eu", "us", topics=["order.placed"])
        await trio.sleep(0.5)
        await us[0].auth.accounts.delete("eu")
        await us[0].events.topic("order.placed", int).publish(1)
        await trio.sleep(3)

        assert not await world["eu"][0].events.search("order.placed")

    run(scenario, seed, {"eu": (1,), "us": (1,)})


@pytest.mark.slow
def test_events_bypass_a_node_that_is_cut_off_from_the_provider(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        us = world["us"]
        await world.peer("eu", "us", topics=["order.placed"])
        us.partition([0], [1, 2])
        await trio.sleep(10)
        await us[1].events.topic("order.placed", int).publish(1)
        await trio.sleep(10)
        assert len(await world["eu"][0].events.search("order.placed")) == 1

        us.partition([0], [1], [2])
        await trio.sleep(15)
        assert (await status_of(world, "eu"))["state"] == "degraded"

    run(scenario, seed, {"eu": (1,), "us": (3,)})


def test_a_pattern_is_copied_as_long_as_the_export_covers_it(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", topics=["order.eu.**"])
        for exported in ("order.**", "*.*.**", "order.*", "order.eu.*", "order.eu.*.**"):
            await us.ask(0, "peering.export", name="eu", topics=[exported])
            await us[0].events.topic("order.eu.placed", str).publish(exported)
            await trio.sleep(4)

        copies = await eu[0].events.search("order.eu.placed")
        assert [each.value for each in copies] == ["order.**", "*.*.**"]

    run(scenario, seed, {"eu": (1,), "us": (1,)})


@pytest.mark.slow
def test_calls_bypass_a_node_that_is_cut_off_but_need_no_quorum(seed: int) -> None:
    service = microos.Service("rate")

    @service.rpc(timeout=1.0)
    async def where() -> str:
        return microos.current_node().name

    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["rate"])
        us.partition([0], [1, 2])
        await trio.sleep(30)
        assert await eu[0].call(where) != us[0].name

        us.crash(0, silent=True)
        us.crash(2, silent=True)
        await trio.sleep(30)
        for _ in range(20):
            assert await eu[0].call(where) == us[1].name
            await trio.sleep(0.5)

    run(scenario, seed, {"eu": (1,), "us": (3, service)})
