"""The simulator's event queue, random numbers and clock arithmetic."""

from math import log

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos.testing._sim.clock import MachineClock
from microos.testing._sim.simulation import (
    EXPONENTIAL,
    FAULT,
    MILLISECOND,
    SECOND,
    Simulation,
    exponential,
    instant,
)
from tests.support.seeds import current_seed
from tests.support.simulator.knobs import log_uniform

BITS = st.integers(0, 2**64 - 1)


def test_faults_run_first_in_their_instant_and_other_events_in_order() -> None:
    sim, seen = Simulation(current_seed()), []
    for name in ("a", "b"):
        sim.call_at(5, lambda name=name: seen.append(name))  # type: ignore[misc]
    sim.call_at(5, lambda: seen.append("fault"), FAULT)

    sim.run(10)

    assert seen == ["fault", "a", "b"]
    assert sim.now == 10


def test_cancelled_event_does_not_run() -> None:
    sim, seen = Simulation(current_seed()), []
    timer = sim.call_at(5, lambda: seen.append(1))

    timer.cancel()
    sim.run(10)

    assert (seen, sim.next()) == ([], None)


def test_too_many_events_per_second_fail_the_run() -> None:
    sim = Simulation(current_seed(), events_per_second=100)

    def again() -> None:
        sim.after(MILLISECOND, again)

    again()
    again()  # Two chains, so 2000 events per second.
    sim.run(SECOND)

    assert sim.failure is not None
    assert sim.failure.kind == "storm"


def test_first_failure_is_kept_and_ends_the_run() -> None:
    sim = Simulation(current_seed())
    sim.call_at(3, lambda: sim.fail("safety", "first", ""))
    sim.call_at(4, lambda: sim.fail("liveness", "second", ""))

    sim.run(10)

    assert sim.failure is not None
    assert (sim.failure.invariant, sim.now) == ("first", 3)


def test_trace_hash_depends_on_time_and_content() -> None:
    a, b, c = Simulation(current_seed()), Simulation(current_seed()), Simulation(current_seed())
    a.trace("sent", "n1", "n2", b"x")
    b.trace("sent", "n1", "n2", b"y")
    c.advance(1)
    c.trace("sent", "n1", "n2", b"x")

    assert len({a.trace_hash(), b.trace_hash(), c.trace_hash()}) == 3


def test_exponential_table_matches_the_logarithm() -> None:
    expected = [-log((i + 0.5) / 4096) for i in range(4096)]

    assert [v / 2**24 for v in EXPONENTIAL] == pytest.approx(expected, abs=1e-6)


@given(BITS, st.integers(1, 10**6), st.integers(1, 10**9))
@settings(max_examples=100)
def test_random_draws_stay_within_their_bounds(bits: int, low: int, mean: int) -> None:
    assert low <= log_uniform(bits, low, low * 1000) <= low * 1000
    assert 0 <= exponential(bits, mean) <= 10 * mean


@given(st.floats(0, 8_000_000))
@settings(max_examples=200)
def test_instant_returns_the_first_nanosecond_of_a_deadline(at: float) -> None:
    t = instant(at)

    assert t / 1e9 >= at
    assert t == 0 or (t - 1) / 1e9 < at


@pytest.mark.slow
@given(st.integers(-100_000, 100_000), st.integers(0, 10 * SECOND), st.floats(0, 1_000_000))
@settings(max_examples=200)
def test_drifting_clock_fires_in_the_first_nanosecond_of_a_deadline(
    ppm: int, offset: int, at: float
) -> None:
    machine_clock = MachineClock(Simulation(current_seed()), offset=offset, ppm=ppm)

    t = machine_clock.to_simulated_time(at)

    assert machine_clock.now_at(t) >= at
    assert t == 0 or machine_clock.now_at(t - 1) < at
