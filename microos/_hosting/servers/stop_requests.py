"""What SIGTERM, SIGINT and SIGHUP do to a command that runs a node.

`microos run`, `microos-node` and Django's `microos_worker` all follow `TRANSITIONS`. They only
differ in how they then close their node.
"""

import os
import signal
from collections.abc import Callable
from enum import IntEnum, auto
from typing import Literal


class CommandPhase(IntEnum):
    """How far a command is on its way out. No transition leads back to an earlier phase."""

    SERVING = auto()
    RELOADING = auto()
    STOPPING = auto()
    ABORTING = auto()


type SignalMeaning = Literal["reload", "stop", "dismiss", "abort"]

# A request that isn't listed changes nothing.
TRANSITIONS: dict[tuple[CommandPhase, SignalMeaning], CommandPhase] = {
    (CommandPhase.SERVING, "reload"): CommandPhase.RELOADING,
    # A stop during a reload is the operator's first stop, so it is still graceful. The second one
    # aborts, and so does each later one, in case the exit is stuck somewhere else by then.
    (CommandPhase.SERVING, "stop"): CommandPhase.STOPPING,
    (CommandPhase.RELOADING, "stop"): CommandPhase.STOPPING,
    (CommandPhase.STOPPING, "stop"): CommandPhase.ABORTING,
    (CommandPhase.ABORTING, "stop"): CommandPhase.ABORTING,
    # A dismissal is a stop that is no sign of impatience, so it never aborts. A terminal may close
    # during a shutdown, and a worker may get SIGTERM from a process manager and its supervisor.
    (CommandPhase.SERVING, "dismiss"): CommandPhase.STOPPING,
    (CommandPhase.RELOADING, "dismiss"): CommandPhase.STOPPING,
    # Only a supervisor sends this, and it may overtake the signal that dismisses the worker.
    (CommandPhase.SERVING, "abort"): CommandPhase.ABORTING,
    (CommandPhase.STOPPING, "abort"): CommandPhase.ABORTING,
}


def meaning_of(number: int, has_lost_terminal: Callable[[], bool]) -> SignalMeaning:
    """Return what an operator's SIGTERM, SIGINT or SIGHUP asks for."""
    if number != signal.SIGHUP:
        return "stop"
    return "dismiss" if has_lost_terminal() else "reload"


class StopRequests:
    """Collects the requests to stop a node, whichever thread that node runs in.

    Args:
        interpret: Returns the meaning of a signal.
    """

    def __init__(self, interpret: Callable[[int], SignalMeaning] = lambda _: "stop") -> None:
        self._interpret = interpret
        self._pid = os.getpid()
        # A signal handler can be interrupted by another, or by a thread. If each assigned to one
        # variable, a reload could overwrite a stop, so we keep all phases, and the last one counts.
        self.signal_names = {CommandPhase.SERVING: ""}
        """The signal that began each phase that the command has reached."""
        self.callbacks: list[Callable[[], None]] = []
        """Called after each transition, possibly from a signal handler."""

    @property
    def phase(self) -> CommandPhase:
        return max(self.signal_names)

    @property
    def is_reload(self) -> bool:
        """Whether the node is only stopping so that its command can start again."""
        return self.phase is CommandPhase.RELOADING

    @property
    def is_aborted(self) -> bool:
        return self.phase is CommandPhase.ABORTING

    def add(self, meaning: SignalMeaning, number: int) -> None:
        if phase := TRANSITIONS.get((self.phase, meaning)):
            self.signal_names.setdefault(phase, signal.Signals(number).name)
            for callback in self.callbacks:
                callback()

    def on_signal(self, number: int, frame: object) -> None:
        """The handler for SIGTERM, SIGINT and SIGHUP."""
        if os.getpid() == self._pid:
            self.add(self._interpret(number), number)
        elif number != signal.SIGHUP:
            # A forked child, such as a worker of a process pool, must remain killable. It outlasts
            # a reload of the whole process group, because a task may be waiting for it.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
