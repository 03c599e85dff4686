"""When a process stops or aborts, and the order in which `microos dev` replaces its workers."""

import multiprocessing
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue

import pytest

from microos._cli.dev import _DevSupervisor
from microos._cli.signals import signal_handlers
from microos._cli.supervisor import Worker, WorkerLink
from microos._hosting.servers.stop_requests import CommandPhase, StopRequests
from tests.support.processes import TIMEOUT

PROJECT = """
[tool.microos.dev]
services = ["orders:service"]
apps = [{ app = "gateway:app", port = 0 }]
"""


def test_a_second_signal_aborts_the_shutdown() -> None:
    requests = StopRequests()

    requests.on_signal(signal.SIGTERM, None)
    assert requests.signal_names[requests.phase] == "SIGTERM"
    assert not requests.is_aborted
    requests.on_signal(signal.SIGINT, None)
    assert requests.signal_names[requests.phase] == "SIGINT"
    assert requests.is_aborted


def test_a_worker_stops_without_aborting_when_its_supervisor_is_gone() -> None:
    supervisor_end, worker_end = multiprocessing.Pipe()
    link = WorkerLink(worker_end)
    link.requests.on_signal(signal.SIGINT, None)  # A process manager has signalled every process.
    handled = SimpleQueue[None]()

    def on_signal(number: int, frame: object) -> None:
        link.requests.on_signal(number, frame)
        handled.put(None)

    supervisor_end.close()
    with worker_end, signal_handlers({signal.SIGTERM: on_signal}):
        link.listen()
        handled.get(timeout=TIMEOUT)

    assert link.requests.phase is CommandPhase.STOPPING


class DevRun:
    """The supervisor of `microos dev`, with the test in the role of its worker processes."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.supervisor = _DevSupervisor(console_port=0)
        self._cleanup = cleanup
        self._pipes: dict[Worker, Connection] = {}
        cleanup.callback(os.close, self.supervisor._wakeup)
        cleanup.callback(os.close, self.supervisor._waker)
        for listener in self.supervisor._listeners.values():
            cleanup.enter_context(listener)

    def import_code(self, *workers: Worker) -> None:
        for worker in workers:
            worker.process = multiprocessing.Process()
            worker.control, self._pipes[worker] = multiprocessing.Pipe()
            self._cleanup.enter_context(worker.control)
            self._cleanup.enter_context(self._pipes[worker])
            self.supervisor.on_report(worker, "imported", "")

    def exit(self, worker: Worker) -> None:
        worker.process = None
        self.supervisor.on_exit(worker, 0)

    def turn(self) -> dict[Worker, str]:
        """Let the supervisor take a turn, and return the commands that it has sent."""
        self.supervisor.on_turn()
        return {worker: pipe.recv() for worker, pipe in self._pipes.items() if pipe.poll()}


@pytest.fixture
def dev(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DevRun]:
    monkeypatch.chdir(tmp_path)
    Path("pyproject.toml").write_text(PROJECT)
    # The supervisor configures its whole process, which must not affect other tests.
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(multiprocessing, "set_forkserver_preload", lambda modules: None)
    with ExitStack() as cleanup:
        yield DevRun(cleanup)


def test_dev_starts_apps_last_stops_them_first_and_never_mixes_generations(dev: DevRun) -> None:
    cluster, service, app = dev.supervisor.workers
    dev.import_code(cluster, service, app)
    assert dev.turn() == {}
    cluster.is_ready = True
    assert dev.turn() == {service: "start"}
    service.is_ready = True
    assert dev.turn() == {app: "start"}

    dev.supervisor._reload({"orders.py"})
    *_, new_service, new_app = dev.supervisor.workers
    dev.import_code(new_service, new_app)

    assert dev.turn() == {app: "stop"}
    dev.exit(app)
    assert dev.turn() == {service: "stop"}
    dev.exit(service)
    assert dev.turn() == {new_service: "start"}
