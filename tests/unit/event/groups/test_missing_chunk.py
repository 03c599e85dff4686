"""A consumer group whose next events are in a chunk that no node can currently serve."""

import pytest

from microos.errors import UnavailableError
from microos.event._log.chunk import EventChunk
from microos.event._log.closed import ClosedChunk
from microos.event._log.local import EventLog
from microos.service._service import Service
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.slow
@pytest.mark.guarantee("durable-events", "New groups")
@pytest.mark.parametrize("later", ["order.placed", "bill.paid"])
def test_a_group_waits_for_temporarily_unavailable_events(
    monkeypatch: pytest.MonkeyPatch, later: str
) -> None:
    expected = {1, 2} if later.startswith("order.") else {1}
    handled: list[int] = []
    is_ready = False
    mailer = Service("mailer")

    @mailer.on("order.*", group="mailer", durable=True)
    async def mail(order: int) -> None:
        if not is_ready:
            raise RuntimeError("not yet")
        handled.append(order)

    load = EventLog.load

    async def load_open_chunk(log: EventLog, chunk: ClosedChunk | EventChunk) -> EventChunk | None:
        return None if isinstance(chunk, ClosedChunk) else await load(log, chunk)

    async def scenario(cluster: Cluster) -> None:
        nonlocal is_ready
        await cluster.ready()
        await cluster[0].events.retention(seconds=240)  # A chunk is closed after 10 s.
        await cluster[0].events.topic("order.placed").publish(1)
        await cluster.sleep(15)
        await cluster[0].events.topic(later).publish(2)
        monkeypatch.setattr(EventLog, "load", load_open_chunk)
        cluster.crash(0)
        cluster.restart(0)
        is_ready = True
        await cluster.ready()
        with pytest.raises(UnavailableError, match="no reachable node can read"):
            await cluster[0].events.search("order.placed")
        await cluster.sleep(20)
        monkeypatch.setattr(EventLog, "load", load)
        await cluster.wait_until(lambda: {*handled} == expected, within=30)

    run_cluster(scenario, 1, services=lambda number: [mailer])
