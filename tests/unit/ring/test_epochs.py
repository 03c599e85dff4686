"""Ring epochs: replica sets of at most two rows, independent slots, and no removal without
proof.
"""

from dataclasses import dataclass, field

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import BootId, Incarnation, NodeId, Revision
from microos.errors import RemoteProtocolError
from microos.ring.diagnostics import (
    OwnersDecommissioned,
    ReplicasLost,
    RingEpochProposed,
    RingPaused,
    RingResumed,
    SlotsSettled,
)
from microos.ring.epochs import (
    DecommissionOwners,
    DecommissionReason,
    PauseRing,
    ProposeRingEpoch,
    ResumeRing,
    RingCommand,
    RingCommandRejected,
    RingState,
    SettleSlots,
    apply,
    decode_command,
    decode_state,
    encode_state,
)
from microos.ring.placement import PlacementCache, digest, placement_table
from microos.ring.ring import SLOTS, ReplicaOwner, ReplicaSet, RingMember, slot_set, slots_in
from tests.unit.ring.log import Log, members, owner, proposal


def rows(names: str) -> list[ReplicaSet]:
    of = members(names)
    owners = {member.node_id: member.owner for member in of}
    return [tuple(owners[node_id] for node_id in row) for row in placement_table(of, 3)]


# Proposals.


def test_first_epoch_is_settled_immediately() -> None:
    log = Log().propose("abcd")

    assert list(log.state.current) == rows("abcd")
    assert log.state.joint() == ()
    assert log.state.positions == (1,) * SLOTS
    assert log.diagnostics == [RingEpochProposed(1, Revision(1), 4, SLOTS, 0)]


def test_change_makes_joint_the_slots_whose_owners_it_changes() -> None:
    log = Log().propose("abcd").propose("abcde")

    replica_sets = log.state.ring().replica_sets
    for slot, (old, new) in enumerate(zip(rows("abcd"), rows("abcde"), strict=True)):
        assert replica_sets[slot] == ((old,) if old == new else (old, new))
        assert log.state.positions[slot] == (1 if old == new else 2)
    joint = len(log.state.joint())
    assert 0 < joint < SLOTS
    assert log.diagnostics[-1] == RingEpochProposed(2, Revision(2), 5, joint, joint)


def test_another_order_of_the_same_owners_is_a_change() -> None:
    log = Log().propose("abc")
    heavy = (RingMember(NodeId("a"), BootId(1), weight=9), *members("abc")[1:])
    log.done(ProposeRingEpoch(2, heavy, (), digest(heavy, 3)))

    joint = log.state.joint()
    assert joint
    assert all({*log.state.current[slot]} == {*log.state.next[slot]} for slot in joint)


def test_restart_changes_owners_and_not_the_table() -> None:
    log = Log().propose("abcd").propose("ab2cd")

    replica_sets = log.state.ring().replica_sets
    for slot, row in enumerate(rows("abcd")):
        renamed = tuple(owner("b", 2) if one == owner("b") else one for one in row)
        assert replica_sets[slot] == ((row,) if renamed == row else (row, renamed))
    assert log.state.decommissioned == {owner("b"): DecommissionReason.BOOT}
    assert log.diagnostics[-1] == OwnersDecommissioned(Revision(2), (owner("b"),))


def test_newer_row_replaces_next() -> None:
    log = Log().propose("abc").propose("abcd").propose("abce")

    replica_sets = log.state.ring().replica_sets
    for slot, (old, new) in enumerate(zip(rows("abc"), rows("abce"), strict=True)):
        assert replica_sets[slot] == ((old,) if old == new else (old, new))


def test_going_back_settles_a_joint_slot_again() -> None:
    log = Log().propose("abc").propose("abcd")
    joint = log.state.joint()

    log.propose("abc")

    assert log.state.joint() == ()
    assert list(log.state.current) == rows("abc")
    assert all(log.state.positions[slot] == (3 if slot in joint else 1) for slot in range(SLOTS))


@pytest.mark.slow
def test_joint_slots_do_not_keep_older_epochs() -> None:
    log = Log().propose("abc")
    for number in range(30):
        log.propose("abcde" if number % 2 else "bcdef")

    assert all(row == old for row, old in zip(log.state.current, rows("abc"), strict=True))
    assert len(encode_state(log.state)) < 32 * limits.KIB


@pytest.mark.parametrize(
    ("command", "error", "reason"),
    [
        (proposal(3, "abc"), "ConflictError", "version"),
        (proposal(1, "abc"), "ConflictError", "version"),
        (ProposeRingEpoch(2, ()), "LimitError", "count"),
        (proposal(2, "acb"), "RejectedError", "bad_request"),
        (proposal(2, "aab"), "RejectedError", "bad_request"),
        (proposal(2, "a0b"), "RejectedError", "bad_request"),
        (ProposeRingEpoch(2, members("abc"), (), 5), "RejectedError", "bad_request"),
        (proposal(2, "abc", decommissioned=(owner("a"),)), "RejectedError", "bad_request"),
        (
            ProposeRingEpoch(2, (RingMember(NodeId("a"), BootId(1), 17),)),
            "RejectedError",
            "bad_request",
        ),
        (
            ProposeRingEpoch(2, (RingMember(NodeId("a"), BootId(1), 0),)),
            "RejectedError",
            "bad_request",
        ),
        (ProposeRingEpoch(2, (RingMember(NodeId(""), BootId(1)),)), "RejectedError", "bad_request"),
        (
            ProposeRingEpoch(2, (RingMember(NodeId("a"), BootId(1), 1, "ø" * 128),)),
            "RejectedError",
            "bad_request",
        ),
        (SettleSlots(b"\xff" * 127, Revision(1)), "RejectedError", "bad_request"),
        (SettleSlots(b"\xff" * 128, Revision(1), b"\xff"), "RejectedError", "bad_request"),
        (PauseRing(""), "RejectedError", "bad_request"),
        (PauseRing("x" * 256), "RejectedError", "bad_request"),
    ],
)
def test_invalid_command_is_rejected_and_changes_nothing(
    command: RingCommand, error: str, reason: str
) -> None:
    log = Log().propose("abcd")

    denied = log.denied(command)

    assert (denied.error, denied.reason) == (error, reason)


def test_more_members_than_the_limit_are_rejected() -> None:
    count = limits.RING_MEMBERS_MAX + 1
    many = tuple(RingMember(NodeId(f"{number:04}"), BootId(1)) for number in range(count))

    denied = Log().denied(ProposeRingEpoch(1, many, (), digest(many, 3)))

    assert denied.error == "LimitError"


# Decommissioned owners.


def test_older_boot_cannot_replace_a_newer_member() -> None:
    log = Log().propose("abc").propose("a2bc")
    log.settle()

    denied = log.denied(proposal(3, "abc"))

    assert denied.error == "ConflictError"
    assert owner("a", 2) not in log.state.decommissioned


def test_older_boot_cannot_replace_a_newer_owner_that_is_no_member() -> None:
    log = Log().propose("a2bc").propose("bc")

    assert log.denied(proposal(3, "abc")).error == "ConflictError"
    log.propose("a3bc")

    assert log.state.decommissioned == {owner("a", 2): DecommissionReason.BOOT}


def test_member_that_left_is_decommissioned_until_no_slot_refers_to_it() -> None:
    log = Log().propose("abcd").propose("abc", decommissioned=(owner("d"), owner("z")))
    assert log.state.decommissioned == {owner("d"): DecommissionReason.LEFT}

    log.settle()

    assert log.state.decommissioned == {}
    assert list(log.state.newest) == ["a", "b", "c"]


def test_operator_can_decommission_only_owners() -> None:
    log = Log().propose("abc")

    done = log.done(DecommissionOwners((owner("b"), owner("b", 2), owner("z"))))
    again = log.done(DecommissionOwners((owner("b"),)))

    assert (done.count, again.count) == (1, 0)
    assert log.state.decommissioned == {owner("b"): DecommissionReason.OPERATOR}
    assert log.diagnostics[-1] == OwnersDecommissioned(Revision(2), (owner("b"),))
    assert log.state.revision == 2
    assert log.state.positions == (1,) * SLOTS


def test_decommissioned_owner_cannot_be_a_member_of_the_next_epoch() -> None:
    log = Log().propose("abc")
    log.done(DecommissionOwners((owner("b"),)))

    assert log.denied(proposal(2, "abcd")).error == "ConflictError"
    log.propose("ab2c")

    assert log.state.decommissioned == {owner("b"): DecommissionReason.BOOT}


# Settling.


def test_settling_makes_next_current() -> None:
    log = Log().propose("abcd").propose("abcde")
    some = log.state.joint()[:3]

    assert log.settle(some) == 3

    replica_sets = log.state.ring().replica_sets
    assert all(replica_sets[slot] == (rows("abcde")[slot],) for slot in some)
    assert all(log.state.positions[slot] == 3 for slot in some)
    left = len(log.state.joint())
    assert left and log.diagnostics[-1] == SlotsSettled(Revision(3), 3, left)


def test_settle_skips_slots_that_are_not_joint_or_have_changed() -> None:
    log = Log().propose("abcd").propose("abcde").propose("abcdef")
    changed = [slot for slot in log.state.joint() if log.state.positions[slot] == 3]
    assert changed and len(changed) < len(log.state.joint())

    done = log.done(SettleSlots(b"\xff" * 128, Revision(2)))

    assert done.count > 0
    assert list(log.state.joint()) == changed
    assert log.done(SettleSlots(b"\xff" * 128, Revision(2))).count == 0
    assert log.state.revision == 4


def test_lossy_settle_reports_what_is_lost() -> None:
    log = Log().propose("abc").propose("c", decommissioned=(owner("a"), owner("b")))
    slot = log.state.joint()[0]

    log.settle([slot], lossy=[slot, 1023])

    assert log.diagnostics[-1] == ReplicasLost(Revision(3), (slot,), (owner("a"), owner("b")))


# Pausing.


def test_paused_ring_settles_slots_and_rejects_proposals() -> None:
    log = Log().propose("abcd").propose("abcde")
    log.done(PauseRing("operator"))
    revision = log.state.revision

    assert log.done(PauseRing("operator")).revision == revision
    assert log.denied(proposal(3, "abc")).error == "ConflictError"
    assert log.settle() > 0
    log.done(ResumeRing())
    log.done(ResumeRing())
    log.propose("abc")

    pause_diagnostics = [
        diagnostic
        for diagnostic in log.diagnostics
        if isinstance(diagnostic, RingPaused | RingResumed)
    ]
    assert pause_diagnostics == [RingPaused("operator"), RingResumed()]


# Random commands.


@dataclass
class Model:
    """A reference model of the rules, slot by slot."""

    number: int = 0
    boots: dict[NodeId, int] = field(default_factory=dict)
    current: dict[int, ReplicaSet] = field(default_factory=dict)
    next: dict[int, ReplicaSet] = field(default_factory=dict)

    def propose(self, command: ProposeRingEpoch) -> None:
        self.number = command.number
        owners = {member.node_id: member.owner for member in command.members}
        for slot, row in enumerate(placement_table(command.members, 3)):
            new = tuple(owners[node_id] for node_id in row)
            if slot not in self.current:
                self.current[slot] = new
            elif new == self.current[slot]:
                self.next.pop(slot, None)
            else:
                self.next[slot] = new

    def settle(self, slots: list[int]) -> None:
        for slot in slots:
            self.current[slot] = self.next.pop(slot)


groups = st.lists(
    st.tuples(st.sampled_from("abcdef"), st.integers(1, 3)),
    min_size=1,
    max_size=5,
    unique_by=lambda one: one[0],
).map(lambda found: "".join(f"{name}{boot}" for name, boot in sorted(found)))
owners = st.builds(owner, st.sampled_from("abcdef"), st.integers(1, 3))
some_slots = st.one_of(
    st.just(slot_set(range(SLOTS))), st.sets(st.integers(0, 1023), max_size=20).map(slot_set)
)
steps = st.lists(
    st.one_of(
        st.tuples(st.just("propose"), groups, st.lists(owners, max_size=2).map(tuple)),
        st.tuples(st.just("propose"), groups, st.just(())),
        st.tuples(st.just("settle"), some_slots, st.integers(0, 2)),
        st.tuples(st.just("decommissioned"), st.lists(owners, max_size=2).map(tuple), st.none()),
        st.tuples(st.just("pause"), st.booleans(), st.none()),
    ),
    max_size=14,
)


def command_of(step: tuple[str, object, object], state: RingState) -> RingCommand:
    match step:
        case ("propose", str(names), tuple(decommissioned)):
            return proposal(state.number + 1, names, decommissioned)
        case ("settle", bytes(slots), int(age)):
            return SettleSlots(slots, Revision(state.revision - age))
        case ("decommissioned", tuple(decommissioned), None):
            return DecommissionOwners(decommissioned)
        case ("pause", bool(on), None):
            return PauseRing("operator") if on else ResumeRing()
    raise AssertionError(step)


@pytest.mark.slow
@given(steps)
@settings(max_examples=30, deadline=None)
def test_random_commands_agree_with_the_model(
    steps: list[tuple[str, object, object]],
) -> None:
    log, replayed, model = Log(), RingState(), Model()
    seen = {encode_state(log.state): log.state}
    for step in steps:
        before = log.state
        command = command_of(step, before)
        assert decode_command(encode(command)) == command

        applied = log.do(command)
        replayed = apply(replayed, decode_command(encode(command)), log.revision).state
        state = log.state
        if not isinstance(applied.result, RingCommandRejected):
            match command:
                case ProposeRingEpoch():
                    model.propose(command)
                case SettleSlots():
                    fresh = [s for s in before.joint() if before.positions[s] <= command.seen]
                    model.settle([slot for slot in slots_in(command.slots) if slot in fresh])
                case _:
                    pass

        # Two nodes with the same log have equal states and equal encodings, and vice versa.
        assert replayed == state == decode_state(encode_state(state))
        assert encode_state(replayed) == encode_state(state)
        assert seen.setdefault(encode_state(state), state) == state
        assert (state is before) == (state.revision < log.revision)
        assert state.number == model.number
        for slot in range(SLOTS):
            assert state.current[slot] == model.current.get(slot, ())
            assert state.next[slot] == model.next.get(slot, ())
            rows_before = (before.current[slot], before.next[slot])
            same = (state.current[slot], state.next[slot]) == rows_before
            assert state.positions[slot] == (before.positions[slot] if same else log.revision)
        state.ring(before.ring()).check()


@pytest.mark.slow
@given(steps)
@settings(max_examples=40, deadline=None)
def test_live_boot_is_never_proven_dead(steps: list[tuple[str, object, object]]) -> None:
    log = Log()
    highest: dict[NodeId, int] = {}
    for step in steps:
        if step[0] == "decommissioned":
            continue  # An operator may be wrong.
        if step[0] == "propose":
            step = (step[0], step[1], ())
        applied = log.do(command_of(step, log.state))
        if step[0] == "propose" and not isinstance(applied.result, RingCommandRejected):
            for member in log.state.members:
                highest[member.node_id] = max(highest.get(member.node_id, 0), member.boot)

        for one in log.state.decommissioned:
            assert one.boot < highest[one.node_id]


def test_states_that_differ_in_anything_differ_in_their_bytes() -> None:
    log = Log().propose("abcd").propose("ab2cd")
    state = log.state
    changes = {
        "revision": Revision(9),
        "number": 9,
        "members": state.members[1:],
        "current": state.next,
        "next": state.current,
        "positions": (Revision(1),) * SLOTS,
        "decommissioned": {},
        "newest": {NodeId("a"): (Incarnation(7), BootId(1))},
        "paused": "operator",
        "resets": (Revision(1),) * SLOTS,
        "restored": frozenset({7}),
    }
    assert {*changes} == {*RingState.__struct_fields__}

    others = [msgspec.structs.replace(state, **{name: new}) for name, new in changes.items()]

    assert len({encode_state(one) for one in [state, *others]}) == len(changes) + 1


@pytest.mark.parametrize("field", [4, 5, 6])
def test_state_with_too_few_slots_is_rejected(field: int) -> None:
    parts = msgspec.msgpack.decode(encode_state(Log().propose("abcd").state))
    parts[field] = parts[field][: len(parts[field]) // 2]

    with pytest.raises(RemoteProtocolError):
        decode_state(encode(parts))


LAST = Log().propose("abcd").propose("ab2cde").state
ENCODED = encode_state(LAST)


@given(st.data())
@settings(max_examples=60, deadline=None)
def test_corrupt_bytes_are_a_protocol_error_or_another_state(data: st.DataObject) -> None:
    encoded = bytearray(ENCODED)
    at = data.draw(st.integers(0, 200) | st.integers(0, len(encoded) - 1))
    encoded[at] ^= data.draw(st.integers(1, 255))
    cut = data.draw(st.integers(0, len(encoded)) | st.just(len(encoded)))

    try:
        state = decode_state(bytes(encoded[:cut]))
    except RemoteProtocolError:
        return
    assert state != LAST


def test_cached_scores_do_not_change_the_result() -> None:
    one = apply(RingState(), proposal(1, "abc"), Revision(1))
    kept = PlacementCache()
    apply(RingState(), proposal(1, "abcdef"), Revision(1), kept)

    assert apply(RingState(), proposal(1, "abc"), Revision(1), kept) == one


def test_owners_are_compared_by_boot_as_well() -> None:
    assert ReplicaOwner(NodeId("a"), BootId(1)) != ReplicaOwner(NodeId("a"), BootId(2))
