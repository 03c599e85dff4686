"""A process's clock and timers on the simulator's event heap, without trio."""

from collections.abc import Callable
from math import inf

from microos._base.timing.alarm import Alarm
from microos.testing._sim.clock import Gate, MachineClock, NodeClock
from tests.support.simulator.heap_coroutine import Delay


class HeapClock(NodeClock):
    """A `microos._base.timing.clock.Clock` for `HeapNursery` coroutines. It has no `timeout_at`."""

    def __init__(self, machine_clock: MachineClock, gate: Gate) -> None:
        super().__init__(machine_clock, gate)
        self.machine_clock = machine_clock
        self.gate = gate

    async def sleep_until(self, at: float) -> None:
        await Delay(max(0, self.machine_clock.to_simulated_time(at) - self.machine_clock.sim.now))


class HeapAlarm(Alarm):
    """An alarm that needs no task."""

    def __init__(
        self, clock: HeapClock, deadline: Callable[[], float], wake: Callable[[], None]
    ) -> None:
        super().__init__(clock, deadline, wake)
        self._heap_clock = clock
        self._armed = inf

    def moved(self) -> None:
        """Set a timer unless an earlier one is set. Call after each turn of the core."""
        deadline = self._deadline()
        if deadline < self._armed:
            self._armed = deadline
            machine_clock = self._heap_clock.machine_clock
            machine_clock.sim.call_at(
                machine_clock.to_simulated_time(deadline), lambda: self._ring(deadline)
            )

    def _ring(self, deadline: float) -> None:
        if self._armed == deadline:
            self._armed = inf
        self._heap_clock.gate(self._check)

    def _check(self) -> None:
        if self._clock.now() >= self._deadline():
            self._wake()
        self.moved()
