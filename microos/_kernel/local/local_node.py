"""The identity, files and sockets that a node acquires before any of its tasks start."""

import re
from collections.abc import Callable, Sequence

import msgspec

from microos._base.limits import NAME_LENGTH
from microos._base.security.keyring import Keyring, parse_keys
from microos._base.security.user_credential import UserCredential
from microos._base.telemetry.log_record import log_event
from microos._base.types import (
    Address,
    BootId,
    NodeId,
    is_remote_ip,
)
from microos._kernel.local.files import NodeFiles, OpenLog
from microos._kernel.local.port import bind
from microos._kernel.local.runtime import Runtime
from microos._kernel.net.network import StreamListener, UdpSocket
from microos._kernel.storage.files import wrap_os_errors
from microos.gossip.members import MemberFile
from microos.settings import Settings

HOST_LABEL_LENGTH = 63
"""The maximum length of a DNS label (RFC 1035), and thus of a Kubernetes pod's host name."""

_UNSAFE_IN_NAME = re.compile(r"[:/\x00-\x1f\x7f]")
"""Control characters, and those that make the command line take a name for an address."""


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
    has_saved_keys: bool = False
    """Whether the data directory holds in-memory keys from the previous run."""
    keyring: Keyring | None
    """The keys from the cluster secret, if there is one."""
    user_credential: UserCredential | None
    """What peers must prove to have, if the cluster has no secret."""
    listeners: Sequence[StreamListener]
    udp: UdpSocket

    @property
    def cluster_id(self) -> bytes:
        """The cluster ID, which is empty until this node has joined or bootstrapped a cluster.

        Threads: any.
        """
        return self.files.identity.cluster

    @property
    def never_holds_log(self) -> bool:
        """Whether this node never joins the Raft group."""
        return self.settings.client or self.settings.raft.observer

    @property
    def needs_port(self) -> bool:
        """Whether other nodes dial this one, unlike a client that was opened without services."""
        return bool(self.service) or not self.settings.client

    @property
    def was_on_network(self) -> bool:
        """Whether this node had peers in its previous run, and none of them was on loopback."""
        former = self.remembered.members if self.remembered else ()
        return bool(former) and all(is_remote_ip(member.address.host) for member in former)


async def open_local_node(
    runtime: Runtime,
    settings: Settings,
    service: str = "",
    listen_locally: Callable[[Address], StreamListener | None] | None = None,
    role: str = "",
    files: NodeFiles | None = None,
    opens_log: bool = True,
) -> LocalNode:
    """Load a node's files and open its sockets, which `Kernel.close` releases.

    Args:
        service: The primary service of this process.
        listen_locally: Returns the Unix socket listener for local admin commands, or None. It is
            called with the node's address as soon as the port is bound.
        role: The start of a generated name. Defaults to `service`.
        files: The node's files, if the caller has already loaded its identity.
        opens_log: Whether to open the log, which may change its files. Only then can the node run.

    Raises:
        UnavailableError: If every port in `bind` is in use.
        StorageError: If the data directory belongs to another node or cluster, or is in use.
    """
    # Load what the previous run has left behind.
    if files is None:
        files = await NodeFiles.load(runtime, settings.cluster)
    recovered_log = await files.recover() if opens_log else None
    remembered = await files.remembered()
    has_saved_keys = recovered_log is not None and not settings.client and _has_saved_keys(runtime)

    # Nobody dials a client that has no services.
    needs_port = bool(service) or not settings.client
    listener, udp, address = await bind(runtime, settings, needs_port=needs_port)

    try:
        control_listener = None if listen_locally is None else listen_locally(address)
    except BaseException:
        # There is no kernel yet that would close the sockets.
        listener.close()
        udp.close()
        raise
    listeners = [listener] if control_listener is None else [listener, control_listener]

    node_id = files.identity.node_id
    name = _node_name(runtime, settings, node_id, role or _default_role(settings, service))

    # Setting the lowest bit rules out 0, which stands for an unknown boot.
    boot = BootId(int.from_bytes(runtime.entropy(8), "big") | 1)

    # Without a secret, peers must prove that they belong to the same user.
    keyring = _create_keyring(settings)
    user_credential = _load_user_credential(runtime) if keyring is None else None

    return LocalNode(
        runtime=runtime,
        settings=settings,
        service=service,
        node_id=node_id,
        boot=boot,
        name=name,
        address=address,
        files=files,
        recovered_log=recovered_log,
        remembered=remembered,
        has_saved_keys=has_saved_keys,
        keyring=keyring,
        user_credential=user_credential,
        listeners=listeners,
        udp=udp,
    )


def _node_name(runtime: Runtime, settings: Settings, node_id: NodeId, role: str) -> str:
    """Return the configured name, or generate one that starts with `role`."""
    suffix = f"-{node_id[:8]}"
    if settings.client or settings.raft.observer:
        # Several of them may share the settings, so even a configured name gets the suffix.
        return _unique_name(settings.name or role, runtime.host_name, suffix)
    return settings.name or _unique_name(role, runtime.host_name, suffix)


def _has_saved_keys(runtime: Runtime) -> bool:
    with wrap_os_errors("the data directory"):
        return runtime.tables is not None and bool(runtime.tables.names())


def _create_keyring(settings: Settings) -> Keyring | None:
    if settings.secret is None:
        return None
    return Keyring(parse_keys(settings.secret), settings.cluster)


def _default_role(settings: Settings, service: str) -> str:
    if service:
        return service
    return "client" if settings.client else "node"


def _load_user_credential(runtime: Runtime) -> UserCredential | None:
    """Read this user's credential, and warn if its other processes won't be able to."""
    credential = runtime.user_credential
    if credential is None:
        return None
    credential.refresh()
    if not credential.is_shared:
        log_event(
            runtime.observe,
            "warning",
            "node.credential_not_stored",
            directories=", ".join(map(str, credential.runtime_directories)),
            advice=(
                "these directories can't be written to, or other users can access them; remove "
                "them, set XDG_RUNTIME_DIR to a private directory, or set `data_dir` or "
                "MICROOS_SECRET"
            ),
        )
    return credential


def _unique_name(role: str, host_name: str, suffix: str) -> str:
    """Return `ROLE-HOST` followed by `suffix`, shortening the role if the name is too long."""
    host = host_name.partition(".")[0].encode("ascii", "ignore").decode()[:HOST_LABEL_LENGTH]
    if host and host != role:
        suffix = f"-{host}{suffix}"
    role_bytes = _UNSAFE_IN_NAME.sub("-", role).encode(errors="replace")
    suffix_bytes = _UNSAFE_IN_NAME.sub("-", suffix).encode(errors="replace")
    name = role_bytes[: NAME_LENGTH - len(suffix_bytes)] + suffix_bytes
    return name.decode(errors="ignore")  # The cut may have split a character.
