"""The version clock is monotonic, follows the fastest clock, and reads the wall clock only once."""

from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base.timing.hlc import COUNTER_BITS
from microos.errors import RemoteProtocolError
from microos.ring.version_clock import LIMIT_STEP, STAMP_MAX, VersionClock

steps = st.lists(
    st.tuples(
        st.sampled_from(["next", "hear", "peek"]),
        st.floats(0.0, 10.0),
        st.integers(0, 1 << 46).map(lambda ms: ms << COUNTER_BITS),
    ),
    max_size=40,
)


@given(st.floats(-1e6, 1e10), steps)
def test_stamps_are_above_all_created_and_observed_ones(
    wall: float, actions: list[tuple[str, float, int]]
) -> None:
    now = 50.0
    stamps = VersionClock(wall, now)
    highest = 0
    for what, passed, observed in actions:
        now += passed
        if what == "hear":
            stamps.observe(observed, now)
            highest = max(highest, observed)
        elif what == "peek":
            assert stamps.peek(now) >= highest
            assert stamps.peek(now) == stamps.peek(now)
        else:
            stamp = stamps.next(now)
            assert stamp > highest
            highest = stamp


def test_clock_starts_at_the_wall_clock_and_follows_the_monotonic_clock() -> None:
    stamps = VersionClock(1_700_000_000.0, 20.0)

    assert stamps.next(20.0) == 1_700_000_000_000 << COUNTER_BITS
    assert stamps.next(20.5) == 1_700_000_000_500 << COUNTER_BITS


def test_stamps_within_one_millisecond_are_counted() -> None:
    stamps = VersionClock(1000.0, 0.0)

    created = [stamps.next(0.0) for _ in range(100_000)]

    assert created == list(range(created[0], created[0] + 100_000))


def test_clock_follows_the_fastest_observed_clock() -> None:
    slow, fast = VersionClock(1000.0, 0.0), VersionClock(4600.0, 70.0)

    slow.observe(fast.next(70.0), 0.0)

    assert (slow.next(10.0) >> COUNTER_BITS) == 4_610_000
    fast.observe(slow.peek(10.0), 80.0)
    assert (fast.next(80.0) >> COUNTER_BITS) == 4_610_000


def test_absurd_stamps_do_not_use_up_all_versions() -> None:
    stamps = VersionClock(1000.0, 0.0)

    for _ in range(1000):
        with pytest.raises(RemoteProtocolError):
            stamps.observe((1 << 63) - 1, 0.0)
    assert STAMP_MAX < stamps.next(1e9) < stamps.next(1e9) < 1 << 63


@given(waits=st.lists(st.floats(0.0, 2.0), min_size=1, max_size=10))
def test_a_clock_at_its_limit_still_accepts_its_own_stamps(waits: list[float]) -> None:
    """A node's requests to its own replica carry them too."""
    clock = VersionClock(1000.0, 0.0)
    with pytest.raises(RemoteProtocolError):
        clock.observe((1 << 63) - 1, 0.0)
    clock.observe(clock.peek(0.0) + LIMIT_STEP, 1.0)  # Exactly at the new limit.

    for now in accumulate(waits, initial=1.0):
        clock.observe(clock.peek(now), now)


def test_an_old_stamp_does_not_set_the_clock_back() -> None:
    clock = VersionClock(wall=1000.0, now=0.0)
    clock.next(0.0)

    clock.observe(1, 0.0)

    assert clock.peek(1.0) == 1_001_000 << COUNTER_BITS
