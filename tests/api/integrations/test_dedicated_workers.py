"""Dedicated workers, which hold their application once, and reload on SIGHUP as servers do."""

import os
import pty
import signal

import pytest

from microos._base.process import platform
from microos._hosting.workers.siblings import live_processes
from tests.api.integrations.deployments import (
    DJANGO,
    RUN,
    SUPERVISED,
    Deployment,
)
from tests.api.integrations.deployments import site as site
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.linux("a fork server")]


LINGERING = """
import atexit

def linger():
    if os.getpid() == imported_in and (ROOT / "linger").exists():
        print("lingering")
        while (ROOT / "linger").exists():
            time.sleep(0.05)
"""

NATIVE_THREAD = """
import ctypes
libc, thread = ctypes.CDLL(None), ctypes.c_void_p()
libc.pthread_create(ctypes.byref(thread), None, libc.pause, None)
libc.pthread_setname_np(thread, b"{}")
"""


@pytest.mark.parametrize("command", [DJANGO, RUN])
def test_tasks_share_the_workers_application_even_after_a_crash(
    command: str, site: Deployment
) -> None:
    worker = site.start_worker(command)
    assert site.begin("first")["imported_in"] == worker.pid

    os.kill(site.processes("runner")[0].pid, signal.SIGKILL)

    eventually(lambda: len(site.attempts("first")) == 2, "it starts over")
    assert site.attempts("first")[1]["imported_in"] == worker.pid
    assert "imported_again" not in site.log
    assert "children_spawned" not in site.log


@pytest.mark.parametrize("command", [DJANGO, RUN, SUPERVISED])
def test_sighup_to_the_group_loads_the_next_release_while_tasks_continue(
    command: str, site: Deployment
) -> None:
    site.variables["MICROOS_SHUTDOWN__GRACE_PERIOD"] = "0.5"
    worker = site.start_worker(command)
    site.begin("long")

    for release in ("two", "three"):
        [old] = [each.runner for each in site.processes("runner") if each.runner]
        site.deploy(release)
        (site.root / "shop.log").rename(site.root / f"before-{release}.log")
        os.killpg(worker.pid, signal.SIGHUP)
        eventually(lambda old=old: site.has_one_new_runner(old), "it has reloaded")  # type: ignore[misc]

        assert site.begin(release)["release"] == release
        site.finish(release)
        assert f"finished {release}" in (site.root / "shop.log").read_text()

    site.finish("long")
    site.stop(worker)
    assert worker.returncode == 0
    assert not live_processes(site.root / "data")
    assert "Traceback" not in site.log
    assert "Warning" not in site.log


@pytest.mark.parametrize(
    ("signals", "outcome"),
    [
        ("SIGINT SIGHUP", "stops"),
        ("SIGTERM SIGINT", "aborts"),
        ("SIGTERM terminal", "stops"),
        ("SIGHUP SIGHUP", "reloads"),
        ("SIGHUP SIGTERM SIGHUP", "stops"),
        ("SIGHUP SIGINT SIGTERM", "aborts"),
        ("SIGHUP terminal", "stops"),
    ],
)
@pytest.mark.parametrize("command", [DJANGO, RUN])
def test_the_same_signals_have_the_same_outcome(
    command: str, signals: str, outcome: str, site: Deployment
) -> None:
    site.variables["MICROOS_SHUTDOWN__GRACE_PERIOD"] = "300"
    first, *later = signals.split()
    emulator, terminal = pty.openpty()
    with open(emulator, "rb") as window, open(terminal, "rb"):
        worker = site.start(f"{command} < {os.ttyname(terminal)}")
        [runner] = eventually(
            lambda: [each.runner for each in site.processes("runner") if each.runner],
            "it has started",
        )
        site.begin("slow", "in_thread")  # The node can't close gracefully before this finishes.

        worker.send_signal(signal.Signals[first])
        eventually(lambda: site.processes("worker")[0].phase == "stopping", "the node is closing")
        for name in later:
            if name == "terminal":
                window.close()
            worker.send_signal(signal.SIGHUP if name == "terminal" else signal.Signals[name])

        if outcome == "aborts":
            assert worker.wait(TIMEOUT) >= 0
            return
        site.finish("slow")
        if outcome == "reloads":
            eventually(lambda: site.has_one_new_runner(runner), "it has reloaded")
            assert worker.poll() is None
        else:
            assert worker.wait(TIMEOUT) == 0
            assert not live_processes(site.root / "data")


@pytest.mark.parametrize("moment", ["atexit.register(linger)", "linger()"], ids=["exit", "import"])
@pytest.mark.parametrize("command", [DJANGO, RUN])
def test_sigterm_between_two_releases_still_waits_for_the_tasks(
    command: str, moment: str, site: Deployment
) -> None:
    site.deploy("two", LINGERING + moment)
    worker = site.start_worker(command)
    site.begin("task")
    (site.root / "linger").touch()
    worker.send_signal(signal.SIGHUP)
    site.wait_for_log("lingering")

    worker.terminate()
    (site.root / "linger").unlink()

    # A container ends with its first process, and would take the task and the agent along.
    def is_waiting() -> bool:
        assert worker.poll() is None
        return [each.phase for each in site.processes("worker")] == ["dismissing"]

    eventually(is_waiting, "the worker waits for its task")
    site.finish("task")
    assert worker.wait(TIMEOUT) == 0
    assert not live_processes(site.root / "data")


def test_a_reload_leaves_no_zombies_to_a_containers_first_process(site: Deployment) -> None:
    site.deploy("two", "import ctypes\nctypes.CDLL(None).prctl(36, 1)  # It adopts orphans.")
    worker = site.start_worker(RUN)
    site.begin("task")
    [runner] = site.processes("runner")
    old = [runner.pid, *(each.pid for each in platform.child_processes(runner.pid))]

    worker.send_signal(signal.SIGHUP)
    site.finish("task")

    eventually(lambda: not any(map(platform.process_info, old)), "they have been collected")


def test_a_worker_that_uses_its_node_on_import_says_so(site: Deployment) -> None:
    site.deploy("two", "from microos.integrations.django import node\nnode.wait_ready()")

    site.start_worker(DJANGO)

    for event in ("task.imported_again", "task.children_spawned"):
        site.wait_for_log(f'{event} reason="importing the application opens a node"')


def test_the_allocator_of_pyarrow_does_not_prevent_forking(site: Deployment) -> None:
    site.deploy("two", NATIVE_THREAD.format("jemalloc_bg_thd"))

    worker = site.start_worker(RUN)

    assert site.begin("task")["imported_in"] == worker.pid


def test_a_killed_worker_takes_its_tasks_along(site: Deployment) -> None:
    site.variables["MICROOS_SHUTDOWN__GRACE_PERIOD"] = "300"
    worker = site.start_worker(DJANGO)
    site.begin("task")

    worker.kill()

    eventually(lambda: not site.processes("runner"), "the runner and its children are gone")


@pytest.mark.parametrize("command", [DJANGO, RUN])
def test_a_broken_release_fails_the_command_but_lets_its_tasks_finish(
    command: str, site: Deployment
) -> None:
    worker = site.start_worker(command)
    site.begin("task")
    site.deploy("two", "raise RuntimeError('broken')")

    worker.send_signal(signal.SIGHUP)

    assert worker.wait(TIMEOUT) != 0
    site.finish("task")


def test_supervised_workers_outlast_a_broken_release(site: Deployment) -> None:
    supervisor = site.start_worker(SUPERVISED)
    [old] = site.processes("worker")

    site.deploy("two", "raise RuntimeError('broken')")
    supervisor.send_signal(signal.SIGHUP)
    site.wait_for_log("worker.exited")

    assert [each.pid for each in site.processes("worker")] == [old.pid]
    site.deploy("three")
    supervisor.send_signal(signal.SIGHUP)
    eventually(lambda: platform.process_info(old.pid) is None, "the old worker has exited")


@pytest.mark.parametrize("command", [DJANGO, RUN, SUPERVISED])
def test_closing_the_terminal_stops_a_worker(command: str, site: Deployment) -> None:
    emulator, terminal = pty.openpty()
    worker = site.start(f"{command} < {os.ttyname(terminal)}")
    eventually(lambda: site.processes("runner"), "it has started")

    os.close(terminal)
    os.close(emulator)
    worker.send_signal(signal.SIGHUP)

    assert worker.wait(TIMEOUT) == 0


@pytest.mark.parametrize(
    ("code", "cause"),
    [
        (
            "from threading import Thread\n"
            "Thread(None, time.sleep, 'poller', [999], daemon=True).start()",
            "poller",
        ),
        ("prices = open(__file__)", "tasks.py"),
        (NATIVE_THREAD.format("grpc_global_tim"), "grpc_global_tim"),
    ],
)
def test_an_obstacle_to_forking_is_a_warning_that_names_it(
    code: str, cause: str, site: Deployment
) -> None:
    site.deploy("two", code)
    worker = site.start_worker(RUN)

    assert site.begin("task")["imported_in"] != worker.pid

    for event in ("task.imported_again", "task.children_spawned"):
        site.wait_for_log(event)
        [line] = [each for each in site.log.splitlines() if event in each]
        assert "warning" in line.lower()
        assert cause in line
