"""Each function runs in a thread that its `Threads:` declaration allows.

If this test fails, it names the function and its caller. Either that call is a race, or the
function needs a declaration (`docs/internals/threads-and-workers.md`).
"""

from collections.abc import AsyncIterator
from functools import partial

import pytest

import microos
from tests.support.app import PATIENCE, App, FrontEnd, Role, make_app, run
from tests.support.data_paths import data_connections
from tests.support.threads import ThreadTracer, tracing_threads


@pytest.mark.repetitive
@pytest.mark.usefixtures("short_delays")
@pytest.mark.parametrize("role", ["client", pytest.param("member", marks=pytest.mark.slow)])
@pytest.mark.parametrize("front_end", ["asyncio", "threads"])
def test_functions_run_where_they_are_declared_to(front_end: FrontEnd, role: Role) -> None:
    with tracing_threads() as tracer:
        run(check_workload, make_app(front_end, role), tracer=tracer)


async def check_workload(app: App, tracer: ThreadTracer) -> None:
    await use_every_data_path(app)

    # Judge before the nodes stop, because a stopping node finishes what other threads have left.
    violations = [f"{name} {problem}" for name, problem in sorted(tracer.violations.items())]
    assert not violations, "\n".join(violations)
    on_paths = {"DataConnection.send", "PathStore.refresh", "CommandSender.submit", "NearCache.get"}
    assert on_paths <= tracer.ran_outside_nodes()


async def use_every_data_path(app: App) -> None:
    shop = microos.Service("shop")
    received: list[int] = []

    @shop.rpc
    async def echo(number: int) -> int:
        return number

    @shop.rpc
    async def reject() -> None:
        raise microos.RejectedError("sold out")

    @shop.rpc
    async def count(stop: int) -> AsyncIterator[int]:
        for number in range(stop):
            yield number

    @shop.on("message")
    async def receive_message(number: int) -> None:
        received.append(number)

    @shop.on("event", group="shop", durable=True)
    async def receive_event(number: int) -> None:
        received.append(number)

    @shop.task
    async def double(number: int) -> int:
        return 2 * number

    server, node = await app.open(shop), await app.open()
    topic = node.events.topic("event", int)
    buckets = [
        node.kv.bucket("memory", int),
        node.kv.bucket("cached", int, near_cache=True),
        node.kv.bucket("durable", int, durable=True),
    ]

    async def work(key: str) -> None:
        for caller in (node, server):
            assert await caller.call(echo, 1) == 1
        with pytest.raises(microos.RejectedError):
            await node.call(reject)
        async with node.call(count, 2) as numbers:
            assert [number async for number in numbers] == [0, 1]
        for bucket in buckets:
            await bucket.put(key, 1)
            await bucket.incr(key)
            await bucket.update(key, lambda number: number + 1, initial=0)
            assert await bucket.get(key) == await bucket.get(key) == 3
            await bucket.get_many([key, "missing"])
            await bucket.delete(key)
        await node.publish("message", 1)
        await topic.publish(2)
        assert await (await node.tasks.enqueue(double, 2)).result(timeout=PATIENCE) == 4
        async with node.sync.lock("ledger") as lease:
            lease.check()

    async def has_used_data_connection() -> bool:
        await node.call(echo, 1)
        return any(each.reads for each in data_connections(node))

    # The first operations go through the node's thread, and later ones use data connections. With
    # two at a time, they also queue, and threads swap their paths.
    await work("a")
    await app.eventually(has_used_data_connection)
    await app.gather(partial(work, "a"), partial(work, "b"))
    await app.eventually(lambda: 1 in received and 2 in received)
