"""Acceptance tests for streaming RPC on simulated clusters."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
import trio

import microos
from microos.errors import (
    LimitError,
    OverloadedError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    UncertainError,
)
from microos.settings import RpcSettings, Settings
from tests.support.log_events import is_logged
from tests.support.scenarios.streams import Feed, Line, numbers
from tests.support.scenarios.work import names, running_handlers
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits

pytestmark = [pytest.mark.sim, pytest.mark.slow]

ITEM_MAX = 16 * 1024 * 1024 + 32 * 1024
BATCH_ITEMS = 1024
WINDOW_ITEMS = 4096
"""How far a producer may be ahead of its reader, apart from the batches in transit."""

ROUND_TRIP_MAX = 0.05
"""An upper bound on the round-trip time, in seconds."""


def run(
    scenario: Callable[[Cluster, Feed], Awaitable[None]],
    *,
    settings: Settings | None = None,
) -> Cluster:
    """Run a scenario on two nodes. Node 1 serves `feed`."""
    feed = Feed()

    async def started(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: names(cluster, 0, "feed") == {"n1"}, 5.0)
        await scenario(cluster, feed)
        cluster.check_invariants()

    return run_cluster(
        started,
        2,
        settings=settings or Settings.local(),
        services=lambda number: (feed.service,) if number == 1 else (),
    )


@pytest.mark.guarantee("calls", "Streams")
def test_streams_longer_than_their_window_arrive_in_order() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        for caller in (0, 1):
            node = cluster[caller]
            lines = [line async for line in node.call(feed.count, 10_000)]
            assert lines == [Line(number, f"line {number}") for number in range(10_000)]
            assert await node.call(feed.total, 5, numbers(10_000)) == 5 + sum(range(10_000))

    run(scenario)


@pytest.mark.parametrize("how", ["break", "block", "cancelled"])
def test_handler_stops_within_a_round_trip_after_its_stream_is_closed(how: str) -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        node = cluster[0]
        if how == "break":
            async for _ in node.call(feed.count, 10**9):
                break
        elif how == "block":
            async with node.call(feed.count, 10**9) as lines:
                assert (await anext(lines)).number == 0
        else:
            with trio.move_on_after(0.2):
                async for _ in node.call(feed.count, 10**9):
                    await trio.sleep(1e-4)
        await cluster.wait_until(lambda: feed.ended == ["count"], ROUND_TRIP_MAX)

    run(scenario)


@pytest.mark.guarantee("calls", "Streams")
def test_slow_reader_applies_backpressure_only_to_its_producer() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        node = cluster[0]
        async with node.call(feed.count, 10**9) as slow:
            await anext(slow)
            await cluster.sleep(1.0)
            yielded = feed.yielded
            assert yielded <= WINDOW_ITEMS + 4 * BATCH_ITEMS
            start_time = cluster.now
            assert await node.call(feed.total, 0, numbers(5000)) == sum(range(5000))
            assert cluster.now - start_time < 1.0
            assert feed.yielded == yielded

            for _ in range(yielded):
                await anext(slow)
            assert feed.yielded > yielded

    run(scenario)


def test_items_arrive_while_the_producer_waits() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        start_time = cluster.now
        async for number in cluster[0].call(feed.tick):
            assert cluster.now - start_time <= 0.5 * number + ROUND_TRIP_MAX
            if number == 50:
                break

    run(scenario)


@pytest.mark.guarantee("calls", "Streams")
def test_producer_error_is_raised_after_the_preceding_items() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        got = []
        with pytest.raises(RemoteError, match=r"feed\.fail: .*LookupError: no more lines"):
            async for number in cluster[0].call(feed.fail, 3000):
                got.append(number)
        assert got == list(range(3000))

        async def broken() -> AsyncIterator[int]:
            yield 1
            raise ZeroDivisionError("of the caller")

        with pytest.raises(ZeroDivisionError, match="of the caller"):
            await cluster[0].call(feed.total, 0, broken())
        assert feed.received[0] == 1
        assert "feed.total" in str(feed.received[1])
        assert "ZeroDivisionError" in str(feed.received[1])

    cluster = run(scenario)

    assert (
        len([note for note in cluster.notes if is_logged(note.what, "service.handler_failed")]) == 1
    )


def test_handler_that_fails_after_its_stream_was_closed_is_reported() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        async with cluster[0].call(feed.fail, 3000) as items:
            await anext(items)
            await cluster.sleep(1.0)
        await cluster.sleep(1.0)

    cluster = run(scenario)

    assert (
        len([note for note in cluster.notes if is_logged(note.what, "service.handler_failed")]) == 1
    )


def test_stream_of_a_stopped_node_fails_and_can_be_closed() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        node = cluster[0]
        await cluster.stop(0)
        items = node.call(feed.tick)
        with pytest.raises(UncertainError, match="this node has stopped"):
            await anext(items)
        await items.aclose()

    run(scenario)


@pytest.mark.guarantee("calls", "Payload limits")
def test_item_above_the_limit_ends_only_its_stream() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        node = cluster[0]
        sizes = []
        with pytest.raises(RemoteError, match=r"feed\.grow: stream item size \(168"):
            async for body in node.call(feed.grow, [5, ITEM_MAX]):
                sizes.append(len(body))
        assert sizes == [5]

        async def bodies() -> AsyncIterator[bytes]:
            yield bytes(ITEM_MAX)

        with pytest.raises(LimitError, match=r"feed\.echo: stream item size"):
            async for _ in node.call(feed.echo, bodies()):
                pass
        assert await node.call(feed.total, 1, numbers(3)) == 4

    run(scenario)


@pytest.mark.guarantee("errors", "Failures after a handler has started")
def test_item_of_the_wrong_type_is_rejected_after_the_preceding_items() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        node = cluster[0]

        async def mixed() -> AsyncIterator[object]:
            yield 1
            yield "two"

        total = microos.remote("feed.total", returns=int)
        with pytest.raises(
            RejectedError, match=r"feed\.total: request stream item 2 .* declared type int"
        ):
            await node.call(total, 0, mixed())
        assert feed.received[0] == 1

        wrong = microos.remote("feed.fail", yields=str)
        with pytest.raises(
            RemoteProtocolError, match=r"feed\.fail: stream item 1 .* declared type str"
        ):
            await anext(node.call(wrong, 3))
        await cluster.wait_until(lambda: not running_handlers(cluster[1]), ROUND_TRIP_MAX)

    run(scenario)


def test_reader_that_stops_reading_ends_its_stream_with_an_error() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        async with cluster[0].call(feed.count, 10**6) as lines:
            await anext(lines)
            await cluster.sleep(30.0)
            assert feed.ended == ["count"]
            with pytest.raises(
                UncertainError, match=r"feed\.count: .* has not read from the stream"
            ):
                async for _ in lines:
                    pass

    run(scenario, settings=Settings.local(rpc=RpcSettings(idle=20.0)))


def test_deadline_ends_a_stream() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        start_time, got = cluster.now, []
        with pytest.raises(UncertainError, match=r"feed\.tick: node 'n1' did not .* within 1.8 s"):
            async for number in cluster[0].call(feed.tick, timeout=1.8):
                got.append(number)
        assert got == [0, 1, 2, 3]
        assert cluster.now - start_time < 1.9

    run(scenario)


@pytest.mark.guarantee("calls", "Streams")
@pytest.mark.parametrize("silent", [False, True], ids=["reset", "silent"])
def test_crash_of_the_producer_ends_its_streams(silent: bool) -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        got = []
        with pytest.raises(UncertainError, match=r"feed\.tick"):
            async for number in cluster[0].call(feed.tick):
                got.append(number)
                if number == 3:
                    cluster.crash(1, silent=silent)
        assert got[:4] == [0, 1, 2, 3]
        assert cluster.now < 60.0

    run(scenario)


def test_call_that_sends_a_stream_has_no_time_limit_by_default() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        async def slow() -> AsyncIterator[int]:
            for number in range(20):
                await trio.sleep(1.0)
                yield number

        assert await cluster[0].call(feed.total, 0, slow()) == sum(range(20))
        remote = microos.remote("feed.total", returns=int)
        assert await cluster[0].call(remote, 0, slow()) == sum(range(20))

    run(scenario)


def test_stream_timeout_after_the_first_items_does_not_count_against_the_instance() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        for _ in range(40):
            with pytest.raises(UncertainError, match="did not respond within"):
                async for _ in cluster[0].call(feed.tick, timeout=0.7):
                    pass
            assert not any(i.suspect for i in cluster[0].router.statistics().instances)

    run(scenario)


@pytest.mark.guarantee("backpressure", "Callers wait")
def test_open_streams_leave_room_for_calls_and_do_not_make_their_instance_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    streams_max = 40
    set_limits(monkeypatch, STREAMS_MAX=streams_max, RPC_CALLS_MAX=20)

    async def scenario(cluster: Cluster, feed: Feed) -> None:
        node = cluster[0]
        async with AsyncExitStack() as stack:
            for _ in range(streams_max):
                stream = await stack.enter_async_context(node.call(feed.tick))
                assert await anext(stream) == 0
            assert not any(instance.suspect for instance in node.router.statistics().instances)
            with pytest.raises(OverloadedError, match="timed out while queued"):
                await anext(node.call(feed.tick, timeout=0.5))
            health = microos.remote("microos.health", returns=str)
            assert [await node.call(health, node="n1") for _ in range(20)] == [""] * 20
            async with node.call(feed.tick) as waiting:
                await cluster.sleep(0.5)
                await stack.aclose()
                assert await anext(waiting) == 0

    run(scenario)


def test_shielded_handler_learns_that_its_call_was_cancelled() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        async def endless() -> AsyncIterator[int]:
            yield 1
            await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster[0].call, feed.guard, endless())
            await cluster.sleep(1.0)
            nursery.cancel_scope.cancel()
        await cluster.wait_until(lambda: feed.ended == ["guard"], ROUND_TRIP_MAX)

    run(scenario)


def test_invalid_response_metadata_fails_only_its_call() -> None:
    async def scenario(cluster: Cluster, feed: Feed) -> None:
        with pytest.raises(RemoteError, match=r"metadata keys and values must be .* strings"):
            await cluster[0].call(feed.annotate)
        assert await cluster[0].call(feed.total, 1, numbers(3)) == 4

    run(scenario)
