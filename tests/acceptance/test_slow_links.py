"""Nodes behind a slow link converge while writes continue, or say why they can't."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

import pytest

import microos
from microos.raft.diagnostics import FollowerTooSlow, SnapshotStarted
from microos.ring.entry import pack_entry, version_bytes
from microos.service import Service
from microos.settings._settings import tune
from tests.acceptance.test_admission import SETTINGS as TOKEN_SETTINGS
from tests.acceptance.test_admission import form_cluster, is_ready
from tests.log_events import logged_fields
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

RATE = 100_000
"""The slow link's bandwidth in bytes per second."""

DOCUMENTS, DOCUMENT_SIZE = 20, 50_000
SNAPSHOT_TIME = DOCUMENTS * DOCUMENT_SIZE / RATE
SHORT_LOG = {"trailing_bytes": 100_000, "snapshot_after_bytes": 100_000}
SETTINGS = tune(microos.Settings.lan(), raft=SHORT_LOG)
NO_REPLICAS = SETTINGS.replace(ring={"participate": False}).ring

ROLES: dict[str, dict[str, Any]] = {
    "member": {},
    "observer": {"raft": SETTINGS.replace(raft={"observer": True}).raft},
    "client": {"client": True, "bootstrap": "join", "data_dir": None},
}


def system(role: str) -> Any:
    return pytest.param(role, marks=pytest.mark.system)


async def fill_config(cluster: Cluster) -> None:
    random = Random(0)
    for number in range(DOCUMENTS):
        await cluster[0].config.set(f"doc{number}.text", random.randbytes(DOCUMENT_SIZE // 2).hex())


async def keep_writing(cluster: Cluster, rate: int) -> None:
    """Write `rate` bytes per second that every node receives, without enlarging the state."""
    while True:
        await cluster[0].config.set("clock.now", f"{cluster.now:<{rate // 4}}")
        await cluster.sleep(0.25)


def is_current(cluster: Cluster, number: int) -> bool:
    return (
        is_ready(cluster, number)
        and cluster[number]._kernel.log.has_leader
        and cluster.now - float(cluster[number].config.get("clock.now") or 0) < 1.0
    )


def notes(cluster: Cluster, kind: type) -> list[Any]:
    return [note.what for note in cluster.notes if isinstance(note.what, kind)]


def retained(cluster: Cluster) -> int:
    """Return the size of the entries in the first node's memory."""
    group = cluster[0]._kernel.log.member_group
    assert group is not None
    log = group.consensus.raft.log
    return sum(len(entry.data) for entry in log.slice(log.first_index, log.last_index))


def count_bytes(cluster: Cluster, number: int) -> list[int]:
    """Return a list that receives the size of each segment that arrives at a machine."""
    sizes: list[int] = []

    def count(kind: str, sender: str, receiver: str, data: bytes) -> None:
        if receiver == f"n{number}":
            sizes.append(len(data))

    cluster.rules.taps["bytes"] = count
    return sizes


async def assert_stays_current(cluster: Cluster, number: int) -> None:
    for _ in range(20):
        await cluster.sleep(0.25)
        assert cluster[number]._kernel.log.has_leader
    assert is_current(cluster, number)


@pytest.mark.parametrize("role", ["member", system("observer"), "client"])
def test_a_node_catches_up_after_one_snapshot(role: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await fill_config(cluster)
        cluster.start_soon(partial(keep_writing, cluster, RATE // 2))
        await cluster.sleep(3.0)
        group = cluster[0]._kernel.log.group
        assert group is not None
        state = sum(map(len, group.state_machines.snapshot()))
        cluster.throttle(1, RATE)
        cluster.start(1, ring=NO_REPLICAS, **ROLES[role])

        # The writes take half of the link, so one snapshot costs twice its own transfer time.
        await cluster.wait_until(lambda: is_current(cluster, 1), 3 * state / RATE)
        await assert_stays_current(cluster, 1)

        assert len(notes(cluster, SnapshotStarted)) == (role == "member")
        assert not notes(cluster, FollowerTooSlow)
        assert retained(cluster) < 300_000

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.system
def test_a_promoted_observer_needs_one_snapshot_however_long_it_takes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await fill_config(cluster)
        for number in (1, 2):
            cluster.start(number, ring=NO_REPLICAS)
            await cluster.wait_until(partial(is_ready, cluster, number), 30.0)
        log = cluster[2]._kernel.log
        await cluster.wait_until(lambda: log.member_group is None, 10.0)
        cluster.start_soon(partial(keep_writing, cluster, RATE // 10))
        cluster.throttle(2, RATE // 3)
        snapshots = len(notes(cluster, SnapshotStarted))

        await cluster.stop(1)
        await cluster.wait_until(lambda: bool(log.member_group) and is_current(cluster, 2), 150.0)

        assert len(notes(cluster, SnapshotStarted)) == snapshots

    settings = SETTINGS.replace(raft={"voters": 1, "learners": 1, "dead_after": 10.0})
    run_cluster(scenario, 3, first=1, seeds=1, settings=settings)


def test_an_untrusted_client_catches_up_with_its_projections() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await fill_config(cluster)
        cluster.start_soon(partial(keep_writing, cluster, RATE // 4))
        token = await cluster[0].auth.cluster.create_join_token(client=True)
        cluster.throttle(1, RATE)
        cluster.start(1, seeds=(), join_token=token, client=True, ring=NO_REPLICAS)

        await cluster.wait_until(lambda: is_current(cluster, 1), 3 * SNAPSHOT_TIME)
        await assert_stays_current(cluster, 1)

    run_cluster(scenario, 2, first=0, settings=TOKEN_SETTINGS)


@pytest.mark.system
@pytest.mark.parametrize("role", ["member", "client"])
def test_a_link_that_is_slower_than_the_writes_is_reported_and_cannot_pin_the_log(
    role: str,
) -> None:
    limit = 2_000_000

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start_soon(partial(keep_writing, cluster, 2 * RATE))
        await cluster.sleep(3.0)
        cluster.throttle(1, RATE)
        cluster.start(1, ring=NO_REPLICAS, **ROLES[role])

        for _ in range(40):
            await cluster.sleep(1.0)
            assert retained(cluster) < limit + 300_000

        assert any(
            "more bandwidth" in note["reason"] for note in logged_fields(cluster, "node.not_ready")
        )
        assert bool(notes(cluster, FollowerTooSlow)) == (role == "member")

    settings = SETTINGS.replace(raft={"catch_up_bytes": limit})
    run_cluster(scenario, 2, first=1, seeds=1, settings=settings)


@pytest.mark.system
@pytest.mark.parametrize("role", ["member", "client"])
def test_a_node_that_dies_while_catching_up_releases_the_log(role: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await fill_config(cluster)
        cluster.start_soon(partial(keep_writing, cluster, RATE // 2))
        cluster.throttle(1, RATE // 2)  # The snapshot must still be on its way at the crash.
        cluster.start(1, ring=NO_REPLICAS, **ROLES[role])
        await cluster.wait_until(lambda: retained(cluster) > 400_000, 2 * SNAPSHOT_TIME)

        cluster.crash(1, silent=True)

        await cluster.wait_until(lambda: retained(cluster) < 300_000, 40.0)

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


def test_an_entry_that_takes_longer_than_every_timeout_is_streamed_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, ring=NO_REPLICAS, **ROLES["client"])
        await cluster.wait_until(lambda: is_ready(cluster, 1), 10.0)
        cluster.throttle(1, RATE // 2)
        sizes = count_bytes(cluster, 1)

        await cluster[0].config.set("large.text", "x" * 600_000)
        cluster.start_soon(partial(keep_writing, cluster, 100))
        await cluster.sleep(6.0)
        assert not cluster[1]._kernel.log.has_leader, "the state must be reported as stale"
        await cluster.wait_until(lambda: is_current(cluster, 1), 10.0)

        assert sum(sizes) < 700_000

    run_cluster(scenario, 2, first=1, seeds=1, settings=microos.Settings.lan())


@pytest.mark.system
def test_bulk_transfers_leave_room_for_heartbeats_and_leases() -> None:
    """A voter returns to a backlog of entries, event chunks and replicas, and holds a lock."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
        slow = next(n for n in (1, 2) if n != cluster.leader())
        cluster.crash(slow)
        bucket = cluster[0].kv.bucket("photos", bytes)
        for number in range(40):
            await cluster[0].events.topic("photo.taken", bytes).publish(bytes(90_000))
            await bucket.put_many({f"{number}/{part}": bytes(10_000) for part in range(6)})
        cluster.start_soon(partial(keep_writing, cluster, RATE // 4))
        cluster.throttle(slow, RATE)
        cluster.restart(slow)
        await cluster.wait_until(lambda: is_ready(cluster, slow), 60.0)
        node = cluster[slow]
        assert node._kernel.readiness.missing_data()

        async with node.sync.lock("ledger", ttl=5.0) as lease:
            for _ in range(600):
                await cluster.sleep(0.25)
                lease.check()
                assert node._kernel.log.has_leader
                if not node._kernel.readiness.missing_data():
                    break

        assert node._kernel.readiness.missing_data() == ""
        assert len(notes(cluster, SnapshotStarted)) == 1

    run_cluster(scenario, 3, settings=SETTINGS)


@pytest.mark.system
def test_a_stopping_node_hands_over_chunks_that_outlast_its_stall_timeout() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(40):
            await cluster[0].events.topic("photo.taken", bytes).publish(bytes(100_000))
        cluster.throttle(1, RATE)
        cluster.start(1)
        await cluster.wait_until(lambda: is_ready(cluster, 1), 30.0)

        await cluster.stop(0)

        assert not logged_fields(cluster, "node.handover_incomplete")
        assert cluster[1]._kernel.readiness.missing_data() == ""

    settings = SETTINGS.replace(ring={"participate": False}, shutdown={"stall_timeout": 5.0})
    run_cluster(scenario, 2, first=1, seeds=1, settings=settings)


@pytest.mark.system
def test_a_value_that_outlasts_the_internal_timeout_is_handed_over_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv.bucket("photos", bytes).put("first", b"")
        await cluster.sleep(3.0)
        for number in (1, 2, 3):
            cluster.throttle(number, RATE)
        sizes, core = count_bytes(cluster, 1), cluster[0].kv._driver.core
        slot = next(n for n, owners in enumerate(core.ring.all_owners) if core.me not in owners)
        entry = pack_entry(version_bytes(core.stamp(), 1), expiry=0, flags=0, value=bytes(9 * RATE))
        assert core.replica.store.apply(slot, b"photos\0late", entry)

        core.anti_entropy._update_foreign(core.now)

        await cluster.wait_until(lambda: not core.anti_entropy.foreign, 30.0)
        assert len(entry) < sum(sizes) < 1.2 * len(entry)

    run_cluster(scenario, 4, seeds=1, settings=SETTINGS)


@pytest.mark.system
def test_a_large_catalog_is_fetched_once() -> None:
    def services(number: int) -> list[Service]:
        shop = Service(f"shop{number}")
        for endpoint in range(500 * (number < 5)):

            async def handler() -> None: ...

            handler.__name__ = f"endpoint{endpoint}_{'x' * 80}"
            shop.rpc(handler)
        return [shop] * (number < 5)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)
        catalog = sum(len(member.record) for member in cluster[0]._kernel.members.all())
        cluster.throttle(5, catalog // 15)
        sizes = count_bytes(cluster, 5)
        cluster.start(5, ring=NO_REPLICAS, **ROLES["client"])
        await cluster.machines[5].opened.wait()

        members = cluster[5]._kernel.members
        await cluster.wait_until(lambda: sum(len(m.record) for m in members.all()) >= catalog, 25.0)
        await cluster.sleep(10.0)

        assert sum(sizes) < 1.4 * catalog

    run_cluster(scenario, 6, first=5, settings=SETTINGS, services=services)
