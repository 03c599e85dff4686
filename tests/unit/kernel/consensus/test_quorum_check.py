"""A wait is abandoned only if both the pings and the read barrier fail."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.codec import encode
from microos._base.timing.clock import SystemClock
from microos._base.types import NodeId
from microos._kernel.consensus.quorum_check import QuorumCheck, QuorumPong
from microos.errors import NoQuorumError, UnavailableError
from microos.raft.entry import Configuration
from microos.settings import Settings


@pytest.mark.parametrize("pings_succeed", [False, True])
@pytest.mark.parametrize("barrier_succeeds", [False, True])
async def test_either_check_keeps_a_wait_going(
    autojump_clock: MockClock, pings_succeed: bool, barrier_succeeds: bool
) -> None:
    async def ping(*arguments: object) -> object:
        await trio.lowlevel.checkpoint()
        if not pings_succeed:
            raise UnavailableError("no link")
        return SimpleNamespace(body=encode(QuorumPong(False, False, (0, 0), False)))

    async def barrier(timeout: float) -> None:
        await trio.sleep(0.1)
        if not barrier_succeeds:
            raise NoQuorumError("no leader")

    local: Any = SimpleNamespace(
        runtime=SimpleNamespace(clock=SystemClock()), settings=Settings.local()
    )
    calls: Any = SimpleNamespace(attempt=ping, serve_inline=do_nothing)
    log: Any = SimpleNamespace(barrier=barrier, configuration=Configuration((NodeId("a"),)))
    members: Any = None
    check = QuorumCheck(local, calls, members, log)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(check.run)
        with check.until_cluster_gone() as wait:
            await trio.sleep(5.0)
        nursery.cancel_scope.cancel()

    assert wait.cancelled_caught == (not pings_succeed and not barrier_succeeds)
