"""What 0.6 has stored about copying still holds, and losses that aren't expiry are reported too."""

from base64 import b64encode
from typing import Any

import pytest
import trio

from microos._base.encoding.codec import encode
from microos._node import backup
from microos._node.backup_file import BackupHeader
from microos._node.internals import features_of
from microos._peering.exports import Exports
from microos._peering.messages import EventsRequest
from microos.event._log.commands import CopyEvents, CopyOffset, DiscardChunks
from microos.event._log.state_machine import EventStateMachine
from microos.testing import Cluster, Clusters, clusters

pytestmark = pytest.mark.sim


async def publish(cluster: Cluster, *values: Any) -> None:
    for value in values:
        await cluster[0].events.topic("order.placed").publish(value)


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_an_offset_and_a_backup_of_0_6_are_continued(
    is_rebuilt: bool, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup, "BackupHeader", lambda *fields: BackupHeader(*fields[:3]))

    @clusters({"eu": (1,), "us": (1,)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await publish(us, 0, 1, 2, 3)
        copied = (await us[0].events.search("order.placed"))[1]
        offset = CopyOffset(features_of(us[0]).kernel.local.cluster_id.hex(), copied.position)
        command = CopyEvents("us", CopyOffset(), offset, ())
        await features_of(eu[0]).kernel.log.execute(EventStateMachine, command, timeout=5)
        await world.peer("eu", "us", topics=["order.*"])
        data = await us[0].backup(events=True)
        await trio.sleep(2)

        if is_rebuilt:
            us.crash(0)
            us.restart(0, disk=False)
            await us.ready()
        await us[0].restore(data)
        await publish(us, 4)
        await trio.sleep(5)

        assert [each.value for each in await eu[0].events.search("order.placed")] == [2, 3, 4]

    scenario()


@pytest.mark.parametrize("state", ["connected", "down", "paused"])
def test_the_offset_of_0_6_does_not_apply_to_a_topic_that_is_added_later(
    state: str, seed: int
) -> None:
    @clusters({"eu": (1,), "us": (1,)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await us[0].events.topic("stock.taken").publish(100)
        await publish(us, 0)
        await world.peer("eu", "us", topics=["order.*"])
        await trio.sleep(2)
        if state != "connected":
            world.cut_off("us")
        importer = features_of(eu[0])
        assert importer.event_parts.log is not None
        stored = importer.event_parts.log.state_machine.copy_offset("us")
        (read,) = stored.topics["order.*"]
        command = CopyEvents("us", stored, CopyOffset(read.cluster_id, read.position), ())
        await importer.kernel.log.execute(EventStateMachine, command, timeout=5)
        data = await eu[0].backup(events=True)
        eu.crash(0)
        eu.restart(0, disk=state != "paused")
        await eu.ready()
        if state == "paused":
            await eu[0].restore(data)
        await trio.sleep(5)

        world.heal()
        await world.peer("eu", "us", topics=["order.*", "stock.*"])
        await trio.sleep(5)

        assert [each.value for each in await eu[0].events.search("**")] == [0, 100]

    scenario()


def test_a_read_that_a_restore_interrupts_is_refused(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The batch would have the old log's events, but the new one's provenance. An importer that has
    # already heard of the restore from another member would take it for a part of the new log.
    scan = Exports._scan

    @clusters({"us": (1,)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        us = world["us"]
        export = await us.ask(0, "peering.export", name="eu", topics=["order.*"])
        authorization = "Basic " + b64encode(export["credential"].encode()).decode()
        data = await us[0].backup(events=True)
        await publish(us, 1)

        async def scan_and_restore(*arguments: Any) -> Any:
            result = await scan(*arguments)
            await us[0].restore(data)
            return result

        monkeypatch.setattr(Exports, "_scan", scan_and_restore)
        request = encode(EventsRequest(("order.*",), CopyOffset()))
        server = features_of(us[0]).peering.server
        status, body = await server.respond("events", authorization, request)

        assert (status, b"a backup was restored" in body) == (503, True)

    scenario()


def test_events_that_the_provider_has_given_up_are_reported(seed: int) -> None:
    @clusters({"eu": (1,), "us": (1,)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", topics=["order.*"])
        await trio.sleep(2)
        await eu.ask(0, "peering.remove", name="us")
        await publish(us, bytes(600_000), bytes(600_000), 1)
        provider = features_of(us[0])
        assert provider.event_parts.log is not None
        (chunk,) = provider.event_parts.log.state_machine.closed
        command = DiscardChunks((chunk.first,))
        await provider.kernel.log.execute(EventStateMachine, command, timeout=5)

        await world.peer("eu", "us", topics=["order.*"])
        await trio.sleep(3)

        assert [each.value for each in await eu[0].events.search("order.placed")] == [1]
        assert eu.logged("peering.events_lost")

    scenario()


@pytest.mark.slow
def test_an_importer_that_lags_hears_of_a_gap_only_once(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos._base.limits.EVENTS_PER_CHUNK", 1)
    monkeypatch.setattr("microos._peering.copier.LOSS_LOG_INTERVAL", 0.0)

    @clusters({"eu": (1,), "us": (1,)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", topics=["order.*"])
        await trio.sleep(2)
        await eu.ask(0, "peering.remove", name="us")
        await publish(us, *range(6))
        lost = (await us[0].events.search("order.placed"))[4]
        command = DiscardChunks((lost.position,))
        await features_of(us[0]).kernel.log.execute(EventStateMachine, command, timeout=5)

        await world.peer("eu", "us", topics=["order.*"])
        await trio.sleep(3)

        assert [each.value for each in await eu[0].events.search("order.placed")] == [0, 1, 2, 3, 5]
        assert len(eu.logged("peering.events_lost")) == 1

    scenario()
