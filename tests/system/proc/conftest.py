"""Fixtures for clusters of real processes, whose logs are attached to failure reports."""

from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from tests.support.processes import Process, Processes


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Processes]:
    """An empty cluster for one test."""
    with Processes(tmp_path) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    """Five running nodes, shared by the tests of a module. The first three are the seeds."""
    with Processes(tmp_path_factory.mktemp("shared_cluster")) as nodes:
        nodes.form(5, seeds=3, services=True)
        yield nodes


@pytest.fixture
def cluster(shared_cluster: Processes) -> Processes:
    """The shared cluster, after restarting any nodes that an earlier test killed."""
    for node in shared_cluster.all:
        if not node.is_running:
            node.start()
    shared_cluster.wait_until_formed()
    return shared_cluster


@pytest.fixture(scope="module")
def single_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Process]:
    """A single-node cluster, shared by the tests of a module."""
    with Processes(tmp_path_factory.mktemp("single_node")) as nodes:
        yield nodes.form(1)[0]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the nodes' logs to the report of a failed test."""
    report = yield
    if report.failed:
        for value in getattr(item, "funcargs", {}).values():
            if isinstance(value, Processes):
                report.sections.append(("logs of the nodes", value.tails()))
            elif isinstance(value, Process):
                report.sections.append((f"log of {value.name}", value.log_text()[-8000:]))
    return report
