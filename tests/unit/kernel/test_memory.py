"""A worker's memory grows neither with its work nor with the siblings that it has outlived."""

from collections import Counter
from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from microos import ConflictError, Node, Service, Settings, UncertainError
from microos._base.telemetry import recorded_span
from microos.auth import generate_secret
from microos.ring import coordination, transit
from microos.router import Policy
from tests.support import heap
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits, tune
from tests.support.workers import Site

pytestmark = [pytest.mark.sim, pytest.mark.slow]

ROUNDS = 2
"""The workers that are replaced between two snapshots: one crashes, and one stops."""

SNAPSHOTS = 5

RETENTION = 4.0
"""Seconds for which anything is retained, so that a round's leftovers expire during the next."""

FILLS_SLOWLY = {
    # Histograms, whose buckets are limited, and their history over one day.
    "SpanDurations._series",
    "SpanDurations._buffers",
    "SpanDurations._recent",
    "PointStore._complete",
    "PointStore._newest",
    # The archive of that history, and the state of each of the ring's 1,024 slots.
    "EntryStore._slots",
    "EntryStore._digests",
    "EntryStore._gc_watermarks",
    "DeadlineQueue._buckets",
    "DeadlineQueue._order",
    # The latest round trips to each live peer.
    "RoundTrips._samples",
    # One number for each process that has sent a write, without which a duplicate could run twice.
    "CoordinatorDeduplicator._watermarks",
    # The handlers in progress, of which the long polls take a minute to level off.
    "microos._base.concurrency.task_pool.TaskPool._work",
    # Events are kept for a day.
    "EventChunk._records",
}
"""The bounded structures that take far longer to fill than this test runs."""

shop = Service("shop")


@shop.rpc
async def echo(number: int) -> int:
    return number


@shop.rpc
async def hang() -> None:
    await trio.sleep_forever()


@shop.task
async def ship(number: int) -> None:
    pass


@shop.on("placed", group="shop", durable=True)
async def on_event(number: int) -> None:
    pass


@shop.on("ping")
async def on_message(number: int) -> None:
    pass


async def use_everything(node: Node, number: int) -> None:
    await node.call(echo, number)
    await node.tasks.enqueue(ship, number)
    await node.events.topic("placed").publish(number, key="the only key")
    await node.publish("ping", number)
    await node.kv.bucket("volatile", int).incr("count")
    await node.kv.bucket("durable", int, durable=True).incr("count")
    async with node.sync.lock(f"lock {number}"):
        pass


def leaks(snapshots: list[Counter[str]]) -> list[str]:
    """Describe whatever has gained an object per round in every interval, unlike a fluctuation."""
    found = []
    for holder in sorted(snapshots[-1].keys() - FILLS_SLOWLY):
        counts = [snapshot[holder] for snapshot in snapshots]
        if all(after - before >= ROUNDS for before, after in pairwise(counts)):
            found.append(f"{holder}: {counts}")
    return found


def test_nothing_accumulates_in_the_workers_that_outlive_their_siblings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(coordination, "OUTCOME_TTL", RETENTION)
    monkeypatch.setattr(transit, "PEER_TTL", RETENTION)
    monkeypatch.setattr(recorded_span, "BLOCK_SIZE", 1)
    set_limits(monkeypatch, INSTANCE_CHANGES_MAX=1, KV_DURABLE_CHANGES=1)
    settings = tune(
        Settings.lan(secret=generate_secret()),
        raft={"snapshot_after_entries": 1, "trailing_bytes": 0},
        gossip={"reconnect_timeout": RETENTION},
        task={"result_ttl": RETENTION},
        trace={"ttl": RETENTION, "sample": 0.0},
    )
    site = Site([0, 0], settings, services=lambda _: [shop])
    of_member: list[Counter[str]] = []
    of_worker: list[Counter[str]] = []

    async def work_and_replace_a_worker(cluster: Cluster, number: int) -> None:
        for worker in range(2):
            await use_everything(cluster[worker], number)
        if number % 2:
            await site.stop(0)
        else:
            site.kill(0)
        await cluster.sleep(2.0)
        await site.start([0])
        await cluster.sleep(RETENTION)

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(2))
        await cluster.sleep(5.0)
        for number in range(SNAPSHOTS * ROUNDS):
            await work_and_replace_a_worker(cluster, number)
            if number % ROUNDS == 1:
                of_member.append(heap.snapshot(cluster[site.agents[0]]))
                of_worker.append(heap.snapshot(cluster[1]))

    site.cluster._run(scenario)  # type: ignore[arg-type]

    found = leaks(of_member) + leaks(of_worker)
    assert not found, "\n".join(found)


def test_everyday_work_leaves_no_reference_cycles() -> None:
    """They would pile up between full collections, which are minutes apart in a large process."""
    repetitions = 20

    async def work(node: Node, number: int) -> None:
        await node.config.set("counter", number)
        with suppress(ConflictError):
            await node.kv.bucket("volatile", int).put("count", 0, if_version=1)
        with trio.move_on_after(0.05):
            await node.call(hang)
        with suppress(UncertainError):
            await node.call(hang, timeout=0.05)
        await node.call(echo, number)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        follower = cluster[(cluster.leader() + 1) % 3]
        # The calls that time out would otherwise open the circuits.
        follower.router.apply("shop.hang", Policy(breaker=None))
        await work(follower, 0)
        with heap.without_collections():
            for number in range(repetitions):
                await work(follower, number)
            await cluster.sleep(1.0)
            garbage = heap.collect_cycles()
        assert [name for name, count in garbage.items() if count >= repetitions] == []

    run_cluster(scenario, 3, services=lambda _: [shop])
