"""`def` tasks in real child processes, and in threads."""

import logging
import os
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import microos
import microos.aio
from microos import RemoteError, Service, Settings, SettingsError, blocking, testing
from microos._base import limits
from microos._base.process import platform
from microos._kernel.execution.current_node import lazy_nodes
from microos._kernel.net.local import WORKERS_DIRECTORY
from tests.support.processes import Processes, eventually
from tests.support.shedding import Shedding
from tests.unit.task import jobs

pytestmark = [pytest.mark.proc, pytest.mark.slow]

# Only the children use this node. Here, `current_node()` would open it in unrelated tests.
del lazy_nodes[jobs.node]

PATIENCE = 60.0
ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def _waive_data_dir(monkeypatch: pytest.MonkeyPatch) -> None:
    """The scripts run outside the test runner, whose waiver they don't inherit."""
    monkeypatch.setenv("MICROOS_KV__REQUIRE_DATA_DIR", "false")


def started(folder: Path) -> list[list[int]]:
    """Return the process IDs of each attempt's child and of its subprocess."""
    path = folder / "pids"
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return [[*map(int, line.split())] for line in lines]


def wait_gone(pids: list[int]) -> None:
    def are_gone() -> bool:
        return all(each is None or each.is_zombie for each in map(platform.process_info, pids))

    eventually(are_gone, f"the processes {pids} have exited")


@contextmanager
def worker(**task: Any) -> Iterator[blocking.Node]:
    settings = Settings.local(task={"processes": 1, **task})
    with blocking.open(jobs.service, settings=settings, middleware=[jobs.shout]) as node:
        yield node


def test_a_child_has_the_node_resources_middleware_and_telemetry_of_its_parent(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with worker() as node:
        handle = node.tasks.enqueue(jobs.use_node, "k", id="quiet")
        assert handle.result(timeout=PATIENCE) == "QUIET"
        child = node.kv.bucket("jobs", int).get("k")
        assert child is not None
        assert child != os.getpid()
        spans = node.traces.read(handle.details().trace).spans
        assert {"jobs.use_node", "inside"} <= {span.name for span in spans}
        assert node.metrics.cluster("jobs_visits").value == 1
        assert len(node.discovery.instances("jobs")) == 1

        failed = node.tasks.enqueue(jobs.raise_error)
        with pytest.raises(RemoteError, match="OddError: code 7"):
            failed.result(timeout=PATIENCE)
        assert "in raise_error" in failed.details().traceback
        with pytest.raises(RemoteError, match=r"after=\[handle\]"):
            node.tasks.enqueue(jobs.wait_for_another).result(timeout=PATIENCE)

    assert platform.process_info(child) is None
    assert [each.getMessage() for each in caplog.records if each.name == "jobs"] == ["stored k"]
    kind, _, frames = next(each.exc_info for each in caplog.records if each.exc_info)
    assert kind is jobs.OddError
    assert traceback.extract_tb(frames)[-1].name == "raise_error"


def test_a_child_frees_the_variables_of_a_failed_task_without_the_collector() -> None:
    with worker() as node:
        with pytest.raises(RemoteError, match="a bad row"):
            node.tasks.enqueue(jobs.fail_with_a_document).result(timeout=PATIENCE)

        assert node.tasks.enqueue(jobs.count_documents).result(timeout=PATIENCE) == (0, False)


def test_a_child_keeps_the_process_record_of_its_parent_locked(tmp_path: Path) -> None:
    settings = Settings.local(data_dir=tmp_path, task={"processes": 1})
    with blocking.open(jobs.service, settings=settings) as node:
        (record,) = (tmp_path / WORKERS_DIRECTORY).iterdir()

        handle = node.tasks.enqueue(jobs.has_open, str(record))

        # The lock lasts for as long as any process has the inherited descriptor open.
        assert handle.result(timeout=PATIENCE)


ON_A_TERMINAL = f"""
import fcntl, os, termios
from microos import blocking
from tests.unit.task import jobs

_, terminal = os.openpty()
fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
assert jobs.session_and_terminal() == (os.getpid(), True)

with blocking.open(jobs.service) as node:
    found = node.tasks.enqueue(jobs.session_and_terminal).result(timeout={PATIENCE})
assert found == (os.getpid(), False), found
"""


def test_a_child_shares_the_session_of_its_parent_but_not_its_terminal() -> None:
    """A session of its own could get as much CPU time as the web server with all its workers."""
    command = [sys.executable, "-c", ON_A_TERMINAL]

    subprocess.run(command, cwd=ROOT, start_new_session=True, check=True, timeout=2 * PATIENCE)


@pytest.mark.guarantee("background-tasks", "Isolation")
def test_a_crash_a_hang_or_a_leak_costs_only_its_own_child(tmp_path: Path) -> None:
    with worker(max_memory_per_child=200 * limits.MIB, max_tasks_per_child=3) as node:
        crashed = node.tasks.enqueue(jobs.crash)
        with pytest.raises(RemoteError, match=r"crashed 2 times.*signal 6"):
            crashed.result(timeout=PATIENCE)

        # Starting the child takes longer than the timeout, which must not count.
        with pytest.raises(RemoteError, match=r"timed out after 0\.5 s and was killed"):
            node.tasks.enqueue(jobs.hold_gil, str(tmp_path)).result(timeout=PATIENCE)
        hanging = node.tasks.enqueue(jobs.hang_until, str(tmp_path), 9)
        eventually(lambda: hanging.status().progress == 0.5, "the task has reported its progress")
        assert hanging.status().progress_data == {"rows": 3}
        assert hanging.cancel()
        timed_out, cancelled = started(tmp_path)
        wait_gone([*timed_out, *cancelled])

        sizes = [200 * limits.MIB, 0, 0, 0, 0]
        pids = [node.tasks.enqueue(jobs.leak, size).result(timeout=PATIENCE) for size in sizes]
        assert [pids.index(pid) for pid in pids] == [0, 1, 1, 1, 4]
        checks = {each.check for each in node.monitor.findings()}
        assert not {check for check in checks if check.startswith(("node_", "service_"))}


def test_a_cancelled_task_gets_only_a_moment_to_clean_up(tmp_path: Path) -> None:
    with worker() as node:
        handle = node.tasks.enqueue(jobs.clean_up, str(tmp_path))
        (pids,) = eventually(lambda: started(tmp_path), "the task has started")

        handle.cancel()

        wait_gone(pids)
        assert (tmp_path / "cleaned").exists()


def test_a_function_that_has_returned_succeeds_even_if_its_child_is_then_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos.task._children.process_pool.ENCODING_TIMEOUT", 0.1)
    with worker() as node:
        handle = node.tasks.enqueue(jobs.return_to_slow_middleware)

        eventually(lambda: handle.status().state == "succeeded", "the task has succeeded")
        assert handle.status().attempts == 1


@pytest.mark.guarantee("background-tasks", "Isolation")
@pytest.mark.linux("the kernel's signal to a child whose parent has died")
def test_a_task_survives_the_death_of_its_child_its_worker_and_the_leader(tmp_path: Path) -> None:
    with Processes(tmp_path) as processes:
        daemons = processes.form(3)
        seeds = [daemon.address for daemon in daemons]
        command = [
            str(Path(sys.executable).with_name("microos")),
            "run",
            "tests.unit.task.jobs:service",
        ]
        variables = {"MICROOS_SEEDS": ",".join(seeds), "MICROOS_CLUSTER": processes.cluster}
        variables |= {"MICROOS_SYNC__TTL": "6"}
        workers: list[subprocess.Popen[bytes]] = []

        def start_worker() -> None:
            environment = os.environ | variables
            workers.append(subprocess.Popen([*command, "--client"], cwd=ROOT, env=environment))

        def wait_started(count: int) -> list[int]:
            eventually(lambda: len(started(tmp_path)) >= count, f"attempt {count} has started")
            return started(tmp_path)[count - 1]

        settings = Settings.local(cluster=processes.cluster)
        try:
            with blocking.open(seeds=seeds, settings=settings, client=True) as node:
                start_worker()
                handle = node.tasks.enqueue(jobs.hang_until, str(tmp_path), 3, timeout=PATIENCE)
                os.kill(wait_started(1)[0], signal.SIGKILL)
                wait_gone(wait_started(1))

                orphans = wait_started(2)
                eventually(lambda: handle.status().progress == 0.5, "the child holds the GIL")
                workers[0].kill()
                wait_gone(orphans)
                leader = node.statistics().leader
                next(daemon for daemon in daemons if daemon.name == leader).kill()
                start_worker()

                assert handle.result(timeout=PATIENCE) == 3
                outcomes = [each.outcome for each in handle.details().history]
                assert outcomes == ["crashed", "interrupted", "succeeded"]
                workers[1].terminate()
                assert workers[1].wait(PATIENCE) == 0
                wait_gone(wait_started(3))
        finally:
            for each in workers:
                each.kill()
                each.wait()


def test_a_closure_is_rejected_at_startup_unless_it_runs_in_a_thread() -> None:
    service = Service("jobs")

    @service.task
    def closure() -> int:
        return os.getpid()

    with pytest.raises(SettingsError, match=r'jobs\.closure: .*executor="thread"'):
        blocking.open(service).__enter__()
    with testing.nodes(1, service, settings=Settings.local(task={"executor": "thread"})) as (node,):
        assert node.tasks.enqueue(closure).result(timeout=PATIENCE) == os.getpid()


SCRIPT = """
import asyncio, os, microos.aio
service = microos.Service("script")

@service.lifespan
async def name():
    yield __name__

@service.task
def where() -> str:
    return name.get()

async def main():
    async with microos.aio.open(service) as node:
        print(await (await node.tasks.enqueue(where)).result())

if {condition}:
    asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("condition", "expected"),
    [('__name__ == "__main__"', "__mp_main__"), ("True", "would run the whole script again")],
)
def test_a_script_can_define_tasks_if_it_is_safe_to_import(
    tmp_path: Path, condition: str, expected: str
) -> None:
    (tmp_path / "script.py").write_text(SCRIPT.format(condition=condition), encoding="utf-8")

    ended = subprocess.run(
        [sys.executable, "script.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )

    assert expected in ended.stdout + ended.stderr


LAZY_APPLICATION = """
from concurrent.futures import ThreadPoolExecutor
import microos.blocking

service = microos.Service("app")
node = microos.blocking.lazy(service)

@service.lifespan
def opened_by():
    yield node.id

@service.task(attempts=1)
def count_nodes() -> int:
    with ThreadPoolExecutor() as pool:
        in_thread = pool.submit(microos.blocking.current_node).result()
    return len({node.id, opened_by.get(), in_thread.id})

audit = microos.Service("audit")
other_node = microos.blocking.lazy(audit, settings=microos.Settings.local())

@audit.lifespan
def announce():
    yield
    print("the other node has stopped")

@service.task(attempts=1)
def use_other_node() -> None:
    other_node.wait_ready()
"""


def run_lazy_application(folder: Path, task: str, on_import: str = "") -> str:
    """Run one task of `LAZY_APPLICATION`, and return all that was printed."""
    (folder / "app.py").write_text(LAZY_APPLICATION + on_import, encoding="utf-8")
    program = f"import app; print(app.node.tasks.enqueue(app.{task}).result(timeout={PATIENCE}))"
    ended = subprocess.run(
        [sys.executable, "-c", program],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=2 * PATIENCE,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.parametrize("on_import", ["", "node.wait_ready()"], ids=["in a hook", "on import"])
def test_a_child_has_one_current_node_however_early_it_uses_its_lazy_one(
    tmp_path: Path, on_import: str
) -> None:
    assert run_lazy_application(tmp_path, "count_nodes", on_import) == "1\n"


IS_FORKED = """
imported_in = os.getpid()

@service.task
def is_forked() -> bool:
    return os.getpid() != imported_in
"""


@pytest.mark.linux("a fork server")
@pytest.mark.parametrize(
    ("on_import", "is_forked"),
    [
        ("log = open('log', 'a'); socket.setdefaulttimeout(30)", True),
        ("import microos.log; microos.log.setup(file='log', console=False)", True),
        ("threading.Thread(target=threading.Event().wait, daemon=True).start()", False),
        ("connections = socket.socketpair()", False),
    ],
    ids=["log file", "log.setup", "thread", "connection"],
)
def test_children_are_forked_only_if_that_is_safe(
    tmp_path: Path, on_import: str, is_forked: bool
) -> None:
    code = f"import os, socket, threading\n{on_import}{IS_FORKED}"

    assert run_lazy_application(tmp_path, "is_forked", code) == f"{is_forked}\n"


def test_a_child_closes_the_lazy_nodes_that_its_tasks_have_opened(tmp_path: Path) -> None:
    assert "the other node has stopped" in run_lazy_application(tmp_path, "use_other_node")


def test_a_child_that_cannot_start_costs_its_task_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with worker() as node:
        (tmp_path / "tests.py").write_text("raise OSError('half deployed')", encoding="utf-8")
        monkeypatch.syspath_prepend(tmp_path)
        handle = node.tasks.enqueue(jobs.leak, 0)

        eventually(lambda: handle.status().error, "the child fails")
        status = handle.status()
        assert "cannot start a child process: OSError: half deployed" in status.error
        assert status.crashes == 0
        (finding,) = (
            each for each in node.monitor.findings(test_network=True) if each.kind == "task"
        )
        assert (finding.check, finding.subject) == ("task_backlog", "jobs.leak")
        assert "couldn't start a child process" in finding.problem
        assert "tests.py" in handle.details().traceback

        monkeypatch.undo()
        handle.reschedule()
        handle.result(timeout=PATIENCE)
        assert handle.status().attempts == 1
        assert not [
            each for each in node.monitor.findings(test_network=True) if each.kind == "task"
        ]


def test_a_thread_that_overruns_is_reported_and_its_late_success_counts(
    caplog: pytest.LogCaptureFixture,
) -> None:
    service = Service("jobs")
    may_finish = threading.Event()

    @service.task(timeout=0.05, executor="thread")
    def slow() -> int:
        may_finish.wait(PATIENCE)
        blocking.current_node().kv.bucket("jobs").put("late", 1)
        return microos.current_task().attempt

    with blocking.open(service) as node:
        handle = node.tasks.enqueue(slow)
        eventually(lambda: "exceeded its timeout" in handle.status().error, "the task is overdue")
        assert "task_overdue" in {each.check for each in node.monitor.findings()}
        may_finish.set()

        assert handle.result(timeout=PATIENCE) == 1
    errors = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert [each.split()[0] for each in errors] == ["task.attempt_overdue"]


def test_the_steps_and_compensations_of_a_child_survive_its_crash(tmp_path: Path) -> None:
    with worker() as node:
        with pytest.raises(RemoteError, match="crashed 2 times"):
            node.tasks.enqueue(jobs.crash_after_steps, str(tmp_path)).result(timeout=PATIENCE)
        (compensation,) = node.tasks.search(jobs.undo)
        node.tasks.get(compensation.id).result(timeout=PATIENCE)

    assert sorted((tmp_path / "runs").read_text().split()) == ["a", "b", "resumed", "undo"]


def test_a_rejection_survives_the_crash_of_a_child_but_not_a_manual_retry(tmp_path: Path) -> None:
    with worker() as node:
        handle = node.tasks.enqueue(jobs.crash_after_rejection, str(tmp_path))
        for runs in (1, 2):
            if runs == 2:
                assert handle.retry()
            with pytest.raises(RemoteError, match="sold out"):
                handle.result(timeout=PATIENCE)

            assert handle.status().has_declared_error
            assert handle.details().error_fields == {"floors": [1, 2]}
            assert (tmp_path / "runs").read_text().split() == ["suite"] * runs


def test_an_exception_or_a_timeout_in_a_child_is_retried_only_if_it_is_listed() -> None:
    with worker() as node:
        for handle, problem in [
            (node.tasks.enqueue(jobs.fail_differently, hangs=False), "KeyError"),
            (node.tasks.enqueue(jobs.fail_differently, hangs=True), "timed out"),
            (node.tasks.enqueue(jobs.always_time_out), "timed out"),
        ]:
            with pytest.raises(RemoteError, match=problem):
                handle.result(timeout=PATIENCE)
            assert handle.status().attempts == 2


def test_a_child_waits_when_its_call_is_shed(monkeypatch: pytest.MonkeyPatch) -> None:
    shedding = Shedding(monkeypatch, "printer.render")
    printer = Service("printer")

    @printer.rpc
    def render() -> int:
        return 1

    with blocking.open(jobs.service, printer, settings=Settings.local()) as node:
        handle = node.tasks.enqueue(jobs.call_printer)
        eventually(lambda: shedding.counts["printer.render"] > 1, "the call has been repeated")
        shedding.full.clear()

        assert handle.result(timeout=PATIENCE) == 1
