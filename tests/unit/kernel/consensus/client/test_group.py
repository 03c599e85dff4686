"""When a client stops trusting its member, or its own state."""

from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
from trio.testing import MockClock

from microos._base.timing.clock import SystemClock
from microos._base.types import Index, NodeId
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.consensus.feed.protocol import (
    FeedEntries,
    FeedSnapshotChunk,
    FeedTimelineReplaced,
)
from microos.errors import RejectedError, RemoteProtocolError, UnavailableError, UncertainError


def create_group(sessions: MagicMock) -> ClientGroup:
    """Return a client's group whose member fails every call."""
    parts = MagicMock()
    parts.local.runtime.clock = SystemClock()
    parts.state_machines.timeline = 0
    parts.transport.links.timeouts.failover = 1.0
    parts.members.patience.factor = 1.0
    parts.transport.calls.attempt = AsyncMock(side_effect=UnavailableError("no leader"))
    return ClientGroup(parts, sessions=sessions)


async def test_a_failed_freshness_check_ends_the_stream(autojump_clock: MockClock) -> None:
    group = create_group(MagicMock())
    group.source = NodeId("member")
    group.stream.checked_at = trio.current_time()
    feed = group.stream.messages = MagicMock()

    with trio.move_on_after(10.0):
        await group._keep_checking_freshness(group.stream)

    feed.end.assert_called_once()


def test_the_sessions_end_as_soon_as_the_history_is_known_to_be_replaced() -> None:
    sessions = MagicMock()
    group = create_group(sessions)

    group._abandon_timeline(FeedTimelineReplaced(b"another cluster", 1, Index(1)))

    sessions.end.assert_called_once()


async def test_a_member_that_skips_the_snapshot_gets_no_requests() -> None:
    group = create_group(MagicMock())
    feed = group.stream.messages = MagicMock()
    feed.__aiter__.return_value = [FeedEntries(NodeId("leader"), ())]

    with pytest.raises(RemoteProtocolError, match="expected a snapshot"):
        await group._apply_messages(group.stream, Index(0), checked_at=0.0)

    assert group.source is None


@pytest.mark.parametrize(("index", "is_loaded"), [(4, False), (6, True)])
async def test_a_snapshot_never_takes_the_state_backward(
    index: int, is_loaded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = create_group(MagicMock())
    group._replica.needs_snapshot = False
    group.state_machines.applied = Index(5)
    load = MagicMock()
    monkeypatch.setattr(group._replica, "load", load)

    group._receive_chunk(group.stream, FeedSnapshotChunk(b"", 1, Index(index), b"", is_last=True))

    assert load.called == is_loaded


async def test_a_rejection_is_not_final_while_an_earlier_attempt_may_commit() -> None:
    group = create_group(MagicMock())
    group.source = NodeId("member")
    batch = MagicMock(commands=[], timeline=0, deadline=trio.current_time() + 10.0)
    group.post(batch)

    for error in (UncertainError("the link was lost"), RejectedError("refused")):
        end_call = batch.calls.post.call_args.args[-1]
        end_call(error)
        batch.finish.assert_not_called()
        retry = batch.calls.scheduler.call_at.call_args.args[-1]
        retry()
