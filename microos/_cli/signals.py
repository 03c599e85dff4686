"""Temporary signal handlers, and the signals that stop a node."""

import os
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

from microos._hosting.servers import reloading

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


@contextmanager
def signal_handlers(handlers: Mapping[int, Any]) -> Iterator[None]:
    """Install signal handlers, and restore the previous ones when the block exits."""
    with ExitStack() as stack:
        for number, handler in handlers.items():
            previous = signal.signal(number, handler)
            stack.callback(signal.signal, number, previous)
        yield


def make_terminable() -> None:
    """Let SIGTERM end this process while it has no handler, even as the PID 1 of a container.

    The kernel discards a signal for PID 1 unless it is handled or blocked, and a container runtime
    sends only one. `deploy/Dockerfile` therefore blocks SIGTERM while Python is starting.
    """
    if reloading.VARIABLE in os.environ:
        return  # The command unblocks the signal once it can finish its reload first.
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))
    # This delivers a pending signal, so it must come after the handler.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


class StopRequests:
    """Collects the requests to stop a node, whichever thread that node runs in.

    Args:
        aborts_on_repeat: Whether a second signal aborts the shutdown.
    """

    def __init__(self, *, aborts_on_repeat: bool = True) -> None:
        self._aborts_on_repeat = aborts_on_repeat
        self._pid = os.getpid()
        self.stop = ""
        """The name of the signal that requested the shutdown, if any."""
        self.abort = ""
        """The name of the signal that aborted the shutdown, if any."""
        self.callbacks: list[Callable[[], None]] = []
        """Called after each request, possibly from a signal handler."""

    @property
    def is_reload(self) -> bool:
        """Whether the node is only stopping so that its command can start again."""
        return self.stop == "SIGHUP"

    def add(self, number: int, *, aborts: bool = False) -> None:
        name = signal.Signals(number).name
        if number != signal.SIGHUP and self.is_reload:
            self.stop = ""  # The reload becomes a stop, which may still finish gracefully.
        if aborts or (self.stop and self._aborts_on_repeat and number != signal.SIGHUP):
            self.abort = name
        self.stop = self.stop or name
        for callback in self.callbacks:
            callback()

    def from_signals(self) -> AbstractContextManager[None]:
        """Treat SIGTERM and SIGINT as requests for the duration of a block."""
        return signal_handlers(dict.fromkeys(STOP_SIGNALS, self._on_signal))

    def _on_signal(self, number: int, frame: object) -> None:
        if os.getpid() == self._pid:
            self.add(number)
        else:  # A forked child, such as a worker of a process pool, must remain killable.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
