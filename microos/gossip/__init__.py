"""SWIM membership and failure detection without I/O: you supply the network and the clock.

This API is provisional, so it may change in any minor release. See docs/libraries/gossip.md.
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.types import Address, BootId, NodeId
    from microos.gossip.core import Gossip
    from microos.gossip.effects import DialRequest, GossipEffects
    from microos.gossip.members import GossipMember, LocalMember, MemberFile, MemberState
    from microos.gossip.messages import (
        DialCompleted,
        GossipSender,
        LinkClosed,
        decode_datagram,
        decode_link,
    )

__all__ = [
    "Address",
    "BootId",
    "DialCompleted",
    "DialRequest",
    "Gossip",
    "GossipEffects",
    "GossipMember",
    "GossipSender",
    "LinkClosed",
    "LocalMember",
    "MemberFile",
    "MemberState",
    "NodeId",
    "decode_datagram",
    "decode_link",
]

export_lazily(globals())
