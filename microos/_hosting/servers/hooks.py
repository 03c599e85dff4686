"""Calls our code when a worker starts or stops, with whatever means its server offers."""

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from microos._hosting.servers import gunicorn, uvicorn, uwsgi

_postponed: ContextVar[list[Callable[[], object]] | None] = ContextVar("postponed", default=None)


@contextmanager
def postponing_worker_calls(calls: list[Callable[[], object]]) -> Iterator[None]:
    """Make `call_in_worker` add to `calls`, for a server that loads its application early."""
    token = _postponed.set(calls)
    try:
        yield
    finally:
        _postponed.reset(token)


def call_in_worker(function: Callable[[], object]) -> None:
    """Call a function now or, if this server has yet to fork its workers, in each of them."""
    if (postponed := _postponed.get()) is not None:
        postponed.append(function)
    elif uwsgi.is_master():
        uwsgi.call_in_each_worker(function)
    elif gunicorn.is_master():
        gunicorn.call_in_each_worker(function)
    else:
        function()


def call_when_worker_has_loaded(function: Callable[[], object]) -> None:
    """If gunicorn or uWSGI is importing the application, call a function in each worker afterward.

    Other servers offer no such moment, so the caller must also act on the first request.
    """
    if gunicorn.call_after_worker_init(function):
        return
    if gunicorn.is_master() or uwsgi.is_master():
        call_in_worker(function)


def call_before_termination(function: Callable[[], object]) -> None:
    """Call a function once this server has stopped, before the interpreter begins to exit.

    With other servers than gunicorn and uvicorn, this only keeps SIGTERM from skipping the exit
    hooks, so the caller must register the function there as well.
    """
    gunicorn.call_when_worker_exits(function)
    uvicorn.call_when_stopped(function)
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        with suppress(ValueError):  # Only the main thread can set a handler.
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
