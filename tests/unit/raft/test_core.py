"""Scenarios with one or a few cores, many of which reproduce bugs in other implementations."""

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.encoding.codec import encode
from microos._base.types import Index, NodeId, Term
from microos.errors import RemoteProtocolError
from microos.raft.core import Raft
from microos.raft.diagnostics import DiskStalled, LateWake, SteppedDown
from microos.raft.effects import ProposalDropped, ProposalForwarded, ProposalRejected, RaftEffects
from microos.raft.election import ElectionRole
from microos.raft.entry import (
    BatchPersisted,
    Configuration,
    ConfigurationChange,
    EntriesApplied,
    EntryKind,
    HardState,
    PeerUnreachable,
    PersistToken,
    RaftEntry,
    SnapshotMark,
    SnapshotSent,
)
from microos.raft.messages import (
    AppendRequest,
    AppendResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    ProposeRequest,
    ReadIndexRequest,
    TimeoutNow,
    TransferLeader,
    VoteRequest,
    VoteResponse,
    decode_message,
)
from microos.raft.progress import ProgressState
from microos.settings import RaftSettings
from tests.unit.raft.network import (
    E,
    Network,
    configuration,
    core,
    drain,
    entries,
    follower,
    node,
    proposed,
)


def lead(voters: str = "abc", *terms: int, settings: RaftSettings | None = None) -> Raft:
    """Return a core that was just elected, with all of its state durable."""
    raft = core(voters, *terms, settings=settings or RaftSettings())
    raft.campaign(100.0)
    drain(raft)
    for trial in (True, False):
        for voter in voters[1:]:
            response = (
                PreVoteResponse(Term(raft.term + 1), granted=True)
                if trial
                else VoteResponse(raft.term, granted=True)
            )
            raft.receive(response, node(voter), 100.0)
        drain(raft)
    assert raft.role is ElectionRole.LEADER
    return raft


def acknowledge(raft: Raft, name: str, index: int) -> None:
    raft.receive(AppendResponse(raft.term, Index(index)), node(name), 100.0)


def appends(messages: list[tuple[NodeId, Message]], to: str) -> list[AppendRequest]:
    return [m for name, m in messages if name == to and isinstance(m, AppendRequest)]


def add(name: str) -> ConfigurationChange:
    return ConfigurationChange(add_voters=(NodeId(name),))


# Elections.


@pytest.mark.guarantee("config-and-locks", "Crashes")
def test_election_timeouts_are_between_half_and_the_full_setting() -> None:
    draws = {core(id=name).deadline - 100.0 for name in "abc"}

    assert all(E / 2 <= draw < E for draw in draws)


def test_a_member_that_does_not_vote_has_no_deadline() -> None:
    assert core("bc", id="a", learners="a").deadline == math.inf
    assert core("", id="a").deadline == math.inf


def test_a_vote_is_not_sent_before_it_is_durable() -> None:
    """Otherwise a member could grant two votes in one term after a restart."""
    network = Network("abc")
    network["b"].slow = True
    ask = VoteRequest(Term(1), Index(0), Term(0))
    network["b"].core.receive(ask, node("a"), network.now)
    network.turn(network["b"])
    network.settle()
    assert not network.wire

    network.crash("b")
    network.restart("b")
    network["b"].slow = False
    network["b"].core.receive(ask, node("c"), network.now)
    network.turn(network["b"])
    network.settle()

    assert network.votes == {("b", 1): "c"}


def test_a_durable_vote_survives_a_restart() -> None:
    network = Network("abc")
    network["b"].core.receive(VoteRequest(Term(1), Index(0), Term(0)), node("a"), network.now)
    network.turn(network["b"])
    network.settle()

    network.crash("b")
    network.restart("b")

    assert network["b"].core.vote == "a"
    assert network["b"].core.term == 1


def test_a_candidate_requests_votes_once_its_own_vote_is_durable() -> None:
    raft = core()
    raft.campaign(100.0)
    drain(raft)

    raft.receive(PreVoteResponse(Term(raft.term + 1), granted=True), NodeId("b"), 100.0)
    effects = raft.take()
    assert effects.messages == []
    assert effects.persist is not None
    raft.receive(BatchPersisted(effects.persist.token), raft.id, 100.0)

    assert {type(m) for _, m in raft.take().messages} == {VoteRequest}


def test_pre_vote_and_check_quorum_do_not_deadlock() -> None:
    """raft-rs#84, etcd#8501."""
    network = Network("abc")
    network.elect("a")
    network.isolate("c")
    network["b"].core.forget_leader(network.now)
    network.advance(3 * E)
    network.crash("a")
    network.heal()

    network.advance(4 * E)

    assert network.leader is not None
    assert network.leader.id in ("b", "c")


def test_a_long_log_of_a_low_term_does_not_block_a_high_term() -> None:
    """openraft#1796, canonical/raft#279."""
    network = Network(
        "ab",
        logs={"a": entries(1, 1, 1, 1), "b": entries(1, 2)},
        states={"a": HardState(Term(1)), "b": HardState(Term(9))},
    )

    network.advance(6 * E)

    assert network["b"].core.role is ElectionRole.LEADER
    assert network["a"].core.log.last_index == network["b"].core.log.last_index


def test_a_leader_that_reaches_one_node_does_not_block_the_election() -> None:
    """openraft#2080. One node is connected to both sides."""
    network = Network("abcde")
    network.elect("a")
    for name in "cde":
        network.cut("a", name)

    network.advance(5 * E)

    assert network["a"].core.role is not ElectionRole.LEADER
    assert network.leader is not None
    network.propose(network.leader.id, b"x")
    network.advance(E)
    assert network.leader.state_machine == [b"x"]


def test_a_removed_member_does_not_disrupt_the_group() -> None:
    """Dissertation §4.2.3."""
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("c")
    network.change("a", remove="c")
    network.settle()
    term = leader.core.term

    network.heal()
    network.advance(10 * E)

    assert leader.core.term == term
    assert leader.core.role is ElectionRole.LEADER


def test_a_removed_member_learns_immediately_that_its_removal_is_committed() -> None:
    """Even while it has unacknowledged entries, because its responses may never arrive."""
    raft = lead()
    for name in "bc":
        acknowledge(raft, name, raft.log.last_index)
    drain(raft)
    proposed(raft.change(ConfigurationChange(remove=(node("c"),)), 101.0))
    assert len(appends(drain(raft), "c")) == 1
    removal = raft.log.last_index

    acknowledge(raft, "b", removal)

    assert [append.commit for append in appends(list(raft.take().messages), "c")] == [removal]


def test_a_removed_leader_does_not_count_itself() -> None:
    """The remaining voters must agree without it."""
    network = Network("ab")
    leader = network.elect("a")
    network.change("a", remove="a")
    network.settle()

    assert leader.core.role is ElectionRole.FOLLOWER
    assert not leader.core._can_campaign()
    network.advance(3 * E)
    assert network["b"].core.role is ElectionRole.LEADER


def test_a_learner_that_missed_its_promotion_votes() -> None:
    """etcd#7625."""
    learner = core("bc", 1, id="a", learners="a")

    learner.receive(VoteRequest(Term(2), Index(1), Term(1)), node("b"), 101.0)

    assert drain(learner) == [("b", VoteResponse(Term(2), granted=True))]


def test_a_configuration_is_in_effect_while_it_is_in_the_log() -> None:
    """Dissertation §4.1: a server always uses the latest configuration in its log."""
    change = RaftEntry(Term(1), Index(1), 0, EntryKind.CONFIGURATION, encode(configuration("abcd")))
    raft = core()

    raft.receive(AppendRequest(Term(1), Index(0), Term(0), Index(0), (change,)), node("b"), 100.0)
    assert raft.configuration == configuration("abcd")
    raft.receive(AppendRequest(Term(2), Index(0), Term(0), Index(0), entries(2)), node("c"), 100.0)

    assert raft.configuration == configuration("abc")


def test_a_member_can_campaign_until_its_removal_is_committed() -> None:
    """Dissertation §4.2.2, openraft#2091: no other member may have the entry that removes it."""
    change = RaftEntry(Term(1), Index(1), 0, EntryKind.CONFIGURATION, encode(configuration("bc")))
    raft = core()
    raft.receive(AppendRequest(Term(1), Index(0), Term(0), Index(0), (change,)), node("b"), 100.0)
    assert raft._can_campaign()

    raft.receive(AppendRequest(Term(1), Index(1), Term(1), Index(1), ()), node("b"), 100.0)

    assert not raft._can_campaign()


def test_a_non_voter_forgets_a_silent_leader() -> None:
    learner = core("bc", 1, id="a", learners="a")
    learner.receive(HeartbeatRequest(Term(1), Index(0), 1), node("b"), 101.0)
    assert learner.leader == node("b")

    learner.wake(learner.deadline)

    assert learner.leader is None
    assert learner.deadline == math.inf


def test_the_remaining_voter_does_not_need_the_removed_leader() -> None:
    """All messages that the leader sends after its removal is committed may be lost."""
    network = Network("a", "b")
    leader = network.elect("a")
    network.change("a", add_voters="b", remove="a")
    while leader.core.configuration.outgoing or leader.core.commit < leader.core.log.last_index:
        if network.wire:
            network.deliver(network.wire.popleft())
        else:
            assert any(network.persist(m) or network.apply(m) for m in network.running())
    network.wire.clear()
    network.crash("a")

    network.advance(4 * E)

    assert network["b"].core.role is ElectionRole.LEADER


def test_vote_requests_carry_the_commit_index() -> None:
    """etcd#12359: without it a member may never be able to campaign."""
    raft = core("abc", 1, 1, term=1)

    raft.receive(PreVoteRequest(Term(2), Index(2), Term(1), Index(2), Term(1)), node("b"), 101.0)
    assert raft.commit == 2
    raft.receive(PreVoteRequest(Term(2), Index(9), Term(1), Index(9), Term(1)), node("b"), 101.0)

    assert raft.commit == 2


def test_a_late_wake_does_not_start_an_election() -> None:
    raft = core()

    raft.wake(raft.deadline + 0.3 * E)
    roles = [raft.role]
    assert any(isinstance(diagnostic, LateWake) for diagnostic in raft.take().diagnostics)
    raft.wake(raft.deadline)
    roles.append(raft.role)

    assert roles == [ElectionRole.FOLLOWER, ElectionRole.PRE_CANDIDATE]


def test_a_leader_that_wakes_late_sends_heartbeats_before_it_steps_down() -> None:
    network = Network("abc")
    leader = network.elect("a")

    network.now += 30 * E
    network.wake(leader)
    assert leader.core.role is ElectionRole.LEADER
    network.settle()
    network.advance(0.4 * E)

    assert leader.core.role is ElectionRole.LEADER


def test_a_late_wake_extends_the_quorum_check_only_once() -> None:
    raft = lead("abc")

    raft.wake(130.0)
    roles = [raft.role]
    for at in range(1, 6):
        raft.wake(130.0 + at * E / 10)
    roles.append(raft.role)

    assert roles == [ElectionRole.LEADER, ElectionRole.FOLLOWER]


def test_a_pre_vote_of_a_lower_term_is_answered_with_the_current_term() -> None:
    """Otherwise the sender would never learn the term."""
    raft = core("abc", 5)

    raft.receive(PreVoteRequest(Term(3), Index(9), Term(2)), node("b"), 101.0)

    assert drain(raft) == [("b", PreVoteResponse(Term(5), granted=False))]


# Changes.


def test_a_new_leader_rejects_changes_until_its_log_is_applied() -> None:
    """Ongaro, raft-dev, 10 July 2015: otherwise two majorities may not overlap."""
    raft = lead("abc", 1, 1)
    assert raft.change(add("d"), 100.0) == ProposalRejected("pending")
    acknowledge(raft, "b", raft.log.last_index)
    drain(raft)

    proposed(raft.change(add("d"), 100.0))
    assert raft.change(add("e"), 100.0) == ProposalRejected("pending")
    acknowledge(raft, "b", raft.log.last_index)
    drain(raft)
    assert raft.configuration == configuration("abcd")


def test_concurrent_changes_are_rejected_and_nothing_is_forwarded() -> None:
    network = Network("abc", others="d")
    network.elect("a")

    assert network.change("b", add_voters="d") == ProposalDropped("not_leader", node("a"))
    network.change("a", add_voters="d")
    assert network.change("a", remove="c") == ProposalRejected("pending")


def test_a_new_leader_completes_the_joint_change_of_the_old_one() -> None:
    network = Network("abc", others="de")
    network.elect("a")
    network.change("a", add_voters="de", remove="c")
    network.crash("a")
    for _ in range(3):
        network.settle()
    network.restart("a")

    network.advance(8 * E)

    assert network.leader is not None
    found = network.leader.core.configuration
    assert found in (configuration("abc"), configuration("abde"))


# Appends and their responses.


def test_a_late_append_does_not_truncate_an_acknowledged_suffix() -> None:
    """A bug of PySyncObj and async-raft."""
    raft = core("abc", 1, 1, 1, term=1)

    late = AppendRequest(Term(1), Index(0), Term(0), Index(0), entries(1))
    raft.receive(late, node("b"), 100.0)

    assert raft.log.last_index == 3
    assert drain(raft) == [("b", AppendResponse(Term(1), Index(1)))]


def test_an_append_below_the_commit_index_is_ignored() -> None:
    raft = core("abc", 1, 1, 1, term=2, commit=2, applied=2)

    lie = AppendRequest(Term(2), Index(0), Term(0), Index(0), entries(2, 2))
    raft.receive(lie, node("b"), 100.0)

    assert drain(raft) == [("b", AppendResponse(Term(2), Index(2)))]
    assert raft.log.last_term == 1


def test_an_acknowledgement_of_an_earlier_term_commits_nothing() -> None:
    """A bug of PySyncObj: it committed an entry that no other member had."""
    raft = lead("abc", 1)
    raft.propose([b"x"], 100.0)
    drain(raft)

    for name in "bc":
        raft.receive(AppendResponse(Term(1), raft.log.last_index), node(name), 100.0)

    assert raft.commit == 0


def test_an_acknowledgement_beyond_the_leaders_log_is_ignored() -> None:
    raft = lead("abc")

    acknowledge(raft, "b", 99)

    raft.check()
    assert follower(raft, "b").match == 0


def test_a_duplicate_backtracking_response_does_not_move_next_below_match() -> None:
    """etcd-io/raft#149."""
    raft = lead("abc", 1, 1, 1, 1)
    rejection = AppendResponse(raft.term, Index(4), True, Index(1), Term(1))
    raft.receive(rejection, node("b"), 100.0)
    drain(raft)
    acknowledge(raft, "b", 5)

    raft.receive(rejection, node("b"), 100.0)
    raft.take()

    raft.check()
    found = follower(raft, "b")
    assert (found.match, found.next, found.state) == (5, 6, ProgressState.REPLICATE)


def test_replication_recovers_after_a_full_window_of_lost_messages() -> None:
    """etcd PR 14633."""
    network = Network("ab", settings=RaftSettings(inflight_max=2))
    network.elect("a")
    for at in range(4):
        network.propose("a", b"%d" % at)
    network.wire.clear()
    assert follower(network["a"].core, "b").is_paused

    network.advance(0.4 * E)

    assert network["b"].state_machine == [b"0", b"1", b"2", b"3"]


def test_proposals_of_one_turn_are_batched_into_one_message_per_follower() -> None:
    raft = lead("abc")
    for name in "bc":
        acknowledge(raft, name, 1)
    drain(raft)

    raft.propose([b"a", b"b"], 100.0)
    raft.propose([b"c"], 100.0)

    sent = raft.take().messages
    assert [len(found[0].entries) for found in (appends(list(sent), n) for n in "bc")] == [3, 3]
    assert len(sent) == 2


def test_an_unreachable_follower_starts_backtracking() -> None:
    raft = lead("abc")
    acknowledge(raft, "b", 1)
    drain(raft)

    raft.receive(PeerUnreachable(node("b")), raft.id, 100.0)

    assert follower(raft, "b").state is ProgressState.BACKTRACK


def test_a_commit_does_not_delay_the_backtracking_of_a_follower_whose_link_was_broken() -> None:
    network = Network("abcde")
    leader = network.elect("a")
    others = [network[name] for name in "bde"]
    for member in others:
        member.slow = True
    network.propose("a", b"x")
    network.settle()
    leader.core.receive(PeerUnreachable(node("c")), leader.id, network.now)
    for member in others:
        member.slow = False
    network.settle()

    network.propose("a", b"y")
    network.settle()

    assert network["c"].state_machine == [b"x", b"y"]


def test_the_commit_index_of_a_heartbeat_is_at_most_the_acknowledged_index() -> None:
    raft = lead("abc")
    acknowledge(raft, "b", 1)
    drain(raft)

    raft.wake(raft.deadline)

    commits = {n: m.commit for n, m in raft.take().messages if isinstance(m, HeartbeatRequest)}
    assert commits == {"b": 1, "c": 0}


def test_a_follower_commits_only_entries_that_match_the_leaders() -> None:
    raft = core("abc", 1, 1, 1, term=2)

    raft.receive(AppendRequest(Term(2), Index(1), Term(1), Index(3), ()), node("b"), 100.0)

    assert raft.commit == 1


# Durability.


def test_a_single_voter_applies_only_durable_entries() -> None:
    """etcd#14370."""
    network = Network("a")
    network.elect("a")
    network["a"].slow = True

    network.propose("a", b"x")
    network.settle()
    assert network["a"].state_machine == []
    network["a"].slow = False
    network.settle()

    assert network["a"].state_machine == [b"x"]


def test_an_acknowledgement_waits_for_every_write_before_it() -> None:
    raft = core("abc", term=1)
    tokens = []
    for at in (1, 2):
        previous = (Index(at - 1), Term(at - 1 and 1))
        raft.receive(
            AppendRequest(Term(1), *previous, Index(0), entries(1, first=at)), node("b"), 100.0
        )
        effects = raft.take()
        assert effects.messages == []
        assert effects.persist is not None
        tokens.append(effects.persist.token)

    for at, token in enumerate(tokens, start=1):
        raft.receive(BatchPersisted(token), raft.id, 100.0)
        assert raft.take().messages == [("b", AppendResponse(Term(1), Index(at)))]


def test_a_response_held_until_a_later_term_is_not_sent() -> None:
    """It would acknowledge entries that the later term's leader has replaced."""
    raft = core("abc")
    tokens = []
    for leader, term, count in (("b", 1, 3), ("c", 2, 1)):
        sent = AppendRequest(Term(term), Index(0), Term(0), Index(0), entries(*[term] * count))
        raft.receive(sent, node(leader), 100.0)
        effects = raft.take()
        assert effects.persist is not None
        tokens.append(effects.persist.token)

    # The two batches were coalesced into one write.
    for token in tokens:
        raft.receive(BatchPersisted(token), raft.id, 100.0)

    assert raft.take().messages == [("c", AppendResponse(Term(2), Index(1)))]


def test_durability_reported_for_an_earlier_term_does_not_count() -> None:
    """The ABA problem: the log was overwritten twice and has the same length again."""
    raft = core("abc")
    tokens: list[PersistToken] = []
    for term in (1, 2, 3):
        sent = AppendRequest(
            Term(term), Index(0), Term(0), Index(0), entries(1 if term != 2 else 2)
        )
        if term == 3:
            sent = AppendRequest(Term(3), Index(0), Term(0), Index(0), entries(1))
        raft.receive(sent, node("b"), 100.0)
        effects = raft.take()
        assert effects.persist is not None
        tokens.append(effects.persist.token)

    # The first report matches the current entry, but the disk still has to write (1, 2).
    for token, stable in zip(tokens, (0, 0, 1), strict=True):
        raft.receive(BatchPersisted(token), raft.id, 100.0)
        assert raft.log.stable == stable


def test_a_new_commit_index_alone_is_neither_written_nor_acknowledged() -> None:
    raft = core("abc", 1, term=1)
    append = AppendRequest(Term(1), Index(1), Term(1), Index(1), ())
    raft.receive(append, node("b"), 100.0)
    first = raft.take()
    raft.receive(append, node("b"), 100.0)
    repeated = raft.take()  # The leader may have sent it while backtracking.

    assert (first.persist, first.messages, raft.commit) == (None, [], 1)
    assert repeated.messages == [("b", AppendResponse(Term(1), Index(1)))]


def test_the_bytes_being_applied_are_limited() -> None:
    network = Network("a", settings=RaftSettings(apply_bytes_max=100))
    network.elect("a")
    network.propose("a", *[b"x" * 50] * 4)
    member = network["a"]
    while network.persist(member):
        pass

    assert len(member.applying) == 1
    network.settle()
    assert len(member.state_machine) == 4


@pytest.mark.parametrize("alone", [True, False])
def test_a_leader_with_a_stalled_disk_transfers_its_leadership(alone: bool) -> None:
    """hashicorp/raft#503. A single voter stays leader."""
    network = Network("a" if alone else "abc")
    leader = network.elect("a")
    leader.slow = True
    network.propose("a", b"x")

    network.advance(1.5 * E)

    assert any(isinstance(diagnostic, DiskStalled) for diagnostic in leader.diagnostics)
    assert (leader.core.role is ElectionRole.LEADER) == alone
    assert leader.core._writes.is_stalled(network.now)
    leader.slow = False
    network.advance(E)
    assert not leader.core._writes.is_stalled(network.now)


def test_a_stalled_leader_without_a_successor_steps_down(monkeypatch: pytest.MonkeyPatch) -> None:
    # Otherwise the quorum check would depose the isolated leader first.
    monkeypatch.setattr("microos.raft.replication.LogReplication.is_quorum_active", lambda *_: True)
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("a")
    network.advance(E)
    leader.slow = True
    network.propose("a", b"x")

    network.advance(1.1 * E)

    assert any(isinstance(n, SteppedDown) and n.reason == "stalled" for n in leader.diagnostics)


# Snapshots.


def snapshot(index: int, term: int, voters: str = "abc") -> SnapshotMark:
    return SnapshotMark(Index(index), Term(term), configuration(voters))


def test_a_snapshot_replaces_a_divergent_log() -> None:
    """hashicorp/raft#697, PySyncObj. Nothing is applied before the snapshot is restored."""
    raft = core("abc", 1, 1, 1, term=3)
    raft.receive(InstallSnapshot(Term(3), snapshot(2, 2)), node("b"), 100.0)

    effects = raft.take()
    assert effects.persist is not None
    assert effects.persist.snapshot == snapshot(2, 2)
    assert (effects.committed, effects.messages) == ((), [])
    assert raft.log.last_index == 2
    raft.campaign(102.0)
    assert raft.role is ElectionRole.FOLLOWER
    raft.receive(BatchPersisted(effects.persist.token), raft.id, 102.0)

    assert raft.applied == 2
    assert drain(raft) == [("b", AppendResponse(Term(3), Index(2)))]


def test_a_snapshot_that_matches_the_log_keeps_the_later_entries() -> None:
    raft = core("abc", 1, 1, 1, term=1)

    raft.receive(InstallSnapshot(Term(1), snapshot(2, 1)), node("b"), 100.0)

    assert raft.log.last_index == 3
    assert raft.commit == 2
    assert raft.take().persist is None
    assert raft.log.pending is None


def test_an_old_snapshot_is_ignored() -> None:
    raft = core("abc", 1, 1, term=1, commit=2, applied=2)

    raft.receive(InstallSnapshot(Term(1), snapshot(1, 1)), node("b"), 100.0)

    assert drain(raft) == [("b", AppendResponse(Term(1), Index(2)))]


def test_entries_can_be_applied_while_a_snapshot_is_restored() -> None:
    raft = core("abc", 1, 1, term=1)
    raft.receive(AppendRequest(Term(1), Index(2), Term(1), Index(2), ()), node("b"), 100.0)
    effects = raft.take()
    assert len(effects.committed) == 2

    raft.receive(InstallSnapshot(Term(1), snapshot(9, 1, "abcd")), node("b"), 100.0)
    raft.receive(EntriesApplied(Index(1)), raft.id, 100.0)
    drain(raft)
    raft.receive(EntriesApplied(Index(2)), raft.id, 100.0)

    raft.check()
    assert (raft.applied, raft._apply_queue.submitted) == (9, 9)
    assert raft.configuration == configuration("abcd")


@pytest.mark.parametrize("is_active", [True, False])
def test_a_snapshot_is_sent_only_to_an_active_follower(is_active: bool) -> None:
    raft = lead("abc", 1, 1)
    acknowledge(raft, "b", 3)
    acknowledge(raft, "c", 2)
    drain(raft)
    raft.compact(snapshot(3, raft.term), Index(4))
    for at in range(1, 2 if is_active else 6):
        raft.wake(100.0 + at * E / 10)
    raft.receive(PeerUnreachable(node("c")), raft.id, 100.0)
    raft.propose([b"x"], 100.0)

    sent = [to for to, message in raft.take().messages if isinstance(message, InstallSnapshot)]

    assert raft.role is ElectionRole.LEADER
    assert sent == (["c"] if is_active else [])


def test_a_failed_snapshot_transfer_is_retried() -> None:
    raft = lead("abc", 1, 1)
    for name in "bc":
        raft.receive(HeartbeatResponse(raft.term, 0), node(name), 100.0)
    acknowledge(raft, "b", 3)
    drain(raft)
    raft.compact(snapshot(3, raft.term), Index(4))
    rejected = AppendResponse(raft.term, Index(2), True, Index(0), Term(0))
    raft.receive(rejected, node("c"), 100.0)
    assert [type(m) for to, m in raft.take().messages if to == "c"] == [InstallSnapshot]

    raft.receive(SnapshotSent(node("c"), False), raft.id, 100.0)
    assert follower(raft, "c").state is ProgressState.BACKTRACK
    raft.receive(HeartbeatResponse(raft.term, 0), node("c"), 100.0)

    assert [type(m) for to, m in raft.take().messages if to == "c"] == [InstallSnapshot]


# Proposals.


def test_a_proposal_is_forwarded_only_once() -> None:
    network = Network("abc")
    network.elect("a")

    assert network.propose("b", b"x") == ProposalForwarded(node("a"))
    network.settle()
    assert network["c"].state_machine == [b"x"]
    network["c"].core.receive(ProposeRequest(Term(1), (b"y",)), node("b"), network.now)

    assert network["c"].core.take().messages == []


def test_a_proposal_without_a_leader_is_dropped() -> None:
    network = Network("abc")

    assert network.propose("a", b"x") == ProposalDropped("no_leader", None)
    network.elect("a")
    assert network["b"].core.propose([b"x"], network.now, leader_only=True) == ProposalDropped(
        "not_leader", node("a")
    )


def test_uncommitted_bytes_are_limited_but_the_first_batch_is_accepted() -> None:
    raft = lead("abc", settings=RaftSettings(uncommitted_bytes_max=10))

    proposed(raft.propose([b"x" * 100], 100.0))
    assert raft.propose([b"y"], 100.0) == ProposalDropped("uncommitted", node("a"))
    drain(raft)
    acknowledge(raft, "b", raft.log.last_index)

    assert raft.leadership is not None
    assert raft.leadership.uncommitted_bytes == 0
    proposed(raft.propose([b"y"], 100.0))


def test_log_time_follows_the_leaders_clock_and_never_decreases() -> None:
    raft = lead("abc", 1)
    raft.propose([b"x"], 102.5)
    raft.propose([b"y"], 101.0)

    times = [entry.time for entry in raft.log.slice(Index(1), raft.log.last_index)]

    assert times == [0, 0, 2_500_000, 2_500_000]


# Hostile input.

numbers = st.integers(0, 6)
terms = numbers.map(Term)
indexes = numbers.map(Index)
hostile: st.SearchStrategy[Message] = st.one_of(
    st.builds(PreVoteRequest, terms, indexes, terms, indexes, terms),
    st.builds(PreVoteResponse, terms, st.booleans(), indexes, terms),
    st.builds(VoteRequest, terms, indexes, terms, indexes, terms, st.booleans()),
    st.builds(VoteResponse, terms, st.booleans(), indexes, terms),
    st.builds(AppendRequest, terms, indexes, terms, indexes, st.just(())).filter(
        lambda m: (m.previous_index == 0) == (m.previous_term == 0)
    ),
    st.builds(AppendResponse, terms, indexes, st.booleans(), indexes, terms),
    st.builds(HeartbeatRequest, terms, indexes, numbers),
    st.builds(HeartbeatResponse, terms, numbers),
    st.builds(TimeoutNow, terms),
    st.builds(TransferLeader, terms, st.sampled_from("abcz").map(NodeId)),
    st.builds(ProposeRequest, terms, st.just((b"x",))),
    st.builds(ReadIndexRequest, terms, numbers),
)


@pytest.mark.slow
@given(
    messages=st.lists(st.tuples(st.sampled_from("bcz"), hostile), max_size=30),
    leading=st.booleans(),
)
@settings(max_examples=60, deadline=None)
def test_no_decodable_message_breaks_a_member(
    messages: list[tuple[str, Message]], leading: bool
) -> None:
    raft = lead("abc", 1, 1) if leading else core("abc", 1, 1)
    before = raft.commit

    for name, message in messages:
        raft.receive(decode_message(encode(message)), node(name), 100.0)
        raft.check()
        drain(raft)

    assert raft.commit >= before


@pytest.mark.parametrize(
    "message",
    [
        AppendRequest(Term(2), Index(0), Term(0), Index(0), entries(1, first=2)),
        AppendRequest(Term(2), Index(0), Term(0), Index(0), entries(3)),
        AppendRequest(Term(2), Index(1), Term(2), Index(0), entries(1, first=2)),
        AppendRequest(Term(2), Index(1), Term(0), Index(0), ()),
        AppendRequest(
            Term(2), Index(0), Term(0), Index(0), (RaftEntry(Term(1), Index(1), 0, 9, b""),)
        ),
        AppendRequest(
            Term(2), Index(0), Term(0), Index(0), (RaftEntry(Term(1), Index(1), -1, 0, b""),)
        ),
        AppendRequest(
            Term(2), Index(0), Term(0), Index(0), (RaftEntry(Term(1), Index(1), 0, 1, b"x"),)
        ),
        InstallSnapshot(Term(2), SnapshotMark(Index(1), Term(1), Configuration())),
        InstallSnapshot(Term(2), snapshot(1, 3)),
        InstallSnapshot(Term(2), snapshot(0, 1)),
        ProposeRequest(Term(1), ()),
        HeartbeatRequest(Term(-1), Index(0), 0),
    ],
)
def test_the_decoder_rejects_messages_that_no_correct_member_sends(message: Message) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_message(encode(message))


@given(st.binary(max_size=64))
@settings(max_examples=100, deadline=None)
def test_any_bytes_are_a_message_or_a_protocol_error(data: bytes) -> None:
    try:
        decode_message(data)
    except RemoteProtocolError:
        return


def test_check_does_not_change_the_core() -> None:
    raft = lead("abc", 1)

    raft.check()

    assert raft.take() == RaftEffects()
    assert follower(raft, "a").match == raft.log.last_index
