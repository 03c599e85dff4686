"""The client side of key watches, which are multiplexed over one change stream per owner.

    KeyWatch ─▶ wait_for_newer ─▶ watched key ◀─ headers ─ stream ◀─▶ owner (`ring/watchers.py`)

Each stream has at most two requests in flight, regardless of the number of watched keys: a
`WatchKeysRequest` that adds and removes keys, and a `PollKeysRequest` that waits for changes. A
change notification is merely a hint that the key should be reread.

Each key is watched on all of its live owners. Every acknowledged write reaches at least one of
those owners, so the watcher doesn't need to detect that an owner has failed or missed a write.
After any error, the stream is reopened and the owner reports the current entry header of every
watched key. This ensures that no change is missed, without rereading unchanged keys.

The near cache (`_caching/near_cache.py`) also needs to know that a key has not changed. A poll
that leaves nothing unreported proves this up to the time at which the poll was sent, and so renews
the stream's *lease*.

Threads: node only.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from typing import Protocol

import trio

from microos._base import limits
from microos._base.ordered_set import OrderedSet
from microos._base.timing.backoff import Backoff
from microos._base.timing.clock import Clock
from microos._kernel.calls.store_connection import RequestCallback, RequestOutcome
from microos.ring.core import StoreCore
from microos.ring.effects import RingResponseReceived, SendRingRequest
from microos.ring.entry import is_newer, is_tombstone
from microos.ring.messages import (
    KeyChangesResponse,
    PollKeysRequest,
    ReplicaCode,
    WatchKeysRequest,
)
from microos.ring.ring import ReplicaOwner
from microos.ring.watchers import POLL_SECONDS

REOPEN_BACKOFF = Backoff(0.1, 2.0)
"""The delay before restarting a failed stream."""

REREAD_INTERVAL = 1.0
"""The fallback polling interval, in seconds, for a key whose changes may go unreported."""

LINGER = 5.0
"""Seconds between sweeps for idle watches. A key remains watched for one to two intervals after the
last task has stopped waiting on it.
"""

POLLS_PER_LEASE = 4
"""How often a lease is renewed. Two polls fit into half a lease, which leaves half for delays."""

DECLINED_RETRY_DELAY = 30.0
"""Seconds after which the near cache's keys are offered again to an owner that declined."""

SendRequests = Callable[[Sequence[SendRingRequest], RequestCallback], None]


class WatchObserver(Protocol):
    """The part of `NearCache` that change streams use."""

    staleness: float

    def revalidate(self, names: Iterable[bytes]) -> None: ...
    def count_declined(self, count: int, /) -> None: ...
    def clear(self) -> None: ...


class StreamLease:
    """Until when, according to `Clock.timer`, the near cache may rely on a stream's reports."""

    until = -inf


class _WatchedKey:
    __slots__ = ("declined_by", "heads", "leases", "reported", "slot", "waiters")

    def __init__(self, slot: int) -> None:
        self.slot = slot
        self.heads: dict[ReplicaOwner, bytes | None] = {}
        """The entry header that each owner last reported, or None if it stores no entry."""
        self.leases: dict[ReplicaOwner, StreamLease] = {}
        """The leases of the owners that are certain to report the next change to their header."""
        self.declined_by: ReplicaOwner | None = None
        """An owner that declined to watch this key for lack of room."""
        self.waiters = 0
        self.reported = trio.lowlevel.ParkingLot()


class _OwnerStream:
    """The change stream for the keys that this node watches on one owner."""

    def __init__(self, owner: ReplicaOwner) -> None:
        self.owner = owner
        self.names: dict[bytes, int | None] = {}
        """The watched keys, each with the number of the request that last added it, if any has."""
        self.requests_sent = 0
        """The number of `WatchKeysRequest`s sent since the stream was opened."""
        self.lease = StreamLease()
        self.unsent: OrderedDict[bytes, None] = OrderedDict()
        """The keys that the owner has yet to add if they are in `names`, or else to remove."""
        self.number = 0
        """The stream's ID at the owner, or 0 until it is opened."""
        self.is_busy = False
        """Whether a `WatchKeysRequest` is in flight, or the stream is backing off."""
        self.is_polling = False
        self.failures = 0


class KeyWatches:
    """All of one node's key watches.

    Args:
        core: Returns the store core, which provides the ring and the live members.
        send: Sends requests to their owners, and passes each outcome to a callback.
    """

    def __init__(self, clock: Clock, core: Callable[[], StoreCore], send: SendRequests) -> None:
        self._clock = clock
        self._core = core
        self._send_requests = send
        self._keys: dict[bytes, _WatchedKey] = {}
        self._owners: dict[int, tuple[ReplicaOwner, ...]] = {}
        """The owners to watch keys on, for each slot in which a key has been watched."""
        self._streams: dict[ReplicaOwner, _OwnerStream] = {}
        self._last_number = 0
        self._idle: OrderedSet[bytes] = OrderedSet()
        """Keys that have become idle since the last sweep."""
        self._expiring: OrderedSet[bytes] = OrderedSet()
        """Keys that were already idle at the last sweep, and will be dropped by the next."""
        self._is_sweep_scheduled = False
        self._is_closed = False
        self.cache: WatchObserver | None = None

    async def wait_for_newer(self, slot: int, name: bytes, known: bytes) -> bytes:
        """Wait until a key should be reread.

        Args:
            known: The header of the entry that was read last.

        Returns:
            A newer header from one of the owners, or `known` if a change may have gone unreported.
        """
        is_new = name not in self._keys
        key = self.acquire(slot, name)
        try:
            if is_new:
                self.flush()  # Ask the owners to start reporting this key.

            while not self._is_closed:
                for header in key.heads.values():
                    if header is not None and is_newer(header, known):
                        return header

                # An owner without an entry may just be lagging. But the key may also have been
                # deleted and its tombstone collected, and then no newer header will ever arrive.
                may_be_deleted = None in key.heads.values() and not is_tombstone(known)
                if may_be_deleted or key.declined_by is not None:
                    # No report may ever come, so have the caller poll the key.
                    with self._clock.timeout(REREAD_INTERVAL) as scope:
                        await key.reported.park()
                    if scope.cancelled_caught:
                        return known
                else:
                    await key.reported.park()
            return known  # The node has stopped, which the caller's read will report.
        finally:
            self.release(name)

    def acquire(self, slot: int, name: bytes) -> _WatchedKey:
        """Watch a key until the matching `release`. Call `flush` to tell the owners."""
        key = self._keys.get(name)
        if key is None:
            key = self._keys[name] = _WatchedKey(slot)
            if slot not in self._owners:
                self._owners[slot] = () if self._is_closed else self._owners_up(slot)
            self._change_owners(name, key, old=(), new=self._owners[slot])
        self._idle.discard(name)
        self._expiring.discard(name)
        key.waiters += 1
        return key

    def release(self, name: bytes) -> None:
        key = self._keys[name]
        key.waiters -= 1
        if key.waiters:
            return
        idle_count = len(self._idle) + len(self._expiring)
        if self.cache is not None and idle_count >= limits.KV_IDLE_WATCHES_MAX:
            self._unwatch(name)  # The cache can evict keys much faster than they are swept.
        else:
            self._idle.add(name)
        self._schedule_sweep()

    def key(self, name: bytes) -> _WatchedKey:
        """Return what the owners have reported about an acquired key."""
        return self._keys[name]

    def close(self) -> None:
        """Wake all waiters and discard all streams, because the node has stopped."""
        self._is_closed = True
        self._streams.clear()
        for key in self._keys.values():
            key.reported.unpark_all()
        if self.cache is not None:
            self.cache.clear()

    def reroute(self) -> None:
        """Move the watches to the current owners after a ring or membership change."""
        if not self._keys or self._is_closed:
            self._owners.clear()
            return
        before = self._owners
        after = self._owners = {slot: self._owners_up(slot) for slot in before}
        if before == after:
            return
        moved = [name for name, key in self._keys.items() if before[key.slot] != after[key.slot]]
        for name in moved:
            key = self._keys[name]
            self._change_owners(name, key, old=before[key.slot], new=after[key.slot])
        self.flush()
        self._revalidate(moved)

    def _revalidate(self, names: list[bytes]) -> None:
        if self.cache is not None:
            self.cache.revalidate(names)

    def _owners_up(self, slot: int) -> tuple[ReplicaOwner, ...]:
        core = self._core()
        return tuple(filter(core.is_up, core.ring.current(slot)))

    def _change_owners(
        self,
        name: bytes,
        key: _WatchedKey,
        old: tuple[ReplicaOwner, ...],
        new: tuple[ReplicaOwner, ...],
    ) -> None:
        """Move a key from the `old` owners' streams to the `new` ones'. `flush` tells them."""
        for owner in old:
            if owner in new:
                continue
            stream = self._streams[owner]
            del stream.names[name]
            stream.unsent[name] = None
            # This owner won't report the key's next change, so its last report mustn't count.
            key.heads.pop(owner, None)
            key.leases.pop(owner, None)
            if key.declined_by == owner:
                key.declined_by = None

        for owner in new:
            if owner in old:
                continue
            if owner not in self._streams:
                self._streams[owner] = _OwnerStream(owner)
            stream = self._streams[owner]
            stream.names[name] = None  # No request has added it yet.
            stream.unsent[name] = None

    def _unwatch(self, name: bytes) -> None:
        key = self._keys.pop(name)
        if not self._is_closed:
            self._change_owners(name, key, old=self._owners[key.slot], new=())

    def _schedule_sweep(self) -> None:
        if not self._is_sweep_scheduled and (self._idle or self._expiring) and not self._is_closed:
            self._is_sweep_scheduled = True
            self._clock.call_at(self._clock.now() + LINGER, self._sweep)

    def _sweep(self) -> None:
        """Stop watching the keys that have had no waiters since the last sweep."""
        if self._is_closed:
            return
        expired = self._expiring
        self._expiring = self._idle
        self._idle = OrderedSet()
        for name in expired:
            self._unwatch(name)
        self.flush()
        self._is_sweep_scheduled = False
        self._schedule_sweep()

    # Streams.

    def flush(self) -> None:
        """Tell the owners which keys have been added and removed."""
        if self._is_closed:
            return
        for stream in list(self._streams.values()):  # Flushing an empty stream removes it.
            self._flush_stream(stream)

    def _flush_stream(self, stream: _OwnerStream) -> None:
        """Send the next batch of added and removed keys to an owner."""
        if self._streams.get(stream.owner) is not stream:
            return  # A timer or a response has outlived its stream.
        if not stream.names:
            del self._streams[stream.owner]  # The remote watch expires once polling stops.
            return
        if stream.is_busy or not stream.unsent:
            return  # A busy stream is flushed again after its response or its backoff.

        stream.is_busy = True
        request = self._take_next_request(stream)
        self._send(stream, request, partial(self._on_watch_response, stream, request))

    def _take_next_request(self, stream: _OwnerStream) -> WatchKeysRequest:
        """Turn a batch of a stream's unsent keys into a request, and record them as sent."""
        is_new = stream.number == 0  # This request opens the stream, or reopens it.
        if is_new:
            self._last_number += 1
            stream.number = self._last_number
        stream.requests_sent += 1

        add = []
        remove = []
        for _ in range(min(len(stream.unsent), limits.KV_WATCH_BATCH)):
            name, _ = stream.unsent.popitem(last=False)
            if name in stream.names:
                add.append((self._keys[name].slot, name))
                stream.names[name] = stream.requests_sent  # `_record_headers` relies on this.
            else:
                remove.append(name)

        return WatchKeysRequest(
            *self._header(stream),
            stream=stream.number,
            is_new=is_new,
            add=tuple(add),
            remove=tuple(remove),
            has_near_cache=self.cache is not None,
        )

    def _on_watch_response(
        self, stream: _OwnerStream, request: WatchKeysRequest, response: KeyChangesResponse
    ) -> None:
        """Make the waiters of declined keys fall back to rereading, and continue the stream."""
        if response.code == ReplicaCode.FULL:
            declined = [name for _, name in request.add]
            for name in declined:
                if name in stream.names:
                    self._keys[name].declined_by = stream.owner
                    self._keys[name].reported.unpark_all()
            if self.cache is not None:
                self.cache.count_declined(len(declined))
                retry = partial(self._resend, stream, declined)
                self._clock.call_at(self._clock.now() + DECLINED_RETRY_DELAY, retry)
        stream.is_busy = False
        if not stream.is_polling:
            self._poll(stream)
        self._flush_stream(stream)

    def _resend(self, stream: _OwnerStream, names: list[bytes]) -> None:
        stream.unsent.update((name, None) for name in names if name in stream.names)
        self._flush_stream(stream)

    def _poll(self, stream: _OwnerStream) -> None:
        stream.is_polling = True
        wait = POLL_SECONDS if self.cache is None else self.cache.staleness / POLLS_PER_LEASE
        request = PollKeysRequest(*self._header(stream), stream.number, int(wait * 1000.0))
        self._send(stream, request, partial(self._on_poll_response, stream, self._clock.timer()))

    def _on_poll_response(
        self, stream: _OwnerStream, sent_at: float, response: KeyChangesResponse
    ) -> None:
        """Record the reported headers, renew the lease if they are complete, and poll again."""
        stream.failures = 0
        number = stream.number
        self._record_headers(stream, response)
        if self.cache is not None:
            self._revalidate_and_renew(self.cache, stream, sent_at, response)
        if self._is_current(stream, number):  # Dropping keys from the cache may have closed it.
            self._poll(stream)

    def _record_headers(self, stream: _OwnerStream, response: KeyChangesResponse) -> None:
        """Note what an owner has reported about each key, and wake the key's waiters."""
        requests_processed = response.updates
        for name, header in response.heads:
            if name not in stream.names:
                continue  # The key has left the stream since the owner responded.
            key = self._keys[name]
            key.heads[stream.owner] = header
            # The key may have been removed from the stream and added again. A report from before
            # that says nothing about the writes in between, so it earns no lease.
            added_by_request = stream.names[name]
            if added_by_request is not None and added_by_request <= requests_processed:
                key.leases[stream.owner] = stream.lease
            key.reported.unpark_all()

    def _revalidate_and_renew(
        self,
        cache: WatchObserver,
        stream: _OwnerStream,
        sent_at: float,
        response: KeyChangesResponse,
    ) -> None:
        """Pass a poll's changes on to the near cache, and renew the lease if it had them all."""
        lease = stream.lease  # If the stream restarts below, its new lease mustn't be renewed.
        # Revalidate first, because other threads rely on the lease as soon as it is renewed.
        cache.revalidate([name for name, _ in response.heads])
        # An owner with a newer ring may know of a migration, after which writes can bypass it.
        if response.is_complete and response.revision <= self._core().ring.revision:
            lease.until = sent_at + cache.staleness

    def _is_current(self, stream: _OwnerStream, number: int) -> bool:
        """Return whether a stream has neither closed nor restarted since it had this number."""
        return self._streams.get(stream.owner) is stream and stream.number == number

    def _header(self, stream: _OwnerStream) -> tuple[int, int, int]:
        """Return the `boot`, `revision` and `stamp` that every request starts with."""
        core = self._core()
        return stream.owner.boot, core.ring.revision, core.stamp()

    def _send(
        self,
        stream: _OwnerStream,
        request: WatchKeysRequest | PollKeysRequest,
        then: Callable[[KeyChangesResponse], None],
    ) -> None:
        """Send a request, and pass its response to `then`. Any failure restarts the stream."""

        def done(outcome: RequestOutcome) -> None:
            if not self._is_current(stream, request.stream):
                return
            response = outcome.response if isinstance(outcome, RingResponseReceived) else None
            usable_codes = (ReplicaCode.OK, ReplicaCode.FULL)
            if isinstance(response, KeyChangesResponse) and response.code in usable_codes:
                then(response)
            else:
                self._restart_stream(stream)

        deadline = self._clock.now() + 2 * POLL_SECONDS
        self._send_requests([SendRingRequest(0, stream.owner, request, deadline)], done)

    def _restart_stream(self, stream: _OwnerStream) -> None:
        """Stop relying on a stream that may have missed a change, and reopen it after a backoff."""
        stream.number = 0  # This makes `_send` ignore the responses that are still on their way.
        stream.is_busy = True
        stream.is_polling = False
        reopen_at = self._clock.now() + REOPEN_BACKOFF.delay(stream.failures)
        self._clock.call_at(reopen_at, partial(self._reopen, stream))
        stream.failures += 1
        stream.requests_sent = 0
        stream.names = dict.fromkeys(stream.names)

        # The reopened stream's polls must not renew a lease that rests on the old one's reports.
        stream.lease = StreamLease()
        unconfirmed = []
        for name in stream.names:
            old_lease = self._keys[name].leases.pop(stream.owner, None)
            if old_lease is not None:
                unconfirmed.append(name)
        self._revalidate(unconfirmed)

    def _reopen(self, stream: _OwnerStream) -> None:
        stream.is_busy = False
        # The owner reports the current header of each key that is added, so no change is missed.
        stream.unsent = OrderedDict.fromkeys(stream.names)
        self._flush_stream(stream)
