"""Steps and compensations."""

import asyncio
import threading
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

import pytest
from pydantic import BaseModel

import microos
from microos import ConflictError, LimitError, RejectedError, RemoteError, Service
from tests.support.app import PATIENCE, App
from tests.support.tuning import set_limits


class Receipt(BaseModel):
    cents: int


@pytest.mark.guarantee("background-tasks", "Steps")
async def test_later_attempts_get_the_stored_results_in_any_order(app: App) -> None:
    payment = Service("payment")
    orders = Service("orders")
    charges: list[str] = []
    keys: list[str] = []
    tickets: list[uuid.UUID] = []

    @payment.rpc
    async def charge(cents: int, *, key: str) -> Receipt:
        charges.append(key)
        return Receipt(cents=cents)

    def ship() -> None:
        keys.append(microos.current_task().idempotency_key())
        if len(keys) < 3:
            raise OSError("the carrier is down")

    @orders.task(attempts=2, backoff=0)
    async def place() -> int:
        task = microos.current_task()
        if task.attempt > 1:  # This stands for a deployment that adds a step.
            tickets.append(await task.step("ticket", uuid.uuid4))
        receipt = await task.step("charge", charge, 995, key=task.idempotency_key("charge"))
        await task.step("ship", ship)
        return receipt.cents

    node = await app.open(payment, orders)
    handle = await node.tasks.enqueue(place, id="o-1")
    with pytest.raises(RemoteError, match="the carrier is down"):
        await handle.result(timeout=PATIENCE)
    assert await handle.retry()

    assert await handle.result(timeout=PATIENCE) == 995
    assert len(charges) == 1 and keys == [keys[0]] * 3 and tickets == [tickets[0]] * 2
    await handle.delete()
    await (await node.tasks.enqueue(place, id="o-1")).result(timeout=PATIENCE)
    assert len({*charges, *keys}) == 4


async def test_a_trace_shows_what_each_step_did_under_its_name(app: App) -> None:
    orders = Service("orders")

    @orders.rpc
    def charge() -> None: ...

    @orders.task(executor="thread")
    def refund() -> None: ...

    @orders.task(executor="thread")
    def place() -> None:
        task = microos.blocking.current_task()
        task.on_failure("refund", refund)
        task.step("pay", charge)
        without_context = threading.Thread(target=task.step, args=("ticket", uuid.uuid4))
        without_context.start()
        without_context.join()

    node = await app.open(orders)
    handle = await node.tasks.enqueue(place)
    await handle.result(timeout=PATIENCE)
    spans = (await node.traces.read((await handle.details()).trace)).spans

    children_by_step = {
        step.name: {child.name for child in spans if child.parent == step.id}
        for step in spans
        if step.kind == "step"
    }
    assert children_by_step == {
        "on_failure refund": {"commit"},
        "pay": {"orders.charge", "commit"},
        "ticket": {"commit"},
    }


async def test_a_compensation_is_retried_whatever_retry_on_lists(app: App) -> None:
    orders = Service("orders", task_defaults={"retry_on": [], "backoff": 0})

    @orders.task
    async def refund() -> str:
        if microos.current_task().attempt == 1:
            raise OSError("the bank is down")
        return "refunded"

    @orders.task
    async def place() -> None:
        await microos.current_task().on_failure("refund", refund)
        raise OSError("the carrier is down")

    node = await app.open(orders)
    handle = await node.tasks.enqueue(place)
    with pytest.raises(RemoteError, match="the carrier is down"):
        await handle.result(timeout=PATIENCE)
    (compensation,) = (await handle.details()).compensations

    assert await node.tasks.get(compensation.id, refund).result(timeout=PATIENCE) == "refunded"
    with pytest.raises(RemoteError, match="the bank is down"):
        await (await node.tasks.enqueue(refund)).result(timeout=PATIENCE)


@pytest.mark.guarantee("background-tasks", "Compensations")
async def test_compensations_run_in_reverse_and_a_failed_one_can_be_retried(app: App) -> None:
    orders = Service("orders")
    undone: list[str] = []

    @orders.task(attempts=1)
    async def undo(name: str) -> None:
        undone.append(name)
        if undone == ["c", "b"]:
            raise OSError("the bank is down")

    @orders.task(backoff=0)
    async def place(is_in_stock: bool) -> None:
        task = microos.current_task()
        for name in "abc":
            await task.on_failure(name, undo, name=name)
        if task.attempt == 1:
            raise OSError("try again")
        if not is_in_stock:
            raise RejectedError("sold out")

    node = await app.open(orders)
    await (await node.tasks.enqueue(place, True)).result(timeout=PATIENCE)
    assert await node.tasks.search(undo) == []

    handle = await node.tasks.enqueue(place, False)
    with pytest.raises(RemoteError, match="sold out"):
        await handle.result(timeout=PATIENCE)
    _, second, last = [node.tasks.get(each.id) for each in await node.tasks.search(undo)]
    await last.result(timeout=PATIENCE)
    with pytest.raises(ConflictError, match="its compensations undo"):
        await handle.retry()
    assert await second.retry()
    await second.result(timeout=PATIENCE)
    assert undone == ["c", "b", "a", "b"]


async def test_mistakes_name_their_step(app: App) -> None:
    orders = Service("orders")
    runs: list[str] = []

    def number() -> int:
        return 1

    def receipt() -> Receipt:
        raise AssertionError("it must not run again")

    def large() -> bytes:
        runs.append("large")
        return bytes(600_000)

    @orders.task
    async def undo(count: int) -> None: ...

    @orders.task(backoff=0, attempts=3)
    async def place() -> None:
        task: Any = microos.current_task()
        if task.attempt == 1:
            await task.step("price", number)
            raise OSError("try again")
        with pytest.raises(TypeError, match=r"stored result of step 'price'.*valid Receipt"):
            await task.step("price", receipt)
        with pytest.raises(ValueError, match=r"step 'price'.*duplicate name"):
            await task.step("price", number)
        with pytest.raises(TypeError, match=r"step 'untyped'.*return annotation"):
            await task.step("untyped", lambda: [Receipt(cents=1)])
        with pytest.raises(TypeError, match=r"step 'task'.*it is a task"):
            await task.step("task", undo, 1)
        with pytest.raises(TypeError, match=r"compensation 'plain'.*not a task"):
            await task.on_failure("plain", number)
        with pytest.raises(TypeError, match=r"compensation 'typo'.*count"):
            await task.on_failure("typo", undo, "one")
        with pytest.raises(LimitError, match=r"compensation 'huge'.*too large"):
            await task.on_failure("huge", undo, bytes(2_000_000))
        await task.step("first", large)
        await task.step("second", large)

    node = await app.open(orders)

    with pytest.raises(RemoteError, match=r"step 'second'.*too large"):
        await (await node.tasks.enqueue(place)).result(timeout=PATIENCE)
    assert len(runs) == 2  # Another attempt would only have repeated the effect.


async def test_steps_run_concurrently_up_to_their_limit(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_limits(monkeypatch, TASK_STEPS_MAX=3)
    orders = Service("orders")
    started: list[str] = []

    async def pack(item: str) -> str:
        started.append(item)
        await app.eventually(lambda: len(started) == 3)
        return item.upper()

    @orders.task(backoff=0)
    async def place() -> list[str]:
        task = microos.current_task()
        packed = await app.gather(*[partial(task.step, item, pack, item) for item in "abc"])
        if task.attempt == 1:
            await task.step("d", pack, "d")
        return packed

    handle = await (await app.open(orders)).tasks.enqueue(place)

    assert await handle.result(timeout=PATIENCE) == ["A", "B", "C"]
    assert sorted(started) == ["a", "b", "c"]
    assert "step 'd' of orders.place exceeds the limit" in (await handle.details()).history[0].error


@pytest.mark.repetitive
@pytest.mark.app(front_ends=["asyncio"], roles=["client"])
@pytest.mark.parametrize("is_threaded", [False, True])
async def test_no_step_outlives_its_attempt(app: App, is_threaded: bool) -> None:
    orders = Service("orders")
    happened: list[str] = []
    has_started = threading.Event()
    was_recalled = threading.Event()
    tasks: list[Any] = []

    @orders.task
    async def recall() -> None:
        happened.append("recall")
        was_recalled.set()

    def ship() -> None:
        has_started.set()
        was_recalled.wait(0.3)  # This only gives a compensation the chance to come too early.
        happened.append("ship")

    async def decline() -> None:
        await app.eventually(has_started.is_set)
        raise RejectedError("declined")

    @orders.task
    async def with_gather() -> None:
        task = microos.current_task()
        tasks.append(task)
        await task.on_failure("recall", recall)
        await asyncio.gather(task.step("ship", asyncio.to_thread, ship), decline())

    @orders.task
    def with_thread() -> None:
        task = microos.blocking.current_task()
        tasks.append(task)
        task.on_failure("recall", recall)
        threading.Thread(target=task.step, args=("ship", ship)).start()
        has_started.wait(PATIENCE)
        raise RejectedError("declined")

    await (await app.open(orders)).tasks.enqueue(with_thread if is_threaded else with_gather)

    await app.eventually(lambda: len(happened) == 2)
    assert happened == ["ship", "recall"]
    with pytest.raises(microos.LeaseLostError, match="step 'late'"):
        await tasks[0].step("late", happened.clear)
    assert happened


@pytest.mark.app(front_ends=["asyncio", "trio"], roles=["client"])
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_forgotten_await_is_an_error(app: App) -> None:
    orders = Service("orders")

    @orders.task
    async def refund() -> None: ...

    @orders.task(attempts=1)
    async def place(is_protected: bool) -> None:
        task: Any = microos.current_task()
        if is_protected:
            task.on_failure("refund", refund)
        await task.step("charge", int)
        task.step("ship", int)

    node = await app.open(orders)
    for is_protected, culprit in ((True, "compensation 'refund'"), (False, "step 'ship'")):
        with pytest.raises(RemoteError, match=f"{culprit}.*missing `await`"):
            await (await node.tasks.enqueue(place, is_protected)).result(timeout=PATIENCE)


@pytest.mark.app(front_ends=["threads"], roles=["client"])
async def test_a_task_that_swallows_its_interruption_does_not_succeed(app: App) -> None:
    orders = Service("orders")
    has_started = threading.Event()

    @orders.task
    async def place() -> None:
        with suppress(Exception):
            for number in count():
                await microos.current_task().step(f"item {number}", app.sleep, 0.05)
                has_started.set()

    handle = await (await app.open()).tasks.enqueue(place)
    with suppress(microos.errors.ShutdownError):
        async with app.running(orders, shutdown={"grace_period": 0.1}):
            await app.eventually(has_started.is_set)

    async def has_ended() -> bool:
        return (await handle.status()).state != "running"

    await app.eventually(has_ended)
    assert (await handle.status()).state == "queued"


@dataclass(frozen=True)
class Overdrawn(RejectedError):
    receipt: Receipt


class NoVacancy(RejectedError): ...


class NoTable(RejectedError, name="NoVacancy"): ...


@pytest.mark.guarantee("background-tasks", "Steps")
async def test_only_the_rejections_of_the_application_are_stored(app: App) -> None:
    hotel = Service("hotel")
    runs: list[str] = []
    caught: dict[str, list[Any]] = {}
    stored: dict[str, Callable[[], Exception]] = {
        "dataclass": lambda: Overdrawn(Receipt(cents=5)),
        "namesake": lambda: NoTable("full", nights=[1, 2]),
        "built-in": lambda: ConflictError("taken", reason="taken", nights=[1, 2]),
        "group": lambda: ExceptionGroup("", [NoVacancy("full")]),
    }

    async def act(kind: str) -> None:
        runs.append(kind)
        if kind == "platform":
            await microos.current_node().config.set("rooms", 1, if_version=99)
        raise stored.get(kind, OSError)()

    @hotel.rpc
    async def reserve(kind: str) -> None:
        await act(kind)

    @hotel.task(backoff=0, attempts=2)
    async def book() -> None:
        task = microos.current_task()
        for kind in (*stored, "platform", "bug"):
            for name, function in ((kind, act), (f"remote {kind}", reserve)):
                try:
                    await task.step(name, function, kind)
                except Exception as error:
                    caught.setdefault(name, []).append(error)
        if task.attempt == 1:
            raise OSError("try again")

    node = await app.open(hotel)
    handle = await node.tasks.enqueue(book)
    await handle.result(timeout=PATIENCE)

    assert [runs.count(kind) for kind in (*stored, "platform", "bug")] == [2, 2, 2, 2, 4, 4]
    for kind in ("dataclass", "namesake", "built-in"):
        original: Any = stored[kind]()
        for first, second in (caught[kind], caught[f"remote {kind}"]):
            assert isinstance(first, type(original))
            assert type(first) is type(second) is type(first.__cause__)
            assert first.reason == second.reason == original.reason
            assert first.error_fields == second.error_fields == original.error_fields
    assert [each.facts for each in caught["built-in"]] == [{"nights": [1, 2]}] * 2
    assert [type(each.exceptions[0]) for each in caught["group"]] == [NoVacancy] * 2
    assert "ConflictError: taken" in [each.error for each in (await handle.details()).steps]
