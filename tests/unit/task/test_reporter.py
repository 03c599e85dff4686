"""When a worker commits the outcomes of its attempts."""

from collections.abc import Sequence

import pytest
import trio

from microos.errors import MicroosError
from microos.task._records.commands import AttemptOutcome, FinishAttempt
from microos.task._workers.reporter import LINGER_MAX, OutcomeReport, OutcomeReporter
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_outcomes_that_are_reported_one_at_a_time_never_wait() -> None:
    commit_duration = LINGER_MAX
    rejections: list[MicroosError] = []

    async def commit(operations: Sequence[FinishAttempt]) -> None:
        await trio.sleep(commit_duration)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kernel = cluster[0]._kernel
        reporter = OutcomeReporter(kernel, commit, rejections.append)
        kernel.tasks.spawn(reporter.run)

        for fence in range(1, 4):
            operation = FinishAttempt("t", "mailer.send", fence, AttemptOutcome("succeeded"))
            committed = trio.Event()
            reported_at = cluster.now
            reporter.add(OutcomeReport(operation, kernel.state_machines.timeline, committed.set))
            await committed.wait()

            assert cluster.now - reported_at == pytest.approx(commit_duration, rel=0.2)

    run_cluster(scenario, 1)


def test_attempts_stay_in_step_although_they_take_longer_than_a_commit() -> None:
    commit_duration = LINGER_MAX / 5
    rejections: list[MicroosError] = []
    sizes: list[int] = []

    async def commit(operations: Sequence[FinishAttempt]) -> None:
        sizes.append(len(operations))
        await trio.sleep(commit_duration)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kernel = cluster[0]._kernel
        reporter = OutcomeReporter(kernel, commit, rejections.append)
        kernel.tasks.spawn(reporter.run)

        async def use_permit(duration: float) -> None:
            for fence in range(1, 21):
                await trio.sleep(duration)
                operation = FinishAttempt("t", "mailer.send", fence, AttemptOutcome("succeeded"))
                committed = trio.Event()
                reporter.add(
                    OutcomeReport(operation, kernel.state_machines.timeline, committed.set)
                )
                await committed.wait()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(use_permit, 1.5 * commit_duration)
            nursery.start_soon(use_permit, 2.2 * commit_duration)

    run_cluster(scenario, 1)

    assert sizes == [1, *[2] * 19, 1]
