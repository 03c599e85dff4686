"""What the event log's state machine knows about the part of the log that has expired.

`event/_retention/thinning.py` explains how the events that a group still needs are kept there.
"""

from shlex import quote
from zlib import crc32

import msgspec

from microos.event._log.provenance import Position


class Share(msgspec.Struct, frozen=True, array_like=True):
    """How much of its room for expired events a group uses, if that is at least half."""

    patterns: tuple[str, ...]
    """The topics that are refused while the share is full."""
    used: Position
    size: Position
    """Like `used`, this is in bytes."""

    @property
    def is_full(self) -> bool:
        return self.used >= self.size


def group_tag(group: str) -> int:
    """Return the nonzero 32 bits that stand for a consumer group in the flags of a call."""
    return crc32(group.encode()) or 1


def share_advice(group: str) -> str:
    """Return the ways to make room in a group's share."""
    name = quote(group)
    return (
        f"let its consumers catch up, give up its dead letters with `microos event discard {name}` "
        f"or the whole group with `microos event delete-group {name}`, or raise "
        "`microos event retention --size`"
    )
