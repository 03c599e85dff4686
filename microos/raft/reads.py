"""Linearizable reads that bypass the log (ReadIndex).

A leader may have been deposed without knowing it. Before serving a read, it therefore records its
commit index and sends a round of heartbeats. Responses from a quorum prove that it was still the
leader when the heartbeats were sent, so it is safe to serve the read at the recorded index. All
reads in a turn share one round. Round numbers are never reused, so a response to an earlier round
can't confirm a later read.

    read a ─┐                        acknowledged by a quorum
    read b ─┴─ round 7, commit 42 ──────────────────────────▶ a, b: read at 42
    read c ─── round 8, commit 45 ──▶ …

Reads wait until the leader has committed an entry from its own term, because until then its commit
index may lag behind the last acknowledged write (§6.4).

Followers and learners request the read index from the leader. Their request numbers start at a
random value, so that a delayed response to a request sent before a restart can't be matched to a
new request.

Source: Ongaro, dissertation, §6.4; etcd-io/raft, read_only.go; etcd#20418 for the
effect of a reused context.
"""

from collections import deque
from typing import NamedTuple

from microos._base.types import Index, NodeId
from microos.raft.entry import Configuration
from microos.raft.quorum import joint_quorum_index

READS_MAX = 65_536
"""Maximum pending reads per member. Excess reads are dropped and must be retried."""

ROUNDS_MAX = 4
"""Maximum unconfirmed rounds. Further reads wait, and then share one round.

A round costs two messages per member. Without this backpressure, reads that time out in an
overloaded cluster are retried in ever more rounds, until nothing commits anymore.
"""

OVERDUE_MAX = 1024
"""How many expired requests are remembered, so that a slow leader's response isn't wasted."""


class LinearizableRead(NamedTuple):
    """A read request. `requester` is None if the read originated on this member."""

    requester: NodeId | None
    context: int


class ReadRound(NamedTuple):
    """A round of heartbeats, and the reads that may be served at `commit` once it is confirmed."""

    number: int
    commit: Index
    reads: tuple[LinearizableRead, ...]


class ReadIndexQueue:
    """A member's pending reads. The leader confirms them in rounds; other members forward them."""

    def __init__(self, nonce: int) -> None:
        self.round = 0
        """Sequence number of the latest heartbeat round. It isn't reset when the term changes."""
        self._waiting: list[LinearizableRead] = []
        self._rounds: deque[ReadRound] = deque()
        self._reads_in_rounds = 0
        self._echoed: dict[NodeId, int] = {}
        """The latest round that each member has acknowledged."""
        self._number = nonce
        self._forwarded: dict[int, tuple[int, float]] = {}
        """The context and time of each outstanding request, by request number, oldest first."""
        self._overdue: dict[int, int] = {}
        """The context of each expired request, by request number."""

    def __len__(self) -> int:
        return len(self._waiting) + self._reads_in_rounds + len(self._forwarded)

    @property
    def waiting(self) -> bool:
        """Whether reads are waiting for the next round, and that round may start."""
        return bool(self._waiting) and len(self._rounds) < ROUNDS_MAX

    # Leader.

    def wait(self, read: LinearizableRead) -> bool:
        """Add `read` to the next round. Return False if too many reads are waiting."""
        if len(self) >= READS_MAX:
            return False
        self._waiting.append(read)
        return True

    def open_round(self, commit: Index) -> int:
        """Start a round for all waiting reads, and return the number to send."""
        assert self._waiting
        self.round += 1
        self._rounds.append(ReadRound(self.round, commit, tuple(self._waiting)))
        self._reads_in_rounds += len(self._waiting)
        self._waiting.clear()
        return self.round

    def echo(self, node_id: NodeId, number: int) -> None:
        """Record a node's acknowledgement of round `number`, unless no such round was sent."""
        if self._echoed.get(node_id, 0) < number <= self.round:
            self._echoed[node_id] = number

    def confirmed(self, configuration: Configuration) -> list[ReadRound]:
        """Remove and return the rounds acknowledged by a quorum."""
        if not self._rounds:
            return []
        reached = joint_quorum_index(configuration, self._echoed)
        confirmed: list[ReadRound] = []
        while self._rounds and self._rounds[0].number <= reached:
            round = self._rounds.popleft()
            self._reads_in_rounds -= len(round.reads)
            confirmed.append(round)
        if not self._rounds:
            self._echoed.clear()  # Avoid leaking entries for removed members.
        return confirmed

    # Follower or learner.

    def forward(self, context: int, now: float) -> int | None:
        """Register a forwarded read and return its request number, or None if the queue is full."""
        if len(self) >= READS_MAX:
            return None
        self._number += 1
        self._forwarded[self._number] = (context, now)
        return self._number

    def resolve(self, number: int) -> int | None:
        """Remove the request `number` and return its context, or None if it is unknown."""
        request = self._forwarded.pop(number, None)
        if request is None:
            return self._overdue.pop(number, None)
        context, _ = request
        return context

    @property
    def oldest(self) -> float | None:
        """When the oldest outstanding request was made, or None if there is none."""
        if not self._forwarded:
            return None
        _, asked_at = next(iter(self._forwarded.values()))
        return asked_at

    def expire(self, now: float, timeout: float) -> list[int]:
        """Return the contexts of the requests that have become older than `timeout` seconds."""
        contexts: list[int] = []
        while self._forwarded:
            number, (context, asked_at) = next(iter(self._forwarded.items()))
            if asked_at + timeout > now:
                break
            del self._forwarded[number]
            contexts.append(context)
            self._overdue[number] = context
            if len(self._overdue) > OVERDUE_MAX:
                del self._overdue[next(iter(self._overdue))]
        return contexts

    # Any role.

    def drop(self) -> list[int]:
        """Drop all reads after a role or leader change, and return the contexts of local reads."""
        reads = list(self._waiting)
        for round in self._rounds:
            reads += round.reads
        contexts = [read.context for read in reads if read.requester is None]
        contexts.extend(context for context, _ in self._forwarded.values())
        self._waiting.clear()
        self._rounds.clear()
        self._reads_in_rounds = 0
        self._echoed.clear()
        self._forwarded.clear()
        self._overdue.clear()
        return contexts

    def check(self) -> None:
        assert len(self) <= READS_MAX
        assert self._reads_in_rounds == sum(len(round.reads) for round in self._rounds)
        numbers = [round.number for round in self._rounds]
        assert numbers == sorted(set(numbers))
        assert not numbers or numbers[-1] <= self.round
        indexes = [round.commit for round in self._rounds]
        assert indexes == sorted(indexes)
