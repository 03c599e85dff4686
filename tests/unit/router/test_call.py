"""Logical calls on virtual time, using a fake kernel with scripted attempts."""

import math
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from microos._base.security.actors import acting_as
from microos._base.security.authentication import Identity
from microos._kernel.execution.handle import HandlerDeadline, current_deadline
from microos.errors import (
    CircuitOpenError,
    MicroosError,
    NoMemberError,
    OverloadedError,
    RejectedError,
    RemoteError,
    UnavailableError,
    UncertainError,
)
from microos.gossip.members import MemberState
from microos.router import Breaker, LeastLoad, Policy, Random, Retry, RoundRobin
from microos.router._calls.middleware import OutgoingCall, middleware
from microos.router._health.breaker import CircuitStateChanged
from microos.router._retries.budget import FUTILE_HEDGES, FUTILE_LATE_HEDGES, RESERVE
from microos.router._router import Router
from microos.router._services.endpoint import SUGGESTION_CANDIDATES_MAX
from microos.rpc.messages import LoadReport, ResponseFrame
from tests.unit.router.fake import (
    LOAD,
    Endpoint,
    FakeKernel,
    Script,
    Sent,
    connection_refused,
    draining,
    hangs,
    lost,
    node,
    raises,
    responds,
    router_on,
)

BUY = Endpoint()
LOOK = Endpoint("shop.look", idempotent=True)


async def fails(router: Router, endpoint: Endpoint = BUY, **kinds: float) -> MicroosError:
    """Call `endpoint`; return the error with which the call fails."""
    with pytest.raises(MicroosError) as caught:
        await router._routing.call(endpoint, ("hat",), timeout=kinds.get("timeout"))
    router._routing.check()
    return caught.value


def nodes(kernel: FakeKernel) -> list[int]:
    return [int(sent.node_id, 16) for sent in kernel.sent]


async def test_a_call_sends_its_arguments_and_returns_the_result(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 4))
    router = router_on(kernel)

    assert await router._routing.call(BUY, ("hat", "7")) == "hat/7"

    (sent,) = kernel.sent
    assert (sent.endpoint, sent.body, sent.attempt) == ("shop.buy", b"hat/7", 1)
    assert sent.deadline == pytest.approx(sent.at + 5.0)


async def test_arguments_that_cannot_be_encoded_are_rejected_and_not_sent(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 4))

    with pytest.raises(RejectedError, match="expected text") as caught:
        await router_on(kernel)._routing.call(BUY, (3,))

    assert caught.value.reason == "bad_request"
    assert kernel.sent == []


@pytest.mark.parametrize("name", ["buy", ".buy", "shop.", ""])
async def test_a_name_without_service_or_function_is_rejected(
    name: str, autojump_clock: MockClock
) -> None:
    with pytest.raises(ValueError, match=r"use SERVICE\.FUNCTION"):
        await router_on(FakeKernel(range(1, 2)))._routing.call(Endpoint(name), ())


# Retries.


async def test_the_first_retry_goes_to_another_instance_immediately(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 4))
    kernel.default = raises(connection_refused)
    router = router_on(kernel)

    error = await fails(router)

    assert error.reason == "connection_refused"
    assert sorted(nodes(kernel)) == [1, 2, 3]
    assert [sent.attempt for sent in kernel.sent] == [1, 2, 3]
    first, second, third = (sent.at for sent in kernel.sent)
    assert second - first == pytest.approx(0.001)
    assert 0.001 <= third - second <= 0.051 + 1e-9
    assert router.statistics().endpoints[0].retries == 2


async def test_the_arguments_are_encoded_once(autojump_clock: MockClock) -> None:
    kernel, contract = FakeKernel(range(1, 4)), Endpoint()
    kernel.default = raises(connection_refused)

    await fails(router_on(kernel), contract)

    assert len(kernel.sent) == 3
    assert contract.encoded == 1


@pytest.mark.parametrize(
    ("endpoint", "make", "attempts"),
    [
        (BUY, connection_refused, 3),
        (BUY, lost, 1),
        (LOOK, lost, 3),
        (LOOK, lambda: RejectedError("no"), 1),
        (LOOK, lambda: RemoteError("raised"), 1),
        (BUY, lambda: OverloadedError("full", retry_after=-1), 1),
    ],
)
async def test_only_calls_that_are_safe_to_retry_are_retried(
    endpoint: Endpoint, make: Callable[[], MicroosError], attempts: int, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 6))
    kernel.default = raises(make, LOAD)

    await fails(router_on(kernel), endpoint)

    assert len(kernel.sent) == attempts


async def test_a_single_instance_is_retried_after_a_delay(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))

    async def fails_at_first(sent: Sent) -> ResponseFrame:
        if sent.attempt == 1:
            raise connection_refused()
        return ResponseFrame(1, LOAD, 0, sent.body)

    kernel.default = fails_at_first

    assert await router_on(kernel)._routing.call(BUY, ("hat",)) == "hat"
    assert nodes(kernel) == [1, 1]
    assert kernel.sent[0].at < kernel.sent[1].at <= kernel.sent[0].at + 0.025


async def test_if_all_instances_were_tried_one_that_responded_is_retried(
    autojump_clock: MockClock,
) -> None:
    for number in range(10):
        kernel = FakeKernel(range(1, 3), seed=number)
        kernel.scripts[node(1)] = raises(connection_refused)

        async def fails_at_first(sent: Sent) -> ResponseFrame:
            if sent.attempt < 3:
                await raises(lost, LOAD)(sent)
            return ResponseFrame(1, LOAD, 0, sent.body)

        kernel.scripts[node(2)] = fails_at_first
        call = Endpoint(idempotent=True)

        assert await router_on(kernel)._routing.call(call, ("hat",), key=str(number)) == "hat"
        assert nodes(kernel)[2] == 2


async def test_a_retry_waits_for_the_retry_after_of_the_callee(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 3))
    kernel.default = raises(
        lambda: OverloadedError("full", reason="rate_limit", retry_after=0.5), LOAD
    )

    error = await fails(router_on(kernel, policy=Policy(retry=Retry(attempts=2))))

    assert isinstance(error, OverloadedError)
    assert kernel.sent[1].at - kernel.sent[0].at == pytest.approx(0.501)


@pytest.mark.slow
async def test_if_all_calls_fail_the_retries_stay_within_the_budget(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 11))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(breaker=None))

    for _ in range(400):
        await fails(router)
        await trio.sleep(0.01)

    calls, attempts = 400, len(kernel.sent)
    assert trio.current_time() < 10.0
    assert calls + RESERVE < attempts <= calls + RESERVE + 0.1 * calls


async def test_the_endpoints_of_a_service_share_its_budget(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 6))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(breaker=None, retry=Retry(budget=0.0)))

    for number in range(10):
        await fails(router, Endpoint(f"shop.f{number}"))

    assert len(kernel.sent) == 10 + RESERVE


async def test_calls_rejected_by_draining_instances_move_on_without_a_retry_policy(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 6))
    for number in range(1, 5):
        kernel.scripts[node(number)] = raises(draining, LoadReport(0, 1, 1, 1))
    router = router_on(kernel, policy=Policy(retry=None))

    for _ in range(50):
        assert await router._routing.call(BUY, ("hat",)) == "hat"

    # Each rejected at most one call, because draining instances are then avoided.
    assert all(count == 1 for number, count in Counter(nodes(kernel)).items() if number != 5)
    assert set(router.statistics().instances[0].breakers.values()) <= {"closed"}


async def test_if_all_instances_are_draining_each_is_called_once(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 6))
    kernel.default = raises(draining)

    error = await fails(router_on(kernel))

    assert (type(error), error.reason) == (UnavailableError, "draining")
    assert sorted(nodes(kernel)) == [1, 2, 3, 4, 5]


async def test_instances_that_gossip_suspects_are_used_last(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 4))
    kernel.join(1, state=MemberState.SUSPECT)
    kernel.join(2, state=MemberState.SUSPECT)
    router = router_on(kernel)

    for _ in range(20):
        await router._routing.call(BUY, ("hat",))
    assert set(nodes(kernel)) == {3}
    kernel.leave(3)

    assert await router._routing.call(BUY, ("hat",)) == "hat"
    assert nodes(kernel)[-1] in (1, 2)


@pytest.mark.slow
async def test_one_failing_instance_fails_no_call(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 11))
    kernel.scripts[node(4)] = raises(connection_refused)
    router = router_on(kernel)

    for _ in range(1000):
        assert await router._routing.call(BUY, ("hat",)) == "hat"

    assert nodes(kernel).count(4) < 10


# Deadlines.


@pytest.mark.parametrize(
    ("argument", "declared", "expected"),
    [(None, None, 5.0), (None, 2.0, 2.0), (0.5, 2.0, 0.5), (3.0, 2.0, 3.0)],
)
async def test_the_timeout_of_the_caller_overrides_that_of_the_endpoint(
    argument: float | None, declared: float | None, expected: float, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 2))
    contract = Endpoint(timeout=declared)

    await router_on(kernel)._routing.call(contract, ("hat",), timeout=argument)

    assert kernel.sent[0].deadline == pytest.approx(kernel.sent[0].at + expected)


async def test_an_infinite_timeout_is_possible(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))

    await router_on(kernel)._routing.call(BUY, ("hat",), timeout=math.inf)

    assert kernel.sent[0].deadline == math.inf


@pytest.mark.parametrize("timeout", [0.0, -1.0, math.nan])
async def test_a_timeout_that_is_not_positive_is_rejected(
    timeout: float, autojump_clock: MockClock
) -> None:
    with pytest.raises(ValueError, match="timeout must be positive"):
        await router_on(FakeKernel(range(1, 2)))._routing.call(BUY, ("hat",), timeout=timeout)


async def test_the_deadline_ends_the_call_and_its_attempts(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 6))
    kernel.default = hangs
    began = trio.current_time()

    error = await fails(router_on(kernel), timeout=0.5)

    assert (type(error), error.reason) == (UncertainError, "deadline")
    assert len(kernel.sent) == 1
    assert trio.current_time() - began == pytest.approx(0.5)


@pytest.mark.parametrize("endpoint", [BUY, LOOK])
async def test_the_error_at_the_deadline_names_endpoint_node_and_timeout(
    endpoint: Endpoint, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 3))
    kernel.default = hangs

    error = await fails(router_on(kernel, policy=Policy(retry=None)), endpoint, timeout=0.5)

    asked = nodes(kernel)[0]
    assert str(error) == (
        f"{endpoint.name}: node 'node-{asked}' did not respond within 0.5 s; the call may have "
        "been executed, so retry it only if it is idempotent"
    )


async def test_the_error_of_a_lost_connection_names_endpoint_and_node(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(lost)

    error = await fails(router_on(kernel))

    assert str(error) == "shop.buy on node 'node-1': the link broke"
    assert (type(error), error.reason) == (UncertainError, "connection_lost")


async def test_an_uncertain_error_raised_by_the_handler_is_unchanged(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(lost, LOAD)

    assert str(await fails(router_on(kernel))) == "the link broke"


async def test_no_delay_extends_beyond_the_deadline(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(
        lambda: OverloadedError("full", reason="rate_limit", retry_after=1.0), LOAD
    )
    began = trio.current_time()

    error = await fails(router_on(kernel), timeout=0.9)

    assert isinstance(error, OverloadedError)
    assert trio.current_time() - began == pytest.approx(0.001)


@pytest.mark.parametrize(
    ("left", "expected"), [(0.5, 0.475), (0.02, 0.018), (100.0, 5.0), (5.1, 4.845)]
)
async def test_the_deadline_of_a_handler_limits_its_calls(
    left: float, expected: float, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 2))
    token = current_deadline.set(HandlerDeadline(trio.current_time() + left, trio.current_time))

    await router_on(kernel)._routing.call(BUY, ("hat",))

    current_deadline.reset(token)
    assert kernel.sent[0].deadline == pytest.approx(kernel.sent[0].at + expected)


@pytest.mark.parametrize("left", [0.002, 0.0, -1.0])
async def test_a_handler_without_time_left_makes_no_call(
    left: float, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 2))
    token = current_deadline.set(HandlerDeadline(trio.current_time() + left, trio.current_time))

    error = await fails(router_on(kernel))

    current_deadline.reset(token)
    assert (type(error), error.reason) == (UnavailableError, "deadline")
    assert kernel.sent == []


@pytest.mark.guarantee("calls", "Deadline propagation")
async def test_each_of_three_nested_calls_has_less_time(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 4))
    router = router_on(kernel)

    async def hop(sent: Sent) -> ResponseFrame:
        current_deadline.set(HandlerDeadline(sent.deadline, trio.current_time))
        await trio.sleep(0.2)
        if len(kernel.sent) < 3:
            await router._routing.call(BUY, ("on",))
        return ResponseFrame(1, LOAD, 0, sent.body)

    kernel.default = hop
    await call_until_deadline(router, 0.5)

    left = [sent.deadline - sent.at for sent in kernel.sent]
    assert left == pytest.approx([0.5, 0.285, 0.08075])


async def call_until_deadline(router: Router, timeout: float) -> None:
    """Make a call, and cancel it at its deadline."""
    with trio.move_on_after(timeout):
        await router._routing.call(BUY, ("on",), timeout=timeout)


@pytest.mark.guarantee("calls", "At-most-once execution and safe failures")
async def test_a_call_with_an_uncertain_attempt_ends_uncertain(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 4))

    async def script(sent: Sent) -> ResponseFrame:
        raise lost() if sent.attempt == 1 else connection_refused()

    kernel.default = script

    error = await fails(router_on(kernel), LOOK)

    assert isinstance(error, UncertainError)
    assert len(kernel.sent) == 3


# Hedging.


def slow(seconds: float) -> Script:
    """Return a script that responds after the given delay."""

    async def script(sent: Sent) -> ResponseFrame:
        await trio.sleep(seconds)
        return ResponseFrame(1, LOAD, 0, b"%d" % int(sent.node_id, 16))

    return script


@pytest.mark.guarantee("calls", "Stopped, hung and outdated instances")
async def test_a_slow_idempotent_call_is_hedged_to_another_instance(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 4))
    router = router_on(kernel)
    for _ in range(20):
        await router._routing.call(LOOK, ("hat",))
    for silent in (1, 2):
        kernel.scripts[node(silent)] = hangs
    kernel.default = slow(0.01)

    for _ in range(50):
        began = trio.current_time()
        assert await router._routing.call(LOOK, ("hat",), timeout=5.0) == "3"
        assert trio.current_time() - began < 0.5

    instances = router.statistics().instances
    assert [instance.suspect for instance in instances] == [True, True, False]
    assert all(instance.in_flight == 0 for instance in instances)
    assert router.statistics().endpoints[0].retries == len(kernel.sent) - 70 < 10
    router._routing.check()


async def test_a_call_that_is_not_idempotent_is_never_hedged(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 4))
    kernel.default = slow(2.0)

    await router_on(kernel)._routing.call(BUY, ("hat",), timeout=2.5)

    assert len(kernel.sent) == 1


async def test_the_first_response_to_a_hedged_call_wins(
    autojump_clock: MockClock,
) -> None:
    for first, second, expected in ((2.0, 1.0, 2.0), (2.5, 0.5, 2.0), (9.0, 0.5, 2.0)):
        kernel = FakeKernel(range(1, 3))
        seen: list[str] = []

        async def spy(
            call: OutgoingCall,
            proceed: Callable[[OutgoingCall], Awaitable[object]],
            seen: list[str] = seen,
        ) -> object:
            result = await proceed(call)
            if call.instance is not None:
                seen.append(call.instance.node)
            return result

        async def script(sent: Sent, first: float = first, second: float = second) -> ResponseFrame:
            return await slow(first if sent.attempt == 1 else second)(sent)

        kernel.default = script
        router = router_on(kernel, middleware("attempt")(spy))
        began = trio.current_time()

        # Until latencies have been measured, the hedge is sent after half the timeout.
        result = await router._routing.call(LOOK, ("hat",), timeout=3.0)

        assert trio.current_time() - began == pytest.approx(expected, abs=0.06)
        assert len(kernel.sent) == 2
        assert seen == [node(int(result))]
        assert all(instance.in_flight == 0 for instance in router.statistics().instances)


async def test_a_hedge_carries_the_token_of_its_call(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 3))
    kernel.default = slow(2.0)
    router = router_on(kernel)

    async def look(name: str) -> None:
        with acting_as(Identity(name, frozenset(), token=f"token of {name}")):
            await router._routing.call(LOOK, (name,), timeout=3.0)

    async with trio.open_nursery() as nursery:
        for name in ("ann", "bob"):
            nursery.start_soon(look, name)

    assert len(kernel.sent) > 2
    assert all(sent.token == f"token of {sent.body.decode()}" for sent in kernel.sent)


async def test_a_failed_hedge_does_not_end_the_call(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 4))

    async def script(sent: Sent) -> ResponseFrame:
        return await (slow(2.5) if sent.attempt == 1 else raises(connection_refused))(sent)

    kernel.default = script

    result = await router_on(kernel)._routing.call(LOOK, ("hat",), timeout=3.0)

    assert result == str(int(kernel.sent[0].node_id, 16))
    assert len(kernel.sent) == 3


@pytest.mark.slow
async def test_hedges_stay_within_the_budget_when_a_service_becomes_slow(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 6))
    kernel.default = slow(0.01)
    router = router_on(kernel)
    for _ in range(100):
        await router._routing.call(LOOK, ("hat",))
    kernel.default = slow(1.0)

    async with trio.open_nursery() as nursery:
        for _ in range(300):
            nursery.start_soon(router._routing.call, LOOK, ("hat",))
            await trio.sleep(0.01)

    assert 0 < len(kernel.sent) - 400 <= RESERVE + 0.1 * 400
    assert router.statistics().endpoints[0].error == 0


async def test_a_caller_with_few_calls_does_not_double_the_load_on_a_slow_service(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 6))
    kernel.default = slow(0.01)
    router = router_on(kernel)
    await router._routing.call(LOOK, ("hat",))
    kernel.default = slow(60.0)

    for _ in range(10):
        with trio.move_on_after(1.0):
            await router._routing.call(LOOK, ("hat",))

    assert len(kernel.sent) == 11 + 2 * FUTILE_HEDGES

    # A call still gets around an instance that hangs.
    with trio.fail_after(0.6):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(router._routing.call, LOOK, ("hat",), timeout=0.6))
            await trio.sleep(0.01)
            kernel.default = slow(0.01)


async def test_calls_that_all_take_most_of_their_time_stop_being_hedged(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 6))
    kernel.default = slow(0.01)
    router = router_on(kernel)
    await router._routing.call(LOOK, ("hat",))
    kernel.default = slow(60.0)
    attempts = []

    for _ in range(8):
        before = len(kernel.sent)
        with trio.move_on_after(0.7):
            await router._routing.call(LOOK, ("hat",), timeout=1.0)
        attempts.append(len(kernel.sent) - before)

    assert min(attempts[:FUTILE_LATE_HEDGES]) > 1
    assert max(attempts[FUTILE_LATE_HEDGES:]) == 1


async def test_futile_hedges_that_lie_far_apart_do_not_add_up(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 6))
    kernel.default = slow(0.01)
    router = router_on(kernel)
    await router._routing.call(LOOK, ("hat",))
    kernel.default = slow(60.0)
    for _ in range(FUTILE_LATE_HEDGES):
        await trio.sleep(3600.0)
        with trio.move_on_after(0.7):
            await router._routing.call(LOOK, ("hat",), timeout=1.0)

    # Only a hedge can save this call, whose first instance hangs.
    with trio.fail_after(1.0):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(router._routing.call, LOOK, ("hat",), timeout=1.0))
            await trio.sleep(0.01)
            kernel.default = slow(0.01)


async def test_a_cancelled_call_cancels_its_hedges(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 4))
    kernel.default = hangs
    router = router_on(kernel)

    with trio.move_on_after(0.9):
        await router._routing.call(LOOK, ("hat",), timeout=1.0)

    assert len(kernel.sent) == 3
    assert all(instance.in_flight == 0 for instance in router.statistics().instances)
    router._routing.check()


# Routing by announced endpoints.

LACKS = raises(lambda: RejectedError("no such endpoint", reason="unknown_endpoint"))


@pytest.mark.guarantee("calls", "Stopped, hung and outdated instances")
async def test_calls_go_to_the_instances_that_announce_the_endpoint(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(0))
    kernel.join(1, endpoints=("look",))
    kernel.join(2, endpoints=("look", "buy"))
    kernel.join(3, endpoints=("look", "buy"))
    kernel.scripts[node(1)] = LACKS
    router = router_on(kernel)

    for _ in range(20):
        await router._routing.call(BUY, ("hat",))
    assert set(nodes(kernel)) == {2, 3}

    # The old instance is upgraded, and one of the new ones is rolled back.
    kernel.scripts = {node(3): LACKS}
    kernel.join(1, endpoints=("look", "buy"))
    kernel.join(3, endpoints=("look",))
    kernel.sent.clear()
    for _ in range(20):
        await router._routing.call(BUY, ("hat",))
    assert set(nodes(kernel)) == {1, 2}


async def test_an_instance_that_lacks_an_announced_endpoint_is_called_once(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(0))
    for number in (1, 2, 3):
        kernel.join(number, endpoints=("buy",))
    kernel.scripts = {node(1): LACKS, node(2): LACKS}
    router = router_on(kernel, policy=Policy(retry=None))

    for _ in range(20):
        assert await router._routing.call(BUY, ("hat",)) == "hat"

    spread = Counter(nodes(kernel))
    assert spread[3] == 20
    assert max(spread[1], spread[2]) <= 1

    # Its announcement changes, so it gets calls again.
    del kernel.scripts[node(1)]
    kernel.join(1, endpoints=("buy", "sell"))
    for _ in range(20):
        await router._routing.call(BUY, ("hat",))
    assert Counter(nodes(kernel))[1] > 1


async def test_an_endpoint_that_is_not_announced_can_be_called(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(0))
    for number in range(1, 6):
        kernel.join(number, endpoints=("look",))
        kernel.scripts[node(number)] = LACKS
    del kernel.scripts[node(4)]
    router = router_on(kernel)

    for _ in range(20):
        assert await router._routing.call(BUY, ("hat",)) == "hat"

    assert len(kernel.sent) <= 24


async def test_the_error_for_an_unknown_endpoint_suggests_a_similar_name(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(0))
    for number in (1, 2, 3):
        kernel.join(number, endpoints=("charge", "refund"))
    kernel.default = LACKS
    router = router_on(kernel)

    for asked in (3, 1, 1):
        kernel.sent.clear()
        error = await fails(router, Endpoint("shop.chrge"))
        assert (type(error), error.reason) == (RejectedError, "unknown_endpoint")
        assert str(error) == "service 'shop' has no endpoint 'chrge'; did you mean 'charge'?"
        assert len(kernel.sent) == asked
    error = await fails(router, Endpoint("shop.zzz"))
    assert (
        str(error)
        == "service 'shop' has no endpoint 'zzz'; available endpoints: 'charge', 'refund'"
    )


async def test_no_suggestion_is_computed_among_very_many_endpoints(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(0))
    kernel.join(
        1, endpoints=tuple(f"charge{number:03}" for number in range(SUGGESTION_CANDIDATES_MAX + 1))
    )
    kernel.default = LACKS

    error = await fails(router_on(kernel), Endpoint("shop.charge"))

    assert "did you mean" not in str(error)
    assert str(error).startswith(
        "service 'shop' has no endpoint 'charge'; available endpoints: 'charge000', "
    )
    assert len(str(error)) < 200


async def test_an_unknown_endpoint_error_raised_by_the_handler_is_unchanged(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 4))
    kernel.default = raises(lambda: RejectedError("not there", reason="unknown_endpoint"), LOAD)

    error = await fails(router_on(kernel), LOOK)

    assert str(error) == "not there"
    assert len(kernel.sent) == 1


# Services without instances, and open circuit breakers.


async def test_a_service_without_announcement_is_unknown(autojump_clock: MockClock) -> None:
    error = await fails(router_on(FakeKernel(range(0))))

    assert (type(error), error.reason) == (NoMemberError, "unknown_service")


@pytest.mark.parametrize("was_called", [False, True])
async def test_a_service_whose_instances_are_gone_has_none_usable(
    was_called: bool, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 2))
    router = router_on(kernel)
    if was_called:
        await router._routing.call(BUY, ("hat",))
    kernel.leave(1)

    error = await fails(router)

    assert (type(error), error.reason) == (NoMemberError, "none_usable")


async def test_a_new_service_can_be_called(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(0))
    router = router_on(kernel)
    await fails(router)

    kernel.join(1)

    assert await router._routing.call(BUY, ("hat",)) == "hat"


async def test_an_instance_that_joins_during_the_retries_is_used(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))

    async def replaced(sent: Sent) -> ResponseFrame:
        kernel.leave(1)
        kernel.join(2)
        raise connection_refused()

    kernel.scripts[node(1)] = replaced

    assert await router_on(kernel)._routing.call(BUY, ("hat",)) == "hat"
    assert nodes(kernel) == [1, 2]


@pytest.mark.parametrize(
    ("make", "kind"), [(connection_refused, NoMemberError), (lost, UncertainError)]
)
async def test_the_last_instance_may_leave_during_the_retries(
    make: Callable[[], MicroosError], kind: type[MicroosError], autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 2))

    async def leaves(sent: Sent) -> ResponseFrame:
        kernel.leave(1)
        raise make()

    kernel.default = leaves

    assert type(await fails(router_on(kernel), LOOK)) is kind


async def test_an_open_breaker_fails_calls_fast_with_the_time_to_wait(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(retry=None))
    for _ in range(5):
        await fails(router)
    began, sent = trio.current_time(), len(kernel.sent)

    error = await fails(router)

    assert (type(error), error.reason) == (CircuitOpenError, "open")
    assert len(kernel.sent) == sent
    assert trio.current_time() == began
    wait = error.facts["retry_after"]
    assert isinstance(wait, float)
    assert 0.4 < wait <= 1.5
    assert [type(diagnostic) for diagnostic in kernel.diagnostics] == [CircuitStateChanged]

    kernel.default = responds
    await trio.sleep(wait)
    for _ in range(3):
        assert await router._routing.call(BUY, ("hat",)) == "hat"
    assert [
        diagnostic.after
        for diagnostic in kernel.diagnostics
        if isinstance(diagnostic, CircuitStateChanged)
    ] == [*("open", "half_open", "closed")]


async def test_each_endpoint_has_its_own_breaker(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(retry=None))
    for _ in range(5):
        await fails(router)
    kernel.default = responds

    assert isinstance(await fails(router, BUY), CircuitOpenError)
    assert await router._routing.call(LOOK, ("hat",)) == "hat"


async def test_a_half_open_breaker_lets_one_of_many_calls_through(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(retry=None))
    for _ in range(5):
        await fails(router)
    await trio.sleep(1.5)
    kernel.sent.clear()
    kernel.default = hangs

    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(fails, router)

    assert len(kernel.sent) == 1


async def test_a_breaker_that_opens_during_the_retries_ends_them(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)
    policy = Policy(retry=Retry(attempts=9), breaker=Breaker(consecutive=2))

    error = await fails(router_on(kernel, policy=policy))

    assert isinstance(error, CircuitOpenError)
    assert isinstance(error.__cause__, UnavailableError)
    assert len(kernel.sent) == 2


@pytest.mark.guarantee("errors", "Circuit breakers")
@pytest.mark.parametrize(
    ("script", "opens"),
    [
        (raises(connection_refused), True),
        (raises(lost), True),
        (hangs, True),
        (raises(lambda: RejectedError("no"), LOAD), False),
        (raises(lambda: RemoteError("raised"), LOAD), False),
        (raises(lambda: OverloadedError("full"), LOAD), False),
        (raises(lambda: UnavailableError("I cannot work"), LOAD), True),
        (raises(lambda: NoMemberError("a service that I call is away"), LOAD), False),
        (raises(draining, LOAD), False),
        (raises(lambda: RejectedError("too big for our own link"), None), False),
    ],
)
async def test_which_errors_count_as_failures_for_the_breaker(
    script: Script, opens: bool, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = script
    router = router_on(kernel, policy=Policy(retry=None))

    for _ in range(6):
        await fails(router, timeout=0.1)

    state = router.statistics().instances[0].breakers["shop.buy"]
    assert state == ("open" if opens else "closed")


@pytest.mark.parametrize("reason", ["shed", "queue_full", "pending"])
async def test_a_shed_call_is_retried_once_and_only_where_there_is_room(
    reason: str, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 5))
    kernel.default = raises(lambda: OverloadedError("full", reason=reason, retry_after=1.0), LOAD)
    router = router_on(kernel)
    began = trio.current_time()

    for _ in range(60):
        assert type(await fails(router, LOOK)) is OverloadedError

    assert sorted(nodes(kernel)[:4]) == [1, 2, 3, 4]
    assert [sent.attempt for sent in kernel.sent] == [1, 2, 1, 2] + [1] * 58
    assert trio.current_time() - began < 0.1


async def test_a_rejection_moves_neither_keys_nor_other_endpoints(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 4))
    router = router_on(kernel, policy=Policy(retry=None))
    kernel.default = raises(lambda: OverloadedError("full", reason="shed"), LOAD)

    for _ in range(5):
        with pytest.raises(OverloadedError):
            await router._routing.call(BUY, ("hat",), key="ann")

    assert len(set(nodes(kernel))) == 1
    assert "avoided" in str(router.explain("shop.buy"))
    assert "avoided" not in str(router.explain("shop.look"))


async def test_local_overload_opens_no_breaker(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(lambda: OverloadedError("too many at once", reason="pending"))
    router = router_on(kernel, policy=Policy(retry=None))

    for _ in range(200):
        assert type(await fails(router)) is OverloadedError


async def test_only_responses_from_the_instance_close_a_half_open_breaker(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(retry=None))
    for _ in range(5):
        await fails(router)
    await trio.sleep(1.5)

    def state() -> str:
        return router.statistics().instances[0].breakers["shop.buy"]

    kernel.default = raises(lambda: RejectedError("too big for our own link"), None)
    for _ in range(5):
        await fails(router)
    assert state() == "half_open"
    kernel.default = raises(lambda: RemoteError("raised"), LOAD)
    for _ in range(3):
        await fails(router)
    assert state() == "closed"


# Cancellation.


async def test_a_cancelled_call_leaves_no_state_and_no_suspicion(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = hangs
    router = router_on(kernel)

    for _ in range(10):
        with trio.move_on_after(0.05):
            await router._routing.call(BUY, ("hat",))

    (instance,) = router.statistics().instances
    assert instance.in_flight == 0
    assert not instance.suspect
    assert instance.breakers == {"shop.buy": "closed"}
    (endpoint,) = router.statistics().endpoints
    assert (endpoint.calls, endpoint.success, endpoint.error) == (10, 0, 0)
    router._routing.check()


@pytest.mark.guarantee("calls", "Stopped, hung and outdated instances")
async def test_a_call_cancelled_at_its_deadline_makes_the_instance_suspect(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 3))

    async def never_responds(sent: Sent) -> ResponseFrame:
        await trio.sleep_forever()
        raise AssertionError

    kernel.scripts[node(1)] = kernel.scripts[node(2)] = never_responds
    router = router_on(kernel)

    with trio.move_on_after(0.05):
        await router._routing.call(BUY, ("hat",), timeout=0.05)

    assert sum(instance.suspect for instance in router.statistics().instances) == 1


async def test_a_cancelled_trial_call_is_replaced(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)
    router = router_on(kernel, policy=Policy(retry=None))
    for _ in range(5):
        await fails(router)
    await trio.sleep(1.5)
    kernel.default = hangs
    with trio.move_on_after(0.05):
        await router._routing.call(BUY, ("hat",))
    kernel.default = responds

    assert await router._routing.call(BUY, ("hat",)) == "hat"


# Load balancing.


async def test_calls_with_the_same_key_go_to_the_same_usable_instance(
    autojump_clock: MockClock,
) -> None:
    kernel = FakeKernel(range(1, 11))
    router = router_on(kernel)
    for _ in range(20):
        await router._routing.call(BUY, ("hat",), key="customer-7")
    (home,) = set(nodes(kernel))
    kernel.scripts[node(home)] = raises(connection_refused)
    kernel.sent.clear()

    for _ in range(20):
        assert await router._routing.call(BUY, ("hat",), key="customer-7") == "hat"

    assert nodes(kernel).count(home) == 1
    assert len(set(nodes(kernel))) == 2


async def test_keys_spread_over_the_instances(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 11))
    router = router_on(kernel)

    for number in range(300):
        await router._routing.call(BUY, ("hat",), key=f"customer-{number}")

    assert all(10 <= count <= 60 for count in Counter(nodes(kernel)).values())
    assert len(set(nodes(kernel))) == 10


@pytest.mark.parametrize("pick", [LeastLoad(), RoundRobin(), Random()])
async def test_every_pick_uses_all_instances(
    pick: LeastLoad | RoundRobin | Random, autojump_clock: MockClock
) -> None:
    kernel = FakeKernel(range(1, 6))
    router = router_on(kernel, policy=Policy(pick=pick))

    for _ in range(200):
        await router._routing.call(BUY, ("hat",))

    spread = Counter(nodes(kernel))
    assert all(20 <= spread[number] <= 60 for number in range(1, 6))
    if isinstance(pick, RoundRobin):
        assert set(spread.values()) == {40}


async def test_picking_sends_no_messages(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 6))
    router = router_on(kernel)

    for _ in range(100):
        await router._routing.call(BUY, ("hat",))

    assert len(kernel.sent) == 100
