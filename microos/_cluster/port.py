"""Binds a node's TCP and UDP sockets to the same port number."""

from __future__ import annotations

import errno

from microos._base.types import Address
from microos._net.network import Network, StreamListener, UdpSocket
from microos.errors import UnavailableError

BIND_ATTEMPTS = 16
"""The number of ephemeral ports to try when looking for one that is free for both TCP and UDP."""


async def bind(network: Network, address: Address) -> tuple[StreamListener, UdpSocket]:
    """Bind an address for both TCP and UDP. Port 0 selects an ephemeral port.

    Raises:
        UnavailableError: If the port is in use, or the address doesn't belong to this host.
    """
    for left in reversed(range(BIND_ATTEMPTS)):
        try:
            listener = await network.listen(address)
            try:
                return listener, await network.udp(listener.address)
            except BaseException:
                listener.close()
                raise
        except OSError as error:
            if address.port == 0 and left:
                continue
            advice = "stop the process that is using the port, or set `bind` to a different port"
            if error.errno == errno.EADDRNOTAVAIL:
                advice = "set `bind` to a local IP address"
            is_taken = error.errno == errno.EADDRINUSE
            reason = "the port is in use" if is_taken else error.strerror or error
            raise UnavailableError(
                f"cannot listen on {address}: {reason}; {advice}", reason="bind"
            ) from error
    raise AssertionError("unreachable")
