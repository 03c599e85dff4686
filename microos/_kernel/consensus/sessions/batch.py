"""The unit in which commands travel from their sender (`sender.py`) to the Raft group.

Threads: one at a time, in the sender's thread.
"""

from collections.abc import Callable
from functools import partial

import msgspec

from microos._kernel.calls.driver import CallDriver
from microos.errors import MicroosError
from microos.raft.entry import LogCommand

BatchOutcome = list[bytes] | MicroosError
"""The encoded result or rejection of each command, or the error that they all share."""


class CommandBatch(msgspec.Struct, eq=False):
    """Commands of one session that are sent, retried and completed together.

    Each one is still a Raft log entry of its own.
    """

    commands: list[LogCommand]
    deadline: float
    timeline: int
    """The value of `StateMachineRegistry.timeline` in which the session's ID is meaningful."""
    calls: CallDriver
    """The driver of the sender's thread."""
    is_on_path: bool
    """Whether the sender is on a data path, rather than in the node's thread."""
    done: Callable[[CommandBatch, BatchOutcome], None]

    def finish(self, outcome: BatchOutcome) -> None:
        """Report the outcome."""
        self.done(self, outcome)

    def finish_from_node(self, outcome: BatchOutcome) -> None:
        """Report the outcome to the sender. Threads: node only."""
        if self.is_on_path:
            self.calls.scheduler.call_threadsafe(partial(self.done, self, outcome))
        else:
            self.done(self, outcome)

    def call_in_node(self, function: Callable[[], object]) -> None:
        """Run a function in the node's thread. Order is preserved."""
        if self.is_on_path:
            self.calls.scheduler.call_in_node(function)
        else:
            function()
