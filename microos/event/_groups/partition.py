"""What a consumer knows about each of its partitions, and about each event that it has in memory.

Read `delivery.py` first. `buffer.py` makes all transitions of `ReadState`, and `scheduler.py` makes
all those of `EventPhase`.

Threads: node only.
"""

from enum import Enum, auto
from math import inf

import msgspec

from microos.event._groups.commands import UnackedEvent
from microos.event._record import StoredEvent


class EventPhase(Enum):
    """What a commit says about a pending event."""

    WAITING = auto()
    """It isn't in flight."""
    STARTING = auto()
    """It is committed as in flight first, and starts afterwards."""
    RUNNING = auto()
    """The driver has it, as a delivery or as a dead letter, and owes us the outcome."""


class ReadState(Enum):
    """How a partition takes part in reading the log."""

    PAUSED = auto()
    """It has its own read position, and isn't part of the current read."""
    SEPARATE = auto()
    """It has its own read position, and is part of the current read."""
    SHARED = auto()
    """It uses the shared read position, and is part of every read."""


# These are used for every event, and a lookup through the class is slow.
WAITING, STARTING, RUNNING = EventPhase.WAITING, EventPhase.STARTING, EventPhase.RUNNING
PAUSED, SEPARATE, SHARED = ReadState.PAUSED, ReadState.SEPARATE, ReadState.SHARED


class PendingEvent(msgspec.Struct, eq=False, gc=False):
    """An event that has been read, but not yet acknowledged."""

    stored: StoredEvent
    phase: EventPhase = WAITING

    # Retries.
    attempts: int = 0
    """The number of attempts that have started, including one that is running."""
    reason: str = ""
    """Why the last attempt failed."""
    due: float = -inf
    """When its backoff ends, on the node's clock, or -inf if it isn't in one."""
    retry_at: int = 0
    """When the backoff after a failure ends, as Unix time for the next owner, or 0."""
    undecodable_since: int = 0
    """The Unix time since which it has waited for code that can decode it, or 0."""
    awaited_topic: str = ""
    """The topic that a full share stops, if the handler has to publish there."""
    blocked_count: int = 0
    """How many times this consumer has found that topic stopped."""
    unconfirmed_refusals: int = 0
    """How many times a share has refused the handler since this consumer last saw it full."""

    # Crashes.
    crashes: int = 0
    """How many times the process has crashed while this event was in flight."""
    is_in_doubt: bool = False
    """Whether an owner that crashed may have started it after its last commit."""
    needs_write_ahead: bool = False
    """Whether it must be committed as in flight before it starts."""


class OwnedPartition(msgspec.Struct, eq=False):
    """A partition that is assigned to this consumer."""

    number: int
    assigned_at: tuple[float, float]
    """When we took it over, on the node's clock and as Unix time."""

    # Reading. An event is still to be read if it lies after `position`, if it lies after its key's
    # entry in `lagging`, or if it is in `inherited`.
    position: int
    """The read position. While the state is `SHARED`, the shared one applies if it is later."""
    lagging: dict[int, int]
    """The keys that have fallen behind `position`, each with its own read position."""
    inherited: dict[int, UnackedEvent]
    """The previous owner's unacknowledged events that we haven't read yet, by position."""

    # Committing.
    commit_position: int
    """The next commit lists the pending events at least up to here. No later one has started."""

    # Recovering from a crash.
    crashes: int
    """How many owners in a row had crashed when we took over (see `PartitionProgress`)."""
    in_doubt_until: int
    """The events that we read up to this position are in doubt. It is 0 if none are."""
    in_doubt_count: int = 0
    """How many such events we have read."""

    read_state: ReadState = PAUSED
    rereading: set[int] = set()
    """The keys in `lagging` that are part of the current read."""
    pending: dict[int, PendingEvent] = {}
    """The events in memory, by position."""
    running: int = 0
    """How many of those are `RUNNING`."""
    is_revoked: bool = False
    """Whether it starts no more events, and will be released once none is running."""
    has_progress: bool = False
    """Whether the next commit must include it."""
