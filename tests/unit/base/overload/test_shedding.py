"""The rule for shedding, against models of queues. All times are in budgets."""

from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from math import inf
from random import Random

import pytest

from microos._base.overload.shedding import TIME_MIN, Admission, LoadShedder
from microos._base.overload.socket_wait import admit_after_wait
from tests.support.queueing import EventLoop, GroupCommit, Server, TimeSharing, tally

CAPACITY = 200
COST = 1 / CAPACITY

SERVERS: dict[str, Callable[[int], Server]] = {
    "pool": partial(Server, workers=1),
    "time sharing": TimeSharing,
    "event loop": EventLoop,
    "event loop with a queue in its socket": partial(EventLoop, read_max=140),
    "web, time sharing": partial(TimeSharing, cancels=False),
    "web, event loop": partial(EventLoop, cancels=False),
}

SLOW_HANDLERS: dict[str, Callable[[Random], float]] = {
    "constant": lambda random: 0.7,
    "hits and misses": lambda random: random.choice([0.001, 0.7]),
    "uniform": lambda random: random.uniform(0.1, 0.9),
    "long tail": lambda random: random.expovariate(4),
    "some hang": lambda random: 9.0 if random.random() < 0.2 else 0.01,
}


@pytest.mark.repetitive
@pytest.mark.parametrize("endpoints", [1, 5])
@pytest.mark.parametrize("kind", SERVERS)
def test_an_overloaded_server_serves_what_it_can_and_recovers_at_once(
    kind: str, endpoints: int, seed: int
) -> None:
    server = SERVERS[kind](seed)
    offer = partial(server.offer, cost=COST, endpoints=endpoints)
    before = offer(0, 2, 0.6 * CAPACITY)
    # Routes that block one event loop see their requests in a few large batches, and learn slowly.
    settled = 10 if (kind, endpoints) == ("web, event loop", 5) else 7
    offer(2, settled, 3 * CAPACITY)
    peak = offer(settled, settled + 5, 3 * CAPACITY)
    after = offer(settled + 5, settled + 13, 0.7 * CAPACITY)

    server.run()

    assert tally(before, "ok") == len(before)
    assert tally(peak, "ok") >= (0.8 if kind.startswith("web") else 0.9) * 5 * CAPACITY
    assert tally(peak, "late") <= 0.05 * tally(peak, "shed")
    assert tally(after, "ok") >= 0.93 * len(after)


@pytest.mark.slow
def test_a_slowly_growing_queue_does_not_become_the_usual_latency(seed: int) -> None:
    server = Server(seed, workers=1, cancels=False)
    server.offer(0, 2, CAPACITY / 2, COST)
    server.offer(2, 100, 1.03 * CAPACITY, COST)
    later = server.offer(100, 150, 1.03 * CAPACITY, COST)

    server.run()

    assert tally(later, "ok") >= 0.6 * len(later)


def test_cache_hits_do_not_hide_the_queue_of_the_misses(seed: int) -> None:
    server = Server(seed, workers=1)
    server.offer(0, 12, CAPACITY / 2, cost=0.0)
    misses = server.offer(0, 12, 3 * CAPACITY, COST)

    server.run()

    assert tally(misses, "ok") >= 0.9 * 12 * CAPACITY
    assert tally(misses, "late") <= 0.2 * tally(misses, "shed")


@pytest.mark.parametrize("history", ["none", "quicker", "quieter"])
@pytest.mark.parametrize("handler", SLOW_HANDLERS)
def test_a_slow_but_healthy_handler_is_not_shed(handler: str, history: str, seed: int) -> None:
    server = Server(seed)
    if history == "quicker":
        server.offer(0, 5, 100, cost=0.01)
    elif history == "quieter":
        server.offer(0, 5, 20, SLOW_HANDLERS[handler])
    server.offer(5, 12, 100, SLOW_HANDLERS[handler])

    server.run()

    assert tally(server.requests, "shed") == 0


@pytest.mark.parametrize("length", [0.001, 0.1, 0.4])
def test_bursts_that_can_finish_are_not_shed_even_beside_impatient_callers(
    length: float, seed: int
) -> None:
    server = Server(seed, workers=1)
    server.offer(0, 8, 10, COST, budget=0.02)
    rate = CAPACITY + 0.6 * CAPACITY / length
    bursts = [server.offer(start, start + length, rate, COST) for start in (1, 3, 5)]

    server.run()

    assert all(tally(burst, "ok") == len(burst) for burst in bursts)


def test_a_burst_is_not_shed_after_a_dependency_has_become_slow(seed: int) -> None:
    server = Server(seed)
    server.offer(0, 2, 50, cost=0.01)
    server.offer(2, 6, 50, cost=0.5)
    server.offer(5, 5.01, 50_000, cost=0.5)

    server.run()

    assert tally(server.requests, "shed") == 0


@pytest.mark.parametrize(("cost", "recovery"), [(0.01, 2), (0.6, 10)])
def test_all_traffic_returns_after_a_dependency_has_hung(
    cost: float, recovery: float, seed: int
) -> None:
    server = Server(seed)
    server.offer(0, 3, 50, cost=0.01)
    hung = server.offer(3, 9, 50, cost=100.0)
    server.offer(9, 9 + recovery, 50, cost)
    after = server.offer(9 + recovery, 25, 50, cost)

    server.run()

    assert tally(hung, "shed") > 0
    assert tally(after, "ok") == len(after)


@pytest.mark.parametrize("has_events", [False, True])
def test_long_polls_are_not_shed(has_events: bool, seed: int) -> None:
    server = Server(seed, cancels=False)
    server.offer(0, 2, 30, cost=0.01)

    def wait(random: Random) -> float:
        return min(6, random.expovariate(0.25)) if has_events else 6

    first = server.offer(2, 8, 30, wait)
    later = server.offer(8, 30, 30, wait)

    server.run()

    # Polls that end at random times can pass for a queue, until they overtake each other.
    assert tally(later if has_events else first + later, "shed") == 0


def test_a_request_without_a_deadline_is_never_shed(seed: int) -> None:
    server = Server(seed, workers=1)
    others = server.offer(0, 5, 3 * CAPACITY, COST)
    patient = server.offer(0, 5, 10, COST, budget=inf)

    server.run()

    assert tally(others, "shed") > 0
    assert tally(patient, "ok") == len(patient)


@pytest.mark.parametrize("stuck", [10, 50, 300])
def test_requests_that_never_end_do_not_use_up_the_limit_for_good(stuck: int, seed: int) -> None:
    server = Server(seed, cancels=False)
    server.offer(0, 4, 30, cost=0.02)
    server.offer(0, 1, stuck, cost=1000.0)
    outage = server.offer(4, 10, 50, cost=1.0)
    for request in outage:
        request.fails = True
    server.offer(10, 17, 20, cost=0.02)
    after = server.offer(17, 40, 20, cost=0.02)

    server.run()

    assert tally(outage, "shed") > 0
    assert tally(after, "ok") == len(after)


def test_a_few_errors_do_not_get_a_slow_web_route_shed(seed: int) -> None:
    server = Server(seed, cancels=False)
    requests = server.offer(0, 100, 20, lambda random: random.uniform(1.0, 1.4))
    for request in requests[::10]:
        request.fails = True

    server.run()

    assert tally(requests, "shed") == 0


@pytest.mark.parametrize("trickle", [0.001, 0.4])
def test_a_burst_is_not_shed_once_a_hang_is_over(trickle: float, seed: int) -> None:
    server = Server(seed)
    server.offer(0, 3, 50, COST)
    server.offer(3, 8, 50, cost=100.0)
    server.offer(8, 12, trickle, COST)
    burst = server.offer(13, 13.001, 100_000, COST)

    server.run()

    assert tally(burst, "ok") == len(burst)


def test_an_endpoint_that_hung_from_its_start_gets_its_traffic_in_the_end(seed: int) -> None:
    server = Server(seed)
    server.offer(0, 6, 50, cost=100.0)
    server.offer(6, 30, 50, cost=0.6)
    after = server.offer(30, 35, 50, cost=0.6)

    server.run()

    assert tally(after, "ok") == len(after)


@pytest.mark.parametrize("is_starved", [False, True])
def test_thin_traffic_that_times_out_is_only_shed_on_a_starved_machine(
    is_starved: bool, seed: int
) -> None:
    server = Server(seed)
    server.is_starved = is_starved
    before = server.offer(0, 10, 3, cost=0.05)
    during = server.offer(10, 60, 3, cost=2.0)
    server.offer(60, 64, 3, cost=0.05)
    after = server.offer(70, 80, 3, cost=0.05)

    server.run()

    assert tally(before + after, "ok") == len(before + after)
    onset = during[:10]
    if is_starved:
        assert tally(during, "shed") > 1.5 * tally(during, "late")
    else:
        assert tally(onset, "shed") == 0


@pytest.mark.parametrize("cost", [0.7, 6.0])
def test_a_route_that_is_always_slow_is_not_shed_on_a_starved_machine(
    cost: float, seed: int
) -> None:
    server = Server(seed, cancels=False)
    server.is_starved = True
    server.offer(0, 50, 1, cost)

    server.run()

    assert tally(server.requests, "shed") == 0


def test_long_polls_are_not_shed_on_a_starved_machine(seed: int) -> None:
    server = Server(seed, cancels=False)
    server.is_starved = True
    server.offer(0, 10, 3, cost=0.01)
    server.offer(10, 60, 0.7, cost=6.0)

    server.run()

    assert tally(server.requests, "shed") == 0


@pytest.mark.seeds(10)  # Only some sequences of batch sizes hide the queue.
def test_a_queue_is_noticed_in_time_although_requests_end_in_batches(seed: int) -> None:
    server = GroupCommit(seed)
    server.offer(0, 3, 0.6 * CAPACITY, COST)
    peak = server.offer(3, 9, 2 * CAPACITY, COST)

    server.run()

    assert tally(peak, "late") <= 0.05 * tally(peak, "shed")


def test_a_few_overtaken_requests_do_not_make_a_queue_pass_for_long_polls() -> None:
    shedder = LoadShedder("orders")
    running: list[tuple[float, int, Admission]] = []
    now = 0.0
    drained_at = 0.0
    for number in range(2400):
        is_peak = number >= 300
        now += COST / (1.6 if is_peak else 0.5)
        while running and running[0][0] <= now:
            ends_at, _, ended = heappop(running)
            ended.end(ends_at)

        if admission := shedder.admit(now, budget=1.0):
            drained_at = max(drained_at, now) + COST
            retry_delay = 1.0 if is_peak and number % 30 == 0 else 0.0
            heappush(running, (drained_at + retry_delay, number, admission))

    assert drained_at - now < 1.0


@pytest.mark.parametrize("read_max", [20, 60, 140])
@pytest.mark.parametrize("length", [0.001, 0.4])
def test_a_burst_that_waits_in_the_socket_is_not_shed(
    read_max: int, length: float, seed: int
) -> None:
    server = EventLoop(seed, read_max=read_max)
    server.offer(0, 6, 10, COST)
    for start in (2, 4):
        server.offer(start, start + length, CAPACITY + 0.5 * CAPACITY / length, COST)

    server.run()

    assert tally(server.requests, "ok") == len(server.requests)


def test_a_spike_that_waits_in_the_socket_is_shed_before_calls_are_late() -> None:
    late = 0
    for seed in range(4):  # A single run depends too much on where the reads happen to fall.
        server = EventLoop(seed, read_max=140)
        server.offer(0, 2, 0.6 * CAPACITY, COST)
        spike = server.offer(2, 6, 3 * CAPACITY, COST)
        server.run()
        late += tally(spike, "late")

    assert late < 40


def just_overloaded(waited: float) -> tuple[LoadShedder, float]:
    """Return a shedder that has just begun to shed and has no backlog, and the time."""
    shedder = LoadShedder("")
    queue: list[Admission] = []
    for step in range(4 * CAPACITY):
        now = step * COST
        if queue:
            queue.pop(0).end(now)
        for _ in range(1 if now < 1 else 3):
            admission = shedder.admit(now, 1 - waited, waited)
            if admission is None:
                for each in queue:
                    each.discard()
                return shedder, now
            queue.append(admission)
    raise AssertionError("nothing was shed")


def room(shedder: LoadShedder, now: float, waited: float) -> int:
    """Return how many of 100 simultaneous requests are admitted."""
    return sum(shedder.admit(now, 1 - waited, waited) is not None for _ in range(100))


def test_time_in_the_socket_counts_once_toward_the_accepted_wait() -> None:
    prompt = room(*just_overloaded(0.0), waited=0.0)
    delayed = room(*just_overloaded(0.0), waited=0.2)

    assert prompt - delayed == pytest.approx(0.2 * CAPACITY, abs=3)


@pytest.mark.parametrize(("waited", "is_shed"), [(0.6, False), (0.85, True)])
def test_an_endpoint_that_barely_makes_it_does_not_keep_the_socket_full(
    waited: float, is_shed: bool
) -> None:
    shedder = LoadShedder("")
    shed = 0

    # After a quiet second, each read of the socket yields 20 requests, which take 0.1 to serve.
    for read in range(30):
        now = read / 10
        size, delay = (1, 0.0) if now < 1 else (20, waited)
        batch = [admit_after_wait(shedder, now, 1 - delay, delay) for _ in range(size)]
        shed += batch.count(None)
        for place, admission in enumerate(filter(None, batch), 1):
            admission.end(now + place * COST)

    assert bool(shed) == is_shed


@pytest.mark.parametrize("left", [0.5, 0.1, -0.002])
def test_a_call_is_measured_against_its_real_deadline(left: float) -> None:
    admission = admit_after_wait(LoadShedder(""), 0.0, left, 1 - left)

    assert admission is not None and admission.budget == max(left, TIME_MIN)


def test_time_in_the_socket_does_not_make_shedding_end_sooner() -> None:
    shedder, now = just_overloaded(waited=0.6)
    assert shedder.admit(now, 1.0)

    assert room(shedder, now + 0.7, waited=0.0) < 100


def test_a_caller_that_always_lags_gets_through_once_the_overload_is_over() -> None:
    shedder, now = just_overloaded(waited=0.0)
    for _ in range(5):
        assert shedder.admit(now, 1.0)

    admitted = [shedder.admit(now + step / 10, 0.6, 0.4) is not None for step in range(15)]

    assert not admitted[0] and all(admitted[-3:])
