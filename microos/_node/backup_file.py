"""The format of a backup, which `backup.py` writes and `restore.py` reads.

The file uses the checksummed snapshot format (`_kernel/storage/snapshot.py`). Its first chunk is a
`BackupHeader`, followed by the state machines' chunks and then any `EventFile`s.

Whoever writes a backup chooses the accounts of the cluster that restores it, so a cluster with a
secret only accepts a file that one of its secrets authenticates, unless the operator overrides that
check.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.security.keyring import DecryptionError, Keyring
from microos._kernel.storage.files import FORMAT, require_readable_format
from microos._kernel.storage.snapshot import (
    MAGIC,
    decode_snapshot,
    encode_snapshot,
    snapshot_version,
)
from microos._peering.state_machine import PeeringStateMachine
from microos.auth._state_machine import AuthStateMachine
from microos.config._state_machine import ConfigStateMachine
from microos.discovery._state_machine import RegistryStateMachine
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.closed import ClosedChunk
from microos.event._log.state_machine import EventStateMachine
from microos.kv._durable.state_machine import DurableNames, DurableStateMachine
from microos.kv._engines.primaries import TimelineStateMachine
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import SnapshotMark
from microos.raft.state_machine import TypedStateMachine
from microos.task._queue.audit import TaskAuditStateMachine
from microos.task._queue.state_machine import TaskStateMachine

_ON_EVERY_NODE = (
    ConfigStateMachine,
    AuthStateMachine,
    RegistryStateMachine,
    PeeringStateMachine,
    TaskAuditStateMachine,
    TimelineStateMachine,
)
ON_EVERY_NODE = tuple(each.number for each in _ON_EVERY_NODE)
"""The state machines that every backup has, because even a client can supply them."""

BUCKET_STATE_MACHINES = (DurableStateMachine.number, DurableNames.number)

_DESCRIPTIONS = {
    EventStateMachine.number: "the events, dead letters and consumer offsets",
    TaskStateMachine.number: "the tasks, schedules and delayed events",
    DurableStateMachine.number: "the durable buckets",
}

_CONTEXT = ("backup",)

_OVERRIDE = (
    "if you are certain that nobody has replaced the file, pass --allow-unauthenticated "
    "(allow_unauthenticated=True)"
)
_PROBLEMS = {
    "plain": f"the file is not encrypted, so anyone could have written it; {_OVERRIDE}",
    "forged": "the file is corrupt or not a backup, has been tampered with, or belongs to a "
    "cluster with another label; use a different backup, or start the nodes with the original "
    "label",
    "unknown_key": "the file is corrupt, not a backup, or encrypted with a different secret; start "
    "the nodes with the secret and label that the cluster had when the backup was taken",
    "encrypted": "the file is encrypted or corrupt, or not a backup; start the nodes with the "
    "secret and cluster label that were used to create the backup",
}
"""Explains each reason for which a backup can fail authentication."""


class BackupHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first chunk of a backup."""

    epoch: Annotated[int, msgspec.Meta(ge=1, lt=(1 << 25) - 1)]
    """The cluster epoch in which the backup was taken."""
    state: Annotated[int, msgspec.Meta(ge=0)]
    """The number of state machine chunks. The remaining chunks are event files."""
    format: int = 0
    """The version that backups share with data directories, or 0 in formats 1 and 2."""
    cluster_id: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)] = ""
    """The ID of the cluster that was backed up, in hexadecimal. Format 5 didn't record it."""
    lacks: tuple[str, ...] | None = None
    """What an incomplete backup lacks, and why. Format 6 and earlier don't record it."""
    missing: dict[str, Annotated[int, msgspec.Meta(ge=1)]] = {}
    """For each group whose unfinished events the file lacks, at least how many."""
    complete_until: float = 0.0
    """The Unix time as of which it is current, or 0 if it is stale or of format 6."""
    taken_at: Annotated[float, msgspec.Meta(ge=0, lt=1e11)] = 0.0
    """The Unix time at which it was taken, or 0 in format 6 and earlier."""
    gaps: tuple[ClosedChunk, ...] = ()
    """The chunks that no node could supply. Each adds 1 to `missing` for the groups concerned."""


class EventFile(msgspec.Struct, frozen=True, array_like=True):
    """A closed chunk of the event log that the backed-up state refers to."""

    name: str
    data: bytes


class BackupFile(msgspec.Struct, frozen=True):
    """The contents of a backup."""

    mark: SnapshotMark
    header: BackupHeader
    chunks: list[bytes]
    """The snapshot of the state machines."""
    files: dict[str, bytes]
    """The contents of each `EventFile`, by its name."""
    dropped: tuple[str, ...] = ()
    """What the file holds, but the conversion from its format has left out."""


_decode_header: Decoder[BackupHeader] = Decoder(BackupHeader)
_decode_file: Decoder[EventFile] = Decoder(EventFile)


def empty_state() -> list[TypedStateMachine[Any, Any, Any]]:
    """Return a new instance of each state machine that a backup may contain."""
    return [
        *(each() for each in _ON_EVERY_NODE),
        DurableStateMachine(),
        DurableNames(),
        TaskStateMachine(),
        EventStateMachine(),
        GroupStateMachine(),
    ]


def describe_missing(numbers: Collection[int]) -> tuple[str, ...]:
    """Describe the data that a backup lacks if it only has these state machines."""
    return tuple(what for number, what in _DESCRIPTIONS.items() if number not in numbers)


def encode_backup(file: BackupFile, keyring: Keyring | None, nonce: bytes) -> bytes:
    """Return a backup's bytes, which are encrypted if the cluster has a secret."""
    files = [encode(EventFile(name, data)) for name, data in file.files.items()]
    data = encode_snapshot(file.mark, [encode(file.header), *file.chunks, *files])
    return data if keyring is None else keyring.encrypt_value(data, nonce, _CONTEXT)


def may_be_backup(start: bytes, keyring: Keyring | None) -> bool:
    """Return False if `decode_backup` would reject every file that starts with these bytes."""
    return start.startswith(MAGIC) or (keyring is not None and start[0] in keyring.authorities())


def decode_backup(data: bytes, keyring: Keyring | None, allow_unauthenticated: bool) -> BackupFile:
    """Authenticate and decode a backup.

    Raises:
        StorageError, RemoteProtocolError: If this cluster can't or mustn't restore it.
    """
    if data.startswith(MAGIC):
        if keyring is not None and not allow_unauthenticated:
            raise DecryptionError(_PROBLEMS["plain"])
    elif keyring is None:
        raise DecryptionError(_PROBLEMS["encrypted"])
    else:
        data = _decrypt(data, keyring)
    mark, (first, *chunks) = decode_snapshot(data, "the backup")
    header = _decode_header(first)
    format = header.format or snapshot_version(data)
    require_readable_format(format, "the file")
    files = {each.name: each.data for each in map(_decode_file, chunks[header.state :])}
    file = BackupFile(mark, header, chunks[: header.state], files)
    return file if format == FORMAT else _converted(file, format, keyring)


def _decrypt(data: bytes, keyring: Keyring) -> bytes:
    try:
        return keyring.decrypt_value(data, _CONTEXT)
    except DecryptionError as error:
        with suppress(DecryptionError):
            return keyring.decrypt_value(data, None)  # Format 1 had no contexts.
        raise DecryptionError(_PROBLEMS[error.reason]) from error


def _converted(file: BackupFile, format: int, keyring: Keyring | None) -> BackupFile:
    from microos._kernel.formats.convert import Converter
    from microos._kernel.formats.step import StoredKeys

    keys = StoredKeys("", ()) if keyring is None else StoredKeys(keyring.label, keyring.keys)
    converter = Converter(format, keys)
    chunks = list(converter.snapshot(file.chunks))
    if format == 1:
        # It had neither tasks nor durable buckets, so the backup doesn't lack them: there are none.
        numbers = (*BUCKET_STATE_MACHINES, TaskStateMachine.number)
        chunks += CompositeStateMachine(1, empty_state()).snapshot_only(numbers)
    return msgspec.structs.replace(file, chunks=chunks, dropped=converter.finish())
