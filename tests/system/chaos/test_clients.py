"""Runs the workload on one node without faults, because CI doesn't run `make chaos`."""

from collections.abc import Iterator
from math import inf
from pathlib import Path
from random import Random

import pytest
import trio

import microos
from tests.system.chaos.checkers import check_safety, unchecked
from tests.system.chaos.clients import Clients
from tests.system.chaos.history import read_history
from tests.system.chaos.service import recorder, work


@pytest.fixture
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    path = tmp_path / "history.jsonl"
    monkeypatch.setenv("CHAOS_HISTORY", str(path))
    monkeypatch.setenv("CHAOS_WORKER", "n0a")
    yield path
    recorder().close()
    recorder.cache_clear()


def acknowledged_tasks(history: Path) -> list[str]:
    operations = read_history(history)
    return [each.key for each in operations if (each.kind, each.outcome) == ("enqueue", "ok")]


@pytest.mark.proc
@pytest.mark.linux("/proc")
async def test_a_healthy_node_passes_every_safety_check(history: Path, tmp_path: Path) -> None:
    settings = microos.Settings.load(data_dir=tmp_path / "data", bind="127.0.0.1:0")
    async with microos.open(work, settings=settings) as node:
        clients = Clients(node, recorder(), Random(1), store=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(clients.run)
            await clients.check(0, 1, inf)
            await clients.stop()
        with recorder().attempt("audit", "events/n0a"):
            await clients.audit_events(inf)
        with recorder().attempt("audit", "consumers/n0a"):
            await clients.wait_for_consumers(inf)
        with recorder().attempt("audit", "tasks/n0a"):
            await clients.audit_tasks(acknowledged_tasks(history), inf)

    assert check_safety(read_history(history)) == []
    assert unchecked(read_history(history)) == []
