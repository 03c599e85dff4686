"""A single gossip core that receives hand-written messages."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from microos._base.types import Address, BootId, Incarnation, NodeId
from microos.errors import LimitError, RejectedError
from microos.gossip import diagnostics
from microos.gossip.core import Gossip
from microos.gossip.effects import GossipEffects
from microos.gossip.members import GossipMember, LocalMember, MemberFile, MemberState, SavedMember
from microos.gossip.messages import (
    AliveUpdate,
    DatagramMessage,
    DeadNotice,
    DeadUpdate,
    DialCompleted,
    EvidenceKind,
    GossipSender,
    JoinRejection,
    LeftUpdate,
    LinkClosed,
    NackReason,
    Ping,
    PingAck,
    PingNack,
    PingReq,
    PushPull,
    Record,
    RecordPart,
    SuspectUpdate,
    UserState,
    decode_datagram,
)
from microos.gossip.reconnect import JoinOutcome
from microos.gossip.records import record_hash
from microos.settings import GossipSettings

ME = LocalMember(NodeId("me"), BootId(1), "me", Address("10.0.0.1", 1), {})
WALL = 1000


def core(remembered: MemberFile | None = None, wall_ms: int = WALL) -> Gossip:
    return Gossip(
        ME,
        settings=GossipSettings(),
        random=random.Random(1),
        now=0.0,
        wall_ms=wall_ms,
        remembered=remembered,
    )


def address(node: str) -> Address:
    return Address("10.0.0.2", ord(node[0]))


def sender(node: str, *, boot: int | None = None, link: bool = False) -> GossipSender:
    return GossipSender(BootId(boot or ord(node[0])), address(node), NodeId(node) if link else None)


def alive(
    node: str, incarnation: int = 10, *, boot: int | None = None, port: int | None = None
) -> AliveUpdate:
    return AliveUpdate(
        NodeId(node),
        BootId(boot or ord(node[0])),
        Incarnation(incarnation),
        node,
        "10.0.0.2",
        port or ord(node[0]),
        {},
        0,
        0,
        b"",
    )


def suspect(node: str, incarnation: int, by: str) -> SuspectUpdate:
    return SuspectUpdate(NodeId(node), Incarnation(incarnation), NodeId(by), EvidenceKind.SILENCE)


def dead(node: str, incarnation: int) -> DeadUpdate:
    return DeadUpdate(NodeId(node), Incarnation(incarnation), (), EvidenceKind.REFUSED, 0.0)


def left(node: str, incarnation: int) -> LeftUpdate:
    return LeftUpdate(NodeId(node), Incarnation(incarnation), 0.0)


def user_state(node: str, kind: int, version: int) -> UserState:
    return UserState(BootId(ord(node)), kind, version, bytes([version]))


def core_with(*others: str) -> Gossip:
    node = core()
    for other in others:
        node.receive(alive(other), sender(other), 0.0)
    run(node, 0.01)
    return node


def run(node: Gossip, until: float) -> list[GossipEffects]:
    """Run all timers up to `until`; return the effects of each step."""
    found = [node.take()]
    while node.deadline <= until:
        node.wake(node.deadline)
        node.check()
        found.append(node.take())
    return found


def sent_messages(effects: GossipEffects, to: str | None = None) -> list[DatagramMessage]:
    return [
        message
        for where, payload in effects.datagrams
        if to is None or where == address(to)
        for message in decode_datagram(payload)[0]
    ]


def state(node: Gossip, other: str) -> GossipMember:
    return next(member for member in node.members() if member.node_id == other)


def test_accusation_is_refuted_directly_to_the_accuser() -> None:
    node = core_with("a")

    node.receive(suspect("me", WALL, by="a"), sender("a"), 0.1)
    effects = node.take()

    response = sent_messages(effects, to="a")[0]
    assert isinstance(response, AliveUpdate)
    assert response.incarnation == WALL + 1
    assert diagnostics.SelfAccused(NodeId("a"), Incarnation(WALL + 1)) in effects.diagnostics
    assert node.score == 1


@pytest.mark.parametrize(("score", "patience"), [(0, 1.0), (2, 3.0), (7, 5.0)])
def test_a_member_that_says_it_is_slow_gets_more_time(score: int, patience: float) -> None:
    node = core_with("a")
    node.receive(Ping(1, ME.boot, Incarnation(10), score, 0, 0, 0), sender("a"), 0.02)

    run(node, patience)
    assert state(node, "a").state is MemberState.ALIVE
    run(node, patience + 1.0)
    assert state(node, "a").state is MemberState.SUSPECT


def test_accusation_of_an_old_incarnation_is_ignored() -> None:
    node = core_with("a")

    node.receive(suspect("me", WALL - 1, by="a"), sender("a"), 0.1)

    assert state(node, "me").incarnation == WALL
    assert node.score == 0


def test_dead_notice_is_refuted() -> None:
    node = core_with("a")

    node.receive(DeadNotice(Incarnation(WALL + 7), 2), sender("a"), 0.1)

    assert state(node, "me").incarnation == WALL + 8


def test_ack_contains_the_digest() -> None:
    node = core_with("a")

    node.receive(Ping(5, ME.boot, Incarnation(1), 0, 0, 0, 0), sender("a"), 0.1)

    [ack] = [m for m in sent_messages(node.take(), to="a") if isinstance(m, PingAck)]
    assert (ack.seq, ack.count) == (5, 2)


def test_ping_for_another_process_is_answered_with_nack_and_alive() -> None:
    node = core_with("a")

    node.receive(Ping(5, BootId(99), Incarnation(1), 0, 0, 0, 0), sender("a"), 0.1)

    nack, own_alive = sent_messages(node.take(), to="a")[:2]
    assert nack == PingNack(5, NackReason.NOT_ME)
    assert isinstance(own_alive, AliveUpdate)
    assert own_alive.node_id == ME.node_id


def probe_of(node: Gossip, other: str, until: float) -> tuple[Ping, float]:
    """Acknowledge all pings until the next one to `other`, and return that ping and its time."""
    while node.deadline <= until:
        now = node.deadline
        node.wake(now)
        for where, payload in node.take().datagrams:
            for message in decode_datagram(payload)[0]:
                if isinstance(message, Ping) and where == address(other):
                    return message, now
                if isinstance(message, Ping):
                    ack = PingAck(message.seq, Incarnation(1), 0, 0, 0, 0)
                    node.receive(ack, sender(chr(where.port)), now)
    raise AssertionError("no probe")


def test_silent_member_becomes_suspect_and_then_dead() -> None:
    node = core_with("a")
    probe_of(node, "a", 2.0)

    effects = run(node, 8.0)

    observed = [diagnostic for step in effects for diagnostic in step.diagnostics]
    assert [
        type(n)
        for n in observed
        if isinstance(n, diagnostics.MemberSuspected | diagnostics.MemberDied)
    ] == [
        diagnostics.MemberSuspected,
        diagnostics.MemberDied,
    ]
    assert state(node, "a").state is MemberState.DEAD


def test_ack_from_an_unrelated_process_does_not_end_a_probe() -> None:
    node = core_with("a", "b")
    ping, now = probe_of(node, "a", 4.0)

    node.receive(PingAck(ping.seq, Incarnation(1), 0, 0, 0, 0), sender("b"), now + 0.1)
    run(node, now + 1.1)

    assert state(node, "a").state is MemberState.SUSPECT


def test_ack_from_a_helper_ends_a_probe() -> None:
    node = core_with("a", "b")
    ping, now = probe_of(node, "a", 4.0)
    asked = [
        m for e in run(node, now + 0.55) for m in sent_messages(e, to="b") if isinstance(m, PingReq)
    ]

    node.receive(PingAck(ping.seq, Incarnation(1), 0, 0, 0, 0), sender("b"), now + 0.6)
    run(node, now + 1.05)

    assert [request.target for request in asked] == [BootId(ord("a"))]
    assert state(node, "a").state is MemberState.ALIVE


def test_helper_probes_the_target_and_forwards_its_ack() -> None:
    node = core_with("a", "b")

    node.receive(PingReq(77, BootId(ord("b")), "10.0.0.2", ord("b"), 500), sender("a"), 0.02)
    [ping] = [m for m in sent_messages(node.take(), to="b") if isinstance(m, Ping)]
    node.receive(PingAck(ping.seq, Incarnation(1), 0, 0, 0, 0), sender("b"), 0.03)

    assert [m.seq for m in sent_messages(node.take(), to="a") if isinstance(m, PingAck)] == [77]


def test_helper_sends_a_nack_in_time_if_the_target_is_silent() -> None:
    node = core_with("a", "b")

    node.receive(PingReq(77, BootId(ord("b")), "10.0.0.2", ord("b"), 500), sender("a"), 0.02)
    sent = [m for effects in run(node, 0.43) for m in sent_messages(effects, to="a")]

    assert PingNack(77, NackReason.SILENCE) in sent


def test_probe_of_the_old_process_does_not_accuse_the_new_one() -> None:
    node = core_with("a")
    _, now = probe_of(node, "a", 2.0)

    node.receive(alive("a", 20, boot=500), sender("a", boot=500), now + 0.1)
    observed = [n for effects in run(node, now + 0.95) for n in effects.diagnostics]

    assert diagnostics.MemberRestarted(NodeId("a"), BootId(ord("a")), BootId(500)) in observed
    assert state(node, "a").state is MemberState.ALIVE


def test_new_address_of_a_member_is_accepted_immediately() -> None:
    node = core_with("a")

    node.receive(alive("a", 11, port=9), sender("a"), 0.1)

    moved = diagnostics.MemberMoved(NodeId("a"), address("a"), Address("10.0.0.2", 9))
    assert moved in node.take().diagnostics
    assert state(node, "a").address.port == 9


def refuse_dial(node: Gossip, other: str, now: float) -> GossipEffects:
    node.receive(DialCompleted(address(other), None, None, "refused"), None, now)
    node.check()
    return node.take()


def test_in_a_cluster_of_two_refused_dials_prove_a_death_within_a_quarter_second() -> None:
    node = core_with("a")

    node.receive(LinkClosed(NodeId("a"), BootId(ord("a")), False), None, 0.1)
    assert [dial.address for dial in node.take().dials] == [address("a")]
    refuse_dial(node, "a", 0.101)
    assert [dial.address for e in run(node, 0.152) for dial in e.dials] == [address("a")]
    refuse_dial(node, "a", 0.153)
    observed = [diagnostic for effects in run(node, 0.36) for diagnostic in effects.diagnostics]

    assert diagnostics.MemberDied(NodeId("a"), BootId(ord("a")), True) in observed


def test_in_a_cluster_of_three_one_accuser_cannot_prove_a_death() -> None:
    node = core_with("a", "b")

    for now in (0.1, 0.16, 0.22):
        refuse_dial(node, "a", now)
    run(node, 0.9)

    assert state(node, "a").state is MemberState.SUSPECT


def test_link_closed_with_a_goodbye_is_not_evidence_of_failure() -> None:
    node = core_with("a")

    node.receive(LinkClosed(NodeId("a"), BootId(ord("a")), True), None, 0.1)

    assert node.take().dials == ()


def test_accepted_dial_ends_the_investigation() -> None:
    node = core_with("a")
    refuse_dial(node, "a", 0.1)

    node.receive(DialCompleted(address("a"), NodeId("a"), BootId(ord("a")), "ok"), None, 0.15)
    refuse_dial(node, "a", 0.2)

    assert state(node, "a").state is MemberState.ALIVE


def test_join_is_answered_with_the_full_table() -> None:
    node = core_with("a", "b")

    node.receive(PushPull(0, True, True, [alive("c")]), sender("c", link=True), 0.1)

    [response] = [m for to, m in node.take().streams if isinstance(m, PushPull) and to == "c"]
    assert not response.needs_reply
    assert {r.node_id for r in response.records if isinstance(r, AliveUpdate)} == {
        "me",
        "a",
        "b",
        "c",
    }


def test_join_with_a_name_in_use_is_rejected() -> None:
    node = core_with("a")
    rival = AliveUpdate(NodeId("x"), BootId(9), Incarnation(5), "a", "10.0.0.2", 9, {}, 0, 0, b"")

    node.receive(PushPull(0, True, True, [rival]), sender("x", boot=9, link=True), 0.1)

    effects = node.take()
    assert (NodeId("x"), JoinRejection("name", "10.0.0.2", ord("a"))) in effects.streams
    assert [member.node_id for member in node.members()] == ["a", "me"]


def test_rejected_join_is_reported_once_with_the_rejecting_seed() -> None:
    node = core()
    seed = address("a")
    node.join([seed], 0.0)
    rejected: list[diagnostics.JoinRejected] = []

    for attempt in range(3):
        now = 10.0 * attempt
        run(node, now)
        node.receive(DialCompleted(seed, NodeId("a"), BootId(9), "ok"), None, now)
        rejection = JoinRejection("name", "10.0.0.2", ord("b"))
        node.receive(rejection, sender("a", boot=9, link=True), now)
        rejected += [
            diagnostic
            for diagnostic in node.take().diagnostics
            if isinstance(diagnostic, diagnostics.JoinRejected)
        ]
        [response] = node.seeds_missing().values()
        assert response == JoinOutcome("rejected:name", NodeId("a"), address("b"))

    assert rejected == [diagnostics.JoinRejected("name", NodeId("a"), seed)]


def test_messages_of_another_cluster_are_not_merged() -> None:
    node = core_with("a")
    node.set_cluster(5, 0.1)

    node.receive(PushPull(6, True, True, [alive("c")]), sender("c", link=True), 0.1)
    ping = Ping(1, ME.boot, Incarnation(1), 0, 6, 0, 0)
    node.receive_batch([alive("d"), ping], sender("d"), 0.1)

    effects = node.take()
    assert (NodeId("c"), JoinRejection("other_cluster")) in effects.streams
    assert [member.node_id for member in node.members()] == ["a", "me"]
    assert len([n for n in effects.diagnostics if isinstance(n, diagnostics.ClusterMismatch)]) == 2


def test_a_wrong_cluster_is_forgotten_when_the_member_that_named_it_names_another() -> None:
    node = core_with("a")
    node.receive(PushPull(5, False, False, [alive("a")]), sender("a", link=True), 0.1)

    node.receive(PushPull(6, False, False, [alive("a"), alive("c")]), sender("a", link=True), 0.2)

    assert [member.node_id for member in node.members()] == ["a", "c", "me"]


def test_a_wrong_cluster_is_forgotten_when_the_member_that_named_it_rejects_it() -> None:
    node = core_with("a")
    push = PushPull(6, False, False, [alive("c")])
    node.receive(PushPull(5, False, False, [alive("a")]), sender("a", link=True), 0.1)

    node.receive(JoinRejection("other_cluster"), sender("c", link=True), 0.1)
    node.receive(push, sender("c", link=True), 0.1)
    assert [member.node_id for member in node.members()] == ["a", "me"]
    node.receive(JoinRejection("other_cluster"), sender("a", link=True), 0.2)
    node.receive(push, sender("c", link=True), 0.2)

    assert [member.node_id for member in node.members()] == ["a", "c", "me"]


def test_death_reported_in_an_exchange_is_verified_by_a_probe() -> None:
    node = core_with("a", "b")

    records: list[Record] = [alive("a"), dead("b", 10)]
    node.receive(PushPull(0, False, False, records), sender("a", link=True), 0.1)
    assert any(isinstance(m, Ping) for m in sent_messages(node.take(), to="b"))
    assert state(node, "b").state is MemberState.SUSPECT
    run(node, 1.2)

    assert state(node, "b").state is MemberState.DEAD


def test_members_reported_dead_in_an_exchange_are_notified_first() -> None:
    node = core_with("a", "b", "c")

    records: list[Record] = [alive("a"), dead("b", 10), dead("c", 10)]
    node.receive(PushPull(0, False, False, records), sender("a", link=True), 0.1)
    effects = node.take()

    for other in "bc":
        assert DeadNotice(Incarnation(10), 2) in sent_messages(effects, to=other)
        assert state(node, other).state is MemberState.ALIVE


def test_dead_member_is_notified_once_a_second_and_its_accusations_are_ignored() -> None:
    node = core_with("a", "b")
    node.receive(dead("a", 10), sender("b"), 0.1)
    node.take()

    for now in (0.2, 0.3):
        node.receive_batch([suspect("b", 10, by="a")], sender("a"), now)
    sent = [m for m in sent_messages(node.take(), to="a") if isinstance(m, DeadNotice)]

    assert sent == [DeadNotice(Incarnation(10), 2)]
    assert state(node, "b").state is MemberState.ALIVE
    node.receive(alive("a", 11), sender("a"), 0.4)
    assert state(node, "a").state is MemberState.ALIVE


def test_member_that_others_have_lost_is_first_suspected() -> None:
    node = core_with("a", "b", "c")
    lost = DeadUpdate(NodeId("a"), Incarnation(10), (NodeId("c"),), EvidenceKind.SILENCE, 0.0)

    node.receive(lost, sender("b"), 0.1)
    assert state(node, "a").state is MemberState.SUSPECT

    found = [diagnostic for effects in run(node, 30.0) for diagnostic in effects.diagnostics]
    assert diagnostics.MemberDied in map(type, found)


def test_node_that_has_stalled_accepts_a_death_immediately() -> None:
    node = core_with("a", "b", "c")
    lost = DeadUpdate(NodeId("a"), Incarnation(10), (NodeId("c"),), EvidenceKind.SILENCE, 0.0)

    node.receive_batch([suspect("a", 10, by="c"), lost], sender("b"), 20.0)

    assert state(node, "a").state is MemberState.DEAD


def test_accusation_by_a_member_that_left_is_ignored() -> None:
    node = core_with("a", "b")

    node.receive(LeftUpdate(NodeId("a"), Incarnation(11), 0.0), sender("b"), 0.1)
    node.receive(suspect("b", 10, by="a"), sender("b"), 0.2)

    assert state(node, "a").state is MemberState.LEFT
    assert state(node, "b").state is MemberState.ALIVE


def test_leave_ends_with_its_ack_and_the_node_can_join_again() -> None:
    node = core_with("a")

    node.leave(0.1)
    effects = node.take()
    [ping] = [m for m in sent_messages(effects, to="a") if isinstance(m, Ping)]
    node.receive(PingAck(ping.seq, Incarnation(1), 0, 0, 0, 0), sender("a"), 0.11)

    assert effects.persist is not None
    assert [member.node_id for member in effects.persist.members] == ["a"]
    assert diagnostics.LeaveCompleted(1) in node.take().diagnostics
    node.join([address("a")], 0.2)
    assert state(node, "me").state is MemberState.ALIVE
    assert state(node, "me").incarnation == WALL + 2
    node.check()


def test_leave_without_ack_ends_by_timeout() -> None:
    node = core_with("a")

    node.leave(0.1)
    observed = [n for effects in run(node, 1.2) for n in effects.diagnostics]

    assert diagnostics.LeaveCompleted(0) in observed


def test_stall_causes_no_accusations() -> None:
    node = core_with("a", "b")
    probe_of(node, "a", 4.0)
    node.receive(suspect("b", 10, by="a"), sender("a"), 4.0)
    node.take()

    node.wake(60.0)
    effects = node.take()

    assert [type(n) for n in effects.diagnostics] == [diagnostics.GossipStalled]
    assert {member.state for member in node.members()} == {MemberState.ALIVE, MemberState.SUSPECT}
    assert state(node, "b").state is MemberState.SUSPECT


def test_stall_discards_pending_probes() -> None:
    node = core_with("a")
    while not any(isinstance(message, Ping) for message in sent_messages(node.take())):
        node.wake(node.deadline)

    node.wake(node.deadline + 10.0)

    assert node.take().dials == (), "the old probe must not time out and fall back to TCP"


def test_stall_postpones_pending_suspicions() -> None:
    node = core_with("a", "b")
    node.receive(suspect("b", 10, by="a"), sender("a"), 1.0)
    run(node, 1.2)

    node.wake(60.0)
    run(node, 62.0)

    assert state(node, "b").state is MemberState.SUSPECT


def test_incarnations_are_reserved_before_they_are_used() -> None:
    node = core()

    first = node.take().persist
    assert first is not None
    assert first.reserved == WALL + 1024
    again = core(first, wall_ms=5)

    assert state(again, "me").incarnation == WALL + 1025


def test_incarnations_are_reserved_again_before_they_run_out() -> None:
    node = core_with("a")

    node.receive(DeadNotice(Incarnation(WALL + 600), 2), sender("a"), 0.1)

    persist = node.take().persist
    assert persist is not None
    assert persist.reserved == WALL + 601 + 1024


def test_members_of_the_previous_run_are_dialed_if_no_seed_responds() -> None:
    known = SavedMember(NodeId("a"), "a", address("a"), MemberState.DEAD)
    node = core(MemberFile(Incarnation(5), (known,)))

    first, *later = run(node, 1.5)

    assert first.persist is not None
    assert first.persist.members == (known,)
    assert [dial.address for effects in later for dial in effects.dials] == [address("a")]


def test_the_first_other_members_are_saved_immediately() -> None:
    """Regression test: a node that had run for only a few seconds couldn't rejoin its cluster."""
    node = core()
    node.take()

    node.receive(alive("a"), sender("a"), 0.0)
    saved = [effects.persist for effects in run(node, 0.5) if effects.persist]

    assert [[member.node_id for member in each.members] for each in saved] == [["a"]]


def test_forgotten_member_is_marked_as_left() -> None:
    node = core_with("a", "b")
    node.receive(dead("a", 10), sender("b"), 0.1)

    node.forget(NodeId("a"), 0.2)

    assert state(node, "a").state is MemberState.LEFT
    with pytest.raises(RejectedError, match="the local node or is not a known member"):
        node.forget(NodeId("nobody"), 0.3)


def test_tombstones_expire() -> None:
    node = Gossip(
        ME,
        settings=GossipSettings(reconnect_timeout=4.0),
        random=random.Random(1),
        now=0.0,
        wall_ms=WALL,
    )
    node.receive(alive("a"), sender("a"), 0.0)
    node.receive(dead("a", 10), sender("a"), 0.1)

    observed = [n for effects in run(node, 4.2) for n in effects.diagnostics]

    assert diagnostics.MemberReaped(NodeId("a")) in observed
    assert [member.node_id for member in node.members()] == ["me"]


def test_oversized_record_or_user_state_raises_limit_error() -> None:
    node = core()

    with pytest.raises(LimitError):
        node.announce(b"x" * (1024 * 1024 + 1), 0.0)
    with pytest.raises(LimitError):
        node.set_state(1, b"x" * 201, 0.0)
    with pytest.raises(LimitError):
        node.set_state(64, b"", 0.0)


def test_fetched_record_replaces_the_previous_one_only_if_its_hash_matches() -> None:
    node = core()
    old = replace(alive("a"), record_hash=record_hash(b"old"), record_size=3, inline_record=b"old")
    new = replace(alive("a", 11), record_hash=record_hash(b"new"), record_size=3)
    node.receive(old, sender("a"), 0.0)
    node.receive(new, sender("a"), 0.0)
    run(node, 0.1)

    node.receive(
        RecordPart(new.node_id, new.record_hash, 0, 3, b"bad"), sender("a", link=True), 0.1
    )
    assert state(node, "a").record == b"old"

    node.receive(
        RecordPart(new.node_id, new.record_hash, 0, 3, b"new"), sender("a", link=True), 0.1
    )
    assert state(node, "a").record == b"new"


def test_members_are_the_same_object_until_something_changes() -> None:
    node = core_with("a")
    before = node.members()

    node.receive(alive("a"), sender("a"), 0.1)
    assert node.members() is before
    node.receive(UserState(BootId(ord("a")), 3, 1, b"x"), sender("a"), 0.1)

    assert node.members() is not before
    assert state(node, "a").states == ((3, b"x"),)


UPDATES = st.one_of(
    st.builds(alive, st.sampled_from("abc"), st.integers(1, 5)),
    st.builds(suspect, st.sampled_from("abc"), st.integers(1, 5), st.sampled_from("xyz")),
    st.builds(dead, st.sampled_from("abc"), st.integers(1, 5)),
    st.builds(left, st.sampled_from("abc"), st.integers(1, 5)),
    st.builds(user_state, st.sampled_from("xyz"), st.integers(0, 2), st.integers(1, 5)),
)


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=100, deadline=None)
@given(updates=st.lists(UPDATES, max_size=14), shuffler=st.randoms(use_true_random=False))
def test_updates_in_any_order_and_repetition_yield_the_same_table(
    updates: list[DatagramMessage], shuffler: random.Random
) -> None:
    tables = []
    shuffled = updates + updates[: len(updates) // 2]
    shuffler.shuffle(shuffled)

    for sequence in (updates, shuffled):
        node = core()
        for other in "xyzabc":
            node.receive(alive(other, 0), sender(other), 0.0)
        for message in sequence:
            node.receive(message, sender("x"), 0.0)
            node.check()
        tables.append([(m.node_id, m.state, m.incarnation, m.states) for m in node.members()])

    assert tables[0] == tables[1]


def test_the_probe_rotation_forgets_departed_members() -> None:
    node = core_with("a", "b", "c")
    node.receive(left("b", 10), sender("b"), 0.02)
    node.receive(dead("c", 10), sender("a"), 0.02)
    assert node._prober.schedule._rotation == ["a"]


def test_tombstones_keep_no_live_member_out_of_a_full_table(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos.gossip.updates.MEMBERS_MAX", 3)
    node = core_with("a", "b")
    node.receive(left("b", 10), sender("b"), 0.02)
    node.receive(alive("c"), sender("c"), 0.03)
    node.receive(alive("d"), sender("d"), 0.03)
    node.check()
    assert [member.node_id for member in node.members()] == ["a", "c", "me"]


def test_killed_processes_take_no_pings_from_a_member_that_is_cut_off() -> None:
    node = core()
    for number in range(200):
        killed = replace(dead(f"worker{number}", 1), host="10.0.0.3", port=number + 1)
        node.receive(killed, sender("a"), 0.0)
    silent = replace(dead("b", 1), evidence=EvidenceKind.SILENCE, host="10.0.0.2", port=ord("b"))
    node.receive(silent, sender("a"), 0.0)

    effects = run(node, 1.5 * GossipSettings().reconnect_interval)
    assert any(sent_messages(each, to="b") for each in effects)


def test_a_restarted_node_dials_its_live_peer_among_many_dead_ones() -> None:
    former = [
        SavedMember(NodeId(f"worker{number}"), "", Address("10.0.0.3", number), MemberState.DEAD)
        for number in range(200)
    ]
    former.append(SavedMember(NodeId("b"), "b", address("b"), MemberState.ALIVE))
    node = core(MemberFile(Incarnation(1), tuple(former)))
    assert address("b") in [dial.address for each in run(node, 1.0) for dial in each.dials]


def test_only_the_last_page_from_a_member_completes_the_table() -> None:
    node = core()
    node.receive(PushPull(0, True, True, [alive("a")]), sender("a", link=True), 0.1)
    first_page = PushPull(0, False, False, [alive("b")], is_last=False)
    node.receive(first_page, sender("b", link=True), 0.1)
    before = node.has_received_table
    node.receive(replace(first_page, is_last=True), sender("b", link=True), 0.1)
    assert (before, node.has_received_table) == (False, True)
