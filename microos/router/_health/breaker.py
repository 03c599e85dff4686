"""Circuit breakers, which stop calls to a failing instance and then test whether it has recovered.

There is one circuit per instance and endpoint. The load balancer (`router/_balancing/pick.py`)
avoids an instance for about a second after a single failure, whereas a circuit opens only after
repeated failures and excludes the instance for longer:

        5 consecutive failures, or half of ≥ 20 calls in 10 s
     closed ───────────────────────────────────────────────────▶ open
        ▲                                                        │  ▲
        │ 3 successes, then              after cooldown·2^k      │  │ one failure:
        │ 10 s of slow start             (≤ 10 s, ± 50%)         ▼  │ k + 1
        └──────────────────────────────────────────────────── half-open
                                                               `trial_calls` at a time

The sliding window is approximated by two buckets, which cover the current and the previous
half-window. A call's outcome is ignored if the circuit has changed state since the call was sent.

Among n instances whose circuits are (c)losed, (o)pen or (h)alf-open, the candidates for a call are:

| circuits | candidates |
|---|---|
| c c c o (o / n ≤ `eject_max`) | c, and h up to its limit of trial calls |
| c o o o (o / n > `eject_max`) | panic mode: o as well, because c alone would be overloaded |
| h o o (none closed) | h, up to its limit of trial calls |
| o o o | none: the call fails fast with `CircuitOpenError` |

Source: Nygard, "Release It!" (2007), circuit breaker; Envoy, outlier detection (growing ejection
time, maximum ejection percentage, panic mode); Finagle, `FailureAccrualFactory` (probation,
jitter).

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

import msgspec

from microos._base.timing.backoff import Backoff
from microos._base.types import RandomSource
from microos.router._balancing.pick import Candidate
from microos.router._policy import Breaker

SUCCESSES_TO_CLOSE = 3
"""The number of consecutive successes that closes a half-open circuit."""

DOUBLED_COOLDOWN_MAX = 10.0
"""Seconds at which the cooldown stops doubling. Calls may fail that long after an outage ends."""

SLOW_START = 10.0
"""Seconds over which traffic to an instance ramps back up after its circuit closes."""

SLOW_START_MIN = 0.1
"""The fraction of its normal traffic that an instance receives when slow start begins."""

TRIAL_CALL_WAIT = 0.1
"""The `retry_after` delay, in seconds, to report while a trial call is still in flight."""

IDLE_AFTER = 10.0
"""Seconds after its cooldown until a circuit without trial calls stops counting as blocking."""

NO_PENALTIES: Mapping[str, float] = MappingProxyType({})


class CircuitState:
    """The states of a circuit. Plain strings are used because every call compares them."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


class CircuitStateChanged(msgspec.Struct, frozen=True):
    """A circuit has changed state."""

    endpoint: str
    node: str
    before: str
    after: str
    """The new state: `closed`, `open` or `half_open`."""
    wait: float
    """The minimum number of seconds that the circuit stays open, or 0 in the other states."""


class WindowHalf(msgspec.Struct, gc=False):
    """The outcomes in one half of a circuit's sliding window."""

    calls: int = 0
    failures: int = 0


class Circuit:
    """The circuit breaker for one endpoint on one instance."""

    def __init__(self, settings: Breaker) -> None:
        self._settings = settings
        self.state = CircuitState.CLOSED
        self.generation = 0
        """Incremented on every state change."""
        self.trial_calls = 0
        """The number of calls in flight through a half-open circuit."""
        self.until = 0.0
        """The time at which an open circuit may become half-open. Unused in the other states."""
        self.closed_at = -math.inf
        """The time at which the circuit last closed, which is also when slow start began."""
        self.opened_at = 0.0
        """The time at which the circuit last left the closed state."""
        self._openings = 0
        """How often the circuit has opened since it last closed. Each time doubles the cooldown."""

        # The outcomes since the last state change.
        self._consecutive_failures = 0
        self._successes = 0
        """The number of trial calls that have succeeded while the circuit is half-open."""
        self._half_ends_at = 0.0
        """The time at which the current half of the sliding window ends."""
        self._current = WindowHalf()
        self._previous = WindowHalf()

    def allows_call(self, now: float) -> bool:
        """Return whether a call may be sent now."""
        if self.state == CircuitState.CLOSED:
            return True
        if self.state == CircuitState.OPEN:
            return now >= self.until
        return self.trial_calls < self._settings.trial_calls

    def is_cooling(self, now: float) -> bool:
        return self.state == CircuitState.OPEN and now < self.until

    def weight(self, now: float) -> float:
        """Return the instance's slow-start weight, between 0.1 and 1."""
        return min(1.0, SLOW_START_MIN + (1 - SLOW_START_MIN) * (now - self.closed_at) / SLOW_START)

    # Call events. `begin`, `succeed` and `fail` return True if the circuit changed state.

    def begin(self, now: float) -> bool:
        """Record that a call is being sent."""
        moved = self.state == CircuitState.OPEN and now >= self.until
        if moved:
            self._transition_to(CircuitState.HALF_OPEN)
        if self.state == CircuitState.HALF_OPEN:
            self.trial_calls += 1
        return moved

    def drop(self) -> None:
        """Record that a call sent since the last state change ended without an outcome."""
        if self.state == CircuitState.HALF_OPEN:
            self.trial_calls -= 1

    def succeed(self, now: float) -> bool:
        """Record the success of a call sent since the last state change."""
        if self.state == CircuitState.CLOSED:
            self._consecutive_failures = 0
            if now >= self._half_ends_at:
                self._begin_half(now)
            self._current.calls += 1
        elif self.state == CircuitState.HALF_OPEN:
            self.trial_calls -= 1
            self._successes += 1
            if self._successes >= SUCCESSES_TO_CLOSE:
                self._transition_to(CircuitState.CLOSED)
                self.closed_at = now
                self._openings = 0
                return True
        return False

    def fail(self, now: float, random: RandomSource) -> bool:
        """Record the failure of a call sent since the last state change."""
        if self.state == CircuitState.CLOSED:
            self._consecutive_failures += 1
            if now >= self._half_ends_at:
                self._begin_half(now)
            self._current.calls += 1
            self._current.failures += 1
            if self._consecutive_failures >= self._settings.consecutive or self._is_ratio_reached():
                self._open(now, random)
                return True
        elif self.state == CircuitState.HALF_OPEN:
            self._open(now, random)
            return True
        return False

    def _open(self, now: float, random: RandomSource) -> None:
        initial = self._settings.cooldown
        cooldown = Backoff(initial, max(initial, DOUBLED_COOLDOWN_MAX), jitter=(0.5, 1.5))
        self.until = now + cooldown.jittered_delay(self._openings, random)
        if not self._openings:
            self.opened_at = now
        self._openings += 1
        self._transition_to(CircuitState.OPEN)

    def _transition_to(self, state: str) -> None:
        self.state = state
        self.generation += 1
        self.trial_calls = self._successes = 0
        self._consecutive_failures = 0
        self._current = WindowHalf()
        self._previous = WindowHalf()

    def _begin_half(self, now: float) -> None:
        """Slide the window forward, so that its current half contains `now`."""
        width = self._settings.window / 2
        # After a pause in the calls, the half that has ended is too old to count.
        is_adjacent = now < self._half_ends_at + width
        self._previous = self._current if is_adjacent else WindowHalf()
        self._current = WindowHalf()
        self._half_ends_at = (now // width + 1) * width

    def _is_ratio_reached(self) -> bool:
        calls = self._current.calls + self._previous.calls
        failures = self._current.failures + self._previous.failures
        return calls >= self._settings.minimum and failures >= self._settings.failure_ratio * calls

    def check(self) -> None:
        """Assert all invariants."""
        assert 0 <= self.trial_calls <= self._settings.trial_calls
        assert self.trial_calls == 0 or self.state == CircuitState.HALF_OPEN
        assert 0 <= self._successes < SUCCESSES_TO_CLOSE
        assert 0 <= self._consecutive_failures < self._settings.consecutive
        assert all(half.failures <= half.calls for half in (self._current, self._previous))
        assert (self._openings == 0) == (self.state == CircuitState.CLOSED)


class CircuitPermit(msgspec.Struct, eq=False):
    """Permission to send one call through a circuit. Only the first outcome is recorded."""

    _circuits: EndpointCircuits
    _node: str
    _circuit: Circuit | None
    _generation: int

    def succeeded(self, now: float) -> None:
        """Record that the instance responded."""
        circuit = self._circuit  # This is `_take_circuit`, inlined for performance.
        self._circuit = None
        if circuit is None or circuit.generation != self._generation:
            return
        if circuit.succeed(now):
            self._circuits.report_transition(self._node, circuit, CircuitState.HALF_OPEN, now)

    def failed(self, now: float) -> None:
        """Record that the instance didn't respond."""
        circuit = self._take_circuit()
        if circuit is not None:
            before = circuit.state
            if circuit.fail(now, self._circuits.random):
                self._circuits.report_transition(self._node, circuit, before, now)

    def dropped(self) -> None:
        """Release the permit without an outcome. Does nothing if one was already recorded."""
        circuit = self._take_circuit()
        if circuit is not None:
            circuit.drop()

    def _take_circuit(self) -> Circuit | None:
        circuit = self._circuit
        self._circuit = None
        current = circuit is not None and circuit.generation == self._generation
        return circuit if current else None


class EndpointCircuits:
    """The circuits for one endpoint, keyed by node ID."""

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
        self.unhealthy: dict[str, Circuit] = {}
        """The circuits that are open, half-open or in slow start. Usually empty. Read-only."""

    def usable(self, instances: Sequence[Candidate], now: float) -> Sequence[Candidate]:
        """Return the instances that may be called, following the table in the module docstring.

        Args:
            instances: All instances that serve the endpoint. The full list is needed because
                `eject_max` is a fraction of the total.

        Cost:
            O(n).
        """
        closed = 0
        cooling = 0
        for instance in instances:
            circuit = self.unhealthy.get(instance.node_id)
            if circuit is None or circuit.state == CircuitState.CLOSED:
                closed += 1
            elif circuit.is_cooling(now):
                cooling += 1
        if closed == len(instances):
            return instances
        # Panic mode protects the closed circuits' instances from overload. Without any, calls fail
        # fast instead.
        panic = closed > 0 and cooling > self._settings.eject_max * len(instances)
        return [each for each in instances if self._allows_call(each.node_id, now, panic)]

    def _allows_call(self, node: str, now: float, panic: bool) -> bool:
        circuit = self.unhealthy.get(node)
        if circuit is None or circuit.allows_call(now):
            return True
        return panic and circuit.is_cooling(now)

    def penalties(self, now: float) -> Mapping[str, float]:
        """Return the score multiplier for each instance in slow start."""
        penalties = {}
        for node, circuit in list(self.unhealthy.items()):
            if circuit.state == CircuitState.CLOSED:
                weight = circuit.weight(now)
                if weight < 1.0:
                    penalties[node] = 1.0 / weight
                else:
                    del self.unhealthy[node]  # Its slow start is over.
        return penalties

    def retry_after(self, instances: Sequence[Candidate], now: float) -> float:
        """Return the number of seconds until any of these instances accepts calls again."""
        circuits = [self._circuits[instance.node_id] for instance in instances]
        return min(c.until - now if c.is_cooling(now) else TRIAL_CALL_WAIT for c in circuits)

    def begin(self, node: str, now: float) -> CircuitPermit:
        """Record the start of a call to an instance returned by `usable`."""
        circuit = self._circuits.get(node)
        if circuit is None:
            circuit = self._circuits[node] = Circuit(self._settings)
        if circuit.state != CircuitState.CLOSED and circuit.begin(now):
            self.report_transition(node, circuit, CircuitState.OPEN, now)
        return CircuitPermit(self, node, circuit, circuit.generation)

    def report_transition(self, node: str, circuit: Circuit, before: str, now: float) -> None:
        """Emit a `CircuitStateChanged` event."""
        if self._circuits.get(node) is not circuit:
            return  # The instance was removed while the call was in flight.
        self.unhealthy[node] = circuit
        wait = circuit.until - now if circuit.state == CircuitState.OPEN else 0.0
        after = circuit.state
        self._observe(CircuitStateChanged(self._endpoint, node, before, after, wait))

    def forget(self, node: str) -> None:
        """Discard an instance's circuit. Outcomes of calls still in flight are ignored."""
        self._circuits.pop(node, None)
        self.unhealthy.pop(node, None)

    def circuit_for(self, node: str) -> Circuit | None:
        """Return an instance's circuit, or None if it has never been called."""
        return self._circuits.get(node)

    def open_since(self, now: float) -> dict[str, float]:
        """Return when each circuit that is blocking calls opened, keyed by node ID."""
        opened_at = {}
        for node, circuit in self.unhealthy.items():
            # Only a call closes a circuit, so one that nobody calls anymore is left out.
            is_in_use = circuit.trial_calls > 0 or now < circuit.until + IDLE_AFTER
            if circuit.state != CircuitState.CLOSED and is_in_use:
                opened_at[node] = circuit.opened_at
        return opened_at

    def states(self) -> Mapping[str, str]:
        """Return the circuit state of each instance that has been called, keyed by node ID."""
        return {node: circuit.state for node, circuit in self._circuits.items()}

    def check(self) -> None:
        """Assert all invariants."""
        for node, circuit in self._circuits.items():
            circuit.check()
            assert circuit.state == CircuitState.CLOSED or self.unhealthy[node] is circuit
        assert all(self._circuits[node] is circuit for node, circuit in self.unhealthy.items())
