"""A fake can't do what the contract rules out for the provider."""

import threading
from collections.abc import AsyncIterator, Iterator
from datetime import date
from typing import Any

import pytest

import microos
import microos.blocking
from microos.testing import fake, nodes, run_tasks
from tests.support.app import PATIENCE


class Invented(microos.RejectedError):
    pass


def test_a_fake_is_held_to_the_contract(client: Any) -> None:
    def add(line: Any, count: Any, day: Any = date(2030, 1, 1)) -> Any:
        match line.item:
            case "closed":
                raise client.ZooClosed(line=line, until=day)
            case "mistyped":
                raise client.ZooClosed(line=5, until=day)
            case "invented":
                raise Invented
            case "wrong":
                return {"price": 1}
        return client.Line(item=line.item * count)

    def scale(factor: int, numbers: Iterator[int], offset: int) -> Iterator[int]:
        return (factor * each + offset for each in numbers)

    service = fake(client, add=add, scale=scale, feed_all=lambda cat: cat.lives)
    with nodes(1, service) as (node,):
        assert node.call(client.add, client.Line(item="ha")).item == "haha"
        assert list(node.call(client.scale, 2, iter([1, 2]))) == [2, 4]
        assert node.tasks.enqueue(client.feed_all, client.Cat()).result() == 9
        assert (node.discovery.schema("zoo", "add") or {})["idempotent"]
        with pytest.raises(client.ZooClosed) as closed:
            node.call(client.add, client.Line(item="closed"))
        with pytest.raises(microos.RejectedError, match="greater than 0"):
            node.call(client.add, client.Line(item="hay"), 0)
        with pytest.raises(microos.RemoteError, match="does not match its declared type"):
            node.call(client.add, client.Line(item="wrong"))
        with pytest.raises(microos.RemoteError, match="Invented, which the contract doesn't"):
            node.call(client.add, client.Line(item="invented"))
        with pytest.raises(microos.RemoteError, match="line: expected Line"):
            node.call(client.add, client.Line(item="mistyped"))
        with pytest.raises(TypeError, match="expected Line"):
            node.events.topic(client.ZOO_LINE_ADDED).publish(5)
    assert closed.value.until == date(2030, 1, 1)


@pytest.mark.slow
def test_a_fake_serves_the_steps_and_compensations_of_a_cancelled_task(client: Any) -> None:
    visits = microos.Service("visits")
    has_added, may_stop = threading.Event(), threading.Event()
    seen: list[Any] = []

    @visits.task(executor="thread")
    def visit() -> None:
        task = microos.blocking.current_task()
        task.on_failure("feed", client.feed_all, client.Cat())
        seen.append(task.step("add", client.add, client.Line(item="hay")))
        has_added.set()
        may_stop.wait(PATIENCE)

    def feed_all(cat: Any) -> int:
        seen.append(cat)
        return 1

    zoo = fake(client, add=lambda line, count, day: line, feed_all=feed_all)
    with nodes(1, visits, zoo) as (node,):
        handle = node.tasks.enqueue(visit)
        assert has_added.wait(PATIENCE)
        handle.cancel()
        with pytest.raises(AssertionError, match="a cancelled task that hasn't stopped"):
            run_tasks(node, timeout=0)
        may_stop.set()
        run_tasks(node)
        assert seen == [client.Line(item="hay"), client.Cat()]


async def test_a_fake_can_be_asynchronous(client: Any) -> None:
    async def get_blob() -> bytes:
        return b"x"

    async def scale(factor: int, numbers: AsyncIterator[int], offset: int) -> AsyncIterator[int]:
        yield factor * await anext(numbers) + offset

    async def five() -> AsyncIterator[int]:
        yield 5

    async with nodes(1, fake(client, get_blob=get_blob, scale=scale)) as (node,):
        assert await node.call(client.get_blob) == b"x"
        assert [each async for each in node.call(client.scale, 2, five())] == [10]


def test_a_fake_with_other_endpoints_or_parameters_is_rejected(client: Any) -> None:
    with pytest.raises(TypeError, match="no endpoint or task 'hidden'"):
        fake(client, hidden=lambda: None)
    with pytest.raises(TypeError, match=r"zoo.add must take \(line, count, day\)"):
        fake(client, add=lambda line, amount, day: line)
    with pytest.raises(TypeError, match="`microos generate`"):
        fake(microos)
