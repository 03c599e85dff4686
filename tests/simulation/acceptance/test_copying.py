"""Copying another cluster's events never skips, repeats or stalls silently."""

from __future__ import annotations

import random
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
import trio

import microos
from microos import testing
from microos.testing import Cluster, Clusters

pytestmark = pytest.mark.sim

rate = microos.Service("rate")
calls: list[str] = []


@rate.rpc
async def quote(caller: str) -> int:
    calls.append(caller)
    return 1


def simulate(
    seed: int, layouts: Any = None, **options: Any
) -> Callable[[Callable[[Clusters], Awaitable[None]]], None]:
    """Return a decorator that runs a scenario at once."""
    layouts = layouts or {"eu": (1,), "us": (1,)}
    decorate = testing.clusters(layouts, seed=seed, backend="trio", **options)
    return lambda scenario: decorate(scenario)()


async def publish(cluster: Cluster, topic: str, *values: int) -> None:
    for value in values:
        await cluster[0].events.topic(topic, int).publish(value)


async def stored(cluster: Cluster, pattern: str = "**") -> list[int]:
    return [each.value for each in await cluster[0].events.search(pattern, limit=1000)]


async def status_of(cluster: Cluster, **options: Any) -> dict[str, Any]:
    (status,) = await cluster.ask(0, "peering.list", **options)
    return dict(status)


async def finding_of(cluster: Cluster) -> str:
    (finding,) = [each for each in await cluster[0].monitor.findings() if each.check == "peering"]
    return f"{finding.problem}; {finding.advice}"


async def rebuild(cluster: Cluster) -> None:
    cluster.crash(0)
    cluster.restart(0, disk=False)
    await cluster.ready()


class Disasters:
    """Random steps in the life of a provider and its importer, which `check` judges."""

    TOPICS = ("order.placed", "order.paid", "stock.taken")
    PATTERNS = ("order.*", "order.placed", "*.taken", "*.paid")

    def __init__(self, world: Clusters, seed: int) -> None:
        self.world = world
        self.eu, self.us = world["eu"], world["us"]
        self.random = random.Random(seed)
        self.values = count()
        self.backups: dict[Cluster, list[bytes]] = {self.eu: [], self.us: []}
        self.ids: dict[int, str] = {}

    async def publish(self) -> None:
        for _ in range(self.random.choice([1, 3, 20])):
            await publish(self.us, self.random.choice(self.TOPICS), next(self.values))

    async def back_up(self) -> None:
        cluster = self.random.choice([self.eu, self.us, self.us])
        self.backups[cluster].append(await cluster[0].backup(events=self.random.random() < 0.7))

    async def restore(self) -> None:
        cluster = self.random.choice([self.eu, self.us, self.us, self.us])
        if self.backups[cluster]:
            await cluster[0].restore(self.random.choice(self.backups[cluster]))

    async def rebuild(self) -> None:
        await rebuild(self.random.choice([self.eu, self.us, self.us, self.us]))

    async def fall_behind(self) -> None:
        with suppress(microos.MicroosError):
            await self.eu.ask(0, "peering.remove", name="us")

    async def check(self) -> None:
        """Import some patterns, and expect one copy of each event that they match."""
        patterns = self.random.sample(self.PATTERNS, self.random.randint(1, 3))
        with suppress(microos.MicroosError):  # A restore may have brought an older credential.
            await self.us[0].auth.accounts.delete("eu")
        await self.world.peer("eu", "us", topics=patterns)
        await trio.sleep(10)

        copies = await self.eu[0].events.search("**", limit=1000)
        times = Counter(each.value for each in copies)
        for pattern in patterns:
            assert [each for each in await stored(self.us, pattern) if not times[each]] == []
        assert [value for value in times if times[value] > 1] == []
        for copy in copies:
            assert self.ids.setdefault(copy.value, copy.id) == copy.id
        assert len(set(self.ids.values())) == len(self.ids)
        status = await status_of(self.eu)
        assert (status["state"], status["lag"], status["lost_at"]) == ("connected", 0, None)


@pytest.mark.guarantee("peering", "Events")
@pytest.mark.seeds(5)
def test_each_event_is_copied_once_whatever_is_rebuilt_restored_or_imported(seed: int) -> None:
    @simulate(seed)
    async def scenario(world: Clusters) -> None:
        steps = Disasters(world, seed)
        weights = {
            steps.publish: 5,
            steps.back_up: 3,
            steps.restore: 4,
            steps.rebuild: 1.5,
            steps.fall_behind: 1,
            steps.check: 3,
        }
        for step in steps.random.choices(list(weights), list(weights.values()), k=60):
            await step()
        await steps.check()


def test_what_a_rebuilt_provider_has_let_expire_is_reported(seed: int) -> None:
    @simulate(seed)
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", topics=["order.*"])
        await publish(us, "order.placed", 0)
        await trio.sleep(2)
        await rebuild(us)
        await us[0].events.retention(seconds=10)
        for number in range(1, 20):
            await publish(us, "order.placed", number)
            await trio.sleep(2)
        await world.peer("eu", "us", topics=["order.*"])
        await trio.sleep(20)

        assert (await stored(eu))[-1] == 19
        assert (await status_of(eu))["lost_at"]
        assert "may have lost events" in await finding_of(eu)


@pytest.mark.guarantee("peering", "Topics that wait")
@pytest.mark.parametrize("obstacle", ["withdrawn", "removed", "denied", "quota"])
def test_one_topic_waits_while_the_others_go_on(obstacle: str, seed: int) -> None:
    is_named = obstacle in ("withdrawn", "removed")
    patterns = ["order.placed", "order.paid"] if is_named else ["order.*", "*.paid"]

    @simulate(seed, accounts={}, policy={"event.read/*": "", "event.write/*": ""})
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        in_eu, in_us = eu.token("microos-admin"), us.token("microos-admin")
        export = "microos:export:topic:order.*"
        rules = []

        async def obstruct(is_on: bool) -> None:
            topics = patterns[:1] if is_on else patterns
            if obstacle == "withdrawn":
                await us.ask(0, "peering.export", token=in_us, name="eu", topics=topics)
            elif obstacle == "removed":
                await world.peer("eu", "us", topics=topics)
            elif obstacle == "quota":
                with eu.as_operator():
                    await eu[0].events.retention(quotas={"order.paid": int(is_on)})
            else:
                with us.as_operator():
                    policy = us[0].auth.policy
                    if is_on:
                        rules.append(await policy.deny("event.read/order.paid", scope=export))
                    else:
                        await policy.remove_rule(rules[0].number)

        await world.peer("eu", "us", topics=patterns)
        await publish(us, "order.paid", 0)
        await trio.sleep(2)
        await obstruct(True)
        for number in (1, 3, 5):
            await publish(us, "order.paid", number)
            await publish(us, "order.placed", number + 1)
        await trio.sleep(6)
        eu.crash(0)  # What waits isn't only in memory.
        eu.restart(0)
        await eu.ready()
        await trio.sleep(6)

        assert await stored(eu) == [0, 2, 4, 6]
        status = await status_of(eu, token=in_eu)
        if obstacle != "removed":
            assert status["state"] == "degraded"
            assert "the events of 'order.paid' wait" in status["problem"]
            assert status["lag"] > 3

        await obstruct(False)
        await trio.sleep(4)
        for number in (7, 9):
            await publish(us, "order.paid", number)
            await publish(us, "order.placed", number + 1)
        await trio.sleep(4)

        assert await stored(eu) == [0, 2, 4, 6, 1, 3, 5, 7, 8, 9, 10]
        status = await status_of(eu, token=in_eu)
        assert (status["state"], status["lag"], status["lost_at"]) == ("connected", 0, None)


@pytest.mark.guarantee("peering", "Restored importers")
def test_a_restored_copy_of_a_cluster_leaves_production_alone_until_it_is_told(seed: int) -> None:
    calls.clear()

    @simulate(seed, {"eu": (1,), "us": (1, rate)})
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["rate"], topics=["order.*"])
        backup = await eu[0].backup(events=True)

        await eu[0].restore(backup)  # A cluster that has the peering anyway goes on using it.
        await trio.sleep(3)
        await eu[0].call(quote, "production")

        await rebuild(eu)
        for _ in range(2):
            result = await eu.ask(0, "restore", timeout=30.0, data=backup, is_last=True)
        eu.crash(0)
        eu.restart(0)
        await eu.ready()
        await us.ask(0, "account.disable", name="eu")  # Now the provider logs every request.
        await publish(us, "order.placed", 1)
        await trio.sleep(1)
        command = f"microos peering add us {world.urls('us')[0]} --service rate --topic 'order.*'"
        for _ in range(30):
            with pytest.raises(microos.UnavailableError) as refused:
                await eu[0].call(quote, "scratch")
            assert command in str(refused.value)
            await trio.sleep(1)

        assert not us.logged("peering.wrong_credential")
        assert not await stored(eu)
        (notice,) = result["notices"]
        for text in (notice, (await status_of(eu))["problem"], await finding_of(eu)):
            assert command in text

        await us.ask(0, "account.enable", name="eu")
        url = shlex.split(command)[4]
        shared: Any = {"services": ["rate"], "topics": ["order.*"], "allow_http": True}
        await eu.ask(0, "peering.add", name="us", urls=[url], **shared)
        await trio.sleep(3)
        await eu[0].call(quote, "rebuilt")
        assert await stored(eu) == [1]

    assert calls == ["production", "rebuilt"]
