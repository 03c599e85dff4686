"""Middleware: ordering, kinds and capabilities."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from microos.errors import UnavailableError
from microos.router import OutgoingCall, compose, middleware
from microos.router._calls.middleware import CallMiddleware, Proceed, filter_middleware
from microos.rpc.messages import ResponseFrame
from tests.unit.router.fake import (
    LOAD,
    Endpoint,
    FakeKernel,
    Sent,
    connection_refused,
    raises,
    router_on,
)

SHOP = Endpoint()


def tracing(name: str, log: list[str]) -> CallMiddleware:
    async def trace(call: OutgoingCall, proceed: Proceed) -> Any:
        where = "none" if call.instance is None else call.instance.name
        log.append(f"{name} {call.attempt} {where}")
        try:
            return await proceed(call)
        finally:
            log.append(f"{name} done")

    return trace


async def test_the_first_middleware_is_the_outermost(autojump_clock: MockClock) -> None:
    log: list[str] = []

    def step(name: str) -> Callable[[str, Callable[[str], Awaitable[str]]], Awaitable[str]]:
        async def run(text: str, proceed: Callable[[str], Awaitable[str]]) -> str:
            log.append(name)
            return f"{name}({await proceed(text)})"

        return run

    async def innermost(text: str) -> str:
        return text

    assert await compose([step("a"), step("b")], innermost)("x") == "a(b(x))"
    assert log == ["a", "b"]


def test_without_middleware_compose_returns_the_function_itself() -> None:
    async def innermost(text: str) -> str:
        return text

    assert compose([], innermost) is innermost


def test_the_decorator_restricts_the_kinds() -> None:
    @middleware("attempt", "handler")
    def marked(call: object) -> None: ...

    def plain(call: object) -> None: ...

    assert filter_middleware("call", [marked, plain]) == (plain,)
    assert filter_middleware("attempt", [marked, plain]) == (marked, plain)
    assert filter_middleware("handler", [plain, marked]) == (plain, marked)


@pytest.mark.parametrize("kinds", [(), ("stream",), ("call", "atempt")])
def test_an_unknown_kind_is_rejected(kinds: tuple[str, ...]) -> None:
    with pytest.raises(ValueError, match="call, attempt, handler"):
        middleware(*kinds)


async def test_call_middleware_runs_once_and_attempt_middleware_per_attempt(
    autojump_clock: MockClock,
) -> None:
    kernel, log = FakeKernel(range(1, 3)), list[str]()

    async def fails_at_first(sent: Sent) -> ResponseFrame:
        if sent.attempt == 1:
            raise connection_refused()
        return ResponseFrame(1, LOAD, 0, sent.body)

    kernel.default = fails_at_first
    call_level = [middleware("call")(tracing(name, log)) for name in ("outer", "inner")]
    attempt_level = [middleware("attempt")(tracing(name, log)) for name in ("first", "second")]
    router = router_on(kernel, *attempt_level, *call_level)

    assert await router._routing.call(SHOP, ("hat",)) == "hat"

    one, two = (f"node-{int(sent.node_id, 16)}" for sent in kernel.sent)
    assert one != two
    assert log == [
        *("outer 0 none", "inner 0 none"),
        *(f"first 1 {one}", f"second 1 {one}", "second done", "first done"),
        *(f"first 2 {two}", f"second 2 {two}", "second done", "first done"),
        *("inner done", "outer done"),
    ]


async def test_middleware_without_the_decorator_wraps_calls_and_attempts(
    autojump_clock: MockClock,
) -> None:
    kernel, log = FakeKernel(range(1, 2)), list[str]()
    router = router_on(kernel, tracing("both", log))

    await router._routing.call(SHOP, ("hat",))

    assert log == ["both 0 none", "both 1 node-1", "both done", "both done"]


async def test_metadata_set_by_middleware_is_sent_with_its_call_only(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))

    @middleware("call")
    async def tenant(call: OutgoingCall, proceed: Proceed) -> Any:
        if call.arguments == ("hat",):
            call.metadata["tenant"] = "7"
        return await proceed(call)

    @middleware("attempt")
    async def numbered(call: OutgoingCall, proceed: Proceed) -> Any:
        call.metadata["attempt"] = str(call.attempt)
        return await proceed(call)

    router = router_on(kernel, tenant, numbered)
    await router._routing.call(SHOP, ("hat",))
    await router._routing.call(SHOP, ("tie",))

    assert [sent.metadata for sent in kernel.sent] == [
        {"tenant": "7", "attempt": "1"},
        {"attempt": "1"},
    ]


async def test_middleware_may_return_a_result_without_a_call(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(0))

    @middleware("call")
    async def cached(call: OutgoingCall, proceed: Proceed) -> Any:
        return "from the cache"

    contract = Endpoint()
    router = router_on(kernel, cached)

    assert await router._routing.call(contract, ("hat",)) == "from the cache"
    assert contract.encoded == 0
    assert kernel.sent == []


async def test_an_attempt_short_circuited_by_middleware_leaves_no_state(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))

    @middleware("attempt")
    async def canned(call: OutgoingCall, proceed: Proceed) -> Any:
        return f"by {call.instance.name if call.instance else ''}"

    router = router_on(kernel, canned)

    assert await router._routing.call(SHOP, ("hat",)) == "by node-1"
    assert router.statistics().instances[0].in_flight == 0
    router._routing.check()


async def test_an_exception_of_middleware_ends_the_call(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))

    @middleware("call")
    async def never(call: OutgoingCall, proceed: Proceed) -> Any:
        raise PermissionError("not on Sundays")

    router = router_on(kernel, never)

    with pytest.raises(PermissionError, match="not on Sundays"):
        await router._routing.call(SHOP, ("hat",))
    assert kernel.sent == []
    assert router.statistics().endpoints[0].error == 1


async def test_middleware_may_proceed_twice(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 3))

    @middleware("call")
    async def twice(call: OutgoingCall, proceed: Proceed) -> Any:
        return await proceed(call), await proceed(call)

    router = router_on(kernel, twice)

    assert await router._routing.call(SHOP, ("hat",)) == ("hat", "hat")
    assert [sent.attempt for sent in kernel.sent] == [1, 2]
    assert router.statistics().endpoints[0].calls == 1


@pytest.mark.parametrize("kind", ["call", "attempt"])
async def test_middleware_may_proceed_twice_concurrently(
    kind: str, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 6))

    @middleware(kind)
    async def both(call: OutgoingCall, proceed: Proceed) -> Any:
        results = []

        async def one() -> None:
            results.append(await proceed(call))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(one)
            nursery.start_soon(one)
        return results

    router = router_on(kernel, both)

    assert await router._routing.call(SHOP, ("hat",)) == ["hat", "hat"]
    assert sum(instance.in_flight for instance in router.statistics().instances) == 0
    router._routing.check()


async def test_concurrent_attempts_go_to_the_instances_picked_for_them(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 3))

    @middleware("call")
    async def both(call: OutgoingCall, proceed: Proceed) -> Any:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(proceed, call)
            nursery.start_soon(proceed, call)

    @middleware("attempt")
    async def slowly(call: OutgoingCall, proceed: Proceed) -> Any:
        await trio.sleep(0.1)
        return await proceed(call)

    await router_on(kernel, both, slowly)._routing.call(SHOP, ("hat",))

    assert len({sent.node_id for sent in kernel.sent}) == 2


async def test_middleware_may_replace_the_error_at_the_deadline(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))

    async def late(sent: Sent) -> ResponseFrame:
        await trio.sleep_until(sent.deadline + 0.009)
        raise UnavailableError("late", reason="deadline")

    kernel.default = late

    @middleware("call")
    async def fallback(call: OutgoingCall, proceed: Proceed) -> Any:
        try:
            return await proceed(call)
        except UnavailableError:
            return "stale"

    router = router_on(kernel, fallback)

    assert await router._routing.call(SHOP, ("hat",), timeout=1.0) == "stale"


@pytest.mark.parametrize(("kind", "error"), [("call", "Unavailable"), ("attempt", "Uncertain")])
async def test_middleware_that_hangs_is_cancelled_at_the_deadline(
    kind: str, error: str, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 2))

    @middleware(kind)
    async def stuck(call: OutgoingCall, proceed: Proceed) -> Any:
        await trio.sleep_forever()

    router = router_on(kernel, stuck)
    began = trio.current_time()

    with pytest.raises(Exception, match="timed out in middleware") as caught:
        await router._routing.call(SHOP, ("hat",), timeout=1.0)

    assert type(caught.value).__name__ == f"{error}Error"
    assert trio.current_time() - began <= 1.021
    router._routing.check()


async def test_the_breaker_counts_errors_that_middleware_hides(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)

    @middleware("attempt")
    async def hide(call: OutgoingCall, proceed: Proceed) -> Any:
        try:
            return await proceed(call)
        except UnavailableError:
            return "fine"

    router = router_on(kernel, hide)
    for _ in range(5):
        assert await router._routing.call(SHOP, ("hat",)) == "fine"

    assert router.statistics().instances[0].breakers == {"shop.buy": "open"}
