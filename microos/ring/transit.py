"""Deduct a message's time in transit from the TTLs of the entries that it carries.

Entries are sent with their remaining TTL, because the monotonic clocks of two nodes are unrelated.
Without a deduction, a write that was delayed in the socket buffer of a suspended owner would have
its TTL reset. Deducting too much is worse, because an entry that expires early becomes a tombstone,
which then replaces the value on every replica. The receiver therefore estimates the delay in two
ways and deducts the smaller result:

| estimate | too high if |
|---|---|
| receiver's version clock minus the message's `stamp` | the sender's version clock hasn't synced |
| age according to `sent`, minus the lowest delay observed | the sender's clock has fallen behind |

The first estimate is too high if the sender hasn't yet synchronized with a version clock that is
ahead of its own. That estimate is also used to recalibrate the second one, so errors caused by
clock drift and restarts don't accumulate.

If the first estimate indicates a delay but the second doesn't, either the two version clocks are
out of sync or all of the sender's messages so far have been delayed. The receiver can't distinguish
between these cases, so it rejects the message if the message was sent before the two nodes first
communicated, or if the unexplained delay exceeds `LATE_MS`. Rejecting a message is always safe: the
response synchronizes the clocks, and the request is retried as if it had been lost. A write that
was delayed by more than `LATE_MS` is also rejected if any of its entries would have expired in
transit, because the sender may have been suspended.

The same estimate rejects a request whose sender has stopped waiting for it. An owner that resumes
after a long pause would otherwise execute conditional writes that timed out long ago.

Invariants:

- The deduction applies only to the entries in the message. Entries that are already stored are
  never adjusted.
- The deduction never exceeds the delay measured against the sender's own clock, so it can't be
  inflated by a third node's clock.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

import msgspec
from msgspec.structs import force_setattr, replace

from microos._base.timing.hlc import COUNTER_BITS
from microos._base.types import NodeId
from microos.ring.entry import expiry_of, to_read_result, to_wire
from microos.ring.messages import (
    CoordinateResponse,
    FetchKeysResponse,
    GuessedWriteRequest,
    KeyWriteRequest,
    MultiReadResponse,
    MultiWriteRequest,
    PaxosAccept,
    ReplicaResponse,
    RingRequest,
    RingResponse,
)
from microos.ring.version_clock import VersionClock

LATE_MS = 1000
"""The delay, in milliseconds, beyond which a message may be rejected. This threshold must exceed
the normal round-trip time, because one node's version clock can lag behind another's by the one-way
network latency.
"""

FIRST_CONTACT_MS = 100
"""Milliseconds by which a message's timestamp may predate the first contact with its sender."""

PEERS_MAX = 4096
"""The maximum number of senders whose clock offsets are cached, with LRU eviction."""

PEER_TTL = 600.0
"""Seconds of silence after which a sender is forgotten, because most such senders have exited."""

_READ_RESULTS: frozenset[type] = frozenset({ReplicaResponse, CoordinateResponse, MultiReadResponse})
_WITH_ONE_ENTRY = frozenset(
    {KeyWriteRequest, GuessedWriteRequest, PaxosAccept, ReplicaResponse, CoordinateResponse}
)


class _PeerClock(msgspec.Struct, gc=False):
    """How one sender's clocks relate to ours, in milliseconds."""

    baseline: int
    """Our uptime minus the sender's, as an undelayed message would show it."""
    first_contact: int
    """Our version clock when the sender's first message arrived."""
    heard_at: float
    """When its latest message arrived, in seconds on the core's clock."""


class TransitClock:
    """Timestamps one node's outgoing messages and estimates the delay of incoming ones."""

    def __init__(self, stamps: VersionClock, now: float) -> None:
        self._stamps = stamps
        self._start = now
        self._peers: OrderedDict[NodeId, _PeerClock] = OrderedDict()
        """The senders, starting with the one that we haven't heard from for longest."""

    def sending[M: RingRequest | RingResponse](self, message: M, now: float) -> M:
        """Timestamp a new message, and return it."""
        force_setattr(message, "sent", self._uptime_ms(now))
        return message

    def received[M: RingRequest | RingResponse](
        self, message: M, sender: NodeId, now: float, timeout_ms: float = inf
    ) -> M | None:
        """Return the message with its transit time deducted from its TTLs, or None to drop it.

        Args:
            timeout_ms: How long the sender of a request waits for the response.
        """
        if message.sent == 0:
            return message  # The send time wasn't recorded, so there is nothing to measure.

        # The first estimate compares the version clocks. All times are in milliseconds.
        our_clock = self._stamps.peek(now) >> COUNTER_BITS
        sender_clock = message.stamp >> COUNTER_BITS
        clock_lag = our_clock - sender_clock

        # The second one compares our uptime now with the sender's when it sent the message. That
        # offset is the same for all undelayed messages (the baseline), so any excess is a delay.
        offset = self._uptime_ms(now) - message.sent
        peer = self._peers.get(sender)
        if peer is None:  # With nothing to compare it to, a first message counts as undelayed.
            peer = _PeerClock(baseline=offset, first_contact=our_clock, heard_at=now)
            self._add_peer(sender, peer)
        else:
            peer.heard_at = now
            self._peers.move_to_end(sender)
        uptime_lag = offset - peer.baseline

        # Either estimate may be too high, so we only believe the smaller one.
        delay = min(clock_lag, uptime_lag) if clock_lag > 0 and uptime_lag > 0 else 0

        # The rest of the offset becomes the new baseline. Otherwise clock drift, or a restart of
        # the sender, would look like a delay forever.
        peer.baseline = offset - delay

        # If the estimates disagree, the message may be as old as `clock_lag` says. That only
        # matters if it would then have timed out, or if it carries TTLs.
        predates_contact = sender_clock < peer.first_contact - FIRST_CONTACT_MS
        is_delay_unknown = clock_lag - delay > LATE_MS or predates_contact
        if is_delay_unknown and (clock_lag > timeout_ms or _ttls(message)):
            return None

        if delay < 2:  # A 1 ms delay may just be a rounding error.
            return message
        if delay > timeout_ms:
            return None  # The sender has stopped waiting, so the request must not take effect.
        if delay > LATE_MS and _is_write_that_expired(message, delay):
            return None
        return _deduct(message, delay)

    def _add_peer(self, sender: NodeId, peer: _PeerClock) -> None:
        self._peers[sender] = peer
        cutoff = peer.heard_at - PEER_TTL
        while len(self._peers) > PEERS_MAX or next(iter(self._peers.values())).heard_at < cutoff:
            self._peers.popitem(last=False)

    def _uptime_ms(self, now: float) -> int:
        """Return the uptime, counting from 1 because a `sent` of 0 means that it is unknown."""
        if now <= self._start:
            return 1
        return 1 + int((now - self._start) * 1000.0)


def _is_write_that_expired(message: RingRequest | RingResponse, delay: int) -> bool:
    """Return whether a very late request has an entry whose TTL would have run out in transit.

    The delay may really be a suspension of the sender, and storing the entry as a tombstone would
    then delete the value on every replica.
    """
    return isinstance(message, RingRequest) and any(ttl <= delay for ttl in _ttls(message))


def _deduct[M: RingRequest | RingResponse](message: M, delay: int) -> M:
    """Deduct `delay` milliseconds from a message's TTLs."""
    # In wire format, a TTL is an expiry on a clock that started at 0 when the message was sent.
    convert = to_read_result if type(message) in _READ_RESULTS else to_wire
    aged: M = _map_entries(message, partial(convert, now=delay))
    return aged


def _ttls(message: RingRequest | RingResponse) -> list[int]:
    """Return the TTLs, in milliseconds, of the expiring entries in a message."""
    entries: list[bytes] = []
    _map_entries(message, entries.append)
    return [ttl for ttl in map(expiry_of, entries) if ttl]


def _map_entries(message: Any, change: Callable[[bytes], bytes | None]) -> Any:
    """Return the message with `change` applied to each entry whose TTL is already running."""
    # `CoordinateRequest` is skipped, because the TTL only starts when the coordinator writes the
    # value.
    kind = type(message)  # Under load, every message gets here, and class patterns are slow.
    if kind in _WITH_ONE_ENTRY:
        if message.entry is not None and (entry := change(message.entry)) is not message.entry:
            return replace(message, entry=entry)
    elif kind is MultiWriteRequest:
        written = [(slot, name, change(entry)) for slot, name, entry in message.entries]
        return replace(message, entries=tuple(written))
    elif kind is FetchKeysResponse:
        pulled = [(name, change(entry)) for name, entry in message.entries]
        return replace(message, entries=tuple(pulled))
    elif kind is MultiReadResponse:
        read = [None if entry is None else change(entry) for entry in message.entries]
        return replace(message, entries=tuple(read))
    return message
