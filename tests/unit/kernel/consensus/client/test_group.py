"""When a client stops trusting its member, or its own state."""

from __future__ import annotations

from unittest.mock import AsyncMock, MagicMock

import trio
from trio.testing import MockClock

from microos._base.timing.clock import SystemClock
from microos._base.types import Index, NodeId
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.consensus.feed.protocol import FeedTimelineReplaced
from microos.errors import UnavailableError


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
