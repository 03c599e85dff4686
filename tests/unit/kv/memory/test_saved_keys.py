"""In-memory buckets survive a restart of a ring that lives in one data directory."""

from collections.abc import Mapping
from functools import partial
from random import Random

import pytest
import trio

import microos
from microos.kv import Bucket
from microos.testing._sim.tables import SimulatedTable, SimulatedTables
from tests.support.log_events import logged_fields
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

KEYS = [f"key {number}" for number in range(40)]


def sessions(cluster: Cluster, number: int = 0) -> Bucket[str]:
    return cluster[number].kv.bucket("sessions", str)


async def log_in(cluster: Cluster) -> None:
    await cluster.ready()
    await cluster[0].wait_ready()
    await sessions(cluster).put("ann", "stays")
    await sessions(cluster).put("bob", "for a minute", ttl=60.0)


async def start(cluster: Cluster) -> None:
    cluster.start(0)
    await cluster.machines[0].opened.wait()
    await cluster.ready()


@pytest.mark.slow
@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
@pytest.mark.parametrize("is_killed", [False, True])
def test_keys_survive_restarts_and_the_downtime_counts_toward_their_ttl(is_killed: bool) -> None:
    async def stop(cluster: Cluster) -> None:
        if is_killed:
            cluster.crash(0, power=False)
        else:
            await cluster.stop(0)
            cluster.machines[0].memory_disk.crash(Random(0))

    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await sessions(cluster).put("cy", "briefly", ttl=10.0)
        expires_at = cluster.now + 60.0
        before = await sessions(cluster).read("ann")

        for _ in range(2):
            await stop(cluster)
            await cluster.sleep(20.0)
            cluster.start(0)  # This process is stopped again before it has loaded anything.
            await cluster.machines[0].opened.wait()
        await stop(cluster)
        await start(cluster)

        assert await sessions(cluster).read("ann") == before
        assert len(cluster.machines[0].memory_disk.tables) == 1
        assert await sessions(cluster).get("cy") is None
        await cluster.sleep(expires_at - 0.1 - cluster.now)
        assert await sessions(cluster).get("bob") == "for a minute"
        await cluster.sleep(0.2)
        assert await sessions(cluster).get("bob") is None
        assert cluster[0].kv.last_loss() is None
        cluster[0].kv._buckets.driver.core.check()

    cluster = run_cluster(scenario, 1)

    assert not logged_fields(cluster, "node.in_memory_data_dropped")


@pytest.mark.slow
@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
@pytest.mark.parametrize("has_latest", [False, True])
def test_a_power_cut_brings_back_no_session_even_if_old_files_reappear(has_latest: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        disk = cluster.machines[0].memory_disk
        await log_in(cluster)
        await cluster.stop(0)
        old = dict(disk.tables)
        await start(cluster)
        await sessions(cluster).delete("ann")
        await cluster.sleep(0.1)

        cluster.crash(0)
        disk.tables = {**disk.tables, **old} if has_latest else old
        await start(cluster)

        assert await sessions(cluster).get_many(["ann", "bob"]) == {}
        await cluster.wait_until(lambda: cluster[0].kv.last_loss() is not None, 5.0)

    assert logged_fields(run_cluster(scenario, 1), "kv.saved_keys_discarded")


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
def test_a_damaged_file_gives_an_empty_store_and_a_report(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(table: SimulatedTable) -> None:
        raise OSError("it is damaged")

    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await cluster.stop(0)
        await start(cluster)

        assert await sessions(cluster).get_many(["ann", "bob"]) == {}
        assert len(cluster.machines[0].memory_disk.tables) == 1
        await cluster.wait_until(lambda: cluster[0].kv.last_loss() is not None, 5.0)

    monkeypatch.setattr(SimulatedTable, "load", load)
    [warning] = logged_fields(run_cluster(scenario, 1), "kv.saved_keys_discarded")
    assert "damaged" in warning["reason"]


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
def test_a_full_disk_is_reported_and_does_not_fail_the_stop() -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        cluster.disk(0, full=True)
        await sessions(cluster).delete("ann")
        await cluster.stop(0)

    cluster = run_cluster(scenario, 1)

    [error] = logged_fields(cluster, "kv.keys_not_saved")
    assert "the disk is full" in error["reason"]
    assert logged_fields(cluster, "node.in_memory_data_dropped")


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
def test_keys_with_a_ttl_are_dropped_if_the_clock_has_gone_back() -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await cluster.stop(0)
        cluster.shift_wall_clock(0, -3600.0)

        await start(cluster)

        assert await sessions(cluster).get_many(["ann", "bob"]) == {"ann": "stays"}
        await sessions(cluster).put("ann", "newer")
        assert await sessions(cluster).get("ann") == "newer"

    assert logged_fields(run_cluster(scenario, 1), "kv.downtime_unknown")


def test_implausible_versions_do_not_keep_the_node_from_starting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await cluster.stop(0)
        await start(cluster)
        assert await sessions(cluster).get("ann") is None

    monkeypatch.setattr("microos.kv._memory.saved_keys.newest_stamp", lambda contents: 1 << 64)
    [warning] = logged_fields(run_cluster(scenario, 1), "kv.saved_keys_discarded")
    assert "too far ahead" in warning["reason"]


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
@pytest.mark.parametrize("is_killed", [True, False])
def test_keys_that_no_process_can_load_are_given_up(
    monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    cluster = Cluster(1)
    load = SimulatedTable.load
    deaths: list[None] = []

    def run_out_of_memory(table: SimulatedTable) -> object:
        if not is_killed:
            raise MemoryError
        deaths.append(None)
        cluster.crash(0, power=False)
        return load(table)

    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await cluster.stop(0)
        with monkeypatch.context() as patch:
            patch.setattr(SimulatedTable, "load", run_out_of_memory)
            for _ in range(4 if is_killed else 0):
                cluster.start(0)
                await cluster.wait_until(lambda: bool(deaths), 30.0)
                deaths.clear()
                await cluster.sleep(1.0)
            await start(cluster)
            await cluster.wait_until(lambda: cluster[0].kv.last_loss() is not None, 5.0)

        # Those deaths aren't held against the next keys.
        await sessions(cluster).put("cy", "new")
        cluster.crash(0, power=False)
        await cluster.sleep(1.0)
        await start(cluster)
        assert await sessions(cluster).get_many(["ann", "cy"]) == {"cy": "new"}

    cluster.run(scenario)

    [warning] = logged_fields(cluster, "kv.saved_keys_discarded")
    assert "memory limit" in warning["advice"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("megabytes", "third_end", "is_kept"),
    [(9, "kill", False), (0, "kill", True), (9, "late kill", True), (9, "stop", True)],
)
def test_only_a_series_of_early_deaths_with_a_large_store_costs_the_keys(
    megabytes: int, third_end: str, is_kept: bool
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await sessions(cluster).put_many(dict.fromkeys(KEYS[:megabytes], "x" * 10**6))

        for end in ("kill", "kill", third_end, "kill", "kill"):
            assert await sessions(cluster).exists("ann")
            await cluster.sleep(35.0 if end == "late kill" else 1.0)
            if end == "stop":
                await cluster.stop(0)
            else:
                cluster.crash(0, power=False)
            await cluster.sleep(1.0)
            await start(cluster)

        assert await sessions(cluster).exists("ann") == is_kept

    assert bool(logged_fields(run_cluster(scenario, 1), "kv.saved_keys_discarded")) != is_kept


@pytest.mark.slow
def test_a_full_container_never_holds_two_files_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(1)
    write = SimulatedTable.write

    def write_alone(table: SimulatedTable, changes: Mapping[bytes, bytes | None]) -> None:
        assert len(cluster.machines[0].memory_disk.tables) == 1
        write(table, changes)

    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        for _ in range(2):
            cluster.crash(0, power=False)
            await cluster.sleep(1.0)
            await start(cluster)
            assert await sessions(cluster).get("ann") == "stays"

    monkeypatch.setattr(SimulatedTable, "write", write_alone)
    monkeypatch.setattr(SimulatedTables, "is_in_memory", lambda tables: True)
    monkeypatch.setattr("microos._base.process.platform.spare_memory", lambda: 0)
    cluster.run(scenario)


@pytest.mark.slow
def test_idle_nodes_keep_serving_while_a_node_that_stops_with_them_is_still_working() -> None:
    shop = microos.Service("shop")
    cluster = Cluster(3, services=lambda number: [shop] if number == 2 else [])
    values = dict.fromkeys(KEYS, "written late")
    found: list[dict[str, str]] = []

    @shop.rpc
    async def check_out() -> None:
        await cluster.sleep(3.0)
        await sessions(cluster, 2).put_many(values)
        found.append(await sessions(cluster, 2).get_many(KEYS))

    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(cluster[2].call, check_out, timeout=10.0))
            await cluster.sleep(0.5)
            for number in range(3):
                nursery.start_soon(cluster.stop, number)

    cluster.run(scenario)

    assert found == [values]
    assert len(logged_fields(cluster, "kv.keys_saved")) == 3
