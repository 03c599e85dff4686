"""Placement: test vectors for every implementation, balance, movement, regions and zones."""

from collections import Counter
from fractions import Fraction
from random import Random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.encoding.hashing import xxh3
from microos._base.types import BootId, NodeId, region_of
from microos.ring.placement import (
    SEED,
    PlacementCache,
    PlacementTable,
    digest,
    placement_table,
    replica_quotas,
    scores,
    split_by_weight,
)
from microos.ring.ring import SLOTS, RingMember, seed_of, slot_of

CHECKSUM = 0x3521589E81F81EFD


def members(names: str, zones: str = "", weights: str = "") -> list[RingMember]:
    return [
        RingMember(NodeId(name), BootId(1), int(weight), zone)
        for name, zone, weight in zip(
            names, zones or [""] * len(names), weights or "1" * len(names), strict=True
        )
    ]


def cluster(chance: Random, count: int) -> list[RingMember]:
    return [RingMember(NodeId(f"{chance.getrandbits(128):032x}"), BootId(1)) for _ in range(count)]


def owned(found: PlacementTable) -> Counter[NodeId]:
    return Counter(node_id for row in found for node_id in row)


def placed(of: list[RingMember], replicas: int) -> list[list[RingMember]]:
    by_id = {member.node_id: member for member in of}
    return [[by_id[node_id] for node_id in row] for row in placement_table(of, replicas)]


@pytest.mark.parametrize(
    ("of", "replicas", "rows", "replica_counts", "checksum"),
    [
        (members("abcde"), 3, "eba ebd eab ade ebc", "599 639 619 578 637", 0xBF764083C1F9EC94),
        (members("abcde"), 2, "eb eb ea ad eb", "401 421 419 391 416", 0x1B908B48D1F12E95),
        (
            members("abcdefg", "xxxyyzz", "1111221"),
            3,
            "ebf feb efa gad ebf",
            "326 350 348 324 700 677 347",
            0x54C62462DE655882,
        ),
        (
            members("abcdef", "xyxyxy"),
            3,
            "eba feb efa adf ebc",
            "500 517 525 505 528 497",
            0xA6E8264A41A7BA86,
        ),
        (members("ab"), 3, "ba ba ab ab ba", "1024 1024", 0x6214CB8E8DA3C7E6),
    ],
)
def test_tables_match_the_vectors(
    of: list[RingMember], replicas: int, rows: str, replica_counts: str, checksum: int
) -> None:
    found = placement_table(of, replicas)

    assert ["".join(found[slot]) for slot in (0, 1, 2, 3, 1023)] == rows.split()
    assert [owned(found)[member.node_id] for member in of] == [
        int(n) for n in replica_counts.split()
    ]
    assert xxh3("\n".join(",".join(row) for row in found).encode()) == checksum


def test_scores_match_the_vectors() -> None:
    assert xxh3(b"a", SEED) == 0xA4F418EA215B8BBD
    assert scores(NodeId("a"), 1)[0] == 0xD058FFDF4A7CD5EC
    assert scores(NodeId("e"), 2)[0] == 0xFC8C29A7CE8C2B13


def test_slots_of_keys_match_the_vectors() -> None:
    keys = (("profiles", b"user:1"), ("profiles", b"user:2"), ("carts", b"user:1"))

    assert [slot_of(seed_of(bucket), key) for bucket, key in keys] == [445, 308, 474]


@pytest.mark.slow
def test_tables_without_regions_are_those_of_earlier_versions() -> None:
    """Versions without regions computed this checksum. A cluster may contain both."""

    def drawn(number: int) -> list[RingMember]:
        chance = Random(number)
        return [
            msgspec.structs.replace(
                member, weight=chance.randrange(1, 5), zone=chance.choice(["", "x", "y", "z"])
            )
            for member in cluster(chance, number % 9 + 1)
        ]

    def indexes(of: list[RingMember]) -> tuple[tuple[int, ...], ...]:
        node_ids = sorted(member.node_id for member in of)
        return tuple(tuple(map(node_ids.index, row)) for row in placement_table(of, 3))

    found = "".join(f"{indexes(of)}{digest(of, 3)}" for of in map(drawn, range(60)))

    assert xxh3(found.encode()) == CHECKSUM


def test_quota_is_at_most_one_replica_of_each_slot() -> None:
    quota, _ = replica_quotas(members("abcde", weights="11124"), 3)

    found = [quota["", "", "", name] for name in "abcde"]
    assert found == [Fraction(4096, 10)] * 3 + [Fraction(8192, 10), Fraction(1024)]


def test_no_members_own_nothing() -> None:
    assert placement_table([], 3) == ((),) * SLOTS


@pytest.mark.slow
def test_keys_are_spread_evenly_in_the_worst_of_twenty_clusters() -> None:
    seed = seed_of("carts")
    keys = Counter(slot_of(seed, b"key:%d" % number) for number in range(100_000))

    for number in range(20):
        found = placement_table(cluster(Random(number), 10), 3)
        for rank in ((0,), (0, 1, 2)):
            load = Counter[NodeId]()
            for slot, row in enumerate(found):
                load.update({row[place]: keys[slot] for place in rank})
            assert max(load.values()) * 10 <= 1.25 * load.total()


@pytest.mark.slow
def test_caps_are_reached_and_never_exceeded() -> None:
    primaries, replicas = [], []
    for number in range(20):
        found = placement_table(cluster(Random(number), 10), 3)
        primaries.append(max(Counter(row[0] for row in found).values()))
        replicas.append(max(owned(found).values()))

    # A tenth of 1024 and of 3072, plus 10%, rounded up.
    assert (max(primaries), max(replicas)) == (113, 338)


@pytest.mark.slow
def test_twice_the_weight_gets_twice_the_keys() -> None:
    seed = seed_of("carts")
    keys = Counter(slot_of(seed, b"key:%d" % number) for number in range(100_000))

    for number in range(20):
        of = cluster(Random(number), 10)
        heavy, *others = of
        of = sorted(
            [RingMember(heavy.node_id, heavy.boot, weight=2), *others],
            key=lambda member: member.node_id,
        )
        load = Counter[NodeId]()
        for slot, row in enumerate(placement_table(of, 3)):
            load.update(dict.fromkeys(row, keys[slot]))
        single = sum(load[member.node_id] for member in others) / 9
        assert 1.6 <= load[heavy.node_id] / single <= 2.4


@pytest.mark.slow
@pytest.mark.parametrize("count", [5, 10])
def test_joining_and_leaving_move_little_more_than_necessary(count: int) -> None:
    kept = PlacementCache()
    for number in range(20):
        large = sorted(cluster(Random(number), count + 1), key=lambda member: member.node_id)
        small = large[: number % count] + large[number % count + 1 :]

        before, after = (
            [set(row) for row in placement_table(of, 3, kept)] for of in (small, large)
        )

        joined = sum(len(new - old) for old, new in zip(before, after, strict=True))
        left = sum(len(old - new) for old, new in zip(before, after, strict=True))
        assert joined == left <= 1.3 * 3 * SLOTS / (count + 1)


GROUPS = st.lists(
    st.builds(
        RingMember,
        node_id=st.sampled_from([NodeId(letter) for letter in "abcdefgh"]),
        boot=st.integers(1, 3).map(BootId),
        weight=st.integers(1, 4),
        zone=st.sampled_from("xyz"),
    ),
    min_size=1,
    max_size=8,
    unique_by=lambda member: member.node_id,
)


@pytest.mark.slow
@given(GROUPS, st.integers(1, 3), st.randoms(use_true_random=False))
@settings(max_examples=40, deadline=None)
def test_table_depends_on_the_members_alone(
    of: list[RingMember], replicas: int, chance: Random
) -> None:
    kept = PlacementCache()
    placement_table(members("abcd", weights="1234"), replicas, kept)
    shuffled = chance.sample(of, len(of))

    found = placement_table(of, replicas)

    assert placement_table(shuffled, replicas, kept) == placement_table(of, replicas, kept) == found
    assert digest(shuffled, replicas) == digest(of, replicas)


@pytest.mark.slow
@given(GROUPS, st.integers(1, 3))
@settings(max_examples=60, deadline=None)
def test_rows_contain_each_owner_once_and_spread_zones_as_far_as_possible(
    of: list[RingMember], replicas: int
) -> None:
    zones = Counter(member.zone for member in of)
    expected = min(replicas, len(of))
    # The most replicas of a row that one zone must take, given large enough zones.
    most = -(-expected // len(zones))
    tight = any(size < most for size in zones.values())

    for row in placed(of, replicas):
        assert len(row) == len({*row}) == expected
        in_zone = Counter(member.zone for member in row)
        assert tight or max(in_zone.values()) <= most


@pytest.mark.slow
@given(st.lists(st.integers(1, 4), min_size=3, max_size=5), st.sampled_from(["", "rack", "eu/a"]))
@settings(max_examples=20, deadline=None)
def test_no_host_has_two_replicas_of_a_slot(workers: list[int], zone: str) -> None:
    of = [
        RingMember(NodeId(f"{host}.{worker}"), BootId(1), zone=zone, host=f"10.0.0.{host}")
        for host, count in enumerate(workers)
        for worker in range(count)
    ]

    for row in placed(of, 3):
        assert len({member.host for member in row}) == 3


def in_regions(*zones: str) -> list[RingMember]:
    """Return members whose ID order is unrelated to their zones."""
    return [
        RingMember(
            NodeId(f"{xxh3(b'%d' % number):x}"), BootId(1), zone=zone, region=region_of(zone)
        )
        for number, zone in enumerate(zones)
    ]


@pytest.mark.parametrize(
    ("zones", "of_region", "of_zone"),
    [
        # A row's replicas per region, and the maximum per zone.
        ("eu/a eu/a eu/b eu/b us/a us/b us/c", ({1, 2}, {1, 2}), 1),
        ("eu/a eu/a eu/a us/a us/a us/a", ({1, 2}, {1, 2}), 2),
        ("eu/a eu/b eu/c eu/d us/a us/a asia/a", ({1}, {1}, {1}), 1),
        ("eu/a eu/a eu/b eu/c", ({3},), 1),
    ],
)
def test_replicas_are_spread_over_regions_first_then_over_their_zones(
    zones: str, of_region: tuple[set[int], ...], of_zone: int
) -> None:
    of = sorted(in_regions(*zones.split()), key=lambda member: member.node_id)
    regions = list(dict.fromkeys(region_of(zone) for zone in zones.split()))

    rows = placed(of, 3)

    counts = [Counter(member.region for member in row) for row in rows]
    assert tuple({count[region] for count in counts} for region in regions) == of_region
    assert max(max(Counter(m.zone for m in row).values()) for row in rows) == of_zone


WEIGHTS = st.dictionaries(st.integers(0, 9), st.integers(1, 16), min_size=1, max_size=8)


@pytest.mark.slow
@given(WEIGHTS, st.integers(0, 4096), st.integers(1, 2048))
@settings(max_examples=100, deadline=None)
def test_shares_are_by_weight_below_the_ceiling(
    weights: dict[int, int], total: int, ceiling: int
) -> None:
    parts = split_by_weight(weights, Fraction(total), Fraction(ceiling))

    assert sum(parts.values()) == min(total, ceiling * len(weights))
    below = {parts[key] / weights[key] for key in weights if parts[key] < ceiling}
    assert len(below) <= 1
    assert all(part <= ceiling for part in parts.values())
    # By weight alone, a member at the ceiling would have at least that much.
    units = [parts[key] / weights[key] for key in weights if parts[key] == ceiling]
    assert not below or all(unit <= min(below) for unit in units)


def test_digest_covers_everything_that_changes_the_table() -> None:
    plain = members("abc")
    heavy = [*plain[:2], RingMember(NodeId("c"), BootId(1), weight=2)]
    zoned = [*plain[:2], RingMember(NodeId("c"), BootId(1), zone="x")]
    opaque = [*plain[:2], RingMember(NodeId("c"), BootId(1), zone="x/1")]
    regional = [*plain[:2], RingMember(NodeId("c"), BootId(1), zone="x/1", region="x")]
    hosted = [*plain[:2], RingMember(NodeId("c"), BootId(1), host="10.0.0.1")]
    restarted = [*plain[:2], RingMember(NodeId("c"), BootId(2))]

    assert digest(restarted, 3) == digest(plain, 3)
    different = (plain, heavy, zoned, opaque, regional, hosted, plain[:2])
    assert len({digest(of, 3) for of in different} | {digest(plain, 2)}) == 8


def test_digest_has_the_documented_format() -> None:
    found = digest(
        [RingMember(NodeId("b"), BootId(9), 2, "zø"), RingMember(NodeId("a"), BootId(7))], 3
    )

    assert found == xxh3(b"\x31\x73\x6f\x6d\x00\x04\x03\x0a" + b"a\x01\x00" + b"b\x02\x03z\xc3\xb8")


def test_scores_of_former_members_are_dropped() -> None:
    kept = PlacementCache()
    first = kept.scores_for(members("abc"))

    again = kept.scores_for(members("bc"))
    returned = kept.scores_for(members("abc"))

    assert again[0] is first[1]
    assert returned == first and returned[0] is not first[0]
