"""Reads as much of a Raft log as its files still hold, without changing them.

    newest intact snapshot ─▶ the entries that follow it ─▶ first gap ┄┄ entries that are lost

Entries beyond a gap are never used, because their effects depend on the missing ones. A member must
not vote with a salvaged log, so the result can only start a new epoch (`formation/recovery.py`).
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec

from microos._base.encoding.codec import Decoder
from microos._base.types import NodeId
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import (
    FIRST_STATE,
    QUARANTINE,
    CorruptionError,
    DirectoryIdentity,
    is_part_of_log,
    last_quarantine,
    read_file,
    without_advice,
    wrap_os_errors,
)
from microos._kernel.storage.log_end import read_log_end
from microos._kernel.storage.records import (
    HEADER_SIZE,
    RecordKind,
    WalRecord,
    decode_header,
    intact_records,
    read_segment,
    zeros_start,
)
from microos._kernel.storage.recovery import SUFFIX, segment_name
from microos._kernel.storage.snapshot import decode_snapshot, read_snapshot, repair_padding
from microos._kernel.storage.wal import read_log
from microos.errors import StorageError
from microos.gossip.members import SavedMember
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import EntryKind, HardState, RaftEntry, SnapshotMark, decode_configuration
from microos.raft.log import RaftLog

_Snapshot = tuple[SnapshotMark, tuple[bytes, ...]]

_decode_entries: Decoder[list[RaftEntry]] = Decoder(list[RaftEntry])
_decode_hard_state: Decoder[HardState] = Decoder(HardState)
_decode_mark: Decoder[SnapshotMark] = Decoder(SnapshotMark)


class SalvagedLog(msgspec.Struct, kw_only=True):
    """What is usable of a node's log."""

    node_id: NodeId
    """The node that wrote the log. A quarantine has given the directory another ID since."""
    log: RaftLog
    snapshot: tuple[bytes, ...] = ()
    """The state at `log.mark`, or empty if it is lost, which makes the entries useless."""
    commit: int = 0
    damage: str = ""
    """What is wrong with the files, if anything."""
    lost: int = 0
    """The number of entries that are known to have followed `log`. There may have been more."""
    is_cut_short: bool = False
    """Whether `log-end` proves that the last records are gone."""
    later_members: frozenset[NodeId] = frozenset()
    """The members of the configurations that followed `log`."""
    quarantine: int = 0
    """The number of the quarantine that holds the files, or 0."""

    def peers(self, remembered: Sequence[SavedMember]) -> set[NodeId]:
        """Return the other nodes that may hold this log, given those in the member file."""
        # Learners count, because the entry that promoted them may be lost.
        members = {*self.log.configuration.members(), *self.later_members}
        if self.damage or not self.snapshot:
            members.update(each.node_id for each in remembered if each.may_vote)
        return members - {self.node_id}


async def salvage_identity(disk: Disk) -> DirectoryIdentity | None:
    """Return the identity in the newest intact segment header, which lacks the cluster's label.

    Its format may be `UNKNOWN_FORMAT`, or a later one than ours.
    """
    with wrap_os_errors("the Raft log"):
        for name in reversed(await disk.names()):
            if not is_part_of_log(name):
                continue
            if header := decode_header(await read_file(disk, name, HEADER_SIZE)):
                return DirectoryIdentity(
                    format=header.format,
                    node_id=NodeId(header.node),
                    cluster=header.cluster,
                    epoch=header.epoch,
                    label=None,
                )
    return None


async def salvage_log(disk: Disk, identity: DirectoryIdentity) -> SalvagedLog:
    """Return the directory's log or, if that is still empty, the one that was quarantined.

    An intact log is read normally. Otherwise, we piece one together from the damaged or quarantined
    files, but prefer the result of an interrupted recovery if that reaches as far.

    Raises:
        StorageError: If a file can't be read. That may pass, so it is no reason to give up data.
    """
    damage = ""
    try:
        loaded, _ = await read_log(disk, identity)
        if loaded.mark is not None:  # Only an empty log has no snapshot.
            return SalvagedLog(
                node_id=identity.node_id,
                log=RaftLog(loaded.entries, loaded.mark),
                snapshot=await read_snapshot(disk, loaded.mark),
                commit=loaded.hard_state.commit,
            )
    except StorageError as error:
        if error.reason not in ("damaged", "foreign"):
            raise
        damage = without_advice(error)  # The remedy is meant for a starting node.

    with wrap_os_errors("the Raft log"):
        names = await disk.names()
        files = await _read_files(disk, prefix="") if damage else {}
        # Add the quarantined files if the log is empty, or if the marker file shows that a
        # quarantine was interrupted, and has renamed only some of them.
        is_quarantined = QUARANTINE in names or not damage
        number = await last_quarantine(disk) if is_quarantined else 0
        if number:
            files |= await _read_files(disk, prefix=f"{QUARANTINE}-{number}-")
            damage = f"the log was damaged, and has been set aside as {QUARANTINE}-{number}-*"
        salvaged = _piece_together(files, identity)
        salvaged.damage = damage
        salvaged.quarantine = number
        if not number:  # Otherwise, `log-end` describes the log that replaced this one.
            end = await read_log_end(disk, identity)
            last_segment = files.get(segment_name(end.sequence), b"")
            salvaged.is_cut_short = bool(damage) and _bytes_written(last_segment) < end.offset

        # An interrupted recovery has saved its result, and may have renamed the files that it read.
        if FIRST_STATE in names:
            with suppress(CorruptionError):
                mark, state = decode_snapshot(await read_file(disk, FIRST_STATE))
                if mark.index >= salvaged.log.last_index or not salvaged.snapshot:
                    salvaged.log = RaftLog((), mark)
                    salvaged.snapshot = state
                    salvaged.commit = mark.index
                    salvaged.damage = "an earlier recovery was interrupted"
    return salvaged


def _bytes_written(segment: bytes) -> int:
    """Return where a segment's data ends, and its preallocated zeros begin."""
    header = decode_header(segment)
    if header is None:
        return zeros_start(segment)
    # A record that has only lost its padding in a power cut ends with zeros, but is valid.
    return read_segment(segment, header.salt).used


async def _read_files(disk: Disk, prefix: str) -> dict[str, bytes]:
    """Return the segments and snapshots that have a prefix, by their names without it."""
    names = [name.removeprefix(prefix) for name in await disk.names() if name.startswith(prefix)]
    return {name: await read_file(disk, prefix + name) for name in names if is_part_of_log(name)}


def _piece_together(files: Mapping[str, bytes], identity: DirectoryIdentity) -> SalvagedLog:
    """Build a log from the newest intact snapshot in `files`, and the entries up to a gap."""
    salvaged = SalvagedLog(node_id=identity.node_id, log=RaftLog((), None))
    records: list[WalRecord | None] = []  # None stands where some may be missing.
    for name in sorted(name for name in files if name.endswith(SUFFIX)):
        if header := decode_header(files[name]):
            if (header.cluster, header.epoch) != (identity.cluster, identity.epoch):
                return salvaged  # This node has left the timeline that these files belong to.
            salvaged.node_id = NodeId(header.node)
        records += intact_records(files[name], identity)

    # A mark has a snapshot's index and voters. The entries need a state to start from: a snapshot
    # or, if the first segment remains, the cluster's empty state. Without one, they are useless.
    marks = [_decode_mark(each) for each in _payloads(records, RecordKind.MARK)]
    base = _newest_snapshot(files)
    if base is None and segment_name(1) in files:
        base = _founding_snapshot(marks, identity.epoch)
    if base is None:
        salvaged.log = RaftLog((), marks[-1] if marks else None)  # This still names the voters.
        salvaged.later_members = _members_after(salvaged.log.last_index, records)
        return salvaged

    mark, salvaged.snapshot = base
    entries, last_written = _entries_after(mark, records)
    commits = [
        _decode_hard_state(each).commit for each in _payloads(records, RecordKind.HARD_STATE)
    ]
    salvaged.log = RaftLog(entries, mark)
    salvaged.later_members = _members_after(salvaged.log.last_index, records)
    salvaged.commit = max([mark.index, *commits])
    salvaged.lost = max(0, max(last_written, salvaged.commit) - salvaged.log.last_index)
    return salvaged


def _payloads(records: Sequence[WalRecord | None], kind: RecordKind) -> list[bytes]:
    return [record.payload for record in records if record is not None and record.kind == kind]


def _members_after(index: int, records: Sequence[WalRecord | None]) -> frozenset[NodeId]:
    """Return the members of every configuration beyond an index, regardless of gaps."""
    members: set[NodeId] = set()
    for mark in map(_decode_mark, _payloads(records, RecordKind.MARK)):
        if mark.index > index:
            members.update(mark.configuration.members())
    for entries in map(_decode_entries, _payloads(records, RecordKind.ENTRIES)):
        for entry in entries:
            if entry.index > index and entry.kind == EntryKind.CONFIGURATION:
                members.update(decode_configuration(entry.data).members())
    return frozenset(members)


def _newest_snapshot(files: Mapping[str, bytes]) -> _Snapshot | None:
    for name in sorted(files, reverse=True):
        if name.endswith(".snap"):
            with suppress(CorruptionError):
                return decode_snapshot(repair_padding(files[name]))
    return None


def _founding_snapshot(marks: Sequence[SnapshotMark], epoch: int) -> _Snapshot | None:
    """Return the empty state that the cluster began with, if the log still goes back that far."""
    if epoch != 1 or not marks or marks[0].index != 1:
        return None
    state_machines = CompositeStateMachine(epoch, ())
    state_machines.begin(marks[0])
    return marks[0], tuple(state_machines.snapshot())


def _entries_after(
    mark: SnapshotMark, records: Sequence[WalRecord | None]
) -> tuple[list[RaftEntry], int]:
    """Return the entries that follow a snapshot without a gap, and the last index in any record."""
    kept: list[RaftEntry] = []
    last_written = 0
    follows_damage = False
    for record in records:
        if record is None:
            follows_damage = True
        elif record.reset and _decode_mark(record.payload).index <= mark.index:
            kept.clear()  # A snapshot from the leader has replaced these entries.
        elif record.kind == RecordKind.ENTRIES:
            entries = _decode_entries(record.payload)
            last_written = entries[-1].index
            preceding = max(0, entries[0].index - mark.index - 1)
            if preceding > len(kept):
                follows_damage = True
                continue
            # A damaged record may have replaced the preceding entry, unless one leader wrote both.
            if follows_damage and preceding and kept[preceding - 1].term != entries[0].term:
                continue
            kept[preceding:] = [entry for entry in entries if entry.index > mark.index]
            follows_damage = False
    if kept and kept[0].term < mark.term:
        kept.clear()  # They are from a deposed leader, and the snapshot from a later one.
    return kept, last_written
