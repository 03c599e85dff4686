"""Acceptance tests for config on simulated clusters."""

from collections import Counter
from typing import Any

import pytest
import trio

from microos.config import ConfigItem
from microos.errors import NoQuorumError, RejectedError, UnauthorizedError
from microos.settings import ConfigSettings
from tests.support.scenarios.config import follow
from tests.support.scenarios.joining import SETTINGS, form_cluster, join, join_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.slow
def test_config_watch_sees_a_change_on_any_node_within_three_heartbeats() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        followers = follow(cluster, "limits.rate")
        await cluster.sleep(0.1)
        bound = 3 * cluster.settings.raft.heartbeat_interval
        for number in range(5):
            started = cluster.now
            await cluster[number].config.set("limits.rate", number)
            await cluster.sleep(bound)
            for follower in followers:
                seen, state = follower.seen[-1]
                assert state.value == number
                assert seen - started <= bound
            await cluster.sleep(0.25)

        # Each watch yields the initial state, followed by every change exactly once.
        assert [len(f.seen) for f in followers] == [6] * 5

    run_cluster(scenario)


@pytest.mark.seeds(3)
def test_a_path_never_nests_beside_a_dotted_key_that_another_node_is_adding() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()

        async def add_key(name: str) -> None:
            versions["map"] = await cluster[0].config.set(f"{name}.hosts", {"a.com": 1})

        async def set_path(name: str, delay: float) -> None:
            await cluster.sleep(delay)
            versions["path"] = await cluster[1].config.set(f"{name}.hosts.a.com", 2)

        for number in range(10):
            name, versions = f"shop{number}", {}
            async with trio.open_nursery() as nursery:
                nursery.start_soon(add_key, name)
                nursery.start_soon(set_path, name, number / 2000)
            latest = await cluster[2].config.read_latest(f"{name}.hosts")
            assert latest.value == {"a.com": 2 if versions["path"] > versions["map"] else 1}

    run_cluster(scenario, 3)


IDLE = {
    # Probes and the periodic membership sync.
    "gossip.Ping",
    "gossip.PingAck",
    "gossip",
    "raft.HeartbeatRequest",
    "raft.HeartbeatResponse",
    # Each replica confirms that it is fresh.
    "raft.ReadIndexRequest",
    "raft.ReadIndexResponse",
    # Anti-entropy in the KV store.
    "rpc",
    "store",
    # Keep-alives for links, and for the session that the write opened.
    "link",
    "session",
}


@pytest.mark.slow
def test_idle_cluster_sends_only_periodic_traffic() -> None:
    nodes, duration = 3, 20.0

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        follow(cluster, "limits")
        await cluster[0].config.set("limits", {"rate": 1})
        await cluster.sleep(10.0)
        indexes = [node.statistics().raft_last_index for node in cluster.nodes]
        counted = cluster.count_frames()
        await cluster.sleep(duration)

        kinds: Counter[str] = Counter()
        for (_, kind), count in counted.items():
            kinds[kind] += count
        assert set(kinds) <= IDLE, set(kinds) - IDLE
        raft, bounds = cluster.settings.raft, cluster.bounds
        # Every node confirms its replica once per second, which can take an extra heartbeat round.
        rounds = duration / raft.heartbeat_interval + nodes * duration
        assert kinds["raft.ReadIndexRequest"] <= (nodes - 1) * (duration + 1)
        assert kinds["raft.HeartbeatRequest"] <= (nodes - 1) * (rounds + duration)
        assert kinds["raft.HeartbeatResponse"] <= (nodes - 1) * (rounds + duration)
        assert kinds["gossip.Ping"] <= nodes * (duration / bounds.T) * 1.1
        assert kinds["gossip"] <= 2 * nodes
        # The session exchanges a keep-alive and a response three times per TTL.
        assert kinds["session"] <= 2 * (duration / (cluster.settings.sync.command_ttl / 3) + 1)
        # Anti-entropy exchanges one request and one response per interval.
        compare = cluster.settings.kv.compare_interval
        assert kinds["rpc"] + kinds["store"] <= 2 * nodes * (duration / (0.75 * compare) + 1)
        # Nothing was appended to the log.
        assert [node.statistics().raft_last_index for node in cluster.nodes] == indexes

    run_cluster(scenario, nodes)


@pytest.mark.slow
def test_slow_config_watcher_skips_versions_and_gets_the_latest() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        versions: list[int] = []
        async with cluster[3].config.watch("limits") as states, trio.open_nursery() as nursery:

            async def write() -> None:
                for value in range(100):
                    await cluster[1].config.set("limits", value)

            nursery.start_soon(write)
            async for state in states:
                versions.append(state.version)
                if state.version == 100:
                    break
                await cluster.sleep(0.05)

        assert versions == sorted(set(versions))
        assert len(versions) < 100
        assert cluster[3].config.read("limits") == ConfigItem(99, 100, state.revision)

    run_cluster(scenario)


@pytest.mark.guarantee("config-and-locks", "Durability")
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_leader_crashes_neither_lose_nor_repeat_config_writes(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        writer = (cluster.leader() + 1) % 5
        crashes = {50: True, 100: False, 150: True} if seed % 2 else {100: True}
        down: list[int] = []

        async def crash_leader_during(number: int) -> None:
            # The delay depends on the seed, so that the crash hits different phases of the write.
            await cluster.sleep(0.0005 * (number + seed * 7 % 20 + 1) % 0.006)
            leader = cluster.leader()
            if leader != writer:
                down.append(leader)
                cluster.crash(leader, silent=crashes[number])

        versions: list[int] = []
        for number in range(200):
            if number in crashes:
                cluster.start_soon(lambda number=number: crash_leader_during(number))  # type: ignore[misc]
            versions.append(await cluster[writer].config.set("counter", number, timeout=60.0))
            if down and number % 50 == 39:
                cluster.restart(down.pop())

        assert versions == list(range(1, 201))
        await cluster.ready()
        for node in cluster.nodes:
            state = await node.config.read_latest("counter", timeout=10.0)
            assert (state.value, state.version) == (199, 200)
            audit = node.config.audit("counter", reverse=True, limit=2000)
            assert [record.version for record in audit] == versions
            assert len({record.revision for record in audit}) == 200
        cluster.check_invariants()

    run_cluster(scenario, seed=seed)


@pytest.mark.guarantee("config-and-locks", "Durability")
@pytest.mark.slow
def test_committed_config_survives_a_power_failure_of_all_nodes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        before = await cluster[0].config.set("ledger", {"total": 7})
        for number in range(5):
            cluster.crash(number)
        await cluster.sleep(5.0)

        cluster.restart(2)
        await cluster.wait_until(lambda: len(cluster.nodes) == 1, 5.0)
        await cluster.sleep(5.0)
        alone = cluster[2]
        assert not alone.statistics().ready
        assert alone.statistics().reason
        for number in (0, 1, 3, 4):
            cluster.restart(number)
        await cluster.ready()

        for node in cluster.nodes:
            state = await node.config.read_latest("ledger")
            assert (state.value, state.version) == ({"total": 7}, before)

    run_cluster(scenario)


@pytest.mark.guarantee("config-and-locks", "History")
@pytest.mark.slow
def test_all_nodes_have_the_same_history_and_overrides_are_local() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        started = cluster.wall_clock(0)
        followers = follow(cluster, "orders.limit")
        await cluster[0].config.set("orders", {"limit": 1, "kept": 1}, reason="launch")
        await cluster[1].config.set("other", 1)
        cluster[2].config.override("orders.limit", 7)
        await cluster[3].config.set("orders.limit", 2)
        await cluster.sleep(0.5)
        assert [node.config.get("orders.limit") for node in cluster.nodes] == [2, 2, 7, 2, 2]
        assert cluster[2].config.sources("orders.limit")[-1].value == 7
        assert [source.layer for source in cluster[3].config.sources()] == ["cluster"]
        cluster[2].config.clear_override("orders.limit")
        assert cluster[2].config.get("orders.limit") == 2

        await cluster[4].config.delete("orders.limit")
        await cluster.sleep(0.5)
        assert [follower.seen[-1][1].value for follower in followers] == [None] * 5
        await cluster[4].config.set("orders.limit", 3)
        await cluster[1].config.delete("orders")
        await cluster.sleep(0.5)

        assert [follower.seen[-1][1].value for follower in followers] == [None] * 5
        for node in cluster.nodes:
            config = node.config
            assert config.value("orders.limit", dict[str, int]).current == {}
            everything = config.audit()
            assert everything == cluster[0].config.audit()
            assert [change.version for change in everything] == [5, 4, 3, 2, 1, 1]
            assert everything[0].action == "delete config"
            assert everything[-1].details == "launch"
            assert config.audit(reverse=True, offset=1, limit=2) == everything[::-1][1:3]
            assert config.audit("other") == config.audit(author=cluster[1].name)[1:]
            assert config.audit(until=started - 1) == ()
            assert config.audit(since=started - 1) == everything
            assert config.history("orders") == cluster[0].config.history("orders")

    run_cluster(scenario)


@pytest.mark.guarantee("config-and-locks", "Reads and staleness")
@pytest.mark.slow
def test_reads_without_a_majority_are_marked_as_stale() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("orders", 1)
        await cluster.sleep(0.5)
        assert not any(node.config.read("orders").is_stale for node in cluster.nodes)

        cluster.partition([0, 1], [2, 3, 4])
        await cluster.sleep(5.0)
        await cluster[3].config.set("orders", 2)
        started = cluster.now
        with pytest.raises(NoQuorumError):
            await cluster[0].config.set("orders", 3, timeout=2.0)
        assert cluster.now - started <= 2.0 + 0.1

        states = [node.config.read("orders") for node in cluster.nodes]
        assert [(each.value, each.is_stale) for each in states] == [(1, True)] * 2 + [
            (2, False)
        ] * 3
        (source,) = cluster[0].config.sources()
        assert (source.state, source.age) == ("stale", None)
        assert source.error
        cluster.heal()
        await cluster.ready()
        assert (await cluster[0].config.read_latest("orders")).value == 2
        assert not cluster[0].config.read("orders").is_stale

    run_cluster(scenario)


def test_a_namespace_merges_secrets_and_never_falls_back_because_of_a_denial() -> None:
    async def scenario(cluster: Cluster) -> None:
        staging = ConfigSettings(namespace="staging")
        await form_cluster(cluster)
        await join(cluster, 1, config=staging)
        await join_client(cluster, 3, config=staging)
        live, member, client = (cluster[number].config for number in (0, 1, 3))
        policy = cluster[0].auth.policy
        await live.set("bank.user", "shop", secret=True)
        await live.set("bank.key", "live", secret=True)
        await cluster[0].auth.accounts.create("admin", scopes=["microos:admin"])
        await policy.allow("config.read/*", scope="")
        await policy.allow("config.write/staging:*", scope="")
        await policy.set_mode("enforce")

        with pytest.raises(RejectedError, match="secret"):
            await client.set("bank", (await client.read_latest("bank")).value)
        assert cluster.logged("config.namespace_empty")
        await client.set("bank.key", "test", secret=True)
        for config in (member, client):
            assert (await config.read_latest("bank")).value == {"user": "shop", "key": "test"}
        assert (await live.read_latest("bank.key")).value == "live"
        client.value("bank.user", str)
        optional: Any = str | None
        client.value("bank.host", optional)
        assert [error.path for error in await client.check("bank", {"host": 1})] == ["bank.host"]

        async with client.watch("bank.key") as keys:
            await anext(keys)
            await policy.deny("config.read/staging:bank", scope="")
            with pytest.raises(UnauthorizedError, match="staging:bank"):
                await anext(keys)
        for config in (member, client):
            with pytest.raises(UnauthorizedError, match="staging:bank"):
                await config.read_latest("bank.key")
            assert config.namespaces() == ("default",)

    run_cluster(scenario, 4, first=0, settings=SETTINGS)
