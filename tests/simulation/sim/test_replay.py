"""The same seed must give the same trace in every process."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.sim.echo import EchoSimulation

ROOT = Path(__file__).parents[3]

# Not `-m`: it would change the module name to `__main__` in the task names of the trace.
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
def test_different_seeds_give_different_traces(seed: int) -> None:
    assert EchoSimulation(seed).run() != EchoSimulation(seed + 1).run()


@pytest.mark.slow
def test_echo_works_despite_loss_pauses_and_crashes(seed: int) -> None:
    echo = EchoSimulation(seed)

    echo.run()

    assert echo.seen["datagram"] > 1000
    assert echo.seen["stream"] > 50
