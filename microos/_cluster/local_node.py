"""The identity, files and sockets that a node acquires before any of its tasks start."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from microos._base.types import Address, BootId, NodeId, is_untrusted, parse_address
from microos._cluster.admission.credentials import MemberCredentials, obtain_credentials
from microos._cluster.consensus.files import NodeFiles, OpenLog
from microos._cluster.port import bind
from microos._cluster.runtime import Runtime
from microos._net.network import StreamListener, UdpSocket
from microos._security.keyring import Keyring, parse_keys
from microos.gossip.members import MemberFile
from microos.settings import Settings


class LocalNode(msgspec.Struct, frozen=True, kw_only=True):
    """The identity and resources of the local node, shared by all parts of the kernel."""

    runtime: Runtime
    settings: Settings
    service: str
    """The primary (first) service of this process, or an empty string."""
    node_id: NodeId
    boot: BootId
    name: str
    address: Address
    """The address at which other nodes reach this one."""
    files: NodeFiles
    recovered_log: OpenLog | None
    remembered: MemberFile | None
    """The member list saved by this node's previous run."""
    shared_keyring: Keyring | None
    """The keys from the shared secret, if there is one."""
    credentials: MemberCredentials | None
    """This node's own keys, if the cluster uses join tokens."""
    listeners: Sequence[StreamListener]
    udp: UdpSocket

    @property
    def cluster_id(self) -> bytes:
        """The cluster ID, which is empty until this node has joined or bootstrapped a cluster."""
        return self.files.identity.cluster

    @property
    def never_holds_log(self) -> bool:
        """Whether this node never joins the Raft group."""
        return self.settings.client or self.settings.raft.observer

    @property
    def is_untrusted(self) -> bool:
        """Whether this is a client that joined with a join token, and so holds no cluster keys."""
        return is_untrusted(self.node_id)

    @property
    def has_state(self) -> bool:
        """Whether this node restored its state from the data directory at startup."""
        return self.recovered_log is not None and not self.files.quarantined


async def open_local_node(
    runtime: Runtime,
    settings: Settings,
    service: str = "",
    listen_locally: Callable[[Address], StreamListener | None] = lambda address: None,
) -> LocalNode:
    """Load a node's files and open its sockets, which `Kernel.close` releases.

    Args:
        service: The primary service of this process.
        listen_locally: Returns the Unix socket listener for local admin commands, or None. It is
            called with the node's address as soon as the port is bound.

    Raises:
        UnavailableError: If the port is already in use.
        StorageError: If the data directory belongs to another node or cluster, or is in use.
        UnauthorizedError: If the join token is rejected.
    """
    files = await NodeFiles.load(runtime, settings.cluster)
    log = await files.recover()
    remembered = await files.remembered()
    listener, udp = await bind(runtime.network, parse_address(settings.bind))
    address, node_id = _advertised(listener.address, settings), files.identity.node_id
    name = settings.name or f"node-{node_id[:4]}"
    try:
        credentials = await obtain_credentials(
            runtime, settings, node_id, name, address, is_member=bool(files.identity.cluster)
        )
        local = listen_locally(address)
    except BaseException:
        listener.close()
        udp.close()
        raise
    if settings.name and (settings.client or settings.raft.observer):
        name += f"-{node_id[:4]}"  # Several processes may share the configured name.
    secret = settings.secret
    return LocalNode(
        runtime=runtime,
        settings=settings,
        service=service,
        node_id=node_id,
        boot=BootId(int.from_bytes(runtime.entropy(8), "big") | 1),
        name=name,
        address=address,
        files=files,
        recovered_log=log,
        remembered=remembered,
        shared_keyring=None if secret is None else Keyring(parse_keys(secret), settings.cluster),
        credentials=credentials,
        listeners=[listener] if local is None else [listener, local],
        udp=udp,
    )


def _advertised(bound: Address, settings: Settings) -> Address:
    if not settings.advertise:
        return bound
    advertised = parse_address(settings.advertise)
    return Address(advertised.host, advertised.port or bound.port)
