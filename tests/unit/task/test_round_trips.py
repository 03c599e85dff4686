"""The shortcuts that save tasks a round trip or a commit, and the rules that make them safe."""

from typing import Any
from unittest.mock import patch

import pytest
import trio

import microos
from microos import LimitError, RejectedError, Service
from microos.task._client.assignments import AssignmentFeed, PollAssignments
from microos.task._client.store import TaskStore
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._records.commands import FinishAttempt
from microos.testing._sim.network import FaultProfile
from microos.testing._sim.simulation import MILLISECOND
from tests.support.log_events import is_logged
from tests.support.scenarios.tasks import mailer, on_machine, send
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

WORKER = 3
"""The machine of the client that runs the tasks. The three before it are the voters."""


async def start_worker(cluster: Cluster) -> None:
    await cluster.ready()
    cluster.start(WORKER, client=True)
    await cluster.ready()
    await cluster.sleep(1.0)  # Let it register.


def hold_back(cluster: Cluster, follower: int) -> None:
    """Let a follower fall behind, too briefly for it to consider its replica stale."""
    until = cluster.rules.sim.now + 150 * MILLISECOND
    cluster.rules.clog(f"n{cluster.leader()}", f"n{follower}", until)


@pytest.mark.slow
def test_a_lagging_member_reports_no_outcome_that_has_been_undone() -> None:
    service = Service("mailer")

    @service.task
    async def send(number: int) -> int:
        if number < 0 and microos.current_task().attempt == 1:
            raise RejectedError("not yet")
        return number

    async def scenario(cluster: Cluster) -> None:
        await start_worker(cluster)
        tasks = cluster[cluster.leader()].tasks
        follower = (cluster.leader() + 1) % 3
        failed = await cluster[follower].tasks.enqueue(send, -1)
        generated = await tasks.enqueue(send, 3)
        replaced = await tasks.enqueue(send, 1, id="reused")
        await cluster.sleep(1.0)

        hold_back(cluster, follower)
        assert await tasks.get(failed.id, send).retry()
        assert await failed.result() == -1

        hold_back(cluster, follower)
        await replaced.delete()
        await tasks.enqueue(send, 2, id="reused")
        assert await cluster[follower].tasks.get("reused", send).result() == 2

        hold_back(cluster, follower)
        await generated.delete()
        await tasks.enqueue(send, 4, id=generated.id)
        assert await cluster[follower].tasks.get(generated.id, send).result() == 4

    run_cluster(scenario, 4, first=3, services=on_machine(WORKER, [service]))


@pytest.mark.slow
def test_a_lagging_member_shows_a_worker_no_attempt_that_it_has_seen_end() -> None:
    feeds: dict[TaskStore, AssignmentFeed] = {}

    def remember(store: TaskStore) -> AssignmentFeed:
        feeds[store] = AssignmentFeed(store)
        return feeds[store]

    async def scenario(cluster: Cluster) -> None:
        await start_worker(cluster)
        leader = cluster[cluster.leader()].tasks
        follower = (cluster.leader() + 1) % 3
        (session,) = leader._store.state_machine.workers.schedulable["mailer.send"]

        async def poll(tasks: Any, position: int) -> Any:
            return await feeds[tasks._store].poll(
                PollAssignments(session, 0, frozenset(), position)
            )

        for has_paused in (False, True):
            first = await leader.enqueue(send, 1)
            await cluster.sleep(0.5)
            hold_back(cluster, follower)
            await first.cancel()
            second = await leader.enqueue(send, 2)
            position = 0 if has_paused else (await poll(leader, 0)).position

            news = await poll(cluster[follower].tasks, position)

            assert [each.id for each in news.assigned] == [second.id]
            await second.cancel()

    with patch("microos._node.features.AssignmentFeed", remember):
        run_cluster(scenario, 4, first=3, services=on_machine(WORKER, [mailer([], 60.0)]))


@pytest.mark.slow
def test_short_tasks_share_commits_but_do_not_wait_for_a_slow_one() -> None:
    service = Service("mailer")

    @service.task(concurrency=2)
    async def wait(seconds: float) -> None:
        await trio.sleep(seconds)

    async def run_all(cluster: Cluster, durations: list[float]) -> int:
        """Release tasks together, wait for the last one, and return the number of commits."""
        node = cluster[cluster.leader()]
        gate = await node.tasks.enqueue(wait, 0.0, delay=3600.0)
        handles = [await node.tasks.enqueue(wait, each, after=[gate]) for each in durations]
        before = node.statistics().raft_applied_index
        await gate.reschedule()
        await handles[-1].result(timeout=1.0)
        return node.statistics().raft_applied_index - before

    async def scenario(cluster: Cluster) -> None:
        await start_worker(cluster)
        cluster.rules.fault_profile = FaultProfile(MILLISECOND, 0, rare=False, bias=False)

        assert await run_all(cluster, [0.0, 0.001] * 20) <= 25
        await run_all(cluster, [0.0, 0.0, 60.0, *[0.0] * 10])

    run_cluster(scenario, 4, first=3, services=on_machine(WORKER, [service]))


def test_a_rejected_outcome_is_retried_and_holds_up_no_other() -> None:
    rejected_ids = {"t0"}
    submit = TaskStore.submit

    async def submit_or_reject(store: TaskStore, operations: Any, *arguments: Any) -> Any:
        if any(isinstance(each, FinishAttempt) and each.id in rejected_ids for each in operations):
            raise LimitError("the disk is full")
        return await submit(store, operations, *arguments)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        gate = await tasks.enqueue(send, 0, delay=1.0)
        first, *others = [await tasks.enqueue(send, n, id=f"t{n}", after=[gate]) for n in range(3)]

        assert [await each.result(timeout=3.0) for each in others] == [2, 4]
        assert (await first.status()).state == "running"
        assert any(is_logged(note.what, "task.worker_rejected") for note in cluster.notes)
        rejected_ids.clear()
        assert await first.result(timeout=3.0) == 0

    with patch.object(TaskStore, "submit", submit_or_reject):
        run_cluster(scenario, 1, services=lambda _: [mailer([])])


def test_an_idle_queue_causes_no_commands() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(send, 1)
        await handle.result()
        await cluster.sleep(1.0)

        with patch.object(TaskStateMachine, "execute", autospec=True, side_effect=execute) as spy:
            await cluster.sleep(10.0)

        assert not spy.called

    execute = TaskStateMachine.execute
    run_cluster(scenario, 1, services=lambda _: [mailer([])])
