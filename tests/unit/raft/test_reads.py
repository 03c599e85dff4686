import random

from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.types import Index, NodeId, Term
from microos.raft.effects import ReadReady
from microos.raft.election import ElectionRole
from microos.raft.entry import HardState
from microos.raft.messages import (
    HeartbeatRequest,
    HeartbeatResponse,
    ReadIndexRequest,
    ReadIndexResponse,
)
from microos.raft.reads import READS_MAX, ROUNDS_MAX, LinearizableRead, ReadIndexQueue
from tests.unit.raft.network import E, Network, configuration, core, drain, entries, node


def test_a_read_completes_after_a_majority_has_acknowledged_its_round() -> None:
    network = Network("abc")
    leader = network.elect("a")

    context = network.read("a")
    assert leader.reads == []
    network.settle()

    assert leader.reads == [ReadReady(context, leader.core.commit)]


def test_all_reads_of_a_turn_share_one_round() -> None:
    network = Network("abc")
    leader = network.elect("a")
    for context in (1001, 1002, 1003):
        leader.core.read(context, network.now)

    sent = [m for _, m in leader.core.take().messages if isinstance(m, HeartbeatRequest)]

    assert len(sent) == 2
    assert len({m.round for m in sent}) == 1


def test_reads_share_a_round_while_the_followers_are_slow_to_respond() -> None:
    """A round for every read would keep an overloaded cluster from ever catching up."""
    network = Network("abc")
    leader = network.elect("a")
    before = leader.core._reads.round

    contexts = [network.read("a") for _ in range(50)]
    assert leader.core._reads.round == before + ROUNDS_MAX
    network.settle()

    assert [ready.context for ready in leader.reads] == contexts
    assert leader.core._reads.round == before + ROUNDS_MAX + 1


def test_a_read_waits_until_the_leader_has_committed_an_entry_of_its_term() -> None:
    """Before that, its commit index may be lower than the last acknowledged write."""
    logs = {name: entries(1) for name in "abc"}
    network = Network("abc", logs=logs, states=dict.fromkeys("abc", HardState(Term(1))))
    leader = network["a"]
    leader.slow = True
    for member in network.members.values():
        member.slow = member.id != "a"
    leader.slow = False
    leader.core.campaign(network.now)
    network.turn(leader)
    for _ in range(20):
        network.settle()
        for name in "bc":
            if leader.core.role is not ElectionRole.LEADER:
                network.persist(network[name])
    assert leader.core.role is ElectionRole.LEADER
    assert leader.core.commit == 0

    network.read("a")
    network.settle()
    assert leader.reads == []
    network["b"].slow = False
    network.settle()

    assert [ready.index for ready in leader.reads] == [2]


def test_a_single_voter_serves_a_read_in_the_same_turn() -> None:
    network = Network("a")
    network.elect("a")

    context = network.read("a")

    assert network["a"].reads == [ReadReady(context, Index(1))]


def test_a_deposed_leader_serves_no_reads() -> None:
    """Even if it was paused and doesn't know that it has been deposed."""
    network = Network("abc")
    old = network.elect("a")
    network.isolate("a")
    network.elect("b")
    network.propose("b", b"newer")
    network.settle()

    context = network.read("a")
    network.heal()
    network.advance(E)

    assert old.reads == []
    assert old.dropped == [context]


def test_a_response_to_an_earlier_round_confirms_no_read() -> None:
    """etcd#20418."""
    network = Network("abc")
    leader = network.elect("a")
    network.read("a")
    network.settle()
    echo = HeartbeatResponse(leader.core.term, 1)
    before = len(leader.reads)

    network.read("a")
    for name in "bc":
        leader.core.receive(echo, node(name), network.now)
    assert not leader.core.take().reads
    network.settle()

    assert len(leader.reads) == before + 1


def test_followers_and_learners_ask_the_leader() -> None:
    network = Network("abc", "l")
    leader = network.elect("a")
    network.propose("a", b"x")
    network.settle()

    for name in "bl":
        context = network.read(name)
        network.settle()

        assert network[name].reads == [ReadReady(context, leader.core.commit)]


def test_a_read_without_a_leader_is_dropped_immediately() -> None:
    network = Network("abc")

    context = network.read("b")

    assert network["b"].dropped == [context]


def test_a_lost_read_request_is_dropped_within_the_election_timeout() -> None:
    network = Network("abc")
    network.elect("a")
    context = network.read("b")
    network.wire.clear()

    network.advance(1.01 * E)

    assert network["b"].dropped == [context]


def test_a_read_is_dropped_when_the_member_forgets_its_leader() -> None:
    network = Network("abc")
    network.elect("a")
    context = network.read("b")

    network["b"].core.forget_leader(network.now)
    network.turn(network["b"])

    assert network["b"].dropped == [context]


def test_a_read_during_a_leadership_transfer_is_dropped() -> None:
    """redisraft#19: it must not return a stale value."""
    network = Network("abc")
    leader = network.elect("a")
    leader.core.transfer(node("b"), network.now)
    network.turn(leader)
    network.blocked = {(NodeId(n), NodeId("a")) for n in "bc"}
    context = network.read("a")
    network.settle()
    network.heal()

    network.advance(E)

    assert network["b"].core.role is ElectionRole.LEADER
    assert leader.dropped == [context]


def test_a_response_from_before_a_restart_or_of_another_node_is_ignored() -> None:
    follower = core("abc", term=1)
    follower.receive(HeartbeatRequest(Term(1), Index(0), 0), node("b"), 100.1)
    drain(follower)
    follower.read(1, 100.1)
    [(_, asked)] = follower.take().messages
    assert isinstance(asked, ReadIndexRequest)

    follower.receive(ReadIndexResponse(Term(1), 1, Index(5)), node("b"), 100.2)
    follower.receive(ReadIndexResponse(Term(1), asked.context, Index(6)), node("c"), 100.2)
    assert not follower.take().reads
    follower.receive(ReadIndexResponse(Term(1), asked.context, Index(7)), node("b"), 100.2)

    assert follower.take().reads == [ReadReady(1, Index(7))]


@given(st.lists(st.tuples(st.sampled_from("rroeab"), st.integers(0, 9)), max_size=60))
@settings(max_examples=60, deadline=None)
def test_no_read_is_confirmed_by_a_round_sent_before_it(steps: list[tuple[str, int]]) -> None:
    reads, group = ReadIndexQueue(random.Random(1).randrange(99)), configuration("abc")
    asked: dict[int, int] = {}
    for step, (kind, number) in enumerate(steps):
        match kind:
            case "r":
                asked[step] = reads.round
                reads.wait(LinearizableRead(None, step))
            case "o" if reads.waiting:
                reads.echo(node("a"), reads.open_round(Index(step)))
            case "e":
                reads.echo(node("b"), number)
            case _:
                reads.echo(node("c"), number)

        for round, _, done in reads.confirmed(group):
            assert all(round > asked.pop(read.context) for read in done)
        reads.check()

    assert sorted(reads.drop()) == sorted(asked)


def test_the_number_of_waiting_reads_is_limited() -> None:
    reads = ReadIndexQueue(0)

    taken = sum(reads.wait(LinearizableRead(None, context)) for context in range(READS_MAX + 5))

    assert taken == READS_MAX
    assert reads.forward(1, 0.0) is None
