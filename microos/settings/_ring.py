"""Settings for key placement."""

from collections.abc import Iterator
from typing import Annotated

from msgspec import Meta

from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.python.fields import PresetOnly, Section
from microos.settings._types import Seconds

_Weight = Annotated[int, Meta(ge=1, le=limits.RING_WEIGHT_MAX)]


class RingSettings(Section, frozen=True, kw_only=True):
    """How the key-value store's keys are distributed across nodes.

    Example:
        >>> settings = microos.Settings.lan(ring={"zone": "eu/a", "weight": 2})
        >>> settings.ring.zone
        'eu/a'
    """

    participate: bool = True
    """Whether this node stores keys. A non-participating node can still read and write keys stored
    on other nodes.
    """

    weight: _Weight = 1
    """This node's relative share of the keys. A node with twice the weight stores twice as many
    keys.
    """

    zone: str = ""
    """This node's failure domain, such as a rack or availability zone. Voters are spread
    across zones and then across machines, as are the replicas of each key. A name like `eu/a`
    denotes a zone in the region `eu`. Replicas and voters are spread across regions first, and
    calls are routed to another region only if the local region has no available instance.
    """

    batch_window: PresetOnly[Seconds] = 1.0
    """Seconds to wait for further membership changes, so that they are batched into one ring epoch.
    Lower values start rebalancing sooner but move keys more often.
    """

    batch_window_max: PresetOnly[Seconds] = 2.0
    """The maximum batching delay in seconds while membership changes keep arriving. This is also
    the minimum interval between ring epochs.
    """

    replace_after: Seconds = 10.0
    """Seconds after which a dead node's keys are re-replicated to other nodes. The delay is
    extended while the leader itself is unhealthy. Lower values move data even after brief outages,
    and higher values leave keys under-replicated for longer.
    """


def validate_ring(ring: RingSettings) -> Iterator[str]:
    """Yield an error for a malformed zone, and for contradictory batching delays."""
    if ring.zone and not all(ring.zone.split("/")):
        yield (
            "ring.zone: expected ZONE or REGION/ZONE, such as 'eu/a', with no empty segments, "
            f"got {quoted(ring.zone)}"
        )
    if ring.batch_window > ring.batch_window_max:
        yield (
            "ring.batch_window: expected at most "
            f"ring.batch_window_max = {ring.batch_window_max:g} s, got {ring.batch_window}"
        )
