"""Statistics of the router, counted since the start of the node."""

from collections.abc import Mapping

import msgspec


class EndpointStatistics(msgspec.Struct, frozen=True):
    """The calls of this node to one endpoint."""

    endpoint: str
    calls: int
    """Logical calls started. Cancelled ones and those in flight are neither success nor error."""
    success: int
    error: int
    retries: int
    """Attempts beyond the first, including hedges and those after an instance declined."""


class InstanceStatistics(msgspec.Struct, frozen=True):
    """One instance, as this node sees it."""

    service: str
    node: str
    in_flight: int
    """Attempts of this node in flight."""
    suspect: bool
    """Whether it is avoided: it failed, is late, is draining, or gossip suspects it."""
    breakers: Mapping[str, str]
    """By endpoint called there: `closed`, `open` or `half_open`."""


class RouterStatistics(msgspec.Struct, frozen=True):
    """All calls of one node."""

    endpoints: tuple[EndpointStatistics, ...]
    """Sorted by name."""
    instances: tuple[InstanceStatistics, ...]
    """Of the called services, sorted by service and node."""
