"""Work that is left in a coroutine, which nobody awaits, must not pass for done."""

from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any

import pytest
from fastapi import BackgroundTasks, FastAPI
from fastapi.testclient import TestClient

import microos
from microos.integrations.fastapi import NodeDep, install
from tests.support.app import PATIENCE, App


def with_def_wrapper(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def wrapper(*arguments: Any) -> Any:
        return function(*arguments)

    return wrapper


def test_fastapi_awaits_the_nodes_methods_as_background_tasks() -> None:
    shop = microos.Service("shop")
    calls: list[int] = []
    app = FastAPI()
    install(app, shop, settings=microos.Settings.local())

    @shop.rpc
    async def note(number: int) -> None:
        calls.append(number)

    @app.post("/")
    async def order(background: BackgroundTasks, node: NodeDep) -> None:
        await node.wait_ready()
        background.add_task(node.call, note, 1)
        background.add_task(node.with_options(timeout=PATIENCE).call, note, 2)
        background.add_task(node.kv.bucket("carts", int).put, "ann", 3)

    with TestClient(app) as client:
        client.post("/")
        bucket = microos.blocking.current_node().kv.bucket("carts", int)

        assert calls == [1, 2]
        assert bucket.get("ann") == 3
        assert not iscoroutinefunction(bucket.get)


@pytest.mark.app(front_ends=["asyncio", "trio"])
async def test_a_handler_that_returns_a_coroutine_fails(app: App) -> None:
    shop = microos.Service("shop")

    async def send() -> None:
        pass

    @shop.task(attempts=1)
    @with_def_wrapper
    async def decorated() -> None:
        pass

    @shop.task(attempts=1)
    async def forgetful() -> Any:
        return send()

    @shop.on("order.placed", durable=True, group="mail", attempts=1)
    @with_def_wrapper
    async def subscriber(number: int) -> None:
        pass

    @shop.rpc
    @with_def_wrapper
    async def handler() -> None:
        pass

    node = await app.open(shop)

    for task in (decorated, forgetful):
        handle = await node.tasks.enqueue(task)
        with pytest.raises(microos.RemoteError, match="without running it"):
            await handle.result(timeout=PATIENCE)
        assert (await handle.status()).state == "failed"

    await node.events.topic("order.placed", int).publish(1)
    await app.eventually(lambda: node.events.dead_letters("mail"))

    with pytest.raises(microos.RemoteError, match="make its wrapper `async def`"):
        await node.call(handler)
    with pytest.raises(TypeError, match=r"shop\.handler is not a task.* use node\.call"):
        await node.tasks.enqueue(handler)
    with pytest.raises(TypeError, match="it is a subscriber"):
        await node.call(subscriber, 1)
    with pytest.raises(TypeError, match=r"as in enqueue\(forgetful, \.\.\.\)"):
        await node.tasks.enqueue(forgetful())  # type: ignore[call-overload]
