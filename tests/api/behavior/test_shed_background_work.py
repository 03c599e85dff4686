"""Background work waits for what is shed in every front end, and in threads of its own.

`tests/simulation/acceptance/test_task_backlog.py` has the rules.
"""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import microos
from microos import OverloadedError, Service
from tests.support.app import PATIENCE, App
from tests.support.shedding import Shedding

RENDER, PUTS = "billing.render", "puts in bucket pages"


def billing_service() -> tuple[Service, Any]:
    billing = Service("billing")

    @billing.rpc
    async def render() -> int:
        return 1

    return billing, render


async def make_room(app: App, shedding: Shedding, name: str) -> None:
    await app.eventually(lambda: shedding.counts[name] > 1)
    shedding.full.remove(name)


async def test_a_task_waits(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    shedding, (billing, render) = Shedding(monkeypatch, RENDER, PUTS), billing_service()

    @billing.task(attempts=1)
    async def invoice() -> None:
        node = microos.current_node()
        await node.kv.bucket("pages", int).put("a", await node.call(render))

    node = await app.open(billing)
    handle = await node.tasks.enqueue(invoice)
    await make_room(app, shedding, RENDER)
    await make_room(app, shedding, PUTS)

    await handle.result(timeout=PATIENCE)


async def check_event_handler(app: App, shedding: Shedding, **settings: Any) -> None:
    billing, render = billing_service()
    pages = []

    @billing.on("paid", group="billing", durable=True, attempts=1)
    async def invoice(_: int) -> None:
        pages.append(await microos.current_node().call(render))

    node = await app.open(billing, client=False, **settings)
    await node.events.topic("paid", int).publish(1)
    await make_room(app, shedding, RENDER)

    await app.eventually(lambda: pages)


@pytest.mark.app(roles=["member"])
async def test_an_event_handler_waits(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    await check_event_handler(app, Shedding(monkeypatch, RENDER))


@pytest.mark.app(roles=["member"])
async def test_a_handler_of_kafka_events_waits(
    app: App, kafka: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.seeds = []
    await check_event_handler(app, Shedding(monkeypatch, RENDER), event={"backend": kafka})


@pytest.mark.app(front_ends=["threads"])
@pytest.mark.parametrize("in_pool", [False, True])
async def test_a_thread_stops_waiting_when_its_task_is_cancelled(
    app: App, in_pool: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    shedding, (billing, render) = Shedding(monkeypatch, RENDER), billing_service()
    errors = []

    @billing.task
    def invoice() -> None:
        step: Any = microos.current_task().step
        try:
            with ThreadPoolExecutor() as pool:
                pool.submit(step, "render", render).result() if in_pool else step("render", render)
        except microos.UnavailableError as error:
            errors.append(error)

    node = await app.open(billing)
    handle = await node.tasks.enqueue(invoice)
    await app.eventually(lambda: shedding.counts[RENDER] > 1)

    await handle.cancel()

    await app.eventually(lambda: errors)


async def test_middleware_can_shed_by_its_own_rule(app: App) -> None:
    billing, render = billing_service()
    rejections = [OverloadedError("the printer is busy") for _ in range(2)]

    @microos.middleware("handler")
    async def refuse(call: Any, proceed: Any) -> Any:
        if call.endpoint == RENDER and rejections:
            raise rejections.pop()
        return await proceed(call)

    @billing.task(attempts=1)
    async def invoice() -> int:
        return await microos.current_node().call(render)  # type: ignore[no-any-return]

    node = await app.open(billing, middleware=[refuse])

    assert await (await node.tasks.enqueue(invoice)).result(timeout=PATIENCE) == 1
