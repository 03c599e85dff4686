"""Offline disaster recovery: starts a new cluster epoch from the files of one stopped node.

    log and snapshot ─▶ apply all entries ─▶ state ─▶ new epoch, with this node as the only voter

This is the last resort when a majority of the voters is permanently lost, when the only copy of the
log is damaged, or when an entry can't be applied. The other members join the new epoch
automatically (`epochs.py`). Every number derived from the log includes the epoch, so fencing tokens
and revisions keep increasing even if the new log is missing the old log's most recent entries.

Entries beyond the last known commit index are applied too, because the lost voters may have
committed them. Locks stay held until their sessions expire, so no lock ever has two owners.
"""

from collections.abc import Container, Sequence

import msgspec

from microos._base.types import Index
from microos._kernel.local.files import NodeFiles
from microos._kernel.storage.files import QUARANTINE
from microos._kernel.storage.salvage import SalvagedLog
from microos.errors import RemoteProtocolError, StorageError
from microos.gossip.members import MemberState
from microos.raft.composite import CompositeStateMachine
from microos.raft.configuration import voters
from microos.raft.entry import EntryKind, RaftEntry, decode_command
from microos.raft.state_machine import StateMachine

_ADVICE = (
    "recover the cluster from another node, or restore a backup: move the data directories aside, "
    "start the nodes with empty ones, and run `microos restore FILE`"
)
NO_STATE = f"the data directory contains no cluster state; {_ADVICE}"


class SkippedEntry(msgspec.Struct, frozen=True):
    """A log entry that recovery skipped because it can't be applied."""

    index: int
    state_machine: str
    """The name of the state machine that failed to apply it."""
    reason: str


class RecoveryReport(msgspec.Struct, frozen=True):
    """Describes the cluster state recovered from a node's files, and any skipped entries."""

    cluster: str
    """The cluster ID in hex."""
    epoch: int
    """The cluster epoch that the files belonged to before recovery."""
    term: int
    """The term of the last entry. The node with the highest (term, index) has the newest log."""
    index: int
    voters: tuple[str, ...]
    """The voters' names. Unknown voters are listed by ID, and the local node as `this node`."""
    others: tuple[tuple[str, str], ...]
    """The ID and name of every other member in this node's saved member list."""
    peers: tuple[str, ...]
    """The names of the other nodes that may hold the log, and would discard it."""
    is_alone: bool
    """Whether the recovered state has no other voter or learner."""
    originals: str
    """A pattern for the names under which the old log's files are kept."""
    unconfirmed: int
    """The number of trailing entries that are kept although they may never have been committed."""
    skipped: tuple[SkippedEntry, ...]
    damage: str = ""
    """What is wrong with the log's files, if anything."""
    lost: int = 0
    """The number of entries that the damage is known to cost. There may have been more."""
    is_cut_short: bool = False
    """Whether the log's last records are known to be gone."""
    lost_events: tuple[str, ...] = ()
    """A description of each file of events that is damaged or missing."""
    not_converted: tuple[str, ...] = ()
    """What the conversion from an earlier format leaves out."""


async def rebuild_state(
    files: NodeFiles, log: SalvagedLog, state_machines: Sequence[StateMachine]
) -> tuple[CompositeStateMachine, RecoveryReport]:
    """Return the state that the new epoch would start from, without changing any file.

    Raises:
        StorageError: If the files contain no usable state.
    """
    if not log.snapshot and log.damage:
        raise StorageError(
            f"{log.damage}, and nothing can be salvaged without an intact snapshot; {_ADVICE}",
            reason="damaged",
        )
    if not log.snapshot:
        raise StorageError(NO_STATE)
    try:
        state, skipped = replay_all(files.identity.epoch, log, state_machines)
    except RemoteProtocolError as error:
        raise StorageError(f"the snapshot can't be loaded ({error}); {_ADVICE}") from error
    return state, await _create_report(files, log, state, skipped)


async def _create_report(
    files: NodeFiles,
    log: SalvagedLog,
    state: CompositeStateMachine,
    skipped: tuple[SkippedEntry, ...],
) -> RecoveryReport:
    # The log only knows node IDs, so take the names from the saved member list.
    remembered = await files.remembered()
    members = remembered.members if remembered is not None else ()
    names = {member.node_id: member.name for member in members}
    names[files.identity.node_id] = "this node"
    others = [member for member in members if member.state is not MemberState.LEFT]
    last_index = log.log.last_index
    prefix = f"{QUARANTINE}-{log.quarantine}" if log.quarantine else f"epoch-{files.identity.epoch}"
    return RecoveryReport(
        cluster=files.identity.cluster.hex(),
        epoch=state.epoch,
        term=log.log.last_term,
        index=last_index,
        voters=tuple(names.get(node_id, node_id) for node_id in voters(state.configuration)),
        others=tuple((member.node_id, member.name) for member in others),
        peers=tuple(sorted(names.get(node_id, node_id) for node_id in log.peers(members))),
        is_alone=state.configuration.members() == (log.node_id,),
        originals=f"{prefix}-*",
        unconfirmed=max(0, last_index - log.commit),
        skipped=skipped,
        damage=log.damage,
        lost=log.lost,
        is_cut_short=log.is_cut_short,
    )


def replay_all(
    epoch: int, log: SalvagedLog, state_machines: Sequence[StateMachine]
) -> tuple[CompositeStateMachine, tuple[SkippedEntry, ...]]:
    """Apply every entry, and return the resulting state and the entries that were skipped."""
    skipped: dict[Index, SkippedEntry] = {}
    while True:
        state = CompositeStateMachine(epoch, state_machines)
        state.restore(log.snapshot)
        failed = _replay_until_failure(log, state, state_machines, skipped)
        if failed is None:
            return state, tuple(skipped.values())
        # The entry may have been partially applied, so start over from the snapshot without it.
        skipped[Index(failed.index)] = failed


def _replay_until_failure(
    log: SalvagedLog,
    state: CompositeStateMachine,
    state_machines: Sequence[StateMachine],
    skipped: Container[Index],
) -> SkippedEntry | None:
    """Apply the entries that aren't in `skipped`, and return the first that fails, if any."""
    for entry in log.log.slice(Index(state.applied + 1), log.log.last_index):
        if entry.index in skipped:
            state.applied = entry.index
            continue
        try:
            state.apply(entry)
        except Exception as error:
            return _skipped_entry(entry, error, state_machines)
    return None


def _skipped_entry(
    entry: RaftEntry, error: Exception, state_machines: Sequence[StateMachine]
) -> SkippedEntry:
    name = "sessions"
    if entry.kind == EntryKind.COMMAND:
        number = decode_command(entry.data).state_machine
        names = {state_machine.number: state_machine.name for state_machine in state_machines}
        name = names.get(number, name)
    return SkippedEntry(entry.index, name, f"{type(error).__name__}: {error}")
