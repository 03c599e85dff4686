"""What the store's own frames must preserve of RPC, and reads of a process's own replicas."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import BootId, NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.net.wire import Channel
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import MicroosError
from microos.ring.entry import writer_of
from microos.ring.messages import PollKeysRequest, ReplicaResponse, RequestEnvelope
from microos.ring.replica import ABSTAINS
from microos.ring.ring import seed_of, slot_of
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.ring.harness import NAME, Harness, entry

pytestmark = pytest.mark.sim


async def settle(cluster: Cluster) -> None:
    await cluster.ready()
    for node in cluster.nodes:
        await node.kv._wait_ready()


@pytest.mark.slow
@pytest.mark.parametrize("data_paths", [False, True])
def test_a_paused_owner_does_not_execute_requests_that_have_timed_out(data_paths: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await settle(cluster)
        core = cluster[0].kv._driver.core
        keys = (f"key {number}" for number in range(100))
        key = next(
            key
            for key in keys
            if core.ring.current(slot_of(seed_of("hits"), key.encode()))[0].node_id == cluster[1].id
        )
        hits = cluster[0].kv.bucket("hits", int)
        assert await hits.incr(key) == 1
        await cluster.sleep(0.5)

        cluster.pause(1, 1.0)
        with pytest.raises(MicroosError):
            await hits.incr(key, timeout=0.2)
        await cluster.sleep(2.0)
        assert await hits.get(key) == 1

    run_cluster(scenario, 3, settings=Settings.lan(), data_paths=data_paths)


@pytest.mark.slow
@pytest.mark.parametrize("data_paths", [False, True])
def test_the_requests_that_pile_up_for_a_replica_show_in_the_statistics(data_paths: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        def backlog() -> QueueStatistics:
            return next(q for q in cluster[0].statistics().queues if q.name == "kv.requests")

        await settle(cluster)
        files = cluster[0].kv.bucket("files", bytes)
        await files.put("file", b"")
        await cluster.sleep(0.5)
        assert (backlog().size, backlog().drops) == (0, 0)

        cluster.pause(2, 60.0)
        for _ in range(16):
            await files.put("file", bytes(500_000))
        assert backlog().size > 0
        await cluster.wait_until(lambda: backlog().size == 0, 30.0)
        assert backlog().drops > 0

    run_cluster(scenario, 3, seeds=1, settings=Settings.lan(), data_paths=data_paths)


def test_a_late_response_does_not_reach_the_next_process_of_its_requester() -> None:
    """That process numbers its requests from 1 again, so it would take it for one of its own."""

    async def scenario(cluster: Cluster) -> None:
        sent: list[bytes] = []
        deferred: list[Callable[[Any], object]] = []

        def send(node_id: NodeId, channel: Channel, frames: Sequence[bytes]) -> int:
            sent.extend(frames)
            return len(frames)

        await cluster.ready()
        scheduler = TrioScheduler(cluster[0]._kernel.runtime.clock)
        calls = CallDriver(scheduler=scheduler, send=send, on_error=print)
        calls.store.server = lambda request, sender, later, timeout_ms: deferred.append(later)
        requester = NodeId("b")
        frame = encode([RequestEnvelope(1, 5000, PollKeysRequest(1, 1, 1, 1))])
        for boot in map(BootId, (1, 2)):
            calls.link_up(requester, boot)
            calls.receive_store_frames(requester, boot, [frame])

        for later, expected in zip(deferred, (0, 1), strict=True):
            later(ReplicaResponse(0, 1, 1))
            calls.store.flush()
            assert len(sent) == expected

    run_cluster(scenario, 1, seeds=1)


@pytest.mark.slow
def test_a_data_path_reads_its_own_replica_without_a_request_and_keeps_its_keys_alive() -> None:
    async def scenario(cluster: Cluster) -> None:
        await settle(cluster)
        cache = cluster[0].kv.bucket("cache", bytes, evict=True)
        await cache.put("hot", b"value")
        await cache.put("cold", b"value")
        for number in range(60):
            await cache.put(f"key {number}", bytes(50_000))
            assert await cache.get("hot") == b"value"
        assert await cache.get("cold") is None

        await cluster.sleep(1.0)
        frames = cluster.count_frames()
        for _ in range(20):
            assert await cache.get("hot") == b"value"
        assert 20 <= frames["n0", "store"] < 23

    small = Settings.local(kv={"memory": 1 << 21})
    run_cluster(scenario, 3, settings=small, data_paths=True)


def test_a_replica_abstains_while_another_thread_changes_its_ring() -> None:
    harness = Harness()
    replica = harness.core.replica
    revision = replica.ring.revision
    replica.store.apply(harness.slot, NAME, entry(5))
    assert replica.peek(harness.slot, NAME, revision, harness.now) == entry(5)
    assert replica.peek(harness.slot, NAME, revision - 1, harness.now) is ABSTAINS

    # A read in the middle of the change.
    votes = []
    still_votes = replica._still_votes

    def read_meanwhile(*arguments: Any) -> bool:
        votes.append(replica.peek(harness.slot, NAME, revision, harness.now))
        return still_votes(*arguments)

    replica._still_votes = read_meanwhile  # type: ignore[assignment, method-assign]

    # A whole change in the middle of a read.
    def change_meanwhile(*arguments: Any) -> None:
        del replica.store.peek
        harness.propose("abd")

    replica.store.peek = change_meanwhile  # type: ignore[assignment, method-assign]
    assert replica.peek(harness.slot, NAME, revision, harness.now) is ABSTAINS
    assert set(votes) == {ABSTAINS}


@pytest.mark.slow
def test_each_data_path_writes_versions_with_a_writer_id_of_its_own() -> None:
    async def scenario(cluster: Cluster) -> None:
        await settle(cluster)
        writers = [writer_of(node._kernel.node_id) for node in cluster.nodes]
        for node in cluster.nodes:
            version = await node.kv.bucket("carts", int).put("key", 1)
            writers.append(version % (1 << 64))

        assert len(set(writers)) == len(writers)

    run_cluster(scenario, 3, data_paths=True)
