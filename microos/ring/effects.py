"""The inputs and outputs of `StoreCore`: messages from its driver, and effects for it.

Threads: any.
"""

from collections.abc import Iterable, Mapping

import msgspec

from microos._base.types import BootId, NodeId
from microos.ring.messages import (
    AnyRingResponse,
    CoordinateResponse,
    KeyChangesResponse,
    RingRequest,
)
from microos.ring.reports import RingMemberView
from microos.ring.ring import ReplicaOwner, Ring

# Messages from the driver.


class RingResponseReceived(msgspec.Struct, frozen=True, gc=False):
    """The response to a `SendRingRequest`."""

    token: int
    response: AnyRingResponse


class RingRequestFailed(msgspec.Struct, frozen=True, gc=False):
    """A `SendRingRequest` has failed and will get no response."""

    token: int
    sent: bool
    """Whether the owner may have executed the request."""


class RingChanged(msgspec.Struct, frozen=True):
    """A new ring has been applied to this node's copy of the Raft state."""

    ring: Ring


class LiveMembersChanged(msgspec.Struct, frozen=True):
    """The current set of reachable (alive or suspected) members, with their boot IDs."""

    boots: Mapping[NodeId, BootId]
    in_sync_epochs: Mapping[ReplicaOwner, int] = {}
    """For each live process, the latest ring epoch in which all of its replicas were in sync."""
    zones: Mapping[NodeId, str] = {}
    returning: tuple[NodeId, ...] = ()
    """The members that are down, but are expected back within moments."""

    @staticmethod
    def from_views(
        views: Iterable[RingMemberView], returning: tuple[NodeId, ...] = ()
    ) -> LiveMembersChanged:
        """Build the message from a member table."""
        up = [view for view in views if view.is_up]
        # A suspected member may be dead, so we don't count on its replicas.
        alive = [view for view in up if view.state == "alive"]
        in_sync_epochs = {
            ReplicaOwner(view.node_id, view.boot): view.in_sync_epoch for view in alive
        }
        return LiveMembersChanged(
            boots={view.node_id: view.boot for view in up},
            in_sync_epochs=in_sync_epochs,
            zones={view.node_id: view.zone for view in up},
            returning=returning,
        )


# Effects for the driver.


class SendRingRequest(msgspec.Struct, frozen=True, gc=False):
    """Send a request to an owner.

    For each request, the driver must deliver exactly one `RingResponseReceived` or
    `RingRequestFailed`.
    """

    token: int
    owner: ReplicaOwner
    request: RingRequest
    deadline: float


DeferredResponse = tuple[int, CoordinateResponse | KeyChangesResponse]


class StoreEffects(msgspec.Struct, frozen=True, gc=False):
    """The pending effects that the store's driver must carry out."""

    requests: tuple[SendRingRequest, ...]
    done: tuple[tuple[int, object], ...]
    """Operation numbers with their results: a version, an entry, None, a page or an error."""
    responses: tuple[DeferredResponse, ...]
    """Deferred responses, each with the handle that was passed to `serve`."""
