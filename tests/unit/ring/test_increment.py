"""Increments: combining, TTLs, errors, and retries of a Paxos round."""

import pytest

from microos._base.encoding.codec import encode
from microos.errors import OverloadedError, RejectedError, UncertainError
from microos.ring.entry import CONDITIONAL, NO_VERSION, TOMBSTONE, expiry_of, value_of
from microos.ring.get import HEDGE_DELAY
from microos.ring.increment import CounterValue
from microos.ring.messages import (
    CoordinateRequest,
    CoordinateResponse,
    Increment,
    PaxosAccept,
    PaxosPrepare,
    ReplicaCode,
)
from tests.unit.ring.harness import NAME, Harness, entry, kinds, non_owner, owner_with
from tests.unit.ring.log import owner


def increment(harness: Harness, what: int | Increment = 1, timeout: float = 2.0) -> int:
    what = Increment(what) if isinstance(what, int) else what
    now = harness.now
    number = harness.core.increment(harness.slot, NAME, what, deadline=now + timeout, now=now)
    harness.perform()
    return number


def respond_to_all(harness: Harness) -> int:
    """Respond like empty replicas until no request is left, and return the number of rounds."""
    rounds = 0
    while harness.asks:
        rounds += isinstance(harness.respond(harness.asks[0].owner.node_id).request, PaxosPrepare)
    return rounds


def amounts(harness: Harness) -> list[int]:
    requests = [ask.request for ask in harness.asks]
    return [
        r.increment.amount for r in requests if isinstance(r, CoordinateRequest) and r.increment
    ]


def respond_with_counter(harness: Harness, value: int) -> None:
    harness.respond_to(harness.asks.pop(0), CoordinateResponse(ReplicaCode.OK, 1, 1, counter=value))


def test_coordinator_prepares_at_a_quorum_and_sends_the_result_to_all_owners() -> None:
    harness = owner_with(entry(5, encode(40)))

    number = increment(harness, 2)
    assert kinds(harness) == ["PaxosPrepare"]
    harness.respond(harness.asked[0])
    assert kinds(harness) == ["PaxosAccept", "PaxosAccept"]
    harness.respond("b")

    assert harness.done == {number: CounterValue(42)}


@pytest.mark.parametrize("fault", ["slow", "failed", "unsynced", "rejected"])
def test_prepare_is_sent_to_the_spare_owner_if_the_first_does_not_promise(fault: str) -> None:
    harness = owner_with()
    increment(harness)
    [first] = harness.asked

    if fault == "slow":
        harness.wait(HEDGE_DELAY + 0.02)
    elif fault == "failed":
        harness.silent(first)
    else:
        harness.respond(first, getattr(ReplicaCode, fault.upper()))
    harness.respond("b" if first == "c" else "c")

    assert kinds(harness)[-2:] == ["PaxosAccept", "PaxosAccept"]


def test_origin_sends_the_sum_of_the_increments_that_waited() -> None:
    harness = non_owner()
    first, second, cancelled, third = (increment(harness, amount) for amount in (1, 2, 4, 8))
    harness.core.cancel(cancelled, harness.now)

    assert amounts(harness) == [1]
    respond_with_counter(harness, 1)
    assert amounts(harness) == [10]
    respond_with_counter(harness, 110)

    assert harness.done == {
        first: CounterValue(1),
        second: CounterValue(102),
        third: CounterValue(110),
    }


def test_increments_with_different_deadlines_do_not_hold_each_other_up() -> None:
    harness = non_owner()
    for amount, timeout in ((1, 2.0), (2, 0.5), (4, 2.0), (8, 60.0)):
        increment(harness, amount, timeout)

    assert amounts(harness) == [1, 2]
    respond_with_counter(harness, 1)
    assert amounts(harness) == [2, 4, 8]


def test_increment_that_times_out_while_waiting_has_no_effect() -> None:
    harness = non_owner()
    sent, waiting = increment(harness, 1), increment(harness, 2)

    harness.wait(2.1)

    assert isinstance(harness.done[sent], UncertainError)
    assert isinstance(harness.done[waiting], OverloadedError)
    assert amounts(harness) == [1]


def test_coordinator_combines_requests_and_executes_a_duplicate_once() -> None:
    harness, me = owner_with(), owner("a")

    def serve(number: int, handle: int) -> object:
        id = (owner("d").node_id, 1, number)
        request = CoordinateRequest(
            me.boot, 1, 1, harness.slot, NAME, None, NO_VERSION, 2000, False, id, Increment(1)
        )
        return harness.core.serve(request, id[0], harness.now, handle)

    for handle, number in enumerate((1, 2, 3, 2), 1):
        serve(number, handle)
    harness.perform()

    assert respond_to_all(harness) == 2
    counters = {handle: response.counter for handle, response in harness.responses}
    assert counters == {1: 1, 2: 2, 3: 3, 4: 2}
    late = serve(3, 5)
    assert isinstance(late, CoordinateResponse)
    assert late.counter == 3


@pytest.mark.parametrize(
    ("before", "keeps_expiry", "expiry"),
    [
        (None, True, 105_000),
        (entry(5, b"", flags=TOMBSTONE), True, 105_000),
        (entry(5, encode(0)), True, 105_000),
        (entry(5, encode(0), left=101_000), True, 101_000),
        (entry(5, encode(0), left=101_000), False, 105_000),
        (entry(5, encode(7), left=99_000), True, 105_000),
    ],
    ids=["absent", "deleted", "no TTL", "kept", "replaced", "expired"],
)
def test_expiry_of_the_new_value(before: bytes | None, keeps_expiry: bool, expiry: int) -> None:
    harness = owner_with(before, names="a")

    increment(harness, Increment(1, 5000, keeps_expiry))

    stored = harness.core.replica.store.get(harness.slot, NAME, 0)
    assert stored is not None
    assert (value_of(stored), expiry_of(stored)) == (encode(1), expiry)


def test_only_the_increments_that_overflow_are_rejected() -> None:
    largest = (1 << 64) - 1
    harness = owner_with(entry(5, encode(largest - 2)))
    numbers = [increment(harness) for _ in range(3)]

    respond_to_all(harness)

    *fitting, rejected = (harness.done[number] for number in numbers)
    assert fitting == [CounterValue(largest - 1), CounterValue(largest)]
    assert isinstance(rejected, RejectedError)


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_attempt_that_may_have_taken_effect_is_never_added_again(is_overwritten: bool) -> None:
    harness = owner_with()
    number = increment(harness)
    harness.respond(harness.asked[0])
    harness.respond("b", ReplicaCode.REJECTED)
    harness.respond("c", ReplicaCode.REJECTED)
    newer = entry(harness.core.stamp() + 1, encode(2), flags=CONDITIONAL)
    harness.wait(0.02)

    harness.respond(harness.asked[0], entry=newer if is_overwritten else None)
    accepts = [ask.request for ask in harness.asks if isinstance(ask.request, PaxosAccept)]
    respond_to_all(harness)

    assert {value_of(accept.entry) for accept in accepts} == {encode(2 if is_overwritten else 1)}
    if is_overwritten:
        assert isinstance(harness.done[number], UncertainError)
    else:
        assert harness.done[number] == CounterValue(1)
