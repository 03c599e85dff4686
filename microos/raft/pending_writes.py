"""Batches that storage is writing, and messages that must wait until a batch is durable.

    hand_out ──▶ batch 7 ─▶ batch 8 ─▶ batch 9 ──▶ storage
                   │          │
    promise ────▶ held       held ──Persisted(8)──▶ sent

A batch confirms the log as it was when the batch was handed out. A message that makes a
promise, such as a vote, waits for the newest batch. A disk counts as stalled if a batch takes
too long. A new commit index alone needs no batch; the next one contains it.

Source: the rules are those of etcd-io/raft, raft.go (asynchronous storage writes).
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from microos._base.types import Index, NodeId, Term
from microos.raft.entry import HardState, PersistBatch, PersistToken
from microos.raft.log import RaftLog
from microos.raft.messages import Message

SYNC_SAMPLES = 3
"""The sync time is the shortest of this many syncs, so a single slow sync does not change it."""


class InflightBatch(NamedTuple):
    """A batch in progress, and the log state that it confirms once it is durable."""

    number: int
    term: Term
    last: Index
    last_term: Term
    snapshot: Index
    since: float


class PendingWrites:
    """All batches of one member in progress, and the messages that wait for them."""

    def __init__(self, hard_state: HardState, *, stall_after: float) -> None:
        """Start with no batch in progress.

        Args:
            hard_state: The durable state.
            stall_after: See the attribute.
        """
        self.handed = hard_state
        """The state that was last handed to storage."""
        self.batches: deque[InflightBatch] = deque()
        self.stall_reported = False
        """Whether the current stall has been reported."""
        self.stall_after = stall_after
        """A disk counts as stalled after a batch has been in progress for this long [s]."""
        self._sync_times: deque[float] = deque(maxlen=SYNC_SAMPLES)
        self._number = 0
        self._new_promises: list[tuple[NodeId, Message]] = []
        self._held_messages: deque[tuple[int, NodeId, Message]] = deque()

    def promise(self, node_id: NodeId, message: Message) -> None:
        """Send `message` once all state up to now is durable.

        A message to this member is received then.
        """
        self._new_promises.append((node_id, message))

    @property
    def has_promises(self) -> bool:
        """Whether this turn has made a promise."""
        return bool(self._new_promises)

    def hand_out(self, state: HardState, log: RaftLog, now: float) -> PersistBatch | None:
        """Return the changes of `log` and `state` as one batch, or None if none must be durable."""
        entries, snapshot = log.hand_out()
        voted = (state.term, state.vote) != (self.handed.term, self.handed.vote)
        if not entries and snapshot is None and not voted:
            return None
        changed = state != self.handed
        self.handed = state
        self._number += 1
        # Each batch confirms the whole log in the current term. So the next batch confirms what
        # an overwritten or earlier batch no longer can (the ABA race of etcd-io/raft).
        self.batches.append(
            InflightBatch(
                self._number,
                state.term,
                log.last_index,
                log.last_term,
                snapshot.index if snapshot is not None else Index(0),
                now,
            )
        )
        return PersistBatch(
            token=PersistToken(self._number, state.term),
            entries=entries,
            hard_state=state if changed else None,
            snapshot=snapshot,
        )

    def hold(self, id: NodeId) -> list[tuple[NodeId, Message]]:
        """Hold the promises of this turn until the newest batch is durable.

        Args:
            id: This member's id.

        Returns:
            The promises that can be sent at once, because no batch is in progress.
        """
        if not self._new_promises:
            return []
        promises, self._new_promises = self._new_promises, []
        if not self.batches:
            assert all(node_id != id for node_id, _ in promises), (
                "a member's own vote always needs a batch"
            )
            return promises
        newest = self.batches[-1].number
        self._held_messages.extend((newest, node_id, message) for node_id, message in promises)
        return []

    def persisted(self, token: PersistToken, now: float) -> list[InflightBatch]:
        """Remove and return the batches that are durable by `token`."""
        durable: list[InflightBatch] = []
        while self.batches and self.batches[0].number <= token.number:
            durable.append(self.batches.popleft())
        self._sync_times.extend(now - batch.since for batch in durable)
        self.stall_reported = self.stall_reported and self.is_stalled(now)
        return durable

    def released(self, token: PersistToken) -> list[tuple[NodeId, Message]]:
        """Remove and return the messages that were waiting for `token`."""
        released: list[tuple[NodeId, Message]] = []
        while self._held_messages and self._held_messages[0][0] <= token.number:
            _, node_id, message = self._held_messages.popleft()
            released.append((node_id, message))
        return released

    # Slow and stalled disks.

    @property
    def sync_time(self) -> int:
        """How long it usually takes to make a promise durable on this member [µs]."""
        return int(min(self._sync_times, default=0.0) * 1e6)

    @property
    def oldest(self) -> float:
        """Start of the oldest sync in progress [s]; inf if there is none."""
        return self.batches[0].since if self.batches else math.inf

    def stalls_at(self, times: int = 1) -> float:
        """Return when the oldest sync in progress will have taken `times` × `stall_after`."""
        return self.oldest + times * self.stall_after

    def is_stalled(self, now: float, times: int = 1) -> bool:
        return now >= self.stalls_at(times)

    def check(self) -> None:
        numbers = [batch.number for batch in self.batches]
        assert numbers == list(range(self._number - len(numbers) + 1, self._number + 1))
        assert not self._held_messages or self.batches
