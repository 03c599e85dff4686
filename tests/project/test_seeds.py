"""Simulated tests take their seed from `--seed`, and a failure says how to replay it."""

import ast
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

# conftest.py implements the option, and the planted bugs remember the seeds that found them.
EXEMPT = ("tests/conftest.py", "sim/planted_bugs.py", "sim/planted_bug_scenarios.py")


TAKE_A_SEED_FIRST = ("Simulation", "run_seed", "Fleet", "Model", "Walk")


def is_fixed(node: ast.expr | None) -> bool:
    """Return whether an expression starts with a number or a constant, and mentions no seed."""
    code = "" if node is None else ast.unparse(node)
    return "seed" not in code and re.match(r"\d|SEED\b", code) is not None


def ignores_the_option(call: ast.Call) -> bool:
    """Return whether a call hard-codes a seed, or falls back on the default that users get."""
    function = ast.unparse(call.func)
    seed = next((each.value for each in call.keywords if each.arg == "seed"), None)
    first = call.args[0] if call.args else None

    if function == "given":
        return False  # Hypothesis chooses these, like its other examples.
    if function.endswith("testing.cluster") and seed is None:
        return True
    if function.endswith(TAKE_A_SEED_FIRST) and is_fixed(first):
        return True
    if function.endswith("parametrize") and first is not None:
        return re.search(r"\bseed\b", ast.unparse(first)) is not None
    return is_fixed(seed)


def lines_with_fixed_seeds(source: str) -> list[int]:
    calls = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    return sorted(call.lineno for call in calls if ignores_the_option(call))


def test_no_test_chooses_its_own_seed() -> None:
    sources = {
        path.relative_to(ROOT): path.read_text(encoding="utf-8")
        for path in (ROOT / "tests").rglob("*.py")
        if not path.as_posix().endswith(EXEMPT)
    }

    found = [
        f"{path}:{line}"
        for path, source in sources.items()
        if re.search(r"seed|testing\.cluster|" + "|".join(TAKE_A_SEED_FIRST), source)
        for line in lines_with_fixed_seeds(source)
    ]

    assert found == [], "use the fixture `seed` or `current_seed()`, and arrange the order you need"


@pytest.mark.parametrize(
    ("source", "is_reported"),
    [
        ("run_cluster(scenario, 3, seed=7)", True),
        ("run_cluster(scenario, 3, seed=20 + victim)", True),
        ("run_cluster(scenario, 3, seed=SEED)", True),
        ("microos.testing.cluster(3)", True),
        ("Simulation(1)", True),
        ("pytest.mark.parametrize(('seed', 'nodes'), [(7, 3)])", True),
        ("run_cluster(scenario, 3, seeds=1)", False),
        ("testing.cluster(3, seed=current_seed())", False),
    ],
)
def test_fixed_seeds_are_recognized(source: str, is_reported: bool) -> None:
    assert bool(lines_with_fixed_seeds(source)) == is_reported


FAILING_TEST = """
import pytest
from tests.support.simulator.scenario import run_cluster

@pytest.mark.xdist_group("group")
@pytest.mark.parametrize("case", ["ann@example.com's"])
def test_fails(case):
    async def scenario(cluster):
        await cluster.ready()
        raise AssertionError(f"outcome: {cluster.seed} {cluster[0].id} {cluster.now}")

    run_cluster(scenario, 1)
"""


@pytest.mark.slow
@pytest.mark.proc
def test_a_failure_prints_the_command_that_replays_it(tmp_path: Path, seed: int) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["tests.conftest"]')
    (tmp_path / "pytest.ini").write_text(f"[pytest]\npythonpath = {shlex.quote(str(ROOT))}")
    folder = tmp_path / "folder"  # pytest names tests relative to its root, not to where it runs.
    folder.mkdir()
    (folder / "test_failing.py").write_text(FAILING_TEST)

    def output_of(*command: str) -> str:
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
        return done.stdout

    def outcomes(output: str) -> list[str]:
        return re.findall(r"(?m)^E +AssertionError: outcome: (.*)", output)

    options = ["-n", "1", "--dist", "loadgroup", "--seed", str(seed + 1)]
    first = output_of(sys.executable, "-m", "pytest", *options)
    (command,) = re.findall(r"to replay the failures =+\n(.*)", first)
    replayed = output_of(*shlex.split(command))

    (outcome,) = outcomes(first)
    assert outcome.startswith(f"{seed + 1} ")
    assert outcomes(replayed) == [outcome]
