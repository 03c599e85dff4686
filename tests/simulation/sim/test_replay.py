"""The same seed must give the same trace in every process."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.sim.echo import EchoSimulation

ROOT = Path(__file__).parents[3]

SCRIPT = (
    "import sys; from tests.simulation.sim.echo import EchoSimulation; "
    "print(EchoSimulation(int(sys.argv[1])).run())"
)


def hash_in_fresh_process(seed: int, hash_seed: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, str(seed)],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout.strip()


@pytest.mark.slow
def test_trace_hash_does_not_depend_on_the_hash_seed(seed: int) -> None:
    here = EchoSimulation(seed).run()

    assert hash_in_fresh_process(seed, "1") == here
    assert hash_in_fresh_process(seed, "2") == here


@pytest.mark.slow
def test_trace_hash_does_not_depend_on_paths_line_numbers_or_function_names(
    seed: int, tmp_path: Path
) -> None:
    renames = 0
    for folder in ("microos", "tests/support", "tests/simulation/sim"):
        for path in (ROOT / folder).rglob("*.py"):
            # One of these functions is in the traceback of a failed task, and the other is a task.
            code, count = re.subn(r"\b(_take_steps|log_waiting)\b", r"\1_2", path.read_text())
            renames += count
            copy = tmp_path / path.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text("\n" * 100 + code)

    def trace_hash(directory: Path) -> str:
        options = ["--seed", str(seed), "--nodes", "3", "--seconds", "12", "--trace-hash"]
        command = [sys.executable, "-m", "tests.simulation.sim", *options]
        return subprocess.check_output(command, cwd=directory, text=True)

    assert renames
    assert trace_hash(tmp_path) == trace_hash(ROOT)


@pytest.mark.slow
def test_different_seeds_give_different_traces(seed: int) -> None:
    assert EchoSimulation(seed).run() != EchoSimulation(seed + 1).run()


@pytest.mark.slow
def test_echo_works_despite_loss_pauses_and_crashes(seed: int) -> None:
    echo = EchoSimulation(seed)

    echo.run()

    assert echo.seen["datagram"] > 1000
    assert echo.seen["stream"] > 50
