"""The composite state machine: exactly-once commands, identical replicas and no exceptions."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import BootId, Index, NodeId, SessionId, Term, pack_position
from microos.errors import RemoteProtocolError
from microos.raft.composite import ApplyResult, CompositeStateMachine, StateMachineRestored
from microos.raft.entry import (
    Configuration,
    EntryKind,
    LogCommand,
    RaftEntry,
    SnapshotMark,
)
from microos.raft.sessions import (
    CloseSessions,
    EndSessionsResult,
    ExpireSessions,
    OpenSession,
    OpenSessionResult,
    SessionOpened,
    decode_system_result,
)
from microos.raft.state_machine import CommandRejected
from tests.unit.raft.notebook import Notebook

NODE = NodeId("n1")


class Log:
    """Applies entries to the state machines at consecutive indexes."""

    def __init__(self, *state_machines: Notebook) -> None:
        self.notebooks = state_machines
        self.state_machines = CompositeStateMachine(1, state_machines)

    def entry(
        self, data: bytes, *, time: int = 0, kind: EntryKind = EntryKind.COMMAND
    ) -> ApplyResult:
        index = Index(self.state_machines.applied + 1)
        time = max(time, self.state_machines.time)
        done = self.state_machines.apply(RaftEntry(Term(1), index, time, kind, data))
        self.state_machines.check()
        return done

    def command(
        self, session: int, sequence: int, body: bytes, *, state_machine: int = 7, time: int = 0
    ) -> ApplyResult:
        return self.entry(encode(LogCommand(state_machine, session, sequence, 0, body)), time=time)

    def open(self, boot: int = 1) -> SessionId:
        done = self.command(0, 0, encode(OpenSession(5.0, NODE, BootId(boot))), state_machine=0)
        assert done.result is not None
        result = decode_system_result(done.result)
        assert isinstance(result, OpenSessionResult)
        return result.session


def rejection(done: ApplyResult) -> str:
    assert done.result is not None
    result = decode_system_result(done.result)
    assert isinstance(result, CommandRejected)
    return result.reason


def test_a_command_sent_twice_is_applied_once() -> None:
    log = Log(Notebook())
    session = log.open()

    first = log.command(session, 1, b"x")
    second = log.command(session, 1, b"x")

    assert first.result == second.result == encode(1)
    assert (first.events, second.events) == (((7, ("line", b"x")),), ())
    assert log.notebooks[0].lines == [(session, b"x")]
    assert log.state_machines.cached_result(session, 1) == encode(1)


def test_an_entry_with_an_earlier_time_does_not_turn_the_clock_back() -> None:
    state_machines = CompositeStateMachine(1, ())
    for index, time in enumerate([50, 20, 60], 1):
        state_machines.apply(RaftEntry(Term(1), Index(index), time, EntryKind.EMPTY, b""))
        assert state_machines.time == max(50, time)


def test_a_command_without_a_valid_session_is_rejected() -> None:
    log = Log(Notebook())

    assert rejection(log.command(0, 1, b"x")) == "bad_request"
    assert (
        rejection(log.command(0, 1, encode(CloseSessions((SessionId(1),))), state_machine=0))
        == "bad_request"
    )
    assert rejection(log.command(4711, 1, b"x")) == "session_expired"
    assert log.notebooks[0].lines == []


def test_a_command_for_an_unknown_state_machine_is_rejected_and_the_rejection_is_cached() -> None:
    log = Log(Notebook())
    session = log.open()

    first = log.command(session, 1, b"x", state_machine=99)

    assert rejection(first) == "unknown_state_machine"
    assert log.command(session, 1, b"x", state_machine=7).result == first.result


def test_the_end_of_a_session_reaches_every_state_machine_in_order_at_one_index() -> None:
    log = Log(Notebook(9), Notebook(3))
    session = log.open()

    done = log.command(0, 1, encode(ExpireSessions((session,))), state_machine=0)

    assert done.result == encode(EndSessionsResult((session,)))
    assert [number for number, _ in done.events] == [0, 3, 9]
    assert log.state_machines.sessions() == {}
    assert rejection(log.command(session, 1, b"x")) == "session_expired"


def test_a_session_can_close_itself() -> None:
    log = Log(Notebook())
    session = log.open()

    done = log.command(session, 1, encode(CloseSessions((session,))), state_machine=0)

    assert done.result == encode(EndSessionsResult((session,)))
    assert log.state_machines.sessions() == {}


def test_a_configuration_entry_is_kept_for_the_snapshot() -> None:
    log = Log(Notebook())
    configuration = Configuration(voters=(NODE,))

    done = log.entry(encode(configuration), kind=EntryKind.CONFIGURATION)

    assert done.result is None
    assert log.state_machines.configuration == configuration


def test_opening_a_session_emits_an_event_and_lists_the_session() -> None:
    log = Log()

    done = log.command(0, 12, encode(OpenSession(5.0, NODE, BootId(3))), state_machine=0)

    ((number, event),) = done.events
    assert number == 0
    assert isinstance(event, SessionOpened)
    assert done.session == 0
    assert done.sequence == 12
    assert log.state_machines.sessions()[SessionId(pack_position(1, 1))] == event.info


def test_a_snapshot_of_several_chunks_restores_the_state() -> None:
    log = Log(Notebook(3), Notebook(9))
    session = log.open()
    for sequence in range(1, 6):
        log.command(session, sequence, bytes(50_000), state_machine=3)

    chunks = log.state_machines.snapshot()
    copy = Log(Notebook(3), Notebook(9))
    copy.notebooks[1].lines.append((1, b"to be forgotten"))
    copy.state_machines.restore(chunks)

    assert len(chunks) > 4
    assert max(map(len, chunks)) <= limits.SNAPSHOT_CHUNK
    assert copy.state_machines.digest() == log.state_machines.digest()
    assert copy.state_machines.snapshot() == chunks
    assert copy.state_machines.restored()[1] == (
        3,
        StateMachineRestored(log.state_machines.applied),
    )
    assert copy.command(session, 5, b"again", state_machine=3).result == encode(5)


def test_a_new_cluster_starts_with_the_empty_state_at_its_first_snapshot() -> None:
    state_machines, other = CompositeStateMachine(1, []), CompositeStateMachine(1, [])
    mark = SnapshotMark(Index(1), Term(1), Configuration(voters=(NODE,)))

    state_machines.begin(mark)
    other.restore(state_machines.snapshot())

    assert other.applied == 1
    assert other.configuration.voters == (NODE,)
    assert other.digest() == state_machines.digest()


@pytest.mark.parametrize(
    "chunks",
    [
        [],
        [b"\xc1"],
        [encode((0, 1, b"garbage"))],
        [encode((42, 1, b""))],
        [encode((7, 2, b""))],
    ],
)
def test_an_invalid_snapshot_raises_a_protocol_error(chunks: list[bytes]) -> None:
    with pytest.raises(RemoteProtocolError):
        CompositeStateMachine(1, [Notebook()]).restore(chunks)


_bodies = st.one_of(
    st.binary(max_size=12),
    st.integers(1, 6).map(
        lambda n: encode(OpenSession(5.0, NODE, BootId(2), (SessionId(pack_position(1, n)),)))
    ),
    st.integers(1, 6).map(lambda n: encode(CloseSessions((SessionId(pack_position(1, n)),)))),
    st.integers(1, 6).map(lambda n: encode(ExpireSessions((SessionId(pack_position(1, n)),)))),
)
_sessions = st.one_of(st.just(0), st.integers(1, 6).map(lambda n: pack_position(1, n)))
_commands = st.builds(
    LogCommand,
    st.sampled_from([0, 0, 7, 8]),
    _sessions,
    st.integers(-1, 5),
    st.integers(-1, 3),
    _bodies,
)
_data = st.one_of(_commands.map(encode), st.binary(max_size=20))


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(_data, max_size=25), st.integers(0, 25))
def test_a_member_restored_from_a_snapshot_equals_one_that_applied_the_whole_log(
    data: list[bytes], cut: int
) -> None:
    whole, late = Log(Notebook()), Log(Notebook())
    whole.open()
    for n, body in enumerate(data):
        if n == cut:
            late.state_machines.restore(whole.state_machines.snapshot())
        done = whole.entry(body)
        if n >= cut:
            assert late.entry(body) == done
    if cut < len(data):
        assert late.state_machines.digest() == whole.state_machines.digest()
        assert late.state_machines.snapshot() == whole.state_machines.snapshot()
