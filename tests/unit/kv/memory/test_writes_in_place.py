"""Workers write their agent's keys in place, and can't tell the difference."""

from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

import pytest
import trio

from microos import ConflictError, LimitError, MicroosError, StorageError, UncertainError
from microos._node.internals import features_of
from microos.kv._memory.segments import WANTED_FOR
from microos.ring.mirror import POSITION
from tests.support.simulator.scenario import Cluster
from tests.unit.kv.memory.mirrored_site import AGENT, MirroredSite

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def add_one(count):
    return count + 1


class JournaledSite(MirroredSite):
    """Its steps begin with an open segment."""

    def run(self, steps):
        async def in_a_segment():
            await self.wait_for_writes_in_place()
            await steps()
            self.agent.kv._buckets.driver.core.check()

        super().run(in_a_segment)

    @property
    def agent(self):
        return self.cluster[self.agents[AGENT]]

    @property
    def journal(self):
        return self.table.journals[max(self.table.journals)]

    def counters(self, number=0):
        return self.cluster[number].kv.bucket("counters", int)

    async def is_in_place(self, write):
        started = self.cluster.now
        await write
        return self.cluster.now == started  # Only the network takes time.

    async def wait_for_writes_in_place(self):
        deadline = self.cluster.now + 90.0
        for number in (0, 1):
            while not await self.is_in_place(self.sessions(number).put("probe", "", timeout=30.0)):
                assert self.cluster.now < deadline
                await self.cluster.sleep(0.05)

    async def leave_records(self):
        """Make writes that only the journal has, for as long as no time passes."""
        await self.sessions().put("deleted", "old")
        await self.cluster.sleep(1.5)
        await self.wait_for_writes_in_place()
        for write in (
            self.sessions().put("put", "new", ttl=600.0),
            self.sessions().delete("deleted"),
            self.counters(0).incr("count"),
            self.counters(1).incr("count"),
        ):
            assert await self.is_in_place(write)

    async def check_records(self):
        for number in (0, 1):
            item = await self.sessions(number).read("put", timeout=30.0)
            assert item.value == "new"
            assert 500.0 < item.expires <= 600.0
            assert await self.sessions(number).get("deleted") is None
            assert await self.counters(number).get("count") == 2
        assert await self.sessions(self.agents[AGENT]).get("put") == "new"
        assert await self.counters(self.agents[AGENT]).get("count") == 2
        assert self.agent.kv.last_loss() is None

    async def restart_everything(self, *, has_lost_power=False):
        self.kill(0, 1, self.agents[AGENT])
        await self.cluster.sleep(1.0)
        if has_lost_power:
            self.disk.crash(Random(0))
            self.directories[AGENT].reboot()
        await self.start([0, 1])

    async def expect_kill(self):
        async def announce():
            self.agent.kv._buckets.driver.mirror.keep_synced(True)

        features_of(self.agent).kernel.tasks.spawn(announce)
        await self.cluster.sleep(1.0)

    async def check_loss(self):
        await self.cluster.wait_until(lambda: self.cluster[0].kv.last_loss() is not None, 60.0)
        assert await self.sessions().get_many(["put", "deleted"], timeout=30.0) == {}


@pytest.mark.guarantee("restarting-one-machine", "Writes in place")
def test_writes_need_no_agent():
    site = JournaledSite()

    async def steps():
        site.cluster.pause(site.agents[AGENT], 2.0)
        version = await site.sessions(0).put("bob", "first", timeout=0.01)
        newer = await site.sessions(1).put("bob", "second", if_version=version, timeout=0.01)
        with pytest.raises(ConflictError):
            await site.sessions(0).put("bob", "third", if_version=version, timeout=0.01)
        assert await site.counters(0).incr("count", timeout=0.01) == 1
        assert await site.counters(1).update("count", add_one, initial=0, timeout=0.01) == 2
        await site.cluster.sleep(2.5)

        item = await site.sessions(site.agents[AGENT]).read("bob")
        assert (item.value, item.version) == ("second", newer)
        assert await site.sessions(site.agents[AGENT]).put("bob", "fourth") > newer > version

    site.run(steps)


async def time_out(write):
    with pytest.raises(UncertainError) as raised:
        await write(timeout=0.2)
    return raised.value.facts["version"]


async def cancel(write):
    with trio.move_on_after(0.2) as scope:
        await write()
    assert scope.cancelled_caught


@pytest.mark.parametrize("give_up", [time_out, cancel])
def test_a_request_that_was_given_up_does_not_undo_a_later_write(give_up):
    site = JournaledSite()

    async def steps():
        site.cluster.pause(site.agents[AGENT], 1.0)
        put = partial(site.sessions(0).put, "bob", "x" * 40_000)
        version = await give_up(put)

        await site.sessions(1).delete("bob")

        await site.cluster.sleep(1.5)
        if version is not None:
            with suppress(UncertainError):
                await put(version=version)
        assert not await site.sessions(0).exists("bob")
        await site.wait_for_writes_in_place()

    site.run(steps)


def test_the_agent_reads_and_lists_what_it_has_yet_to_apply():
    site = JournaledSite()

    async def steps():
        await site.leave_records()
        await site.check_records()
        await site.wait_for_writes_in_place()
        assert await site.is_in_place(site.sessions().put("listed", ""))
        assert await site.sessions(1).list_keys("l") == ["listed"]

    site.run(steps)


def test_a_watch_that_begins_during_a_segment_misses_nothing():
    site = JournaledSite()
    seen = []

    async def watch():
        async for item in site.sessions(1).watch("bob"):
            seen.append(item and item.value)

    async def steps():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            for number in range(40):  # Some of these race with the watch's first requests.
                await site.sessions().put("bob", str(number))
                await site.cluster.sleep(0.0002)
            await site.cluster.sleep(0.1)
            assert seen[-1] == "39"

            await site.cluster.sleep(5.0)
            await site.sessions().put("bob", "at once")
            await site.cluster.sleep(0.05)
            assert seen[-1] == "at once"
            assert await site.is_in_place(site.counters().incr("in another bucket"))
            nursery.cancel_scope.cancel()

    site.run(steps)


def test_a_near_cache_that_begins_during_a_segment_is_kept_fresh():
    site = JournaledSite()

    async def steps():
        cached = site.cluster[1].kv.bucket("sessions", str, near_cache=True)
        for number in range(20):
            await site.sessions().put("bob", str(number))
            await site.cluster.sleep(0.05)
            assert await cached.get("bob") == str(number)
            await cached.put("bob", "its own")
            assert await cached.get("bob") == "its own"

    site.run(steps)


def test_keys_written_in_place_expire_on_time():
    site = JournaledSite()

    async def steps():
        assert await site.is_in_place(site.sessions().put("bob", "briefly", ttl=0.3))
        assert await site.is_in_place(site.counters().incr("count", 5, ttl=0.3))
        await site.cluster.sleep(0.29)
        assert await site.sessions(1).get("bob") == "briefly"
        await site.cluster.sleep(0.02)
        assert await site.counters(1).incr("count") == 1
        assert await site.sessions(1).get("bob") is None

        await site.wait_for_writes_in_place()
        assert await site.is_in_place(site.sessions().put("cy", "unread", ttl=2.0))
        await site.cluster.sleep(2.1)
        assert b"unread" not in site.table.values[b"sessions\0cy"]

    site.run(steps)


def test_a_cache_that_is_filled_in_place_stays_within_the_limit():
    site = JournaledSite(memory=8 * 2**20)

    async def steps():
        pages = site.cluster[0].kv.bucket("pages", bytes, evict=True)
        in_place = Counter()
        for number in range(1200):
            is_in_place = await site.is_in_place(pages.put(str(number), bytes(10_000)))
            in_place[number // 100] += is_in_place
            await site.cluster.sleep(0.001)
        statistics = site.agent.kv.statistics()
        assert statistics.evicted > 400
        assert statistics.bytes_kept < statistics.bytes_max
        assert in_place[11] > 50
        assert await pages.exists("1199")

    site.run(steps)


def test_a_cached_value_can_be_read_back_when_others_nearly_fill_the_store():
    site = JournaledSite(memory=2 * 2**20)

    async def steps():
        await site.sessions().put_many({str(number): "x" * 10_000 for number in range(175)})
        await site.cluster.sleep(0.1)
        pages = site.cluster[0].kv.bucket("pages", str, evict=True)

        await pages.put("home", "welcome")

        assert await pages.get("home") == "welcome"

    site.run(steps)


def test_the_smallest_records_cannot_exceed_the_memory_limit():
    site = JournaledSite(memory=2 * 2**20)

    async def steps():
        counters = site.cluster[0].kv.bucket("c", int, evict=True)
        site.cluster.pause(site.agents[AGENT], 1.0)
        number = 0
        while await site.is_in_place(counters.incr(chr(number))):
            number += 1
        assert number > 500
        statistics = site.agent.kv.statistics()
        assert statistics.bytes_kept < statistics.bytes_max
        assert not statistics.evicted

    site.run(steps)


def test_a_full_store_refuses_writes_and_keeps_all_that_it_has_acknowledged():
    site = JournaledSite(memory=2 * 2**20)
    written = []

    async def fill():
        for key in map(str, range(300)):
            await site.sessions().put(key, "x" * 10_000)
            written.append(key)

    async def steps():
        with pytest.raises(LimitError):
            await fill()
        assert list(await site.sessions(1).get_many(written)) == written
        statistics = site.agent.kv.statistics()
        assert statistics.bytes_kept <= statistics.bytes_max

    site.run(steps)


def test_records_survive_a_kill_of_the_agent_and_so_do_those_made_without_one():
    site = JournaledSite()

    async def steps():
        await site.leave_records()
        dead = site.table
        site.kill(site.agents[AGENT])
        total = 0
        while dead.exists():
            try:
                total += 1
                assert await site.counters().incr("meanwhile", timeout=30.0) == total
            except UncertainError:
                total = await site.counters().get("meanwhile", timeout=30.0)
            await site.cluster.sleep(0.005)
        await site.check_records()
        assert await site.counters().get("meanwhile") == total
        await site.wait_for_writes_in_place()

    site.run(steps)


@pytest.mark.guarantee("restarting-one-machine", "Writes in place")
def test_records_survive_a_kill_of_everything():
    site = JournaledSite()

    async def steps():
        await site.leave_records()
        before = await site.sessions().read("put")
        await site.restart_everything()
        await site.check_records()
        assert await site.sessions().put("put", "", if_version=before.version) > before.version

    site.run(steps)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.guarantee("restarting-one-machine", "Writes in place")
def test_a_torn_append_costs_nothing_but_a_request(is_killed):
    site = JournaledSite()

    async def steps():
        await site.leave_records()
        site.journal.tears_next_append = 20
        assert await site.counters(0).incr("torn") == 1
        assert await site.counters(1).incr("torn") == 2
        if is_killed:
            await site.restart_everything()
        await site.check_records()
        assert await site.counters().get("torn") == 2
        await site.wait_for_writes_in_place()

    site.run(steps)


@pytest.mark.guarantee("restarting-one-machine", "Writes in place")
def test_a_full_disk_sends_writes_to_the_agent_which_keeps_the_records():
    site = JournaledSite()

    async def steps():
        await site.leave_records()
        site.disk.full = True
        assert not await site.is_in_place(site.sessions().put("bob", "by request"))
        await site.check_records()

        site.disk.full = False
        await site.wait_for_writes_in_place()
        await site.restart_everything()
        await site.check_records()

    site.run(steps)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.guarantee("restarting-one-machine", "Writes in place")
def test_a_damaged_record_is_reported_as_a_loss(is_running):
    site = JournaledSite()

    machine = site.cluster.machines[site.agents[AGENT]]
    live = machine.live
    errors = []

    async def exit_on_error(process):
        try:
            await live(process)
        except* StorageError as group:
            errors.append(str(group.exceptions[0]))
            process.crash()

    async def scenario(cluster: Cluster):
        await site.start([0, 1])
        await site.leave_records()
        site.journal.tail[-20] ^= 1
        if not is_running:
            await site.restart_everything()
        await site.check_loss()

    if is_running:
        machine.live = exit_on_error
    site.cluster._run(scenario)

    assert any("journal is damaged" in each for each in (errors if is_running else site.warnings))


@pytest.mark.parametrize("is_sealed", [False, True])
@pytest.mark.guarantee("restarting-one-machine", "Writes in place")
def test_records_survive_a_power_cut_after_a_stop_has_begun(is_sealed):
    site = JournaledSite()

    async def steps():
        await site.leave_records()
        if is_sealed:
            site.kill(0, 1)
            await site.stop(site.agents[AGENT])
        else:
            await site.expect_kill()
            for _ in range(3):
                assert not await site.is_in_place(site.sessions().put("bob", "synced"))
                await site.cluster.sleep(0.1)
        assert POSITION not in site.table.values
        await site.restart_everything(has_lost_power=True)
        await site.check_records()

    site.run(steps)


def test_records_are_not_trusted_after_a_power_cut():
    site = JournaledSite()

    async def steps():
        await site.leave_records()
        await site.restart_everything(has_lost_power=True)
        await site.check_loss()

    site.run(steps)


def test_no_write_is_lost_while_the_table_is_replaced():
    site = JournaledSite()

    async def steps():
        await site.sessions().put_many({str(number): "x" * 1000 for number in range(600)})
        await site.leave_records()
        bloated = site.table
        bloated.is_bloated = True
        for total in range(1, 400):
            assert await site.counters(total % 2).incr("meanwhile") == total
            await site.cluster.sleep(0.01)
        assert site.table is not bloated
        await site.wait_for_writes_in_place()
        await site.restart_everything()
        await site.check_records()
        assert await site.counters().get("meanwhile") == total

    site.run(steps)


@pytest.mark.seeds(2)
@pytest.mark.guarantee("restarting-one-machine", "Writes in place")
def test_no_write_is_lost_while_the_cluster_grows_to_three_machines(seed):
    site = JournaledSite(hosts=3)

    async def steps():
        site.deafen_the_reader()
        site.cluster.start_soon(partial(site.start, [2, 3]))
        for total in range(1, 300):
            assert await site.counters(1).incr("count", timeout=30.0) == total
            await site.cluster.sleep(0.03)

        assert await site.counters(3).incr("count") == total + 1
        assert await site.counters(1).incr("count") == total + 2
        assert not any(each.disk.tables for each in site.directories.values())

    site.run(steps)


@pytest.mark.seeds(2)
@pytest.mark.guarantee("restarting-one-machine", "Writes in place")
def test_increments_by_every_route_count_exactly_once_across_kills(seed):
    site = JournaledSite()
    random = Random(seed)
    totals = []
    uncertain = []

    async def count(number):
        for _ in range(150):
            counters = site.counters(number)
            before = max(totals, default=0)
            try:
                if random.random() < 0.7:
                    total = await counters.incr("count")
                else:
                    total = await counters.update("count", add_one, initial=0)
            except MicroosError as error:
                uncertain.extend([error] * isinstance(error, UncertainError))
            else:
                assert total > before
                totals.append(total)
            if random.random() < 0.1:
                await site.sessions(number).put("large", "x" * 40_000, timeout=30.0)
            await site.cluster.sleep(random.choice([0.0, 0.0005, 0.1]))

    async def steps():
        async with trio.open_nursery() as nursery:
            for number in (0, 0, 1, 1):
                nursery.start_soon(count, number)
            for _ in range(2):
                await site.cluster.sleep(random.uniform(0.2, 1.0))
                site.kill(site.agents[AGENT])
                await site.wait_for_writes_in_place()

        assert len(set(totals)) == len(totals) > 300
        assert 0 <= await site.counters().get("count") - len(totals) <= len(uncertain)

    site.run(steps)


def test_an_idle_agent_ends_its_segment_and_stops_writing():
    site = JournaledSite()

    async def steps():
        await site.cluster.sleep(WANTED_FOR + 3.0)
        commit, position = site.table.read(POSITION)
        assert position is None
        await site.cluster.sleep(10.0)
        assert site.table.read(POSITION) == (commit, None)
        await site.wait_for_writes_in_place()

    site.run(steps)


def test_writes_that_all_need_the_agent_rarely_pay_for_a_fence():
    site = JournaledSite()

    async def steps():
        started = site.cluster.now
        positions = set()
        for _ in range(200):
            await site.sessions().put("large", "x" * 40_000)
            positions.add(site.table.values.get(POSITION))
        assert len(positions) <= 3 + 60 * (site.cluster.now - started) < 100

    site.run(steps)


def test_busy_writers_return_to_writing_in_place_after_requests():
    site = JournaledSite()
    outcomes = []

    async def write(number):
        await site.sessions(number % 2).put(f"large-{number}", "x" * 40_000)  # This is a request.
        for _ in range(20):
            outcomes.append(await site.is_in_place(site.sessions(number % 2).put(f"{number}", "")))

    async def steps():
        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(write, number)
        assert outcomes.count(False) <= len(outcomes) / 4

    site.run(steps)
