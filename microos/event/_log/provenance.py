"""Records which cluster has published which part of an event log.

A position only identifies an event together with the cluster that published it, because a rebuilt
cluster counts its epochs from the start again. Restoring a backup with events then puts the old
cluster's positions in front of the new one's, whereas restoring one without events doesn't. The
epoch rises either way, so each restore has to record what it brought.

    epoch        1          2          3          4
    log     [ cluster A ][ A ... ]            [ cluster B ...
             └─ `restored` ──────┘             └─ `since`

Each epoch of a cluster has one sequence of events, and a log holds some beginning of it. Other
clusters rely on that to tell how much of the log they have copied (`_peering/offsets.py`).

Voters whose disks are rolled back break that rule, because they reuse positions without knowing it.
So the log also lists its periods, as `raft/lineage.py` does for the Raft log. A reader that has
seen other periods can then tell where the two sequences fork.

An application has nothing but a number when it resumes a subscription, so that number has to tell
us whether it is from this log. Each epoch's positions therefore begin at a random point, and the
log lists the ranges that it has jumped over. Another log's position almost certainly lies in one of
those, or beyond the end: the odds against it are `SHIFT_MAX` to the length of our log.
"""

from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.types import INDEX_BITS, pack_position

RESTORES_MAX = 64
"""How many backups of backups we remember. The events of earlier ones have long expired."""

PERIODS_MAX = 256
PERIODS_KNOWN = 8
"""How many periods a log remembers, and how many a reader does."""

SHIFT_MAX = 1 << 36
"""An epoch's positions exceed its Raft indexes by less than this, a quarter of their range."""

Position = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
ClusterIdText = Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)]


def epoch_of(position: int) -> int:
    return position >> INDEX_BITS


class Jump(msgspec.Struct, frozen=True, array_like=True):
    """The positions that a log has left out before the first event of an epoch."""

    last: Position
    """The position of the event before the jump, or 0."""
    start: Position
    """The position that goes with the epoch's Raft index 0."""
    entry: Position
    """The Raft log entry of the event after the jump, as `pack_position` numbers it."""

    @classmethod
    def into(cls, epoch: int, index: int, last: int, entropy: int) -> Jump:
        # Events without a key are partitioned by position, which a round number leaves as it is.
        start = pack_position(epoch, (entropy << 8) % SHIFT_MAX)
        return cls(last, start, pack_position(epoch, index))


def event_position(jumps: tuple[Jump, ...], epoch: int, index: int) -> int:
    """Return the lowest position that an event can have if it is in this Raft log entry."""
    if jumps and epoch_of(jumps[-1].start) == epoch:
        return jumps[-1].start + index
    return pack_position(epoch, index)


class EventPeriod(msgspec.Struct, frozen=True, array_like=True):
    """The events that one leader has appended, which end where the next period begins."""

    first: Position
    tag: Position
    """A hash of the first event, which includes its publisher's time and trace."""


def last_shared(known: tuple[EventPeriod, ...], periods: tuple[EventPeriod, ...]) -> int | None:
    """Return the last position that means in a log what it meant when we saw the `known` periods.

    The result is None if nothing suggests that the log has reused a position.
    """
    if not known or not periods or periods[-1] in known:
        return None
    for period in reversed(known):
        if period in periods:
            return periods[periods.index(period) + 1].first - 1
    if len(periods) == PERIODS_MAX and known[-1].first < periods[0].first:
        return None  # We have been away for so long that the log has forgotten ours.
    return max(0, min(known[0].first, periods[-1].first) - 1)


class RestoredEvents(msgspec.Struct, frozen=True, array_like=True):
    """The events that one cluster had published when it was backed up."""

    cluster_id: ClusterIdText
    """Empty for another cluster's backup of format 5 or earlier, which doesn't name it."""
    first_epoch: int
    last_epoch: int
    last: Position
    """Where the backup's log ended. The original may have gone on."""


class Provenance(msgspec.Struct, frozen=True, array_like=True):
    restored: Annotated[tuple[RestoredEvents, ...], msgspec.Meta(max_length=RESTORES_MAX)] = ()
    since: int = 0
    """The first epoch whose events this cluster has published itself."""

    def after_restore(self, cluster_id: str, epoch: int, last: int, since: int) -> Provenance:
        """Return the provenance of a log that was backed up in `epoch`, and restored in `since`."""
        brought = RestoredEvents(cluster_id, self.since, epoch, last)
        return Provenance((*self.restored, brought)[-RESTORES_MAX:], since)

    def find(self, position: int) -> RestoredEvents | None:
        """Return the restored events of a position's epoch, if there are any."""
        epoch = epoch_of(position)
        found = (each for each in self.restored if each.first_epoch <= epoch <= each.last_epoch)
        return next(found, None)
