"""How `microos run` and `microos dev` report bad input."""

import fcntl
import logging
import sys
from collections.abc import Iterator
from multiprocessing import Pipe
from pathlib import Path

import pytest

from microos._cli.dev import _needs_reload
from microos._cli.run import _WorkerPool
from microos._cli.supervisor import Worker
from microos.monitor._evidence.symptoms import REPORTED_EVENTS
from tests.support import terminal


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("microos._cli.daemon.start_logging", lambda *_, **__: logging.root)
    Path("run_good.py").write_text("import microos\nservice = microos.Service('good')\n")
    Path("run_bad.py").write_text("import missing_dependency\n")
    yield
    sys.modules.pop("run_good", None)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("shop/orders.py", "expected MODULE:ATTRIBUTE, such as shop.orders:service"),
        ("run_god.orders:service", "there is no module named 'run_god'"),
        ("run_good:services", "no attribute 'services'; did you mean run_good:service?"),
        ("run_good:microos", "expected a microos.Service, got module"),
        ("run_good:service run_good:service", "'good' is listed twice"),
        ("run_bad:service", "line 1, in <module>\n    import missing_dependency\nModuleNotFound"),
        ("run_good:service --workers 0", "expected 1 to 256 workers"),
        ("run_good:service --bind nowhere", "microos run: bind"),
    ],
)
def test_run_explains_a_bad_argument(arguments: str, message: str) -> None:
    ended = terminal.microos("run", *arguments.split())

    assert ended.returncode == 2
    assert message in ended.stderr and "importlib" not in ended.stderr


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[project]", "has a [tool.microos.dev] table; add one"),
        ("[tool", "cannot read"),
        ("[tool.microos.dev]", "lists no services or apps"),
        ("[tool.microos.dev]\nservice = []", "unknown field `service`"),
        ("[tool.microos.dev]\nservices = ['shop']", "such as shop:service"),
        ("[tool.microos.dev]\napps = [{app = 'a:b'}, {app = 'c:d'}]", "the same port"),
    ],
)
def test_dev_explains_a_bad_project(text: str, message: str) -> None:
    Path("pyproject.toml").write_text(text)

    ended = terminal.microos("dev")

    assert (ended.returncode, message in ended.stderr) == (2, True), ended.stderr


def test_dev_runs_only_once_in_a_project() -> None:
    Path("pyproject.toml").write_text("[tool.microos.dev]\nservices = ['run_good:service']")
    Path(".microos").mkdir()

    with Path(".microos/lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        ended = terminal.microos("dev")

    assert (ended.returncode, "another `microos dev` is running" in ended.stderr) == (3, True)


@pytest.mark.parametrize(("event", "exit_code"), [("imported", 3), ("opened", 0)])
def test_a_worker_is_restarted_only_once_another_has_started(event: str, exit_code: int) -> None:
    pool = _WorkerPool([Worker(name, len) for name in "12"])  # type: ignore[arg-type]

    pool.on_report(pool.workers[1], event, "")
    pool.on_exit(pool.workers[0], 3)

    assert (pool.is_stopping, pool.exit_code) == (bool(exit_code), exit_code)


def test_a_sibling_reports_a_worker_that_fails_to_restart() -> None:
    healthy, failing = (Worker(name, len) for name in "12")  # type: ignore[arg-type]
    pool = _WorkerPool([healthy, failing])
    pool.on_report(healthy, "opened", "")
    healthy.control, received = Pipe()
    with healthy.control, received:
        healthy.is_ready = True

        pool.on_exit(failing, 1)

        assert received.poll()
        assert received.recv().event in REPORTED_EVENTS


def test_dev_reloads_when_a_package_is_moved_into_place(tmp_path: Path) -> None:
    files = {"shop": "orders/api.py", "uploads": "a.png", ".venv": "a.py", "__pycache__": "a.pyc"}
    for directory, name in files.items():
        (tmp_path / directory / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / directory / name).touch()

    assert [each for each in files if _needs_reload(tmp_path, each, True)] == ["shop"]
    assert not _needs_reload(tmp_path, "shop", False)
