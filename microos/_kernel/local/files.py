"""A node's persistent state: its identity, cluster, Raft log and snapshot.

    load ─▶ is a cluster known? ── no ─▶ join or bootstrap one ─▶ join ─┐
                     │ yes                                              ▼
                     └────▶ recover, quarantining a corrupt log ───▶ OpenLog ─▶ replay

Recovering a cluster starts a new epoch with a new log. The previous log's files are set aside, and
the node can keep its ID because no votes carry over to the new group.

A corrupt log is never repaired by truncation, because the lost part may contain acknowledged votes
and entries. Instead, the log files are quarantined and the node rejoins as a learner under a new
ID. The old ID is later replaced in the Raft configuration. A sole voter has nobody to rejoin, so it
stops instead, until an operator accepts the loss (`formation/recovery.py`).
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import msgspec
import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.process.platform import release_free_memory
from microos._base.telemetry.log_record import log_event
from microos._base.types import Index, NodeId, Term
from microos._kernel.local.runtime import Runtime
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import (
    FIRST_STATE,
    RECOVERY_ADVICE,
    CorruptionError,
    DirectoryIdentity,
    is_part_of_log,
    last_quarantine,
    load_identity,
    quarantine,
    read_file,
    read_small,
    replace_file,
    save_identity,
    without_advice,
    wrap_os_errors,
    write_small,
)
from microos._kernel.storage.snapshot import (
    RELEASE_MEMORY_ABOVE,
    decode_snapshot,
    encode_snapshot,
    read_snapshot,
    write_snapshot,
)
from microos.errors import RemoteProtocolError, StorageError
from microos.gossip.members import MemberFile
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import (
    Configuration,
    HardState,
    InitialCluster,
    PersistBatch,
    PersistToken,
    SnapshotMark,
)
from microos.raft.state_machine import StateMachine

if TYPE_CHECKING:
    from microos._kernel.formats.directory import StoredLog
    from microos._kernel.storage.wal import WriteAheadLog
    from microos.raft.log import RaftLog

CLUSTER_FILE = "cluster"
"""The name of the file that records which cluster this node belongs to."""

REPLAY_BATCH = 16
"""The number of entries to replay before yielding to other tasks."""


class OpenLog(msgspec.Struct):
    """A recovered Raft log and its base snapshot."""

    epoch: int
    """The cluster epoch."""
    wal: WriteAheadLog
    log: RaftLog
    hard_state: HardState
    snapshot: tuple[bytes, ...]
    """The state machine snapshot at `log.mark`, or empty if there is none. `replay` clears it."""


_decode_cluster: Decoder[InitialCluster] = Decoder(InitialCluster)
_decode_remembered: Decoder[MemberFile] = Decoder(MemberFile)


class NodeFiles:
    """Manages the files in one node's data directory."""

    def __init__(self, runtime: Runtime, identity: DirectoryIdentity) -> None:
        self._runtime = runtime
        self._disk = runtime.disk
        self.identity = identity
        self.quarantined = ""
        """Why the log was quarantined, or an empty string if it wasn't."""

    @classmethod
    async def load(cls, runtime: Runtime, label: str) -> NodeFiles:
        """Load this node's identity, creating one if necessary.

        Args:
            label: The cluster label from the settings.

        Raises:
            StorageError: If the directory belongs to another cluster or can't be read.
        """
        identity = await load_identity(runtime.disk)
        if identity is None:
            identity = _new_identity(runtime, label, cluster=b"", epoch=0)
            await save_identity(runtime.disk, identity)
        if identity.label not in (label, None):
            raise StorageError(
                f"the data directory belongs to cluster {identity.label!r}, not {label!r}; to keep "
                f"its data, set MICROOS_CLUSTER={identity.label} on every node, or else use a "
                "different data directory",
                reason="foreign",
            )
        if identity.label is None:  # `microos-node recover` has rebuilt the identity from the log.
            identity = msgspec.structs.replace(identity, label=label)
            await save_identity(runtime.disk, identity)
        return cls(runtime, identity)

    async def remembered(self) -> MemberFile | None:
        """Return the member list saved by the previous run, or None if it's missing or corrupt."""
        try:
            return await read_member_file(self._disk)
        except CorruptionError, RemoteProtocolError:
            self._runtime.counters["members.file_unreadable"] += 1
            return None

    async def recover(self) -> OpenLog | None:
        """Open the Raft log, quarantining it if corrupt. Return None if there's no cluster yet.

        Raises:
            CorruptionError: If the log is corrupt, and this node is the only voter.
        """
        if not self.identity.cluster:
            return None
        cluster = await self._load_cluster()
        try:
            await self._raise_if_log_removed()
            log = await self._open_log(cluster)
        except CorruptionError as error:
            problem = without_advice(error)
            if await self._is_sole_voter(cluster):
                message = f"{problem}; {RECOVERY_ADVICE}"
                raise CorruptionError(message, reason=error.reason, **error.facts) from error
            await self._quarantine_and_change_id(problem)
            return await self._open_log(cluster)
        if not log.snapshot and (number := await last_quarantine(self._disk)):
            self.quarantined = f"an earlier run has set it aside as quarantine-{number}-*"
        return log

    async def read_log(self) -> StoredLog | None:
        """Return the log that `recover` would open, or None if it would be empty.

        This leaves the directory usable for the release that has written it.

        Raises:
            CorruptionError: If the log is corrupt.
        """
        from microos._kernel.formats.directory import StoredLog  # See `_open_log`.
        from microos._kernel.storage.wal import read_log

        if not self.identity.cluster:
            return None
        cluster = await self._load_cluster()
        await self._raise_if_log_removed()
        await self._archive_older_epoch(cluster)
        loaded, _ = await read_log(self._disk, self.identity)
        if (mark := loaded.mark) is not None:
            entries = [entry for entry in loaded.entries if entry.index > mark.index]
            snapshot = await read_snapshot(self._disk, mark)
            return StoredLog(mark, snapshot, entries, loaded.hard_state)
        if self.identity.node_id not in cluster.voters:
            return None
        mark, snapshot = await self._first_state(cluster)
        return StoredLog(mark, snapshot, (), _first_hard_state(mark))

    async def _raise_if_log_removed(self) -> None:
        with wrap_os_errors("the data directory"):
            names = await self._disk.names()
        has_segment = any(is_part_of_log(name) and name.endswith(".wal") for name in names)
        if not has_segment and not self.identity.is_log_pending:
            raise CorruptionError("the write-ahead log files (wal-*) are missing")

    async def _is_sole_voter(self, cluster: InitialCluster) -> bool:
        """Return whether this node was the only voter, judging by the remains of its corrupt log.

        In doubt, the answer is no. A needless quarantine can still be salvaged, but a needless
        recovery makes healthy voters discard their logs.
        """
        from microos._kernel.storage.salvage import salvage_log  # See `_open_log`.

        salvaged = await salvage_log(self._disk, self.identity)
        voters = salvaged.log.configuration.voters or cluster.voters
        remembered = await self.remembered()  # The member list that the previous run has saved.
        if remembered is None or salvaged.peers(remembered.members):
            return False  # Another node may hold the log too.
        return voters == (self.identity.node_id,)

    async def _load_cluster(self) -> InitialCluster:
        """Return the cluster that the identity names, with its initial voters if they are known."""
        identity = self.identity
        data = await read_small(self._disk, CLUSTER_FILE)
        if data is not None:
            saved = _decode_cluster(data)
            # The epochs only differ if `join` was interrupted before it saved the identity.
            if saved.epoch == identity.epoch:
                return saved
        return InitialCluster(id=identity.cluster, epoch=identity.epoch)

    async def _quarantine_and_change_id(self, problem: str) -> None:
        """Set a corrupt log aside, so that this node rejoins its cluster as a new member."""
        quarantine_number = await quarantine(self._disk)
        # The old ID may have cast votes and acknowledged entries that are now lost, so the group
        # must never hear from it again.
        old = self.identity
        self.identity = _new_identity(self._runtime, old.label, old.cluster, old.epoch)
        await save_identity(self._disk, self.identity)
        self.quarantined = problem
        log_event(
            self._runtime.observe,
            "error",
            "node.quarantined",
            number=quarantine_number,
            reason=problem,
        )

    async def join(self, cluster: InitialCluster) -> OpenLog:
        """Record that this node now belongs to `cluster`, and open its log."""
        # Write the cluster file before the identity file, so that the initial voter set survives a
        # crash between the two writes.
        await write_small(self._disk, CLUSTER_FILE, encode(cluster))
        if (cluster.id, cluster.epoch) != (self.identity.cluster, self.identity.epoch):
            self.identity = msgspec.structs.replace(
                self.identity, cluster=cluster.id, epoch=cluster.epoch, is_log_pending=True
            )
        await save_identity(self._disk, self.identity)
        return await self._open_log(cluster)

    async def begin_log(
        self, cluster: InitialCluster, mark: SnapshotMark, state: Sequence[bytes]
    ) -> OpenLog:
        """Create a Raft log for a former observer, starting from another member's snapshot.

        This replaces any existing log, but preserves the node's current term and vote.
        """
        from microos.raft.log import RaftLog  # See `_open_log`.

        log = await self.join(cluster)
        before = log.hard_state
        vote = before.vote if before.term >= mark.term else NodeId("")
        hard_state = HardState(max(before.term, mark.term), vote, mark.index)
        await self._begin(log.wal, hard_state, mark, state)
        return OpenLog(cluster.epoch, log.wal, RaftLog((), mark), hard_state, tuple(state))

    async def begin_epoch(self, epoch: int, state_machines: CompositeStateMachine) -> OpenLog:
        """Start a new cluster epoch from the given state, with this node as the only voter.

        The switch is atomic: after a crash, the node restarts in either the old epoch or the new
        one.
        """
        voters = (self.identity.node_id,)
        configuration = state_machines.configuration = Configuration(voters=voters)
        time = state_machines.entry_time
        mark = SnapshotMark(state_machines.applied, Term(1), configuration, time)
        state = encode_snapshot(mark, state_machines.snapshot())
        with wrap_os_errors(FIRST_STATE):
            await replace_file(self._disk, FIRST_STATE, [state])
        return await self.join(InitialCluster(self.identity.cluster, epoch, voters))

    async def _open_log(self, cluster: InitialCluster) -> OpenLog:
        """Open the log, seeding a new one with a snapshot if this node is an initial voter."""
        # Every node has these files, but a client has no log and needn't load the code for one.
        from microos._kernel.storage.wal import WriteAheadLog
        from microos.raft.log import RaftLog

        await self._archive_older_epoch(cluster)
        wal, loaded = await WriteAheadLog.open(self._disk, self.identity)
        if self.identity.is_log_pending:
            await self._record_creation(wal)

        if loaded.mark is not None:
            # The log has been in use, and continues from its snapshot.
            try:
                snapshot = await read_snapshot(self._disk, loaded.mark)
            except StorageError:
                await wal.close()
                raise
            log = RaftLog(loaded.entries, loaded.mark)
            return OpenLog(cluster.epoch, wal, log, loaded.hard_state, snapshot)

        if self.identity.node_id not in cluster.voters:
            # This node joins a running group, and gets its first snapshot from there.
            log = RaftLog(loaded.entries, None)
            return OpenLog(cluster.epoch, wal, log, loaded.hard_state, snapshot=())

        # The group is new. All initial voters start from the same snapshot, without a leader.
        mark, snapshot = await self._first_state(cluster)
        hard_state = _first_hard_state(mark)
        await self._begin(wal, hard_state, mark, snapshot)
        if cluster.epoch > 1:
            # The log now has its own copy of the state that `begin_epoch` saved.
            with wrap_os_errors(FIRST_STATE):
                await self._disk.remove(FIRST_STATE)
        return OpenLog(cluster.epoch, wal, RaftLog(loaded.entries, mark), hard_state, snapshot)

    async def _archive_older_epoch(self, cluster: InitialCluster) -> None:
        from microos._kernel.storage.wal import archive_older_epoch  # See `_open_log`.

        if cluster.epoch > 1:  # This isn't the cluster's first log.
            with wrap_os_errors(FIRST_STATE):
                has_first_state = FIRST_STATE in await self._disk.names()
            is_founder = has_first_state and self.identity.node_id in cluster.voters
            await archive_older_epoch(self._disk, self.identity, is_founder=is_founder)

    async def _record_creation(self, wal: WriteAheadLog) -> None:
        """Record that the log exists, before it holds any vote or entry. On error, close it."""
        # From now on, a missing log counts as lost, instead of being replaced with an empty one.
        identity = msgspec.structs.replace(self.identity, is_log_pending=False)
        try:
            await save_identity(self._disk, identity)
        except StorageError:
            await wal.close()
            raise
        self.identity = identity

    async def _begin(
        self, wal: WriteAheadLog, hard_state: HardState, mark: SnapshotMark, state: Sequence[bytes]
    ) -> None:
        """Seed a log with a snapshot. On error, close it so that the caller can reopen it."""
        try:
            await write_snapshot(self._disk, mark, state)
            await wal.write([PersistBatch(PersistToken(0, Term(1)), (), hard_state, mark)])
        except StorageError:
            await wal.close()
            raise

    async def _first_state(self, cluster: InitialCluster) -> tuple[SnapshotMark, tuple[bytes, ...]]:
        """Return the snapshot that an initial voter's log starts from."""
        if cluster.epoch > 1:
            with wrap_os_errors(FIRST_STATE):
                data = await read_file(self._disk, FIRST_STATE)
            return decode_snapshot(data, FIRST_STATE)
        mark = cluster.mark()
        state_machines = CompositeStateMachine(cluster.epoch, ())
        state_machines.begin(mark)
        return mark, tuple(state_machines.snapshot())


def _first_hard_state(mark: SnapshotMark) -> HardState:
    return HardState(term=Term(1), vote=NodeId(""), commit=mark.index)


def _new_identity(
    runtime: Runtime, label: str | None, cluster: bytes, epoch: int
) -> DirectoryIdentity:
    node_id = NodeId(runtime.entropy(16).hex())
    return DirectoryIdentity(
        node_id=node_id, cluster=cluster, epoch=epoch, label=label, is_log_pending=True
    )


async def replay(log: OpenLog, state_machines: Sequence[StateMachine]) -> CompositeStateMachine:
    """Restore the snapshot, apply all committed entries, and return the state machines.

    Call this before the node joins the Raft group, because a long replay would delay heartbeats.
    Events emitted during the replay are discarded, since they predate the restart.
    """
    state = CompositeStateMachine(log.epoch, state_machines)
    if size := sum(map(len, log.snapshot)):
        state.restore(_take_snapshot(log))
        if size > RELEASE_MEMORY_ABOVE:
            release_free_memory()
    committed = min(log.hard_state.commit, log.log.last_index)
    for entry in log.log.slice(Index(state.applied + 1), committed):
        state.apply(entry)
        if entry.index % REPLAY_BATCH == 0:
            await trio.lowlevel.checkpoint()
    return state


def _take_snapshot(log: OpenLog) -> Iterator[bytes]:
    """Yield the snapshot's chunks, and free each one.

    Together with the reassembled snapshot and the decoded state, they would make three copies, and
    a node that had enough memory to run might not have enough to start.
    """
    chunks = deque(log.snapshot)
    log.snapshot = ()
    is_large = sum(map(len, chunks)) > RELEASE_MEMORY_ABOVE
    while chunks:
        yield chunks.popleft()
    if is_large:
        release_free_memory()


async def read_member_file(disk: Disk) -> MemberFile | None:
    """Return the member list that the previous run saved, if there is one."""
    data = await read_small(disk, "members")
    return None if data is None else _decode_remembered(data)
