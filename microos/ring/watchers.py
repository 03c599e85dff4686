"""The owner's side of key watches, with one change stream per watching node.

    watch(add, remove) ─▶ the stream's keys        poll ─▶ waits ─▶ changes (name, header)

A stream reports a key's entry header when the key is added to the stream, and again whenever the
entry changes. Changes between two polls are coalesced, so a stream holds at most one pending change
per key. A stream expires if the watching node stops polling. The client side is implemented in
`kv/_memory/watches.py`.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from collections import Counter, OrderedDict
from collections.abc import Container, Iterable, Iterator
from math import inf
from typing import NamedTuple

from microos._base import limits
from microos._base.ordered_set import OrderedSet
from microos._base.types import NodeId
from microos.ring.deadlines import DeadlineQueue
from microos.ring.effects import DeferredResponse
from microos.ring.entry import HEADER_SIZE, bucket_prefix_of
from microos.ring.messages import KeyChangesResponse, PollKeysRequest, ReplicaCode, WatchKeysRequest
from microos.ring.replica import Replica
from microos.ring.version_clock import VersionClock

POLL_SECONDS = 5.0
"""The maximum number of seconds that a poll waits for a change."""

EXPIRY_SECONDS = 30.0
"""Seconds without a poll after which a change stream expires."""

DEFER_SECONDS = 1.0
"""Seconds after which a key that an out-of-sync replica couldn't report is tried again."""


class KeyChangeStream:
    """The keys that one node watches on this owner, and their undelivered changes."""

    def __init__(self, node_id: NodeId, number: int) -> None:
        self.node_id = node_id
        self.number = number
        self.updates = 0
        """The number of `WatchKeysRequest`s that have been processed."""
        self.slots: dict[bytes, int] = {}
        """The slot of each watched name."""
        self.changed: OrderedDict[bytes, None] = OrderedDict()
        """The watched keys that have changed and will be reported by the next poll."""
        self.poll: int | None = None
        """The response handle of the pending long poll, if any."""
        self.timer = 0.0
        """When the pending poll times out or, if there is none, when the stream expires."""


class CompletedPoll(NamedTuple):
    """A poll's response handle and changed (slot, name) pairs. See `KeyChangesResponse`."""

    handle: int
    keys: list[tuple[int, bytes]]
    updates: int
    is_complete: bool


class ChangeStreamTable:
    """Manages the change streams of all nodes that watch keys on this owner."""

    def __init__(self) -> None:
        self._streams: dict[NodeId, KeyChangeStream] = {}
        self._by_name: dict[bytes, OrderedSet[KeyChangeStream]] = {}
        self._count = 0
        """The number of watched keys, summed over all streams."""
        self.buckets: Counter[bytes] = Counter()
        """The same for each bucket that has any, by its prefix. Callers must not modify this."""
        self._timers: DeadlineQueue[KeyChangeStream] = DeadlineQueue()
        self._deferred: OrderedSet[bytes] = OrderedSet()
        self._deferred_until = inf
        self.ready: OrderedSet[KeyChangeStream] = OrderedSet()
        """Streams whose pending poll is ready for a response. Callers must not modify this."""

    @property
    def names(self) -> Container[bytes]:
        """A live collection of the watched names."""
        return self._by_name

    def update(self, node_id: NodeId, request: WatchKeysRequest, now: float) -> int:
        """Add and remove watched keys, returning OK, FULL, or REJECTED for an unknown stream."""
        if request.is_new:
            self._open(node_id, request.stream, now)
        stream = self._streams.get(node_id)
        if stream is None or stream.number != request.stream:
            return ReplicaCode.REJECTED  # The stream has expired, or a newer one has replaced it.

        # Removals come first, because they may make room for the additions.
        self._remove(stream, request.remove)
        stream.updates += 1

        # The additions are all or nothing. A near cache has a lower limit, so that it leaves room
        # for other nodes' watches.
        limit = limits.KV_WATCHERS_MAX
        if request.has_near_cache:
            limit = limits.KV_NEAR_CACHE_WATCHERS_MAX
        if request.add and self._count + len(request.add) > limit:
            return ReplicaCode.FULL

        for slot, name in request.add:
            if name not in stream.slots:
                self._count += 1
                self.buckets[bucket_prefix_of(name)] += 1
            stream.slots[name] = slot
            self._by_name.setdefault(name, OrderedSet()).add(stream)
            self._mark_changed(stream, name)  # The next poll reports the key's current state.
        return ReplicaCode.OK

    def _open(self, node_id: NodeId, number: int, now: float) -> None:
        """Open a stream for a node, replacing its previous one."""
        if node_id in self._streams:
            self._close(self._streams[node_id])
        stream = KeyChangeStream(node_id, number)
        self._streams[node_id] = stream
        self._set_timer(stream, now + EXPIRY_SECONDS)

    def poll(self, node_id: NodeId, request: PollKeysRequest, handle: int, now: float) -> bool:
        """Register a long poll. Return False if the stream is unknown or already being polled."""
        stream = self._streams.get(node_id)
        if stream is None or stream.number != request.stream or stream.poll is not None:
            return False
        stream.poll = handle
        self._set_timer(stream, now + min(request.wait_ms / 1000.0, POLL_SECONDS))
        if stream.changed:
            self.ready.add(stream)
        return True

    def notify(self, names: Iterable[bytes]) -> None:
        """Record that these keys have changed, for every stream that watches them."""
        for name in names:
            for stream in self._by_name.get(name, ()):
                self._mark_changed(stream, name)

    def defer(self, name: bytes, now: float) -> None:
        """Report a key again later, because its state isn't known yet."""
        self._deferred.add(name)
        self._deferred_until = min(self._deferred_until, now + DEFER_SECONDS)

    def take(self, now: float) -> Iterator[CompletedPoll]:
        """Complete the polls that are ready."""
        ready = self.ready
        self.ready = OrderedSet()
        for stream in ready:
            handle = stream.poll
            stream.poll = None
            assert handle is not None
            count = min(len(stream.changed), limits.KV_WATCH_BATCH)
            names = [stream.changed.popitem(last=False)[0] for _ in range(count)]
            # A stream that was closed during a poll still owes that poll a response.
            is_open = self._streams.get(stream.node_id) is stream
            if is_open:
                self._set_timer(stream, now + EXPIRY_SECONDS)
            keys = [(stream.slots[name], name) for name in names]
            is_complete = is_open and not stream.changed
            yield CompletedPoll(handle, keys, stream.updates, is_complete)

    def wake(self, now: float) -> None:
        """Complete the polls that have timed out, and close the streams that have expired."""
        if now >= self._deferred_until:
            self.notify(self._deferred)
            self._deferred = OrderedSet()
            self._deferred_until = inf
        for stream in self._timers.due(now):
            if stream.poll is None:
                self._close(stream)
            else:
                self.ready.add(stream)

    @property
    def deadline(self) -> float:
        """When `wake` is next due."""
        return min(self._timers.deadline, self._deferred_until)

    def _mark_changed(self, stream: KeyChangeStream, name: bytes) -> None:
        stream.changed[name] = None
        if stream.poll is not None:
            self.ready.add(stream)

    def _remove(self, stream: KeyChangeStream, names: Iterable[bytes]) -> None:
        for name in names:
            if stream.slots.pop(name, None) is not None:
                self._count -= 1
                prefix = bucket_prefix_of(name)
                self.buckets[prefix] -= 1
                if not self.buckets[prefix]:
                    del self.buckets[prefix]
                stream.changed.pop(name, None)
                self._by_name[name].remove(stream)
                if not self._by_name[name]:
                    del self._by_name[name]

    def _close(self, stream: KeyChangeStream) -> None:
        del self._streams[stream.node_id]
        self._timers.remove(stream, stream.timer)
        self._remove(stream, list(stream.slots))
        if stream.poll is not None:
            self.ready.add(stream)

    def _set_timer(self, stream: KeyChangeStream, at: float) -> None:
        self._timers.remove(stream, stream.timer)
        stream.timer = at
        self._timers.add(stream, at)

    def check(self) -> None:
        """Assert all invariants."""
        streams = self._streams.values()
        assert self._count == sum(len(stream.slots) for stream in streams)
        assert self._count == sum(map(len, self._by_name.values())) <= limits.KV_WATCHERS_MAX
        names = [name for stream in streams for name in stream.slots]
        assert dict(self.buckets) == Counter(map(bucket_prefix_of, names))
        assert all(stream.changed.keys() <= stream.slots.keys() for stream in streams)
        assert len(self._timers) <= len(streams)


class WatchResponder:
    """Serves watch requests and polls, with the changes in this owner's replicas.

    Args:
        responses: Where to add each deferred response, with its handle.
    """

    def __init__(
        self,
        watchers: ChangeStreamTable,
        replica: Replica,
        stamps: VersionClock,
        responses: list[DeferredResponse],
    ) -> None:
        self._watchers = watchers
        self._replica = replica
        self._stamps = stamps
        self._responses = responses

    def serve(
        self, request: WatchKeysRequest | PollKeysRequest, sender: NodeId, now: float, handle: int
    ) -> KeyChangesResponse | None:
        """Update the sender's change stream, or defer a long poll until a watched key changes."""
        self._stamps.observe(request.stamp, now)
        if request.boot != self._replica.me.boot:
            code = ReplicaCode.WRONG_BOOT
        elif isinstance(request, WatchKeysRequest):
            code = self._watchers.update(sender, request, now)
        elif self._watchers.poll(sender, request, handle, now):
            return None
        else:
            code = ReplicaCode.REJECTED
        return KeyChangesResponse(code, self._replica.ring.revision, self._stamps.peek(now))

    def respond_to_polls(self, now: float) -> None:
        """Respond to the polls that have changes to report or have timed out."""
        if self._replica.has_changes:
            store = self._replica.store
            changed = store.changed
            store.changed = OrderedSet()
            self._watchers.notify(changed)
        for poll in self._watchers.take(now):
            heads = self._heads_of(poll.keys, now)
            response = KeyChangesResponse(
                ReplicaCode.OK,
                self._replica.ring.revision,
                self._stamps.peek(now),
                heads,
                poll.updates,
                poll.is_complete,
            )
            self._responses.append((poll.handle, response))

    def _heads_of(
        self, keys: list[tuple[int, bytes]], now: float
    ) -> tuple[tuple[bytes, bytes | None], ...]:
        """Return each watched key's name and header, or None for the header of an absent key."""
        now_ms = int(now * 1000.0)
        heads: list[tuple[bytes, bytes | None]] = []
        for slot, name in keys:
            entry = self._replica.store.get(slot, name, now_ms)
            if entry is not None:
                heads.append((name, entry[:HEADER_SIZE]))
            elif slot in self._replica.synced:
                heads.append((name, None))
            else:
                # On an out-of-sync replica, a missing key may simply not have arrived yet.
                self._watchers.defer(name, now)
        return tuple(heads)
