"""The backoff between the runs of a leader task."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
from trio.testing import MockClock

from microos._base.timing.clock import SystemClock
from microos.discovery._eligibility import Standing
from microos.errors import LeaseLostError
from microos.sync._leader_task import LeaderTask, LeaderTasks
from microos.sync._state_machine import LockStateMachine


@pytest.mark.parametrize(
    ("duration", "error", "last_delay"),
    [
        pytest.param(0.0, ValueError(), 4.0, id="crash"),
        pytest.param(61.0, ValueError(), 1.0, id="long run"),
        pytest.param(0.0, LeaseLostError("lost", reason="expired"), 1.0, id="outage"),
    ],
)
async def test_the_backoff_grows_only_in_a_crash_loop(
    autojump_clock: MockClock, duration: float, error: Exception, last_delay: float
) -> None:
    @asynccontextmanager
    async def win_election(name: str) -> AsyncIterator[object]:
        yield MagicMock(token=1)

    starts: list[float] = []

    async def run() -> None:
        starts.append(trio.current_time())
        if len(starts) < 3:
            raise ValueError
        if len(starts) == 4:
            scope.cancel()
        await trio.sleep(duration)
        raise error

    kernel = MagicMock()
    kernel.runtime.clock = SystemClock()
    kernel.access.is_token_pending = False
    kernel.shutdown.leases.stopping = MagicMock(is_reached=False, cancels=nullcontext)
    eligibility = MagicMock(knows_splits=AsyncMock(), standing=lambda _: Standing())
    sync = MagicMock(leader=win_election, _state_machine=LockStateMachine())
    tasks = LeaderTasks(kernel, sync, eligibility)

    with trio.CancelScope() as scope:
        await tasks._campaign(LeaderTask("ledger", "audit", run), run)

    assert starts == [0.0, 1.0, 3.0, 3.0 + duration + last_delay]
