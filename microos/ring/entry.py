"""The binary format of one entry of the store: version, expiry, flags and value.

| offset | size | field |
|---|---|---|
| 0 | 8 | stamp of the hybrid logical clock |
| 8 | 8 | the writer: last 64 bits of its node id |
| 16 | 6 | expiry: ms on this node's clock; on the wire, ms that remain; 0: never |
| 22 | 1 | flags: 1 tombstone, 2 conditional, 4 renewed, 8 keeps expiry, 16 evictable |
| 23 | 1 | format of the value: 1 MessagePack |
| 24 | … | value; in a renewed entry, 16 bytes before it are the version it was written with |

Numbers are big-endian, so comparing the first 16 bytes compares versions. All copies of an entry
are equal except for the expiry. It is converted on sending and on receipt, because the clocks of
two nodes are unrelated, and `transit.py` deducts the time in between.

An entry is *renewed* when a conditional operation writes it again under a new ballot, to bring it
to a quorum (`conditional_write.py`). Replicas compare the ballot. Users see the version that the
entry was written with.

The flag *keeps expiry* marks an update that does not change when the key expires. The coordinator
copies the expiry of the value that it replaces and clears the flag. So time in transit does not
extend the expiry.

An owner may remove an *evictable* value when its memory is full (`store.py`).

An entry is a single `bytes` object. A tuple or an object with slots takes 100 bytes more.
"""

from __future__ import annotations

from math import ceil, inf

from microos._base.types import NodeId, Version

HEADER_SIZE = 24
VERSION_SIZE = 16
FLAGS_OFFSET = 22
"""Offset of the flags."""

TOMBSTONE = 1
CONDITIONAL = 2
RENEWED = 4
KEEPS_EXPIRY = 8
EVICTABLE = 16
MESSAGEPACK = 1
EXPIRY_MAX = (1 << 48) - 1
"""An entry with a later expiry never expires [ms]."""

NO_EXPIRY = bytes(6)
"""The expiry field of an entry that never expires. Most entries are such, so the hot path compares
it first."""

NO_VERSION = bytes(VERSION_SIZE)
"""The version of a key that was never written. It is older than any other version."""

NO_HEAD = NO_VERSION + b"\0"


def pack_entry(version: bytes, *, end: int, flags: int, value: bytes) -> bytes:
    """Return an entry.

    Args:
        version: 16 bytes.
        end: The expiry, or the time that remains [ms]; 0: never.
    """
    assert len(version) == VERSION_SIZE
    assert 0 <= end <= EXPIRY_MAX
    return version + end.to_bytes(6, "big") + bytes((flags, MESSAGEPACK)) + value


def tombstone(version: bytes, *, flags: int = 0) -> bytes:
    """Return the tombstone of a deleted or expired value."""
    return pack_entry(version, end=0, flags=flags | TOMBSTONE, value=b"")


def version_bytes(stamp: int, writer: int) -> bytes:
    """Return the version of a write: its stamp, then its writer."""
    return stamp.to_bytes(8, "big") + writer.to_bytes(8, "big")


def writer_of(node_id: NodeId) -> int:
    """Return the part of a node id that versions contain."""
    return int(node_id[-16:], 16)


def version_of(entry: bytes | None) -> bytes:
    """Return the version of an entry, or `NO_VERSION` if there is no entry."""
    return NO_VERSION if entry is None else entry[:VERSION_SIZE]


def head_of(entry: bytes | None) -> bytes:
    """Return version and flags, equal on all copies of an entry; `NO_HEAD` if there is none."""
    return (
        NO_HEAD if entry is None else entry[:VERSION_SIZE] + entry[FLAGS_OFFSET : FLAGS_OFFSET + 1]
    )


def visible_version_of(entry: bytes | None) -> bytes:
    """Return the version that users see: the one that the entry was written with."""
    if entry is not None and entry[FLAGS_OFFSET] & RENEWED:
        return entry[HEADER_SIZE : HEADER_SIZE + VERSION_SIZE]
    return version_of(entry)


def renew_entry(entry: bytes, ballot: bytes) -> bytes:
    """Return the entry under a new ballot, with its original version in front of the value."""
    flags = bytes((entry[FLAGS_OFFSET] | CONDITIONAL | RENEWED,))
    value = (
        entry[HEADER_SIZE:]
        if entry[FLAGS_OFFSET] & RENEWED
        else entry[:VERSION_SIZE] + entry[HEADER_SIZE:]
    )
    return (
        ballot
        + entry[VERSION_SIZE:FLAGS_OFFSET]
        + flags
        + entry[FLAGS_OFFSET + 1 : HEADER_SIZE]
        + value
    )


def assign_ballot(entry: bytes, ballot: bytes, before: bytes | None) -> bytes:
    """Return `entry` as the coordinator writes it under a ballot, in place of `before`."""
    end, flags = entry[VERSION_SIZE:FLAGS_OFFSET], entry[FLAGS_OFFSET]
    if flags & KEEPS_EXPIRY and before is not None:
        end = before[VERSION_SIZE:FLAGS_OFFSET]
    return ballot + end + bytes((flags & ~KEEPS_EXPIRY,)) + entry[FLAGS_OFFSET + 1 :]


def version_to_int(version: bytes) -> Version:
    """Return a version as the integer that users see; 0 means no version."""
    return Version(int.from_bytes(version, "big"))


def stamp_of(version: bytes) -> int:
    return int.from_bytes(version[:8], "big")


def is_tombstone(entry: bytes) -> bool:
    return bool(entry[FLAGS_OFFSET] & TOMBSTONE)


def is_evictable(entry: bytes) -> bool:
    """Return whether an owner may remove the value when its memory is full."""
    return entry[FLAGS_OFFSET] & (EVICTABLE | TOMBSTONE) == EVICTABLE


def is_conditional(entry: bytes) -> bool:
    return bool(entry[FLAGS_OFFSET] & CONDITIONAL)


def expiry_of(entry: bytes) -> int:
    return int.from_bytes(entry[16:22], "big")


def value_of(entry: bytes) -> bytes:
    return (
        entry[HEADER_SIZE + VERSION_SIZE :]
        if entry[FLAGS_OFFSET] & RENEWED
        else entry[HEADER_SIZE:]
    )


def is_newer(entry: bytes, than: bytes | None) -> bool:
    """Return whether `entry` replaces `than`. At equal versions, a tombstone replaces a value."""
    if than is None:
        return True
    mine, other = entry[:VERSION_SIZE], than[:VERSION_SIZE]
    return mine > other or (mine == other and is_tombstone(entry) and not is_tombstone(than))


def expire_if_due(entry: bytes, now: int) -> bytes:
    """Return the entry, or its tombstone if it has expired at `now` [ms]."""
    if entry[16:22] == NO_EXPIRY:
        return entry
    if expiry_of(entry) <= now:
        return to_tombstone(entry)
    return entry


def to_tombstone(entry: bytes) -> bytes:
    """Return the tombstone of a value that has expired or was evicted.

    It keeps the version of the value. So any later write replaces it, and an older value that
    arrives late does not.
    """
    return tombstone(entry[:VERSION_SIZE], flags=entry[FLAGS_OFFSET] & CONDITIONAL)


def to_wire(entry: bytes, now: int) -> bytes:
    """Return an entry for the wire: its expiry becomes the time that remains.

    An entry that has expired becomes its tombstone.
    """
    if entry[16:22] == NO_EXPIRY:
        return entry
    ttl_ms = expiry_of(entry) - now
    if ttl_ms <= 0:
        return expire_if_due(entry, now)
    return entry[:16] + ttl_ms.to_bytes(6, "big") + entry[22:]


def from_wire(entry: bytes, now: int) -> bytes:
    """Return a received entry: the time that remains becomes the expiry on this node's clock."""
    if entry[16:22] == NO_EXPIRY:
        return entry
    if is_tombstone(entry):
        return to_tombstone(entry)  # Tombstones never expire, whatever the sender says.
    return entry[:16] + min(now + expiry_of(entry), EXPIRY_MAX).to_bytes(6, "big") + entry[22:]


def ttl_to_ms(ttl: float | None) -> int:
    """Return a time to live in ms, rounded up; 0 (no expiry) for None or if it is too long."""
    ttl_ms = inf if ttl is None else ttl * 1000.0
    return ceil(ttl_ms) if ttl_ms < EXPIRY_MAX else 0
