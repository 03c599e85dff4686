"""Runs seeded simulations of each layer, and tests replay, plan files and the command line."""

import os
import subprocess
import sys
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from microos._kernel.consensus.member.driver import RaftDriver
from microos.raft.entry import BatchPersisted, PersistBatch
from tests.simulation.sim import seed_runner
from tests.simulation.sim.__main__ import main
from tests.simulation.sim.seed_runner import size_of
from tests.support.simulator.cores import CoresSimulation
from tests.support.simulator.report import load, run, run_seed
from tests.support.simulator.swarm import draw, has_fault

ROOT = Path(__file__).parents[3]
SECONDS = 16


@pytest.fixture(autouse=True)
def _in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.sim
@pytest.mark.prop
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_cores_layer_passes_a_seeded_run(seed: int) -> None:
    verdict = run_seed(seed, size_of(seed), SECONDS, "cores")

    assert verdict.failure is None, verdict
    assert verdict.operations > 0


@pytest.mark.guarantee("errors", "Exception classes")
@pytest.mark.guarantee("consistency-level-quorum", "Linearizability")
@pytest.mark.guarantee("how-this-is-tested", "Simulation")
@pytest.mark.sim
@pytest.mark.prop
@pytest.mark.slow
@pytest.mark.seeds(1)
@pytest.mark.parametrize("nodes", [3, 4])
def test_node_layer_passes_a_seeded_run(seed: int, nodes: int) -> None:
    """If there is a fourth node, it is a client."""
    verdict = run_seed(seed, nodes, SECONDS, "node")

    assert verdict.failure is None, verdict
    assert verdict.operations > 0


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.fuzz
@pytest.mark.seeds(1)
@pytest.mark.parametrize("layer", ["cores", "node"])
def test_guarantees_hold_while_a_member_sends_random_messages(seed: int, layer: str) -> None:
    while not has_fault("fuzz", seed, 3, SECONDS, layer):
        seed += 1000
    verdict = run_seed(seed, 3, SECONDS, layer)

    assert verdict.failure is None, verdict
    assert verdict.operations > 0


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_an_operator_who_changes_one_node_at_a_time_loses_nothing(seed: int) -> None:
    while not has_fault("operator", seed, 3, SECONDS, "node"):
        seed += 1000
    verdict = run_seed(seed, 3, SECONDS, "node")

    assert verdict.failure is None, verdict
    assert verdict.operations > 0


@pytest.mark.guarantee("shutdown-and-readiness", "Readiness")
@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.system
@pytest.mark.seeds(1)
def test_a_rollout_gated_only_by_readiness_loses_nothing(seed: int) -> None:
    while not has_fault("rollout", seed, 4, SECONDS, "node"):
        seed += 1000
    verdict = run_seed(seed, 4, SECONDS, "node")

    assert verdict.failure is None, verdict
    assert verdict.counts["rollout.done"] == 1


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_a_majority_serves_the_store_after_all_machines_have_stopped(seed: int) -> None:
    while not has_fault("shutdown", seed, 3, SECONDS, "node"):
        seed += 1000
    verdict = run_seed(seed, 3, SECONDS, "node")

    assert verdict.failure is None, verdict
    assert verdict.counts["shutdown.done"] == 1


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_streams_layer_passes_a_seeded_run(seed: int) -> None:
    verdict = run_seed(seed, 3, SECONDS, "streams")

    assert verdict.failure is None, verdict
    assert min(verdict.counts["stream.ok"], verdict.counts["message.received"]) > 50


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.parametrize(("layer", "seconds"), [("cores", SECONDS)])
def test_run_replays_in_another_process_with_another_hash_seed(
    seed: int, layer: str, seconds: int
) -> None:
    here = run_seed(seed, 3, seconds, layer).trace_hash
    command = [
        sys.executable,
        "-m",
        "tests.simulation.sim",
        "--seed",
        str(seed),
        "--nodes",
        "3",
        "--trace-hash",
    ]
    command += ["--seconds", str(seconds), "--layer", layer]

    done = subprocess.run(
        command,
        env={**os.environ, "PYTHONHASHSEED": "77", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=True,
    )

    assert done.stdout.splitlines()[-1] == here


@pytest.mark.sim
@pytest.mark.slow
def test_plan_of_all_applied_faults_replays_a_run_with_triggers(seed: int) -> None:
    """Run a simulation with triggered crashes, then replay all of its faults as a plan."""
    for candidate in count(seed):
        config, plan = draw(candidate, 3, SECONDS, "cores")
        if config.triggers_ppm:
            break
    config.triggers_ppm = 30_000
    first = CoresSimulation(msgspec.convert(msgspec.to_builtins(config), type(config)), plan)
    first.run()

    config.triggers_ppm = 0
    again = run(config, first.faults)

    assert len(first.faults) > len(plan)
    assert again.trace_hash == first.sim.trace_hash()


def break_durability(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make members report every batch as durable before it is written."""
    original = RaftDriver._persist

    def report_early(self: RaftDriver, persist: PersistBatch) -> None:
        original(self, persist)
        self.inbox.post(BatchPersisted(persist.token))

    monkeypatch.setattr(RaftDriver, "_persist", report_early)


@pytest.mark.sim
@pytest.mark.slow
def test_failed_run_writes_a_plan_file_that_reproduces_it(
    seed: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    break_durability(monkeypatch)

    code = main(
        ["--seed", str(seed), "--layer", "cores", "--nodes", "3", "--seconds", str(SECONDS)]
    )
    line = capsys.readouterr().err.splitlines()[-1]
    file = load(Path(line.rpartition(" ")[2]))
    again = main(["--plan", line.rpartition(" ")[2]])

    assert code == again == 10
    assert (file.kind, file.invariant) == ("safety", "raft.durability")
    assert file.columns
    assert line == f"python -m tests.simulation.sim --plan sim-failures/safety-cores-{seed}.json"


@pytest.mark.sim
@pytest.mark.slow
def test_interrupted_seed_batch_resumes_where_it_stopped(
    seed: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: 1)

    assert seed_runner.run_seeds(range(seed, seed + 1), 3, 12, "cores") == 0
    capsys.readouterr()
    assert seed_runner.run_seeds(range(seed, seed + 2), 3, 12, "cores") == 0

    output = capsys.readouterr().out
    assert "1 of 2 seeds have a verdict already" in output
    assert "2 runs of 12 s: 0 failed" in output


@pytest.mark.sim
@pytest.mark.slow
def test_timed_batch_fails_with_a_command_that_replays_the_failure(
    seed: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: 1)
    break_durability(monkeypatch)

    code = main(["--minutes", "0", "--seed", str(seed), "--layer", "cores", "--seconds", "16"])
    failure, *_, command = capsys.readouterr().err.splitlines()
    again = main(command.removeprefix("python -m tests.simulation.sim ").split())

    assert code == again == 10
    assert capsys.readouterr().err.splitlines()[0] == failure


def test_timed_batch_tries_new_seeds_until_the_time_is_up_even_if_they_raise(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    seeds: list[int] = []

    def take_a_minute(seed: int, *_: object) -> None:
        seeds.append(seed)
        raise KeyError("a bug in a checker")

    monkeypatch.setattr(os, "cpu_count", lambda: 1)
    monkeypatch.setattr(seed_runner, "run_seed", take_a_minute)
    monkeypatch.setattr(seed_runner, "time", SimpleNamespace(monotonic=lambda: 60.0 * len(seeds)))

    codes = [main(["--minutes", "3"]), main(["--minutes", "3"])]

    assert codes == [16, 16]
    assert len(set(seeds)) == len(seeds) == 6
    assert f"--seed {seeds[-1]} " in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["--seeds", "9"],
        ["--seed", "1", "--nodes", "0"],
        ["--seed", "1", "--seconds", "5"],
        ["--minutes", "1", "--seeds", "0:9"],
        ["--plan", "absent.json"],
        ["--plan", "x.json", "--seed", "1"],
    ],
)
def test_invalid_command_line_exits_with_status_2(arguments: list[str]) -> None:
    with pytest.raises(SystemExit) as exit:
        main(arguments)

    assert exit.value.code == 2
