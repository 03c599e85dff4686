"""A slot's sole owner decides a write in one round trip, and no write is lost or applied twice."""

from collections.abc import Callable
from functools import partial
from itertools import count

import pytest

from microos._base.timing.hlc import COUNTER_BITS
from microos._base.types import Version
from microos.errors import LimitError, NoQuorumError, UncertainError
from microos.kv._arguments import validate_version
from microos.ring.core import StoreCore
from microos.ring.effects import RingChanged, RingRequestFailed
from microos.ring.entry import VERSION_SIZE, value_of
from microos.ring.increment import CounterValue
from microos.ring.messages import Increment, ReplicaCode
from tests.unit.ring.harness import NAME, SETTINGS, Harness, kinds
from tests.unit.ring.log import Log
from tests.unit.ring.simulation import Simulation, find_violations, value, version


def advance_clock(core: StoreCore, milliseconds: int) -> None:
    core.stamps.observe(core.stamp() + (milliseconds << COUNTER_BITS), core.now)


class Pair:
    """A sole owner and its client."""

    def __init__(self) -> None:
        self.owner = Harness("a", "a", fast_path=True)
        self.client = Harness("c", "a", fast_path=True)

    def exchange(self, *, is_lost: bool = False) -> None:
        """Serve the client's next request, and deliver or lose the response."""
        ask = self.client.take("a")
        response = self.owner.core.serve(ask.request, self.client.core.me.node_id, 100.0, handle=1)
        assert response is not None
        if is_lost:
            self.client.core.receive(RingRequestFailed(ask.token, sent=True), self.client.now)
            self.client.perform()
        else:
            self.client.respond_to(ask, response)

    def round_trips(self) -> int:
        """Serve requests until there are none left, and return how many there were."""
        served = 0
        while self.client.asks:
            self.exchange()
            served += 1
        return served

    def put(self, data: bytes | None = b"new", **how: object) -> int:
        return self.client.put(data, clocks=False, **how)

    @property
    def stored(self) -> bytes | None:
        entry = self.owner.core.replica.store.get(self.owner.slot, NAME, 0)
        return None if entry is None else value_of(entry)


def test_a_put_takes_one_round_trip_or_two_if_its_guess_is_too_low() -> None:
    pair = Pair()
    pair.put(b"first")
    assert (pair.round_trips(), pair.stored) == (1, b"first")

    advance_clock(pair.owner.core, 50)
    pair.owner.put(b"second")
    pair.put(b"third")
    assert (pair.round_trips(), pair.stored) == (2, b"third")


def test_a_client_whose_clock_is_far_behind_can_put_with_a_ttl() -> None:
    pair = Pair()
    advance_clock(pair.owner.core, 60_000)
    pair.owner.put(b"old")

    pair.put(ttl_ms=1000)
    pair.round_trips()

    assert pair.stored == b"new"


def delete_and_purge(owner: Harness) -> None:
    deleted = owner.done[owner.put(None)]
    assert isinstance(deleted, int)
    owner.core.replica.store.purge(owner.slot, [(NAME, deleted.to_bytes(VERSION_SIZE))])


def test_a_guess_must_exceed_a_purged_tombstone() -> None:
    pair = Pair()
    advance_clock(pair.owner.core, 50)
    delete_and_purge(pair.owner)

    pair.put()

    assert (pair.round_trips(), pair.stored) == (2, b"new")


def test_an_update_does_not_overwrite_a_put_that_began_after_its_read() -> None:
    pair = Pair()
    advance_clock(pair.owner.core, 50)
    pair.owner.begin_update()

    pair.put()
    pair.round_trips()
    pair.owner.write_if(0, b"updated", is_update=True)

    assert pair.stored == b"new"


def test_a_put_whose_response_is_lost_is_not_applied_twice() -> None:
    pair = Pair()
    undisturbed = pair.put()
    pair.exchange(is_lost=True)
    pair.round_trips()
    overwritten = pair.put()
    pair.exchange(is_lost=True)
    pair.owner.put(b"later")
    pair.round_trips()

    assert isinstance(pair.client.done[undisturbed], int)
    assert isinstance(pair.client.done[overwritten], UncertainError)
    assert pair.stored == b"later"


def retry(pair: Pair, number: int) -> object:
    """Retry an uncertain put as an application would, and return the result."""
    error = pair.client.done[number]
    assert isinstance(error, UncertainError)
    uncertain = error.facts["version"]
    assert isinstance(uncertain, int)
    retried = pair.put(version=validate_version(uncertain, is_retry=True))
    pair.round_trips()
    return pair.client.done[retried]


def test_a_low_guess_whose_response_is_lost_is_never_acknowledged() -> None:
    pair = Pair()
    advance_clock(pair.owner.core, 50)
    pair.owner.put(b"old")

    number = pair.put()
    pair.exchange(is_lost=True)
    pair.round_trips()

    assert isinstance(retry(pair, number), UncertainError)
    assert pair.stored == b"old"


@pytest.mark.parametrize("data", [b"new", None], ids=["put", "delete"])
@pytest.mark.parametrize(
    "precede", [delete_and_purge, Harness.begin_update], ids=["purged tombstone", "promise"]
)
def test_a_lost_guess_is_checked_against_versions_that_have_no_entry(
    precede: Callable[[Harness], object], data: bytes | None
) -> None:
    pair = Pair()
    advance_clock(pair.owner.core, 50)
    precede(pair.owner)

    number = pair.put(data)
    pair.exchange(is_lost=True)
    pair.round_trips()

    assert isinstance(pair.client.done[number], UncertainError)
    assert pair.stored is None


def test_a_put_that_has_timed_out_can_be_retried() -> None:
    pair = Pair()
    number = pair.put()
    pair.client.take("a")
    pair.client.wait(2.1)

    assert isinstance(retry(pair, number), int)
    assert pair.stored == b"new"


def test_a_put_that_was_never_sent_is_not_uncertain() -> None:
    pair = Pair()
    number = pair.put()

    pair.client.silent("a", sent=False)
    pair.client.wait(2.1)

    assert isinstance(pair.client.done[number], NoQuorumError)


def test_a_full_owner_rejects_writes() -> None:
    pair = Pair()
    large = bytes(SETTINGS.memory)
    pair.put(large)
    pair.client.write_if(0, large)

    pair.round_trips()

    assert [type(result) for result in pair.client.done.values()] == [LimitError] * 2


def test_a_frozen_owner_does_not_decide_its_own_writes() -> None:
    pair = Pair()
    pair.owner.core.replica.is_frozen = True

    pair.owner.write_if()

    assert pair.stored is None


def test_an_increment_whose_response_is_lost_counts_once_even_if_members_join() -> None:
    pair = Pair()
    client = pair.client
    number = client.core.increment(client.slot, NAME, Increment(5), deadline=102.0, now=client.now)
    client.perform()

    pair.exchange(is_lost=True)
    pair.owner.propose("abd")
    client.wait(0.2)
    assert kinds(client) == ["CoordinateRequest"]
    pair.exchange()

    assert client.done[number] == CounterValue(5)
    assert pair.stored == b"\5"


def test_an_owner_stops_deciding_alone_once_the_slot_has_next_owners() -> None:
    pair = Pair()
    pair.owner.up("abd")
    pair.owner.propose("abd")

    pair.put()
    pair.round_trips()
    pair.owner.write_if()

    assert pair.stored is None
    assert "PaxosPrepare" in kinds(pair.owner)


def test_a_put_waits_until_the_new_owners_know_that_they_have_taken_over() -> None:
    """Otherwise, a reader on the old ring would only believe the former sole owner."""
    client = Harness("c", "a", up="abd")
    client.propose("abd")
    number = client.put(clocks=False)
    log = Log().propose("a").propose("abd")
    log.settle()
    client.core.receive(RingChanged(log.state.ring()), client.now)
    client.respond("a", revision=2)

    client.respond("b")
    client.respond("d", ReplicaCode.BEHIND, revision=2)
    assert number not in client.done

    client.wait(0.1)
    client.respond("d")
    assert isinstance(client.done[number], int)


def start_random_operation(sim: Simulation, unique: int) -> None:
    number = sim.random.randrange(len(sim.nodes))
    core = sim.nodes[number].core
    assert core is not None
    if sim.random.random() < 0.2:
        advance_clock(core, 200)  # The other nodes' next guesses will be too low.

    kind = sim.random.choice(["get", "get", "put", "put", "delete", "swap", "incr"])
    if kind == "incr":
        sim.do(number, "incr", b"counter", 1)
    elif kind == "swap":
        condition = Version(max(map(version, sim.entries(b"swapped"))))
        sim.do(number, "put", b"swapped", unique, condition=condition)
    else:
        sim.do(number, kind, b"%d" % sim.random.randrange(4), unique)


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_histories_are_linearizable_while_one_owner_becomes_three_and_one_again(seed: int) -> None:
    sim = Simulation(seed, nodes=4)
    sim.late = 0.002
    uniques = count()

    def work(seconds: float) -> None:
        for _ in range(int(seconds * 100)):
            at = sim.now + sim.random.random() * seconds
            sim.at(at, partial(start_random_operation, sim, next(uniques)))
        sim.run(sim.now + seconds)

    for owners in ([0], [0, 1, 2], [2]):
        for number, node in enumerate(sim.nodes):
            node.participates = number in owners
        sim.run(max(sim.now, 4.0))  # Let the first ring form.
        while sim.states[-1].joint() or len(sim.states[-1].current[0]) != len(owners):
            assert sim.now < 120.0, "the ring doesn't settle"
            work(0.5)
        work(2.0)
    sim.run(sim.now + 5.0)

    sim.check()
    assert find_violations([each for each in sim.history if each.kind != "incr"]) == []
    results = [each.result for each in sim.history if each.kind == "incr"]
    totals = [result.value for result in results if isinstance(result, CounterValue)]
    uncertain = sum(isinstance(result, UncertainError) for result in results)
    [counter] = sim.entries(b"counter")
    assert len(set(totals)) == len(totals) > 20
    assert value(counter) in range(len(totals), len(totals) + uncertain + 1)
