"""Checks how benchmarks find regressions and missed goals, without measuring anything."""

import importlib
import random
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from math import exp, sin
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from tests.support import previous_release

ROOT = Path(__file__).parents[2]
ROWS = 40
"""About as many as `make chart` has."""


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    monkeypatch.delenv("ACCEPT_REGRESSIONS", raising=False)
    return importlib.import_module("_harness")


class NoisyMachine:
    """Its speed drifts by a factor of three, rounds scatter by 1.5, and some of them stall."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self.rounds = 0

    def rate(self, speed: float) -> float:
        self.rounds += 1
        drift = exp(0.55 * sin(self.rounds / 20))
        stall = 0.3 if self._random.random() < 0.02 else 1.0
        scatter: float = 1.5 ** self._random.uniform(-0.5, 0.5)
        return 1000 * speed * drift * stall * scatter


def compare(
    harness: Any, machine: NoisyMachine, speeds: dict[str, float], lacking: str = ""
) -> dict[str, list[float]]:
    """Return the shares of rows whose true speeds, relative to the previous release, are given."""

    def side(speed: float) -> object:
        return SimpleNamespace(round=lambda *_: harness.Round(machine.rate(speed), 1.0, 1.0))

    @contextmanager
    def running(names: list[str]) -> Iterator[object]:
        known = [name for name in names if name != lacking]
        yield SimpleNamespace(pid=0, claims=known, rate=lambda *_: machine.rate(1.0))

    claims = [harness.Claim(row, row, "peer", 1) for row in speeds]
    sides = {row: side(speed) for row, speed in {**speeds, "peer": 3.0}.items()}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness._previous, "running", running)
        found = harness.measure(claims, sides, 5, 1.0, lambda _: None)
    return {each.claim.name: each.shares for each in found}


def test_noise_is_no_regression(harness: ModuleType) -> None:
    speeds = {f"row{number}": 0.9 for number in range(ROWS)}
    pairs = []
    for seed in range(50):
        shares = compare(harness, NoisyMachine(seed), speeds)
        harness._regressions.conclude(shares)
        pairs += [len(found) for found in shares.values()]

    assert max(pairs) > 5, "no row was ever suspected"
    assert sum(pairs) / len(pairs) < 6, "suspects prolong the run too much"


def test_one_row_at_half_speed_is_a_regression(harness: ModuleType) -> None:
    speeds = {f"row{number}": 1.0 for number in range(ROWS)} | {"slow": 0.5}
    for seed in range(50):
        shares = compare(harness, NoisyMachine(seed), speeds)

        assert len(shares["slow"]) == harness._regressions.ROUND_PAIRS_MAX
        with pytest.raises(SystemExit, match=r"speed: slow\."):
            harness._regressions.conclude(shares)


def test_a_run_without_rows_fails(harness: ModuleType) -> None:
    with pytest.raises(SystemExit, match="No row"):
        harness._regressions.conclude({})


def test_a_row_that_the_previous_release_lacks_is_reported(
    harness: ModuleType, capsys: pytest.CaptureFixture[str]
) -> None:
    harness._regressions.conclude(compare(harness, NoisyMachine(0), {"new": 0.1}, lacking="new"))

    assert "new not compared" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(("later_ns", "fails"), [(100, False), (200, True)])
def test_a_slow_whole_run_is_repeated_before_it_fails(
    harness: ModuleType, monkeypatch: pytest.MonkeyPatch, later_ns: int, fails: bool
) -> None:
    regressions = harness._regressions
    row = "log.line  {} ns  900 ns  1.00  0.7".format
    monkeypatch.setattr(harness._previous, "run_current", lambda: row(later_ns))
    monkeypatch.setattr(harness._previous, "run_previous", lambda: row(100))

    try:
        regressions.compare_runs(row(200), row(100), regressions.speeds_against_peers)
    except SystemExit:
        assert fails
    else:
        assert not fails


@pytest.mark.parametrize(
    ("benchmark", "line", "met", "missed"),
    [
        ("db_engines", "db.sqlite.put  9/s  9/s  {}  1.00/  2.00 ms  1.00/  2.00 ms  x", 0.7, 0.69),
        ("db_overhead", "db.sqlite.read.1  9/s  9/s  0.20  {}/  2.00 ms  1.00/  2.00 ms", 1.4, 1.6),
        ("auth_vs_peers", "auth.verify   133.93 µs   115.67 µs   {}    1.3", 1.3, 1.31),
        ("cluster_scrape", "scrape  median {} s, maximum 2.069 s (goal: 1 s)", 0.9, 1.1),
        ("crossing_calls", "161 to 271 ms, and a median of {} round trips (goal: 1.25)", 1.1, 1.3),
        ("tasks_waiting", "task.commits   {}      2.00      1.00   for a task", 2.0, 3.0),
        ("lock_latency", "sync.lock_ms   {} ms  10.00 ms   0.23   p99 3.78 ms", 2.25, 11.0),
        ("overloaded_calls", "peak  goodput 0.5  goal: at least 0.85{}", "", "  MISSED"),
    ],
)
def test_a_missed_goal_is_found_in_each_kind_of_table(
    harness: ModuleType, benchmark: str, line: str, met: object, missed: object
) -> None:
    assert list(harness._goals.missed(benchmark, line.format(met))) == []
    assert len(list(harness._goals.missed(benchmark, line.format(missed)))) == 1


@pytest.mark.slow
@pytest.mark.proc
def test_the_previous_release_runs_its_own_code_without_any_variables(
    harness: ModuleType, tmp_path: Path
) -> None:
    root = harness._previous.install(tmp_path)

    def output(program: str, *arguments: str) -> str:
        command = [root / ".venv" / "bin" / program, *arguments]
        return subprocess.check_output(command, cwd=tmp_path, env={}, text=True)

    origin = output("python", "-I", "-c", "import microos; print(microos.__file__)")
    assert Path(origin.strip()).is_relative_to(root)
    assert previous_release.VERSION in output("microos-node", "--version")

    # It has to start our versions of the servers.
    script = "from tests.support.servers import databases, kafka; print(databases.__file__)"
    launcher = Path(output("python", "-I", "-c", script).strip())
    assert launcher.samefile(ROOT / "tests/support/servers/databases.py")
