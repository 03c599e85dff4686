"""Sends the metrics of a process at intervals, in a thread of its own."""

from __future__ import annotations

import logging
import os
import threading
from types import TracebackType
from typing import Self
from weakref import WeakSet

from microos._telemetry.metric_registry import Family, Registry

STOP_TIMEOUT = 2.0
"""Longest wait for the last transfer [s]."""

_logger = logging.getLogger("microos.metrics")


class Sender:
    """Sends all metrics at intervals, and once more at the end of its block.

    Args:
        target: Where to, for the log.
        interval: Time between two transfers [s].
    """

    def __init__(self, target: str, interval: float, registry: Registry) -> None:
        self._target = target
        self._interval = interval
        self._registry = registry
        self._is_failing = False

    def send(self, families: list[Family]) -> None:
        """Send the metrics, or raise any exception."""
        raise NotImplementedError

    def skip(self, families: list[Family]) -> None:
        """Do not send these counts: in a forked process, the parent sends them."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        self._start()
        _running.add(self)
        return self

    def _start(self) -> None:
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="microos-metrics", daemon=True)
        self._thread.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        _running.discard(self)
        self._stop.set()
        self._thread.join(STOP_TIMEOUT)

    def _run(self) -> None:
        has_ended = False
        while not has_ended:
            has_ended = self._stop.wait(self._interval)
            try:
                self.send(self._registry.collect())
                self._is_failing = False
            except Exception as error:  # Whatever it is, the thread continues.
                if not self._is_failing:
                    _logger.warning(
                        "cannot send metrics to %s: %s; trying again every %g s",
                        self._target,
                        getattr(error, "strerror", None) or repr(error),
                        self._interval,
                    )
                self._is_failing = True

    def continue_in_child(self) -> None:
        """Start the thread again, which a fork does not copy."""
        self.skip(self._registry.collect(has_sources=False))
        self._start()


_running: WeakSet[Sender] = WeakSet()


def _continue_in_child() -> None:
    for sender in list(_running):
        sender.continue_in_child()


os.register_at_fork(after_in_child=_continue_in_child)
