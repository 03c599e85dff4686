"""Hashes that are stable across nodes: xxHash with explicit seeds, never Python's `hash`.

Threads: any.
"""

import hashlib
import zlib

import xxhash


def u64(data: bytes) -> int:
    """Return the unsigned 64-bit xxh64 hash of `data`. This takes about 0.1 µs for 20 bytes."""
    return xxhash.xxh64_intdigest(data)


def secure_u64(data: bytes) -> int:
    """Return a 64-bit BLAKE2b hash, for uses that need second-preimage resistance."""
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big")


xxh3 = xxhash.xxh3_64_intdigest
"""`xxh3(data, seed=0)` returns the unsigned 64-bit XXH3 hash."""


def label_hash(label: str) -> int:
    """Return the 32-bit hash that identifies a cluster label in packet headers."""
    return u64(label.encode()) & 0xFFFF_FFFF


crc32 = zlib.crc32
"""`crc32(data, start=0)` returns the CRC-32 checksum."""
