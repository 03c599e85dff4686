"""Gives each handler and task the care for database connections that Django gives a request.

Django keeps one connection for each thread and database, and only that thread may close it. With a
connection pool, closing is what returns a connection to the pool.
"""

import threading
from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import close_old_connections, connections, reset_queries

from microos.integrations.django import _testing
from microos.service._handler_runner import handler_decorators

_thread = threading.local()


def manage_connections() -> None:
    """Apply this module to the functions of every node that opens from now on."""
    if _with_connections not in handler_decorators:
        handler_decorators.append(_with_connections)


def disconnect() -> None:
    """Close this thread's connections and their pools, which forked workers would share."""
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:  # In an event loop, even an idle `close` would raise.
            connection.close()
        if hasattr(connection, "close_pool"):
            connection.close_pool()


def _with_connections(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a handler or task, so that it neither finds stale connections nor leaks its own."""

    @wraps(function)
    def run(*arguments: Any) -> Any:
        _prepare_connections()
        try:
            return function(*arguments)
        finally:
            _release_connections()

    @wraps(function)
    async def run_async(*arguments: Any) -> Any:
        # The ORM runs in a thread. Without a context, all handlers would queue for the same one.
        async with ThreadSensitiveContext() as context:
            # A new thread has no stale connections, so it only needs preparing if it has to borrow
            # those of a running `TestCase`.
            if _testing.has_transaction():
                await sync_to_async(_prepare_connections)()
            try:
                return await function(*arguments)
            finally:
                # The context only starts a thread on demand, and that thread ends with the context.
                # Even a persistent connection must therefore be closed.
                has_started_thread = context in SyncToAsync.context_to_thread_executor
                if has_started_thread:
                    await sync_to_async(_close_all)()

    return run_async if iscoroutinefunction(function) else run


def _prepare_connections() -> None:
    """Do for this thread what Django does at the start of a request."""
    reset_queries()
    close_old_connections()
    _testing.borrow_connections()


def _release_connections() -> None:
    """Close this thread's connections: the persistent ones when it exits, and the others now."""
    _testing.return_connections()
    close_old_connections()
    if not hasattr(_thread, "persistent"):
        _thread.persistent = _PersistentConnections()
    _thread.persistent.connections = connections.all(initialized_only=True)


def _close_all() -> None:
    _testing.return_connections()
    connections.close_all()


class _PersistentConnections:
    """Closes the connections that `CONN_MAX_AGE` keeps open, when their thread exits.

    Idle threads exit after a few seconds. Their connections would otherwise stay open until the
    next full garbage collection, while new threads open more.
    """

    def __init__(self) -> None:
        self.connections: list[Any] = []
        self._owner = threading.get_ident()

    def __del__(self) -> None:
        # After a fork, or when Python exits, another thread discards us.
        if threading.get_ident() == self._owner:
            for connection in self.connections:
                connection.close()
