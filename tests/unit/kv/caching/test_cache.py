"""The claims and failure markers that keep the callers of a cached function in order."""

from collections.abc import Awaitable, Callable
from math import inf
from types import SimpleNamespace

import msgspec
import pytest
import trio

from microos import Node, Settings
from microos._base.types import Version
from microos._kernel.execution.handle import HandlerDeadline, current_deadline
from microos.gossip.members import MemberState
from microos.kv._caching.cache import CLAIM, STORE_TIME_MIN, CacheLookup, ResultCache
from tests.support.scenarios.starvation import starve
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

KEY = b"key"
TIMEOUT = 2.0


def run(scenario: Callable[[Cluster, ResultCache, CacheLookup], Awaitable[None]]) -> None:
    """Run a scenario with a cache, and a lookup that holds the claim on `KEY`."""

    async def main(cluster: Cluster) -> None:
        await cluster.ready()
        cache = cluster[0].kv._cache("results", ttl=60.0, timeout=TIMEOUT, near_cache=False)
        loader = CacheLookup(cache, KEY)
        assert await loader.find() is None
        await scenario(cluster, cache, loader)

    run_cluster(main, 1)


def test_a_load_that_started_before_an_invalidation_stores_nothing() -> None:
    async def scenario(cluster: Cluster, cache: ResultCache, loader: CacheLookup) -> None:
        await cache.invalidate(KEY)

        await loader.store(b"stale")

        assert await CacheLookup(cache, KEY).find() is None

    run(scenario)


def test_a_load_that_started_before_its_slow_claim_arrived_stores_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster, cache: ResultCache, _: CacheLookup) -> None:
        put_claim = CacheLookup._put_claim

        async def put_slowly(lookup: CacheLookup, token: bytes, replaced: Version) -> Version:
            await cluster.sleep(1.5 * STORE_TIME_MIN)
            return await put_claim(lookup, token, replaced)

        monkeypatch.setattr(CacheLookup, "_put_claim", put_slowly)
        now = cluster.machines[0].machine_clock.now
        current_deadline.set(HandlerDeadline(now() + 2 * STORE_TIME_MIN, now))
        impatient = CacheLookup(cache, b"another key")
        assert await impatient.find() is None
        await cache.invalidate(b"another key")
        await cluster.sleep(STORE_TIME_MIN)

        await impatient.store(b"stale")
        impatient.close()
        await cluster.sleep(0.1)

        spare = await cache.claims.read(b"another key")
        assert spare is not None and spare.value.startswith(CLAIM)
        await cluster.sleep(cache.kernel.settings.kv.timeout)
        assert await cache.claims.read(b"another key") is None

    run(scenario)


@pytest.mark.parametrize("arrival", [0.05 * TIMEOUT, 0.5 * TIMEOUT])
def test_the_claim_of_a_hung_loader_expires(arrival: float) -> None:
    async def scenario(cluster: Cluster, cache: ResultCache, loader: CacheLookup) -> None:
        await cluster.sleep(arrival)

        successor = CacheLookup(cache, KEY)
        assert await successor.find() is None
        await successor.store(b"fresh")

        assert await CacheLookup(cache, KEY).find() == b"fresh"

    run(scenario)


def test_a_loader_that_is_wrongly_taken_for_dead_is_replaced_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster, cache: ResultCache, _: CacheLookup) -> None:
        (member,) = cluster[0].members()
        silent = msgspec.structs.replace(member, state=MemberState.DEAD)
        monkeypatch.setattr(cache.loaders, "_members", SimpleNamespace(all=lambda: [silent]))
        first = CacheLookup(cache, b"another key")
        second = CacheLookup(cache, b"another key")
        assert await first.find() is None
        assert await second.find() is None

        async def finish_both_loads() -> None:
            await cluster.sleep(0.5 * TIMEOUT)
            await first.store(b"first")
            await second.store(b"second")

        cluster.start_soon(finish_both_loads)
        assert await CacheLookup(cache, b"another key").find() == b"second"

    run(scenario)


def lookup_on(node: Node) -> CacheLookup:
    return CacheLookup(node.kv._cache("results", ttl=60.0, timeout=60.0, near_cache=False), KEY)


@pytest.mark.slow
def test_a_load_that_kills_one_process_after_another_is_taken_over_each_time() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (2, 1, 0):
            started_at = cluster.now
            assert await lookup_on(cluster[number]).find() is None
            assert cluster.now - started_at < 1.0

            cluster.crash(number)
            cluster.restart(number)
            await cluster.ready()
            await cluster.sleep(5.0)

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_the_newest_caller_takes_over_from_a_process_that_has_ended() -> None:
    loaders: list[str] = []

    async def call(node: Node, name: str) -> None:
        lookup = lookup_on(node)
        if await lookup.find() is None:
            loaders.append(name)
            await lookup.store(b"fresh")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        assert await lookup_on(cluster[2]).find() is None

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(call, cluster[0], "early")
            await cluster.sleep(5.0)
            nursery.start_soon(call, cluster[0], "late")
            await cluster.sleep(0.1)
            cluster.crash(2)

        assert loaders == ["late"]

    run_cluster(scenario, 3)


def test_a_caller_that_holds_back_gets_the_result_of_a_newer_one_at_once() -> None:
    async def scenario(cluster: Cluster, cache: ResultCache, loader: CacheLookup) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(CacheLookup(cache, KEY).find)
            await cluster.sleep(0.9 * TIMEOUT)
            loader.close()
            await cluster.sleep(0.02)

            successor = CacheLookup(cache, KEY)
            assert await successor.find() is None
            await successor.store(b"fresh")
            stored_at = cluster.now

        assert cluster.now - stored_at < 0.05

    run(scenario)


def test_after_a_failed_load_all_waiting_callers_load_at_once() -> None:
    async def scenario(cluster: Cluster, cache: ResultCache, loader: CacheLookup) -> None:
        started_at = cluster.now
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(CacheLookup(cache, KEY).find)
            await cluster.sleep(0.1)

            loader.has_failed = True
            loader.close()

        assert cluster.now - started_at < TIMEOUT / 2

    run(scenario)


def test_a_value_that_the_caller_rejects_counts_as_a_miss() -> None:
    async def scenario(cluster: Cluster, cache: ResultCache, loader: CacheLookup) -> None:
        await loader.store(b"undecodable")
        lookup = CacheLookup(cache, KEY)
        assert await lookup.find() == b"undecodable"

        assert await lookup.find() is None
        await lookup.store(b"fresh")

        assert await CacheLookup(cache, KEY).find() == b"fresh"

    run(scenario)


def test_a_value_is_stored_if_its_load_may_take_forever() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cache = cluster[0].kv._cache("results", ttl=60.0, timeout=inf, near_cache=False)
        loader = CacheLookup(cache, KEY)
        assert await loader.find() is None

        await loader.store(b"fresh")

        assert await CacheLookup(cache, KEY).find() == b"fresh"

    run_cluster(scenario, 1)


@pytest.mark.slow
def test_a_loader_without_a_deadline_stops_waiting_for_a_silent_store() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        starve(cluster, range(3), 14.0, wait=0.5)  # This delays the detection of the partition.
        await cluster.sleep(15.0)
        loader = lookup_on(cluster[0])
        assert await loader.find() is None
        cluster.partition([0], [1, 2])

        started_at = cluster.now
        await loader.store(b"fresh")

        assert cluster.now - started_at < cluster[0]._kernel.settings.kv.timeout + 0.1

    run_cluster(scenario, 3, settings=Settings.lan())


def test_one_slow_claim_is_soon_released_for_the_waiting_callers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        put_claim = CacheLookup._put_claim
        delays = [1.5 * STORE_TIME_MIN]

        async def put_slowly_once(lookup: CacheLookup, token: bytes, replaced: Version) -> Version:
            await cluster.sleep(delays.pop() if delays else 0.0)
            return await put_claim(lookup, token, replaced)

        monkeypatch.setattr(CacheLookup, "_put_claim", put_slowly_once)
        await cluster.ready()
        loader = lookup_on(cluster[0])
        assert await loader.find() is None

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lookup_on(cluster[0]).find)
            await cluster.sleep(0.1)
            loader.close()
            cancelled_at = cluster.now

        assert cluster.now - cancelled_at < 2.0

    run_cluster(scenario, 1)
