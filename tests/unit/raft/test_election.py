"""Election timeouts, and how slow disks extend them."""

import pytest

from microos._base.types import Index, Term
from microos.raft.core import Raft
from microos.raft.election import ElectionRole
from microos.raft.entry import BatchPersisted
from microos.raft.messages import AppendRequest, PreVoteRequest, PreVoteResponse, VoteResponse
from tests.unit.raft.network import E, core, entries, node


def write(raft: Raft, index: int, *, now: float, took: float) -> None:
    """Append an entry from the leader that becomes durable `took` seconds later."""
    previous = (Index(index - 1), Term(index - 1 and 1))
    raft.receive(
        AppendRequest(Term(1), *previous, Index(0), entries(1, first=index)), node("b"), now
    )
    persist = raft.take().persist
    assert persist is not None
    raft.receive(BatchPersisted(persist.token), raft.id, now + took)


@pytest.mark.parametrize(
    ("voters", "role"), [("a", ElectionRole.LEADER), ("ab", ElectionRole.FOLLOWER)]
)
def test_a_restarted_member_leads_immediately_only_if_no_other_one_votes(
    voters: str, role: ElectionRole
) -> None:
    raft = core(voters, term=3, grant_after=100.0 + E / 2)

    for _ in range(2):
        raft.wake(100.0)
        persist = raft.take().persist
        if persist is not None:
            raft.receive(BatchPersisted(persist.token), raft.id, 100.0)

    assert raft.role is role


@pytest.mark.parametrize(
    ("took", "factor"), [(0.01, 1), (E / 8, 1), (0.2, 2), (0.3, 4), (1.0, 8), (60.0, 8)]
)
def test_the_election_timeout_allows_for_eight_syncs_within_bounds(
    took: float, factor: int
) -> None:
    raft = core("abc", term=1)
    now = 100.0
    for index in range(1, 4):
        write(raft, index, now=now, took=took)
        now += took + 1.0

    assert raft.election_timeout == factor * E
    write(raft, 4, now=now, took=0.001)
    assert raft.election_timeout == E


def test_one_slow_sync_does_not_extend_the_timeout() -> None:
    raft = core("abc", term=1)

    for index, took in enumerate((0.001, 5.0, 0.001), start=1):
        write(raft, index, now=100.0 + 10 * index, took=took)
        assert raft.election_timeout == E


def test_a_candidate_extends_its_timeout_for_voters_with_slow_disks() -> None:
    raft = core("abc")
    raft.campaign(100.0)
    raft.take()
    slow = PreVoteResponse(Term(1), granted=True, sync_time=200_000)

    raft.receive(slow, node("b"), 100.0)

    assert raft.role is ElectionRole.CANDIDATE
    assert raft.deadline >= 100.0 + E  # Twice the shortest timeout.


def test_a_granted_vote_carries_the_sync_time() -> None:
    raft = core("abc", term=1)
    for index in range(1, 4):
        write(raft, index, now=100.0 + index, took=0.25)
    raft.forget_leader(110.0)

    raft.receive(PreVoteRequest(Term(2), Index(9), Term(1)), node("c"), 110.0)

    (response,) = [
        m for _, m in raft.take().messages if isinstance(m, PreVoteResponse | VoteResponse)
    ]
    assert response == PreVoteResponse(Term(2), granted=True, sync_time=250_000)
