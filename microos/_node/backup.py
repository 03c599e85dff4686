"""Backs up a cluster's durable data to a single file.

    state machines at one log index ─▶ the events that they need ─▶ file (`backup_file.py`)

A backup contains the config with its history and audit trail, accounts, policy rules, durable
buckets, tasks, registrations and peerings, the consumer groups, and the events.
These only make sense together: a bucket that goes back in time without the offsets of the handlers
that fill it would never get their events again. Sessions, locks and the ring belong to running
processes, so they aren't backed up.

Only a node with the Raft log has all of that, so any other node asks one for the file. If some part
can't be included, the file has the rest and says what it lacks, and the caller gets an error.
"""

from functools import partial
from math import inf
from typing import TYPE_CHECKING

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.telemetry.log_record import log_event
from microos._base.types import NodeId, Term
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.calls.outgoing import CallerStreams
from microos._kernel.calls.streams import ItemReceiver
from microos._kernel.consensus.ask_member.failover import BEST_EFFORT_MEMBERS, MemberAsker
from microos._kernel.consensus.feed.protocol import BACKUP
from microos._kernel.storage.files import FORMAT
from microos._node.backup_file import (
    BUCKET_STATE_MACHINES,
    ON_EVERY_NODE,
    BackupFile,
    BackupHeader,
    describe_missing,
    encode_backup,
)
from microos.errors import (
    IncompleteBackupError,
    MicroosError,
    NoQuorumError,
    RejectedError,
)
from microos.event._backup import CopiedEvents, copy_events
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.state_machine import EventStateMachine
from microos.kv._durable.state_machine import DurableStateMachine
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import SnapshotMark
from microos.task._queue.state_machine import TaskStateMachine

if TYPE_CHECKING:
    from microos._node.features import Features

Backup = tuple[bytes, tuple[str, ...]]
"""The contents of a backup file, and a description of each kind of data that it lacks."""


class BackupRequest(msgspec.Struct, frozen=True, array_like=True):
    """The arguments of `Node.backup`."""

    all_events: bool
    stale: bool
    timeout: float


_decode_request: Decoder[BackupRequest] = Decoder(BackupRequest)
_decode_lacks: Decoder[tuple[str, ...]] = Decoder(tuple[str, ...])


async def backup(features: Features, request: BackupRequest) -> bytes:
    """Return the contents of a backup file. See `Node.backup`."""
    kernel = features.kernel
    if kernel.log.is_local:
        data, lacks = await _from_own_log(features, request)
    else:
        try:
            data, lacks = await _from_member(features, request)
        except NoQuorumError:
            if not request.stale:
                raise
            # This is the last resort if every replica of the Raft log has been lost.
            data, lacks = await _without_log(features)
    if not lacks:
        return data

    log_event(kernel.telemetry.emit, "warning", "node.backup_incomplete", lacks=lacks)
    raise _incomplete_error(data, lacks)


def _incomplete_error(data: bytes, lacks: tuple[str, ...]) -> IncompleteBackupError:
    error = IncompleteBackupError(
        f"the backup is incomplete, because it lacks {', and '.join(lacks)}; everything else is in "
        "this exception's `data`, which can be restored"
    )
    error.data = data
    error.lacks = lacks
    return error


# On a node that holds the Raft log.


async def _from_own_log(features: Features, request: BackupRequest) -> Backup:
    kernel = features.kernel
    deadline = kernel.runtime.clock.now() + request.timeout
    began_at = kernel.runtime.clock.wall()
    group = await kernel.log.wait_member(deadline)
    if not request.stale:
        await kernel.log.member_barrier(deadline)
    state = group.state_machines
    mark = _mark(features, state)
    epoch = state.epoch

    log = features.event_parts.log
    assert log is not None
    with log.pin():
        # There must be no `await` until all state machines have been copied.
        chunks = state.snapshot_only(
            (*ON_EVERY_NODE, *BUCKET_STATE_MACHINES, TaskStateMachine.number)
        )
        group_chunks = state.snapshot_only([GroupStateMachine.number])
        event_chunks = state.snapshot_only([EventStateMachine.number])
        chunks += group_chunks

        events, groups = EventStateMachine(), GroupStateMachine()
        copies = CompositeStateMachine(1, (events, groups))
        copies.replace([*event_chunks, *group_chunks])
        used = sum(map(len, (*chunks, *event_chunks))) - sum(events.open.topic_sizes().values())
        room = max(0, limits.SNAPSHOT_MAX - used)
        copied = await copy_events(log, events, groups, everything=request.all_events, room=room)
    chunks += copies.snapshot_only([events.number])
    complete_until = 0.0 if request.stale else began_at
    return await _encode(features, epoch, mark, chunks, copied, complete_until)


async def serve_backup(features: Features, call: IncomingCall) -> bytes:
    """Take a backup for a node that doesn't hold the Raft log."""
    if call.streams is None:
        raise RejectedError(f"{BACKUP} returns a stream; declare it with yields=...")
    data, lacks = await _from_own_log(features, _decode_request(call.body))
    results = call.streams.results
    for start in range(0, len(data), limits.SNAPSHOT_CHUNK):
        await results.send(encode(data[start : start + limits.SNAPSHOT_CHUNK]))
    results.end()
    await results.wait_arrived()
    return encode(lacks)


# On an observer or a client.


async def _from_member(features: Features, request: BackupRequest) -> Backup:
    """Have a node with the Raft log take the backup, or raise `NoQuorumError` if none can."""
    kernel = features.kernel
    clock = kernel.runtime.clock

    async def attempt(member: NodeId, deadline: float) -> Backup:
        # The deadline only limits the wait for a quorum, because a large file takes its time. The
        # call still fails if the member dies.
        body = encode(msgspec.structs.replace(request, timeout=deadline - clock.now()))
        pieces = ItemReceiver[bytes](
            BACKUP,
            bytes,
            scheduler=kernel.calls.scheduler,
            idle=kernel.settings.rpc.idle,
            at_caller=True,
        )
        lacks: tuple[str, ...] = ()

        async def call() -> None:
            nonlocal lacks
            streams = CallerStreams(None, pieces)
            try:
                reply = await kernel.calls.attempt(member, BACKUP, body, inf, streams=streams)
                lacks = _decode_lacks(reply.body)
            except MicroosError as error:
                pieces.end(error)
            else:
                pieces.end(None)

        # A failure is raised outside the nursery, which would wrap it in an exception group.
        outcome: bytes | MicroosError
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            try:
                outcome = b"".join([piece async for piece in pieces])
            except MicroosError as error:
                outcome = error
                nursery.cancel_scope.cancel()
        if isinstance(outcome, MicroosError):
            raise outcome
        return outcome, lacks

    # A stale backup is for an outage, so it doesn't wait for members to return.
    asker = MemberAsker(
        kernel.any_member, BACKUP, members_max=BEST_EFFORT_MEMBERS if request.stale else None
    )
    return await asker.ask(attempt, clock.now() + request.timeout)


async def _without_log(features: Features) -> Backup:
    """Back up the state machines that every node has."""
    kernel = features.kernel
    state = (await kernel.log.wait_joined(kernel.runtime.clock.now())).state_machines
    mark = _mark(features, state)
    numbers = list(ON_EVERY_NODE)
    chunks = state.snapshot_only(numbers)

    buckets = features.buckets.durable.declared
    if not buckets.names:
        # Record that there are none, or a restore would keep those of the restoring cluster.
        empty = CompositeStateMachine(1, (DurableStateMachine(), buckets))
        chunks += empty.snapshot_only(BUCKET_STATE_MACHINES)
        numbers += BUCKET_STATE_MACHINES
    why = f"no node with the Raft log responded to {kernel.name!r}"
    lacks = [f"{each} ({why})" for each in describe_missing(numbers)]
    return await _encode(features, state.epoch, mark, chunks, CopiedEvents(lacks=lacks))


# On any node.


def _mark(features: Features, state: CompositeStateMachine) -> SnapshotMark:
    """Return the position of the state, or raise `NoQuorumError` if there is no state yet."""
    if state.applied == 0:
        reason = features.kernel.readiness.reason()
        raise NoQuorumError(f"this node has not received the cluster state yet: {reason}")
    return SnapshotMark(state.applied, Term(1), state.configuration, state.time)


async def _encode(
    features: Features,
    epoch: int,
    mark: SnapshotMark,
    chunks: list[bytes],
    copied: CopiedEvents,
    complete_until: float = 0.0,
) -> Backup:
    kernel = features.kernel
    files, lacks = copied.files, tuple(copied.lacks)
    cluster_id = kernel.local.cluster_id.hex()
    taken_at = kernel.runtime.clock.wall()
    header = BackupHeader(
        epoch,
        len(chunks),
        FORMAT,
        cluster_id,
        lacks,
        copied.missing,
        complete_until,
        taken_at,
        tuple(copied.gaps),
    )
    nonce = b"" if kernel.keyring is None else kernel.runtime.entropy(12)
    # Encoding and encrypting a large backup would block the event loop.
    work = partial(encode_backup, BackupFile(mark, header, chunks, files), kernel.keyring, nonce)
    data: bytes = await kernel.runtime.work(work)
    return data, lacks
