"""The files of one node: its identity, its cluster, its Raft log and snapshot.

    load ─▶ is a cluster known? ── no ─▶ the node joins or creates one ▶ join ─┐
                     │ yes                                                     ▼
                     └────▶ recover; a damaged log is set aside ─────▶ OpenLog ─▶ replay

A cluster that is recovered or restored begins a new epoch. The files of the earlier one are set
aside, and the node keeps its id: the new group has no votes of the old one.

A damaged log is never repaired by cutting it, because the part that is cut off may hold
acknowledged votes and entries. Its files are set aside, and the node returns under a new id
as a learner. The group replaces the old id later.
"""

from collections.abc import Sequence

import msgspec
import trio

from microos._base.codec import Decoder, encode
from microos._base.types import Index, NodeId, Term
from microos._cluster.diagnostics import LogQuarantined
from microos._cluster.runtime import Runtime
from microos._storage.files import (
    CorruptionError,
    DirectoryIdentity,
    load_identity,
    quarantine,
    read_file,
    read_small,
    replace_file,
    save_identity,
    wrap_os_errors,
    write_small,
)
from microos._storage.snapshot import (
    decode_snapshot,
    encode_snapshot,
    read_snapshot,
    write_snapshot,
)
from microos._storage.wal import WriteAheadLog, set_aside_older
from microos.errors import RemoteProtocolError, StorageError
from microos.gossip.members import MemberFile
from microos.raft.bootstrap import InitialCluster
from microos.raft.composite import CompositeMachine
from microos.raft.entry import Configuration, HardState, PersistBatch, PersistToken, SnapshotMark
from microos.raft.log import RaftLog
from microos.raft.machine import StateMachine

CLUSTER_FILE = "cluster"
"""Small file with the cluster that this node belongs to."""

FIRST_STATE = "first-state"
"""Snapshot with which this node begins a new epoch. It is removed once the log refers to a copy."""

REPLAY_BATCH = 16
"""Entries replayed before other tasks of the process run."""


class OpenLog(msgspec.Struct):
    """A recovered log and the snapshot that it begins with."""

    epoch: int
    """Of the cluster."""
    wal: WriteAheadLog
    log: RaftLog
    hard_state: HardState
    snapshot: tuple[bytes, ...]
    """State of the replicated machines at `log.mark`; empty without one, and after `replay`."""


_decode_cluster: Decoder[InitialCluster] = Decoder(InitialCluster)
_decode_remembered: Decoder[MemberFile] = Decoder(MemberFile)


class NodeFiles:
    """The files of one node."""

    def __init__(self, runtime: Runtime, identity: DirectoryIdentity) -> None:
        self._runtime = runtime
        self._disk = runtime.disk
        self.identity = identity
        self.quarantined = ""
        """Why the log was set aside; empty if it was not."""

    @classmethod
    async def load(cls, runtime: Runtime, label: str) -> "Files":
        """Return the files of this node; create an identity if there is none.

        Args:
            label: The cluster's label, from the settings.

        Raises:
            StorageError: The directory belongs to another cluster, or cannot be read.
        """
        found = await load_identity(runtime.disk)
        if found is None:
            found = _new_identity(runtime, label, b"", 0)
            await save_identity(runtime.disk, found)
        if found.label != label:
            raise StorageError(
                f"expected a data directory of cluster {label!r}, "
                f"found one of {found.label!r}; name that cluster or another directory",
                reason="foreign",
            )
        return cls(runtime, found)

    async def remembered(self) -> MemberFile | None:
        """Return the members known before the last stop, or None if they cannot be read."""
        try:
            data = await read_small(self._disk, "members")
            return None if data is None else _decode_remembered(data)
        except (CorruptionError, RemoteProtocolError):
            self._runtime.counters["members.file_unreadable"] += 1
            return None

    async def recover(self) -> OpenLog | None:
        """Open the log of a node that knows its cluster; set a damaged log aside."""
        identity = self.identity
        if not identity.cluster:
            return None
        data = await read_small(self._disk, CLUSTER_FILE)
        cluster = InitialCluster(id=identity.cluster, epoch=identity.epoch)
        if data is not None and (saved := _decode_cluster(data)).epoch == identity.epoch:
            cluster = saved  # Else `join` was interrupted before it saved the identity.
        try:
            return await self._open_log(cluster)
        except CorruptionError as error:
            number = await quarantine(self._disk)
            self.identity = _new_identity(
                self._runtime, identity.label, identity.cluster, identity.epoch
            )
            await save_identity(self._disk, self.identity)
            self.quarantined = str(error)
            self._runtime.observe("node", LogQuarantined(number, str(error)))
            return await self._open_log(cluster)

    async def join(self, cluster: InitialCluster) -> OpenLog:
        """Record the cluster that this node belongs to from now on, and begin its log."""
        # The cluster first: a crash after the identity is saved must not lose its voters.
        await write_small(self._disk, CLUSTER_FILE, encode(cluster))
        self.identity = msgspec.structs.replace(
            self.identity, cluster=cluster.id, epoch=cluster.epoch
        )
        await save_identity(self._disk, self.identity)
        return await self._open_log(cluster)

    async def begin_log(
        self, cluster: InitialCluster, mark: SnapshotMark, state: Sequence[bytes]
    ) -> OpenLog:
        """Begin the log of a node that was an observer, with the state of a member.

        An earlier log is replaced. Its term and vote stay valid.
        """
        log = await self.join(cluster)
        before = log.hard_state
        vote = before.vote if before.term >= mark.term else NodeId("")
        hard_state = HardState(max(before.term, mark.term), vote, mark.index)
        await self._begin(log.wal, hard_state, mark, state)
        return OpenLog(cluster.epoch, log.wal, RaftLog((), mark), hard_state, tuple(state))

    async def begin_epoch(self, epoch: int, machines: CompositeMachine) -> OpenLog:
        """Begin a new epoch of the cluster, with this state and this node as the only voter.

        A crash leaves either the old epoch or the new one.
        """
        voters = (self.identity.node_id,)
        configuration = machines.configuration = Configuration(voters=voters)
        mark = SnapshotMark(machines.applied, Term(1), configuration, machines.time)
        state = encode_snapshot(mark, machines.snapshot())
        with wrap_os_errors(FIRST_STATE):
            await replace_file(self._disk, FIRST_STATE, [state])
        return await self.join(InitialCluster(self.identity.cluster, epoch, voters))

    async def _open_log(self, cluster: InitialCluster) -> OpenLog:
        """Recover the log; one of the first voters begins it with a snapshot."""
        if cluster.epoch > 1:
            await set_aside_older(self._disk, self.identity)
        wal, loaded = await WriteAheadLog.open(self._disk, self.identity)
        mark, hard_state = loaded.mark, loaded.hard_state
        snapshot: tuple[bytes, ...] = ()
        if mark is not None:
            snapshot = await read_snapshot(self._disk, mark)
        elif self.identity.node_id in cluster.voters:
            mark, snapshot = await self._first_state(cluster)
            hard_state = HardState(Term(1), NodeId(""), mark.index)
            await self._begin(wal, hard_state, mark, snapshot)
            if cluster.epoch > 1:
                with wrap_os_errors(FIRST_STATE):
                    await self._disk.remove(FIRST_STATE)
        return OpenLog(cluster.epoch, wal, RaftLog(loaded.entries, mark), hard_state, snapshot)

    async def _begin(
        self, wal: WriteAheadLog, hard_state: HardState, mark: SnapshotMark, state: Sequence[bytes]
    ) -> None:
        """Let a log begin with a state. Close it after an error, because the caller tries again."""
        try:
            await write_snapshot(self._disk, mark, state)
            await wal.write([PersistBatch(PersistToken(0, Term(1)), (), hard_state, mark)])
        except StorageError:
            await wal.close()
            raise

    async def _first_state(self, cluster: InitialCluster) -> tuple[SnapshotMark, tuple[bytes, ...]]:
        """Return the state with which the log of a first voter begins."""
        if cluster.epoch > 1:
            with wrap_os_errors(FIRST_STATE):
                data = await read_file(self._disk, FIRST_STATE)
            return decode_snapshot(data, FIRST_STATE)
        mark = cluster.mark()
        machines = CompositeMachine(cluster.epoch, ())
        machines.begin(mark)
        return mark, tuple(machines.snapshot())


def _new_identity(runtime: Runtime, label: str, cluster: bytes, epoch: int) -> DirectoryIdentity:
    node_id = NodeId(runtime.entropy(16).hex())
    return DirectoryIdentity(node_id=node_id, cluster=cluster, epoch=epoch, label=label)


async def replay(log: OpenLog, machines: Sequence[StateMachine]) -> CompositeMachine:
    """Return the replicated machines with the snapshot and all committed entries applied.

    Call it before the node takes part: in a running node, a long replay delays heartbeats.
    Events of the machines are dropped, because they happened before the restart.
    """
    state = CompositeMachine(log.epoch, machines)
    if log.snapshot:
        state.restore(log.snapshot)
        log.snapshot = ()  # It may be large, and the running node keeps `log`.
    committed = min(log.hard_state.commit, log.log.last_index)
    for entry in log.log.slice(Index(state.applied + 1), committed):
        state.apply(entry)
        if entry.index % REPLAY_BATCH == 0:
            await trio.lowlevel.checkpoint()
    return state
