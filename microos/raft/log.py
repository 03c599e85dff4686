"""A member's in-memory log, and how much of it has reached stable storage.

             offset          stable         submitted          last
    ──────────┤├───────────────┤├───────────────┤├──────────────┤
    compacted  durable           in flight to     not yet submitted
                                 storage          to storage

Entries from `offset + 1` onward are in memory, and the snapshot at `mark` covers everything before
them. The snapshot may overlap the in-memory entries, because some entries are retained for slow
followers. A snapshot from the leader replaces the log, and remains `pending` until it has been both
stored and loaded into the state machines.

The log also tracks its configuration entries. A member uses the latest configuration as soon as it
is appended, whether or not it is committed (§4.1). Once a removal is committed, a majority of the
remaining voters have therefore persisted it, and the removed member's vote is never needed again.

All comparisons rely on the Log Matching Property (§3.5): if two logs contain an entry with the same
index and term, they are identical up to that entry.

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
"""Approximate memory overhead per entry in bytes, in addition to its payload."""


class RaftLog:
    """The in-memory Raft log, holding all entries that haven't been compacted."""

    def __init__(
        self,
        entries: Sequence[RaftEntry] = (),
        mark: SnapshotMark | None = None,
        configuration: Configuration = Configuration(),  # noqa: B008  # Frozen.
    ) -> None:
        """Build the log from recovered entries, all of which must be durable.

        Args:
            entries: Contiguous entries that start no later than `mark.index + 1`. If they start
                before `mark`, the oldest entry isn't retained, and its position becomes the log's
                offset.
            mark: The latest snapshot. Entries that conflict with it are discarded.
            configuration: The initial configuration, if there is no snapshot.
        """
        retained = list(entries)
        before = (Index(0), Term(0), 0)
        if mark is not None:
            position = mark.index - retained[0].index if retained else 0
            if retained and position == -1:
                before = (mark.index, mark.term, mark.time)
            elif 0 <= position < len(retained) and retained[position].term == mark.term:
                if retained[0].index > 1:
                    first = retained.pop(0)
                    before = (first.index, first.term, first.time)
            else:
                assert position >= 0, "entries between the snapshot and the log are missing"
                retained, before = [], (mark.index, mark.term, mark.time)

        self.mark = mark
        self.pending: SnapshotMark | None = None
        self._offset, self._offset_term, self._offset_time = before
        self._entries: list[RaftEntry] = []
        self._configurations = [(mark.index, mark.configuration) if mark else (0, configuration)]
        """(index, configuration) pairs, oldest first. The oldest is always committed."""
        self._extend(retained)
        self.stable = self.submitted = self.last_index
        self._pending_submitted = True

    # Queries.

    @property
    def first_index(self) -> Index:
        """Index of the oldest entry in memory, or of the next entry if the log is empty."""
        return Index(self._offset + 1)

    @property
    def last_index(self) -> Index:
        return Index(self._offset + len(self._entries))

    @property
    def last_term(self) -> Term:
        return self._entries[-1].term if self._entries else self._offset_term

    @property
    def last_time(self) -> int:
        """Log time of the last entry, in microseconds."""
        return self._entries[-1].time if self._entries else self._offset_time

    def latest_time(self) -> int:
        """Return the highest log time of any entry, in microseconds.

        This differs from `last_time` only if a faulty leader has appended an entry with an
        out-of-order timestamp.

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
        """The latest configuration, committed or not."""
        return self._configurations[-1][1]

    def configurations(self, commit: Index) -> list[Configuration]:
        """Return the latest configuration at or before `commit`, followed by all later ones."""
        committed = sum(index <= commit for index, _ in self._configurations)
        return [configuration for _, configuration in self._configurations[max(0, committed - 1) :]]

    def slice(
        self, low: Index, high: Index, *, bytes_max: int = 1 << 62, count_max: int = 1 << 62
    ) -> tuple[RaftEntry, ...]:
        """Return entries `low` through `high`, truncated to `bytes_max` and `count_max`.

        The first entry is returned even if it exceeds the limits.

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
        """Return the lowest index from which the entries up to `index` fit in `bytes_max`.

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

    def find_conflict_by_term(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Return the index and term of the last entry up to `index` with a term of at most `term`.

        This lets the leader find where two logs diverge with one append per term (end of
        dissertation §3.5; etcd's `findConflictByTerm`). A returned term of 0 means that the entry
        has been compacted and its term is unknown.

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

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Return whether a log with this last entry is at least as up-to-date as ours (§3.6.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    # Mutation.

    def append(self, entries: Sequence[RaftEntry]) -> None:
        """Append entries that this member created as leader."""
        self._extend(entries)

    def merge(self, entries: Sequence[RaftEntry], commit: Index) -> Index | None:
        """Merge the leader's entries into a follower's log.

        The log is truncated only if an entry actually conflicts. Truncating unconditionally is a
        common bug, because a delayed or duplicated message would remove entries that a newer
        message has already delivered (§3.5).

        Args:
            entries: Contiguous entries whose predecessor is already in this log.
            commit: This member's commit index, at or below which there can be no conflict.

        Returns:
            Index of the first truncated entry, or None if nothing was truncated.
        """
        for position, entry in enumerate(entries):
            own = self.term(entry.index)
            if own == entry.term:
                continue
            cut = None
            if own is not None:
                assert entry.index > commit, f"entry {entry.index} conflicts with a committed entry"
                cut = self._truncate(entry.index)
            self._extend(entries[position:])
            return cut
        return None

    def restore(self, mark: SnapshotMark) -> None:
        """Replace the log with a snapshot from the leader that hasn't been stored yet."""
        self._entries.clear()
        self._configurations = [(mark.index, mark.configuration)]
        self._offset, self._offset_term, self._offset_time = mark.index, mark.term, mark.time
        self.mark = self.pending = mark
        self.stable = self.submitted = mark.index
        self._pending_submitted = False

    def compact(self, mark: SnapshotMark, first: Index) -> bool:
        """Discard the entries before `first`, and return whether there were any.

        The snapshot at `mark` must cover the discarded entries.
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

    def take_batch(self) -> tuple[tuple[RaftEntry, ...], SnapshotMark | None]:
        """Return the entries and snapshot not yet written, and mark them as submitted."""
        entries = tuple(self._entries[self.submitted - self._offset :])
        snapshot = None if self._pending_submitted else self.pending
        self.submitted = self.last_index
        self._pending_submitted = True
        return entries, snapshot

    def persisted(self, index: Index, term: Term) -> None:
        """Mark the log as durable up to `index`, unless that entry has since been overwritten."""
        if index > self.stable and self.term(index) == term:
            assert index <= self.submitted
            self.stable = index

    def restored(self, index: Index) -> None:
        """Record that the snapshot at `index` was persisted and loaded by the state machines."""
        if self.pending is not None and self.pending.index == index:
            self.pending = None

    def check(self) -> None:
        """Assert the log's structural invariants.

        Cost: O(1), because entries are checked as they are appended.
        """
        assert self._offset <= self.stable <= self.submitted <= self.last_index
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
            assert entry.index == index + 1, "log indexes must be contiguous"
            assert entry.term >= max(term, 1), "log terms must be non-decreasing"
            term, index = entry.term, entry.index
            if entry.kind == EntryKind.CONFIGURATION and index > self._configurations[-1][0]:
                self._configurations.append((index, decode_configuration(entry.data)))
        self._entries.extend(entries)

    def _truncate(self, index: Index) -> Index:
        del self._entries[index - self._offset - 1 :]
        self.stable = min(self.stable, Index(index - 1))
        self.submitted = min(self.submitted, Index(index - 1))
        while self._configurations[-1][0] >= index:
            self._configurations.pop()
        return index


def entry_size(entry: RaftEntry) -> int:
    """Return the size of `entry` in bytes, including overhead, for enforcing size limits."""
    return len(entry.data) + ENTRY_OVERHEAD
