"""What a put, a delete, a conditional write or an increment does to a key's entry.

A sole owner (`sole_owner.py`) and the workers that write in place beside it must get the same
result from the same operation, so they all call `apply_change`.

Threads: any.
"""

from microos._base.types import Version
from microos.errors import MicroosError, RejectedError
from microos.ring.conditional_write import conflict, live_version_of
from microos.ring.entry import (
    CONDITIONAL,
    KEEPS_EXPIRY,
    NO_VERSION,
    TOMBSTONE,
    VERSION_SIZE,
    assign_ballot,
    from_wire,
    pack_entry,
    version_to_int,
)
from microos.ring.increment import CounterValue, apply_increment
from microos.ring.messages import Increment

type Outcome = Version | CounterValue | MicroosError
"""The new version, a counter's new value, or the reason why nothing has changed."""


def build_entry(version: bytes, value: bytes | None, ttl_ms: int, flags: int) -> bytes:
    """Return the entry of a put in wire format, or that of a delete if `value` is None."""
    if value is None:
        return pack_entry(version, expiry=0, flags=flags | TOMBSTONE, value=b"")
    return pack_entry(version, expiry=ttl_ms, flags=flags, value=value)


def conditional_entry(value: bytes | None, ttl_ms: int, flags: int, *, keeps_expiry: bool) -> bytes:
    """Like `build_entry`, for a conditional write. Whoever decides it fills in the version."""
    flags |= CONDITIONAL
    if keeps_expiry:
        flags |= KEEPS_EXPIRY
    return build_entry(NO_VERSION, value, ttl_ms, flags)


def apply_change(
    stored: bytes | None,
    entry: bytes,
    condition: Version | None,
    increment: Increment | None,
    version: bytes,
    now_ms: int,
) -> tuple[bytes | None, Outcome]:
    """Return the entry that replaces `stored`, and the operation's outcome.

    If the outcome is an error, the entry is None, and `stored` stays.

    Args:
        stored: The key's entry, which is taken to be live unless it is a tombstone. A put or a
            delete ignores it.
        entry: What to write, in wire format, with `NO_VERSION`. An increment ignores it.
        condition: The version that the key must have, 0 if it must be absent, or None.
        version: The new entry's version, which must exceed that of `stored`.
        now_ms: When a TTL starts, on the owner's clock.
    """
    if increment is not None:
        try:
            total, entry = apply_increment(increment, stored)
        except RejectedError as error:
            # Its frames lead to the caller, who would keep them all alive along with the error.
            error.__context__ = None
            return None, error.with_traceback(None)
        return assign_ballot(from_wire(entry, now_ms), version, stored), CounterValue(total)

    if condition is None:
        return version + from_wire(entry, now_ms)[VERSION_SIZE:], version_to_int(version)

    found = live_version_of(stored)
    if found != condition:
        return None, conflict(condition, found)
    return assign_ballot(from_wire(entry, now_ms), version, stored), version_to_int(version)
