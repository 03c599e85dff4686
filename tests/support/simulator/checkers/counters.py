"""Invariants of atomic increments.

Each increment of a counter adds a different power of two, so a result is the set of increments that
it includes. An increment that is applied twice carries into another bit and clears its own.

| invariant | meaning |
|---|---|
| counter.lost | a result includes its own increment and all that were seen before it began |
| counter.extra | a result includes no increment that hasn't begun or that failed without effect |
| counter.order | of any two results, one includes the other and more |
| counter.service | increments succeed in the quiet tail |

A counter is exempt from the safety checks if its slot has lost data since its first increment.
"""

from collections.abc import Callable, Sequence

import msgspec

from microos.errors import MicroosError
from microos.testing._sim.simulation import Simulation
from tests.support.simulator.workloads.store_history import outcome_of

BITS = 60
"""The number of increments after which a counter is replaced with a new one."""


class SimulatedCounter(msgspec.Struct):
    """A counter and what is known about its increments, as bit sets."""

    slot: int
    name: bytes
    created_ns: int
    begun: int = 0
    without_effect: int = 0
    seen: int = 0
    results: list[int] = []


class IncrementOperation(msgspec.Struct):
    """An increment in the history."""

    counter: SimulatedCounter
    amount: int
    node: str
    begun_ns: int
    seen_before: int


class CounterChecker:
    """Checks the increments of one run.

    Args:
        is_intact: Returns whether a slot has lost no data since a time in nanoseconds.
    """

    def __init__(self, sim: Simulation, is_intact: Callable[[int, int], bool]) -> None:
        self._sim = sim
        self._is_intact = is_intact
        self._counters: dict[int, SimulatedCounter] = {}
        self._created = 0
        self._failed: list[tuple[IncrementOperation, MicroosError]] = []

    def begin(self, slot: int, node: str) -> IncrementOperation:
        """Return the next increment of the slot's counter."""
        counter = self._counters.get(slot)
        if counter is None or counter.begun.bit_length() == BITS:
            self._created += 1
            name = b"counters\0%d" % self._created
            counter = self._counters[slot] = SimulatedCounter(slot, name, self._sim.now)
        amount = counter.begun + 1
        counter.begun |= amount
        return IncrementOperation(counter, amount, node, self._sim.now, counter.seen)

    def ended(self, operation: IncrementOperation, result: int | MicroosError) -> None:
        """Check the result of an increment."""
        counter = operation.counter
        outcome = "ok" if isinstance(result, int) else outcome_of(result)
        self._sim.sometimes(f"kv.incr {outcome}")
        if isinstance(result, int):
            required = operation.seen_before | operation.amount
            self._require("lost", result & required == required, operation, result)
            is_ordered = all(
                other != result and other & result in (other, result) for other in counter.results
            )
            self._require("order", is_ordered, operation, result)
            counter.results.append(result)
            counter.seen |= result
        else:
            self._failed.append((operation, result))
            if outcome != "uncertain":
                counter.without_effect |= operation.amount
        extra = counter.seen & (counter.without_effect | ~counter.begun)
        self._require("extra", not extra, operation, result)

    def _require(
        self, invariant: str, holds: bool, operation: IncrementOperation, result: object
    ) -> None:
        if not holds and self._is_intact(operation.counter.slot, operation.counter.created_ns):
            self._sim.fail("safety", f"counter.{invariant}", f"{operation} ended with {result!r}")

    def final(self, since_ns: int, nodes: Sequence[str]) -> None:
        """Check that the increments that `nodes` began after `since_ns` haven't failed."""
        for operation, error in self._failed:
            if operation.begun_ns >= since_ns and operation.node in nodes:
                self._sim.fail("liveness", "counter.service", f"{operation}: {error!r}")
