"""Steps and compensations."""

from __future__ import annotations

import uuid
from typing import Any

import pytest
from pydantic import BaseModel

import microos
from microos import ConflictError, LimitError, RejectedError, RemoteError, Service
from tests.support.app import PATIENCE, App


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
