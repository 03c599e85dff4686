"""Which slots count as under-replicated."""

import random

from microos._base.types import BootId, Incarnation, NodeId
from microos.ring.core import StoreCore
from microos.ring.effects import LiveMembersChanged, RingChanged
from microos.ring.reports import RingMemberView
from microos.ring.ring import SLOTS, ReplicaOwner
from tests.unit.ring.log import Log, owner
from tests.unit.ring.simulation import SETTINGS


def in_sync(names: str, epoch: int) -> dict[ReplicaOwner, int]:
    return {owner(name): epoch for name in names}


def test_every_slot_counts_before_the_first_ring_epoch() -> None:
    assert Log().state.ring().under_replicated({}) == SLOTS


def test_slot_counts_unless_all_its_owners_are_in_sync_in_the_newest_epoch() -> None:
    log = Log().propose("abcd")
    ring = log.state.ring()

    assert ring.under_replicated(in_sync("abcd", 1)) == 0
    assert ring.under_replicated(in_sync("abc", 1)) == len(ring.slots_of(owner("d")))

    log.propose("abcde")
    joint = len(log.state.joint())
    log.settle()
    assert 0 < joint < SLOTS
    assert log.state.ring().under_replicated(in_sync("abcde", 1)) == SLOTS
    assert log.state.ring().under_replicated(in_sync("abcde", 2)) == 0


def test_slots_whose_owners_change_count() -> None:
    log = Log().propose("abcd").propose("abcde")

    assert log.state.ring().under_replicated(in_sync("abcde", 2)) == len(log.state.joint())


def test_suspect_and_restarted_owners_do_not_count() -> None:
    state = Log().propose("abc").state
    core = StoreCore(owner("a"), SETTINGS, random=random.Random(1), now=0.0, wall=1e9)
    core.receive(RingChanged(state.ring()), 0.0)

    def look(state: str, boot: int) -> int:
        views = [
            RingMemberView(NodeId(name), BootId(1), Incarnation(1), "alive", 0.0, in_sync_epoch=1)
            for name in "ab"
        ]
        views.append(
            RingMemberView(NodeId("c"), BootId(boot), Incarnation(1), state, 0.0, in_sync_epoch=1)  # type: ignore[arg-type]
        )
        core.receive(LiveMembersChanged.from_views(views), 0.0)
        core.check()
        return core.under_replicated

    assert look("alive", 1) == 0
    assert look("suspect", 1) == look("dead", 1) == look("alive", 2) == SLOTS
    assert core.is_up(owner("b"))
