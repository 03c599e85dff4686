"""Lock acquire and release latency in real processes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARK = Path(__file__).parents[3] / "benchmarks" / "lock_latency.py"


@pytest.mark.bench
@pytest.mark.slow
@pytest.mark.system
def test_a_free_lock_is_acquired_and_released_quickly() -> None:
    ended = subprocess.run(
        [sys.executable, str(BENCHMARK), "--quick", "--json"],
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )

    assert ended.returncode == 0, ended.stderr
    claims = [json.loads(line) for line in ended.stdout.splitlines()]
    for claim in claims:
        print(f"{claim['claim']} {claim['ours']:.2f} ms of {claim['peer']:.0f} ms")
    # The benchmark's output compares against the budget; only a gross slowdown fails here.
    assert claims[0]["ratio"] < 50
