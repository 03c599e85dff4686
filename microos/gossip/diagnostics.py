"""Observations of the gossip core, for the log, metrics, dashboard, simulator and tests."""

import msgspec

from microos._base.types import Address, BootId, Incarnation, NodeId
from microos.gossip.members import MemberState


class MemberJoined(msgspec.Struct, frozen=True, gc=False):
    """An unknown member, or one that had left, is alive."""

    _logged_as = ("info", "joined")

    node_id: NodeId
    name: str
    address: Address


class MemberUpdated(msgspec.Struct, frozen=True, gc=False):
    """A member changed its labels or name, or a newer record of it has arrived here."""

    node_id: NodeId


class MemberMoved(msgspec.Struct, frozen=True, gc=False):
    """A member listens at a new address."""

    _logged_as = ("info", "moved")

    node_id: NodeId
    old: Address
    new: Address


class MemberRestarted(msgspec.Struct, frozen=True, gc=False):
    """A member runs as a new process, so the old process is gone."""

    _logged_as = ("info", "restarted")

    node_id: NodeId
    old: BootId
    new: BootId


class MemberSuspected(msgspec.Struct, frozen=True, gc=False):
    """A member is suspected for the first time in this incarnation."""

    _logged_as = ("warning", "suspected")

    node_id: NodeId
    incarnation: Incarnation
    by: NodeId
    refused: bool


class MemberRefuted(msgspec.Struct, frozen=True, gc=False):
    """A member that was suspect or dead has refuted it."""

    _logged_as = ("info", "refuted")

    node_id: NodeId
    was: MemberState


class MemberDied(msgspec.Struct, frozen=True, gc=False):
    """A member is dead. Noted once per death, never for a member that left."""

    _logged_as = ("warning", "died")

    node_id: NodeId
    boot: BootId
    refused: bool
    """Whether refused connections proved the death, instead of a timeout."""


class MemberLeft(msgspec.Struct, frozen=True, gc=False):
    """A member has left, or an operator asked to forget it."""

    _logged_as = ("info", "left")

    node_id: NodeId


class MemberReaped(msgspec.Struct, frozen=True, gc=False):
    """A tombstone has expired."""

    node_id: NodeId


class SelfAccused(msgspec.Struct, frozen=True, gc=False):
    """Another node listed this one as suspect, dead or left, and this node refuted it."""

    _logged_as = ("warning", "accused")

    by: NodeId | None
    incarnation: Incarnation
    """This node's new incarnation."""


class LeaveCompleted(msgspec.Struct, frozen=True, gc=False):
    """The leave is acknowledged by enough members, or timed out. Links may close now."""

    acknowledged: int


class NameConflict(msgspec.Struct, frozen=True, gc=False):
    """Two living members have the same name."""

    _logged_as = ("warning", "name_conflict")

    name: str
    nodes: tuple[NodeId, NodeId]


class IdentityConflict(msgspec.Struct, frozen=True, gc=False):
    """Another live process uses this node's id, probably from a copied data directory."""

    boot: BootId
    address: Address


class ClusterMismatch(msgspec.Struct, frozen=True, gc=False):
    """A node of another cluster sent a message. Its data is ignored. Noted once per process."""

    boot: BootId
    theirs: int


class UdpBlocked(msgspec.Struct, frozen=True, gc=False):
    """A member answers on streams but not to datagrams. Noted once until it answers a datagram."""

    _logged_as = ("warning", "udp_blocked")

    node_id: NodeId


class GossipStalled(msgspec.Struct, frozen=True, gc=False):
    """This node did not run for a while. Timeouts in that time do not count against others."""

    _logged_as = ("warning", "stalled")

    gap: float
    """Length of the stall [s]."""


class DigestRepaired(msgspec.Struct, frozen=True, gc=False):
    """An exchange with another member changed `count` records of this node's table."""

    count: int


class JoinRejected(msgspec.Struct, frozen=True, gc=False):
    """A node refuses to let this one join. Noted once per address, until the answer changes."""

    _logged_as = ("warning", "refused")

    reason: str
    """`name`, `other_cluster`, or the reason of a `rejected:` dial (see `Dialled`)."""
    by: NodeId | None
    address: Address


class GossipDropped(msgspec.Struct, frozen=True, gc=False):
    """A well-formed input was ignored, because its content is not acceptable."""

    kind: str


Note = (
    MemberJoined
    | MemberUpdated
    | MemberMoved
    | MemberRestarted
    | MemberSuspected
    | MemberRefuted
    | MemberDied
    | MemberLeft
    | MemberReaped
    | SelfAccused
    | LeaveCompleted
    | NameConflict
    | IdentityConflict
    | ClusterMismatch
    | UdpBlocked
    | GossipStalled
    | DigestRepaired
    | JoinRejected
    | GossipDropped
)
