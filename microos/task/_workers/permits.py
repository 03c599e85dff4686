"""Where the tasks that were prefetched wait for one of a worker's child processes.

A child would otherwise be idle between any two tasks, until the first one's outcome has been
committed and has brought the second. That takes longer than a quick task does. So after quick
tasks, a worker asks for more than it can start, and their outcomes then share a commit.

The risk is that a task turns out to be slow, while those behind it could run elsewhere. The worker
therefore hands them back after a moment, which costs them nothing. They wait here rather than in a
child, so a task that kills its child takes no other with it.
"""

import trio

from microos._base.timing.clock import Clock
from microos.task._client.assignments import Assignment

QUICK = 0.02
"""An attempt that succeeds within this many seconds makes its worker ask to prefetch."""

WAIT_MAX = 0.25
"""The most seconds for which a task waits before it is handed back."""


class PermitRequest:
    def __init__(self, assignment: Assignment) -> None:
        self.assignment = assignment
        self.is_granted = False
        self.is_decided = trio.Event()


class ProcessPermits:
    """Limits the attempts that run in child processes. The state machine bounds those that wait."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._size = 1
        self._used = 0
        self._waiters: list[PermitRequest] = []

    @property
    def size(self) -> int:
        return self._size

    def waiting(self) -> list[Assignment]:
        return [each.assignment for each in self._waiters]

    def resize(self, size: int) -> None:
        self._size = size
        self._grant()

    def request(self, assignment: Assignment) -> PermitRequest:
        """Get in line. This doesn't wait, because trio would resume the callers in any order."""
        request = PermitRequest(assignment)
        self._waiters.append(request)
        self._grant()
        return request

    async def wait(self, request: PermitRequest) -> bool:
        """Wait for a permit, or return False if the task has to be handed back."""
        if not request.is_decided.is_set():
            with self._clock.timeout(WAIT_MAX):
                await request.is_decided.wait()
        if not request.is_decided.is_set():
            self.hand_back_all()  # Any that stayed would overtake this one.
        return request.is_granted

    def release(self) -> None:
        self._used -= 1
        self._grant()

    def hand_back_all(self) -> None:
        while self._waiters:
            self._waiters.pop().is_decided.set()

    def _grant(self) -> None:
        while self._waiters and self._used < self._size:
            waiter = self._next_waiter()
            self._waiters.remove(waiter)
            self._used += 1
            waiter.is_granted = True
            waiter.is_decided.set()

    def _next_waiter(self) -> PermitRequest:
        """Return the most urgent task of the function that has waited longest."""
        function = self._waiters[0].assignment.name
        rivals = [each for each in self._waiters if each.assignment.name == function]
        return max(rivals, key=lambda each: each.assignment.priority)  # The first one wins a tie.
