"""What an application sees when it enqueues tasks, including its mistakes."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from microos import RejectedError, RemoteError, Service, Settings, current_node, testing
from tests.support.log_events import logged_fields
from tests.support.simulator.decorator import seeded_cluster
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

mailer = Service("mailer")


@mailer.task
async def send(order: int) -> int:
    return order


@mailer.task(attempts=1)
async def forward(order: Any) -> None:
    await current_node().tasks.enqueue(send, order)


def test_mistakes_are_reported_to_the_code_that_enqueues() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks: Any = cluster[0].tasks
        for enqueue in tasks.enqueue, tasks.with_options(delay=60).enqueue:
            with pytest.raises(RejectedError, match="argument 'order' is not a valid int"):
                await enqueue(send, order="7")
        for option in {"delay": datetime.now(UTC)}, {"at": timedelta(hours=1)}:
            with pytest.raises(TypeError, match="or a timedelta, and `at` a Unix time"):
                await tasks.enqueue(send, 7, **option)
        invalid: list[dict[str, Any]] = [
            {"priority": 101},
            {"priority": "high"},
            {"replace": True},
            {"after": "o-1"},
            {"after": [send]},
            {"expires": "soon"},
            {"expires": 5, "delay": 10},
        ]
        for option in invalid:
            with pytest.raises((TypeError, ValueError), match=next(iter(option))):
                await tasks.enqueue(send, 7, **option)
        with pytest.raises(RejectedError, match=r"dependencies \('o-1'\) doesn't exist"):
            await tasks.enqueue(send, 7, after=["o-1"])
        assert not len(tasks._store.state_machine.tasks)

        # The outer task has run, so it must not be held as if its own signature had changed.
        with pytest.raises(RemoteError):
            await (await tasks.enqueue(forward, "7", id="f-7")).result()
        assert logged_fields(cluster, "task.attempt_failed")[0]["id"] == "f-7"

    run_cluster(scenario, 1, services=lambda _: [mailer])


@pytest.mark.parametrize("has_data_dir", [False, True])
def test_the_last_node_warns_about_the_tasks_that_it_drops(has_data_dir: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, **({} if has_data_dir else {"data_dir": None}))
        await cluster.ready()
        await cluster[0].tasks.enqueue(send, 1)
        await (await cluster[0].tasks.enqueue(send, 2)).cancel()
        await cluster.stop(0)
        dropped = [
            d["data"]
            for d in logged_fields(cluster, "node.in_memory_data_dropped")
            if d["feature"] == "tasks"
        ]
        assert dropped == ([] if has_data_dir else ["1 unfinished task"])

    run_cluster(scenario, 1, first=0, settings=Settings.local(kv={"require_data_dir": False}))


@pytest.mark.slow
@seeded_cluster(3, mailer, policy={"task.*": ""})
async def test_delays_can_be_skipped_on_any_voter(nodes: testing.Cluster) -> None:
    node: Any = nodes[(nodes.leader() + 1) % 3]
    with nodes.as_operator():
        late = await node.tasks.enqueue(send, 1, at=datetime(2100, 1, 1, tzinfo=UTC))
        early = await node.tasks.enqueue(send, 2, delay=3600)
        await node.events.topic("reminder").publish("call Ann", delay=3600)

    assert await testing.skip_delays(node) == [early.id, late.id]

    with nodes.as_operator():
        assert [await late.result(timeout=5.0), await early.result(timeout=5.0)] == [1, 2]
        await nodes.sleep(0.5)  # The leader publishes the event, independently of the tasks.
        assert [event.value for event in await node.events.search("reminder")] == ["call Ann"]


@seeded_cluster(1, mailer)
async def test_fastapi_can_encode_a_status(nodes: testing.Cluster) -> None:
    encoders = pytest.importorskip("fastapi.encoders")
    handle = await nodes[0].tasks.enqueue(send, 1, delay=60)

    assert encoders.jsonable_encoder(await handle.status())["state"] == "scheduled"


@pytest.mark.parametrize(
    "option",
    [
        {"name": "orders.send"},
        {"backoff": (5.0, 1.0)},
        {"backoff": "1s"},
        {"rate": 0},
        {"global_concurrency": 0},
        {"max_crashes": 0},
        {"executor": "fork"},
    ],
    ids=str,
)
def test_an_invalid_option_is_rejected_when_the_task_is_declared(option: dict[str, Any]) -> None:
    with pytest.raises((TypeError, ValueError), match=next(iter(option))):
        Service("mailer").task(**option)


ran: list[str] = []
pipeline = Service("pipeline")


@pipeline.task
async def step(remaining: int) -> None:
    ran.append(f"step {remaining}")
    if remaining:
        await current_node().tasks.enqueue(step, remaining - 1)


@pipeline.cron("* * * * * *")
async def tick() -> None:
    ran.append("tick")


@pytest.mark.slow
@seeded_cluster(2, pipeline)
async def test_one_call_runs_what_is_due_and_schedules_stay_off(nodes: testing.Cluster) -> None:
    node: Any = nodes[1]
    await nodes.sleep(5.0)
    await node.tasks.enqueue(step, 0, delay=3600)
    await node.tasks.enqueue(step, 2)

    await testing.run_tasks(node)

    assert ran == ["step 2", "step 1", "step 0"]
    await node.tasks.enqueue(send, 1)
    with pytest.raises(AssertionError, match="no running service declares it"):
        await testing.run_tasks(node)
