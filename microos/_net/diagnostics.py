"""The notes of links, and the result of a dial."""

import msgspec

from microos._base.types import Address, BootId, NodeId


class LinkUp(msgspec.Struct, frozen=True):
    """A link to a process was established."""

    node_id: NodeId
    boot: BootId
    address: Address
    """The address on which the peer listens, according to its Hello."""
    inbound: bool
    service: str = ""
    """The first service of the process."""


class LinkLost(msgspec.Struct, frozen=True):
    """The link to a process ended, and no other connection replaces it."""

    node_id: NodeId
    boot: BootId
    clean: bool
    """One side had sent Bye. Otherwise the process may have died."""


class DialFailed(msgspec.Struct, frozen=True):
    """A node could not be reached, and the frames queued for it were dropped."""

    node_id: NodeId
    address: Address
    outcome: str
    """See `DialResult.outcome`."""


class DuplicateNodeId(msgspec.Struct, frozen=True):
    """Another live process uses this node's id."""

    _logged_as = ("error", "same_identity")

    address: Address
    is_older: bool
    """Whether it has run for longer than this one."""


class ForeignTraffic(msgspec.Struct, frozen=True):
    """Received data is not the microos protocol, or belongs to another cluster."""

    _logged_as = ("warning", "foreign")

    source: Address
    what: str
    """`http`, `foreign`, `malformed`, `silent`, `wrong_cluster`. Related to encryption: `plain`,
    `sealed`, `unauthenticated`; for datagrams also `unknown_key`, `forged`, `replayed`."""


class FilesExhausted(msgspec.Struct, frozen=True):
    """This process has too many open files to accept connections. It tries again."""

    _logged_as = ("warning", "files_exhausted")


LinkNote = LinkUp | LinkLost | DialFailed | DuplicateNodeId | ForeignTraffic | FilesExhausted


class DialResult(msgspec.Struct, frozen=True):
    """The result of one dial."""

    outcome: str
    """`ok`; `refused` (no process listens), `reset` (the peer closed the connection), `timeout`,
    `failed` (no route, or too many connections here), `rejected:REASON`. REASON is `other`
    (another node has the address), `self`, `cluster`, `foreign`, or a reason sent by the peer."""
    node_id: NodeId | None = None
    """The node that answered."""
    boot: BootId | None = None
