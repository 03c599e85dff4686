"""`node.router`: policies by pattern, statistics, and cleanup of stale state."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from microos._base import limits
from microos.errors import LimitError, NoMemberError, RejectedError, UnavailableError
from microos.gossip.members import MemberState
from microos.integrations._frameworks import public_response
from microos.router import Breaker, Policy, Retry
from microos.router._choice import record_status
from tests.unit.router.fake import (
    Endpoint,
    FakeKernel,
    connection_refused,
    hangs,
    node,
    raises,
    responds,
    router_on,
)

BUY = Endpoint()


def attempts(count: int) -> Policy:
    return Policy(retry=Retry(attempts=count), breaker=None)


async def attempts_of(name: str, *patterns: tuple[str, int]) -> int:
    """Return the number of attempts of a failing call under these policies."""
    kernel = FakeKernel(range(1, 10), service=name.rpartition(".")[0])
    kernel.default = raises(connection_refused)
    router = router_on(kernel)
    for pattern, count in patterns:
        router.apply(pattern, attempts(count))
    with pytest.raises(UnavailableError):
        await router._routing.call(Endpoint(name), ())
    return len(kernel.sent)


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        ((), 3),
        ((("*", 1),), 1),
        ((("shop.*", 2), ("*", 1)), 2),
        ((("shop.buy", 4), ("shop.*", 2), ("*", 1)), 4),
        ((("other.*", 1), ("shop.sell", 1), ("sho.*", 1)), 3),
        ((("shop.*", 2), ("shop.*", 5)), 5),
    ],
)
async def test_the_most_specific_pattern_wins_and_the_later_among_equals(
    patterns: tuple[tuple[str, int], ...], expected: int, autojump_clock: MockClock
) -> None:
    assert await attempts_of("shop.buy", *patterns) == expected


async def test_the_last_dot_separates_service_and_function(autojump_clock: MockClock) -> None:
    assert await attempts_of("eu.shop.buy", ("eu.shop.*", 2), ("eu.*", 1)) == 2


@pytest.mark.parametrize(
    "pattern", ["", "shop", "shop.", ".buy", "*.buy", "**", "shop.b*", "*.*", "s*.buy"]
)
def test_an_invalid_pattern_is_rejected(pattern: str) -> None:
    with pytest.raises(ValueError, match=r"use SERVICE\.FUNCTION"):
        router_on(FakeKernel(range(0))).apply(pattern, Policy())


def test_an_invalid_policy_is_rejected() -> None:
    with pytest.raises(TypeError, match="must be a Policy"):
        router_on(FakeKernel(range(0))).apply("*", Retry())  # type: ignore[arg-type]


def test_the_number_of_policies_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ROUTER_POLICIES", 3)
    router = router_on(FakeKernel(range(0)))
    router.apply("a.*", Policy())
    router.apply("b.*", Policy())

    router.apply("b.*", attempts(1))
    with pytest.raises(LimitError):
        router.apply("c.*", Policy())


async def test_a_policy_applies_to_new_calls(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 10))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=attempts(2))

    for _ in range(2):
        with pytest.raises(UnavailableError):
            await router._routing.call(BUY, ())
        router.apply("shop.*", attempts(1))

    assert len(kernel.sent) == 3


async def test_only_a_changed_breaker_policy_resets_the_breakers(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(retry=None))
    for _ in range(5):
        with pytest.raises(UnavailableError):
            await router._routing.call(BUY, ())

    def state() -> Any:
        return router.statistics().instances[0].breakers

    router.apply("shop.buy", Policy(retry=Retry()))
    assert state() == {"shop.buy": "open"}
    router.apply("shop.buy", Policy(breaker=Breaker(consecutive=9)))
    assert state() == {}
    router.apply("shop.buy", Policy(breaker=None))
    assert state() == {}
    router._routing.check()


async def test_the_breaker_may_be_replaced_during_a_call(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))
    router = router_on(kernel)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(router._routing.call, BUY, ("hat",))
        await trio.sleep(0.005)
        router.apply("*", Policy(breaker=Breaker(trial_calls=2)))

    router._routing.check()


async def test_statistics_have_calls_and_the_state_of_each_instance(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 4))
    kernel.scripts[node(2)] = hangs
    router = router_on(kernel)

    async with trio.open_nursery() as nursery:
        for _ in range(30):
            nursery.start_soon(router._routing.call, BUY, ("hat",))
            await trio.sleep(0.02)
        (endpoint,) = router.statistics().endpoints
        instances = router.statistics().instances
        nursery.cancel_scope.cancel()

    assert (endpoint.endpoint, endpoint.calls, endpoint.error) == ("shop.buy", 30, 0)
    assert endpoint.success == endpoint.calls - instances[1].in_flight
    assert [instance.node for instance in instances] == [node(1), node(2), node(3)]
    assert [instance.suspect for instance in instances] == [False, True, False]
    assert [instance.in_flight > 0 for instance in instances] == [False, True, False]
    assert all(instance.breakers == {"shop.buy": "closed"} for instance in instances)
    assert all(instance.in_flight == 0 for instance in router.statistics().instances)


async def test_every_live_node_counts_as_a_caller(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 4))
    router = router_on(kernel)
    await router._routing.call(BUY, ("hat",))
    pool = router._routing._services["shop"].balancer
    assert pool.callers == 3

    for number in range(4, 11):
        kernel.join(number, service="other")
    kernel.join(11, state=MemberState.DEAD)

    assert pool.callers == 10
    for number in range(1, 11):
        kernel.leave(number)
    assert pool.callers == 1


async def test_the_state_of_an_instance_is_removed_when_it_leaves(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 3))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(retry=None))
    for _ in range(20):
        with pytest.raises(UnavailableError):
            await router._routing.call(BUY, ())

    kernel.leave(1)
    router._routing.check()
    assert [instance.node for instance in router.statistics().instances] == [node(2)]
    kernel.join(1)

    first, second = router.statistics().instances
    assert first.breakers == {}
    assert not first.suspect
    assert second.breakers == {"shop.buy": "open"}


async def test_an_instance_may_leave_during_a_call(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))
    router = router_on(kernel)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(router._routing.call, BUY, ("hat",))
        await trio.sleep(0.005)
        kernel.leave(1)
        router._routing.check()
        kernel.join(1)
        router._routing.check()

    router._routing.check()
    assert router.statistics().instances[0].in_flight == 0


async def test_idle_endpoints_are_evicted_at_the_limit(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    monkeypatch.setattr(limits, "ROUTER_ENDPOINTS", 3)
    kernel = FakeKernel(range(1, 2))
    router = router_on(kernel)

    async with trio.open_nursery() as nursery:
        kernel.default = hangs
        nursery.start_soon(router._routing.call, Endpoint("shop.slow"), ())
        await trio.sleep(0.001)
        kernel.default = responds
        for number in range(20):
            await router._routing.call(Endpoint(f"shop.f{number}"), ())
            with pytest.raises(NoMemberError):
                await router._routing.call(Endpoint(f"none{number}.f"), ())
            router._routing.check()
        nursery.cancel_scope.cancel()

    names = [endpoint.endpoint for endpoint in router.statistics().endpoints]
    assert len(names) == 3
    assert "shop.slow" in names


async def test_concurrent_calls_to_too_many_endpoints_are_rejected(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    monkeypatch.setattr(limits, "ROUTER_ENDPOINTS", 2)
    router = router_on(FakeKernel(range(1, 2)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(router._routing.call, Endpoint("shop.a"), ())
        nursery.start_soon(router._routing.call, Endpoint("shop.b"), ())
        await trio.sleep(0.001)
        with pytest.raises(LimitError):
            await router._routing.call(Endpoint("shop.c"), ())


@pytest.mark.parametrize("is_from_application", [False, True])
async def test_a_422_only_counts_against_an_instance_if_its_framework_sent_it(
    is_from_application: bool,
) -> None:
    router = router_on(FakeKernel(range(1, 3)))
    sold_out = public_response(RejectedError("sold out"), "POST", "/")
    choice = router.select("shop")
    with choice:
        record_status(choice, sold_out.status, sold_out.headers if is_from_application else {})

    is_demoted = any(each.reasons for each in router.explain("shop.*"))
    assert is_demoted != is_from_application


@pytest.mark.parametrize("status", [429, 503])
async def test_http_instances_that_ask_us_to_wait_get_one_retry_and_no_open_circuit(
    status: int, autojump_clock: MockClock
) -> None:
    router = router_on(FakeKernel(range(1, 4)))

    def shed(after: Any = None) -> Any:
        choice = router.select("shop", after=after)
        with choice:
            record_status(choice, status, {"Retry-After": "1"})
        return choice

    retry = shed(after=shed())
    with pytest.raises(UnavailableError, match="retry limit"):
        shed(after=retry)
    for _ in range(30):
        with pytest.raises(UnavailableError, match="overloaded"):
            shed(after=shed())

    assert {each.breakers["shop.*"] for each in router.statistics().instances} == {"closed"}
