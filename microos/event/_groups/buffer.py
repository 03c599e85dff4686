"""A consumer's buffer: which events it holds in memory, and what it reads from the log next.

This is a part of `ConsumerCore` (`delivery.py`), which is the place to start reading.

Theory of operation
===================

All partitions are interleaved in one log, and a consumer has one read at a time for all of them:

    next_read()      Returns where to start, and which partitions to include.
    admit(), add()   Are called for each event that the read has found, in the log's order.
    read_until()     Ends the read. The driver may also abandon a read that has found nothing yet.

Memory is limited per key, per partition and in total. But if we simply stopped reading at a limit,
one customer whose events keep failing would fill the buffer and hold up everybody else. So we skip
the events that don't fit, remember where that began, and read them again later. That makes for read
positions at two levels. Here, key `a` had no room for event 3, so it lags behind its partition:

    position    1  2  3  4  5  6  7
    key         a  b  a  b  a  b  a        partition.position == 6
    read        ✓  ✓  ·  ✓  ·  ✓  ·        partition.lagging == {a: 2}

A read starts at the earliest position that any partition or key in it needs. The others then see
events for a second time, and ignore them.

The shared position is only an optimization. Most of the time, all partitions are at the same
position, and updating each of them for a read of one event would cost more than handling it. So
they share one number, and a read only visits the exceptions. Each partition has a `ReadState`:

    assign ─▶ PAUSED ── has room ──▶ SEPARATE ── caught up ──▶ SHARED
                 ▲                    │    ▲                     │
                 └─────── pause ──────┘    └────── unshare ──────┘

    has room    `next_read` finds it less than half full and not revoked, and memory isn't full.
    caught up   `next_read` finds it exactly at the shared position, with nothing to reread.
    unshare     It is revoked, one of its events doesn't fit or backs off, or memory is full.
    pause       It is revoked or has no room, or one of its keys is waiting for a new read.

Invariants
----------

1. A read position never passes an event unless that is in memory, has been acknowledged, has
   expired, or is covered by `lagging` or `inherited`. Otherwise, the event would be lost.
2. Once we have skipped an event, we skip all later ones of its key, until a read starts early
   enough for that key (`rereading`). Otherwise, they would overtake it.
3. A `SHARED` partition isn't revoked, and has nothing in `lagging` or `inherited`, because nothing
   would look there. So call `_unshare` before changing any of those.

Threads: node only.
"""

from collections import deque

from microos._base import limits
from microos.event._groups.partition import (
    PAUSED,
    RUNNING,
    SEPARATE,
    SHARED,
    OwnedPartition,
    PendingEvent,
)
from microos.event._record import StoredEvent


class EventBuffer:
    """Holds a consumer's pending events in one queue per key, and tracks what is still to be read.

    Args:
        ordered: If false, each event has a queue of its own, so that none waits for another.
    """

    def __init__(self, *, ordered: bool) -> None:
        self._ordered = ordered
        self.partitions: dict[int, OwnedPartition] = {}

        self.queues: dict[int, deque[PendingEvent]] = {}
        """The pending events, by key if they are ordered and else by position. None is empty."""
        self.count = 0
        """The number of pending events."""
        self.size = 0
        """The bytes of their records."""

        self._shared_position = 0
        self._shared_mask = 0
        """The bit mask of the partitions that are `SHARED`."""
        self._unshared: dict[int, OwnedPartition] = {}
        """All other partitions."""
        self.may_have_paused = False
        """False if no partition is `PAUSED`. It only saves looking for one after every event."""

    # Partitions.

    def assign(self, partition: OwnedPartition) -> None:
        """Add a partition. It takes part in the next read, but not in the current one."""
        self.partitions[partition.number] = partition
        self._unshared[partition.number] = partition
        self._pause(partition)

    def revoke(self, partition: OwnedPartition) -> None:
        """Accept no more events of a partition."""
        self._unshare(partition)
        partition.is_revoked = True

    def release(self, partition: OwnedPartition) -> None:
        """Forget a revoked partition and its events."""
        del self.partitions[partition.number]
        del self._unshared[partition.number]
        for event in partition.pending.values():
            stored = event.stored
            self.count -= 1
            self.size -= len(stored.record)
            self.queues.pop(stored.key if self._ordered else stored.position, None)

    def read_position(self, partition: OwnedPartition) -> int:
        """Return how far a partition has been read, apart from what it has to reread."""
        if partition.read_state is SHARED:
            return max(partition.position, self._shared_position)
        return partition.position

    def _unshare(self, partition: OwnedPartition) -> None:
        """Give a partition its own read position, if it doesn't have one."""
        if partition.read_state is SHARED:
            partition.position = self.read_position(partition)
            partition.read_state = SEPARATE
            self._unshared[partition.number] = partition
            self._shared_mask &= ~(1 << partition.number)

    def _pause(self, partition: OwnedPartition) -> None:
        """Take a partition that isn't `SHARED` out of the current read."""
        partition.read_state = PAUSED
        self.may_have_paused = True

    # Limits.

    def _has_room(self, partition: OwnedPartition) -> bool:
        """Return whether a partition may accept another event."""
        # A paused partition waits until it is half empty. Otherwise, each acknowledgement would
        # start a read, only for it to be paused again after one event.
        limit = limits.EVENTS_PENDING
        if partition.read_state is PAUSED:
            limit //= 2
        return (
            not partition.is_revoked
            and len(partition.pending) < limit
            and self.size < limits.EVENTS_PENDING_BYTES
        )

    def _room_for_key(self, key: int) -> int:
        """Return how many more events with this key may be held in memory."""
        queue = self.queues.get(key) if self._ordered else None
        if queue is None:
            return limits.EVENTS_PENDING_PER_KEY

        # Behind an event that has failed, others would only take up memory, perhaps for hours.
        head = queue[0]
        failures = head.attempts - 1 if head.phase is RUNNING else head.attempts
        if failures > 0 or head.undecodable_since:
            return 0
        return limits.EVENTS_PENDING_PER_KEY - len(queue)

    def _is_worth_rereading(self, key: int) -> bool:
        # Going back for one key also repeats the other keys' events, so wait until many fit.
        return self._room_for_key(key) >= limits.EVENTS_PENDING_PER_KEY // 2

    def can_resume_partition(self) -> bool:
        """Return whether a new read would include a partition that the current one leaves out."""
        return any(
            partition.read_state is PAUSED and self._has_room(partition)
            for partition in self._unshared.values()
        )

    # Reading.

    def next_read(self) -> tuple[int, int] | None:
        """Begin a read. Return the position to read after and a mask of partitions, or None."""
        # When memory is full, every partition must pause, and the loop below only visits those
        # that have their own position.
        if self.size >= limits.EVENTS_PENDING_BYTES:
            for partition in self.partitions.values():
                self._unshare(partition)

        self.may_have_paused = False
        starts = []
        mask = 0
        for partition in list(self._unshared.values()):
            if not self._has_room(partition):
                self._pause(partition)
                continue
            partition.read_state = SEPARATE
            mask |= 1 << partition.number
            starts.append(partition.position)

            # Go back for the events that we have skipped, and those that the previous owner left.
            lagging, inherited = partition.lagging, partition.inherited
            if lagging:
                partition.rereading = {key for key in lagging if self._is_worth_rereading(key)}
                starts += [at for key, at in lagging.items() if key in partition.rereading]
            if inherited:
                starts.append(min(inherited) - 1)
            if lagging or inherited:
                continue

            # With nothing to reread, it can share a position, and the first to do so decides which.
            # One that is behind must catch up first, or it would skip the events in between.
            if not self._shared_mask:
                self._shared_position = partition.position
            if partition.position == self._shared_position:
                partition.read_state = SHARED
                del self._unshared[partition.number]
                self._shared_mask |= 1 << partition.number

        if self._shared_mask:
            mask |= self._shared_mask
            starts.append(self._shared_position)
        return (min(starts), mask) if starts else None

    def admit(self, partition: OwnedPartition, stored: StoredEvent) -> bool:
        """Decide about the next event of the current read. If true, the caller must `add` it."""
        key, position = stored.key, stored.position
        if partition.read_state is PAUSED:
            return False
        if partition.read_state is SHARED and partition.position < self._shared_position:
            partition.position = self._shared_position

        # Do we want the event?
        is_lagging = key in partition.lagging
        is_new = position > partition.lagging.get(key, partition.position)
        if not is_new and position not in partition.inherited:
            return False  # The read has started early for the sake of another partition or key.
        if is_new and is_lagging and key not in partition.rereading:
            return False  # It would overtake the events of its key that we have skipped.

        # If its partition has no room, that leaves this read, and will resume at this event.
        if not self._has_room(partition):
            self._unshare(partition)
            self.advance(partition, position - 1)
            self._pause(partition)
            return False

        # If only its key has no room, that key falls behind, and the partition goes on. An
        # inherited event is exempt, because its key's read position may already be past it.
        if is_new and self._room_for_key(key) <= 0:
            self._unshare(partition)
            partition.lagging.setdefault(key, position - 1)
            partition.rereading.discard(key)
            return False

        if is_new and is_lagging:
            partition.lagging[key] = position
        return True

    def read_until(self, position: int) -> None:
        """End the current read, which has covered the log up to `position`."""
        self._shared_position = max(self._shared_position, position)
        for partition in self._unshared.values():
            if partition.read_state is SEPARATE and not partition.is_revoked:
                self.advance(partition, position)

    def advance(self, partition: OwnedPartition, position: int) -> None:
        """End the current read for one partition, which has seen its events up to `position`."""
        partition.position = max(partition.position, position)
        lagging, inherited = partition.lagging, partition.inherited
        if not lagging and not inherited:
            return  # Only an optimization.

        # The keys that are still in `rereading` have skipped nothing in this read, so they advance
        # too. One that reaches its partition's position no longer needs its own.
        for key in [key for key in lagging if key in partition.rereading]:
            lagging[key] = max(lagging[key], position)
            if lagging[key] >= partition.position:
                del lagging[key]
                partition.has_progress = True
        partition.rereading = set()

        # An inherited event that the read has passed has either expired, or will be reread with
        # its lagging key. If we kept it, every later read would go back for it.
        for passed in [each for each in inherited if each <= position]:
            del inherited[passed]
            partition.has_progress = True

    # The events in memory.

    def add(self, partition: OwnedPartition, event: PendingEvent) -> bool:
        """Append an event to its queue, and return whether it is the first one there."""
        stored = event.stored
        if stored.position > partition.position:
            partition.position = stored.position
        partition.pending[stored.position] = event
        partition.has_progress = True
        self.count += 1
        self.size += len(stored.record)

        name = stored.key if self._ordered else stored.position
        if name in self.queues:
            self.queues[name].append(event)
            return False
        self.queues[name] = deque((event,))
        return True

    def remove(self, partition: OwnedPartition, event: PendingEvent) -> PendingEvent | None:
        """Remove the first event of a queue, which is acknowledged, and return the next, if any."""
        stored = event.stored
        key = stored.key
        del partition.pending[stored.position]
        self.count -= 1
        self.size -= len(stored.record)

        name = key if self._ordered else stored.position
        queue = self.queues[name]
        head = queue.popleft()
        assert head is event
        if not queue:
            del self.queues[name]

        # A lagging key may have room again. But the current read doesn't go back for it, and waits
        # at the end of the log for as long as nothing is published. Pausing the partition makes
        # `can_resume_partition` true as soon as it has room, so that the driver starts a new read.
        is_left_out = key in partition.lagging and key not in partition.rereading
        if is_left_out and self._is_worth_rereading(key):
            self._pause(partition)
        return queue[0] if queue else None

    def queue_of(self, event: PendingEvent) -> deque[PendingEvent]:
        """Return the queue that a pending event is in."""
        stored = event.stored
        return self.queues[stored.key if self._ordered else stored.position]

    def evict_behind(self, partition: OwnedPartition, head: PendingEvent) -> None:
        """Drop the events that are queued behind `head`, to reread them once it has gone."""
        self._unshare(partition)
        queue = self.queue_of(head)
        while len(queue) > 1:
            stored = queue.pop().stored
            del partition.pending[stored.position]
            self.count -= 1
            self.size -= len(stored.record)
            partition.lagging[stored.key] = head.stored.position
            partition.rereading.discard(stored.key)
