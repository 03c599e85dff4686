"""Sessions apply retried commands once, and all replicas agree on when they end."""

import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import BootId, Index, NodeId, SessionId, Term, pack_position
from microos.raft.entry import CommandStamp, LogCommand
from microos.raft.sessions import (
    CheckpointResult,
    CheckpointSession,
    EndSessionsResult,
    OpenSession,
    OpenSessionResult,
    SessionEnded,
    SessionTable,
    decode_system_result,
)
from microos.raft.state_machine import CommandRejected

NODE = NodeId("a" * 32)


def stamp(index: int) -> CommandStamp:
    return CommandStamp(1, Index(index), Term(1), 0)


def opened(sessions: SessionTable, index: int, boot: int = 1, *ended: SessionId) -> SessionId:
    result, _ = sessions.open(OpenSession(5.0, NODE, BootId(boot), ended), stamp(index))
    assert isinstance(result, OpenSessionResult)
    sessions.check()
    return result.session


def command(session: SessionId, sequence: int, acknowledged: int = 0) -> LogCommand:
    return LogCommand(1, session, sequence, acknowledged, b"")


def rejection(response: bytes | None) -> CommandRejected:
    assert response is not None
    result = decode_system_result(response)
    assert isinstance(result, CommandRejected)
    return result


def test_a_session_id_contains_the_epoch_and_index_of_its_opening() -> None:
    assert opened(SessionTable(), 7) == pack_position(1, 7)


def test_a_retried_command_gets_its_first_result() -> None:
    sessions = SessionTable()
    session = opened(sessions, 1)

    assert sessions.admit(command(session, 1)) is None
    sessions.cache_result(command(session, 1), b"first")

    assert sessions.admit(command(session, 1)) == b"first"
    assert sessions.cached_result(session, 1) == b"first"


def test_an_acknowledged_command_is_rejected_and_forgotten() -> None:
    sessions = SessionTable()
    session = opened(sessions, 1)
    assert sessions.admit(command(session, 1)) is None
    sessions.cache_result(command(session, 1), b"first")

    assert sessions.admit(command(session, 2, acknowledged=1)) is None

    assert rejection(sessions.admit(command(session, 1))).reason == "answered"
    assert sessions.cached_result(session, 1) is None
    sessions.check()


def test_a_command_of_an_unknown_session_is_uncertain() -> None:
    response = rejection(SessionTable().admit(command(SessionId(9), 1)))

    assert (response.error, response.reason) == ("UncertainError", "session_expired")


def test_the_number_of_unacknowledged_commands_is_limited() -> None:
    sessions = SessionTable()
    session = opened(sessions, 1)
    for sequence in range(1, limits.SESSION_WINDOW + 1):
        assert sessions.admit(command(session, sequence)) is None
        sessions.cache_result(command(session, sequence), b"x")

    beyond = limits.SESSION_WINDOW + 1

    assert rejection(sessions.admit(command(session, beyond))).reason == "window"
    assert sessions.admit(command(session, beyond, acknowledged=1)) is None
    sessions.check()


def test_a_result_too_large_to_keep_is_replaced_by_an_uncertain_error() -> None:
    sessions = SessionTable()
    session = opened(sessions, 1)

    result = sessions.cache_result(command(session, 1), b"x" * (limits.CACHED_RESULT_MAX + 1))

    assert rejection(result).reason == "size"
    assert sessions.admit(command(session, 1)) == result


def test_a_new_session_ends_only_those_that_it_names_and_only_of_its_node() -> None:
    sessions = SessionTable()
    old, other = opened(sessions, 1), opened(sessions, 2)
    foreign, _ = sessions.open(OpenSession(5.0, NodeId("b" * 32), BootId(1)), stamp(3))
    assert isinstance(foreign, OpenSessionResult)

    new = opened(sessions, 4, 2, old, foreign.session, old)

    assert list(sessions.infos) == [other, foreign.session, new]


def test_a_session_ends_only_once() -> None:
    sessions = SessionTable()
    first, second = opened(sessions, 1), opened(sessions, 2)

    result, events = sessions.end((second, first, second, SessionId(99)))

    assert result == EndSessionsResult((first, second))
    assert [event.session for event in events if isinstance(event, SessionEnded)] == [first, second]
    assert sessions.end((first,)) == (EndSessionsResult(()), ())
    assert sessions.snapshot() == ()


@pytest.mark.slow
def test_sessions_beyond_the_limit_are_rejected() -> None:
    sessions = SessionTable()
    snapshot = SessionTable()
    template = opened(snapshot, 1)
    session_snapshot = snapshot.snapshot()[0]
    many = [
        type(session_snapshot)(SessionId(template + n), session_snapshot.info, 0, ())
        for n in range(limits.SESSIONS_MAX)
    ]
    sessions.restore(tuple(many))

    result, _ = sessions.open(OpenSession(5.0, NODE, BootId(1)), stamp(limits.SESSIONS_MAX + 9))

    assert isinstance(result, CommandRejected)
    assert result.error == "OverloadedError"


def test_a_checkpoint_is_kept_until_it_is_cleared() -> None:
    sessions = SessionTable()
    session = opened(sessions, 1)
    before = sessions.snapshot()

    assert sessions.checkpoint(CheckpointSession(session, 2.5))[0] == CheckpointResult(True)
    assert sessions.infos[session].checkpoint == 2.5
    sessions.check()
    sessions.checkpoint(CheckpointSession(session, None))

    assert sessions.infos[session].checkpoint is None
    assert sessions.snapshot() == before
    assert sessions.checkpoint(CheckpointSession(SessionId(9), 1.0))[0] == CheckpointResult(False)


def test_invalid_durations_are_rejected() -> None:
    sessions = SessionTable()
    session = opened(sessions, 1)

    for ttl in (0.0, -1.0, float("nan"), float("inf"), 1e300):
        assert isinstance(
            sessions.open(OpenSession(ttl, NODE, BootId(1)), stamp(2))[0], CommandRejected
        )
    for remaining in (-1.0, 5.1, float("nan")):
        assert isinstance(
            sessions.checkpoint(CheckpointSession(session, remaining))[0], CommandRejected
        )


def test_sessions_round_trip_through_a_snapshot() -> None:
    sessions, copy = SessionTable(), SessionTable()
    session = opened(sessions, 1)
    sessions.admit(command(session, 4, acknowledged=2))
    sessions.cache_result(command(session, 4), b"four")

    copy.restore(sessions.snapshot())

    copy.check()
    assert encode(copy.snapshot()) == encode(sessions.snapshot())
