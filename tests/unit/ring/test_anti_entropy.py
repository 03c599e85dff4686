"""Anti-entropy with scripted responses: filling, comparing, handing over and purging."""

import random
from functools import cache
from typing import Any

import pytest

from microos._base import limits
from microos._base.types import RandomSource
from microos.ring.anti_entropy import (
    EXTRA_SOURCES_WAIT,
    LEAVING_GRACE,
    PURGE_INTERVAL,
    TRANSFER_BURST,
    AntiEntropy,
)
from microos.ring.entry import (
    CONDITIONAL,
    cost_of,
    is_tombstone,
    pack_entry,
    tombstone,
    version_bytes,
    version_of,
)
from microos.ring.messages import (
    CompareDigestsRequest,
    CompareDigestsResponse,
    FetchKeysRequest,
    FetchKeysResponse,
    ListSlotRequest,
    ListSlotResponse,
    OpenPromise,
    PurgeTombstonesRequest,
    ReplicaCode,
    ReplicaResponse,
    RingRequest,
    StoreTombstonesRequest,
)
from microos.ring.promises import Promise
from microos.ring.replica import Replica
from microos.ring.ring import SLOTS, ReplicaOwner, Ring
from microos.ring.slot_transfer import SlotHandover
from microos.ring.store import TOMBSTONE_SHARE, EntryStore
from microos.ring.version_clock import VersionClock
from microos.settings import KvSettings
from tests.unit.ring.log import Log, owner

WALL, START = 1_700_000_000.0, 100.0
WINDOW = 3600.0
RATE = 256 * 1024


@cache
def ring_after(*epochs: str) -> Ring:
    """Return the ring after the given epochs; `.` settles the slots of the preceding one."""
    log = Log()
    for names in epochs:
        if names == ".":
            log.settle()
        else:
            log.propose(names)
    return log.state.ring()


class Harness:
    """A stand-in for the core, which records how anti-entropy uses it."""

    def __init__(self, *epochs: str, me: str = "a", rate: int = RATE) -> None:
        self.now = START
        self.stamps = VersionClock(WALL, START)
        self.random: RandomSource = random.Random(1)
        self.replica = Replica(owner(me), EntryStore(1 << 24), self.stamps)
        self.up = "abcdef"
        self.asks: list[tuple[Any, ReplicaOwner, Any]] = []
        self.handed: list[tuple[bytes, bytes, SlotHandover]] = []
        self.decided: list[bytes] = []
        settings = KvSettings(tombstone_window=WINDOW, transfer_rate=rate)
        self.anti_entropy = AntiEntropy(self, settings, START)
        self.epochs: tuple[str, ...] = ()
        for names in epochs:
            self.change_ring(names)

    def change_ring(self, names: str) -> None:
        self.epochs += (names,)
        self.anti_entropy.ring_changed(self.replica.change_ring(ring_after(*self.epochs)), self.now)

    # The interface for anti-entropy.

    def send_background_request(
        self, transfer: Any, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        self.asks.append((transfer, owner, request))

    def is_up(self, owner: ReplicaOwner) -> bool:
        return owner.node_id in self.up and owner.boot == 1

    def stamp(self) -> int:
        return self.stamps.peek(self.now)

    def hand_over(self, slot: int, name: bytes, entry: bytes, transfer: SlotHandover) -> None:
        self.handed.append((name, entry, transfer))

    def resolve(self, slot: int, name: bytes) -> None:
        self.decided.append(name)

    # Events.

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.anti_entropy.wake(self.now)
        self.anti_entropy.check()

    def respond(self, response: Any, kind: type[RingRequest] | None = None) -> Any:
        """Respond to the first request, optionally of a given type, and return it."""
        at = next(n for n, ask in enumerate(self.asks) if kind is None or type(ask[2]) is kind)
        transfer, asked, request = self.asks.pop(at)
        transfer.on_response(asked, response, self.now)
        self.anti_entropy.check()
        return request

    def kinds(self) -> list[tuple[str, str]]:
        return [(type(request).__name__, asked.node_id) for _, asked, request in self.asks]

    # Entries.

    def version(self, age: float) -> bytes:
        return version_bytes(int((WALL + self.now - START - age) * 1000.0) << 16, 1)

    def keep(self, slot: int, name: bytes, entry: bytes) -> None:
        assert self.replica.store.apply(slot, name, entry)

    def slot(self, *names: str, first: bool = True) -> int:
        """Return a slot with these current owners. With `first`, `names[0]` is its primary."""
        ring = self.replica.ring
        for slot in range(SLOTS):
            row = [o.node_id for o in ring.current(slot)]
            if {*row} == {*names} and (not first or row[0] == names[0]):
                return slot
        raise AssertionError("no such slot")


def value(version: bytes, data: bytes = b"v", *, left: int = 0, flags: int = 0) -> bytes:
    return pack_entry(version, expiry=left, flags=flags, value=data)


def compared(*equal: int, different: tuple[int, ...] = (), unsynced: tuple[int, ...] = ()) -> Any:
    return CompareDigestsResponse(0, 1000, 1, equal, different, unsynced)


# Filling.


def joining() -> tuple[Harness, int]:
    """Return a harness of node d, a next owner of a slot of a, b and c."""
    harness = Harness("abc", "abcd", me="d")
    ring = harness.replica.ring
    row = tuple(map(owner, "abc"))
    slot = next(s for s in range(SLOTS) if ring.current(s) == row and owner("d") in ring.next(s))
    # The tests look at only one slot of d.
    harness.anti_entropy._fills = {slot: harness.anti_entropy._fills[slot]}
    return harness, slot


def test_fill_ends_after_enough_sources_and_a_wait_for_the_others() -> None:
    harness, slot = joining()
    harness.wait(0.0)
    assert harness.kinds() == [
        ("CompareDigestsRequest", "a"),
        ("CompareDigestsRequest", "b"),
        ("CompareDigestsRequest", "c"),
    ]
    harness.respond(compared(slot))
    harness.respond(compared(slot))
    assert not harness.replica.is_in_sync(slot)

    harness.wait(EXTRA_SOURCES_WAIT - 0.1)
    assert not harness.replica.is_in_sync(slot)
    harness.wait(0.2)

    assert harness.replica.is_in_sync(slot)


def test_fill_does_not_wait_for_extra_sources_that_are_down() -> None:
    harness, slot = joining()
    harness.up = "abd"
    harness.wait(0.0)
    assert harness.kinds() == [("CompareDigestsRequest", "a"), ("CompareDigestsRequest", "b")]

    harness.respond(compared(slot))
    assert not harness.replica.is_in_sync(slot)
    harness.respond(compared(slot))

    assert harness.replica.is_in_sync(slot)


def test_out_of_sync_replica_is_not_a_source() -> None:
    harness, slot = joining()
    harness.up = "abd"
    harness.wait(0.0)
    harness.respond(compared(slot))
    harness.respond(compared(slot, unsynced=(slot,)))

    harness.wait(EXTRA_SOURCES_WAIT + 1.0)

    assert not harness.replica.is_in_sync(slot)


def test_source_with_an_older_ring_does_not_count() -> None:
    harness, slot = joining()
    harness.up = "abd"
    harness.wait(0.0)
    harness.respond(compared(slot))
    harness.respond(CompareDigestsResponse(0, 1, 1, (slot,)))

    assert not harness.replica.is_in_sync(slot)
    harness.wait(0.2)
    assert harness.kinds()[-1] == ("CompareDigestsRequest", "b")


def test_differing_slot_is_listed_fetched_and_counted() -> None:
    harness, slot = joining()
    harness.up = "abd"
    harness.wait(0.0)
    names = tuple((b"b\0%d" % n, harness.version(1.0)) for n in range(3))
    harness.keep(slot, *map(bytes, (names[0][0], value(names[0][1]))))

    harness.respond(compared(different=(slot,)))
    assert isinstance(
        harness.respond(ListSlotResponse(0, 1000, 1, False, names, True), ListSlotRequest),
        ListSlotRequest,
    )
    request = harness.respond(
        FetchKeysResponse(0, 1000, 1, tuple((name, value(version)) for name, version in names[1:])),
        FetchKeysRequest,
    )
    harness.respond(compared(slot), CompareDigestsRequest)

    assert request.names == (names[1][0], names[2][0])
    assert len(harness.replica.store) == 3
    assert harness.anti_entropy.bytes_pulled == sum(len(n) + 25 for n, _ in names[1:])
    assert harness.replica.is_in_sync(slot)


def listing(*promises: OpenPromise, names: tuple[tuple[bytes, bytes], ...] = ()) -> Any:
    return ListSlotResponse(0, 1000, 1, False, names, True, b"", promises)


def test_fill_inherits_the_promises_of_a_source_with_equal_entries() -> None:
    harness, slot = joining()
    harness.up = "abd"
    harness.wait(0.0)
    ballot = harness.version(1.0)

    harness.respond(CompareDigestsResponse(0, 1000, 1, (slot,), promising=(slot,)))
    harness.respond(compared(slot))
    harness.respond(listing(OpenPromise(b"b\0k", ballot, False)))

    assert harness.replica.is_in_sync(slot)
    rejection = harness.replica.vote(slot, b"b\0k", value(harness.version(2.0)), harness.now)
    assert rejection is not None
    assert rejection.code == ReplicaCode.REJECTED


@pytest.mark.parametrize("first", ["entry", "promise"])
def test_fill_doubts_an_entry_that_a_source_would_refuse(first: str) -> None:
    harness, slot = joining()
    harness.up = "abd"
    put, ballot = value(harness.version(3.0)), harness.version(2.0)
    has_entry = "a" if first == "entry" else "b"

    for _ in range(3):
        harness.wait(0.2)
        while harness.asks:
            _, source, request = harness.asks[0]
            if isinstance(request, CompareDigestsRequest):
                harness.respond(compared(different=(slot,)))
            elif isinstance(request, FetchKeysRequest):
                harness.respond(FetchKeysResponse(0, 1000, 1, ((b"b\0k", put),)))
            elif source == owner(has_entry):
                harness.respond(listing(names=((b"b\0k", version_of(put)),)))
            else:
                harness.respond(listing(OpenPromise(b"b\0k", ballot, False)))

    assert harness.replica.is_in_sync(slot)
    assert harness.replica.store.get(slot, b"b\0k", 0) == put
    assert harness.replica.promises.is_in_doubt(slot, b"b\0k", put)
    harness.wait(PURGE_INTERVAL)
    assert harness.decided


def test_fill_is_not_held_up_if_one_ballot_after_another_writes_nothing() -> None:
    harness, slot = joining()
    harness.up = "abd"
    held = value(harness.version(3.0))

    for _ in range(3):  # A client polls a lock that is held.
        ballot = harness.version(0.0)
        harness.replica.promises.make(slot, b"b\0k", Promise(ballot, is_perishable=False))
        harness.wait(0.2)
        while harness.asks:
            _, _, request = harness.asks[0]
            if isinstance(request, CompareDigestsRequest):
                harness.respond(compared(different=(slot,)))
            elif isinstance(request, FetchKeysRequest):
                harness.respond(FetchKeysResponse(0, 1000, 1, ((b"b\0k", held),)))
            else:
                harness.respond(listing(names=((b"b\0k", version_of(held)),)))

    assert harness.replica.is_in_sync(slot)
    assert not harness.replica.promises.is_in_doubt(slot, b"b\0k", held)


def rejoining() -> tuple[Harness, int]:
    """Return a harness for node d, a next owner of a slot of which it still has a stale replica."""
    harness = Harness("abcd", "abc", ".", me="d")
    for name, age in ((b"b\0gone", 50.0), (b"b\0old", 40.0), (b"b\0young", 1.0)):
        for each in range(SLOTS):
            harness.keep(each, name, value(harness.version(age)))
    harness.change_ring("abcd")
    row = tuple(map(owner, "abc"))
    ring = harness.replica.ring
    slot = next(s for s in range(SLOTS) if ring.current(s) == row and owner("d") in ring.next(s))
    harness.anti_entropy._fills = {slot: harness.anti_entropy._fills[slot]}
    harness.up = "abd"
    harness.asks.clear()
    harness.wait(0.0)
    return harness, slot


@pytest.mark.guarantee("partitions-at-consistency-level-one", "Tombstones")
def test_fill_drops_entries_up_to_the_gc_watermark_that_no_source_has() -> None:
    harness, slot = rejoining()
    owner_versions = ((b"b\0old", harness.version(40.0)),)
    gc_watermark = harness.version(10.0)

    for _ in range(2):
        harness.respond(compared(different=(slot,)), CompareDigestsRequest)
        harness.respond(
            ListSlotResponse(0, 1000, 1, False, owner_versions, True, gc_watermark), ListSlotRequest
        )

    assert harness.replica.is_in_sync(slot)
    assert [name for name, _ in harness.replica.store.entries(slot)] == [b"b\0old", b"b\0young"]
    assert harness.replica.store.gc_watermark(slot) == gc_watermark


def test_source_with_a_higher_gc_watermark_restarts_the_fill() -> None:
    harness, slot = rejoining()
    everything = tuple((n, version_of(e)) for n, e in harness.replica.store.entries(slot))
    higher = harness.version(10.0)

    harness.respond(compared(different=(slot,)), CompareDigestsRequest)
    harness.respond(ListSlotResponse(0, 1000, 1, False, everything, True), ListSlotRequest)
    harness.respond(compared(different=(slot,)), CompareDigestsRequest)
    harness.respond(
        ListSlotResponse(0, 1000, 1, False, everything[1:], True, higher), ListSlotRequest
    )
    assert not harness.replica.is_in_sync(slot)

    harness.wait(0.2)
    harness.respond(compared(different=(slot,)), CompareDigestsRequest)
    harness.respond(ListSlotResponse(0, 1000, 1, False, everything, True), ListSlotRequest)
    assert harness.replica.is_in_sync(slot)
    assert len(harness.replica.store.names(slot, b"", 9)) == 3


def test_fill_keeps_entries_that_are_written_again_during_it() -> None:
    harness, slot = rejoining()
    gc_watermark = harness.version(10.0)
    harness.respond(compared(different=(slot,)), CompareDigestsRequest)
    harness.respond(ListSlotResponse(0, 1000, 1, False, (), True, gc_watermark), ListSlotRequest)

    harness.keep(slot, b"b\0gone", value(harness.version(0.0)))
    harness.respond(compared(different=(slot,)), CompareDigestsRequest)
    harness.respond(ListSlotResponse(0, 1000, 1, False, (), True, gc_watermark), ListSlotRequest)

    assert harness.replica.is_in_sync(slot)
    assert [name for name, _ in harness.replica.store.entries(slot)] == [b"b\0gone", b"b\0young"]


def test_fill_drops_nothing_if_a_source_has_equal_entries() -> None:
    harness, slot = rejoining()
    harness.replica.store.raise_gc_watermark(slot, harness.version(0.0))
    harness.anti_entropy._fills[slot].unconfirmed = harness.anti_entropy._unconfirmed_names(slot)
    assert len(harness.anti_entropy._fills[slot].unconfirmed) == 3

    harness.respond(compared(slot))
    harness.respond(compared(slot))

    assert harness.replica.is_in_sync(slot)
    assert len(harness.replica.store.names(slot, b"", 9)) == 3


def pulled(code: int, *, watermark_rises: bool = False, has_tombstone: bool = False) -> list[bytes]:
    """Return the live keys on node a after it has pulled an old and a recent entry from b."""
    harness = Harness("abc")
    slot = harness.slot("a", "b", "c", first=False)
    harness.replica.store.raise_gc_watermark(slot, harness.version(60.0))
    if has_tombstone:
        harness.replica.store.apply(slot, b"b\0old", tombstone(harness.version(80.0)))
    names = (b"b\0old", harness.version(70.0)), (b"b\0young", harness.version(1.0))
    harness.anti_entropy.pull_different(owner("b"), [slot])
    harness.respond(ListSlotResponse(code, 1000, 1, False, names, True), ListSlotRequest)
    if watermark_rises:
        harness.replica.store.raise_gc_watermark(slot, harness.version(50.0))
    harness.respond(
        FetchKeysResponse(0, 1000, 1, tuple((n, value(v)) for n, v in names)), FetchKeysRequest
    )
    return harness.replica.store.scan(b"", b"", 9)


def test_in_sync_replica_pulls_old_entries_only_from_an_in_sync_replica() -> None:
    assert pulled(ReplicaCode.OK) == [b"b\0old", b"b\0young"]
    assert pulled(ReplicaCode.UNSYNCED) == [b"b\0young"]


def test_an_even_older_tombstone_lets_in_no_old_entry_from_an_unsynced_replica() -> None:
    assert pulled(ReplicaCode.OK, has_tombstone=True) == [b"b\0old", b"b\0young"]
    assert pulled(ReplicaCode.UNSYNCED, has_tombstone=True) == [b"b\0young"]


def test_voting_replica_pulls_no_old_entry_from_an_unsynced_replica() -> None:
    harness = Harness("abc")
    harness.change_ring("abcd")
    ring, me = harness.replica.ring, owner("a")
    slot = next(s for s in range(SLOTS) if len(ring.replica_sets[s]) == 2 and me in ring.next(s))
    harness.anti_entropy._fills = {slot: harness.anti_entropy._fills[slot]}
    harness.replica.store.raise_gc_watermark(slot, harness.version(60.0))
    harness.wait(0.0)

    harness.respond(compared(different=(slot,), unsynced=(slot,)), CompareDigestsRequest)
    old = (b"b\0old", harness.version(70.0))
    harness.respond(
        ListSlotResponse(ReplicaCode.UNSYNCED, 1000, 1, False, (old,), True), ListSlotRequest
    )
    harness.respond(FetchKeysResponse(0, 1000, 1, ((old[0], value(old[1])),)), FetchKeysRequest)

    assert harness.replica.store.names(slot, b"", 9) == []


def test_response_from_before_a_purge_restores_no_deleted_key() -> None:
    assert pulled(ReplicaCode.OK, watermark_rises=True) == [b"b\0young"]


@pytest.mark.parametrize("lost", ["compare", "list", "fetch"])
def test_request_without_a_response_is_retried(lost: str) -> None:
    harness, slot = joining()
    harness.up = "ad"
    harness.wait(0.0)
    listing = ListSlotResponse(0, 1000, 1, False, ((b"b\0k", harness.version(1.0)),), True)
    if lost != "compare":
        harness.respond(compared(different=(slot,)))
        if lost == "fetch":
            harness.respond(listing)

    harness.respond(None)

    assert (harness.asks, harness.anti_entropy._busy_slots, harness.anti_entropy._comparing) == (
        [],
        {},
        {},
    )
    harness.wait(0.2)
    assert harness.kinds() == [("CompareDigestsRequest", "a")]


def test_conditional_entry_below_a_promise_is_decided_by_a_ballot() -> None:
    harness = Harness("abc")
    slot = harness.slot("a", "b", "c", first=False)
    harness.replica.promises.make(slot, b"b\0k", Promise(harness.version(2.0), False))
    version = harness.version(3.0)
    harness.anti_entropy.pull_different(owner("b"), [slot])

    harness.respond(ListSlotResponse(0, 1000, 1, False, ((b"b\0k", version),), True))
    harness.respond(FetchKeysResponse(0, 1000, 1, ((b"b\0k", value(version, flags=CONDITIONAL)),)))

    assert harness.decided == [b"b\0k"]
    assert len(harness.replica.store) == 0


# The transfer rate.


def test_pages_are_fetched_no_faster_than_the_transfer_rate() -> None:
    harness = Harness("abc", rate=RATE)
    slots = [s for s in range(SLOTS) if owner("a") in harness.replica.ring.current(s)][:8]
    page = limits.KV_PAGE_BYTES
    harness.anti_entropy.pull_different(owner("b"), slots)
    came: list[tuple[float, int]] = []
    count = dict.fromkeys(slots, 0)
    while harness.asks or harness.anti_entropy._throttled:
        if not harness.asks:
            harness.wait(max(0.0, harness.anti_entropy.deadline - harness.now))
            continue
        request = harness.asks[0][2]
        names = tuple((b"b\0%d" % n, harness.version(1.0)) for n in range(10))
        if isinstance(request, ListSlotRequest):
            harness.respond(ListSlotResponse(0, 1000, 1, False, names, True))
        elif isinstance(request, FetchKeysRequest):
            count[request.slot] += 1
            name = request.names[0]
            came.append((harness.now, page))
            harness.respond(
                FetchKeysResponse(
                    0, 1000, 1, ((name, value(harness.version(0.0), bytes(page - 27))),)
                )
            )
        else:
            harness.respond(None)

    assert set(count.values()) == {10}
    assert harness.anti_entropy.bytes_pulled == 80 * page
    for first in range(len(came)):
        for last in range(first, len(came)):
            size = sum(size for _, size in came[first : last + 1])
            span = came[last][0] - came[first][0]
            assert size <= RATE * (span + TRANSFER_BURST) + page
    # The transfer uses nearly the whole rate.
    assert harness.now - START <= 80 * page / RATE + 1.0


# Comparing.


def test_replicas_are_compared_with_each_owner_in_turn() -> None:
    harness = Harness("abcd")

    seen = []
    for _ in range(6):
        harness.wait(7.0)
        seen += [asked.node_id for _, asked, _ in harness.asks]
        harness.respond(compared())

    assert seen == ["b", "c", "d", "b", "c", "d"]


def test_no_second_comparison_before_the_first_completes() -> None:
    harness = Harness("ab")
    harness.wait(7.0)
    harness.wait(7.0)

    assert harness.kinds() == [("CompareDigestsRequest", "b")]


# Handing over.


def leaving() -> tuple[Harness, int]:
    """Return a harness for node a, and a slot that it still stores but no longer owns."""
    harness = Harness("abcd")
    slot = harness.slot("a", "b", "c", first=False)
    for name, entry in (
        (b"b\0young", value(harness.version(1.0))),
        (b"b\0theirs", value(harness.version(2.0))),
        (b"b\0old", value(harness.version(60.0))),
        (b"b\0atomic", value(harness.version(1.0), flags=CONDITIONAL)),
        (b"b\0deleted", tombstone(harness.version(1.0))),
        (b"b\0ending", value(harness.version(1.0), left=int(harness.now * 1000.0) + 5000)),
    ):
        harness.keep(slot, name, entry)
    harness.change_ring("bcd")
    harness.change_ring(".")
    return harness, slot


def handover_started() -> tuple[Harness, int]:
    harness, slot = leaving()
    harness.asks.clear()
    harness.wait(10.1)
    harness.asks = [ask for ask in harness.asks if isinstance(ask[2], ListSlotRequest)]
    owner_versions = ((b"b\0theirs", version_bytes((1 << 62), 1)),)
    harness.respond(
        ListSlotResponse(0, 1000, 1, False, owner_versions, True, harness.version(50.0))
    )
    return harness, slot


def test_unowned_slot_is_handed_over_after_a_grace_period() -> None:
    harness, slot = leaving()
    harness.asks.clear()
    harness.wait(9.9)
    assert not [ask for ask in harness.asks if isinstance(ask[2], ListSlotRequest)]

    harness.wait(0.2)

    [(_, asked, request)] = [ask for ask in harness.asks if isinstance(ask[2], ListSlotRequest)]
    assert request.slot == slot
    assert asked in harness.replica.ring.current(slot)


def test_hand_over_sends_only_newer_plain_entries_above_the_gc_watermark() -> None:
    """Other keys may have been deleted since, and conditional writes are already on a quorum."""
    harness, slot = handover_started()

    assert sorted(name for name, _, _ in harness.handed) == [
        b"b\0deleted",
        b"b\0ending",
        b"b\0young",
    ]
    assert slot in harness.replica.store.slots()
    for _, _, transfer in harness.handed:
        transfer.entry_written(True, harness.now)
    assert harness.replica.store.slots() == ()
    assert harness.anti_entropy.foreign == 0


def test_hand_over_remembers_no_names_that_only_the_owner_has() -> None:
    harness, _ = leaving()
    harness.asks.clear()
    harness.wait(10.1)
    for page in range(3):
        name = b"b\0theirs %d" % page
        harness.respond(
            ListSlotResponse(0, 1000, 1, False, ((name, version_bytes(1, 1)),), False),
            ListSlotRequest,
        )

    [(transfer, _, _)] = [ask for ask in harness.asks if isinstance(ask[2], ListSlotRequest)]
    assert isinstance(transfer, SlotHandover)
    assert transfer._owner_versions == {}


def test_expired_entry_is_handed_over_as_a_tombstone() -> None:
    harness, _ = leaving()
    harness.now += 6.0
    harness.asks.clear()
    harness.wait(4.2)
    harness.respond(ListSlotResponse(0, 1000, 1, False, (), True), ListSlotRequest)

    [ending] = [entry for name, entry, _ in harness.handed if name == b"b\0ending"]
    assert is_tombstone(ending)


def test_failed_hand_over_keeps_the_slot_and_is_retried() -> None:
    harness, slot = handover_started()
    for n, (_, _, transfer) in enumerate(harness.handed):
        transfer.entry_written(n > 0, harness.now)
    assert slot in harness.replica.store.slots()

    harness.asks.clear()
    harness.wait(10.1)
    harness.respond(ListSlotResponse(0, 1000, 1, equal=True), ListSlotRequest)

    assert harness.replica.store.slots() == ()


def test_no_hand_over_to_an_owner_whose_replica_is_out_of_sync() -> None:
    harness, slot = leaving()
    harness.asks.clear()
    harness.wait(10.1)

    harness.respond(ListSlotResponse(ReplicaCode.UNSYNCED, 1000, 1, equal=True), ListSlotRequest)

    assert harness.handed == []
    assert slot in harness.replica.store.slots()


def test_leaving_node_hands_over_without_the_usual_grace_period() -> None:
    harness, _ = leaving()
    harness.asks.clear()

    harness.anti_entropy.shorten_grace(harness.now)
    assert harness.anti_entropy.deadline <= harness.now + LEAVING_GRACE
    harness.wait(LEAVING_GRACE)

    assert [kind for kind, _ in harness.kinds()] == ["ListSlotRequest"]


# Purging.


def with_tombstones(
    ages: dict[bytes, float], me: str = "a", *, memory: int = 1 << 24
) -> tuple[Harness, int]:
    harness = Harness("abc", me=me)
    harness.replica.store.size_max = memory
    slot = harness.slot("a", "b", "c")
    for name, age in ages.items():
        harness.keep(slot, name, tombstone(harness.version(age)))
    harness.keep(slot, b"b\0value", value(harness.version(2 * WINDOW)))
    harness.anti_entropy._compare_at = 1e9
    return harness, slot


def test_old_tombstones_are_purged_when_every_owner_has_them() -> None:
    harness, slot = with_tombstones({b"b\0old": WINDOW, b"b\0young": 10.0})
    harness.wait(PURGE_INTERVAL)
    assert sorted(harness.kinds()) == [
        ("StoreTombstonesRequest", "b"),
        ("StoreTombstonesRequest", "c"),
    ]
    assert sum(harness.replica.store.tombstones.values()) == 2

    request = harness.respond(ReplicaResponse(0, 1000, 1))
    assert [name for name, _ in request.entries] == [b"b\0old"]
    assert sum(harness.replica.store.tombstones.values()) == 2
    harness.respond(ReplicaResponse(0, 1000, 1))

    assert harness.replica.store.get(slot, b"b\0old", 0) is None
    assert sum(harness.replica.store.tombstones.values()) == 1
    assert {kind for kind, _ in harness.kinds()} == {"PurgeTombstonesRequest"}
    purge = harness.respond(None)
    assert isinstance(purge, PurgeTombstonesRequest)
    assert purge.names == ((b"b\0old", request.entries[0][1][:16]),)


@pytest.mark.guarantee("partitions-at-consistency-level-one", "Tombstones")
def test_tombstones_that_take_more_than_their_share_are_purged_early() -> None:
    ages = {b"b\0%d" % n: 11.0 for n in range(10)} | {b"b\0young": 9.0}
    size = sum(cost_of(name, tombstone(bytes(16))) for name in ages)

    roomy, _ = with_tombstones(ages, memory=size * TOMBSTONE_SHARE)
    roomy.wait(PURGE_INTERVAL)
    assert roomy.asks == []

    tight, _ = with_tombstones(ages, memory=size * TOMBSTONE_SHARE - 1)
    tight.wait(PURGE_INTERVAL)
    assert sorted(tight.kinds()) == [
        ("StoreTombstonesRequest", "b"),
        ("StoreTombstonesRequest", "c"),
    ]
    assert len(tight.asks[0][2].entries) == 10


@pytest.mark.parametrize("code", [None, *(1 << bit for bit in range(7))])
def test_tombstone_that_an_owner_may_lack_is_kept(code: int | None) -> None:
    harness, _ = with_tombstones({b"b\0old": WINDOW})
    harness.wait(PURGE_INTERVAL)

    harness.respond(ReplicaResponse(0, 1000, 1))
    harness.respond(None if code is None else ReplicaResponse(code, 1000, 1))

    assert sum(harness.replica.store.tombstones.values()) == 1
    assert harness.asks == []
    # The purge is retried.
    harness.wait(PURGE_INTERVAL)
    assert [kind for kind, _ in harness.kinds()] == [
        "StoreTombstonesRequest",
        "StoreTombstonesRequest",
    ]


def test_no_purge_while_an_owner_is_down_or_owners_change() -> None:
    harness, slot = with_tombstones({b"b\0old": WINDOW})
    harness.up = "ab"
    harness.wait(PURGE_INTERVAL)
    assert harness.asks == []

    harness.up = "abcd"
    harness.wait(PURGE_INTERVAL)
    harness.change_ring("abcd")
    assert len(harness.replica.ring.replica_sets[slot]) == 2
    for _ in "bc":
        harness.respond(ReplicaResponse(0, 1000, 1), StoreTombstonesRequest)
    assert sum(harness.replica.store.tombstones.values()) == 1
    assert PurgeTombstonesRequest not in [type(request) for _, _, request in harness.asks]


def test_another_owner_purges_only_if_it_runs_short_of_memory() -> None:
    ages = {b"b\0old": WINDOW}
    size = cost_of(b"b\0old", tombstone(bytes(16)))

    roomy, _ = with_tombstones(ages, me="b", memory=size * TOMBSTONE_SHARE // 2)
    roomy.wait(PURGE_INTERVAL)
    assert roomy.asks == []

    tight, _ = with_tombstones(ages, me="b", memory=size * TOMBSTONE_SHARE // 3)
    tight.wait(PURGE_INTERVAL)
    assert sorted(tight.kinds()) == [
        ("StoreTombstonesRequest", "a"),
        ("StoreTombstonesRequest", "c"),
    ]


def test_purge_keeps_a_version_written_during_it() -> None:
    harness, slot = with_tombstones({b"b\0old": WINDOW})
    harness.wait(PURGE_INTERVAL)
    newer = value(harness.version(0.0))
    harness.keep(slot, b"b\0old", newer)

    for _ in range(2):
        harness.respond(ReplicaResponse(0, 1000, 1))

    kept = harness.replica.store.get(slot, b"b\0old", 0)
    assert version_of(kept) == version_of(newer)
