"""Detects handlers that block the node's event loop.

    event loop   records a heartbeat every HEARTBEAT_INTERVAL
    watchdog     sees a stale heartbeat ─▶ samples which handler the event loop is running
    event loop   wakes up late ─▶ reports how long it was blocked, and by which handler

A node with a blocked event loop can't respond to probes, so its peers declare it dead after a few
seconds. A process that gets no CPU has a stale heartbeat too, but its watchdog doesn't run either.

Threads: node only.
"""

import sys
import threading
import time
from collections.abc import Callable, Mapping
from traceback import walk_stack
from types import CodeType, FrameType

import trio

from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.process_metrics import cpu_time
from microos._kernel.execution.portal.activity import LoopMonitor

HEARTBEAT_INTERVAL = 0.2
"""Seconds between the event loop's heartbeats."""
POLL_INTERVAL = 0.1
"""Seconds between the watchdog thread's checks of the heartbeat."""

REPORT_THRESHOLD = 0.5
"""Stalls shorter than this many seconds aren't reported."""


class BlockedLoopDetector:
    """Reports stalls of the event loop in which `run` is running.

    Args:
        handlers: Maps the code object of each handler in that loop to its name.
        observe: Receives the log event `node.loop_blocked`.
        loop: The time for which the loop is blocked is added to its `blocked_seconds`.
    """

    def __init__(
        self,
        handlers: Mapping[CodeType, str],
        observe: Callable[[str, object], None],
        loop: LoopMonitor,
    ) -> None:
        self._loop = loop
        self._observe = observe
        self._handlers = handlers
        self._beat = 0.0
        """The time of the event loop's last heartbeat."""
        self._active_at_beat = 0.0
        """The result of `_active_seconds` at that time."""
        self._culprit: tuple[str, str] | None = None
        """The name and source line of the handler blocking the loop since the last heartbeat."""

    async def run(self) -> None:
        """Monitor the current event loop until cancelled."""
        ended = threading.Event()
        self._beat = time.monotonic()
        self._active_at_beat = self._active_seconds()
        loop_thread_id = threading.get_ident()
        threading.Thread(target=self._monitor, args=(loop_thread_id, ended), daemon=True).start()
        try:
            while True:
                await trio.sleep(HEARTBEAT_INTERVAL)
                self._record_heartbeat()
        finally:
            ended.set()

    def _record_heartbeat(self) -> None:
        """Start a new interval, and report the last one if a handler has prolonged it."""
        now = time.monotonic()
        blocked_for = now - self._beat - HEARTBEAT_INTERVAL
        active_seconds = self._active_seconds()
        active_for = active_seconds - self._active_at_beat
        culprit = self._culprit
        self._beat = now
        self._active_at_beat = active_seconds
        self._culprit = None
        if blocked_for <= REPORT_THRESHOLD or culprit is None:
            return
        if active_for < blocked_for / 4:
            return  # The handler just happened to be running when the process lost its CPU.
        handler, line = culprit
        log_event(
            self._observe,
            "warning",
            "node.loop_blocked",
            seconds=round(blocked_for, 1),
            handler=handler,
            line=line,
            advice="define the handler with `def` so that it runs in a worker thread",
        )

    def _active_seconds(self) -> float:
        return cpu_time() + self._loop.blocked_seconds

    def _monitor(self, loop_thread_id: int, ended: threading.Event) -> None:
        """Record which handler is blocking the loop.

        Threads: any. It runs in the watchdog's.
        """
        while not ended.wait(POLL_INTERVAL):
            if time.monotonic() - self._beat > HEARTBEAT_INTERVAL + POLL_INTERVAL:
                self._loop.blocked_seconds += POLL_INTERVAL
                frame = sys._current_frames().get(loop_thread_id)
                if frame is not None:
                    self._culprit = self._handler_in(frame) or self._culprit

    def _handler_in(self, frame: FrameType) -> tuple[str, str] | None:
        """Return the name and current line of the handler on this frame's stack, if any.

        Threads: any. It runs in the watchdog's.
        """
        for outer, line in walk_stack(frame):
            if outer.f_code in self._handlers:
                return self._handlers[outer.f_code], f"{outer.f_code.co_filename}:{line}"
        return None
