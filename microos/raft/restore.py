"""Restores a backup through the Raft log, so that the members agree whether and when it happened.

    BeginUpload, UploadPiece… ─▶ PauseWrites ─▶ RestoreBackup
    the backup reaches a         for up to       every member replaces its state at this entry,
    majority, as any entry does  `PAUSE_MAX`     and a new epoch begins

One node, the restorer, submits these commands one after the other. Nothing else depends on it. If
it disappears, the pause runs out, and the upload is discarded when its session ends.

Three rules make this safe:

1. A restore names the epoch that it ends. Of two that overlap, only the first finds that epoch.
2. A restore only takes effect during its own pause. Its last command may be held up in the network
   until long after the restorer has given up, and would then erase whatever has been acknowledged
   since. As it is, either those writes were refused, or that command is.
3. Sessions from before the restore can't write to the replaced state machines. Otherwise, a
   consumer's last offset could arrive just after the restore, and skip events whose effects the
   restore has undone. `ReplicatedLog.submit` resends a command of the shared session in a new one,
   so a command that rests on an earlier command or read must name its session or its epoch.

The Raft log and its voters carry on. The epoch only makes positions jump (`pack_position`), so that
new fencing tokens and revisions exceed those of the cluster that the backup came from.
"""

from collections.abc import Mapping
from typing import Annotated, Protocol, runtime_checkable

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.types import Index, SessionId, pack_position
from microos.errors import ConflictError, LimitError, UnavailableError
from microos.raft.entry import CommandStamp, LogCommand
from microos.raft.state_machine import TypedStateMachine, rejected

PAUSE_MAX = 10_000_000
"""Microseconds of log time after which writes resume, if the restore hasn't happened by then."""

UPLOAD_MAX = limits.SNAPSHOT_MAX + 16 * limits.MIB
"""The size of the largest backup, with room for its framing."""

SNAPSHOT_WITH_UPLOAD_MAX = limits.SNAPSHOT_MAX + UPLOAD_MAX
"""A member must be able to catch up during an upload, because the others may need it to commit."""

PAUSED = rejected(
    "UnavailableError",
    "restoring",
    "the write had no effect, because a backup is being restored; try again in a few seconds",
)
SESSION_PREDATES_RESTORE = rejected(
    "UnavailableError",
    "restoring",
    "the write had no effect, because a backup has just been restored; try again",
)

_Epoch = Annotated[int, msgspec.Meta(ge=1, lt=1 << 25)]


class Replacement(msgspec.Struct, frozen=True, array_like=True):
    """What an upload contains."""

    epoch: _Epoch
    """The epoch that the restore begins."""
    time: Annotated[int, msgspec.Meta(ge=0, lt=1 << 60)]
    """The backup's log time. Ours jumps to it if need be, because the state has such stamps."""
    chunks: list[bytes]
    """The snapshot of the state machines to replace."""
    files: dict[str, bytes]
    """The files that the snapshot refers to, by name."""


decode_replacement: Decoder[Replacement] = Decoder(Replacement)


@runtime_checkable
class ReceivesFiles(Protocol):
    """A state machine whose snapshot refers to files."""

    def receive(self, files: Mapping[str, bytes]) -> None:
        """Take those files that the state refers to."""


# The state that every node has, including clients, because it decides which commands are applied.


class WritePause(msgspec.Struct, frozen=True, array_like=True):
    """The effect of the latest `PauseWrites`."""

    index: Index = Index(0)
    until: int = 0
    """The log time at which it ends."""
    state_machines: tuple[int, ...] = ()


class LastRestore(msgspec.Struct, frozen=True, array_like=True):
    """The effect of the latest `RestoreBackup`. The default stands for none."""

    epoch: Annotated[int, msgspec.Meta(ge=0, lt=1 << 25)] = 0
    index: Index = Index(0)
    state_machines: tuple[int, ...] = ()
    time_offset: int = 0
    """How far the restores so far have moved log time ahead of the entries' timestamps."""

    def predates(self, session: int) -> bool:
        """Return whether a session was opened before this restore."""
        return self.epoch > 0 and session < pack_position(self.epoch, Index(0))


def rejection_for(
    command: LogCommand, time: int, pause: WritePause, last: LastRestore
) -> bytes | None:
    """Return the result of a command that a restore keeps from its state machine, or else None."""
    if command.state_machine in last.state_machines and last.predates(command.session):
        return SESSION_PREDATES_RESTORE
    if time < pause.until and command.state_machine in pause.state_machines:
        return PAUSED
    return None


# The upload, which only the members hold.


class BeginUpload(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Start an upload in place of any other, whose restorer may be gone."""

    upload_id: int
    ends_epoch: int
    """The cluster's epoch when the restore began."""


class UploadPiece(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Append to an upload."""

    upload_id: int
    ends_epoch: int
    data: bytes


class DropUpload(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Discard an upload, if it is still there."""

    upload_id: int


class UploadEnded(msgspec.Struct, frozen=True):
    """An upload has been given up, so its entries needn't stay on the disks."""


class UploadResult(msgspec.Struct, frozen=True, array_like=True, tag=1):
    pass


class _Upload(msgspec.Struct, array_like=True):
    upload_id: int = 0
    session: SessionId = SessionId(0)
    """The restorer's session, or 0 if there is no upload."""
    pieces: list[bytes] = []
    size: int = 0


class UploadStateMachine(
    TypedStateMachine[BeginUpload | UploadPiece | DropUpload, UploadResult, _Upload]
):
    """Holds the backup that is about to be restored."""

    number = 17
    name = "backup upload"

    def __init__(self) -> None:
        self._upload = _Upload()

    def load(self, state: _Upload) -> None:
        self._upload = state

    def dump(self) -> _Upload:
        return self._upload

    def check(self) -> None:
        assert self._upload.size == sum(map(len, self._upload.pieces)) <= UPLOAD_MAX

    def execute(
        self,
        command: BeginUpload | UploadPiece | DropUpload,
        session: SessionId,
        stamp: CommandStamp,
        events: list[object],
    ) -> UploadResult:
        match command:
            case BeginUpload(upload_id, ends_epoch):
                if ends_epoch != stamp.epoch:
                    raise _lost_to_another_restore()
                events += self.discard()
                self._upload = _Upload(upload_id, session)
            case UploadPiece(upload_id, ends_epoch, data):
                self._require_current(upload_id, ends_epoch, stamp)
                if self._upload.size + len(data) > UPLOAD_MAX:
                    raise LimitError("the backup is too large to be restored; nothing was changed")
                self._upload.pieces.append(data)
                self._upload.size += len(data)
            case DropUpload(upload_id) if upload_id == self._upload.upload_id:
                events += self.discard()
        return UploadResult()

    def contents(self, upload_id: int, ends_epoch: int, stamp: CommandStamp) -> bytes:
        """Return what has been uploaded.

        Raises:
            ConflictError: If another restore has taken its place.
            UnavailableError: If it has been discarded.
        """
        self._require_current(upload_id, ends_epoch, stamp)
        return b"".join(self._upload.pieces)

    def _require_current(self, upload_id: int, ends_epoch: int, stamp: CommandStamp) -> None:
        is_empty = not self._upload.session
        if ends_epoch != stamp.epoch or (not is_empty and upload_id != self._upload.upload_id):
            raise _lost_to_another_restore()
        if is_empty:
            raise UnavailableError("its upload was interrupted", reason="restoring")

    def discard(self) -> tuple[object, ...]:
        """Forget the upload, if there is one, and return the resulting events."""
        had_upload = bool(self._upload.session)
        self._upload = _Upload()
        return (UploadEnded(),) if had_upload else ()

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        return self.discard() if self._upload.session in sessions else ()


def _lost_to_another_restore() -> ConflictError:
    return ConflictError(
        "this backup was not restored, because another restore ran at the same time; check the "
        "cluster's data before you restore again"
    )
