"""The lock for the little state that an application's threads share with the node's thread.

It guards routing statistics, histograms, the near cache and the like. It is only held for a moment
and never across an `await`, so under the GIL a single lock per process costs no concurrency.

Threads: any.
"""

import os
from collections.abc import Callable
from threading import RLock, get_ident

lock = RLock()
"""Reentrant, because a signal handler may use the node while the main thread holds the lock."""

os.register_at_fork(before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release)


is_held: Callable[[], bool] = lock._is_owned  # type: ignore[attr-defined]
"""Returns whether this thread holds the lock, which only a signal handler can observe."""

thread_id = get_ident
"""Tells apart the threads that share some state. The simulator has only one."""


def wait_unlocked[T](wait: Callable[..., T], **options: object) -> T:
    """Call a function that waits for the node's thread, which may be waiting for the lock."""
    depth = 0
    while is_held():
        lock.release()
        depth += 1
    try:
        return wait(**options)
    finally:
        for _ in range(depth):
            lock.acquire()
