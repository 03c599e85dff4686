"""Finding the evidence of a failure, in simulated clusters."""

from contextlib import suppress
from typing import Any

import pytest
import trio

import microos
from microos._base import limits
from microos._base.telemetry.span import Span
from microos.errors import (
    MicroosError,
    RejectedError,
    RemoteError,
    UnavailableError,
)
from microos.service._service import Service
from microos.settings import Settings
from microos.trace import span_tree
from microos.trace._search import TraceIndex, digest_of
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.spans import trace_id_of

pytestmark = [pytest.mark.sim]

UNSAMPLED = Settings.local(trace={"sample": 0.0})


async def search(cluster: Cluster, **filters: Any) -> list[str]:
    found = await cluster[0].traces.search(**filters)
    return [f"{trace.name} {trace.status}" for trace in found.traces]


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0, 2], ids=["buffered", "stored"])
def test_each_filter_matches_any_span_before_the_limit_applies(rate: int) -> None:
    shop, bank = Service("shop"), Service("bank")

    @bank.rpc
    async def charge(card: str) -> None:
        with microos.span("Authorize", card=card) as span:
            span.keep()
            await trio.sleep(0.3)
            raise OSError("the acquirer is down")

    @shop.rpc
    async def order() -> None:
        with suppress(RemoteError):
            await microos.current_node().call(charge, "visa-77")

    @shop.rpc
    async def reject() -> None:
        raise RejectedError("out of stock")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        recorder = cluster[0]._kernel.telemetry.recorder
        with recorder.span("span", "checkout", {"order": "o-4711"}) as span:
            await cluster[0].call(order)
        for _ in range(250):
            with suppress(RejectedError):
                await cluster[0].call(reject)
        await trio.sleep(4.0)
        trace = await cluster[0].traces.read(trace_id_of(span))
        if rate:
            for node in cluster.nodes:
                node._kernel.telemetry.recorder.forget(trace.id)
        texts = [trace.id, trace.id[:8].upper(), *(each.id for each in trace.spans)]
        texts += ["authorize", "bank", "visa", "card=visa-77 order=o-4711", "acquirer is"]
        matching: list[dict[str, Any]] = [
            *({"text": text} for text in texts),
            {"failed": True},
            {"service": "bank", "node": cluster[2].name, "slower": 0.25},
            {"service": "bank", "text": "o-4711"},
            {"node": cluster[2].name, "slower": 0.25, "text": "checkout", "failed": True},
        ]
        for filters in matching:
            assert await search(cluster, limit=1, **filters) == ["checkout failed"], filters
        for text in ("card=visa", "order=visa-77", trace.id[1:9]):
            assert await search(cluster, text=text) == []
        assert await search(cluster, node=cluster[2].name, slower=0.5) == []
        # This node only waited for the bank, so it isn't a slow instance of it.
        assert await search(cluster, service="bank", node=cluster[1].name, slower=0.25) == []
        assert await search(cluster, limit=200) == ["shop.reject rejected"] * 200

    settings = Settings.local(trace={"sample": 0.0, "rate": rate})
    run_cluster(scenario, 3, services=lambda n: [[], [shop], [bank]][n], settings=settings)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.0, 3.0], ids=["retry", "hedge"])
def test_a_call_that_succeeds_on_another_instance_has_not_failed(delay: float) -> None:
    bank, attempts = Service("bank"), []

    @bank.rpc(idempotent=True)
    async def balance() -> None:
        attempts.append(1)
        if len(attempts) == 1:
            await trio.sleep(delay)
            raise UnavailableError("busy")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].call(balance)
        for _ in ("buffered", "stored"):
            assert await search(cluster, text="balance") == ["bank.balance ok"]
            assert await search(cluster, failed=True) == []
            await trio.sleep(4.0)

        (found,) = (await cluster[0].traces.search(text="balance")).traces
        rows = span_tree((await cluster[0].traces.read(found.id)).spans)
        first = "cancelled" if delay else "retried"
        assert [row.status for row in rows] == ["ok", first, first, "ok", "ok"]

    run_cluster(scenario, 3, services=lambda n: [bank] * (n > 0), settings=UNSAMPLED)


@pytest.mark.slow
def test_event_handlers_that_fail_long_after_the_request_are_found() -> None:
    mail = Service("mail")

    @mail.on("order.placed", group="mail", durable=True, start="earliest", timeout=2.0)
    async def send(order: int) -> None:
        if order:
            await trio.sleep_forever()
        raise LookupError("no address")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.stop(2)
        payloads = {"raises": 0, "hangs": 1, "malformed": "one"}
        for id, payload in payloads.items():
            with cluster[0]._kernel.telemetry.recorder.span("span", f"order {payload}"):
                await cluster[0].events.topic("order.placed").publish(payload, id=id)
        await trio.sleep(20.0)
        since = cluster[0]._kernel.runtime.clock.wall() - 1.0
        cluster.start(2)
        await trio.sleep(10.0)
        cluster.crash(2)

        for id, payload in payloads.items():
            found = await search(cluster, failed=True, text=f"event_id={id}", since=since)
            assert found == [f"order {payload} failed"]
        (trace,) = (await cluster[1].traces.search(service="mail", text="raises")).traces
        assert "no address" in trace.error
        spans = (await cluster[1].traces.read(trace.id)).spans
        assert any("in send\n" in span.traceback for span in spans)

    run_cluster(scenario, 3, services=lambda n: [mail] * (n == 2), settings=UNSAMPLED)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.0, 1.2])
def test_tracebacks_survive_the_shutdown_of_the_node_that_should_store_them(delay: float) -> None:
    bank = Service("bank")

    @bank.rpc
    async def charge() -> None:
        raise OSError("the acquirer is down")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[2].wait_ready()
        for _ in range(10):
            with suppress(MicroosError):
                await cluster[2].call(charge)
        await trio.sleep(delay)
        await cluster.stop(2)
        await trio.sleep(4.0)

        found = (await cluster[0].traces.search(failed=True, text="acquirer")).traces
        assert len(found) == 10
        for trace in found:
            spans = (await cluster[1].traces.read(trace.id)).spans
            assert any("in charge\n" in span.traceback for span in spans)

    run_cluster(scenario, 3, services=lambda n: [bank] * (n == 2), settings=UNSAMPLED)


def test_a_noisy_error_does_not_evict_a_rare_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TRACE_INDEX_SIZE", 10)
    monkeypatch.setattr(limits, "TRACE_INDEX_BACKFILL", 2)
    index, ids = TraceIndex(), [f"{number:032x}" for number in range(50)]

    for number, id in enumerate(ids):
        error = f"OSError: {number}" if number else "KeyError: rare"
        span = Span(id, "1", "span", "work", "n", "", 1.0, 1.0, error=error)
        index.add(digest_of([span], is_stored=True), 0.0)

    assert list(index.entries) == [ids[0], *ids[-9:]]
    assert [digest.id for digest in index.backfill()] == [ids[0], ids[-1]]
