"""The engine monitor fails a node's startup for a wrong URL, but only reports an outage."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

import microos
from microos._base.telemetry.log_record import kind_of
from microos._kernel.kernel import Kernel
from microos._kernel.observability import engines
from microos.monitor import Finding
from tests.support.admin_messages import invoke

URL = "redis://user:hunter2@db.example:6379"


class FakeEngine:
    error: Exception | None = None

    def __init__(self) -> None:
        self.is_responding = threading.Event()
        self.is_responding.set()

    def ping(self) -> None:
        self.is_responding.wait()
        if self.error is not None:
            raise self.error


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> FakeEngine:
    """An engine that every node of the test uses."""
    fake, start = FakeEngine(), Kernel.start

    async def start_with_engine(kernel: Kernel, nursery: trio.Nursery) -> None:
        kernel.engines.add("kv.backend", URL, fake.ping)
        await start(kernel, nursery)

    monkeypatch.setattr(Kernel, "start", start_with_engine)
    monkeypatch.setattr(engines, "PING_INTERVAL", 0.01)
    return fake


def open_node(data_dir: Path, observe: Callable[[str, object], None] | None = None) -> Any:
    settings = microos.Settings(bind="127.0.0.1:0", data_dir=data_dir)
    return microos.open(settings=settings, observe=observe)


async def engine_findings(node: microos.Node, count: int) -> list[Finding]:
    with trio.fail_after(60):
        while True:
            found = [each for each in await node.monitor.findings() if each.check == "engine_down"]
            if len(found) == count:
                return found
            await trio.sleep(0.01)


async def test_a_node_does_not_start_with_wrong_credentials(
    engine: FakeEngine, tmp_path: Path
) -> None:
    engine.error = microos.SettingsError([f"wrong password for {URL}"])
    with pytest.raises(microos.SettingsError, match=r"^kv\.backend: ") as caught:
        async with open_node(tmp_path):
            pass
    assert "hunter2" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("problem", ["KeyError: 'a bug'", "no response within"])
async def test_a_node_starts_although_its_first_ping_crashes_or_hangs(
    engine: FakeEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    engine.error = KeyError("a bug")
    if problem == "no response within":
        monkeypatch.setattr(engines, "STARTUP_TIMEOUT", 0.01)
        engine.is_responding.clear()
    try:
        async with open_node(tmp_path) as node:
            await node.wait_ready()
            [found] = await engine_findings(node, 1)
            assert problem in found.problem
    finally:
        engine.is_responding.set()


@pytest.mark.slow
async def test_a_node_starts_during_an_outage_and_reports_it_until_it_ends(
    engine: FakeEngine, tmp_path: Path
) -> None:
    engine.error = microos.UnavailableError("connection refused")
    logged: list[str] = []
    async with open_node(tmp_path, lambda _, event: logged.append(kind_of(event))) as node:
        await node.wait_ready()
        [found] = await engine_findings(node, 1)
        assert "db.example:6379 (`kv.backend`): connection refused" in found.problem
        assert "hunter2" not in found.problem
        failure = {"engine": "kv.backend", "node": node.name, "problem": "connection refused"}
        assert (await invoke(node, "health"))["engines"] == [failure]
        engine.error = None
        await engine_findings(node, 0)
        assert (await invoke(node, "health"))["engines"] == []
    assert [name for name in logged if name.startswith("engine_")] == [
        "engine_unavailable",
        "engine_recovered",
    ]

    engine.error = microos.SettingsError(["wrong password"])
    with pytest.raises(microos.SettingsError):
        async with open_node(tmp_path):
            pass


@pytest.mark.slow
async def test_an_engine_is_reported_while_its_ping_hangs(
    engine: FakeEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engines, "PING_TIMEOUT", 0.1)
    async with open_node(tmp_path) as node:
        await node.wait_ready()
        engine.is_responding.clear()
        try:
            [found] = await engine_findings(node, 1)
        finally:
            engine.is_responding.set()
        assert "no response within" in found.problem
        await engine_findings(node, 0)
