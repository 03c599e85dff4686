"""A partition keeps moving despite keys that fail and chunks that are lost."""

from itertools import count, islice

import pytest

from microos import Service, Settings
from microos.event._log.chunk import EventChunk
from microos.event._log.chunk_store import ChunkStore
from microos.event._log.closed import ClosedChunk
from microos.event._log.local import EventLog
from microos.event._record import PARTITIONS, key_hash
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


@pytest.mark.guarantee("durable-events", "Retries and dead letters")
@pytest.mark.parametrize(("ordered", "expected"), [(True, ["other"]), (False, ["other", "same"])])
def test_127_failing_keys_block_only_their_own_events(ordered: bool, expected: list[str]) -> None:
    in_partition = (key for key in map(str, count()) if key_hash(key, 0) % PARTITIONS == 0)
    healthy, *failing = islice(in_partition, 128)
    mailer, handled = Service("mailer"), list[str]()

    @mailer.on("order", group="mailer", durable=True, ordered=ordered)
    async def mail(what: str) -> None:
        if what == "poison":
            raise RuntimeError("no address")
        handled.append(what)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        topic = cluster[0].events.topic("order", str)
        await topic.publish_many(["poison"] * len(failing), keys=failing)
        await topic.publish_many(["same"] * 2 * len(failing), keys=failing * 2)
        await topic.publish("other", key=healthy)

        await cluster.sleep(2.0)

        assert sorted({*handled}) == expected

    run_cluster(scenario, 1, services=lambda _: [mailer])


@pytest.mark.guarantee("durable-events", "New groups")
def test_a_group_waits_for_missing_events_beyond_their_expiry_until_they_are_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mailer, handled = Service("mailer"), list[int]()

    @mailer.on("order", group="mailer", durable=True)
    async def mail(order: int) -> None:
        handled.append(order)

    load, missing = EventLog.load, list[ClosedChunk]()

    logs = list[EventLog]()

    async def load_others(log: EventLog, chunk: ClosedChunk | EventChunk) -> EventChunk | None:
        if not missing:
            logs.append(log)
            missing.append(log.state_machine.closed[0])
        return None if chunk in missing else await load(log, chunk)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.retention(seconds=240)  # A chunk is closed after 10 s.
        await cluster[0].events.topic("order").publish(1)
        await cluster.sleep(15.0)
        await cluster[0].events.topic("order").publish(2)
        monkeypatch.setattr(EventLog, "load", load_others)

        await start_client(cluster, 1)

        await cluster.sleep(65.0)
        assert handled == []
        await cluster[0].events.retention(seconds=78)  # Only the first event expires.
        await cluster.sleep(5.0)
        assert logs[0].state_machine.expired == missing[0].last
        assert handled == []

        monkeypatch.setattr(ChunkStore, "holds", lambda _, chunk: chunk not in missing)
        assert len(await logs[0].discard_unavailable(5.0)) == 1
        await cluster.wait_until(lambda: bool(handled), 5.0)
        assert handled == [2]

    settings = Settings.lan()
    run_cluster(scenario, 2, first=1, seeds=1, settings=settings, services=lambda n: [mailer] * n)
