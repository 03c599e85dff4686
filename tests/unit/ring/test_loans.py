"""An owner that has lent out its store never acts as if the writes in place hadn't happened."""

import pytest

from microos import ConflictError
from microos._base.encoding.codec import encode
from microos._base.types import Version
from microos.ring import messages
from microos.ring.change import apply_change
from microos.ring.entry import NO_VERSION, pack_entry, value_of, version_bytes
from microos.ring.increment import CounterValue
from microos.ring.messages import Increment, ReplicaCode
from microos.ring.replica import _HANDLERS, ABSTAINS
from tests.unit.ring.harness import NAME, Harness, entry
from tests.unit.ring.log import owner

CLIENT = owner("c").node_id


class IncrementInPlace:
    """A loan during which a worker has added one to the key."""

    def __init__(self, harness):
        self.harness = harness
        self.has_ended = False
        self.is_touched = True
        self.version = version_bytes(harness.core.stamps.next(harness.now), 1)
        self.store, self.promises = harness.core.replica.lend(self)

    def end(self):
        assert not self.has_ended
        self.has_ended = True
        slot = self.harness.slot
        stored = self.store.get(slot, NAME, 0)
        changed, _ = apply_change(stored, b"", None, Increment(1), self.version, 0)
        self.store.apply(slot, NAME, changed)
        self.promises.close(slot, NAME, self.version)

    def may_have_changed(self, name):
        return self.is_touched


@pytest.fixture
def harness():
    harness = Harness("a", "a", fast_path=True)
    harness.put(encode(1))
    return harness


def serve(harness, kind, *fields):
    core = harness.core
    request = kind(core.me.boot, core.ring.revision, core.stamp(), *fields)
    return core.serve(request, CLIENT, harness.now, handle=1)


def stored_value(harness):
    return value_of(harness.core.replica.store.get(harness.slot, NAME, 0))


@pytest.mark.parametrize("kind", _HANDLERS)
def test_every_request_to_a_replica_ends_the_loan(harness, kind):
    slot = harness.slot
    put = entry(1)
    fields = {
        messages.KeyReadRequest: (slot, NAME),
        messages.MultiReadRequest: (((slot, NAME),),),
        messages.MultiWriteRequest: (((slot, NAME, put),),),
        messages.KeyWriteRequest: (slot, NAME, put),
        messages.GuessedWriteRequest: (slot, NAME, put),
        messages.PaxosPrepare: (slot, NAME, version_bytes(1, 1)),
        messages.PaxosAccept: (slot, NAME, put),
        messages.CompareDigestsRequest: (((slot, 0),),),
        messages.ListSlotRequest: (slot, 0),
        messages.ScanKeysRequest: (b"", b""),
        messages.FetchKeysRequest: (slot, (NAME,)),
        messages.StoreTombstonesRequest: (slot, ((NAME, put),)),
        messages.PurgeTombstonesRequest: (slot, ()),
    }
    loan = IncrementInPlace(harness)

    serve(harness, kind, *fields[kind])

    assert loan.has_ended


def test_the_owners_own_operations_see_the_writes_in_place(harness):
    core = harness.core
    timing = {"deadline": harness.now + 2.0, "now": harness.now}

    def result_of(number):
        harness.perform()
        return harness.done[number]

    IncrementInPlace(harness)
    assert value_of(result_of(harness.get())) == encode(2)

    IncrementInPlace(harness)
    number = core.increment(harness.slot, NAME, Increment(1), **timing)
    assert result_of(number) == CounterValue(4)

    known = result_of(harness.put(encode(5)))
    IncrementInPlace(harness)
    assert isinstance(result_of(harness.write_if(known)), ConflictError)

    loan = IncrementInPlace(harness)
    core.get_many([(harness.slot, NAME)], consistency_one=True, **timing)
    assert loan.has_ended


def test_a_turn_that_uses_no_entry_leaves_the_loan_alone(harness):
    core = harness.core
    loan = IncrementInPlace(harness)

    assert core.deadline > harness.now
    assert not core.has_effects
    core.wake(harness.now)
    core.take()

    assert not loan.has_ended


def test_other_threads_only_read_live_keys_that_no_worker_has_touched(harness):
    harness.put(encode(1), ttl_ms=1000)
    loan = IncrementInPlace(harness)

    def peek(delay):
        revision = harness.core.ring.revision
        return harness.core.replica.peek(harness.slot, NAME, revision, harness.now + delay)

    assert peek(0.0) is ABSTAINS
    loan.is_touched = False
    assert value_of(peek(0.0)) == encode(1)
    assert peek(2.0) is ABSTAINS  # A paused worker may be about to renew it.
    assert not loan.has_ended


def test_a_delayed_put_does_not_count_as_overwritten_by_an_increment_that_missed_it(harness):
    version = version_bytes(harness.core.stamps.next(harness.now), 1)
    delayed = pack_entry(version, expiry=0, flags=0, value=encode(10))
    IncrementInPlace(harness)

    response = serve(harness, messages.KeyWriteRequest, harness.slot, NAME, delayed)

    assert response.code == ReplicaCode.REJECTED


def test_a_held_update_is_reserved_and_cannot_overwrite_an_increment(harness):
    read = harness.begin_update()
    known = Version(int.from_bytes(harness.done[read][: len(NO_VERSION)]))
    assert harness.core.reserved_names() == {NAME}

    IncrementInPlace(harness)
    write = harness.write_if(known, encode(10), is_update=True)
    harness.wait(1.0)

    assert isinstance(harness.done[write], ConflictError)
    assert stored_value(harness) == encode(2)
    assert not harness.core.reserved_names()


def test_a_bucket_is_reserved_while_any_of_its_keys_is_watched(harness):
    keys = ((harness.slot, NAME), (harness.slot, NAME + b"\0more"))

    serve(harness, messages.WatchKeysRequest, 1, True, keys, ())
    serve(harness, messages.WatchKeysRequest, 1, False, (), (NAME,))
    assert harness.core.reserved_names() == {b"b\0"}

    serve(harness, messages.WatchKeysRequest, 1, False, (), (NAME + b"\0more",))
    assert not harness.core.reserved_names()
