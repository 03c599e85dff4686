"""Nodes that keep running while the voters' disks are rolled back to a volume snapshot."""

from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos.service import Service
from tests.support.log_events import is_logged
from tests.support.scenarios.roles import start_cluster, with_three_voters
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

Volumes = list[dict[str, bytes]]


def take_snapshots(cluster: Cluster, voters: int) -> Volumes:
    return [machine.memory_disk.seen() for machine in cluster.machines[:voters]]


async def roll_back(cluster: Cluster, volumes: Volumes) -> None:
    """Restart the voters from their snapshots, and wait until they are ready."""
    for number, files in enumerate(volumes):
        cluster.crash(number)
        cluster.machines[number].memory_disk.restore(files)
    cluster.checks.forget_history(unaware=[len(volumes)])
    for number in range(len(volumes)):
        cluster.start(number)
    for number in range(len(volumes)):
        await cluster.machines[number].opened.wait()
        await cluster[number].wait_ready(20.0)


def notices(cluster: Cluster) -> list[int]:
    return [note.node for note in cluster.notes if is_logged(note.what, "node.history_replaced")]


def run(scenario: Any, voters: int, **options: Any) -> None:
    settings = with_three_voters(microos.Settings.lan())
    run_cluster(scenario, voters + 1, first=0, seeds=voters, settings=settings, **options)


CASES = [
    (role, voters, length)
    for role in ["client", "observer", "learner"]
    for voters in [1, 3]
    for length in ["shorter", "longer"]
]


@pytest.mark.repetitive
@pytest.mark.guarantee("rolled-back-disks", "Each role")
@pytest.mark.sampled(("role", "voters", "new_log"), CASES, 3)
def test_a_node_drops_its_leases_and_resynchronizes(role: str, voters: int, new_log: str) -> None:
    handled: list[str] = []

    def services(number: int) -> list[Service]:
        orders = Service("orders")

        @orders.on("placed", group="orders", durable=True)
        async def handle(order: str) -> None:
            handled.append(order)

        return [orders] * (number == voters)

    async def scenario(cluster: Cluster) -> None:
        node = cluster[await start_cluster(cluster, role, voters=voters)]
        stock = node.kv.bucket("stock", int, durable=True)
        placed = node.events.topic("placed", str)
        seen: dict[str, list[Any]] = {"config": [], "key": [], "events": [], "lock": []}

        followers: list[trio.CancelScope] = []

        async def follow(name: str, iterator: Any) -> None:
            with trio.CancelScope() as scope:
                followers.append(scope)
                async for item in iterator:
                    seen[name].append(item.value)

        async def hold() -> None:
            with pytest.raises(microos.LeaseLostError):
                async with node.sync.lock("ledger", ttl=120.0):
                    await trio.sleep_forever()
            seen["lock"].append("lost")

        await node.config.set("price", 10)
        await stock.put("book", 10)
        async with node.sync.lock("ledger", ttl=120.0):
            pass  # The lock's session is part of both histories, so it can still be renewed.
        cluster.start_soon(partial(follow, "config", node.config.watch("price")))
        cluster.start_soon(partial(follow, "key", stock.watch("book")))
        cluster.start_soon(partial(follow, "events", placed.subscribe()))
        await cluster.sleep(2.0)
        volumes = take_snapshots(cluster, voters)

        # The abandoned history has an election, whose term is used again, and a later ring epoch.
        cluster.start_soon(hold)
        await cluster.sleep(0.5)
        leader = cluster.leader()
        term = cluster[leader].statistics().raft_term
        if voters > 1:  # After a crash, the vote could split and cause a second election.
            await cluster.stop(leader)
            cluster.start(leader)
        else:
            cluster.crash(leader)
            cluster.restart(leader)
        await cluster.sleep(3.0)
        for _ in range(10):
            await node.config.set("price", 0)
        # After more elections in both histories, a subscription is allowed to miss events.
        assert role != "learner" or node.statistics().raft_term == term + 1
        await stock.put("book", 0)
        await placed.publish("abandoned")
        await cluster.wait_until(lambda: handled == seen["events"] == ["abandoned"], 10.0)
        await cluster.wait_until(lambda: seen["key"] == [10, 0], 5.0)
        assert (seen["lock"], notices(cluster)) == ([], [])

        cluster.partition([voters], range(voters))
        await roll_back(cluster, volumes)
        await cluster[0].events.topic("placed", str).publish("current")
        for count in range(100 if new_log == "longer" else 0):
            await cluster[0].config.set("other", count)
        if role != "learner":
            # While the node counts on its member, it sends commands, whose outcome is uncertain.
            await cluster.wait_until(lambda: node.config.read("price").is_stale, 10.0)
        cluster.heal()
        healed_at = cluster.now

        if role == "learner":  # Until it notices, its commands go straight to the leader.
            while not notices(cluster):
                if not cluster[0].discovery.instances("orders"):
                    healed_at = cluster.now  # It can't notice before it has reconnected.
                assert cluster.now - healed_at < 5.0
                with suppress(microos.NoQuorumError):
                    assert (await node.config.read_latest("price", timeout=0.1)).value == 10
                await cluster.sleep(0.01)
        assert await node.config.set("after", 1, timeout=10.0) == 1
        assert (await node.config.read_latest("price")).value == 10
        assert not node.config.read("price").is_stale
        carts = node.kv.bucket("carts", int)
        await carts.put_many({"ann": 1, "bob": 2}, timeout=10.0)
        assert await cluster[0].kv.bucket("carts", int).get("ann") == 1
        await cluster.wait_until(lambda: seen["key"] == [10, 0, 10], 5.0)
        await cluster.wait_until(lambda: seen["events"] == ["abandoned", "current"], 5.0)
        assert (seen["config"][-1], seen["lock"], notices(cluster)) == (10, ["lost"], [voters])
        async with node.sync.lock("ledger", wait=0.0):
            pass
        assert cluster.now - healed_at < 10.0

        if role != "learner":  # A learner can commit an abandoned offset before it notices.
            await cluster.wait_until(lambda: handled == ["abandoned", "current"], 30.0)
        else:  # Its disk must hold the new history too.
            await cluster.wait_until(lambda: node.statistics().role == "follower", 10.0)
            for follower in followers:
                follower.cancel()
            cluster.crash(voters)
            cluster.restart(voters)
            await cluster.ready()
            events = [each.value for each in await cluster[voters].events.search("placed")]
            assert (cluster[voters].id, cluster[voters].config.get("price")) == (node.id, 10)
            assert (events, notices(cluster)) == (["current"], [voters])

    run(scenario, voters, services=services, data_paths=role == "client")


@pytest.mark.slow
@pytest.mark.guarantee("rolled-back-disks", "Each role")
def test_a_watch_yields_a_value_whose_version_the_abandoned_history_used() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster[await start_cluster(cluster, "client", voters=1)]
        await cluster[0].kv.bucket("stock", str, durable=True).put("book", "first")
        await cluster.sleep(2.0)
        volumes = take_snapshots(cluster, 1)

        async with node.kv.bucket("stock", str, durable=True).watch("book") as items:
            versions = set()
            for value in ["abandoned", "current"]:
                await roll_back(cluster, volumes)
                await cluster.sleep(5.0)
                while cluster[0].statistics().raft_applied_index < 50:
                    await cluster[0].config.set("padding", cluster.now)
                stock = cluster[0].kv.bucket("stock", str, durable=True)
                versions.add(await stock.put("book", value))

                item = await anext(items)
                assert item is not None and item.value == value
        assert len(versions) == 1

    run(scenario, 1, within=60.0)


@pytest.mark.slow
@pytest.mark.guarantee("rolled-back-disks", "No false alarms")
def test_restarts_elections_and_lagging_members_are_not_mistaken_for_a_rollback() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster[await start_cluster(cluster, "client", voters=3)]
        async with client.sync.lock("ledger", ttl=120.0):
            behind = (cluster.leader() + 1) % 3
            others = [number for number in range(3) if number != behind]
            cluster.partition([behind], others)
            await client.config.set("count", 1, timeout=20.0)
            cluster.partition([3], others)  # The only reachable member has an older state.
            await cluster.sleep(8.0)
            cluster.heal()
            await client.config.set("count", 2, timeout=20.0)

            for crashed in ([cluster.leader()], [0, 1, 2]):
                for number in crashed:
                    cluster.crash(number)
                    cluster.restart(number)
                await cluster.sleep(1.0)
                await client.config.set("count", len(crashed), timeout=20.0)
        assert notices(cluster) == []

    run(scenario, 3)


@pytest.mark.slow
@pytest.mark.guarantee("rolled-back-disks", "Finding")
@pytest.mark.parametrize("role", ["client", "learner"])
def test_a_replaced_history_is_a_finding_until_it_is_acknowledged(role: str) -> None:
    async def is_reported(cluster: Cluster) -> bool:
        await cluster.sleep(2.0)  # Evaluations are shared for a second.
        return "history_replaced" in {each.check for each in await cluster[0].monitor.findings()}

    async def scenario(cluster: Cluster) -> None:
        node = cluster[await start_cluster(cluster, role, voters=1)]
        volumes = take_snapshots(cluster, 1)
        await node.config.set("price", 10)
        assert not await is_reported(cluster)

        await roll_back(cluster, volumes)
        await cluster.sleep(10.0)
        cluster.crash(1)
        cluster.crash(0)
        cluster.restart(0)
        await cluster.sleep(5.0)
        assert await is_reported(cluster)

        await cluster.ask(0, "forget.history")
        assert not await is_reported(cluster)

    run(scenario, 1)
