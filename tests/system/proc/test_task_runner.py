"""The `def` tasks of a web server, which belong to the machine rather than to a worker."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest

from microos import Settings, blocking
from microos._base.process import platform
from microos._hosting.workers.siblings import live_processes
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.linux("a fork server")]

JOBS = """
import logging, os, pathlib, time
import flask, microos, microos.blocking

RELEASE = "{release}" + ("!" if os.path.exists("loud") else "")
pathlib.Path(f"imported-{{RELEASE}}").touch()
imported_in = os.getpid()
service = microos.Service("shop")

@service.check(every=0.5)
def database():
    assert not os.path.exists("sick")

@service.task(backoff=0)
def work(name: str, waits: bool) -> str:
    try:
        with open(f"{{name}}.attempts", "a") as file:
            print(imported_in, os.getpid(), file=file)
        while waits and not os.path.exists(f"{{name}}.go"):
            time.sleep(0.05)
    finally:
        pathlib.Path(f"{{name}}.ended").touch()
    microos.blocking.current_node().tasks.get(name, work).status(timeout=60)
    logging.getLogger("jobs").info("finished %s", name)
    return f"{{flask.current_app.name}} {{RELEASE}}"

@service.task
def fees() -> dict[str, int]:
    return microos.blocking.current_node().config.read_latest("fees", timeout=60).value

@service.task(executor="thread")
def in_thread() -> str:
    return flask.current_app.name
"""

WEB = """
import logging, os
import flask, jobs
from microos.integrations.flask import Microos

logging.basicConfig(level=logging.INFO, format="web: %(message)s")

def create_app(**options):
    app = flask.Flask(options.pop("name", "unnamed"))  # Children must still get this argument.
    node = Microos(app, jobs.service).node
    app.post("/")(lambda: [eval(flask.request.get_data(), globals() | {"node": node})])
    return app
"""

RUN_TASK = f"node.tasks.enqueue(jobs.work, 'new', False).result(timeout={TIMEOUT})"


class Site:
    """A Flask application from a factory, under gunicorn."""

    server: subprocess.Popen[bytes]

    def __init__(self, path: Path) -> None:
        self.path = path
        (path / "web.py").write_text(WEB)
        self.deploy("one")

    def deploy(self, release: str) -> None:
        (self.path / "jobs.py").write_text(JOBS.format(release=release))

    def start(self, *options: str, **settings: str) -> None:
        settings |= {"task__processes": "2", "shutdown__grace_period": "1"}
        settings |= {"sync__ttl": "300"}  # No test may pass because a lease has expired.
        variables = {f"MICROOS_{name.upper()}": value for name, value in settings.items()}
        command = [sys.executable, "-B", "-m", "gunicorn", "web:create_app(name='site')", *options]
        command += ["--timeout", "120"]
        with socket.create_server(("127.0.0.1", 0)) as port, (self.path / "log").open("ab") as log:
            self._url = f"http://127.0.0.1:{port.getsockname()[1]}"
            self.server = subprocess.Popen(
                [*command, "--bind", f"fd://{port.fileno()}"],
                cwd=self.path,
                env=os.environ | variables,
                stderr=log,
                pass_fds=[port.fileno()],
                start_new_session=True,
            )
        self.ask(f"node.wait_ready({TIMEOUT})")

    def log(self) -> str:
        return (self.path / "log").read_text()

    def ask(self, expression: str) -> Any:
        """Evaluate an expression in a worker."""
        opener = build_opener(ProxyHandler({}))
        with opener.open(self._url, expression.encode(), 2 * TIMEOUT) as response:
            return json.load(response)[0]

    def enqueue(self, name: str, *, waits: bool = False) -> None:
        self.ask(
            f"node.tasks.enqueue(jobs.work, {name!r}, {waits}, id={name!r}, timeout={TIMEOUT}).id"
        )

    def finish(self, name: str) -> Any:
        (self.path / f"{name}.go").touch()
        return self.ask(f"node.tasks.get({name!r}, jobs.work).result(timeout={TIMEOUT})")

    def attempts(self, name: str) -> list[list[int]]:
        """Return the process IDs of each attempt's runner and child."""
        path = self.path / f"{name}.attempts"
        lines = path.read_text().splitlines() if path.exists() else []
        return [[*map(int, line.split())] for line in lines]

    def begin(self, name: str) -> list[int]:
        self.enqueue(name, waits=True)
        return eventually(lambda: self.attempts(name), f"{name} has started")[0]

    def reload(self) -> None:
        workers = [each.pid for each in platform.child_processes(self.server.pid)]
        self.server.send_signal(signal.SIGHUP)
        wait_gone(*workers)

    def wait_for_finding(self, text: str) -> None:
        problems = "str([each.problem for each in node.monitor.findings(test_network=True)])"
        eventually(lambda: text in self.ask(problems), f"a finding says {text!r}")


def wait_gone(*pids: int) -> None:
    def are_gone() -> bool:
        return all(each is None or each.is_zombie for each in map(platform.process_info, pids))

    eventually(are_gone, f"the processes {pids} have exited")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    with suppress(ProcessLookupError):
        os.killpg(site.server.pid, signal.SIGKILL)
    site.server.wait()
    print(site.log())


@pytest.mark.guarantee("background-tasks", "Isolation")
def test_a_task_outlives_its_workers_and_the_agent_but_not_the_server(site: Site) -> None:
    site.start("--workers", "2", data_dir=str(site.path / "data"), config__namespace="staging")
    old_runner, _ = site.begin("old")
    eventually(lambda: site.ask("len(node.discovery.instances('shop'))") == 2, "both have loaded")
    assert site.ask(f"node.tasks.enqueue(jobs.in_thread).result(timeout={TIMEOUT})") == "site"

    # Until the reload, even a new child has the old code.
    site.deploy("second")
    site.enqueue("early")
    assert site.finish("early") == "site one"
    (agent,) = (each.pid for each in live_processes(site.path / "data") if each.is_member)
    os.kill(agent, signal.SIGKILL)
    site.reload()
    eventually(lambda: site.log().count("task.runner_started") == 2, "the new runner is up")
    assert site.finish("old") == "site one"
    assert len(site.attempts("old")) == 1
    wait_gone(old_runner)
    site.enqueue("new")
    assert site.finish("new") == "site second"
    eventually(lambda: site.ask("len(node.discovery.instances('shop'))") == 2, "only workers serve")

    # A reload also applies to what the same code reads while it is imported.
    (site.path / "loud").touch()
    site.reload()
    eventually(lambda: site.ask(RUN_TASK) == "site second!", "the tasks have the new configuration")

    # The workers and the runner's children have the server's config namespace.
    site.ask(f"node.config.set('fees', dict(a=1, b=1), namespace='default', timeout={TIMEOUT})")
    site.ask(f"node.config.set('fees.b', 2, namespace='staging', timeout={TIMEOUT})")
    for read in (
        "config.read_latest('fees', timeout={}).value",
        "tasks.enqueue(jobs.fees).result(timeout={})",
    ):
        assert site.ask(f"node.{read.format(TIMEOUT)}") == {"a": 1, "b": 2}

    pids = site.begin("last")
    site.server.terminate()
    assert site.server.wait(TIMEOUT) == 0
    assert (site.path / "last.ended").exists()
    assert not live_processes(site.path / "data")
    wait_gone(*pids)
    assert site.log().count("web: finished old") == 1
    assert site.log().count("task.runner_started") == 3


def test_a_replaced_runner_waits_rather_than_load_newer_code_than_the_server(site: Site) -> None:
    site.start("--preload", data_dir=str(site.path / "data"))
    runner, child = site.begin("task")
    site.deploy("second")
    site.reload()  # With `--preload`, the new worker has the old code.
    site.enqueue("next")
    assert site.finish("next") == "site one"

    os.kill(runner, signal.SIGKILL)

    wait_gone(child)
    site.wait_for_finding("couldn't start a child process")
    assert "jobs.py has changed" in site.log()
    assert not (site.path / "imported-second").exists()
    site.deploy("one")
    assert site.finish("task") == "site one"

    # The runner has the standing of its workers.
    (site.path / "sick").touch()
    site.wait_for_finding("tasks such as shop.fees")


def test_clients_of_a_daemon_have_a_runner_too(site: Site) -> None:
    settings = Settings.local(bootstrap="solo", data_dir=site.path / "d")
    with blocking.open(settings=settings) as daemon:
        daemon.wait_ready(TIMEOUT)
        site.start(client="true", cluster=settings.cluster, seeds=daemon.address)
        runner, child = site.begin("task")

        worker = site.ask("os.getpid()")
        os.kill(worker, signal.SIGKILL)
        wait_gone(worker)
        assert site.begin("other")[0] == runner
        assert site.finish("other") == "site one"
        assert site.attempts("task") == [[runner, child]]

        os.kill(runner, signal.SIGKILL)
        wait_gone(child)
        assert site.finish("task") == "site one"
        site.server.terminate()
        assert site.server.wait(TIMEOUT) == 0
        wait_gone(*site.attempts("task")[-1])
