"""What 0.6 has stored about copying still holds, and losses that aren't expiry are reported too."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from microos._node import backup
from microos._node.internals import features_of
from microos.event._log.state_machine import (
    CopyEvents,
    CopyOffset,
    DiscardChunks,
    EventStateMachine,
)
from microos.testing import Cluster, Clusters, clusters

pytestmark = pytest.mark.sim


async def publish(cluster: Cluster, *values: Any) -> None:
    for value in values:
        await cluster[0].events.topic("order.placed").publish(value)


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_an_offset_and_a_backup_of_0_6_are_continued(
    is_rebuilt: bool, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    header = backup.BackupHeader
    monkeypatch.setattr(backup, "BackupHeader", lambda *fields: header(*fields[:3]))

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
