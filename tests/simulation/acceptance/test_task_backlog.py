"""Tasks and event handlers slow down instead of failing when their calls and writes are shed."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from string import ascii_lowercase
from typing import Any

import pytest

import microos
from microos import CircuitOpenError, OverloadedError, RemoteError, UncertainError, testing
from tests.support.shedding import LEADER, Shedding

pytestmark = pytest.mark.sim

Work = Callable[[], Awaitable[Any]]

RENDER = "printer.render"

OVERLOAD = 20.0
"""The seconds for which a test sheds, which is longer than any default timeout of an operation."""


def now() -> float:
    return asyncio.get_running_loop().time()


# Real overload.


@pytest.mark.parametrize(
    ("connections", "latency", "tasks", "workers", "warm_up"),
    [
        pytest.param(2, 0.2, 400, 2, 20, id="10-per-second"),
        pytest.param(2, 1.0, 1500, 2, 0, id="2-per-second-cold", marks=pytest.mark.slow),
        pytest.param(2, 0.2, 1500, 5, 20, id="five-workers", marks=pytest.mark.slow),
        pytest.param(2, 0.01, 1500, 2, 20, id="200-per-second", marks=pytest.mark.slow),
    ],
)
def test_a_backlog_drains_at_the_capacity_of_the_service(
    connections: int, latency: float, tasks: int, workers: int, warm_up: int, seed: int
) -> None:
    printer, billing = microos.Service("printer"), microos.Service("billing")
    pool, random = asyncio.Semaphore(connections), Random(seed)
    errors: Counter[type] = Counter()
    failed_at: list[float] = []

    @printer.rpc
    async def render() -> None:
        async with pool:
            await asyncio.sleep(latency * random.uniform(0.5, 1.5))

    @billing.task(attempts=5)
    async def invoice() -> None:
        try:
            await microos.current_node().call(render)
        except microos.MicroosError as error:
            errors[type(error)] += 1
            failed_at.append(now())
            raise

    @testing.cluster(workers, printer, billing, timeout=2000, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        for node in nodes.nodes[1:]:
            node.discovery.withdraw("printer")
        await asyncio.sleep(3)
        for _ in range(warm_up):
            await nodes[1].call(render)
        started = now()

        handles = await asyncio.gather(*[nodes[0].tasks.enqueue(invoice) for _ in range(tasks)])
        for handle in handles:
            await handle.result(timeout=1000)

        # The first calls all leave before anything is shed, so some of them time out.
        assert set(errors) <= {UncertainError}
        assert max(failed_at, default=started) < started + 30
        assert tasks / (now() - started) >= 0.9 * connections / latency

    scenario()


@pytest.mark.slow
def test_a_backlog_for_one_key_does_not_hold_up_calls_to_other_instances(seed: int) -> None:
    printer, billing = microos.Service("printer"), microos.Service("billing")
    pools: defaultdict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(2))

    @printer.rpc
    async def render() -> str:
        name = microos.current_node().name
        async with pools[name]:
            await asyncio.sleep(1.0)
        return name

    async def seconds_to_render(key: str) -> float:
        started = now()
        await microos.current_node().with_options(key=key).call(render)
        return now() - started

    @billing.task
    async def invoice(key: str) -> None:
        await seconds_to_render(key)

    @billing.task
    async def receipt(key: str) -> float:
        return await seconds_to_render(key)

    @testing.cluster(3, printer, billing, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        nodes[0].discovery.withdraw("printer")
        for node in nodes.nodes[1:]:
            node.discovery.withdraw("billing")
        await asyncio.sleep(3)
        keys = {await nodes[0].with_options(key=key).call(render): key for key in ascii_lowercase}
        busy, idle = keys.values()
        await nodes[0].tasks.enqueue_many(invoice, [(busy,)] * 300)
        await asyncio.sleep(40)

        handle = await nodes[0].tasks.enqueue(receipt, idle)

        assert await handle.result(timeout=200) < 5

    scenario()


# The rules, one operation at a time.

printer = microos.Service("printer")


@printer.rpc
async def render() -> None: ...


@printer.rpc
async def render_indirectly() -> None:
    await microos.current_node().call(render)


@printer.task
async def tidy() -> None: ...


async def call_render(**options: Any) -> None:
    await microos.current_node().with_options(**options).call(render)


@pytest.fixture
def shedding(monkeypatch: pytest.MonkeyPatch) -> Shedding:
    return Shedding(monkeypatch, RENDER)


async def outcome_of(work: Work) -> tuple[BaseException | None, float]:
    """Return what some work raises, and how many seconds it takes."""
    started = now()
    try:
        await work()
    except microos.MicroosError as error:
        return error, now() - started
    return None, now() - started


def run_in_task(
    work: Work, shedding: Shedding, seed: int, *others: microos.Service, **options: Any
) -> tuple[BaseException | None, float]:
    """Return the outcome of some work in a task that starts `OVERLOAD` before there is room."""
    billing = microos.Service("billing")
    outcomes = []

    @billing.task(attempts=1, **options)
    async def invoice() -> None:
        asyncio.get_running_loop().call_later(OVERLOAD, shedding.full.clear)
        outcomes.append(await outcome_of(work))

    @testing.cluster(1, printer, billing, *others, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await (await nodes[0].tasks.enqueue(invoice)).result(timeout=500)

    scenario()
    (outcome,) = outcomes
    return outcome


@pytest.mark.repetitive
@pytest.mark.parametrize("kind", ["task", "step", "compensation", "cron", "event", "message"])
def test_all_background_work_waits(kind: str, shedding: Shedding, seed: int) -> None:
    billing = microos.Service("billing")
    outcomes = []

    async def work() -> None:
        outcomes.append(await outcome_of(call_render))

    @billing.task
    async def task() -> None:
        await work()

    @billing.task
    async def step() -> None:
        await microos.current_task().step("work", work)

    @billing.task
    async def compensation() -> None:
        await microos.current_task().on_failure("undo", task)
        raise microos.RejectedError("no")

    @billing.cron("* * * * *")
    async def cron() -> None:
        await work()

    @billing.on("event", group="billing", durable=True)
    async def event(_: int) -> None:
        await work()

    @billing.on("message")
    async def message(_: int) -> None:
        await work()

    @testing.cluster(1, printer, billing, seed=seed, schedules=kind == "cron")
    async def scenario(nodes: testing.Cluster) -> None:
        await asyncio.sleep(3)
        if kind in ("event", "message"):
            await nodes[0].events.topic(kind, int).publish(1)
        elif kind != "cron":
            tasks = {"task": task, "step": step, "compensation": compensation}
            await nodes[0].tasks.enqueue(tasks[kind])
        await nodes.wait_until(lambda: shedding.counts[RENDER] > 10, within=90)
        shedding.full.clear()
        await nodes.wait_until(lambda: bool(outcomes), within=10)

    scenario()
    assert [error for error, _ in outcomes] == [None]


async def take_lock(node: microos.Node, wait: float | None = None) -> None:
    async with node.sync.lock("ledger", wait=wait):
        pass


def counts(node: microos.Node, *, durable: bool = False) -> Any:
    return node.kv.bucket("counts", int, durable=durable)


WRITES: dict[str, Callable[[microos.Node], Awaitable[Any]]] = {
    "puts in bucket counts": lambda node: counts(node).put("a", 1),
    "bulk puts in bucket counts": lambda node: counts(node, durable=True).put_many({"a": 1}),
    "deletes in bucket counts": lambda node: counts(node, durable=True).delete("a"),
    "bulk deletes in bucket counts": lambda node: counts(node).delete_many(["a"]),
    "updates in bucket counts": lambda node: counts(node).update("a", abs, initial=0),
    "increments in bucket counts": lambda node: counts(node).incr("a"),
    "config changes": lambda node: node.config.set("limit", 1),
    "lock requests": take_lock,
    "enqueues": lambda node: node.tasks.enqueue(tidy),
    "events": lambda node: node.events.topic("paid", int).publish(1),
}


@pytest.mark.repetitive
@pytest.mark.parametrize("kind", WRITES)
def test_a_write_waits(kind: str, shedding: Shedding, seed: int) -> None:
    async def write() -> None:
        shedding.full.add(kind)
        await WRITES[kind](microos.current_node())

    error, seconds = run_in_task(write, shedding, seed)

    assert error is None
    assert OVERLOAD <= seconds < OVERLOAD + 2


@pytest.mark.repetitive
@pytest.mark.parametrize(
    "kind", ["deletes in bucket counts", "config changes", "lock requests", "enqueues", "events"]
)
def test_a_write_waits_for_a_leader_that_is_full(kind: str, shedding: Shedding, seed: int) -> None:
    async def write() -> None:
        shedding.full.add(LEADER)
        await WRITES[kind](microos.current_node())

    error, seconds = run_in_task(write, shedding, seed)

    assert error is None
    assert OVERLOAD <= seconds < OVERLOAD + 2


@pytest.mark.parametrize("method", ["update", "rollback"])
def test_a_config_change_that_reads_first_waits(method: str, shedding: Shedding, seed: int) -> None:
    async def change() -> None:
        config = microos.current_node().config
        version = await config.set("limit", 2)
        await config.set("limit", 1)
        shedding.full.add("config changes")
        if method == "update":
            await config.value("limit", int).update(lambda limit: limit + 1)
        else:
            await config.rollback("limit", version)
        assert config.value("limit", int).current == 2

    error, seconds = run_in_task(change, shedding, seed)

    assert error is None
    assert OVERLOAD <= seconds < OVERLOAD + 2


def test_being_shed_does_not_use_up_the_default_wait_for_a_held_lock(
    shedding: Shedding, seed: int
) -> None:
    async def take_twice() -> None:
        async with microos.current_node().sync.lock("ledger"):
            shedding.full.add("lock requests")
            await take_lock(microos.current_node())

    error, seconds = run_in_task(take_twice, shedding, seed)

    assert "was not acquired within 15 s" in str(error)
    assert OVERLOAD + 15 <= seconds < OVERLOAD + 17


def sleeper() -> tuple[microos.Service, Callable[[float], Awaitable[None]]]:
    """Return a service whose calls take as long as their caller says, and a function to call it."""
    clock = microos.Service("clock")

    @clock.rpc
    async def sleep(seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call(seconds: float) -> None:
        await microos.current_node().with_options(timeout=seconds + 60).call(sleep, seconds)

    return clock, call


def test_a_long_poll_does_not_hold_up_other_calls(shedding: Shedding, seed: int) -> None:
    clock, sleep = sleeper()
    shedding.full.add("clock.sleep")

    async def call_behind_a_long_poll() -> None:
        poll = asyncio.ensure_future(sleep(100))
        await asyncio.sleep(OVERLOAD + 2)
        await sleep(0)
        poll.cancel()

    error, seconds = run_in_task(call_behind_a_long_poll, shedding, seed, clock)

    assert error is None
    assert seconds < OVERLOAD + 8


def test_an_overload_that_has_ended_does_not_slow_a_burst(shedding: Shedding, seed: int) -> None:
    clock, sleep = sleeper()
    shedding.full.add("clock.sleep")

    async def burst_after_an_overload() -> None:
        await sleep(0)
        await asyncio.gather(*[sleep(1) for _ in range(50)])

    error, seconds = run_in_task(burst_after_an_overload, shedding, seed, clock)

    assert error is None
    assert seconds < OVERLOAD + 3


def test_a_write_that_is_never_refused_does_not_wait_for_others(
    shedding: Shedding, seed: int
) -> None:
    kind = "puts in bucket prices"
    others: list[asyncio.Future[int]] = []

    @microos.cached(ttl=60, name="prices")
    async def price(item: int) -> int:
        if item == 1:  # Storing this result must not queue behind the claim for another.
            shedding.full.add(kind)
            others.append(asyncio.ensure_future(price(2)))
            await asyncio.sleep(1)
        return item

    error, seconds = run_in_task(lambda: price(1), shedding, seed)

    assert shedding.counts[kind] > 1
    assert error is None
    assert seconds < 2


@pytest.mark.slow
def test_a_call_to_another_cluster_waits(shedding: Shedding, seed: int) -> None:
    billing = microos.Service("billing")

    @billing.task(attempts=1)
    async def invoice() -> None:
        await call_render()

    @testing.clusters({"eu": (1, billing), "us": (1, printer)}, seed=seed)
    async def scenario(world: testing.Clusters) -> None:
        await world.peer("eu", "us", services=["printer"])
        handle = await world["eu"][0].tasks.enqueue(invoice)
        await asyncio.sleep(OVERLOAD)
        assert shedding.counts[RENDER] > 1
        shedding.full.clear()

        await handle.result(timeout=5)

    scenario()


@pytest.mark.parametrize("limit", ["call", "write", "update", "lock", "task"])
def test_a_timeout_bounds_the_whole_wait(limit: str, shedding: Shedding, seed: int) -> None:
    shedding.full |= {"config changes", "lock requests"}
    works: dict[str, Work] = {
        "call": lambda: call_render(timeout=8),
        "write": lambda: microos.current_node().config.set("limit", 1, timeout=8),
        "update": lambda: (
            microos.current_node()
            .config.value("limits", dict)
            .update(lambda _: {"pages": 1}, timeout=8)
        ),
        "lock": lambda: take_lock(microos.current_node(), wait=8),
        "task": call_render,
    }

    error, seconds = run_in_task(works[limit], shedding, seed, timeout=8 if limit == "task" else 60)

    assert isinstance(error, OverloadedError)
    culprit = {"lock": "`wait`", "task": "its task or handler"}.get(limit, "`timeout`")
    assert f"{culprit} has nearly run out" in str(error)
    assert 5 < seconds < 8


def test_a_called_handler_neither_waits_nor_is_repeated(shedding: Shedding, seed: int) -> None:
    error, _ = run_in_task(lambda: microos.current_node().call(render_indirectly), shedding, seed)

    assert isinstance(error, RemoteError)
    assert error.reason == "overloaded"
    assert shedding.counts[RENDER] == 1


def test_an_uncertain_call_is_not_repeated(shedding: Shedding, seed: int) -> None:
    bank = microos.Service("bank")
    starts = []

    @bank.rpc
    async def charge() -> None:
        starts.append(now())
        await asyncio.sleep(60)

    error, _ = run_in_task(lambda: microos.current_node().call(charge), shedding, seed, bank)

    assert isinstance(error, UncertainError)
    assert len(starts) == 1


def test_a_service_that_hangs_still_fails(shedding: Shedding, seed: int) -> None:
    bank = microos.Service("bank")

    @bank.rpc
    async def charge() -> None:
        await asyncio.sleep(60)

    async def call_until_the_circuit_opens() -> None:
        while True:
            with suppress(UncertainError):
                await microos.current_node().call(charge)

    error, seconds = run_in_task(call_until_the_circuit_opens, shedding, seed, bank)

    assert isinstance(error, CircuitOpenError)
    assert seconds < 90


@pytest.mark.slow
@pytest.mark.parametrize("outage", [10.0, 100.0])
def test_a_circuit_that_was_left_open_does_not_fail_the_next_batch(
    outage: float, seed: int
) -> None:
    bank, billing = microos.Service("bank"), microos.Service("billing")
    hangs = [True]

    @bank.rpc
    async def charge() -> None:
        await asyncio.sleep(60 if hangs else 0.1)

    @billing.task(attempts=1)
    async def invoice() -> None:
        await microos.current_node().call(charge)

    @testing.cluster(1, bank, billing, timeout=1000, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        for _ in range(int(outage / 10)):
            await nodes[0].tasks.enqueue_many(invoice, [()] * 10)
            await asyncio.sleep(10)
        await asyncio.sleep(100)
        hangs.clear()

        for handle in await asyncio.gather(*[nodes[0].tasks.enqueue(invoice) for _ in range(10)]):
            await handle.result(timeout=30)

    scenario()


def test_other_callers_on_the_same_node_do_not_wait(shedding: Shedding, seed: int) -> None:
    billing = microos.Service("billing")

    @billing.task
    async def invoice() -> None:
        await call_render()

    @testing.cluster(1, printer, billing, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await nodes[0].tasks.enqueue(invoice)
        await nodes.wait_until(lambda: shedding.counts[RENDER] > 1, within=10)

        error, seconds = await outcome_of(lambda: nodes[0].call(render))

        assert isinstance(error, OverloadedError)
        assert seconds < 0.1

    scenario()


@pytest.mark.parametrize("delay", [0.0, 10.0], ids=["already-waiting", "afterward"])
def test_code_that_outlives_its_attempt_does_not_wait(
    delay: float, shedding: Shedding, seed: int
) -> None:
    billing = microos.Service("billing")
    stragglers = []

    async def straggle(node: microos.Node) -> None:
        await asyncio.sleep(delay)
        await node.call(render)

    @billing.task
    async def invoice() -> None:
        node = microos.current_node()
        stragglers.append(asyncio.create_task(outcome_of(lambda: straggle(node))))
        await asyncio.sleep(3)

    @testing.cluster(1, printer, billing, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await (await nodes[0].tasks.enqueue(invoice)).result(timeout=10)

        error, seconds = await stragglers[0]

        assert isinstance(error, OverloadedError)
        assert seconds < max(delay, 4) + 0.1

    scenario()


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["cancellation", "shutdown", "lost lease"])
def test_the_wait_ends_with_the_attempt(cause: str, shedding: Shedding, seed: int) -> None:
    billing = microos.Service("billing")
    workers, ends = [], []

    @billing.task(at_most_once=True)
    async def invoice() -> None:
        workers.append(microos.current_node().name)
        try:
            await call_render()
        except BaseException as error:
            ends.append(type(error))
            raise

    @testing.cluster(3, printer, billing, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        handle = await nodes[0].tasks.enqueue(invoice)
        await nodes.wait_until(lambda: shedding.counts[RENDER] > 5, within=10)
        worker = [node.name for node in nodes.nodes].index(workers[0])

        if cause == "cancellation":
            await handle.cancel()
        elif cause == "shutdown":
            await nodes.stop(worker)
        else:
            others = [each for each in range(3) if each != worker]
            for other in others:  # A call into the partition would end the wait too.
                nodes[other].discovery.withdraw("printer")
            await asyncio.sleep(3)
            nodes.partition([worker], others)

        await nodes.wait_until(lambda: bool(ends), within=60)
        assert ends == [asyncio.CancelledError]
        shed = shedding.counts[RENDER]
        await asyncio.sleep(5)
        assert shedding.counts[RENDER] == shed

    scenario()
