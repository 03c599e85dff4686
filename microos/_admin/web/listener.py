"""Binds the socket of the HTTP server. A supervisor does so without loading the server itself."""

import socket

from microos._base.types import Address
from microos.errors import UnavailableError

BACKLOG = 128
"""The number of connections that may wait to be accepted by any of our HTTP servers.

Load shedding can't see this queue. If it were long, an overloaded server would spend its time on
requests whose clients have already given up.
"""


def listen(address: Address) -> socket.socket:
    """Return a listening socket. Port 0 picks a free port.

    Raises:
        UnavailableError: If the address can't be bound.
    """
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        return socket.create_server((address.host, address.port), family=family, backlog=BACKLOG)
    except OSError as error:
        raise UnavailableError(
            f"cannot listen on {address} for HTTP: {error.strerror}; choose another address",
            reason="bind",
        ) from error
