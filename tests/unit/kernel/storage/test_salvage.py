"""Which entries and snapshots of a damaged log can be trusted."""

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import Index, Term
from microos._kernel.storage.records import RecordKind, WalRecord
from microos._kernel.storage.salvage import _entries_after, _newest_snapshot
from microos._kernel.storage.snapshot import TRAILER_SIZE, encode_snapshot
from microos.raft.entry import Configuration, EntryKind, RaftEntry, SnapshotMark

MARK = SnapshotMark(Index(10), Term(2), Configuration())
RESET = WalRecord(RecordKind.MARK, encode(MARK), reset=True)
DAMAGE = None


def written(*indexes: int, term: int) -> WalRecord:
    entries = [RaftEntry(Term(term), Index(index), 0, EntryKind.EMPTY, b"") for index in indexes]
    return WalRecord(RecordKind.ENTRIES, encode(entries))


CASES = {
    "a new leader appends": ([written(11, term=2), written(12, term=3)], [2, 3]),
    "a new leader overwrites": ([written(11, 12, 13, term=2), written(12, term=3)], [2, 3]),
    "a damaged overwrite": ([written(11, 12, term=2), DAMAGE, written(13, term=3)], [2, 2]),
    "a complete overwrite": ([written(11, 12, term=2), DAMAGE, written(11, term=3)], [3]),
    "damage within a term": (
        [written(11, term=2), DAMAGE, written(12, term=2), written(13, term=3)],
        [2, 2, 3],
    ),
    "a gap": ([written(11, term=2), DAMAGE, written(13, term=2)], [2]),
    "a reset": ([written(11, 12, term=2), RESET], []),
    "a deposed leader's entries": ([written(10, 11, term=1), DAMAGE], []),
}
"""The records, and the term of each entry that is kept."""


@pytest.mark.parametrize(("records", "terms"), CASES.values(), ids=list(CASES))
def test_salvaged_entries_belong_to_one_timeline(
    records: list[WalRecord | None], terms: list[int]
) -> None:
    kept, _ = _entries_after(MARK, records)

    assert [(entry.index, entry.term) for entry in kept] == list(enumerate(terms, MARK.index + 1))


def test_a_snapshot_with_damaged_padding_is_salvaged() -> None:
    data = encode_snapshot(MARK, [b"state"])
    damaged = data.replace(b"state\0", b"state\1")

    assert damaged != data
    assert _newest_snapshot({"a.snap": damaged}) == (MARK, (b"state",))


def test_a_snapshot_with_an_intact_chunk_of_another_is_not_salvaged() -> None:
    stale = encode_snapshot(MARK, [b"stale"])
    fresh = encode_snapshot(MARK, [b"fresh"])

    assert _newest_snapshot({"a.snap": stale[:-TRAILER_SIZE] + fresh[-TRAILER_SIZE:]}) is None
