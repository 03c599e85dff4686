"""Accounts for the failed tasks that are kept until somebody retries or deletes them.

Nothing else frees their space, so a function whose failures have filled their room gets no new
tasks. That mustn't hurt other functions, although the failure of a whole backlog can't be refused,
and takes more space than the backlog did. Failures therefore have a reserve on top of the quota,
and only what exceeds the reserve counts against the quota.

    ├──── backlogs ────┼──── results ────┼── failures ─┼──────────────┤
    ├───────────────────── quota ──────────────────────┼── reserve ───┤
"""

from microos._base import limits
from microos.task._records.record import CANCELLED_DEPENDENCY, DECLARED_ERROR, HANDLED, TaskRecord

RESERVE_MAX = limits.TASK_QUOTA // 2
"""The reserve is half of the quota up to this size, because it has to fit into a snapshot too."""

ROOMS = 6
"""A function's failures may take one of this many parts of the space that other failures leave.

For a single function, that is a quarter of the quota. An outage makes many functions fail together,
and with rooms of a fixed size, a handful of them would leave nothing for the healthy ones.
"""

FailingFunction = tuple[str, str]
"""A `TaskRecord.name` and `TaskRecord.wrapped`."""


def is_unresolved(task: TaskRecord) -> bool:
    """Return whether a task has ended with its work undone, and nobody has accepted that."""
    if task.is_failed_compensation:
        return True
    # Of a task with the reason `dropped`, only the outcome is left, so there is nothing to keep.
    accepted = (DECLARED_ERROR, CANCELLED_DEPENDENCY, HANDLED, "dropped")
    return task.state == "failed" and task.reason not in accepted


def reserve_of(quota: int) -> int:
    return min(quota // 2, RESERVE_MAX)


class Failures:
    """The sizes and dependencies of the kept failures, which are derived from their records."""

    def __init__(self) -> None:
        self.size = 0
        self.sizes: dict[FailingFunction, int] = {}
        self.dependents: dict[str, set[str]] = {}
        """The keys of the failures that would wait for each task if they were retried."""

    def account(self, key: str, task: TaskRecord, size: int) -> None:
        """Add a task, or remove it if `size` is negative."""
        self.size += size
        function = (task.name, task.wrapped)
        self.sizes[function] = self.sizes.get(function, 0) + size
        if not self.sizes[function]:
            del self.sizes[function]
        for dependency in dict.fromkeys(task.after):
            dependents = self.dependents.setdefault(dependency, set())
            if size > 0:
                dependents.add(key)
            else:
                dependents.remove(key)
            if not dependents:
                del self.dependents[dependency]

    def fraction_used(self, function: FailingFunction, quota: int) -> float:
        """Return how full a function's room is. From 1 on, it gets no new tasks."""
        size = self.sizes.get(function, 0)
        room = (quota + reserve_of(quota) - (self.size - size)) / ROOMS
        return size / max(1.0, room)

    def overflow(self, quota: int) -> int:
        """Return the bytes that count against the quota."""
        return max(0, self.size - reserve_of(quota)) if self.size else 0
