"""`SystemClock` on trio's mock clock. Its behavior defines the contract of every `Clock`."""

import math

import pytest
import trio
from trio.testing import MockClock

from microos._base.timing.clock import Clock, SystemClock


@pytest.fixture
def clock() -> Clock:
    return SystemClock()


async def test_sleep_until_wakes_at_the_exact_time(clock: Clock, autojump_clock: MockClock) -> None:
    began = clock.now()

    await clock.sleep_until(began + 3600.0)

    assert clock.now() == pytest.approx(began + 3600.0)


async def test_timeout_cancels_at_its_deadline(clock: Clock, autojump_clock: MockClock) -> None:
    began = clock.now()

    with clock.timeout_at(began + 5.0) as scope:
        await clock.sleep_until(math.inf)

    assert scope.cancelled_caught
    assert clock.now() == pytest.approx(began + 5.0)


async def test_unreached_timeout_does_not_cancel(clock: Clock, autojump_clock: MockClock) -> None:
    with clock.timeout_at(clock.now() + 5.0) as scope:
        await clock.sleep_until(clock.now() + 4.0)

    assert not scope.cancelled_caught


async def test_sleeping_until_a_past_time_is_a_checkpoint(
    clock: Clock, autojump_clock: MockClock
) -> None:
    ran = []
    async with trio.open_nursery() as nursery:

        async def other() -> None:
            ran.append(True)

        nursery.start_soon(other)
        await clock.sleep_until(clock.now() - 1.0)
        await clock.sleep_until(clock.now() - 1.0)
        assert ran == [True]


async def test_timers_fire_in_order_of_their_deadlines(
    clock: Clock, autojump_clock: MockClock
) -> None:
    called: list[str] = []
    now = clock.now()

    clock.call_at(now + 2.0, lambda: called.append("second"))
    clock.call_at(now + 1.0, lambda: called.append("first"))
    clock.call_at(now - 1.0, lambda: called.append("overdue"))
    await clock.sleep_until(now + 3.0)

    assert called == ["overdue", "first", "second"]


async def test_cancelled_timer_does_not_fire(clock: Clock, autojump_clock: MockClock) -> None:
    called: list[str] = []

    cancel = clock.call_at(clock.now() + 1.0, lambda: called.append("never"))
    kept = clock.call_at(clock.now() + 1.0, lambda: called.append("kept"))
    cancel()
    cancel()
    await clock.sleep_until(clock.now() + 2.0)
    kept()

    assert called == ["kept"]


async def test_timers_can_cancel_add_and_overtake_each_other(
    clock: Clock, autojump_clock: MockClock
) -> None:
    called: list[float] = []
    start = clock.now()

    def record() -> None:
        called.append(round(clock.now() - start, 3))

    def reschedule() -> None:
        cancel()
        clock.call_at(start + 3.0, record)

    clock.call_at(start + 5.0, record)
    await clock.sleep_until(start + 1.0)
    clock.call_at(start + 2.0, reschedule)
    cancel = clock.call_at(start + 2.0, record)
    await clock.sleep_until(start + 6.0)
    clock.call_at(start + 7.0, record)
    await clock.sleep_until(start + 8.0)

    assert called == [3.0, 5.0, 7.0]


async def test_timer_exception_propagates_to_the_nursery_of_its_task(
    autojump_clock: MockClock,
) -> None:
    clock = SystemClock()

    with pytest.raises(ExceptionGroup) as raised:
        async with trio.open_nursery() as nursery:
            clock.run_timers_with(nursery.start_soon)
            clock.call_at(clock.now() + 1.0, lambda: [][0])

    assert raised.group_contains(IndexError)


async def test_wall_time_is_unix_time(clock: Clock) -> None:
    assert clock.wall() > 1.7e9
