"""The base class for exporters that push metrics from a background thread."""

import logging
from typing import Self

from microos._base.addresses.urls import redact_urls
from microos._base.telemetry.background_sender import PeriodicSender, flush
from microos._base.telemetry.metric_registry import MetricFamily, Registry

_logger = logging.getLogger("microos.metrics")


class PeriodicExporter:
    """A context manager that exports all metrics periodically, and once more on exit.

    Args:
        target: A description of the destination, for log messages.
        interval: Seconds between exports.
    """

    def __init__(self, target: str, interval: float, registry: Registry) -> None:
        self._target = target
        self._interval = interval
        self._registry = registry

    def _send(self, families: list[MetricFamily]) -> None:
        """Export the metrics. Any exception counts as a failed export."""
        raise NotImplementedError

    def _skip(self, families: list[MetricFamily]) -> None:
        """In a forked child, skip the values recorded before the fork, which the parent exports."""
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
            "cannot send metrics to %s: %s; retrying every %g s",
            self._target,
            getattr(error, "strerror", None) or redact_urls(repr(error)),
            self._interval,
        )
