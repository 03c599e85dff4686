"""Keeps Ctrl-C out of a node that shares the main thread with a trio application.

Trio raises `KeyboardInterrupt` in whichever task happens to be running. In one of the node's tasks,
that would end the node without a handover, and in a weakref callback Python would discard it. Trio
protects its own code by delivering the interrupt to the main task instead, at its next checkpoint,
and this module extends that protection to microos. Trio's decorator can't do so, because a task
doesn't inherit the protection of the task that started it.
"""

import inspect
import signal
import threading
from collections.abc import Callable
from types import FrameType

import trio

SignalHandler = Callable[[int, FrameType | None], object]


def protect_from_interrupts() -> None:
    """Defer any Ctrl-C that arrives in microos's code, for the rest of this trio run."""
    if threading.current_thread() is threading.main_thread():
        # A system task, because the nodes of one run may close in any order.
        trio.lowlevel.spawn_system_task(_wrap_trios_handler)


async def _wrap_trios_handler() -> None:
    trios_handler = signal.getsignal(signal.SIGINT)
    module = getattr(trios_handler, "__module__", "")
    if not callable(trios_handler) or not _is_in_package(module, "trio"):
        return  # The application handles SIGINT itself, or another node has been here.
    handler = _InterruptHandler(trios_handler)
    signal.signal(signal.SIGINT, handler)
    try:
        await trio.sleep_forever()
    finally:
        if signal.getsignal(signal.SIGINT) is handler:
            signal.signal(signal.SIGINT, trios_handler)


class _InterruptHandler:
    """Passes SIGINT on to trio's handler, which decides by the frame that it is given."""

    def __init__(self, trios_handler: SignalHandler) -> None:
        self._trios_handler = trios_handler
        self._token = trio.lowlevel.current_trio_token()
        self._is_pending = False
        """Whether the event loop has yet to run since an interrupt was deferred."""

    @trio.lowlevel.enable_ki_protection
    def __call__(self, number: int, frame: FrameType | None) -> None:
        # A second Ctrl-C must get through to an RPC handler that blocks the event loop.
        if not self._is_pending and _is_called_by_microos(frame):
            self._is_pending = True
            self._token.run_sync_soon(self._clear_pending)
            frame = inspect.currentframe()  # This one is protected.
        self._trios_handler(number, frame)

    def _clear_pending(self) -> None:
        self._is_pending = False


def _is_called_by_microos(frame: FrameType | None) -> bool:
    """Return whether microos's code is on the stack of the task that was interrupted."""
    task_frame = None
    if trio.lowlevel.in_trio_task():
        task_frame = getattr(trio.lowlevel.current_task().coro, "cr_frame", None)
    while frame is not None:
        if _is_in_package(frame.f_globals.get("__name__"), "microos"):
            return True
        # The frames beyond the task's belong to whoever called `trio.run`, such as `microos run`.
        frame = None if frame is task_frame else frame.f_back
    return False


def _is_in_package(module: object, package: str) -> bool:
    return str(module).partition(".")[0] == package
