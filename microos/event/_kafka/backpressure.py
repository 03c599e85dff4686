"""Bounds the memory of a node's Kafka consumers, by deciding when each one stops fetching.

| when | a partition is full at |
|---|---|
| normally | `BACKLOG_MAX` events |
| the consumer has used up its equal share of `MEMORY_SHARED` | one event |
| in addition, all consumers together have reached `MEMORY_MAX` | no events |

Events can't be evicted, because Kafka can't reread a single key. The second row therefore keeps one
key's large events from blocking all other partitions, and the third keeps the memory from growing
with the number of partitions. A consumer within its share is never held up by the others.

A consumer exceeds these limits by at most one batch, which is no larger than librdkafka's queue.
"""

from collections.abc import Callable, Sequence
from math import inf

from microos._base.limits import MIB
from microos.event._kafka.progress import KafkaConsumerCore

BACKLOG_MAX = 1024
"""The number of a partition's events in memory at which the consumer stops fetching more."""

MEMORY_SHARED = 24 * MIB
MEMORY_MAX = 32 * MIB
"""These limits apply to `KafkaConsumerCore.memory`, which includes the running events' copies."""

PAUSE_AFTER = 0.5
"""Seconds for which a full partition holds up polling before it is paused.

Pausing discards what librdkafka has prefetched, so it is too expensive for routine backpressure.
"""


class Backpressure:
    """Tells one consumer when to wait for its handlers, and which partitions to pause.

    Args:
        node_cores: Returns the cores that share the node's memory, including `core`.
    """

    def __init__(
        self, core: KafkaConsumerCore, node_cores: Callable[[], Sequence[KafkaConsumerCore]]
    ) -> None:
        self._core = core
        self._node_cores = node_cores
        self.paused: set[int] = set()
        """The numbers of the partitions that must not be fetched."""
        self._full_since = inf

    def must_wait(self, now: float) -> bool:
        """Return whether polling must wait, and update `paused`."""
        # A paused partition resumes only once it would fit under half of the limits.
        if self.paused:
            self.paused &= self._full_partitions(0.5)
        full = self._full_partitions(1.0)
        if full <= self.paused:
            self._full_since = inf
            return False
        self._full_since = min(self._full_since, now)
        if now < self._full_since + PAUSE_AFTER:
            return True
        self.paused |= full
        return False

    def _full_partitions(self, fraction: float) -> set[int]:
        """Return the partitions that have reached a fraction of their limit."""
        cores = self._node_cores()
        backlogs = self._core.backlogs()
        share_used = self._core.memory() * len(cores) / MEMORY_SHARED
        if share_used < fraction:
            return {number for number, count in backlogs.items() if count >= BACKLOG_MAX * fraction}
        # Events that are stuck may never free half of these limits, so the fraction doesn't apply.
        if share_used < 1.0 or sum(core.memory() for core in cores) < MEMORY_MAX:
            return set(backlogs)
        return set(self._core.partitions)
