"""A checkpoint tells a task that has started from one that was only assigned, as Celery needs."""

import random
from contextlib import suppress
from typing import Any

import pytest
import trio

import microos
from microos import MicroosError, Service
from microos.task._celery.revoker import revoker_of
from microos.task._functions.current import running_attempt
from microos.task._queue.revoked_ids import digest_of
from microos.task._records.commands import RecordCheckpoint
from tests.support.quorum_recovery import recover
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

send = microos.remote("mailer.send", returns=str)


def mailer(runs: list[int], seconds: float) -> Service:
    """Return a service whose task does what the bridge for Celery does, but without a thread."""
    service = Service("mailer")

    @service.task(max_crashes=20, max_interruptions=20, concurrency=4)
    async def send(number: int) -> str:
        attempt: Any = running_attempt.get()
        task = attempt.assignment
        if task.checkpoint is not None:
            assert task.checkpoint.outcome in ("crashed", "interrupted", "failed")
            return "lost"
        await trio.sleep(seconds)  # Its child is preparing.
        request = RecordCheckpoint(task.id, task.name, task.fence, "started", digest_of(task.id))
        verdict = await attempt._commit_checkpoint(attempt._host.store(), request)
        if verdict == "revoked":
            return "revoked"
        if verdict == "stale":
            raise RuntimeError("the attempt has been replaced")
        runs.append(number)
        await trio.sleep(seconds)
        return "sent"

    return service


@pytest.mark.seeds(2)
def test_no_task_starts_twice_despite_crashes_and_partitions(seed: int) -> None:
    runs: list[int] = []
    rng = random.Random(seed)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(3, client=True)
        await cluster.ready()
        client = cluster[3]

        async def enqueue() -> None:
            for number in range(60):
                while True:
                    with suppress(MicroosError):
                        await client.tasks.enqueue(send, number, id=f"t{number}")
                        break
                await cluster.sleep(0.2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(enqueue)
            for fault in rng.sample(["crash", "partition", "blackout"], 3):
                await cluster.sleep(rng.uniform(1.0, 4.0))
                victims = range(3) if fault == "blackout" else [cluster.leader()]
                if fault == "partition":
                    cluster.partition(victims, [n for n in range(4) if n not in victims])
                    await cluster.sleep(20.0)
                    cluster.heal()
                else:
                    for number in victims:
                        cluster.crash(number)
                    await cluster.sleep(2.0)
                    for number in victims:
                        cluster.start(number)
                await cluster.ready(60.0)

        fates = [await client.tasks.get(f"t{n}").result(timeout=120.0) for n in range(60)]
        assert len(runs) == len(set(runs))
        assert {n for n, fate in enumerate(fates) if fate == "sent"} <= set(runs)
        cluster.check_invariants()

    services = lambda number: [mailer(runs, 0.5)] if number < 3 else []  # noqa: E731
    run_cluster(scenario, 4, first=3, seed=seed, services=services)


@pytest.mark.parametrize(
    ("event", "fates", "started"),
    [
        ("crash", ["lost", "sent"], [0, 1]),
        ("recovery", ["lost", "sent"], [0, 1]),
        ("restore", ["sent", "sent"], [0, 0, 1]),
    ],
)
def test_only_a_restore_repeats_a_task_that_has_started(
    event: str, fates: list[str], started: list[int]
) -> None:
    runs: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].tasks.enqueue(send, 0, id="t0")
        await cluster.sleep(61.0)
        await cluster[0].tasks.enqueue(send, 1, id="t1")
        await cluster.sleep(1.0)
        assert runs == [0]

        if event == "restore":
            await cluster[0].restore(await cluster[0].backup())
        else:
            cluster.crash(0)
            if event == "recovery":
                await recover(cluster, 0)
            cluster.start(0)
        await cluster.ready(60.0)

        assert [await cluster[0].tasks.get(f"t{n}").result(timeout=300.0) for n in (0, 1)] == fates
        assert sorted(runs) == started
        first = (await cluster[0].tasks.get("t0").details()).history[0]
        assert ("restored" in first.error) == (event == "restore")

    run_cluster(scenario, 1, services=lambda _: [mailer(runs, 60.0)])


@pytest.mark.seeds(2)
@pytest.mark.parametrize("event", ["crash", "restore"])
def test_a_revocation_holds_for_a_task_that_is_assigned_or_not_yet_sent(
    event: str, seed: int
) -> None:
    runs: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        assigned = await tasks.enqueue(send, 0, id="t0")
        await cluster.sleep(1.0)
        assert (await assigned.status()).state == "running"
        await revoker_of(cluster[1]).revoke([digest_of("t0"), digest_of("t1")])
        assert await assigned.result(timeout=60.0) == "revoked"

        if event == "restore":
            await cluster[0].restore(await cluster[0].backup())
        else:
            for number in range(3):
                cluster.crash(number)
            for number in range(3):
                cluster.start(number)
        await cluster.ready(60.0)

        handles = [await cluster[0].tasks.enqueue(send, n, id=f"t{n}") for n in (1, 2)]
        assert [await each.result(timeout=300.0) for each in handles] == ["revoked", "sent"]
        assert runs == [2]

    run_cluster(scenario, 3, seed=seed, services=lambda _: [mailer(runs, 5.0)])
