"""What the event log's state machine reports to the node's other parts. None of it is stored."""

import msgspec

from microos.event._log.closed import ClosedChunk


class EventsAppended(msgspec.Struct, frozen=True):
    """New events were appended to the log."""


class ChunkRemoved(msgspec.Struct, frozen=True):
    """A chunk has been removed or replaced."""

    closed: ClosedChunk
    is_too_old: bool = False


class ChunkExpired(msgspec.Struct, frozen=True):
    """The retention policy no longer asks for a chunk."""

    closed: ClosedChunk
    is_early: bool = False
    """Whether the policy would have kept it, but the log has too many chunks."""


class RetentionApplied(msgspec.Struct, frozen=True):
    """The retention policy has changed, or the leader has had it applied."""


class PublishingPaused(msgspec.Struct, frozen=True):
    """New events are being rejected because most voters' disks are nearly full."""

    _logged_as = ("warning", "events_rejected")


class PublishingResumed(msgspec.Struct, frozen=True):
    """New events are being accepted again."""

    _logged_as = ("info", "events_accepted")
