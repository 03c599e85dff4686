"""The store, checked against a plain dictionary: sizes, digests, expiry and tombstones."""

from math import inf

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from microos.ring.entry import (
    CONDITIONAL,
    ENTRY_OVERHEAD,
    EVICTABLE,
    NO_VERSION,
    cost_of,
    expire_if_due,
    expiry_of,
    is_newer,
    is_tombstone,
    name_of,
    pack_entry,
    tombstone,
    version_bytes,
    version_of,
)
from microos.ring.store import TOMBSTONE_SHARE, EntryStore

slots = st.integers(0, 2)
names = st.sampled_from([b"b\0k%d" % n for n in range(4)])
moments = st.integers(0, 50)


def value(stamp: int, data: bytes = b"v", *, end: int = 0, flags: int = 0) -> bytes:
    return pack_entry(version_bytes(stamp, 1), expiry=end, flags=flags, value=data)


class StoreStateMachine(RuleBasedStateMachine):
    """The store and a dictionary with the same contents."""

    def __init__(self) -> None:
        super().__init__()
        self.store = EntryStore(1 << 20)
        self.kept: dict[tuple[int, bytes], bytes] = {}
        self.gc_watermarks = dict.fromkeys(range(3), NO_VERSION)
        self.now = 0

    @rule(slot=slots, name=names, stamp=st.integers(1, 20), left=moments, dead=st.booleans())
    def apply(self, slot: int, name: bytes, stamp: int, left: int, dead: bool) -> None:
        end = 0 if left == 0 else (self.now // 10 + left) * 10
        entry = tombstone(version_bytes(stamp, 1)) if dead else value(stamp, end=end)
        before = self.kept.get((slot, name))

        took = self.store.apply(slot, name, entry)

        assert took == is_newer(entry, before)
        if took:
            self.kept[slot, name] = entry

    @rule(after=st.just(b"") | names, count=st.integers(1, 20))
    def scan(self, after: bytes, count: int) -> None:
        values = sorted(name for (_, name), entry in self.kept.items() if not is_tombstone(entry))
        expected = [name for name in values if name > after]

        assert self.store.scan(b"b\0", after, count) == expected[:count]
        assert self.store.scan(b"c\0", after, count) == []

    @rule(passed=st.integers(0, 300))
    def expire(self, passed: int) -> None:
        self.now += passed
        over = {at: e for at, e in self.kept.items() if expiry_of(e) and expiry_of(e) <= self.now}

        count = self.store.expire(self.now / 1000.0)

        # At most one tick late, and never early.
        assert count <= len(over)
        for at, entry in over.items():
            self.kept[at] = expire_if_due(entry, self.now)

    @rule(slot=slots, name=names, stamp=st.integers(1, 20))
    def purge(self, slot: int, name: bytes, stamp: int) -> None:
        version = version_bytes(stamp, 1)
        self.store.expire(self.now / 1000.0 + 0.01)
        for at, kept in list(self.kept.items()):
            self.kept[at] = expire_if_due(kept, self.now + 10)
        entry = self.kept.get((slot, name))

        self.store.purge(slot, [(name, version)])

        self.gc_watermarks[slot] = max(self.gc_watermarks[slot], version)
        if entry is not None and is_tombstone(entry) and version_of(entry) == version:
            del self.kept[slot, name]

    @rule(slot=slots)
    def drop(self, slot: int) -> None:
        self.store.drop(slot)
        self.kept = {at: entry for at, entry in self.kept.items() if at[0] != slot}

    @invariant()
    def equals_the_dictionary(self) -> None:
        store = self.store
        store.check()
        assert len(store) == len(self.kept)
        assert {*store.slots()} == {slot for slot, _ in self.kept}
        assert {slot: store.gc_watermark(slot) for slot in range(3)} == self.gc_watermarks
        for (slot, name), entry in self.kept.items():
            assert store.get(slot, name, self.now) == expire_if_due(entry, self.now)
        for slot in range(3):
            mine = sorted(name for at, name in self.kept if at == slot)
            assert [name for name, _ in store.entries(slot)] == mine
            assert store.names(slot, b"", 100) == mine
            assert store.names(slot, b"b\0k1", 2) == [name for name in mine if name > b"b\0k1"][:2]
        assert store.get(7, b"b\0k1", self.now) is None
        ends = [expiry_of(entry) for entry in self.kept.values() if expiry_of(entry)]
        if ends:
            assert min(ends) / 1000.0 <= store.deadline <= min(ends) / 1000.0 + 0.0101
        else:
            assert store.deadline == inf


TestStoreStateMachine = StoreStateMachine.TestCase
TestStoreStateMachine.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


@given(st.permutations(range(6)))
def test_equal_replicas_have_equal_digests_in_any_order(order: list[int]) -> None:
    one, other = EntryStore(1 << 20), EntryStore(1 << 20)
    entries = [(b"b\0k%d" % (n // 2), value(n + 1, b"%d" % n)) for n in range(6)]
    for name, entry in entries:
        one.apply(1, name, entry)
    for n in order:
        other.apply(1, *entries[n])

    assert one.digest(1) == other.digest(1) != 0
    assert one.digest(2) == 0


def test_digest_depends_on_name_and_version() -> None:
    digests = set()
    for name in (b"b\0a", b"b\0b"):
        for stamp in (1, 2):
            store = EntryStore(1 << 20)
            store.apply(0, name, value(stamp))
            digests.add(store.digest(0))

    assert len(digests) == 4


def test_expiry_changes_no_digest() -> None:
    store = EntryStore(1 << 20)
    store.apply(0, b"b\0a", value(1, end=500))
    before = store.digest(0)

    assert store.expire(0.5) == 1

    assert store.digest(0) == before
    assert sum(store.tombstones.values()) == 1


@pytest.mark.parametrize("tick", [803, 811, 1606, 3201])
def test_expiry_at_an_inexact_float_happens_once(tick: int) -> None:
    """8.03 * 1000 is 8029.999…: an entry that is due must not be scheduled again."""
    store = EntryStore(1 << 20)
    store.apply(0, b"b\0a", value(1, end=tick * 10))

    assert store.expire(store.deadline) == 1
    assert store.deadline == inf


def test_expired_conditional_value_stays_conditional() -> None:
    store = EntryStore(1 << 20)
    store.apply(0, b"b\0a", value(1, end=10, flags=CONDITIONAL))

    store.expire(1.0)

    entry = store.get(0, b"b\0a", 0)
    assert entry == tombstone(version_bytes(1, 1), flags=CONDITIONAL)


def test_full_store_rejects_growth_and_allows_shrinking() -> None:
    name = b"b\0a"
    store = EntryStore(2 * cost_of(name, value(1, bytes(100))))
    store.apply(0, name, value(1, bytes(100)))
    store.apply(0, b"b\0b", value(1, bytes(100)))

    assert not store.has_room(0, b"b\0c", value(1))
    assert not store.has_room(0, name, value(2, bytes(200)))
    assert store.has_room(0, name, value(2, bytes(100)))
    assert store.has_room(0, name, value(2, bytes(10)))
    assert store.has_room(0, name, tombstone(version_bytes(2, 1)))


def test_full_store_has_room_for_deletes_of_keys_it_lacks() -> None:
    cost = cost_of(b"b\0%03d" % 0, tombstone(version_bytes(1, 1)))
    store = EntryStore(10 * TOMBSTONE_SHARE * cost)
    store.apply(0, b"b\0x", value(1, bytes(store.size_max - cost_of(b"b\0x", value(1, b"")))))
    assert not store.has_room(0, b"b\0y", value(1, bytes(200)))

    count = 0
    while store.has_room(0, name := b"b\0%03d" % count, dead := tombstone(version_bytes(1, 1))):
        store.apply(0, name, dead)
        count += 1

    assert 10 <= count <= 11
    assert store.has_room(0, b"b\0x", dead)


def test_memory_pressure_evicts_the_least_recently_used_value() -> None:
    names = [name_of("b", b"%03d" % number) for number in range(30)]
    entry = value(1, bytes(1000), flags=EVICTABLE)
    store = EntryStore(20 * cost_of(names[0], entry))
    kept = name_of("b", b"kept")
    store.apply(0, kept, value(1, bytes(1000)))

    for name in names:
        assert store.make_room(0, name, entry)
        store.apply(0, name, entry)
        store.use(0, names[0], 0)

    left = store.scan(b"b\0", b"", 200)
    assert len(left) > 10
    assert left == [names[0], *names[32 - len(left) :], kept]
    assert store.evicted == 31 - len(left)
    assert store.get(0, names[1], 0) == tombstone(version_bytes(1, 1))
    store.check()


def test_only_the_applications_values_that_cannot_be_evicted_are_its_data() -> None:
    store = EntryStore(1 << 20)
    store.apply(0, name_of("microos.traces", b"a"), value(1, b"", flags=EVICTABLE))
    store.apply(0, name_of("microos.metrics", b"a"), value(1, b""))
    store.apply(0, name_of("cache", b"a"), value(1, b"", flags=EVICTABLE))
    assert not store.has_application_data

    store.apply(0, name_of("sessions", b"a"), value(1, b""))
    assert store.has_application_data

    store.forget(0, name_of("sessions", b"a"))
    store.forget(0, name_of("microos.traces", b"a"))
    assert not store.has_application_data
    store.check()


def test_old_tombstones_are_those_below_a_version() -> None:
    store = EntryStore(1 << 20)
    for n in range(5):
        store.apply(0, b"b\0%d" % n, tombstone(version_bytes(n, 1)))
    store.apply(0, b"b\0v", value(1))

    old = store.old_tombstones(0, version_bytes(3, 0))

    assert old == [(b"b\0%d" % n, version_bytes(n, 1)) for n in range(3)]


def test_replicas_whose_gc_watermarks_differ_have_different_digests() -> None:
    one, other = EntryStore(1 << 20), EntryStore(1 << 20)
    one.purge(0, [(b"b\0k", version_bytes(5, 1))])
    assert one.digest(0) != other.digest(0)

    assert other.raise_gc_watermark(0, one.gc_watermark(0))
    assert one.digest(0) == other.digest(0)
    assert not other.raise_gc_watermark(0, version_bytes(4, 1))


def test_names_of_different_buckets_never_clash() -> None:
    assert name_of("a", b"bc") != name_of("ab", b"c")
    assert name_of("a", b"\0c") != name_of("a", b"c")


@given(st.binary(min_size=2, max_size=600), st.binary(max_size=600))
def test_charge_covers_both_objects(name: bytes, data: bytes) -> None:
    entry = value(1, data)

    assert cost_of(name, entry) >= ENTRY_OVERHEAD + name.__sizeof__() + entry.__sizeof__() - 2


@given(st.integers(1, 10_000_000))
@example(16310)
def test_rounding_to_milliseconds_does_not_delay_expiry(end: int) -> None:
    """16.31 s is 16309.999999999998 ms, so a rescheduled entry would be due again, forever."""
    store, name = EntryStore(1 << 20), name_of("b", b"k")
    store.apply(1, name, pack_entry(version_bytes(5, 1), expiry=end, flags=0, value=b"x"))

    assert store.expire(store.deadline) == 1

    entry = store.get(1, name, 0)
    assert entry is not None
    assert is_tombstone(entry)
    store.check()
