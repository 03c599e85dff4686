"""Accepts control connections, which the CLI uses to run admin operations on a node."""

from typing import TYPE_CHECKING

from microos._base import limits
from microos._base.security.authorizer import Authorizer
from microos._base.timing.clock import Clock
from microos._kernel.net import network
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import OverloadedError

if TYPE_CHECKING:
    from microos._node.node import Node


class ControlConnections:
    """The control connections of one node.

    Args:
        access: Authorizes admin operations.
    """

    def __init__(self, node: Node, clock: Clock, access: Authorizer) -> None:
        self._node = node
        self._clock = clock
        self._access = access
        self._clients = 0
        self._rejected = 0

    async def serve(self, stream: network.ByteStream) -> None:
        """Serve a connection whose preface has already been read, until either side closes it.

        Raises:
            trio.BrokenResourceError: If the connection breaks.
        """
        # Import lazily, because most nodes never receive a control connection.
        from microos._admin.control.server import ControlConnection

        connection = ControlConnection(stream, self._node, self._clock, self._access)
        if self._clients >= limits.CONTROL_CLIENTS:
            self._rejected += 1
            await connection.reject(
                OverloadedError(
                    f"node {self._node.name!r} has reached its limit of {limits.CONTROL_CLIENTS} "
                    "control connections; try another node"
                )
            )
            return
        self._clients += 1
        try:
            await connection.run()
        finally:
            self._clients -= 1

    def queues(self) -> tuple[QueueStatistics, ...]:
        """Return the number of open connections, the connection limit and the rejection count."""
        bound = limits.CONTROL_CLIENTS
        return (QueueStatistics("control.clients", self._clients, bound, "reject", self._rejected),)
