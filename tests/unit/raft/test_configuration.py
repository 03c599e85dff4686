from itertools import combinations

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from microos._base.types import NodeId
from microos.raft.configuration import apply_change, is_valid, leave_joint, rejection_reason
from microos.raft.entry import Configuration, ConfigurationChange
from microos.raft.quorum import VoteResult, joint_vote_result
from tests.unit.raft.network import configuration

NAMES = [NodeId(c) for c in "abcdef"]


@st.composite
def steady(draw: st.DrawFn) -> Configuration:
    voters = draw(st.lists(st.sampled_from(NAMES), unique=True, min_size=1, max_size=5))
    rest = [name for name in NAMES if name not in voters]
    learners = draw(st.lists(st.sampled_from(rest), unique=True, max_size=2)) if rest else []
    return configuration(voters, learners)


@st.composite
def changes(draw: st.DrawFn, most: int = 4) -> ConfigurationChange:
    chosen = draw(st.lists(st.sampled_from(NAMES), unique=True, min_size=1, max_size=most))
    kinds = [draw(st.integers(0, 2)) for _ in chosen]
    parts = [tuple(n for n, k in zip(chosen, kinds, strict=True) if k == kind) for kind in range(3)]
    return ConfigurationChange(*parts)


def majorities(first: Configuration) -> list[set[NodeId]]:
    """Return every set of members that can win an election in this configuration."""
    members = first.members()
    return [
        set(chosen)
        for size in range(1, len(members) + 1)
        for chosen in combinations(members, size)
        if joint_vote_result(first, {n: n in chosen for n in members}) is VoteResult.WON
    ]


def assert_majorities_overlap(first: Configuration, other: Configuration) -> None:
    assert all(a & b for a in majorities(first) for b in majorities(other))


@pytest.mark.slow
@given(begin=steady(), change=changes())
@settings(max_examples=60, deadline=None)
def test_majorities_of_successive_configurations_overlap(
    begin: Configuration, change: ConfigurationChange
) -> None:
    assume(not rejection_reason(begin, change))

    middle = apply_change(begin, change)
    end = leave_joint(middle)

    for result in (middle, end):
        assert is_valid(result)
    assert_majorities_overlap(begin, middle)
    assert_majorities_overlap(middle, end)


@pytest.mark.slow
@given(begin=steady(), change=changes())
@settings(max_examples=60, deadline=None)
def test_a_joint_change_has_the_same_result_as_simple_changes(
    begin: Configuration, change: ConfigurationChange
) -> None:
    assume(not rejection_reason(begin, change))

    by_steps = begin
    # Additions first, so that every step leaves a voter.
    for step in (
        *(ConfigurationChange(add_voters=(n,)) for n in change.add_voters),
        *(ConfigurationChange(add_learners=(n,)) for n in change.add_learners),
        *(ConfigurationChange(remove=(n,)) for n in change.remove),
    ):
        if rejection_reason(by_steps, step) != "unchanged":
            by_steps = apply_change(by_steps, step)
            assert not by_steps.outgoing

    assert leave_joint(apply_change(begin, change)) == by_steps


def test_a_change_of_one_node_is_simple_and_of_several_is_joint() -> None:
    begin = configuration("abc")

    simple = apply_change(begin, ConfigurationChange(add_voters=(NodeId("d"),)))
    joint = apply_change(
        begin, ConfigurationChange(add_voters=(NodeId("d"),), remove=(NodeId("a"),))
    )

    assert simple == configuration("abcd")
    assert joint == Configuration(voters=configuration("bcd").voters, outgoing=begin.voters)


def test_a_demoted_voter_becomes_a_learner_when_the_joint_change_ends() -> None:
    begin = configuration("abc")

    joint = apply_change(
        begin, ConfigurationChange(add_voters=(NodeId("d"),), add_learners=(NodeId("c"),))
    )

    assert joint.learners_next == ("c",)
    assert joint.learners == ()
    assert leave_joint(joint) == configuration("abd", "c")


@pytest.mark.parametrize(
    ("begin", "change", "reason"),
    [
        (configuration("a"), ConfigurationChange(remove=(NodeId("a"),)), "voters"),
        (configuration("a"), ConfigurationChange(add_learners=(NodeId("a"),)), "voters"),
        (configuration("a"), ConfigurationChange(add_voters=(NodeId("a"),)), "unchanged"),
        (configuration("ab"), ConfigurationChange(remove=(NodeId("z"),)), "unchanged"),
        (configuration("a"), ConfigurationChange(), "not_joint"),
        (
            configuration("ab"),
            ConfigurationChange(add_voters=(NodeId("c"),), remove=(NodeId("c"),)),
            "overlap",
        ),
        (Configuration(voters=(NodeId("a"),), outgoing=(NodeId("b"),)), ConfigurationChange(), ""),
        (
            Configuration(voters=(NodeId("a"),), outgoing=(NodeId("b"),)),
            ConfigurationChange(add_voters=(NodeId("c"),)),
            "joint",
        ),
    ],
)
def test_an_impossible_change_is_rejected_with_a_reason(
    begin: Configuration, change: ConfigurationChange, reason: str
) -> None:
    assert rejection_reason(begin, change) == reason
