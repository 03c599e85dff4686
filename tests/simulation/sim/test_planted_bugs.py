"""The right checker must find every planted bug, and the unmodified code must pass."""

import importlib.util
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.simulation.sim.planted_bugs import (
    CPU_LIMIT,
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


SEARCH_FOR_A_HARMLESS_BUG = """
from dataclasses import replace
from tests.simulation.sim import planted_bugs

bug = planted_bugs.PLANTED_BUGS[0]
planted_bugs.BY_NAME["harmless"] = replace(
    bug, name="harmless", replacement=bug.text, scenario={scenario!r}
)
planted_bugs.TRIES, planted_bugs.CPU_LIMIT = {tries}, {cpu_limit}
planted_bugs.main()
"""
A_TEST = "tests/unit/ring/test_sole_owner.py::test_a_full_owner_rejects_writes"


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize(
    ("scenario", "tries", "cpu_limit"),
    [("rollout", 10**6, 3), (A_TEST, 10**6, 3), (A_TEST, 2, CPU_LIMIT)],
    ids=["in a simulation", "in a test", "out of seeds"],
)
def test_the_search_for_a_harmless_bug_gives_up(scenario: str, tries: int, cpu_limit: int) -> None:
    script = SEARCH_FOR_A_HARMLESS_BUG.format(scenario=scenario, tries=tries, cpu_limit=cpu_limit)
    command = [sys.executable, "-c", script, "harmless"]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert "gave up on harmless" in done.stderr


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
