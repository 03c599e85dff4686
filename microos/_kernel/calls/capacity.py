"""A concurrency limiter with a FIFO wait queue and per-caller deadlines.

Threads: one at a time, in the event loop of the semaphore's waiters.
"""

from collections import OrderedDict
from collections.abc import Callable

from microos._base.concurrency.callbacks import do_nothing
from microos._base.timing.clock import Clock
from microos._kernel.execution.scheduler import Waiter
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import OverloadedError


class WeightedSemaphore:
    """A fair semaphore whose callers can acquire several units at a time.

    Args:
        name: Identifies the semaphore in the node's statistics and in error messages.
        total: The number of units that can be held concurrently.
        waiter: `Scheduler.waiter`, if the semaphore is used outside the node's event loop.
    """

    def __init__(
        self, name: str, clock: Clock, total: int, waiter: Callable[[], Waiter[None]] = Waiter
    ) -> None:
        self._name = name
        self._clock = clock
        self._total = total
        self._waiter = waiter
        self.used = 0
        self._waiting: OrderedDict[Waiter[None], int] = OrderedDict()
        self._timeouts = 0

    def try_acquire(self, units: int) -> bool:
        """Acquire `units` if that is possible without blocking, and return whether it was."""
        if self._waiting:
            return False  # Overtaking the queue could starve a caller that needs many units.
        if self.used and self.used + units > self._total:
            return False
        self.used += units
        return True

    async def acquire(self, deadline: float, units: int = 1) -> None:
        """Acquire `units`, blocking if necessary. This is a checkpoint only if it blocks.

        A request that exceeds the total capacity is granted once no other units are held.

        Raises:
            OverloadedError: If the deadline expires before the units are available.
        """
        if self.try_acquire(units):
            return

        # Join the queue. `release` settles the waiter after it has taken the units on our behalf.
        granted = self._waiter()
        self._waiting[granted] = units
        try:
            with self._clock.timeout_at(deadline):
                await granted.wait(do_nothing)
        except BaseException:  # The caller was cancelled.
            self._withdraw(granted, units)
            raise

        # Units that are granted at the deadline come too late to be of any use.
        if granted.is_settled and self._clock.now() < deadline:
            return

        self._timeouts += 1
        self._withdraw(granted, units)
        raise OverloadedError(
            "the operation was not started: its deadline expired in this node's "
            f"{self._name} queue; reduce concurrency or increase the timeout",
            reason="pending",
        )

    def _withdraw(self, granted: Waiter[None], units: int) -> None:
        """Leave the queue, and give back the units if they have been granted in the meantime."""
        self._waiting.pop(granted, None)
        if granted.is_settled:
            self.release(units)
        else:
            # Smaller requests may fit now that this one is no longer ahead of them.
            self._grant_waiting()

    def release(self, units: int = 1) -> None:
        """Release `units`, and wake waiting callers in FIFO order."""
        self.used -= units
        if self._waiting:
            self._grant_waiting()

    def _grant_waiting(self) -> None:
        """Take units on behalf of the callers at the front of the queue, and wake them."""
        waiting = self._waiting
        while waiting and self._fits(next(iter(waiting.values()))):
            granted, requested = waiting.popitem(last=False)
            self.used += requested
            granted.settle(None)

    def _fits(self, units: int) -> bool:
        return self.used + units <= self._total or not self.used

    def statistics(self) -> QueueStatistics:
        """Return the queue's statistics. Callers that timed out are counted as drops.

        Threads: any.
        """
        size = self.used + len(self._waiting)
        return QueueStatistics(self._name, size, self._total, "wait", self._timeouts)
