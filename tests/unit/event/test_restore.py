"""Which event log the restore of an incomplete backup keeps, and what it reports as lost."""

import pytest

from microos import Service
from microos._node.internals import features_of
from microos.errors import IncompleteBackupError
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventChunk
from microos.event._log.chunk_store import ChunkStore
from microos.event._log.closed import ClosedChunk
from microos.event._log.local import EventLog
from microos.event._log.state_machine import EventStateMachine
from microos.event._restore import LogComparison
from microos.event._store import EventPage
from tests.support.simulator.scenario import Cluster, run_cluster


def test_a_log_that_ends_before_the_backup_is_not_the_one_that_it_was_taken_from() -> None:
    events = EventStateMachine()
    events.last = 10
    comparison = LogComparison(events, GroupStateMachine(), {})

    assert comparison.is_same_log(EventPage((), 10))
    assert not comparison.is_same_log(EventPage((), 9))


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.parametrize(
    ("fate", "lost", "kept"),
    [
        ("still damaged", 1, None),
        ("forgotten", 1, [10, 11]),
        ("repaired", 0, [0, 1, 2, 10, 11]),
        ("repaired, and the other file forgotten", 2, [0, 1, 2]),
    ],
)
def test_a_backup_that_lacks_a_damaged_file_is_restored_and_reports_each_loss(
    fate: str, lost: int, kept: list[int] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailer = Service("mailer")

    @mailer.on("order", group="mailer", durable=True)
    async def mail(order: int) -> None: ...

    damaged: list[ClosedChunk] = []
    load, holds = EventLog.load, ChunkStore.holds

    async def load_intact(log: EventLog, chunk: ClosedChunk | EventChunk) -> EventChunk | None:
        return None if chunk in damaged else await load(log, chunk)

    monkeypatch.setattr(EventLog, "load", load_intact)
    monkeypatch.setattr(
        ChunkStore, "holds", lambda store, chunk: chunk not in damaged and holds(store, chunk)
    )

    async def scenario(cluster: Cluster) -> None:
        damaged.clear()
        await cluster.ready()
        await cluster[0].wait_ready()
        await cluster[0].events.retention(seconds=2400)
        await cluster.stop(0)
        cluster.deploy(0)
        await cluster.open(0)
        client = cluster.add_machine()
        await cluster.open(client, client=True)
        await cluster.ready()
        events = cluster[0].events
        for orders in ([0, 1, 2], [10, 11]):
            for order in orders:
                await events.topic("order", int).publish(order)
            await cluster.sleep(110.0)
        await events.topic("other", int).publish(0)  # This closes the second file.
        log = features_of(cluster[0]).event_parts.log
        assert log is not None
        first, second = [each for each in log.state_machine.closed if "order" in each.topics]
        damaged[:] = [first]
        with pytest.raises(IncompleteBackupError) as caught:
            await cluster[0].backup()

        if fate.startswith("repaired"):
            damaged[:] = [second] if "other" in fate else []
        if fate.endswith("forgotten"):
            await cluster.ask(0, "forget.events")
        losses = await cluster[client].restore(caught.value.data)

        assert [f"{lost} of the group 'mailer'" in each for each in losses] == [True] * bool(lost)
        assert [each.lost for each in await events.groups()] == [lost]
        if kept is not None:
            assert [each.value for each in await events.search("order")] == kept

    run_cluster(scenario, 1, seeds=1, services=lambda number: [] if number else [mailer])
