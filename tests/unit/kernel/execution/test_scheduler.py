"""Starting tasks in the node's own event loop."""

from functools import partial

import trio
import trio.testing

from microos._base.timing.clock import SystemClock
from microos._kernel.execution.scheduler import TrioScheduler


async def test_a_task_that_is_spawned_at_any_step_of_a_shutdown_ends() -> None:
    # Trio shuffles the tasks of each step, so try each number of steps several times.
    for steps in [0, 1, 2, 3] * 20:
        scheduler = TrioScheduler(SystemClock())
        exits: list[int] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scheduler.run)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
            for _ in range(steps):
                await trio.lowlevel.cancel_shielded_checkpoint()

            scheduler.spawn(trio.sleep_forever, partial(exits.append, steps))

        assert exits == [steps]
