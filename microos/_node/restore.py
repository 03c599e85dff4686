"""The restorer's side of a restore. `raft/restore.py` has the protocol, and says why it is safe.

    file ─▶ authenticate ─▶ adapt to this cluster ─▶ upload ─▶ pause writes ─▶ replace the state

Everything that is specific to a feature happens here, on copies of the state machines. The log only
records the result, so the members have nothing to decide, and replay it the same way forever.

Only the last step changes any data. A failure before it has had no effect, whatever became of the
command that failed, so we start over for as long as there is time.
"""

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, cast

import trio

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.security.audit import AuditRecord
from microos._base.security.keyring import DecryptionError
from microos._base.telemetry.log_record import log_event
from microos._base.types import Index, NodeId, pack_position
from microos._base.values.times import to_datetime
from microos._kernel.consensus.feed.protocol import FREE_SPACE
from microos._kernel.kernel import Kernel
from microos._kernel.storage.files import without_advice
from microos._node.backup_file import BackupFile, decode_backup, describe_missing, empty_state
from microos._node.declared_secrets import keep_declarations
from microos._peering.state_machine import Peering, PeeringStateMachine
from microos.auth._state_machine import AuthStateMachine
from microos.config._messages import StoredDocument
from microos.config._paths import BUILT_IN, SECRET_FIELDS
from microos.config._state_machine import ConfigStateMachine
from microos.errors import (
    LimitError,
    MicroosError,
    NoQuorumError,
    RejectedError,
    RemoteProtocolError,
    StorageError,
    UnavailableError,
    UncertainError,
)
from microos.event._groups.commands import EventOperator
from microos.event._groups.group import GroupLoss
from microos.event._groups.restored import (
    Subscription,
    expect_missing_letters,
    has_grown,
    keep_subscriptions,
    subscriptions_of,
)
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventFilter
from microos.event._log.state_machine import EventStateMachine
from microos.event._restore import GROUP_TOPICS, LogChoice, LogComparison
from microos.event._store import GAP
from microos.kv._engines.primaries import TimelineStateMachine
from microos.raft.composite import SYSTEM, CompositeStateMachine
from microos.raft.configuration import voters
from microos.raft.entry import CommandStamp
from microos.raft.quorum import failure_tolerance
from microos.raft.restore import (
    BeginUpload,
    DropUpload,
    Replacement,
    UploadPiece,
    UploadStateMachine,
)
from microos.raft.sessions import EntryResult, PauseWrites, RestoreBackup, decode_system_result
from microos.raft.state_machine import CommandRejected

if TYPE_CHECKING:
    from microos._node.features import Features

PIECE_BYTES = 256 * limits.KIB
"""The size of one command. They go one at a time, so that other writes aren't held up."""

COPIES_ON_DISK = 3
"""A backup is in the Raft log's entries, in a snapshot, and in the one that replaces that."""

FREE_SPACE_TIMEOUT = 1.0

RETRY_DELAY = 0.5

_KAFKA_OFFSETS = (
    "Kafka's offsets, so no group repeats the events that it has handled since the backup (to redo "
    "what the restore undoes, stop the consumers and reset their offsets in Kafka to that time)"
)

_decode_float: Decoder[float] = Decoder(float)


class _SubscriptionsGrewError(Exception):
    """A group or a topic was added during the upload, so the upload lacks it."""


async def preview(
    features: Features, data: bytes, *, allow_unauthenticated: bool, timeout: float
) -> tuple[str, ...]:
    """Describe what `restore` would overwrite and lose, without changing anything."""
    kernel = features.kernel
    deadline = kernel.runtime.clock.now() + timeout
    plan = await _plan(features, data, allow_unauthenticated, deadline)
    backup = "a backup that doesn't record its date"
    if plan.taken_at:
        backup = f"the backup of {to_datetime(plan.taken_at):%Y-%m-%d %H:%M:%S} UTC"
    return (
        f"the data of the cluster {kernel.settings.cluster!r} that includes the node "
        f"{kernel.name!r} will be overwritten with {backup}",
        *(f"the backup lacks {each}" for each in plan.lacks),
        *(f"the restore loses {each}" for each in plan.losses),
    )


async def restore(
    features: Features, data: bytes, *, allow_unauthenticated: bool, timeout: float
) -> tuple[str, ...]:
    """Replace the cluster's data, and return what wasn't restored. See `Node.restore`."""
    kernel = features.kernel
    clock = kernel.runtime.clock
    deadline = clock.now() + timeout
    ends_epoch = 0
    while True:
        plan = await _plan(features, data, allow_unauthenticated, deadline)
        deadline += plan.reading_time  # No default timeout suits every size of log.
        # Starting over must not turn the loser of two overlapping restores into a later one.
        ends_epoch = ends_epoch or plan.ends_epoch
        await kernel.log.require_data_dirs("the backup's data", deadline - clock.now())
        restorer = _Restorer(features, plan, ends_epoch, deadline)
        try:
            await restorer.run()
            break
        except _SubscriptionsGrewError:
            deadline = restorer.deadline
    for each in plan.dropped:
        log_event(kernel.telemetry.emit, "warning", "node.not_converted", what=each)
    lacks = (*plan.lacks, *plan.losses)
    if lacks:
        log_event(kernel.telemetry.emit, "warning", "node.restore_incomplete", lacks=lacks)

    # The restore has happened. Waiting for the election that follows it only spares the caller's
    # next request from doing so.
    with suppress(MicroosError):
        await kernel.log.barrier(timeout=deadline - clock.now())
    return lacks


class _Plan(NamedTuple):
    """A backup that has been adapted to this cluster."""

    ends_epoch: int
    subscriptions: dict[str, Subscription]
    """Those that the cluster had at the time."""
    numbers: tuple[int, ...]
    """The state machines to replace."""
    upload: bytes
    """The encoded `Replacement`."""
    lacks: tuple[str, ...]
    losses: tuple[str, ...]
    """See `LogChoice`."""
    taken_at: float
    reading_time: float = 0.0
    """The seconds that it took to compare the event logs."""
    dropped: tuple[str, ...] = ()
    """See `BackupFile`."""


async def _plan(
    features: Features, data: bytes, allow_unauthenticated: bool, deadline: float
) -> _Plan:
    kernel = features.kernel
    clock = kernel.runtime.clock
    try:
        decode = partial(decode_backup, data, kernel.keyring, allow_unauthenticated)
        file: BackupFile = await kernel.runtime.work(decode)

        await kernel.log.barrier(timeout=deadline - clock.now())
        ends_epoch = (await kernel.log.wait_joined(deadline)).state_machines.epoch
        source = file.header.cluster_id or _guess_cluster_id(kernel, file)
        began = clock.now()
        choice = await _choose_log(features, file, timeout=deadline - began)
        reading_time = clock.now() - began
        adapt = partial(
            _adapt,
            file,
            ends_epoch=ends_epoch,
            source=source,
            is_own=source == kernel.local.cluster_id.hex(),
            running=dict(features.peering.state_machine.peerings),
            subscriptions=_subscriptions(features),
            timelines=features.primaries.state_machine.highest,
            secret_fields=features.config_resolver.cluster.state_machine.get(
                BUILT_IN, SECRET_FIELDS
            ),
            choice=choice,
            by=EventOperator(clock.wall(), kernel.access.actor(), kernel.name),
        )
        plan: _Plan = await kernel.runtime.work(adapt)
        plan = plan._replace(reading_time=reading_time, dropped=file.dropped)
    except (StorageError, RemoteProtocolError) as error:
        # The snapshot decoder's own advice is meant for a member's snapshots.
        is_corrupt = error.reason == "damaged"
        problem = "the file is corrupt; use a different backup" if is_corrupt else str(error)
        rejections = features.auth_driver.issuer.rejections
        rejections.record("reject backup", "restore", without_advice(problem))
        raise RejectedError(
            f"the backup cannot be restored; nothing was changed: {problem}",
            reason="unauthenticated" if isinstance(error, DecryptionError) else "bad_request",
        ) from error
    if features.event_parts.broker is not None:
        return plan._replace(lacks=(*plan.lacks, _KAFKA_OFFSETS))
    return plan


def _subscriptions(features: Features) -> dict[str, Subscription]:
    return subscriptions_of(features.event_parts.consumer_groups.state_machine)


def _guess_cluster_id(kernel: Kernel, file: BackupFile) -> str:
    """Return our own ID if a backup of format 5 lists one of our members, and otherwise nothing."""
    is_ours = set(file.mark.configuration.members()) & set(kernel.log.configuration.members())
    return kernel.local.cluster_id.hex() if is_ours else ""


async def _choose_log(features: Features, file: BackupFile, *, timeout: float) -> LogChoice:
    """Decide whether we keep our event log, which may have the events that the backup lacks."""
    kernel = features.kernel
    parts = features.event_parts
    missing = file.header.missing
    if not missing or file.header.cluster_id != kernel.local.cluster_id.hex():
        return LogChoice(keeps_log=False, lost=missing)

    comparison: LogComparison = await kernel.runtime.work(partial(_begin_comparison, file))
    with parts.read_timeout("restore", timeout):
        end = await parts.store.search(EventFilter(), limit=0)
    if not comparison.is_same_log(end):
        return LogChoice(keeps_log=False, lost=missing)
    position = 0
    while position < comparison.last:
        try:
            with parts.read_timeout("restore", timeout):
                now = kernel.runtime.clock.now()
                page = await parts.store.read(position, GROUP_TOPICS, until=now)
        except UnavailableError as error:
            if error.reason != GAP:
                raise
            # The events after an unreadable file count too, or the backup's log would erase them.
            position = cast(int, error.facts["last"])
            continue
        await kernel.runtime.work(partial(comparison.add, page.events))
        position = page.position
    choice: LogChoice = await kernel.runtime.work(
        partial(comparison.choose, missing, file.header.gaps)
    )
    return choice


def _begin_comparison(file: BackupFile) -> LogComparison:
    copies = empty_state()
    CompositeStateMachine(1, copies).replace(file.chunks)
    (events,) = [copy for copy in copies if isinstance(copy, EventStateMachine)]
    (groups,) = [copy for copy in copies if isinstance(copy, GroupStateMachine)]
    return LogComparison(events, groups, file.files)


def _adapt(
    file: BackupFile,
    *,
    ends_epoch: int,
    source: str,
    is_own: bool,
    running: dict[str, Peering],
    subscriptions: dict[str, Subscription],
    timelines: dict[tuple[str, str], int],
    secret_fields: StoredDocument | None,
    choice: LogChoice,
    by: EventOperator,
) -> _Plan:
    """Change a backup's state to what this cluster is to have after the restore.

    Args:
        ends_epoch: This cluster's epoch.
        source: The ID of the cluster that was backed up.
        is_own: Whether that is this cluster.
        running, subscriptions: The peerings and the groups that this cluster has now.
        timelines: The PostgreSQL timelines that it knows of. A restore undoes no failover.
        secret_fields: The fields that it masks.
        choice: Which event log the cluster is to have.
        by: Who restores the backup, and when.

    Raises:
        RemoteProtocolError: If the state can't be loaded.
    """
    mark = file.mark
    # New fencing tokens must also exceed those of the cluster that was backed up.
    epoch = max(ends_epoch, file.header.epoch) + 1
    copies = empty_state()
    state = CompositeStateMachine(epoch, copies)
    numbers = state.replace(file.chunks)
    lacks = describe_missing(numbers) if file.header.lacks is None else file.header.lacks
    (events,) = [copy for copy in copies if isinstance(copy, EventStateMachine)]
    keeps_log = choice.keeps_log
    if keeps_log:
        lacks = ()  # The file only lacks events, and `choice` says which of them are lost.
        numbers = tuple([each for each in numbers if each != events.number])

    for copy in copies:
        if isinstance(copy, PeeringStateMachine):
            copy.pause_all_except(running)
        elif isinstance(copy, GroupStateMachine) and copy.number in numbers:
            for name, group in copy.groups.items():
                if count := choice.lost.get(name):
                    group.loss = GroupLoss(group.loss.count + count, by.time)
            if left_out := keep_subscriptions(
                copy, events, subscriptions, is_own_backup=is_own, keeps_log=keeps_log
            ):
                lacks += (
                    f"room for the consumer groups {', '.join(left_out)} (delete unused groups, "
                    "and start the consumers of these before you publish)",
                )
            expect_missing_letters(copy, events, file.header.complete_until, choice.lost)
        elif isinstance(copy, TimelineStateMachine):
            copy.merge(timelines)
        elif isinstance(copy, ConfigStateMachine):
            stamp = CommandStamp(epoch, Index(0), mark.term, mark.time)
            keep_declarations(copy, secret_fields, stamp)
        elif isinstance(copy, AuthStateMachine):
            # As part of the restored state, the record exists exactly if the restore has happened.
            details = f"from entry {mark.index} of epoch {file.header.epoch}"
            revision = pack_position(epoch, Index(0))
            copy.audit.append(
                AuditRecord(by.time, by.actor, by.node, "restore backup", source, details, revision)
            )
        elif isinstance(copy, EventStateMachine):
            # The events in a backup of format 5 age by log time, which is about to become ours.
            copy.ensure_clock(CommandStamp(file.header.epoch, mark.index, mark.term, mark.time))
            provenance = copy.provenance
            copy.provenance = provenance.after_restore(source, file.header.epoch, copy.last, epoch)
    files = {} if keeps_log else file.files
    replacement = Replacement(epoch, mark.time, state.snapshot_only(numbers), files)
    upload = encode(replacement)
    return _Plan(
        ends_epoch, subscriptions, numbers, upload, lacks, choice.losses, file.header.taken_at
    )


class _Restorer:
    """Submits the commands of one restore."""

    def __init__(self, features: Features, plan: _Plan, ends_epoch: int, deadline: float) -> None:
        self._features = features
        self._kernel = features.kernel
        self._clock = features.kernel.runtime.clock
        self._upload = plan.upload
        self._numbers = plan.numbers
        self._subscriptions = plan.subscriptions
        self._ends_epoch = ends_epoch
        self.deadline = deadline
        self._furthest = 0
        """The offset of the last piece that any attempt has uploaded."""

    async def run(self) -> None:
        while True:
            try:
                return await self._attempt()
            except (UnavailableError, LimitError) as error:
                # A full disk raises `LimitError`, and may have room again in a moment.
                is_final = isinstance(error, LimitError) and error.reason != "quota"
                if is_final or self._clock.now() + RETRY_DELAY >= self.deadline:
                    raise type(error)(
                        f"the backup was not restored, and nothing was changed: {error}",
                        reason=error.reason,
                    ) from error
            await self._clock.sleep(RETRY_DELAY)

    async def _attempt(self) -> None:
        await self._require_space()
        # Each attempt has its own ID, so that a piece that was held up can't end up in the next.
        upload_id = int.from_bytes(self._kernel.runtime.entropy(7))
        try:
            paused_at = await self._prepare(upload_id)
            # No consumer can join during the pause, so this is the last word.
            replaces_groups = GroupStateMachine.number in self._numbers
            if replaces_groups and has_grown(self._subscriptions, _subscriptions(self._features)):
                raise _SubscriptionsGrewError
            try:
                await self._submit(RestoreBackup(upload_id, self._ends_epoch, paused_at))
            except UncertainError as error:
                raise UncertainError(
                    f"the backup may or may not have been restored: {error}; no write that is "
                    "acknowledged from now on will be lost, so check the data, and restore again "
                    "if need be",
                    reason=error.reason,
                ) from error
        except BaseException:
            # Our session would keep the upload for as long as this node runs.
            self._kernel.tasks.spawn(partial(_drop_upload, self._kernel, upload_id))
            raise

    async def _prepare(self, upload_id: int) -> Index:
        """Upload the backup and pause the writes, and return the index of that pause."""
        execute = partial(self._kernel.log.execute, UploadStateMachine)
        try:
            await execute(BeginUpload(upload_id, self._ends_epoch), timeout=self._time_left())
            for start in range(0, len(self._upload), PIECE_BYTES):
                data = self._upload[start : start + PIECE_BYTES]
                piece = UploadPiece(upload_id, self._ends_epoch, data)
                sent_at = self._clock.now()
                await execute(piece, timeout=self._time_left())
                # No default timeout suits every size and link, so progress doesn't use it up.
                if start > self._furthest:
                    self._furthest = start
                    self.deadline += self._clock.now() - sent_at
            return await self._submit(PauseWrites(self._numbers))
        except UncertainError as error:
            raise NoQuorumError(str(error)) from error

    async def _submit(self, command: PauseWrites | RestoreBackup) -> Index:
        data = await self._kernel.log.submit(SYSTEM, encode(command), timeout=self._time_left())
        result = decode_system_result(data)
        if isinstance(result, CommandRejected):
            raise result.to_error()
        assert isinstance(result, EntryResult)
        return result.index

    def _time_left(self) -> float:
        return max(0.0, self.deadline - self._clock.now())

    async def _require_space(self) -> None:
        """Raise `LimitError` if the upload would fill the disks of too many voters.

        The cluster could then commit nothing, not even the command that discards the upload.
        """
        kernel = self._kernel
        needed = COPIES_ON_DISK * len(self._upload)
        deadline = min(self.deadline, self._clock.now() + FREE_SPACE_TIMEOUT)
        short: set[NodeId] = set()

        async def ask(voter_id: NodeId) -> None:
            with suppress(MicroosError):  # If too many are silent, the upload says so.
                reply = await kernel.calls.attempt(voter_id, FREE_SPACE, b"", deadline)
                if _decode_float(reply.body) < needed:
                    short.add(voter_id)

        configuration = kernel.log.configuration
        async with trio.open_nursery() as nursery:
            for voter_id in voters(configuration):
                nursery.start_soon(ask, voter_id)
        if short and failure_tolerance(configuration, set(voters(configuration)) - short) < 0:
            names = ", ".join(sorted(map(kernel.members.address_book.name_of, sorted(short))))
            raise LimitError(
                f"it takes {needed / limits.MIB:.1f} MiB of free disk space on most voters; free "
                f"up space on {names}",
                reason="quota",
            )


async def _drop_upload(kernel: Kernel, upload_id: int) -> None:
    """Discard an upload. If we can't for a whole TTL, our session ends, which does so too."""
    clock = kernel.runtime.clock
    deadline = clock.now() + kernel.settings.sync.command_ttl
    while (timeout := deadline - clock.now()) > 0:
        with suppress(MicroosError):
            await kernel.log.execute(UploadStateMachine, DropUpload(upload_id), timeout=timeout)
            return
        await clock.sleep(RETRY_DELAY)
