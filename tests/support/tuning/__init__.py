"""Changes what users can't configure: preset-only settings and built-in limits."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos.settings import Settings
from microos.settings._settings import tune

if TYPE_CHECKING:
    import pytest

__all__ = [
    "limit_cleanup_threads",
    "patient_preset",
    "restart_leader_tasks_quickly",
    "set_limits",
    "tune",
    "tuned_environment",
]


def set_limits(monkeypatch: pytest.MonkeyPatch, **values: int) -> None:
    """Change built-in limits until the test ends, so that a small workload reaches them."""
    for name, value in values.items():
        monkeypatch.setattr(limits, name, value)


def limit_cleanup_threads(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr("microos._kernel.execution.portal.threads.CLEANUPS_MAX", count)


def restart_leader_tasks_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("microos.sync._leader_task.RESTART_BACKOFF", Backoff(0.1, 0.1))


def tuned_environment(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables that put values, by dotted name, in a subprocess's `local` preset.

    A name such as `limits.SPANS_MAX` changes a built-in limit instead.
    """
    paths = [str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, paths)), "TUNED_PRESET": json.dumps(values)}


def patient_preset(patience: float) -> Settings:
    """Return a preset that converges quickly, and doesn't mistake a slow machine for a failure."""
    return tune(
        Settings.local(),
        gossip={"suspicion_factor": 100.0, "exchange_timeout": patience, "gossip_interval": 0.01},
        ring={"batch_window": 0.01, "batch_window_max": 0.02},
    )
