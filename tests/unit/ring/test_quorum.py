"""Quorum counting: whether every row of a replica set has a quorum or can still reach one."""

from itertools import combinations, product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.types import BootId, NodeId
from microos.ring.quorum import QuorumTracker, quorum_size, sources_needed
from microos.ring.ring import ReplicaOwner, ReplicaSet, ReplicaSets

A, B, C, D = OWNERS = [ReplicaOwner(NodeId(letter), BootId(1)) for letter in "abcd"]

rows = st.lists(st.sampled_from(OWNERS), unique=True, min_size=1, max_size=3).map(tuple)
replica_sets = st.lists(rows, max_size=2).map(tuple)
response_sets = st.lists(
    st.tuples(st.sampled_from(OWNERS), st.sampled_from(["yes", "unsynced", "failed"]))
)


def votes(replica_set: ReplicaSets, *owners: ReplicaOwner) -> QuorumTracker:
    made = QuorumTracker(replica_set)
    for owner in owners:
        made.add(owner)
    made.check()
    return made


def test_quorum_is_a_majority() -> None:
    assert [quorum_size(count) for count in (1, 2, 3, 5)] == [1, 2, 2, 3]


@pytest.mark.parametrize("count", range(1, 6))
def test_quorums_intersect_each_other_and_enough_sources(count: int) -> None:
    quorums = [{*chosen} for chosen in combinations(range(count), quorum_size(count))]
    asked = [{*chosen} for chosen in combinations(range(count), sources_needed(count))]

    assert all(one & other for one in quorums for other in [*quorums, *asked])


def test_one_response_counts_in_every_row_of_its_owner() -> None:
    joint = ((A, B, C), (A, B, D))

    assert votes(joint, A, B).done
    assert not votes(joint, A, C).done
    assert votes(joint, A, C, D).done


def test_owner_counts_once_and_other_nodes_never() -> None:
    assert not votes(((A, B, C),), A, A, D).done


def test_unsynced_replica_counts_for_reads_only_in_the_next_row() -> None:
    settled, joint = votes(((A, B, C),), A), votes(((A, B, C), (A, B, D)), A, B)
    settled.add(B, synced=False)
    assert not settled.done and settled.possible
    settled.add(C)
    assert settled.done

    again = votes(((A, B, C), (A, D, B)), A, B)
    again.add(D, synced=False)
    assert again.done and joint.done


def test_no_quorum_before_the_first_epoch() -> None:
    none = votes((), A)

    assert not none.done and not none.possible and none.owners == ()


def count(row: ReplicaSet, responses: dict[ReplicaOwner, set[str]], counting: set[str]) -> int:
    return sum(bool(responses[owner] & counting) for owner in row)


@pytest.mark.slow
@given(replica_sets, response_sets)
@settings(max_examples=200, deadline=None)
def test_votes_equal_a_plain_count(
    replica_set: ReplicaSets, response_sets: list[tuple[ReplicaOwner, str]]
) -> None:
    made = QuorumTracker(replica_set)
    responses: dict[ReplicaOwner, set[str]] = {owner: set() for owner in OWNERS}
    for owner, how in response_sets:
        responses[owner].add(how)
        if how == "failed":
            made.failed(owner)
        else:
            made.add(owner, synced=how == "yes")
    made.check()

    counting = [{"yes"}, {"yes", "unsynced"}]
    needs = [len(row) // 2 + 1 for row in replica_set]
    have = [count(row, responses, by) for row, by in zip(replica_set, counting, strict=False)]
    assert made.done == (
        bool(replica_set) and all(h >= n for h, n in zip(have, needs, strict=True))
    )
    # Owners that haven't responded may still respond either way.
    pending = [owner for owner in OWNERS if not responses[owner]]
    best = False
    choices: tuple[set[str], set[str]] = ({"yes"}, set())
    for chosen in product(choices, repeat=len(pending)):
        then = {**responses, **dict(zip(pending, chosen, strict=True))}
        have = [count(row, then, by) for row, by in zip(replica_set, counting, strict=False)]
        best |= all(h >= n for h, n in zip(have, needs, strict=True))
    assert made.possible == (bool(replica_set) and best)
