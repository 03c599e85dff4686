"""Well-formed but bogus messages neither crash nor confuse a Raft member."""

import random

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import LEAP, Index, NodeId, Term
from microos.errors import RemoteProtocolError
from microos.raft.core import Raft
from microos.raft.entry import EntryKind, RaftEntry
from microos.raft.messages import (
    AppendRequest,
    AppendResponse,
    HeartbeatRequest,
    InstallSnapshot,
    Message,
    PreVoteResponse,
    ProposeRequest,
    decode_message,
)
from tests.support.simulator.fuzzer import MessageFuzzer
from tests.unit.raft.network import E, Network, configuration, core, drain, follower


class Stranger:
    """Sends random messages that fit the receiver's state, so that many of them are processed."""

    def __init__(self, rng: random.Random) -> None:
        self.random = rng
        self.fuzzer = MessageFuzzer(
            rng,
            self._numbers,
            {"entries": self._entries, "previous_term": self._previous_term, "to": self._node},
        )

    def message(self, raft: Raft) -> Message | None:
        """Return a message, or None if the decoder rejects it."""
        self.raft = raft
        self.previous = Index(self.fuzzer.number(0, raft.log.last_index + 1))
        try:
            message = self.fuzzer.of(Message)
            if isinstance(message, AppendRequest):
                message = AppendRequest(
                    message.term,
                    self.previous,
                    self._previous_term(),
                    message.commit,
                    message.entries,
                )
            return decode_message(encode(message))
        except RemoteProtocolError:
            return None

    def _numbers(self) -> list[int]:
        raft = self.raft
        return [raft.term, raft.term + 1, raft.term + 5, raft.commit, raft.log.last_index]

    def _previous_term(self) -> Term:
        return self.raft.log.term(self.previous) or Term(self.previous and 1)

    def _node(self) -> NodeId:
        return NodeId(self.random.choice("abcx"))

    def _entries(self) -> tuple[RaftEntry, ...]:
        return tuple(
            RaftEntry(
                Term(max(self.raft.term, 1)),
                Index(self.previous + offset),
                self.fuzzer.number(),
                self.random.choice([EntryKind.COMMAND, EntryKind.EMPTY]),
                b"garbage",
            )
            for offset in range(1, self.random.choice([1, 2, 4]))
        )


@pytest.mark.fuzz
@pytest.mark.seeds(40)
def test_any_message_of_any_node_is_processed_without_an_exception(seed: int) -> None:
    """Afterwards, the member still follows an honest leader."""
    rng = random.Random(seed)
    raft = core("abc", 1, 1, 2, learners="x", commit=1)
    stranger, now = Stranger(rng), 100.0
    for _ in range(300):
        message = stranger.message(raft)
        if message is not None:
            raft.receive(message, NodeId(rng.choice("bcxz")), now)
        if rng.random() < 0.3:
            now += rng.choice([0.0, 0.1, 2 * E])
            raft.wake(now)
        if rng.random() < 0.5:
            drain(raft)
    drain(raft)

    now += 2 * E
    term = Term(raft.term + 1)
    decode_message(encode(HeartbeatRequest(term, Index(0), 0)))  # It can still be increased.
    last, last_term = raft.log.last_index, raft.log.last_term
    entry = RaftEntry(term, Index(last + 1), raft.log.last_time + 1, EntryKind.EMPTY, b"")
    append = decode_message(encode(AppendRequest(term, last, last_term, last, (entry,))))
    raft.receive(append, NodeId("b"), now)
    assert (NodeId("b"), AppendResponse(term, Index(last + 1))) in drain(raft)


@pytest.mark.fuzz
@pytest.mark.seeds(10)
@pytest.mark.parametrize("sender", ["x", "z"])
def test_bogus_messages_from_a_learner_or_a_stranger_break_no_invariant(
    seed: int, sender: str
) -> None:
    """The network checks the invariants of the group after each step.

    A member without a leader has to accept entries and snapshots from the learner, which may have
    been promoted and elected without its knowledge. Forged ones can then replace committed entries
    (see "Faulty members" in `docs/operations/security.md`), so only the other members get any.
    """
    rng = random.Random(seed)
    network = Network("abc", "x")
    network.elect("a")
    term = network["a"].core.term
    stranger = Stranger(rng)
    for _ in range(60):
        for name in "abc":
            member = network[name]
            message = stranger.message(member.core)
            if message is None or isinstance(message, ProposeRequest):
                continue
            has_leader = member.core.has_active_leader(network.now) and member.core.leader != "x"
            is_replication = isinstance(message, AppendRequest | InstallSnapshot)
            if sender == "x" and is_replication and not has_leader:
                continue
            member.core.receive(message, NodeId(sender), network.now)
            network.turn(member)
        network.advance(rng.choice([0.0, 0.1]))
    if sender == "z":
        assert network["a"].core.term == term

    network.advance(6 * E)
    leader = network.leader
    assert leader is not None
    network.propose(leader.id, b"honest")
    network.advance(E)
    # A learner that acknowledged too much isn't sent these entries again.
    assert all(network[name].state_machine[-1:] == [b"honest"] for name in "abc")


def test_the_group_elects_and_commits_after_a_message_with_the_highest_term() -> None:
    network = Network("abc")
    network.elect("a")
    for name in "abc":
        response = AppendResponse(Term((1 << 62) - 1), Index(0))
        network[name].core.receive(response, NodeId("b" if name == "a" else "a"), network.now)
        network.turn(network[name])
    network.advance(6 * E)
    assert network.leader is not None
    network.propose(network.leader.id, b"honest")
    network.advance(E)
    assert all(member.state_machine == [b"honest"] for member in network.running())


def test_a_flood_of_rising_terms_does_not_isolate_one_member_from_the_others() -> None:
    network = Network("abc", "x")
    network.elect("a")
    member = network["a"]
    for _ in range(1000):
        response = AppendResponse(Term(member.core.term + LEAP), Index(0))
        member.core.receive(response, NodeId("x"), network.now)
        network.turn(member)
    network.advance(6 * E)
    assert network.leader is not None
    network.propose(network.leader.id, b"honest")
    network.advance(E)
    assert all(network[name].state_machine == [b"honest"] for name in "abc")


@pytest.mark.parametrize("sender", ["x", "z"])
def test_a_learner_or_a_stranger_cannot_replace_a_leader(sender: str) -> None:
    network = Network("abc", "x")
    network.elect("a")
    term = network["a"].core.term
    for name in "abc":
        member = network[name]
        last = member.core.log.last_index
        entry = RaftEntry(Term(term + 1), Index(last + 1), 0, EntryKind.EMPTY, b"")
        append = AppendRequest(Term(term + 1), last, term, Index(last + 1), (entry,))
        member.core.receive(append, NodeId(sender), network.now)
        network.turn(member)
    network.advance(3 * E)
    assert network.leader is network["a"]
    assert {member.core.term for member in network.running()} == {term}
    assert follower(network["a"].core, "b").match == network["a"].core.log.last_index


def test_a_proposal_that_fits_no_append_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError):
        decode_message(encode(ProposeRequest(Term(1), (bytes(4_000_000),))))


def test_entries_of_an_unknown_leader_are_not_committed_before_its_configuration() -> None:
    """A member that was offline follows a leader that it doesn't know yet."""
    raft = core("abc", 1)
    added = encode(configuration("bcd"))
    unknown = (
        RaftEntry(Term(2), Index(2), 0, EntryKind.COMMAND, b""),
        RaftEntry(Term(2), Index(3), 0, EntryKind.CONFIGURATION, added),
    )
    for last, committed in ((1, 0), (2, 3)):
        entries = unknown[last - 1 : last]
        append = AppendRequest(Term(2), Index(last), Term(last), Index(last + 1), entries)
        raft.receive(append, NodeId("d"), 100.0)
        assert raft.commit == committed


def test_only_a_voter_decides_what_is_committed() -> None:
    """The member has no current leader, so it responds to anyone."""
    raft = core("abc", 1, 1, learners="x", commit=1)
    messages = (
        HeartbeatRequest(Term(1), Index(2), 1),
        PreVoteResponse(Term(1), False, Index(2), Term(1)),
    )
    for now, sender, committed in ((100.0, "x", 1), (110.0, "z", 1), (120.0, "b", 2)):
        for message in messages:
            raft.receive(message, NodeId(sender), now)
            assert raft.commit == committed


def test_an_entry_from_the_far_future_is_not_appended() -> None:
    """Log time never goes backward, so all locks and events would expire permanently."""
    raft = core("abc", 1)
    for time, last in (((1 << 62) - 1, 1), (1 << 51, 2)):
        entry = RaftEntry(Term(1), Index(2), time, EntryKind.EMPTY, b"")
        message = decode_message(
            encode(AppendRequest(Term(1), Index(1), Term(1), Index(1), (entry,)))
        )
        raft.receive(message, NodeId("b"), 100.0)
        assert raft.log.last_index == last
