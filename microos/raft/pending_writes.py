"""In-flight storage batches, and the messages that are held until a batch is durable.

    take_batch ─▶ batch 7 ─▶ batch 8 ─▶ batch 9 ──▶ storage
                    │          │
    promise ─────▶ held       held ──BatchPersisted(8)──▶ sent

When a batch completes, all log entries that were appended before its submission are durable.
Messages that depend on durable state (*promises*), such as votes, are held until the latest batch
completes. The disk is considered stalled if a batch takes too long. A change to the commit index
doesn't trigger a write by itself; the new value is piggybacked on the next batch, unless
`Raft.save_commit` asks for one.

Source: etcd-io/raft, raft.go (asynchronous storage writes).
"""

import math
from collections import deque
from typing import NamedTuple

from microos._base.types import Index, NodeId, Term
from microos.raft.entry import HardState, PersistBatch, PersistToken
from microos.raft.log import RaftLog
from microos.raft.messages import Message

SYNC_SAMPLES = 3
"""Number of fsync latency samples to keep. The lowest sample is used, to filter out spikes."""


class InflightBatch(NamedTuple):
    """An in-flight batch of writes, and the log position that is durable once it completes."""

    number: int
    term: Term
    last: Index
    last_term: Term
    snapshot_index: Index | None
    """The index of the snapshot in this batch, or None if there is none."""
    since: float
    """When the batch was submitted."""


class PendingWrites:
    """A member's in-flight batches and the messages that are waiting for them."""

    def __init__(self, hard_state: HardState, *, stall_after: float) -> None:
        """Start from the durable `hard_state`, with no batches in flight."""
        self.submitted = hard_state
        """The hard state most recently submitted to storage."""
        self.commit_to_save = Index(0)
        """The commit index that must be written even if nothing else has changed."""
        self.batches: deque[InflightBatch] = deque()
        self.stall_reported = False
        """Whether the current stall has been reported."""
        self.stall_after = stall_after
        """Seconds that a batch may be in flight before the disk is considered stalled."""
        self._sync_times: deque[float] = deque(maxlen=SYNC_SAMPLES)
        self._last_number = 0
        self._new_promises: list[tuple[NodeId, Message]] = []
        self._held_messages: deque[tuple[int, NodeId, Message]] = deque()
        """The number of the batch that each promise waits for, its recipient and the message."""

    def promise(self, node_id: NodeId, message: Message) -> None:
        """Queue `message` to be sent once all preceding state changes are durable.

        A message addressed to this member is held in the same way and then delivered locally.
        """
        self._new_promises.append((node_id, message))

    @property
    def has_promises(self) -> bool:
        """Whether `promise` has queued any messages in this turn."""
        return bool(self._new_promises)

    def take_batch(self, state: HardState, log: RaftLog, now: float) -> PersistBatch | None:
        """Return the unwritten changes to `log` and `state` as a batch, or None if not needed."""
        entries, snapshot = log.take_batch()
        # The commit index is left out of this comparison. It can be learned from the leader again,
        # so it doesn't justify a write of its own.
        has_new_term_or_vote = (
            state.term != self.submitted.term or state.vote != self.submitted.vote
        )
        saves_commit = self.commit_to_save > self.submitted.commit
        if not entries and snapshot is None and not has_new_term_or_vote and not saves_commit:
            return None

        # Since we have to write anyway, a new commit index is included too.
        hard_state = state if state != self.submitted else None
        self.submitted = state
        self._last_number += 1

        # Each batch records the last log index and the current term. If an earlier batch is
        # invalidated by a truncation or a term change, a later batch can still mark the surviving
        # entries as durable (see the ABA race described in etcd-io/raft).
        self.batches.append(
            InflightBatch(
                number=self._last_number,
                term=state.term,
                last=log.last_index,
                last_term=log.last_term,
                snapshot_index=None if snapshot is None else snapshot.index,
                since=now,
            )
        )
        return PersistBatch(
            token=PersistToken(self._last_number, state.term),
            entries=entries,
            hard_state=hard_state,
            snapshot=snapshot,
            saves_commit=saves_commit,
        )

    def hold(self, id: NodeId) -> list[tuple[NodeId, Message]]:
        """Hold the messages queued by `promise` until the latest batch is durable.

        Args:
            id: This member's node ID.

        Returns:
            The messages that can be sent immediately because no batch is in flight.
        """
        if not self._new_promises:
            return []
        promises = self._new_promises
        self._new_promises = []
        if not self.batches:
            assert all(node_id != id for node_id, _ in promises), (
                "a member's own vote must be part of a write batch"
            )
            return promises
        newest = self.batches[-1].number
        self._held_messages.extend((newest, node_id, message) for node_id, message in promises)
        return []

    def persisted(self, token: PersistToken, now: float) -> list[InflightBatch]:
        """Remove and return the batches up to and including `token`."""
        durable: list[InflightBatch] = []
        while self.batches and self.batches[0].number <= token.number:
            durable.append(self.batches.popleft())
        self._sync_times.extend(now - batch.since for batch in durable)
        self.stall_reported = self.stall_reported and self.is_stalled(now)
        return durable

    def released(self, token: PersistToken) -> list[tuple[NodeId, Message]]:
        """Remove and return the messages that were waiting for `token`."""
        released: list[tuple[NodeId, Message]] = []
        while self._held_messages:
            batch_number, node_id, message = self._held_messages[0]
            if batch_number > token.number:
                break
            self._held_messages.popleft()
            released.append((node_id, message))
        return released

    # Slow and stalled disks.

    @property
    def sync_time(self) -> int:
        """This member's recent fsync latency, in microseconds."""
        return int(min(self._sync_times, default=0.0) * 1e6)

    @property
    def oldest(self) -> float:
        """When the oldest in-flight batch was submitted, or infinity if there is none."""
        return self.batches[0].since if self.batches else math.inf

    def stalls_at(self, times: int = 1) -> float:
        """Return when the oldest batch will have been in flight for `times` × `stall_after`."""
        return self.oldest + times * self.stall_after

    def is_stalled(self, now: float, times: int = 1) -> bool:
        return now >= self.stalls_at(times)

    def check(self) -> None:
        numbers = [batch.number for batch in self.batches]
        assert numbers == list(range(self._last_number - len(numbers) + 1, self._last_number + 1))
        assert not self._held_messages or self.batches
