"""Workers read their agent's keys in place, and can't tell the difference."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

import pytest
import trio

from microos import MicroosError, NoQuorumError, UnauthorizedError
from microos.ring.core import StoreCore
from microos.ring.entry import name_of, slot_of_name
from microos.testing._sim.memory_network import _Direction
from microos.testing._sim.tables import SimulatedTable, SimulatedTables
from tests.support.simulator.scenario import Cluster
from tests.unit.kv.memory.mirrored_site import AGENT, MirroredSite

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("restarting-one-machine", "Reads in place")
def test_reads_need_no_agent_except_to_decide_that_a_key_has_expired() -> None:
    site = MirroredSite()

    async def steps() -> None:
        reader = site.sessions(1)
        version = await site.sessions().put("bob", "briefly", ttl=1.0)
        await site.sessions().delete("ann")
        site.cluster.pause(site.agents[AGENT], 2.0)
        await site.cluster.sleep(0.5)

        item = await reader.read("bob", timeout=0.01)
        assert item is not None
        assert item.version == version
        assert item.expires == pytest.approx(0.5, abs=0.05)
        assert await reader.get_many(["ann", "bob", "cy"], timeout=0.01) == {"bob": "briefly"}
        with trio.CancelScope() as scope:
            scope.cancel()
            await reader.get("bob")
        assert scope.cancelled_caught

        await site.cluster.sleep(0.5)
        with pytest.raises(NoQuorumError):
            await reader.get("bob", timeout=0.01)
        assert await reader.get("bob") is None

    site.run(steps)


def test_a_read_in_place_is_measured_and_authorized() -> None:
    site = MirroredSite()

    async def steps() -> None:
        node = site.cluster[1]
        durations = node.kv._buckets.driver.durations
        durations.take()
        assert await site.check_a_write()
        assert [each.count for each in durations.take().values()] == [1]

        await node.auth.policy.allow("kv.read/other", scope="")
        await node.auth.accounts.create("admin", scopes=["microos:admin"])
        await node.auth.policy.set_mode("enforce")
        await site.cluster.sleep(1.0)
        with pytest.raises(UnauthorizedError):
            await site.sessions(1).get("ann")
        with pytest.raises(UnauthorizedError):
            await site.sessions(1).get_many(["ann"])

    site.run(steps)


def test_eviction_spares_a_key_that_is_only_read_in_place() -> None:
    site = MirroredSite(memory=2**20)

    async def steps() -> None:
        writer, reader = (site.cluster[n].kv.bucket("pages", bytes, evict=True) for n in (0, 1))
        await writer.put_many({"hot": b"page", "cold": b"page"})
        for number in range(60):
            await writer.put(str(number), bytes(50_000))
            assert await reader.get("hot") == b"page"
        assert await reader.get("cold") is None

    site.run(steps)


@pytest.mark.guarantee("restarting-one-machine", "Reads in place")
def test_a_write_that_the_table_refuses_withdraws_it_until_there_is_space() -> None:
    site = MirroredSite()

    async def steps() -> None:
        table = site.table
        site.disk.full = True
        assert not await site.check_a_write()
        with pytest.raises(OSError, match="missed a write"):
            table.load()
        await site.cluster.sleep(5.0)
        assert not site.disk.tables

        site.disk.full = False
        await site.wait_for_reads_in_place()

    site.run(steps)

    assert sum("kv.keys_not_saved" in each for each in site.warnings) == 1


def test_a_large_table_gives_way_to_durable_data_but_returns_for_a_stop() -> None:
    site = MirroredSite()

    async def steps() -> None:
        site.disk.capacity = site.disk.used + 40 * 2**20
        await site.cluster.sleep(4.0)
        assert await site.check_a_write()

        await site.sessions(site.agents[AGENT]).put_many(dict.fromkeys("123456789", "x" * 10**6))
        await site.cluster.sleep(10.0)
        assert not site.disk.tables

        await site.stop(site.agents[AGENT])
        assert await site.sessions().exists("1")

    site.run(steps)


def test_a_stop_repairs_a_damaged_table_from_memory() -> None:
    site = MirroredSite()

    async def steps() -> None:
        site.table.disown()
        await site.stop(site.agents[AGENT])
        await site.sessions().put("bob", "waits for the next agent")
        assert await site.sessions().exists("ann")

    site.run(steps)


def test_an_agent_that_cannot_withdraw_its_table_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    site = MirroredSite()

    def refuse(tables: SimulatedTables, name: str) -> None:
        raise OSError("the file system is read-only")

    async def steps() -> None:
        monkeypatch.setattr(SimulatedTables, "remove", refuse)
        site.disk.full = True
        await site.sessions().put("ann", "never acknowledged")

    with pytest.raises(BaseException, match="read-only"):
        site.run(steps)


def test_a_bloated_table_is_replaced_without_a_gap() -> None:
    site = MirroredSite()
    values = {str(number): "x" * 1000 for number in range(600)}

    async def steps() -> None:
        await site.sessions().put_many(values)
        bloated = site.table
        bloated.is_bloated = True
        for _ in range(50):
            await site.check_a_write(writer=site.agents[AGENT])  # Each of these is a commit.
        assert site.table is not bloated
        await site.wait_for_reads_in_place()
        assert await site.sessions(1).get_many(values) == values

    site.run(steps)


def test_a_draft_gets_the_changes_to_keys_that_it_has_copied_already() -> None:
    site = MirroredSite()
    values = {f"{number:04}": "x" * 100 for number in range(3000)}

    async def steps() -> None:
        await site.sessions().put_many(values)
        of_agent = site.sessions(site.agents[AGENT])  # Its writes take no time, as drafts don't.
        bloated = site.table
        bloated.is_bloated = True
        keys = iter(values)
        while bloated.exists():
            key = next(keys)
            values[key] = "changed"
            await of_agent.put(key, "changed")
        await site.wait_for_reads_in_place()
        assert await site.sessions(1).get_many(values) == values

    site.run(steps)


@pytest.mark.seeds(2)
@pytest.mark.guarantee("restarting-one-machine", "Reads in place")
def test_reads_are_fresh_while_the_cluster_grows_to_three_machines(seed: int) -> None:
    site = MirroredSite(hosts=3)

    async def steps() -> None:
        site.deafen_the_reader()
        site.cluster.start_soon(partial(site.start, [2, 3]))
        for _ in range(100):
            await site.check_a_write()
            await site.cluster.sleep(0.1)

        # The other two are a quorum, so the first agent has no part in this write.
        site.cluster.pause(site.agents[AGENT], 3.0)
        assert not await site.check_a_write(writer=3)
        assert not any(each.disk.tables for each in site.directories.values())

    site.run(steps)


@pytest.mark.guarantee("restarting-one-machine", "Reads in place")
def test_a_new_agent_withdraws_the_table_of_the_old_one() -> None:
    site = MirroredSite()

    async def steps() -> None:
        site.deafen_the_reader()
        site.kill(site.agents[AGENT])
        await site.cluster.sleep(0.1)
        await site.check_a_write()

    site.run(steps)


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
@pytest.mark.parametrize("is_written", [False, True])
def test_an_agent_that_dies_at_any_write_to_a_table_loses_nothing_that_it_has_acknowledged(
    monkeypatch: pytest.MonkeyPatch, is_written: bool
) -> None:
    site = MirroredSite()
    write = SimulatedTable.write
    dies: list[bool] = []
    """Whether the agent dies, for each of the next writes."""

    def write_or_die(table: SimulatedTable, changes: Mapping[bytes, bytes | None]) -> None:
        assert len(site.disk.tables) <= 2  # The original, and only the latest attempt to copy it.
        is_last = table.has_writer and bool(dies) and dies.pop(0)
        if is_written or not is_last:
            write(table, changes)
        if is_last:
            site.kill(site.agents[AGENT], silent=True)  # What it has sent still arrives.

    async def steps() -> None:
        counters = site.cluster[0].kv.bucket("counters", int)
        await counters.put("count", 1)
        # An update that is never completed makes the increment wait, and a timer then runs it.
        driver = site.cluster[1].kv._buckets.driver
        name = name_of("counters", b"count")
        deadline = driver.deadline_after(5.0)

        def begin_update(core: StoreCore, now: float) -> int:
            return core.begin_update(slot_of_name(name), name, deadline=deadline, now=now)

        await driver.run("update", begin_update, deadline)
        # The first death is at the increment, and the others are at each step of a restore.
        dies.extend([True, True, False, True, False, False, True])
        acknowledged = 1
        with suppress(MicroosError):
            acknowledged = await counters.incr("count", timeout=30.0)
        await site.cluster.wait_until(lambda: not dies, 60.0)
        await counters.put("other", 0, timeout=60.0)

        assert await counters.get("count") in (acknowledged, 2)
        assert site.table.has_writer

    monkeypatch.setattr(_Direction, "discard_in_flight", lambda direction: None)
    monkeypatch.setattr(SimulatedTable, "write", write_or_die)
    site.run(steps)


def test_the_setting_keeps_the_keys_off_the_disk() -> None:
    site = MirroredSite(mirror=False)

    async def scenario(cluster: Cluster) -> None:
        await site.start([0, 1])
        assert not await site.check_a_write()
        await site.stop(site.agents[AGENT])
        assert not site.disk.tables

    site.cluster._run(scenario)  # type: ignore[arg-type]

    assert any("node.in_memory_data_dropped" in each for each in site.warnings)
