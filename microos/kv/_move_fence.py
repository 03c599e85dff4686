"""Keeps a node that has missed an in-memory bucket's move from using the end that it has left.

The log says that a bucket is being moved, or has been (`DurableNames`), but such a bucket works
without a quorum, and so without a current log. A node that was paused or cut off would find the
source empty, and its writes and deletes there would be lost.

So a move also leaves a key at both ends, and only removes the destination's. A node whose log is
stale looks for that key after an operation, and refuses the bucket if it is there or can't be read.
Other nodes never look. Whatever a node relies on, a fresh log or a look, is of a limited age, and
the move waits that long before it copies a key.

Threads: any. Each change of the state is one assignment.
"""

from collections.abc import Awaitable, Callable
from math import inf

from microos._base import limits
from microos._kernel.consensus.client.group import FRESHNESS_INTERVAL
from microos._kernel.consensus.feed.protocol import CONFIRMATION_AGE
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError, UnavailableError, UncertainError

LOOK_AGE_MAX = 1.0
"""Seconds for which a node relies on having found no fence."""

LOOK_TIMEOUT_MIN = 1.0
"""Seconds that a look may take, even if its operation has no time left."""


async def outwait_other_nodes(kernel: Kernel) -> None:
    """Wait until every node either knows what the log says now, or looks at the fence again."""
    # A client's log stays fresh the longest, because a member answers it with a recent read index.
    fresh_age_max = CONFIRMATION_AGE + FRESHNESS_INTERVAL + kernel.transport.links.timeouts.failover
    await kernel.runtime.clock.sleep(max(LOOK_AGE_MAX, fresh_age_max))


class MoveFences:
    """One node's view of the fences in the ring, or on one engine.

    Args:
        exists: Returns whether a bucket has a fence, and takes its name and a timeout.
    """

    def __init__(self, kernel: Kernel, exists: Callable[[str, float], Awaitable[bool]]) -> None:
        self._log = kernel.log
        self._clock = kernel.runtime.clock
        self._exists = exists
        self._open_until: dict[str, float] = {}

    def must_look(self, bucket: str) -> bool:
        """Return whether a move may be copying the bucket without this node's knowledge."""
        return self._log.is_stale and self._clock.now() >= self._open_until.get(bucket, -inf)

    async def require_open(self, bucket: str, wait: float, *, has_written: bool) -> None:
        """Raise if a bucket has a fence, or if the look fails."""
        # The age counts from before the read, because the response may be delayed.
        now = self._clock.now()
        try:
            if await self._exists(bucket, max(wait, LOOK_TIMEOUT_MIN)):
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
