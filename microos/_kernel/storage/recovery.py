"""Sans-I/O recovery of a member's state from the contents of its write-ahead log.

    segments ─▶ check headers, sequence and seals ─▶ replay batches ─▶ hard state, log, mark

Only the tail of the last segment may be torn. `wal.py` discards the torn tail, and then rewrites
and syncs the last valid batch, because after a failed fsync the page cache may hold data that never
reached the disk.

Any other invalid data is treated as corruption. In that case, recovery raises an error instead of
truncating the log, because the affected records may contain acknowledged votes and entries.
"""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import Index, NodeId
from microos._kernel.storage.files import CorruptionError, DirectoryIdentity
from microos._kernel.storage.log_end import LogEnd
from microos._kernel.storage.records import (
    HEADER_SIZE,
    RecordKind,
    SegmentContents,
    SegmentHeader,
    SegmentSeal,
    WalBatch,
    WalRecord,
    batch_crc,
    decode_header,
    encode_batch,
    read_segment,
)
from microos.errors import RemoteProtocolError, StorageError
from microos.raft.entry import HardState, PersistBatch, RaftEntry, SnapshotMark

PREFIX = "wal-"
SUFFIX = ".wal"

_decode_hard_state: Decoder[HardState] = Decoder(HardState)
_decode_entries: Decoder[list[RaftEntry]] = Decoder(list[RaftEntry])
_decode_mark: Decoder[SnapshotMark] = Decoder(SnapshotMark)
_decode_seal: Decoder[SegmentSeal] = Decoder(SegmentSeal)


class WalTail(msgspec.Struct, frozen=True):
    """The position in the last WAL segment at which writing resumes."""

    sequence: int
    salt: int
    size: int
    number: int
    """Number of the next batch."""
    last_start: int
    """Start of the last valid batch. The bytes from here to `end` must be rewritten."""
    end: int
    used: int
    """End of the torn write. The bytes from `end` up to this offset must be zeroed."""
    seal: int | None
    """CRC of the seal record, if this segment is sealed but the next one doesn't exist yet."""


class RecoveredLog(msgspec.Struct, frozen=True):
    """The Raft state recovered from the write-ahead log."""

    hard_state: HardState
    entries: tuple[RaftEntry, ...]
    """Contiguous entries that start no later than `mark.index + 1`."""
    mark: SnapshotMark | None
    """The snapshot that precedes `entries`."""
    highest: dict[int, Index]
    """The highest valid entry index in each segment (0 if none), in ascending segment order."""
    tail: WalTail | None
    """Where to resume writing, or None if there is no log yet."""


class _Segment(msgspec.Struct, frozen=True):
    """A parsed segment file, which has at least one batch."""

    name: str
    header: SegmentHeader
    contents: SegmentContents
    seal_crc: int | None
    """The CRC of the seal at its end, or None if the segment is still open."""


def segment_name(sequence: int) -> str:
    """Return a segment's file name. Names sort by sequence number."""
    return f"{PREFIX}{sequence:016x}{SUFFIX}"


def records_of(batches: Sequence[PersistBatch]) -> list[WalRecord]:
    """Return the records for the snapshots and entries in `batches`."""
    records: list[WalRecord] = []
    for batch in batches:
        if batch.snapshot is not None:
            records.append(WalRecord(RecordKind.MARK, encode(batch.snapshot), reset=True))
        if batch.entries:
            records.append(WalRecord(RecordKind.ENTRIES, encode(batch.entries)))
    return records


def hard_state_of(batches: Sequence[PersistBatch], initial: HardState) -> HardState:
    """Return the hard state after `batches`, which is never older than `initial`."""
    hard_state = initial
    for batch in batches:
        if batch.hard_state is not None:
            hard_state = newer(hard_state, batch.hard_state)
    return hard_state


def hard_state_record(hard_state: HardState) -> WalRecord:
    return WalRecord(RecordKind.HARD_STATE, encode(hard_state))


def newer(current: HardState, incoming: HardState) -> HardState:
    """Merge two hard states, taking the later term with its vote, and the higher commit index.

    Hard states can be written out of order, because a write that failed on a full disk may be
    retried after a later write has succeeded.
    """
    commit = max(current.commit, incoming.commit)
    if incoming.term > current.term:
        return HardState(incoming.term, incoming.vote, commit)
    if incoming.term == current.term:
        assert not current.vote or not incoming.vote or current.vote == incoming.vote
        return HardState(current.term, NodeId(current.vote or incoming.vote), commit)
    return HardState(current.term, current.vote, commit)


def recover(segments: Mapping[str, bytes], identity: DirectoryIdentity) -> RecoveredLog:
    """Replay the segments and return the recovered state.

    Args:
        segments: The contents of each segment, keyed by file name.
        identity: The expected owner.

    Raises:
        StorageError: With reason `foreign`, if the log belongs to another node, cluster or epoch.
        CorruptionError: If a record, segment or entry is missing or corrupt.

    Cost:
        About 1 µs per record, plus decoding.
    """
    state = _LogState()
    tail: WalTail | None = None
    for segment in _valid_segments(segments, identity):
        state.begin(segment.header.sequence)
        for batch in segment.contents.batches:
            state.apply(batch, segment.name)
        last = segment.contents.batches[-1]
        tail = WalTail(
            sequence=segment.header.sequence,
            salt=segment.header.salt,
            size=len(segments[segment.name]),
            number=last.number + 1,
            last_start=last.start,
            end=segment.contents.end,
            used=segment.contents.used,
            seal=segment.seal_crc,
        )
    return state.finish(tail)


def check_end(tail: WalTail | None, durable: LogEnd) -> None:
    """Raise `CorruptionError` if the log ends before a position that it is known to have synced."""
    name = segment_name(durable.sequence)
    end = LogEnd() if tail is None else LogEnd(tail.sequence, tail.end)
    if end.sequence < durable.sequence:
        raise CorruptionError(f"the write-ahead log is corrupt: {name} is missing", file=name)
    if end < durable:
        missing = durable.offset - end.offset
        raise _corruption_error(name, end.offset, f"another {missing} bytes of records")


def _valid_segments(files: Mapping[str, bytes], identity: DirectoryIdentity) -> Iterator[_Segment]:
    """Parse and yield the segments in order, and raise at the first one that is invalid."""
    names = sorted(files)
    previous: _Segment | None = None
    for name in names:
        header = decode_header(files[name])
        if header is None or segment_name(header.sequence) != name:
            raise _corruption_error(name, 0, "a segment header")
        _check_owner(header, identity, name)
        if previous is not None:
            _check_succession(previous, header)

        segment = _parse_segment(name, header, files[name])
        has_successor = name != names[-1]
        if has_successor:
            _check_sealed(segment)
        yield segment
        previous = segment


def _parse_segment(name: str, header: SegmentHeader, data: bytes) -> _Segment:
    contents = read_segment(data, header.salt)
    if contents.corrupt_at is not None:
        raise _corruption_error(name, contents.corrupt_at, "an intact record")
    # No crash can leave a segment empty, because it only gets its name once its first batch has
    # been synced.
    if not contents.batches:
        raise _corruption_error(name, HEADER_SIZE, "an intact record")
    seal_crc = _seal_crc(header, contents)
    if seal_crc is None and contents.is_cut_off:
        raise _corruption_error(name, len(data), "the rest of a truncated file")
    return _Segment(name, header, contents, seal_crc)


def _check_sealed(segment: _Segment) -> None:
    """Check that a segment ends with its seal, which is durable before a successor appears."""
    has_torn_tail = segment.contents.used > segment.contents.end
    if segment.seal_crc is None or has_torn_tail:
        raise _corruption_error(segment.name, segment.contents.end, "the seal of a full segment")


def _check_succession(previous: _Segment, header: SegmentHeader) -> None:
    """Check that no segment is missing before this one, and that both belong to the same copy."""
    expected_sequence = previous.header.sequence + 1
    if header.sequence != expected_sequence:
        raise _corruption_error(segment_name(expected_sequence), 0, "a segment")
    if header.previous != previous.seal_crc:
        name = segment_name(header.sequence)
        raise _corruption_error(name, 56, "the CRC of the previous segment's seal")


def _check_owner(header: SegmentHeader, identity: DirectoryIdentity, name: str) -> None:
    expected = (identity.node_id, identity.cluster.ljust(16, b"\0"), identity.epoch)
    if (header.node, header.cluster, header.epoch) != expected:
        raise StorageError(
            f"log file {name} belongs to node {header.node} (cluster {header.cluster.hex()}, epoch "
            f"{header.epoch}), not to node {identity.node_id} (cluster {identity.cluster.hex()}, "
            f"epoch {identity.epoch}); use a different data directory",
            reason="foreign",
            file=name,
        )


def _seal_crc(header: SegmentHeader, contents: SegmentContents) -> int | None:
    """Return the CRC of the seal at the end of the segment, or None if the segment is open."""
    last = contents.batches[-1]
    if last.records[-1].kind != RecordKind.SEAL:
        return None
    return batch_crc(encode_batch(last.records[-1:], last.number, header.salt))


class _LogState:
    """Rebuilds the log's state by replaying its records in order."""

    def __init__(self) -> None:
        self._hard_state = HardState()
        self._entries: list[RaftEntry] = []
        self._mark: SnapshotMark | None = None
        """The index and term of the latest snapshot."""
        self._highest: dict[int, Index] = {}
        """The highest entry index in each segment, by the segment's sequence number."""
        self._sequence = 0
        """The sequence number of the segment that is being replayed."""

    def begin(self, sequence: int) -> None:
        self._sequence = sequence
        self._highest[sequence] = Index(0)

    def apply(self, batch: WalBatch, name: str) -> None:
        for record in batch.records:
            try:
                self._record(record, name, batch.start)
            except RemoteProtocolError as error:
                raise _corruption_error(name, batch.start, "a decodable record") from error

    def _record(self, record: WalRecord, name: str, offset: int) -> None:
        match record.kind:
            case RecordKind.HARD_STATE:
                self._hard_state = newer(self._hard_state, _decode_hard_state(record.payload))
            case RecordKind.ENTRIES:
                self._append(_decode_entries(record.payload), name, offset)
            case RecordKind.MARK:
                self._snapshot(_decode_mark(record.payload), record.reset)
            case RecordKind.SEAL:
                if _decode_seal(record.payload).sequence != self._sequence + 1:
                    raise _corruption_error(name, offset, "the seal of this segment")
            case _:
                raise _corruption_error(name, offset, "a known record kind")

    def _append(self, entries: list[RaftEntry], name: str, offset: int) -> None:
        """Append entries, overwriting the log from their first index onward.

        If the log is empty, the new entries may start at any index, because a snapshot recorded
        later in the WAL may cover the gap. `finish` verifies that no gap remains.
        """
        first = entries[0].index if entries else 0
        indexes = [entry.index for entry in entries]
        if first < 1 or indexes != list(range(first, first + len(entries))):
            raise _corruption_error(name, offset, "contiguous entries")
        if self._entries:
            keep = first - self._entries[0].index
            if keep > len(self._entries):
                raise _corruption_error(name, offset, f"entry {self._entries[-1].index + 1}")
            del self._entries[max(keep, 0) :]
        self._entries += entries
        highest = max(self._highest[self._sequence], self._entries[-1].index)
        self._highest[self._sequence] = Index(highest)

    def _snapshot(self, mark: SnapshotMark, reset: bool) -> None:
        """Apply a snapshot mark. With `reset`, the snapshot replaces all of the preceding log."""
        if reset:
            self._entries.clear()
            for sequence in self._highest:
                self._highest[sequence] = Index(0)
        elif self._mark is not None and mark.index < self._mark.index:
            return
        elif not self._matches(mark):
            # The snapshot can be ahead of the WAL, because a member may apply a committed entry
            # before persisting it locally.
            self._entries.clear()
        self._mark = mark

    def _matches(self, mark: SnapshotMark) -> bool:
        if not self._entries or mark.index < self._entries[0].index:
            return True
        position = mark.index - self._entries[0].index
        return position < len(self._entries) and self._entries[position].term == mark.term

    def finish(self, tail: WalTail | None) -> RecoveredLog:
        """Check that the replayed state is consistent, and return it."""
        snapshot_index = 0 if self._mark is None else self._mark.index
        snapshot_term = 0 if self._mark is None else self._mark.term
        self._check_no_segment_lost(snapshot_index)

        last_index: int
        if self._entries and self._entries[-1].index >= snapshot_index:
            entries = tuple(self._entries)
            last_index = entries[-1].index
            self._check_no_hard_state_lost(entries[-1].term)
        else:  # The snapshot is ahead of every entry, so the log continues from the snapshot.
            entries = ()
            last_index = snapshot_index
            self._check_no_hard_state_lost(snapshot_term)

        # Nothing beyond the log can be applied, and everything in the snapshot is committed.
        commit_in_log = min(self._hard_state.commit, last_index)
        commit = Index(max(commit_in_log, snapshot_index))
        hard_state = HardState(self._hard_state.term, self._hard_state.vote, commit)
        return RecoveredLog(hard_state, entries, self._mark, self._highest, tail)

    def _check_no_segment_lost(self, snapshot_index: int) -> None:
        """Check that a snapshot covers whatever precedes the log, as it must before a deletion."""
        first_segment = self._first_segment()
        has_gap = bool(self._entries) and self._entries[0].index > snapshot_index + 1
        lacks_snapshot = first_segment > 1 and self._mark is None
        if has_gap or lacks_snapshot:
            # The error names the segment before the first one, if there can be such a segment.
            missing = segment_name(max(first_segment - 1, 1))
            raise _corruption_error(missing, 0, f"entry {snapshot_index + 1}")

    def _check_no_hard_state_lost(self, last_term: int) -> None:
        # A term is persisted no later than its first entry, so an entry from a later term means
        # that a hard state was lost. It may have held a vote, which this node could cast again.
        if last_term > self._hard_state.term:
            expected = f"the hard state of term {last_term}"
            raise _corruption_error(segment_name(self._first_segment()), 0, expected)

    def _first_segment(self) -> int:
        """Return the sequence number of the oldest segment. Numbering starts at 1."""
        return min(self._highest, default=1)


def _corruption_error(name: str, offset: int, expected: str) -> CorruptionError:
    return CorruptionError(
        f"the write-ahead log is corrupt: expected {expected} in {name} at offset {offset}; "
        "no data was deleted, but this member must be replaced",
        file=name,
        offset=offset,
    )
