"""Background tasks under crashes, partitions, full quotas and changed code."""

import random
from collections.abc import Sequence
from contextlib import suppress

import pytest
import trio

import microos
from microos import MicroosError, RejectedError, Service, Settings
from microos.errors import UnauthorizedError, UncertainError
from microos.settings import ShutdownSettings
from tests.support.log_events import is_logged
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.scenarios.tasks import mailer, on_machine, send
from tests.support.seeds import other_seed
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits

pytestmark = pytest.mark.sim


@pytest.mark.guarantee("background-tasks", "At-least-once execution")
@pytest.mark.seeds(2)
@pytest.mark.slow
def test_every_acknowledged_task_finishes_despite_crashes_and_partitions(seed: int) -> None:
    runs: list[int] = []
    rng = random.Random(seed)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(3, client=True)
        await cluster.ready()
        client, cancelled = cluster[3], set[int]()

        async def enqueue() -> None:
            for number in range(60):
                while True:
                    with suppress(MicroosError):
                        delay = rng.choice([0.0, 0.0, 3.0, 20.0])
                        await client.tasks.enqueue(send, number, id=f"t{number}", delay=delay)
                        if number % 10 == 0 and await client.tasks.get(f"t{number}").cancel():
                            cancelled.add(number)
                        break
                await cluster.sleep(0.2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(enqueue)
            for fault in rng.sample(["crash", "partition", "blackout"], 3):
                await cluster.sleep(rng.uniform(1.0, 4.0))
                victims = range(3) if fault == "blackout" else [cluster.leader()]
                if fault == "partition":
                    cluster.partition(victims, [n for n in range(4) if n not in victims])
                    await cluster.sleep(4.0)
                    cluster.heal()
                else:
                    for number in victims:
                        cluster.crash(number)
                    await cluster.sleep(2.0)
                    for number in victims:
                        cluster.start(number)
                await cluster.ready(60.0)

        for number in sorted({*range(60)} - cancelled):
            assert await client.tasks.get(f"t{number}").result(timeout=90.0) == 2 * number
        assert cancelled and {*runs} >= {*range(60)} - cancelled
        cluster.check_invariants()

    services = lambda number: [mailer(runs, 0.5)] if number < 3 else []  # noqa: E731
    run_cluster(scenario, 4, first=3, seed=seed, services=services)


@pytest.mark.slow
@pytest.mark.guarantee("background-tasks", "At-least-once execution")
def test_tasks_wait_for_a_worker_and_results_expire() -> None:
    runs: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        now, cancelled = [await node.tasks.enqueue(send, n, id=f"t{n}") for n in (1, 2)]
        late = await node.tasks.enqueue(send, 3, delay=40.0)
        await cluster.sleep(8.0)
        assert "unknown task 'mailer.send'" in (await now.status()).error
        await cluster.sleep(15.0)
        assert sum(is_logged(note.what, "task.task_unknown") for note in cluster.notes) == 1
        assert await cancelled.cancel()

        cluster.start(1, client=True)
        assert await now.result(timeout=10.0) == 2
        assert runs == [1]
        assert await late.result(timeout=40.0) == 6
        with pytest.raises(RejectedError, match="no task with the ID 't1'"):
            await now.status()
        with pytest.raises(UncertainError, match="no task with the ID 't1'"):
            await now.result()  # It has run, so this must not be a rejection.
        assert await (await node.tasks.enqueue(send, 4, id="t1")).result() == 8
        assert runs == [1, 3, 4]

    settings = Settings.local(task={"result_ttl": 15.0})
    services = on_machine(1, [mailer(runs)])
    run_cluster(scenario, 2, first=1, seeds=1, settings=settings, services=services)


@pytest.mark.slow
def test_a_task_whose_signature_changed_is_kept_until_it_is_retried() -> None:
    runs: list[int] = []
    changed = Service("mailer")
    deployed = [changed]

    @changed.task
    async def send(number: int, language: str) -> int:
        raise AssertionError

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node, stub = cluster[0], microos.remote("mailer.send", returns=int)
        cluster.start(1, client=True)
        handles = [await node.tasks.enqueue(stub, n, id=f"t{n}") for n in (1, 2)]
        for handle in handles:
            with pytest.raises(RejectedError, match=r"language.*different signature"):
                await handle.result()
        await cluster.sleep(10.0)
        assert (await handles[0].details()).arguments == {0: 1}

        await cluster.stop(1)
        deployed[0] = mailer(runs)
        cluster.start(1, client=True)
        assert await node.tasks.retry_all(stub) == 2
        assert [await handle.result() for handle in handles] == [2, 4]
        assert runs == [1, 2]

    settings = Settings.local(task={"result_ttl": 5.0})
    run_cluster(scenario, 2, first=1, seeds=1, settings=settings, services=on_machine(1, deployed))


def test_a_topic_at_its_quota_holds_back_only_its_own_delayed_events() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.events.retention(quotas={"full": 1})
        due = cluster.wall_clock(0) + 1.0
        await node.events.topic("full").publish("late", at=due)
        handle = await node.tasks.enqueue(send, 1, at=due)

        assert await handle.result(timeout=3.0) == 2
        await node.events.retention(quotas={"full": 0})
        await cluster.sleep(6.0)
        assert [event.value for event in await node.events.search("full")] == ["late"]

    run_cluster(scenario, 1, services=lambda _: [mailer([])])


@pytest.mark.slow
def test_a_backup_without_events_restores_scheduled_and_queued_tasks() -> None:
    backups: list[bytes] = []

    async def original(cluster: Cluster) -> None:
        await cluster.ready()
        queued = await cluster[0].tasks.enqueue(send, 1, id="queued")
        await cluster[0].tasks.enqueue(send, 2, id="scheduled", delay=10.0)
        with pytest.raises(UncertainError, match="still queued"):
            await queued.result(timeout=1.0)
        backups.append(await cluster[0].backup())

    async def replacement(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].restore(backups[0])

        assert await cluster[0].tasks.get("queued").result(timeout=20.0) == 2
        assert await cluster[0].tasks.get("scheduled").result(timeout=20.0) == 4

    def services(_: int) -> Sequence[Service]:
        return [mailer([])]

    run_cluster(original, 1)
    run_cluster(replacement, 1, seed=other_seed(), services=services)


@pytest.mark.slow
def test_workers_need_no_rule_and_hand_their_tasks_over_on_shutdown() -> None:
    runs: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        secret = await cluster[0].auth.accounts.create("root", scopes=["microos:admin"])
        policy = cluster[0].auth.policy
        await policy.allow("task.*/mailer.*", scope="", source="web")
        await policy.allow("task.*/mailer.*", scope="microos:admin")
        await policy.allow("event.*/unrelated")
        await policy.set_mode("enforce")
        await join_client(cluster, 1)
        await join_client(cluster, 2, shutdown=ShutdownSettings(grace_period=1.0))
        handle = await cluster[1].tasks.enqueue(send, 1)
        await cluster.wait_until(lambda: runs == [1], within=10.0)
        with pytest.raises(UnauthorizedError, match=r"task\.write/mailer\.send"):
            await cluster[2].tasks.enqueue(send, 2)

        await join_client(cluster, 3)
        await cluster.stop(2)

        assert await handle.result(timeout=30.0) == 2
        assert runs == [1, 1]
        assert [each.outcome for each in (await handle.details()).history] == [
            "interrupted",
            "succeeded",
        ]

        await cluster[1].tasks.enqueue(send, 3, id="later", delay=3600.0)
        token = (await cluster[0].auth.issue("root", secret)).access_token
        await cluster.ask(1, "task.cancel", token=token, id="later")
        (record,) = cluster[0].auth.audit(limit=1)
        assert (record.actor, record.action, record.node) == (
            "root",
            "cancel task",
            cluster[1].name,
        )

    def services(number: int) -> Sequence[Service]:
        return [[], [Service("web")]][number] if number < 2 else [mailer(runs, 10.0, attempts=1)]

    run_cluster(scenario, 4, first=0, settings=SETTINGS, services=services)


def test_a_full_deduplication_window_does_not_hold_back_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, EVENT_IDS_MAX=0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reminder").publish(1, at=1.0)
        assert await (await cluster[0].tasks.enqueue(send, 1)).result(timeout=2.0) == 2

    run_cluster(scenario, 1, services=lambda _: [mailer([])])


@pytest.mark.slow
@pytest.mark.parametrize("worker", [0, 1], ids=["member", "client"])
def test_registering_a_compensation_takes_the_right_to_enqueue_it(worker: int) -> None:
    orders = Service("orders")

    @orders.task(attempts=1)
    async def place() -> int:
        task = microos.current_task()
        number = await task.step("number", int, "7")
        await task.on_failure("apologize", send, number)
        return number

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        policy = cluster[0].auth.policy
        await cluster[0].auth.accounts.create("root", scopes=["microos:admin"])
        await policy.allow("task.*/orders.*", scope="")
        await policy.set_mode("enforce")
        if worker:
            await join_client(cluster, worker)

        with pytest.raises(MicroosError, match=r"task\.write/mailer\.send"):
            await (await cluster[0].tasks.enqueue(place)).result(timeout=30.0)
        await policy.allow("task.write/mailer.send", scope="", source="orders")
        await cluster.sleep(2.0)
        assert await (await cluster[0].tasks.enqueue(place)).result(timeout=30.0) == 7

    def services(number: int) -> Sequence[Service]:
        return [orders] if number == worker else []

    run_cluster(scenario, 2, first=0, settings=SETTINGS, services=services)


@pytest.mark.parametrize("patience", [2.0, 60.0])
def test_a_step_runs_once_however_long_its_commit_takes(patience: float) -> None:
    orders = Service("orders")
    runs: list[int] = []

    async def charge() -> int:
        runs.append(len(runs))
        await trio.sleep(1.0)
        return runs[-1]

    @orders.task(attempts=1)
    async def place() -> int:
        while True:
            with trio.move_on_after(patience):
                return await microos.current_task().step("charge", charge)

    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, seeds=[])
        cluster.start(1, client=True)
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(place)
        await cluster.wait_until(lambda: bool(runs), within=10.0)
        cluster.partition([0], [1])
        await cluster.sleep(12.0)
        cluster.heal()

        assert await handle.result(timeout=60.0) == 0
        assert runs == [0]

    settings = Settings.local(sync={"ttl": 120.0})
    run_cluster(scenario, 2, first=0, settings=settings, services=[[], [orders]].__getitem__)


def test_concurrent_steps_whose_results_cannot_be_stored_are_not_repeated() -> None:
    orders = Service("orders")

    @orders.task
    async def place() -> None:
        async with trio.open_nursery() as nursery:
            for name in "ab":
                nursery.start_soon(microos.current_task().step, name, object)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(place)
        await cluster.sleep(10.0)
        status = await handle.status()
        assert (status.state, status.attempts) == ("failed", 1)
        assert "the result of step" in status.error

    run_cluster(scenario, 1, services=lambda _: [orders])


@pytest.mark.slow
def test_sagas_that_an_outage_has_stopped_halfway_keep_room_to_finish() -> None:
    orders = Service("orders")
    effects: list[str] = []
    broken = {"ship"}

    def act(name: str) -> bytes:
        if name in broken:
            raise OSError("the carrier is down")
        effects.append(microos.current_task().idempotency_key())
        return bytes(20_000)

    @orders.task(concurrency=4, retry_on=OSError)  # A lack of room is retried all the same.
    async def place() -> None:
        for name in ("charge", "ship"):
            await microos.current_task().step(name, act, name)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        ids = await cluster[0].tasks.enqueue_many(place, [()] * 70)
        await cluster.sleep(5.0)
        broken.clear()
        await cluster.sleep(40.0)

        assert {(await cluster[0].tasks.get(id).status()).state for id in ids} == {"succeeded"}
        assert len(effects) == len(set(effects)) == 140

    settings = Settings.local(task={"quota": 1 << 20})
    run_cluster(scenario, 1, settings=settings, services=lambda _: [orders])
