"""Replica placement: a pure function from the member list to each slot's replica set.

The algorithm is weighted rendezvous hashing with each member's load capped at 10% above its ideal
share. For each slot, the members are ranked by score, and the highest-ranked members that satisfy
the load caps and topology constraints become the owners:

    scores of slot 7    e .99   b .91   a .60   d .33   c .05
    caps                  full                                   e has reached its cap
    replica set                 b       a       d

Owners are assigned in rounds (the first owner of every slot, then the second owner, and so on), so
primaries are distributed as evenly as replicas. When a member joins or leaves, the number of
replicas that move is close to that member's share: at most 1.3 times the theoretical minimum in
clusters of up to 30 nodes.

A slot's replicas are spread as evenly as possible across regions, then across the zones of each
region, then across the hosts of each zone, then across nodes. If no member satisfies both the load
cap and the topology constraints, the topology constraints take precedence, because enforcing the
cap would leave some replica sets spanning too few failure domains. A host that doesn't belong to a
zone is treated as a separate zone, and a zone that doesn't belong to a region as a separate region.

All arithmetic uses integers and exact fractions, because differences in floating-point rounding
between C libraries could make nodes disagree about the owners.

The digest is an xxh3-64 hash. Its input starts with `SEED` (4 bytes, little-endian), the slot count
(2 bytes), the replication factor (1 byte) and `CAP_PERCENT - 100` (1 byte). The members follow in
node ID order, each encoded as its ID, weight (1 byte), zone name length (1 byte), zone name and, if
it has them, region name and host.

Source: Thaler, Ravishankar, "Using Name-Based Mappings to Increase Hit Rates" (1998); Mirrokni,
Thorup, Zadimoghaddam, "Consistent Hashing with Bounded Loads" (2018).

Threads: any.
"""

import functools
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from math import ceil
from typing import NamedTuple

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos._base.types import NodeId
from microos.ring.ring import SLOTS, RingMember

SEED = 0x6D6F7331
"""The hash seed, which doubles as the algorithm's version: changing it changes the placement."""

CAP_PERCENT = 110
_CAP = Fraction(CAP_PERCENT, 100)


TopologyPath = tuple[str, ...]
"""A path in the topology tree: a prefix of `(region, zone, host, node)`."""

NODE_LEVEL = 4
"""The length of a node's path. The shorter paths are failure domains."""

PlacementTable = tuple[tuple[NodeId, ...], ...]
"""For each slot, its owners in order of preference."""


@functools.cache
def _slot_names() -> tuple[bytes, ...]:
    return tuple(slot.to_bytes(4, "little") for slot in range(SLOTS))


@functools.cache
def _slot_order() -> tuple[int, ...]:
    """Return the pseudorandom order in which slots are assigned their owners."""
    return tuple(sorted(range(SLOTS), key=lambda slot: (xxh3(_slot_names()[slot], SEED), slot)))


class _CachedTable(NamedTuple):
    arguments: object
    """Everything that the table depends on."""
    table: PlacementTable


class PlacementCache:
    """Caches member scores, which never change, between placement computations. Threads: node only.

    The most recent placement table is also cached, because it can be reused when a member restarts.
    """

    def __init__(self) -> None:
        self._scores: dict[tuple[NodeId, int], tuple[int, ...]] = {}
        self.last: _CachedTable | None = None
        """The most recently computed table, if any."""

    def scores_for(self, members: Sequence[RingMember]) -> list[tuple[int, ...]]:
        """Return 1,024 scores for each member, and evict the cached scores of all other nodes.

        Scoring a new member takes about 0.1 ms per unit of weight.
        """
        cache = {}
        for member in members:
            key = (member.node_id, member.weight)
            cache[key] = self._scores.get(key) or scores(*key)
        self._scores = cache
        return list(cache.values())


def scores(node_id: NodeId, weight: int) -> tuple[int, ...]:
    """Return a member's score for each of the 1,024 slots.

    Taking the maximum of `weight` uniform draws implements weighted rendezvous hashing exactly,
    without needing logarithms.
    """
    seeds = [xxh3(node_id.encode(), SEED + draw) for draw in range(weight)]
    draws = [[xxh3(name, seed) for name in _slot_names()] for seed in seeds]
    return tuple(map(max, zip(*draws, strict=True)))


def placement_table(
    members: Iterable[RingMember], replicas: int, cache: PlacementCache | None = None
) -> PlacementTable:
    """Return each slot's owners in order of preference.

    This takes O(slots × members × log members) time. With cached scores, it takes about 4 ms for 10
    members and 12 ms for 50.

    Args:
        members: Distinct nodes in any order. Only their ID, weight and location matter.
        replicas: The replication factor, at least 1.
        cache: Scores from earlier tables. They affect only the speed, never the result.

    Returns:
        1,024 tuples of `min(replicas, len(members))` node IDs.

    Raises:
        ValueError: If two members have the same ID, or if `replicas` or a weight is below 1.
    """
    ordered = sorted(members, key=lambda member: member.node_id)
    node_ids = [member.node_id for member in ordered]
    if len(set(node_ids)) < len(node_ids):
        raise ValueError(f"each member needs a node ID of its own, got {node_ids}")
    if replicas < 1 or any(member.weight < 1 for member in ordered):
        raise ValueError("the number of replicas and each member's weight must be at least 1")
    owners_per_slot = min(replicas, len(ordered))
    if owners_per_slot == 0:
        return ((),) * SLOTS  # Without members, no slot has an owner.

    # Reuse the last table if it was computed from the same arguments. They don't include the boot
    # IDs, so a member's restart costs nothing.
    cache = cache or PlacementCache()
    weights_and_locations = [
        (member.node_id, member.weight, member.host, member.zone, member.region)
        for member in ordered
    ]
    arguments = (owners_per_slot, weights_and_locations)
    last = cache.last
    if last is not None and last.arguments == arguments:
        return last.table

    rows = _TableBuilder(ordered, owners_per_slot).build(cache.scores_for(ordered))
    table = tuple([tuple([node_ids[index] for index in row]) for row in rows])
    cache.last = _CachedTable(arguments, table)
    return table


class _TableBuilder:
    """Computes one placement table. Members are identified by their index in the sorted list."""

    def __init__(self, members: Sequence[RingMember], replicas: int) -> None:
        self._replicas = replicas
        paths = [_path(member) for member in members]
        quota, per_slot_max = replica_quotas(members, replicas)
        self._replica_caps = [ceil(quota[path] * _CAP) for path in paths]
        self._primary_caps = [ceil(quota[path] / replicas * _CAP) for path in paths]
        self._domains = _domains_of(paths, per_slot_max)
        self._assigned = [0] * len(members)
        """The number of replicas that each member has been given so far."""
        self._fits_cache: dict[tuple[int, tuple[int, ...]], bool] = {}
        """The results of `_fits`. In a small cluster, most slots ask the same few questions."""

    def build(self, member_scores: Sequence[Sequence[int]]) -> list[tuple[int, ...]]:
        """Assign the first owner of every slot, then the second, and so on."""
        # Rank the members for each slot. The sort is stable, so ties are broken by node ID.
        indexes = range(len(member_scores))
        rankings = [
            sorted(indexes, key=slot_scores.__getitem__, reverse=True)
            for slot_scores in zip(*member_scores, strict=True)
        ]
        replica_sets: list[tuple[int, ...]] = [()] * SLOTS
        for rank in range(self._replicas):
            # The first round assigns the primaries, whose cap is never above that for all replicas.
            caps = self._primary_caps if rank == 0 else self._replica_caps
            for slot in _slot_order():
                chosen = self._choose(rankings[slot], replica_sets[slot], caps)
                replica_sets[slot] += (chosen,)
                self._assigned[chosen] += 1
        return replica_sets

    def _choose(self, ranking: list[int], replica_set: tuple[int, ...], caps: list[int]) -> int:
        """Return the best member to add to a replica set."""
        for index in ranking:
            if self._assigned[index] < caps[index] and self._fits(index, replica_set):
                return index
        # No member satisfies both its cap and the topology, so ignore the caps and take the one in
        # the least crowded domains. Ties go to the first candidate, which has the highest score.
        candidates = [index for index in ranking if index not in replica_set]
        return min(candidates, key=lambda index: _crowding(self._domains[index], replica_set))

    def _fits(self, index: int, replica_set: tuple[int, ...]) -> bool:
        """Return whether a member can join a replica set without crowding a failure domain."""
        fits = self._fits_cache.get((index, replica_set))
        if fits is None:
            fits = index not in replica_set and not any(
                _crowding(self._domains[index], replica_set)
            )
            self._fits_cache[index, replica_set] = fits
        return fits


class _FailureDomain(NamedTuple):
    indexes: frozenset[int]
    """Its members' positions in the sorted member list."""
    per_slot_max: int


def _domains_of(
    paths: Sequence[TopologyPath], per_slot_max: Mapping[TopologyPath, int]
) -> list[list[_FailureDomain]]:
    """Return each member's region, zone and host, in that order."""
    domain_paths = [[path[:level] for level in range(1, NODE_LEVEL)] for path in paths]
    indexes_by_domain: dict[TopologyPath, list[int]] = {}
    for index, member_domains in enumerate(domain_paths):
        for path in member_domains:
            indexes_by_domain.setdefault(path, []).append(index)
    domains = {
        path: _FailureDomain(frozenset(indexes), per_slot_max[path])
        for path, indexes in indexes_by_domain.items()
    }
    return [[domains[path] for path in member_domains] for member_domains in domain_paths]


def _crowding(domains: Sequence[_FailureDomain], replica_set: Sequence[int]) -> list[bool]:
    """Return whether each of the domains already has its share of a slot's replicas."""
    return [len(indexes.intersection(replica_set)) >= limit for indexes, limit in domains]


def replica_quotas(
    members: Sequence[RingMember], replicas: int
) -> tuple[dict[TopologyPath, Fraction], dict[TopologyPath, int]]:
    """Apportion all replicas by weight at each level of the topology, from regions down to nodes.

    Args:
        members: At least `replicas` members.
        replicas: The replication factor, at least 1.

    Returns:
        Two mappings keyed by path: the ideal number of replicas overall, and the maximum
        number of replicas of any one slot.
    """
    # The empty path is the root of the tree, which holds everything.
    quota: dict[TopologyPath, Fraction] = {(): Fraction(SLOTS * replicas)}
    per_slot_max: dict[TopologyPath, int] = {(): replicas}
    for level in range(1, NODE_LEVEL + 1):
        # Divide each parent's quota, which the previous level has computed, among its children.
        for parent, weights in _weights_by_parent(members, level).items():
            # A parent spreads each slot's replicas evenly over its children, which limits the
            # share of even the heaviest child. A node never has two replicas of one slot.
            if level == NODE_LEVEL:
                child_max = 1
            else:
                child_max = ceil(Fraction(per_slot_max[parent], len(weights)))
            quota |= split_by_weight(weights, quota[parent], ceiling=Fraction(SLOTS * child_max))
            per_slot_max |= dict.fromkeys(weights, child_max)
    return quota, per_slot_max


def _weights_by_parent(
    members: Sequence[RingMember], level: int
) -> dict[TopologyPath, dict[TopologyPath, int]]:
    """Return the total weight of each path of length `level`, grouped by the path's parent."""
    by_parent: dict[TopologyPath, dict[TopologyPath, int]] = {}
    for member in members:
        path = _path(member)[:level]
        siblings = by_parent.setdefault(path[:-1], {})
        siblings[path] = siblings.get(path, 0) + member.weight
    return by_parent


def _path(member: RingMember) -> TopologyPath:
    return member.region or member.domain, member.domain, member.host, member.node_id


def split_by_weight[K](
    weights: Mapping[K, int], total: Fraction, ceiling: Fraction
) -> dict[K, Fraction]:
    """Split `total` by weight, capping each part at `ceiling` and redistributing the excess."""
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
    """Return a digest of the algorithm's version and the arguments of `placement_table`."""
    parts = [
        SEED.to_bytes(4, "little"),
        SLOTS.to_bytes(2, "little"),
        bytes((replicas, CAP_PERCENT - 100)),
    ]
    for member in sorted(members, key=lambda member: member.node_id):
        zone = member.zone.encode()
        parts += (member.node_id.encode(), bytes((member.weight, len(zone))), zone)
        parts += (member.region.encode(), member.host.encode())
    return xxh3(b"".join(parts))


assert limits.RING_REPLICAS < 256 and limits.RING_WEIGHT_MAX < 256 and limits.LABEL_LENGTH < 256
