"""Feeds committed entries to the state machines in order, and tracks their progress.

    log   1 … applied … submitted … commit … last
                   └ in flight ┘     └ waiting: not yet durable locally, or over the byte limit

Source: etcd-io/raft, log.go.
"""

from microos._base.types import Index
from microos.raft.entry import RaftEntry
from microos.raft.log import RaftLog, entry_size


class ApplyQueue:
    """Tracks which entries a member has applied and which it is still applying."""

    def __init__(self, log: RaftLog, *, applied: Index, bytes_max: int) -> None:
        """Create a queue with no entries in flight.

        Args:
            log: The member's Raft log.
            applied: Index of the last entry that the state machines have applied.
            bytes_max: Maximum total size of the entries in flight. An entry that exceeds this limit
                is applied on its own.
        """
        self._log = log
        self._bytes_max = bytes_max
        self._bytes = 0
        self.applied = applied
        self.submitted = applied
        """Index of the last entry submitted to the state machines."""

    def has_next(self, commit: Index) -> bool:
        """Return whether any entries are waiting to be applied, regardless of the byte limit."""
        return min(commit, self._log.stable) > self.submitted

    def take_batch(self, commit: Index) -> tuple[RaftEntry, ...]:
        """Return the next entries that are committed, durable locally and within the byte limit."""
        high = min(commit, self._log.stable)
        free = self._bytes_max - self._bytes
        if self._log.pending is not None or high <= self.submitted or free <= 0:
            return ()
        entries = self._log.slice(Index(self.submitted + 1), high, bytes_max=free)
        # Defer an oversized entry until no other entries are in flight.
        if self._bytes and entry_size(entries[0]) > free:
            return ()
        self.submitted = entries[-1].index
        self._bytes += sum(map(entry_size, entries))
        return entries

    def done(self, index: Index) -> None:
        """Record that the state machines have applied the entries up to `index`."""
        assert self.applied < index <= self.submitted
        # A snapshot from the leader may have replaced these entries in the meantime.
        low = max(Index(self.applied + 1), self._log.first_index)
        self.applied = index
        if low <= index:
            self._bytes -= sum(map(entry_size, self._log.slice(low, index)))

    def replaced(self) -> None:
        """Reset the in-flight byte count after a snapshot from the leader replaces the log."""
        self._bytes = 0

    def restored(self, index: Index) -> None:
        """Record that the state machines were restored from a received snapshot at `index`."""
        if index > self.applied:
            self.applied = index
            self.submitted = max(self.submitted, index)

    def check(self, commit: Index) -> None:
        assert self.applied <= self.submitted <= commit
        if self._log.pending is None:
            assert self._log.first_index <= self.applied + 1
            assert self.submitted <= self._log.stable
