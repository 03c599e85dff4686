"""The planner: delays, limits, settling, and random schedules."""

from collections import deque
from itertools import pairwise
from math import inf
from random import Random

import msgspec
import pytest

from microos._base.types import NodeId
from microos.ring.diagnostics import ReplicasLost, RingRemovalsHeld
from microos.ring.epochs import (
    DecommissionOwners,
    FenceSlots,
    PauseRing,
    ProposeRingEpoch,
    ResumeRing,
    RingCommand,
    RingState,
    RingTransition,
    SettleSlots,
)
from microos.ring.next_epoch import PROBATION
from microos.ring.planner import (
    PAUSE_REASON,
    SETTLE_INTERVAL,
    RingCommandFinished,
)
from microos.ring.quorum import quorum_size
from microos.ring.removal_limit import REMOVAL_WINDOW
from microos.ring.reports import RingMemberView
from microos.ring.ring import SLOT_SET_BYTES, SLOTS, slot_set, slots_in
from tests.unit.ring.leader import SETTINGS, Leader, State, ring_of
from tests.unit.ring.log import Log, owner

# Fencing.


def test_the_machine_with_most_workers_is_fenced_and_replaced_without_a_pause() -> None:
    leader = Leader()
    for name, zone in zip("abcdef", "xyzzzz", strict=True):
        leader.see(name, zone=zone)
    leader.run(10.0)

    leader.views.clear()
    leader.see("a", boot=2, zone="x")
    leader.see("b", boot=2, zone="y")
    commands = leader.run(SETTINGS.replace_after + SETTINGS.batch_window_max)

    assert [type(each) for each in commands] == [ProposeRingEpoch, ProposeRingEpoch, FenceSlots]
    assert leader.state.owners() == (owner("a", 2), owner("b", 2))


def test_an_epoch_that_a_pause_has_ruled_out_does_not_hold_up_fencing() -> None:
    leader = ring_of("abcde")
    leader.see("a", boot=2)
    leader.see("b", boot=2)
    leader.see("c", "dead")
    leader.run(SETTINGS.replace_after + SETTINGS.batch_window / 2)  # The removal of c is pending.
    leader.commands.clear()

    leader.see("d", "dead")
    leader.see("e", "dead")
    leader.run(REMOVAL_WINDOW)

    assert leader.state.paused
    assert FenceSlots in [type(command) for _, command in leader.commands]


def test_the_state_machine_fences_no_slot_whose_majority_may_be_alive() -> None:
    log = Log().propose("abc").propose("a2bc")

    assert log.done(FenceSlots(slot_set(range(SLOTS)), log.state.revision)).count == 0


# Batches.


def test_nodes_that_start_together_share_one_epoch() -> None:
    leader = Leader("a")
    for name in "bc":
        leader.run(0.9)
        leader.see(name)

    leader.run(0.15)
    assert leader.commands == []
    leader.run(10.0)

    assert [type(command) for _, command in leader.commands] == [ProposeRingEpoch]
    assert leader.members() == "abc"
    assert leader.commands[0][0] == pytest.approx(102.0)


def test_one_change_waits_a_second_for_others() -> None:
    leader = ring_of("ab")
    leader.see("c")

    assert leader.run(0.99) == []
    assert [type(command) for command in leader.run(0.02)] == [ProposeRingEpoch]


def test_epochs_are_two_seconds_apart() -> None:
    leader = ring_of("ab")
    leader.see("c")
    leader.run(1.0)
    leader.see("d")
    leader.run(5.0)

    times = [time for time, command in leader.commands if isinstance(command, ProposeRingEpoch)]
    assert times[1] - times[0] == pytest.approx(2.0)


def test_the_region_of_a_member_is_taken_from_its_zone() -> None:
    leader = Leader()
    for name, zone in (("a", "eu/a"), ("b", "us/a"), ("c", "rack")):
        leader.see(name, zone=zone)
    leader.run(10.0)

    assert [member.region for member in leader.state.members] == ["eu", "us", ""]


def test_change_reverted_within_the_window_creates_no_epoch() -> None:
    leader = ring_of("ab")
    leader.see("c")
    leader.run(0.5)
    leader.see("c", "dead")

    assert leader.run(30.0) == []


def test_refuted_suspicion_creates_no_epoch() -> None:
    leader = ring_of("abc")
    leader.see("b", "suspect")
    leader.see("b", incarnation=2)

    assert leader.run(30.0) == []


def test_new_weight_is_a_change() -> None:
    leader = ring_of("abc")
    leader.see("b", weight=3)
    leader.run(2.0)

    assert [member.weight for member in leader.state.members] == [1, 3, 1]


def test_member_with_an_invalid_weight_is_left_out() -> None:
    leader = ring_of("ab")
    leader.see("c", weight=99)

    assert leader.run(30.0) == []


def test_next_command_waits_for_the_response_and_longer_after_a_failure() -> None:
    leader = ring_of("ab")
    leader.is_responding = False
    leader.see("c")
    assert len(leader.run(60.0)) == 1 and leader.planner.deadline == inf

    leader.planner.receive(RingCommandFinished(False), leader.now)
    leader.step()
    assert leader.run(SETTLE_INTERVAL - 0.01) == []
    assert [type(command) for command in leader.run(0.02)] == [ProposeRingEpoch]


def test_no_change_causes_a_second_command_while_one_is_in_flight() -> None:
    leader = ring_of("ab")
    leader.is_responding = False
    leader.see("c")
    assert len(leader.run(60.0)) == 1
    submitted = list(leader.commands)

    leader.see("d")
    leader.run(60.0)

    assert leader.commands == submitted


# Members.


def test_suspect_node_is_neither_added_nor_removed_nor_delays_an_epoch() -> None:
    leader = ring_of("abc")
    leader.see("b", "suspect")
    leader.see("x", "suspect")
    leader.see("d")
    for _ in range(20):
        leader.run(0.1)
        leader.see("b", "suspect", incarnation=2)

    assert leader.members() == "abcd"


def test_suspect_new_boot_enters_once_it_is_alive() -> None:
    leader = ring_of("abc")
    leader.see("b", "suspect", boot=2)
    assert leader.run(10.0) == []

    leader.see("b", boot=2)
    leader.run(2.0)

    assert leader.members() == "ab2c"


def test_only_participating_nodes_are_members() -> None:
    leader = ring_of("abc")
    leader.see("x", participate=False)
    leader.see("c", participate=False)
    leader.run(1.0)

    assert leader.members() == "ab"
    assert leader.state.decommissioned == {}


def test_restarted_member_is_replaced_by_its_new_boot_immediately() -> None:
    leader = ring_of("abc")
    leader.see("b", boot=2)
    leader.run(1.0)

    assert leader.members() == "ab2c"
    assert [*leader.state.decommissioned] == [owner("b")]


def test_new_process_joins_late_if_others_with_its_name_have_crashed() -> None:
    leader = ring_of("abc")
    leader.see("d")
    leader.views["d"] = msgspec.structs.replace(leader.views["d"], crashes=2)
    leader.publish_members()
    leader.run(2 * PROBATION.initial - 1.0)
    assert len(leader.state.members) == 3
    leader.run(3.0)
    assert len(leader.state.members) == 4


def test_gossip_older_than_the_ring_changes_nothing() -> None:
    leader = ring_of("abc")
    leader.see("b", boot=2)
    leader.run(1.0)
    leader.report_all()
    leader.run(5.0)
    leader.commands.clear()

    old: State
    for old in ("alive", "suspect", "dead", "left"):
        leader.see("b", old, boot=1)
        assert leader.run(300.0) == []
    assert leader.members() == "ab2c"


def test_member_that_left_is_removed_immediately_and_decommissioned() -> None:
    leader = ring_of("abcd")
    leader.see("d", "left")
    (command,) = leader.run(1.0)

    assert isinstance(command, ProposeRingEpoch) and command.decommissioned == (owner("d"),)
    assert leader.members() == "abc"


def test_node_that_leaves_after_its_removal_is_decommissioned() -> None:
    leader = ring_of("abcd")
    leader.see("d", participate=False)
    leader.run(1.0)
    assert leader.state.decommissioned == {}

    leader.see("d", "left")
    leader.run(5.0)

    assert [*leader.state.decommissioned] == [owner("d")]
    assert leader.run(60.0) == []


def test_old_boot_is_decommissioned_after_a_restart_without_participation() -> None:
    """Otherwise a slot whose last replica was on the old boot would wait for it forever."""
    leader = ring_of("abcd")
    leader.see("d", participate=False)
    leader.run(1.0)
    assert leader.state.decommissioned == {}

    leader.see("d", boot=2, participate=False)
    leader.run(5.0)

    assert [*leader.state.decommissioned] == [owner("d")]
    assert leader.run(60.0) == []


def test_leave_of_an_unknown_boot_is_judged_by_its_incarnation() -> None:
    leader = ring_of("abc")
    leader.see("c", "left", boot=0, incarnation=5)
    leader.run(1.0)

    assert [*leader.state.decommissioned] == [owner("c")]


def test_last_member_is_never_removed() -> None:
    leader = ring_of("a")
    leader.see("a", "dead")
    leader.see("b", participate=False)

    assert leader.run(300.0) == []


# Dead members.


@pytest.mark.parametrize(("score", "wait"), [(0, 10.0), (2, 30.0), (3, 40.0)])
def test_dead_members_are_replaced_later_by_an_unhealthy_leader(score: int, wait: float) -> None:
    leader = ring_of("abc")
    leader.score = score
    leader.see("b", "dead")

    assert leader.run(wait + 0.99) == []
    leader.run(0.02)
    assert leader.members() == "ac"


def test_very_unhealthy_leader_adds_members_and_removes_none() -> None:
    leader = ring_of("abc")
    leader.score = 4
    leader.see("b", "dead")
    leader.see("d")
    leader.run(600.0)
    assert leader.members() == "abcd"

    leader.score = 0
    leader.publish_members()
    leader.run(1.0)
    assert leader.members() == "acd"


def test_member_missing_in_gossip_counts_as_dead_from_then_on() -> None:
    leader = ring_of("abc")
    del leader.views["b"]
    leader.publish_members()

    assert leader.run(10.9) == []
    leader.run(0.2)
    assert leader.members() == "ac"


def test_majority_is_not_removed_immediately() -> None:
    leader = ring_of("abcde")
    for name in "cde":
        leader.see(name, "dead")
        leader.run(3.0)

    assert leader.run(60.0) == [PauseRing(PAUSE_REASON)]
    assert leader.members() == "abcde"
    assert leader.diagnostics == [RingRemovalsHeld((NodeId("c"), NodeId("d"), NodeId("e")), 2)]
    assert leader.run(600.0) == []


def test_removal_limit_counts_earlier_removals() -> None:
    leader = ring_of("abcde")
    for name in "cd":
        leader.see(name, "dead")
    leader.run(20.0)
    assert leader.members() == "abe"
    leader.see("e", "dead")

    assert leader.run(20.0) == [PauseRing(PAUSE_REASON)]


def test_two_of_five_may_be_removed_one_after_the_other() -> None:
    leader = ring_of("abcde")
    for name in "cd":
        leader.see(name, "dead")
        leader.run(20.0)

    assert leader.members() == "abe"


def test_removal_limit_ignores_removals_older_than_a_minute() -> None:
    leader = ring_of("abcde")
    for name in "cd":
        leader.see(name, "dead")
    leader.run(12.0)
    leader.run(REMOVAL_WINDOW - SETTINGS.replace_after)
    leader.see("e", "dead")
    leader.run(20.0)

    assert leader.members() == "ab"


def test_pause_by_the_planner_ends_when_no_member_is_dead() -> None:
    leader = ring_of("abcde")
    for name in "cde":
        leader.see(name, "dead")
    leader.run(60.0)
    for name in "cd":
        leader.see(name)
    assert leader.run(5.0) == []

    leader.commands.clear()
    leader.see("e", boot=2)
    leader.run(5.0)

    assert [type(command) for _, command in leader.commands] == [ResumeRing, ProposeRingEpoch]
    assert leader.members() == "abcde2"


def test_pause_by_the_planner_ends_after_a_minute_if_a_minority_is_dead() -> None:
    leader = ring_of("abcde")
    for name in "cd":
        leader.see(name, "dead")
    leader.run(20.0)
    leader.see("e", "dead")  # A crash loop: every process has a new ID, and none returns.
    leader.see("f")
    leader.run(20.0)
    assert leader.state.paused == PAUSE_REASON

    leader.run(REMOVAL_WINDOW)

    assert leader.state.paused == ""
    assert leader.members() == "abf"


def test_new_leader_waits_a_minute_before_it_resumes_the_ring() -> None:
    leader = ring_of("abcde")
    leader.apply(PauseRing(PAUSE_REASON))
    leader.see("e", "dead")

    assert leader.run(REMOVAL_WINDOW - 1.0) == []
    leader.run(3.0)

    assert leader.members() == "abcd"


def test_pause_by_an_operator_ends_only_by_an_operator() -> None:
    leader = ring_of("abc")
    leader.apply(PauseRing("operator"))
    leader.see("d")
    assert leader.run(60.0) == []

    leader.apply(ResumeRing())
    leader.run(2.0)

    assert leader.members() == "abcd"


def test_force_removed_member_is_removed_immediately_and_may_return() -> None:
    leader = ring_of("abcd")
    leader.apply(DecommissionOwners((owner("d"),)))
    leader.run(2.0)
    assert leader.members() == "abc"
    leader.report_all()

    leader.run(10.0)

    assert leader.members() == "abcd"


def test_decommissioned_member_is_removed_although_gossip_only_suspects_it() -> None:
    leader = ring_of("abcd")
    leader.see("d", "suspect")
    leader.apply(DecommissionOwners((owner("d"),)))
    leader.run(2.0)

    assert leader.members() == "abc"


# Settling.


def joining() -> Leader:
    """Return a leader whose ring of a, b and c is adding d."""
    leader = ring_of("abc")
    leader.see("d")
    leader.run(1.0)
    assert leader.state.joint()
    return leader


def test_slots_settle_once_every_live_owner_of_next_is_synced() -> None:
    leader = joining()
    for name in "abc":
        leader.report(owner(name))
    leader.run(60.0)
    joint = leader.state.joint()
    assert all(owner("d") in leader.state.next[slot] for slot in joint) and joint

    leader.report(owner("d"))

    leader.run(1.0)
    assert leader.state.joint() == ()


def test_settling_waits_for_a_quorum_and_not_for_dead_owners() -> None:
    leader = joining()
    leader.see("a", "dead")
    leader.see("b", "suspect")
    for name in "cd":
        leader.report(owner(name))
    leader.run(1.0)
    # b is suspect and hasn't reported, so only the rows without b can settle.
    assert all(owner("b") in leader.state.next[slot] for slot in leader.state.joint())

    leader.see("b", "dead")
    leader.run(1.0)

    assert leader.state.joint(), "one live owner of three isn't a quorum"
    for slot in leader.state.joint():
        live = [o for o in leader.state.next[slot] if o.node_id in ("c", "d")]
        assert len(live) < quorum_size(3)


def test_settling_waits_for_an_owner_newer_than_in_gossip() -> None:
    leader = ring_of("abc")
    leader.see("b", boot=2)
    leader.run(1.0)
    leader.see("b", "dead", boot=1)
    for name in "ac":
        leader.report(owner(name))
    leader.run(5.0)
    assert leader.state.joint()

    leader.report(owner("b", 2))
    leader.run(1.0)

    assert leader.state.joint() == ()


def test_report_counts_only_for_positions_its_sender_knew() -> None:
    leader = joining()
    joint = len(leader.state.joint())
    everything = b"\xff" * SLOT_SET_BYTES
    for name in "abcd":
        leader.report(owner(name), everything, revision=leader.state.revision - 1)
    leader.run(5.0)
    assert len(leader.state.joint()) == joint

    for name in "abcd":
        leader.report(owner(name), everything)

    leader.run(1.0)
    assert leader.state.joint() == ()


def test_newest_report_of_an_owner_counts() -> None:
    leader = joining()
    joint, revision = len(leader.state.joint()), leader.state.revision
    for name in "abcd":
        leader.report(owner(name), bytes(SLOT_SET_BYTES), revision + 1)
        leader.report(owner(name), b"\xff" * SLOT_SET_BYTES, revision)
        leader.report(owner(name), b"\xff", revision + 2)

    leader.run(5.0)
    assert len(leader.state.joint()) == joint


def test_settle_commands_are_batched() -> None:
    leader = joining()
    joint = leader.state.joint()
    batches = [slot_set(joint[: 10 * count]) for count in range(1, 6)]
    for batch in batches:
        for name in "abcd":
            leader.report(owner(name), batch)
        leader.run(0.1)
    leader.run(1.0)

    times = [time for time, command in leader.commands if isinstance(command, SettleSlots)]
    assert len(times) >= 2
    assert all(later - earlier >= SETTLE_INTERVAL for earlier, later in pairwise(times))
    assert len(leader.state.joint()) == len(joint) - 50


@pytest.mark.guarantee("failures", "Lost, joining and leaving owners")
def test_slot_that_has_lost_most_owners_settles_as_lossy() -> None:
    leader = ring_of("abcd")
    ab = {owner("a"), owner("b")}
    both = [slot for slot, row in enumerate(leader.state.current) if ab <= {*row}]
    assert 0 < len(both) < SLOTS
    for name in "ab":
        leader.see(name, boot=2)
    leader.run(1.0)
    leader.report_all()
    leader.run(1.0)

    assert leader.state.joint() == ()
    lost = [
        diagnostic for diagnostic in leader.log.diagnostics if isinstance(diagnostic, ReplicasLost)
    ]
    assert all(diagnostic.owners == (owner("a"), owner("b")) for diagnostic in lost)
    assert sorted(slot for diagnostic in lost for slot in diagnostic.slots) == both


def test_one_survivor_of_two_has_every_acknowledged_write() -> None:
    leader = ring_of("ab")
    leader.see("b", boot=2)
    leader.run(1.0)
    leader.report_all()
    leader.run(1.0)

    assert leader.state.joint() == ()
    assert not [
        diagnostic for diagnostic in leader.log.diagnostics if isinstance(diagnostic, ReplicasLost)
    ]


# Random schedules.


class Schedule:
    """Nodes that join, stall, die, restart and leave at random. All live owners report."""

    def __init__(self, seed: int) -> None:
        self.chance = Random(seed)
        self.leader = Leader("abcde")
        self.boots = dict.fromkeys("abcdefg", 1)
        self.removed: deque[tuple[float, int, int]] = deque()

    def disturb(self) -> None:
        leader, chance = self.leader, self.chance
        name = chance.choice("abcdefg")
        was = leader.views.get(name)
        boot = self.boots[name]
        match chance.randrange(8):
            case 0 | 1 if was is not None and was.state in ("alive", "suspect"):
                leader.see(name, "suspect", boot)
            case 2 if was is not None and was.state == "suspect":
                leader.see(name, "dead", boot)
            case 3 | 4 | 5 if was is None or was.state != "left":
                leader.see(name, "alive", boot)
            case 6:
                self.boots[name] += 1
                leader.see(name, "alive", self.boots[name])
            case 7 if was is not None and chance.random() < 0.3:
                leader.see(name, chance.choice(("left", "dead")), boot)
            case _:
                leader.score = chance.choice((0, 0, 1, 5))
                leader.publish_members()
        if chance.random() < 0.5:
            leader.report_all()

    def judge(
        self, before: RingState, views: dict[str, RingMemberView], command: RingCommand
    ) -> None:
        leader = self.leader
        if isinstance(command, ProposeRingEpoch):
            old = {member.node_id: member for member in before.members}
            new = {member.node_id: member for member in command.members}
            for name, view in views.items():
                node = NodeId(name)
                if view.state == "suspect" and not (
                    node in old and old[node].owner in before.decommissioned
                ):
                    assert new.get(node) == old.get(node)
                if view.state in ("dead", "left"):
                    assert node not in new or node in old
            dead = [n for n in old if n not in new and views[n].state == "dead"]
            if dead:
                assert leader.score < 4
                self.removed.append((leader.now, len(dead), len(old)))
            while self.removed and self.removed[0][0] <= leader.now - REMOVAL_WINDOW:
                self.removed.popleft()
            if self.removed:
                most = max(size for _, _, size in self.removed) + sum(n for _, n, _ in self.removed)
                assert sum(count for _, count, _ in self.removed) <= max(1, (most - 1) // 2)
        if isinstance(command, SettleSlots):
            lossy = {*slots_in(command.lossy)}
            for slot in slots_in(command.slots):
                row = before.next[slot]
                assert row
                live = [
                    o
                    for o in row
                    if views[o.node_id].boot == o.boot
                    and views[o.node_id].state in ("alive", "suspect")
                ]
                assert len(live) >= quorum_size(len(row))
                former = before.current[slot]
                survivors = [o for o in former if o not in before.decommissioned]
                assert (slot in lossy) == (len(survivors) < {1: 1, 2: 1, 3: 2}[len(former)])


@pytest.mark.slow
@pytest.mark.prop
@pytest.mark.seeds(2)
def test_random_schedules_follow_the_rules_and_eventually_settle(seed: int) -> None:
    schedule = Schedule(seed)
    leader = schedule.leader
    judged = leader.apply

    def apply(command: RingCommand) -> RingTransition:
        schedule.judge(leader.state, dict(leader.views), command)
        return judged(command)

    leader.apply = apply  # type: ignore[method-assign]
    for _ in range(80):
        schedule.disturb()
        leader.run(schedule.chance.choice((0.05, 0.5, 1.5, 6.0)))
    for name in leader.views:
        schedule.boots[name] += 1
        leader.see(name, "alive", schedule.boots[name])
    leader.score = 0
    leader.publish_members()
    for _ in range(4):
        leader.run(5.0)
        leader.report_all()
    leader.run(5.0)

    assert leader.state.joint() == ()
    assert [member.owner for member in leader.state.members] == [
        owner(name, schedule.boots[name]) for name in sorted(leader.views)
    ]
    assert leader.state.decommissioned == {}
    assert leader.state.paused == ""
    assert leader.planner.deadline == inf
