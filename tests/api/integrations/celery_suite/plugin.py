"""A pytest plugin that runs Celery's integration tests with our worker in place of its own.

The tests themselves are unchanged, and their tasks still leave their traces in Redis.
"""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from celery.contrib.testing import manager, worker

import microos
from microos.integrations._frameworks import process_node
from tests.support.processes import eventually

IS_BRIDGED = os.environ["TEST_BROKER"] == "microos://"

TEST_TIMEOUT = 300
"""Seconds after which a test fails. Some wait for a result without a timeout."""


class ResultBackendURL(str):
    """Many tests skip themselves unless the URL says that Redis is running."""

    __slots__ = ()

    def startswith(self, prefix: Any, *bounds: Any) -> bool:
        is_asked_by_test = sys._getframe(1).f_globals["__name__"].startswith("t.integration.")
        return ("redis://" if is_asked_by_test else str(self)).startswith(prefix, *bounds)


@contextmanager
def start_worker(app: Any, **_: Any) -> Iterator[None]:
    """Wait for the worker, which `run.py` has started."""
    os.environ["MICROOS_SEEDS"] = os.environ["WORKER_ADDRESS"]  # A test ignores an inherited one.
    app.finalize()
    eventually(lambda: app.control.inspect(timeout=0.1).ping(), "a worker responds", timeout=60.0)
    # Starting the first child can take longer than some tests wait.
    app.send_task("t.integration.tasks.add", (1, 1)).get(timeout=60.0)
    yield


def wait_until_idle(_: object) -> None:
    """Do what Celery's manager does with the remote commands `purge` and `active`."""
    tasks = process_node().tasks

    def is_idle() -> bool:
        waiting = [*tasks.search(state="queued"), *tasks.search(state="scheduled")]
        for task in waiting:
            with suppress(microos.RejectedError):
                tasks.get(task.id).cancel()
        return not waiting and not tasks.search(state="running")

    eventually(is_idle, "the worker is idle")


if IS_BRIDGED:
    worker.start_worker = start_worker
    manager.Manager.wait_until_idle = wait_until_idle


@pytest.fixture(autouse=True)
def _prepare(celery_session_worker: None, celery_app: Any) -> Iterator[None]:
    if IS_BRIDGED:
        celery_app.conf.result_backend = ResultBackendURL(celery_app.conf.result_backend)
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"timed out after {TEST_TIMEOUT} s"))
    signal.alarm(TEST_TIMEOUT)
    yield
    signal.alarm(0)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", default="0/1", help="I/N runs every Nth test, from index I")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    index, count = map(int, config.getoption("--shard").split("/"))
    items[:] = items[index::count]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record the outcome of each phase and subtest, for `run.py` to combine."""
    with open(os.environ["OUTCOMES"], "a") as outcomes:
        outcomes.write(f"{report.outcome} {report.nodeid.partition('::')[2]}\n")
