"""`node.traces` in simulated clusters."""

import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any

import pytest
import trio

import microos
from microos._base.telemetry.span import Span
from microos._base.telemetry.trace_context import RemoteParent
from microos.errors import RemoteError, UncertainError
from microos.service._service import Service
from microos.settings import Settings
from microos.trace._export import start_exporter
from tests.support.scenarios.work import AGAIN, Work, fail_unavailable
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.spans import trace_id_of

pytestmark = [pytest.mark.sim, pytest.mark.slow]


class Shop:
    """Three services on three nodes: `shop` calls `cart` once and `stock` three times."""

    def __init__(self) -> None:
        self.shop, self.cart, self.stock = map(Service, ("shop", "cart", "stock"))

        @self.stock.rpc(idempotent=True)
        async def left(item: str) -> int:
            if item == "lamp":
                raise LookupError("there is no lamp")
            return 3

        @self.cart.rpc
        async def items(user: str) -> list[str]:
            async with trio.open_nursery() as nursery:
                for item in ("book", "pen", "lamp" if user == "bob" else "cup"):
                    nursery.start_soon(microos.current_node().call, left, item)
            return []

        @self.shop.rpc
        async def order(user: str) -> None:
            with microos.span("checkout", user=user) as span:
                await microos.current_node().call(items, user)
                span.event("paid")

        self.order = order

    def __call__(self, number: int) -> list[Service]:
        return [[self.shop], [self.cart], [self.stock], [], []][number]


def test_a_failed_trace_is_complete_even_if_any_node_dies() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        with pytest.raises(RemoteError):
            await cluster[3].call(shop.order, "bob")
        await trio.sleep(4.0)
        (found,) = (await cluster[4].traces.search(failed=True, text="order")).traces
        before = await cluster[4].traces.read(found.id)
        assert set(found.services) == {"shop", "cart", "stock"}
        assert "there is no lamp" in found.error
        assert len(before.spans) == found.spans

        name = cluster[2].name
        cluster.crash(2)
        after = await cluster[4].traces.read(found.id)

        assert after.spans == before.spans
        assert after.missing == (name,)

    run_cluster(scenario, 5, services=shop)


class Exported:
    """An exporter that records what it receives."""

    def __init__(self) -> None:
        self.spans: list[Span] = []

    queued = capacity = dropped = 0

    def put(self, spans: Sequence[Span]) -> None:
        self.spans += spans

    def stop(self) -> None: ...


def test_each_span_is_exported_by_only_one_node_and_only_once() -> None:
    shop, exported = Shop(), Exported()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            node.traces._exporters = [exported]  # type: ignore[list-item]
        with pytest.raises(RemoteError):
            await cluster[0].call(shop.order, "bob")
        await trio.sleep(4.0)
        # Store the trace a second time, as a late span would.
        cluster[0].traces._schedule(exported.spans[0].trace, [])
        await trio.sleep(4.0)

        ids = [(span.node, span.id) for span in exported.spans]
        assert len(ids) == len(set(ids)) > 0

    run_cluster(scenario, 3, services=shop)


def test_other_traces_are_neither_stored_nor_exported() -> None:
    shop, exported = Shop(), Exported()
    settings = Settings.local(trace={"sample": 0.0})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            node.traces._exporters = [exported]  # type: ignore[list-item]
        await cluster[3].call(shop.order, "ann")
        (before,) = (await cluster[4].traces.search(text="order")).traces
        await trio.sleep(4.0)
        cluster.crash(3)

        assert before.spans == 0
        (rest,) = (await cluster[4].traces.search(text="order")).traces
        assert (rest.node, rest.spans) == (cluster[0].name, 0)  # Only in the callees' memory.
        assert exported.spans == []

    run_cluster(scenario, 5, services=shop, settings=settings)


def test_each_operation_is_a_span_and_is_counted() -> None:
    service = Service("shop")
    received = trio.Event()

    @service.rpc
    async def slow() -> None:
        await trio.sleep(9.0)

    @service.rpc
    async def numbers() -> AsyncIterator[int]:
        yield 1
        yield 2

    @service.on("order.placed")
    async def ship(order: str) -> None:
        received.set()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        with node._kernel.telemetry.recorder.span("span", "test") as span:
            assert [number async for number in node.call(numbers)] == [1, 2]
            with pytest.raises(UncertainError):
                await node.call(slow, timeout=0.5)
            assert await node.publish("order.placed", "o-1") == 1
            await received.wait()
            await node.config.set("limits", 7)
            async with node.sync.lock("nightly"):
                await node.kv.bucket("carts", int).put("ann", 1)
        trace = await cluster[2].traces.read(trace_id_of(span))

        found = {f"{span.kind} {span.name}": span.error.partition(":")[0] for span in trace.spans}
        assert found == {
            "span test": "",
            "call shop.numbers": "",
            "attempt shop.numbers": "",
            "handler shop.numbers": "",
            "call shop.slow": "UncertainError",
            "attempt shop.slow": "UncertainError",
            "handler shop.slow": "cancelled",
            "publish order.placed": "",
            "handler shop.ship": "",
            "config change limits": "",
            "lock nightly": "",
            "commit commit": "",
            "store put carts": "",
        }
        counted = await node.metrics.cluster("microos_handler_duration_seconds")
        for function in ("slow", "numbers", "ship"):
            name = f"shop.{function}"
            counted = await node.metrics.cluster("microos_handler_duration_seconds", endpoint=name)
            assert counted.value == 1
        published = await node.metrics.cluster(
            "microos_publish_duration_seconds", topic="order.placed"
        )
        assert published.value == 1

    run_cluster(scenario, 3, services=lambda number: [service] if number == 1 else [])


def test_callers_never_wait_while_traces_cannot_be_stored() -> None:
    shop = Shop()
    settings = Settings.local(trace={"sample": 1.0})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.partition([0, 1, 2], [3, 4])
        with pytest.raises(RemoteError):
            await cluster[0].call(shop.order, "bob")
        began = cluster.now
        await cluster[0].call(shop.order, "ann")
        assert cluster.now - began < 0.1

        await trio.sleep(10.0)
        cluster.heal()
        await trio.sleep(20.0)
        found = (await cluster[3].traces.search(text="order")).traces
        assert [trace.name for trace in found] == ["shop.order"] * 2
        cluster.crash(0)
        stored = (await cluster[3].traces.search(text="order")).traces
        assert stored == found

    run_cluster(scenario, 5, services=shop, settings=settings)


def test_stored_traces_give_way_to_the_keys_of_the_application() -> None:
    memory = 1 << 20
    settings = Settings.local(trace={"sample": 1.0, "rate": 100}, kv={"memory": memory})
    service = Service("shop")

    @service.rpc
    async def report() -> None:
        fields: dict[str, Any] = {f"field_{number}": "x" * 200 for number in range(16)}
        with microos.span("query", **fields):
            pass

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        for _ in range(300):
            await node.call(report)
            await trio.sleep(0.05)
        await trio.sleep(5.0)
        assert node.kv.statistics().bytes_kept > memory // 2

        sessions = {f"user-{number}": bytes(10_000) for number in range(60)}
        for user, session in sessions.items():
            await node.kv.bucket("sessions", bytes).put(user, session)

        assert await node.kv.bucket("sessions", bytes).get_many(sessions) == sessions

    run_cluster(scenario, 3, services=lambda _: [service], settings=settings)


def test_search_selects_and_returns_the_newest_first() -> None:
    service = Service("shop")

    @service.rpc
    async def wait(seconds: float) -> None:
        await trio.sleep(seconds)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for seconds in (0.1, 2.0, 0.3, 0.4):
            await cluster[1].call(wait, seconds)
        await trio.sleep(3.0)

        async def took(**query: Any) -> list[float]:
            found = (await cluster[2].traces.search(text="wait", **query)).traces
            return [round(trace.duration, 1) for trace in found]

        assert await took() == [0.4, 0.3, 2.0, 0.1]
        assert await took(limit=2) == [0.4, 0.3]
        assert await took(slower=0.35) == [0.4, 2.0]
        assert await took(service="shop", failed=True) == []
        assert await took(service="shpo") == []
        second = (await cluster[2].traces.search(text="wait", limit=2)).traces[1]
        assert await took(until=second.time) == [0.3, 2.0, 0.1]
        assert await took(since=second.time) == [0.4, 0.3]
        with pytest.raises(ValueError, match="limit must be between 1 and 200, got 0"):
            await cluster[2].traces.search(limit=0)
        with pytest.raises(ValueError, match="expected a trace ID of 32 hex digits"):
            await cluster[2].traces.read("12")

        (slow,) = (await cluster[2].traces.search(slower=1.0)).traces
        assert slow.spans == 3
        await cluster[2].traces.delete(slow.id)
        assert await took() == [0.4, 0.3, 0.1]
        assert (await cluster[1].traces.read(slow.id)).spans == []

    run_cluster(scenario, 3, services=lambda number: [service] if number == 0 else [])


def test_the_spans_of_a_node_that_stops_are_stored() -> None:
    shop = Shop()
    settings = Settings.local(trace={"sample": 1.0})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[3].wait_ready()
        for user in ("ann", "eve"):
            with cluster[3]._kernel.telemetry.recorder.span("span", f"job {user}"):
                await cluster[3].call(shop.order, user)
        await cluster.stop(3)
        await trio.sleep(4.0)

        found = (await cluster[4].traces.search(text="job")).traces
        assert [(trace.name, trace.spans) for trace in found] == [("job eve", 17), ("job ann", 17)]

    run_cluster(scenario, 5, services=shop, settings=settings)


def test_a_stopping_node_hands_over_traces_in_two_ways_concurrently() -> None:
    settings = Settings.local(trace={"sample": 1.0})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].wait_ready()
        for number in range(5):
            with cluster[0]._kernel.telemetry.recorder.span("span", f"job {number}"):
                pass
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster[0].traces._leave)
            await cluster.sleep(0.0001)  # The primary hasn't responded yet.
            cluster[0].traces._span_sender.send()
        await trio.sleep(4.0)
        cluster.crash(0)  # It holds the traces in memory too.

        found = (await cluster[1].traces.search(text="job")).traces
        assert {trace.name for trace in found} == {f"job {number}" for number in range(5)}

    run_cluster(scenario, 3, settings=settings)


@pytest.mark.system
def test_stored_traces_are_found_after_a_rolling_restart() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        with pytest.raises(RemoteError):
            await cluster[3].call(shop.order, "bob")
        await trio.sleep(4.0)
        for number in range(5):
            await cluster.stop(number)
            cluster.start(number)
            await cluster.machines[number].opened.wait()
            await cluster[number].wait_ready()
            await trio.sleep(3.0)

        (found,) = (await cluster[4].traces.search(failed=True, text="order")).traces
        assert len((await cluster[4].traces.read(found.id)).spans) == found.spans

    run_cluster(scenario, 5, services=shop)


def test_a_long_running_trace_is_stored_while_in_progress() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[3].wait_ready()
        recorders = [node._kernel.telemetry.recorder for node in cluster.nodes]
        worker = recorders[0].span("span", "worker")
        caller = RemoteParent(worker.trace.id, worker.id, is_sampled=False)
        for number in range(50):  # Every node queries it in turn.
            with suppress(OSError), recorders[number % 5].received("span", "job", caller):
                raise OSError("the disk is full")
            await trio.sleep(0.2)
        cluster.crash(0)

        assert len((await cluster[4].traces.read(trace_id_of(worker))).spans) > 45

    run_cluster(scenario, 5, services=shop)


def test_traces_that_cannot_be_stored_cause_no_further_ones() -> None:
    """Storing a trace writes to the store, and a failed write would be a trace to store."""
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].wait_ready()
        with pytest.raises(RemoteError):
            await cluster[0].call(shop.order, "bob")
        cluster.crash(1)
        cluster.crash(2)
        await trio.sleep(180.0)

        assert cluster[0].statistics().counters["traces.lost"] == 1
        assert cluster[0]._kernel.telemetry.recorder.retained == {}

    run_cluster(scenario, 3, services=shop)


def test_expired_traces_are_not_found() -> None:
    shop = Shop()
    settings = Settings.local(trace={"sample": 1.0, "ttl": 20.0})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[3].call(shop.order, "ann")
        await trio.sleep(4.0)
        cluster.crash(3)
        assert len((await cluster[4].traces.search(text="order")).traces) == 1
        await trio.sleep(20.0)
        assert (await cluster[4].traces.search(text="order")).traces == []

    run_cluster(scenario, 5, services=shop, settings=settings)


def test_a_request_that_succeeds_after_a_failed_attempt_has_not_failed() -> None:
    work = Work(1, 2)
    work.declining[1] = fail_unavailable
    settings = Settings.local(trace={"sample": 0.0})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await work.wait_until_known(cluster)
        for number in range(8):
            await cluster[0].call(AGAIN, number)
        await trio.sleep(4.0)

        traces = (await cluster[2].traces.search(text="again")).traces
        tried = [trace for trace in traces if trace.spans]  # A failed attempt is worth storing.
        assert len(traces) == 8
        assert 0 < len(tried) < 8
        assert (await cluster[2].traces.search(text="again", failed=True)).traces == []
        spans = (await cluster[2].traces.read(tried[0].id)).spans
        attempts = [bool(span.error) for span in spans if span.kind == "attempt"]
        assert attempts == [True, False]

    run_cluster(scenario, 3, services=work, middleware=[work.middleware], settings=settings)


def test_a_trace_is_not_exported_from_the_thread_of_its_node() -> None:
    shop = Shop()
    senders: set[threading.Thread] = set()

    def send(spans: Sequence[Span]) -> None:
        senders.add(threading.current_thread())

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            node.traces._exporters = [exporter]
        with pytest.raises(RemoteError):
            await cluster[0].call(shop.order, "bob")
        await trio.sleep(4.0)

    exporter = start_exporter("http://zipkin", send, lambda source, diagnostic: None)
    try:
        run_cluster(scenario, 3, services=shop)
    finally:
        exporter.stop()
        exporter._thread.join()

    assert senders == {exporter._thread}
