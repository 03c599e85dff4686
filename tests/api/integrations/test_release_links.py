"""A reload runs the release behind a symlink, or fails visibly, whoever has started the command."""

import os
import shutil
import signal
import subprocess
from functools import partial
from pathlib import Path

import pytest

import microos
from microos._base.process import platform
from tests.api.integrations.deployments import DJANGO, RUN, SUPERVISED, Deployment
from tests.api.integrations.deployments import site as site
from tests.support.celery_sites import running_site
from tests.support.environments import environment_with
from tests.support.processes import eventually
from tests.support.servers.programs import uwsgi

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.linux("a fork server")]

WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()"

MANAGE = "import django.core.management\ndjango.core.management.execute_from_command_line()"

GUNICORN = "gunicorn mysite.wsgi --workers 2 --bind 127.0.0.1:0"

UVICORN = (
    "uvicorn mysite.wsgi:application --interface wsgi --workers 2 --port 0 "
    "--timeout-worker-healthcheck 60"
)

UWSGI = (
    "uwsgi --module mysite.wsgi --http-socket 127.0.0.1:0 --master --processes 2 --enable-threads "
    f"--need-app --pythonpath {Path(microos.__file__).parents[1]}"
)

COUNT = """
import microos.blocking
with microos.blocking.open(client=True) as node:
    print(node.kv.bucket("visits", int).incr("total", timeout=60))
"""


def start(site: Deployment, command: str) -> subprocess.Popen[bytes]:
    process = site.start(command)
    eventually(lambda: any(each.runner for each in site.processes("runner")), "it has started")
    return process


def reload(site: Deployment, process: subprocess.Popen[bytes]) -> None:
    [old] = [each.runner for each in site.processes("runner") if each.runner]
    process.send_signal(signal.SIGHUP)
    eventually(lambda: process.poll() is not None or site.has_one_new_runner(old), "it reloads")
    assert process.poll() is None


def have_exited(pids: set[int]) -> bool:
    return not any(map(platform.is_running, pids))


def deploy_with_environment(site: Deployment, release: str) -> None:
    """Deploy a release whose name only a library in its own virtual environment knows."""
    site.deploy(release, "from library import RELEASE")
    site.write({"manage.py": MANAGE})
    original = environment_with("microos[cli,django]", "gunicorn").path
    copy = site.root / release / "venv"
    shutil.copytree(original, copy, symlinks=True)
    script = copy / "bin/microos"
    script.write_text(script.read_text().replace(str(original), str(copy)))
    [packages] = copy.glob("lib/*/site-packages")
    (packages / "library.py").write_text(f"RELEASE = {release!r}")


@pytest.mark.parametrize(
    "command",
    [f"env -u PWD {RUN}", f"env PWD=/ {DJANGO}", f"env PWD=$ROOT/one {SUPERVISED}"],
    ids=["unset", "stale", "resolved"],
)
def test_a_reload_follows_current_without_pwd(command: str, site: Deployment) -> None:
    worker = start(site, command)

    for old, new in [("one", "two"), ("two", "three")]:
        site.deploy(new)
        shutil.rmtree(site.root / old)
        reload(site, worker)

        assert site.begin(new)["release"] == new
        site.finish(new)
    assert "node.release_unchanged" not in site.log


@pytest.mark.parametrize(
    "command",
    [
        f"$ROOT/current/venv/bin/{RUN}",
        f"venv/bin/{SUPERVISED}",
        "$ROOT/two/venv/bin/python $ROOT/two/manage.py microos_worker",
    ],
    ids=["run", "supervised", "django"],
)
def test_a_reload_moves_to_the_virtual_environment_of_the_release(
    command: str, site: Deployment
) -> None:
    deploy_with_environment(site, "two")
    worker = start(site, f"env -u PWD {command}")
    site.variables["PATH"] = f"{site.path}/venv/bin:{site.variables['PATH']}"

    for old, new in [("two", "three"), ("three", "four")]:
        agents = {each.pid for each in site.processes("agent")}
        deploy_with_environment(site, new)
        reload(site, worker)

        assert site.begin(new)["release"] == new
        site.finish(new)
        eventually(partial(have_exited, agents), "the agent has moved")
        shutil.rmtree(site.root / old)


@pytest.mark.parametrize("command", [RUN, SUPERVISED])
def test_a_reload_without_a_symlink_stays_in_its_directory(command: str, site: Deployment) -> None:
    site.path.unlink()
    site.path = site.root / "one"
    unrelated = site.root / "latest"
    unrelated.symlink_to(site.root)
    worker = start(site, f"env -u PWD {command}")

    unrelated.unlink()
    unrelated.symlink_to("data")
    with (site.path / "mysite/tasks.py").open("a") as file:
        file.write("RELEASE = 'edited'")
    reload(site, worker)

    assert site.begin("task")["release"] == "edited"
    assert "node.release_unchanged" not in site.log


@pytest.mark.parametrize("command", [DJANGO, RUN, SUPERVISED])
def test_a_reload_that_misses_its_symlink_is_reported(command: str, site: Deployment) -> None:
    site.path.unlink()
    site.path = site.root / "elsewhere/live"
    site.path.parent.mkdir()
    site.path.symlink_to("../one")
    worker = start(site, f"env -u PWD {command}")

    site.path.unlink()
    site.path.symlink_to(shutil.copytree(site.root / "one", site.root / "two"))
    worker.send_signal(signal.SIGHUP)

    site.wait_for_log("node.release_unchanged")
    eventually(lambda: "node.release_unchanged" in site.run("microos doctor; true"), "doctor knows")


def test_current_is_not_followed_if_the_worker_may_belong_to_another_symlink(
    site: Deployment,
) -> None:
    (site.root / "staging").symlink_to("one")
    worker = start(site, f"env -u PWD {RUN}")

    site.deploy("two")
    reload(site, worker)

    assert site.begin("task")["release"] == "one"
    assert "node.release_unchanged" in site.log


def test_a_worker_that_is_told_its_symlink_reloads_the_same_release_in_silence(
    site: Deployment,
) -> None:
    reload(site, start(site, RUN))

    assert "node.release_unchanged" not in site.log


def test_keys_survive_if_the_old_release_is_deleted_before_the_reload(site: Deployment) -> None:
    def count() -> str:
        return site.run("python count.py").split()[-1]

    deploy_with_environment(site, "two")
    worker = start(site, f"env -u PWD $ROOT/current/venv/bin/{RUN}")
    agents = {each.pid for each in site.processes("agent")}

    deploy_with_environment(site, "three")
    site.write({"count.py": COUNT})
    site.variables["PATH"] = f"{site.path}/venv/bin:{site.variables['PATH']}"
    shutil.rmtree(site.root / "two")
    assert count() == "1"
    reload(site, worker)
    eventually(partial(have_exited, agents), "the agent has moved")

    assert site.begin("task")["release"] == "three"
    assert count() == "2"
    assert "Traceback" not in site.log


def test_supervised_workers_outlast_a_missing_release(site: Deployment) -> None:
    supervisor = start(site, f"env -u PWD {SUPERVISED}")

    site.deploy("two")
    shutil.rmtree(site.root / "two")
    supervisor.send_signal(signal.SIGHUP)
    site.wait_for_log(f"cannot reload: {site.root / 'two'}")

    site.deploy("three")
    reload(site, supervisor)
    assert site.begin("task")["release"] == "three"


@pytest.mark.parametrize("options", ["", "--chdir $ROOT/current"])
def test_a_web_server_that_stays_in_the_old_release_warns(options: str, site: Deployment) -> None:
    site.write({"mysite/wsgi.py": WSGI})
    server = start(site, f"env -u PWD gunicorn mysite.wsgi --bind {site.address} {options}")

    site.deploy("two")
    site.write({"mysite/wsgi.py": WSGI})
    reload(site, server)

    assert site.begin("task")["release"] == ("two" if options else "one")
    assert ("node.old_release" in site.log) == (not options)
    if not options:
        eventually(lambda: "node.old_release" in site.run("microos doctor; true"), "doctor knows")
    assert "node.release_unchanged" not in site.log


def uwsgi_case(name: str, options: str, how: str = "HUP"):
    return pytest.param(f"{UWSGI} {options}", how, marks=pytest.mark.srv, id=f"uWSGI {name}")


@pytest.mark.parametrize(
    ("command", "how"),
    [
        pytest.param(GUNICORN, "HUP", id="gunicorn"),
        pytest.param(GUNICORN, "USR2", id="gunicorn USR2"),
        pytest.param(UVICORN, "HUP", id="uvicorn"),
        uwsgi_case("preloading", ""),
        uwsgi_case("lazy-apps", "--lazy-apps"),
        uwsgi_case("lazy", "--lazy"),
        uwsgi_case("chain", "--lazy-apps --touch-chain-reload $ROOT/trigger", "chain"),
        uwsgi_case("workers", "--lazy-apps --touch-workers-reload $ROOT/trigger", "touch"),
        uwsgi_case("FIFO", "--lazy-apps --master-fifo $ROOT/trigger", "chain"),
    ],
)
def test_a_web_server_warns_only_of_a_reload_that_changes_nothing(
    command: str, how: str, site: Deployment
) -> None:
    def workers() -> set[int]:
        return {each.pid for each in site.processes("worker") if each.runner}

    def wait_replaced(old: set[int]) -> None:
        eventually(lambda: len(now := workers()) == 2 and not now & old, "they are replaced")

    def request_reload() -> None:
        # These servers ignore a request while they are busy with the previous one.
        end = {"USR2": "has been promoted", "chain": "chain reloading complete"}.get(how, "")
        old, ended = workers(), site.log.count(end)
        [master] = {int(each.server.split()[0]) for each in site.processes("worker")}
        if how in ("chain", "touch"):
            (site.root / "trigger").write_text("c")
        else:
            os.kill(master, signal.Signals[f"SIG{how}"])
        if how == "USR2":
            eventually(lambda: len(workers()) == 4, "the new master has its workers")
            os.kill(master, signal.SIGTERM)
        wait_replaced(old)
        if end:
            site.wait_for_log(end, ended + 1)

    if command.startswith("uwsgi"):
        command = f"{uwsgi().parent}/{command}"
    site.variables |= environment_with("microos[cli,django]", "gunicorn", "uvicorn").variables
    site.write({"mysite/wsgi.py": WSGI})
    site.path.unlink()
    site.path = site.root / "elsewhere/live"
    site.path.parent.mkdir()
    site.path.symlink_to("../one")
    start(site, f"env -u PWD {command}")
    eventually(lambda: len(workers()) == 2, "both workers have started")

    if not command.endswith("--lazy"):  # There, that looks like a reload.
        recycled = min(workers())
        os.kill(recycled, signal.SIGKILL if "uwsgi" in command else signal.SIGTERM)
        wait_replaced({recycled})
    [runner] = [each.runner for each in site.processes("runner")]
    site.write({"mysite/wsgi.py": f"{WSGI}  # Edited in place."})
    request_reload()
    eventually(lambda: site.has_one_new_runner(runner), "the tasks have the new code")
    assert "node.release_unchanged" not in site.log

    site.path.unlink()
    site.path.symlink_to(shutil.copytree(site.root / "one", site.root / "two"))
    request_reload()

    assert "node.release_unchanged" in site.log
    eventually(lambda: "node.release_unchanged" in site.run("microos doctor; true"), "doctor knows")


def test_new_code_that_loads_after_the_old_master_has_exited_is_no_alarm(site: Deployment) -> None:
    site.write({"mysite/wsgi.py": WSGI})
    site.path.unlink()
    site.path = site.root / "one"
    old = start(site, f"env -u PWD {GUNICORN.replace('--workers 2', '--workers 1')}")
    [worker] = site.processes("worker")
    master = int(worker.server.split()[0])
    slow_import = (
        "import os, time\nprint('importing', flush=True)\n"
        f"while os.path.exists('/proc/{master}'): time.sleep(0.05)\n"
    )
    site.write({"mysite/wsgi.py": slow_import + WSGI})

    os.kill(master, signal.SIGUSR2)
    site.wait_for_log("importing")
    os.kill(master, signal.SIGTERM)
    old.wait()

    eventually(lambda: any(each.runner for each in site.processes("worker")), "it has loaded")
    assert "node.release_unchanged" not in site.log


@pytest.mark.parametrize("is_same", [True, False], ids=["moved", "unrelated"])
def test_only_the_same_celery_application_is_told_that_it_has_left_its_data(
    is_same: bool, tmp_path: Path
) -> None:
    def source(*names: str) -> str:
        return "".join(f"@app.task\ndef {name}(): pass\n" for name in ("debug_task", *names))

    names = ["ship", "new"] if is_same else ["edit"]
    (tmp_path / "1").mkdir()
    (tmp_path / "2").mkdir()
    with (
        running_site(tmp_path / "1", source("ship")) as first,
        running_site(tmp_path / "2", source(*names)) as second,
    ):
        first.start_worker()
        second.start_worker()

        assert ("node.data_dir_changed" in second.log) == is_same


@pytest.mark.parametrize("command", [RUN, DJANGO])
def test_a_reload_follows_current_if_it_has_moved_during_the_first_startup(
    command: str, site: Deployment
) -> None:
    site.deploy("two")
    script = f"cd -P $ROOT/one; sleep 0.1; ln -sfn two $ROOT/current; exec {command}"
    worker = start(site, f"sh -c '{script}'")
    site.wait_for_log(str(site.root / "one"))

    reload(site, worker)

    assert site.begin("task")["release"] == "two"
    site.wait_for_log(str(site.root / "two"))
