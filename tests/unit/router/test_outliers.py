"""Outlier detection: an instance loses its calls if, and only if, it does worse than its peers."""

from collections.abc import Callable
from itertools import product
from math import comb

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from microos.errors import (
    MicroosError,
    NoQuorumError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    UncertainError,
)
from microos.router._balancing.pick import Candidate
from microos.router._health.comparison import Tally, p_value
from microos.router._splits.split import TrafficSplit, oldest_version
from tests.support.seeds import current_seed
from tests.unit.router.fleet import Fault, Fleet
from tests.unit.router.model import instance


def first_is_broken(number: int, key: str | None) -> bool:
    return number == 0


def all_fail(number: int, key: str | None) -> bool:
    return True


def bad_arguments() -> RejectedError:
    return RejectedError(endpoint="shop.buy")


@given(st.lists(st.integers(0, 60), min_size=4, max_size=4))
def test_the_p_value_is_never_below_that_of_fishers_exact_test(counts: list[int]) -> None:
    own = Tally(counts[0], counts[1])
    peers = Tally(counts[2], counts[3])
    assume(own.failure_rate > peers.failure_rate)
    failures = own.failures + peers.failures
    tail = range(own.failures, failures + 1)
    tables = sum(comb(own.calls, n) * comb(peers.calls, failures - n) for n in tail)
    exact = tables / comb(own.calls + peers.calls, failures)

    assert p_value(own, peers) >= 0.999 * exact
    assert exact > 1e-3 or p_value(own, peers) <= 1.2 * exact


@pytest.mark.repetitive
@pytest.mark.parametrize("is_embedded", [False, True])
@pytest.mark.parametrize(
    ("error", "is_shared"),
    [
        (RemoteError, True),
        (NoQuorumError, True),
        (bad_arguments, False),
        (RemoteProtocolError, False),
    ],
)
def test_a_broken_instance_is_ejected_until_it_is_repaired(
    error: Callable[[], MicroosError], is_shared: bool, is_embedded: bool
) -> None:
    fleet = Fleet(current_seed(), instances=3, is_embedded=is_embedded)
    fleet.error = error
    fleet.run(10, 20)

    assert fleet.run(60, 20, first_is_broken) < 0.02
    assert fleet.reported == ({0} if is_shared else set())

    fleet.run(20, 20)
    fleet.run(10, 20)
    assert fleet.picked[0] > 50
    assert not fleet.callers[0].outliers.probations


def test_one_working_instance_takes_over_from_a_broken_majority() -> None:
    fleet = Fleet(current_seed(), instances=4)
    assert fleet.run(60, 30, lambda number, key: number > 0) < 0.05


def test_an_instance_that_fails_slowly_gets_one_trial_call_at_a_time() -> None:
    fleet = Fleet(current_seed(), instances=2)
    fleet.run(20, 20, first_is_broken)
    fleet.failure_time = 4.0
    fleet.run(30, 60, first_is_broken)
    assert 1 <= fleet.picked[0] <= 6


def test_an_ejected_instance_is_used_when_it_is_the_last_one() -> None:
    fleet = Fleet(current_seed(), instances=2)
    fleet.run(10, 20, first_is_broken)
    assert fleet.reported == {0}

    fleet.callers[0].service.sync([instance(0)], callers=1)
    fleet.run(1, 20, first_is_broken)
    assert fleet.picked == {0: 20}


def test_rejections_by_the_application_are_not_failures() -> None:
    fleet = Fleet(current_seed(), instances=2)
    fleet.error = lambda: RejectedError("sold out")
    fleet.run(10, 20, first_is_broken)
    assert not fleet.callers[0].outliers.probations


@pytest.mark.parametrize("is_embedded", [False, True])
@pytest.mark.parametrize("seconds", [0.02, 0.1, 0.5])
def test_an_outage_of_a_common_dependency_ejects_nothing(seconds: float, is_embedded: bool) -> None:
    fleet = Fleet(current_seed(), instances=3, is_embedded=is_embedded)
    fleet.run(0.5, 1000)  # A hundred of these calls succeed after the outage has begun.
    fleet.run(seconds, 1000, all_fail)
    assert not fleet.reported


def twenty_fleets(*, is_embedded: bool = False) -> list[Fleet]:
    """Return fleets with different luck, for a mistake that about one in 12 makes.

    The chance that half of them make it is a few in a million.
    """
    seeds = range(20 * current_seed(), 20 * current_seed() + 20)
    return [Fleet(seed, instances=3, is_embedded=is_embedded) for seed in seeds]


@pytest.mark.slow
@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_flapping_dependency_rarely_ejects_an_instance_and_never_for_long(
    is_embedded: bool,
) -> None:
    fleets = twenty_fleets(is_embedded=is_embedded)
    for fleet, seconds in product(fleets, (0.02, 0.1, 0.5)):
        fleet.run(0.5, 1000)
        fleet.run(seconds, 1000, all_fail)

    mistaken = [fleet for fleet in fleets if fleet.reported]
    assert len(mistaken) < len(fleets) / 2
    for fleet in mistaken:
        fleet.run(20, 50)
        assert not list(fleet.callers[0].outliers.ejections("shop.buy", fleet.now))


def test_a_caller_whose_requests_all_time_out_reports_nobody() -> None:
    fleet = Fleet(current_seed(), instances=3)
    fleet.error = UncertainError
    reported: list[Candidate] = []
    fleet.callers[0].service.balancer.on_failing = reported.append
    fleet.run(10, 1, all_fail)
    assert not reported


def call_with_a_poisonous_key(fleet: Fleet, rate: float) -> bool:
    """Make calls whose most common key fails at `rate`, and return whether another key moved."""
    fleet.keys = [*"abcdefghij", *["poison"] * 5]
    placements = set()

    def fault(number: int, key: str | None) -> bool:
        placements.add((key, number))
        return key == "poison" and fleet.random.random() < rate

    fleet.run(30, 30, fault)
    return sorted(str(key) for key, _ in placements if key != "poison") != [*"abcdefghij"]


def test_a_poisonous_key_ejects_nothing_and_moves_no_other_key() -> None:
    fleet = Fleet(current_seed(), instances=3)
    assert not call_with_a_poisonous_key(fleet, 1.0)
    assert not fleet.reported


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0.5, 0.8])
def test_a_key_that_fails_only_sometimes_rarely_ejects_an_instance(rate: float) -> None:
    """By chance, it may fail three times on its instance, and then succeed as often elsewhere."""
    fleets = twenty_fleets()
    for fleet in fleets:
        has_moved_others = call_with_a_poisonous_key(fleet, rate)
        assert fleet.reported or not has_moved_others

    assert sum(bool(fleet.reported) for fleet in fleets) < len(fleets) / 2


def test_a_single_key_leaves_a_broken_instance() -> None:
    fleet = Fleet(current_seed(), instances=3)
    fleet.keys = ["acme"]
    fleet.run(1, 20)
    (home,) = fleet.picked

    assert fleet.run(60, 20, lambda number, key: number == home) < 0.02
    assert fleet.reported == {home}


# Canary analysis.


def rolled_back(fleet: Fleet, shares: dict[str, float], rate: int, fault: Fault) -> set[str]:
    """Return the versions that fail within a minute. Instance 0 runs version 2, and 1 runs 1."""
    for caller in fleet.callers:
        caller.service.sync([instance(0, version="2"), instance(1)], callers=1)
        caller.service.splits = (TrafficSplit("shop", shares),)
    analyses = TrafficSplit("shop", shares).analyses
    for _ in range(60):
        fleet.run(1, rate, fault)
        tallies = [caller.service.splits[0].take_tallies() for caller in fleet.callers]
        for analysis in analyses:
            analysis.add(tallies, fleet.callers[0].service.oldest_version)
    return {each.verdict.rule for each in analyses if each.verdict}


@pytest.mark.parametrize("keys", [[None], [*"abcd"], ["user-0"]])
def test_a_broken_canary_fails_the_analysis_even_with_few_keys(keys: list[str | None]) -> None:
    fleet = Fleet(current_seed(), instances=2)
    fleet.keys = keys
    assert rolled_back(fleet, {"2": 0.5}, 2, first_is_broken) == {"2"}


def test_a_poisonous_key_on_the_canary_does_not_roll_it_back() -> None:
    fleet = Fleet(current_seed(), instances=2, callers=20)
    fleet.keys = [f"user-{number}" for number in range(8)]
    assert TrafficSplit("shop", {"2": 0.5}).choose("user-0", fleet.random).share
    assert not rolled_back(fleet, {"2": 0.5}, 20, lambda number, key: key == "user-0")


@pytest.mark.slow
def test_a_busy_key_does_not_make_its_version_look_better() -> None:
    fleet = Fleet(current_seed(), instances=2)
    fleet.keys = [*["user-3"] * 2000, *map(str, range(1000))]
    assert not TrafficSplit("shop", {"2": 0.5}).choose("user-3", fleet.random).share
    assert not rolled_back(fleet, {"2": 0.5}, 40, lambda *_: fleet.random.random() < 0.3)


def test_a_canary_that_fails_some_calls_of_a_few_keys_fails_the_analysis() -> None:
    fleet = Fleet(current_seed(), instances=2)
    fleet.keys = [f"user-{number}" for number in range(8)]
    assert rolled_back(fleet, {"2": 0.5}, 20, lambda n, _: n == 0 and fleet.random.random() < 0.3)


def test_a_version_with_all_calls_is_never_rolled_back() -> None:
    assert not rolled_back(Fleet(current_seed(), instances=2), {"2": 1.0}, 2, first_is_broken)
    assert not rolled_back(Fleet(current_seed(), instances=2), {"2": 1.0}, 2, all_fail)
    assert not rolled_back(
        Fleet(current_seed(), instances=2), {"1": 0.0, "2": 1.0}, 2, first_is_broken
    )


@pytest.mark.parametrize("share", [0.2, 0.5, 0.8])
def test_a_caller_that_needs_the_canary_goes_there_without_taking_others_along(
    share: float,
) -> None:
    fleet = Fleet(current_seed(), instances=2)
    fleet.error = bad_arguments
    assert not rolled_back(fleet, {"1": 1 - share, "2": share}, 20, lambda number, key: number == 1)
    assert fleet.picked[0] >= 19


def test_a_failure_of_the_established_version_does_not_promote_the_canary() -> None:
    fleet = Fleet(current_seed(), instances=2)
    assert not rolled_back(fleet, {"1": 0.7, "2": 0.3}, 20, lambda number, key: number == 1)


def test_a_busy_endpoint_does_not_hide_a_broken_one() -> None:
    (analysis,) = TrafficSplit("shop", {"2": 0.1}).analyses
    busy = {"2": Tally(successes=100), "": Tally(successes=900)}
    broken = {"2": Tally(failures=1), "": Tally(successes=9)}
    for _ in range(8):
        analysis.add([{"browse": busy, "refund": broken}])
    assert analysis.verdict is not None
    assert analysis.verdict.function == "refund"


def test_the_failures_of_quiet_endpoints_add_up() -> None:
    (analysis,) = TrafficSplit("shop", {"2": 0.1}).analyses
    for function in "abcdefgh":
        analysis.add([{function: {"2": Tally(failures=1), "": Tally(successes=9)}}])
    assert analysis.verdict is not None


def test_only_numbered_versions_have_an_oldest_one() -> None:
    assert oldest_version({"1.10", "1.9", "v2.0rc1"}) == "1.9"
    assert oldest_version({"3fa91c", "7be204"}) is None
    assert oldest_version({"1.9-blue", "1.9-green"}) is None
