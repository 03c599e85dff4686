"""The right checker must find every planted bug, and the unmodified code must pass."""

from __future__ import annotations

import importlib.util
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.simulation.sim.canaries import CANARIES, ROOT, Canary, in_fresh_process, mutated
from tests.support.simulator.swarm import RELEASES

COUNT_MIN = 30
"""Minimum number of planted bugs."""


def for_each_bug() -> pytest.MarkDecorator:
    return pytest.mark.parametrize("canary", CANARIES, ids=lambda canary: canary.name)


@pytest.mark.guarantee("errors", "Definite errors")
@pytest.mark.guarantee("how-this-is-tested", "Simulation")
@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.system
@for_each_bug()
def test_planted_bug_is_found(canary: Canary) -> None:
    found = in_fresh_process(canary)

    assert any(fnmatchcase(found["cause"], wanted) for wanted in canary.violates), found
    if found["number"] != canary.seed:
        assert_unmodified_code_passes(canary, found["number"])


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.prop
@pytest.mark.system
@pytest.mark.parametrize("scenario", sorted({canary.scenario for canary in CANARIES}))
def test_unmodified_code_passes_the_runs_that_find_planted_bugs(scenario: str, scale: int) -> None:
    """Run one seed of every scenario, or more with SCALE."""
    found = {canary.seed: canary for canary in CANARIES if canary.scenario == scenario}

    for number in sorted(found)[:scale]:
        assert_unmodified_code_passes(found[number], number)


def assert_unmodified_code_passes(canary: Canary, number: int) -> None:
    sound = in_fresh_process(canary, "--sound", "--seed", str(number))
    assert sound["cause"] == "", sound


@for_each_bug()
def test_quoted_code_occurs_once_in_its_module(canary: Canary) -> None:
    spec = importlib.util.find_spec(canary.module)
    assert spec is not None and spec.origin is not None
    source = Path(spec.origin).read_text(encoding="utf-8")

    changed = mutated(source, canary)

    assert changed != source
    compile(changed, spec.origin, "exec")


def test_every_scenario_exists() -> None:
    for canary in CANARIES:
        file, _, function = canary.scenario.rpartition("::")
        path = ROOT / (file or "tests/simulation/sim/canary_scenarios.py")

        assert f"def {function}(" in path.read_text(encoding="utf-8"), canary.name


def test_the_search_for_a_bug_in_releases_stays_with_one_kind_of_release() -> None:
    steps = {canary.seed_step for canary in CANARIES if canary.scenario == "release"}

    assert steps == {len(RELEASES)}


def test_missing_or_repeated_quoted_code_is_an_error() -> None:
    canary = CANARIES[0]

    for source in ("", canary.text * 2):
        with pytest.raises(ValueError, match="update the quoted code"):
            mutated(source, canary)


def test_there_are_enough_planted_bugs_with_unique_names() -> None:
    assert len({canary.name for canary in CANARIES}) == len(CANARIES) >= COUNT_MIN
