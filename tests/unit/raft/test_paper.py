"""The guarantees of the Raft paper and dissertation, one test each.

[P] Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"
(extended version, 2014); [D] Ongaro, "Consensus: Bridging Theory and Practice" (2014).
"""

from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.types import Index, NodeId, Term
from microos.raft.diagnostics import BecameLeader, SteppedDown
from microos.raft.election import ElectionRole
from microos.raft.entry import EntryKind, HardState
from microos.raft.messages import AppendRequest, AppendResponse, VoteRequest, VoteResponse
from tests.unit.raft.network import E, Network, core, drain, entries, node


def test_each_server_votes_for_at_most_one_candidate_in_a_term() -> None:
    """[P] §5.2: on a first-come-first-served basis."""
    voter = core()

    voter.receive(VoteRequest(Term(1), Index(0), Term(0)), node("b"), 101.0)
    voter.receive(VoteRequest(Term(1), Index(0), Term(0)), node("c"), 101.0)

    responses = [(to, m.granted) for to, m in drain(voter) if isinstance(m, VoteResponse)]
    assert responses == [("b", True), ("c", False)]


def test_a_candidate_wins_with_votes_of_a_majority_of_the_full_cluster() -> None:
    """[P] §5.2."""
    network = Network("abcde")
    network.isolate("a", "b", "c")
    network.elect("a")

    network.isolate("d", "e")
    network["d"].core.campaign(network.now)
    network.turn(network["d"])
    network.settle()

    assert network["d"].core.role is not ElectionRole.LEADER


def test_a_split_vote_is_resolved_by_randomized_timeouts() -> None:
    """[P] §5.2: each candidate restarts its randomized election timeout."""
    network = Network("abcd")
    for name in "ab":
        network[name].core.campaign(network.now)
    for name in "ab":
        network.turn(network[name])

    network.advance(5 * E)

    assert [m.core.role for m in network.members.values()].count(ElectionRole.LEADER) == 1


def test_a_stale_leader_reverts_to_follower() -> None:
    """[P] §5.1: if a candidate or leader discovers that its term is out of date."""
    network = Network("abc")
    network.elect("a")
    network.isolate("a")
    network.elect("b")

    network.heal()
    network.advance(E)

    assert network["a"].core.role is ElectionRole.FOLLOWER
    assert network["a"].core.leader == "b"


def test_a_request_with_a_stale_term_is_rejected() -> None:
    """[P] §5.1."""
    follower = core("abc", 1, term=3)
    sent = AppendRequest(Term(2), Index(1), Term(1), Index(1), entries(2, first=2))

    follower.receive(sent, node("b"), 101.0)

    assert drain(follower) == [("b", AppendResponse(Term(3), Index(0)))]
    assert follower.log.last_index == 1


def test_a_minority_never_commits() -> None:
    """[P] §5.3: committed once the leader has replicated it on a majority."""
    network = Network("abcde")
    network.elect("a")
    network.isolate("a", "b")
    commit = network["a"].core.commit

    network.propose("a", b"lost")
    network.settle()

    assert network["a"].core.commit == network["b"].core.commit == commit


FIGURE_7 = {
    "a": (1, 1, 1, 4, 4, 5, 5, 6, 6),
    "b": (1, 1, 1, 4),
    "c": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    "d": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    "e": (1, 1, 1, 4, 4, 4, 4),
    "f": (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
}


def test_a_leader_makes_every_log_of_figure_7_its_own() -> None:
    """[P] §5.3, figure 7: the leader handles inconsistencies by forcing its own log."""
    logs = {name: entries(*terms) for name, terms in FIGURE_7.items()}
    logs["l"] = entries(1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    network = Network("abcdefl", logs=logs, states=dict.fromkeys("abcdefl", HardState(Term(7))))

    leader = network.elect("l")
    network.advance(E)

    own = leader.core.log.slice(Index(1), leader.core.log.last_index)
    assert own[:10] == logs["l"]
    assert all(m.memory_disk.entries == list(own) for m in network.members.values())


def test_a_voter_denies_its_vote_to_an_older_log() -> None:
    """[P] §5.4.1: the later last term wins, then the longer log."""
    for index, term, granted in [(9, 1, False), (2, 2, False), (3, 2, True), (1, 3, True)]:
        voter = core("abc", 1, 1, 2)

        voter.receive(VoteRequest(Term(9), Index(index), Term(term)), node("b"), 101.0)

        [(_, response)] = drain(voter)
        assert isinstance(response, VoteResponse)
        assert response.granted is granted


def test_figure_8_an_old_entry_is_not_committed_by_counting() -> None:
    """[P] §5.4.2, figure 8 (c): a majority has the entry, but it is not committed."""
    logs = {"a": entries(1, 2), "b": entries(1, 2), "c": entries(1), "d": entries(1)}
    logs["e"] = entries(1, 3)
    network = Network("abcde", logs=logs, states=dict.fromkeys("abcde", HardState(Term(3))))
    network.isolate("a", "b", "c")
    network["a"].core.campaign(network.now)
    network.turn(network["a"])

    # Let entry 2 of term 2 reach a majority, but no entry of term 4.
    def is_new(message: object) -> bool:
        return isinstance(message, AppendRequest) and any(e.term == 4 for e in message.entries)

    leader = network["a"]
    for _ in range(200):
        if network.wire:
            packet = network.wire.popleft()
            if is_new(packet.message):
                assert isinstance(packet.message, AppendRequest)
                old = tuple(e for e in packet.message.entries if e.term < 4)
                sent = packet.message
                cut = AppendRequest(
                    sent.term, sent.previous_index, sent.previous_term, sent.commit, old
                )
                packet = packet._replace(message=cut)
            network.deliver(packet)
        for member in network.running():
            network.persist(member)

    assert leader.core.role is ElectionRole.LEADER
    held = [m for m in network.members.values() if m.memory_disk.entries[1:2] == [logs["a"][1]]]
    assert len(held) == 3
    assert leader.core.commit == 0

    # (e): once a majority has an entry of the leader's term, both are committed.
    network.advance(E)
    assert leader.core.commit == 3


def test_a_leader_begins_its_term_with_an_empty_entry() -> None:
    """[P] §8: a blank no-op, to know which entries are committed."""
    network = Network("abc")

    leader = network.elect("a")

    [first] = leader.core.log.slice(Index(1), leader.core.log.last_index)
    assert (first.kind, first.term) == (EntryKind.EMPTY, leader.core.term)
    assert leader.core.commit == 1


@given(
    terms=st.lists(st.integers(1, 3), min_size=1, max_size=6).map(sorted), start=st.integers(0, 5)
)
@settings(max_examples=40, deadline=None)
def test_append_is_idempotent(terms: list[int], start: int) -> None:
    """[P] §5.5: if a follower receives entries already in its log, it ignores them."""
    start = min(start, len(terms))
    follower = core("abc", *terms, term=3)
    part = entries(*terms)[start:]
    previous = Term(terms[start - 1] if start else 0)

    for _ in range(2):
        sent = AppendRequest(Term(3), Index(start), previous, Index(0), part)
        follower.receive(sent, node("b"), 101.0)

    assert follower.log.slice(Index(1), follower.log.last_index) == entries(*terms)
    responses = [m for _, m in drain(follower)]
    assert responses == [AppendResponse(Term(3), Index(len(terms)))] * 2


def test_a_server_that_hears_its_leader_disregards_votes() -> None:
    """[D] §4.2.3: within the minimum election timeout of hearing from a leader."""
    network = Network("abc")
    network.elect("a")
    voter = network["b"]
    request = VoteRequest(Term(voter.core.term + 5), Index(99), Term(voter.core.term))

    voter.core.receive(request, node("c"), network.now + 0.4 * E)
    assert voter.core.term == request.term - 5
    voter.core.receive(request, node("c"), network.now + 0.6 * E)

    assert voter.core.vote == "c"


def test_a_returning_server_does_not_disrupt() -> None:
    """[D] §9.6: Pre-Vote."""
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("c")
    network.advance(10 * E)

    network.heal()
    network.advance(2 * E)

    assert leader.core.role is ElectionRole.LEADER
    assert network["c"].core.term == leader.core.term
    assert network["c"].core.leader == "a"


def test_a_leader_without_a_majority_steps_down() -> None:
    """[D] §6.2: if an election timeout elapses without a round of heartbeats to a majority."""
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("a")

    network.advance(1.1 * E)

    assert leader.core.role is not ElectionRole.LEADER
    assert any(isinstance(n, SteppedDown) and n.reason == "quorum" for n in leader.diagnostics)


def test_a_new_server_catches_up_as_a_learner() -> None:
    """[D] §4.2.1: it joins as a non-voting member; a learner is in no majority."""
    network = Network("ab", others="c")
    network.elect("a")
    network.change("a", add_learners="c")
    network.settle()
    assert network["c"].core.commit == network["a"].core.commit
    network.isolate("a", "c")
    commit = network["a"].core.commit

    network.propose("a", b"x")
    network.settle()

    assert network["c"].core.log.last_index == commit + 1
    assert network["a"].core.commit == commit


def test_a_leader_that_is_removed_steps_down_once_that_is_committed() -> None:
    """[D] §4.2.2: until then it manages a cluster that does not include itself."""
    network = Network("abc")
    leader = network.elect("a")

    network.change("a", remove="a")
    assert network.leader is leader
    network.advance(3 * E)

    assert leader.core.role is ElectionRole.FOLLOWER
    assert network.leader is not None
    assert network.leader.id in ("b", "c")
    assert network["b"].core.configuration.voters == ("b", "c")


def test_arbitrary_changes_go_through_a_joint_configuration() -> None:
    """[D] §4.3: then the new configuration alone."""
    network = Network("abc", others="de")
    leader = network.elect("a")

    network.change("a", add_voters="de", remove="bc")
    network.advance(E)

    assert leader.core.configuration.voters == ("a", "d", "e")
    assert not leader.core.configuration.outgoing
    kinds = [e.kind for e in leader.memory_disk.entries]
    assert kinds.count(EntryKind.CONFIGURATION) == 2


def test_a_joint_configuration_needs_both_majorities() -> None:
    """[D] §4.3: agreement requires separate majorities from both configurations."""
    network = Network("abc", others="de")
    leader = network.elect("a")
    network.isolate("a", "d", "e")

    network.change("a", add_voters="de", remove="bc")
    network.settle()
    change = leader.core.log.last_index
    assert leader.core.commit < change

    network.heal()
    network.isolate("a", "b", "c")
    network.advance(0.3 * E)
    # Both majorities agreed to enter the joint configuration, but the new one has not agreed to
    # leave it.
    assert leader.core.commit == change
    assert not leader.core.configuration.outgoing
    network.heal()
    network.advance(0.3 * E)
    assert leader.core.commit > change


def test_leadership_is_handed_over_without_waiting_for_a_timeout() -> None:
    """[D] §3.10."""
    network = Network("abc")
    network.elect("a")

    network["a"].core.transfer(node("b"), network.now)
    network.turn(network["a"])
    network.settle()

    assert network["b"].core.role is ElectionRole.LEADER
    assert network["a"].core.leader == "b"


def test_a_snapshot_catches_up_a_follower_that_is_too_far_behind() -> None:
    """[P] §7: the leader must occasionally send snapshots to followers that lag behind."""
    network = Network("abc")
    network.elect("a")
    network.isolate("c")
    for at in range(5):
        network.propose("a", b"%d" % at)
    network.settle()
    network.compact("a")

    network.heal()
    network.advance(E)
    network.propose("a", b"after")
    network.advance(E)

    assert network["c"].core.log.mark is not None
    assert network["c"].state_machine == network["a"].state_machine
    assert network["c"].core.commit == network["a"].core.commit


def test_a_single_server_elects_itself_and_commits() -> None:
    """[P] §5.2 with a majority of one."""
    network = Network("a")
    network.advance(E)

    network.propose("a", b"x")
    network.settle()

    assert network["a"].state_machine == [b"x"]
    assert any(isinstance(diagnostic, BecameLeader) for diagnostic in network["a"].diagnostics)


def test_a_leader_never_overwrites_its_own_log() -> None:
    """[P] §5.3, Leader Append-Only: nor can another leader of the same term."""
    network = Network("abc")
    leader = network.elect("a")
    term = leader.core.term
    before = leader.core.log.slice(Index(1), leader.core.log.last_index)

    forged = AppendRequest(term, Index(0), Term(0), Index(0), entries(term))
    leader.core.receive(forged, NodeId("b"), network.now)

    assert leader.core.log.slice(Index(1), leader.core.log.last_index) == before
    assert leader.core.role is ElectionRole.LEADER
