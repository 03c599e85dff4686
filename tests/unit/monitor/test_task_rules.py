"""The health rules notice what goes wrong with tasks, and nothing else."""

from contextlib import suppress
from unittest.mock import patch

import pytest
import trio

import microos
import microos.testing
from microos import LimitError, Service, Settings
from microos._node.internals import features_of
from microos._node.node import Node
from microos.task._records.commands import ReportedEntry
from tests.support.log_events import is_logged
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.scenarios.tasks import mailer, on_machine, send
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


async def found(node: Node) -> list[str]:
    findings = await node.monitor.findings(test_network=True)
    return [f"{each.check} {each.subject}".strip() for each in findings]


@pytest.mark.slow
def test_waiting_tasks_are_a_backlog_but_running_ones_are_not() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.tasks.enqueue(send, 1)
        await cluster.sleep(5.0)
        assert await found(node) == []
        cluster.start(3, client=True)
        await cluster.sleep(25.0)
        assert await found(node) == []
        assert not any(is_logged(note.what, "task.task_unknown") for note in cluster.notes)

        queued = await node.tasks.enqueue(send, 2)
        unknown = await node.tasks.enqueue(microos.remote("mailer.old", returns=int))
        await cluster.sleep(25.0)
        backlogs = ["task_backlog mailer.old", "task_backlog mailer.send"]
        assert await found(node) == await found(cluster[3]) == backlogs
        assert sum(is_logged(note.what, "task.task_unknown") for note in cluster.notes) == 1

        assert await queued.cancel()
        assert await unknown.cancel()
        assert await found(node) == []

    run_cluster(scenario, 4, first=3, services=on_machine(3, [mailer([], 500.0, concurrency=1)]))


@pytest.mark.slow
def test_a_failed_task_is_reported_until_it_has_been_dealt_with(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos.task._queue.outcomes.REVIEW_INTERVAL", 8.0)
    service, errors = Service("mailer"), [KeyError(), KeyError()]

    @service.task(attempts=1)
    async def send() -> None:
        await trio.lowlevel.checkpoint()
        if errors:
            raise errors.pop()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node, stub = cluster[0], microos.remote("mailer.send", returns=int)

        async def assert_reported() -> None:
            await cluster.sleep(2.0)
            assert await found(node) == ["failed_tasks mailer.send"]

        await node.tasks.enqueue(send, id="failed")
        await assert_reported()
        await node.tasks.get("failed").retry()
        await assert_reported()
        await node.tasks.get("failed").retry()
        assert await found(node) == []

        held = await node.tasks.enqueue(stub, "an argument too many")
        await cluster.sleep(25.0)
        (finding,) = [each for each in await node.monitor.findings() if each.kind == "task"]
        assert "1 waiting task that no running worker understands" in finding.problem
        with pytest.raises(AssertionError, match="no running worker understands"):
            await microos.testing.run_tasks(node)
        await cluster.sleep(15.0)
        await assert_reported()
        await held.delete()
        assert await found(node) == []

    run_cluster(scenario, 3, services=on_machine(0, [service]))


@pytest.mark.slow
def test_a_function_that_has_used_up_its_share_is_reported_and_stops_no_schedule() -> None:
    service = Service("mailer")

    @service.task
    async def echo(text: str) -> str:
        return text

    @service.cron("* * * * *")
    async def digest() -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        for _ in range(12):
            await (await node.tasks.enqueue(echo, "x" * 100_000)).result()
        await cluster.sleep(30.0)
        assert await found(node) == []  # These results can be evicted.

        for size in 100_000, 10_000, 1000, 0:
            with suppress(LimitError):
                while True:
                    await node.tasks.enqueue(echo, "x" * size, delay=3600)
        await cluster.sleep(125.0)
        assert await found(node) == ["task_quota"]
        assert await node.tasks.search(digest, state="succeeded")

    settings = Settings.local(task={"quota": 1 << 20})
    run_cluster(scenario, 3, services=on_machine(0, [service]), settings=settings)


@pytest.mark.slow
def test_a_schedule_that_a_corrected_clock_has_paused_and_a_shrunken_window_are_reported() -> None:
    service = Service("mailer")

    @service.cron("* * * * * *")
    async def digest() -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)
        cluster.shift_wall_clock(0, 7200.0)
        await cluster.sleep(3.0)
        cluster.shift_wall_clock(0, -7200.0)
        await cluster.sleep(3.0)
        assert "schedule_paused mailer.digest" in await found(cluster[0])

        with pytest.raises(LimitError, match=r"task\.remembered_ids"):
            for number in range(30):
                await (await cluster[0].tasks.enqueue(digest, id=f"d-{number}")).result()
        assert "task_quota task.remembered_ids" in await found(cluster[0])

        with patch(
            "microos.task._queue.table.ID_MEMORY_MIN", 10.0
        ):  # This saves simulating an hour.
            await cluster.sleep(15.0)
            for number in range(30, 35):
                await (await cluster[0].tasks.enqueue(digest, id=f"d-{number}")).result()
            await cluster.sleep(5.0)
        assert "task_ids_forgotten" in await found(cluster[0])
        assert any(is_logged(note.what, "task.task_ids_forgotten") for note in cluster.notes)

    settings = Settings.local(task={"quota": 4096, "remembered_ids": 10})
    run_cluster(scenario, 1, services=lambda _: [service], settings=settings)


@pytest.mark.slow
def test_tasks_that_cannot_be_published_are_reported() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.events.retention(quotas={"mail": 1})
        await node.events.topic("mail").publish("x" * 1000, delay=1.0)
        await cluster.sleep(3.0)
        assert await found(node) == ["tasks_stalled"]

    run_cluster(scenario, 3)


def test_a_policy_hides_no_backlog_and_a_schedule_that_it_denies_is_reported() -> None:
    reports = Service("reports")

    @reports.cron("* * * * *")
    async def digest() -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        node = cluster[0]
        await node.tasks.enqueue(send, 1)
        await node.auth.accounts.create("root", scopes=["microos:admin"])
        await node.auth.policy.allow("lock.write/unrelated")
        await node.auth.policy.allow("task.read/unrelated")
        await node.auth.policy.set_mode("enforce")
        await join_client(cluster, 1)
        await cluster.sleep(25.0)

        problems = {
            each.check: each.problem
            for each in await node.monitor._evaluator.findings(1, test_network=True)
        }

        assert "mailer.send" in problems["task_backlog"]
        denials = [
            note.what for note in cluster.notes if is_logged(note.what, "sync.election_denied")
        ]
        assert "lock.write/reports.digest" in denials[0].fields["reason"]

    run_cluster(scenario, 2, first=0, settings=SETTINGS, services=on_machine(1, [reports]))


@pytest.mark.slow
def test_a_scheduler_is_reported_while_it_is_declared_but_silent() -> None:
    name = "celery.beat.scheduler@shop"
    beat = Service("celery.beat", labels={"scheduler": name})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        inspector = features_of(cluster[0]).task_inspector

        async def report() -> None:
            now = (await inspector.summarize_all(5.0)).now
            own = ReportedEntry(name, "Scheduler", "", now, now + 30)
            entry = ReportedEntry("celery.beat.shop.a", "?", "UTC", 0.0, 0.0, "celery.shop.a")
            assert await inspector.report_entries(name, [own, entry], [], 5.0)

        await report()
        await cluster.sleep(80.0)
        assert await found(cluster[1]) == []
        await cluster.sleep(15.0)
        assert await found(cluster[1]) == [f"schedule_overdue {name}"]
        await report()
        assert await found(cluster[1]) == []

    run_cluster(scenario, 3, services=lambda _: [beat])


@pytest.mark.slow
def test_a_scheduler_without_workers_is_reported_unless_its_entries_are_obsolete() -> None:
    def reported(app: str, entry: str, function: str, now: float) -> list[ReportedEntry]:
        own = ReportedEntry(f"celery.beat.scheduler@{app}", "Scheduler", "", now, now + 30)
        return [own, ReportedEntry(f"celery.beat.{app}.{entry}", "?", "UTC", 0.0, 0.0, function)]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        inspector = features_of(cluster[0]).task_inspector
        now = (await inspector.summarize_all(5.0)).now
        for entries in (
            reported("running", "nightly", "celery.new.add", now + 1000),
            reported("renamed", "nightly", "celery.old.add", now),
            reported("emptied", "deleted", "celery.new.add", now),
            reported("retired", "hourly", "celery.retired.add", now - 2 * 86400),
            reported("down", "hourly", "celery.down.add", now),
        ):
            assert await inspector.report_entries(entries[0].name, entries, [], 5.0)

        await cluster.sleep(80.0)
        assert await found(cluster[1]) == []
        await cluster.sleep(15.0)
        assert await found(cluster[1]) == ["schedule_overdue celery.beat.scheduler@down"]

    beat = Service("celery.beat", labels={"scheduler": "celery.beat.scheduler@running"})
    run_cluster(scenario, 3, services=lambda _: [beat, Service("celery"), Service("celery.new")])
