"""How a cluster orders, limits and retries tasks, and what it reports about them."""

from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest
import trio

import microos
from microos import LimitError, RejectedError, RemoteError, Service, Settings, UncertainError
from microos._base import limits
from microos.settings import ShutdownSettings, TaskSettings
from microos.task import RetryLater
from tests.support.log_events import is_logged
from tests.support.scenarios.tasks import mailer, on_machine, send
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def applied(cluster: Cluster) -> int:
    return cluster[cluster.leader()].statistics().raft_applied_index


@pytest.mark.slow
def test_a_lone_task_costs_two_commits_and_is_no_event() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[1]
        await (await node.tasks.enqueue(send, 0)).result()
        await cluster.sleep(5.0)
        before = applied(cluster)

        for number in range(10):
            await (await node.tasks.enqueue(send, number)).result()

        assert applied(cluster) - before == 20
        assert await node.events.groups() == [] and await node.events.search() == []

    run_cluster(scenario, 3, services=on_machine(0, [mailer([])]))


@pytest.mark.slow
def test_idle_workers_take_the_tasks_that_a_busy_or_crashed_one_cannot() -> None:
    service = Service("mailer")

    @service.task(concurrency=1)
    async def wait(seconds: float) -> None:
        await trio.sleep(seconds)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (1, 2, 3):
            cluster.start(number, client=True)
        await cluster.ready()
        tasks = cluster[0].tasks
        long = await tasks.enqueue(wait, 300.0)
        busy = (await long.status()).worker
        cluster.crash(next(n for n in (1, 2, 3) if cluster[n].name != busy))
        await cluster.sleep(4.0)  # Gossip has noticed, but the session is still alive.

        for handle in [await tasks.enqueue(wait, 0.0) for _ in range(20)]:
            await handle.result(timeout=1.0)

    run_cluster(scenario, 4, first=1, seeds=1, services=lambda n: [service] if n else [])


@pytest.mark.slow
@pytest.mark.parametrize("is_client", [False, True])
def test_no_task_goes_to_a_worker_that_died_with_the_whole_cluster(is_client: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, client=is_client)
        await cluster.ready()
        await (await cluster[0].tasks.enqueue(send, 0)).result()
        for number in (0, 1):
            cluster.crash(number)
        await cluster.sleep(1.0)
        cluster.start(0)
        cluster.start(1, client=is_client)
        await cluster.ready()

        for number in range(4):
            handle = await cluster[0].tasks.enqueue(send, number)
            assert await handle.result(timeout=3.0) == 2 * number

    run_cluster(scenario, 2, first=1, seeds=1, services=on_machine(1, [mailer([], max_crashes=1)]))


def test_tasks_start_by_priority_and_expire_while_they_wait() -> None:
    runs: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        await tasks.enqueue(send, 0)
        expired = await tasks.enqueue(send, -1, expires=0.5)
        for number, priority in enumerate((-100, 0, 100, 0), 1):
            await tasks.enqueue(send, number, priority=priority)
        await cluster.sleep(6.0)

        assert runs == [0, 3, 2, 4, 1]
        with pytest.raises(RejectedError, match="expired before it could start"):
            await expired.result()

    run_cluster(scenario, 1, services=lambda _: [mailer(runs, 1.0, concurrency=1)])


@pytest.mark.slow
def test_limits_apply_to_all_workers_together() -> None:
    service = Service("mailer")
    running = [0]
    starts: list[float] = []

    @service.task(global_concurrency=2)
    async def export() -> None:
        running.append(running[-1] + 1)
        await trio.sleep(0.5)
        running.append(running[-1] - 1)

    @service.task(rate=4)
    async def call_api() -> None:
        starts.append(trio.current_time())

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(9):
            await cluster[0].tasks.enqueue(export)
            await cluster[1].tasks.enqueue(call_api)
        await cluster.sleep(3.0)

        assert (max(running), len(running), len(starts)) == (2, 19, 9)
        assert starts[-1] - starts[0] == pytest.approx(2.0, abs=0.2)

    run_cluster(scenario, 3, services=lambda _: [service])


def test_retries_follow_the_backoff_or_the_delay_that_the_task_asks_for() -> None:
    service = Service("mailer")
    starts: list[float] = []

    @service.task(attempts=5, backoff=(2.0, 5.0), timeout=1.0)
    async def flaky() -> None:
        starts.append(trio.current_time())
        match microos.current_task().attempt:
            case 1:
                raise ConnectionError("refused")
            case 2:
                raise RetryLater(10.0, "too many requests")
            case 3:
                raise OSError("no such file: \udce9.pdf")  # As `os.listdir` decodes Latin-1.
            case 4:
                await trio.sleep(9.0)
        raise RejectedError("no such address")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(flaky)

        # The earlier attempts may have had effects, so this isn't a rejection.
        with pytest.raises(RemoteError, match="after 5 attempts: no such address"):
            await handle.result()
        gaps = [later - earlier for earlier, later in pairwise(starts)]
        assert gaps == pytest.approx([2.0, 10.0, 5.0, 6.0], rel=0.12)
        details = await handle.details()
        assert [each.error.partition(";")[0] for each in details.history] == [
            "ConnectionError: refused",
            "RetryLater: too many requests",
            "OSError: no such file: \\udce9.pdf",
            "the attempt timed out after 1 s and was cancelled",
            "RejectedError: no such address",
        ]
        assert "in flaky" in details.traceback
        spans = (await cluster[0].traces.read(details.trace)).spans
        assert sum(span.is_event_handler for span in spans) == 5  # Exporters draw a queue for them.

    run_cluster(scenario, 1, services=lambda _: [service])


@pytest.mark.guarantee("background-tasks", "Outcomes")
def test_a_function_that_has_returned_is_not_run_again() -> None:
    service = Service("mailer")
    runs: list[str] = []

    @service.task(timeout=1.0)
    async def produce(kind: str, data: bytes) -> bytes:
        runs.append(kind)
        if kind == "late":
            with trio.CancelScope(shield=True):
                await trio.sleep(2.0)
        wrong: Any = object()
        if kind == "too large":
            return data * 2
        return wrong if kind == "wrong type" else data

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        largest = bytes(limits.MIB)
        with pytest.raises(LimitError, match="pass its key instead"):
            await tasks.enqueue(produce, "", 2 * largest)

        assert await (await tasks.enqueue(produce, "late", largest)).result() == largest
        for kind, problem in ("wrong type", "declared type"), ("too large", "return its key"):
            handle = await tasks.enqueue(produce, kind, largest)
            with pytest.raises(RemoteError, match=f"succeeded, but .*{problem}"):
                await handle.result()
            assert (await handle.status()).state == "succeeded"
        await cluster.sleep(5.0)
        assert runs == ["late", "wrong type", "too large"]

    run_cluster(scenario, 1, services=lambda _: [service])


@pytest.mark.guarantee("background-tasks", "Outcomes")
def test_an_outage_never_makes_a_result_claim_that_nothing_happened() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, client=True)
        await cluster.ready()
        handle = await cluster[1].tasks.enqueue(send, 1)
        cluster.crash(0)

        with pytest.raises(UncertainError, match=r"the outcome .* is unknown"):
            await handle.result(timeout=2.0)

    run_cluster(scenario, 2, first=1, seeds=1, services=on_machine(0, [mailer([], 5.0)]))


@pytest.mark.slow
def test_a_task_that_outlives_every_worker_fails_with_an_explanation() -> None:
    runs: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(send, 1)
        dependent = await cluster[0].tasks.enqueue(send, 2, after=[handle])
        for count in (1, 2):
            cluster.start(1, client=True, shutdown=ShutdownSettings(grace_period=1.0))
            await cluster.wait_until(lambda: len(runs) == count, within=5.0)  # noqa: B023
            await cluster.stop(1)
            assert (await handle.status()).interruptions == count

        with pytest.raises(RemoteError, match=r"interrupted 2 times.*`shutdown\.grace_period`"):
            await handle.result(timeout=0)
        with pytest.raises(RejectedError, match=f"its dependency '{handle.id}' has failed"):
            await dependent.result(timeout=0)

    services = on_machine(1, [mailer(runs, 60.0, attempts=1, max_interruptions=2)])
    run_cluster(scenario, 2, first=1, seeds=1, services=services)


@pytest.mark.slow
@pytest.mark.guarantee("background-tasks", "Deduplication")
def test_finished_tasks_make_room_and_one_backlog_leaves_some_for_the_others() -> None:
    runs: list[int] = []
    unserved = microos.remote("search.reindex", returns=None)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        for number in range(60):
            await (await tasks.enqueue(send, number, id=f"t{number}")).result()
        with pytest.raises(LimitError, match=r"largest backlog is that of search\.reindex"):
            while True:
                await tasks.enqueue(unserved)

        again = await tasks.enqueue(send, 0, id="t0")
        assert not again.created and (await again.status()).state == "succeeded"
        with pytest.raises(RemoteError, match="only its outcome was kept"):
            await again.result()
        assert await (await tasks.enqueue(send, 60, after=["t1"])).result() == 120
        assert runs == [*range(61)]
        assert any(is_logged(note.what, "task.task_results_evicted") for note in cluster.notes)

        await cluster.sleep(1.0)
        last = tasks._store._changed_at
        await cluster.sleep(70.0)
        assert tasks._store._changed_at == last, "waiting tasks cause no commands"
        assert await tasks.cancel_all(unserved) > 30
        await tasks.enqueue(unserved)

    settings = Settings.local(task={"quota": 16 * limits.KIB})
    run_cluster(scenario, 1, settings=settings, services=lambda _: [mailer(runs)])


@pytest.mark.slow
def test_ten_thousand_waiters_need_few_polls_and_delay_no_other_result() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, client=True)
        await cluster.ready()
        tasks = cluster[1].tasks
        cancelled: list[int] = []

        async def wait(number: int) -> None:
            handle = await tasks.enqueue(send, number, delay=3600, timeout=60)
            with suppress(RejectedError):
                await handle.result()
            cancelled.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(10_000):
                nursery.start_soon(wait, number)
                if number % 100 == 0:
                    await cluster.sleep(0.02)
            await cluster.sleep(2.0)

            assert await (await tasks.enqueue(send, 1)).result(timeout=0.1) == 2
            assert len(tasks._results._polls) < 100
            assert await tasks.cancel_all(send) == 10_000
        assert len(cancelled) == 10_000 and not tasks._results._waiters

    run_cluster(scenario, 2, first=1, seeds=1, services=on_machine(0, [mailer([])]))


@pytest.mark.slow
@pytest.mark.guarantee("background-tasks", "At most once")
@pytest.mark.parametrize("fault", ["timeout", "crash", "partition", "pause", "shutdown"])
def test_an_at_most_once_task_fails_instead_of_running_again(fault: str) -> None:
    runs: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(send, 1)
        cluster.start(1, client=True, shutdown=ShutdownSettings(grace_period=1.0))
        await cluster.wait_until(lambda: runs == [1], within=5.0)
        cluster.start(2, client=True)

        if fault == "crash":
            cluster.crash(1)
        elif fault == "partition":
            cluster.partition([0, 2], [1])
        elif fault == "pause":
            cluster.pause(1, 2 * cluster.settings.sync.ttl)
        elif fault == "shutdown":
            await cluster.stop(1)

        cause = {"timeout": "timed out", "shutdown": "interrupted"}.get(fault, "lost its lease")
        with pytest.raises(RemoteError, match=cause):
            await handle.result(timeout=60.0)
        cluster.heal()
        await cluster[0].tasks.enqueue(send, 2)
        await cluster.sleep(2 * cluster.settings.sync.ttl)
        assert runs == [1, 2]

    service = mailer(runs, 600.0, at_most_once=True, timeout=50.0)
    run_cluster(scenario, 3, first=1, seeds=1, services=lambda number: [service] * (number > 0))


@pytest.mark.slow
def test_a_worker_runs_only_the_tasks_that_its_settings_name() -> None:
    service = mailer([])

    @service.task
    async def export() -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        slow = await cluster[0].tasks.enqueue(export)
        cluster.start(1, client=True, task=TaskSettings(only=("send",)))
        assert await (await cluster[0].tasks.enqueue(send, 1)).result() == 2
        assert (await slow.status()).state == "queued"

        with pytest.raises(microos.SettingsError, match=r"'invoice' matches no .*mailer\.export"):
            await cluster.open(2, client=True, task=TaskSettings(only=("send", "invoice")))
        cluster.start(2, client=True, task=TaskSettings(only=("mailer.export",)))
        await slow.result()

    run_cluster(scenario, 3, first=1, seeds=1, services=lambda number: [service] * (number > 0))


def test_retry_later_is_an_ordinary_failure_on_the_last_attempt() -> None:
    service = Service("mailer")

    @service.task(attempts=2)
    async def throttled() -> None:
        raise RetryLater(1.0) from ConnectionError("refused")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(throttled)

        with pytest.raises(RemoteError):
            await handle.result()
        assert "ConnectionError: refused" in (await handle.details()).traceback

    run_cluster(scenario, 1, services=lambda _: [service])


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_step_is_not_retried_after_a_rejection_or_an_unusable_result(nodes: int) -> None:
    shop = Service("shop")
    bank = Service("bank")

    @bank.rpc
    async def charge(fate: str) -> int:
        if fate == "rejected":
            raise RejectedError("no funds")
        if fate == "bug":
            raise TypeError("a bug")
        result: Any = "one" if fate == "wrong handler" else 1
        return result  # type: ignore[no-any-return]

    @shop.task(attempts=2)
    async def checkout(fate: str) -> None:
        stub = microos.remote("bank.typo" if fate == "unknown" else "bank.charge", returns=str)
        await microos.current_task().step("charge", stub, None if fate == "invalid" else fate)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        final = ("rejected", "wrong handler", "wrong stub")
        for fate in (*final, "bug", "unknown", "invalid"):
            handle = await cluster[0].tasks.enqueue(checkout, fate)

            with pytest.raises(RemoteError):
                await handle.result()
            assert (await handle.status()).attempts == (1 if fate in final else 2), fate

    run_cluster(scenario, nodes, services=lambda number: [shop, bank][number::nodes])


class ProvidersError(RejectedError, name="OutOfStamps"): ...


class ChosenError(RejectedError, name="OutOfStamps"): ...


def test_a_result_raises_the_class_that_the_stub_of_a_step_has_chosen() -> None:
    service = Service("mailer")

    @service.rpc
    async def stamp() -> None:
        raise ProvidersError

    @service.task
    async def post() -> None:
        stub = microos.remote("mailer.stamp", returns=None, raises=[ChosenError])
        await microos.current_task().step("stamp", stub)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(post)

        with pytest.raises(ChosenError) as raised:
            await handle.result()
        assert type(raised.value) is ChosenError

    run_cluster(scenario, 1, services=lambda _: [service])
