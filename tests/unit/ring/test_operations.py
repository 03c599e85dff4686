"""Operations of one core with scripted responses: what it sends, and how it reacts to each one."""

from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Version
from microos.errors import ConflictError, NoQuorumError, OverloadedError, UncertainError
from microos.ring.conditional_write import UPDATE_HOLD
from microos.ring.effects import RingRequestFailed
from microos.ring.entry import (
    CONDITIONAL,
    HEADER_SIZE,
    NO_VERSION,
    TOMBSTONE,
    expiry_of,
    is_tombstone,
    pack_entry,
    renew_entry,
    stamp_of,
    tombstone,
    value_of,
    version_bytes,
    version_of,
    version_to_int,
    visible_version_of,
)
from microos.ring.messages import (
    CoordinateRequest,
    CoordinateResponse,
    ForwardToCoordinator,
    KeyReadRequest,
    KeyWriteRequest,
    PaxosAccept,
    PaxosPrepare,
    ReplicaCode,
    ReplicaResponse,
)
from microos.ring.operation import RingOperation
from microos.ring.ring import SLOTS
from tests.unit.ring.harness import NAME, Harness, asks_for_clock, entry, moved
from tests.unit.ring.log import owner

FUTURE = 1 << 62


# Plain writes.


def test_write_goes_to_all_owners_and_completes_at_two_of_three() -> None:
    harness = Harness()

    number = harness.put()
    assert harness.asked == ["b", "c"]
    assert harness.done == {}
    harness.respond("c")

    kept = harness.core.replica.store.get(harness.slot, NAME, 0)
    assert harness.done == {number: version_to_int(version_of(kept))}


@pytest.mark.guarantee("consistency-level-one", "Writes and convergence")
def test_write_at_level_one_completes_with_the_local_replica_and_goes_to_all() -> None:
    harness = Harness()

    number = harness.put(consistency_one=True)

    assert number in harness.done
    assert harness.asked == ["b", "c"]


def test_write_learns_the_clocks_of_a_quorum_before_it_chooses_its_version() -> None:
    harness = Harness()
    number = harness.put(clocks=False)

    assert all(asks_for_clock(ask) for ask in harness.asks)
    harness.respond_to(harness.take("b"), ReplicaResponse(ReplicaCode.UNSYNCED, 1, FUTURE + 10))
    assert all(asks_for_clock(ask) for ask in harness.asks), "an out-of-sync replica does not count"
    harness.respond_to(
        harness.take("c"), ReplicaResponse(ReplicaCode.OK, harness.core.ring.revision, FUTURE)
    )

    written = [ask.request for ask in harness.asks if isinstance(ask.request, KeyWriteRequest)]
    assert len(written) == 2
    assert {stamp_of(request.entry) > FUTURE for request in written} == {True}
    harness.respond("b")
    assert isinstance(harness.done[number], int)


def test_write_below_a_newer_version_is_acknowledged_and_never_written_again() -> None:
    """A higher version would let the write take effect a second time."""
    harness = Harness()
    number = harness.put()
    version = version_to_int(version_of(harness.core.replica.store.get(harness.slot, NAME, 0)))

    harness.respond("b", ReplicaCode.NEWER_VERSION, entry(FUTURE)[:HEADER_SIZE])

    assert harness.done == {number: version}
    assert harness.asked == ["c"]


def test_repeated_version_replaces_no_newer_one() -> None:
    harness = Harness()
    known = Version(5 << 64 | 1)
    number = harness.put(version=known)

    harness.respond("b", ReplicaCode.NEWER_VERSION, entry(FUTURE)[:HEADER_SIZE])

    assert harness.done == {number: known}


def test_with_too_few_owners_up_nothing_is_sent() -> None:
    harness = Harness(me="d", names="abcd", up="ad")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))

    number = harness.put()

    assert isinstance(harness.done[number], NoQuorumError)
    assert harness.asks == []


def test_error_names_the_dead_owners_and_the_command_that_removes_them() -> None:
    harness = Harness(me="a", names="abc", up="a")

    error = harness.done[harness.put()]

    assert "dead: b, c" in str(error) or "dead: c, b" in str(error)
    assert "`microos ring force-remove NODE`" in str(error)


def test_unacknowledged_write_is_uncertain_and_reports_its_version() -> None:
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    number = harness.put()
    name = harness.asks[0].owner.node_id
    harness.respond(name)

    harness.wait(2.1)

    error = harness.done[number]
    assert isinstance(error, UncertainError)
    request = harness.asks[0].request
    assert isinstance(request, KeyWriteRequest)
    assert error.facts == {"acks": 1, "version": version_to_int(version_of(request.entry))}


def test_write_that_all_owners_rejected_after_a_restart_had_no_effect() -> None:
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    number = harness.put(consistency_one=True)

    for name in list(harness.asked):
        harness.respond(name, ReplicaCode.WRONG_BOOT)

    assert isinstance(harness.done[number], NoQuorumError)
    assert "try again shortly" in str(harness.done[number])


@pytest.mark.parametrize("end", ["deadline", "down"])
def test_write_stored_by_an_owner_of_a_changed_slot_is_uncertain(end: str) -> None:
    """The owner responds that the slot has changed, but it has stored the write."""
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    number = harness.put()
    names = list(harness.asked)
    for name in names:
        harness.respond(name, ReplicaCode.NEWER_SLOT, revision=2)
    assert harness.done == {}

    if end == "down":
        harness.up("d")
        harness.propose("abce")
    harness.wait(2.1)

    assert isinstance(harness.done[number], UncertainError)


def test_unresponsive_owner_is_retried_while_it_is_up() -> None:
    harness = Harness()
    number = harness.put()
    harness.silent("b", sent=False)
    harness.silent("c", sent=False)
    assert harness.asks == []

    harness.wait(0.03)

    assert harness.asked == ["b", "c"]
    harness.respond("b")
    assert isinstance(harness.done[number], int)


def test_retry_has_a_shorter_ttl() -> None:
    harness = Harness()
    harness.put(ttl_ms=1000)
    first = harness.asks[0].request
    harness.silent("b")
    harness.wait(0.5)

    again = harness.take("b").request

    assert isinstance(first, KeyWriteRequest)
    assert isinstance(again, KeyWriteRequest)
    assert expiry_of(first.entry) == 1000
    assert expiry_of(again.entry) <= 980
    harness.wait(0.5)
    harness.silent("c")
    harness.wait(0.1)
    late = harness.take("c").request
    assert isinstance(late, KeyWriteRequest)
    assert is_tombstone(late.entry)


# Reads.


def test_read_asks_the_fewest_owners_first() -> None:
    harness = Harness()
    harness.core.replica.store.apply(harness.slot, NAME, entry(5))

    number = harness.get()
    [ask] = harness.asks
    harness.respond(ask.owner.node_id, entry=entry(5))

    assert harness.done == {number: entry(5)}
    assert isinstance(ask.request, KeyReadRequest)


def test_slow_read_asks_the_other_owners() -> None:
    harness = Harness()
    harness.get()

    harness.wait(0.06)

    assert harness.asked == ["b", "c"]


def test_read_repairs_differing_replicas_before_it_completes() -> None:
    harness = Harness()
    harness.core.replica.store.apply(harness.slot, NAME, entry(5))
    number = harness.get()
    [ask] = harness.asks

    harness.respond(ask.owner.node_id, entry=entry(7))

    # The local replica was stale. After read repair, two owners have the newest entry.
    assert harness.done == {number: entry(7)}
    assert harness.core.replica.store.get(harness.slot, NAME, 0) == entry(7)


def test_value_that_has_expired_at_one_owner_expires_at_a_quorum_before_the_response() -> None:
    """Otherwise the next read could ask the other owners and find the value again."""
    harness = Harness()
    harness.core.replica.store.apply(harness.slot, NAME, tombstone(version_bytes(5, 1)))
    number = harness.get()

    [ask] = harness.asks
    harness.respond(ask.owner.node_id, entry=entry(5, left=1))

    assert harness.done == {}
    written = [ask.request for ask in harness.asks if isinstance(ask.request, KeyWriteRequest)]
    assert written
    assert all(is_tombstone(request.entry) for request in written)
    harness.respond(ask.owner.node_id)
    assert [*harness.done] == [number]


def test_write_is_above_a_version_that_a_client_has_repeated_locally() -> None:
    harness = Harness(names="a")
    repeated = Version(FUTURE << 64 | 1)
    harness.put(version=repeated)

    later = harness.done[harness.put()]

    assert isinstance(later, int)
    assert later > repeated


def test_repair_rejected_for_a_promise_is_finally_decided_by_a_ballot() -> None:
    """If a coordinator dies between promise and accept, a read must not wait for it forever."""
    harness = Harness()
    atomic = entry(5, flags=CONDITIONAL)
    harness.core.replica.store.apply(harness.slot, NAME, atomic)
    number = harness.get()
    started = harness.now
    reads = 0
    while not any(isinstance(ask.request, PaxosPrepare) for ask in harness.asks):
        if not harness.asks:
            harness.wait(0.005)
        elif isinstance(harness.asks[0].request, KeyReadRequest):
            reads += 1
            harness.respond(harness.asks[0].owner.node_id, entry=None)
        else:
            repair = harness.asks[0].request
            assert isinstance(repair, KeyWriteRequest)
            promised = version_bytes(harness.core.stamp(), 2)
            harness.respond(harness.asks[0].owner.node_id, ReplicaCode.REJECTED, promised=promised)
    assert reads == 5
    assert harness.now - started < 0.2

    prepares = [ask for ask in harness.asks if isinstance(ask.request, PaxosPrepare)]
    assert [ask.owner.node_id for ask in prepares] == ["b", "c"]
    harness.asks = prepares
    harness.respond("b")
    accepts = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    harness.asks = accepts
    harness.respond("b")
    result = harness.done[number]
    assert isinstance(result, bytes)
    assert version_of(result) > version_of(atomic)
    assert (visible_version_of(result), value_of(result)) == (version_of(atomic), b"v")


def test_read_does_not_return_a_conditional_write_that_a_newer_one_has_replaced() -> None:
    """Found by simulation run moving/14: the newer write was decided over no value, and both were
    read.
    """
    harness = Harness()
    harness.core.replica.store.apply(harness.slot, NAME, entry(5, flags=CONDITIONAL))
    number = harness.get()
    harness.respond(harness.asks[0].owner.node_id, entry=None)

    newer = entry(7, flags=CONDITIONAL)
    promised = version_bytes(harness.core.stamp(), 2)
    harness.respond(harness.asks[0].owner.node_id, ReplicaCode.REJECTED, promised=promised)
    assert number not in harness.done

    harness.core.replica.store.apply(harness.slot, NAME, newer)
    harness.asks.clear()
    harness.wait(0.02)
    harness.respond(harness.asks[0].owner.node_id, entry=newer)
    assert harness.done[number] == newer


def test_out_of_sync_replica_has_no_vote_and_is_asked_again() -> None:
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    number = harness.get()
    first, second = harness.asked
    harness.respond(first, ReplicaCode.UNSYNCED)
    [third] = [o.node_id for o in harness.order(harness.slot) if o.node_id not in (first, second)]
    harness.respond(second, entry=entry(5))
    assert harness.done == {}

    # The third owner is down, so a quorum needs the first one once its replica is in sync.
    harness.up("".join(sorted({*"abcd"} - {third})))
    harness.silent(third)
    assert harness.done == {}
    harness.wait(0.05)
    harness.respond(first, entry=entry(5))

    assert harness.done == {number: entry(5)}


def test_entries_only_on_an_out_of_sync_replica_are_ignored() -> None:
    """The key may have been deleted and its tombstone purged while the replica was offline."""
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    number = harness.get()
    harness.respond(harness.asked[0], ReplicaCode.UNSYNCED, entry(5))
    while harness.asks:
        harness.respond(harness.asked[0])
    assert harness.done == {number: None}

    harness = Harness()
    number = harness.write_if()
    harness.respond("b", ReplicaCode.UNSYNCED, entry(5))
    harness.respond("c")
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    harness.respond("c")
    assert isinstance(harness.done[number], int)


def test_read_at_level_one_uses_an_unsynced_replica_at_its_deadline() -> None:
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    number = harness.get(one=True)
    harness.respond(harness.asked[0], ReplicaCode.UNSYNCED, entry(5))

    harness.wait(2.1)

    assert harness.done == {number: entry(5)}


def test_read_at_level_one_uses_an_unsynced_replica_if_the_others_fail() -> None:
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    number = harness.get(one=True)
    [first] = harness.asked
    harness.respond(first, ReplicaCode.UNSYNCED, entry(5))
    harness.up(first + "d")
    for _ in range(2):
        [other] = harness.asked
        harness.silent(other)

    assert harness.done == {number: entry(5)}


def test_read_waits_for_the_ring_in_which_its_slot_has_changed() -> None:
    harness = Harness(me="d", names="abcd")
    harness.slot = next(s for s in range(SLOTS) if owner("d") not in harness.order(s))
    number = harness.get()
    name = harness.asked[0]
    harness.respond(name, ReplicaCode.NEWER_SLOT, revision=2)
    harness.asks.clear()

    harness.propose("abc")

    assert all(isinstance(ask.request, KeyReadRequest) for ask in harness.asks)
    for name in harness.asked:
        harness.respond(name, entry=entry(5))
    assert harness.done == {number: entry(5)}


# Conditional writes.


def test_absent_key_is_written_by_prepare_and_accept() -> None:
    harness = Harness()
    number = harness.write_if()
    assert [type(ask.request) for ask in harness.asks] == [PaxosPrepare, PaxosPrepare]
    harness.respond("b")
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    assert harness.asked == ["b", "c"]

    harness.respond("c")

    kept = harness.core.replica.store.get(harness.slot, NAME, 0)
    assert harness.done == {number: version_to_int(version_of(kept))}


def test_write_renewed_by_another_coordinator_succeeds_with_its_own_version() -> None:
    harness = Harness()
    number = harness.write_if()
    harness.respond("b")
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    tried = harness.asks[0].request
    assert isinstance(tried, PaxosAccept)
    ballot = version_bytes(stamp_of(tried.entry) + 1000, 2)
    for name in ("b", "c"):
        harness.respond(name, ReplicaCode.REJECTED, promised=ballot)
    again = renew_entry(tried.entry, ballot)
    harness.core.replica.store.apply(harness.slot, NAME, again)

    harness.wait(0.3)
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosPrepare)]
    harness.respond("b", entry=again)

    assert harness.done == {number: version_to_int(version_of(tried.entry))}


def test_value_without_a_quorum_is_renewed_before_it_is_a_conflict() -> None:
    harness = Harness()
    number = harness.write_if()
    harness.respond("b", entry=entry(5))
    assert harness.done == {}
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]

    harness.respond("b")

    error = harness.done[number]
    assert isinstance(error, ConflictError)
    assert (error.reason, error.facts["version"]) == ("exists", 5 << 64 | 1)
    kept = harness.core.replica.store.get(harness.slot, NAME, 0)
    assert kept is not None
    assert (value_of(kept), kept[:16] > version_bytes(5, 1)) == (b"v", True)


def test_conditional_writes_of_one_key_are_queued() -> None:
    harness = Harness()
    first, second = harness.write_if(), harness.write_if()
    assert len(harness.asks) == 2
    harness.respond("b")
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    harness.respond("b")
    assert isinstance(harness.done[first], int)

    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosPrepare)]
    kept = harness.core.replica.store.get(harness.slot, NAME, 0)
    harness.respond("b", entry=kept)

    assert isinstance(harness.done[second], ConflictError)


@pytest.mark.slow
def test_queue_of_any_length_drains_when_the_owners_are_gone() -> None:
    harness = Harness()
    numbers = [harness.write_if() for _ in range(500)]

    harness.up("a")
    harness.silent("b", sent=False)
    harness.silent("c", sent=False)
    harness.wait(0.3)

    assert all(isinstance(harness.done[number], NoQuorumError) for number in numbers)


def test_cancelling_the_first_in_the_queue_starts_the_next() -> None:
    harness = Harness()
    first, second = harness.write_if(), harness.write_if()
    harness.asks.clear()

    harness.core.cancel(first, harness.now)
    harness.perform()

    assert [type(ask.request) for ask in harness.asks] == [PaxosPrepare, PaxosPrepare]
    harness.core.cancel(second, harness.now)
    harness.perform()
    assert harness.core.in_flight == 0


def test_other_nodes_forward_to_the_first_owner_and_return_its_response() -> None:
    harness = Harness(me="b")
    number = harness.write_if(left=500)
    [ask] = harness.asks
    assert isinstance(ask.request, CoordinateRequest)
    assert (ask.owner.node_id, ask.request.budget_ms) == ("a", 2000)
    assert ask.request.entry is not None
    assert expiry_of(ask.request.entry) == 500

    version = (7 << 64).to_bytes(16, "big")
    harness.respond_to(
        harness.take("a"),
        CoordinateResponse(0, 1, 1, version, "ConflictError", "exists", "it is there"),
    )

    error = harness.done[number]
    assert isinstance(error, ConflictError)
    assert (error.reason, error.facts, str(error)) == (
        "exists",
        {"version": 7 << 64},
        "it is there",
    )


def test_origin_asks_the_next_owner_if_the_first_was_not_reached() -> None:
    harness = Harness(me="b")
    number = harness.write_if()
    third = next(o.node_id for o in harness.order(harness.slot) if o.node_id not in ("a", "b"))
    harness.up("bc")
    harness.silent("a", sent=False)
    assert harness.done == {}

    harness.wait(0.15)

    next_first = next(o.node_id for o in harness.order(harness.slot) if o.node_id != "a")
    if next_first == "b":
        assert all(isinstance(ask.request, PaxosPrepare) for ask in harness.asks)
        harness.respond(third)
        harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
        harness.respond(third)
        assert isinstance(harness.done[number], int)
    else:
        assert isinstance(harness.take(third).request, CoordinateRequest)


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
def test_write_is_uncertain_if_the_first_owner_dies_after_the_request() -> None:
    harness = Harness(me="b")
    number = harness.write_if()
    harness.up("bc")

    harness.silent("a", sent=True)

    assert isinstance(harness.done[number], UncertainError)


def test_conditional_write_for_another_node_is_answered_by_its_handle() -> None:
    harness = Harness()
    now = harness.now
    request = CoordinateRequest(
        1,
        1,
        1,
        harness.slot,
        NAME,
        pack_entry(NO_VERSION, expiry=0, flags=CONDITIONAL, value=b"v"),
        NO_VERSION,
        500,
    )

    assert harness.core.serve(request, owner("b").node_id, now, 77) is None
    harness.perform()
    harness.respond("b")
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    harness.respond("b")

    [(handle, did)] = harness.responses
    kept = harness.core.replica.store.get(harness.slot, NAME, 0)
    assert (handle, did.error, did.version) == (77, "", version_of(kept))


def test_conditional_writes_for_other_nodes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KV_COORDINATED_MAX", 0)
    harness = Harness()
    request = CoordinateRequest(
        1,
        1,
        1,
        harness.slot,
        NAME,
        pack_entry(NO_VERSION, expiry=0, flags=CONDITIONAL, value=b"v"),
        NO_VERSION,
        500,
    )
    did = harness.core.serve(request, owner("b").node_id, harness.now, 77)

    assert isinstance(did, CoordinateResponse)
    assert did.error == "OverloadedError"


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
@pytest.mark.parametrize("kept", [0, 1])
def test_late_duplicate_of_a_conditional_write_is_never_applied_again(
    kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its condition holds again, because the key has been deleted since."""
    harness = Harness(names="a")
    origin = owner("b").node_id

    def send(number: int, flags: int, condition: bytes) -> CoordinateResponse:
        entry = pack_entry(NO_VERSION, expiry=0, flags=CONDITIONAL | flags, value=b"")
        request = CoordinateRequest(
            1, 1, 1, harness.slot, NAME, entry, condition, 500, id=(origin, 1, number)
        )
        response = harness.core.serve(request, origin, harness.now, number)
        harness.perform()
        response = response or harness.responses.pop()[1]
        assert isinstance(response, CoordinateResponse)
        return response

    monkeypatch.setattr(limits, "KV_OUTCOMES_MAX", 1 + kept)
    created = send(1, 0, NO_VERSION)
    deleted = send(2, TOMBSTONE, created.version)

    duplicate = send(1, 0, NO_VERSION)

    assert duplicate.version == created.version if kept else duplicate.error == "UncertainError"
    assert version_of(harness.core.replica.store.get(harness.slot, NAME, 0)) == deleted.version


def test_rejected_ballot_does_not_wait_for_a_silent_owner() -> None:
    harness = Harness()
    number = harness.write_if()
    harness.respond("b", ReplicaCode.REJECTED)
    harness.asks.clear()

    harness.wait(0.3)

    harness.respond("b")
    harness.respond("b")
    assert isinstance(harness.done[number], int)


# Updates: a read that holds the key's queue, then a conditional write.


def do(harness: Harness, name: str, *, write: bool = True, is_update: bool = False) -> None:
    """Send a `CoordinateRequest` from another node. The handle is the number of its letter."""
    entry = pack_entry(NO_VERSION, expiry=0, flags=CONDITIONAL, value=b"w") if write else None
    request = CoordinateRequest(1, 1, 1, harness.slot, NAME, entry, NO_VERSION, 2000, is_update)
    assert harness.core.serve(request, owner(name).node_id, harness.now, ord(name)) is None
    harness.perform()


def phases(harness: Harness) -> set[type[object]]:
    return {type(ask.request) for ask in harness.asks}


def test_write_that_completes_an_update_comes_first_and_needs_no_second_prepare() -> None:
    harness = Harness()
    read = harness.begin_update()
    do(harness, "b")
    harness.respond("b")
    assert harness.done == {read: None}
    harness.asks.clear()
    harness.write_if(timeout=0.01)  # Not part of the update, so it must wait.
    assert harness.asks == []
    harness.wait(0.02)

    write = harness.write_if(is_update=True)

    assert phases(harness) == {PaxosAccept}
    harness.respond("c")
    assert isinstance(harness.done[write], int)
    assert harness.responses == []
    kept = harness.core.replica.store.get(harness.slot, NAME, 0)
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosPrepare)]
    harness.respond("c", entry=kept)
    [(handle, did)] = harness.responses
    assert (handle, did.error) == (ord("b"), "ConflictError")


def test_another_node_updates_in_two_requests() -> None:
    harness = Harness()
    deleted = tombstone(version_bytes(5, 1), flags=CONDITIONAL)
    harness.core.replica.store.apply(harness.slot, NAME, deleted)
    do(harness, "b", write=False, is_update=True)
    do(harness, "c")
    harness.respond("b", entry=deleted)
    [(handle, did)] = harness.responses
    assert (handle, did.error, did.entry) == (ord("b"), "", deleted)
    harness.asks.clear()

    do(harness, "b", is_update=True)

    assert phases(harness) == {PaxosAccept}


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
@pytest.mark.parametrize("how", ["late", "released", "cancelled"])
def test_held_queue_is_released_without_a_write(how: str) -> None:
    harness = Harness()
    read = harness.begin_update()
    if how != "cancelled":
        harness.respond("b")
    do(harness, "b")
    harness.asks.clear()

    match how:
        case "late":
            harness.wait(UPDATE_HOLD + 0.01)
        case "released":
            harness.end_update()
            harness.respond("b")
        case _:
            harness.core.cancel(read, harness.now)
            harness.perform()

    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosPrepare)]
    harness.respond("b")
    harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    harness.respond("b")
    [(handle, did)] = harness.responses
    assert (handle, did.error) == (ord("b"), "")


@pytest.mark.parametrize("reason", ["condition", "ring", "accepted"])
def test_ballot_of_the_read_is_reused_only_while_its_responses_are_valid(reason: str) -> None:
    harness = Harness()
    joint = moved("abc", "abcd").ring
    harness.slot = next(
        s for s in range(SLOTS) if joint.next(s) and joint.current(s)[0] == owner("a")
    )
    read = harness.begin_update()
    if reason == "accepted":
        # One replica has a value without a quorum, so the read has spent its ballot on renewing it.
        harness.respond("b", entry=entry(5))
        harness.asks = [ask for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    harness.respond("b")
    assert read in harness.done
    if reason == "ring":
        harness.propose("abcd")
    harness.asks.clear()

    harness.write_if(
        {"condition": 7 << 64, "ring": 0, "accepted": 5 << 64 | 1}[reason], is_update=True
    )

    assert phases(harness) == {PaxosPrepare}


def test_write_queued_until_its_deadline_is_overloaded() -> None:
    harness = Harness()
    harness.write_if(timeout=5.0)
    second = harness.write_if(timeout=1.0)

    harness.wait(1.1)

    assert isinstance(harness.done[second], OverloadedError)


def test_forwarded_read_is_retried_and_never_uncertain() -> None:
    harness = Harness(me="b")
    number = harness.begin_update()
    harness.silent("a", sent=True)
    assert phases(harness) == {ForwardToCoordinator}
    harness.silent("c", sent=True)

    harness.wait(0.15)

    assert phases(harness) == {CoordinateRequest}
    harness.wait(2.0)
    assert isinstance(harness.done[number], NoQuorumError)


def test_response_of_the_wrong_type_counts_as_no_response() -> None:
    harness = Harness(me="b")
    number = harness.write_if()
    harness.respond_to(harness.take("a"), ReplicaResponse(0, 1, 1))
    harness.wait(2.1)
    assert isinstance(harness.done[number], UncertainError)
    harness.asks.clear()

    read = harness.get()
    [ask] = harness.asks
    harness.respond_to(harness.take(ask.owner.node_id), CoordinateResponse(0, 1, 1))
    assert read not in harness.done


# No state remains after any schedule.

STEPS = st.lists(
    st.tuples(
        st.sampled_from(
            [
                "put",
                "get",
                "one",
                "atomic",
                "update",
                "cancel",
                "answer",
                "refuse",
                "silent",
                "wait",
                "up",
                "move",
            ]
        ),
        st.integers(0, 9),
    ),
    max_size=40,
)


@given(STEPS)
@settings(max_examples=50)
@pytest.mark.slow
def test_finished_and_cancelled_operations_leave_no_state(
    steps: list[tuple[str, int]],
) -> None:
    harness = Harness()
    numbers: list[int] = []
    begin: dict[str, Callable[[], int]] = {
        "put": harness.put,
        "get": harness.get,
        "one": lambda: harness.get(one=True),
        "atomic": lambda: harness.write_if(0),
        "update": harness.begin_update,
    }
    for what, chosen in steps:
        if what in begin:
            numbers.append(begin[what]())
        elif what == "cancel" and numbers:
            harness.core.cancel(numbers[chosen % len(numbers)], harness.now)
            harness.perform()
        elif what in ("answer", "refuse", "silent") and harness.asks:
            ask = harness.asks.pop(chosen % len(harness.asks))
            if what == "silent":
                harness.core.receive(RingRequestFailed(ask.token, chosen % 2 == 0), harness.now)
                harness.perform()
            elif isinstance(ask.request, CoordinateRequest):
                harness.respond_to(ask, CoordinateResponse(0, 1, 1, version_bytes(5, 1)))
            elif what == "refuse":
                code = [
                    ReplicaCode.REJECTED,
                    ReplicaCode.FULL,
                    ReplicaCode.UNSYNCED,
                    ReplicaCode.BEHIND,
                    ReplicaCode.WRONG_BOOT,
                ][chosen % 5]
                harness.respond_to(
                    ask, ReplicaResponse(int(code), 1, 1, None, version_bytes(FUTURE, chosen))
                )
            else:
                found = None if chosen % 2 else tombstone(version_bytes(5, 1), flags=CONDITIONAL)
                harness.respond_to(ask, ReplicaResponse(0, harness.core.ring.revision, 1, found))
        elif what == "wait":
            harness.wait(0.02 * chosen)
        elif what == "up":
            harness.up(["abc", "ab", "a", "ac"][chosen % 4])
        elif what == "move" and harness.core.ring.number < 3:
            harness.propose(["abcd", "ab"][chosen % 2])

    # The driver eventually completes every request.
    harness.wait(2.1)
    for ask in harness.asks:
        harness.core.receive(RingRequestFailed(ask.token, True), harness.now)
    harness.asks.clear()
    harness.perform()
    core = harness.core
    assert core.in_flight == 0
    assert not any(isinstance(target, RingOperation) for target, _, _ in core._outstanding.values())
    for left in (core.coordinator.queues.numbers, core.coordinator.handles, core._armed):
        assert not left


def test_messages_of_an_operation_can_be_encoded() -> None:
    harness = Harness()
    harness.put(None)
    harness.write_if(5)

    assert all(encode(ask.request) for ask in harness.asks)


def test_retry_of_a_write_that_may_have_arrived_never_goes_to_another_coordinator() -> None:
    harness = Harness("d")
    number = harness.write_if()
    [coordinator] = harness.asked
    while harness.asks:  # The direct request fails, and so do the forwarded ones.
        harness.silent(harness.asked[0])

    harness.up("abc".replace(coordinator, ""))
    harness.wait(0.2)

    assert harness.asked == []
    assert isinstance(harness.done[number], UncertainError)
