"""What an application sees when it enqueues tasks, including its mistakes."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from microos import RejectedError, RemoteError, Service, current_node, testing
from tests.log_events import logged_fields
from tests.sim.scenario import Cluster, run_cluster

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
        assert not len(tasks._store.machine)

        # The outer task has run, so it must not be held as if its own signature had changed.
        with pytest.raises(RemoteError):
            await (await tasks.enqueue(forward, "7", id="f-7")).result()
        assert logged_fields(cluster, "messages.message_failed")[0]["error"].startswith(
            "task f-7 (event "
        )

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

    run_cluster(scenario, 1, first=0)


@testing.cluster(3, mailer, policy={"task.*": ""})
async def test_delays_can_be_skipped_on_any_voter(nodes: testing.Cluster) -> None:
    node: Any = nodes[(nodes.leader() + 1) % 3]
    with nodes.as_operator():
        late = await node.tasks.enqueue(send, 1, at=datetime(2100, 1, 1, tzinfo=UTC))
        early = await node.tasks.enqueue(send, 2, delay=3600)
        await node.events.topic("reminder").publish("call Ann", delay=3600)

    assert await testing.skip_delays(node) == [early.id, late.id]

    with nodes.as_operator():
        assert [await late.result(timeout=5.0), await early.result(timeout=5.0)] == [1, 2]
        assert [event.value for event in await node.events.search("reminder")] == ["call Ann"]


@testing.cluster(1, mailer)
async def test_fastapi_can_encode_a_status(nodes: testing.Cluster) -> None:
    encoders = pytest.importorskip("fastapi.encoders")
    handle = await nodes[0].tasks.enqueue(send, 1, delay=60)

    assert encoders.jsonable_encoder(await handle.status())["state"] == "scheduled"
