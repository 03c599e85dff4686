"""Divides the time of the node's thread among the API's callers, as `shares.py` does their room.

Reading a value decodes it in that thread, which takes a tenth of a second for a legal megabyte of
nested lists. A request doesn't show what it will cost, and with eight such reads ready to run,
everyone else would wait for them all. Another thread wouldn't help, because the decoder holds the
GIL. So we time each step of a read, from one `await` to the next, and a caller that has used more
than its share waits before its next step. The others then wait for one step at most.

This is the generic cell rate algorithm (GCRA), with CPU time in place of cells.

Threads: the node's.
"""

from __future__ import annotations

import time
import types
from collections.abc import Coroutine, Generator
from contextlib import closing
from math import inf
from typing import Any, TypeVar

import trio

from microos._base.timing.clock import Clock

T = TypeVar("T")

SHARE = 1 / 3
"""The part of the time that one caller's reads may take. Encoding their results takes more."""

BURST = 0.05
"""The seconds of CPU time that a caller may use at once after a pause."""

_resume_times: trio.lowlevel.RunVar[dict[str, float]] = trio.lowlevel.RunVar("resume_times")
"""When each recent caller may take its next step."""


async def paced(read: Coroutine[Any, Any, T], caller: str, clock: Clock) -> T:
    """Run a read, and delay its steps while its caller is beyond its share."""
    resume_times = _resume_times.get(None)
    if resume_times is None:
        _resume_times.set(resume_times := {})
    if caller not in resume_times:
        idle_since = clock.now() - BURST / SHARE
        for each in [each for each, at in resume_times.items() if at < idle_since]:
            del resume_times[each]

    outcome = None
    with closing(read):
        while True:
            while (delay := resume_times.get(caller, -inf) - (now := clock.now())) > 0:
                # The read has been woken, and must get its outcome even if it is cancelled now.
                with trio.CancelScope(shield=True):
                    await clock.sleep(delay)
            started = time.thread_time()
            try:
                request = read.send(outcome)
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                earliest = max(resume_times.get(caller, -inf), now - BURST / SHARE)
                resume_times[caller] = earliest + (time.thread_time() - started) / SHARE
            outcome = await _ask_trio(request)


@types.coroutine
def _ask_trio(request: object) -> Generator[object, Any, Any]:
    """Pass on what a coroutine has yielded. Trio's reply is a value even if it holds an error."""
    return (yield request)
