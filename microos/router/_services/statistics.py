"""Router statistics, counted since the node started.

Threads: any.
"""

from collections.abc import Mapping

import msgspec


class EndpointStatistics(msgspec.Struct, frozen=True):
    """Counters for this node's calls to one endpoint.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def count(item: str) -> int:
        ...     return 5
        >>> await node.call(count, "book")
        5
        >>> node.router.statistics().endpoints
        (EndpointStatistics(endpoint='stock.count', calls=1, success=1, error=0, retries=0),)
    """

    endpoint: str
    """The endpoint name, as `service.function`."""
    calls: int
    """The number of calls started, including those that were cancelled or are still in flight."""
    success: int
    """The number of calls that returned a result."""
    error: int
    """The number of calls that failed. A `RejectedError` is neither a success nor a failure."""
    retries: int
    """The number of attempts beyond the first, including hedges and transparent retries."""


class InstanceStatistics(msgspec.Struct, frozen=True):
    """The state of one instance, as seen by this node's router.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def count(item: str) -> int:
        ...     return 5
        >>> await node.call(count, "book")
        5
        >>> (instance,) = node.router.statistics().instances
        >>> instance.in_flight, instance.breakers
        (0, {'stock.count': 'closed'})
    """

    service: str
    """The service name."""
    node: str
    """The ID of the node that runs the instance."""
    in_flight: int
    """The number of requests that this node has in flight to the instance."""
    suspect: bool
    """Whether the instance is being avoided because it recently failed, is slow or draining, or is
    suspected by gossip.
    """
    breakers: Mapping[str, str]
    """The circuit state (`closed`, `open` or `half_open`) of each endpoint called on the
    instance.
    """


class RouterStatistics(msgspec.Struct, frozen=True):
    """A snapshot of a node's outgoing calls, as returned by `Router.statistics`.

    Example:
        >>> statistics = node.router.statistics()
        >>> sum(endpoint.error for endpoint in statistics.endpoints)
        0
    """

    endpoints: tuple[EndpointStatistics, ...]
    """The endpoints that this node has called, sorted by name."""
    instances: tuple[InstanceStatistics, ...]
    """The instances of the called services, sorted by service and node ID."""
