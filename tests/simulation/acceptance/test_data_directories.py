"""What is acknowledged as durable is on a disk, so it is refused while the voters have none."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest

import microos
from microos import testing
from microos.auth import generate_secret
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

REMIND = microos.remote("shop.remind", returns=None)
SETTINGS = microos.Settings.local(secret=generate_secret())


@dataclass
class Limits:
    per_minute: int = 600


def raise_limit(limits: Limits) -> Limits:
    return Limits(limits.per_minute + 1)


def writes(node: microos.Node) -> dict[str, Callable[[], Awaitable[object]]]:
    placed = node.events.topic("order.placed", str)
    return {
        "key": lambda: node.kv.bucket("stock", int, durable=True).put("book", 1),
        "task": lambda: node.tasks.enqueue(REMIND, "o-1"),
        "tasks": lambda: node.tasks.enqueue_many(REMIND, [("o-2",), ("o-3",)]),
        "event": lambda: placed.publish("o-1"),
        "events": lambda: placed.publish_many(["o-2", "o-3"]),
        "delayed event": lambda: placed.publish("o-4", delay=1.0),
        "config": lambda: node.config.set("shop.is_open", True),
        "config update": lambda: node.config.value("shop.limits", Limits).update(raise_limit),
        "account": lambda: node.auth.accounts.create(f"user-{node.name}"),
        "rule": lambda: node.auth.policy.allow("shop.*", source="web"),
    }


async def refused(node: microos.Node) -> set[str]:
    names = set()
    for name, write in writes(node).items():
        try:
            await write()
        except microos.RejectedError as error:
            if error.reason != "no_data_dir":
                raise
            names.add(name)
    return names


@pytest.mark.guarantee("durable-buckets", "Quota and data directories")
def test_durable_work_is_refused_until_a_voter_has_a_data_directory() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, data_dir=None)
        await cluster.ready()
        member, client = cluster[0], await start_client(cluster, 2)

        for node in (member, client):
            assert await refused(node) == writes(node).keys()
        with pytest.raises(microos.RejectedError, match=r"n0; nothing was stored.*DATA_DIR"):
            await writes(client)["task"]()
        levels = {each.check: each.level for each in await member.monitor.findings()}
        assert levels["no_data_directory"] == "critical"
        backup = await member.backup()
        with pytest.raises(microos.RejectedError, match="no data directory"):
            await member.restore(backup)
        await cluster.sleep(2.0)
        assert not await member.tasks.search(REMIND)
        assert not await member.events.search("order.placed")
        assert not member.config.history("shop")

        # A member with a directory doesn't count until it votes, which the writes wait for.
        cluster.start(1)
        await cluster.ready()
        await client.config.set("shop.is_open", True, timeout=60.0)
        assert member.statistics().voters == ("n1",)
        for node in (member, client):
            assert not await refused(node)

    run_cluster(scenario, 3, first=0, seeds=1, settings=SETTINGS)


@pytest.mark.parametrize("waived_on", ["voter", "client"])
def test_one_setting_waives_the_data_directory_for_everything(waived_on: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, data_dir=None, kv={"require_data_dir": waived_on != "voter"})
        await cluster.ready()
        cluster.start(1, client=True, kv={"require_data_dir": waived_on != "client"})
        await cluster.machines[1].opened.wait()
        await cluster[1].wait_ready(10.0)

        assert not await refused(cluster[1])
        assert bool(await refused(cluster[0])) == (waived_on == "client")

    run_cluster(scenario, 2, first=0, seeds=1, settings=SETTINGS)


@pytest.mark.slow
def test_the_platform_runs_without_a_data_directory() -> None:
    shop = microos.Service("shop")
    seen: set[str] = set()

    @shop.cron("* * * * *")
    async def sweep() -> None:
        seen.add("tick")

    @shop.on("microos.member.*", group="watcher", durable=True, start="earliest")
    async def watch(change: Any) -> None:
        seen.add("platform event")

    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, data_dir=None)
        await cluster.ready()
        cluster.start(1, data_dir=None)

        await cluster.wait_until(lambda: seen == {"tick", "platform event"}, 120.0)
        async with cluster[0].sync.lock("stock"):
            await cluster[0].kv.bucket("carts", int).put("ann", 1)

    run_cluster(scenario, 2, first=0, seeds=1, services=lambda _: [shop], platform_events=True)


@pytest.mark.slow
@testing.clusters({"eu": (2,), "us": (1,)})
async def test_imported_events_wait_for_a_data_directory(world: testing.Clusters) -> None:
    eu, us = world["eu"], world["us"]
    await eu.stop(1)
    await eu.stop(0)
    eu.start(0, data_dir=None, seeds=(), bootstrap="solo")
    await eu.ready()
    await world.peer("eu", "us", topics=["order.*"])

    await us[0].events.topic("order.placed", str).publish("o-1")
    await eu.sleep(20.0)
    assert not await eu[0].events.search("order.placed")

    eu.erase_disk(1)
    eu.start(1, seeds=(eu[0].address,), bootstrap="join")
    await eu.sleep(90.0)
    assert [each.value for each in await eu[0].events.search("order.placed")] == ["o-1"]
