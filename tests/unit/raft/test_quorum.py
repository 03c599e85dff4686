from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.types import NodeId
from microos.raft.entry import Configuration
from microos.raft.quorum import (
    EMPTY_QUORUM_INDEX,
    VoteResult,
    failure_tolerance,
    joint_quorum_index,
    joint_vote_result,
    majority,
    quorum_index,
    vote_result,
)

names = st.lists(st.sampled_from([NodeId(c) for c in "abcdefg"]), unique=True, max_size=7).map(
    lambda found: tuple(sorted(found))
)
votes = st.dictionaries(st.sampled_from([NodeId(c) for c in "abcdefg"]), st.booleans())
values = st.dictionaries(st.sampled_from([NodeId(c) for c in "abcdefg"]), st.integers(0, 9))


def test_any_two_majorities_overlap() -> None:
    for count in range(1, 8):
        chosen = list(combinations(range(count), majority(count)))

        assert all(set(first) & set(second) for first in chosen for second in chosen)


def test_an_empty_set_of_voters_agrees_to_everything() -> None:
    assert vote_result((), {}) is VoteResult.WON
    assert quorum_index((), {}) == EMPTY_QUORUM_INDEX


@pytest.mark.slow
@given(voters=names, votes=votes)
@settings(max_examples=100, deadline=None)
def test_an_election_is_decided_once_no_further_response_can_change_it(
    voters: tuple[NodeId, ...], votes: dict[NodeId, bool]
) -> None:
    silent = [voter for voter in voters if voter not in votes]
    best = vote_result(voters, {**votes, **dict.fromkeys(silent, True)})
    worst = vote_result(voters, {**votes, **dict.fromkeys(silent, False)})

    expected = best if best is worst else VoteResult.PENDING
    assert vote_result(voters, votes) is expected


@pytest.mark.slow
@given(voters=names.filter(bool), values=values)
@settings(max_examples=100, deadline=None)
def test_reached_is_the_largest_value_of_a_majority(
    voters: tuple[NodeId, ...], values: dict[NodeId, int]
) -> None:
    def have(value: int) -> int:
        return sum(values.get(voter, 0) >= value for voter in voters)

    found = quorum_index(voters, values)

    assert have(found) >= majority(len(voters)) > have(found + 1)


@pytest.mark.slow
@given(voters=names, outgoing=names, votes=votes, values=values)
@settings(max_examples=100, deadline=None)
def test_a_joint_decision_needs_both_sets_of_voters(
    voters: tuple[NodeId, ...],
    outgoing: tuple[NodeId, ...],
    votes: dict[NodeId, bool],
    values: dict[NodeId, int],
) -> None:
    joint = Configuration(voters=voters, outgoing=outgoing)
    halves = {vote_result(voters, votes), vote_result(outgoing, votes)}

    found = joint_vote_result(joint, votes)

    assert (found is VoteResult.WON) == (halves == {VoteResult.WON})
    assert (found is VoteResult.LOST) == (VoteResult.LOST in halves)
    assert joint_quorum_index(joint, values) == min(
        quorum_index(voters, values), quorum_index(outgoing, values)
    )


@pytest.mark.slow
@given(voters=names.filter(bool), outgoing=names, live=names)
@settings(max_examples=100, deadline=None)
def test_a_quorum_survives_exactly_the_tolerated_failures(
    voters: tuple[NodeId, ...], outgoing: tuple[NodeId, ...], live: tuple[NodeId, ...]
) -> None:
    joint = Configuration(voters=voters, outgoing=outgoing)

    def survives(failures: int) -> bool:
        return all(
            joint_vote_result(joint, {node: True for node in live if node not in failed})
            is VoteResult.WON
            for failed in combinations(live, failures)
        )

    found = failure_tolerance(joint, live)

    assert survives(0) == (found >= 0)
    if found >= 0:
        assert survives(found)
        assert not survives(found + 1)
