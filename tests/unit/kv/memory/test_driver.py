"""The KV driver in a node: waiting, cancellation, leaving and store status."""

from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

from microos._base.encoding.codec import encode
from microos.errors import ConflictError, MicroosError, NoQuorumError
from microos.kv._memory.driver import StoreDriver
from microos.ring.entry import name_of, version_of, visible_version_of
from microos.ring.messages import CoordinateRequest
from microos.ring.ring import seed_of, slot_of
from microos.settings import Settings
from tests.support.log_events import is_logged
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def driver(cluster: Cluster, number: int) -> StoreDriver:
    return cluster[number].kv._driver


@pytest.mark.slow
def test_all_tasks_waiting_for_readiness_resume() -> None:
    went: list[int] = []

    async def wait(cluster: Cluster, number: int) -> None:
        await cluster[0].kv._wait_ready()
        went.append(number)

    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_until(lambda: len(cluster.nodes) == 3, 5.0, "all have opened")
        assert not cluster[0].kv._is_ready
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(wait, cluster, number)
                await cluster.sleep(0.05)

    run_cluster(scenario, 3, within=60.0)

    assert sorted(went) == [0, 1, 2]


@pytest.mark.slow
def test_a_cancelled_operation_leaves_nothing_waiting() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()
        things = cluster[0].kv.bucket("things", int)
        cluster.partition([0], [1, 2])
        for attempt in (things.delete, things.get):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(attempt, "k")
                # Shorter than the delay before a read is hedged to other replicas.
                await cluster.sleep(0.04)
                assert cluster[0].kv.statistics().in_flight == 1
                nursery.cancel_scope.cancel()
            assert cluster[0].kv.statistics().in_flight == 0
            assert driver(cluster, 0)._waiting == {}

        cluster.heal()
        await cluster.sleep(6.0)
        await things.put("k", 2)
        assert await things.get("k") == 2
        driver(cluster, 0).core.check()

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_an_exception_while_sending_fails_only_one_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()
        things = cluster[0].kv.bucket("things", int)
        kernel, number = cluster[0]._kernel, 0
        send = kernel.calls.store._send

        def fail(*arguments: Any, **options: Any) -> Any:
            nonlocal number
            number += 1
            if number % 5 == 0:
                raise RuntimeError("a bug while sending")
            return send(*arguments, **options)

        monkeypatch.setattr(kernel.calls.store, "_send", fail)

        async def put(value: int) -> None:
            with suppress(MicroosError):
                await things.put(f"k{value}", value, timeout=1.0)

        started_at = cluster.now
        async with trio.open_nursery() as nursery:
            for value in range(50):
                nursery.start_soon(put, value)
                await cluster.sleep(0.003)
        assert cluster.now - started_at < 1.3
        monkeypatch.setattr(kernel.calls.store, "_send", send)

        assert cluster[0].statistics().counters["internal_errors"] == number // 5 > 5
        assert any(is_logged(diagnostic.what, "*.internal_error") for diagnostic in cluster.notes)
        for value in range(50):
            await things.put(f"k{value}", value)
            assert await things.get(f"k{value}") == value

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_request_that_cannot_be_encoded_does_not_affect_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The other requests from the same event loop iteration are still sent."""

    def fail(message: object) -> bytes:
        request = getattr(message, "request", None)
        if isinstance(request, CoordinateRequest) and request.name.endswith(b"bad"):
            raise OverflowError("a number too large to travel")
        return encode(message)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()
        things = cluster[0].kv.bucket("things", int)
        monkeypatch.setattr("microos._kernel.calls.store_connection.encode", fail)

        async def bad(number: int) -> None:
            # A request for a key that this node coordinates wouldn't need to be encoded.
            keys = (f"{number} {attempt} bad" for attempt in range(100))
            key = next(key for key in keys if 0 not in cluster.replica_owners("things", key))
            with pytest.raises(MicroosError):
                await things.put(key, 0, if_absent=True, timeout=1.0)

        async with trio.open_nursery() as nursery:
            for number in range(200):
                nursery.start_soon(partial(things.put, f"k{number}", number, if_absent=True))
                if number % 50 == 0:
                    nursery.start_soon(bad, number)
        await cluster.sleep(1.0)
        assert driver(cluster, 0).core._outstanding == {}

    run_cluster(scenario, 5)


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [1e17, 1e307])
def test_a_conditional_write_may_wait_forever(timeout: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()
            things = node.kv.bucket("things", int)
            with trio.fail_after(1.0):
                await things.update("k", lambda value: value + 1, initial=0, timeout=timeout)
        assert await things.get("k") == 5

    run_cluster(scenario, 5)


@pytest.mark.slow
def test_background_work_continues_after_exceptions_while_sending(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        things = cluster[0].kv.bucket("things", int)
        for value in range(30):
            await things.put(f"k{value}", value)
            await things.delete(f"k{value}")

        def fail(*arguments: Any, **options: Any) -> Any:
            raise RuntimeError("a bug while sending")

        with monkeypatch.context() as patch:
            for node in cluster.nodes:
                patch.setattr(node._kernel.calls.store, "_send", fail)
            await cluster.sleep(3.0)
        await cluster.sleep(5.0)

        for number, node in enumerate(cluster.nodes):
            assert node.statistics().counters["internal_errors"] > 0
            assert node.kv.statistics().tombstones == 0
            assert driver(cluster, number).core._outstanding == {}

    brief = Settings.local(kv={"tombstone_window": 1.0})
    run_cluster(scenario, 3, settings=brief)


def test_operations_that_complete_immediately_still_yield_to_other_tasks() -> None:
    """A single node sends no requests, so a loop over keys might never let other tasks run."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv._wait_ready()
        things = cluster[0].kv.bucket("things", int)
        turns = 0

        async def other() -> None:
            nonlocal turns
            while True:
                await trio.lowlevel.checkpoint()
                turns += 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            for number in range(50):
                await things.put("k", number)
                assert await things.get("k") == number
            nursery.cancel_scope.cancel()
        assert turns >= 90

    run_cluster(scenario, 1, seeds=1)


def test_an_operation_before_the_start_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        started, driver(cluster, 0)._core = driver(cluster, 0)._core, None
        with pytest.raises(NoQuorumError, match="not started"):
            await node.kv.bucket("things", int).get("k")
        with pytest.raises(NoQuorumError, match="not started"):
            node.kv.statistics()
        driver(cluster, 0)._core = started

    run_cluster(scenario, 1, seeds=1)


@pytest.mark.slow
def test_the_store_reports_what_it_holds() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()
        things = cluster[0].kv.bucket("things", int)
        for number in range(20):
            await things.put(f"key {number}", number)
        await things.delete("key 0")
        await cluster.sleep(0.1)

        for node in cluster.nodes:
            said = node.kv.statistics()
            assert (said.ring_epoch, said.slots, said.joint, said.filling) == (1, 1024, 0, 0)
            assert (said.entries, said.tombstones, said.handing_over) == (20, 1, 0)
            assert 0 < said.bytes_kept < said.bytes_max
            assert said.in_flight == 0
        names = [queue.name for queue in cluster[0].statistics().queues]
        assert "kv.operations" in names

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_write_on_a_leaving_node_is_not_lost() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()
        put: dict[str, int] = {}

        async def write() -> None:
            things = cluster[2].kv.bucket("things", int)
            for number in range(400):
                await things.put(f"key {number}", number, timeout=3.0)
                put[f"key {number}"] = number
                await cluster.sleep(0.005)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await cluster.sleep(0.5)
            started_at = cluster.now
            await cluster[2].leave()
            assert cluster.now - started_at < 10.0
            nursery.cancel_scope.cancel()
        cluster.departed[cluster[2].id] = None
        cluster.machines[2].stop.set()

        things = cluster[0].kv.bucket("things", int)
        assert len(put) > 50
        assert {key: await things.get(key) for key in put} == put

    run_cluster(scenario, 4)


@pytest.mark.slow
def test_concurrent_operations_are_batched_and_large_values_are_sent_separately() -> None:
    small = {f"small {number}": b"." for number in range(200)}
    large = {f"large {number}": bytes(600_000) for number in range(20)}
    expected = small | large

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()
        things = cluster[0].kv.bucket("things", bytes)

        got: dict[str, bytes | None] = {}

        async def put(key: str) -> None:
            await things.put(key, expected[key], timeout=20.0)

        async def get(key: str) -> None:
            got[key] = await things.get(key, timeout=20.0)

        for attempt in (put, get):
            for keys in (small, large):
                frames = cluster.count_frames()
                async with trio.open_nursery() as nursery:
                    for key in keys:
                        nursery.start_soon(attempt, key)
                if keys is small:
                    assert 0 < frames["n0", "store"] < len(small) // 4, frames
        assert got == expected

        cluster.crash(1)
        cluster.crash(2)
        rejected: list[str] = []

        async def fail(key: str) -> None:
            with pytest.raises(NoQuorumError, match=r"(dead|not responding): n[12]\b"):
                await things.get(key, timeout=1.0)
            rejected.append(key)

        async with trio.open_nursery() as nursery:
            for key in small:
                nursery.start_soon(fail, key)
        assert len(rejected) == len(small)
        assert cluster[0].kv.statistics().in_flight == 0
        owed = driver(cluster, 0).core._outstanding.values()
        await cluster.wait_until(
            lambda: not any(generation for _, _, generation in owed), 5.0, "nothing is owed"
        )

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_rejected_write_during_an_ownership_change_preserves_the_version() -> None:
    keys = [f"key {number}" for number in range(100)]
    renewed = 0

    async def scenario(cluster: Cluster) -> None:
        nonlocal renewed
        await cluster.wait_until(lambda: len(cluster.nodes) == 1, 10.0, "the first has opened")
        await cluster[0].kv._wait_ready()
        things = cluster[0].kv.bucket("things", str)
        versions = {key: await things.put(key, key) for key in keys}
        cluster.start(1)
        ring = driver(cluster, 0).core
        await cluster.wait_until(lambda: ring.ring.number == 2, 20.0, "owners change")
        for key in keys:
            with pytest.raises(ConflictError) as caught:
                await things.put(key, "other", if_absent=True)
            assert caught.value.facts["version"] == versions[key]
            item = await things.read(key)
            assert item is not None
            assert (item.value, item.version) == (key, versions[key])
            slot = slot_of(seed_of("things"), key.encode())
            kept = ring.replica.store.get(slot, name_of("things", key.encode()), 0)
            assert kept is not None
            renewed += version_of(kept) != visible_version_of(kept)
            await things.put(key, "next", if_version=versions[key])
            assert await things.get(key) == "next"

    run_cluster(scenario, 2, first=1, seeds=1)

    assert renewed, "no rejected write repaired a value to a quorum"
