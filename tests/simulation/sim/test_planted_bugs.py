"""The right checker must find every planted bug, and the unmodified code must pass."""

from __future__ import annotations

import importlib.util
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.simulation.sim.planted_bugs import (
    PLANTED_BUGS,
    ROOT,
    PlantedBug,
    in_fresh_process,
    mutated,
)
from tests.support.simulator.swarm import RELEASES

COUNT_MIN = 30
"""Minimum number of planted bugs."""


def for_each_bug() -> pytest.MarkDecorator:
    return pytest.mark.parametrize("bug", PLANTED_BUGS, ids=lambda bug: bug.name)


@pytest.mark.guarantee("errors", "Definite errors")
@pytest.mark.guarantee("how-this-is-tested", "Simulation")
@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.system
@for_each_bug()
def test_planted_bug_is_found(bug: PlantedBug) -> None:
    found = in_fresh_process(bug)

    assert any(fnmatchcase(found["cause"], wanted) for wanted in bug.violates), found
    if found["number"] != bug.seed:
        assert_unmodified_code_passes(bug, found["number"])


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.prop
@pytest.mark.system
@pytest.mark.parametrize("scenario", sorted({bug.scenario for bug in PLANTED_BUGS}))
def test_unmodified_code_passes_the_runs_that_find_planted_bugs(scenario: str, scale: int) -> None:
    """Run one seed of every scenario, or more with SCALE."""
    found = {bug.seed: bug for bug in PLANTED_BUGS if bug.scenario == scenario}

    for number in sorted(found)[:scale]:
        assert_unmodified_code_passes(found[number], number)


def assert_unmodified_code_passes(bug: PlantedBug, number: int) -> None:
    sound = in_fresh_process(bug, "--sound", "--seed", str(number))
    assert sound["cause"] == "", sound


@for_each_bug()
def test_quoted_code_occurs_once_in_its_module(bug: PlantedBug) -> None:
    spec = importlib.util.find_spec(bug.module)
    assert spec is not None and spec.origin is not None
    source = Path(spec.origin).read_text(encoding="utf-8")

    changed = mutated(source, bug)

    assert changed != source
    compile(changed, spec.origin, "exec")


def test_every_scenario_exists() -> None:
    for bug in PLANTED_BUGS:
        file, _, function = bug.scenario.rpartition("::")
        path = ROOT / (file or "tests/simulation/sim/planted_bug_scenarios.py")

        assert f"def {function}(" in path.read_text(encoding="utf-8"), bug.name


def test_the_search_for_a_bug_in_releases_stays_with_one_kind_of_release() -> None:
    steps = {bug.seed_step for bug in PLANTED_BUGS if bug.scenario == "release"}

    assert steps == {len(RELEASES)}


def test_missing_or_repeated_quoted_code_is_an_error() -> None:
    bug = PLANTED_BUGS[0]

    for source in ("", bug.text * 2):
        with pytest.raises(ValueError, match="update the quoted code"):
            mutated(source, bug)


def test_there_are_enough_planted_bugs_with_unique_names() -> None:
    assert len({bug.name for bug in PLANTED_BUGS}) == len(PLANTED_BUGS) >= COUNT_MIN
