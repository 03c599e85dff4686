"""The trio internals that the simulator uses. These tests fail if a trio release changes them."""

import hashlib
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest
import trio
import trio._core._run as internals

from microos.testing._sim.clock import SimulationClock
from microos.testing._sim.loop import simulate
from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.seeds import current_seed

ROOT = Path(__file__).parents[4]


async def reference(seen: list[str]) -> None:
    """Run thirty tasks with timeouts and a channel."""
    send, receive = trio.open_memory_channel[int](5)

    async def produce(number: int) -> None:
        for i in range(10):
            await trio.sleep(number % 7 * 0.1)
            await send.send(number * 100 + i)

    async def consume(number: int) -> None:
        for _ in range(10):
            with trio.move_on_after(0.35):
                seen.append(f"{number}:{await receive.receive()}")
                await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        for number in range(15):
            nursery.start_soon(produce, number)
            nursery.start_soon(consume, number)
        await trio.sleep(20)
        nursery.cancel_scope.cancel()


def digest(seed: int) -> str:
    seen: list[str] = []
    simulate(Simulation(seed), lambda: reference(seen))
    return hashlib.sha256("\n".join(seen).encode()).hexdigest()


def test_trio_has_both_scheduling_internals() -> None:
    assert isinstance(internals._ALLOW_DETERMINISTIC_SCHEDULING, bool)
    assert isinstance(internals._r, random.Random)


@pytest.mark.slow
def test_reference_program_replays_in_other_processes(seed: int) -> None:
    def in_a_new_process(hash_seed: str) -> str:
        return subprocess.run(
            [sys.executable, "-m", "tests.unit.testing.sim.test_trio_contract", str(seed)],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout

    assert in_a_new_process("1") == in_a_new_process("2") == digest(seed)


def test_another_seed_changes_the_order_of_tasks(seed: int) -> None:
    assert digest(seed) != digest(seed + 1)


def test_task_order_varies_without_the_seeded_shuffle() -> None:
    """Shows that the digest detects a different order of tasks."""
    seen: list[list[str]] = []
    for _ in range(8):
        one: list[str] = []
        trio.run(reference, one, clock=trio.testing.MockClock(autojump_threshold=0))
        seen.append(one)

    assert any(one != seen[0] for one in seen)


@pytest.mark.parametrize("cause", ["shared scope", "nested scopes", "equal deadlines"])
def test_waits_are_aborted_in_an_order_that_ignores_memory_addresses(cause: str) -> None:
    started: list[int] = []
    aborted: list[int] = []

    async def wait(number: int) -> None:
        def abort(_: object) -> trio.lowlevel.Abort:
            aborted.append(number)
            return trio.lowlevel.Abort.SUCCEEDED

        started.append(number)
        await trio.lowlevel.wait_task_rescheduled(abort)

    async def wait_in_scope(number: int, scope: trio.CancelScope) -> None:
        with scope:
            await wait(number)

    async def main() -> None:
        deadline = trio.current_time() + (0.5 if cause == "equal deadlines" else 2.0)
        async with trio.open_nursery() as nursery:
            for number in range(50):
                if cause == "shared scope":
                    nursery.start_soon(wait, number)
                else:
                    nursery.start_soon(wait_in_scope, number, trio.CancelScope(deadline=deadline))
            await trio.sleep(1.0)
            nursery.cancel_scope.cancel()

    simulate(Simulation(current_seed()), main)

    expected = {
        "shared scope": sorted(started),
        "nested scopes": started[::-1],
        "equal deadlines": started,
    }
    assert len(aborted) == 50
    assert aborted == expected[cause]


def test_clock_is_queried_only_when_no_task_is_runnable() -> None:
    sim = Simulation(current_seed())
    clock = SimulationClock(sim)
    asked: list[int] = []

    async def main() -> None:
        sim.call_at(SECOND, clock.scope.cancel)
        before = clock.idle_count
        for _ in range(50):
            await trio.lowlevel.checkpoint()
        asked.append(clock.idle_count - before)
        with clock.scope:
            await trio.sleep_forever()

    trio.run(main, clock=clock)

    assert asked == [0]
    assert sim.now == SECOND


if __name__ == "__main__":
    sys.stdout.write(digest(int(sys.argv[1])))
