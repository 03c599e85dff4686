"""Saved replicas: which slots get them back, how long the leader waits, and what is kept."""

import pytest
from msgspec.structs import replace

from microos._base.types import BootId, Revision
from microos.ring.effects import RingChanged
from microos.ring.entry import version_bytes
from microos.ring.epochs import (
    DecommissionOwners,
    DecommissionReason,
    RestoreOwners,
    RestoreRing,
    decode_state,
    encode_state,
)
from microos.ring.messages import KeyWriteRequest, ReplicaCode
from microos.ring.mirror import LoadedReplicas, SavedReplicas
from microos.ring.replica import Replica
from microos.ring.ring import SLOTS, slot_set
from microos.ring.store import EntryStore
from microos.ring.version_clock import VersionClock
from tests.unit.ring.harness import NAME, Harness, entry
from tests.unit.ring.leader import SETTINGS, Leader, ring_of
from tests.unit.ring.log import Log, members, owner

ALL = slot_set(range(SLOTS))


def restore(log: Log, names: str, slots: bytes = ALL) -> None:
    log.done(RestoreOwners(members(names), slots, log.state.revision))


def after_a_stop(names: str) -> Leader:
    """Return a leader whose owners have all saved their replicas, and are unknown to gossip."""
    leader = ring_of(names)
    for name, view in leader.views.items():
        leader.views[name] = replace(view, participate=False, is_frozen=True, saves_keys=True)
    leader.publish_members()
    leader.views.clear()
    leader.publish_members()
    return leader


def come_back(leader: Leader, name: str, *, is_loaded: bool = True) -> None:
    template = Leader()
    template.see(name, boot=2)
    leader.views[name] = replace(
        template.views[name], has_saved_keys=True, is_loading=True, saved_boot=BootId(is_loaded)
    )
    leader.publish_members()


# The state machine.


def test_restored_owners_merge_before_their_slots_settle() -> None:
    log = Log().propose("abc")

    restore(log, "a2b2c2")

    assert log.state.owners() == (owner("a", 2), owner("b", 2), owner("c", 2))
    assert log.state.next == log.state.current
    assert decode_state(encode_state(log.state)) == log.state
    log.propose("a2b2").propose("a2b2c2")  # This would call an ordinary migration off.
    assert log.settle() == SLOTS
    assert not log.state.restored and not any(log.state.resets)


def test_a_restored_slot_that_loses_a_majority_before_the_merge_is_reset() -> None:
    log = Log().propose("abc")
    restore(log, "a2b2")
    log.propose("a2b3c2")

    log.settle()

    assert all(log.state.resets)


def test_a_slot_is_not_copied_from_its_last_owner_if_the_others_have_saved_theirs() -> None:
    log = Log().propose("abc")
    log.done(DecommissionOwners((owner("a"), owner("b")), DecommissionReason.SAVED))
    log.propose("a2b2c")  # They are back without their files.

    log.settle()

    assert all(log.state.resets)


def test_an_offer_proves_a_graceful_stop_that_the_log_has_missed() -> None:
    log = Log().propose("abc")
    restore(log, "a2", slot_set([]))
    log.propose("a2b2c")  # Node c has only been cut off, and may lack any write.

    log.settle()

    assert all(log.state.resets)


def test_a_restore_that_was_planned_on_an_older_ring_is_rejected() -> None:
    log = Log().propose("abc").propose("ab")

    assert log.denied(RestoreOwners(members("a2"), ALL, Revision(1))).reason == "version"
    assert log.denied(RestoreOwners(members("d2"), ALL, Revision(2))).reason == "bad_request"


def test_the_restore_of_format_6_replays_as_it_did() -> None:
    log = Log().propose("a")

    log.done(RestoreRing(members("a2")[0], Revision(1)))

    assert (log.state.number, log.state.owners()) == (2, (owner("a", 2),))
    assert log.state.resets == log.state.positions == (2,) * SLOTS


# The planner.


def test_the_leader_restores_as_soon_as_the_owners_intersect_every_quorum() -> None:
    leader = after_a_stop("abc")
    come_back(leader, "a")
    assert leader.run(SETTINGS.replace_after - 1.0) == []

    come_back(leader, "b")

    assert leader.members() == "a2b2c"
    assert len(leader.state.restored) == SLOTS


def test_after_the_wait_only_slots_with_enough_owners_are_restored() -> None:
    leader = after_a_stop("abcde")
    leader.run(3600.0)  # No node could take the slots, so this time doesn't count.
    before = leader.state.current
    for name in "abc":
        come_back(leader, name)
    assert leader.run(SETTINGS.replace_after - 0.1) == []

    leader.run(0.2)

    absent = {owner("d"), owner("e")}
    assert leader.state.restored == {slot for slot in range(SLOTS) if not absent < {*before[slot]}}


def test_the_leader_waits_for_a_needed_node_as_long_as_it_is_loading() -> None:
    leader = after_a_stop("abc")
    come_back(leader, "a")
    come_back(leader, "b", is_loaded=False)

    assert leader.run(10 * SETTINGS.replace_after) == []


def test_a_node_that_is_still_loading_is_never_admitted_empty() -> None:
    leader = after_a_stop("abc")
    come_back(leader, "c", is_loaded=False)
    come_back(leader, "a")
    come_back(leader, "b")

    leader.run(2 * SETTINGS.replace_after)

    assert leader.members() == "a2b2"


def test_nobody_waits_for_saved_replicas_that_a_running_owner_can_replace() -> None:
    leader = ring_of("ab")
    leader.apply(DecommissionOwners((owner("b"),), DecommissionReason.SAVED))
    leader.see("b", "left")
    leader.see("c")

    leader.run(SETTINGS.batch_window_max)

    assert leader.members() == "ac"


# The replica.


def loading_replica(log: Log) -> Replica:
    """Return node a's second process, which has loaded one entry in each of the slots 0 and 1."""
    replica = Replica(owner("a", 2), EntryStore(2**20), VersionClock(0.0, 0.0))
    replica.change_ring(log.state.ring())
    store = EntryStore(2**20)
    for slot in (0, 1):
        store.apply(slot, NAME + bytes([slot]), entry(5))
    replica.loaded = LoadedReplicas(store, SavedReplicas(Revision(1), 1, ALL, stamp=9))
    return replica


def test_a_successor_keeps_only_the_restored_slots_and_honors_old_promises() -> None:
    log = Log().propose("abc")
    replica = loading_replica(log)
    restore(log, "a2", slot_set([0]))

    replica.change_ring(log.state.ring())

    assert replica.store.slots() == tuple(replica.synced) == (0,)
    assert replica.promises.promised(0, NAME) >= version_bytes(9, 0)


@pytest.mark.parametrize(("epochs", "votes"), [(["abcd"], True), (["abcd", "abc"], False)])
def test_a_successor_votes_unless_it_may_have_left_and_rejoined(
    epochs: list[str], votes: bool
) -> None:
    log = Log().propose("abc")
    for names in epochs:
        log.propose(names)
    replica = loading_replica(log)
    restore(log, "a2")

    replica.change_ring(log.state.ring())

    assert (0 in replica.synced) == votes


def test_a_successor_acknowledges_nothing_before_it_has_switched_stores() -> None:
    replica = loading_replica(Log().propose("abc"))

    response = replica.serve(KeyWriteRequest(2, 2, 20, 0, NAME, entry(20)), 0.0)

    assert response.code == ReplicaCode.LATE


def test_a_running_owner_keeps_its_vote_when_another_is_restored() -> None:
    harness = Harness("c")
    log = Log().propose("abc")
    restore(log, "a2")

    harness.core.receive(RingChanged(log.state.ring()), harness.now)

    assert len(harness.core.replica.synced) == SLOTS


@pytest.mark.parametrize(("owners", "is_kept"), [("abc", False), ("ab", True)])
def test_a_next_owner_drops_what_it_may_have_copied_from_one_outdated_owner(
    owners: str, is_kept: bool
) -> None:
    log = Log().propose(owners).propose("d")
    log.done(DecommissionOwners(tuple(map(owner, owners)), DecommissionReason.SAVED))
    replica = Replica(owner("d"), EntryStore(2**20), VersionClock(0.0, 0.0))
    replica.change_ring(log.state.ring())
    replica.store.apply(0, NAME, entry(5))
    replica.mark_in_sync(0)

    log.settle()
    replica.change_ring(log.state.ring())

    assert bool(replica.store.slots()) == is_kept
