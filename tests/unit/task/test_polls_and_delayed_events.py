"""What nodes store, poll and forward for tasks and delayed events."""

from typing import Any

import pytest
import trio

from microos import Event, Service
from microos._base.encoding.codec import encode
from microos.event._record import EventRecord
from microos.task._records.commands import DelayEvent
from tests.support.scenarios.tasks import mailer, on_machine, send
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.spans import trace_id_of

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.guarantee("background-tasks", "Delays")
def test_a_leader_that_crashes_right_after_publishing_an_event_causes_no_duplicates() -> None:
    runs: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        events, other = cluster[leader].events, cluster[(leader + 1) % 3]
        append, has_published = events._parts.writer.append, trio.Event()

        async def append_and_hang(*arguments: Any, **options: Any) -> Any:
            await append(*arguments, **options)
            has_published.set()
            await trio.sleep_forever()

        events._parts.writer.append = append_and_hang  # type: ignore[method-assign]
        due = other._kernel.runtime.clock.wall() + 1.0
        handle = await other.tasks.enqueue(send, 1, at=due)
        await other.events.topic("reminder").publish("call Ann", at=due)
        await has_published.wait()
        cluster.crash(leader)
        await cluster.sleep(10.0)
        cluster.start(3, client=True)

        assert await handle.result(timeout=30.0) == 2
        await cluster.sleep(5.0)
        assert runs == [1]
        assert [event.value for event in await other.events.search()] == ["call Ann"]

    run_cluster(scenario, 4, first=3, services=on_machine(3, [mailer(runs)]))


@pytest.mark.slow
def test_a_run_continues_the_trace_and_clients_neither_hold_nor_poll_for_tasks() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (1, 2):
            cluster.start(number, client=True)
        await cluster.ready()
        member, worker, producer = cluster.nodes
        with producer._kernel.telemetry.recorder.span("internal", "checkout") as span:
            handle = await producer.tasks.enqueue(send, 1, delay=45.0)
        state_machines = [node.tasks._store.state_machine for node in cluster.nodes]
        assert [len(state_machine.tasks) for state_machine in state_machines] == [1, 0, 0]

        await cluster.sleep(1.0)  # The worker may not have announced itself yet.
        due, changed_at = (await handle.status()).due, member.tasks._store._changed_at
        await cluster.sleep(42.0)
        assert member.tasks._store._changed_at == changed_at
        assert await handle.result() == 2
        # Polling would delay the task or its result by up to one interval.
        assert 0 <= member._kernel.runtime.clock.wall() - due < 0.1
        assert [len(state_machine.tasks) for state_machine in state_machines] == [1, 0, 0]

        spans = (await member.traces.read(trace_id_of(span))).spans
        enqueued, run = (each for each in spans if each.fields.get("task") == handle.id)
        assert (enqueued.name, enqueued.node) == ("mailer.send", producer.name)
        assert (run.name, run.node, run.parent) == ("mailer.send", worker.name, enqueued.id)

    run_cluster(scenario, 3, first=1, seeds=1, services=on_machine(1, [mailer([])]))


@pytest.mark.slow
def test_a_delayed_event_cannot_smuggle_another_into_its_batch() -> None:
    bank, received = Service("bank"), list[tuple[str, Any]]()

    @bank.on("*")
    async def on(value: Any, topic: str) -> None:
        received.append((topic, value))

    # This ends its own envelope, and starts one that swallows the rest of the batch.
    rest = encode(b"s") + encode("") + encode(("news", "bank.on", 3, b"", ""))[:-2] + b"\x02"
    forged = b"\x02\xc4\x00\xa0\x95" + encode(("payout", "bank.on", 1000, rest))[1 : -len(rest)]
    events = [(b"\x01", b"s"), (forged, b"s"), (b"\x03", b"\xa2\xc2")]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(1.0)
        records = [
            EventRecord("news", "", f"e{number}", 0, "web", data, span=span)
            for number, (data, span) in enumerate(events)
        ]
        delayed = [DelayEvent(encode(each), 1.0, False) for each in records]
        await cluster[1].tasks._store.submit(delayed, 5.0)
        await cluster.sleep(1.0)

        assert received == [("news", 1), ("news", forged), ("news", 3)]

    services = [[], [Service("web")], [bank]]
    run_cluster(scenario, 3, services=services.__getitem__)


def test_delayed_events_that_exceed_their_topics_quota_are_published_gradually() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.events.retention(seconds=2, quotas={"reminder": 2500})
        published: list[Event[bytes]] = []

        async def collect() -> None:
            async with node.events.topic("reminder", bytes).subscribe() as events:
                async for event in events:
                    published.append(event)

        cluster.start_soon(collect)
        await node.events.topic("reminder").publish_many([bytes(1000)] * 3, delay=1.0)
        for _ in range(10):
            await cluster.sleep(1.0)
            await node.events.topic("noise").publish(0)

        assert len(published) == 3
        assert len(node.tasks._store.state_machine.tasks) == 0

    run_cluster(scenario, 1)


@pytest.mark.slow
def test_delayed_events_keep_their_order_while_their_topic_is_full() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.events.retention(quotas={"reminder": 500})
        topic = node.events.topic("reminder", bytes)
        for number in reversed(range(10)):
            await topic.publish(bytes([number]) * 1000, key="ann", delay=2.0 + number)
        await node.events.topic("other").publish(0, delay=5.0)
        await cluster.sleep(13.5)
        assert [event.topic for event in await node.events.search()] == ["other"]

        await node.events.retention(quotas={"reminder": 100_000})
        await cluster.sleep(10.0)

        async with topic.subscribe(since=0.0) as events:
            assert [(await anext(events)).value[0] for _ in range(10)] == list(range(10))

    run_cluster(scenario, 1)


@pytest.mark.slow
@pytest.mark.seeds(3)
def test_delayed_events_that_come_due_during_a_restore_are_published() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[cluster.leader()]
        topic = node.events.topic("reminder", int)
        due = cluster.now + 5.0
        for number in range(100):
            await topic.publish(number, delay=due + number * 0.004 - cluster.now)
        backup = await node.backup()
        await cluster.sleep(due + 0.1 - cluster.now)

        await node.restore(backup)
        await cluster.sleep(15.0)

        events = await node.events.search("reminder", limit=1000)
        assert {event.value for event in events} == set(range(100))
        assert len(node.tasks._store.state_machine.tasks) == 0

    run_cluster(scenario, 3)
