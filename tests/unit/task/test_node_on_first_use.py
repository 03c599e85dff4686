"""A child process opens its node only when a task needs it, and loses nothing until then."""

import logging
from collections.abc import Iterator

import pytest

from microos import RemoteError, Settings, blocking
from microos._kernel.execution.current_node import lazy_nodes
from tests.support.processes import eventually
from tests.unit.task import plain_jobs

pytestmark = [pytest.mark.proc, pytest.mark.slow]

# Only the children use this node. Here, `current_node()` would open it in unrelated tests.
del lazy_nodes[plain_jobs.node]

PATIENCE = 60.0


@pytest.fixture
def node() -> Iterator[blocking.Node]:
    with blocking.open(plain_jobs.service, settings=Settings.local(task={"processes": 1})) as node:
        yield node


def test_the_parent_reports_the_spans_and_durations_of_a_child(node: blocking.Node) -> None:
    assert node.tasks.enqueue(plain_jobs.divide, 1).result(timeout=PATIENCE) == 1
    failed = node.tasks.enqueue(plain_jobs.divide, 0)
    with pytest.raises(RemoteError, match="ZeroDivisionError"):
        failed.result(timeout=PATIENCE)

    spans = node.traces.read(failed.details().trace).spans
    (attempt,) = [span for span in spans if (span.kind, span.name) == ("handler", "plain.divide")]
    (inside,) = [span for span in spans if span.name == "inside"]
    assert (inside.parent, inside.fields, inside.node) == (attempt.id, {"by": 0}, node.name)
    assert "in divide" in attempt.traceback
    families = {each.name: each for each in node.metrics.collect()}
    labels = {each.labels for each in families["microos_handler_duration_seconds"].samples}
    assert {("plain.divide", "ok", ""), ("plain.divide", "failed", "RemoteError")} <= labels
    assert len(node.members()) == 1


def test_progress_and_log_levels_need_no_node(node: blocking.Node) -> None:
    handle = node.tasks.enqueue(plain_jobs.wait_for_debug_level)
    eventually(lambda: handle.status().progress == 0.5, "the task has reported its progress")

    node.logs.set_level("plain", "debug")

    handle.result(timeout=PATIENCE)
    assert len(node.members()) == 1


def test_an_override_ends_in_a_child_that_was_started_during_it(node: blocking.Node) -> None:
    node.logs.set_level("plain", "debug")
    eventually(lambda: plain_jobs.log_level() == logging.DEBUG, "the override has begun")
    assert node.tasks.enqueue(plain_jobs.log_level).result(timeout=PATIENCE) == logging.DEBUG

    node.logs.set_level("plain", "")

    eventually(lambda: plain_jobs.log_level() == logging.NOTSET, "the override has ended")
    assert node.tasks.enqueue(plain_jobs.log_level).result(timeout=PATIENCE) == logging.NOTSET


@pytest.mark.parametrize("way", ["lazy", "step", "threads"])
def test_the_first_use_opens_one_node(node: blocking.Node, way: str) -> None:
    for _ in range(2):
        handle = node.tasks.enqueue(plain_jobs.use_node, way)
        handle.result(timeout=PATIENCE)

        assert handle.status().attempts == 1
    assert node.kv.bucket("plain", str).get("way") == way
    assert len(node.members()) == 2


def test_a_metric_that_a_task_declares_reaches_the_cluster(node: blocking.Node) -> None:
    node.tasks.enqueue(plain_jobs.count).result(timeout=PATIENCE)

    eventually(lambda: node.metrics.cluster("plain_visits").value == 1, "the count has arrived")


def test_the_locks_of_a_node_that_opened_during_a_task_are_freed(node: blocking.Node) -> None:
    assert node.tasks.enqueue(plain_jobs.die_with_lock).result(timeout=PATIENCE) == 2
