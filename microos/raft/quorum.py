"""Quorum calculations for a single voter set and for the two sets of joint consensus.

A decision needs more than half of the voters. Any two majorities intersect, so decisions never
conflict. In a joint configuration, a decision needs a majority in each of the two voter sets.

    voters   1  2  3  4  5          sorted descending    9 7 5 3 3
    value    9  3  7  5  3          a majority has reached the 3rd of 5 values: 5

An empty voter set always counts as a quorum, so non-joint configurations need no special case.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), §4.3; etcd-io/raft,
quorum/majority.go and quorum/joint.go.
"""

from collections.abc import Container, Mapping, Sequence
from enum import Enum

from microos._base.types import NodeId
from microos.raft.entry import Configuration

EMPTY_QUORUM_INDEX = 1 << 62
"""The quorum index of an empty voter set."""


class VoteResult(Enum):
    """The state of an election."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(count: int) -> int:
    """Return how many of `count` voters form a majority."""
    return count // 2 + 1


def vote_result(voters: Sequence[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return the state of the election within one voter set.

    Args:
        voters: Distinct node IDs. If empty, the election counts as won.
        votes: The votes received so far. Votes from nodes outside `voters` are ignored.
    """
    if not voters:
        return VoteResult.WON
    needed = majority(len(voters))
    granted = sum(votes.get(voter) is True for voter in voters)
    rejected = sum(votes.get(voter) is False for voter in voters)
    if granted >= needed:
        return VoteResult.WON
    if len(voters) - rejected < needed:
        return VoteResult.LOST
    return VoteResult.PENDING


def quorum_index(voters: Sequence[NodeId], values: Mapping[NodeId, int]) -> int:
    """Return the largest value that a majority has reached. Voters without a value count as 0.

    Cost:
        O(v log v) for at most seven voters.
    """
    if not voters:
        return EMPTY_QUORUM_INDEX
    ordered = sorted((values.get(voter, 0) for voter in voters), reverse=True)
    return ordered[majority(len(voters)) - 1]


def joint_vote_result(configuration: Configuration, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return the state of an election that must be won in both voter sets."""
    halves = (vote_result(configuration.voters, votes), vote_result(configuration.outgoing, votes))
    if VoteResult.LOST in halves:
        return VoteResult.LOST
    return VoteResult.WON if halves == (VoteResult.WON, VoteResult.WON) else VoteResult.PENDING


def joint_quorum_index(configuration: Configuration, values: Mapping[NodeId, int]) -> int:
    """Return the largest value that a majority of each voter set has reached."""
    return min(
        quorum_index(configuration.voters, values),
        quorum_index(configuration.outgoing, values),
    )


def failure_tolerance(configuration: Configuration, live: Container[NodeId]) -> int:
    """Return how many of the `live` voters may fail before the group loses its quorum.

    If the quorum is already lost, the result is negative, and its magnitude is the number of voters
    that must recover.
    """
    halves = (configuration.voters, configuration.outgoing)
    return min(
        sum(node_id in live for node_id in voters) - majority(len(voters))
        for voters in halves
        if voters
    )
