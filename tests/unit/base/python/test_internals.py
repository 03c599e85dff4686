"""When Python or a library changes the internals on which we rely, we say so."""

import asyncio
import atexit
import subprocess
import sys
from multiprocessing import spawn, util
from types import SimpleNamespace
from unittest.mock import Mock

import prometheus_client
import pytest

from microos._base.python.internals import run_exit_hooks
from microos._base.telemetry.metric_registry import prometheus_client_collectors
from microos._cli import supervisor
from microos._hosting.companions import runner_user as runner
from microos._kernel.execution.portal.executor_jobs import ExecutorJobs
from microos.http._requests import _translate_cookies


@pytest.mark.parametrize("change", ["removed", "unused"])
def test_supervisor_refuses_to_start_if_it_cannot_pass_the_safe_path_flag(
    change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(util, "_args_from_interpreter_flags", list)
    if change == "removed":
        monkeypatch.delattr(subprocess, "_args_from_interpreter_flags")
    else:
        monkeypatch.setattr(spawn, "get_command_line", lambda: ["python", "-c", "pass"])

    with pytest.raises(RuntimeError, match=r"multiprocessing.*upgrade microos"):
        supervisor._start_children_with_safe_path()


def test_worker_refuses_to_run_without_the_safe_path_flag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "sys", Mock(flags=Mock(safe_path=False)))

    with pytest.raises(RuntimeError, match="planted"):
        supervisor._run_worker(Mock(), Mock(), None)


def test_change_in_atexit_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(atexit, "_run_exitfuncs")

    with pytest.warns(RuntimeWarning, match="exit hooks are skipped"):
        run_exit_hooks()


def test_change_in_importlib_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(runner.__spec__, "_initializing")
    monkeypatch.setattr(sys, "argv", ["gunicorn"])

    with pytest.warns(RuntimeWarning, match="_initializing"):
        runner._served_modules(uses_django=False)


def test_change_in_prometheus_client_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(prometheus_client.REGISTRY, "_collector_to_names")

    with pytest.warns(RuntimeWarning, match="_collector_to_names"):
        assert prometheus_client_collectors(counts=False) == [prometheus_client.REGISTRY]


def test_change_in_urllib3_is_reported() -> None:
    response = SimpleNamespace(headers={"Set-Cookie": "a=1"}, raw=object())

    with pytest.warns(RuntimeWarning, match="_original_response"):
        _translate_cookies(response, Mock())


@pytest.mark.parametrize(
    ("function", "replacement", "name"),
    [
        ("wrap_future", lambda job, loop: loop.create_future(), "_callbacks"),
        ("all_tasks", lambda loop: [object()], "_fut_waiter"),
    ],
)
def test_change_in_asyncio_is_reported(
    function: str, replacement: object, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asyncio, function, replacement)

    with asyncio.Runner() as loops, pytest.warns(RuntimeWarning, match=name):
        ExecutorJobs(Mock()).add_child_task_jobs(loops.get_loop())
