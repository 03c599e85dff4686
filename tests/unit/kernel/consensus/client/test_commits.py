"""The shortcuts that a client's commands take: piggybacking, batching and moving to the leader."""

from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import trio

import microos
from microos._kernel.consensus.client import selector
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.consensus.feed import streamer
from microos._kernel.consensus.feed.streamer import StateStreamer
from microos._kernel.consensus.member import driver
from microos._kernel.consensus.member.group import MemberGroup
from microos.discovery import NodeId
from tests.support.scenarios.clients import following
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


async def client_of_a_follower(cluster: Cluster) -> tuple[microos.Node, int]:
    await cluster.ready()
    client, source = await following(cluster, 3)
    if source == cluster.leader():
        group = cluster[source]._kernel.log.group
        assert isinstance(group, MemberGroup)
        group.consensus.transfer(NodeId(cluster[(source + 1) % 3].id))
        await cluster.sleep(0.5)
    assert source != cluster.leader()
    return client, source


@pytest.mark.seeds(1)
@pytest.mark.parametrize("leader", ["has room", "is full", "is unreachable"])
def test_a_busy_client_moves_to_the_leader_without_interruption(
    leader: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selector, "BUSY_COMMANDS", 5)
    if leader == "is full":
        monkeypatch.setattr(streamer, "LEADER_STREAMS", 0)

    async def scenario(cluster: Cluster) -> None:
        client, source = await client_of_a_follower(cluster)
        if leader == "is unreachable":
            cluster.partition([cluster.leader()], [3])
        log = client._kernel.log

        for count in range(1, 100):
            assert await client.config.set("count", count, timeout=0.09) == count
            assert client.config.get("count") == count
            assert log.has_leader
            await cluster.sleep(0.03)

        assert log.followed == cluster[cluster.leader() if leader == "has room" else source].id

    run_cluster(scenario, 4, seed=seed, first=3)


@pytest.mark.guarantee("backpressure", "Large writes")
def test_a_large_command_is_not_uploaded_again_just_because_it_is_slow() -> None:
    value = bytes(300_000)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client, source = await following(cluster, 3)
        files = client.kv.bucket("files", bytes, durable=True)
        await files.put("small", b"")
        cluster.throttle(source, 250_000 if source != cluster.leader() else 125_000)
        packets = cluster.capture()

        started_at = cluster.now
        await files.put("large", value)

        assert cluster.now - started_at > 2.0, "a small command would have been repeated by now"
        await cluster.sleep(3.0)
        uploaded = sum(len(packet.data) for packet in packets if packet.sender == "n3")
        assert uploaded < 1.1 * len(value)

    run_cluster(scenario, 4, first=3, settings=microos.Settings.lan())


@pytest.mark.guarantee("one-broken-link", "Large writes")
@pytest.mark.parametrize(
    ("settings", "timeout"),
    [(microos.Settings.lan(), None), (microos.Settings.lan(), 3.5), (microos.Settings.wan(), None)],
    ids=["lan", "short timeout", "wan"],
)
def test_a_large_command_still_has_time_for_another_member_if_the_first_is_silent(
    settings: microos.Settings, timeout: float | None
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(90.0)
        client, source = await following(cluster, 3)
        files = client.kv.bucket("files", bytes, durable=True)
        await files.put("small", b"")

        cluster.break_link(3, source)

        await files.put("large", bytes(100_000), timeout=timeout)

    run_cluster(scenario, 4, first=3, settings=settings)


def test_a_consumers_progress_does_not_wake_every_client(monkeypatch: pytest.MonkeyPatch) -> None:
    service = microos.Service("mail")

    @service.on("order.placed", group="mail", durable=True)
    async def confirm(order: int) -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        idle, _ = await following(cluster, 3)
        await cluster[1].events.topic("order.placed", int).publish(0)
        await cluster.sleep(5.0)
        group = idle._kernel.log.group
        assert isinstance(group, ClientGroup)
        receive = Mock(wraps=group._replica.apply)
        monkeypatch.setattr(group._replica, "apply", receive)

        for order in range(20):
            await cluster[1].events.topic("order.placed", int).publish(order)
            await cluster.sleep(0.2)

        assert receive.call_count <= 6
        await idle._kernel.log.barrier(timeout=0.05)
        assert [each.lag for each in await idle.events.groups()] == [0]

    run_cluster(scenario, 4, first=3, services=lambda number: [service] * (number == 0))


def test_sequential_commands_bypass_the_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    normal, messages = StateStreamer._next, []

    def counted(*arguments: Any) -> Any:
        messages.append(arguments)
        return normal(*arguments)

    async def scenario(cluster: Cluster) -> None:
        client, _ = await client_of_a_follower(cluster)
        monkeypatch.setattr(StateStreamer, "_next", counted)

        for count in range(30):
            await client.config.set("count", count)

        assert len(messages) < 15  # Otherwise, there would be at least one for each command.

    run_cluster(scenario, 4, first=3)


@pytest.mark.seeds(1)
def test_the_stream_repeats_the_entries_of_a_cancelled_command(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, source = await client_of_a_follower(cluster)
        await client.config.set("count", 0)
        await cluster.sleep(1.0)  # Repeating this command's entries would deliver the next one's.

        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.config.set, "count", 1)
            async with cluster[source].config.watch("count") as states:
                while (await anext(states)).value != 1:
                    pass
            await cluster.sleep(0.0001)  # The response is on its way, and no packet is this fast.
            nursery.cancel_scope.cancel()
        await cluster.sleep(0.02)
        assert client.config.get("count") == 0
        await cluster.sleep(2 * streamer.RESEND_AFTER)

        assert client.config.get("count") == 1

    run_cluster(scenario, 4, seed=seed, first=3)


@pytest.mark.guarantee("config-and-locks", "Batching")
@pytest.mark.seeds(1)
def test_a_commit_is_announced_late_only_to_members_that_are_not_waiting(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver, "ANNOUNCE_DELAY", 60.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader, follower = cluster[cluster.leader()], cluster[(cluster.leader() + 1) % 3]
        for node in (leader, follower):  # Open the sessions.
            async with node.sync.lock("ledger"):
                pass
        granted: list[float] = []

        async def wait_for_lock() -> None:
            async with follower.sync.lock("ledger"):
                granted.append(trio.current_time())

        for _ in range(3):  # A heartbeat could hide a missing announcement, but not every time.
            async with trio.open_nursery() as nursery, leader.sync.lock("ledger"):
                nursery.start_soon(wait_for_lock)
                await cluster.sleep(2.03)  # Until the follower no longer counts as a proposer.
                released = trio.current_time()
            assert granted[-1] < released + 0.03
            assert trio.current_time() < granted[-1] + 0.03

    run_cluster(scenario, 3, seed=seed)


async def lock_and_unlock(node: microos.Node) -> None:
    async with node.sync.lock("busy"):
        pass


@pytest.mark.guarantee("config-and-locks", "Batching")
def test_uncontended_locks_reach_an_idle_client_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        idle, _ = await following(cluster, 3)
        busy, _ = await following(cluster, 4)
        await lock_and_unlock(busy)
        await cluster.sleep(streamer.FEED_WAIT + 0.5)
        group, batches = idle._kernel.log.group, []
        assert isinstance(group, ClientGroup)
        normal = group._replica.apply

        def counted(entries: Any) -> None:
            batches.append(len(entries))
            normal(entries)

        monkeypatch.setattr(group._replica, "apply", counted)
        started = trio.current_time()

        for _ in range(50):
            await lock_and_unlock(busy)
        async with busy.sync.lock("last"):
            await cluster.sleep(streamer.FEED_WAIT + 0.03)

            assert idle.sync.owner("last") is not None
            assert sum(batches) == 101
            assert len(batches) <= 1 + (trio.current_time() - started) / streamer.FEED_WAIT
            assert len(batches) < 20

        monkeypatch.setattr(streamer, "FEED_BYTES", 1)  # Only a batch's first message is delayed.
        for _ in range(5):
            await lock_and_unlock(busy)
        async with busy.sync.lock("split"):
            await cluster.sleep(streamer.FEED_WAIT + 0.03)
            assert idle.sync.owner("split") is not None

    run_cluster(scenario, 5, first=3)


@pytest.mark.guarantee("config-and-locks", "Batching")
@pytest.mark.seeds(1)
def test_batching_delays_nothing_that_a_client_is_waiting_for(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streamer, "FEED_WAIT", 60.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client, source = await following(cluster, 3)
        other = cluster[source]
        # The client's freshness checks would also bring the entries. They run on the full second.
        await cluster.sleep(1.1 - cluster.now % 1.0)
        for node in (client, other):  # Open the sessions.
            await lock_and_unlock(node)
            await node.config.set("count", 0)

        async with other.sync.lock("ledger"):
            await cluster.sleep(0.03)
            assert client.sync.owner("ledger") is None
            await client._kernel.log.barrier(timeout=0.05)
            assert client.sync.owner("ledger") is not None

        await other.config.set("count", 1)
        await cluster.sleep(0.03)
        assert client.config.get("count") == 1

        async with other.sync.leader("scheduler"):
            await cluster.sleep(0.03)
            assert client.sync.leader_of("scheduler") is not None

        async def hold(name: str) -> None:
            async with client.sync.lock(name):
                pass

        with trio.fail_after(0.2):  # A handover.
            async with trio.open_nursery() as nursery, other.sync.lock("ledger"):
                nursery.start_soon(hold, "ledger")
                await cluster.sleep(0.05)

        cluster.set_fault_profile(latency=0.01)
        with trio.fail_after(0.5):  # The response to an overlapping command carries no entries.
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(client._kernel.log.barrier, timeout=1.0))
                await cluster.sleep(0.015)
                await hold("ledger")

        monkeypatch.setattr(streamer, "FEED_BYTES", 1)
        await lock_and_unlock(other)
        with trio.fail_after(0.5):  # A backlog that doesn't fit into the response.
            await hold("ledger")

    run_cluster(scenario, 4, seed=seed, first=3)
