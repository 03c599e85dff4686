"""Distributions: quantiles, merging and Prometheus buckets."""

import math
import statistics
from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from microos._base.telemetry import distribution as distribution_module
from microos._base.telemetry.distribution import Distribution

values = st.lists(st.floats(1e-9, 1e9) | st.sampled_from([0.0, -1.0, 0.25, 1.0, 2.0]), max_size=60)


def distribution_of(found: Sequence[float]) -> Distribution:
    distribution = Distribution()
    for value in found:
        distribution.add(value)
    return distribution


@given(values.filter(bool), st.integers(0, 100))
@example([0.001] * 4 + [1.0], 99)
@example([0.0] * 4 + [1.0], 99)
@example([0.001] * 7 + [1.0] * 18, 28)  # In floating point, 0.28 * 25 is slightly more than 7.
def test_a_quantile_is_the_value_at_the_nearest_rank(found: list[float], percent: int) -> None:
    distribution = distribution_of(found)
    fraction = percent / 100
    covering = [x for x in found if 100 * sum(y <= x for y in found) >= percent * len(found)]
    exact = max(min(covering), 0.0)

    assert distribution.quantile(fraction) == pytest.approx(exact, rel=distribution.error + 1e-9)
    assert distribution.error < 0.0055


@pytest.mark.parametrize("spread", [0.05, 1.0])
def test_mean_and_deviation_match_the_values(spread: float) -> None:
    random = Random(1)
    found = [random.lognormvariate(-3.0, spread) for _ in range(5000)] + [0.0] * 3
    distribution = distribution_of(found)

    assert distribution.count == len(found)
    assert distribution.mean == pytest.approx(statistics.fmean(found))
    assert distribution.deviation == pytest.approx(statistics.pstdev(found), rel=0.02)
    assert distribution.quantile(0.95) == pytest.approx(sorted(found)[4752], rel=0.02)
    assert (Distribution().mean, Distribution().deviation) == (0.0, 0.0)


@given(values, values)
def test_merging_loses_nothing(first: list[float], second: list[float]) -> None:
    merged = distribution_of(first)
    merged.merge(distribution_of(second))
    whole = distribution_of([*first, *second])

    assert (merged.count, merged.not_positive) == (whole.count, whole.not_positive)
    assert merged.sum == pytest.approx(whole.sum)
    assert all(merged.quantile(f / 10) == whole.quantile(f / 10) for f in range(11))


@given(values)
def test_prometheus_buckets_are_exact(found: list[float]) -> None:
    powers = range(-14, 6)

    assert distribution_of(found).up_to(powers) == [
        sum(value <= 2.0**power for value in found) for power in powers
    ]


@pytest.mark.parametrize("fine_first", [True, False])
def test_a_distribution_with_many_buckets_gets_coarser(
    fine_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    fine = distribution_of([1.5])
    monkeypatch.setattr(distribution_module, "BUCKETS_MAX", 20)
    found = [1.01**n for n in range(1000)]
    coarse = distribution_of(found)
    first, second = (fine, coarse) if fine_first else (coarse, fine)
    first.merge(second)

    assert len(first.buckets) <= 20
    assert first.count == 1001
    assert first.up_to(range(16)) == [
        sum(value <= 2.0**power for value in [*found, 1.5]) for power in range(16)
    ]
    assert 0.1 < first.error < 0.5
    assert first.quantile(0.5) == pytest.approx(found[500], rel=first.error)


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_values_that_are_not_finite_are_rejected(value: float) -> None:
    with pytest.raises(ValueError, match="expected a finite number"):
        Distribution().add(value)


def test_an_empty_distribution_has_quantile_zero() -> None:
    assert Distribution().quantile(0.5) == 0.0


@given(values)
def test_values_recorded_in_bulk_give_the_same_distribution(found: list[float]) -> None:
    together, alone = Distribution.from_values(found), distribution_of(found)

    assert (together.buckets, together.not_positive) == (alone.buckets, alone.not_positive)
    assert together.sum == pytest.approx(alone.sum)
