"""Diagnostic events about links, and the result of a dial."""

import msgspec

from microos._base.types import Address, BootId, NodeId


class LinkUp(msgspec.Struct, frozen=True):
    """A link to a peer process was established."""

    node_id: NodeId
    boot: BootId
    address: Address
    """The address that the peer listens on, according to its `Hello`."""
    inbound: bool
    service: str = ""
    """The name of the peer's first service."""


class LinkLost(msgspec.Struct, frozen=True):
    """The link to a peer process has closed, and no other connection has replaced it."""

    node_id: NodeId
    boot: BootId
    clean: bool
    """Whether either side closed the link gracefully. If not, the peer may have crashed."""


class ConnectionReplaced(msgspec.Struct, frozen=True):
    """A connection stopped delivering data, and was resumed on a new one without any loss."""

    _logged_as = ("info", "connection_replaced")

    node_id: NodeId
    address: Address


class ConnectionStalled(msgspec.Struct, frozen=True):
    """A connection was closed, because its replacement stalled at the same byte."""

    _logged_as = ("warning", "connection_stalled")

    node_id: NodeId
    address: Address
    advice: str = (
        "handshakes with this node succeed but data doesn't get through, which usually means that "
        "the network drops large packets; lower the interface's MTU, clamp the TCP MSS, or allow "
        "ICMP 'fragmentation needed' and 'packet too big' messages"
    )


class DialFailed(msgspec.Struct, frozen=True):
    """A node could not be reached, and the frames queued for it were dropped."""

    node_id: NodeId
    address: Address
    outcome: str
    """See `DialResult.outcome`."""


class DuplicateNodeId(msgspec.Struct, frozen=True):
    """Another live process is using this node's ID."""

    _logged_as = ("error", "same_identity")

    address: Address
    is_older: bool
    """Whether the other process has been running longer than this one."""


class ForeignTraffic(msgspec.Struct, frozen=True):
    """This node received traffic that uses another protocol or belongs to another cluster."""

    _logged_as = ("warning", "foreign")

    source: Address
    what: str
    """The kind of traffic.

    One of `http`, `foreign`, `malformed`, `silent` or `wrong_cluster`. Encryption failures are
    reported as `plain`, `encrypted` or `unauthenticated`. For datagrams, the value can also be
    `unknown_key`, `forged` or `replayed`.
    """


class FilesExhausted(msgspec.Struct, frozen=True):
    """The process has run out of file descriptors for new connections, and will keep retrying."""

    _logged_as = ("warning", "files_exhausted")


LinkDiagnostic = (
    LinkUp
    | LinkLost
    | ConnectionReplaced
    | ConnectionStalled
    | DialFailed
    | DuplicateNodeId
    | ForeignTraffic
    | FilesExhausted
)


class DialResult(msgspec.Struct, frozen=True):
    """The result of an outbound connection attempt."""

    outcome: str
    """How the dial ended.

    - `ok`: the handshake succeeded.
    - `refused`: no process is listening.
    - `reset`: the peer closed the connection.
    - `timeout`: the peer didn't respond in time.
    - `failed`: there is no route, or this node has too many connections.
    - `rejected:REASON`: REASON is `other` (a different node is listening at the address), `self`,
      `cluster`, `foreign`, or a reason sent by the peer.
    """
    node_id: NodeId | None = None
    """The node that responded."""
    boot: BootId | None = None
