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

from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from microos._base.types import Index, Term
from microos.raft.configuration import is_valid
from microos.raft.entry import (
    Configuration,
    EntryKind,
    RaftEntry,
    SnapshotMark,
    decode_configuration,
)

ENTRY_OVERHEAD = 32
"""Approximate memory overhead per entry in bytes, in addition to its payload."""


class _LoggedConfiguration(NamedTuple):
    since: Index
    """The index of the entry or snapshot that contains the configuration."""
    configuration: Configuration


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

        Raises:
            ValueError: If the configuration is unsorted, or lists a member twice.
        """
        if not is_valid(configuration):
            raise ValueError(f"expected sorted tuples of distinct members, got {configuration}")
        self.mark = mark
        self.pending: SnapshotMark | None = None
        """A snapshot from the leader that has yet to be stored and loaded."""
        self._has_unsubmitted_snapshot = False
        """Whether `take_batch` has yet to return the `pending` snapshot."""

        # The position that precedes the first entry in memory.
        self._offset = Index(0)
        self._offset_term = Term(0)
        self._offset_time = 0
        self._entries: list[RaftEntry] = []
        self._configurations = [_LoggedConfiguration(Index(0), configuration)]
        """The configurations in the log, oldest first. The oldest is always committed."""

        if mark is None:
            self._extend(entries)
        else:
            self._recover(list(entries), mark)

        # Everything that was recovered is durable, so nothing is left to write.
        self.stable = self.last_index
        """Index of the last entry that is durable."""
        self.submitted = self.last_index
        """Index of the last entry that has been handed to storage, whether or not it is durable."""

    def _recover(self, entries: list[RaftEntry], mark: SnapshotMark) -> None:
        """Fill the empty log with those of `entries` that are consistent with the snapshot."""
        self._configurations = [_LoggedConfiguration(mark.index, mark.configuration)]
        if not entries or entries[0].index == mark.index + 1:
            # Nothing overlaps the snapshot, so nothing can conflict with it.
            self._start_after(mark)
            self._extend(entries)
            return

        # Otherwise, the entries are consistent with the snapshot if they include its last entry.
        position = mark.index - entries[0].index
        assert position >= 0, "entries between the snapshot and the log are missing"
        contains_mark = position < len(entries) and entries[position].term == mark.term
        if not contains_mark:
            # The entries end before the snapshot or conflict with it, so it supersedes them all.
            self._start_after(mark)
            return

        if entries[0].index > 1:
            # An append names the term of the entry that precedes it. We don't know that term for
            # the oldest entry (unless it is entry 1, which follows term 0), so we could never send
            # it. It only serves as the predecessor of the others.
            oldest = entries.pop(0)
            self._start_after(oldest)
        self._extend(entries)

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
        return self._configurations[-1].configuration

    def configurations(self, commit: Index) -> list[Configuration]:
        """Return the latest configuration at or before `commit`, followed by all later ones."""
        first = max(0, self._count_configurations(up_to=commit) - 1)
        return [logged.configuration for logged in self._configurations[first:]]

    def _count_configurations(self, *, up_to: Index) -> int:
        return sum(logged.since <= up_to for logged in self._configurations)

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
        size = 0
        for candidate in range(index, self._offset, -1):
            size += entry_size(self._entries[candidate - self.first_index])
            if size > bytes_max:
                return Index(candidate + 1)
        return min(self.first_index, Index(index + 1))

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
        # Count the entries in memory, up to `index`, whose term is low enough.
        count = bisect_right(
            self._entries, term, hi=index - self._offset, key=lambda entry: entry.term
        )
        if count:
            return Index(self._offset + count), self._entries[count - 1].term
        if self._offset_term <= term:
            return Index(self._offset), self._offset_term
        # The entry that we are looking for is somewhere in the compacted part of the log.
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
            local_term = self.term(entry.index)
            if local_term == entry.term:
                continue  # We already have this entry.
            truncated_at = None
            if local_term is not None:
                assert entry.index > commit, f"entry {entry.index} conflicts with a committed entry"
                self._truncate(entry.index)
                truncated_at = entry.index
            self._extend(entries[position:])
            return truncated_at
        return None

    def restore(self, mark: SnapshotMark) -> None:
        """Replace the log with a snapshot from the leader that hasn't been stored yet."""
        self._entries.clear()
        self._configurations = [_LoggedConfiguration(mark.index, mark.configuration)]
        self._start_after(mark)
        self.mark = mark
        self.pending = mark
        self._has_unsubmitted_snapshot = True
        self.stable = mark.index
        self.submitted = mark.index

    def compact(self, mark: SnapshotMark, first: Index) -> bool:
        """Discard the entries before `first`, and return whether there were any.

        The snapshot at `mark` must cover the discarded entries.
        """
        assert first <= mark.index + 1
        if self.mark is not None and mark.index < self.mark.index:
            return False
        self.mark = mark
        # Keep the last configuration that the snapshot covers, which is in effect at its index.
        covered = self._count_configurations(up_to=mark.index)
        del self._configurations[: covered - 1]
        if first <= self.first_index:
            return False
        assert first - 1 <= self.stable
        discarded_count = first - self.first_index
        last_discarded = self._entries[discarded_count - 1]
        del self._entries[:discarded_count]
        self._start_after(last_discarded)
        return True

    # Storage.

    def take_batch(self) -> tuple[tuple[RaftEntry, ...], SnapshotMark | None]:
        """Return the entries and snapshot not yet written, and mark them as submitted."""
        entries = tuple(self._entries[self.submitted - self._offset :])
        snapshot = self.pending if self._has_unsubmitted_snapshot else None
        self.submitted = self.last_index
        self._has_unsubmitted_snapshot = False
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

    def _start_after(self, predecessor: RaftEntry | SnapshotMark) -> None:
        self._offset = predecessor.index
        self._offset_term = predecessor.term
        self._offset_time = predecessor.time

    def _extend(self, entries: Sequence[RaftEntry]) -> None:
        term = self.last_term
        index = self.last_index
        for entry in entries:
            assert entry.index == index + 1, "log indexes must be contiguous"
            assert entry.term >= max(term, 1), "log terms must be non-decreasing"
            term = entry.term
            index = entry.index
            # Recovered entries may overlap the snapshot, whose configuration supersedes theirs.
            if entry.kind == EntryKind.CONFIGURATION and index > self._configurations[-1].since:
                configuration = decode_configuration(entry.data)
                self._configurations.append(_LoggedConfiguration(index, configuration))
        self._entries.extend(entries)

    def _truncate(self, index: Index) -> None:
        del self._entries[index - self._offset - 1 :]
        self.stable = min(self.stable, Index(index - 1))
        self.submitted = min(self.submitted, Index(index - 1))
        while self._configurations[-1].since >= index:
            self._configurations.pop()


def entry_size(entry: RaftEntry) -> int:
    """Return the size of `entry` in bytes, including overhead, for enforcing size limits."""
    return len(entry.data) + ENTRY_OVERHEAD
