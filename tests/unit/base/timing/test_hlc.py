import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base.timing import hlc
from microos._base.timing.hlc import HybridClock

walls = st.floats(1e9, 2e9)


@pytest.mark.prop
@given(st.lists(walls, max_size=40))
def test_timestamps_increase_even_if_wall_time_does_not(steps: list[float]) -> None:
    clock = HybridClock()

    given_out = -1
    for wall in steps:
        timestamp = clock.tick(wall)
        assert timestamp > given_out
        assert hlc.to_unix_time(timestamp) >= int(wall * 1000) / 1000
        given_out = timestamp


def test_counter_overflows_into_the_milliseconds() -> None:
    clock = HybridClock()

    timestamps = [clock.tick(1000.0) for _ in range(70_000)]

    assert timestamps == list(range(timestamps[0], timestamps[0] + 70_000))
    assert hlc.to_unix_time(timestamps[-1]) == pytest.approx(1000.001)
