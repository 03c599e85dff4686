"""The commands that thin expired chunks, and the races with those who read them."""

from typing import Any

import msgspec
import pytest
import trio

from microos import Service
from microos._node.internals import features_of
from microos.event._groups.commands import JoinGroup
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventChunk
from microos.event._log.closed import ClosedChunk
from microos.event._log.commands import DiscardChunks, SetRetention, SetShare, ThinChunks
from microos.event._log.kept import Share
from microos.event._log.local import EventLog
from microos.event._log.removed import REMOVED_TOPICS_MAX, Removal, RemovedTopics
from microos.event._log.replication import ChunkInventory
from microos.event._log.state_machine import EventStateMachine
from microos.event._record import FAILED_GROUP
from microos.event._retention.thinning import ChunkThinner
from microos.raft.state_machine import CommandRejected
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.event.log.applied_log import Log


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Log:
    """A log with three closed chunks of two events each."""
    monkeypatch.setattr("microos._base.limits.EVENTS_PER_CHUNK", 2)
    log = Log()
    for _ in range(7):
        log.publish()
    return log


def thinning(log: Log, count: int) -> ThinChunks:
    """Return a command that keeps the first event of each of the oldest chunks."""
    old = list(log.state_machine.closed)[:count]
    kept = EventChunk()
    for closed in old:
        kept.add("order.placed", next(iter(log.state_machine.recent[closed.file])))
    files = tuple(closed.file for closed in old)
    return ThinChunks(1, old[-1].last, files, kept.encode(), {"order.placed": old[-1].last})


def test_the_entries_of_format_6_still_remove_chunks_as_they_expire(log: Log) -> None:
    log.apply(SetRetention(size=0))

    assert not log.state_machine.closed


def test_expired_chunks_wait_for_the_leader_and_need_no_further_reading(log: Log) -> None:
    log.apply(SetRetention(size=0, spares_needed=True))
    state = log.state_machine

    assert len(state.closed) == 3
    assert state.expired == state.closed[-1].last
    assert state.missed(("order.placed",), 1) == 0


def test_a_thinned_log_survives_a_snapshot_and_knows_what_is_missing(log: Log) -> None:
    log.apply(SetRetention(size=0, spares_needed=True))
    command = thinning(log, 2)
    log.apply(command)

    copy = EventStateMachine()
    copy.restore(log.state_machine.snapshot())
    copy.check()

    assert copy.snapshot() == log.state_machine.snapshot()
    assert len(copy.closed) == 2
    assert copy.missed(("order.*",), 1) == command.until
    assert copy.missed(("order.*",), command.until) == copy.missed(("page.*",), 1) == 0


@pytest.mark.parametrize("flaw", ["repeated", "other epoch", "not expired", "foreign events"])
def test_a_command_that_does_not_fit_the_log_changes_nothing(log: Log, flaw: str) -> None:
    log.apply(SetRetention(size=None if flaw == "not expired" else 0, spares_needed=True))
    command = thinning(log, 2)
    if flaw == "repeated":
        log.apply(command)
    elif flaw == "other epoch":
        command = msgspec.structs.replace(command, epoch=2)
    elif flaw == "foreign events":
        command = msgspec.structs.replace(command, kept=thinning(log, 3).kept)
    before = log.state_machine.snapshot()

    assert isinstance(log.apply(command), CommandRejected)
    assert log.state_machine.snapshot() == before


def test_a_replacement_is_not_mistaken_for_the_chunk_with_the_same_start(log: Log) -> None:
    log.apply(SetRetention(size=0, spares_needed=True))
    state = log.state_machine
    old = state.closed[0]
    lagging = ChunkInventory(state.last, (), 0, False, (0, 0), state.generation)
    log.apply(thinning(log, 1))
    new = state.closed[0]

    log.apply(DiscardChunks((old.first,), (old.digest,)))

    assert new.first == old.first
    assert state.has(new)
    assert lagging.includes(old, old.last)
    assert not lagging.includes(new, new.last)


def test_a_full_share_spares_dead_letters_their_retries_and_platform_events(log: Log) -> None:
    log.apply(SetShare("mailer", Share(("**", "**.dlq", "microos.**"), used=9, size=9)))

    assert isinstance(log.publish(), CommandRejected)
    assert log.state_machine.room("order.placed") == 0
    retry = {"metadata": {FAILED_GROUP: "mailer"}}
    for fields in ({"topic": "order.placed.dlq"}, {"topic": "microos.node.up"}, retry):
        assert not isinstance(log.publish(**fields), CommandRejected)


@pytest.mark.parametrize("name", ["t.{}", "t{}.created"])
def test_a_topic_that_is_no_longer_listed_counts_as_missed(name: str) -> None:
    removed = RemovedTopics()
    for number in range(4 * REMOVED_TOPICS_MAX):
        removed.add({name.format(number): Removal(10 + number, number)})

    assert len(removed.topics) + len(removed.kinds) <= 2 * REMOVED_TOPICS_MAX
    for number in range(0, 4 * REMOVED_TOPICS_MAX, 500):
        for pattern in name.format(number), "*.*", "**":
            assert removed.newest((pattern,), 9 + number, since=number / 1e6) >= 10 + number


def test_a_flood_of_topics_makes_no_reader_of_other_topics_miss_events() -> None:
    removed = RemovedTopics()
    removed.add({"order.placed": Removal(5)})
    removed.add({f"order.{n}.status": Removal(10 + n) for n in range(3 * REMOVED_TOPICS_MAX)})

    assert removed.newest(("order.placed",), 4) == 5
    assert removed.newest(("order.placed", "order.*", "invoice.**"), 5) == 0


# With a node.


async def leave_backlog(cluster: Cluster) -> EventLog:
    """Leave the orders 0 to 2 unhandled, each in a chunk of its own that expires in a minute."""
    await cluster.ready()
    await cluster[0].wait_ready()
    await cluster.stop(0)
    cluster.deploy(0)
    await cluster.open(0)
    await cluster.ready()
    await cluster[0].events.retention(seconds=60)
    for number in range(3):
        await cluster[0].events.topic("order.placed").publish(number)
        await cluster[0].events.topic("page.viewed").publish(number)
        await cluster.sleep(5.0)
    log = features_of(cluster[0]).event_parts.log
    assert log is not None
    return log


def run(scenario: Any) -> None:
    service = Service("mailer")

    @service.on("order.placed", group="mailer", durable=True)
    async def handle(number: int) -> None:
        pass

    run_cluster(scenario, 1, services=lambda _: [service], within=3600.0)


@pytest.mark.repetitive
@pytest.mark.sim
@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_whose_chunk_is_replaced_goes_on_in_the_replacement(reverse: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        log = await leave_backlog(cluster)
        load, middle = log.load, log.state_machine.closed[1]

        async def load_slowly(closed: ClosedChunk | EventChunk) -> EventChunk | None:
            if closed is middle:
                log.load = load  # type: ignore[method-assign]
                await cluster.sleep(90.0)
                assert len(log.state_machine.closed) == 1
            return await load(closed)

        log.load = load_slowly  # type: ignore[method-assign]
        found = await cluster[0].events.search("order.placed", reverse=reverse, timeout=200)

        assert [each.value for each in found] == sorted(range(3), reverse=reverse)

    run(scenario)


@pytest.mark.slow
@pytest.mark.sim
def test_a_pinned_log_still_has_the_chunks_that_were_replaced() -> None:
    async def scenario(cluster: Cluster) -> None:
        log = await leave_backlog(cluster)
        await log.chunk_store.flush()
        await cluster[0].events.topic("page.viewed").publish("unsaved")
        await cluster.sleep(5.0)

        with log.pin():
            old = list(log.state_machine.closed)
            await cluster.sleep(90.0)
            assert not any(map(log.state_machine.has, old))
            assert all([await log.load(each) for each in old])
        await cluster.sleep(15.0)
        assert not any([await log.load(each) for each in old])

    run(scenario)


@pytest.mark.slow
@pytest.mark.sim
def test_an_unreadable_chunk_stays_and_does_not_stall_the_others() -> None:
    async def scenario(cluster: Cluster) -> None:
        log = await leave_backlog(cluster)
        await log.chunk_store.flush()
        oldest = log.state_machine.closed[0]
        disk = features_of(cluster[0]).kernel.runtime.disk
        log.state_machine.evict(oldest.file)
        await disk.rename(oldest.file, "misplaced")

        await cluster.sleep(70.0)
        assert [list(each.topics) for each in log.state_machine.closed][1:] == [["order.placed"]]
        assert log.state_machine.has(oldest)

        await disk.rename("misplaced", oldest.file)
        await cluster.sleep(70.0)
        assert [each.value for each in await cluster[0].events.search("**")] == [0, 1, 2]

    run(scenario)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("group", ["stats", "mailer"], ids=["new group", "added topic"])
def test_a_group_that_comes_to_need_events_during_their_scan_keeps_them(
    group: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = ChunkThinner._commit
    has_scanned, has_joined = trio.Event(), trio.Event()

    async def commit_late(thinner: ChunkThinner, run: Any, epoch: int) -> None:
        if "page.viewed" in run.removed:
            has_scanned.set()
            await has_joined.wait()
        await commit(thinner, run, epoch)

    monkeypatch.setattr(ChunkThinner, "_commit", commit_late)

    async def scenario(cluster: Cluster) -> None:
        log = await leave_backlog(cluster)
        await has_scanned.wait()

        patterns = ("order.placed", "page.viewed")
        end = log.state_machine.last
        join = JoinGroup(group, 1, 0, patterns=patterns, service="mailer", end=end)
        await features_of(cluster[0]).kernel.log.execute(GroupStateMachine, join, timeout=5)
        has_joined.set()
        await cluster.sleep(30.0)

        assert log.state_machine.thinned == log.state_machine.expired >= end
        assert [each.value for each in await cluster[0].events.search("page.viewed")] == [0, 1, 2]

    run(scenario)
