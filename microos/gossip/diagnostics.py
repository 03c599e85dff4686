"""Diagnostic events emitted by the gossip core, for logs, metrics, the console and tests."""

import msgspec

from microos._base.types import Address, BootId, Incarnation, NodeId
from microos.gossip.members import MemberState

LONG_STALL = 2.0
"""Seconds from which a stall is logged as a warning.

This is half of the default suspicion timeout. Shorter stalls are routine while a process is
starting, because its imports hold the GIL.
"""


class MemberJoined(msgspec.Struct, frozen=True, gc=False):
    """A new member has joined the cluster, or a member that had left has rejoined it."""

    _logged_as = ("info", "joined")

    node_id: NodeId
    name: str
    address: Address


class MemberUpdated(msgspec.Struct, frozen=True, gc=False):
    """A member's name, labels or member record changed."""

    node_id: NodeId


class MemberMoved(msgspec.Struct, frozen=True, gc=False):
    """A member's address has changed."""

    _logged_as = ("info", "moved")

    node_id: NodeId
    old: Address
    new: Address


class MemberRestarted(msgspec.Struct, frozen=True, gc=False):
    """A member has restarted, which implies that its old process has exited."""

    _logged_as = ("info", "restarted")

    node_id: NodeId
    old: BootId
    new: BootId


class MemberSuspected(msgspec.Struct, frozen=True, gc=False):
    """A member is suspected of having failed. Emitted once per incarnation."""

    # Workers that boot together keep a machine busy enough for this. Only a death is a warning.
    _logged_as = ("info", "suspected")

    node_id: NodeId
    incarnation: Incarnation
    by: NodeId
    refused: bool


class MemberRefuted(msgspec.Struct, frozen=True, gc=False):
    """A member that was suspected or declared dead has refuted the accusation."""

    _logged_as = ("info", "refuted")

    node_id: NodeId
    was: MemberState


class MemberDied(msgspec.Struct, frozen=True, gc=False):
    """A member was declared dead. Emitted once per death, and never for a graceful leave."""

    _logged_as = ("warning", "died")

    node_id: NodeId
    boot: BootId
    refused: bool
    """Whether the failure was detected through refused connections rather than a timeout."""


class MemberLeft(msgspec.Struct, frozen=True, gc=False):
    """A member has left, or an operator has removed it."""

    _logged_as = ("info", "left")

    node_id: NodeId


class MemberReaped(msgspec.Struct, frozen=True, gc=False):
    """The tombstone of a dead or departed member was removed from the member table."""

    node_id: NodeId


class SelfAccused(msgspec.Struct, frozen=True, gc=False):
    """This node refuted another node's report that it was suspect, dead or had left."""

    _logged_as = ("info", "accused")

    by: NodeId | None
    incarnation: Incarnation
    """This node's new incarnation."""


class LeaveCompleted(msgspec.Struct, frozen=True, gc=False):
    """The graceful leave was acknowledged or has timed out, so connections can now be closed."""

    acknowledged: int


class NameConflict(msgspec.Struct, frozen=True, gc=False):
    """Two live members have the same name."""

    _logged_as = ("warning", "name_conflict")

    name: str
    nodes: tuple[NodeId, NodeId]


class IdentityConflict(msgspec.Struct, frozen=True, gc=False):
    """Another live process is using this node's ID, probably from a copied data directory."""

    boot: BootId
    address: Address


class ClusterMismatch(msgspec.Struct, frozen=True, gc=False):
    """A message from a node in another cluster was ignored. Emitted once per remote process."""

    boot: BootId
    theirs: int


class UdpBlocked(msgspec.Struct, frozen=True, gc=False):
    """A member responds over TCP but not over UDP. Not emitted again until UDP has recovered."""

    _logged_as = ("warning", "udp_blocked")

    node_id: NodeId
    hint: str = "gossip falls back to TCP; allow UDP in both directions on the cluster port"


class UdpRestored(msgspec.Struct, frozen=True, gc=False):
    """UDP reaches all members again, so gossip no longer uses TCP."""

    _logged_as = ("info", "udp_restored")


class GossipStalled(msgspec.Struct, frozen=True, gc=False):
    """This node was stalled. Probes that timed out during the stall don't count as failures."""

    _logged_as = ("warning", "stalled")

    gap: float
    """Length of the stall, in seconds."""

    @property
    def _log_level(self) -> str:
        return "warning" if self.gap >= LONG_STALL else "info"


class DigestRepaired(msgspec.Struct, frozen=True, gc=False):
    """Anti-entropy repaired `count` records in this node's member table."""

    count: int


class JoinRejected(msgspec.Struct, frozen=True, gc=False):
    """A peer rejected this node's join request. Duplicate rejections aren't reported."""

    _logged_as = ("warning", "join_rejected")

    reason: str
    """`name`, `other_cluster`, or the reason for a `rejected:` dial (see `DialCompleted`)."""
    by: NodeId | None
    address: Address


class GossipDropped(msgspec.Struct, frozen=True, gc=False):
    """A well-formed message was dropped because it failed validation or exceeded a limit."""

    kind: str


GossipDiagnostic = (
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
    | UdpRestored
    | GossipStalled
    | DigestRepaired
    | JoinRejected
    | GossipDropped
)
