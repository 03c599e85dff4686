"""A site refuses the excess in its listen queue, but only once visitors give up there."""

import heapq
from collections import Counter
from collections.abc import Iterator
from math import inf
from random import Random
from typing import NamedTuple

import pytest

from microos.http._listen_queue import HARMLESS_WAIT, ListenQueue, Wait
from microos.http._request_wait import ProxyClock

BUDGET = 5.0
WORKERS = 2
WORK = 0.2
CAPACITY = WORKERS / WORK


class Visit(NamedTuple):
    arrival: float
    group: str
    patience: float = inf
    address: str = "proxy"


def serve(visits: list[Visit], work: float = WORK) -> dict[str, Counter[str]]:
    """Let workers take the visits in order, and return each group's outcomes."""
    queues = [ListenQueue() for _ in range(WORKERS)]
    idle_at = [(0.0, worker) for worker in range(WORKERS)]
    outcomes: dict[str, Counter[str]] = {visit.group: Counter() for visit in visits}
    for visit in sorted(visits):
        start, worker = heapq.heappop(idle_at)
        start = max(start, visit.arrival)
        waited, queue = start - visit.arrival, queues[worker]
        wait = Wait(waited, visit.patience, True) if waited > visit.patience else Wait(waited)
        is_served = waited < HARMLESS_WAIT or queue.admits(wait, visit.address, start, BUDGET)
        end = start + (work if is_served else 0.001)
        is_late = end > visit.arrival + visit.patience
        if is_served and is_late and waited >= HARMLESS_WAIT and not wait.has_hung_up:
            queue.record_late_hangup(wait, visit.address, start, end, BUDGET)
        outcomes[visit.group]["timeout" if is_late else "ok" if is_served else "refused"] += 1
        heapq.heappush(idle_at, (end, worker))
    return outcomes


def arrivals(random: Random, rate: float, start: float, end: float) -> Iterator[float]:
    while (start := start + random.expovariate(rate)) < end:
        yield start


@pytest.mark.parametrize("addresses", [1, 1000])
@pytest.mark.parametrize(("load", "patience"), [(2, 5.0), (10, 5.0), (2, 2.0), (3, 30.0)])
def test_a_site_recovers_from_a_spike(
    seed: int, load: float, patience: float, addresses: int
) -> None:
    random = Random(seed)
    phases = [("peak", load, 0, 60), ("after", 0.5, 60, 120), ("later", 0.5, 120, 180)]
    visits = [
        Visit(at, name, patience, str(random.randrange(addresses)))
        for name, share, start, end in phases
        for at in arrivals(random, share * CAPACITY, start, end)
    ]

    peak, after, later = serve(visits).values()

    assert peak["ok"] >= 0.9 * 60 * CAPACITY
    assert peak["timeout"] < 0.1 * (peak["timeout"] + peak["refused"])
    assert after["ok"] >= 0.95 * after.total()
    assert later["ok"] == later.total()


DISTURBANCES = {
    "none": [],
    "one hangup": [Visit(0.5, "other", 1.0)],
    "someone who keeps reloading": [Visit(1.1 + second, "other", 1.0) for second in range(9)],
    "clients that close their half at once": [Visit(0.5, "other", 0.0)] * 20,
    "a browser that leaves a page": [Visit(0.5, "other", 1.0, "browser")] * 20,
    "one impatient visitor in fifty": [Visit(0.1 + n / 4, "other", 2.0, str(n)) for n in range(4)],
}


@pytest.mark.parametrize("disturbance", DISTURBANCES)
def test_patient_visitors_in_a_burst_lose_nothing(disturbance: str) -> None:
    burst = [Visit(number / 200, "patient") for number in range(200)]
    stragglers = [Visit(20.0, "patient")] * 5

    outcomes = serve([*burst, *stragglers, *DISTURBANCES[disturbance]])

    assert outcomes["patient"] == {"ok": 205}


def test_giving_up_on_a_slow_view_says_nothing_about_the_queue() -> None:
    queue = ListenQueue()
    for visitor in "abcdef":
        assert queue.admits(Wait(0.5), visitor, 1.0, BUDGET)
    for visitor in "abcdef":
        queue.record_late_hangup(Wait(0.5), visitor, 1.0, 30.0, BUDGET)

    assert queue.admits(Wait(4.0), "g", 30.0, BUDGET)


def test_hangups_during_their_requests_start_shedding_too() -> None:
    queue = ListenQueue()
    for visitor in "abc":
        queue.record_late_hangup(Wait(3.0), visitor, 3.0, 5.0, BUDGET)

    assert not queue.admits(Wait(3.0), "d", 5.0, BUDGET)


@pytest.mark.parametrize("header", ["t=1800000000.250", "1800000000250", "t=1800000000250000"])
def test_proxies_may_use_any_unit(header: str) -> None:
    request = {"headers": [(b"x-request-start", header.encode())]}

    assert ProxyClock(print).waited(request, 1_800_000_002.0) == pytest.approx(1.75)


@pytest.mark.parametrize("header", ["", "t=", "nan", "inf", "-1", "12", "\xff"])
def test_a_malformed_start_is_ignored(header: str) -> None:
    request = {"wsgi.version": (1, 0), "HTTP_X_REQUEST_START": header}

    assert ProxyClock(print).waited(request, 1_800_000_002.0) == 0


def test_a_proxy_whose_clock_is_behind_is_reported_and_corrected() -> None:
    skews: list[float] = []
    clock = ProxyClock(skews.append)
    waits = []
    for second in range(20):
        request = {"wsgi.version": (1, 0), "HTTP_X_REQUEST_START": f"t={1.8e9 + second - 60}"}
        waits.append(clock.waited(request, 1.8e9 + second))
        clock.record(waits[-1], waits[-1] < BUDGET, second, BUDGET)

    assert skews == [60]
    assert waits == [60] * 7 + [0] * 13
