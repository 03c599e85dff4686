"""A handler gets its caller's remaining time, regardless of transit time and clock offset."""

from itertools import count

import pytest

from microos.rpc.core import RpcConnection
from microos.rpc.effects import CallArrived, Event
from tests.unit.rpc.pair import drain


class Link:
    """A caller and a callee whose clocks are unrelated."""

    def __init__(self, latency: float, *, is_new: bool = False) -> None:
        self.caller, self.callee = RpcConnection(count(1)), RpcConnection(count(1))
        self.caller_now, self.callee_now = 7000.0, 100.0
        self.latency = latency
        if not is_new:
            self.call(10.0)
            self.settle()

    def wait(self, seconds: float) -> None:
        self.caller_now += seconds
        self.callee_now += seconds

    def call(self, timeout: float) -> int:
        now = self.caller_now
        return self.caller.call("s.f", b"", deadline=now + timeout, now=now)

    def to_callee(self, delay: float = 0.0) -> None:
        self.wait(self.latency + delay)
        for frame in drain(self.caller, self.caller_now).frames:
            self.callee.receive(frame, self.callee_now)
        self.callee.check()

    def to_caller(self, delay: float = 0.0) -> list[Event]:
        """Deliver the callee's frames; return its events."""
        effects = self.callee.take()
        if effects.frames:
            self.wait(self.latency + delay)
        for frame in effects.frames:
            self.caller.receive(frame, self.caller_now)
        return list(effects.events)

    def settle(
        self, call_delay: float = 0.0, request_delay: float = 0.0, response_delay: float = 0.0
    ) -> dict[int, float]:
        """Deliver the calls; return the deadlines of those that start, on the caller's clock."""
        self.to_callee(call_delay)
        events = self.to_caller(request_delay)
        self.to_callee(response_delay)
        offset = self.caller_now - self.callee_now
        started = [event for event in events + self.to_caller() if isinstance(event, CallArrived)]
        return {call.id: call.deadline + offset for call in started}


@pytest.mark.guarantee("calls", "Expired calls")
@pytest.mark.parametrize("latency", [0.0001, 0.1])
@pytest.mark.parametrize("jump", [0.0, 0.2, 3600.0], ids=["steady", "drift", "caller slept"])
@pytest.mark.parametrize("is_new", [False, True], ids=["used", "new"])
@pytest.mark.parametrize("delays", [(0.0, 0.0), (20.0, 0.0), (20.0, 5.0)], ids=str)
def test_transit_time_is_deducted_and_a_clock_jump_is_not(
    latency: float, jump: float, is_new: bool, delays: tuple[float, float]
) -> None:
    link = Link(latency, is_new=is_new)
    link.callee_now += jump
    deadlines = {link.call(timeout): link.caller_now + timeout for timeout in (1.0, 30.0)}
    expected = {id: at for id, at in deadlines.items() if at > link.caller_now + sum(delays)}

    started = link.settle(*delays)

    assert started.keys() == expected.keys()
    assert all(-0.21 <= started[id] - expected[id] - latency <= 0.002 for id in expected)
    assert jump == 0.2 or all(started[id] >= expected[id] - 0.003 for id in expected)


def test_a_callee_that_stalls_again_during_the_check_starts_no_expired_call() -> None:
    link = Link(0.001)
    link.call(10.0)

    assert link.settle(call_delay=5.0, response_delay=20.0) == {}


@pytest.mark.guarantee("calls", "Expired calls")
def test_drift_during_a_long_idle_period_does_not_hide_a_delay() -> None:
    link = Link(0.001)
    link.wait(86_400.0)
    link.caller_now += 8.0
    link.call(1.0)

    assert link.settle(call_delay=5.0) == {}


@pytest.mark.guarantee("calls", "Expired calls")
def test_prompt_calls_need_no_round_trip_once_the_clock_was_checked() -> None:
    link = Link(0.1)
    link.callee_now += 60.0
    link.call(1.0)
    link.settle()

    link.call(1.0)
    link.to_callee()

    effects = link.callee.take()
    assert (len(effects.events), len(effects.frames)) == (1, 0)


def test_calls_start_in_order_and_a_cancelled_one_holds_up_no_other() -> None:
    link = Link(0.001, is_new=True)
    held, behind = link.call(1.0), link.call(float("inf"))
    link.to_callee()
    assert link.callee.take().events == []

    link.caller.cancel(held)
    link.to_callee()

    assert [(type(event), event.id) for event in link.to_caller()] == [(CallArrived, behind)]


@pytest.mark.parametrize("jump", [0.0, 3600.0], ids=["steady", "caller slept"])
@pytest.mark.parametrize("delay", [0.0, 0.4])
def test_a_call_says_how_long_it_has_waited(delay: float, jump: float) -> None:
    link = Link(0.001)
    link.callee_now += jump
    link.call(1.0)

    link.to_callee(delay)
    events = link.to_caller()
    link.to_callee()

    [call] = [each for each in events + link.to_caller() if isinstance(each, CallArrived)]
    assert call.waited == pytest.approx(delay, abs=0.01)
