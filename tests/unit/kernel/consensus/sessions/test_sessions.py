"""The client side of a session."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.timing.clock import SystemClock
from microos._base.types import BootId, NodeId, SessionId
from microos._kernel.consensus.sessions.batch import CommandBatch
from microos._kernel.consensus.sessions.driver import SessionManager
from microos._kernel.consensus.sessions.expiry import KeepAliveResponse
from microos._kernel.consensus.sessions.sender import CommandSender, _assign_sequences
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.scheduler import TrioScheduler
from microos.errors import NoQuorumError, UncertainError
from microos.raft.entry import LogCommand
from microos.raft.sessions import SessionInfo, SessionSnapshot, SessionTable


class Watch:
    """A manually controlled clock."""

    def __init__(self) -> None:
        self.now = 0.0


@pytest.fixture
def watch() -> Watch:
    return Watch()


@pytest.fixture
def session(watch: Watch) -> NodeSession:
    return NodeSession(SessionId(1), 10.0, 9.0, lambda: watch.now)


async def test_a_late_acknowledgement_does_not_revive_a_lost_session(
    session: NodeSession, watch: Watch
) -> None:
    told: list[str] = []
    session.on_lost(lambda: told.append(session.lost))
    session.renew(12.0)
    session.renew(11.0)  # Responses may arrive out of order.
    watch.now = 11.9
    assert not told
    assert session.lost == ""
    watch.now = 12.0

    session.renew(100.0)

    assert told == ["expired"]
    session.end("revoked")
    assert [session.lost, *told] == ["expired", "expired"]


async def test_on_lost_calls_back_immediately_if_lost_and_never_after_unregistering(
    session: NodeSession,
) -> None:
    told: list[int] = []
    undo = session.on_lost(lambda: told.append(1))
    undo()
    undo()
    session.end("revoked")
    session.on_lost(lambda: told.append(2))

    assert told == [2]
    assert session.lost == "revoked"


@given(st.lists(st.none() | st.integers(0, 30), max_size=30))
def test_answered_is_the_last_of_the_contiguous_finished_sequence_numbers(
    steps: list[int | None],
) -> None:
    session = NodeSession(SessionId(1), 10.0, 9.0, lambda: 0.0)
    finished: set[int] = set()
    started = 0
    for step in steps:
        unfinished = sorted(set(range(1, started + 1)) - finished)
        if unfinished and step is not None:
            sequence = unfinished[step % len(unfinished)]
            session.finish(sequence)
            finished.add(sequence)
        else:
            started += 1
            assert session.begin() == started

        prefix = 0
        while prefix + 1 in finished:
            prefix += 1
        assert session.acknowledged == prefix
        assert session.in_flight == started - len(finished)


async def test_a_session_is_unused_after_a_ttl_without_locks(
    session: NodeSession, watch: Watch
) -> None:
    assert not session.is_unused  # A session used only for commands stays.
    release = session.on_lost(lambda: None)
    watch.now = 5.0
    release()
    hold = session.on_lost(lambda: None)
    session.renew(100.0)
    watch.now = 20.0
    assert not session.is_unused
    hold()
    watch.now = 29.9
    assert not session.is_unused
    watch.now = 30.0
    assert session.is_unused


async def test_a_command_sent_before_a_change_of_role_is_never_reported_as_not_sent() -> None:
    def as_client(batch: CommandBatch) -> None:
        batch.finish(NoQuorumError("not sent"))

    def as_member(batch: CommandBatch) -> None:
        roles.append(SimpleNamespace(post=as_client))
        batch.finish(UncertainError("sent"))

    roles: list[Any] = [SimpleNamespace(post=as_member)]
    calls: Any = SimpleNamespace(scheduler=TrioScheduler(SystemClock()))
    registry: Any = SimpleNamespace(timeline=0)
    sender = CommandSender(calls, registry, lambda: roles[-1], roles[0].post, is_on_path=False)

    with pytest.raises(UncertainError, match="role changed"):
        await sender.submit(0, b"", None, 1.0, nonce=1)


def test_a_blocked_thread_keeps_its_results_and_holds_up_no_other() -> None:
    session = NodeSession(SessionId(1), 10.0, 9.0, lambda: 0.0)
    table = SessionTable()
    table.restore((SessionSnapshot(session.id, SessionInfo(1.0, NodeId("a"), BootId(1)), 0, ()),))

    def begin() -> LogCommand:
        (command,) = _assign_sequences([SimpleNamespace(state_machine=1, body=b"")], session)  # type: ignore[list-item]
        return command

    def apply(command: LogCommand) -> bytes:
        return table.admit(command) or table.cache_result(command, b"%d" % command.sequence)

    response_lost = begin()
    request_lost = begin()
    apply(response_lost)
    for _ in range(2 * limits.SESSION_WINDOW):
        command = begin()
        assert apply(command) == b"%d" % command.sequence
        session.finish(command.sequence)
    table.restore(table.snapshot())

    assert table.admit(response_lost) == b"1"
    assert apply(request_lost) == b"2"

    # A late command that still lists a straggler must not let it be applied a second time.
    late = begin()
    session.finish(response_lost.sequence)
    apply(begin())
    apply(late)
    assert b"answered" in apply(response_lost)
    assert table.admit(request_lost) == b"2"
    table.check()


async def test_a_change_of_role_resends_no_command_of_a_replaced_timeline(
    session: NodeSession,
) -> None:
    def as_observer(batch: CommandBatch) -> None:
        registry.timeline += 1
        roles.append(SimpleNamespace(post=lambda batch: batch.finish([b"a stranger's result"])))
        batch.finish(UncertainError("sent"))

    roles: list[Any] = [SimpleNamespace(post=as_observer)]
    calls: Any = SimpleNamespace(scheduler=TrioScheduler(SystemClock()))
    registry: Any = SimpleNamespace(timeline=0)
    sender = CommandSender(calls, registry, lambda: roles[-1], roles[0].post, is_on_path=False)

    with pytest.raises(UncertainError):
        await sender.submit(1, b"", session, 1.0)


def test_a_delayed_acknowledgement_extends_a_lease_only_from_when_it_was_requested(
    session: NodeSession, watch: Watch
) -> None:
    parts = MagicMock()
    parts.local.runtime.clock.now = lambda: watch.now
    leader = NodeId("leader")
    manager = SessionManager(parts, MagicMock(leader=leader, election_timeout=0.1), MagicMock())
    manager._own[session.ttl, "plain"] = session
    watch.now = 1.0
    manager._renew((session.id,))

    watch.now = 8.0
    manager.receive(encode(KeepAliveResponse(1, renewed=(session.id,), gone=())), leader)

    assert 9.0 < session.deadline < 1.0 + session.ttl


@pytest.mark.parametrize(
    ("has_ended", "is_shared", "closed"),
    [(True, False, (1,)), (False, False, ()), (True, True, ())],
)
def test_a_predecessors_sessions_are_closed_only_with_proof_of_its_exit(
    has_ended: bool, is_shared: bool, closed: tuple[int, ...]
) -> None:
    parts = MagicMock()
    parts.local.node_id = "a"
    parts.local.boot = 2
    parts.local.runtime.is_shared = is_shared
    parts.local.runtime.disk.predecessor_ended = has_ended
    state = MagicMock(sessions=lambda: {1: SessionInfo(1.0, NodeId("a"), BootId(1))})

    assert SessionManager(parts, MagicMock(), state)._left_by_predecessor() == closed
