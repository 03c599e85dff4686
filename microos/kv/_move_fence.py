"""Keeps a node that has missed an in-memory bucket's move from using the end that it has left.

The log says that a bucket is being moved, or has been (`DurableNames`), but such a bucket works
without a quorum, and so without a current log. A node that was paused or cut off would find the
source empty, and its writes and deletes there would be lost.

So a move also leaves a key at both ends, and only removes the destination's. A node whose log is
stale looks for that key after an operation, and refuses the bucket if it is there or can't be read.
Other nodes never look. Whatever a node relies on, a fresh log or a look, is of a limited age, and
the move waits that long before it copies a key.

A key must stay available for as long as its own owners are. So the ring has a fence in every slot,
and a node looks in the slot that has just answered it.

Threads: any. Each change of the state is one assignment.
"""

from collections.abc import Awaitable, Callable, Iterator
from itertools import count
from math import inf

from microos._base import limits
from microos._kernel.consensus.client.group import FRESHNESS_INTERVAL
from microos._kernel.consensus.feed.protocol import CONFIRMATION_AGE
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError, UnavailableError, UncertainError
from microos.ring.entry import FENCES_BUCKET
from microos.ring.ring import SLOTS, seed_of, slot_of

LOOK_AGE_MAX = 1.0
"""Seconds for which a node relies on having found no fence."""

LOOK_TIMEOUT_MIN = 1.0
"""Seconds that a look may take, even if its operation has no time left."""


def ring_fence_keys(bucket: str) -> Iterator[tuple[int, str]]:
    """Yield each slot, in no order, with the key of a bucket's fence there."""
    seed = seed_of(FENCES_BUCKET)
    remaining = set(range(SLOTS))
    for number in count():
        key = f"{bucket} {number}"
        if (slot := slot_of(seed, key.encode())) in remaining:
            remaining.remove(slot)
            yield slot, key
            if not remaining:
                return


async def outwait_other_nodes(kernel: Kernel) -> None:
    """Wait until every node either knows what the log says now, or looks at the fence again."""
    # A client's log stays fresh the longest, because a member answers it with a recent read index.
    fresh_age_max = CONFIRMATION_AGE + FRESHNESS_INTERVAL + kernel.transport.links.timeouts.failover
    await kernel.runtime.clock.sleep(max(LOOK_AGE_MAX, fresh_age_max))


class MoveFences:
    """One node's view of the fences in the ring, or on one engine.

    Args:
        exists: Returns whether a bucket has a fence, and takes its name, a timeout and, in the
            ring, a slot.
    """

    def __init__(self, kernel: Kernel, exists: Callable[..., Awaitable[bool]]) -> None:
        self._log = kernel.log
        self._clock = kernel.runtime.clock
        self._exists = exists
        self._open_until: dict[str, float] = {}

    def must_look(self, bucket: str) -> bool:
        """Return whether a move may be copying the bucket without this node's knowledge."""
        return self._log.is_stale and self._clock.now() >= self._open_until.get(bucket, -inf)

    async def require_open(self, bucket: str, wait: float, *slot: int, has_written: bool) -> None:
        """Raise if a bucket has a fence, or if the look fails."""
        # The age counts from before the read, because the response may be delayed.
        now = self._clock.now()
        try:
            if await self._exists(bucket, max(wait, LOOK_TIMEOUT_MIN), *slot):
                raise UnavailableError(
                    f"`microos kv move` has closed bucket {bucket!r} here, and this node is out "
                    "of touch with the cluster; restore its connection or the quorum",
                    reason="misplaced",
                )
        except MicroosError as error:
            if not has_written:
                raise
            raise UncertainError(
                f"the write has reached its bucket, but a move may have missed it: {error}",
                reason="interrupted",
            ) from error
        if len(self._open_until) >= limits.KV_DURABLE_BUCKETS_MAX:
            self._open_until = {}
        self._open_until[bucket] = now + LOOK_AGE_MAX
