"""Days after things have come and gone, only the containers that are listed here remember them.

Every name that the churn invents contains a marker, and the IDs of departed nodes count as markers
too. The test finds each string that still has one, and names the attribute that holds it. There is
no threshold in bytes, so a single entry that is never removed fails it.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import suppress

import pytest

import microos
from microos import log, testing
from microos.auth import acting_as
from tests.support import heap

pytestmark = [pytest.mark.sim, pytest.mark.slow]

BOUNDED: dict[str, str] = {
}
"""The attributes that may remember, each with what bounds it. Prefer removing an entry's cause."""

MARKER = "zq9"
DAY = 86_400.0
ROUNDS = 4
LASTING_CLIENT = 3
COMING_AND_GOING = 4

shop = microos.Service("shop")
logger = log.get("shop")


@shop.rpc
async def fail(name: str) -> None:
    logger.warning("failing", name=name)
    raise ValueError(name)


@shop.task(attempts=1)
async def check_out(name: str) -> None:
    await microos.current_task().on_failure(name, refund, name)
    await microos.current_task().step(name, echo, name)
    raise ValueError(name)


@shop.task
async def refund(name: str) -> None: ...


async def echo(name: str) -> str:
    return name


@shop.on("order.*", group="shop", durable=True, attempts=1)
async def reject(name: str) -> None:
    raise ValueError(name)


def release(name: str) -> list[microos.Service]:
    """Return a release of the shop that will be replaced, and a service that will be retired."""
    services = [microos.Service("shop", version=name, labels={name: name}), microos.Service(name)]
    for service in services:

        async def endpoint() -> None: ...
        async def task() -> None: ...
        async def schedule() -> None: ...
        async def check() -> None: ...
        async def on_message(value: str) -> None: ...
        async def on_event(value: str) -> None: ...
        async def lead() -> None:
            await asyncio.Event().wait()

        for function in (endpoint, task, schedule, check, on_message, on_event, lead):
            function.__name__ = f"{function.__name__}_{name}"
        service.rpc(endpoint)
        service.task(task)
        service.cron("* * * * *")(schedule)
        service.check(check)
        service.leader_task(lead)
        service.on(f"message.{name}")(on_message)
        service.on(f"order.{name}", group=f"{service.name}.{name}", durable=True)(on_event)
    return services


async def use_everything(node: microos.Node, name: str, user: str) -> None:
    token = await node.auth.issue(name, user)
    with acting_as(await node.auth.verify(token.access_token)), suppress(microos.RemoteError):
        await node.call(fail, name)
    await node.auth.revoke(token.access_token)
    for service in ("shop", name):
        await node.call(microos.remote(f"{service}.endpoint_{name}", returns=None))
        task = microos.remote(f"{service}.task_{name}", returns=None)
        await (await node.tasks.enqueue(task)).result()
    with suppress(microos.MicroosError):
        await node.call(microos.remote(f"missing_{name}.endpoint", returns=None), timeout=1.0)
    with suppress(microos.MicroosError):
        await (await node.tasks.enqueue(check_out, name, id=name)).result()

    for bucket in (node.kv.bucket(name), node.kv.bucket(f"durable-{name}", durable=True)):
        await bucket.put(name, name, ttl=5.0)
        await bucket.incr(f"count-{name}")
        async with bucket.watch(name) as states:
            await anext(states)
        await bucket.delete(f"count-{name}")

    async with node.sync.lock(name), node.sync.leader(name), node.subscribe(f"user.{name}"):
        await node.publish(f"user.{name}", name)
        await node.publish(f"message.{name}", name)
    orders = node.events.topic(f"order.{name}", str)
    await orders.publish(name, key=name, id=name)
    await orders.publish(name, delay=1.0)
    async with orders.subscribe(since=0.0) as events:
        await anext(events)

    await node.config.set(f"{name}.value", name)
    async with node.config.watch(f"{name}.value") as items:
        await anext(items)
    await node.config.delete(name)


async def come_and_go(nodes: testing.Cluster, number: int) -> str:
    """Run a process with names of its own, end it in one of four ways, and return its node ID."""
    name = f"{MARKER}x{number}"
    is_client, crashes = number % 2 == 0, number % 4 >= 2
    operator = nodes[0]
    nodes.erase_disk(COMING_AND_GOING)
    nodes.deploy(COMING_AND_GOING, *release(name))
    await nodes.open(COMING_AND_GOING, name=name, client=is_client)
    await nodes.ready()
    node_id = nodes[COMING_AND_GOING].id

    secret = await operator.auth.accounts.create(name, scopes=[name])
    rule = await operator.auth.policy.allow(f"{name}.*", scope=name)
    await operator.routes.split("shop", {name: 0.5})
    await nodes.ask(0, "register", service=f"http-{name}", url="http://10.9.9.9", id=name, ttl=5.0)
    for machine in (1, LASTING_CLIENT, COMING_AND_GOING):
        await use_everything(nodes[machine], name, secret)
    await operator.monitor.findings()
    await nodes.ask(0, "dashboard.overview")
    await nodes.sleep(61.0)  # The schedules tick, and the metrics are recorded.

    await operator.routes.split("shop", {})
    await operator.auth.policy.remove_rule(rule.number)
    await operator.auth.accounts.delete(name)
    if crashes:
        nodes.crash(COMING_AND_GOING)
    elif is_client:
        await nodes.stop(COMING_AND_GOING)
    else:
        await nodes.leave(COMING_AND_GOING)
    await nodes.sleep(20.0)
    return node_id


async def delete_what_is_reported(node: microos.Node) -> None:
    """Follow `doctor`'s advice about the things that only an operator can know to be retired."""
    for outage in node.monitor.outages():
        await node.monitor.forget_service(outage.name)
    for group in await node.events.groups():
        if not group.consumers:
            await node.events.delete_group(group.name)


async def let_time_pass(nodes: testing.Cluster, seconds: float) -> None:
    for number in range(COMING_AND_GOING):
        nodes.pause(number, seconds)
    await nodes.sleep(seconds + 3.0)


def holders(nodes: testing.Cluster, departed: list[str], *, without: set[str]) -> Counter[str]:
    """Count the strings that have a marker, by the attribute that holds them."""
    marked = re.compile("|".join(map(re.escape, [MARKER, *departed])))
    found = [each for node in nodes.nodes for each in heap.strings(node, without)]
    return Counter(holder for text, holder in found if marked.search(text))


def test_a_cluster_forgets_what_has_come_and_gone() -> None:
    settings = microos.Settings.local(
        secret=microos.auth.generate_secret(),
        raft={"voters": 3},
        discovery={"deregister_after": 30.0},  # Time in a pause doesn't count toward this.
    )

    @testing.cluster(5, shop, settings=settings, schedules=True, timeout=50 * DAY)
    async def scenario(nodes: testing.Cluster) -> None:
        for number in (LASTING_CLIENT, COMING_AND_GOING):
            await nodes.leave(number)
        nodes.deploy(LASTING_CLIENT)  # A client that serves nothing takes part in less gossip.
        await nodes.open(LASTING_CLIENT, client=True)

        departed = [await come_and_go(nodes, number) for number in range(ROUNDS)]
        assert len(holders(nodes, departed, without=set(BOUNDED))) > 20, "the search is blind"
        await nodes.sleep(60.0)
        await delete_what_is_reported(nodes[0])
        for _ in range(32):
            await let_time_pass(nodes, DAY)
        await nodes.sleep(70.0)

        remembering = holders(nodes, departed, without=set(BOUNDED))
        assert not remembering, "\n".join(f"{name}: {n}" for name, n in remembering.items())

    scenario()
