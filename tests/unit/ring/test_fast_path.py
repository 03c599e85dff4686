"""The fast path of reads and writes: requests, results, and the fallback to the slow path."""

from collections.abc import Callable

import pytest

from microos._base import limits
from microos.errors import NoQuorumError, UncertainError
from microos.ring.effects import RingResponseReceived
from microos.ring.entry import (
    CONDITIONAL,
    HEADER_SIZE,
    TOMBSTONE,
    expiry_of,
    head_of,
    is_tombstone,
    to_wire,
    version_of,
    version_to_int,
)
from microos.ring.get import HEDGE_DELAY, UNDECIDED
from microos.ring.messages import (
    KeyReadRequest,
    KeyWriteRequest,
    MultiReadRequest,
    MultiReadResponse,
    MultiWriteRequest,
    MultiWriteResponse,
    ReplicaCode,
    ReplicaResponse,
)
from microos.ring.ring import SLOTS
from tests.unit.ring.harness import NAME, Harness, entry, kinds, non_owner, owner_with
from tests.unit.ring.log import owner


def respond_to_read(harness: Harness, *entries: bytes | None, revision: int | None = None) -> None:
    """Respond to the first read request with these entries."""
    ask = harness.asks.pop(0)
    assert isinstance(ask.request, MultiReadRequest)
    known = harness.core.ring.revision if revision is None else revision
    heads = tuple(head_of(entry) for entry in entries)
    harness.respond_to(
        ask,
        MultiReadResponse(ReplicaCode.OK, known, 1, heads, entries if ask.request.entries else ()),
    )


def respond_to_write(harness: Harness, *codes: int, revision: int | None = None) -> None:
    """Respond to the first write request."""
    ask = harness.asks.pop(0)
    assert isinstance(ask.request, MultiWriteRequest)
    known = harness.core.ring.revision if revision is None else revision
    harness.respond_to(ask, MultiWriteResponse(ReplicaCode.OK, known, 1, bytes(codes)))


# Reads.


def test_reads_stay_in_the_local_region_if_it_has_enough_owners() -> None:
    harness = non_owner()
    near, other, far = (str(each.node_id) for each in harness.order(harness.slot))

    def asked(one: bool) -> set[str]:
        harness.asks.clear()
        for _ in range(6):
            harness.get(one=one)
        return {ask.owner.node_id for ask in harness.asks}

    harness.up("abcd", {"d": "eu/a", near: "eu/b", other: "eu/c", far: "us/a"})
    assert asked(one=False) == asked(one=True) == {near, other}
    harness.up("abcd", {"d": "eu/a", near: "eu/b", other: "us/b", far: "us/a"})
    assert asked(one=True) == {near}
    assert asked(one=False) == {near, other, far}


@pytest.mark.parametrize(
    "data",
    [None, entry(5), entry(5, b"", flags=TOMBSTONE), entry(5, flags=CONDITIONAL)],
    ids=["nothing", "value", "tombstone", "conditional"],
)
def test_read_at_an_owner_completes_when_another_owner_has_the_same_version(
    data: bytes | None,
) -> None:
    harness = owner_with(data)

    number = harness.get()
    [ask] = harness.asks
    assert isinstance(ask.request, MultiReadRequest)
    assert (ask.request.names, ask.request.entries) == (((harness.slot, NAME),), 0)
    respond_to_read(harness, data)

    assert harness.done == {number: data}
    assert harness.core.in_flight == 0


def test_read_at_a_non_owner_asks_one_owner_for_the_entry_and_one_for_its_version() -> None:
    harness = non_owner()

    number = harness.get()
    requests = [ask.request for ask in harness.asks if isinstance(ask.request, MultiReadRequest)]
    assert sorted(request.entries for request in requests) == [0, 1]
    assert len({ask.owner for ask in harness.asks}) == 2
    harness.asks.reverse()  # The order of responses must not matter.
    respond_to_read(harness, entry(5))
    assert harness.done == {}
    respond_to_read(harness, entry(5))

    assert harness.done == {number: entry(5)}


def test_read_at_a_non_owner_at_level_one_asks_one_owner() -> None:
    harness = non_owner()

    number = harness.get(one=True)
    assert kinds(harness) == ["MultiReadRequest"]
    respond_to_read(harness, entry(5))

    assert harness.done == {number: entry(5)}


def test_read_at_level_one_or_at_the_only_owner_sends_no_request() -> None:
    harness, alone = owner_with(entry(5)), owner_with(entry(5), names="a")

    one, lone = harness.get(one=True), alone.get()

    assert harness.done == {one: entry(5)}
    assert alone.done == {lone: entry(5)}
    assert harness.asks == alone.asks == []


def test_many_keys_are_read_with_two_requests_and_undecided_if_replicas_differ() -> None:
    harness = non_owner()
    core, here = harness.core, next(s for s in range(SLOTS) if owner("d") in harness.order(s))
    agreed, newer, missing, long, own = (b"b\0%d" % number for number in range(5))
    names = [(harness.slot, name) for name in (agreed, newer, missing, long)] + [(here, own)]
    core.replica.store.apply(here, own, entry(7))

    number = core.get_many(
        names, consistency_one=False, deadline=harness.now + 2.0, now=harness.now
    )
    harness.perform()
    assert len(harness.asks) == 2
    for ask, version in zip(harness.asks[:], (5, 6), strict=True):
        assert isinstance(ask.request, MultiReadRequest)
        found = {agreed: entry(5), newer: entry(version), missing: None, own: entry(7)}
        entries = [found.get(name, entry(5)) for _, name in ask.request.names]
        sent = entries[: ask.request.entries]
        if long in [name for _, name in ask.request.names[: len(sent)]]:
            sent.pop()  # The page has no room for it.
        heads = tuple(map(head_of, entries))
        harness.respond_to(
            ask, MultiReadResponse(ReplicaCode.OK, core.ring.revision, 1, heads, tuple(sent))
        )

    assert harness.done == {number: [entry(5), UNDECIDED, None, UNDECIDED, entry(7)]}


def test_the_reads_of_one_turn_are_batched_and_the_next_turn_asks_another_owner() -> None:
    harness = owner_with(entry(5))
    core = harness.core
    numbers = [
        core.get(
            harness.slot, NAME, consistency_one=False, deadline=harness.now + 2.0, now=harness.now
        )
        for _ in range(400)
    ]

    harness.perform()

    assert harness.asked == ["c", "c", "c", "c"]
    asked = [ask.request.names for ask in harness.asks if isinstance(ask.request, MultiReadRequest)]
    assert [len(names) for names in asked] == [128, 128, 128, 16]
    for names in asked:
        respond_to_read(harness, *[entry(5)] * len(names))
    assert harness.done == dict.fromkeys(numbers, entry(5))
    harness.get()
    assert harness.asked == ["b"]


def test_reads_beyond_one_page_of_the_response_fall_back() -> None:
    harness = non_owner()
    numbers = [
        harness.core.get(
            harness.slot, NAME, consistency_one=True, deadline=harness.now + 2.0, now=harness.now
        )
        for _ in range(9)
    ]
    harness.perform()

    while harness.asks and isinstance(harness.asks[0].request, MultiReadRequest):
        ask = harness.asks.pop(0)
        assert isinstance(ask.request, MultiReadRequest)
        heads = (head_of(entry(5)),) * len(ask.request.names)
        harness.respond_to(
            ask,
            MultiReadResponse(ReplicaCode.OK, harness.core.ring.revision, 1, heads, (entry(5),)),
        )

    assert harness.done == dict.fromkeys(numbers[:3], entry(5))
    assert kinds(harness) == ["KeyReadRequest"] * 6


# Reasons for a read to fall back.


def has_another_version(harness: Harness) -> None:
    respond_to_read(harness, entry(7))


def has_no_vote(harness: Harness) -> None:
    harness.respond_to(
        harness.asks.pop(0),
        MultiReadResponse(ReplicaCode.OK, harness.core.ring.revision, 1, (b"",)),
    )


def returns_too_few_names(harness: Harness) -> None:
    harness.respond_to(
        harness.asks.pop(0), MultiReadResponse(ReplicaCode.OK, harness.core.ring.revision, 1, ())
    )


def is_another_boot(harness: Harness) -> None:
    harness.respond_to(
        harness.asks.pop(0), ReplicaResponse(ReplicaCode.WRONG_BOOT, harness.core.ring.revision, 1)
    )


def does_not_respond(harness: Harness) -> None:
    harness.silent(harness.asks[0].owner.node_id)


def responds_after_a_local_write(harness: Harness) -> None:
    harness.core.replica.store.apply(harness.slot, NAME, entry(9))
    respond_to_read(harness, entry(5))


def responds_after_the_slot_changed(harness: Harness) -> None:
    revision = harness.core.ring.revision
    harness.propose("abd")
    assert harness.core.ring.positions[harness.slot] > revision
    respond_to_read(harness, entry(5), revision=revision)


@pytest.mark.parametrize(
    "happens",
    [
        has_another_version,
        has_no_vote,
        returns_too_few_names,
        is_another_boot,
        does_not_respond,
        responds_after_a_local_write,
        responds_after_the_slot_changed,
    ],
)
def test_inconclusive_read_falls_back_and_compares_entries(
    happens: Callable[[Harness], None],
) -> None:
    harness = owner_with(entry(5))
    harness.get()

    happens(harness)

    assert harness.done == {}
    assert harness.asks
    assert {*kinds(harness)} <= {"KeyReadRequest", "KeyWriteRequest"}
    assert len(harness.core.reads) == 0


@pytest.mark.parametrize("entry_first", [True, False])
def test_read_at_a_non_owner_falls_back_if_the_owners_differ(entry_first: bool) -> None:
    harness = non_owner()
    harness.get()
    harness.asks.sort(key=lambda ask: bool(ask.request.entries) is not entry_first)  # type: ignore[attr-defined]

    respond_to_read(harness, entry(5))
    respond_to_read(harness, entry(6))

    assert harness.done == {}
    assert {*kinds(harness)} == {"KeyReadRequest"}


def test_read_falls_back_if_the_value_expires_during_it() -> None:
    harness = owner_with()
    at = int(harness.now * 1000)
    data = entry(5, left=at + 20)
    harness.core.replica.store.apply(harness.slot, NAME, data)
    harness.get()
    harness.now += 0.03

    respond_to_read(harness, to_wire(data, at))

    assert harness.done == {}
    assert kinds(harness) == ["KeyReadRequest"]


def test_slow_read_is_hedged_and_the_first_response_completes_it() -> None:
    harness = owner_with(entry(5))
    number = harness.get()
    [first] = harness.asks

    harness.wait(0.06)

    second = next(ask for ask in harness.asks if ask is not first)
    assert isinstance(second.request, KeyReadRequest)
    assert first.owner != second.owner
    respond_to_read(harness, entry(5))
    assert harness.done == {number: entry(5)}
    harness.respond_to(
        second, ReplicaResponse(ReplicaCode.OK, harness.core.ring.revision, 1, entry(6))
    )
    assert harness.done == {number: entry(5)}
    assert harness.core.in_flight == 0


def test_hedge_delay_adapts_to_the_usual_latency() -> None:
    harness = owner_with(entry(5))

    def read(seconds: float) -> list[str]:
        harness.get()
        harness.wait(seconds)
        asked = kinds(harness)
        respond_to_read(harness, entry(5))
        harness.asks.clear()
        return asked

    assert read(0.2) == ["MultiReadRequest", "KeyReadRequest", "KeyReadRequest"]
    for _ in range(10):
        read(0.2)
    assert read(0.2) == ["MultiReadRequest"]
    harness.get()
    harness.wait(0.65)
    assert kinds(harness)[:2] == ["MultiReadRequest", "KeyReadRequest"]
    for _ in range(50):
        harness.core.reads.observe_latency(60.0)
    assert harness.core.reads.response_timeout < 1.0


def test_late_response_does_not_complete_a_read_twice() -> None:
    harness = owner_with(entry(5))
    number = harness.get()
    [first] = harness.asks
    harness.wait(0.06)
    second = next(ask for ask in harness.asks if ask is not first)
    harness.respond_to(
        second, ReplicaResponse(ReplicaCode.OK, harness.core.ring.revision, 1, entry(5))
    )
    assert harness.done == {number: entry(5)}
    harness.done.clear()

    respond_to_read(harness, entry(5))

    assert harness.done == {}
    assert harness.core.in_flight == 0


# Writes.


def test_write_at_an_owner_is_stored_locally_and_completes_with_the_first_response() -> None:
    harness = owner_with()

    number = harness.put()
    assert harness.asked == ["b", "c"]
    data = harness.core.replica.store.get(harness.slot, NAME, 0)
    assert data is not None
    assert harness.done == {}
    respond_to_write(harness, ReplicaCode.OK)

    assert harness.done == {number: version_to_int(version_of(data))}
    respond_to_write(harness, ReplicaCode.OK)
    assert harness.core.in_flight == 0


def test_write_at_a_non_owner_needs_two_acknowledgements_or_one_at_level_one() -> None:
    harness = non_owner()

    number, one = harness.put(), harness.put(consistency_one=True)
    assert len(harness.asks) == 6
    respond_to_write(harness, ReplicaCode.OK)
    assert harness.done == {}
    respond_to_write(harness, ReplicaCode.OK)
    assert [*harness.done] == [number]
    harness.asks.pop(0)
    respond_to_write(harness, ReplicaCode.OK)
    assert [*harness.done] == [number, one]


def test_write_at_level_one_at_an_owner_completes_immediately_and_is_sent_to_all() -> None:
    harness = owner_with()

    number = harness.put(consistency_one=True)

    assert isinstance(harness.done[number], int)
    assert harness.asked == ["b", "c"]
    respond_to_write(harness, ReplicaCode.FULL)
    assert kinds(harness) == ["MultiWriteRequest"]


def test_writes_of_one_turn_are_batched_in_pages() -> None:
    harness = owner_with()
    for size, count in ((10, 200), (limits.KV_PAGE_BYTES // 2, 3), (limits.KV_PAGE_BYTES * 2, 1)):
        for _ in range(count):
            harness.core.put(
                harness.slot,
                NAME,
                bytes(size),
                ttl_ms=0,
                consistency_one=False,
                version=None,
                deadline=harness.now + 2.0,
                now=harness.now,
            )

    harness.perform()
    harness.respond_with_clocks()

    sent = [
        [len(data) - HEADER_SIZE for _, _, data in ask.request.entries]
        for ask in harness.asks
        if ask.owner.node_id == "b" and isinstance(ask.request, MultiWriteRequest)
    ]
    assert [len(page) for page in sent] == [128, 73, 1, 1, 1]
    assert sent[-1] == [limits.KV_PAGE_BYTES * 2]


def test_write_gets_its_clocks_with_responses_to_other_writes() -> None:
    harness = owner_with()
    first = harness.put(clocks=False)
    second = harness.core.put(
        harness.slot,
        NAME,
        b"w",
        ttl_ms=0,
        consistency_one=False,
        version=None,
        deadline=harness.now + 2,
        now=harness.now,
    )

    respond_to_write(harness)  # The clock releases the first write.

    sent = [ask.request for ask in harness.asks if isinstance(ask.request, MultiWriteRequest)]
    assert [len(request.entries) for request in sent] == [1, 1]
    respond_to_write(harness, ReplicaCode.OK)
    assert [*harness.done] == [first]
    harness.asks.pop(0)
    respond_to_write(harness, ReplicaCode.OK)
    assert [*harness.done] == [first, second]


@pytest.mark.parametrize("fault", ["slow", "failed"])
def test_write_asks_the_spare_owner_for_its_clock_only_after_a_fault(fault: str) -> None:
    harness = non_owner()
    harness.put(clocks=False)
    _, faulty = first = [ask.owner.node_id for ask in harness.asks]
    respond_to_write(harness)

    if fault == "slow":
        harness.wait(HEDGE_DELAY)
        harness.take(faulty)
    else:
        harness.silent(faulty)
    [spare] = harness.asked
    respond_to_write(harness)

    assert spare not in first
    assert kinds(harness) == ["MultiWriteRequest"] * 3


def test_write_does_not_ask_an_owner_that_is_lagging_for_its_clock() -> None:
    for lagging in "bc":
        harness = owner_with()
        harness.put()
        harness.take(lagging)
        respond_to_write(harness, ReplicaCode.OK)

        harness.put(clocks=False)

        assert harness.asked == ["b" if lagging == "c" else "c"]


def test_concurrent_reads_at_a_non_owner_send_one_request_to_each_owner() -> None:
    harness = non_owner()
    core, now = harness.core, harness.now
    numbers = [
        core.get(harness.slot, NAME, consistency_one=False, deadline=now + 2.0, now=now)
        for _ in range(6)
    ]
    harness.perform()

    assert len(harness.asks) == 3
    while harness.asks:
        heads = (head_of(entry(5)),) * 4
        response = MultiReadResponse(ReplicaCode.OK, core.ring.revision, 1, heads, (entry(5),) * 2)
        harness.respond_to(harness.asks.pop(0), response)
    assert harness.done == dict.fromkeys(numbers, entry(5))


@pytest.mark.parametrize("code", [ReplicaCode.UNSYNCED, ReplicaCode.BEHIND])
def test_clock_of_an_owner_that_may_lack_a_write_does_not_count(code: int) -> None:
    harness = owner_with()
    harness.put(clocks=False)
    revision = harness.core.ring.revision

    for response in (
        MultiWriteResponse(code, revision, 1, b""),
        MultiWriteResponse(ReplicaCode.OK, revision + 1, 1, b""),
    ):
        assert not any(getattr(ask.request, "entries", ()) for ask in harness.asks)
        harness.respond_to(harness.asks.pop(0), response)

    assert "KeyReadRequest" in kinds(harness)
    assert not {"KeyWriteRequest", "MultiWriteRequest"} & {*kinds(harness)}


def test_write_finishes_if_its_owners_go_down_after_sending_their_clocks() -> None:
    harness = owner_with()
    number = harness.put(clocks=False)
    harness.up("a")

    respond_to_write(harness)

    assert isinstance(harness.done[number], NoQuorumError)


def test_newer_version_at_an_owner_acknowledges_a_write() -> None:
    harness = owner_with()
    number = harness.put()

    respond_to_write(harness, ReplicaCode.NEWER_VERSION)

    data = harness.core.replica.store.get(harness.slot, NAME, 0)
    assert harness.done == {number: version_to_int(version_of(data))}


@pytest.mark.parametrize("code", [ReplicaCode.NEWER_SLOT, ReplicaCode.FULL])
def test_rejected_write_falls_back_with_the_same_version(code: int) -> None:
    harness = owner_with()
    harness.put()
    first = harness.asks[0].request
    assert isinstance(first, MultiWriteRequest)

    respond_to_write(harness, code)

    again = [ask.request for ask in harness.asks if isinstance(ask.request, KeyWriteRequest)]
    assert [request.entry for request in again] == [first.entries[0][2]] * 2
    assert len(harness.core.writes) == 0


def test_write_falls_back_only_if_both_other_owners_fail() -> None:
    harness = owner_with()
    harness.put(ttl_ms=1000)
    first = harness.asks[0].request
    assert isinstance(first, MultiWriteRequest)

    harness.silent("b", sent=False)
    assert kinds(harness) == ["MultiWriteRequest"]
    harness.now += 0.1
    harness.silent("c", sent=False)

    again = [ask.request for ask in harness.asks if isinstance(ask.request, KeyWriteRequest)]
    assert len(again) == 2
    assert expiry_of(first.entries[0][2]) == 1000
    assert expiry_of(again[0].entry) == 900


def test_write_falls_back_if_its_slot_has_changed() -> None:
    harness = owner_with()
    harness.put()
    revision = harness.core.ring.revision
    harness.propose("abd")

    respond_to_write(harness, ReplicaCode.OK, revision=revision)

    assert harness.done == {}
    assert "KeyWriteRequest" in kinds(harness)


def test_write_without_acknowledgements_is_retried_and_then_uncertain() -> None:
    harness = non_owner()
    number = harness.put()
    asked = [*harness.asks]

    harness.wait(0.3)

    assert kinds(harness) == ["MultiWriteRequest"] * 3 + ["KeyWriteRequest"] * 3
    for ask in asked:  # Only responses to the `PutOperation` count now.
        harness.respond_to(
            ask, MultiWriteResponse(ReplicaCode.OK, harness.core.ring.revision, 1, bytes(1))
        )
    assert harness.done == {}
    harness.wait(2.0)
    assert isinstance(harness.done[number], UncertainError)


def test_write_sent_to_owners_that_are_gone_is_uncertain() -> None:
    harness = non_owner()
    number = harness.put()
    harness.up("d")

    for name in [*harness.asked]:
        harness.silent(name)

    assert isinstance(harness.done[number], UncertainError)


def test_value_that_expires_before_a_retry_is_sent_as_a_tombstone() -> None:
    harness = owner_with()
    harness.put(ttl_ms=50)

    harness.wait(0.3)

    again = [ask.request for ask in harness.asks if isinstance(ask.request, KeyWriteRequest)]
    assert again
    assert all(is_tombstone(request.entry) for request in again)


# Reads and writes.


def test_owner_that_is_down_is_not_asked() -> None:
    harness = owner_with(entry(5))
    harness.up("ac")

    for _ in range(2):
        harness.get()
        harness.put()
    assert harness.asked == ["c"] * 4

    harness.up("a")
    assert isinstance(harness.done[harness.get()], NoQuorumError)
    assert isinstance(harness.done[harness.put()], NoQuorumError)


def test_no_fast_path_for_a_joint_slot_or_a_replica_that_is_out_of_sync() -> None:
    harness = owner_with(entry(5))
    harness.propose("abd")
    harness.get()
    harness.put()
    assert {*kinds(harness)} == {"KeyReadRequest", "KeyWriteRequest"}

    fresh = owner_with()
    del fresh.core.replica.synced[fresh.slot]
    fresh.get()
    fresh.put()
    assert {*kinds(fresh)} == {"KeyReadRequest", "KeyWriteRequest"}


@pytest.mark.parametrize("kind", ["get", "put"])
def test_batch_collected_before_the_slot_changed_falls_back(kind: str) -> None:
    """The two queried owners agree, but they may not be a quorum in the new ring."""
    harness = owner_with(entry(5))
    harness.up("abcde")
    core, deadline = harness.core, harness.now + 2.0
    if kind == "get":
        core.get(harness.slot, NAME, consistency_one=False, deadline=deadline, now=harness.now)
    else:
        core.put(
            harness.slot,
            NAME,
            b"v",
            ttl_ms=0,
            consistency_one=False,
            version=None,
            deadline=deadline,
            now=harness.now,
        )
        harness.perform()
        clock = harness.asks.pop()
        revision = core.ring.revision
        harness.asks.clear()
        core.receive(
            RingResponseReceived(clock.token, MultiWriteResponse(ReplicaCode.OK, revision, 1, b"")),
            harness.now,
        )
    before = core.ring.revision

    harness.propose("ade")

    assert {ask.request.revision for ask in harness.asks} == {before}
    if kind == "get":
        respond_to_read(harness, entry(5))
    else:
        respond_to_write(harness, ReplicaCode.OK)
    assert harness.done == {}
    assert {"KeyReadRequest", "KeyWriteRequest"} & {*kinds(harness)}


@pytest.mark.parametrize("kind", ["get", "put"])
def test_cancelled_operation_is_forgotten(kind: str) -> None:
    harness = owner_with(entry(5))
    number = harness.get() if kind == "get" else harness.put()

    harness.core.cancel(number, harness.now)

    assert harness.core.in_flight == 0
    if kind == "get":
        respond_to_read(harness, entry(5))
    else:
        respond_to_write(harness, ReplicaCode.OK)
    assert harness.done == {}


# The owner's side.


def test_heads_are_returned_only_where_the_replica_has_a_vote() -> None:
    harness = owner_with(entry(5))
    names = ((harness.slot, NAME), (harness.slot, b"b\0other"))
    replica, revision = harness.core.replica, harness.core.ring.revision

    def heads(asked: int) -> tuple[int, tuple[bytes, ...]]:
        response = replica.serve(MultiReadRequest(1, asked, 1, names), harness.now)
        assert isinstance(response, MultiReadResponse)
        assert response.entries == ()
        return response.code, response.heads

    assert heads(revision) == (ReplicaCode.OK, (head_of(entry(5)), head_of(None)))
    assert heads(revision + 1) == (ReplicaCode.BEHIND, (b"", b""))
    del replica.synced[harness.slot]
    assert heads(revision) == (ReplicaCode.OK, (b"", b""))
    replica.synced[harness.slot] = None
    harness.propose("abd")
    assert heads(revision) == (ReplicaCode.OK, (b"", b""))


def test_entries_are_returned_up_to_one_page() -> None:
    harness = owner_with()
    store, names = harness.core.replica.store, []
    for number in range(4):
        name = b"b\0%d" % number
        names.append((harness.slot, name))
        if number != 1:
            store.apply(harness.slot, name, entry(5, bytes(limits.KV_PAGE_BYTES // 2)))
    revision = harness.core.ring.revision

    response = harness.core.replica.serve(
        MultiReadRequest(1, revision, 1, tuple(names), 4), harness.now
    )

    assert isinstance(response, MultiReadResponse)
    assert len(response.heads) == 4
    assert [data is not None for data in response.entries] == [True, False]


def test_each_write_of_a_batch_has_its_own_code() -> None:
    harness = owner_with(entry(5))
    replica, revision = harness.core.replica, harness.core.ring.revision

    def codes(asked: int, *names: bytes) -> tuple[int, list[int]]:
        entries = tuple((harness.slot, name, entry(4)) for name in names)
        response = replica.serve(MultiWriteRequest(1, asked, 1, entries), harness.now)
        assert isinstance(response, MultiWriteResponse)
        return response.code, [*response.codes]

    new = b"b\0new"
    assert codes(revision, NAME, new) == (
        ReplicaCode.OK,
        [ReplicaCode.NEWER_VERSION, ReplicaCode.OK],
    )
    assert replica.store.get(harness.slot, new, 0) == entry(4)
    assert codes(revision + 1, NAME, new) == (
        ReplicaCode.BEHIND,
        [ReplicaCode.NEWER_VERSION, ReplicaCode.OK],
    )
    replica.store.size_max = 0
    assert codes(revision, b"b\0more") == (ReplicaCode.OK, [ReplicaCode.FULL])
    assert codes(revision) == (ReplicaCode.OK, [])
    del replica.synced[harness.slot]
    assert codes(revision) == (ReplicaCode.UNSYNCED, [])
    replica.mark_in_sync(harness.slot)
    harness.propose("abd")
    assert codes(revision, b"b\0more") == (
        ReplicaCode.OK,
        [ReplicaCode.NEWER_SLOT | ReplicaCode.FULL],
    )


def test_heads_differ_for_value_tombstone_and_no_entry() -> None:
    value = entry(5, b"v", left=10)
    dead = entry(5, b"", flags=TOMBSTONE)

    assert head_of(value) == head_of(entry(5, b"w" * HEADER_SIZE))
    assert len({head_of(value), head_of(dead), head_of(entry(6)), head_of(None)}) == 4
