"""The feed through which a member streams snapshots and entries to its clients."""

from collections.abc import Iterator
from typing import Any

import pytest
import trio

import microos
from microos._base.types import Index, Term
from microos._kernel.consensus.feed import streamer
from microos._kernel.consensus.feed.protocol import FeedEntries, FeedSnapshotChunk
from microos._kernel.consensus.feed.streamer import StateStreamer
from microos._kernel.consensus.member.group import MemberGroup
from microos.discovery import NodeId
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import EntryKind, RaftEntry
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import tune

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def malformed_messages(
    kind: str, group: MemberGroup, cluster: bytes
) -> Iterator[FeedSnapshotChunk | FeedEntries]:
    """Yield the malformed messages that a faulty member sends to a client."""
    state_machines = group.state_machines
    *chunks, last = state_machines.snapshot()

    def entry(offset: int, time: int) -> FeedEntries:
        index = Index(state_machines.applied + offset)
        return FeedEntries(NodeId(""), (RaftEntry(Term(1), index, time, EntryKind.COMMAND, b"x"),))

    if kind == "entries first":
        yield entry(1, 1 << 60)
        return
    if kind == "damaged":
        last = b"\xc1"
    for data in chunks:
        yield FeedSnapshotChunk(cluster, state_machines.epoch, state_machines.applied, data, False)
    yield FeedSnapshotChunk(cluster, state_machines.epoch, state_machines.applied, last, True)
    yield entry(5, 1 << 60) if kind == "gap" else entry(1, 0)


@pytest.mark.parametrize("kind", ["entries first", "damaged", "gap", "time goes back"])
def test_a_client_survives_a_faulty_member(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    normal = StateStreamer._next
    faulty: list[str] = []

    def send(
        self: StateStreamer, group: MemberGroup, position: Index, leader: NodeId
    ) -> Iterator[Any]:
        if faulty:
            return normal(self, group, position, leader)
        faulty.append(kind)
        return (
            (message, position)
            for message in malformed_messages(kind, group, self._local.cluster_id)
        )

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("count", 1)
        monkeypatch.setattr(StateStreamer, "_next", send)
        client = await start_client(cluster, 3)
        assert client.config.get("count") == 1
        assert await client.config.set("count", 2) == 2

    run_cluster(scenario, 4, first=3)
    assert faulty


def record_snapshots(monkeypatch: pytest.MonkeyPatch, snapshots: list[Index]) -> None:
    """Record the log index of every snapshot that is taken for clients."""

    class Snapshot(streamer._SharedSnapshot):
        def __init__(self, state_machines: CompositeStateMachine, chunks: list[bytes]) -> None:
            super().__init__(state_machines, chunks)
            snapshots.append(self.index)

    monkeypatch.setattr(streamer, "_SharedSnapshot", Snapshot)


def test_client_feeds_share_one_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    snapshots: list[Index] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(20):  # Enough to overflow the stream's buffer.
            await cluster[0].config.set(f"document-{number}", "x" * 100_000)
        record_snapshots(monkeypatch, snapshots)
        async with trio.open_nursery() as nursery:
            for number in range(1, 9):
                nursery.start_soon(start_client, cluster, number)

    run_cluster(scenario, 9, seeds=1, first=1)
    assert len(snapshots) == 1


def test_a_client_keeps_up_with_large_events_without_snapshots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = microos.Settings.local()
    settings = tune(settings, raft={"snapshot_after_bytes": 1 << 20, "trailing_bytes": 3 << 20})
    snapshots: list[Index] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 1)
        record_snapshots(monkeypatch, snapshots)
        topic = cluster[0].events.topic("photo.taken")
        for _ in range(40):
            await topic.publish(bytes(200_000))
        assert await cluster[0].config.set("count", 1) == 1
        await cluster.wait_until(lambda: client.config.get("count") == 1, 5.0)

    run_cluster(scenario, 2, first=1, seeds=1, settings=settings)
    assert snapshots == []
