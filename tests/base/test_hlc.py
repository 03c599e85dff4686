from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base import hlc
from microos._base.hlc import HybridClock

walls = st.floats(1e9, 2e9)


@pytest.mark.prop
@given(st.lists(st.tuples(st.booleans(), walls, st.integers(0, 2**62)), max_size=40))
def test_timestamps_increase_even_if_wall_time_does_not(
    steps: list[tuple[bool, float, int]],
) -> None:
    clock = HybridClock()

    given_out, floor = -1, -1
    for ticks, wall, remote in steps:
        if ticks:
            timestamp = clock.tick(wall)
            assert timestamp > max(given_out, floor)
            assert hlc.seconds(timestamp) >= int(wall * 1000) / 1000
            given_out = timestamp
        elif clock.merge(remote, wall):
            floor = max(floor, remote)


@given(walls, walls)
def test_effect_has_a_later_timestamp_than_its_cause(local: float, remote: float) -> None:
    cause = HybridClock().tick(remote)
    clock = HybridClock()

    accepted = clock.merge(cause, local)

    assert accepted == (int(remote * 1000) <= int((local + hlc.AHEAD_MAX) * 1000))
    assert not accepted or clock.tick(local) > cause


def test_timestamp_far_in_the_future_is_rejected() -> None:
    clock = HybridClock()
    clock.tick(1000.0)
    before = clock.last

    assert not clock.merge(HybridClock().tick(1001.0), 1000.0)
    assert clock.merge(HybridClock().tick(1000.4), 1000.0)
    assert clock.last > before


def test_counter_overflows_into_the_milliseconds() -> None:
    clock = HybridClock()

    timestamps = [clock.tick(1000.0) for _ in range(70_000)]

    assert timestamps == list(range(timestamps[0], timestamps[0] + 70_000))
    assert hlc.seconds(timestamps[-1]) == pytest.approx(1000.001)
