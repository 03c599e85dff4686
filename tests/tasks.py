"""The running tasks of trio, to find those that are left behind."""

from __future__ import annotations

from collections import Counter

import trio


def running_tasks() -> Counter[str]:
    """Return the number of running tasks by name.

    Workers are left out, because a few of them wait for the next call. `calls.handlers.running`
    counts those that run a handler.
    """
    found: Counter[str] = Counter()
    todo = [trio.lowlevel.current_root_task()]
    while todo:
        task = todo.pop()
        assert task is not None
        if not task.name.endswith("TaskPool._work"):
            found[task.name] += 1
        todo.extend(child for nursery in task.child_nurseries for child in nursery.child_tasks)
    return found
