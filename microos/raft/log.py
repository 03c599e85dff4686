"""The log of one member in memory, and how much of it storage has.

             offset          stable           handed          last
    ──────────┤├───────────────┤├───────────────┤├──────────────┤
    compacted  durable           handed to       not yet handed
                                 storage         to storage

All entries from `offset + 1` on are in memory. The snapshot at `mark` covers the
entries before it. The snapshot may reach further than `offset`, because entries are
kept for slow followers. A snapshot received from the leader replaces the log. It is
`pending` until storage has it and the state machines are restored from it.

The log also tracks its configurations. A member uses the newest one from the moment it
is in the log, committed or not (§4.1). So a committed removal is on disk at a majority
of the remaining voters. They never need the vote of the removed member again.

Two logs that contain an entry with the same index and term are equal up to that entry
(log matching, dissertation §3.5). All comparisons here rely on this property.

Source: Ongaro, dissertation, §3.5; etcd-io/raft, log.go and log_unstable.go.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from microos._base.types import Index, Term
from microos.raft.entry import (
    Configuration,
    EntryKind,
    RaftEntry,
    SnapshotMark,
    decode_configuration,
)

ENTRY_OVERHEAD = 32
"""Bytes counted for each entry in addition to its data; about what it takes in memory."""


class RaftLog:
    """The entries from the snapshot to the end of the log."""

    def __init__(
        self,
        entries: Sequence[RaftEntry] = (),
        mark: SnapshotMark | None = None,
        configuration: Configuration = Configuration(),  # noqa: B008  # Frozen.
    ) -> None:
        """Build the log from recovered entries, all of them durable.

        Args:
            entries: Without gaps. They may begin before `mark`; the oldest one then only provides
                the position before the rest. They must not begin after `mark.index + 1`.
            mark: The newest snapshot. Entries that contradict it are discarded.
            configuration: The initial configuration, if there is no snapshot.
        """
        kept = list(entries)
        before = (Index(0), Term(0), 0)
        if mark is not None:
            position = mark.index - kept[0].index if kept else 0
            if kept and position == -1:
                before = (mark.index, mark.term, mark.time)
            elif 0 <= position < len(kept) and kept[position].term == mark.term:
                if kept[0].index > 1:
                    first = kept.pop(0)
                    before = (first.index, first.term, first.time)
            else:
                assert position >= 0, "entries between the snapshot and the log are missing"
                kept, before = [], (mark.index, mark.term, mark.time)

        self.mark = mark
        self.pending: SnapshotMark | None = None
        self._offset, self._offset_term, self._offset_time = before
        self._entries: list[RaftEntry] = []
        self._configurations = [(mark.index, mark.configuration) if mark else (0, configuration)]
        """(index, configuration), oldest first. The first one is committed."""
        self._extend(kept)
        self.stable = self.handed = self.last_index
        self._pending_handed = True

    # Queries.

    @property
    def first_index(self) -> Index:
        """Index of the oldest entry in memory, or of the next entry if there is none."""
        return Index(self._offset + 1)

    @property
    def last_index(self) -> Index:
        return Index(self._offset + len(self._entries))

    @property
    def last_term(self) -> Term:
        return self._entries[-1].term if self._entries else self._offset_term

    @property
    def last_time(self) -> int:
        """Log time of the last entry [µs]."""
        return self._entries[-1].time if self._entries else self._offset_time

    def latest_time(self) -> int:
        """Return the latest log time of any entry [µs].

        It differs from `last_time` if a faulty leader has appended an earlier time.

        Cost:
            O(log entries).
        """
        return max(self._offset_time, max((entry.time for entry in self._entries), default=0))

    def term(self, index: Index) -> Term | None:
        """Return the term of the entry at `index`, or None if it is compacted or does not exist."""
        position = index - self._offset
        if position == 0:
            return self._offset_term
        if 0 < position <= len(self._entries):
            return self._entries[position - 1].term
        return None

    @property
    def configuration(self) -> Configuration:
        """The newest configuration, committed or not."""
        return self._configurations[-1][1]

    def configurations(self, commit: Index) -> list[Configuration]:
        """Return the newest configuration at or before `commit`, followed by all later ones."""
        committed = sum(index <= commit for index, _ in self._configurations)
        return [configuration for _, configuration in self._configurations[max(0, committed - 1) :]]

    def slice(
        self, low: Index, high: Index, *, bytes_max: int = 1 << 62, count_max: int = 1 << 62
    ) -> tuple[RaftEntry, ...]:
        """Return the entries `low..high`, both included, up to the limits but at least one.

        Cost:
            O(entries returned).
        """
        assert self._offset < low
        assert high <= self.last_index
        selected: list[RaftEntry] = []
        size = 0
        for position in range(low - self._offset - 1, high - self._offset):
            entry = self._entries[position]
            size += entry_size(entry)
            if selected and (size > bytes_max or len(selected) >= count_max):
                break
            selected.append(entry)
        return tuple(selected)

    def first_within(self, index: Index, bytes_max: int) -> Index:
        """Return the first index of the longest run that ends at `index` and fits `bytes_max`.

        Returns:
            `index + 1` if the entry at `index` does not fit or is compacted.

        Cost:
            O(entries that fit).
        """
        first = index + 1
        while first - 1 > self._offset:
            bytes_max -= entry_size(self._entries[first - self._offset - 2])
            if bytes_max < 0:
                break
            first -= 1
        return Index(first)

    def newest_not_above(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Return (index, term) of the last entry at or before `index` whose term is at most `term`.

        With it, one probe per term finds the place where two logs diverge (dissertation §3.5, end;
        etcd's `findConflictByTerm`). Term 0 means that the entry is compacted and its term unknown.

        Cost:
            O(log entries), because terms never decrease along a log.
        """
        index = min(index, self.last_index)
        if index < self._offset:
            return index, Term(0)
        count = bisect_right(
            self._entries, term, hi=index - self._offset, key=lambda entry: entry.term
        )
        if count:
            return Index(self._offset + count), self._entries[count - 1].term
        if self._offset_term <= term:
            return Index(self._offset), self._offset_term
        return Index(max(0, self._offset - 1)), Term(0)

    def is_at_least(self, last_index: Index, last_term: Term) -> bool:
        """Return whether a log with this last entry is at least as new as this one (§3.6.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    # Changes.

    def append(self, entries: Sequence[RaftEntry]) -> None:
        """Append entries, as leader."""
        self._extend(entries)

    def merge(self, entries: Sequence[RaftEntry], commit: Index) -> Index | None:
        """Take over the leader's entries, as follower.

        The log is truncated only at a real conflict. Otherwise a late or repeated message would
        remove entries that a newer one has brought (§3.5; a common bug).

        Args:
            entries: Without gaps. The entry before the first one is in this log.
            commit: This member's commit index. A conflict at or below it is impossible.

        Returns:
            Index of the first removed entry, or None if none was removed.
        """
        for position, entry in enumerate(entries):
            own = self.term(entry.index)
            if own == entry.term:
                continue
            cut = None
            if own is not None:
                assert entry.index > commit, f"entry {entry.index} is committed and conflicts"
                cut = self._truncate(entry.index)
            self._extend(entries[position:])
            return cut
        return None

    def restore(self, mark: SnapshotMark) -> None:
        """Replace the log by a received snapshot that is not stored yet."""
        self._entries.clear()
        self._configurations = [(mark.index, mark.configuration)]
        self._offset, self._offset_term, self._offset_time = mark.index, mark.term, mark.time
        self.mark = self.pending = mark
        self.stable = self.handed = mark.index
        self._pending_handed = False

    def compact(self, mark: SnapshotMark, first: Index) -> bool:
        """Remove the entries before `first`, which `mark` covers.

        Return whether any were removed.
        """
        assert first <= mark.index + 1
        if self.mark is not None and mark.index < self.mark.index:
            return False
        self.mark = mark
        covered = sum(index <= mark.index for index, _ in self._configurations)
        del self._configurations[: covered - 1]
        if first <= self.first_index:
            return False
        assert first - 1 <= self.stable
        before = self._entries[first - self._offset - 2]
        del self._entries[: first - self._offset - 1]
        self._offset, self._offset_term, self._offset_time = before.index, before.term, before.time
        return True

    # Storage.

    def hand_out(self) -> tuple[tuple[RaftEntry, ...], SnapshotMark | None]:
        """Return the entries and the snapshot that storage lacks, and mark them as handed out."""
        entries = tuple(self._entries[self.handed - self._offset :])
        snapshot = None if self._pending_handed else self.pending
        self.handed = self.last_index
        self._pending_handed = True
        return entries, snapshot

    def persisted(self, index: Index, term: Term) -> None:
        """Mark the log as durable up to the entry (index, term) if it still has that entry."""
        if index > self.stable and self.term(index) == term:
            assert index <= self.handed
            self.stable = index

    def restored(self, index: Index) -> None:
        """Record that the snapshot at `index` is stored and restored."""
        if self.pending is not None and self.pending.index == index:
            self.pending = None

    def check(self) -> None:
        """Assert the invariants between the parts of the log.

        Cost: O(1); each append checks its own entries.
        """
        assert self._offset <= self.stable <= self.handed <= self.last_index
        assert (self._offset == 0) == (self._offset_term == 0)
        if self._offset:
            assert self.mark is not None
            assert self._offset <= self.mark.index
        if self._entries:
            assert self._entries[0].index == self._offset + 1
            assert self._entries[-1].index == self.last_index

    def _extend(self, entries: Sequence[RaftEntry]) -> None:
        term, index = self.last_term, self.last_index
        for entry in entries:
            assert entry.index == index + 1, "a log has no gaps"
            assert entry.term >= max(term, 1), "terms never decrease along a log"
            term, index = entry.term, entry.index
            if entry.kind == EntryKind.CONFIGURATION and index > self._configurations[-1][0]:
                self._configurations.append((index, decode_configuration(entry.data)))
        self._entries.extend(entries)

    def _truncate(self, index: Index) -> Index:
        del self._entries[index - self._offset - 1 :]
        self.stable = min(self.stable, Index(index - 1))
        self.handed = min(self.handed, Index(index - 1))
        while self._configurations[-1][0] >= index:
            self._configurations.pop()
        return index


def entry_size(entry: RaftEntry) -> int:
    """Return the size of `entry` as counted by all byte limits."""
    return len(entry.data) + ENTRY_OVERHEAD
