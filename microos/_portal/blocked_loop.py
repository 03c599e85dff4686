"""Finds handlers that block the event loop of their node.

    beat   the event loop notes the time, every BEAT
    thread sees an old beat ─▶ notes which handler the event loop is running
    beat   is late ─▶ report how long the loop was blocked, and by which handler

A node with a blocked event loop does not answer. After a few seconds the others declare it dead.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Mapping
from traceback import walk_stack
from types import CodeType, FrameType

import msgspec
import trio

HEARTBEAT_INTERVAL = 0.2
"""[s]"""
POLL_INTERVAL = 0.1
"""How often the thread compares the last beat with the time [s]."""

REPORT_THRESHOLD = 0.5
"""Shorter blocks are not reported [s]."""


class LoopBlocked(msgspec.Struct, frozen=True):
    """A handler has blocked the event loop of its node: it did not `await` for this time."""

    _logged_as = ("warning", "loop_blocked")

    seconds: float
    handler: str
    line: str
    """The last one seen, as FILE:LINE."""
    advice: str = "define it with `def`, then it runs in a thread"


class BlockedLoopDetector:
    """Reports blocks of the event loop that runs `run`.

    Args:
        handlers: Names of the handlers that run in it, by their code.
        observe: Called with ("node", `LoopBlocked`).
    """

    def __init__(
        self, handlers: Mapping[CodeType, str], observe: Callable[[str, object], None]
    ) -> None:
        self._observe = observe
        self._handlers = handlers
        self._beat = 0.0
        """When the event loop has last noted the time."""
        self._culprit = ("", "")
        """The handler that has blocked the loop since then, and its line."""

    async def run(self) -> None:
        """Watch this event loop until cancelled."""
        ended = threading.Event()
        self._beat = time.monotonic()
        loop = threading.get_ident()
        threading.Thread(target=self._monitor, args=(loop, ended), daemon=True).start()
        try:
            while True:
                await trio.sleep(HEARTBEAT_INTERVAL)
                now = time.monotonic()
                blocked, found = now - self._beat - HEARTBEAT_INTERVAL, self._culprit
                self._beat, self._culprit = now, ("", "")
                if blocked > REPORT_THRESHOLD and found[0]:
                    self._observe("node", LoopBlocked(round(blocked, 1), *found))
        finally:
            ended.set()

    def _monitor(self, loop: int, ended: threading.Event) -> None:
        """Note which handler blocks the loop. Runs in a thread of its own."""
        while not ended.wait(POLL_INTERVAL):
            if time.monotonic() - self._beat > HEARTBEAT_INTERVAL + POLL_INTERVAL:
                frame = sys._current_frames().get(loop)
                if frame is not None:
                    self._culprit = self._handler_in(frame) or self._culprit

    def _handler_in(self, frame: FrameType) -> tuple[str, str] | None:
        """Return the handler that a frame belongs to, and the line at which it is."""
        for outer, line in walk_stack(frame):
            if outer.f_code in self._handlers:
                return self._handlers[outer.f_code], f"{outer.f_code.co_filename}:{line}"
        return None
