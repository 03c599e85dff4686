"""Nothing that was stored, sent or acknowledged before a slot's reset counts after it."""

import pytest

from microos.ring.effects import RingChanged
from microos.ring.epochs import FenceSlots
from microos.ring.messages import (
    KeyWriteRequest,
    MultiWriteRequest,
    MultiWriteResponse,
    ReplicaCode,
)
from microos.ring.ring import SLOTS, slot_set
from tests.unit.ring.harness import NAME, Harness, entry
from tests.unit.ring.log import Log, owner


def reset_to_abc(harness: Harness) -> None:
    """Let `b` and `c` fence `a`, the last owner of an earlier ring, which is now back."""
    log = Log().propose("axy").propose("abc", (owner("x"), owner("y")))
    log.done(FenceSlots(slot_set(range(SLOTS)), log.state.revision))
    harness.core.receive(RingChanged(log.state.ring()), harness.now)
    harness.perform()


def test_a_replica_stores_no_write_that_is_based_on_an_older_ring() -> None:
    harness = Harness("a", "axy", up="abc")
    reset_to_abc(harness)
    slot = harness.slot
    replica = harness.core.replica

    replica.serve(KeyWriteRequest(replica.me.boot, 1, 1, slot, NAME, entry(1)), harness.now)
    replica.serve(MultiWriteRequest(replica.me.boot, 1, 1, ((slot, NAME, entry(1)),)), harness.now)

    assert len(replica.store) == 0


@pytest.mark.parametrize("fast_path", [False, True])
def test_an_owner_that_is_about_to_discard_a_write_does_not_confirm_it(fast_path: bool) -> None:
    harness = Harness("b", "axy", up="abc", fast_path=fast_path)
    reset_to_abc(harness)
    number = harness.put()

    if fast_path:
        response = MultiWriteResponse(ReplicaCode.BEHIND, 1, 1, bytes([ReplicaCode.OK]))
        harness.respond_to(harness.take("a"), response)
    else:
        harness.respond("a", ReplicaCode.BEHIND, revision=1)

    assert number not in harness.done
