"""What the parts of the task state machine share about the log entry that they are applying."""

from dataclasses import dataclass, field

import msgspec

from microos._base.ordered_set import OrderedSet

WORK_MAX = 16_384
"""A command gets this many units of work for its operations, and as many again for assignments.

A small operation can touch much: a unit is a dependency, a worker or part of a stored task. Units
decide what an entry does, so counting them differently would change how old entries replay.
"""


class TasksChanged(msgspec.Struct, frozen=True):
    """A command was applied."""

    finished: tuple[str, ...]
    """The keys of the tasks that it finished or deleted."""
    workers: tuple[int, ...]
    """The sessions of the workers that have something new to learn."""


@dataclass(slots=True)
class CurrentEntry:
    # These carry over from one entry to the next, and are stored in snapshots.
    serial: int
    """The last serial or fencing number that was handed out."""
    wall_time: float
    """The Unix time that the last command carried."""
    uptime: float
    """See `TaskStateMachine.uptime`."""

    # These start afresh with each entry.
    work: int = 0
    finished: list[str] = field(default_factory=list)
    notified: OrderedSet[int] = field(default_factory=OrderedSet)

    @property
    def has_worked_enough(self) -> bool:
        return self.work >= WORK_MAX

    def next_serial(self) -> int:
        self.serial += 1
        return self.serial

    def take_changes(self) -> TasksChanged:
        changed = TasksChanged(tuple(self.finished), tuple(self.notified))
        self.finished.clear()
        self.notified.clear()
        return changed
