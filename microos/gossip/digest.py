"""Anti-entropy: an 8-byte digest of the member table, and when to repair a mismatch.

The digest is the XOR of one hash per member, so it is independent of order and can be updated in
O(1). Every ping and ack includes the sender's digest. If a mismatch persists, the two nodes compare
sixteen per-bucket digests over their link, and then exchange the records in the mismatched buckets.
Members are assigned to buckets by the low four bits of their node ID's xxh64 hash.

    digests differ twice ──▶ BucketDigests ──▶ BucketRecords ──▶ BucketRecords in return

A single mismatch doesn't trigger a repair, because it usually just means that an update is in
flight.

Source: Merkle tree anti-entropy (Dynamo, SOSP 2007, §4.7), reduced to one level.
"""

from typing import Any

from microos._base.encoding.codec import encode
from microos._base.encoding.hashing import u64
from microos._base.types import NodeId

BUCKETS = 16
REPAIR_COOLDOWN = 30.0
"""Seconds to wait before repairing the same digest mismatch again."""

PAIRS_MAX = 64
"""The number of repaired mismatches that are remembered for `REPAIR_COOLDOWN`."""

SERVED_MAX = 8
"""Maximum number of peer-initiated repairs that this node serves per interval."""


def member_hash(value: Any) -> int:
    """Return the xxh64 of the encoded value. Never returns 0, which marks an absent member."""
    return u64(encode(value)) or 1


class TableDigest:
    """The XOR of all members' hashes, in total and per bucket."""

    def __init__(self) -> None:
        self.total = 0
        self.count = 0
        """Number of members in the digest."""
        self.buckets = [0] * BUCKETS

    def replace(self, node_id: NodeId, old: int, new: int) -> None:
        """Replace a member's hash `old` with `new`, where 0 means absent. Cost: O(1)."""
        self.total ^= old ^ new
        self.buckets[bucket_of(node_id)] ^= old ^ new
        if old:
            self.count -= 1
        if new:
            self.count += 1


def bucket_of(node_id: NodeId) -> int:
    """Return the index of the member's digest bucket, from 0 to 15."""
    return u64(node_id.encode()) & (BUCKETS - 1)


class RepairScheduler:
    """Decides when a digest mismatch warrants a repair, and rate-limits repairs."""

    def __init__(self, *, interval: float, tick: float) -> None:
        self._interval = interval
        self._mismatch_delay = tick
        """Seconds for which a mismatch must persist before it is repaired."""
        self._differs_since: float | None = None
        """When the current run of mismatches began, or None if there is none."""
        self._started_at = float("-inf")
        self._repaired_at: dict[tuple[int, int], float] = {}
        """When each pair of mismatched digests was last repaired, oldest first."""
        self._served_at = float("-inf")
        self._served = 0

    def start_on_mismatch(self, ours: int, theirs: int, now: float, *, quiet: bool) -> bool:
        """Like `start`, but only if our digest has differed from our peers' for a while.

        A result of True counts as a repair for the rate limits, so the caller must act on it.

        Args:
            ours: This node's digest.
            theirs: The peer's digest.
            now: The node's clock, in seconds.
            quiet: Whether our broadcast queue is empty. If it isn't, a mismatch is expected.
        """
        # Only a mismatch that persists while we have nothing to spread needs a repair.
        if ours == theirs or not quiet:
            self._differs_since = None
            return False
        if self._differs_since is None:
            self._differs_since = now
            return False
        if now - self._differs_since < self._mismatch_delay:
            return False  # An update that is still in flight could explain the mismatch.

        pair = (min(ours, theirs), max(ours, theirs))
        repaired_at = self._repaired_at.get(pair, float("-inf"))
        if now - repaired_at < REPAIR_COOLDOWN:
            return False  # We have only just tried to repair this very mismatch.
        if not self.start(now):
            return False  # Another repair has started within this interval.

        self._remember_repair(pair, now)
        return True

    def _remember_repair(self, pair: tuple[int, int], now: float) -> None:
        # Reinsert the pair, so that the first key is always the oldest one.
        self._repaired_at.pop(pair, None)
        self._repaired_at[pair] = now
        if len(self._repaired_at) > PAIRS_MAX:
            del self._repaired_at[next(iter(self._repaired_at))]

    def start(self, now: float) -> bool:
        """Return whether a repair may start now, allowing at most one per interval."""
        if now - self._started_at < self._interval:
            return False
        self._started_at = now
        self._differs_since = None
        return True

    def serve(self, now: float) -> bool:
        """Count a repair request from a peer, and return whether it is within the rate limit."""
        if now - self._served_at >= self._interval:
            self._served_at = now
            self._served = 0
        self._served += 1
        return self._served <= SERVED_MAX
