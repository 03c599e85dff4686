"""The ring's diagnostic events, consumed by logging, metrics, the console and tests.

Threads: any.
"""

import msgspec

from microos._base.types import NodeId, Revision
from microos.ring.ring import ReplicaOwner


class RingEpochProposed(msgspec.Struct, frozen=True):
    """A new ring epoch was committed."""

    _logged_as = ("info", "epoch_proposed")

    number: int
    revision: Revision
    members: int
    """The number of participating nodes."""
    changed: int
    """The number of slots whose replica sets changed."""
    joint: int
    """The number of slots that now have both a current and a next replica set."""


class SlotsSettled(msgspec.Struct, frozen=True):
    """Some slots have finished migrating: their next replica set has become the current one."""

    revision: Revision
    count: int
    joint: int
    """The number of slots that are still migrating."""


class ReplicasLost(msgspec.Struct, frozen=True):
    """So many owners of these slots were decommissioned that some writes may have been lost."""

    _logged_as = ("error", "replicas_lost")

    revision: Revision
    slots: tuple[int, ...]
    owners: tuple[ReplicaOwner, ...]
    """The former owners that were decommissioned or fenced."""
    application_data: bool = True
    """False if no owner has reported application data. Set by the observing node."""

    @property
    def _log_level(self) -> str | None:
        # Every full restart empties the ring, and `OwnersDecommissioned` already records that.
        return "error" if self.application_data else None


class OwnersDecommissioned(msgspec.Struct, frozen=True):
    """These owners were confirmed to be permanently dead, or were force-removed by an operator."""

    _logged_as = ("warning", "owners_decommissioned")

    revision: Revision
    owners: tuple[ReplicaOwner, ...]
    application_data: bool = True
    """False if no owner has reported application data. Set by the observing node."""

    @property
    def _log_level(self) -> str:
        return "warning" if self.application_data else "info"


class RingPaused(msgspec.Struct, frozen=True):
    """Ring changes are suspended until the ring is resumed."""

    _logged_as = ("warning", "ring_paused")

    reason: str


class RingResumed(msgspec.Struct, frozen=True):
    """Ring changes are allowed again."""

    _logged_as = ("info", "ring_resumed")


class RingRemovalsHeld(msgspec.Struct, frozen=True):
    """Automatic removal of dead members is suspended because too many have failed together."""

    _logged_as = ("warning", "removals_held")

    dead: tuple[NodeId, ...]
    limit: int
    """The number of members that may be removed per minute."""


RingDiagnostic = (
    RingEpochProposed
    | SlotsSettled
    | ReplicasLost
    | OwnersDecommissioned
    | RingPaused
    | RingResumed
)
"""Events from the replicated state machine, which every node reports."""

PlannerDiagnostic = RingRemovalsHeld
"""Events from the planner, which only the leader reports."""
