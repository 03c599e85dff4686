"""Hands committed entries to the state machines in order and tracks what they have applied.

    log   1 … applied … handed … commit … last
                   └ in progress ┘  └ waits: not durable here, or over the byte limit

Source: the rules are those of etcd-io/raft, log.go.
"""

from __future__ import annotations

from microos._base.types import Index
from microos.raft.entry import RaftEntry
from microos.raft.log import RaftLog, entry_size


class ApplyQueue:
    """Tracks which entries of one member are applied and which are being applied."""

    def __init__(self, log: RaftLog, *, applied: Index, bytes_max: int) -> None:
        """Start with no entry in progress.

        Args:
            log: The member's log.
            applied: Index of the last entry that the state machines have applied.
            bytes_max: Bytes that may be in progress. A larger entry is applied alone.
        """
        self._log = log
        self._bytes_max = bytes_max
        self._bytes = 0
        self.applied = applied
        self.handed = applied
        """Index of the last entry handed to the state machines."""

    def has_next(self, commit: Index) -> bool:
        """Return whether there are further entries to apply, perhaps only later."""
        return min(commit, self._log.stable) > self.handed

    def hand_out(self, commit: Index) -> tuple[RaftEntry, ...]:
        """Return the next entries to apply: committed, durable here and within the byte limit."""
        high = min(commit, self._log.stable)
        free = self._bytes_max - self._bytes
        if self._log.pending is not None or high <= self.handed or free <= 0:
            return ()
        entries = self._log.slice(Index(self.handed + 1), high, bytes_max=free)
        # An entry above the limit is applied alone, when nothing else is in progress.
        if self._bytes and entry_size(entries[0]) > free:
            return ()
        self.handed = entries[-1].index
        self._bytes += sum(map(entry_size, entries))
        return entries

    def done(self, index: Index) -> None:
        """Record that the state machines have applied the entries up to `index`."""
        assert self.applied < index <= self.handed
        # A received snapshot may have replaced these entries in the log since.
        low = max(Index(self.applied + 1), self._log.first_index)
        self.applied = index
        if low <= index:
            self._bytes -= sum(map(entry_size, self._log.slice(low, index)))

    def replaced(self) -> None:
        """Record that a received snapshot has replaced the log, so its entries no longer count."""
        self._bytes = 0

    def restored(self, index: Index) -> None:
        """Record that the state machines were restored from a received snapshot at `index`."""
        if index > self.applied:
            self.applied = index
            self.handed = max(self.handed, index)

    def check(self, commit: Index) -> None:
        assert self.applied <= self.handed <= commit
        if self._log.pending is None:
            assert self._log.first_index <= self.applied + 1
            assert self.handed <= self._log.stable
