"""Sends the metrics of a process at intervals, in a thread of its own."""

from __future__ import annotations

import logging
from typing import Self

from microos._telemetry.background_sender import PeriodicSender, flush
from microos._telemetry.metric_registry import Family, Registry

_logger = logging.getLogger("microos.metrics")


class PeriodicExporter:
    """Sends all metrics at intervals, and once more at the end of its block.

    Args:
        target: Where to, for the log.
        interval: Time between two transfers [s].
    """

    def __init__(self, target: str, interval: float, registry: Registry) -> None:
        self._target = target
        self._interval = interval
        self._registry = registry

    def _send(self, families: list[Family]) -> None:
        """Send the metrics, or raise any exception."""
        raise NotImplementedError

    def _skip(self, families: list[Family]) -> None:
        """Do not send these counts: in a forked process, the parent sends them."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        self._sender = PeriodicSender(
            "microos-metrics",
            lambda: self._send(self._registry.collect()),
            self._report_failure,
            interval=self._interval,
            after_fork=lambda: self._skip(self._registry.collect(has_sources=False)),
        )
        return self

    def __exit__(self, *exception: object) -> None:
        flush([self._sender])

    def _report_failure(self, error: Exception) -> None:
        _logger.warning(
            "cannot send metrics to %s: %s; trying again every %g s",
            self._target,
            getattr(error, "strerror", None) or repr(error),
            self._interval,
        )
