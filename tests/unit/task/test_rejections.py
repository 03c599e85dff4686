"""What becomes of a task that ends with a rejection, in virtual time."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

import microos
from microos import MicroosError, RejectedError, Service, testing
from tests.support.log_events import logged_fields
from tests.support.seeds import current_seed
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


class Unbookable(RejectedError): ...


class Closed(MicroosError): ...


async def passes_it_on(step: Any) -> None:
    try:
        await step("no suite")
    finally:
        await step("apology")


async def wraps_it(step: Any) -> None:
    try:
        await step("no suite")
    except Unbookable as error:
        await step("apology")
        raise ValueError from error


async def replaces_it(step: Any) -> None:
    try:
        await step("no suite")
    except Unbookable:
        raise ValueError from None


async def nests_it(step: Any) -> None:
    await replaces_it(lambda name: microos.current_task().step("outer", step, name))


async def collects_them(step: Any) -> None:
    await asyncio.gather(step("no suite"), step("no car"), step("flight"), return_exceptions=True)
    raise RejectedError


async def groups_them(step: Any) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(step("no suite"))
        group.create_task(step("no car"))


async def fails_after_a_fallback(step: Any) -> None:
    try:
        await step("no suite")
    except Unbookable:
        await step("standard")
        raise RejectedError from None


async def is_rejected_after_a_fallback(step: Any) -> None:
    try:
        await step("no suite")
    except Unbookable:
        await step("standard")
        await step("no car")


async def fails_before_it_replays_a_fallback(step: Any) -> None:
    with suppress(Unbookable):
        await step("no suite")
    if microos.current_task().attempt > 1:
        raise RejectedError
    await step("standard")
    raise OSError


@pytest.mark.guarantee("background-tasks", "Steps")
def test_a_manual_retry_forgets_only_the_rejections_that_ended_the_task() -> None:
    cases = [
        (passes_it_on, ["no suite"]),
        (wraps_it, ["no suite"]),
        (replaces_it, ["no suite"]),
        (nests_it, ["no suite"]),
        (collects_them, ["no car", "no suite"]),
        (groups_them, ["no car", "no suite"]),
        (fails_after_a_fallback, []),
        (is_rejected_after_a_fallback, ["no car"]),
        (fails_before_it_replays_a_fallback, []),
    ]
    trips = Service("trips")
    runs: list[str] = []

    async def reserve(name: str) -> None:
        runs.append(name)
        if name.startswith("no "):
            raise Unbookable(name)

    @trips.task(attempts=2, backoff=0)
    async def book(case: int) -> None:
        saga, _ = cases[case]
        await saga(lambda name: microos.current_task().step(name, reserve, name))

    @testing.cluster(1, trips, seed=current_seed())
    async def scenario(nodes: Any) -> None:
        for case, (saga, repeated) in enumerate(cases):
            handle = await nodes[0].tasks.enqueue(book, case)
            with pytest.raises(MicroosError):
                await handle.result()
            runs.clear()

            assert await handle.retry()
            with pytest.raises(MicroosError):
                await handle.result()

            assert sorted(runs) == repeated, saga.__name__

    scenario()


def test_a_declared_error_is_an_ordinary_outcome() -> None:
    trips = Service("trips")
    errors = {
        "rejection": Unbookable(),
        "group": ExceptionGroup("", [Unbookable(), Unbookable()]),
        "other class": Closed(),
        "stuck": Unbookable(),
        "undeclared": RejectedError(),
        "mixed": ExceptionGroup("", [Unbookable(), OSError()]),
    }

    @trips.task(raises=[Unbookable])
    async def release(kind: str) -> None:
        if kind == "stuck":
            raise Unbookable

    @trips.task(raises=[Unbookable, Closed], attempts=1)
    async def book(kind: str) -> None:
        await microos.current_task().on_failure("release", release, kind)
        raise errors[kind]

    async def problems_after(cluster: Cluster, *kinds: str) -> list[str]:
        for kind in kinds:
            await cluster[0].tasks.enqueue(book, kind)
        await cluster.sleep(30)
        found = await cluster[0].monitor.findings()
        return sorted(each.problem for each in found if each.subject.startswith("trips"))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        assert await problems_after(cluster, "rejection", "group", "other class") == []
        assert logged_fields(cluster, "task.attempt_failed") == []
        assert [each.has_declared_error for each in await node.tasks.search(book)] == [True] * 3
        handled = await node.metrics.cluster("microos_handler_duration_seconds", outcome="rejected")
        assert handled.value == 3

        failed, stuck = await problems_after(cluster, "stuck", "undeclared", "mixed")
        assert failed.startswith("trips.book has 2 failed tasks, 2 of them")
        assert stuck.startswith("trips.release has 1 failed compensation")
        assert len(logged_fields(cluster, "task.attempt_failed")) == 3
        tasks, *_ = await node._kernel.telemetry.cluster_collectors["tasks"](5.0)
        counts = {each.labels: each.value for each in tasks.samples}
        assert (counts["trips.book", "failed"], counts["trips.book", "declared_error"]) == (2, 4)

    run_cluster(scenario, 1, services=lambda _: [trips])


def test_the_tasks_that_wait_for_a_declared_error_are_ordinary_outcomes_too() -> None:
    trips = Service("trips")

    @trips.task(raises=[Unbookable])
    async def book(is_declared: bool) -> None:
        raise Unbookable if is_declared else RejectedError

    @trips.task
    async def confirm() -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        for is_declared in (True, False):
            booking = await tasks.enqueue(book, is_declared, delay=5)
            direct = await tasks.enqueue(confirm, after=[booking])
            indirect = await tasks.enqueue(confirm, after=[direct])
            await cluster.sleep(10)
            late = await tasks.enqueue(confirm, after=[booking])
            await cluster.sleep(30)

            for handle in (direct, indirect, late):
                with pytest.raises(RejectedError) as caught:
                    await handle.result()
                assert caught.value.reason == "dependency"
                assert (await handle.status()).has_declared_error == is_declared
            subjects = [each.subject for each in await cluster[0].monitor.findings()]
            assert ("trips.confirm" in subjects) != is_declared

    run_cluster(scenario, 1, services=lambda _: [trips])
