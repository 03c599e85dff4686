"""Backs up a cluster's data to a single file, and restores it.

    backup    state machines at one log index ─▶ chunks ─▶ snapshot file ─▶ encryption
    restore   file ─▶ the next epoch of a running cluster

A backup contains the config with its history and audit trail, accounts, policy rules, durable
buckets, tasks, registrations and peerings, and optionally the durable events and consumer offsets.
Sessions, locks and the ring belong to running processes, so they aren't backed up and are
unaffected by a restore. A restore starts an epoch higher than the one recorded in the backup, so
that new fencing tokens are greater than any issued by the original cluster.

The file uses the checksummed snapshot format (`_kernel/storage/snapshot.py`). Its first chunk is a
`BackupHeader`, followed by the state machines' chunks and then any `EventFile`s.

Whoever writes a backup chooses the accounts of the cluster that restores it, so a cluster with a
secret only accepts a file that one of its secrets authenticates, unless the operator overrides that
check.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.security.keyring import DecryptionError, Keyring
from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos._kernel.storage.files import FORMAT, require_readable_format, without_advice
from microos._kernel.storage.snapshot import MAGIC, decode_snapshot, encode_snapshot
from microos._peering import state_machine as peerings
from microos.auth import _state_machine as accounts
from microos.auth._rejections import RejectionAuditor
from microos.config import _state_machine as config
from microos.discovery import _state_machine as registrations
from microos.errors import (
    LimitError,
    RejectedError,
    RemoteProtocolError,
    StorageError,
    UnavailableError,
)
from microos.event._groups import state_machine as group_state_machine
from microos.event._log import state_machine as event_state_machine
from microos.event._log.local import EventLog
from microos.kv._durable import state_machine as durable_state_machine
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import CommandStamp, SnapshotMark
from microos.task._audit import TaskAuditStateMachine
from microos.task._state_machine import TaskStateMachine

STATE_MACHINES = (
    config.NUMBER,
    accounts.NUMBER,
    registrations.NUMBER,
    peerings.NUMBER,
    TaskAuditStateMachine.number,
)
BUCKET_STATE_MACHINES = (
    durable_state_machine.KEYS_STATE_MACHINE,
    durable_state_machine.NAMES_STATE_MACHINE,
)
EVENT_STATE_MACHINES = (event_state_machine.NUMBER, group_state_machine.NUMBER)

_CONTEXT = ("backup",)

_OVERRIDE = (
    "if you are certain that nobody has replaced the file, pass --allow-unauthenticated "
    "(allow_unauthenticated=True)"
)
_PROBLEMS = {
    "plain": f"the file is not encrypted, so anyone could have written it; {_OVERRIDE}",
    "forged": "the file is corrupt, has been tampered with, or belongs to a cluster with another "
    "label; use a different backup, or start the nodes with the original label",
    "unknown_key": "the file is corrupt or was encrypted with a different secret; start the nodes "
    "with the secret and label that the cluster had when the backup was taken",
    "encrypted": "the file is encrypted or corrupt; start the nodes with the secret and cluster "
    "label that were used to create the backup",
}
"""Explains each reason for which a backup can fail authentication."""


class BackupHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first chunk of a backup."""

    epoch: Annotated[int, msgspec.Meta(ge=1, lt=(1 << 25) - 1)]
    """The cluster epoch in which the backup was taken."""
    state: Annotated[int, msgspec.Meta(ge=0)]
    """The number of state machine chunks. The remaining chunks are event files."""
    format: int = 0
    """The format version, which backups share with data directories. It is 0 if unknown."""
    cluster_id: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)] = ""
    """The ID of the cluster that was backed up, in hexadecimal. 0.6 didn't record it."""


class EventFile(msgspec.Struct, frozen=True, array_like=True):
    """A closed chunk of the event log that the backed-up state refers to."""

    name: str
    data: bytes


_decode_header: Decoder[BackupHeader] = Decoder(BackupHeader)
_decode_file: Decoder[EventFile] = Decoder(EventFile)


async def backup(
    kernel: Kernel,
    events: EventLog | None,
    buckets: durable_state_machine.DurableNames,
    *,
    stale: bool,
    timeout: float,
) -> bytes:
    """Return the contents of a backup file. See `Node.backup`.

    Args:
        events: The event log to include, or None to leave events out.
        buckets: The names of the durable buckets.
    """
    # Choose the state machines to copy. Durable keys and tasks only exist on nodes that hold the
    # Raft log, which an observer doesn't.
    has_log = kernel.log.is_local
    state_machines = list(STATE_MACHINES)
    if events is not None:
        state_machines += EVENT_STATE_MACHINES
    if has_log:
        state_machines += (*BUCKET_STATE_MACHINES, TaskStateMachine.number)
    epoch, position, state_chunks = await kernel.epochs.copy_state(
        state_machines, stale=stale, timeout=timeout
    )
    if not has_log:
        state_chunks += _observer_buckets(kernel, epoch, buckets, stale=stale)
        # An observer can't tell whether there are tasks. A restore leaves them as they are.
        log_event(kernel.telemetry.emit, "warning", "node.backup_lacks_tasks")

    header = BackupHeader(epoch, len(state_chunks), FORMAT, kernel.local.cluster_id.hex())
    chunks = [encode(header), *state_chunks]
    if events is not None:
        room = limits.SNAPSHOT_MAX - sum(map(len, chunks))
        chunks += await _event_files(events, room=room)
    return await _encode_backup(kernel, position, chunks)


async def _encode_backup(kernel: Kernel, position: SnapshotMark, chunks: list[bytes]) -> bytes:
    """Return the chunks as a snapshot file, which is encrypted if the cluster has a secret."""
    # Encoding and encrypting a large backup would block the event loop.
    data: bytes = await kernel.runtime.work(partial(encode_snapshot, position, chunks))
    if kernel.keyring is None:
        return data
    nonce = kernel.runtime.entropy(12)
    encrypt = partial(kernel.keyring.encrypt_value, data, nonce, _CONTEXT)
    encrypted: bytes = await kernel.runtime.work(encrypt)
    return encrypted


def _observer_buckets(
    kernel: Kernel, epoch: int, buckets: durable_state_machine.DurableNames, *, stale: bool
) -> list[bytes]:
    """Return the chunks for the durable buckets on an observer, which only knows their names."""
    if not buckets.names:
        # Record that there are none, or a restore would keep those of the restoring cluster.
        empty = CompositeStateMachine(epoch, (durable_state_machine.DurableStateMachine(), buckets))
        return empty.snapshot_only(BUCKET_STATE_MACHINES)
    if not stale:
        raise UnavailableError(
            f"node {kernel.name!r} is an observer and doesn't store durable buckets; back up a "
            "voter instead (`microos status` lists them)"
        )
    # An incomplete backup is the last resort if every Raft log replica has been lost.
    missing = tuple(sorted(buckets.names))
    log_event(kernel.telemetry.emit, "warning", "node.backup_incomplete", missing_buckets=missing)
    return []


async def _event_files(events: EventLog, room: int) -> list[bytes]:
    """Return the encoded `EventFile`s, or raise `LimitError` if they exceed `room` bytes."""
    files = []
    for closed in list(events.state_machine.closed):  # The list can change while we are loading.
        chunk = await events.load(closed)
        if chunk is None:
            events.raise_unless_evicted(closed)
        else:
            file = encode(EventFile(closed.file, chunk.encode()))
            files.append(file)
            room -= len(file)
        if room < 0:
            raise LimitError(
                "the event data exceeds the backup size limit of "
                f"{limits.SNAPSHOT_MAX // limits.MIB} MiB; exclude events from the backup, or "
                "reduce their retention with `microos event retention`"
            )
    return files


async def restore(
    kernel: Kernel,
    events: EventLog,
    imports: peerings.PeeringStateMachine,
    rejections: RejectionAuditor,
    data: bytes,
    *,
    allow_unauthenticated: bool,
    timeout: float,
) -> None:
    """Replace the cluster's data with that of a backup, in a new epoch. See `Node.restore`."""
    try:
        decode = partial(_decode_backup, kernel.keyring, data, allow_unauthenticated)
        position, header, chunks = await kernel.runtime.work(decode)

        # The state machines' chunks come first, and the rest are event files.
        state_chunks = chunks[: header.state]
        files = [_decode_file(chunk) for chunk in chunks[header.state :]]
        data_by_name = {file.name: file.data for file in files}

        # Note which peerings this cluster has, before the backup's take their place.
        running = dict(imports.peerings)

        def on_replaced(numbers: set[int], epoch: int) -> None:
            imports.pause_all_except(running)
            if event_state_machine.NUMBER in numbers:
                log = events.state_machine
                log.receive(data_by_name)
                # The events in a backup of 0.6 age by log time, which is about to jump to ours.
                log.ensure_clock(
                    CommandStamp(header.epoch, position.index, position.term, position.time)
                )
                source = header.cluster_id or _guess_cluster_id(kernel, position)
                log.provenance = log.provenance.after_restore(source, header.epoch, log.last, epoch)

        await kernel.epochs.replace_state(
            state_chunks,
            after=header.epoch,
            time=position.time,
            on_replaced=on_replaced,
            timeout=timeout,
        )
    except (StorageError, RemoteProtocolError) as error:
        problem = _describe_problem(error)
        rejections.record("reject backup", "restore", without_advice(problem))
        raise RejectedError(
            f"the backup cannot be restored; nothing was changed: {problem}",
            reason="unauthenticated" if isinstance(error, DecryptionError) else "bad_request",
        ) from error


def _guess_cluster_id(kernel: Kernel, position: SnapshotMark) -> str:
    """Return our own ID if a backup of 0.6 lists one of our members, and otherwise nothing."""
    is_ours = set(position.configuration.members()) & set(kernel.log.configuration.members())
    return kernel.local.cluster_id.hex() if is_ours else ""


def _describe_problem(error: StorageError | RemoteProtocolError) -> str:
    """Return why a backup can't be restored, followed by a semicolon and any remedy."""
    if error.reason == "damaged":
        # The snapshot decoder's own advice is meant for a member's snapshots.
        return "the file is corrupt; use a different backup"
    return str(error)


def _decode_backup(
    keyring: Keyring | None, data: bytes, allow_unauthenticated: bool
) -> tuple[SnapshotMark, BackupHeader, tuple[bytes, ...]]:
    """Authenticate and decode a backup into its log position, header and remaining chunks."""
    if data.startswith(MAGIC):
        if keyring is not None and not allow_unauthenticated:
            raise DecryptionError(_PROBLEMS["plain"])
    elif keyring is None:
        raise DecryptionError(_PROBLEMS["encrypted"])
    else:
        try:
            data = keyring.decrypt_value(data, _CONTEXT)
        except DecryptionError as error:
            raise DecryptionError(_PROBLEMS[error.reason]) from error
    mark, (first, *chunks) = decode_snapshot(data, "the backup")
    header = _decode_header(first)
    require_readable_format(
        header.format,
        "the file",
        remedy="restore it with the release that created it, upgrade that cluster one minor "
        "version at a time, and take a new backup",
    )
    return mark, header, tuple(chunks)
