"""Makes a task's process behave like a child of Celery's prefork pool."""

import atexit
import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from time import monotonic, process_time
from typing import Any

from celery import _state, signals
from celery.app import trace
from celery.exceptions import (
    Reject,
    SoftTimeLimitExceeded,
)

from microos._base.python.internals import read_internal
from microos._base.telemetry.tracebacks import print_traceback
from microos._kernel.execution.current_node import lazy_substitutes
from microos._kernel.membership.starvation import SUSPENSION_MIN
from microos.integrations.celery._worker import worker_of
from microos.task._children.main_thread import flush_output
from microos.task._functions.current import running_attempt

SOFT_LIMIT_SIGNAL = signal.SIGVTALRM
"""Celery uses SIGUSR1, but that is sent to all processes of a server to reopen their logs."""


def is_child() -> bool:
    """Return whether the task has a process to itself, which isn't so in a test, for example."""
    # Only the processes that import the application for its tasks substitute its lazy nodes.
    return bool(lazy_substitutes) and threading.current_thread() is threading.main_thread()


@contextmanager
def soft_limit(seconds: float | None, on_timeout: Callable[..., object]) -> Iterator[None]:
    """Raise `SoftTimeLimitExceeded` in the block, even while it sleeps or waits for a socket."""
    if not seconds:
        yield
        return
    main_thread = threading.get_ident()
    has_ended = threading.Event()

    def wait_and_signal(time_left: float) -> None:
        # As with the hard limit, time for which the process was suspended doesn't count. We know
        # it by waking up late, although no other thread has used the CPU.
        while time_left > 0:
            step = min(time_left, SUSPENSION_MIN)
            started, cpu_before = monotonic(), process_time()
            if has_ended.wait(step):
                return
            elapsed = monotonic() - started
            stalled_for = elapsed - step - (process_time() - cpu_before)
            time_left -= elapsed if stalled_for < SUSPENSION_MIN else step
        signal.pthread_kill(main_thread, SOFT_LIMIT_SIGNAL)

    def interrupt(*_: object) -> None:
        on_timeout(True, seconds)
        raise SoftTimeLimitExceeded

    signal.signal(SOFT_LIMIT_SIGNAL, interrupt)
    timer = threading.Thread(target=wait_and_signal, args=(seconds,), daemon=True)
    timer.start()
    try:
        yield
    finally:
        signal.signal(SOFT_LIMIT_SIGNAL, lambda *_: None)  # The timer may be firing right now.
        has_ended.set()
        timer.join()


@contextmanager
def exiting_like_a_child() -> Iterator[None]:
    """End the process if a task calls `sys.exit`, so that it counts as lost, as it does in Celery.

    The worker uses the same exception to stop a task, and knows when it has done so.
    """
    try:
        yield
    except Reject:
        raise  # A hook has raised it, and Celery's pool passes it on to the request.
    except BaseException as error:
        if not isinstance(error, SystemExit):
            print_traceback(error)  # Celery's tracer only lets through the likes of `MemoryError`.
        flush_output()
        code = getattr(error, "code", None)
        os._exit(code if isinstance(code, int) else 1)


@cache
def prepare_child(app: Any) -> None:
    """Initialize this child. If that kills it, the task hasn't started, and so must not fail."""
    attempt = running_attempt.get()
    assert attempt is not None
    attempt.note_preparing(True)
    with exiting_like_a_child():
        _initialize_process(app)
    attempt.note_preparing(False)


def _initialize_process(app: Any) -> None:
    """Prepare this process as Celery would its child, with that child's signals."""
    worker = worker_of(app)
    worker.on_init(has_children=True)  # Only a spawned child hasn't inherited the effects of this.
    trace.setup_worker_optimizations(app, worker.hostname)

    # Unlike Celery, we never replace the application's handlers or redirect its output.
    root = logging.getLogger()
    options = {"loglevel": root.level, "logfile": None, "colorize": False}
    log_format = app.conf.worker_log_format
    if not signals.setup_logging.send(sender=None, format=log_format, **options):
        signals.after_setup_logger.send(sender=None, logger=root, format=log_format, **options)
        signals.after_setup_task_logger.send(
            sender=None,
            logger=logging.getLogger("celery.task"),
            format=app.conf.worker_task_log_format,
            **options,
        )

    # A task that waits for another would hold its child, and might wait forever for a free one.
    effect = "a task may wait for another's result"
    read_internal(_state, "_set_task_join_will_block", bool, project="Celery", effect=effect)(True)
    app.loader.init_worker_process()
    signals.worker_process_init.send(sender=None)
    atexit.register(signals.worker_process_shutdown.send, sender=None, pid=os.getpid(), exitcode=0)
