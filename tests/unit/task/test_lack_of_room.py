"""Tasks and events wait for room that can be freed, without using up their attempts."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Any

import pytest

import microos
from microos import LimitError, Service, Settings
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

ARCHIVE = microos.remote("archive.store", returns=None)
"""No worker runs this, so its backlog stays."""

SETTINGS = Settings.local(task={"quota": 40_000})


async def archive(size: int = 1000) -> None:
    await microos.current_node().tasks.enqueue(ARCHIVE, bytes(size))


async def fill(cluster: Cluster, function: Any, *arguments: Any, **options: Any) -> list[Any]:
    """Enqueue a function until it is refused, and return the handles."""
    await cluster.ready()
    handles = []
    with suppress(LimitError):
        while True:
            handles.append(await cluster[0].tasks.enqueue(function, *arguments, **options))
    return handles


def test_work_waits_for_room_without_spinning() -> None:
    runs: Counter[str] = Counter()
    done: list[str] = []
    shop = Service("shop")

    @shop.rpc
    async def store() -> None:
        await archive()

    @shop.task(attempts=2, backoff=0)
    async def work(name: str) -> None:
        runs[name] += 1
        await (archive() if name == "task" else microos.current_node().call(store))
        done.append(name)

    @shop.on("order", group="shop", durable=True, attempts=2)
    async def handle(name: str) -> None:
        runs[name] += 1
        await archive()
        done.append(name)

    async def scenario(cluster: Cluster) -> None:
        runs.clear()
        done.clear()
        backlog = await fill(cluster, ARCHIVE, bytes(1000))
        await cluster[0].events.topic("order", str).publish("event")
        for name in ("task", "caller"):
            await cluster[0].tasks.enqueue(work, name)
        await cluster.sleep(12.0)
        assert runs == {"event": 4, "task": 4, "caller": 4}

        for each in backlog:
            await each.cancel()

        await cluster.wait_until(lambda: len(done) == 3, 10.0)

    run_cluster(scenario, 1, seeds=1, services=lambda _: [shop], settings=SETTINGS)


def test_work_fails_if_waiting_cannot_help_or_it_must_not_be_repeated() -> None:
    shop = Service("shop")

    @shop.task(attempts=1)
    async def once() -> None:
        await archive()

    @shop.task(retry_on=ConnectionError)
    async def picky() -> None:
        await archive()

    @shop.task(attempts=2)
    async def oversized() -> None:
        await archive(2_000_000)

    @shop.task(attempts=2)
    async def awaits_a_failure() -> None:
        await (await microos.current_node().tasks.enqueue(once, id="child")).result()

    @shop.on("order", group="shop", durable=True, attempts=2)
    async def handle(value: str) -> None:
        await microos.current_node().events.topic("tiny", bytes).publish(bytes(2000))

    async def scenario(cluster: Cluster) -> None:
        await fill(cluster, ARCHIVE, bytes(1000))
        node = cluster[0]
        await node.events.retention(quotas={"tiny": 1000})
        await node.events.topic("order", str).publish("event")
        handles = [await node.tasks.enqueue(each) for each in (picky, oversized, awaits_a_failure)]
        await cluster.sleep(5.0)

        assert [(await each.status()).state for each in handles] == ["failed"] * 3
        assert len(await node.events.dead_letters("shop")) == 1

    settings = Settings.local(task={"quota": 400_000})
    run_cluster(scenario, 1, seeds=1, services=lambda _: [shop], settings=settings)


@pytest.mark.parametrize("successors", [1, 30])
def test_a_backlog_that_enqueues_its_own_function_drains(successors: int) -> None:
    shop = Service("shop")

    @shop.task(attempts=2, concurrency=1)
    async def crawl(data: bytes, depth: int) -> None:
        for _ in range(successors if depth else 0):
            await microos.current_node().tasks.enqueue(
                crawl, data, 0, delay=1000.0 * (successors > 1)
            )

    async def scenario(cluster: Cluster) -> None:
        handles = await fill(cluster, crawl, bytes(1000), 1, delay=2.0)
        await cluster.sleep(10.0)

        statuses = [await each.status() for each in handles]
        if successors == 1:
            assert {each.state for each in statuses} == {"succeeded"}
        else:
            # This can never fit, so tasks are set aside until their failures need an operator.
            assert {each.state for each in statuses} == {"failed", "retrying"}
            waiting = [each for each in statuses if each.state == "retrying"]
            assert all("the failed tasks of shop.crawl" in each.error for each in waiting)

    run_cluster(scenario, 1, seeds=1, services=lambda _: [shop], settings=SETTINGS)
