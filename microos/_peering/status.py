"""The results of `microos peering`. The CLI imports this module, so it must not load trio."""

from typing import Literal

import msgspec


class PeeringAdded(msgspec.Struct, frozen=True):
    """What adding a peering means for this cluster, in case the operator didn't intend it."""

    name: str
    only_imported: tuple[str, ...]
    """The services whose calls all go to the other cluster, because this one has never run them."""
    ambiguous: tuple[str, ...]
    """Those that it has never run, and imports from several clusters."""
    removed_services: tuple[str, ...]
    removed_failover: tuple[str, ...]
    """The services that are still imported, but no longer fail over."""
    removed_topics: tuple[str, ...]


class PeeringStatus(msgspec.Struct, frozen=True):
    """How a peering is doing, according to the members that run it."""

    name: str
    urls: tuple[str, ...]
    services: tuple[str, ...]
    topics: tuple[str, ...]
    state: Literal["connected", "degraded", "down"]
    """A degraded peering has a `problem`, although some member reaches the other cluster."""
    problem: str = ""
    latency: float | None = None
    """The round-trip time in seconds, or None if the peering is down."""
    lag: float | None = None
    """The seconds for which events may have been waiting, or None if nobody copies any."""
    lost_at: float | None = None
    """The Unix time at which events were last found to have been lost before they were copied."""
    age: float = 0.0
    """The seconds for which some member has been running the peering, or 0 if none responded."""
    failover: tuple[str, ...] = ()
    """Those of the `services` whose calls may fail over to the other cluster."""
    is_paused: bool = False
    """Whether it is down because it was restored from a backup. `problem` says how to resume it."""
