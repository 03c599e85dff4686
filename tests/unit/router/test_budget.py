"""The retry budget."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos.router._retries.budget import RESERVE, RetryBudget


def spend(budget: RetryBudget, now: float, share: float) -> int:
    """Spend the whole retry budget and return the number of retries."""
    taken = 0
    while budget.take(now, share):
        taken += 1
    return taken


def test_a_rarely_called_service_has_the_reserve() -> None:
    budget = RetryBudget()
    budget.record_call(100.0)

    assert spend(budget, 100.0, 0.1) == RESERVE


def test_each_call_adds_its_share_to_the_budget() -> None:
    budget = RetryBudget()
    for _ in range(1000):
        budget.record_call(5.0)

    assert spend(budget, 5.0, 0.1) == RESERVE + 100


def test_with_a_share_of_zero_only_the_reserve_is_left() -> None:
    budget = RetryBudget()
    for _ in range(1000):
        budget.record_call(5.0)

    assert spend(budget, 5.0, 0.0) == RESERVE


def test_calls_and_retries_count_for_ten_seconds() -> None:
    budget = RetryBudget()
    for _ in range(1000):
        budget.record_call(5.5)
    spend(budget, 5.5, 0.1)

    assert spend(budget, 14.9, 0.1) == 0
    assert spend(budget, 15.0, 0.1) == RESERVE


def test_a_long_idle_period_clears_all_intervals() -> None:
    budget = RetryBudget()
    for second in range(30):
        budget.record_call(float(second))

    budget.record_call(1e9)

    assert spend(budget, 1e9, 1.0) == RESERVE + 1


@pytest.mark.slow
@pytest.mark.guarantee("calls", "Retry budget")
@given(
    st.lists(st.tuples(st.floats(0.0, 5.0), st.booleans()), max_size=200),
    st.floats(0.0, 1.0),
)
def test_retries_never_exceed_the_reserve_plus_the_share_of_calls(
    steps: list[tuple[float, bool]], share: float
) -> None:
    budget, now = RetryBudget(), 0.0
    calls: list[float] = []
    taken: list[float] = []
    for pause, is_call in steps:
        now += pause
        if is_call:
            budget.record_call(now)
            calls.append(now)
        elif budget.take(now, share):
            taken.append(now)
        budget.check()

        spent = sum(time > now - 9.0 for time in taken)
        earned = sum(time > now - 10.0 for time in calls)
        if taken and taken[-1] == now and not is_call:
            assert spent <= RESERVE + share * earned + 1e-9
