"""Processes that start while a config source is broken run with its last good values."""

import os
import signal
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.config_server import ConfigServer
from tests.support.processes import TIMEOUT, eventually
from tests.system.proc.machines import Machine

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SECRET = "A" * 43 + "="

SITE = """
import os
import microos.blocking
from flask import Flask
from microos.integrations.flask import Microos

shop = microos.Service("shop")
app = Flask(__name__)
Microos(app, shop)


def values():
    config = microos.blocking.current_node().config
    return [os.getpid(), config.get("password"), config.get("database")]


@shop.task
def in_child() -> list:
    os.chdir("/")
    return values()


@app.get("/")
def index():
    node = microos.blocking.current_node()
    return {"worker": values(), "child": node.tasks.enqueue(in_child).result(timeout=30)}


@app.get("/doctor")
def doctor():
    found = microos.blocking.current_node().monitor.findings(test_network=True)
    return [each.problem for each in found if each.check == "config_source"]
"""


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    yield machine
    machine.close()


def visit(machine: Machine, *, unless_pid: int = 0) -> dict[str, list[Any]]:
    """Return the process ID and the values of the worker, and those of a task's process."""

    def attempt() -> dict[str, list[Any]]:
        with suppress(httpx.TransportError):
            seen: dict[str, list[Any]] = machine.request("GET", "/")
            return seen if seen["worker"][0] != unless_pid else {}
        return {}

    return eventually(attempt, "a worker responds", timeout=2 * TIMEOUT)


def copies() -> list[Path]:
    return list(Path(os.environ["XDG_RUNTIME_DIR"]).glob("microos/workers-*-config*/*"))


def test_new_processes_have_the_last_good_values_until_the_server_stops(machine: Machine) -> None:
    file = machine.path / "shop.toml"
    file.write_text('password = "hunter2"')
    before = copies()

    with ConfigServer('{"database": "live"}') as remote:
        settings = {
            "data_dir": "data",
            "secret": SECRET,
            "config__files": "shop.toml",
            "config__url": remote.url,
            "task__max_tasks_per_child": 1,
        }
        server = machine.serve(SITE, "gunicorn", **settings)
        seen = visit(machine)
        file.write_text('password = "hunter3"\n=')
        remote.status = 503

        # The only worker and the agent die, so no process has the values in memory for the next.
        os.kill(machine.holder(), signal.SIGKILL)
        os.kill(seen["worker"][0], signal.SIGKILL)
        seen = visit(machine, unless_pid=seen["worker"][0])
        assert seen["worker"][1:] == seen["child"][1:] == ["hunter2", "live"]

        server.send_signal(signal.SIGHUP)  # This also replaces the task runner.
        seen = visit(machine, unless_pid=seen["worker"][0])
        assert seen["worker"][1:] == seen["child"][1:] == ["hunter2", "live"]
        problems = " ".join(machine.request("GET", "/doctor"))
        assert all(part in problems for part in (str(file), "line 2", remote.shown_url, "503"))

        kept = [path for path in copies() if path not in before]
        assert kept
        for path in kept:
            with suppress(FileNotFoundError):  # The old runner is exiting.
                assert stat.S_IMODE(path.stat().st_mode) == 0o600
                assert b"hunter" not in path.read_bytes()

        server.terminate()
        assert server.wait(TIMEOUT) == 0
        eventually(lambda: set(copies()) <= set(before), "the copies are deleted")

        assert machine.serve(SITE, "gunicorn", **settings).wait(2 * TIMEOUT) != 0
        assert f"config.files: can't use {file}" in machine.log


SERVICE = """
import microos

shop = microos.Service("shop")


@shop.lifespan
async def connect():
    with open("seen", "a") as seen:
        print(microos.current_node().config.get("limit"), file=seen)
    yield
"""


@pytest.mark.parametrize("workers", [1, 2])
def test_a_reload_keeps_the_last_good_values(machine: Machine, workers: int) -> None:
    file, seen = machine.path / "shop.toml", machine.path / "seen"
    file.write_text("limit = 5")
    seen.touch()
    (machine.path / "shop.py").write_text(SERVICE)
    before = copies()
    option = f"--workers {workers}" if workers > 1 else ""
    server = machine.start(f"exec microos run shop:shop {option} >&2", config__files="shop.toml")
    eventually(lambda: machine.log.count("service.ready") == workers, "the service is ready")

    file.write_text("limit = 6\n=")
    server.send_signal(signal.SIGHUP)
    eventually(lambda: machine.log.count("service.ready") == 2 * workers, "it has reloaded")

    assert seen.read_text().split() == ["5"] * 2 * workers
    server.terminate()
    assert server.wait(TIMEOUT) == 0
    assert set(copies()) <= set(before)


FAILING_NODE = """
import pathlib, time
import microos.blocking
from microos._hosting import supervision
from microos._node.internals import features_of

supervision.LIFETIME_MIN = 0.0
file = pathlib.Path("shop.toml")
node = microos.blocking.lazy()


async def crash():
    raise ZeroDivisionError


first = features_of(node._opened()).kernel
file.write_text("limit = 6\\n=")
first.tasks.portal.marshal(first.tasks.spawn)(crash)
while node._failure is None and (node._node is None or features_of(node._node).kernel is first):
    time.sleep(0.01)
print(node.config.get("limit"))

node.close()
try:
    node.wait_ready()
except microos.errors.SettingsError:
    print("refused")
"""


def test_only_the_successor_of_a_failed_node_gets_its_values(machine: Machine) -> None:
    (machine.path / "shop.toml").write_text("limit = 5")
    (machine.path / "shop.py").write_text(FAILING_NODE)
    before = copies()

    script = machine.start("exec python shop.py", config__files="shop.toml")

    assert script.communicate(timeout=2 * TIMEOUT)[0].split() == ["5", "refused"]
    assert set(copies()) <= set(before)
