"""The fixture runs tests, handlers and callbacks where an application would run them."""

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio

import microos
from tests.api.behavior.combinations import QUICK, combinations_for
from tests.support.app import App


def running_under() -> str:
    if threading.current_thread().name.startswith("microos"):
        return "the node's thread"
    if trio.lowlevel.in_trio_run():
        return "trio"
    try:
        return type(asyncio.get_running_loop()).__module__.partition(".")[0]
    except RuntimeError:
        return "threads"


@pytest.mark.guarantee("how-this-is-tested", "Front ends")
@pytest.mark.app(exhaustive=True)
async def test_application_code_runs_in_its_front_end(app: App) -> None:
    sample = microos.Service("sample")
    seen = {"test": running_under()}

    def record(place: str) -> int:
        seen[place] = running_under()
        return 0

    @sample.rpc
    async def unary() -> int:
        return record("handler")

    @sample.rpc
    async def stream(items: AsyncIterator[int]) -> AsyncIterator[int]:
        async for _ in items:
            yield record("stream handler")

    @sample.on("ping")
    async def subscriber(value: int) -> None:
        record("subscriber")

    @sample.on("ping", group="consumer", durable=True)
    async def consumer(value: int) -> None:
        record("consumer")

    @sample.check
    async def check() -> None:
        record("check")

    @sample.leader_task
    async def leader_task() -> None:
        record("leader task")

    @microos.middleware("call")
    async def middleware(call: Any, proceed: Any) -> Any:
        record("middleware")
        return await proceed(call)

    async def items() -> AsyncIterator[int]:
        yield record("request stream")

    await app.open(sample)
    node = await app.open(middleware=[middleware])
    await app.gather(lambda: node.call(unary))
    assert [item async for item in node.call(stream, items())] == [0]
    await node.events.topic("ping", int).publish(1)
    await node.kv.bucket("counts", int).update("a", lambda _: record("update"), initial=0)
    await app.eventually(lambda: len(seen) == 10)

    assert seen == dict.fromkeys(seen, app.front_end)
    assert (node.statistics().role == "client") == (app.role == "client")


def test_each_test_gets_every_front_end_and_role_and_the_tests_together_every_combination() -> None:
    designs = [combinations_for(f"test_{number}") for number in range(20)]

    for design in designs:
        assert {front_end for front_end, _ in design} == {"asyncio", "threads", "trio"}
        assert {role for _, role in design} == {"client", "member"}
        assert QUICK in design
    assert len(set().union(*designs)) == len(combinations_for("test", exhaustive=True)) == 6
