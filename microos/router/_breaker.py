"""Circuit breakers: stop calls to a failing instance, then test whether it has recovered.

There is one circuit per instance and endpoint. Suspicion (`_pick.py`) reacts to one failure
and lasts about a second. A circuit needs more evidence and stays open longer:

             5 failures in a row, or half of ≥ 20 calls in 10 s
     closed ───────────────────────────────────────────────────▶ open
        ▲                                                        │  ▲
        │ 3 successes, then                 cooldown·2^k ≤ 30 s, │  │ one failure:
        │ 10 s of slow start                ± 50 %, is over      ▼  │ k + 1
        └──────────────────────────────────────────────────── half-open
                                                               `probes` calls at a time

Calls are counted in two halves of the window, the current one and the previous one. The
result of a call is ignored if the circuit has changed its state since the call was sent.

The candidates for a call, among n instances whose circuits are (c)losed, (o)pen or (h)alf-open:

| circuits | candidates |
|---|---|
| c c c o (o / n ≤ `eject_max`) | c, and h up to its number of probes |
| c o o o (o / n above that) | panic mode: also o, because c alone would be overloaded |
| h o o (none is closed) | h, up to its number of probes |
| o o o | none: the call fails at once with `CircuitOpenError` |

Source: Nygard, "Release It!" (2007), circuit breaker; Envoy, outlier detection (growing
ejection, limit on it, panic); Finagle, `FailureAccrualFactory` (probation, jitter).
"""

import math
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

import msgspec

from microos._base.backoff import Backoff
from microos._base.types import RandomSource
from microos.router._pick import Candidate
from microos.router._policy import COOLDOWN_MAX, Breaker

SUCCESSES_TO_CLOSE = 3
"""Successes in a row that close a half-open circuit."""

SLOW_START = 10.0
"""Time from the closing of a circuit until its instance gets its full share of calls [s]."""

SLOW_START_MIN = 0.1
"""Share of its usual calls that an instance gets at the start of a slow start."""

PROBE_WAIT = 0.1
"""`retry_after` while a probe is in flight [s], because its answer decides."""

NO_PENALTIES: Mapping[str, float] = MappingProxyType({})


class CircuitState:
    """The states of a circuit. They are plain texts, because every call compares them."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


class CircuitStateChanged(msgspec.Struct, frozen=True):
    """A circuit has changed its state."""

    endpoint: str
    node: str
    before: str
    after: str
    """`closed`, `open` or `half_open`."""
    wait: float
    """Minimum time that it stays open [s]; 0 in the other states."""


class Circuit:
    """The state of one instance and endpoint."""

    def __init__(self, settings: Breaker) -> None:
        self._settings = settings
        self.state = CircuitState.CLOSED
        self.generation = 0
        """Counts the changes of state."""
        self.probes = 0
        """Calls in flight through a half-open circuit."""
        self.until = 0.0
        """When an open circuit may become half-open [s]. Unused in the other states."""
        self.closed_at = -math.inf
        """When it last closed [s]."""
        self._openings = 0
        self._consecutive = 0.0
        self._successes = 0
        self._half_ends = 0.0
        """When the current half of the window ends [s]."""
        self._calls = [0.0, 0.0]
        self._failures = [0.0, 0.0]

    def allows_call(self, now: float) -> bool:
        """Return whether a call may be sent now."""
        if self.state == CircuitState.CLOSED:
            return True
        if self.state == CircuitState.OPEN:
            return now >= self.until
        return self.probes < self._settings.probes

    def is_cooling(self, now: float) -> bool:
        return self.state == CircuitState.OPEN and now < self.until

    def weight(self, now: float) -> float:
        """Return the share of its usual calls that the instance should get. Range 0.1..1."""
        return min(1.0, SLOW_START_MIN + (1 - SLOW_START_MIN) * (now - self.closed_at) / SLOW_START)

    # Events. `begin`, `succeed` and `fail` return whether the state has changed.

    def begin(self, now: float) -> bool:
        """Count a call that is sent now."""
        moved = self.state == CircuitState.OPEN and now >= self.until
        if moved:
            self._transition_to(CircuitState.HALF_OPEN)
        if self.state == CircuitState.HALF_OPEN:
            self.probes += 1
        return moved

    def drop(self) -> None:
        """Forget a call of this generation that ended without a result."""
        if self.state == CircuitState.HALF_OPEN:
            self.probes -= 1

    def succeed(self, now: float) -> bool:
        """Count an answer to a call of this generation."""
        if self.state == CircuitState.CLOSED:
            self._consecutive = 0.0
            if now >= self._half_ends:
                self._begin_half(now)
            self._calls[0] += 1
        elif self.state == CircuitState.HALF_OPEN:
            self.probes -= 1
            self._successes += 1
            if self._successes >= SUCCESSES_TO_CLOSE:
                self._transition_to(CircuitState.CLOSED)
                self.closed_at = now
                self._openings = 0
                return True
        return False

    def fail(self, now: float, weight: float, random: RandomSource) -> bool:
        """Count a failure of a call of this generation.

        Args:
            weight: Of this failure, compared with a usual one. Above 0, at most 1.
        """
        if self.state == CircuitState.CLOSED:
            self._consecutive += weight
            if now >= self._half_ends:
                self._begin_half(now)
            self._calls[0] += 1
            self._failures[0] += weight
            if self._consecutive >= self._settings.consecutive or self._is_ratio_reached():
                self._open(now, random)
                return True
        elif self.state == CircuitState.HALF_OPEN:
            self._open(now, random)
            return True
        return False

    def _open(self, now: float, random: RandomSource) -> None:
        cooldown = Backoff(self._settings.cooldown, COOLDOWN_MAX, jitter=(0.5, 1.5))
        self.until = now + cooldown.jittered_delay(self._openings, random)
        self._openings += 1
        self._transition_to(CircuitState.OPEN)

    def _transition_to(self, state: str) -> None:
        self.state = state
        self.generation += 1
        self.probes = self._successes = 0
        self._consecutive = 0.0
        self._calls = [0.0, 0.0]
        self._failures = [0.0, 0.0]

    # The window, in two halves: [current, previous].

    def _begin_half(self, now: float) -> None:
        width = self._settings.window / 2
        follows = now < self._half_ends + width
        self._calls = [0.0, self._calls[0] if follows else 0.0]
        self._failures = [0.0, self._failures[0] if follows else 0.0]
        self._half_ends = (now // width + 1) * width

    def _is_ratio_reached(self) -> bool:
        calls = sum(self._calls)
        threshold = self._settings.failure_ratio * calls
        return calls >= self._settings.minimum and sum(self._failures) >= threshold

    def check(self) -> None:
        """Assert all invariants."""
        assert 0 <= self.probes <= self._settings.probes
        assert self.probes == 0 or self.state == CircuitState.HALF_OPEN
        assert 0 <= self._successes < SUCCESSES_TO_CLOSE
        assert 0.0 <= self._consecutive < self._settings.consecutive
        assert all(f <= c for f, c in zip(self._failures, self._calls, strict=True))
        assert (self._openings == 0) == (self.state == CircuitState.CLOSED)


class CircuitPermit:
    """A call in flight through a circuit. Only its first outcome counts."""

    __slots__ = ("_circuit", "_circuits", "_generation", "_node")

    def __init__(self, circuits: "EndpointCircuits", node: str, circuit: Circuit) -> None:
        self._circuits = circuits
        self._node = node
        self._circuit: Circuit | None = circuit
        self._generation = circuit.generation

    def succeeded(self, now: float) -> None:
        """Count a success: the instance has answered."""
        circuit, self._circuit = self._circuit, None  # As `_take_circuit`: this is a hot path.
        if circuit is None or circuit.generation != self._generation:
            return
        if circuit.succeed(now):
            self._circuits.report_transition(self._node, circuit, CircuitState.HALF_OPEN, now)

    def failed(self, now: float, weight: float = 1.0) -> None:
        """Count a failure: the instance has not answered, or is overloaded."""
        circuit = self._take_circuit()
        if circuit is not None:
            before = circuit.state
            if circuit.fail(now, weight, self._circuits.random):
                self._circuits.report_transition(self._node, circuit, before, now)

    def dropped(self) -> None:
        """Count neither. Harmless after an outcome."""
        circuit = self._take_circuit()
        if circuit is not None:
            circuit.drop()

    def _take_circuit(self) -> Circuit | None:
        circuit, self._circuit = self._circuit, None
        current = circuit is not None and circuit.generation == self._generation
        return circuit if current else None


class EndpointCircuits:
    """The circuits of one endpoint, by node."""

    def __init__(
        self,
        endpoint: str,
        settings: Breaker,
        random: RandomSource,
        observe: Callable[[object], None],
    ) -> None:
        self._endpoint = endpoint
        self._settings = settings
        self.random = random
        self._observe = observe
        self._circuits: dict[str, Circuit] = {}
        self._unhealthy: dict[str, Circuit] = {}
        """Those that are not closed, or in slow start. While there are none, all are usable."""

    @property
    def all_healthy(self) -> bool:
        """Whether every instance is usable without a penalty. Check this first: it is fast."""
        return not self._unhealthy

    def usable(self, instances: Sequence[Candidate], now: float) -> Sequence[Candidate]:
        """Return the instances that may be called, by the table in the module docstring.

        Args:
            instances: All that have the endpoint, because the limit `eject_max` is a share of them.

        Cost:
            O(n).
        """
        closed, cooling = 0, 0
        for instance in instances:
            circuit = self._unhealthy.get(instance.node_id)
            if circuit is None or circuit.state == CircuitState.CLOSED:
                closed += 1
            elif circuit.is_cooling(now):
                cooling += 1
        if closed == len(instances):
            return instances
        panic = closed > 0 and cooling > self._settings.eject_max * len(instances)
        return [i for i in instances if self._allows_call(i.node_id, now, panic)]

    def _allows_call(self, node: str, now: float, panic: bool) -> bool:
        circuit = self._unhealthy.get(node)
        if circuit is None or circuit.allows_call(now):
            return True
        return panic and circuit.is_cooling(now)

    def penalties(self, now: float) -> Mapping[str, float]:
        """Return the factor by which to increase the score of each instance in slow start."""
        penalties = {}
        for node, circuit in list(self._unhealthy.items()):
            if circuit.state == CircuitState.CLOSED:
                weight = circuit.weight(now)
                if weight < 1.0:
                    penalties[node] = 1.0 / weight
                else:
                    del self._unhealthy[node]
        return penalties

    def retry_after(self, instances: Sequence[Candidate], now: float) -> float:
        """Return the time until one of these instances is usable [s]. Now none of them is."""
        circuits = [self._circuits[instance.node_id] for instance in instances]
        return min(c.until - now if c.is_cooling(now) else PROBE_WAIT for c in circuits)

    def begin(self, node: str, now: float) -> CircuitPermit:
        """Count a call that is sent to an instance returned by `usable`."""
        circuit = self._circuits.get(node)
        if circuit is None:
            circuit = self._circuits[node] = Circuit(self._settings)
        if circuit.state != CircuitState.CLOSED and circuit.begin(now):
            self.report_transition(node, circuit, CircuitState.OPEN, now)
        return CircuitPermit(self, node, circuit)

    def report_transition(self, node: str, circuit: Circuit, before: str, now: float) -> None:
        """Report a change of state. For `CircuitPermit`."""
        if self._circuits.get(node) is not circuit:
            return  # The instance left during the call.
        self._unhealthy[node] = circuit
        wait = circuit.until - now if circuit.state == CircuitState.OPEN else 0.0
        after = circuit.state
        self._observe(CircuitStateChanged(self._endpoint, node, before, after, wait))

    def forget(self, node: str) -> None:
        """Remove the circuit of an instance that is gone. Its calls in flight have no effect."""
        self._circuits.pop(node, None)
        self._unhealthy.pop(node, None)

    def of(self, node: str) -> Circuit | None:
        """Return the circuit of an instance, or None if it was never called."""
        return self._circuits.get(node)

    def states(self) -> Mapping[str, str]:
        """Return the state of each circuit, by node. Instances never called have no circuit."""
        return {node: circuit.state for node, circuit in self._circuits.items()}

    def check(self) -> None:
        """Assert all invariants."""
        for node, circuit in self._circuits.items():
            circuit.check()
            assert circuit.state == CircuitState.CLOSED or self._unhealthy[node] is circuit
        assert all(self._circuits[node] is circuit for node, circuit in self._unhealthy.items())
