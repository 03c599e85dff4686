"""What the Raft group knows about its nodes from gossip. Every node computes this view."""

from typing import Literal

import msgspec

from microos.raft.sessions import CLUSTER_VERSION


class MemberHealth(msgspec.Struct, frozen=True):
    """A node's state according to gossip."""

    state: Literal["alive", "suspect", "dead", "stopped", "left"]
    """A node may be reported as `stopped` or `left` before it has finished shutting down."""
    since: float
    """When the node entered this state, in seconds on the leader's clock."""
    durable: bool | None = True
    """Whether the node has a data directory; None if it has not announced that yet."""
    zone: str = ""
    """The node's failure domain, which also determines its region. Empty if unknown."""
    host: str = ""
    writable: bool = True
    """Whether the node can write to its disk."""
    cluster_version: int = CLUSTER_VERSION
    """The highest cluster version that the node supports."""
    linked: bool = True
    """Whether the leader is connected to the node."""
    draining: bool = False
    """Whether the node is shutting down. It participates in Raft until it has stopped or left."""
    awaits_ring: bool = False
    """Whether the node wants to own keys, but hasn't been in sync with any ring epoch yet."""
    is_low_on_space: bool = False
    """Whether the node's disk is nearly full."""
