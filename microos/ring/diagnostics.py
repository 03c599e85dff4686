"""Events of the ring, for the log, metrics, the dashboard, the simulator and tests."""

import msgspec

from microos._base.types import NodeId, Revision
from microos.ring.ring import ReplicaOwner


class RingEpochProposed(msgspec.Struct, frozen=True):
    """A ring epoch was agreed on."""

    _logged_as = ("info", "epoch_proposed")

    number: int
    revision: Revision
    members: int
    """How many nodes take part."""
    changed: int
    """Slots whose chain has changed."""
    joint: int
    """Slots that are joint now."""


class SlotsSettled(msgspec.Struct, frozen=True):
    """The next owners of these slots have become their current owners."""

    revision: Revision
    count: int
    joint: int
    """Slots that are still joint."""


class ReplicasLost(msgspec.Struct, frozen=True):
    """Too many owners of these slots are gone: writes that only they had are lost."""

    _logged_as = ("error", "copies_lost")

    revision: Revision
    slots: tuple[int, ...]
    owners: tuple[ReplicaOwner, ...]
    """The former owners that are gone."""
    application_data: bool = True
    """False if no owner has reported application data. The observing node fills this in."""


class OwnersDecommissioned(msgspec.Struct, frozen=True):
    """These owners are dead for good, by proof or by an operator's command."""

    _logged_as = ("warning", "owners_gone")

    revision: Revision
    owners: tuple[ReplicaOwner, ...]
    application_data: bool = True
    """False if no owner has reported application data. The observing node fills this in."""


class RingPaused(msgspec.Struct, frozen=True):
    """No changes are proposed until the ring is resumed."""

    _logged_as = ("warning", "ring_paused")

    reason: str


class RingResumed(msgspec.Struct, frozen=True):
    """Changes are proposed again."""

    _logged_as = ("info", "ring_resumed")


class RingRemovalsHeld(msgspec.Struct, frozen=True):
    """Too many members are dead at once, so none is removed without an operator's command."""

    _logged_as = ("warning", "removals_held")

    dead: tuple[NodeId, ...]
    limit: int
    """How many may be removed within a minute."""


RingDiagnostic = (
    RingEpochProposed
    | SlotsSettled
    | ReplicasLost
    | OwnersDecommissioned
    | RingPaused
    | RingResumed
)
"""Events of the replicated state, reported on every node."""

PlannerDiagnostic = RingRemovalsHeld
"""Events of the planner, reported by the leader alone."""
