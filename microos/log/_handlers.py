"""Lets the processes that run tasks use the application's log handlers side by side.

An application configures its handlers for one process, and it is we who add the others. So it
falls to us to make the standard library's file handlers safe to share, and to put aside the
threads, connections and lock files with which a process can't be forked.
"""

import fcntl
import io
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from logging.handlers import (
    BaseRotatingHandler,
    MemoryHandler,
    QueueListener,
    SocketHandler,
    SysLogHandler,
    TimedRotatingFileHandler,
)
from typing import Any

from microos._base.process import platform
from microos._base.python.internals import read_internal


def all_loggers() -> list[logging.Logger]:
    registered = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(each for each in registered if isinstance(each, logging.Logger))]


def running_listeners() -> list[QueueListener]:
    """Return the listeners of this process, which only their threads are sure to refer to."""
    effect = "a `QueueListener` prevents forking"
    listeners = []
    for thread in threading.enumerate():
        if type(thread) is threading.Thread:
            target = vars(thread).get("_target")
            if isinstance(owner := getattr(target, "__self__", None), QueueListener):
                listeners.append(owner)
    # Warn if Python has renamed `_target`. A thread deletes it as it ends, so we can only tell by
    # looking at the main thread.
    read_internal(threading.main_thread(), "_target", None, project="Python", effect=effect)
    return listeners


def _all_handlers() -> list[logging.Handler]:
    """Return the loggers' handlers, and those behind a queue or a buffer."""
    handlers = [each for logger in all_loggers() for each in logger.handlers]
    handlers += [each for listener in running_listeners() for each in listener.handlers]
    targets = [each.target for each in handlers if isinstance(each, MemoryHandler)]
    return [*handlers, *filter(None, targets)]


# Sharing files.


def share_log_files() -> None:
    """Keep this process from destroying the lines that others write to the same files."""
    # Change the class, because a task may create a handler at any time. Handlers that have their
    # own `emit`, such as those of concurrent-log-handler, do their own locking.
    BaseRotatingHandler.emit = _emit_in_turn  # type: ignore[method-assign,assignment]
    for handler in _all_handlers():
        if isinstance(handler, logging.FileHandler) and handler.mode == "w" and handler.stream:
            with suppress(OSError, ValueError):  # It has been closed.
                platform.always_append(handler.stream.fileno())


@contextmanager
def appending_to_logs() -> Iterator[None]:
    """Import the application again without truncating the logs that it opens with mode `w`."""
    original = logging.FileHandler.__init__

    def initialize(handler: Any, filename: Any, mode: str = "a", *args: Any, **kwargs: Any) -> None:
        original(handler, filename, mode.replace("w", "a"), *args, **kwargs)

    logging.FileHandler.__init__ = initialize  # type: ignore[method-assign,assignment]
    try:
        yield
    finally:
        if logging.FileHandler.__init__ is initialize:
            logging.FileHandler.__init__ = original  # type: ignore[method-assign]


_emit_alone = BaseRotatingHandler.emit


def _emit_in_turn(handler: BaseRotatingHandler, record: logging.LogRecord) -> None:
    """Rotate and write under a lock, so that each rotation happens once and all writers follow."""
    if getattr(handler, "_microos_has_turn", False):  # A signal handler or a finalizer is logging.
        _emit_alone(handler, record)
        return
    try:
        with ExitStack() as stack:
            # Formatting runs the application's code, for which no other process should have to
            # wait. So format first, and have the handler use the result.
            format_other = handler.format
            text = format_other(record)
            attributes = vars(handler)
            if "format" in attributes:
                stack.callback(attributes.update, format=format_other)
            else:
                stack.callback(attributes.pop, "format", None)
            stack.callback(attributes.update, _microos_has_turn=False)
            attributes.update(
                format=lambda each: text if each is record else format_other(each),
                _microos_has_turn=True,
            )
            # A device isn't rotated, and neither is a log beside which we can't create a file.
            if not handler.baseFilename.startswith("/dev/std"):
                with suppress(OSError):
                    stack.enter_context(_rotation_lock(handler))
            reopen_if_moved(handler)
            _emit_alone(handler, record)
    except Exception:
        handler.handleError(record)


@contextmanager
def _rotation_lock(handler: BaseRotatingHandler) -> Iterator[None]:
    """Hold the lock file beside a log, which also says when a timed rotation is due."""
    lock = _open_lock_file(handler.baseFilename)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not isinstance(handler, TimedRotatingFileHandler):
            yield
            return
        # Each process has its own idea of that time, and a new child's is as old as its fork
        # server. It would rotate again, and overwrite the backup that another has just made.
        stored = os.pread(lock, 20, 0)
        with suppress(ValueError):  # The file is new.
            # The limit applies if the interval has been shortened since.
            handler.rolloverAt = min(int(stored), handler.computeRollover(int(time.time())))
        yield
        if (due := b"%19d\n" % handler.rolloverAt) != stored:
            os.pwrite(lock, due, 0)
    finally:
        with suppress(OSError):  # Closing isn't enough if another thread has forked meanwhile.
            fcntl.flock(lock, fcntl.LOCK_UN)
        os.close(lock)


def _open_lock_file(log: str) -> int:
    folder, name = os.path.split(log)
    path = os.path.join(folder, f".{name}.lock")
    with suppress(FileNotFoundError):
        return os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    try:
        lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:
        return os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    with suppress(OSError):  # A command that root runs must not lock out the log's owner.
        status = os.stat(log)
        os.fchown(lock, status.st_uid, status.st_gid)
    return lock


def reopen_moved_logs() -> None:
    """Have the file handlers let go of the files that logrotate has moved."""
    for handler in _all_handlers():
        if isinstance(handler, logging.FileHandler):
            reopen_if_moved(handler)


def reopen_if_moved(handler: logging.FileHandler) -> None:
    # If this fails, the old file is better than none.
    with handler.lock or ExitStack(), suppress(OSError, ValueError):
        old = handler.stream
        if old is None:
            return  # The handler opens its file when it needs it.
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(old.fileno()), os.stat(handler.baseFilename)):
                return
        handler.mode = handler.mode.replace("w", "a")
        handler.setStream(handler._open())  # Subclasses override this to set permissions.
        old.close()


# Forking.

_resumptions: list[Callable[[], object]] = []
"""What undoes `pause_handlers`, in this process and in each of its forks."""


def pause_handlers() -> None:
    """Put aside whatever the handlers hold that forks can't share, until `resume_handlers`."""
    handlers = _all_handlers()
    for listener in running_listeners():
        listener.stop()
        _resumptions.append(partial(_restart, listener))
    for handler in handlers:
        with suppress(Exception):  # A broken handler is no reason not to start.
            handler.flush()  # Each child would otherwise write the buffered lines again.
    for handler in handlers:
        if isinstance(handler, SocketHandler | SysLogHandler):
            handler.close()  # These reconnect for their next record.
        for file in _files_of(handler, depth=2):
            with suppress(OSError, ValueError):  # Then it remains an obstacle, and is reported.
                _put_aside(file)


def resume_handlers() -> None:
    while _resumptions:
        _resumptions.pop()()  # The files come first, because the listeners write to them.


def _restart(listener: QueueListener) -> None:
    if listener not in running_listeners():  # The application's fork hook may have done it.
        listener.start()


def _files_of(owner: object, depth: int) -> Iterator[io.IOBase]:
    for value in list(getattr(owner, "__dict__", {}).values()):
        if isinstance(value, io.IOBase):
            yield value
        elif depth > 1:
            yield from _files_of(value, depth - 1)


def _put_aside(file: Any) -> None:
    """Close a lock file, whose lock would exclude nobody if all children inherited it.

    Not every handler works again after its `close`. We therefore swap the file behind its
    descriptor, which the handler doesn't notice.
    """
    descriptor = file.fileno()
    flags = platform.access_mode(descriptor)
    path = getattr(file, "name", None)
    if isinstance(path, int):  # This is how concurrent-log-handler creates its lock file.
        path = platform.stateful_descriptors().get(descriptor)
    if flags == os.O_WRONLY or not isinstance(path, str | os.PathLike):
        return  # Forks can share a log, and we can't reopen a file that has no name.
    if os.path.isfile(path) and os.path.samestat(os.fstat(descriptor), os.stat(path)):
        file.flush()
        _resumptions.append(partial(_open_as, descriptor, os.path.abspath(path), flags))
        _open_as(descriptor, os.devnull, flags)


def _open_as(descriptor: int, path: str, flags: int) -> None:
    opened = os.open(path, flags | os.O_CREAT | os.O_APPEND, 0o666)
    os.dup2(opened, descriptor, inheritable=False)
    os.close(opened)
