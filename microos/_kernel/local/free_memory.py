"""Returns the heap's free pages to the operating system from time to time.

Connections and large messages come and go, and leave holes in the heap that glibc keeps. Without
this task, a process would stay as large as it was at its busiest moment, and slowly grow with every
new peak.
"""

from typing import NoReturn

from microos._base.process.platform import release_free_memory
from microos._base.telemetry.process_metrics import thread_cpu_time
from microos._base.timing.clock import Clock, next_second

INTERVAL = 60.0
"""Seconds between releases, unless the heap is so fragmented that they take long."""

TIME_SHARE = 0.0005
"""The largest fraction of the time that releases may take, because they block other threads."""


async def keep_releasing_free_memory(clock: Clock) -> NoReturn:
    """Release memory periodically, but spend at most `TIME_SHARE` of the time on it."""
    interval = INTERVAL
    while True:
        await clock.sleep_until(next_second(clock.now() + interval))
        started = thread_cpu_time()
        release_free_memory()
        duration = thread_cpu_time() - started
        interval = max(INTERVAL, duration / TIME_SHARE)
