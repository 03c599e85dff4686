"""`microos run` and `microos dev` as real processes."""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import httpx
import pytest

from tests.support.environments import clean_environment
from tests.support.guides import blocks
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.system.proc.projects import Project
from tests.system.proc.projects import project as project

pytestmark = [pytest.mark.proc, pytest.mark.slow]


@pytest.mark.parametrize(
    ("library", "front_end"),
    [
        ("asyncio", "asyncio"),
        pytest.param("trio", "trio", marks=pytest.mark.matrix),
        pytest.param("time", "threads", marks=pytest.mark.matrix),
    ],
)
def test_sigterm_drains(project: Project, library: str, front_end: str) -> None:
    project.write_service(library)
    server = project.start("run shop:service")
    project.wait_for(f"service.ready.*front_end={front_end}")
    call = project.start("call shop.work --timeout 1m")
    project.wait_for("working")

    server.terminate()
    project.wait_for("node.leaving")
    assert not project.find("closed")
    (project.path / "done").touch()

    assert (call.wait(TIMEOUT), server.wait(TIMEOUT)) == (0, 0)
    assert project.find('"pool"') and project.find("closed")


@pytest.mark.system
@pytest.mark.parametrize(
    ("library", "workers"), [("asyncio", ""), ("trio", ""), ("time", ""), ("time", "--workers 1")]
)
def test_signals_end_stuck_code(project: Project, library: str, workers: str) -> None:
    project.write_service(library)
    project.environment["MICROOS_SHUTDOWN__GRACE_PERIOD"] = "1h"
    server = project.start(f"run shop:service {workers}")
    project.wait_for("service.ready")
    project.start("call shop.work --timeout 1h")
    project.wait_for("working")

    os.killpg(server.pid, signal.SIGINT)
    project.wait_for("node.leaving")
    os.killpg(server.pid, signal.SIGINT)
    server.wait(TIMEOUT)
    assert project.find("node.aborting")

    (project.path / "stuck").touch()
    server = project.start(f"run shop:service {workers}")
    project.wait_for("opened \\d", 2)
    server.terminate()
    assert server.wait(TIMEOUT) == 0


@pytest.mark.system
def test_workers_are_restarted_and_never_orphaned(project: Project) -> None:
    project.write_service()
    (project.path / "broken").touch()
    assert project.run("run shop:service --workers 2 --data-dir data") == 1
    assert project.find("OSError: no database\nin the lifespan hook shop.pool")
    (project.path / "broken").unlink()

    supervisor = project.start("run shop:service --workers 2 --data-dir data")
    project.wait_for("service.ready", 2)
    os.kill(int(project.find(r"opened (\d+)")[0]), signal.SIGKILL)
    project.wait_for("service.ready", 3)
    supervisor.kill()

    project.wait_for("node.left", 2)
    assert set(project.find(r"closed (\d+)")) == set(project.find(r"opened (\d+)")[1:])


@pytest.mark.system
def test_signalling_every_process_is_not_a_second_signal(project: Project) -> None:
    project.write_service()
    supervisor = project.start("run shop:service --workers 2")
    project.wait_for("service.ready", 2)

    for pid in (supervisor.pid, *project.find(r"opened (\d+)")):
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGTERM)

    assert supervisor.wait(TIMEOUT) == 0
    assert len(project.find("closed")) == 2 and not project.find("node.aborting")


@pytest.mark.system
def test_dev_reloads_and_keeps_its_data(project: Project) -> None:
    port, stock = free_port(), project.path / "stock.py"
    for name, text in (blocks("running.md", "python") | blocks("running.md", "toml")).items():
        (project.path / name).write_text(text.replace("8000", str(port)))
    (project.path / "docs").mkdir()
    project.environment |= clean_environment("docs/guides/running.md", "`microos dev`").variables
    project.environment["MICROOS_SHUTDOWN__GRACE_PERIOD"] = "1m"
    code, url = stock.read_text(), f"http://127.0.0.1:{port}/stock/book"

    # There is no TLS, and loading the certificates for each request is slow.
    get = partial(httpx.get, timeout=TIMEOUT, verify=False)

    def responds(matches: Callable[[str], bool]) -> None:
        eventually(lambda: matches(get(url).text), "the expected response")

    def has_reloaded() -> bool:
        # uvicorn closes a connection that it has accepted if it stops before reading the request.
        with suppress(httpx.TransportError):
            assert get(url).json() == {"left": 5}
        return len(project.find("ready in")) > 1

    dev = project.start("dev --console-port 0", "docs")
    project.wait_for("ready in")
    responds(lambda text: '"left":5' in text)
    assert get(project.find(r"console: (\S+)")[0]).status_code == 200
    assert project.run("config set shop.limit 4711", "docs") == 0
    assert project.run("kv put carts ann 4712") == 0
    # Otherwise, the cluster's node would take the other processes for its replacement, and wait.
    assert not (project.path / ".microos/data/workers").exists()

    stock.write_text(code + "import atexit\natexit.register(print, 'exit handler')\n")
    eventually(has_reloaded, "the reload has finished")

    stock.write_text(code + "1 / 0\n")
    project.wait_for(r"stock +\| ZeroDivisionError")
    project.wait_for(r"stock +\| exit handler")
    responds(lambda text: "ZeroDivisionError" in text)
    stock.write_text(code.replace("SELECT 5", "SELECT 6"))
    responds(lambda text: '"left":6' in text)
    assert project.run("kv get carts ann") == 0 and project.find("4712")

    os.killpg(dev.pid, signal.SIGINT)
    assert dev.wait(TIMEOUT) == 0
    starts = len(project.find("ready in"))
    project.start("dev --console-port 0")
    project.wait_for("ready in", starts + 1)
    assert project.run("config get shop.limit") == 0 and project.find("4711")
