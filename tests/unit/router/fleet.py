"""Callers of instances that respond with errors, on the real routing state and virtual time.

This is a hundred times cheaper than complete nodes, so it suits claims about averages. Handlers run
concurrently, as `async def` ones do. There are no retries, and failure reports are recorded but not
delivered, so each caller has to find a broken instance by itself.
"""

import heapq
import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count

from microos.errors import MicroosError, RemoteError
from microos.router._calls.attempt import RoutedAttempt, begin_attempt
from microos.router._policy import Policy
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.service import RoutedService
from microos.rpc.failure import attach_load
from microos.rpc.messages import LoadReport
from tests.unit.router.model import instance

HANDLER_TIME = 0.1

Fault = Callable[[int, str | None], bool]
"""Given an instance's number and a call's key, returns whether the call fails."""


def no_fault(number: int, key: str | None) -> bool:
    return False


class Fleet:
    """One endpoint's instances and callers.

    Args:
        is_embedded: Whether each caller runs in the process of the instance with its number.
    """

    def __init__(
        self, seed: int, *, instances: int, callers: int = 1, is_embedded: bool = False
    ) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.error: Callable[[], MicroosError] = RemoteError
        self.failure_time = 0.001
        self.handler_times = [HANDLER_TIME] * instances
        self.keys: list[str | None] = [None]
        """The keys that each call draws one from."""

        self.picked: Counter[int] = Counter()
        """The calls that each instance received during the last `run`."""
        self.reported: set[int] = set()
        """The instances that any caller has ever reported."""

        self._running: Counter[int] = Counter()
        self._responses: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self.callers = []
        for number in range(callers):
            node_id = instance(number).node if is_embedded else f"caller-{number}"
            service = RoutedService("shop", node_id, self.random)
            endpoint = RoutedEndpoint(
                "shop.buy", service, Policy(), self.random, lambda _: None, report=self._report
            )
            service.endpoints[endpoint.name] = endpoint
            service.sync([instance(n) for n in range(instances)], instances + callers)
            self.callers.append(endpoint)

    def _report(self, node_id: str) -> None:
        self.reported.add(int(node_id, 16))

    def run(self, seconds: float, rate: float, fault: Fault = no_fault) -> float:
        """Make `rate` calls per second, and return the fraction that fail."""
        self.picked.clear()
        failures = 0
        for _ in range(round(seconds * rate)):
            self._advance(self.now + self.random.expovariate(rate))
            failures += self._call(fault)
        return failures / self.picked.total()

    def share_at(self, handler_time: float, seconds: float, rate: float) -> float:
        """Run with this handler time on instance 1, and return that instance's share of calls."""
        self.handler_times[1] = handler_time
        self.run(seconds, rate)
        return self.picked[1] / self.picked.total()

    def _advance(self, until: float) -> None:
        while self._responses and self._responses[0][0] <= until:
            self.now, _, respond = heapq.heappop(self._responses)
            respond()
        self.now = until

    def _call(self, fault: Fault) -> bool:
        endpoint = self.random.choice(self.callers)
        key = self.random.choice(self.keys)
        selector = endpoint.select(None, key, {})
        candidate = endpoint.choose(self.now, key, selector)
        assert candidate is not None
        attempt = begin_attempt(endpoint, candidate, self.now, key, selector)

        number = int(candidate.node_id, 16)
        self.picked[number] += 1
        self._running[number] += 1
        fails = fault(number, key)
        due = self.now + (self.failure_time if fails else self.handler_times[number])
        respond: Callable[[], None] = partial(self._respond, attempt, number, fails)
        heapq.heappush(self._responses, (due, next(self._order), respond))
        return fails

    def _respond(self, attempt: RoutedAttempt, number: int, fails: bool) -> None:
        self._running[number] -= 1
        load = LoadReport(self._running[number], int(self.handler_times[number] * 1e6))
        if fails:
            error = self.error()
            attach_load(error, load)
            attempt.failed(error, self.now)
            attempt.close()
        else:
            attempt.record_response(load, self.now)
            attempt.record_outcome(None, self.now)
