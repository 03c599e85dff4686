"""What a member tells the nodes that follow it."""

from unittest.mock import MagicMock

import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Index, SessionId, Term
from microos._kernel.consensus.feed.protocol import IS_REPLACED, FeedRequest
from microos._kernel.consensus.feed.streamer import StateStreamer
from microos.config._messages import PutDocument
from microos.config._state_machine import ConfigStateMachine
from microos.errors import NoQuorumError, OverloadedError
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import EntryKind, LogCommand, RaftEntry
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.slow
def test_a_member_needs_a_majority_to_declare_a_timeline_replaced() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kernel = cluster[0]._kernel
        cluster.partition([0], [1, 2])
        ahead = FeedRequest(kernel.local.cluster_id, epoch=1, index=Index(1_000_000))
        deadline = kernel.runtime.clock.now() + 60.0

        with pytest.raises(NoQuorumError):
            await kernel.calls.attempt(kernel.node_id, IS_REPLACED, encode(ahead), deadline)

    run_cluster(scenario, 3)


def test_a_follower_receives_nothing_of_a_members_only_state_machine() -> None:
    parts = MagicMock()
    parts.state_machines.members_only = {ConfigStateMachine.number: None}
    streamer = StateStreamer(parts, MagicMock(), MagicMock(), has_state=lambda: True)
    config = ConfigStateMachine()
    put = PutDocument("default", "confidential", encode(1))
    config.execute(put, SessionId(1), MagicMock(epoch=1, index=1), [])
    command = LogCommand(config.number, 1, 1, 0, encode(put))
    entry = RaftEntry(
        index=Index(1), term=Term(1), time=0, kind=EntryKind.COMMAND, data=encode(command)
    )

    snapshot = streamer._snapshot_after(Index(0), CompositeStateMachine(1, [config]), Index(1))

    assert b"confidential" not in b"".join(snapshot.chunks)
    assert b"confidential" not in streamer._for_client(entry).data


async def test_a_member_limits_its_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "STATE_STREAMS_MAX", 1)
    streamer = StateStreamer(MagicMock(), MagicMock(), MagicMock(), has_state=lambda: True)

    with streamer._open_stream(), pytest.raises(OverloadedError, match="try another member"):
        streamer._open_stream()
