"""Records which cluster has published which part of an event log.

A position only identifies an event together with the cluster that published it, because a rebuilt
cluster counts from the start again. Restoring a backup with events then puts the old cluster's
positions in front of the new one's, whereas restoring one without events doesn't. The epoch rises
either way, so each restore has to record what it brought.

    epoch        1          2          3          4
    log     [ cluster A ][ A ... ]            [ cluster B ...
             └─ `restored` ──────┘             └─ `since`

Each epoch of a cluster has one sequence of events, and a log holds some beginning of it. Other
clusters rely on that to tell how much of the log they have copied (`_peering/offsets.py`).
"""

from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.types import INDEX_BITS

RESTORES_MAX = 64
"""How many backups of backups we remember. The events of earlier ones have long expired."""

Position = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
ClusterIdText = Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)]


def epoch_of(position: int) -> int:
    return position >> INDEX_BITS


class RestoredEvents(msgspec.Struct, frozen=True, array_like=True):
    """The events that one cluster had published when it was backed up."""

    cluster_id: ClusterIdText
    """Empty for another cluster's backup from 0.6, which doesn't name it."""
    first_epoch: int
    last_epoch: int
    last: Position
    """Where the backup's log ended. The original may have gone on."""


class Provenance(msgspec.Struct, frozen=True, array_like=True):
    restored: Annotated[tuple[RestoredEvents, ...], msgspec.Meta(max_length=RESTORES_MAX)] = ()
    since: int = 0
    """The first epoch whose events this cluster has published itself."""

    def after_restore(self, cluster_id: str, epoch: int, last: int, since: int) -> "Provenance":
        """Return the provenance of a log that was backed up in `epoch`, and restored in `since`."""
        brought = RestoredEvents(cluster_id, self.since, epoch, last)
        return Provenance((*self.restored, brought)[-RESTORES_MAX:], since)

    def find(self, position: int) -> RestoredEvents | None:
        """Return the restored events of a position's epoch, if there are any."""
        epoch = epoch_of(position)
        found = (each for each in self.restored if each.first_epoch <= epoch <= each.last_epoch)
        return next(found, None)
