"""The gate through which every external wake-up of a simulated process passes.

The gate queues wake-ups while the process is paused and delivers them in order when the process
resumes. It delays the wake-ups of a slow process and discards those of a dead process. Timers are
the exception: they still fire in a dead process, so that shielded cleanup code with a deadline can
finish.
"""

from collections import deque
from collections.abc import Callable

from microos.testing._sim.simulation import Simulation


class Gate:
    """Delivers, delays, holds back or drops the wake-ups of one process."""

    def __init__(self, sim: Simulation) -> None:
        self.dead = False
        self.paused = False
        self.undisturbed_ns = sim.now
        """The simulated time at which a fault last affected the delivery of wake-ups."""
        self.on_kill: list[Callable[[], object]] = []
        self._delay = 0
        self._sim = sim
        self._waiting: deque[tuple[Callable[[], object], bool]] = deque()

    def __call__(self, fn: Callable[[], object]) -> None:
        """Call `fn` immediately, later or never, depending on the state of the process."""
        if not self.dead:
            self._deliver(fn, False)

    def timer(self, fn: Callable[[], object]) -> None:
        """Call `fn` for a timer of the process, even if the process is dead."""
        if self.dead:
            fn()
        else:
            self._deliver(fn, True)

    def _deliver(self, fn: Callable[[], object], timer: bool) -> None:
        if self.paused:
            self._waiting.append((fn, timer))
        elif self._delay:
            self._sim.after(self._delay, lambda: self._late(fn, timer))
        else:
            fn()

    def _late(self, fn: Callable[[], object], timer: bool) -> None:
        if self.paused:
            self._waiting.append((fn, timer))
        elif timer or not self.dead:
            fn()

    def slow(self, delay: int) -> None:
        """Delay all future wake-ups by `delay` nanoseconds, to simulate an overloaded process."""
        self._delay = delay
        self.undisturbed_ns = self._sim.now

    def pause(self) -> None:
        self.paused = not self.dead

    def resume(self) -> None:
        """Deliver the wake-ups held back by the pause, in order."""
        self.paused = False
        self.undisturbed_ns = self._sim.now
        while self._waiting and not self.paused:
            fn, timer = self._waiting.popleft()
            if timer or not self.dead:
                fn()

    def kill(self) -> None:
        self.dead = True
        while self.on_kill:
            self.on_kill.pop()()
        self.resume()
