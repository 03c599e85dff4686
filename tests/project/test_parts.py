"""Every test runs in the gate or in a part of `make test-all`, and every part runs each night."""

import os
import re
import subprocess
import sys
from functools import cache
from itertools import product
from typing import Any

import pytest
import yaml

from tests.support.parts import PARTS, TESTS, part_of

ROOT = TESTS.parent


@cache
def commands_of(*arguments: str) -> str:
    """Return the commands that `make` would run."""
    environment = {"PATH": os.environ["PATH"]}  # Without the flags of the `make` that runs us.
    command = ["make", "--dry-run", *arguments]
    return subprocess.check_output(command, cwd=ROOT, env=environment, text=True)


def selections_of(target: str) -> list[str]:
    """Return the marker expression of each test run that a target starts."""
    found = re.findall(r'-m pytest -n .*? -m (?:"(.*?)"|(\w+))', commands_of(target))
    return [quoted or bare for quoted, bare in found]


def collect(*options: str) -> list[str]:
    """Return the tests that pytest would run."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *options]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return [line for line in lines if line.startswith("tests/")]


def workflow(name: str) -> Any:
    return yaml.safe_load((ROOT / ".github/workflows" / name).read_text(encoding="utf-8"))


def test_every_module_belongs_to_a_part() -> None:
    orphans = [str(path) for path in TESTS.rglob("test_*.py") if part_of(path) is None]

    assert orphans == [], "add their folders to tests/support/parts.py"


def test_parts_name_only_existing_paths_and_share_none() -> None:
    paths = [path for paths in PARTS.values() for path in paths]

    assert [path for path in paths if not (TESTS / path).exists()] == []
    assert len(set(paths)) == len(paths)


def test_no_combination_of_markers_escapes_both_targets() -> None:
    selections = selections_of("test") + selections_of("test-all")
    markers = sorted(set(re.findall(r"\w+", " ".join(selections))) - {"and", "or", "not"})
    expressions = [compile(selection, "Makefile", "eval") for selection in selections]

    for values in product([False, True], repeat=len(markers)):
        has_marker = dict(zip(markers, values, strict=True))

        assert any(eval(expression, {}, has_marker) for expression in expressions), has_marker


def test_every_run_of_a_part_gets_the_part_and_the_seed() -> None:
    commands = commands_of("test-all", "PART=kernel", "SEED=7")

    runs = re.findall(r"-m pytest -n .*", commands)

    assert len(runs) == len(selections_of("test-all")) > 0
    assert all("--seed 7" in run and "--part kernel" in run for run in runs)


def test_the_gate_runs_the_readmes_commands_and_the_real_tests() -> None:
    script = (ROOT / ".ci/run").read_text(encoding="utf-8")

    targets = set(re.findall(r'(?m)^ *phase ".*" make_on \S+ ([\w-]+)$', script))

    assert targets >= {"demo", "test", "lint", "site", "test-real"}
    assert selections_of("test-real") == ["gate"]


@pytest.mark.browser  # Without Playwright, the console's tests aren't collected.
def test_the_gate_meets_every_real_thing() -> None:
    tests = " ".join(collect("-m", "gate"))

    for server in ("gunicorn", "uvicorn", "granian", "uWSGI", "daphne"):
        assert f"[{server}]" in tests
    for subject in ("three_daemons", "redis", "postgresql", "console"):
        assert subject in tests


@pytest.mark.slow
def test_the_parts_add_up_to_the_whole_suite() -> None:
    in_parts = [test for name in PARTS for test in collect("--part", name)]

    assert sorted(in_parts) == sorted(collect())


def test_all_parts_run_every_night_and_before_a_release() -> None:
    nightly = workflow("nightly.yml")
    release = workflow("release.yml")["jobs"]

    assert "schedule" in nightly[True]  # YAML reads the key `on` as a Boolean.
    assert nightly["jobs"]["all"]["strategy"]["matrix"]["part"] == list(PARTS)
    commands = [step.get("run", "") for step in nightly["jobs"]["all"]["steps"]]
    assert 'make test-all PART=${{ matrix.part }} SEED="$SEED" SCALE="$SCALE"' in commands
    assert nightly["env"] == {"SEED": "${{ github.run_id }}", "SCALE": 2, "PYTHON": "python"}
    assert release["nightly"]["uses"].endswith("/nightly.yml")
    assert "nightly" in release["publish"]["needs"]


def test_a_seed_that_fails_in_an_hour_of_random_simulation_fails_the_nightly_run() -> None:
    job = workflow("nightly.yml")["jobs"]["sim"]

    # An `if` or a `continue-on-error` would let a release through.
    assert {"run": 'make sim MINUTES=60 SEED="$SEED"'} in job["steps"]
    assert job.keys() == {"runs-on", "timeout-minutes", "steps"}


def test_the_readme_names_every_part_and_every_package() -> None:
    readme = (TESTS / "README.md").read_text(encoding="utf-8")
    table = readme.partition("| Part |")[2].partition("\n\n")[0]
    packages = {path.parent.name for path in (ROOT / "microos").glob("*/__init__.py")}

    assert re.findall(r"(?m)^\| `([\w-]+)`", table) == list(PARTS)
    assert packages - set(re.findall(r"`(\w+)`", table)) == set()
