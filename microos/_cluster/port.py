"""Binds a node's TCP and UDP sockets to the same port, and derives the address to advertise."""

from __future__ import annotations

import errno

from microos._base.types import Address, PortRange
from microos._cluster.diagnostics import RandomPortChosen
from microos._cluster.runtime import Runtime
from microos._net.network import Network, StreamListener, UdpSocket
from microos.errors import UnavailableError
from microos.settings import Settings

BIND_ATTEMPTS = 16
"""The number of ephemeral ports to try when looking for one that is free for both TCP and UDP."""


async def bind(
    runtime: Runtime, settings: Settings, *, needs_port: bool
) -> tuple[StreamListener, UdpSocket, Address]:
    """Listen on the first free port of `bind`, and return the sockets and the advertised address.

    Args:
        needs_port: Whether other nodes dial this one. If not, any port will do as a last resort.

    Raises:
        UnavailableError: If all ports are in use, or the address doesn't belong to this host.
    """
    wanted, advertised = settings._port_ranges()
    ports = list(wanted.ports) if wanted.first else []
    if not (ports and needs_port):
        ports += [0] * BIND_ATTEMPTS
    for port in ports:
        try:
            listener, udp = await _listen(runtime.network, Address(wanted.host, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                continue
            is_foreign = error.errno == errno.EADDRNOTAVAIL
            raise UnavailableError(
                f"cannot listen on {wanted}: {error.strerror or error}; set `bind` to "
                + ("a local IP address" if is_foreign else "a different port"),
                reason="bind",
            ) from error
        bound = listener.address
        if wanted.first and not port:
            reason = f"{wanted} is in use, but a client without services needs no fixed port"
            runtime.observe("node", RandomPortChosen(bound.port, reason))
        public_port = advertised.first + port - wanted.first if port else bound.port
        return listener, udp, Address(advertised.host or bound.host, public_port)
    raise UnavailableError(_describe_exhaustion(wanted, settings), reason="bind")


async def _listen(network: Network, address: Address) -> tuple[StreamListener, UdpSocket]:
    listener = await network.listen(address)
    try:
        return listener, await network.udp(listener.address)
    except BaseException:
        listener.close()
        raise


def _describe_exhaustion(wanted: PortRange, settings: Settings) -> str:
    if len(wanted.ports) > 1 or settings.raft.observer:
        return (
            f"cannot listen on {wanted}: every port is in use; widen the range in `bind`, which "
            "needs a port for each process, including old workers that overlap with new ones "
            "during a restart"
        )
    example = PortRange(wanted.host, wanted.first, min(wanted.first + 9, 65535))
    return (
        f"cannot listen on {wanted}: the port is in use; stop the process that is using the port, "
        f"or set `bind` to a different port, or to a range such as {example} if several processes "
        "share the setting"
    )
