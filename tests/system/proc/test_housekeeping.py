"""Each rule for restarts, releases, cron jobs and logrotate, under real servers.

`tests/api/examples/test_django_housekeeping.py` combines them under load.
"""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from microos._base.process import platform
from microos._hosting.workers.siblings import live_processes
from microos.settings._shutdown import DEFAULT_GRACE_PERIOD
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.support.servers.programs import uwsgi
from tests.system.proc.hosts import GUNICORN, HOSTS, SETTINGS, Shop
from tests.system.proc.machines import is_running

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.linux("/proc")]

LOGGING = """
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "app.log"}},
    "root": {"handlers": ["file"], "level": "INFO"},
}
"""

TASKS = """
import asyncio, logging, os, time
from importlib import import_module
from typing import Any
import microos
from microos.integrations.django import node

jobs = microos.Service("jobs")


@jobs.task
def evaluate(expression: str) -> Any:
    return eval(expression)


def steps(name):
    try:
        print("started", name, file=open("exports", "a"), flush=True)
        while not os.path.exists("go"):
            yield 0.05
        print("finished", name, file=open("exports", "a"), flush=True)
    except (GeneratorExit, SystemExit):  # A child's interrupt may arrive in here, or in the caller.
        print("interrupted", name, file=open("exports", "a"), flush=True)
        raise


@jobs.task
def in_child() -> None:
    any(map(time.sleep, steps("in_child")))


@jobs.task(at_most_once=True)
def once() -> None:
    any(map(time.sleep, steps("once")))


@jobs.task(executor="thread")
def in_thread() -> None:
    any(map(time.sleep, steps("in_thread")))


@jobs.task
async def in_executor() -> None:
    await asyncio.to_thread(any, map(time.sleep, steps("in_executor")))


@jobs.task
async def in_loop() -> None:
    for seconds in steps("in_loop"):
        await asyncio.sleep(seconds)
"""

URLS = """
from django.http import JsonResponse
from django.urls import path
from shop import tasks

urlpatterns = [path("", lambda r: JsonResponse([eval(r.GET["q"], vars(tasks))], safe=False))]
"""

FASTAPI = """
import asyncio, time
import microos
from fastapi import FastAPI
from microos.integrations.fastapi import NodeDep, install

jobs = microos.Service("jobs")


@jobs.task
async def export() -> None:
    print("started", file=open("exports", "a"), flush=True)
    await asyncio.to_thread(time.sleep, 600)


app = FastAPI()
install(app, jobs)


@app.get("/export")
async def start(node: NodeDep) -> None:
    await node.tasks.enqueue(export, timeout=60)
"""

KINDS = ("in_child", "in_loop", "in_thread", "once")
COUNT = "node.kv.bucket('visits', int).incr('total', timeout=60)"


class Site(Shop):
    """A Django site with the default grace period, whose views and tasks evaluate expressions."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.write(settings=SETTINGS + LOGGING, tasks=TASKS, urls=URLS, late="RELEASE = 1")

    def write(self, **modules: str) -> None:
        for name, code in modules.items():
            (self.path / "shop" / f"{name}.py").write_text(code)

    def open(self, command: str, **settings: object) -> subprocess.Popen[str]:
        if command == HOSTS["uWSGI"]:
            command = f"{uwsgi()} {command}"
        variables = f"export PORT={self.port} DJANGO_SETTINGS_MODULE=shop.settings"
        settings = {"data_dir": "data", "task__processes": 2, **settings}
        return self.start(f"{variables}; exec {command} >&2", **settings)

    def command(self, code: str) -> subprocess.Popen[str]:
        code = shlex.quote(f"from shop.tasks import *; {code}")
        django = "nice python -m django shell --settings shop.settings -v0"
        return self.start(f"exec {django} -c {code}", data_dir="data")

    def in_view(self, expression: str) -> Any:
        return json.loads(self.get(f"?q={quote(expression)}"))[0]

    def in_task(self, expression: str) -> Any:
        return self.in_view(
            f"node.tasks.enqueue(evaluate, {expression!r}, timeout=60).result(timeout=60)"
        )

    def noted(self, word: str) -> list[str]:
        return sorted(line.split()[1] for line in self.exports() if line.startswith(word))

    def begin(self, *kinds: str) -> None:
        for kind in kinds:
            self.in_view(f"node.tasks.enqueue({kind}, timeout=60).id")
        eventually(lambda: self.noted("started") == sorted(kinds), "the tasks start")

    @property
    def app_log(self) -> str:
        return (self.path / "app.log").read_text()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(Site(tmp_path)) as site:
        yield site


@pytest.mark.parametrize("host", ["gunicorn", "uvicorn", "daphne"])
def test_a_stopping_site_waits_only_for_tasks_that_cannot_start_over(site: Site, host: str) -> None:
    count = 1 if host == "daphne" else 2
    server = site.open(HOSTS[host])
    site.wait_ready(count)
    site.begin(*KINDS)

    server.terminate()
    # If the others had been given the whole grace period, `once` would be interrupted with them.
    eventually(lambda: "in_child" in site.noted("interrupted"), "the tasks are interrupted")
    (site.path / "go").touch()
    server.wait(TIMEOUT)
    assert "once" in site.noted("finished")
    assert "in_loop" not in site.noted("finished")

    site.open(HOSTS[host])
    eventually(lambda: {*site.noted("finished")} == {*KINDS}, "the tasks start over")


def test_a_stopping_site_does_not_wait_for_the_thread_of_an_async_task(site: Site) -> None:
    site.write(api=FASTAPI)
    server = site.open("uvicorn shop.api:app --port $PORT")
    site.wait_ready(1)
    site.start_export()

    server.terminate()
    server.wait(DEFAULT_GRACE_PERIOD)


@pytest.mark.parametrize("host", ["gunicorn", "uvicorn"])
def test_a_reload_hurries_no_task(site: Site, host: str) -> None:
    server = site.open(HOSTS[host])
    site.wait_ready(2)
    site.begin("in_child", "in_loop")

    server.send_signal(signal.SIGHUP)
    # The worker waits for the whole grace period, and then says so.
    eventually(lambda: "grace_period_exceeded" in site.app_log, "time is up", timeout=2 * TIMEOUT)
    assert "the web server of" not in site.app_log
    assert site.noted("started").count("in_child") == 1


@pytest.mark.parametrize("host", ["gunicorn", "uWSGI", "uvicorn"])
def test_a_reload_brings_new_code_and_logs_but_recycling_does_not(site: Site, host: str) -> None:
    release = "import_module('shop.late').RELEASE"
    server = site.open(HOSTS[host])
    workers = site.wait_ready(2)
    assert site.in_task(release) == 1
    runners = site.pids("runner")

    site.write(tasks=TASKS if host == "uvicorn" else TASKS + "# Edited.")
    for worker in workers:
        os.kill(worker, signal.SIGTERM)
        workers = site.wait_ready(2, without={worker})
    assert site.in_task(release) == 1
    assert site.pids("runner") == runners

    (site.path / "app.log").rename(site.path / "app.log.1")
    server.send_signal(signal.SIGHUP)
    workers = site.wait_ready(2, without=workers)
    site.in_task("logging.warning('from a task')")
    assert "from a task" in site.app_log

    assert site.in_task(release) == 1
    site.write(late="RELEASE = 22")  # No worker ever imports this module.
    server.send_signal(signal.SIGHUP)
    site.wait_ready(2, without=workers)
    eventually(lambda: site.in_task(release) == 22, "the tasks have the new code")
    locks = site.path / "data" / "workers"
    eventually(lambda: len([*locks.glob("runner-*")]) == 1, "the old runners have cleaned up")


def test_no_thread_keeps_a_stopping_site_alive(site: Site) -> None:
    server = site.open(GUNICORN)
    site.wait_ready(1)
    site.begin("in_executor", "in_thread")

    server.terminate()

    assert server.wait(TIMEOUT) == 0


def test_a_reload_of_uvicorn_gives_tasks_a_changed_env_file(site: Site) -> None:
    site.write(tasks=TASKS + "PASSWORD = open('.env').read()")
    (site.path / ".env").write_text("old")
    server = site.open(HOSTS["uvicorn"])
    workers = site.wait_ready(2)
    assert site.in_task("PASSWORD") == "old"

    (site.path / ".env").write_text("new")
    server.send_signal(signal.SIGHUP)
    site.wait_ready(2, without=workers)

    eventually(lambda: site.in_task("PASSWORD") == "new", "the tasks have the new password")


def test_tasks_follow_a_recycled_worker_if_no_process_has_their_code(site: Site) -> None:
    # With this thread, each child has to import the application itself.
    thread = (
        "import threading; threading.Thread(target=time.sleep, args=[999], daemon=True).start()"
    )
    site.write(tasks=TASKS + thread)
    site.open(GUNICORN)
    workers = site.wait_ready(1)
    eventually(lambda: site.pids("runner"), "the runner starts")

    site.write(tasks=TASKS + "RELEASE = 2")
    os.kill(min(workers), signal.SIGTERM)
    site.wait_ready(1, without=workers)

    assert site.in_task("RELEASE") == 2


def test_a_task_sees_what_a_view_sees_and_each_process_shows_its_role(site: Site) -> None:
    site.write(settings=SETTINGS + LOGGING + "import os; SECRET_KEY = os.urandom(30).hex()")
    site.open(f"{GUNICORN} --preload --workers 2")
    site.wait_ready(2)
    assert "SECRET_KEY" not in site.app_log

    child = site.in_task("os.chdir('/') or os.getpid()")
    assert site.in_task("[os.getpid(), os.getcwd()]") == [child, site.in_view("os.getcwd()")]
    assert "node.secret_key_differs" in site.app_log

    [runner] = site.pids("runner")
    pids = [site.holder(), runner, *platform.descendants(runner)]
    for pid, role in zip(pids, ["agent", "runner", "forker", "keeper", "task"], strict=True):
        process = Path(f"/proc/{pid}")
        assert (process / "cmdline").read_text().rstrip("\0") == f"microos-{role} django.shop"
        assert (process / "comm").read_text() == f"{role}:shop\n"
        assert all("=" in each for each in (process / "environ").read_text().split("\0")[:-1])

    members, _ = site.start("microos members --json", data_dir="data").communicate()
    roles = sorted(each["role"] for each in json.loads(members))
    assert roles == ["agent", "runner", "task", "worker", "worker"]
    assert "gossip.joined" not in site.app_log + site.log
    assert (site.path / "data" / ".gitignore").read_text() == "*\n"


def test_the_site_replaces_an_agent_that_a_command_has_started(site: Site) -> None:
    command = site.command(f"{COUNT}; any(map(time.sleep, steps('command'))); print({COUNT})")
    eventually(site.exports, "the command runs")
    first = site.holder()
    assert site.pids("agent") == {first}

    server = site.open(GUNICORN)
    eventually(lambda: site.pids("agent") - {first}, "the site starts its own agent")
    (site.path / "go").touch()

    assert command.communicate(timeout=TIMEOUT)[0] == "2\n"
    priorities = {os.getpriority(os.PRIO_PROCESS, pid) for pid in (server.pid, site.holder())}
    assert len(priorities) == 1


def test_a_task_process_whose_exit_nobody_has_heard_of_causes_no_warning(site: Site) -> None:
    site.open(GUNICORN)
    site.wait_ready(1)
    child = site.in_task(f"{COUNT} and os.getpid()")

    def is_listed_as_running() -> bool:
        members, _ = site.start("microos members --json", data_dir="data").communicate()
        states = {each["state"] for each in json.loads(members) if each["role"] == "task"}
        return bool(states & {"alive", "suspect"})

    assert is_listed_as_running()
    os.kill(child, signal.SIGSTOP)  # To gossip, this looks like an exit between two agents.
    try:
        eventually(lambda: not is_listed_as_running(), "gossip gives up on it")
    finally:
        os.kill(child, signal.SIGKILL)
    assert "gossip.died" not in site.app_log + site.log


def test_the_agent_belongs_to_the_site_rather_than_to_a_task_worker(site: Site) -> None:
    site.open("nice python -m django microos_worker")
    first = eventually(lambda: site.pids("agent"), "the task worker starts an agent")
    server = site.open(GUNICORN)
    second = eventually(lambda: site.pids("agent") - first, "the site starts its own")

    worker = site.in_view("os.getpid()")
    server.send_signal(signal.SIGHUP)
    site.wait_ready(2, without={worker})

    assert site.pids("agent") == second


def test_a_new_server_replaces_hung_companions(site: Site) -> None:
    server = site.open(GUNICORN)
    [worker] = site.wait_ready(1)
    assert site.in_task(COUNT) == 1
    hung = [site.holder(), *site.pids("runner")]
    for pid in hung:
        os.kill(pid, signal.SIGSTOP)
    server.kill()
    os.kill(worker, signal.SIGKILL)

    site.open(GUNICORN)

    eventually(lambda: not any(map(is_running, hung)), "they are killed", timeout=2 * TIMEOUT)
    assert site.in_task(COUNT) == 2


def test_a_process_that_wants_the_cpu_never_looks_asleep() -> None:
    code = "import os; os.nice(19); print(flush=True)\nwhile True: pass"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as busy:
        try:
            assert busy.stdout is not None and busy.stdout.readline()
            assert {platform.cpu_time_if_asleep(busy.pid) for _ in range(100)} == {None}
        finally:
            busy.kill()


@pytest.mark.parametrize("is_linked", [False, True])
def test_data_in_a_release_is_reported_unless_it_is_a_symlink(site: Site, is_linked: bool) -> None:
    (site.path / "data").mkdir()
    for name in ("one", "two"):
        shutil.copytree(site.path / "shop", site.path / name / "shop")
        (site.path / name / "manage.py").touch()
    (site.path / "one" / "data").symlink_to("../data")
    if is_linked:
        (site.path / "two" / "data").symlink_to("../data")
    current = site.path / "current"
    current.symlink_to("one")
    server = site.open(f"{GUNICORN} --chdir {current}")
    site.wait_ready(1)
    assert site.in_task(COUNT) == 1
    first = site.holder()

    current.unlink()
    current.symlink_to("two")
    server.send_signal(signal.SIGHUP)
    eventually(lambda: not is_running(first), "the old release's agent exits")
    shutil.rmtree(site.path / "one")

    assert site.in_task(COUNT) == (2 if is_linked else 1)
    warning = f"node.data_dir_changed old={site.path}/data new={site.path}/two/data"
    assert (warning not in (current / "app.log").read_text()) == is_linked
    assert bool(live_processes(site.path / "data")) == is_linked


def unprivileged_server(site: Site) -> str:
    # The capability lets that user read this interpreter, wherever it is installed.
    user = "--reuid=65534 --regid=65534 --clear-groups"
    capability = "--inh-caps=+dac_override --ambient-caps=+dac_override"
    variables = f"-u XDG_RUNTIME_DIR TMPDIR={site.path} PYTHONDONTWRITEBYTECODE=1"
    return f"env {variables} setpriv {user} {capability} {GUNICORN}"


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="this needs root")
@pytest.mark.parametrize("is_roots_volume", [False, True])
def test_root_uses_another_users_site_and_leaves_no_file(site: Site, is_roots_volume: bool) -> None:
    if is_roots_volume:
        (site.path / "data").mkdir()
    site.open(unprivileged_server(site))
    site.wait_ready(1)
    assert site.in_view(COUNT) == 1

    assert site.command(f"print({COUNT})").communicate(timeout=TIMEOUT)[0] == "2\n"
    assert {each.lstat().st_uid for each in (site.path / "data").rglob("*")} == {65534}


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="this needs root")
def test_a_plain_script_of_root_uses_another_users_site_that_has_seeds(site: Site) -> None:
    port = free_port()
    settings = {
        "seeds": f"127.0.0.1:{port}",
        "bind": f"127.0.0.1:{port}-{port + 9}",
        "secret": site.start("microos keygen").communicate(timeout=TIMEOUT)[0].strip(),
    }
    site.open(unprivileged_server(site), **settings)
    site.wait_ready(1)
    assert site.in_view(COUNT) == 1

    code = f"with microos.blocking.open() as node: print({COUNT})"
    assert site.script(code, data_dir="data", **settings).communicate(timeout=TIMEOUT)[0] == "2\n"
    assert {each.lstat().st_uid for each in (site.path / "data").rglob("*")} == {65534}
