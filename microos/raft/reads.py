"""Linearizable reads that do not write to the log (ReadIndex).

A leader cannot know by itself that it still leads. It records its commit index and
sends a round of heartbeats. The answers of a majority prove that it still led when the
round was sent. The recorded index is then safe to read at. All reads of one turn share a
round. Round numbers are never reused, so an answer to an earlier round proves nothing
for a later read.

    read a ─┐                         answered by a majority
    read b ─┴─ round 7, commit 42 ──────────────────────────▶ a, b: read at 42
    read c ─── round 8, commit 45 ──▶ …

A read waits until the leader has committed an entry of its own term. Before that, its
commit index may be lower than the last acknowledged write (§6.4).

Other members ask their leader for the index. Their request numbers start at a random
value, so an answer to a request from before a restart is not mistaken for a current
one.

Source: Ongaro, dissertation, §6.4; etcd-io/raft, read_only.go; etcd#20418 for the
effect of a reused context.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from microos._base.types import Index, NodeId
from microos.raft.entry import Configuration
from microos.raft.quorum import joint_quorum_index

READS_MAX = 65_536
"""Maximum number of waiting reads per member.

Further reads are dropped, as on a change of leader.
"""


class LinearizableRead(NamedTuple):
    """A read request. `requester` is None if it was made on this member."""

    requester: NodeId | None
    context: int


class _ReadRound(NamedTuple):
    number: int
    commit: Index
    reads: tuple[LinearizableRead, ...]


class ReadIndexQueue:
    """The reads of one member. A leader confirms them in rounds, other members ask the leader."""

    def __init__(self, nonce: int) -> None:
        self.round = 0
        """Number of the newest round sent. It increases across terms."""
        self._waiting: list[LinearizableRead] = []
        self._rounds: deque[_ReadRound] = deque()
        self._reads_in_rounds = 0
        self._echoed: dict[NodeId, int] = {}
        self._number = nonce
        self._asked: dict[int, tuple[int, float]] = {}

    def __len__(self) -> int:
        return len(self._waiting) + self._reads_in_rounds + len(self._asked)

    @property
    def waiting(self) -> bool:
        """Whether reads are waiting for the next round."""
        return bool(self._waiting)

    # As leader.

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
        self._rounds.append(_ReadRound(self.round, commit, tuple(self._waiting)))
        self._reads_in_rounds += len(self._waiting)
        self._waiting.clear()
        return self.round

    def echo(self, node_id: NodeId, number: int) -> None:
        """Record that `node` has answered round `number`.

        Numbers that were never sent are ignored.
        """
        if self._echoed.get(node_id, 0) < number <= self.round:
            self._echoed[node_id] = number

    def confirmed(
        self, configuration: Configuration
    ) -> list[tuple[int, Index, tuple[LinearizableRead, ...]]]:
        """Remove and return the rounds that a majority has answered, as (number, index, reads)."""
        if not self._rounds:
            return []
        reached = joint_quorum_index(configuration, self._echoed)
        done: list[tuple[int, Index, tuple[LinearizableRead, ...]]] = []
        while self._rounds and self._rounds[0].number <= reached:
            done.append(self._rounds.popleft())
            self._reads_in_rounds -= len(done[-1][2])
        if not self._rounds:
            self._echoed.clear()  # Removed members must not stay here.
        return done

    # As follower or learner.

    def ask(self, context: int, now: float) -> int | None:
        """Return the request number for the leader, or None if too many reads are waiting."""
        if len(self) >= READS_MAX:
            return None
        self._number += 1
        self._asked[self._number] = (context, now)
        return self._number

    def answered(self, number: int) -> int | None:
        """Remove the request `number` and return its context, or None if it is unknown."""
        asked = self._asked.pop(number, None)
        return None if asked is None else asked[0]

    @property
    def oldest(self) -> float | None:
        """When the oldest open request was made [s]; None if there is none."""
        return next(iter(self._asked.values()))[1] if self._asked else None

    def expire(self, now: float, timeout: float) -> list[int]:
        """Remove the requests that are `timeout` seconds old, and return their contexts."""
        contexts: list[int] = []
        while self._asked:
            number, (context, asked_at) = next(iter(self._asked.items()))
            if asked_at + timeout > now:
                break
            del self._asked[number]
            contexts.append(context)
        return contexts

    # In any role.

    def drop(self) -> list[int]:
        """Remove all reads after a change of role or leader.

        Return the contexts of reads made on this member.
        """
        reads = [*self._waiting, *(read for round in self._rounds for read in round.reads)]
        contexts = [read.context for read in reads if read.requester is None]
        contexts.extend(context for context, _ in self._asked.values())
        self._waiting.clear()
        self._rounds.clear()
        self._reads_in_rounds = 0
        self._echoed.clear()
        self._asked.clear()
        return contexts

    def check(self) -> None:
        assert len(self) <= READS_MAX
        assert self._reads_in_rounds == sum(len(round.reads) for round in self._rounds)
        numbers = [round.number for round in self._rounds]
        assert numbers == sorted(set(numbers))
        assert not numbers or numbers[-1] <= self.round
        indexes = [round.commit for round in self._rounds]
        assert indexes == sorted(indexes)
