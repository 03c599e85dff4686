"""The leader acknowledges a keep-alive only if no leader can expire the session early."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from typing import Any

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from microos._base.timing.clock import SystemClock
from microos._base.types import BootId, NodeId, SessionId, Term
from microos._kernel.consensus.sessions.driver import SessionManager
from microos._kernel.consensus.sessions.expiry import (
    KeepAliveRequest,
    KeepAliveResponse,
    SessionExpiry,
)
from microos.raft.entry import LogCommand
from microos.raft.sessions import (
    CheckpointSession,
    ExpireSessions,
    SessionInfo,
    decode_system_command,
)
from microos.settings import RaftSettings

TTL = 10.0
SESSION = SessionId(7)
OWNER = NodeId("owner")


class Leader:
    """A new leader that inherits one session, and whose proposals are never applied."""

    election_timeout = 1.0
    waiting_reads = 0

    def __init__(self, checkpoint: float | None) -> None:
        self.proposals: list[object] = []
        self._responses: list[KeepAliveResponse] = []
        self._sessions = {SESSION: SessionInfo(TTL, OWNER, BootId(1), checkpoint)}
        runtime: Any = SimpleNamespace(clock=SystemClock(), random=Random)
        group: Any = self
        self.expiry = SessionExpiry(
            runtime,
            RaftSettings(),
            group,
            group,
            lambda response, to: self._responses.append(response),
            lambda node_id: None,
        )

    def sessions(self) -> dict[SessionId, SessionInfo]:
        return self._sessions

    def leads(self, term: Term) -> bool:
        return True

    async def barrier(self, deadline: float) -> None:
        await trio.lowlevel.checkpoint()

    def propose_as_leader(self, command: LogCommand) -> bool:
        self.proposals.append(decode_system_command(command.body))
        return True

    async def renews(self, sender: NodeId = OWNER) -> bool:
        self.expiry.receive(KeepAliveRequest(1, (SESSION,)), sender)
        await trio.sleep(0.01)
        return SESSION in self._responses.pop().renewed


@asynccontextmanager
async def elected(checkpoint: float | None = None) -> AsyncIterator[Leader]:
    leader = Leader(checkpoint)
    async with trio.open_nursery() as nursery:
        leader.expiry.nursery = nursery
        leader.expiry.lead(Term(2))
        yield leader
        nursery.cancel_scope.cancel()


async def test_only_its_owner_renews_a_session(autojump_clock: MockClock) -> None:
    async with elected() as leader:
        assert not await leader.renews(NodeId("another node"))
        assert await leader.renews()


async def test_a_silent_session_is_checkpointed_and_then_no_longer_renewed(
    autojump_clock: MockClock,
) -> None:
    async with elected() as leader:
        await trio.sleep(0.6 * TTL)

        assert leader.proposals == [CheckpointSession(SESSION, TTL / 2)]
        assert not await leader.renews()


async def test_a_new_leader_expires_a_session_at_its_checkpoint_for_good(
    autojump_clock: MockClock,
) -> None:
    async with elected(checkpoint=1.0) as leader:
        await trio.sleep(1.5)

        assert not await leader.renews()
        assert leader.proposals == [ExpireSessions((SESSION,))]


async def test_a_session_is_not_renewed_until_its_checkpoint_has_been_removed(
    autojump_clock: MockClock,
) -> None:
    async with elected(checkpoint=1.0) as leader:
        assert not await leader.renews()
        assert leader.proposals == [CheckpointSession(SESSION, None)]


async def test_a_keep_alive_may_arrive_at_any_moment_of_a_shutdown() -> None:
    for _ in range(50):  # trio runs the tasks of one turn in a random order.
        expiry = Leader(None).expiry
        forever = trio.sleep_forever
        manager: Any = SimpleNamespace(expiry=expiry, _keep_alive=forever, _watch_own=forever)
        manager._clock = SystemClock()

        async def run(scope: trio.CancelScope, manager: Any = manager) -> None:
            with scope:
                await SessionManager.run(manager)

        for turns in range(4):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, scope := trio.CancelScope())
                await wait_all_tasks_blocked()
                scope.cancel()
                for _ in range(turns):
                    await trio.lowlevel.checkpoint()

                expiry.receive(KeepAliveRequest(1, (SESSION,)), OWNER)

            assert expiry.nursery is None
