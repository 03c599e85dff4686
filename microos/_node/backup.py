"""Copies the data of a cluster into one file, and back.

    state of the machines at one log index ─▶ chunks ─▶ snapshot file ─▶ sealed with the secret
    file ─▶ next epoch of a running cluster, with these data

A backup contains the config with its history and audit, accounts, rules, durable buckets, and on
request events and the positions of their groups. Sessions, locks and the ring belong to running
processes. So a backup lacks them, and a cluster that is restored keeps its own. The new epoch is
above that of the backup, so fencing tokens are above those of the cluster that was lost.

The format is that of snapshots (`_storage/snapshot.py`), which have checksums. The first chunk is a
`BackupHeader`. Chunks of replicated machines and `EventFile`s follow.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.codec import Decoder, encode
from microos._cluster.kernel import Kernel
from microos._security.keyring import DecryptionError
from microos._storage.snapshot import MAGIC, decode_snapshot, encode_snapshot
from microos.auth import _machine as accounts
from microos.config import _machine as config
from microos.errors import (
    LimitError,
    RejectedError,
    RemoteProtocolError,
    StorageError,
    UnavailableError,
)
from microos.event import _group_machine as group_machine
from microos.event import _machine as machine
from microos.event._log import EventLog
from microos.kv import _durable_machine as durable_machine
from microos.raft.composite import CompositeMachine
from microos.raft.entry import SnapshotMark

MACHINES = (config.NUMBER, accounts.NUMBER)
BUCKET_MACHINES = (durable_machine.KEYS, durable_machine.NAMES)
EVENT_MACHINES = (machine.NUMBER, group_machine.NUMBER)


class BackupHeader(msgspec.Struct, frozen=True, array_like=True):
    """Describes a backup."""

    epoch: Annotated[int, msgspec.Meta(ge=1, lt=(1 << 25) - 1)]
    """Of the cluster."""
    state: Annotated[int, msgspec.Meta(ge=0)]
    """Number of chunks with the state of machines. All others are event files."""


class EventFile(msgspec.Struct, frozen=True, array_like=True):
    """A closed chunk of events, to which the state refers."""

    name: str
    data: bytes


class BackupIncomplete(msgspec.Struct, frozen=True):
    """A stale backup of an observer lacks the durable buckets, which observers don't hold."""

    _logged_as = ("warning", "backup_incomplete")

    missing_buckets: tuple[str, ...]


_decode_head: Decoder[BackupHeader] = Decoder(BackupHeader)
_decode_file: Decoder[EventFile] = Decoder(EventFile)


async def backup(
    node: Kernel,
    events: EventLog | None,
    buckets: durable_machine.DurableNames,
    *,
    stale: bool,
    timeout: float,
) -> bytes:
    """Return a backup as the contents of a file.

    Args:
        events: Include these events. None: include none.
        buckets: The names of the durable buckets.
        stale: Copy what this node knows, without asking a majority.
        timeout: Longest wait for a majority [s].

    Raises:
        NoQuorumError: No majority confirmed the state in time.
        UnavailableError: This node is an observer, and lacks part of the data.
        LimitError: There are too many events for a backup.
    """
    numbers: tuple[int, ...] = MACHINES if events is None else (*MACHINES, *EVENT_MACHINES)
    has_log = node.log.is_local
    if has_log:
        numbers += BUCKET_MACHINES
    epoch, mark, state = await node.epochs.copy_state(numbers, stale=stale, timeout=timeout)
    if not has_log and not buckets.names:
        empty = CompositeMachine(epoch, (durable_machine.DurableMachine(), buckets))
        state += empty.snapshot_only(BUCKET_MACHINES)
    elif not has_log and stale:  # The last resort after all nodes with a log were lost.
        node.telemetry.note("node", BackupIncomplete(tuple(sorted(buckets.names))))
    elif not has_log:
        raise UnavailableError(
            f"node {node.name!r} is an observer and doesn't hold the durable buckets; back up a "
            "voter, which `microos status` names"
        )
    chunks = [encode(BackupHeader(epoch, len(state))), *state]
    size = sum(map(len, chunks))
    if events is not None:
        for closed in list(events.machine.closed):
            chunk = await events.load(closed)
            if chunk is not None:
                chunks.append(encode(EventFile(closed.file, chunk.encode())))
                size += len(chunks[-1])
            if size > limits.SNAPSHOT_MAX:
                raise LimitError(
                    f"a backup has at most {limits.SNAPSHOT_MAX // limits.MIB} MiB, and there are "
                    "more events; leave them out, or keep fewer (`microos event retention`)"
                )
    data: bytes = await node.runtime.work(partial(encode_snapshot, mark, chunks))
    if node.keyring is None:
        return data
    seal = partial(node.keyring.encrypt_value, data, node.runtime.entropy(12))
    sealed: bytes = await node.runtime.work(seal)
    return sealed


async def restore(node: Kernel, events: EventLog, data: bytes, *, timeout: float) -> None:
    """Replace the data of the cluster by those of a backup, in a new epoch.

    Raises:
        RejectedError: The data are no backup, or were sealed with another secret, or this node does
            not vote. Nothing was changed.
        NoQuorumError: The cluster has no majority. Nothing was changed.
        UncertainError: The data were replaced, but this node was not ready again in time.
    """
    try:
        mark, head, chunks = await node.runtime.work(partial(_opened, node, data))
        files = [_decode_file(chunk) for chunk in chunks[head.state :]]
        await node.epochs.replace_state(
            chunks[: head.state],
            after=head.epoch,
            time=mark.time,
            on_replaced=lambda: events.machine.receive({file.name: file.data for file in files}),
            timeout=timeout,
        )
    except (StorageError, RemoteProtocolError) as error:
        why = "it is damaged; use another one" if error.reason == "damaged" else error
        raise RejectedError(f"the backup cannot be restored; nothing was changed: {why}") from error


def _opened(node: Kernel, data: bytes) -> tuple[SnapshotMark, BackupHeader, tuple[bytes, ...]]:
    """Return the position, the head and the other chunks of a backup."""
    if not data.startswith(MAGIC):
        if node.keyring is None:
            raise DecryptionError(
                "it is sealed or damaged; start the nodes with its secret and label"
            )
        try:
            data = node.keyring.decrypt_value(data)
        except DecryptionError as error:
            raise DecryptionError(
                "it was sealed with another secret, or in a cluster with another label; start the "
                "nodes with these"
            ) from error
    mark, (first, *chunks) = decode_snapshot(data, "the backup")
    return mark, _decode_head(first), tuple(chunks)
