"""Consistent hashing, which spreads each key's replicas across regions, zones and hosts.

The rest of this package is the replicated key-value store, which is internal.

This API is provisional, so it may change in any minor release. See docs/libraries/ring.md.
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.types import NodeId
    from microos.ring.placement import placement_table
    from microos.ring.ring import RingMember, seed_of, slot_of

__all__ = ["NodeId", "RingMember", "placement_table", "seed_of", "slot_of"]

export_lazily(globals())
