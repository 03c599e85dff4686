"""What an attacker can do with a machine that they control.

An attacker isn't bound by the public API: they read their node's memory, remove its checks, and
send whatever the protocol can express. The functions here do so with a simulated node, which is
their first argument. Tests observe the victims through the public API wherever it shows enough.
"""

from __future__ import annotations

from typing import Any

from microos._kernel.admission.credentials import admission_tls, obtain_credentials
from microos._kernel.membership.roster import AnnounceClient
from msgspec.structs import replace

from microos import Node, Settings
from microos._base.callbacks import do_nothing
from microos._base.clock import SystemClock
from microos._base.codec import encode
from microos._base.hashing import label_hash
from microos._base.types import Address, NodeId, parse_address
from microos._kernel.calls.outgoing import CallerStreams
from microos._kernel.calls.streams import ItemReceiver
from microos._kernel.consensus.feed.protocol import FEED, FeedRequest, FeedResponse
from microos._kernel.membership.health import HealthAdvert
from microos._kernel.net.handshake import HandshakeConnection, exchange_hellos
from microos._kernel.net.wire import pack_preface
from microos._kernel.storage.memory import MemoryDisk
from microos.auth import Identity
from microos.errors import UnauthorizedError, UnavailableError
from microos.settings._settings import with_join_token
from tests.support.simulator.scenario import Cluster

TIMEOUT = 5.0


# Tampering with the node.


def remove_checks(node: Node) -> None:
    """Make a node skip its own authorization checks, so that only other nodes can stop it."""
    access: Any = node._kernel.access
    access.require = do_nothing
    access.require_scope = do_nothing
    access.may_see = lambda *_: True


async def use_account(node: Node, identity: Identity | None) -> None:
    """Make a node present this identity's token as that of its own service account."""
    access = node._kernel.access
    if identity is not None:
        access.call_token = await node._features.auth_driver.issuer.bind_own(identity.token)
    access.own = identity


def replicated_state(node: Node) -> bytes:
    """Return everything that a node holds of the replicated log, and the secrets it decrypted."""
    group = node._kernel.log.group
    assert group is not None
    plaintexts = node.config._state_machine.plaintexts.values()
    return b"".join([*group.state_machines.snapshot(), *plaintexts])


def hello(node: Node, **claims: Any) -> Any:
    """Return the message with which a node introduces itself, changed by `claims`."""
    return replace(node._kernel.transport._hello(), **claims)


def public_key(node: Node) -> bytes:
    """Return the key with which a node that joined with a token authenticates its connections."""
    registered = node._kernel.registered
    assert registered is not None
    return registered.credentials.own_entry().key[:32]


def announcement(node: Node, *, is_leaving: bool = False, **claims: Any) -> AnnounceClient:
    """Return the command that puts a client on the roster, changed by `claims`."""
    local = node._kernel.local
    honest = AnnounceClient(
        local.node_id, local.boot, local.name, local.address, "", b"", HealthAdvert(), is_leaving
    )
    return replace(honest, **claims)


# Forged commands and requests.


async def submit(node: Node, state_machine: Any, command: object, timeout: float = TIMEOUT) -> Any:
    """Submit any command to the replicated log, and return its result."""
    return await node._kernel.log.execute(state_machine, command, timeout=timeout)


async def request(
    node: Node, victim: str, endpoint: str, body: bytes, timeout: float = TIMEOUT, **options: Any
) -> Any:
    """Call any endpoint, even an internal one, on the node whose ID is `victim`."""
    kernel = node._kernel
    deadline = kernel.runtime.clock.now() + timeout
    return await kernel.calls.attempt(NodeId(victim), endpoint, body, deadline, **options)


async def open_feed(node: Node, victim: str, wanted: FeedRequest, timeout: float = TIMEOUT) -> None:
    """Ask a member to stream its replicated state, and never read the stream."""
    scheduler = node._kernel.calls.scheduler
    feed = ItemReceiver[FeedResponse](
        FEED, FeedResponse, scheduler=scheduler, idle=timeout, at_caller=True
    )
    await request(node, victim, FEED, encode(wanted), timeout, streams=CallerStreams(None, feed))


# Forged connections.


async def begin_handshake(node: Node, victim: Node, **claims: Any) -> HandshakeConnection:
    """Perform a handshake, except for the `UseLink` that completes it."""
    links = node._kernel.transport.links
    connection = HandshakeConnection(await links.network.dial(parse_address(victim.address)))
    await connection.secure_outbound(links.tls_factory, links.clock, None)
    await exchange_hellos(connection, links.label, replace(links.me(), **claims))
    return connection


async def dial_as(
    node: Node, cluster: Cluster, victim: Node, claimed_id: str, flags: int = 0, *, key: bytes = b""
) -> HandshakeConnection:
    """Connect with a certificate for another ID, made with `key` or else the node's private key."""
    local, label = node._kernel.local, cluster.settings.cluster
    assert local.credentials is not None
    tls = admission_tls(local.runtime, label, NodeId(claimed_id), key or local.credentials.private)
    stream = await cluster.outside_host().dial(parse_address(victim.address))
    connection = HandshakeConnection(stream)
    await connection.start_tls(tls.dial(), SystemClock())
    await connection.stream.send_all(pack_preface(label_hash(label), flags))
    return connection


async def request_admission(cluster: Cluster, token: str, disk: MemoryDisk | None = None) -> str:
    """Request admission from outside the cluster, and return the rejection reason ("" if admitted).

    Every request claims the same node ID. Its key is new, unless `disk` holds an earlier one.
    """
    runtime = replace(
        cluster[0]._kernel.runtime,
        network=cluster.outside_host(),
        disk=(disk or MemoryDisk()).attach(),
    )
    settings = with_join_token(Settings.local(join_token=token))
    try:
        await obtain_credentials(
            runtime, settings, NodeId("ff" * 16), "stranger", Address("10.0.9.9", 1)
        )
    except (UnauthorizedError, UnavailableError) as error:
        return error.reason
    return ""
