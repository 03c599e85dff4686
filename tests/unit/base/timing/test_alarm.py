"""An alarm tracks a moving deadline with a single timer."""

import trio
import trio.testing

from microos._base.timing.alarm import Alarm
from microos._base.timing.clock import SystemClock


class Core:
    """A core that records when it was woken."""

    def __init__(self, clock: SystemClock, deadline: float, period: float) -> None:
        self.clock = clock
        self.deadline = clock.now() + deadline
        self.period = period
        self.woken: list[float] = []

    def wake(self) -> None:
        self.woken.append(self.clock.now())
        self.deadline = self.clock.now() + self.period


async def test_the_alarm_wakes_at_each_deadline(autojump_clock: trio.testing.MockClock) -> None:
    core = Core(SystemClock(), 1.0, 2.0)
    started_at = trio.current_time()
    alarm = Alarm(core.clock, lambda: core.deadline, core.wake)

    with trio.move_on_after(6.0):
        await alarm.run()

    assert [at - started_at for at in core.woken] == [1.0, 3.0, 5.0]


async def test_an_earlier_deadline_is_met_and_a_later_one_causes_no_wake_up(
    autojump_clock: trio.testing.MockClock,
) -> None:
    core = Core(SystemClock(), 100.0, 1000.0)
    started_at = trio.current_time()
    alarm = Alarm(core.clock, lambda: core.deadline, core.wake)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(alarm.run)
        await trio.sleep(1.0)
        core.deadline = started_at + 5.0
        alarm.moved()
        await trio.sleep(1.0)
        core.deadline = started_at + 50.0
        alarm.moved()
        await trio.sleep(100.0)
        nursery.cancel_scope.cancel()

    assert [at - started_at for at in core.woken] == [50.0]


async def test_a_timeout_that_is_no_longer_needed_does_not_end_the_sleep(
    autojump_clock: trio.testing.MockClock,
) -> None:
    core = Core(SystemClock(), 0.01, 1000.0)
    looks: list[float] = []

    def deadline() -> float:
        looks.append(trio.current_time())
        return core.deadline

    alarm = Alarm(core.clock, deadline, core.wake)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(alarm.run)
        await trio.sleep(0.001)
        core.deadline += 100.0
        alarm.moved()
        responded = trio.current_time()
        await trio.sleep(50.0)
        nursery.cancel_scope.cancel()

    assert max(looks) == responded
