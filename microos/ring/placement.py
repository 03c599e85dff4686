"""Chooses the owners of each slot: a pure function of the member list, equal on every node.

It uses weighted rendezvous hashing with a load cap 10 % above the ideal. Each slot ranks the
members by score and takes the best that the caps and the rule about regions and zones allow:

    scores of slot 7    e .99   b .91   a .60   d .33   c .05
    caps                  full                                   e has all slots it may have
    row                         b       a       d

Slots are filled rank by rank: all first owners, then all second owners. So first owners are spread
as evenly as copies. A member that joins or leaves moves little more than its share: at most 1.3
times the ideal with up to 30 nodes.

The copies of a slot are spread over the regions as evenly as possible, then over the zones of each
region, then over nodes. If no member satisfies both rules, the cap is exceeded before a region or
zone gets too many copies. The other order left rows in too few zones. If a member has no region,
its zone counts as one.

All arithmetic uses integers and exact fractions. Two C libraries may round floats differently, and
then two nodes would compute different owners.

The digest is xxh3-64 of: SEED (4 bytes little-endian), slots (2), replicas (1), cap in per cent
above 100 (1). Then per member, in order of node id: its id, weight (1), size of its zone's name
(1), the name, the name of its region if it has one.

Source: Thaler, Ravishankar, "Using Name-Based Mappings to Increase Hit Rates" (1998); Mirrokni,
Thorup, Zadimoghaddam, "Consistent Hashing with Bounded Loads" (2018).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from math import ceil
from typing import TypeVar

from microos._base import limits
from microos._base.hashing import xxh3
from microos._base.types import NodeId
from microos.ring.ring import SLOTS, RingMember

SEED = 0x6D6F7331
"""The version of this function: another seed gives another placement."""

CAP_PERCENT = 110
_CAP = Fraction(CAP_PERCENT, 100)

K = TypeVar("K")

TopologyPath = tuple[str, ...]
"""`(region,)`, `(region, zone)` or `(region, zone, node)`."""

PlacementTable = tuple[tuple[int, ...], ...]
"""For each slot, the indexes of its owners among the members sorted by node id, best first."""

_NAMES = tuple(slot.to_bytes(4, "little") for slot in range(SLOTS))
_ORDER = tuple(sorted(range(SLOTS), key=lambda slot: (xxh3(_NAMES[slot], SEED), slot)))
"""The order in which slots are filled."""


class PlacementCache:
    """Caches the scores of members, which never change, from one table to the next.

    It also keeps the last table, because the restart of a member does not change it.
    """

    def __init__(self) -> None:
        self._scores: dict[tuple[NodeId, int], tuple[int, ...]] = {}
        self.last: tuple[object, PlacementTable] = None, ()
        """The arguments of the last table, and the table."""

    def of(self, members: Sequence[RingMember]) -> list[tuple[int, ...]]:
        """Return each member's scores, shape (members, 1024). Drop cached scores of other members.

        Cost:
            0.1 ms × weight for each new member.
        """
        cache = {}
        for member in members:
            key = (member.node_id, member.weight)
            cache[key] = self._scores.get(key) or scores(*key)
        self._scores = cache
        return list(cache.values())


def scores(node_id: NodeId, weight: int) -> tuple[int, ...]:
    """Return a member's score in each slot, shape (1024,).

    The maximum of `weight` uniform draws is exactly weighted rendezvous hashing, without
    logarithms.
    """
    seeds = [xxh3(node_id.encode(), SEED + draw) for draw in range(weight)]
    return tuple(max([xxh3(name, seed) for seed in seeds]) for name in _NAMES)


def placement_table(
    members: Iterable[RingMember], replicas: int, cache: PlacementCache | None = None
) -> PlacementTable:
    """Return the owners of each slot, best first.

    Args:
        members: Each node once, in any order. Only node, weight, zone and region count.
        replicas: Owners wanted per slot. 1..`limits.RING_REPLICAS`.
        kept: Cached scores of earlier tables. They change the cost, never the result.

    Returns:
        Shape (1024, min(replicas, members)): indexes among the members sorted by node id.

    Cost:
        O(slots × members × log members). With cached scores: 4 ms for 10 members, 12 for 50.
    """
    ordered = sorted(members, key=lambda member: member.node_id)
    replicas = min(replicas, len(ordered))
    if not replicas:
        return ((),) * SLOTS
    cache = cache or PlacementCache()
    arguments = replicas, [(m.node_id, m.weight, m.zone, m.region) for m in ordered]
    if cache.last[0] == arguments:
        return cache.last[1]
    score = cache.of(ordered)
    paths = [_path(member) for member in ordered]
    quota, per_slot_max = replica_quotas(ordered, replicas)
    replicas_cap = [ceil(quota[path] * _CAP) for path in paths]
    primaries_cap = [ceil(quota[path] / replicas * _CAP) for path in paths]
    region, zone = [path[0] for path in paths], [path[1] for path in paths]
    per_region, per_zone = (
        [per_slot_max[path[:1]] for path in paths],
        [per_slot_max[path[:2]] for path in paths],
    )
    assigned = [0] * len(ordered)
    replica_sets: list[list[int]] = [[] for _ in range(SLOTS)]

    # The sort is stable, so equal scores are ordered by node id.
    of_slot = zip(*score, strict=True)
    indexes = range(len(ordered))
    candidates = [sorted(indexes, key=slot.__getitem__, reverse=True) for slot in of_slot]

    for rank in range(replicas):
        # At rank 0, all copies of a node are primaries, so both caps apply.
        cap = [min(caps) for caps in zip(replicas_cap, primaries_cap, strict=True)]
        cap = replicas_cap if rank else cap
        for slot in _ORDER:
            replica_set = replica_sets[slot]
            in_region, in_zone = [region[i] for i in replica_set], [zone[i] for i in replica_set]
            for chosen in candidates[slot]:
                if (
                    assigned[chosen] < cap[chosen]
                    and chosen not in replica_set
                    and in_zone.count(zone[chosen]) < per_zone[chosen]
                    and in_region.count(region[chosen]) < per_region[chosen]
                ):
                    break
            else:
                *_, chosen = min(
                    (
                        in_region.count(region[i]) >= per_region[i],
                        in_zone.count(zone[i]) >= per_zone[i],
                        order,
                        i,
                    )
                    for order, i in enumerate(candidates[slot])
                    if i not in replica_set
                )
            replica_set.append(chosen)
            assigned[chosen] += 1
    cache.last = arguments, tuple(map(tuple, replica_sets))
    return cache.last[1]


def replica_quotas(
    members: Sequence[RingMember], replicas: int
) -> tuple[dict[TopologyPath, Fraction], dict[TopologyPath, int]]:
    """Divide all copies by weight between the regions, then between their zones and their members.

    Args:
        members: At least `replicas`.
        replicas: Copies of each slot, at least 1.

    Returns:
        For each region, zone and member: how many copies it should have, and how many copies of one
        slot it may have.
    """
    quota: dict[TopologyPath, Fraction] = {(): Fraction(SLOTS * replicas)}
    per_slot_max: dict[TopologyPath, int] = {(): replicas}
    for size in (1, 2, 3):
        groups: dict[TopologyPath, dict[TopologyPath, int]] = {}
        for member in members:
            path = _path(member)[:size]
            weights = groups.setdefault(path[:-1], {})
            weights[path] = weights.get(path, 0) + member.weight
        for group, weights in groups.items():
            each = 1 if size == 3 else -(-per_slot_max[group] // len(weights))
            quota |= split_by_weight(weights, quota[group], Fraction(SLOTS * each))
            per_slot_max |= dict.fromkeys(weights, each)
    return quota, per_slot_max


def _path(member: RingMember) -> TopologyPath:
    return member.region or member.zone, member.zone, member.node_id


def split_by_weight(
    weights: Mapping[K, int], total: Fraction, ceiling: Fraction
) -> dict[K, Fraction]:
    """Divide `total` by weight, with no part above `ceiling`. Others get the excess."""
    parts: dict[K, Fraction] = {}
    open_weights = dict(weights)
    while open_weights:
        unit = total / sum(open_weights.values())
        full = [key for key, weight in open_weights.items() if unit * weight > ceiling]
        if not full:
            return {**parts, **{key: unit * weight for key, weight in open_weights.items()}}
        for key in full:
            del open_weights[key]
            parts[key] = ceiling
            total -= ceiling
    return parts


def digest(members: Iterable[RingMember], replicas: int) -> int:
    """Return a digest of this function's version and the arguments of `placement_table`."""
    parts = [
        SEED.to_bytes(4, "little"),
        SLOTS.to_bytes(2, "little"),
        bytes((replicas, CAP_PERCENT - 100)),
    ]
    for member in sorted(members, key=lambda member: member.node_id):
        zone = member.zone.encode()
        parts += (member.node_id.encode(), bytes((member.weight, len(zone))), zone)
        parts.append(member.region.encode())
    return xxh3(b"".join(parts))


assert limits.RING_REPLICAS < 256 and limits.RING_WEIGHT_MAX < 256 and limits.LABEL_LENGTH < 256
