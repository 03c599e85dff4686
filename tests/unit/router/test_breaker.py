"""Circuit breakers: when they open, which calls they let through, how they close."""

import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos.router._balancing.pick import Candidate
from microos.router._health.breaker import (
    SLOW_START,
    CircuitPermit,
    CircuitState,
    CircuitStateChanged,
    EndpointCircuits,
)
from microos.router._policy import Breaker


class WithoutJitter(random.Random):
    """Always returns 0.5, so that the jitter is a factor of 1."""

    def random(self) -> float:
        return 0.5


class Service:
    """The circuits of one endpoint, with a clock."""

    def __init__(self, count: int = 1, settings: Breaker | None = None) -> None:
        self.now = 100.0
        self.diagnostics: list[CircuitStateChanged] = []
        self.settings = settings or Breaker()
        self.nodes = [Candidate(f"n{number}") for number in range(count)]
        self.circuits = EndpointCircuits("shop.buy", self.settings, WithoutJitter(), self._observe)

    def _observe(self, diagnostic: object) -> None:
        assert isinstance(diagnostic, CircuitStateChanged)
        self.diagnostics.append(diagnostic)

    def begin(self, number: int = 0) -> CircuitPermit:
        return self.circuits.begin(f"n{number}", self.now)

    def fail(self, times: int, number: int = 0) -> None:
        for _ in range(times):
            self.begin(number).failed(self.now)
            self.circuits.check()

    def succeed(self, times: int, number: int = 0) -> None:
        for _ in range(times):
            self.begin(number).succeeded(self.now)
            self.circuits.check()

    def usable(self) -> Sequence[str]:
        return [instance.node_id for instance in self.circuits.usable(self.nodes, self.now)]

    def state(self, number: int = 0) -> str:
        return self.circuits.states()[f"n{number}"]

    def half_open(self, number: int = 0) -> CircuitPermit:
        """Open a circuit, let it cool down, and return its first trial call."""
        self.fail(self.settings.consecutive, number)
        self.now += self.settings.cooldown
        return self.begin(number)


def test_five_consecutive_failures_open_a_circuit() -> None:
    service = Service()

    service.fail(4)
    assert service.usable() == ["n0"]
    service.fail(1)

    assert service.usable() == []
    assert service.circuits.retry_after(service.nodes, service.now) == pytest.approx(1.0)
    assert service.diagnostics == [CircuitStateChanged("shop.buy", "n0", "closed", "open", 1.0)]


def test_a_success_resets_the_consecutive_failures() -> None:
    service = Service()

    service.fail(4)
    service.succeed(1)
    service.fail(4)

    assert service.state() == CircuitState.CLOSED


def test_a_circuit_opens_when_half_of_twenty_calls_fail() -> None:
    service = Service()

    for _ in range(9):
        service.fail(1)
        service.succeed(1)
    service.succeed(1)
    assert service.state() == CircuitState.CLOSED
    service.fail(1)

    assert service.state() == CircuitState.OPEN


def test_the_failure_ratio_needs_a_minimum_number_of_calls() -> None:
    service = Service(settings=Breaker(minimum=21))

    for _ in range(10):
        service.fail(1)
        service.succeed(1)

    assert service.state() == CircuitState.CLOSED


def test_calls_older_than_the_window_do_not_count() -> None:
    service = Service()

    for _ in range(9):
        service.succeed(1)
        service.fail(1)
    service.now += 10.0
    service.succeed(1)
    service.fail(1)

    assert service.state() == CircuitState.CLOSED


def test_calls_in_the_previous_half_of_the_window_count() -> None:
    service = Service()

    for _ in range(9):
        service.succeed(1)
        service.fail(1)
    service.now += 5.0
    service.succeed(1)
    service.fail(1)

    assert service.state() == CircuitState.OPEN


@pytest.mark.parametrize("trial_calls", [1, 3])
def test_a_half_open_circuit_lets_exactly_its_trial_calls_through(trial_calls: int) -> None:
    service = Service(settings=Breaker(trial_calls=trial_calls))
    service.half_open()

    for _ in range(trial_calls - 1):
        assert service.usable() == ["n0"]
        service.begin()

    assert service.state() == CircuitState.HALF_OPEN
    assert service.usable() == []
    assert 0.0 < service.circuits.retry_after(service.nodes, service.now) <= 0.1


def test_a_trial_call_without_a_result_is_replaced() -> None:
    service = Service()
    trial = service.half_open()

    trial.dropped()
    trial.dropped()

    assert service.usable() == ["n0"]
    service.begin()
    assert service.usable() == []
    service.circuits.check()


def test_three_successes_close_a_circuit_and_begin_a_slow_start() -> None:
    service = Service()
    service.half_open().succeeded(service.now)
    service.succeed(1)
    assert service.state() == CircuitState.HALF_OPEN
    service.succeed(1)

    assert service.state() == CircuitState.CLOSED
    assert service.circuits.penalties(service.now) == {"n0": pytest.approx(10.0)}
    service.now += SLOW_START / 2
    assert service.circuits.penalties(service.now) == {"n0": pytest.approx(1 / 0.55)}
    assert service.circuits.unhealthy
    service.now += SLOW_START / 2
    assert service.circuits.penalties(service.now) == {}
    assert not service.circuits.unhealthy
    assert [diagnostic.after for diagnostic in service.diagnostics] == [
        "open",
        "half_open",
        "closed",
    ]


def test_each_failed_trial_call_doubles_the_cooldown_up_to_10_seconds() -> None:
    service = Service()
    service.fail(5)
    waits = [service.diagnostics[-1].wait]

    for _ in range(6):
        service.now += waits[-1]
        service.fail(1)
        waits.append(service.diagnostics[-1].wait)

    assert waits == pytest.approx([1.0, 2.0, 4.0, 8.0, 10.0, 10.0, 10.0])


def test_closing_a_circuit_resets_its_cooldown() -> None:
    service = Service()
    service.half_open().failed(service.now)
    service.now += 2.0
    service.succeed(3)

    service.fail(5)

    assert service.diagnostics[-1].wait == pytest.approx(1.0)


def test_the_cooldown_has_a_jitter_of_50_percent() -> None:
    waits = []
    for seed in range(200):
        service = Service()
        service.circuits.random = random.Random(seed)
        service.fail(5)
        waits.append(service.diagnostics[-1].wait)

    assert 0.5 <= min(waits) < 0.55
    assert 1.45 < max(waits) <= 1.5


def test_results_of_calls_sent_before_a_state_change_are_ignored() -> None:
    service = Service()
    early = [service.begin() for _ in range(10)]
    trial = service.half_open()

    for permit in early[:5]:
        permit.failed(service.now)
    for permit in early[5:]:
        permit.succeeded(service.now)

    assert service.state() == CircuitState.HALF_OPEN
    trial.succeeded(service.now)
    service.succeed(1)
    assert service.state() == CircuitState.HALF_OPEN


def test_only_the_first_outcome_of_a_permit_counts() -> None:
    service = Service()
    permit = service.begin()

    permit.succeeded(service.now)
    for _ in range(10):
        permit.failed(service.now)

    assert service.state() == CircuitState.CLOSED


# Several instances.


def test_half_of_the_instances_may_be_ejected() -> None:
    service = Service(4)

    service.fail(5, 0)
    service.fail(5, 1)

    assert service.usable() == ["n2", "n3"]


def test_if_more_than_half_are_open_all_instances_are_candidates() -> None:
    service = Service(4)

    for number in range(3):
        service.fail(5, number)

    assert service.usable() == ["n0", "n1", "n2", "n3"]


def test_calls_in_panic_mode_do_not_change_open_circuits() -> None:
    service = Service(3)
    for number in range(2):
        service.fail(5, number)

    service.succeed(5, 0)
    service.fail(5, 1)

    assert service.state(0) == service.state(1) == CircuitState.OPEN
    assert len(service.diagnostics) == 2


def test_the_last_healthy_instance_is_never_ejected() -> None:
    service = Service(3, Breaker(eject_max=1.0))

    service.fail(5, 0)
    service.fail(5, 1)

    assert service.usable() == ["n2"]


def test_if_all_are_open_no_instance_is_usable_until_the_first_cooldown_ends() -> None:
    service = Service(2)
    service.fail(5, 0)
    service.now += 0.25
    service.fail(5, 1)

    assert service.usable() == []
    assert service.circuits.retry_after(service.nodes, service.now) == pytest.approx(0.75)
    service.now += 0.75
    assert service.usable() == ["n0"]
    service.begin(0)
    assert service.usable() == []


def test_in_panic_mode_half_open_circuits_are_limited_to_their_trial_calls() -> None:
    service = Service(4)
    service.half_open(0)
    service.fail(5, 1)
    service.fail(5, 2)
    service.fail(5, 3)
    assert service.usable() == []

    panicking = Service(4, Breaker(eject_max=0.0))
    panicking.half_open(0)
    panicking.fail(5, 1)

    assert panicking.usable() == ["n1", "n2", "n3"]


def test_a_removed_instance_leaves_no_state() -> None:
    service = Service()
    permit = service.begin()
    service.fail(4)

    service.circuits.forget("n0")
    permit.failed(service.now)

    service.circuits.check()
    assert not service.circuits.unhealthy
    assert service.circuits.states() == {}
    assert service.diagnostics == []


# Random schedules.

STEP = st.tuples(
    st.integers(0, 3),
    st.sampled_from(["begin", "succeed", "fail", "drop", "wait", "forget"]),
    st.floats(0.0, 3.0),
)


@pytest.mark.slow
@given(
    st.lists(STEP, max_size=120),
    st.integers(1, 2),
    st.integers(1, 4),
    st.floats(0.0, 1.0),
    st.integers(0, 1000),
)
def test_the_rules_hold_in_random_schedules(
    steps: list[tuple[int, str, float]], trial_calls: int, consecutive: int, eject: float, seed: int
) -> None:
    service = Service(
        4, Breaker(trial_calls=trial_calls, consecutive=consecutive, minimum=4, eject_max=eject)
    )
    service.circuits.random = random.Random(seed)
    in_flight: list[tuple[int, CircuitPermit]] = []
    for number, step, pause in steps:
        usable = service.usable()
        if step == "begin" and f"n{number}" in usable:
            in_flight.append((number, service.begin(number)))
        elif step == "wait":
            service.now += pause
        elif step == "forget":
            service.circuits.forget(f"n{number}")
        elif in_flight and step != "begin":
            _, permit = in_flight.pop(number % len(in_flight))
            if step == "succeed":
                permit.succeeded(service.now)
            elif step == "drop":
                permit.dropped()
            else:
                permit.failed(service.now)
        service.circuits.check()
        states = service.circuits.states()
        usable = service.usable()
        closed = [
            n.node_id
            for n in service.nodes
            if states.get(n.node_id, CircuitState.CLOSED) == CircuitState.CLOSED
        ]
        assert set(closed) <= set(usable)
        opened = [n for n in service.nodes if states.get(n.node_id) == CircuitState.OPEN]
        excluded = [n for n in opened if n.node_id not in usable]
        assert not closed or len(excluded) <= eject * len(service.nodes)
        if not usable:
            assert 0.0 < service.circuits.retry_after(service.nodes, service.now) <= 45.0
    moves = {(diagnostic.before, diagnostic.after) for diagnostic in service.diagnostics}
    assert moves <= {
        ("closed", "open"),
        ("open", "half_open"),
        ("half_open", "open"),
        ("half_open", "closed"),
    }
