"""A bounded priority queue of frames for one peer, FIFO within each priority.

    urgent (Raft)  ▶  normal  ▶  bulk (RPC)

The queue is limited in both frame count and total size, with a separate limit for bulk frames. When
the queue is full, the newest frame is dropped, because the sending component can still handle the
failure: Raft marks the peer as unreachable, and gossip recovers through anti-entropy. Dropping the
oldest frame would silently break ordered delivery.

RPC can't recover from a lost frame, so it applies backpressure before the limit is reached: the
sender queues one window of frames and then waits for `on_drained`.
"""

import sys
from collections import deque
from collections.abc import Callable, Iterable

from microos._base import limits


class FrameQueue:
    """Encoded frames waiting to be sent to one peer."""

    def __init__(self) -> None:
        self._urgent: deque[bytes] = deque()
        self._normal: deque[bytes] = deque()
        self._bulk: deque[bytes] = deque()
        self._count = 0
        self.size_bytes = 0
        self.bulk_bytes = 0
        self.on_drained: Callable[[], None] | None = None
        """A one-shot callback that the link's writer invokes when no bulk frames are left."""
        self.drops = 0
        """The number of frames that were rejected or discarded."""

    def __len__(self) -> int:
        return self._count

    def put(self, frames: Iterable[bytes], *, urgent: bool = False, bulk: bool = False) -> int:
        """Queue encoded frames in order, and return how many were accepted.

        The first frame that doesn't fit is dropped, and the rest of `frames` isn't consumed.
        """
        # Bulk frames have a budget of their own, so that they can't crowd out the others.
        if bulk:
            queue = self._bulk
            bytes_free = limits.LINK_BULK_BYTES - self.bulk_bytes
            frames_free = sys.maxsize  # Bulk frames are only limited by their size.
        else:
            queue = self._urgent if urgent else self._normal
            bytes_free = limits.LINK_QUEUE_BYTES - (self.size_bytes - self.bulk_bytes)
            frames_free = limits.LINK_QUEUE_FRAMES - (self._count - len(self._bulk))

        accepted = 0
        accepted_bytes = 0
        for frame in frames:
            size = len(frame)
            if accepted_bytes + size > bytes_free or accepted >= frames_free:
                self.drops += 1
                break
            queue.append(frame)
            accepted += 1
            accepted_bytes += size

        self._count += accepted
        self.size_bytes += accepted_bytes
        if bulk:
            self.bulk_bytes += accepted_bytes
        return accepted

    def take(self, size_max: int) -> list[bytes]:
        """Remove and return the frames for the next write, in priority order.

        Args:
            size_max: Maximum total size in bytes. If the first frame alone exceeds this limit, it
                is returned by itself.
        """
        taken: list[bytes] = []
        size = 0
        for queue in (self._urgent, self._normal, self._bulk):
            size_before = size
            while queue and (not taken or size + len(queue[0]) <= size_max):
                size += len(queue[0])
                taken.append(queue.popleft())
            if queue is self._bulk:
                self.bulk_bytes -= size - size_before
            if queue:
                break  # Lower-priority frames must not overtake a frame that didn't fit.
        self._count -= len(taken)
        self.size_bytes -= size
        return taken

    def clear(self) -> None:
        """Discard all frames and count them as drops."""
        self.drops += len(self)
        self._urgent.clear()
        self._normal.clear()
        self._bulk.clear()
        self._count = 0
        self.size_bytes = self.bulk_bytes = 0

    def check(self) -> None:
        """Assert all invariants."""
        frames = (*self._urgent, *self._normal, *self._bulk)
        assert self.size_bytes == sum(len(frame) for frame in frames)
        assert len(frames) == self._count <= limits.LINK_QUEUE_FRAMES + len(self._bulk)
        assert self.bulk_bytes == sum(map(len, self._bulk)) <= limits.LINK_BULK_BYTES
        assert self.size_bytes - self.bulk_bytes <= limits.LINK_QUEUE_BYTES
