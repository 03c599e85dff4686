"""The admin operations and cluster metrics for tasks and schedules."""

from pathlib import Path
from typing import Any

import pytest

from microos import ConflictError, Service, remote
from microos._admin.operations import operations
from microos._admin.registry import AdminCaller
from microos._base.encoding.jsonable import to_jsonable
from microos.task._requests import wrapping_stub
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.terminal import microos

pytestmark = pytest.mark.sim


@pytest.mark.guarantee("background-tasks", "Cancellation")
def test_an_operator_finds_retries_and_cancels_tasks() -> None:
    mailer, outcomes = Service("mailer"), [KeyError("template")]

    @mailer.task(attempts=1)
    async def send(order: int) -> int:
        if outcomes:
            raise outcomes.pop()
        return order + 1

    @mailer.cron("0 3 * * *", timezone="Europe/Berlin")
    async def digest() -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node, kernel = cluster[0], cluster[0]._kernel

        async def run(operation: str, /, **arguments: Any) -> Any:
            declared: Any = operations()[f"task.{operation}"]
            caller = AdminCaller(node, kernel.runtime.clock, kernel.access, 5.0)
            result = to_jsonable(await declared.invoke(caller, arguments))
            if callable(declared.show) and result is not None:
                assert [*declared.show(result, arguments)]
            return result

        failed = await node.tasks.enqueue(send, 1 << 60, id="failed")
        await node.tasks.enqueue(send, 2, id="later", delay=3600)
        await node.events.topic("reminder").publish(1, delay=3600)
        await cluster.sleep(3.0)

        assert [task["id"] for task in await run("list")] == ["later", "failed"]
        assert [task["id"] for task in await run("list", state="failed", limit=1)] == ["failed"]
        assert await run("list", name="mailer.digest") == []
        assert await run("show", id="unknown") is None
        shown = await run("show", id="failed")
        assert (shown["arguments_json"], len(shown["trace"])) == (f'{{"order":{1 << 60}}}', 32)
        assert "template" in shown["error"] and "in send" in shown["traceback"]
        assert [(each["outcome"], each["worker"]) for each in shown["history"]] == [
            ("failed", node.name)
        ]
        (schedule,) = await run("schedules")
        assert (schedule["name"], schedule["state"]) == ("mailer.digest", "active")
        tasks, _, overdue, _ = await kernel.telemetry.cluster_collectors["tasks"](1.0)
        assert [each.labels[1] for each in tasks.samples if each.value] == ["scheduled", "failed"]
        assert [each.value for each in overdue.samples] == [0.0]

        for operation, id in ("cancel", "failed"), ("retry", "later"):
            with pytest.raises(ConflictError, match=f"cannot {operation}"):
                await run(operation, id=id)
        await run("cancel", id="later")
        await run("retry", id="failed")

        assert [(r.action, r.target, r.details) for r in node.auth.audit(limit=3)] == [
            ("retry task", "mailer.send", "task failed"),
            ("cancel task", "mailer.send", "task later"),
        ]
        assert str(await failed.result()) == (await run("show", id="failed"))["result_json"]
        (counts,) = await run("counts")
        assert (counts["succeeded"], counts["cancelled"], counts["failed"]) == (1, 1, 0)

        bulk = {"name": "mailer.send", "state": "cancelled"}
        assert await run("bulk", action="retry", **bulk) == {
            "count": 1,
            "spared": 0,
            "given_up": 0,
            "notice": "",
        }
        assert await node.tasks.get("later").result() == 3
        await run("delete", id="failed")
        assert [task["id"] for task in await run("list")] == ["later"]
        assert [each.details for each in node.auth.audit(limit=2)] == [
            "task failed",
            "all cancelled tasks",
        ]

    run_cluster(scenario, 1, services=lambda _: [mailer])


def test_an_operator_learns_which_django_function_failed_and_retries_only_that() -> None:
    site, queue = Service("site"), "site.default"

    @site.task(name="default", attempts=1)
    async def run_def() -> None:
        raise KeyError

    @site.task(name="default:async", attempts=1)
    async def run_async_def() -> None:
        raise KeyError

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node, kernel = cluster[0], cluster[0]._kernel
        caller = AdminCaller(node, kernel.runtime.clock, kernel.access, 5.0)

        async def run(operation: str, /, **arguments: Any) -> Any:
            return to_jsonable(await operations()[operation].invoke(caller, arguments))

        async def retry(function: str) -> Any:
            chosen = {"name": queue, "state": "failed", "function": function}
            return await run("task.bulk", action="retry", **chosen)

        await node.tasks.enqueue(wrapping_stub(queue, "mail.send"))
        for path in "mail.fetch", "mail.poll":
            await node.tasks.enqueue(wrapping_stub(f"{queue}:async", path))
        await cluster.sleep(3.0)

        listed = await run("task.list", state="failed")
        assert [each["import_path"] for each in listed] == ["mail.poll", "mail.fetch", "mail.send"]
        assert f"{queue} failed --function mail.send" in str(await run("doctor"))
        typo = await retry("mail.sent")
        assert typo["count"] == 0 and "mail.fetch, mail.poll, mail.send" in typo["notice"]
        assert (await retry("mail.fetch"))["count"] == 1
        assert (await retry("mail.send"))["count"] == 1

    run_cluster(scenario, 1, services=lambda _: [site])


def test_the_confirmation_of_a_bulk_change_names_the_function(tmp_path: Path) -> None:
    command = ["task", "bulk", "delete", "site.default", "failed", "--function", "mail.send"]

    ended = microos("--node", str(tmp_path), *command)

    assert ended.returncode != 0 and "mail.send" in ended.stderr


def test_an_argument_that_a_stub_takes_for_an_option_is_explained() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        stub: Any = remote("mailer.send", returns=str)

        with pytest.raises(TypeError, match=r"with_options\(\)\.enqueue"):
            await cluster[0].tasks.enqueue(stub, id=7)
        with pytest.raises(TypeError, match=r"with_options\(\)\.call"):
            await cluster[0].call(stub, key=7)

    run_cluster(scenario, 1)
