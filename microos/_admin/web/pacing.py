"""Divides the time of the node's thread among the API's callers, as `shares.py` does their room.

Reading a value decodes it in that thread, which takes a tenth of a second for a legal megabyte of
nested lists. A request doesn't show what it will cost, and with eight such reads ready to run,
everyone else would wait for them all. Another thread wouldn't help, because the decoder holds the
GIL. So we time each step of a read, from one `await` to the next. After a step that has stalled the
thread, the caller's next read waits for twice as long. Ordinary values cost a caller nothing.

A read only waits before it starts, and a stream also before it decodes an event. At any other
`await`, it might hold a connection that others need, or have a deadline running.

Threads: the node's.
"""

import time
import types
from collections.abc import Coroutine, Generator
from contextlib import closing
from dataclasses import dataclass, field
from math import inf
from typing import Any

import trio

from microos._base.timing.clock import Clock

SHARE = 1 / 3
"""The part of the time for which one caller's reads may stall the thread."""

STALL = 0.05
"""The seconds of CPU time from which a step counts as a stall."""

HEAD_START = 0.002
"""The seconds that a read has to show its cost, before the caller's next one starts anyway."""

HEAD_START_AFTER_STALL = 0.05
"""The same for a caller that has had to wait, whose next read is likely to be expensive too."""


@dataclass
class _Pace:
    """The state of a caller that has reads in progress, or has recently stalled the thread."""

    reads: int = 0
    resumes_at: float = -inf
    has_stalled: bool = False
    """Whether there has been a stall since a read last had to wait."""
    queue: trio.Lock = field(default_factory=trio.Lock)
    latest_read_ended: trio.Event = field(default_factory=trio.Event)


_paces: trio.lowlevel.RunVar[dict[str, _Pace]] = trio.lowlevel.RunVar("paces")


async def paced[T](read: Coroutine[Any, Any, T], caller: str, clock: Clock) -> T:
    """Run a read once it is the caller's turn, and charge the caller for its stalls."""
    paces = _paces.get({})
    _paces.set(paces)
    if caller not in paces:
        now = clock.now()
        for name, each in list(paces.items()):
            if not each.reads and each.resumes_at <= now:
                del paces[name]
    pace = paces.setdefault(caller, _Pace())
    pace.reads += 1
    ended = trio.Event()
    try:
        with closing(read):
            if pace.reads > 1 or pace.resumes_at > clock.now():  # This test only saves time.
                async with pace.queue:
                    if not pace.latest_read_ended.is_set():
                        with trio.move_on_after(HEAD_START):
                            await pace.latest_read_ended.wait()
                    await wait_for_share(caller, clock)
            pace.latest_read_ended = ended
            return await _timed(read, pace, clock)
    finally:
        ended.set()
        pace.reads -= 1


async def wait_for_share(caller: str, clock: Clock) -> None:
    """Within `paced`, wait until the caller has made up for its stalls."""
    pace = _paces.get()[caller]
    while (delay := (resumes_at := pace.resumes_at) - clock.now()) > 0:
        await clock.sleep(delay)
        if pace.resumes_at == resumes_at and pace.has_stalled:
            # We go first. If the others started with us, their stalls would come all in a row.
            pace.has_stalled = False
            pace.resumes_at = clock.now() + HEAD_START_AFTER_STALL
            return


async def _timed[T](read: Coroutine[Any, Any, T], pace: _Pace, clock: Clock) -> T:
    outcome = None
    while True:
        now, started = clock.now(), time.thread_time()
        try:
            request = read.send(outcome)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            if (spent := time.thread_time() - started) >= STALL:
                pace.resumes_at = max(pace.resumes_at, now) + spent / SHARE
                pace.has_stalled = True
        outcome = await _ask_trio(request)


@types.coroutine
def _ask_trio(request: object) -> Generator[object, Any, Any]:
    """Pass on what a coroutine has yielded. Trio's reply is a value even if it holds an error."""
    return (yield request)
