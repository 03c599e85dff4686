"""The demo is never silent for long. `tests/system/proc/test_demo.py` runs the whole of it."""

import importlib

import pytest

from tests.support.environments import ROOT
from tests.support.processes import eventually


def test_a_slow_step_shows_progress_until_it_has_a_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "examples")
    screen = importlib.import_module("demo.screen")
    monkeypatch.setattr(screen, "PROGRESS_INTERVAL", 0.001)
    lines: list[str] = []

    with screen.Screen(lines.append).step("the cluster forms") as row:
        eventually(lambda: len(lines) >= 2, "the step has shown progress twice")
        row.detail = "8 nodes"

    *progress, result = lines
    assert all("the cluster forms" in line and "so far" in line for line in progress)
    assert result.endswith("the cluster forms: 8 nodes")
