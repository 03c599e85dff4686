"""The near cache: recently read entries, served from process memory without I/O.

    any thread      get ─▶ hit            miss ─▶ reserve ─▶ quorum read ─▶ fill
                            ▲ leases                                         │ new key
    node's thread   revalidate ◀─ headers ─ change streams (`_memory/watches.py`) ◀─┘

An entry is served only while a quorum of its owners confirm it. An owner does so if the header that
it last reported is that entry's, and its stream's lease hasn't expired. A stale entry therefore
can't linger: an acknowledged write has reached at least one of those owners, which then either
reports the write or lets its lease run out.

Invariants:

- Validity depends only on the entry and the reported headers, not on the order in which they
  arrived, so a notification can safely overtake the read that fills the cache.
- Leases are checked at each hit, on the reader's clock. A partition, a suspended process or a
  stalled node thread therefore causes misses, without any timer having to fire.
- A local write removes the key's record when it ends, whatever its outcome. A read fills the cache
  only if the record that it reserved is still there, so a process reads its own writes.
- Nothing is served from a migrating slot, and an owner whose ring is newer than this node's renews
  no lease. A migration can't complete before every quorum of the old owners includes one that knows
  of it (`ring/slot_transfer.py`).

Source: Gray and Cheriton, "Leases: An Efficient Fault-Tolerant Mechanism for Distributed File Cache
Consistency" (SOSP 1989). Unlike there, writers never wait for leases, so staleness is only bounded.

Threads: any. The records are only changed with `shared_state.lock` held.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from math import inf

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.metric import Counter, Gauge
from microos._kernel.kernel import Kernel
from microos.kv._memory.watches import KeyWatches, StreamLease
from microos.ring.entry import HEADER_SIZE, expiry_of, is_newer, is_tombstone, value_of
from microos.ring.quorum import quorum_size
from microos.ring.ring import ReplicaOwner

RECORD_OVERHEAD = 2048
"""The measured bytes that a cached key and its watch use, in addition to the name and value."""


class NearRecord:
    """A cached entry or, until `fill` replaces it, a reservation for one."""

    __slots__ = ("expires", "head", "leases", "quorum", "size", "slot", "value")

    def __init__(self, slot: int, name: bytes) -> None:
        self.slot = slot
        self.head: bytes | None = None
        """The entry's header, or None if the key has no entry."""
        self.value: bytes | None = None
        """The encoded value, or None if the key is absent."""
        self.expires = -inf
        """When the value's TTL ends, according to `Clock.timer`, or -inf for a reservation."""
        self.leases: tuple[StreamLease, ...] = ()
        """The leases of the owners that confirm the entry, or none if they aren't a quorum."""
        self.quorum = 1
        self.size = RECORD_OVERHEAD + len(name)

    @property
    def is_reservation(self) -> bool:
        return self.expires == -inf

    def set_entry(self, entry: bytes | None, read_at: float) -> None:
        """Take the result of a read that began at `read_at`, according to `Clock.timer`."""
        self.expires = inf
        if entry is None:
            return
        self.head = entry[:HEADER_SIZE]
        if is_tombstone(entry):
            return
        self.value = value_of(entry)
        self.size += len(self.value)
        if ttl_ms := expiry_of(entry):
            # The remaining TTL was rounded to milliseconds on its way here.
            self.expires = read_at + (ttl_ms - 1) / 1000.0

    def is_superseded_by(self, head: bytes | None) -> bool:
        return head is not None and is_newer(head, self.head)

    def matches(self, head: bytes | None) -> bool:
        """Return whether a header, or None for no entry, describes the state that is cached."""
        if head is None or self.head is None:
            return head is None and self.value is None  # The tombstone may have been purged.
        return not (is_newer(head, self.head) or is_newer(self.head, head))


class NearCache:
    """The near cache that all buckets of one node share."""

    def __init__(self, kernel: Kernel, watches: KeyWatches) -> None:
        self._kernel = kernel
        self._watches = watches
        self._update_soon = kernel.tasks.portal.marshal(self._update_watches)
        """Schedules `_update_watches` in the node's thread, from any thread."""
        self.timer = kernel.runtime.clock.timer
        self.staleness = kernel.settings.kv.near_cache_staleness
        self._size_max = kernel.settings.kv.near_cache_memory

        self._records: OrderedDict[bytes, NearRecord] = OrderedDict()
        """The records by storage name, least recently used first."""
        self._size = 0
        self._changed: OrderedSet[bytes] = OrderedSet()
        """The names whose watches the node's thread has yet to start, stop or consult."""
        self._is_update_pending = False
        self._watched: set[bytes] = set()
        """The names that this cache has acquired from `KeyWatches`."""
        self._ring, _ = kernel.ring.current()
        """The ring as of its last change, to tell which slots the next change moves."""
        self.is_enabled = False
        """Whether any bucket reads through this cache. If none does, writes needn't invalidate."""

        registry = kernel.telemetry.metrics
        self.hits = Counter(
            "microos_kv_near_cache_hits",
            "Reads served from the near cache.",
            ("bucket",),
            registry=registry,
        )
        self.misses = Counter(
            "microos_kv_near_cache_misses",
            "Reads that missed the near cache.",
            ("bucket",),
            registry=registry,
        )
        self._dropped = Counter(
            "microos_kv_near_cache_drops",
            "Entries dropped from the near cache: `invalidated` by a write, `evicted` for lack of "
            "memory, or left `unconfirmed` by a lost connection or a ring change.",
            ("reason",),
            registry=registry,
        )
        self._declined = Counter(
            "microos_kv_near_cache_declined",
            "Keys that an owner had no room to watch.",
            registry=registry,
        )
        self._entries = Gauge(
            "microos_kv_near_cache_entries", "Keys in the near cache.", registry=registry
        )
        self._bytes = Gauge(
            "microos_kv_near_cache_bytes", "Memory used by the near cache.", registry=registry
        )

    def enable(self) -> None:
        """Start following changes. That costs traffic, so it waits until a bucket asks for it."""
        with shared_state.lock:
            was_enabled = self.is_enabled
            self.is_enabled = True
        if not was_enabled:
            self._kernel.tasks.portal.marshal(self._subscribe)()

    def get(self, name: bytes) -> NearRecord | None:
        """Return a key's record if it may be served."""
        with shared_state.lock:
            record = self._records.get(name)
            if record is None:
                return None
            # Checking the leases here, on the reader's clock, means that no timer has to fire.
            now = self.timer()
            leases_needed = record.quorum
            for lease in record.leases:
                if now < lease.until:
                    leases_needed -= 1
            if leases_needed > 0 or now >= record.expires:
                return None
            self._records.move_to_end(name)
            return record

    def reserve(self, slot: int, name: bytes) -> NearRecord:
        """Return the token for `fill`. Call this before the read starts."""
        with shared_state.lock:
            record = self._records.get(name)
            if record is None:
                record = NearRecord(slot, name)
                self._insert(name, record)
            return record

    def fill(self, name: bytes, token: NearRecord, entry: bytes | None, started: float) -> None:
        """Cache the result of a quorum read that began at `started`, according to `timer`."""
        record = NearRecord(token.slot, name)
        record.set_entry(entry, started)
        with shared_state.lock:
            # A local write that ended during the read has removed the token. The entry may predate
            # that write, and so may the owners' last reports, which would then confirm it. Any
            # other record under this name comes from another read, so it doesn't count.
            is_reserved = self._records.get(name) is token
            # Replacing a record with an equal one would only discard its leases.
            is_already_cached = started < token.expires and token.matches(record.head)
            if is_reserved and not is_already_cached:
                self._remove(name)
                if record.size <= self._size_max:
                    self._insert(name, record)
        self._schedule_update()

    def invalidate(self, names: Iterable[bytes], reason: str = "invalidated") -> None:
        """Drop these keys, and prevent reads that are in flight from caching them."""
        with shared_state.lock:
            for name in names:
                if name in self._records:
                    self._remove(name, reason)
        self._schedule_update()

    def clear(self, prefix: bytes = b"") -> None:
        """Invalidate every key whose storage name starts with `prefix`."""
        with shared_state.lock:
            names = [name for name in self._records if name.startswith(prefix)]
        self.invalidate(names)

    def _insert(self, name: bytes, record: NearRecord) -> None:
        self._records[name] = record
        self._size += record.size
        while self._size > self._size_max or len(self._records) > limits.KV_NEAR_CACHE_KEYS:
            least_recently_used = next(iter(self._records))
            self._remove(least_recently_used, "evicted")
        if not record.is_reservation:
            self._changed.add(name)

    def _remove(self, name: bytes, reason: str = "") -> None:
        record = self._records.pop(name)
        self._size -= record.size
        if name in self._watched:
            self._changed.add(name)
        else:
            self._changed.discard(name)
        if reason and not record.is_reservation:
            self._dropped.labels(reason).inc()

    def _schedule_update(self) -> None:
        if self._changed and not self._is_update_pending:
            self._is_update_pending = True
            self._update_soon()

    def _subscribe(self) -> None:
        """Subscribe to the change streams and to the ring. Threads: node only."""
        self._ring = self._kernel.ring.current()[0]
        self._watches.cache = self
        self._kernel.ring.on_change(self._on_ring_change)
        self._kernel.state_machines.on_timeline_replaced(self.clear)

    def _update_watches(self) -> None:
        """Watch the keys that have been cached, and release those that have been dropped.

        Threads: node only.
        """
        with shared_state.lock:
            self._is_update_pending = False
            changed = self._changed
            self._changed = OrderedSet()
            for name in changed:
                record = self._records.get(name)
                if record is not None and name not in self._watched:
                    self._watched.add(name)
                    self._watches.acquire(record.slot, name)
                elif record is None and name in self._watched:
                    self._watched.remove(name)
                    self._watches.release(name)
            self._entries.set(len(self._records))
            self._bytes.set(self._size)
        self._watches.flush()
        self.revalidate(changed)

    def revalidate(self, names: Iterable[bytes]) -> None:
        """Determine which owners confirm these keys, after their reports have changed.

        Threads: node only.
        """
        replica_sets = self._kernel.ring.current()[0].replica_sets
        with shared_state.lock:
            for name in names:
                record = self._records.get(name)
                if record is not None and not record.is_reservation and name in self._watched:
                    self._revalidate_record(name, record, replica_sets[record.slot])
        self._schedule_update()

    def _revalidate_record(
        self, name: bytes, record: NearRecord, replica_sets: Sequence[Sequence[ReplicaOwner]]
    ) -> None:
        """Give a record the leases that confirm it, or drop it. The caller holds the lock.

        Threads: node only.
        """
        key = self._watches.key(name)
        if any(map(record.is_superseded_by, key.heads.values())):
            self._remove(name, "invalidated")
            return

        leases = [lease for owner, lease in key.leases.items() if record.matches(key.heads[owner])]
        is_migrating = len(replica_sets) > 1
        quorum = quorum_size(len(replica_sets[0]))
        if not is_migrating and len(leases) >= quorum:
            record.leases = tuple(leases)
            record.quorum = quorum
        elif record.leases:
            # It has lost its quorum. A record that never had one stays, to wait for more reports.
            self._remove(name, "unconfirmed")

    def count_declined(self, count: int) -> None:
        self._declined.inc(count)

    def _on_ring_change(self) -> None:
        """Threads: node only."""
        before = self._ring.positions
        self._ring = self._kernel.ring.current()[0]
        after = self._ring.positions
        with shared_state.lock:
            moved = [
                name
                for name, record in self._records.items()
                if before[record.slot] != after[record.slot]
            ]
        self.invalidate(moved, "unconfirmed")
