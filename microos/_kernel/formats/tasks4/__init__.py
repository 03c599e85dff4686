"""The task state machine of formats 3 and 4, which replays their log entries.

A state machine assigns a task to a worker while it applies a command, and the log records only the
worker's report, by its fencing number. Under any other rule, the assignments would get other
numbers, the reports would be ignored, and finished tasks would run again. These entries therefore
can't be translated one by one. They are applied by this copy of their own state machine, until the
first new leader's entry converts its state (`raft/composite.py`).

Never change what this package computes. It shares no rule or limit with today's tasks.
"""

from microos._kernel.formats.tasks4.machine import Tasks

__all__ = ["Tasks"]
