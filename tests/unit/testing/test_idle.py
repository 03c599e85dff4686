"""`run_tasks` waits for whatever an event starts."""

import asyncio
from typing import Any

import pytest

import microos
from microos import testing
from tests.support.simulator.decorator import seeded_cluster

relay = microos.Service("relay")
done: list[object] = []


@pytest.fixture(autouse=True)
def forget() -> None:
    done.clear()


@relay.on("event", group="events", durable=True)
async def enqueue_task(left: int) -> None:
    await asyncio.sleep(0.5)
    await microos.current_node().tasks.enqueue(send_message, left)


@relay.task
async def send_message(left: int) -> None:
    await microos.current_node().publish("message", left)


@relay.on("message", group="messages", durable=False)
async def publish_event(left: int) -> None:
    await asyncio.sleep(0.5)
    done.append(left)
    if left:
        await microos.current_node().events.topic("event").publish(left - 1)


@relay.on("job", group="jobs", durable=True)
async def work(job: str) -> None:
    if job == "poison":
        raise ValueError(job)
    await asyncio.sleep(float(job))
    done.append(job)


@relay.on("chore", group="chores", durable=True, ordered=False)
async def work_in_any_order(job: str) -> None:
    await work(job)


@seeded_cluster(2, relay)
async def test_events_tasks_and_messages_that_start_each_other(nodes: testing.Cluster) -> None:
    node: Any = nodes[1]
    await node.events.topic("event").publish(3)

    await testing.run_tasks(node)

    assert done == [3, 2, 1, 0]


@pytest.mark.slow
@seeded_cluster(1, relay)
async def test_a_failing_event_only_excuses_its_own_key(nodes: testing.Cluster) -> None:
    node: Any = nodes[0]
    jobs = node.events.topic("job")
    await jobs.publish("poison", key="a")
    await jobs.publish("1", key="a")
    await jobs.publish("5", key="b")

    await testing.run_tasks(node)

    assert done == ["5"]


@pytest.mark.slow
@seeded_cluster(1, relay)
async def test_a_failing_event_excuses_no_other_without_order(nodes: testing.Cluster) -> None:
    node: Any = nodes[0]
    await node.events.topic("chore").publish("poison", key="a")
    await node.events.topic("chore").publish("2", key="a")

    await testing.run_tasks(node)

    assert done == ["2"]


@pytest.mark.slow
@seeded_cluster(1, relay)
async def test_a_handler_that_takes_too_long_is_named(nodes: testing.Cluster) -> None:
    node: Any = nodes[0]
    await node.events.topic("job").publish("10")

    with pytest.raises(AssertionError, match="after 2 s, with consumer group 'jobs'"):
        await testing.run_tasks(node, timeout=2)


@pytest.mark.slow
@seeded_cluster(3, relay)
async def test_a_crashed_node_and_a_group_without_consumers_hold_nothing_up(
    nodes: testing.Cluster,
) -> None:
    for number in range(3):
        await nodes.stop(number)
        nodes.deploy(number, microos.Service("shop"))
        await nodes.open(number)
        await nodes.ready()
    node: Any = nodes[nodes.leader()]
    await node.events.topic("job").publish("1")
    nodes.crash((nodes.leader() + 1) % 3)

    await testing.run_tasks(node)

    assert {each.name: each.lag for each in await node.events.groups()}["jobs"] == 1
