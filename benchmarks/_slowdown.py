"""Plants a slowdown of a half, to show that a comparison with the previous release can fail.

With `SLOWDOWN=1`, our processes are suspended for half of each round. This needs Linux.
"""

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

IS_PLANTED = bool(os.environ.get("SLOWDOWN"))

SLICE = 0.02
"""Seconds for which the processes run, and then don't. No timeout is nearly as short."""


def children(pid: int) -> list[int]:
    """Return the processes that a process's threads have started."""
    found: list[int] = []
    for each in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has just ended.
            found += map(int, each.read_text(encoding="utf-8").split())
    return found


@contextmanager
def if_planted(spared: int) -> Iterator[None]:
    """Slow down this process's descendants during the block, except for the tree of `spared`."""
    if not IS_PLANTED:
        yield
        return
    is_over = threading.Event()

    def descendants(parent: int) -> list[int]:
        pids = [pid for pid in children(parent) if pid != spared]
        return pids + [each for pid in pids for each in descendants(pid)]

    def send(number: signal.Signals, pids: list[int]) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def stutter(pids: list[int]) -> None:
        while not is_over.wait(SLICE):
            send(signal.SIGSTOP, pids)
            time.sleep(SLICE)
            send(signal.SIGCONT, pids)

    thread = threading.Thread(target=stutter, args=[descendants(os.getpid())])
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
