"""Temporary signal handlers, and the signals that stop a node."""

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

from microos._hosting.servers import reloading
from microos._hosting.servers.stop_requests import StopRequests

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


def handling_stop_signals(requests: StopRequests) -> AbstractContextManager[None]:
    """Treat SIGTERM and SIGINT as requests for the duration of a block."""
    return signal_handlers(dict.fromkeys(STOP_SIGNALS, requests.on_signal))
