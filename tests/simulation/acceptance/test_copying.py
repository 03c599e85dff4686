"""Copying another cluster's events never skips, repeats or stalls silently."""

import random
import shlex
from collections import Counter
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
import trio

import microos
from microos.testing import Cluster, Clusters
from tests.support.old_backups import backup_without_events
from tests.support.scenarios.copying import (
    calls,
    finding_of,
    publish,
    quote,
    rate,
    rebuild,
    simulate,
    status_of,
    stored,
)

pytestmark = pytest.mark.sim

OPEN_POLICY = {"event.read/*": "", "event.write/*": ""}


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
        if self.random.random() < 0.7:
            self.backups[cluster].append(await cluster[0].backup(events=True))
        else:
            self.backups[cluster].append(await backup_without_events(cluster[0]))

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


@pytest.mark.slow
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


@pytest.mark.slow
def test_one_backup_can_be_restored_any_number_of_times(seed: int) -> None:
    @simulate(seed)
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", topics=["order.*"])
        await publish(us, "order.placed", 0)
        await trio.sleep(3)
        backup = await us[0].backup(events=True)
        for number in range(1, 20):
            await us[0].restore(backup)
            await publish(us, "order.placed", number)
            await trio.sleep(6)

        assert await stored(eu) == list(range(20))


async def outlast_retention(cluster: Cluster, topic: str) -> None:
    """Publish the numbers up to 19, of which the first ones expire."""
    with cluster.as_operator():
        await cluster[0].events.retention(seconds=10)
        for number in range(20):
            await publish(cluster, topic, number)
            await trio.sleep(2)


@pytest.mark.slow
@pytest.mark.parametrize("added", ["stock.*", "stock.taken"])
def test_an_added_topic_has_not_lost_what_expired_before(added: str, seed: int) -> None:
    @simulate(seed, accounts={}, policy=OPEN_POLICY)
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", topics=["old.*", "order.*"])
        await publish(us, "order.placed", -1)
        await trio.sleep(3)
        await world.peer("eu", "us", topics=["order.*"])  # The offset of `old.*` stays behind.
        await outlast_retention(us, "order.placed")
        await publish(us, "stock.taken", 100)
        await world.peer("eu", "us", topics=["order.*", added])
        await trio.sleep(10)

        assert await stored(eu) == [*range(-1, 20), 100]
        assert not (await status_of(eu, token=eu.token("microos-admin")))["lost_at"]


@pytest.mark.slow
@pytest.mark.parametrize("expires", ["before", "meanwhile"])
def test_a_topic_that_is_denied_from_the_start_reports_what_expires_meanwhile(
    expires: str, seed: int
) -> None:
    @simulate(seed, accounts={}, policy=OPEN_POLICY)
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        policy = us[0].auth.policy
        with us.as_operator():
            export = "microos:export:topic:order.paid"
            rule = await policy.deny("event.read/order.paid", scope=export)
        if expires == "before":
            await outlast_retention(us, "order.paid")
            with us.as_operator():
                await us[0].events.retention(seconds=1000)
        await world.peer("eu", "us", topics=["order.paid"])
        await trio.sleep(3)
        if expires == "meanwhile":
            await outlast_retention(us, "order.paid")
        with us.as_operator():
            await policy.remove_rule(rule.number)
        await trio.sleep(5)

        copies = await stored(eu)
        assert (0 in copies, 19 in copies) == (False, True)
        status = await status_of(eu, token=eu.token("microos-admin"))
        assert bool(status["lost_at"]) == (expires == "meanwhile")


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["order.*", "order.paid"])
@pytest.mark.parametrize("backup", ["complete", "early", "default"])
def test_waiting_events_that_a_rebuilt_provider_lacks_are_reported(
    backup: str, pattern: str, seed: int
) -> None:
    @simulate(seed)
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await eu[0].events.retention(quotas={"order.paid": 1})
        await world.peer("eu", "us", topics=[pattern])
        await publish(us, "order.paid", 0)
        data = await us[0].backup(events=backup == "early")
        await publish(us, "order.paid", 1)
        await trio.sleep(5)
        eu.crash(0)  # What waits isn't only in memory.
        if backup == "complete":
            data = await us[0].backup(events=True)
        await rebuild(us)
        await us[0].restore(data)
        eu.restart(0)
        await eu.ready()
        await eu[0].events.retention(quotas={"order.paid": 0})
        await trio.sleep(10)

        assert await stored(eu) == await stored(us)
        status = await status_of(eu)
        assert bool(status["lost_at"]) == (backup != "complete")
        await trio.sleep(10)
        assert (await status_of(eu))["lost_at"] == status["lost_at"]  # It is reported only once.


@pytest.mark.repetitive
@pytest.mark.guarantee("peering", "Topics that wait")
@pytest.mark.parametrize("obstacle", ["withdrawn", "removed", "denied", "quota"])
def test_one_topic_waits_while_the_others_go_on(obstacle: str, seed: int) -> None:
    is_named = obstacle in ("withdrawn", "removed")
    patterns = ["order.placed", "order.paid"] if is_named else ["order.*", "*.paid"]

    @simulate(seed, accounts={}, policy=OPEN_POLICY)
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
