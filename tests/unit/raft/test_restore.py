"""The rules by which a restore takes effect, or doesn't."""

from itertools import count

import msgspec
import pytest

from microos._base.encoding.codec import encode
from microos._base.types import BootId, Index, NodeId, SessionId, Term
from microos.raft.composite import SYSTEM, CompositeStateMachine
from microos.raft.entry import EntryKind, LogCommand, RaftEntry
from microos.raft.restore import (
    PAUSE_MAX,
    PAUSED,
    SESSION_PREDATES_RESTORE,
    BeginUpload,
    Replacement,
    UploadPiece,
    UploadStateMachine,
)
from microos.raft.sessions import (
    CloseSessions,
    EntryResult,
    OpenSession,
    OpenSessionResult,
    PauseWrites,
    RestoreBackup,
    decode_system_result,
)
from microos.raft.state_machine import CommandRejected
from tests.unit.raft.notebook import Notebook

RESTORED, KEPT = 7, 8
UPLOAD = UploadStateMachine.number


def backup_of(line: bytes, *, epoch: int = 2, time: int = 0) -> bytes:
    notebook = Notebook(RESTORED)
    notebook.lines = [(0, line)]
    chunks = CompositeStateMachine(1, [notebook]).snapshot_only([RESTORED])
    return encode(Replacement(epoch, time, chunks, {}))


class Member:
    """Applies one entry after another, and is rebuilt from its snapshot after each."""

    def __init__(self) -> None:
        self.time = 0
        """The timestamp of the next entries."""
        self._sequences = count(1)
        self._create()
        self.session = self.open()

    def _create(self) -> None:
        self._notebook = Notebook(RESTORED)
        self.state = CompositeStateMachine(
            1, [self._notebook, Notebook(KEPT), UploadStateMachine()]
        )

    @property
    def lines(self) -> list[bytes]:
        return [line for _session, line in self._notebook.lines]

    def apply(self, number: int, command: bytes | msgspec.Struct, session: int = -1) -> bytes:
        body = command if isinstance(command, bytes) else encode(command)
        session = self.session if session < 0 else session
        data = encode(LogCommand(number, session, next(self._sequences), 0, body))
        index = Index(self.state.applied + 1)
        result = self.state.apply(RaftEntry(Term(1), index, self.time, EntryKind.COMMAND, data))
        snapshot = self.state.snapshot()
        self._create()
        self.state.restore(snapshot)
        self.state.check()
        assert result.result is not None
        return result.result

    def open(self) -> SessionId:
        opened = self.apply(SYSTEM, OpenSession(5.0, NodeId("n1"), BootId(1)), session=0)
        result = decode_system_result(opened)
        assert isinstance(result, OpenSessionResult)
        return result.session

    def prepare(self, data: bytes, upload_id: int = 1) -> RestoreBackup:
        """Take every step of a restore but the last, and return that."""
        epoch = self.state.epoch
        self.apply(UPLOAD, BeginUpload(upload_id, epoch))
        self.apply(UPLOAD, UploadPiece(upload_id, epoch, data[:10]))
        self.apply(UPLOAD, UploadPiece(upload_id, epoch, data[10:]))
        self.apply(SYSTEM, PauseWrites((RESTORED,)))
        return RestoreBackup(upload_id, epoch, self.state.applied)

    def finish(self, command: RestoreBackup) -> str:
        """Return `restored`, or the name of the error."""
        result = decode_system_result(self.apply(SYSTEM, command))
        assert isinstance(result, EntryResult | CommandRejected)
        return result.error if isinstance(result, CommandRejected) else "restored"


def test_a_last_step_that_was_held_up_cannot_erase_a_later_write() -> None:
    member = Member()
    last_step = member.prepare(backup_of(b"saved"))
    assert member.apply(RESTORED, b"refused") == PAUSED
    assert member.apply(KEPT, b"unaffected") != PAUSED

    member.time += PAUSE_MAX
    member.apply(RESTORED, b"acknowledged")
    assert member.finish(last_step) == "UnavailableError"
    member.apply(SYSTEM, PauseWrites((RESTORED,)))  # Nor does a later pause revive it.
    assert member.finish(last_step) == "UnavailableError"

    assert (member.lines, member.state.epoch) == ([b"acknowledged"], 1)


@pytest.mark.parametrize("first_to_finish", [0, 1])
def test_of_two_restores_that_overlap_only_one_takes_effect(first_to_finish: int) -> None:
    member = Member()
    last_steps = [member.prepare(backup_of(b"%d" % each), each) for each in (0, 1)]

    order = (first_to_finish, 1 - first_to_finish)
    outcomes = {each: member.finish(last_steps[each]) for each in order}

    assert outcomes == {0: "ConflictError", 1: "restored"}
    assert member.lines == [b"1"]
    late = UploadStateMachine.decode_result(member.apply(UPLOAD, BeginUpload(2, ends_epoch=1)))
    assert isinstance(late, CommandRejected)


def test_a_session_from_before_a_restore_only_reaches_the_state_that_was_kept() -> None:
    member = Member()
    assert not member.state.last_restore.predates(member.session)
    member.finish(member.prepare(backup_of(b"saved")))

    assert member.apply(RESTORED, b"late") == SESSION_PREDATES_RESTORE
    assert member.apply(KEPT, b"release") == encode(1)
    member.apply(RESTORED, b"new", session=member.open())
    assert member.lines == [b"saved", b"new"]


def test_log_time_runs_on_from_that_of_an_older_cluster() -> None:
    member = Member()
    member.time = 5
    member.finish(member.prepare(backup_of(b"saved", epoch=9, time=1000)))

    member.time += 3
    member.open()

    assert (member.state.time, member.state.entry_time) == (1003, 8)
    assert (member.state.epoch, member.state.log_epoch) == (9, 1)


def test_an_upload_ends_with_its_restorers_session() -> None:
    member = Member()
    last_step = member.prepare(backup_of(b"personal data"))

    restorer, member.session = member.session, member.open()
    member.apply(SYSTEM, CloseSessions((restorer,)))

    assert b"personal data" not in b"".join(member.state.snapshot())
    assert member.finish(last_step) == "UnavailableError"


@pytest.mark.parametrize(
    "data",
    [b"not a backup", backup_of(b"old", epoch=1), encode(Replacement(2, 0, [b"\xc1"], {}))],
    ids=["garbage", "same_epoch", "bad_chunk"],
)
def test_an_invalid_upload_changes_nothing(data: bytes) -> None:
    member = Member()
    member.apply(RESTORED, b"current")

    assert member.finish(member.prepare(data)) == "RejectedError"

    assert (member.lines, member.state.epoch) == ([b"current"], 1)
