"""A queueing model of callers and instances in virtual time, which runs the real routing code.

Each caller has its own `RoutedService` and `RoutedEndpoint`, like a node. An instance has c workers
and one queue, first in first out. Calls arrive as a Poisson process, spread evenly over the
callers. The demand of a call is N(10 ms, 10 ms), redrawn until positive, and its service time is
the demand / the speed of the instance. The network delays each message by 0.25 ms. Calls have a
deadline of 1 s, and expired ones are not started. The seed determines everything.

    arrival ─▶ choose, begin ─ 0.25 ms ─▶ queue ─▶ worker ─ 0.25 ms ─▶ response or failure

There are no retries and no hedges.
"""

import heapq
import math
import random
from collections import Counter, deque
from collections.abc import Callable
from itertools import count

from microos._base.telemetry.distribution import nearest_rank
from microos.discovery._instance import Instance
from microos.errors import CircuitOpenError, UnavailableError, UncertainError
from microos.router._calls.attempt import RoutedAttempt, begin_attempt
from microos.router._policy import Policy
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.service import RoutedService
from microos.rpc.messages import LoadReport

DEMAND = 0.010
DEMAND_MEAN = 0.01288
"""The mean of N(10 ms, 10 ms) truncated to positive values, in seconds."""

ONE_WAY = 0.00025
DEADLINE = 1.0


def instance(
    number: int, *, service: str = "shop", state: str = "alive", version: str = "1"
) -> Instance:
    node = f"{number:032x}"
    return Instance(service, version, node, f"node-{number}", "127.0.0.1:1", {}, (), state)


class Server:
    """One instance."""

    def __init__(self, workers: int) -> None:
        self.workers = workers
        self.speed = 1.0
        self.fails = False
        self.is_silent = False
        self.busy = 0
        self.queue: deque[Request] = deque()
        self._estimate = 0.0
        self._sampled_at = 0.0

    def load(self) -> LoadReport:
        service_us = int(self._estimate * 1e6)
        return LoadReport(self.busy + len(self.queue), service_us, self.workers)

    def sample(self, service: float, now: float) -> None:
        fresh = max(0.1, 1.0 - math.exp(-(now - self._sampled_at)))
        if not self._estimate:
            fresh = 1.0
        self._estimate += fresh * (service - self._estimate)
        self._sampled_at = now


class Request:
    """One call."""

    def __init__(self, began: float, demand: float, number: int, attempt: RoutedAttempt) -> None:
        self.began = began
        self.demand = demand
        self.number = number
        """The instance that was called."""
        self.attempt = attempt
        self.is_over = False


class Model:
    """The simulation. `load` is the total demand divided by the total capacity."""

    def __init__(
        self,
        seed: int,
        *,
        instances: int,
        callers: int,
        load: float,
        workers: int = 1,
        policy: Policy | None = None,
    ) -> None:
        self.now = 0.0
        self.servers = [Server(workers) for _ in range(instances)]
        self.picked: Counter[int] = Counter()
        self.latencies: dict[int, list[float]] = {n: [] for n in range(instances)}
        self.failures = 0
        self.rejected = 0
        self.diagnostics: list[object] = []
        self._random = random.Random(f"world/{seed}")
        self._rate = load * instances * workers / DEMAND_MEAN
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self.callers = [self._caller(f"{seed}/{n}", policy or Policy()) for n in range(callers)]
        for endpoint in self.callers:
            endpoint.service.sync([instance(n) for n in range(instances)], callers)
        self._schedule(0.0, self._arrive)

    def _caller(self, name: str, policy: Policy) -> RoutedEndpoint:
        generator = random.Random(name)
        service = RoutedService("shop", name, generator)
        endpoint = RoutedEndpoint("shop.buy", service, policy, generator, self.diagnostics.append)
        service.endpoints["shop.buy"] = endpoint
        return endpoint

    def run(self, until: float) -> None:
        """Reset the counters, then simulate until the time `until`."""
        self.picked.clear()
        self.failures = self.rejected = 0
        for latencies in self.latencies.values():
            latencies.clear()
        while self._events[0][0] <= until:
            self.now, _, event = heapq.heappop(self._events)
            event()
        for endpoint in self.callers:
            endpoint.service.check()

    def share(self, number: int) -> float:
        """Return the fraction of calls that an instance received."""
        return self.picked[number] / self.picked.total()

    def quantile(self, ratio: float, *, without: int | None = None) -> float:
        """Return a latency quantile in seconds. An expired call counts as its full timeout."""
        found = sorted(x for n, xs in self.latencies.items() if n != without for x in xs)
        return found[nearest_rank(ratio, len(found)) - 1]

    def _schedule(self, time: float, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (time, next(self._order), event))

    def _arrive(self) -> None:
        self._schedule(self.now + self._random.expovariate(self._rate), self._arrive)
        demand = 0.0
        while demand <= 0.0:
            demand = self._random.gauss(DEMAND, DEMAND)
        endpoint = self._random.choice(self.callers)
        try:
            candidate = endpoint.choose(self.now, tried={}, declined={})
        except CircuitOpenError:
            self.rejected += 1
            return
        assert candidate is not None
        number = int(candidate.node_id, 16)
        self.picked[number] += 1
        request = Request(self.now, demand, number, begin_attempt(endpoint, candidate, self.now))
        self._schedule(self.now + ONE_WAY, lambda: self._receive(request))
        self._schedule(self.now + DEADLINE, lambda: self._expire(request))

    def _receive(self, request: Request) -> None:
        server = self.servers[request.number]
        if server.is_silent:
            return
        if server.fails:
            self._schedule(self.now + 0.001 + ONE_WAY, lambda: self._reject(request))
            return
        server.queue.append(request)
        self._start(server)

    def _start(self, server: Server) -> None:
        while server.queue and server.busy < server.workers:
            request = server.queue.popleft()
            if not request.is_over:
                server.busy += 1
                service = request.demand / server.speed
                self._schedule(self.now + service, lambda q=request, s=service: self._finish(q, s))  # type: ignore[misc]

    def _finish(self, request: Request, service: float) -> None:
        server = self.servers[request.number]
        server.busy -= 1
        server.sample(service, self.now)
        load = server.load()
        self._schedule(self.now + ONE_WAY, lambda: self._respond(request, load))
        self._start(server)

    def _respond(self, request: Request, load: LoadReport) -> None:
        if not request.is_over:
            request.attempt.record_response(load, self.now)
            request.attempt.record_outcome(None, self.now)
            self._over(request)

    def _reject(self, request: Request) -> None:
        if not request.is_over:
            self.failures += 1
            error = UnavailableError("refused", reason="deadline")
            request.attempt.failed(error, self.now)
            self._over(request)

    def _expire(self, request: Request) -> None:
        if not request.is_over:
            self.failures += 1
            request.attempt.failed(UncertainError("late", reason="deadline"), self.now)
            self._over(request)

    def _over(self, request: Request) -> None:
        request.is_over = True
        request.attempt.close()
        self.latencies[request.number].append(self.now - request.began)
