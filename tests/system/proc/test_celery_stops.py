"""A stop waits for running Celery tasks, and loses no key if it is cut short."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from microos.testing import free_port
from tests.support.celery_sites import Site, on_both, running_site
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.srv]

TASKS = """
from microos.settings import _shutdown

_shutdown.DEFAULT_GRACE_PERIOD = float(os.environ.get("DEFAULT_GRACE_PERIOD", 1))

@app.task
def charge(name, gate=""):
    note("started", name)
    wait_for(gate)
    note("finished", name)
    return name

@app.task
def outlast(seconds):
    note("started long")
    wait_for("stopping")
    time.sleep(seconds)
    note("finished long")
    return "invoice"

@app.task
def report():
    note("started report")
    wait_for("never")

@app.task(time_limit=4)
def hang():
    note("started hang")
    wait_for("never")
"""

WSGI = """
import microos.blocking
from microos.integrations.celery import celery_services

node = microos.blocking.lazy(*celery_services("tasks:app"))

def app(environ, respond):
    respond("200 OK", [])
    return [b"up"]
"""

ASGI = """
import microos.aio
from microos.integrations.celery import celery_services

async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        return await send({"type": "http.response.body", "body": b"up"})
    await receive()
    async with microos.aio.open(*celery_services("tasks:app")):
        await send({"type": "lifespan.startup.complete"})
        await receive()
    await send({"type": "lifespan.shutdown.complete"})
"""

PROGRAM = """
import signal, sys
import microos.blocking
from microos.integrations.celery import celery_services

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with microos.blocking.open(*celery_services("tasks:app")) as node:
        print("has opened", flush=True)
        node.wait_left()
"""

GUNICORN = "gunicorn on_wsgi:app -c python:microos.integrations.gunicorn --bind 127.0.0.1:{port}"
UVICORN = "uvicorn on_asgi:app --host 127.0.0.1 --port {port}"
UVICORN_WORKERS = f"{UVICORN} --workers 2 --timeout-worker-healthcheck 60"


def start_server(site: Site, command: str, port: int, **variables: str) -> subprocess.Popen[bytes]:
    """Start a web server that runs the tasks, or Celery's worker, and wait for it."""
    if site.redis is not None:
        return site.start_worker()
    (site.path / "on_wsgi.py").write_text(WSGI)
    (site.path / "on_asgi.py").write_text(ASGI)
    arguments = command.format(port=port).split()
    server = site.start(sys.executable, "-m", *arguments, DEFAULT_GRACE_PERIOD="25", **variables)

    def responds() -> bool:
        assert server.poll() is None
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=5)) as visitor:
            visitor.request("GET", "/")
            return visitor.getresponse().status == 200
        return False

    eventually(responds, "the site is up")
    return server


def start_worker(site: Site, *options: str, **variables: str) -> subprocess.Popen[bytes]:
    """Start a dedicated worker, with options that only microos gets."""
    if site.redis is not None or not options:
        return site.start_worker(**variables)
    worker = site.start("microos", "run", "tasks:app", *options, **variables)
    eventually(lambda: "service.ready" in site.log, "the worker is ready")
    return worker


def wait_until_waiting(site: Site) -> None:
    words = "node.awaiting_tasks" if site.redis is None else "Warm shutdown"
    eventually(lambda: words in site.log, "the worker says that it is waiting")


@pytest.mark.parametrize(
    ("options", "executor"), [((), "process"), (("--workers", "2"), "process"), ((), "thread")]
)
def test_a_dedicated_worker_finishes_its_task_and_starts_no_other(
    tmp_path: Path, options: tuple[str, ...], executor: str
) -> None:
    def scenario(site: Site) -> object:
        worker = start_worker(site, *options, MICROOS_TASK__EXECUTOR=executor)
        site.script("(outlast.s(3).set(task_id='long') | charge.s()).delay()")
        site.wait_noted("started long")

        worker.terminate()
        wait_until_waiting(site)
        site.open_gate("stopping")
        status = worker.wait(TIMEOUT)
        at_exit = site.journal()

        site.start_worker()
        site.wait_noted("finished invoice")
        return status, at_exit, site.script("print(app.AsyncResult('long').get(9))"), site.journal()

    long = ["started long", "finished long"]
    everything = [*long, "started invoice", "finished invoice"]
    assert on_both(tmp_path, TASKS, scenario) == (0, long, "invoice", everything)


@pytest.mark.parametrize("has_agent", ["false", "true"])
def test_a_program_with_its_own_node_waits_like_a_dedicated_worker(
    tmp_path: Path, has_agent: str
) -> None:
    with running_site(tmp_path, TASKS) as site:
        (site.path / "program.py").write_text(PROGRAM)
        program = site.start("python", "program.py", MICROOS_AGENT=has_agent)
        eventually(lambda: "has opened" in site.log, "the program has started")
        site.script("outlast.delay(3)")
        site.wait_noted("started long")

        site.open_gate("stopping")
        site.stop(program)

        assert (program.returncode, site.journal()) == (0, ["started long", "finished long"])


def test_a_time_limit_still_ends_a_task_during_the_wait(tmp_path: Path) -> None:
    def scenario(site: Site) -> object:
        worker = site.start_worker()
        site.script("hang.apply_async(task_id='hung')")
        site.wait_noted("started hang")
        site.stop(worker)

        site.start_worker()
        error = site.script(
            "print(type(app.AsyncResult('hung').get(20, propagate=False)).__name__)"
        )
        return error, site.journal()

    with running_site(tmp_path, TASKS) as site:
        assert scenario(site) == ("TimeLimitExceeded", ["started hang"])


def test_the_wait_survives_a_signal_to_every_process_as_systemd_sends_it(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        worker = site.start_worker(MICROOS_SHUTDOWN__STALL_TIMEOUT="1")
        site.script("outlast.delay(4)")
        site.wait_noted("started long")

        for pid in site.pids():
            os.kill(pid, signal.SIGTERM)
        site.open_gate("stopping")

        assert worker.wait(TIMEOUT) == 0
        assert site.journal() == ["started long", "finished long"]


@pytest.mark.parametrize("options", [(), ("--workers", "2")])
def test_a_second_signal_ends_the_wait(tmp_path: Path, options: tuple[str, ...]) -> None:
    with running_site(tmp_path, TASKS) as site:
        worker = start_worker(site, *options)
        site.script("charge.delay('ann', 'never')")
        site.wait_noted("started ann")
        worker.terminate()
        wait_until_waiting(site)
        assert "charge" in site.log.partition("node.awaiting_tasks")[2]

        site.stop(worker)

        eventually(lambda: not site.pids(), "nothing is left")


def test_an_explicit_grace_period_limits_the_wait(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        worker = site.start_worker(MICROOS_SHUTDOWN__GRACE_PERIOD="1")
        site.script("charge.delay('ann', 'never')")
        site.wait_noted("started ann")

        site.stop(worker)

        assert "node.grace_period_exceeded" in site.log


def test_a_worker_neither_leaves_its_task_to_another_nor_delays_it(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        busy = site.start_worker()
        site.script("charge.delay('ann', 'go')")
        site.wait_noted("started ann")
        idle = site.start_worker()

        busy.terminate()
        wait_until_waiting(site)
        site.stop(idle)
        assert (idle.returncode, busy.poll()) == (0, None)

        site.open_gate("go")
        assert busy.wait(TIMEOUT) == 0
        assert site.journal() == ["started ann", "finished ann"]


@pytest.mark.parametrize("executor", ["process", "thread"])
def test_results_survive_a_kill_during_the_wait_and_a_new_volume(
    tmp_path: Path, executor: str
) -> None:
    def scenario(site: Site) -> object:
        worker = site.start_worker(MICROOS_TASK__EXECUTOR=executor, CONCURRENCY="2")
        site.script("charge.apply_async(['ann'], task_id='before').get(20)")
        site.script("report.delay(); outlast.apply_async([1], task_id='during')")
        site.wait_noted("started report")
        site.wait_noted("started long")

        worker.terminate()
        wait_until_waiting(site)
        site.open_gate("stopping")
        site.script("app.AsyncResult('during').get(20)")
        site.kill()
        if site.redis is None:  # To microos, a copy is as suspect as a file after a reboot.
            (site.path / "data").rename(site.path / "old")
            subprocess.run(["cp", "-a", site.path / "old", site.path / "data"], check=True)
            shutil.rmtree(site.path / "old")

        site.start_worker()
        return site.script("print(*[app.AsyncResult(id).result for id in ('before', 'during')])")

    assert on_both(tmp_path, TASKS, scenario) == "ann invoice"


@pytest.mark.parametrize(
    ("command", "executor"),
    [
        (GUNICORN, "process"),
        (GUNICORN, "thread"),
        (UVICORN, "process"),
        (UVICORN_WORKERS, "process"),
    ],
    ids=["gunicorn", "gunicorn-threads", "uvicorn", "uvicorn-workers"],
)
def test_a_web_server_gives_a_task_the_whole_grace_period(
    tmp_path: Path, command: str, executor: str
) -> None:
    def scenario(site: Site) -> object:
        server = start_server(site, command, free_port(), MICROOS_TASK__EXECUTOR=executor)
        site.script("outlast.apply_async([6], task_id='long')")
        site.wait_noted("started long")

        site.open_gate("stopping")
        site.stop(server)

        return site.journal(), site.script("print(app.AsyncResult('long').get(9))")

    assert on_both(tmp_path, TASKS, scenario) == (["started long", "finished long"], "invoice")


@pytest.mark.parametrize(
    "command",
    [GUNICORN, pytest.param(UVICORN_WORKERS, marks=pytest.mark.linux("/proc"))],
    ids=["gunicorn", "uvicorn-workers"],
)
def test_the_next_server_takes_the_port_while_the_last_one_finishes_a_task(
    tmp_path: Path, command: str
) -> None:
    def is_port_free() -> bool:
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return True
        return False

    def scenario(site: Site) -> object:
        old = start_server(site, command, port)
        site.script("charge.apply_async(['ann', 'go'], task_id='old')")
        site.wait_noted("started ann")

        old.terminate()
        eventually(is_port_free, "the port is free", timeout=10)
        start_server(site, command, port)
        site.script("charge.delay('bob').get(20)")
        site.open_gate("go")

        return (
            old.wait(TIMEOUT),
            site.script("print(app.AsyncResult('old').get(9))"),
            site.journal(),
        )

    port = free_port()
    journal = ["started ann", "started bob", "finished bob", "finished ann"]
    assert on_both(tmp_path, TASKS, scenario) == (0, "ann", journal)


@pytest.mark.parametrize("is_stopping", [False, True], ids=["running", "stopping"])
def test_a_task_outlasts_a_restart_of_the_node_that_holds_the_data(
    tmp_path: Path, is_stopping: bool
) -> None:
    address = f"127.0.0.1:{free_port()}"
    with running_site(tmp_path, TASKS) as site:
        site.environment["MICROOS_SYNC__TTL"] = "3"
        node = site.start("microos-node", "--bind", address)
        eventually(lambda: "node.opened" in site.log, "the node has opened")
        folder = str(site.path / "worker")
        options = {"MICROOS_SEEDS": address, "MICROOS_DATA_DIR": folder}
        worker = start_worker(site, "--client", **options)
        site.script("(outlast.s(0) | charge.s()).delay()")
        site.wait_noted("started long")
        if is_stopping:
            worker.terminate()
            wait_until_waiting(site)

        site.stop(node)
        site.script("time.sleep(5)")
        site.open_gate("stopping")
        site.wait_noted("finished long")

        site.start("microos-node", "--bind", address)
        if is_stopping:
            assert worker.wait(TIMEOUT) == 0
            site.start("microos", "run", "tasks:app", "--client", **options)
        site.wait_noted("finished invoice")
        assert site.journal("long") == ["started long", "finished long"]


LOST_WHILE_RUNNING = """
@app.task
def charge():
    note("child", os.getpid())
    wait_for("paid")

@app.task
def ship(_):
    note("shipped")

@app.task
def apologize(task_id):
    note("apologized")

@signals.task_postrun.connect(sender=charge)
def ended(**_):
    note("ended")
"""


def test_a_task_that_was_reported_as_lost_does_not_succeed_as_well(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with running_site(tmp_path, LOST_WHILE_RUNNING) as site:
        site.environment["MICROOS_SYNC__TTL"] = "3"
        site.start("microos-node", "--bind", address)
        eventually(lambda: "node.opened" in site.log, "the node has opened")
        before = set(site.pids())
        first, second = (
            {"MICROOS_SEEDS": address, "MICROOS_DATA_DIR": str(site.path / name)} for name in "ab"
        )
        start_worker(site, "--client", **first)
        site.script("charge.apply_async(task_id='c', link=ship.s(), link_error=apologize.s())")
        eventually(lambda: site.journal("child"), "the task has started")
        child = int(site.journal("child")[0].split()[1])

        for pid in set(site.pids()) - before - {child}:
            os.kill(pid, signal.SIGSTOP)
        start_worker(site, "--client", **second)
        site.wait_noted("apologized")
        site.open_gate("paid")
        site.wait_noted("ended")

        # One child runs the tasks in order, so this one follows any that the lost task has sent.
        state = site.script("ship.delay(0).get(30); print(app.AsyncResult('c').state)")
        assert state == "FAILURE"
        assert site.journal()[1:] == ["apologized", "ended", "shipped"]
