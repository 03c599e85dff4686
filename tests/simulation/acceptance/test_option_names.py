"""A keyword that could be either an option or an argument is never taken for one of them."""

from datetime import UTC, datetime, timedelta
from inspect import signature
from typing import Any

import pytest

import microos
from microos import testing
from tests.support.simulator.decorator import seeded_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

shop = microos.Service("shop")

MOMENT = datetime(2100, 1, 1, tzinfo=UTC)
VALUES: list[Any] = [None, True, False, 1, 1.5, "any", timedelta(1), MOMENT, ["a"], {}]


@shop.rpc
async def find(key: str, version: int = 0, *, timeout: float = 9.0) -> tuple[str, int, float]:
    return key, version, timeout


@shop.task
async def remind(id: str, at: str = "") -> tuple[str, str]:
    return id, at


@shop.rpc
async def plain_call() -> None: ...


@shop.task
async def plain_task() -> None: ...


@seeded_cluster(1, shop)
async def test_an_ambiguous_keyword_is_an_error(nodes: testing.Cluster) -> None:
    node = nodes[0]

    with pytest.raises(TypeError, match=r"'key' is both.*with_options\(\)\.call"):
        await node.call(find, key="a")
    with pytest.raises(TypeError, match="'timeout' is both"):
        await node.call(find, "a", timeout=2.0)
    with pytest.raises(TypeError, match=r"'id' is both.*with_options\(\)\.enqueue"):
        await node.tasks.enqueue(remind, id="o-1")

    # The parameter has a value already, or the option can't have this type.
    assert await node.call(find, "a", key="affinity") == ("a", 0, 9.0)
    assert await node.call(find, "a", version=3) == ("a", 3, 9.0)
    assert (await node.tasks.enqueue(remind, "o-1", id="r-1")).id == "r-1"
    assert await (await node.tasks.enqueue(remind, "o-1", at="desk")).result() == ("o-1", "desk")


@microos.remote("shop.plain_call")
async def later_call(
    timeout: Any = 0,
    key: Any = 0,
    node: Any = 0,
    version: Any = 0,
    labels: Any = 0,
    cluster: Any = 0,
    fallback: Any = 0,
) -> None: ...


@microos.remote("shop.plain_task")
async def later_task(
    id: Any = 0,
    delay: Any = 0,
    at: Any = 0,
    priority: Any = 0,
    expires: Any = 0,
    after: Any = 0,
    replace: Any = 0,
    timeout: Any = 0,
) -> None: ...


@seeded_cluster(1, shop)
async def test_no_valid_option_becomes_an_argument_when_a_function_gains_its_name(
    nodes: testing.Cluster,
) -> None:
    cases: list[tuple[Any, Any, Any]] = [
        (nodes[0].call, plain_call, later_call),
        (nodes[0].tasks.enqueue, plain_task, later_task),
    ]
    for send, before, after in cases:
        for name in signature(after).parameters:
            valid = [each for each in VALUES if await _is_valid(send, before, {name: each})]
            assert valid, name
            for value in valid:
                with pytest.raises(TypeError, match=f"{name!r} is both"):
                    await send(after, **{name: value})


async def _is_valid(send: Any, function: Any, options: dict[str, Any]) -> bool:
    try:
        await send(function, **options)
    except TypeError, ValueError:
        return False
    except microos.MicroosError:
        pass  # There is no such node, for example.
    return True
