"""The near cache under faults: its staleness bound, its races and its memory limits."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

import pytest
import trio
from msgspec.structs import replace

from microos._base import limits
from microos.errors import NoQuorumError, UncertainError
from microos.kv._bucket import Bucket
from microos.kv._caching.near_cached_bucket import NearCachedBucket
from microos.kv._memory.bucket import RingBucket
from microos.kv._memory.watches import KeyWatches
from microos.ring.messages import PollKeysRequest, WatchKeysRequest
from microos.ring.watchers import ChangeStreamTable, CompletedPoll
from microos.settings import Settings
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.ring.log import owner

pytestmark = pytest.mark.sim

CLIENT = 3
STALENESS = Settings.local().kv.near_cache_staleness

Near = NearCachedBucket[Any]


def run(scenario: Callable[[Cluster, Near, Bucket[Any]], Awaitable[None]]) -> None:
    """Run a scenario with a client's near-cached bucket and a member's plain one."""

    async def main(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, CLIENT)
        await client.kv._wait_ready()
        near = cast(Near, client.kv.bucket("things", near_cache=True))
        await scenario(cluster, near, cluster[0].kv.bucket("things"))

    settings = Settings.local(kv={"near_cache_memory": limits.MIB})
    run_cluster(main, 5, first=3, settings=settings)


def is_hit(near: Near, key: str) -> bool:
    return near._find(key, None, None) is not None


async def warm_up(cluster: Cluster, near: Near, key: str) -> Any:
    value = await near.get(key)
    await cluster.sleep(0.1)
    assert is_hit(near, key)
    return value


@pytest.mark.slow
def test_leases_are_renewed_on_time_by_idle_owners() -> None:
    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await warm_up(cluster, near, "a")
        (record,) = near._cache._records.values()
        for _ in range(100):
            await cluster.sleep(STALENESS / 10)
            assert min(lease.until for lease in record.leases) > near._cache.timer() + STALENESS / 3

    run(scenario)


@pytest.mark.slow
@pytest.mark.guarantee("near-cache", "Staleness and hits")
def test_hits_continue_without_an_owner_and_end_with_a_partition() -> None:
    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await other.put("a", 1)
        await warm_up(cluster, near, "a")
        cluster.pause(2, 2 * STALENESS)
        for _ in range(30):
            await cluster.sleep(STALENESS / 10)
            assert is_hit(near, "a")

        cluster.partition([CLIENT], [0, 1, 2])
        await other.put("a", 2)
        assert await near.get("a") == 1
        await cluster.sleep(STALENESS)
        with pytest.raises(NoQuorumError):
            await near.get("a", timeout=0.1)
        await cluster.wait_until(lambda: not near._cache._records, 15.0)

    run(scenario)


@pytest.mark.slow
def test_a_write_that_overtakes_the_fill_is_not_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        read = RingBucket._read

        async def read_then_write(*arguments: Any) -> bytes | None:
            monkeypatch.undo()
            entry = await read(*arguments)
            await writer.put("a", value)
            await cluster.sleep(delay)
            return entry

        await other.put("a", 0)
        own = cluster[CLIENT].kv.bucket("things")
        for value, writer, delay in ((1, other, 0.1), (2, other, 0.1), (3, own, 0.0)):  # noqa: B007
            monkeypatch.setattr(RingBucket, "_read", read_then_write)
            assert await near.get("a", consistency="quorum") == value - 1
            assert not is_hit(near, "a")
            await cluster.sleep(0.1)
            assert not is_hit(near, "a")
            assert await warm_up(cluster, near, "a") == value
            near._cache.clear()

    run(scenario)


class ChangeReports:
    """Lets a test delay the owners' responses to polls, while the leases that they gave run on."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._held: list[tuple[Any, ...]] | None = None
        self._deliver = KeyWatches._on_poll_response
        monkeypatch.setattr(KeyWatches, "_on_poll_response", lambda *args: self._receive(args))

    def _receive(self, arguments: tuple[Any, ...]) -> None:
        if self._held is None:
            self._deliver(*arguments)
        else:
            self._held.append(arguments)

    @contextmanager
    def delayed(self) -> Iterator[None]:
        held = self._held = []
        yield
        self._held = None
        for arguments in held:
            self._deliver(*arguments)


WRITES_OF_ONE: dict[str, Callable[[Bucket[int], str], Awaitable[object]]] = {
    "put": lambda bucket, key: bucket.put(key, 1),
    "put_many": lambda bucket, key: bucket.put_many({key: 1}),
    "update": lambda bucket, key: bucket.update(key, lambda _: 1, initial=0),
    "incr": lambda bucket, key: bucket.incr(key),
}


@pytest.mark.slow
@pytest.mark.parametrize("is_bulk", [False, True], ids=["get", "get_many"])
def test_a_slow_read_does_not_refill_the_cache_after_a_local_write(
    is_bulk: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = ChangeReports(monkeypatch)
    hook = "_read_all" if is_bulk else "_read"
    read = getattr(RingBucket, hook)

    async def overtake_a_read(near: Near, key: str, write: Callable[[], Awaitable[object]]) -> None:
        async def slow_read(*arguments: Any) -> Any:
            stale = await read(*arguments)
            await write()
            near._reserve(key.encode())  # A later read begins before the slow one ends.
            return stale

        with monkeypatch.context() as patch:
            patch.setattr(RingBucket, hook, slow_read)
            if is_bulk:
                assert await near.get_many([key]) == {key: 0}
            else:
                assert await near.get(key) == 0

    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        local = cluster[CLIENT].kv.bucket("things", int)
        for key, write in WRITES_OF_ONE.items():
            await other.put(key, 0)
            await warm_up(cluster, near, key)
            near._cache.clear()  # The key stays watched, so its owners still confirm the 0.

            with reports.delayed():
                await overtake_a_read(near, key, partial(write, local, key))
                await cluster.sleep(0.01)

                assert await near.get(key) == 1, f"the process missed its own {key}"

    run(scenario)


@pytest.mark.slow
def test_an_owner_with_a_newer_ring_renews_no_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    deliver = KeyWatches._on_poll_response

    def deliver_from_newer_ring(watches: Any, stream: Any, sent_at: float, response: Any) -> None:
        deliver(watches, stream, sent_at, replace(response, revision=response.revision + 1))

    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await warm_up(cluster, near, "a")

        monkeypatch.setattr(KeyWatches, "_on_poll_response", deliver_from_newer_ring)
        await cluster.sleep(1.5 * STALENESS)

        assert not is_hit(near, "a")

    run(scenario)


@pytest.mark.slow
def test_nothing_is_served_from_a_migrating_slot() -> None:
    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await warm_up(cluster, near, "a")
        ((name, record),) = near._cache._records.items()
        owners = cluster[CLIENT].kv._driver.core.ring.current(record.slot)

        near._cache._revalidate_record(name, record, [owners, (*owners[1:], owner("a"))])

        assert not is_hit(near, "a")

    run(scenario)


@pytest.mark.slow
@pytest.mark.guarantee("near-cache", "Staleness and hits")
def test_uncertain_and_cancelled_writes_drop_the_key() -> None:
    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await warm_up(cluster, near, "a")
        await warm_up(cluster, near, "b")
        cluster.partition([CLIENT], [0, 1, 2])

        with pytest.raises(UncertainError):
            await near.put("a", 1, if_absent=True, timeout=0.1)
        assert is_hit(near, "b")
        with trio.move_on_after(0.1):
            await near.put("b", 1)

        assert not is_hit(near, "a") and not is_hit(near, "b")

    run(scenario)


@pytest.mark.slow
@pytest.mark.guarantee("near-cache", "Staleness and hits")
def test_a_stalled_node_thread_cannot_prolong_a_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await warm_up(cluster, near, "a")
        later = near._cache.timer() + STALENESS

        monkeypatch.setattr(near._cache, "timer", lambda: later)

        assert not is_hit(near, "a")

    run(scenario)


@pytest.mark.slow
@pytest.mark.guarantee("near-cache", "Staleness and hits")
def test_a_value_expires_without_a_notification() -> None:
    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await other.put("a", 1, ttl=0.5)
        await warm_up(cluster, near, "a")
        cluster.partition([CLIENT], [0, 1, 2])
        await cluster.sleep(0.4)
        assert not is_hit(near, "a")

        cluster.heal()
        await cluster.sleep(STALENESS)
        assert await warm_up(cluster, near, "a") is None

    run(scenario)


@pytest.mark.slow
@pytest.mark.guarantee("near-cache", "Staleness and hits")
def test_keys_are_cached_again_after_an_owner_restarts_and_a_node_joins() -> None:
    keys = [f"key {number}" for number in range(20)]

    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await near.get_many(keys)
        cluster.crash(1)
        cluster.restart(1)
        cluster.start(4)
        for value in range(20):
            await other.put_many(dict.fromkeys(keys, value))
            await cluster.sleep(0.5)
            assert await near.get_many(keys) == dict.fromkeys(keys, value)
        await cluster.sleep(STALENESS)

        assert cluster[4].kv.statistics().slots
        assert all(is_hit(near, key) for key in keys)

    run(scenario)


@pytest.mark.slow
def test_an_absent_key_is_cached_once_its_replicas_are_in_sync() -> None:
    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await near.get("a")
        replicas = [cluster[number].kv._driver.core.replica for number in range(3)]
        slot = near._reserve(b"a").slot
        for replica in replicas:
            del replica.synced[slot]
        await cluster.sleep(0.1)
        assert not is_hit(near, "a")

        for replica in replicas:
            replica.mark_in_sync(slot)
        await cluster.wait_until(lambda: is_hit(near, "a"), 2.0)

    run(scenario)


@pytest.mark.slow
def test_eviction_frees_memory_here_and_on_the_owners(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KV_IDLE_WATCHES_MAX", 0)

    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await other.put_many(dict.fromkeys("abcd", bytes(300 * limits.KIB)))
        for key in "abcad":
            await warm_up(cluster, near, key)

        assert [key for key in "abcd" if is_hit(near, key)] == ["a", "c", "d"]
        assert cluster[0].kv._driver.core._watchers._count == 3
        assert [key async for key, _ in near.scan()] == [*"abcd"]
        assert not is_hit(near, "b")
        metrics = {each.name: each for each in cluster[CLIENT]._kernel.telemetry.metrics.collect()}
        assert metrics["microos_kv_near_cache_drops"].samples == [(("evicted",), 1)]
        assert metrics["microos_kv_near_cache_entries"].samples == [((), 3)]

    run(scenario)


@pytest.mark.slow
@pytest.mark.guarantee("near-cache", "Staleness and hits")
def test_a_key_is_not_served_until_its_owners_have_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KV_NEAR_CACHE_WATCHERS_MAX", 1)

    async def scenario(cluster: Cluster, near: Near, other: Bucket[Any]) -> None:
        await warm_up(cluster, near, "a")
        await near.get("b")
        await cluster.sleep(STALENESS)
        assert not is_hit(near, "b")
        assert near._cache._declined.collect().samples == [((), 3)]

        await other.put("a", 1)
        await cluster.wait_until(lambda: is_hit(near, "b"), 40.0)

    run(scenario)


def test_a_poll_is_complete_only_if_an_open_stream_has_reported_everything(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "KV_WATCH_BATCH", 1)
    table, node_id = ChangeStreamTable(), owner("a").node_id
    table.update(node_id, WatchKeysRequest(0, 0, 0, 1, True, ((0, b"a"), (0, b"b")), ()), 0.0)
    polls: list[CompletedPoll] = []

    for handle in range(3):
        table.poll(node_id, PollKeysRequest(0, 0, 0, 1), handle, 0.0)
        polls += table.take(0.0)
    table.update(node_id, WatchKeysRequest(0, 0, 0, 2, True, (), ()), 0.0)
    polls += table.take(0.0)

    assert [poll.is_complete for poll in polls] == [False, True, False]
