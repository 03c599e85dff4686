"""The shop under every pair of circumstances."""

from collections.abc import Sequence
from functools import cache, partial
from itertools import combinations

import pytest

from tests.simulation.pairs.cases import EVENT_GROUPS, cases_for, replay_command, run, with_topology
from tests.simulation.pairs.circumstances import EVENTS, EXCLUDED_PAIRS, SETUPS, TOPOLOGIES
from tests.simulation.pairs.known import DEFECTS
from tests.support.pairs.balance import Problem
from tests.support.pairs.defects import Defect, conclude, is_known

pytestmark = pytest.mark.sim

SAMPLE_CASES = (
    "three_machines partition restore_in_place",
    "one_machine peered policy clock_step",
    "one_machine canary deployment power_cut",
    "daemons replaced_machine failing_check",
)
"""Cases that are the same on every seed. `make test` runs the first."""


def check(case: Sequence[str], seed: int) -> None:
    case = with_topology(case)
    replay = replay_command(case, seed)
    try:
        problems = run(case, seed, is_known=partial(is_known, DEFECTS, case))
    except Exception as error:  # For example, a node has failed.
        error.add_note(f"To replay: {replay}")
        raise
    conclude(problems, DEFECTS, case, replay)


@pytest.mark.repetitive
@pytest.mark.parametrize("case", SAMPLE_CASES, ids=lambda case: case.replace(" ", "+"))
def test_the_shop_survives_a_few_combinations(case: str, seed: int) -> None:
    check(case.split(), seed)


@pytest.mark.slow
@pytest.mark.parametrize("circumstance", [*TOPOLOGIES, *SETUPS, *EVENTS])
def test_the_shop_survives_each_circumstance_alone(circumstance: str, seed: int) -> None:
    check([circumstance], seed)


@pytest.mark.slow
@pytest.mark.parametrize("events", EVENT_GROUPS, ids="+".join)
def test_the_shop_survives_each_pair(events: tuple[str, ...], seed: int) -> None:
    check(cases_for(seed)[events], seed)


@cache
def problems_of(example: str, seed: int) -> list[Problem]:
    return run(example.split(), seed, patience=120.0)


@pytest.mark.slow
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="a known defect")
@pytest.mark.parametrize("defect", DEFECTS, ids=lambda defect: defect.name.replace(" ", "_"))
def test_a_known_defect_is_gone(defect: Defect, seed: int) -> None:
    """Once this passes, delete the defect, so that it no longer excuses anything."""
    problems = problems_of(defect.example, seed)

    assert not defect.is_shown_by(problems), replay_command(defect.example.split(), seed)


@pytest.mark.parametrize("offset", range(12))
def test_every_seed_combines_every_two_circumstances(offset: int, seed: int) -> None:
    cases = cases_for(seed + offset).values()
    covered = {frozenset(pair) for case in cases for pair in combinations(case, 2)}

    pairs = set(map(frozenset, combinations([*TOPOLOGIES, *SETUPS, *EVENTS], 2)))
    left_out = set(map(frozenset, [*EXCLUDED_PAIRS, *combinations(TOPOLOGIES, 2)]))
    assert covered == pairs - left_out
