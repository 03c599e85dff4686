"""Tests that the harness never destroys data that a failed recovery has left at risk."""

from collections.abc import Callable, Sequence
from pathlib import Path
from unittest.mock import Mock, create_autospec

import trio
import trio.testing

from tests.support.seeds import current_seed
from tests.system.chaos.cluster import RECOVERY, Cluster
from tests.system.chaos.history import Recorder
from tests.system.chaos.machine import Machine, Run, Worker
from tests.system.chaos.plan import DEDICATED, Fault

REPLACE_EACH = [[Fault("replace", (number,), 0.0, 1.0)] for number in range(3)]
ROLLOUT = [[Fault("rollout", (0, 1, 2), 0.0, 1.0)]]


def wiped_machines(
    folder: Path,
    rounds: Sequence[Sequence[Fault]],
    problem: Callable[[str], str],
    seconds: float = 0.0,
) -> list[int]:
    """Exercise stand-ins for machines, and return the numbers of those that were wiped.

    Args:
        problem: Returns the response to each command that follows the first wipe.
        seconds: How long each of those commands takes.
    """
    wiped: list[int] = []

    async def request(command: str, deadline: float, task_ids: Sequence[str]) -> str:
        if not wiped:
            return ""
        await trio.sleep(seconds)
        return problem(command)

    def machine(number: int) -> Mock:
        worker = create_autospec(Worker, instance=True)
        worker.name = f"n{number}a"
        worker.request.side_effect = request
        stand_in: Mock = create_autospec(Machine, instance=True)
        stand_in.is_member = True
        stand_in.workers = [worker]
        stand_in.lose_data.side_effect = lambda: wiped.append(number)
        return stand_in

    with (folder / "history.jsonl").open("ab", buffering=0) as file:
        recorder = Recorder(file, "chaos")
        run = Run(
            topology=DEDICATED,
            seed=current_seed(),
            secret="",
            folder=folder,
            recorder=recorder,
            nursery=Mock(),
        )
        cluster = Cluster(run, Mock(), [machine(number) for number in range(3)])
        clock = trio.testing.MockClock(autojump_threshold=0)
        trio.run(cluster.exercise, rounds, 3600.0, clock=clock)
    return wiped


def failing(failed: str) -> Callable[[str], str]:
    return lambda command: "it failed" if command == failed else ""


def test_no_fault_follows_a_failed_recovery(tmp_path: Path) -> None:
    assert wiped_machines(tmp_path, REPLACE_EACH, failing("operations")) == [0]
    assert wiped_machines(tmp_path, REPLACE_EACH, failing("redundancy")) == [0]
    assert wiped_machines(tmp_path, REPLACE_EACH, failing("nothing"), seconds=1000.0) == [0]


def test_a_rollout_stops_at_a_machine_that_is_not_ready(tmp_path: Path) -> None:
    assert wiped_machines(tmp_path, ROLLOUT, failing("ready")) == [0]
    assert wiped_machines(tmp_path, ROLLOUT, failing("nothing")) == [0, 1, 2]


def test_a_slow_recovery_is_waited_for(tmp_path: Path) -> None:
    wiped = wiped_machines(tmp_path, REPLACE_EACH, failing("nothing"), seconds=3 * RECOVERY)

    assert wiped == [0, 1, 2]
