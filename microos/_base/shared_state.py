"""The lock for the little state that an application's threads share with the node's thread.

It guards routing statistics, latency histograms and the near cache. It is only held for a moment
and never across an `await`, so under the GIL a single lock per process costs no concurrency.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import RLock

lock = RLock()
"""Reentrant, because a signal handler may use the node while the main thread holds the lock."""

os.register_at_fork(before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release)


@contextmanager
def unlocked() -> Iterator[None]:
    """Release the lock, if this thread holds it, while waiting for the node's thread.

    Only a signal handler can be in that position, for example if it closes the node. Waiting with
    the lock held would deadlock.
    """
    depth = 0
    with suppress(RuntimeError):
        while True:
            lock.release()
            depth += 1
    try:
        yield
    finally:
        for _ in range(depth):
            lock.acquire()
