from microos._base.types import Index, NodeId, Term
from microos.raft.effects import ProposalDropped
from microos.raft.election import ElectionRole
from microos.raft.messages import TimeoutNow, VoteRequest
from tests.unit.raft.network import E, Member, Network, core, node, proposed


def transfer(network: Network, by: str, to: str) -> None:
    network[by].core.transfer(NodeId(to), network.now)
    network.turn(network[by])


def transferee(leader: Member) -> NodeId | None:
    assert leader.core.leadership is not None
    return leader.core.leadership.transferee


def test_a_target_that_is_behind_catches_up_first() -> None:
    network = Network("abc")
    network.elect("a")
    network.isolate("b")
    network.propose("a", b"x")
    network.settle()
    network.heal()

    transfer(network, "a", "b")
    network.advance(0.4 * E)

    assert network["b"].core.role is ElectionRole.LEADER
    assert network["b"].state_machine == [b"x"]


def test_proposals_during_a_transfer_are_dropped_and_name_the_target() -> None:
    network = Network("abc")
    network.elect("a")
    network.isolate("b")
    transfer(network, "a", "b")

    assert network.propose("a", b"x") == ProposalDropped("transfer", node("b"))
    assert network.change("a", remove="c") == ProposalDropped("transfer", node("b"))


def test_an_overdue_transfer_is_abandoned() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("b")
    transfer(network, "a", "b")

    network.advance(0.6 * E)

    assert leader.core.role is ElectionRole.LEADER
    assert transferee(leader) is None
    proposed(network.propose("a", b"x"))


def test_only_another_voter_can_be_the_target() -> None:
    network = Network("ab", "l")
    leader = network.elect("a")

    for name in ("l", "z", "a"):
        transfer(network, "a", name)

        assert transferee(leader) is None


def test_a_follower_asks_the_leader_for_the_transfer() -> None:
    network = Network("abc")
    network.elect("a")

    transfer(network, "c", "b")
    network.settle()

    assert network["b"].core.role is ElectionRole.LEADER


def test_a_removed_member_cannot_be_the_target() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("b")
    network.change("a", remove="b")

    transfer(network, "a", "b")

    assert transferee(leader) is None


def test_a_vote_requested_by_the_leader_ignores_the_lease() -> None:
    voter = core("abc", term=1)
    voter.receive(TimeoutNow(Term(1)), node("b"), 100.1)

    assert voter.role is ElectionRole.CANDIDATE

    heard = core("abc", term=1, grant_after=1000.0)
    heard.receive(VoteRequest(Term(2), Index(0), Term(0)), node("b"), 100.1)
    assert heard.vote == ""
    heard.receive(VoteRequest(Term(2), Index(0), Term(0), force=True), node("b"), 100.1)
    assert heard.vote == "b"


def test_a_learner_ignores_the_request_to_campaign() -> None:
    learner = core("bc", id="a", learners="a", term=1)

    learner.receive(TimeoutNow(Term(1)), node("b"), 100.1)

    assert learner.role is ElectionRole.FOLLOWER
