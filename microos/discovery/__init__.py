"""Service discovery: finding out which nodes offer which services."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.types import Address, BootId, Incarnation, NodeId
    from microos._kernel.execution.watch import Watch
    from microos.discovery._discovery import Discovery, Heartbeat, InstanceChanges
    from microos.discovery._instance import Instance, InstanceChange
    from microos.discovery._record import Subscription
    from microos.gossip.members import GossipMember, MemberState

__all__ = [
    "Address",
    "BootId",
    "Discovery",
    "GossipMember",
    "Heartbeat",
    "Incarnation",
    "Instance",
    "InstanceChange",
    "InstanceChanges",
    "MemberState",
    "NodeId",
    "Subscription",
    "Watch",
]

export_lazily(globals())
