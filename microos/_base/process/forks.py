"""Fork safety: closes a node's sockets and files in child processes.

A forked child inherits the parent's file descriptors. Unless they are closed, the node's port,
connections and data directory lock remain in use until the child exits, even if the parent has
already exited.

Threads: any.
"""

import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import NoReturn
from weakref import WeakKeyDictionary

from microos._base.python.internals import run_exit_hooks

process = os.getpid()
"""The current process ID, cached because reading a variable is faster than `os.getpid()`."""

_has_forked = ContextVar("microos_has_forked", default=False)
"""True in a forked child process, but only within the task that called `fork`."""

_open: WeakKeyDictionary[object, Callable[[object], object]] = WeakKeyDictionary()


def close_in_children[T](owner: T, close: Callable[[T], object]) -> None:
    """Call `close(owner)` in every child that is forked while `owner` is alive."""
    _open[owner] = close  # type: ignore[assignment]


def exit_child(error: BaseException | None) -> NoReturn:
    """Exit a forked child as the interpreter would after `error`, but without unwinding the stack.

    Unwinding would resume the inherited event loop, which would run duplicates of the parent's
    tasks.
    """
    status = 0 if error is None else 1
    try:
        if isinstance(error, SystemExit):
            if error.code is None or isinstance(error.code, int):
                status = error.code or 0
            else:
                sys.stderr.write(f"{error.code}\n")
        elif error is not None:
            sys.excepthook(type(error), error, error.__traceback__)
        run_exit_hooks()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:  # Not even a failure to write may let the child return to its caller.
        os._exit(status)


async def exit_if_forked[T](function: Callable[..., Awaitable[T]], *arguments: object) -> T:
    """Await an application callback. If it forks, the child exits when the callback returns."""
    parent = process
    try:
        return await function(*arguments)
    finally:
        # If a different task called `fork`, this task is only being cancelled because the child
        # process is exiting.
        if process != parent and _has_forked.get():
            exit_child(sys.exception())


def _close_all() -> None:
    global process
    process = os.getpid()
    _has_forked.set(True)
    for owner, close in list(_open.items()):
        with suppress(Exception):  # Close the remaining resources even if one fails.
            close(owner)
    _open.clear()


os.register_at_fork(after_in_child=_close_all)
