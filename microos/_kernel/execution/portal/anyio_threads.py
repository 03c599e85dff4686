"""Keeps the threads that wait for a lock from using up AnyIO's thread pool.

FastAPI runs a `def` dependency and its route as separate jobs, in a pool of 40 threads. If those
were all waiting for a lock, the request that holds it could never get one for its route.

Threads: application only.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module

from microos.errors import OverloadedError

THREADS_MAX = 1000

resize_listeners: list[Callable[[], None]] = []
"""These are called in the event loop whose pool we have resized."""


@contextmanager
def outside_thread_limit() -> Iterator[None]:
    """Let AnyIO start another thread while this one waits, if this is one of AnyIO's.

    Raises:
        OverloadedError: If too many threads are waiting.
    """
    is_raised = _change_limit(1)
    try:
        yield
    finally:
        if is_raised:
            _change_limit(-1)


def _change_limit(change: int) -> bool:
    """Resize AnyIO's thread pool if this thread belongs to it, and return whether it does."""
    if "anyio.to_thread" not in sys.modules:
        return False

    def in_event_loop() -> None:
        limiter = import_module("anyio.to_thread").current_default_thread_limiter()
        if change > 0 and limiter.borrowed_tokens >= THREADS_MAX:
            raise OverloadedError(
                f"this process already has {THREADS_MAX} busy threads, so no more may wait for a "
                "lock; try again, or take the lock in an `async def` function",
                reason="shed",
            )
        limiter.total_tokens += change
        for listener in resize_listeners:
            listener()

    with suppress(RuntimeError):  # This isn't one of AnyIO's threads, or its loop has ended.
        import_module("anyio.from_thread").run_sync(in_event_loop)
        return True
    return False
