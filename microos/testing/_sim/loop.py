"""Runs trio on virtual time with deterministic scheduling, and can trace every task step."""

import gc
from collections.abc import Awaitable, Callable
from itertools import count

import trio

from microos.testing._sim.clock import SimulationClock
from microos.testing._sim.schedule import repeatable
from microos.testing._sim.simulation import Simulation


class StepTracer(trio.abc.Instrument):
    """Adds every task step to the simulation's trace.

    A task's name is that of its function, so moving or renaming code would change the trace of a
    run that is otherwise the same. We identify a task by its number in the order of spawning.
    """

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._spawned = count()
        self._numbers: dict[trio.lowlevel.Task, int] = {}

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        self._numbers[task] = next(self._spawned)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._sim.trace("step", str(self._numbers[task]))

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        del self._numbers[task]


def simulate(sim: Simulation, main: Callable[[], Awaitable[None]]) -> None:
    """Run `main` on virtual time until it returns or the run fails.

    Garbage collection is disabled during the run, because finalizers would otherwise run at
    nondeterministic points and break replay.
    """
    clock = SimulationClock(sim)
    clock.describe_blocked = _describe_tasks

    async def guarded() -> None:
        try:
            with clock.scope:  # The clock cancels this to end a run that has failed.
                await main()
        finally:
            clock.main_ended = True

    instruments = [StepTracer(sim)] if sim.is_traced else []
    was_gc_enabled = gc.isenabled()
    gc.disable()
    try:
        with repeatable(str(sim.seed)):
            trio.run(guarded, clock=clock, instruments=instruments)
    except (Exception, trio.TrioInternalError) as error:
        # After a failure, this is probably a consequence, and must not hide the cause.
        if sim.failure is None:
            sim.fail("simulator", "run", repr(error))
    finally:
        if was_gc_enabled:
            gc.enable()


def _describe_tasks() -> str:
    """Return the names of the tasks that still exist."""
    names: list[str] = []
    todo = [trio.lowlevel.current_root_task()]
    while todo:
        task = todo.pop(0)
        if task is not None:
            names.append(task.name.rpartition(".")[2])
            todo.extend(child for nursery in task.child_nurseries for child in nursery.child_tasks)
    return ", ".join(sorted(names)[:50])
