"""Simulated scenarios for data connections: when they open, when they close, and life without."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from microos._base.timing.hlc import COUNTER_BITS
from microos._kernel.net.data_connection import CHECK_INTERVAL, IDLE_AFTER
from microos.errors import UncertainError
from microos.service import Service
from microos.settings import Settings
from microos.testing._sim.memory_network import MemoryHost
from tests.support.scenarios.work import ONCE, Work, hang
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

CALLER, SERVER = 0, 1


def connections(cluster: Cluster, number: int) -> list[Any]:
    return list(cluster[number]._kernel.transport.links.data._open)


async def sleep_tenths(id: int) -> None:
    await trio.sleep(id / 10)


def run(scenario: Callable[[Cluster, Work], Awaitable[None]], **options: Any) -> None:
    """Run a scenario once the caller has a data connection to the server."""
    work = Work(SERVER)

    async def connected(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        await cluster[CALLER].call(ONCE, 0)
        await cluster.sleep(0.1)
        await scenario(cluster, work)

    # Storing a sampled trace would open connections too.
    options.setdefault("settings", Settings.local(trace={"rate": 0}))
    run_cluster(connected, 3, services=work, data_paths=True, **options)


@pytest.mark.guarantee("backpressure", "Data connections")
@pytest.mark.parametrize("short_of_descriptors", ["n0", "n1"])
def test_calls_use_the_link_while_either_side_cannot_afford_a_data_connection(
    short_of_descriptors: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        MemoryHost, "has_spare_descriptors", lambda host: host.name != short_of_descriptors
    )

    async def scenario(cluster: Cluster, work: Work) -> None:
        for id in range(1, 50):
            assert await cluster[CALLER].call(ONCE, id) == (SERVER, id)
            await cluster.sleep(0.1)
        assert connections(cluster, CALLER) == connections(cluster, SERVER) == []
        assert cluster[CALLER].statistics().counters.get("links.data_dials_failed", 0) <= 1

    run(scenario)


def test_losing_a_link_closes_its_data_connections_and_cancels_their_handlers() -> None:
    async def scenario(cluster: Cluster, work: Work) -> None:
        async def call() -> None:
            with pytest.raises(UncertainError):
                await cluster[CALLER].call(ONCE, 1, timeout=60.0)

        [accepted] = connections(cluster, SERVER)
        work.behavior[SERVER] = hang
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await cluster.wait_until(lambda: bool(work.runs_of(1)), 1.0)
            closed_at = trio.current_time()
            links = cluster[SERVER]._kernel.transport.links
            link = links._peers[cluster[CALLER]._kernel.node_id].link
            assert link is not None
            link.abort()
        assert accepted.is_closed
        assert work.runs_of(1)[0].ended == closed_at
        await cluster.sleep(0.1)
        assert connections(cluster, CALLER) == connections(cluster, SERVER) == []

    run(scenario)


def test_a_call_fails_when_the_host_of_its_data_connection_disappears() -> None:
    async def scenario(cluster: Cluster, work: Work) -> None:
        work.behavior[SERVER] = hang
        async with trio.open_nursery() as nursery:

            async def crash() -> None:
                await cluster.wait_until(lambda: bool(work.runs_of(1)), 1.0)
                cluster.crash(SERVER, silent=True)

            nursery.start_soon(crash)
            started = cluster.now
            with pytest.raises(UncertainError, match="connection was lost"):
                await cluster[CALLER].call(ONCE, 1, timeout=100.0)
        assert cluster.now - started < 20.0

    run(scenario)


@pytest.mark.parametrize("direction", ["requests", "responses"])
def test_a_call_survives_a_data_connection_that_a_middlebox_blackholes(direction: str) -> None:
    async def scenario(cluster: Cluster, work: Work) -> None:
        [connection] = connections(cluster, CALLER if direction == "requests" else SERVER)
        for id in (1, 2, 3):
            connection.stream._out.drop(acknowledged=id != 2)
            assert await cluster[CALLER].call(ONCE, id, timeout=2.0) == (SERVER, id)
            assert len(work.runs_of(id)) == 1
        assert not connection.is_retired

    run(scenario)


def test_calls_avoid_a_blackholed_data_connection_that_the_caller_cannot_replace() -> None:
    async def scenario(cluster: Cluster, work: Work) -> None:
        [blackholed] = connections(cluster, CALLER)
        blackholed.stream._out.drop(acknowledged=True)
        cluster.hub.rejected.add((f"n{CALLER}", f"n{SERVER}"))

        async def call_meanwhile() -> None:
            await cluster.sleep(2.0)
            assert await cluster[CALLER].call(ONCE, 2, timeout=0.1) == (SERVER, 2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call_meanwhile)
            assert await cluster[CALLER].call(ONCE, 1, timeout=15.0) == (SERVER, 1)
        assert blackholed not in connections(cluster, CALLER)

    run(scenario)


def test_a_connection_is_kept_alive_during_a_slow_call_and_closes_when_idle() -> None:
    async def scenario(cluster: Cluster, work: Work) -> None:
        work.behavior[SERVER] = sleep_tenths
        [first] = connections(cluster, CALLER)
        assert await cluster[CALLER].call(ONCE, 400, timeout=60.0) == (SERVER, 400)
        assert not first.is_retired
        assert first.reads >= 4

        await cluster[CALLER].call(ONCE, 2)
        await cluster.sleep(IDLE_AFTER / 2)
        assert first in connections(cluster, CALLER)
        assert first.replay.id in [each.replay.id for each in connections(cluster, SERVER)]
        assert first.reads >= 4 + IDLE_AFTER / 2 / (3 * CHECK_INTERVAL), "idle ones are pinged too"
        await cluster.sleep(IDLE_AFTER / 2 + 3 * CHECK_INTERVAL)
        assert first not in connections(cluster, CALLER)
        await cluster.sleep(30.0)  # Storing the calls' statistics used connections a little later.
        assert connections(cluster, CALLER) == connections(cluster, SERVER) == []

    run(scenario, settings=Settings.lan(trace={"rate": 0}), within=400.0)


@pytest.mark.seeds(2)
def test_a_stopping_node_responds_to_every_call_on_its_data_connections(seed: int) -> None:
    async def scenario(cluster: Cluster, work: Work) -> None:
        work.behavior[SERVER] = sleep_tenths
        results = []

        async def call(id: int) -> None:
            results.append(await cluster[CALLER].call(ONCE, id, timeout=30.0))

        [connection] = connections(cluster, CALLER)
        async with trio.open_nursery() as nursery:
            for id in range(1, 21):
                nursery.start_soon(call, id)
            await cluster.wait_until(lambda: len(work.runs) == 21, 1.0)
            await cluster.stop(SERVER)
        assert sorted(results) == [(SERVER, id) for id in range(1, 21)]
        assert connection.reads >= 20

    run(scenario, seed=seed)


def test_weak_writes_supersede_all_earlier_writes_of_the_process() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.kv._wait_ready()
        counts, driver = node.kv.bucket("counts", int), node.kv._driver
        await counts.put("a", 0)
        _, path = driver._coordinators()
        # As if the path had just written to the other replicas, and this node's hadn't heard yet.
        assert path._core is not None
        earlier = driver.latest_timestamp() + (3_600_000 << COUNTER_BITS)
        path._core.stamps.observe(earlier, node._kernel.runtime.clock.now())

        assert await counts.put("a", 1, consistency="one") >> 64 > earlier

    run_cluster(scenario, 3, data_paths=True)


def test_a_large_last_response_survives_calls_that_cross_the_servers_shutdown() -> None:
    exports = Service("exports")

    @exports.rpc
    async def export(size: int) -> bytes:
        return bytes(size)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        caller = cluster[CALLER]
        await cluster.wait_until(lambda: bool(caller.discovery.instances("exports")), 5.0)
        await caller.call(export, 0)
        await cluster.sleep(0.1)
        [connection] = connections(cluster, CALLER)
        receive, has_link = connection.stream.receive_some, caller._kernel.transport.links.is_linked

        async def receive_after_bye(size: int) -> Any:
            data = await receive(size)
            if len(data) > 1000:
                await cluster.wait_until(lambda: not has_link(connection.node_id), 30.0)
                connection.send_keepalive()
                await cluster.sleep(0.02)
            return data

        connection.stream.receive_some = receive_after_bye
        await caller.call(export, 0)  # The reader is still waiting in the original method.

        async def stop() -> None:
            await cluster.sleep(0.05)
            await cluster.stop(SERVER)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop)
            assert await caller.call(export, 150_000, timeout=30.0) == bytes(150_000)

    run_cluster(scenario, 3, services=lambda n: [exports] * (n == SERVER), data_paths=True)
