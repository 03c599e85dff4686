"""Events remain readable once their chunks have left memory."""

import pytest

from microos import Service
from microos.event._log.local import EventLog
from tests.support.scenarios.events import SETTINGS, TTL, Group, chunk_files, joined, members
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import tune

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("durable-events", "Durability, order and at-least-once delivery")
def test_every_node_finds_old_events_after_restarts_and_without_files() -> None:
    group = Group("mailer", 2)
    origins = ("orders", "payments", "shipping")
    settings = tune(SETTINGS, raft={"snapshot_after_entries": 20, "trailing_bytes": 0})

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, group)
        await cluster[0].events.retention(seconds=240)  # Chunks are rolled over after 6 s.
        for round in range(4):
            for number, topic in enumerate(("order.placed", "payment.made", "parcel.sent")):
                for key in ("order-7", f"order-{round}0"):
                    await cluster[number].events.topic(topic).publish(round, key=key)
            await cluster.sleep(11.0)

        cluster.start(3, data_dir=None)
        cluster.start(4)
        cluster.start(5, client=True)
        await cluster.machines[5].opened.wait()
        client = cluster[5]
        await cluster.ready()
        assert "n4" in {line.node for line in cluster.logged("raft.snapshot_restored")}
        expected = [(origin, round) for round in range(4) for origin in origins]
        log = cluster[4].events._store
        assert isinstance(log, EventLog)
        closed = log.state_machine.closed
        needed = {each.file for each in closed if log.state_machine.chunk_in_memory(each) is None}
        assert needed
        await cluster[4].wait_ready(30.0)
        assert needed <= {*chunk_files(cluster, 4)}
        cluster.partition((4,), (0, 1, 2, 3, 5))
        chain = await cluster[4].events.chain("order-7")
        assert [(event.origin, event.value) for event in chain] == expected
        cluster.heal()
        cluster.crash(0)
        for node in (*(cluster[number] for number in (1, 2, 3, 4)), client):
            chain = await node.events.chain("order-7")
            assert [(event.origin, event.value) for event in chain] == expected

        # Results are in log order.
        events = await cluster[1].events.search(limit=100)
        assert len(events) == 24
        assert events == sorted(events, key=lambda event: event.position)
        since, until = events[6].time, events[18].time
        for node in (cluster[3], cluster[4], client):
            search = node.events.search
            assert await search() == events[:10]
            assert await search(limit=3, offset=5) == events[5:8]
            assert await search(limit=3, offset=5, reverse=True) == events[::-1][5:8]
            window = [event for event in events if since <= event.time < until]
            assert await search(since=since, until=until, limit=100) == window
            assert await search(origin="payments", key="order-7") == events[2::6]
            async with node.events.topic("**").subscribe(since=since) as replay:
                replayed = [(await anext(replay)).position for _ in events[6:]]
            assert replayed == [event.position for event in events[6:]]
            async with node.events.topic("**").subscribe(after=events[20].position) as resumed:
                assert await anext(resumed) == events[21]

        # A restarted member resumes from its own chunk files.
        cluster.restart(0)
        await cluster.ready()
        before = group.values
        cluster.crash(2)
        await client.events.topic("order.placed").publish_many(range(100, 120))
        cluster.restart(2)
        await cluster.wait_until(lambda: len(group.runs) == len(before) + 20, TTL + 10.0)
        assert sorted(group.values) == [*sorted(before), *range(100, 120)]
        await cluster.ready()
        cluster.partition((2,), (0, 1, 3, 4, 5))
        chain = await cluster[2].events.chain("order-7")
        assert [(event.origin, event.value) for event in chain] == expected

    run_cluster(
        scenario,
        6,
        within=200.0,
        first=3,
        settings=settings,
        services=lambda number: [
            *([Service(origins[number])] if number < 3 else []),
            *members(group)(number),
        ],
    )
