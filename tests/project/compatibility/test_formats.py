"""The data directories and backups of every stored format open, with all that they held.

Each fixture in `formats/` was written by its format's own commit, which also read the contents that
are expected here. If a test fails, fix the code and leave the fixture alone.
"""

from itertools import combinations

import pytest
import trio

import microos
from microos._cli import daemon
from microos._kernel.storage.files import FORMAT
from microos._node.internals import features_of
from tests.project.compatibility.formats import workload
from tests.project.compatibility.formats.archives import unpack
from tests.project.compatibility.formats.opening import (
    SAVED,
    SETTINGS,
    Fixture,
    set_clocks,
    simulate,
    start,
)
from tests.project.compatibility.formats.workload import Order, Shop

FORMATS = range(1, FORMAT + 1)


async def assert_work_continues(cluster, shop, fixture):
    """What was unfinished is done, nothing else is done again, and new work survives a restart."""
    node, numbers = cluster[0], range(len(cluster.machines))
    shop.unblocked.set()
    async with node.sync.lock("held-snapshot", wait=2 * workload.LOCK_TTL) as lease:
        assert lease.token > fixture.fencing_token
    for id in fixture.work("pending"):
        assert await node.tasks.get(id, shop.ship).result(timeout=60) == Order(id)
    unhandled = fixture.unhandled_events()
    await cluster.wait_until(lambda: unhandled <= set(shop.handled), 60)

    assert (await node.auth.accounts.authenticate("snapshot", workload.PASSWORD)).is_user
    for stage, login in fixture.logins.items():
        token = await node.auth.logins.refresh(
            f"{stage}-app", login["refresh"], secret=login["secret"]
        )
        assert set(token.scopes) == {"orders:read"}
        assert await node.auth.introspect(login["revoked"]) is None
    secret = await node.auth.accounts.create("new")
    assert await node.auth.verify((await node.auth.issue("new", secret)).access_token)
    await node.config.set("log.password", "new", secret=True)
    await node.kv.bucket("orders", Order, durable=True).put("new", Order("new"))
    placed = node.events.topic("order.placed", Order)
    await placed.publish(Order("duplicate"), key="plain", id="plain-log")
    await placed.publish(Order("new"), key="plain")
    for id in ("new", *fixture.work(workload.BATCH[0])):  # The others are duplicates.
        await (await node.tasks.enqueue(shop.ship, Order(id), id=id)).result(timeout=60)
    await cluster.sleep(2)
    assert set(shop.ran) == {"new", *fixture.work("pending")}
    assert set(shop.handled) == {"new", *unhandled}
    assert shop.ticks == []

    def digests():
        return {features_of(each).kernel.log.digest() for each in cluster.nodes}

    await cluster.wait_until(lambda: len(digests()) == 1, 5, "equal state on all members")
    cluster.check_invariants()

    for number in numbers:
        cluster.crash(number)
    shop.ran.clear()
    shop.handled.clear()
    await cluster.sleep(1)
    set_clocks(cluster, workload.DUE + 1)
    await start(cluster, *numbers)
    delayed = fixture.work("delayed")
    await cluster.wait_until(lambda: shop.ticks and delayed <= {*shop.ran} & {*shop.handled}, 60)
    await cluster.sleep(1)

    assert (set(shop.ran), set(shop.handled), shop.ticks) == (delayed, delayed, [workload.DUE])
    node = cluster[0]
    assert node.config.get("log.password") == "new"
    assert node.config.get("snapshot.password") == workload.PASSWORD
    assert await node.kv.bucket("orders", Order, durable=True).get("new") == Order("new")


def check_directory(fixture, settings=SETTINGS):
    async def scenario(cluster, shop):
        cluster.machines[0].memory_disk.restore(unpack(fixture.archive)[0])
        await start(cluster, 0)
        await fixture.assert_is_in(cluster[0])
        await assert_work_continues(cluster, shop, fixture)

    simulate(fixture, scenario, settings=settings)


@pytest.mark.parametrize("format", FORMATS)
def test_a_directory_opens(format):
    check_directory(Fixture(format, "one"))


@pytest.mark.parametrize("format", [4, 5, 6])
def test_a_directory_that_still_has_data_of_the_format_before_opens(format):
    check_directory(Fixture(format, "inherited"))


@pytest.mark.parametrize("format", [1, 2, 3, 4])
def test_a_directory_with_join_tokens_opens_with_its_secret(format, tmp_path, capsys):
    fixture = Fixture(format, "tokens")
    fixture.write_to(tmp_path)
    daemon.main(["secret", str(tmp_path)])

    check_directory(fixture, SETTINGS.replace(secret=capsys.readouterr().out.strip()))


async def start_three(cluster, fixture, first):
    """Their snapshots differ, `n2` is behind, and the old leader has an uncommitted entry."""
    for machine, files in zip(cluster.machines, unpack(fixture.archive), strict=True):
        machine.memory_disk.restore(files)
    await start(cluster, *first)
    await start(cluster, *{0, 1, 2}.difference(first))
    for node in cluster.nodes:
        await fixture.assert_is_in(node)


@pytest.mark.parametrize("format", FORMATS)
def test_three_members_that_were_stopped_together_open(format):
    fixture = Fixture(format, "three")
    simulate(fixture, lambda cluster, _: start_three(cluster, fixture, (1, 2)), members=3)


@pytest.mark.slow
@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("first", list(combinations(range(3), 2)), ids=str)
def test_three_members_continue_whichever_two_start_first(format, first):
    fixture = Fixture(format, "three")

    async def scenario(cluster, shop):
        await start_three(cluster, fixture, first)
        await assert_work_continues(cluster, shop, fixture)

    simulate(fixture, scenario, members=3)


@pytest.mark.slow
@pytest.mark.parametrize("format", FORMATS)
def test_a_real_node_opens_a_directory_years_later_at_another_address(format, tmp_path):
    fixture, shop = Fixture(format, "one"), Shop()
    fixture.write_to(tmp_path)
    settings = SETTINGS.replace(name="n0", data_dir=tmp_path)

    async def main():
        shop.unblocked.set()
        async with microos.open(shop.service, settings=settings) as node:
            await node.wait_ready(60)
            found = await workload.read_contents(node, fixture.stages, format)
            for part in ("config", "accounts", "rules", "filler events"):
                assert found[part] == fixture.contents[part], part
            for id in unfinished:
                assert await node.tasks.get(id, shop.ship).result(timeout=60) == Order(id)

    unfinished = fixture.work("pending") | fixture.work("delayed")
    trio.run(main)
    assert set(shop.ran) == unfinished


@pytest.mark.parametrize("format", FORMATS)
def test_a_new_cluster_restores_a_backup(format):
    fixture = Fixture(format, "one")
    del fixture.contents["locks"]  # Their holders lose them in a restore.

    async def scenario(cluster, shop):
        await start(cluster, 0)
        await cluster[0].restore((SAVED / f"{format}/backup").read_bytes())
        await fixture.assert_is_in(cluster[0])
        await assert_work_continues(cluster, shop, fixture)

    simulate(fixture, scenario)
