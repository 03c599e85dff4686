"""Hashes that are equal on every node: xxHash with explicit seeds, never Python's `hash`."""

from __future__ import annotations

import hashlib
import zlib

import xxhash


def u64(data: bytes) -> int:
    """Return xxh64 of `data`, range 0..2**64 - 1. Cost: about 0.1 µs for 20 bytes."""
    return xxhash.xxh64_intdigest(data)


def secure_u64(data: bytes) -> int:
    """Return a 64-bit BLAKE2b hash. No other data with the same hash can be found in time."""
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big")


xxh3 = xxhash.xxh3_64_intdigest
"""Returns xxh3-64 of (data, seed), range 0..2**64 - 1. The seed is 0 by default."""


def label_hash(label: str) -> int:
    """Return the low 32 bits of xxh64 of a cluster label, as used in packet headers."""
    return u64(label.encode()) & 0xFFFF_FFFF


crc32 = zlib.crc32
"""Returns the CRC-32 of (data, start). The initial value `start` is 0 by default."""
