"""The identity, files and sockets that a node acquires before any of its tasks start."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext

import msgspec

from microos._base.limits import NAME_LENGTH
from microos._base.security.keyring import Keyring, parse_keys
from microos._base.security.user_credential import UserCredential
from microos._base.telemetry.log_record import log_event
from microos._base.types import (
    Address,
    BootId,
    NodeId,
    client_name_suffix,
    is_remote_ip,
    is_untrusted,
    untrusted_node_id,
)
from microos._kernel.admission.credentials import (
    MemberCredentials,
    OpenKeyStore,
    obtain_credentials,
)
from microos._kernel.consensus.disk.files import NodeFiles, OpenLog
from microos._kernel.net.handshake import RegisteredMember
from microos._kernel.net.network import StreamListener, UdpSocket
from microos._kernel.port import bind
from microos._kernel.runtime import Runtime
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
    shared_keyring: Keyring | None
    """The keys from the shared secret, if there is one."""
    credentials: MemberCredentials | None
    """This node's own keys, if the cluster uses join tokens."""
    user_credential: UserCredential | None
    """What peers must prove to have, if the cluster has neither a secret nor join tokens."""
    open_key_store: OpenKeyStore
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
    def needs_port(self) -> bool:
        """Whether other nodes dial this one, unlike a client that was opened without services."""
        return bool(self.service) or not self.settings.client

    @property
    def was_on_network(self) -> bool:
        """Whether this node had peers in its previous run, and none of them was on loopback."""
        former = self.remembered.members if self.remembered else ()
        return bool(former) and all(is_remote_ip(member.address.host) for member in former)

    @property
    def is_untrusted(self) -> bool:
        """Whether this is a client that joined with a join token, and so holds no cluster keys."""
        return is_untrusted(self.node_id)

    @property
    def has_state(self) -> bool:
        """Whether this node restored its state from the data directory at startup."""
        return self.recovered_log is not None and not self.files.quarantined


class _Identity(msgspec.Struct, frozen=True, kw_only=True):
    """How a node presents itself to the others."""

    node_id: NodeId
    name: str
    service: str
    role: str
    """The start of a generated name."""


async def open_local_node(
    runtime: Runtime,
    settings: Settings,
    service: str = "",
    listen_locally: Callable[[Address], StreamListener | None] | None = None,
    key_store: OpenKeyStore | None = None,
    role: str = "",
    files: NodeFiles | None = None,
    opens_log: bool = True,
) -> LocalNode:
    """Load a node's files and open its sockets, which `Kernel.close` releases.

    Args:
        service: The primary service of this process.
        listen_locally: Returns the Unix socket listener for local admin commands, or None. It is
            called with the node's address as soon as the port is bound.
        key_store: Opens the directory with the credential that the clients on this machine share.
        role: The start of a generated name. Defaults to `service`.
        files: The node's files, if the caller has already loaded its identity.
        opens_log: Whether to open the log, which may change its files. Only then can the node run.

    Raises:
        UnavailableError: If every port in `bind` is in use.
        StorageError: If the data directory belongs to another node or cluster, or is in use.
        UnauthorizedError: If the join token is rejected.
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

    # Admission registers the node's address, so it can only happen once the port is bound. It uses
    # the saved ID and the default name, although clients and observers get their own further down.
    saved = _saved_identity(runtime, settings, files.identity.node_id, service, role)
    open_key_store = key_store or (lambda: nullcontext(runtime.disk))
    try:
        async with open_key_store() as key_disk:
            # A machine's clients share one key, which is therefore not on this node's own disk.
            runtime_with_keys = msgspec.structs.replace(runtime, disk=key_disk)
            credentials = await obtain_credentials(
                runtime_with_keys,
                settings,
                saved.node_id,
                saved.name,
                address,
                is_member=bool(files.identity.cluster),
                is_ephemeral=key_store is None and settings.data_dir is None,
            )
        # A client that has joined with a token is untrusted, and acts for its machine.
        machine = credentials.own_entry() if credentials is not None and settings.client else None
        control_listener = None if listen_locally is None else listen_locally(address)
    except BaseException:
        # There is no kernel yet that would close the sockets.
        listener.close()
        udp.close()
        raise
    listeners = [listener] if control_listener is None else [listener, control_listener]

    if machine is not None:  # This is an untrusted client.
        identity = _untrusted_identity(runtime, settings, saved, machine)
        remembered = None  # It doesn't gossip, so it has no use for a saved member list.
    elif settings.client or settings.raft.observer:
        name = _follower_name(runtime, settings, saved.role, _id_suffix(saved.node_id))
        identity = msgspec.structs.replace(saved, name=name)
    else:
        identity = saved

    # Setting the lowest bit rules out 0, which stands for an unknown boot.
    boot = BootId(int.from_bytes(runtime.entropy(8), "big") | 1)

    # Without a secret or join tokens, peers must prove that they belong to the same user.
    shared_keyring = _shared_keyring(settings)
    is_secured = shared_keyring is not None or credentials is not None
    user_credential = None if is_secured else _load_user_credential(runtime)

    return LocalNode(
        runtime=runtime,
        settings=settings,
        service=identity.service,
        node_id=identity.node_id,
        boot=boot,
        name=identity.name,
        address=address,
        files=files,
        recovered_log=recovered_log,
        remembered=remembered,
        has_saved_keys=has_saved_keys,
        shared_keyring=shared_keyring,
        credentials=credentials,
        user_credential=user_credential,
        open_key_store=open_key_store,
        listeners=listeners,
        udp=udp,
    )


def _saved_identity(
    runtime: Runtime, settings: Settings, node_id: NodeId, service: str, role: str
) -> _Identity:
    """Return the identity that goes with the node ID in the data directory."""
    role = role or _default_role(settings, service)
    name = settings.name or _unique_name(role, runtime.host_name, _id_suffix(node_id))
    return _Identity(node_id=node_id, name=name, service=service, role=role)


def _untrusted_identity(
    runtime: Runtime, settings: Settings, saved: _Identity, machine: RegisteredMember
) -> _Identity:
    """Return a new identity for an untrusted client. Peers find its machine's key by its ID."""
    node_id = untrusted_node_id(runtime.entropy(8).hex(), machine.node_id)
    service = saved.service or _default_service(machine)
    name = _follower_name(runtime, settings, saved.role, client_name_suffix(node_id))
    return _Identity(node_id=node_id, name=name, service=service, role=saved.role)


def _follower_name(runtime: Runtime, settings: Settings, role: str, suffix: str) -> str:
    """Return the name of a client or observer.

    Several of them may share the settings, so even a configured name gets the suffix.
    """
    return _unique_name(settings.name or role, runtime.host_name, suffix)


def _id_suffix(node_id: NodeId) -> str:
    return f"-{node_id[:8]}"


def _has_saved_keys(runtime: Runtime) -> bool:
    with wrap_os_errors("the data directory"):
        return runtime.tables is not None and bool(runtime.tables.names())


def _shared_keyring(settings: Settings) -> Keyring | None:
    if settings.secret is None:
        return None
    return Keyring(parse_keys(settings.secret), settings.cluster)


def _default_service(machine: RegisteredMember) -> str:
    """Members reject a client without a service if its join token lists any, so use the first."""
    return machine.services[0] if machine.services else ""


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
