"""Context belongs to one request: variables, the identity and the deadline end with it."""

from collections.abc import AsyncIterator
from contextvars import Context, ContextVar, copy_context
from typing import Any

import pytest

import microos
from microos import blocking
from microos.auth import Identity, acting_as, current_identity
from tests.support.app import PATIENCE, App

tenant = ContextVar("tenant", default="none")


def swap_tenant() -> str:
    found = tenant.get()
    tenant.set("set by an earlier handler")
    return found


@pytest.mark.slow
@pytest.mark.guarantee("context-and-cancellation", "Empty context")
async def test_handlers_start_with_an_empty_context_wherever_they_run(app: App) -> None:
    shop = microos.Service("shop")
    seen: dict[str, list[str]] = {"message": [], "durable": [], "check": [], "leader": []}

    @shop.rpc
    async def plain() -> str:
        return swap_tenant()

    @shop.rpc
    def threaded() -> str:
        return swap_tenant()

    @shop.rpc
    async def streamed() -> AsyncIterator[str]:
        yield swap_tenant()

    @shop.on("sold")
    async def on_message(item: int) -> None:
        seen["message"].append(swap_tenant())

    @shop.on("stored", group="on_event", durable=True)
    async def on_event(item: int) -> None:
        seen["durable"].append(swap_tenant())

    @shop.check(every=0.1)
    async def check() -> None:
        seen["check"].append(swap_tenant())

    @shop.leader_task
    async def lead() -> None:
        seen["leader"].append(swap_tenant())

    token = tenant.set("set by the caller")
    here, there = await app.open(shop), await app.open(shop)
    for node in (here, here, there):
        assert await here.call(plain, node=node.name) == "none"
        assert await here.call(threaded, node=node.name) == "none"
        assert [each async for each in here.call(streamed, node=node.name)] == ["none"]
        await here.publish("sold", 1)
        await here.events.topic("stored").publish(1, key="one partition")
    await app.eventually(lambda: seen["leader"] and all(len(seen[k]) > 2 for k in [*seen][:3]))
    tenant.reset(token)

    assert {each for found in seen.values() for each in found} == {"none"}


async def test_a_stream_argument_keeps_its_context_between_items(app: App) -> None:
    shop = microos.Service("shop")

    @shop.rpc
    async def collect(items: AsyncIterator[str]) -> list[str]:
        return [item async for item in items]

    async def items() -> AsyncIterator[str]:
        token = tenant.set("acme")
        yield tenant.get()
        yield tenant.get()
        tenant.reset(token)

    node = await app.open(shop)
    assert await node.call(collect, items()) == ["acme", "acme"]


@pytest.mark.guarantee("context-and-cancellation", "Identity")
async def test_a_task_that_outlives_its_request_has_no_identity_and_no_call(app: App) -> None:
    shop = microos.Service("shop")
    inherited: list[Context] = []

    @shop.rpc(public=True)
    async def whoami() -> str:
        inherited.append(copy_context())
        identity = microos.current_call().identity
        return "nobody" if identity is None else identity.name

    node = await app.open(shop)
    token = await node.auth.issue("ann", await node.auth.accounts.create("ann"))
    with acting_as(await node.auth.verify(token.access_token)):
        inherited.append(copy_context())
        assert await node.call(whoami) == "ann"

    assert [context.run(current_identity) for context in inherited] == [None, None]
    with pytest.raises(RuntimeError, match="no current call outside a handler"):
        inherited[1].run(microos.current_call)
    assert await node.call(whoami) == "nobody"


def test_acting_as_rejects_reuse_instead_of_running_anonymously() -> None:
    as_ann = acting_as(Identity("ann", frozenset()))
    with as_ann:
        pass

    with pytest.raises(RuntimeError, match="cannot be reused"), as_ann:
        pass


@pytest.mark.slow
@pytest.mark.guarantee("context-and-cancellation", "`def` handlers")
async def test_every_wait_of_a_def_handler_ends_with_its_call(app: App) -> None:
    shop = microos.Service("shop")
    ended: dict[str, Any] = {}

    @shop.rpc(timeout=1.0)
    def wait(kind: str) -> None:
        node = blocking.current_node()
        try:
            if kind == "watch":
                with node.config.watch("limits") as states:
                    list(states)
            else:
                with getattr(node.sync, kind)("ledger", wait=10 * PATIENCE):
                    ended[kind] = "entered"
        except microos.UncertainError as error:
            ended[kind] = error.reason, microos.current_call().endpoint

    node = await app.open(shop)

    def calling(kind: str) -> Any:
        async def call() -> None:
            with pytest.raises(microos.UncertainError):
                await node.call(wait, kind)

        return call

    kinds = ("lock", "leader", "watch")
    async with node.sync.lock("ledger"), node.sync.leader("ledger"):
        await app.gather(*map(calling, kinds))
        await app.eventually(lambda: len(ended) == len(kinds))

    assert ended == dict.fromkeys(kinds, ("deadline", "shop.wait"))
    async with node.sync.lock("ledger"):  # The handler has left the queue.
        pass


@pytest.mark.slow
@pytest.mark.guarantee("context-and-cancellation", "`def` handlers")
async def test_a_def_handler_keeps_its_lock_until_it_leaves_the_block(app: App) -> None:
    shop = microos.Service("shop")
    states: list[str] = []

    @shop.rpc(timeout=2.0)
    def hold() -> None:
        node = blocking.current_node()
        with node.sync.lock("ledger") as lease:
            with pytest.raises(microos.UncertainError), node.config.watch("limits") as changes:
                list(changes)  # Until the deadline.
            states.append(lease.lost or "held")

    node = await app.open(shop)
    with pytest.raises(microos.UncertainError):
        await node.call(hold)

    assert await app.eventually(lambda: states) == ["held"]
    async with node.sync.lock("ledger"):
        pass
