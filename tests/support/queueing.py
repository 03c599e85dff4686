"""Models of the places where requests queue, for testing load shedding with many of them.

The unit of time is a request's usual budget.
"""

import heapq
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random

from microos._base.overload.shedding import Admission, LoadShedder
from microos._base.overload.socket_wait import admit_after_wait


@dataclass(eq=False)
class Request:
    endpoint: str
    sent: float
    budget: float
    cost: float
    fails: bool = False
    """Whether it ends like a web request with status 500."""
    admission: Admission | None = None
    outcome: str = ""
    """Either `ok`, `shed` or `late`, once the request has ended."""


class Server:
    """Runs up to `workers` requests at once, and queues the rest in order, like a pool.

    Args:
        cancels: Whether a request is cancelled at its deadline, like a call but unlike a web view.
    """

    def __init__(self, seed: int, workers: int = 10**9, *, cancels: bool = True) -> None:
        self.random = Random(seed)
        self.now = 0.0
        self.is_starved = False
        self.requests: list[Request] = []
        self._workers = workers
        self._cancels = cancels
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self._shedders: dict[str, LoadShedder] = {}
        self._queue: deque[Request] = deque()
        self._active: set[Request] = set()

    def offer(
        self,
        start: float,
        end: float,
        rate: float,
        cost: float | Callable[[Random], float],
        *,
        endpoints: int = 1,
        budget: float = 1.0,
    ) -> list[Request]:
        """Schedule requests that arrive at random. Those that cost nothing skip the queue."""
        requests = []
        while (start := start + self.random.expovariate(rate)) < end:
            endpoint = str(self.random.randrange(endpoints))
            request = Request(
                endpoint, start, budget, cost(self.random) if callable(cost) else cost
            )
            requests.append(request)
            self._at(start, partial(self._arrive, request))
        self.requests += requests
        return requests

    def run(self) -> None:
        while self._events:
            self.now, _, event = heapq.heappop(self._events)
            event()
        assert not any(shedder.running for shedder in self._shedders.values())

    def _at(self, time: float, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (time, next(self._order), event))

    def _arrive(self, request: Request) -> None:
        self._admit(request)
        self._dispatch()

    def _admit(self, request: Request) -> None:
        if request.endpoint not in self._shedders:
            self._shedders[request.endpoint] = LoadShedder(request.endpoint)
        budget = request.sent + request.budget - self.now if self._cancels else request.budget
        if budget <= 0:
            request.outcome = "late"
            return
        shedder = self._shedders[request.endpoint]
        if self._cancels and self.now > request.sent:
            request.admission = admit_after_wait(shedder, self.now, budget, self.now - request.sent)
        else:
            request.admission = shedder.admit(self.now, budget, is_starved=self.is_starved)
        if request.admission is None:
            request.outcome = "shed"
        elif not request.cost:
            self._end(request)
        else:
            self._queue.append(request)
            if self._cancels:
                self._at(self.now + budget, partial(self._end, request, is_finished=False))

    def _dispatch(self) -> None:
        while self._queue and len(self._active) < self._workers:
            request = self._queue.popleft()
            if not request.outcome:
                self._active.add(request)
                self._start(request)

    def _start(self, request: Request) -> None:
        self._at(self.now + request.cost, partial(self._end, request))

    def _end(self, request: Request, is_finished: bool = True) -> None:
        if not request.outcome:
            assert request.admission is not None
            request.admission.end(self.now, is_finished and not request.fails)
            is_in_time = is_finished and self.now <= request.sent + request.budget
            request.outcome = "ok" if is_in_time else "late"
            self._active.discard(request)
            self._dispatch()


class TimeSharing(Server):
    """Sends each request to the back of the queue twice, like a handler that awaits in between."""

    def __init__(self, seed: int, *, cancels: bool = True) -> None:
        super().__init__(seed, 1, cancels=cancels)
        self._turns: dict[Request, int] = {}

    def _start(self, request: Request) -> None:
        self._turns[request] = self._turns.get(request, 0) + 1
        then = self._end if self._turns[request] == 3 else self._requeue
        self._at(self.now + request.cost / 3, partial(then, request))

    def _requeue(self, request: Request) -> None:
        self._active.discard(request)
        self._queue.append(request)
        self._dispatch()


class EventLoop(Server):
    """Only reads its socket again when it has run everything that it read the last time.

    Args:
        read_max: How many requests one read returns.
    """

    def __init__(self, seed: int, *, cancels: bool = True, read_max: int = 10**9) -> None:
        super().__init__(seed, 1, cancels=cancels)
        self._read_max = read_max
        self._socket: list[Request] = []

    def _arrive(self, request: Request) -> None:
        self._socket.append(request)
        self._dispatch()

    def _dispatch(self) -> None:
        super()._dispatch()
        while self._socket and not self._active:
            unread = self._socket[: self._read_max]
            del self._socket[: self._read_max]
            for request in unread:
                self._admit(request)
            super()._dispatch()


class GroupCommit(Server):
    """Serves web requests in batches of varying size, whose responses all leave together."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, cancels=False)

    def _dispatch(self) -> None:
        if not self._active:
            size = min(len(self._queue), self.random.randint(5, 30))
            batch = [self._queue.popleft() for _ in range(size)]
            self._active.update(batch)
            done_at = self.now + sum(request.cost for request in batch)
            for request in batch:
                self._at(done_at, partial(self._end, request))


def tally(requests: list[Request], outcome: str) -> int:
    return sum(request.outcome == outcome for request in requests)
