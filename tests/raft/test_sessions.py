"""Sessions apply retried commands once, and all replicas agree on their ends."""

from __future__ import annotations

from microos._base import limits
from microos._base.codec import encode
from microos._base.types import BootId, Index, NodeId, SessionId, Term, pack_position
from microos.raft.entry import Command, Stamp
from microos.raft.machine import Refused
from microos.raft.sessions import (
    Checkpoint,
    Checkpointed,
    Ended,
    Open,
    Opened,
    SessionEnded,
    Sessions,
    decode_system_result,
)

NODE = NodeId("a" * 32)


def stamp(index: int) -> Stamp:
    return Stamp(1, Index(index), Term(1), 0)


def opened(sessions: Sessions, index: int, boot: int = 1, *ended: SessionId) -> SessionId:
    result, _ = sessions.open(Open(5.0, NODE, BootId(boot), ended), stamp(index))
    assert isinstance(result, Opened)
    sessions.check()
    return result.session


def command(session: SessionId, sequence: int, answered: int = 0) -> Command:
    return Command(1, session, sequence, answered, b"")


def refusal(answer: bytes | None) -> Refused:
    assert answer is not None
    result = decode_system_result(answer)
    assert isinstance(result, Refused)
    return result


def test_a_session_id_contains_the_epoch_and_index_of_its_opening() -> None:
    assert opened(Sessions(), 7) == pack_position(1, 7)


def test_a_retried_command_gets_its_first_result() -> None:
    sessions = Sessions()
    session = opened(sessions, 1)

    assert sessions.admit(command(session, 1)) is None
    sessions.keep(command(session, 1), b"first")

    assert sessions.admit(command(session, 1)) == b"first"
    assert sessions.answer(session, 1) == b"first"


def test_an_answered_command_is_refused_and_forgotten() -> None:
    sessions = Sessions()
    session = opened(sessions, 1)
    assert sessions.admit(command(session, 1)) is None
    sessions.keep(command(session, 1), b"first")

    assert sessions.admit(command(session, 2, answered=1)) is None

    assert refusal(sessions.admit(command(session, 1))).reason == "answered"
    assert sessions.answer(session, 1) is None
    sessions.check()


def test_a_command_of_an_unknown_session_is_uncertain() -> None:
    answer = refusal(Sessions().admit(command(SessionId(9), 1)))

    assert (answer.error, answer.reason) == ("UncertainError", "session_expired")


def test_the_number_of_unanswered_commands_is_limited() -> None:
    sessions = Sessions()
    session = opened(sessions, 1)
    for sequence in range(1, limits.SESSION_WINDOW + 1):
        assert sessions.admit(command(session, sequence)) is None
        sessions.keep(command(session, sequence), b"x")

    beyond = limits.SESSION_WINDOW + 1

    assert refusal(sessions.admit(command(session, beyond))).reason == "window"
    assert sessions.admit(command(session, beyond, answered=1)) is None
    sessions.check()


def test_a_result_too_large_to_keep_is_replaced_by_an_uncertain_error() -> None:
    sessions = Sessions()
    session = opened(sessions, 1)

    result = sessions.keep(command(session, 1), b"x" * (limits.CACHED_RESULT_MAX + 1))

    assert refusal(result).reason == "size"
    assert sessions.admit(command(session, 1)) == result


def test_a_new_session_ends_only_those_that_it_names_and_only_of_its_node() -> None:
    sessions = Sessions()
    old, other = opened(sessions, 1), opened(sessions, 2)
    foreign, _ = sessions.open(Open(5.0, NodeId("b" * 32), BootId(1)), stamp(3))
    assert isinstance(foreign, Opened)

    new = opened(sessions, 4, 2, old, foreign.session, old)

    assert list(sessions.infos) == [other, foreign.session, new]


def test_a_session_ends_only_once() -> None:
    sessions = Sessions()
    first, second = opened(sessions, 1), opened(sessions, 2)

    result, events = sessions.end((second, first, second, SessionId(99)))

    assert result == Ended((first, second))
    assert [event.session for event in events if isinstance(event, SessionEnded)] == [first, second]
    assert sessions.end((first,)) == (Ended(()), ())
    assert sessions.freeze() == ()


def test_sessions_beyond_the_limit_are_refused() -> None:
    sessions = Sessions()
    frozen = Sessions()
    template = opened(frozen, 1)
    frozen_session = frozen.freeze()[0]
    many = [
        type(frozen_session)(SessionId(template + n), frozen_session.info, 0, ())
        for n in range(limits.SESSIONS_MAX)
    ]
    sessions.restore(tuple(many))

    result, _ = sessions.open(Open(5.0, NODE, BootId(1)), stamp(limits.SESSIONS_MAX + 9))

    assert isinstance(result, Refused)
    assert result.error == "OverloadedError"


def test_a_checkpoint_is_kept_until_it_is_cleared() -> None:
    sessions = Sessions()
    session = opened(sessions, 1)
    before = sessions.freeze()

    assert sessions.checkpoint(Checkpoint(session, 2.5))[0] == Checkpointed(True)
    assert sessions.infos[session].checkpoint == 2.5
    sessions.check()
    sessions.checkpoint(Checkpoint(session, None))

    assert sessions.infos[session].checkpoint is None
    assert sessions.freeze() == before
    assert sessions.checkpoint(Checkpoint(SessionId(9), 1.0))[0] == Checkpointed(False)


def test_invalid_durations_are_refused() -> None:
    sessions = Sessions()
    session = opened(sessions, 1)

    for ttl in (0.0, -1.0, float("nan"), float("inf"), 1e300):
        assert isinstance(sessions.open(Open(ttl, NODE, BootId(1)), stamp(2))[0], Refused)
    for remaining in (-1.0, 5.1, float("nan")):
        assert isinstance(sessions.checkpoint(Checkpoint(session, remaining))[0], Refused)


def test_restored_sessions_equal_the_frozen_ones() -> None:
    sessions, copy = Sessions(), Sessions()
    session = opened(sessions, 1)
    sessions.admit(command(session, 4, answered=2))
    sessions.keep(command(session, 4), b"four")

    copy.restore(sessions.freeze())

    copy.check()
    assert encode(copy.freeze()) == encode(sessions.freeze())
