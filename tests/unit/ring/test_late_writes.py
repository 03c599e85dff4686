"""How a coordinator handles an owner that rejects a value whose key may have been deleted."""

import pytest

from microos._base.types import Version
from microos.errors import UncertainError
from microos.ring.entry import version_bytes
from microos.ring.messages import PaxosPrepare, ReplicaCode
from tests.unit.ring.harness import Harness, entry


def test_repair_rejected_as_too_old_is_decided_by_a_ballot() -> None:
    harness = Harness()
    harness.core.replica.store.apply(harness.slot, b"b\0k", entry(5))
    number = harness.get()
    harness.respond(harness.asks[0].owner.node_id, entry=None)

    harness.respond(harness.asks[0].owner.node_id, ReplicaCode.TOO_OLD)

    assert {type(ask.request) for ask in harness.asks[-2:]} == {PaxosPrepare}
    assert number not in harness.done


def test_value_whose_tombstone_may_have_been_purged_is_decided_by_a_ballot() -> None:
    """A repair could get the vote of an owner that hasn't purged the tombstone yet."""
    harness = Harness()
    harness.core.replica.store.apply(harness.slot, b"b\0k", entry(5))
    harness.get()

    harness.respond(harness.asks[0].owner.node_id, entry=None, promised=version_bytes(7, 1))

    assert {type(ask.request) for ask in harness.asks} == {PaxosPrepare}


@pytest.mark.parametrize("rejections", [2, 3])
def test_write_retried_after_its_key_may_have_been_deleted_is_uncertain(rejections: int) -> None:
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(1024) if "d" not in [o.node_id for o in harness.order(s)])
    version = int.from_bytes(version_bytes(5, 1), "big")

    number = harness.put(version=Version(version))
    for _ in range(3 - rejections):
        harness.respond(harness.asks[0].owner.node_id)
    for _ in range(rejections):
        if harness.asks:
            harness.respond(harness.asks[0].owner.node_id, ReplicaCode.TOO_OLD)

    error = harness.done[number]
    assert isinstance(error, UncertainError)
    assert "without the version= argument" in str(error)
