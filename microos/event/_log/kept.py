"""What the event log's state machine knows about the part of the log that has expired.

`event/_retention/thinning.py` explains how the events that a group still needs are kept there.
"""

from collections.abc import Mapping
from shlex import quote
from zlib import crc32

import msgspec

from microos.event._log.provenance import Position
from microos.event._topic import is_broker_topic, matches_any

SHARE_FULL = "share"
"""The reason with which the log rejects a command for a full share. Callers see `quota`."""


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


def full_group(shares: Mapping[str, Share], topic: str, cause: int = 0) -> str:
    """Return a group whose full share stops a topic, or an empty string.

    Args:
        cause: The `group_tag` of the handler that is publishing, or whose callee is. If that
            group's own share is full, it passes every share. Otherwise its own could never empty,
            and two groups that publish to each other would wait forever. It gets no new work, so
            what it adds is limited by its backlog.
    """
    if not is_broker_topic(topic):  # Platform events and dead letters are never refused.
        return ""
    full = [name for name, share in shares.items() if share.is_full]
    if cause and cause in map(group_tag, full):
        return ""
    return min((name for name in full if matches_any(shares[name].patterns, topic)), default="")


def share_advice(group: str) -> str:
    """Return the ways to make room in a group's share."""
    name = quote(group)
    return (
        f"let its consumers catch up, give up its dead letters with `microos event discard {name}` "
        f"or the whole group with `microos event delete-group {name}`, or raise "
        "`microos event retention --size`"
    )
