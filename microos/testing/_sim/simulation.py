"""The state of a simulation run: an event queue, randomness, a trace hash and the first failure.

Simulated time is an integer number of nanoseconds, and jumps from one event to the next.

    heap: (time, rank, sequence) ──▶ fn()        rank 0: faults, first in their instant
                                                 rank 1: everything else

There are two sources of randomness:

- Named streams, such as `random("plan")`, for rare decisions. Each stream is seeded from the
  SHA-512 hash of a string, so `PYTHONHASHSEED` has no effect.
- `chance(link, n)` for the n-th packet on a link. It is a pure function of its arguments and the
  seed, so removing a fault from a plan doesn't change what happens on other links.

Exponential and log-uniform samples are computed entirely in integer arithmetic, because
floating-point functions such as `log` give different results on different platforms.
"""

import heapq
import random
from collections.abc import Callable
from decimal import Context, Decimal
from itertools import count
from math import ceil

import msgspec
import xxhash

SECOND = 1_000_000_000
MILLISECOND = 1_000_000

TIME_MAX = (1 << 23) * SECOND
"""The upper bound of simulated time.

Below this bound, a time in floating-point seconds still has nanosecond resolution.
"""

# The ranks of events.
FAULT = 0
ORDINARY = 1

U64 = 1 << 64
TABLE_BITS = 12
TABLE_ONE = 1 << 24


class SimulationFailure(msgspec.Struct, frozen=True):
    """The first violation found in a simulation run."""

    kind: str
    """The kind of failure, which is one of the keys of `KINDS`."""
    invariant: str
    detail: str
    at_ns: int


KINDS = {
    "safety": 10,
    "linearizability": 11,
    "liveness": 12,
    "exception": 13,
    "storm": 14,
    "simulator": 16,
}
"""The exit code of each kind of failure."""


class SimulationTimer:
    """A scheduled event. `cancel` may be called at any time, even after the event has run."""

    __slots__ = ("fn",)

    def __init__(self, fn: Callable[[], object]) -> None:
        self.fn: Callable[[], object] | None = fn

    def cancel(self) -> None:
        self.fn = None

    def fire(self) -> None:
        fn = self.fn
        self.fn = None
        if fn is not None:
            fn()


class Simulation:
    """The virtual time, events, randomness and outcome of one simulation run.

    Args:
        seed: The random seed that determines the run.
        events_per_second: The maximum number of events per second of virtual time. Exceeding this
            limit fails the run with a `storm` failure.
        is_traced: Whether to compute `trace_hash`, which makes a run about 15% slower.
    """

    def __init__(
        self, seed: int, *, events_per_second: int = 1_000_000, is_traced: bool = True
    ) -> None:
        self.seed = seed
        self.is_traced = is_traced
        self.now = 0
        """The simulated time, in nanoseconds."""
        self.failure: SimulationFailure | None = None
        self.on_failure: Callable[[SimulationFailure], None] | None = None
        self.counts: dict[str, int] = {}
        """The number of occurrences of each event passed to `sometimes`."""
        self.executed = 0
        self._heap: list[tuple[int, int, int, SimulationTimer]] = []
        self._sequence = count()
        self._hash = xxhash.xxh3_128()
        self._events_per_second = events_per_second
        self._current_second = 0
        self._executed_at_second = 0
        """The value of `executed` after the first event in `_current_second`."""

    # Time.

    def call_at(self, time: int, fn: Callable[[], object], rank: int = ORDINARY) -> SimulationTimer:
        """Schedule `fn` to run at `time`, or immediately if that time has passed.

        Events that are due at the same time run in order of rank, and then in FIFO order.
        """
        timer = SimulationTimer(fn)
        heapq.heappush(self._heap, (max(time, self.now), rank, next(self._sequence), timer))
        return timer

    def after(self, delay: int, fn: Callable[[], object]) -> None:
        """Schedule `fn` after `delay` nanoseconds."""
        timer = SimulationTimer(fn)
        heapq.heappush(self._heap, (self.now + delay, ORDINARY, next(self._sequence), timer))

    def next(self) -> int | None:
        """Return the time of the earliest event, or None if no event is scheduled."""
        heap = self._heap
        while heap and heap[0][3].fn is None:  # Drop the timers that have been cancelled.
            heapq.heappop(heap)
        return heap[0][0] if heap else None

    def advance(self, to: int) -> None:
        """Advance the time to `to`. The caller must have run all earlier events."""
        assert self.now <= to < TIME_MAX
        self.now = to

    def run_instant(self) -> None:
        """Run all events due at the earliest instant, including any added for that instant."""
        at = self.next()
        if at is None:
            return
        self.advance(at)
        heap = self._heap
        while heap and heap[0][0] == at:
            _, _, _, timer = heapq.heappop(heap)
            if timer.fn is not None:
                self._count_event()
                timer.fire()

    def run(self, until: int) -> None:
        """Run all events up to the time `until` without trio, stopping at the first failure."""
        heap = self._heap
        while heap and self.failure is None and heap[0][0] <= until:
            at, _, _, timer = heapq.heappop(heap)
            fn = timer.fn
            if fn is not None:
                timer.fn = None
                self.now = at
                self._count_event()
                fn()
        if self.failure is None:
            self.now = until

    def _count_event(self) -> None:
        self.executed += 1
        second = self.now // SECOND
        if second != self._current_second:
            self._current_second = second
            self._executed_at_second = self.executed
        elif self.executed - self._executed_at_second > self._events_per_second:
            self.fail(
                "storm",
                "events",
                f"exceeded the limit of {self._events_per_second} events per simulated second",
            )

    # Random numbers.

    def random(self, name: str) -> random.Random:
        """Return a new random generator, seeded with the run's seed and `name`."""
        return random.Random(f"{self.seed}/{name}")

    def chance(self, link: int, number: int, salt: int = 0) -> int:
        """Return 64 random bits that depend only on the seed and the arguments."""
        data = link.to_bytes(8, "little") + number.to_bytes(8, "little") + bytes((salt,))
        return xxhash.xxh3_64_intdigest(data, self.seed & (U64 - 1))

    # The trace.

    def trace(self, kind: str, a: str = "", b: str = "", data: bytes = b"") -> None:
        """Add one event to the trace hash."""
        if self.is_traced:
            self._hash.update(f"{self.now}|{kind}|{a}|{b}|{len(data)}|".encode())
            self._hash.update(data)

    def trace_hash(self) -> str:
        """Return the hash of all events so far, as 32 hex digits."""
        assert self.is_traced, "this run has no trace; use the fixture `traced_clusters`"
        return self._hash.hexdigest()

    def sometimes(self, what: str) -> None:
        """Count an occurrence of an event that is expected in at least some simulation runs."""
        self.counts[what] = self.counts.get(what, 0) + 1

    # Failures.

    def fail(self, kind: str, invariant: str, detail: str) -> None:
        """Mark the run as failed and stop after the current event. Later failures are ignored."""
        assert kind in KINDS
        if self.failure is None:
            self.failure = SimulationFailure(kind, invariant, detail, self.now)
            self.trace("failure", kind, invariant)
            if self.on_failure is not None:
                self.on_failure(self.failure)


def instant(time: float) -> int:
    """Return the first nanosecond t with t / 1e9 >= time, so that no timer fires early."""
    t = ceil(time * 1e9)
    # Floating-point rounding can make that miss in either direction.
    while t / 1e9 < time:
        t += 1
    while t > 0 and (t - 1) / 1e9 >= time:
        t -= 1
    return t


def uniform(bits: int, low: int, high: int) -> int:
    """Map 64 random bits to an integer from `low` to `high` - 1."""
    return low + bits * (high - low) // U64


def exponential(bits: int, mean: int) -> int:
    """Map 64 random bits to an exponentially distributed integer, at most 9 times the mean."""
    return EXPONENTIAL[bits >> (64 - TABLE_BITS)] * mean // TABLE_ONE


def _exponential_table() -> tuple[int, ...]:
    """Return -ln((i + ½) / 4096) in units of 2**-24, using `Decimal` for portable results."""
    size = 1 << TABLE_BITS
    context = Context(prec=12)
    return tuple(int(context.ln(Decimal(2 * i + 1) / (2 * size)) * -TABLE_ONE) for i in range(size))


EXPONENTIAL = _exponential_table()
"""Quantiles of the exponential distribution with mean 1, descending, in units of 2**-24."""
