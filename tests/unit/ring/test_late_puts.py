"""Races between a conditional write and a put or an expiry, with each message delivered by hand."""

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import Version
from microos.errors import ConflictError, UncertainError
from microos.ring.entry import EVICTABLE, to_tombstone, version_of
from microos.ring.late_put import COORDINATOR_WAIT
from microos.ring.messages import CoordinateRequest, KeyWriteRequest, PaxosAccept, PaxosPrepare
from tests.unit.ring.cluster import Cluster, not_from, not_to
from tests.unit.ring.harness import NAME, Harness
from tests.unit.ring.simulation import value, version


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
@pytest.mark.parametrize("fast_path", [True, False], ids=["fast path", "slow path"])
@pytest.mark.parametrize("data", [2, None], ids=["put", "delete"])
def test_put_that_a_conditional_write_has_overlooked_takes_effect_after_it(
    data: int | None, fast_path: bool
) -> None:
    cluster = Cluster(fast_path=fast_path)
    first = cluster.put(1)
    number = cluster.begin_slow_put(data)
    swapped = cluster.swap(first, 3)

    cluster.settle()

    found = cluster.get()
    assert isinstance(swapped, int)
    assert value(found) == data
    assert cluster["d"].done[number] == version(found) > swapped


def test_put_that_a_conditional_write_has_built_on_is_not_applied_again() -> None:
    cluster = Cluster()
    number = cluster.begin_slow_put(2)
    cluster.deliver(lambda sender, ask: ask.owner.node_id == "a")
    seen = version(cluster["a"].core.local_entry(cluster["a"].slot, NAME))
    assert isinstance(cluster.swap(seen, 3), int)
    cluster["a"].write_if(0)  # Its promise makes the put need a round of its own.

    cluster.settle()

    assert cluster["d"].done[number] == seen
    assert value(cluster.get()) == 3


def test_retry_of_a_late_put_reports_the_version_that_readers_see() -> None:
    cluster = Cluster()
    first = cluster.put(1)
    number = cluster.begin_slow_put(2)
    cluster.deliver(lambda sender, ask: ask.owner.node_id == "c" and sender == "d")
    sent_as = version(cluster["c"].core.local_entry(cluster["c"].slot, NAME))
    swap = cluster["a"].write_if(first, encode(3))
    cluster["a"].wait(0.06)  # This gets the prepare request to both of the other owners.
    cluster.deliver(lambda sender, ask: sender == "a" and ask.owner.node_id == "b")
    assert isinstance(cluster["a"].done[swap], int)
    cluster.settle()

    retry = cluster["d"].put(encode(2), version=Version(sent_as))
    cluster.settle()

    assert cluster["d"].done[retry] == cluster["d"].done[number] == version(cluster.get()) > sent_as


def test_late_put_does_not_need_the_coordinator() -> None:
    cluster = Cluster()
    first = cluster.put(1)
    number = cluster.begin_slow_put(2)
    cluster.swap(first, 3)

    cluster.deliver(not_to("a"))
    cluster.wait(COORDINATOR_WAIT)
    cluster.settle(not_to("a"))

    assert isinstance(cluster["d"].done[number], int)
    assert value(cluster.get()) == 2


def test_late_put_goes_before_queued_conditional_writes_and_one_round_settles_many() -> None:
    cluster = Cluster()
    first = cluster.put(1)
    numbers = [cluster.begin_slow_put(data) for data in range(10, 20)]
    cluster.swap(first, 3)
    _, queued = cluster["a"].write_if(first), cluster["a"].write_if(first)
    cluster.deliver(not_from("a"))
    assert cluster.count(CoordinateRequest) == len(numbers)
    cluster.served.clear()

    cluster.deliver()

    assert all(isinstance(cluster["d"].done[number], int) for number in numbers)
    assert cluster.count(PaxosAccept) == 2  # One round sends it to each of the other owners.
    assert cluster.count(KeyWriteRequest) == 0
    conflict = cluster["a"].done[queued]
    assert isinstance(conflict, ConflictError)
    assert conflict.facts["version"] == version(cluster.get())


def test_late_put_that_a_later_put_has_replaced_overtakes_no_others() -> None:
    cluster = Cluster()
    first = cluster.put(1)
    number = cluster.begin_slow_put(2)
    cluster.swap(first, 3)
    cluster.put(4)
    cluster.served.clear()

    cluster.deliver()

    unseen = cluster["d"].done[number]
    assert isinstance(unseen, int)
    assert cluster.count(PaxosPrepare) == 0
    assert first < unseen < version(cluster.get())
    assert isinstance(cluster.swap(unseen, 5), ConflictError)
    assert value(cluster.get()) == 4


def test_late_put_is_uncertain_once_the_evidence_may_have_been_purged() -> None:
    cluster = Cluster()
    number = cluster.begin_slow_put(2)
    cluster.deliver(lambda sender, ask: ask.owner.node_id == "a")
    cluster["e"].put(None, clocks=False)
    cluster.deliver(not_from("d"))
    for name in "abc":
        node = cluster[name]
        deleted = version_of(node.core.local_entry(node.slot, NAME))
        node.core.replica.store.purge(node.slot, [(NAME, deleted)])
    cluster.swap(0, 3)

    cluster.settle()

    assert isinstance(cluster["d"].done[number], UncertainError)
    assert value(cluster.get()) == 3


def evict(node: Harness) -> None:
    store = node.core.replica.store
    entry = store.get(node.slot, NAME, 0)
    assert entry is not None
    store.apply(node.slot, NAME, to_tombstone(entry))


@pytest.mark.parametrize("how", ["expiry", "eviction"])
def test_value_that_was_seen_to_vanish_gets_no_successor(how: str) -> None:
    cluster = Cluster()
    first = cluster.put(1, ttl_ms=100) if how == "expiry" else cluster.put(1, flags=EVICTABLE)
    cluster["a"].write_if(first, encode(2))
    cluster["a"].wait(0.06)
    cluster.deliver(lambda sender, ask: isinstance(ask.request, PaxosPrepare))
    for name in "bcde":
        cluster[name].wait(0.11)
    if how == "eviction":
        evict(cluster["b"])
        evict(cluster["c"])

    # The coordinator has accepted the successor, but is cut off for a while.
    number = cluster["e"].get()
    cluster.settle(lambda sender, ask: "a" not in (sender, ask.owner.node_id))
    assert value(cluster["e"].done[number]) is None
    cluster.settle()

    assert value(cluster.get()) is None


def test_update_does_not_extend_a_value_that_has_expired_since_its_read() -> None:
    """Workers read a sole owner's entries in place, so no promise stops them."""
    owner = Harness("a", "a", fast_path=True)
    first = owner.done[owner.put(ttl_ms=100)]
    assert isinstance(first, int)
    owner.begin_update()
    owner.wait(0.11)

    number = owner.write_if(first, left=5000, is_update=True)

    assert isinstance(owner.done[number], ConflictError)


def test_key_is_reported_absent_only_once_a_quorum_has_evicted_it() -> None:
    cluster = Cluster()
    first = cluster.put(1, flags=EVICTABLE)
    evict(cluster["a"])

    assert isinstance(cluster.swap(first, 2), ConflictError)

    number = cluster["e"].get()
    cluster.settle(not_to("a"))
    assert value(cluster["e"].done[number]) is None


def test_creation_is_not_repeated_after_its_key_has_been_deleted() -> None:
    cluster = Cluster()
    number = cluster["a"].write_if(0, encode(1))
    cluster.deliver(lambda sender, ask: isinstance(ask.request, PaxosPrepare))
    cluster.wait(0.01)

    # Another node finds the value at the coordinator and completes the write. A client deletes it.
    other = cluster["b"]
    for members in ("ab", "abc"):
        other.up(members)
        other.core.resolve(other.slot, NAME)
        other.perform()
        cluster.deliver(not_from("a"))
    assert value(other.core.local_entry(other.slot, NAME)) == 1
    cluster["e"].put(None, clocks=False)
    cluster.deliver(not_from("a"))
    cluster.settle()

    assert isinstance(cluster["a"].done[number], UncertainError)
    assert value(cluster.get()) is None
