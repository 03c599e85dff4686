"""asyncio applications in a simulated cluster."""

import asyncio
import gc
import threading
from collections.abc import AsyncIterator
from typing import Any

import pydantic
import pytest
import sniffio
import trio

import microos
from microos import testing
from tests.support.seeds import current_seed
from tests.support.simulator.decorator import seeded_cluster

pytestmark = pytest.mark.sim

shop = microos.Service("shop")
log: list[Any] = []


class Order(pydantic.BaseModel):
    item: str
    count: int


@pytest.fixture(autouse=True)
def clear_log() -> None:
    log.clear()


@microos.cached(ttl=60.0)
async def price(item: str) -> int:
    await asyncio.sleep(1)
    return len(item)


@shop.rpc(timeout=60.0)
async def place(order: Order) -> int:
    node = microos.current_node()
    sold = node.kv.bucket("sold", int)
    async with node.sync.lock("ledger"), asyncio.TaskGroup() as group:
        log.append((asyncio.get_running_loop().time(), node.name, order.item))
        cost = group.create_task(price(order.item))
        before = await sold.get("all") or 0
        await asyncio.sleep(0.5)
        await sold.put("all", before + order.count)
    await node.events.topic("order.placed").publish(order)
    return await asyncio.to_thread(lambda: cost.result() * order.count)


@shop.on("order.placed", durable=True, group="shop")
async def confirm(order: Order) -> None:
    await asyncio.sleep(0.1)
    log.append((asyncio.get_running_loop().time(), "confirmed", order.item))


@shop.rpc
async def doubled(numbers: AsyncIterator[int]) -> AsyncIterator[int]:
    async for number in numbers:
        await asyncio.sleep(1)
        yield 2 * number


@shop.rpc(timeout=1000.0)
async def tick() -> None:
    """Log once per second, from a background task."""

    async def run() -> None:
        while True:
            log.append("tick")
            await asyncio.sleep(1)

    task = asyncio.create_task(run())
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        log.append("cancelled")
        raise


@shop.rpc(scope="orders:read")
async def whoami() -> str:
    identity = microos.current_call().identity
    assert identity is not None
    return identity.name


@pytest.mark.usefixtures("traced_clusters")
@pytest.mark.slow
def test_an_asyncio_application_replays_exactly() -> None:
    runs = []

    async def numbers() -> AsyncIterator[int]:
        for number in range(3):
            await asyncio.sleep(1)
            yield number

    async def scenario(nodes: testing.Cluster) -> None:
        orders = [Order(item=item, count=2) for item in ("pen", "book", "chair")]
        calls = [node.call(place, order) for node, order in zip(nodes.nodes, orders, strict=True)]
        assert await asyncio.gather(*calls) == [6, 8, 10]
        assert await nodes[1].kv.bucket("sold", int).get("all") == 6
        assert [n async for n in nodes[2].call(doubled, numbers())] == [0, 2, 4]
        caller = nodes[2].with_options(timeout=60.0)
        assert [n async for n in caller.call(doubled, numbers=numbers())] == [0, 2, 4]
        done, _ = await asyncio.wait([asyncio.create_task(asyncio.sleep(1, n)) for n in range(20)])
        await nodes.wait_until(lambda: len(log) == 6, 10.0)
        runs.append(([*log], [task.result() for task in done], nodes._sim.trace_hash()))
        log.clear()

    for seed in (current_seed(), current_seed(), current_seed() + 1):
        testing.cluster(3, shop, seed=seed)(scenario)()

    assert runs[0] == runs[1] != runs[2]
    assert asyncio._get_running_loop() is None
    gc.collect()  # Unfinished coroutines and unclosed loops would warn here.


@pytest.mark.slow
@seeded_cluster(3, shop)
async def test_tasks_share_the_fate_of_their_process(nodes: testing.Cluster) -> None:
    started = nodes.now
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(2.5):
            await nodes[0].call(tick, node="n1")
    assert nodes.now - started == pytest.approx(2.5, abs=0.001)
    await asyncio.sleep(0.1)
    assert log == ["tick"] * 3 + ["cancelled"]

    log.clear()
    nodes.pause(1, 3.0)
    await asyncio.sleep(2.9)
    assert not log
    await asyncio.sleep(0.2)
    assert log == ["tick"]

    crashed = nodes[1]
    nodes.crash(1)
    await asyncio.sleep(5)
    assert log == ["tick"]
    with pytest.raises(microos.NoQuorumError, match="stopped"):
        await crashed.config.set("limit", 1)

    nodes.restart(1)
    await nodes.ready()
    assert await nodes[1].call(place, Order(item="pen", count=1), node="n1") == 3
    await nodes.stop(2)


@pytest.mark.slow
@seeded_cluster(3, shop)
async def test_a_lost_lock_interrupts_its_block(nodes: testing.Cluster) -> None:
    with pytest.raises(microos.LeaseLostError):
        async with nodes[0].sync.lock("ledger"):
            nodes.partition([0], [1, 2])
            await asyncio.Event().wait()


@pytest.mark.slow
def test_lifespans_and_tasks_run_on_virtual_time() -> None:
    mail = microos.Service("mail")

    @mail.lifespan
    async def connection() -> AsyncIterator[str]:
        await asyncio.sleep(1)
        yield "smtp"
        await asyncio.sleep(1)
        log.append("closed")

    @mail.task
    async def send(to: str) -> str:
        await asyncio.sleep(3)
        return f"{connection.get()}:{to}"

    @testing.cluster(3, mail, seed=current_seed())
    async def scenario(nodes: testing.Cluster) -> None:
        assert len(nodes[0].discovery.instances("mail")) == 3
        handle = await nodes[0].tasks.enqueue(send, "ann", delay=2.0)
        nodes.crash(1)
        assert await handle.result(timeout=60.0) == "smtp:ann"
        await nodes.stop(2)

    scenario()

    assert log == ["closed"]


@seeded_cluster(1)
async def test_the_loop_has_virtual_time_and_no_real_io(nodes: testing.Cluster) -> None:
    assert sniffio.current_async_library() == "asyncio"
    nodes.start_soon(lambda: asyncio.sleep(3600))
    timer = asyncio.create_task(asyncio.sleep(0.01))
    while not timer.done():  # noqa: ASYNC110 - polling must not stop the clock
        await asyncio.sleep(0)
    with pytest.raises(RuntimeError, match=r"cannot use real sockets.*testing\.nodes"):
        await asyncio.open_connection("127.0.0.1", 80)


@pytest.mark.slow
@seeded_cluster(2, shop, accounts={"ann": ["orders:read"]}, policy={"shop.*": "orders:read"})
async def test_accounts_and_policy(nodes: testing.Cluster) -> None:
    with nodes.acting_as("ann"):
        assert await nodes[1].call(whoami) == "ann"
    with pytest.raises(microos.UnauthorizedError):
        await nodes[0].call(place, Order(item="pen", count=1))


@seeded_cluster(1, shop)
async def test_a_trio_test_can_call_asyncio_handlers(nodes: testing.Cluster) -> None:
    await trio.sleep(1)
    assert await nodes[0].call(place, Order(item="pen", count=1)) == 3


def test_an_asyncio_test_can_call_trio_handlers() -> None:
    clock = microos.Service("clock")

    @clock.rpc
    async def nap() -> str:
        await trio.sleep(1)
        return sniffio.current_async_library()

    @testing.cluster(1, clock, seed=current_seed())
    async def scenario(nodes: testing.Cluster) -> None:
        assert await asyncio.wait_for(nodes[0].call(nap), 5) == "trio"

    scenario()


@pytest.mark.slow
def test_failures_reach_pytest() -> None:
    async def fails(nodes: testing.Cluster) -> None:
        pytest.fail("on purpose")

    async def hangs(nodes: testing.Cluster) -> None:
        await asyncio.Event().wait()

    async def uses_a_thread(nodes: testing.Cluster) -> None:
        def wake() -> None:
            with pytest.raises(RuntimeError):
                loop.call_soon_threadsafe(print)

        loop = asyncio.get_running_loop()
        thread = threading.Thread(target=wake)
        thread.start()
        thread.join()

    with pytest.raises(pytest.fail.Exception, match="on purpose"):
        testing.cluster(1, seed=current_seed())(fails)()
    with pytest.raises(AssertionError, match="did not finish within 5 s"):
        testing.cluster(1, timeout=5, seed=current_seed())(hangs)()
    with pytest.raises(AssertionError, match="cannot use threads"):
        testing.cluster(1, seed=current_seed())(uses_a_thread)()


class TestInAClass:
    @testing.cluster(1, seed=current_seed())
    async def test_the_cluster_follows_self(self, nodes: testing.Cluster, tmp_path: Any) -> None:
        assert (type(self), nodes[0].name, tmp_path.is_dir()) == (TestInAClass, "n0", True)


def stock_with(count: int) -> microos.Service:
    stock = microos.Service("stock")

    @stock.rpc
    async def left() -> int:
        await asyncio.sleep(0.01)
        return count

    return stock


@seeded_cluster(1, stock_with(1))
async def test_a_new_machine_runs_what_was_deployed_at_its_start(nodes: testing.Cluster) -> None:
    left = microos.remote("stock.left", returns=int)
    number = nodes.add_machine()

    async def ask_new_machine() -> int:
        await nodes.ready()
        return await nodes[0].call(left, node=nodes[number].name)

    await nodes.open(number)
    nodes.deploy(number, stock_with(2))
    before = await ask_new_machine()
    await nodes.stop(number)
    await nodes.open(number)

    assert (number, before, await ask_new_machine()) == (1, 1, 2)


@seeded_cluster(1)
async def test_synchronous_handlers_cannot_be_deployed(nodes: testing.Cluster) -> None:
    service = microos.Service("stock")

    @service.rpc
    def left() -> int:
        return 1

    with pytest.raises(TypeError, match="synchronous"):
        nodes.deploy(0, service)
    with pytest.raises(TypeError, match="separate argument"):
        nodes.deploy(0, [service])  # type: ignore[arg-type]


napper = microos.Service("napper")


@napper.rpc
async def nap() -> None:
    await trio.sleep(1.0)


@seeded_cluster(1)
async def test_a_trio_service_can_be_deployed_to_a_daemon(nodes: testing.Cluster) -> None:
    await nodes.stop(0)
    nodes.deploy(0, napper)
    await nodes.open(0)
    await nodes.ready()

    await nodes[0].call(microos.remote("napper.nap", returns=None))


@seeded_cluster(1)
async def test_overrides_of_one_section_add_up(nodes: testing.Cluster) -> None:
    await nodes.stop(0)
    await nodes.open(0, task={"result_ttl": 77.0})
    await nodes.stop(0)
    await nodes.open(0, task={"remembered_ids": 5})

    settings = nodes._machines[0].settings().task
    assert (settings.result_ttl, settings.remembered_ids) == (77.0, 5)
