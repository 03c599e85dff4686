"""Lists the running trio tasks, for detecting task leaks."""

from collections import Counter

import trio


def running_tasks() -> Counter[str]:
    """Count the running tasks by name.

    Workers are excluded, because a few idle ones always wait for the next call. Use
    `calls.handlers.running` to count the busy ones.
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
