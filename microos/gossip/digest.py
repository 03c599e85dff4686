"""Anti-entropy: an 8-byte digest of the member table, and when a difference is repaired.

The digest is the XOR of one hash per member. So a change costs O(1) and the order of
members does not matter. Every Ping and Ack carries it. If the digests of two nodes keep
differing, the nodes compare sixteen buckets over their link. The bucket of a member is the
low four bits of xxh64 of its node id. Then the nodes exchange the records of the buckets
that differ:

    digest ≠, twice ──▶ Buckets ──▶ BucketRecords ──▶ BucketRecords back

A single mismatch starts no repair, because updates are in flight most of the time.

Source: anti-entropy by hash trees (Dynamo, SOSP 2007, §4.7), reduced to one level.
"""

from __future__ import annotations

from typing import Any

from microos._base.codec import encode
from microos._base.hashing import u64
from microos._base.types import NodeId

BUCKETS = 16
REPAIRED_QUIET = 30.0
"""After a repair, the same pair of digests starts no other repair for this time [s]."""

PAIRS_MAX = 64
SERVED_MAX = 8
"""Maximum number of repairs that other nodes may start with this node per interval."""


def member_hash(value: Any) -> int:
    """Return xxh64 of the MessagePack of `value`. The result is never 0 ("not in the digest")."""
    return u64(encode(value)) or 1


class TableDigest:
    """The XOR of all members' hashes, in total and per bucket."""

    def __init__(self) -> None:
        self.total = 0
        self.count = 0
        """Number of members in the digest."""
        self.buckets = [0] * BUCKETS

    def replace(self, node_id: NodeId, old: int, new: int) -> None:
        """Replace one member's hash `old` by `new`; 0 means none. Cost: O(1)."""
        self.total ^= old ^ new
        self.buckets[bucket_of(node_id)] ^= old ^ new
        self.count += (new != 0) - (old != 0)


def bucket_of(node_id: NodeId) -> int:
    """Return the bucket of a member, 0..15."""
    return u64(node_id.encode()) & (BUCKETS - 1)


class RepairScheduler:
    """Decides when a difference of digests is repaired, and limits the rate of repairs."""

    def __init__(self, *, interval: float, tick: float) -> None:
        self._interval = interval
        self._tick = tick
        self._differs_since: float | None = None
        self._started_at = float("-inf")
        self._pairs: dict[tuple[int, int], float] = {}
        self._served_at = float("-inf")
        self._served = 0

    def compare(self, ours: int, theirs: int, now: float, *, quiet: bool) -> bool:
        """Compare two digests; return whether to start a repair with that member now.

        Args:
            ours: This node's digest.
            theirs: The other member's digest.
            now: The time [s].
            quiet: Whether no update waits to be sent here. If one does, the digests are
                expected to differ.
        """
        if ours == theirs or not quiet:
            self._differs_since = None
            return False
        if self._differs_since is None:
            self._differs_since = now
            return False
        if now - self._differs_since < self._tick:
            return False
        pair = (min(ours, theirs), max(ours, theirs))
        if now - self._pairs.get(pair, float("-inf")) < REPAIRED_QUIET or not self.start(now):
            return False
        self._pairs.pop(pair, None)
        self._pairs[pair] = now
        if len(self._pairs) > PAIRS_MAX:
            del self._pairs[next(iter(self._pairs))]
        return True

    def start(self, now: float) -> bool:
        """Return whether a repair may start now, and count it. One per interval may start."""
        if now - self._started_at < self._interval:
            return False
        self._started_at = now
        self._differs_since = None
        return True

    def serve(self, now: float) -> bool:
        """Return whether one more repair may be answered in this interval, and count it."""
        if now - self._served_at >= self._interval:
            self._served_at, self._served = now, 0
        self._served += 1
        return self._served <= SERVED_MAX
