"""Load balancing: how load is measured, and which instances are preferred or avoided."""

import math
import random
import time
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos.router._balancing.pick import (
    CANDIDATES_MAX,
    DRAIN_WAIT,
    SHORTLIST_RECENT,
    SUBSET_SIZE,
    SUBSET_THRESHOLD,
    Candidate,
    EndpointLatency,
    LoadBalancer,
)
from microos.router._health.breaker import NO_PENALTIES
from microos.rpc.messages import LoadReport
from tests.unit.router.fleet import HANDLER_TIME, Fleet


def name(number: int) -> str:
    return f"{number:032x}"


class Instances:
    """A pool of n instances, with a clock and shorthand methods for events."""

    def __init__(self, count: int, *, callers: int = 1, seed: int = 0, caller: str = "me") -> None:
        self.balancer = LoadBalancer(caller, random.Random(seed))
        self.balancer.callers = callers
        self.balancer.sync([(name(n), False) for n in range(count)])
        self.averages = EndpointLatency()
        self.now = 100.0

    def __getitem__(self, number: int) -> Candidate:
        return next(c for c in self.balancer.candidates if c.node_id == name(number))

    def respond(self, number: int, *, queue: int = 0, service: float = 0.01, cap: int = 1) -> None:
        load = LoadReport(queue, int(service * 1e6), cap)
        self.balancer.record_response(self[number], self.averages, load, self.now)

    def send(self, number: int) -> int:
        return self.balancer.sent(self[number], self.averages, self.now)

    def pick(self, penalties: dict[str, float] | None = None) -> int:
        found = self.balancer.least_load(
            self.balancer.candidates, self.now, penalties or NO_PENALTIES
        )
        self.balancer.check()
        return int(found.node_id, 16)

    def picks(self, times: int = 400) -> Counter[int]:
        return Counter(self.pick() for _ in range(times))


def after_responses(count: int, *, callers: int = 1) -> Instances:
    instances = Instances(count, callers=callers)
    for number in range(count):
        instances.respond(number)
    return instances


# Measuring the load.


def test_a_reported_queue_has_half_the_weight_in_the_average() -> None:
    instances = Instances(3)

    instances.respond(0, queue=8)
    instances.respond(0, queue=8)

    assert instances[0].queue == 6.0


def test_slowness_is_the_ratio_to_the_mean_of_the_endpoint() -> None:
    instances = after_responses(3)

    instances.respond(0, service=0.03)

    mean = 0.01 + 0.02 * (0.03 - 0.01)
    assert instances.averages.service_time == pytest.approx(mean)
    assert instances[0].slowness == pytest.approx(1.0 + 0.5 * (0.03 / mean - 1.0))


def test_slowness_decays_before_it_is_updated() -> None:
    instances = after_responses(3)
    instances[0].slowness, instances[0].slowness_at = 9.0, instances.now - 2.0

    instances.respond(0)

    aged = 1.0 + 8.0 * math.exp(-1.0)
    assert instances[0].slowness == pytest.approx(aged + 0.5 * (1.0 - aged))


def test_a_failure_updates_the_queue_but_not_the_slowness() -> None:
    instances = after_responses(3)
    instances[0].suspect_until = instances.now + 1.0

    instances.balancer.record_load(instances[0], LoadReport(4, 1), instances.now)

    assert instances[0].queue == 2.0
    assert instances[0].slowness == 1.0
    assert instances.averages.service_time == pytest.approx(0.01)
    assert instances[0].suspect_until == instances.now + 1.0


@pytest.mark.parametrize(
    "load", [LoadReport(-5, -5, -5, 0), LoadReport(0, 0, 0, 0), LoadReport(2**63, 2**63, 2**63, 0)]
)
def test_an_out_of_range_report_is_clamped(load: LoadReport) -> None:
    instances = after_responses(3)

    for _ in range(50):
        instances.balancer.record_response(instances[0], instances.averages, load, instances.now)

    assert instances.pick() in range(3)
    assert instances.averages.service_time > 0.0


def test_a_response_without_a_report_ends_the_suspicion() -> None:
    instances = after_responses(3)
    instances.balancer.failed(instances[0], instances.now)

    instances.balancer.record_response(instances[0], instances.averages, None, instances.now)

    assert not instances.balancer.is_suspect(instances[0], instances.now)
    assert instances[0].suspicions == 0


# Preference.


def test_the_shorter_queue_is_preferred() -> None:
    instances = after_responses(3)
    for number, queue in enumerate((6, 2, 6)):
        instances.respond(number, queue=queue)

    assert instances.picks() == {1: 400}


def test_the_faster_instance_is_preferred() -> None:
    instances = Instances(3)
    for _ in range(20):
        for number, service in enumerate((0.02, 0.02, 0.01)):
            instances.respond(number, queue=1, service=service)

    assert instances.picks() == {2: 400}


def test_an_instance_with_more_parallelism_is_preferred() -> None:
    instances = Instances(3)
    for _ in range(20):
        for number, cap in enumerate((1, 8, 1)):
            instances.respond(number, queue=4, cap=cap)

    assert instances.picks() == {1: 400}


def test_calls_in_flight_count_once_for_every_two_callers() -> None:
    alone, among_many = after_responses(3, callers=1), after_responses(3, callers=20)
    for instances in (alone, among_many):
        instances.respond(0, queue=0)
        instances.respond(1, queue=8)
        instances.respond(2, queue=8)
        instances.send(0)

    assert alone.pick() == 0
    assert among_many.pick() in (1, 2)


def test_the_score_is_quadratic_in_the_queue_and_linear_in_slowness() -> None:
    instances = after_responses(3)
    instances[0].queue = 1.0
    for number in (1, 2):
        instances[number].slowness = 3.0

    assert 0 not in instances.picks()
    for number in (1, 2):
        instances[number].slowness = 5.0
    assert instances.picks() == {0: 400}


def test_old_reports_are_replaced_by_the_mean_of_all() -> None:
    instances = after_responses(3)
    for number, queue in enumerate((9, 0, 0)):
        instances.respond(number, queue=queue)
    instances.now += 20.0

    assert set(instances.picks()) == {0, 1, 2}


def test_a_slow_instance_is_picked_again_after_some_time() -> None:
    instances = after_responses(3)
    for _ in range(20):
        instances.respond(0, service=0.1)
    assert 0 not in instances.picks()

    instances.now += 15.0

    assert instances.picks()[0] > 40


@pytest.mark.parametrize("rate", [0.02, 2, 20])
@pytest.mark.parametrize("ratio", [5, 20])
@pytest.mark.parametrize(("count", "callers"), [(2, 1), (2, 5), (3, 1)])
def test_a_slow_instance_loses_its_share_until_it_recovers(
    seed: int, count: int, callers: int, ratio: int, rate: float
) -> None:
    fleet = Fleet(seed, instances=count, callers=callers)
    seconds = 300 * callers / rate

    assert fleet.share_at(ratio * HANDLER_TIME, seconds, rate) < 0.5 / count

    fleet.share_at(HANDLER_TIME, seconds / 2, rate)
    assert fleet.share_at(HANDLER_TIME, seconds, rate) > 0.7 / count


def test_a_penalty_multiplies_the_score() -> None:
    instances = after_responses(3)

    assert all(instances.pick({name(0): 10.0}) != 0 for _ in range(200))
    assert {instances.pick({name(0): 1.01}) for _ in range(200)} == {0, 1, 2}
    assert all(Instances(2).pick({name(0): 1.01}) == 1 for _ in range(20))


@pytest.mark.parametrize("count", [2, 5])
def test_without_reports_the_fewest_calls_in_flight_decide(count: int) -> None:
    instances = Instances(count)
    for number in range(count - 1):
        instances.send(number)

    assert instances.picks() == {count - 1: 400}


def test_ties_are_broken_at_random() -> None:
    assert min(Instances(5).picks().values()) > 40
    assert min(after_responses(5).picks().values()) > 40


def test_a_single_instance_is_picked_even_if_it_is_suspect() -> None:
    instances = Instances(1)
    instances.balancer.failed(instances[0], instances.now)
    instances.send(0)

    assert instances.pick() == 0


# Suspicion.


@pytest.mark.parametrize("count", [2, 5])
def test_one_failure_makes_an_instance_suspect_for_a_second(count: int) -> None:
    instances = after_responses(count)

    instances.balancer.failed(instances[0], instances.now)

    assert 0 not in instances.picks()
    instances.now += 1.5
    assert 0 in instances.picks()


def test_each_suspicion_lasts_twice_as_long() -> None:
    instances = after_responses(3)
    waits = []
    for _ in range(8):
        instances.balancer.failed(instances[0], instances.now)
        instances.balancer.failed(instances[0], instances.now)
        waits.append(instances[0].suspect_until - instances.now)
        instances.now = instances[0].suspect_until

    for suspicions, wait in enumerate(waits):
        usual = min(10.0, 2.0**suspicions)
        assert 0.5 * usual - 1e-9 <= wait <= 1.5 * usual + 1e-9


@pytest.mark.parametrize("count", [2, 5])
def test_suspects_are_picked_only_if_all_instances_are_suspect(count: int) -> None:
    instances = after_responses(count)
    instances.balancer.failed(instances[0], instances.now)
    for number in range(1, count):
        for _ in range(20):
            instances.respond(number, queue=1000)
        for _ in range(100):
            instances.send(number)

    assert instances.pick() != 0
    for number in range(1, count):
        instances.balancer.failed(instances[number], instances.now)
    assert instances.pick() == 0


@pytest.mark.parametrize("count", [2, 5])
def test_instances_that_gossip_suspects_are_picked_last(count: int) -> None:
    instances = after_responses(count)
    instances.balancer.sync([(name(n), n == 0) for n in range(count)])
    for number in range(1, count):
        instances.balancer.failed(instances[number], instances.now)

    assert 0 not in instances.picks()


@pytest.mark.parametrize("count", [2, 5])
def test_a_late_response_makes_an_instance_suspect(count: int) -> None:
    instances = after_responses(count)
    number = instances.send(0)
    instances.now += 0.19
    assert not instances.balancer.is_suspect(instances[0], instances.now)

    instances.now += 0.02

    assert 0 not in instances.picks()
    assert instances[0].suspicions == 1
    instances.balancer.ended(instances[0], number)
    instances.balancer.check()


def test_a_late_response_explained_by_the_queue_raises_no_suspicion() -> None:
    instances = after_responses(3)
    for _ in range(20):
        instances.respond(0, queue=10)
    instances.send(0)

    instances.now += 1.0

    assert not instances.balancer.is_suspect(instances[0], instances.now)


def test_a_draining_instance_is_avoided_until_its_next_report() -> None:
    instances = after_responses(3)
    instances.balancer.record_response(
        instances[0], instances.averages, LoadReport(0, 10_000, 1, 1), instances.now
    )

    instances.now += DRAIN_WAIT - 0.1
    assert 0 not in instances.picks()

    instances.respond(0)
    assert instances[0].suspect_until == -math.inf


# Large pools.


def test_of_many_candidates_those_with_new_reports_and_random_ones_are_scored() -> None:
    instances = Instances(100)
    for number in range(100):
        instances.respond(number, queue=9)
    for number in range(50, 50 + SHORTLIST_RECENT):
        for _ in range(20):
            instances.respond(number, queue=0)

    assert set(instances.picks()) <= set(range(50, 50 + SHORTLIST_RECENT))
    for number in range(50, 50 + SHORTLIST_RECENT):
        for _ in range(20):
            instances.respond(number, queue=500)
    explored = [number for number in instances.picks().elements() if number not in range(50, 66)]
    assert len(explored) > 350
    assert len({*explored}) > 50


def test_only_the_given_candidates_are_picked_among_many() -> None:
    instances = after_responses(100)
    some = [c for c in instances.balancer.candidates if int(c.node_id, 16) % 2]
    assert len(some) > CANDIDATES_MAX

    found = {
        instances.balancer.least_load(some, instances.now, NO_PENALTIES).node_id for _ in range(400)
    }

    assert found <= {c.node_id for c in some}


def test_each_caller_uses_its_own_subset_of_very_many_instances() -> None:
    subsets = []
    for caller in range(20):
        instances = Instances(SUBSET_THRESHOLD + 1, caller=name(caller))
        assert len(instances.balancer.candidates) == SUBSET_SIZE
        subsets.append({c.node_id for c in instances.balancer.candidates})

    used = Counter(node for subset in subsets for node in subset)
    assert len(used) > 0.98 * SUBSET_THRESHOLD
    assert len(Instances(SUBSET_THRESHOLD).balancer.candidates) == SUBSET_THRESHOLD


def test_sync_removes_only_the_instances_that_are_gone() -> None:
    instances = after_responses(3)
    removed = instances[0]
    number = instances.send(0)

    assert instances.balancer.sync([(name(1), False), (name(3), False)]) == [name(0), name(2)]

    instances.balancer.record_response(
        removed, instances.averages, LoadReport(1, 1000), instances.now
    )
    instances.balancer.ended(removed, number)
    instances.balancer.check()
    assert instances[1].reported_at == instances.now
    assert [c.node_id for c in instances.balancer.candidates] == [name(1), name(3)]


# Other strategies.


def test_round_robin_picks_the_instances_in_turn() -> None:
    instances = Instances(3)

    def turn(*numbers: int) -> int:
        candidates = [instances[n] for n in numbers]
        return int(
            instances.balancer.round_robin(candidates, instances.now, NO_PENALTIES).node_id, 16
        )

    assert [turn(0, 1, 2) for _ in range(5)] == [0, 1, 2, 0, 1]
    assert [turn(0, 1) for _ in range(3)] == [0, 1, 0]
    instances.balancer.failed(instances[1], instances.now)
    assert [turn(0, 1, 2) for _ in range(3)] == [2, 0, 2]


def test_the_random_pick_is_uniform() -> None:
    instances = Instances(4)

    found = Counter(
        instances.balancer.at_random(
            instances.balancer.candidates, instances.now, NO_PENALTIES
        ).node_id
        for _ in range(4000)
    )

    assert all(900 < count < 1100 for count in found.values())


def test_only_the_keys_of_an_instance_that_leaves_move() -> None:
    ten, nine = Instances(10), Instances(9)

    def places(instances: Instances) -> dict[str, str]:
        candidates = instances.balancer.candidates
        keys = (f"key-{n}" for n in range(1000))
        return {
            key: instances.balancer.by_key(candidates, instances.now, key).node_id for key in keys
        }

    before, after = places(ten), places(nine)

    moved = [key for key in before if before[key] != after[key]]
    assert all(before[key] == name(9) for key in moved)
    assert 50 < len(moved) <= 120


def test_a_hot_key_does_not_overload_its_instance() -> None:
    instances = Instances(10)
    candidates = instances.balancer.candidates

    homes = []
    for _ in range(1000):
        found = instances.balancer.by_key(candidates, instances.now, "popular")
        instances.balancer.sent(found, instances.averages, instances.now)
        homes.append(found)

    assert len(set(homes[:16])) == 1
    assert max(candidate.in_flight for candidate in candidates) <= 1.25 * 1000 / 10 + 1


def test_a_key_leaves_a_suspect_instance_and_returns() -> None:
    instances = Instances(5)
    home = instances.balancer.by_key(instances.balancer.candidates, instances.now, "k")

    instances.balancer.failed(home, instances.now)
    assert instances.balancer.by_key(instances.balancer.candidates, instances.now, "k") is not home
    instances.now += 1.5

    assert instances.balancer.by_key(instances.balancer.candidates, instances.now, "k") is home


# Random schedules.

STEP = st.tuples(
    st.integers(0, 39),
    st.sampled_from(["send", "end", "answer", "fail", "drain", "wait", "sync", "pick"]),
    st.integers(0, 2000),
)


@given(st.lists(STEP, max_size=150), st.integers(1, 40), st.integers(1, 100))
def test_picks_are_valid_in_random_schedules(
    steps: list[tuple[int, str, int]], count: int, callers: int
) -> None:
    instances = Instances(count, callers=callers)
    in_flight: list[tuple[Candidate, int]] = []
    for number, step, size in steps:
        candidates = instances.balancer.candidates
        candidate = candidates[number % len(candidates)]
        if step == "send":
            in_flight.append(
                (candidate, instances.balancer.sent(candidate, instances.averages, instances.now))
            )
        elif step == "end" and in_flight:
            instances.balancer.ended(*in_flight.pop(size % len(in_flight)))
        elif step == "answer":
            load = LoadReport(size % 20, size * 50, 1 + number % 4, size % 7 == 0)
            instances.balancer.record_response(candidate, instances.averages, load, instances.now)
        elif step == "fail":
            instances.balancer.failed(candidate, instances.now)
        elif step == "drain":
            instances.balancer.mark_draining(candidate, instances.now)
        elif step == "wait":
            instances.now += size / 500
        elif step == "sync":
            instances.balancer.sync([(name(n), n % 5 == 4) for n in range(number % 40 + 1)])
        instances.balancer.check()

        candidates = instances.balancer.candidates
        for found in (
            instances.balancer.least_load(candidates, instances.now, NO_PENALTIES),
            instances.balancer.round_robin(candidates, instances.now, NO_PENALTIES),
            instances.balancer.at_random(candidates, instances.now, NO_PENALTIES),
            instances.balancer.by_key(candidates, instances.now, "k"),
        ):
            assert found in candidates
            if len(candidates) <= CANDIDATES_MAX:
                trusted = [
                    c
                    for c in candidates
                    if not c.is_gossip_suspect and instances.now >= c.suspect_until
                ]
                assert not trusted or found in trusted


@pytest.mark.bench
def test_picking_one_of_fifty_takes_microseconds() -> None:
    instances = Instances(50, callers=10)
    for number in range(50):
        instances.respond(number, queue=number % 5, service=0.001 * (1 + number % 7))
    candidates = instances.balancer.candidates

    best = math.inf
    for _ in range(20):
        started_at = time.perf_counter()
        for _ in range(100):
            instances.balancer.least_load(candidates, instances.now, NO_PENALTIES)
        best = min(best, (time.perf_counter() - started_at) / 100)

    print(f"router pick of 50 {best * 1e6:.1f} us of 20 us")
    assert best < 200e-6
