"""Acceptance tests for clocks and queue bounds on simulated clusters."""

from contextlib import suppress
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from microos.errors import LeaseLostError
from microos.settings import Settings
from tests.support.admin_messages import Request
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

UPHEAVALS = ("gossip.died", "gossip.suspected", "raft.became_leader")

HOUR = 3600.0
STALL = 600.0
"""Seconds for which a consumer doesn't read."""


@pytest.mark.slow
def test_wall_clock_jump_of_an_hour_has_no_effect() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster[0].discovery.announce("orders")
        async with trio.open_nursery() as nursery:
            held = trio.Event()

            async def hold() -> None:
                async with cluster[1].sync.lock("ledger", ttl=2.0) as lease:
                    held.set()
                    while True:
                        await cluster.sleep(0.1)
                        lease.check()

            nursery.start_soon(hold)
            await held.wait()
            await cluster.sleep(0.5)  # Let every node apply the grant.
            before = [
                {m.node_id: (m.state, m.incarnation) for m in n.members()} for n in cluster.nodes
            ]
            terms = [node.statistics().raft_term for node in cluster.nodes]
            leader, token = cluster.leader(), cluster[2].sync.owner("ledger")
            upheavals = cluster.logged(*UPHEAVALS)
            assert upheavals, "the first election is logged"
            versions: list[int] = []
            for number in range(5):
                cluster.shift_wall_clock(number, HOUR if number % 2 else -HOUR)
                versions += [await node.config.set("ledger", number) for node in cluster.nodes]
                await cluster.sleep(3.0)  # Outlast both the TTL and the longest suspicion timeout.
            assert cluster[3].sync.owner("ledger") == token is not None
            nursery.cancel_scope.cancel()

        assert versions == list(range(1, 26))
        assert cluster.leader() == leader
        assert [node.statistics().raft_term for node in cluster.nodes] == terms
        for node, members in zip(cluster.nodes, before, strict=True):
            assert {m.node_id: (m.state, m.incarnation) for m in node.members()} == members
        assert cluster.logged(*UPHEAVALS) == upheavals

    run_cluster(scenario)


@pytest.mark.slow
def test_lease_expiry_does_not_depend_on_wall_clocks() -> None:
    def time_until_granted(jump: float) -> float:
        waits: list[float] = []

        async def scenario(cluster: Cluster) -> None:
            await cluster.ready()
            held = trio.Event()

            async def hold() -> None:
                with suppress(LeaseLostError):
                    async with cluster[0].sync.lock("ledger", ttl=2.0):
                        held.set()
                        await trio.sleep_forever()

            cluster.start_soon(hold)
            await held.wait()
            for number in range(5):
                cluster.shift_wall_clock(number, jump * (-1) ** number)
            cluster.crash(0, silent=True)
            started = cluster.now
            async with cluster[1].sync.lock("ledger", ttl=2.0, wait=60.0):
                waits.append(cluster.now - started)

        run_cluster(scenario)
        return waits[0]

    expected = time_until_granted(0.0)

    assert abs(time_until_granted(HOUR) - expected) <= 0.01
    assert abs(time_until_granted(-HOUR) - expected) <= 0.01


def slow_settings() -> Settings:
    """Return settings with long intervals, so that minutes are cheap to simulate."""
    wan = Settings.wan()
    gossip = replace(wan.gossip, probe_interval=60.0, gossip_interval=5.0, reconnect_interval=60.0)
    raft = replace(wan.raft, election_timeout_max=100.0, heartbeat_interval=10.0, dead_after=2000.0)
    sync = replace(wan.sync, ttl=600.0, command_ttl=1200.0)
    kv = replace(wan.kv, compare_interval=600.0)
    return replace(wan, gossip=gossip, raft=raft, sync=sync, kv=kv)


def overfilled_queues(cluster: Cluster) -> list[str]:
    """Return all queues that exceed their bound."""
    return [
        f"{node.name} {queue.name}: {queue.size} of {queue.bound}"
        for node in cluster.nodes
        for queue in node.statistics().queues
        if queue.size > queue.bound
    ]


@pytest.mark.slow
@pytest.mark.system
def test_stalled_consumer_overfills_no_queue() -> None:
    async def stall_in_config(cluster: Cluster, versions: list[int]) -> None:
        async with cluster[1].config.watch("limits") as states:
            versions.append((await anext(states)).version)
            await cluster.sleep(STALL)
            versions.append((await anext(states)).version)

    async def stall_in_discovery(cluster: Cluster, labels: list[str]) -> None:
        async with cluster[1].discovery.watch("orders") as states:
            await anext(states)
            await cluster.sleep(STALL)
            labels.append((await anext(states))[0].labels["number"])

    async def stall_in_control(cluster: Cluster) -> None:
        """Watch a path on node 1 over a control connection, without ever reading from it."""
        stream = await cluster.dial_control(1)
        await stream.send_all(bytes(Request(1, "config.watch", STALL, {"path": "limits"})))
        await cluster.sleep(STALL)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(3000.0)
        await cluster[0].config.set("limits", {"number": -1}, timeout=600.0)
        cluster[0].discovery.announce("orders", labels={"number": "-1"})
        await cluster.sleep(60.0)
        versions: list[int] = []
        labels: list[str] = []
        clients: list[int] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stall_in_config, cluster, versions)
            nursery.start_soon(stall_in_discovery, cluster, labels)
            nursery.start_soon(stall_in_control, cluster)
            started = cluster.now
            for number in range(120):
                # Large values fill all buffers on the way to the stalled client.
                value = {"number": number, "ballast": "x" * 20_000}
                await cluster[number % 3].config.set("limits", value, timeout=600.0)
                cluster[0].discovery.announce("orders", labels={"number": str(number)})
                await cluster.sleep(STALL / 121)
                assert overfilled_queues(cluster) == []
                sizes = {q.name: q.size for q in cluster[1].statistics().queues}
                clients.append(sizes["control.clients"])
            assert cluster.now - started < STALL + 60.0

        # Both watches skipped to the latest state, and the stalled client was disconnected.
        assert versions == [1, 121]
        assert labels == ["119"]
        assert (clients[0], clients[-1]) == (1, 0)

    run_cluster(scenario, 3, settings=slow_settings(), within=HOUR)


@pytest.mark.slow
def test_statistics_list_every_queue_with_bound_policy_and_drops() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_until(lambda: len(cluster.nodes) == 3, 1.0)
        early = {queue.name for queue in cluster[0].statistics().queues}
        await cluster.ready()
        async with cluster[0].config.watch("limits"), cluster[0].discovery.watch("orders"):
            for node in cluster.nodes:
                await node.config.set("limits", 1)
            queues = {queue.name: queue for queue in cluster[0].statistics().queues}

        assert "bootstrap.inbox" in early
        assert {name.partition(".")[0] for name in queues} == {
            "calls", "config", "consensus", "control", "discovery", "event", "gossip", "kv",
            "links", "portal", "snapshots", "sync", "task",
        }  # fmt: skip
        assert queues["config.watches"].size == 1
        assert queues["discovery.watches"].bound == 1
        assert queues["links.n1"].bound == 4096
        for queue in queues.values():
            assert 0 <= queue.size <= queue.bound
            assert queue.policy in ("wait", "reject", "drop_newest", "drop_oldest", "latest")
            assert queue.drops >= 0

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_node_with_a_stalled_disk_overfills_no_queue() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        follower = (cluster.leader() + 1) % 3
        cluster.disk(follower, stalled=True)

        async def write(number: int) -> None:
            for count in range(50):
                await cluster[cluster.leader()].config.set(f"d{number}", count, timeout=60.0)

        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(partial(write, number))
            for _ in range(20):
                await cluster.sleep(0.1)
                assert overfilled_queues(cluster) == []
        cluster.disk(follower, stalled=False)

        await cluster.ready()
        ahead = max(node.statistics().raft_applied_index for node in cluster.nodes)
        await cluster.wait_until(
            lambda: cluster[follower].statistics().raft_applied_index >= ahead,
            30.0,
            "the follower has caught up",
        )

    run_cluster(scenario, 3)
