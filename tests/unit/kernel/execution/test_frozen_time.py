"""A node in a thread of its own keeps running while the application's test freezes time."""

import time

import pytest
import trio

import microos.blocking
from microos.settings import Settings


def test_a_node_works_while_time_is_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    # freezegun replaces the function wherever it has been imported, which includes trio.
    monkeypatch.setattr(trio._core._run, "perf_counter", lambda: 1.3e9)
    monkeypatch.setattr(time, "perf_counter", lambda: 1.3e9)

    # Forming a cluster takes timers, so this would hang if the node's clock stood still.
    with microos.blocking.open(settings=Settings.local()) as node:
        assert node.config.set("orders.limit", 10) == 1
