"""Acceptance tests for client mode (`settings.client`)."""

import importlib
import subprocess
import sys
from typing import Any

import msgspec
import pytest

import microos
from microos.discovery import MemberState
from tests.support.scenarios.clients import following, start_client
from tests.support.scenarios.work import AGAIN, Work
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.trio_tasks import running_tasks
from tests.support.tuning import tune

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_a_client_uses_every_feature_but_owns_no_replicas_and_never_votes() -> None:
    work = Work(0, 1, 2)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)

        assert await client.config.set("limits", 5) == 1
        assert client.config.get("limits") == 5
        carts = client.kv.bucket("carts", int)
        await carts.put("ann", 1)
        assert await cluster[0].kv.bucket("carts", int).get("ann") == 1
        assert (await client.call(AGAIN, 7))[1] == 7
        async with client.sync.lock("ledger") as lease:
            await cluster.wait_until(
                lambda: [each.token for each in cluster[0].sync.owners()] == [lease.token], 5.0
            )
            with pytest.raises(microos.UnavailableError):
                async with cluster[0].sync.lock("ledger", wait=0.0):
                    pass

        await cluster.sleep(15.0)  # Long enough for voters and replica owners to be reassigned.
        for number, node in enumerate(cluster.nodes):
            statistics = node.statistics()
            assert client.name not in (*statistics.voters, *statistics.learners)
            ring = await cluster.ask(number, "ring")
            assert client.id not in {owner["node"] for owner in ring["members"] + ring["former"]}
        assert client.statistics().role == "client"

    run_cluster(scenario, 4, first=3, services=work)


@pytest.mark.guarantee("config-and-locks", "Reads and staleness")
def test_a_latest_config_read_on_a_client_sees_all_acknowledged_changes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        cluster.set_fault_profile(latency=0.02)
        for count in range(60):
            await cluster[cluster.leader()].config.set("count", count)
            assert (await client.config.read_latest("count")).value == count

    run_cluster(scenario, 4, first=3)


def test_a_client_follows_another_member_after_a_crash_and_misses_no_change() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        seen: list[int] = []

        async def watch() -> None:
            async with client.config.watch("count") as states:
                async for state in states:
                    seen.append(state.version)

        cluster.start_soon(watch)
        for number in range(3):
            source = cluster.followed(3)
            assert source is not None
            cluster.crash(source)
            await client.config.set("count", number, timeout=30.0)
            assert client.config.get("count") == number
            cluster.restart(source)
            await cluster.ready()
        assert seen[-1] == 3
        assert seen == sorted(seen)

    run_cluster(scenario, 4, first=3)


def test_a_client_reads_the_latest_value_while_a_leader_is_elected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        await client.config.set("count", 1)
        cluster.crash(cluster.leader())
        assert (await client.config.read_latest("count", timeout=30.0)).value == 1

    run_cluster(scenario, 4, first=3)


def test_a_client_never_returns_to_an_older_state() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client, source = await following(cluster, 3)
        late = next(n for n in range(3) if n not in (source, cluster.leader()))
        others = [n for n in range(3) if n != late]
        cluster.partition([late], [*others, 3])
        await client.config.set("count", 1)
        cluster.heal()
        cluster.partition([late, 3], others)
        for _ in range(20):
            await cluster.sleep(0.5)
            assert client.config.get("count") == 1

    run_cluster(scenario, 4, first=3)


@pytest.mark.seeds(1)
def test_a_client_leaves_a_member_that_is_partitioned_from_the_others(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client, source = await following(cluster, 5)
        cluster.partition([source], [n for n in range(5) if n != source])
        for number in range(1, 10):
            await client.config.set("count", number, timeout=10.0)
            latest = await client.config.read_latest("count", timeout=10.0)
            assert latest.value == client.config.get("count") == number
            await cluster.sleep(0.5)

    run_cluster(scenario, 6, seed=seed, first=5)


@pytest.mark.seeds(1)
def test_a_client_does_not_need_to_reach_the_leader(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client, _ = await following(cluster, 5)
        cluster.partition([cluster.leader()], [5])
        for number in range(1, 5):
            assert await client.config.set("count", number, timeout=5.0) == number

    run_cluster(scenario, 6, seed=seed, first=5)


def test_a_client_with_seeds_of_two_clusters_belongs_to_one_and_mixes_none() -> None:
    async def scenario(cluster: Cluster) -> None:
        pairs = (0, 1), (2, 3)
        addresses = [cluster.address_of(machine.number) for machine in cluster.machines]
        for pair in pairs:
            for number in pair:
                cluster.start(number, seeds=tuple(addresses[n] for n in pair))
        for machine in cluster.machines[:4]:
            await machine.opened.wait()
        for pair in pairs:
            await cluster[pair[0]].wait_ready(30.0)
        cluster.start(4, client=True, seeds=tuple(addresses[:4]))
        await cluster.machines[4].opened.wait()
        await cluster[4].wait_ready(30.0)
        await cluster.sleep(10.0)
        for pair in pairs:
            ids = {cluster[number].id for number in pair}
            for number in pair:
                known = {member.node_id for member in cluster[number].members()}
                assert ids <= known <= ids | {cluster[4].id}

    run_cluster(scenario, 5, first=0)


def test_a_client_follows_its_seed_into_a_new_cluster() -> None:
    """A lone node without a disk bootstraps a new cluster when it restarts."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 1)
        carts = client.kv.bucket("carts", int)
        await carts.put("ann", 1)
        await client.config.set("count", 7)
        cluster.crash(0)
        cluster.restart(0, disk=False)
        await cluster.wait_until(lambda: client.config.get("count") is None, 60.0)
        assert await client.config.set("count", 8, timeout=30.0) == 1
        assert await carts.get("ann") is None
        await carts.put("ann", 2)
        async with client.sync.lock("ledger", wait=10.0):
            pass

    run_cluster(scenario, 2, seeds=1, first=1)


def test_the_first_call_of_a_client_finds_a_service_with_a_long_schema() -> None:
    order = msgspec.defstruct("Order", [(f"a_field_with_number_{n}", int, 0) for n in range(1000)])
    shop = microos.Service("shop")

    async def price(order: Any) -> int:
        return 995

    price.__annotations__["order"] = order
    shop.rpc(price)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)
        client = await start_client(cluster, 1)
        assert await client.call(microos.remote("shop.price", returns=int), order()) == 995

    run_cluster(scenario, 2, seeds=1, first=1, services=lambda n: (shop,) if n == 0 else ())


def test_a_client_behind_the_compacted_log_resumes_from_a_snapshot() -> None:
    settings = microos.Settings.local()
    settings = tune(settings, raft={"snapshot_after_entries": 5, "trailing_bytes": 0})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        cluster.partition([3], [0, 1, 2])
        for number in range(50):
            await cluster[0].config.set("count", number)
        cluster.heal()
        await cluster.wait_until(lambda: client.config.get("count") == 49, 30.0)

    run_cluster(scenario, 4, first=3, settings=settings)


def test_clients_follow_members_and_no_other_clients() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(1, 6):
            await start_client(cluster, number)

        assert [cluster.followed(number) for number in range(1, 6)] == [0] * 5

    run_cluster(scenario, 6, seeds=1, first=1)


def test_a_client_never_bootstraps_and_reports_what_it_is_waiting_for() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, client=True)
        await cluster.machines[0].opened.wait()

        with pytest.raises(microos.NoQuorumError, match="connection timed out; waiting to join"):
            await cluster[0].wait_ready(30.0)

    run_cluster(scenario, 3, first=0)


def test_a_stopped_node_counts_as_left_and_a_crashed_one_as_dead() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 4)
        await start_client(cluster, 5)
        stopped, crashed, client, dead_client = (cluster[n] for n in (1, 2, 4, 5))
        await cluster.stop(1)
        await cluster.stop(1)  # Stopping twice is harmless.
        cluster.crash(2)
        await cluster.stop(4)
        cluster.crash(5)

        def states(number: int) -> dict[str, MemberState]:
            return {member.node_id: member.state for member in cluster[number].members()}

        expected = {
            stopped.id: MemberState.LEFT,
            crashed.id: MemberState.DEAD,
            client.id: MemberState.LEFT,
            dead_client.id: MemberState.DEAD,
        }
        for number in (0, 3):
            await cluster.wait_until(lambda n=number: states(n).items() >= expected.items(), 30.0)  # type: ignore[misc]
            listed = {member["node"] for member in await cluster.ask(number, "members")}
            assert {stopped.id, crashed.id} <= listed
            assert not {client.id, dead_client.id} & listed

    run_cluster(scenario, 6, first=4)


# Each package works on its own.

PACKAGES = ("config", "discovery", "event", "kv", "router", "sync")
USED_BY = {"event": {"discovery"}, "router": {"discovery"}}
"""The packages that each package depends on."""


@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_loads_no_other_package(package: str) -> None:
    main = {"event": "messages.transient", "sync": "lock"}.get(package, package)
    code = (
        f"import importlib, sys; importlib.import_module('microos.{package}._{main}')\n"
        "print(*{name.split('.')[1] for name in sys.modules if name.startswith('microos.')})"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )

    loaded = set(result.stdout.split()) & set(PACKAGES)

    assert loaded == {package} | USED_BY.get(package, set())
    assert importlib.import_module(f"microos.{package}").__doc__


def test_logs_and_metrics_need_no_node() -> None:
    code = (
        "import sys; from microos import log, metrics; metrics.Counter('a', 'A.').inc()\n"
        "log.get('shop').info('order placed')\n"
        "print(*{name.split('.')[1] for name in sys.modules if name.startswith('microos.')})\n"
        "assert 'trio' not in sys.modules"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )

    needed = "_base errors log metrics settings"
    assert set(result.stdout.split()) == set(needed.split())


def test_a_node_starts_only_the_components_that_are_used() -> None:
    """Compare the running tasks before and after a client first uses a component."""
    work = Work(0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await work.wait_until_known(cluster)
        client = await start_client(cluster, 1)
        await cluster.sleep(5.0)
        before = running_tasks()

        await client.call(AGAIN, 1)
        client.config.get("limits")
        client.sync.owner("ledger")
        client.discovery.instances("work")
        assert running_tasks() == before, "calls and local reads need no task"

        await client.kv.bucket("carts", int).get("ann")
        added = running_tasks() - before
        assert {name.partition(".")[0] for name in added} == {"microos"}
        assert all("StoreDriver" in name or "Alarm" in name for name in added)

    run_cluster(scenario, 2, seeds=1, first=1, services=work)
