"""Begins a new epoch of a cluster from the files of one node, while the node is stopped.

    log and snapshot ─▶ apply all entries ─▶ state ─▶ new epoch, with this node as the only voter

It is the way out if most voters are lost for good, or if an entry cannot be applied. The other
members join the new epoch by themselves (`epochs.py`). All numbers that are taken from the log
contain the epoch. So fencing tokens and revisions still increase, although the new log may lack the
last entries of the old one.

Entries after the last known commit are applied as well: the lost voters may have confirmed them.
Locks stay in the state until their sessions have expired. So no lock has two owners.
"""

from collections.abc import Awaitable, Callable, Sequence

import msgspec

from microos._base.types import Index
from microos._cluster.consensus.files import NodeFiles, OpenLog
from microos.errors import StorageError
from microos.gossip.members import MemberState
from microos.raft.composite import CompositeMachine
from microos.raft.configuration import voters
from microos.raft.entry import EntryKind, RaftEntry, decode_command
from microos.raft.machine import StateMachine


class SkippedEntry(msgspec.Struct, frozen=True):
    """An entry that cannot be applied."""

    index: int
    machine: str
    """Name of the replicated machine that refused it."""
    why: str


class RecoveryReport(msgspec.Struct, frozen=True):
    """Describes the state in the files of a node, and the entries that the new epoch lacks."""

    cluster: str
    """The cluster id in hex."""
    epoch: int
    """The epoch to which the files belonged."""
    term: int
    """Of the last entry. The node with the highest (term, index) has the newest log."""
    index: int
    voters: tuple[str, ...]
    """Names of the voters, or ids, or `this node`."""
    others: tuple[tuple[str, str], ...]
    """Id and name of each other member that this node has known."""
    unconfirmed: int
    """Entries at the end that are kept, although perhaps no majority has confirmed them."""
    left_out: tuple[SkippedEntry, ...]


async def recover(
    files: NodeFiles,
    log: OpenLog | None,
    machines: Sequence[StateMachine],
    save_files: Callable[[], Awaitable[None]],
    *,
    confirmed: bool,
) -> RecoveryReport:
    """Begin a new epoch with the state in these files.

    Args:
        save_files: Writes the files that the state of the machines refers to.
        confirmed: False: only report what would happen.

    Raises:
        StorageError: The files contain no state.
    """
    if files.quarantined:
        raise StorageError(
            f"the log of this node is damaged and was set aside: {files.quarantined}; recover "
            "the cluster from another node, or restore a backup"
        )
    if log is None or not log.snapshot:
        raise StorageError(
            "the data directory contains no state of a cluster; recover the cluster from another "
            "node, or restore a backup"
        )
    state, left_out = replay_all(log, machines)
    remembered = await files.remembered()
    members = remembered.members if remembered is not None else ()
    names = {m.node_id: m.name for m in members}
    names[files.identity.node_id] = "this node"
    found = RecoveryReport(
        files.identity.cluster.hex(),
        log.epoch,
        log.log.last_term,
        log.log.last_index,
        tuple(names.get(node_id, node_id) for node_id in voters(state.configuration)),
        tuple((m.node_id, m.name) for m in members if m.state is not MemberState.LEFT),
        log.log.last_index - min(log.hard_state.commit, log.log.last_index),
        left_out,
    )
    if confirmed:
        await save_files()
        await log.wal.close()
        log = await files.begin_epoch(log.epoch + 1, state)
    await log.wal.close()
    return found


def replay_all(
    log: OpenLog, machines: Sequence[StateMachine]
) -> tuple[CompositeMachine, tuple[SkippedEntry, ...]]:
    """Return the state after all entries, and the entries that cannot be applied."""
    left_out: dict[Index, SkippedEntry] = {}
    while True:
        state = CompositeMachine(log.epoch, machines)
        state.restore(log.snapshot)
        for entry in log.log.slice(Index(state.applied + 1), log.log.last_index):
            if entry.index in left_out:
                state.applied = entry.index
                continue
            try:
                state.apply(entry)
            except Exception as error:
                # The failed entry may have changed a part of the state, so begin again.
                left_out[entry.index] = _skipped_entry(entry, error, machines)
                break
        else:
            return state, tuple(left_out.values())


def _skipped_entry(
    entry: RaftEntry, error: Exception, machines: Sequence[StateMachine]
) -> SkippedEntry:
    name = "sessions"
    if entry.kind == EntryKind.COMMAND:
        number = decode_command(entry.data).machine
        name = next((machine.name for machine in machines if machine.number == number), name)
    return SkippedEntry(entry.index, name, f"{type(error).__name__}: {error}")
