"""Several clusters in one simulation."""

from types import SimpleNamespace
from typing import Any

import anyio
import pytest
import trio

import microos
from microos import testing
from microos._base.types import Address
from microos.testing._sim import clusters

pytestmark = pytest.mark.sim

rate = microos.Service("rate")

REQUEST = (
    b"POST /api/v1/peering/%s HTTP/1.1\r\n"
    b"host: us\r\nauthorization: Bearer a\r\ncontent-length: 2\r\n\r\nhi"
)


@rate.rpc
async def where() -> str:
    return microos.current_node().name


@pytest.mark.repetitive
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.usefixtures("traced_clusters")
def test_clusters_are_independent_and_replay_exactly(backend: Any, seed: int) -> None:
    runs = []

    async def scenario(world: testing.Clusters) -> None:
        eu, us = world["eu"], world["us"]
        assert [len(each[0].members()) for each in (eu, us)] == [1, 3]
        assert (eu.settings.cluster, us.settings.cluster) == ("eu", "us")
        assert eu.settings.secret != us.settings.secret
        assert not eu[0].discovery.instances("rate")

        world.cut_off("us")
        us.partition([0], [1, 2])
        await anyio.sleep(10)
        await eu[0].config.set("limit", 1)
        await us[1].config.set("limit", 2)
        assert await us[0].call(where) == "us-n0"
        assert us[0].statistics().members_alive == 1

        world.heal()
        await us.ready()
        assert (await eu[0].config.read_latest("limit")).value == 1
        runs.append((eu.now, eu._sim.trace_hash()))

    for _ in range(2):
        testing.clusters({"eu": (1,), "us": (3, rate)}, seed=seed, backend=backend)(scenario)()

    assert runs[0] == runs[1]


def test_each_node_serves_its_exports_while_it_runs_and_can_be_reached(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    hanging = []

    async def respond(action: str, authorization: str, body: bytes) -> tuple[int, bytes]:
        if action == "hang":
            hanging.append(body)
            try:
                await trio.sleep_forever()
            finally:
                hanging.pop()
        return 201, f"<{action}, {authorization}, {body.decode()}>".encode()

    features = SimpleNamespace(peering=SimpleNamespace(server=SimpleNamespace(respond=respond)))
    monkeypatch.setattr(clusters, "features_of", lambda node: features)

    @testing.clusters({"eu": (1,), "us": (1,)}, seed=seed)
    async def scenario(world: testing.Clusters) -> None:
        eu, us = world["eu"], world["us"]
        assert world.urls("us") == ["http://10.0.1.1:8080"]

        async def dial() -> Any:
            return await eu[0]._kernel.runtime.network.dial(Address("10.0.1.1", 8080))

        async def round_trip(stream: Any) -> float:
            started = eu.now
            await stream.send_all(REQUEST % b"call")
            response = b""
            while not response.endswith(b"<call, Bearer a, hi>"):
                response += await stream.receive_some(4096)
            assert response.startswith(b"HTTP/1.1 201")
            assert b"content-type: application/x-microos-peering" in response
            return eu.now - started

        stream = await dial()
        assert await round_trip(stream) < 0.05
        world.set_round_trip("us", "eu", 0.25)
        assert 0.25 < await round_trip(stream) < 0.3

        await stream.send_all(REQUEST % b"hang")
        await eu.wait_until(lambda: bool(hanging), 1.0)
        stream.close()
        await eu.wait_until(lambda: not hanging, 1.0)

        world.cut_off("eu")
        with pytest.raises(trio.TooSlowError), trio.fail_after(5.0):
            await dial()
        world.heal()

        us.crash(0)
        with pytest.raises(ConnectionRefusedError):
            await dial()
        await us.open(0)
        await round_trip(await dial())
        await us.stop(0)

    scenario()


@pytest.mark.repetitive
@pytest.mark.parametrize("options", [{"backend": "asyncio"}, {"backend": "trio", "accounts": {}}])
@pytest.mark.usefixtures("traced_clusters")
def test_a_call_and_an_event_cross_between_peered_clusters(options: Any, seed: int) -> None:
    shop = microos.Service("shop")
    received: list[int] = []
    runs = []

    @shop.on("order.placed", durable=True, group="shop")
    async def on_order(number: int) -> None:
        received.append(number)

    async def scenario(world: testing.Clusters) -> None:
        eu, us = world["eu"], world["us"]
        world.set_round_trip("eu", "us", 0.08)
        await world.peer("eu", "us", services=["rate"])
        await world.peer("eu", "us", services=["rate"], topics=["order.*"])

        started = eu.now
        assert await eu[0].call(where) == "us-n0"
        assert eu.now - started > 0.08

        world.cut_off("eu")
        await us[0].events.topic("order.placed").publish(7)
        await eu.sleep(20)
        assert not received
        world.heal()
        await eu.wait_until(lambda: received == [7], 60.0)
        runs.append(eu._sim.trace_hash())
        received.clear()

    for _ in range(2):
        testing.clusters({"eu": (1, shop), "us": (1, rate)}, seed=seed, **options)(scenario)()

    assert runs[0] == runs[1]


@pytest.mark.parametrize("layouts", [{}, {"": (1,)}])
def test_clusters_need_names(layouts: Any) -> None:
    with pytest.raises(ValueError, match="expected clusters with names"):
        testing.clusters(layouts)
