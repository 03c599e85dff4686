"""What the leader knows about a follower's log, and flow control for its appends.

          rejected, unreachable
        ┌──────────────────────────┐
        ▼                          │
    backtrack ─ acknowledged ─▶ replicate        next: index of the next entry to send
        │ ▲                        │             match: last entry known to be in the follower's log
        │ └─ transfer over ─┐      │
        └──── entries ──▶ snapshot ◀┘
            compacted away

In the backtrack state, the leader doesn't know where the logs match, so it sends one append at a
time. In the replicate state, it pipelines appends until the in-flight window is full. In the
snapshot state, it sends no appends until the snapshot transfer has finished.

    Invariant: 0 <= match < next

Source: Ongaro, dissertation, §10.2.1 (pipelining); etcd-io/raft, tracker/progress.go and
tracker/inflights.go, including their handling of stale responses.
"""

from collections import deque
from dataclasses import dataclass
from enum import Enum

from microos._base.overload.window import TransferWindow
from microos._base.types import Index


class ProgressState(Enum):
    """How the leader sends entries to a follower."""

    BACKTRACK = "backtrack"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Inflights:
    """A sliding window of unacknowledged appends, stored as (last index, size) pairs."""

    def __init__(self, count_max: int, limit: TransferWindow) -> None:
        self._count_max = count_max
        self.limit = limit
        self._sent: deque[tuple[Index, int]] = deque()
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._sent)

    @property
    def full(self) -> bool:
        """Whether the window is full. The last message may overshoot the byte limit."""
        return len(self._sent) >= self._count_max or self.bytes >= self.limit.size

    def add(self, last: Index, size: int) -> None:
        assert not self.full
        assert not self._sent or last > self._sent[-1][0]
        self._sent.append((last, size))
        self.bytes += size

    def free(self, up_to: Index) -> None:
        """Remove the appends whose entries are all at or below index `up_to`."""
        before = self.bytes
        while self._sent:
            last, size = self._sent[0]
            if last > up_to:
                break
            self._sent.popleft()
            self.bytes -= size
        self.limit.acknowledge(before - self.bytes, before)

    def clear(self) -> None:
        self._sent.clear()
        self.bytes = 0


@dataclass
class CatchUp:
    """The state of a follower for which the leader retains its log."""

    is_fetching: bool = False
    """Whether the follower is new, and can't respond until it has fetched a snapshot by itself."""
    lag: int | None = None
    """How many entries the follower lacked at the last compaction after its snapshot."""
    setbacks: int = 0
    """The number of consecutive compactions at which `lag` had grown."""
    silent_checks: int = 0
    """The number of consecutive quorum checks before which the follower didn't respond."""

    def record_lag(self, lag: int) -> None:
        """Record how many entries the follower lacks at this compaction."""
        if self.lag is not None and lag > self.lag:
            self.setbacks += 1
        else:
            self.setbacks = 0
        self.lag = lag


class FollowerProgress:
    """The leader's record of one follower's replication progress."""

    def __init__(self, next: Index, *, window: Inflights, active: bool = False) -> None:
        self.match = Index(0)
        self.next = next
        self.state = ProgressState.BACKTRACK
        self.paused = False
        """Whether sending is paused until the follower's next response."""
        self.active = active
        """Whether the follower has responded since the last quorum check."""
        self.window = window
        self.snapshot = Index(0)
        """Index of the snapshot being transferred, or 0 if there is none."""
        self.sent_commit = Index(0)
        """The highest commit index sent to the follower in an append."""
        self.prior_heartbeat_ms = 0
        """The timestamp of the last heartbeat that preceded the latest append."""
        self.catch_up: CatchUp | None = None

    @property
    def needed(self) -> Index:
        """The first entry that the follower may still need, once any snapshot has arrived."""
        return Index(self.match + 1) if self.state is ProgressState.REPLICATE else self.next

    @property
    def is_paused(self) -> bool:
        return self.paused or self.state is ProgressState.SNAPSHOT

    # Responses.

    def acknowledge(self, index: Index) -> bool:
        """Advance the follower's match index to `index`, and return whether it changed."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, Index(index + 1))
        self.paused = False
        return True

    def reject(self, rejected: Index, hint: Index) -> bool:
        """Move `next` back after a rejected append. Return False if the rejection is stale.

        Args:
            rejected: The `previous_index` of the rejected append.
            hint: The last index at which the logs may match.
        """
        if self.state is ProgressState.SNAPSHOT:
            return False  # It concerns an append from before the snapshot, which supersedes it.

        if self.state is ProgressState.REPLICATE:
            # The rejection is stale if the follower has since acknowledged that index.
            if rejected <= self.match:
                return False
            self.start_backtracking()
            return True

        # While backtracking, only one append is in flight at a time, so a rejection of any other
        # index is stale.
        if rejected != self.next - 1:
            return False
        if rejected == self.match:
            # The follower is missing an entry that it appears to have acknowledged. This happens if
            # another process used a copy of the follower's data directory, and therefore the same
            # node ID. Unless `match` is reset, replication to the follower would stall until the
            # next election.
            self.match = Index(0)

        # Go back by at least one entry, or as far as the hint allows, but keep `match < next`.
        retry_from = min(rejected, hint + 1)
        self._move_next(Index(max(retry_from, self.match + 1)))
        self.paused = False
        return True

    # State transitions.

    def start_backtracking(self) -> None:
        after = self.match
        if self.state is ProgressState.SNAPSHOT:
            after = max(after, self.snapshot)
        self._reset(ProgressState.BACKTRACK)
        self._move_next(Index(after + 1))

    def become_replicate(self) -> None:
        self._reset(ProgressState.REPLICATE)
        self.next = Index(self.match + 1)

    def become_snapshot(self, index: Index) -> None:
        self._reset(ProgressState.SNAPSHOT)
        self.snapshot = index
        self.next = max(Index(index + 1), Index(self.match + 1))
        self.sent_commit = index
        self.catch_up = CatchUp()

    # Sending.

    def sent(self, last: Index, count: int, size: int, commit: Index) -> None:
        """Record that an append of `count` entries up to `last` was sent."""
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next = Index(last + 1)
                self.window.add(last, size)
            # While the in-flight window is full, each heartbeat response triggers one empty append
            # request. Otherwise, replication would stall forever if every in-flight message were
            # lost.
            self.paused = self.window.full
        else:
            assert self.state is ProgressState.BACKTRACK
            self.paused = True
        self.sent_commit = commit

    def can_bump_commit(self, commit: Index) -> bool:
        """Return whether an append would advance the follower's commit index."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def check(self) -> None:
        assert 0 <= self.match < self.next
        assert (self.snapshot != 0) == (self.state is ProgressState.SNAPSHOT)
        assert self.state is ProgressState.REPLICATE or not len(self.window)

    def _reset(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.snapshot = Index(0)
        self.window.clear()

    def _move_next(self, index: Index) -> None:
        self.next = index
        self.sent_commit = min(self.sent_commit, Index(index - 1))
