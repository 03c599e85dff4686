"""Clients produce the same platform events as members, each exactly once."""

from typing import Any

import pytest

import microos
from microos._base.encoding.codec import encode
from microos.errors import LimitError, MicroosError, UnavailableError
from microos.monitor._events.own_events import REPORT, SCRIPT_DURATION_MAX, OwnEvent
from microos.service import Service
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

STOPPED, KILLED, LEAF, SCRIPT = range(3, 7)
CHARGE = microos.remote("payments.charge", returns=type(None))


@pytest.mark.slow
def test_clients_produce_each_event_once() -> None:
    is_sick: list[bool] = []
    names: dict[int, str] = {}

    def services(number: int) -> list[Service]:
        payments = Service("payments")

        @payments.rpc
        async def charge() -> None: ...

        @payments.check(every=0.5)
        async def bank() -> None:
            if is_sick and number == STOPPED:
                raise ConnectionError("no bank")

        return [payments] * (number in (STOPPED, KILLED))

    async def decline(call: Any, proceed: Any) -> Any:
        if call.endpoint == CHARGE.name:
            raise UnavailableError("sold out")
        return await proceed(call)

    async def start(cluster: Cluster, number: int) -> None:
        if number in (LEAF, SCRIPT):
            cluster.deny_inbound(number)
        cluster.start(number, client=True)
        await cluster.ready()
        names[number] = cluster[number].name

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
        for number in (STOPPED, KILLED, LEAF, SCRIPT):
            await start(cluster, number)
        await cluster.stop(SCRIPT)
        await cluster.sleep(SCRIPT_DURATION_MAX + 1.0)
        is_sick.append(True)
        for _ in range(10):
            with pytest.raises(MicroosError):
                await cluster[LEAF].call(CHARGE, node=names[KILLED])
        await cluster.sleep(2.0)
        await cluster.stop(STOPPED)
        await cluster.stop(LEAF)
        cluster.crash(KILLED)
        await cluster.sleep(15.0)
        for _ in range(
            2
        ):  # New leaders publish the last minute again, and restarts replay the log.
            leader = cluster.leader()
            cluster.crash(leader)
            await cluster.sleep(3.0)
            cluster.restart(leader)
            await cluster.ready()
        await cluster.sleep(2.0)

        found: dict[str, list[str]] = {name: [] for name in names.values()}
        for event in await cluster[0].events.search("microos.**", limit=1000):
            node = event.value.get("by") or event.value.get("node")
            found.get(node, []).append(event.topic.rpartition(".")[2])
        assert found == {
            names[STOPPED]: ["joined", "appeared", "health", "left", "disappeared"],
            names[KILLED]: ["joined", "appeared", "died", "disappeared"],
            names[LEAF]: ["joined", "opened", "left"],
            names[SCRIPT]: [],
        }

    run_cluster(
        scenario,
        7,
        services=services,
        middleware=[microos.middleware("handler")(decline)],
        platform_events=True,
        first=3,
    )


def test_a_batch_that_a_client_sends_twice_is_stored_once_under_its_name() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        body = encode([OwnEvent("breaker.opened", 99, CHARGE.name)])
        for _ in range(2):
            await cluster.sleep(1.0)
            await cluster[1]._kernel.any_member.ask(REPORT, body, 1.0)

        [event] = await cluster[0].events.search("microos.breaker.opened")
        assert event.origin == cluster[1].name
        assert event.value["by"] == cluster[1].name

    run_cluster(scenario, 2, settings=SETTINGS, platform_events=True, first=0)


def test_events_wait_while_their_node_rejects_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def reject(*_: object) -> None:
        raise UnavailableError("this node is rejecting writes")

    async def scenario(cluster: Cluster) -> None:
        monkeypatch.setattr("microos.event._writer.EventWriter.append", reject)
        await form_cluster(cluster)
        await cluster.sleep(5.0)
        monkeypatch.undo()
        await cluster.sleep(2.0)

        [event] = await cluster[0].events.search("microos.member.joined")
        assert event.value["node"] == cluster[0].name

    run_cluster(scenario, 1, settings=SETTINGS, platform_events=True, first=0)


def test_events_wait_while_the_disk_is_nearly_full() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        # Having a quota is no reason to drop a topic's events.
        await cluster[0].events.retention(quotas={"microos.config.changed": 10_000_000})
        disk = cluster.machines[0].memory_disk
        photos = cluster[0].events.topic("photo.taken", bytes)
        await photos.publish_many([bytes(40_000)] * 10)
        await cluster.sleep(2.0)
        disk.capacity = disk.used * 1.1
        await cluster.sleep(15.0)
        with pytest.raises(LimitError, match="disk is nearly full"):
            await photos.publish(b"")

        await cluster[0].config.set("limit", 5)
        await cluster.sleep(5.0)
        disk.capacity *= 10
        await cluster.sleep(5.0)

        [event] = await cluster[0].events.search("microos.config.changed")
        assert event.value["name"] == "limit"

    run_cluster(scenario, 1, settings=SETTINGS, platform_events=True, first=0)


def test_a_topic_that_has_reached_its_quota_costs_no_other_events() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await cluster[0].events.retention(quotas={"microos.config.changed": 1})

        # The node hasn't published that it has joined yet, so both events are in one batch.
        await cluster[0].config.set("limit", 5)
        assert await cluster[0].events.search("microos.**") == []
        await cluster.sleep(5.0)

        assert len(await cluster[0].events.search("microos.member.joined")) == 1
        assert await cluster[0].events.search("microos.config.changed") == []

    run_cluster(scenario, 1, settings=SETTINGS, platform_events=True, first=0)
