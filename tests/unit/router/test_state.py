"""Routing state: each attempt reports one outcome to the load balancer and circuit breaker."""

import random
from collections import Counter
from collections.abc import Callable

import msgspec
import pytest

from microos.errors import (
    CircuitOpenError,
    NoMemberError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    UnavailableError,
)
from microos.router import Breaker, Policy
from microos.router._balancing.pick import DRAIN_WAIT, SUBSET_THRESHOLD
from microos.router._calls.attempt import begin_attempt
from microos.router._health.breaker import CircuitState
from microos.router._policy import LeastLoad, Random, RoundRobin
from microos.router._selection import InstanceSelector
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.explain import LOCAL_PREFERRED, rank
from microos.router._services.service import RoutedService
from microos.router._splits.split import TrafficSplit
from microos.rpc.failure import attach_load
from microos.rpc.messages import LoadReport
from tests.unit.router.model import instance

IDLE = LoadReport(0, 10_000)


class Shop:
    """One service with one endpoint."""

    def __init__(self, count: int, *, breaker: Breaker | None = None, caller: str = "me") -> None:
        generator = random.Random(1)
        self.now = 100.0
        self.service = RoutedService("shop", caller, generator)
        policy = Policy(breaker=breaker or Breaker())
        self.buy = RoutedEndpoint(
            "shop.buy", self.service, policy, generator, lambda diagnostic: None
        )
        self.service.endpoints["shop.buy"] = self.buy
        self.service.sync([instance(n) for n in range(count)], callers=1)

    def set_health(self, *health: str) -> None:
        """Set the health of each instance. `suspect` sets the state of its member instead."""
        instances = [
            msgspec.structs.replace(instance(n), state="suspect")
            if each == "suspect"
            else msgspec.structs.replace(instance(n), health=each)
            for n, each in enumerate(health)
        ]
        self.service.sync(instances, callers=1)

    def choose(self, *tried: int, key: str | None = None) -> int:
        names = {instance(n).node: False for n in tried}
        found = self.buy.choose(self.now, key=key, tried=names, declined={})
        self.service.check()
        assert found is not None
        return int(found.node_id, 16)

    def attempt(self, number: int, outcome: UnavailableError | RejectedError | LoadReport) -> None:
        attempt = begin_attempt(self.buy, self.service.balancer.candidates[number], self.now)
        if isinstance(outcome, LoadReport):
            attempt.record_response(outcome, self.now)
        else:
            attempt.failed(outcome, self.now)
        attempt.close()
        self.service.check()


def connection_refused(load: LoadReport | None = None) -> UnavailableError:
    error = UnavailableError("refused", reason="connection_refused")
    attach_load(error, load)
    return error


def test_tried_instances_are_avoided_while_there_are_others() -> None:
    shop = Shop(3)

    assert {shop.choose(0) for _ in range(50)} == {1, 2}
    assert {shop.choose(0, 1) for _ in range(50)} == {2}
    assert {shop.choose(0, 1, 2) for _ in range(50)} == {0, 1, 2}


def test_keys_without_a_quorum_do_not_block_the_calls_for_other_keys() -> None:
    shop = Shop(2, breaker=Breaker(consecutive=1))
    error = NoQuorumError("no majority of the 3 owners of slot 7 has answered")
    attach_load(error, IDLE)  # Raised by the handler.
    shop.attempt(0, error)

    # The instance may be partitioned from the others, so it is on probation.
    assert 50 < Counter(shop.choose() for _ in range(1000))[0] < 150

    shop.attempt(1, error)
    assert shop.choose() in (0, 1)


@pytest.mark.parametrize("count", [2, 5])
def test_an_instance_whose_circuit_closes_gets_a_slow_start(count: int) -> None:
    shop = Shop(count, breaker=Breaker(consecutive=1))
    for number in range(1, count):
        shop.attempt(number, IDLE)
    shop.attempt(0, connection_refused())
    assert 0 not in {shop.choose() for _ in range(100)}
    shop.now += 1.5
    for _ in range(3):
        for number in range(count):
            shop.attempt(number, IDLE)

    assert shop.buy.circuits is not None
    assert set(shop.buy.circuits.states().values()) == {CircuitState.CLOSED}
    assert 0 not in {shop.choose() for _ in range(100)}
    shop.now += 10.0
    assert Counter(shop.choose() for _ in range(200))[0] > 15


def test_errors_report_the_queue_too() -> None:
    shop = Shop(3)
    no = RejectedError("no")
    attach_load(no, LoadReport(8, 1))

    shop.attempt(0, no)
    shop.attempt(1, connection_refused(LoadReport(6, 1)))

    assert [candidate.queue for candidate in shop.service.balancer.candidates] == [4.0, 3.0, 0.0]


def test_the_first_and_the_last_response_of_a_burst_update_the_load() -> None:
    shop = Shop(1)
    (candidate,) = shop.service.balancer.candidates
    attempts = [begin_attempt(shop.buy, candidate, shop.now) for _ in range(4)]
    seen = []

    for attempt, queue in zip(attempts, (9, 8, 7, 6), strict=True):
        attempt.record_response(LoadReport(queue, 10_000), shop.now)
        seen.append(candidate.last_queue)

    assert seen == [9, 9, 9, 6]
    assert candidate.in_flight == 0


def test_only_the_first_outcome_of_an_attempt_counts() -> None:
    shop = Shop(3, breaker=Breaker(consecutive=1))
    candidate = shop.service.balancer.candidates[0]
    attempt = begin_attempt(shop.buy, candidate, shop.now)

    attempt.record_response(IDLE, shop.now)
    attempt.failed(connection_refused(), shop.now)
    attempt.timed_out(shop.now)
    attempt.close()

    assert not shop.service.balancer.is_suspect(candidate, shop.now)
    assert shop.buy.circuits is not None
    assert not shop.buy.circuits.unhealthy


def test_a_draining_instance_is_avoided_but_its_circuit_stays_closed() -> None:
    shop = Shop(3, breaker=Breaker(consecutive=1))

    shop.attempt(0, UnavailableError("leaving", reason="draining"))

    shop.now += DRAIN_WAIT - 0.1
    assert 0 not in {shop.choose() for _ in range(100)}
    assert shop.buy.circuits is not None
    assert not shop.buy.circuits.unhealthy


def test_if_all_breakers_are_open_no_instance_is_chosen() -> None:
    shop = Shop(2, breaker=Breaker(consecutive=1))
    shop.attempt(0, connection_refused())
    shop.attempt(1, UnavailableError("the disk is full"))

    with pytest.raises(
        CircuitOpenError, match=r"are open for all 2 instances of 'shop' .* disk is full"
    ):
        shop.choose()


def test_an_instance_that_can_be_reached_again_is_called_immediately() -> None:
    shop = Shop(2)
    unreachable = [msgspec.structs.replace(instance(n), state="unreachable") for n in range(2)]
    shop.service.sync(unreachable, callers=1)
    for _ in range(5):
        shop.attempt(0, UnavailableError("no link"))
        shop.attempt(1, UnavailableError("no link"))
    with pytest.raises(CircuitOpenError):
        shop.choose()

    shop.service.sync([instance(0), unreachable[1]], callers=1)

    assert [shop.choose() for _ in range(5)] == [0] * 5
    assert not shop.service.balancer.is_suspect(shop.service.balancer.candidates[0], shop.now)


def test_unknown_services_and_services_without_instances_have_different_reasons() -> None:
    unknown, unreachable = Shop(0), Shop(1)
    unreachable.service.sync([], callers=1)

    for shop, reason in ((unknown, "unknown_service"), (unreachable, "none_usable")):
        with pytest.raises(NoMemberError) as caught:
            shop.choose()
        assert caught.value.reason == reason


def test_a_misspelled_service_name_gets_a_suggestion() -> None:
    unknown = Shop(0)
    for known, advice in (("shops", "did you mean 'shops'"), ("mail", "check the service name")):
        unknown.service.known_services = ["stock", known]
        with pytest.raises(NoMemberError, match=f"service 'shop'; {advice}"):
            unknown.choose()


PICKS = pytest.mark.parametrize("pick", [LeastLoad(), RoundRobin(), Random()], ids=repr)


@PICKS
def test_critical_instances_are_chosen_only_if_no_other_is_usable(
    pick: LeastLoad | RoundRobin | Random,
) -> None:
    shop = Shop(4)
    shop.buy.set_policy(Policy(pick=pick))

    def chosen(*tried: int) -> set[int]:
        keyed = {shop.choose(*tried, key=str(n)) for n in range(50)}
        assert {shop.choose(*tried) for _ in range(100)} == keyed
        return keyed

    shop.set_health("critical", "passing", "critical", "warning")
    assert chosen() == {1, 3}
    assert chosen(1) == {3}
    assert chosen(1, 3) == {0, 2}
    shop.set_health("critical", "suspect", "critical", "suspect")
    assert chosen() == {0, 2}
    shop.set_health(*["critical"] * 4)
    assert chosen() == {0, 1, 2, 3}


@pytest.mark.slow
@PICKS
def test_an_instance_with_a_warning_gets_half_as_many_calls(
    pick: LeastLoad | RoundRobin | Random,
) -> None:
    shop = Shop(4)
    shop.buy.set_policy(Policy(pick=pick))
    shop.set_health("passing", "warning", "passing", "passing")

    counts = Counter(shop.choose() for _ in range(8000))

    # With round robin the others share the calls that it skips, so it gets 1/7 instead of 1/8.
    assert 0.115 < counts[1] / 8000 < 0.155
    shop.set_health(*["warning"] * 4)
    assert min(Counter(shop.choose() for _ in range(400)).values()) > 70


def test_the_reasons_of_ranks_name_the_cause() -> None:
    shop = Shop(0)
    near = msgspec.structs.replace(instance(0), endpoints=("buy",))
    far = msgspec.structs.replace(near, node=instance(1).node, state="unreachable")
    shop.service.sync([near, msgspec.structs.replace(far, health="critical")], callers=1)
    wrong = RoutedEndpoint(
        "shop.bye", shop.service, Policy(), random.Random(1), lambda diagnostic: None
    )

    assert [row.ranked.reasons for row in rank(shop.buy, shop.now)] == [
        (),
        ("unreachable from this node",),
    ]
    assert rank(wrong, shop.now)[0].ranked.reasons == (
        "no instance advertises this endpoint; check the endpoint name",
    )


# The instance in the caller's own process.


def hosting_shop(count: int = 3) -> Shop:
    """Return the routing state of the process that hosts instance 0."""
    return Shop(count, breaker=Breaker(consecutive=1), caller=instance(0).node)


def local_share(shop: Shop) -> float:
    return sum(shop.choose() == 0 for _ in range(300)) / 300


@pytest.mark.parametrize("count", [2, 3, SUBSET_THRESHOLD + 50])
def test_an_idle_local_instance_is_preferred(count: int) -> None:
    shop = hosting_shop(count)

    assert {shop.choose() for _ in range(20)} == {0}


def test_a_busy_local_instance_is_preferred_only_while_the_others_are_known_to_be_busy() -> None:
    shop = hosting_shop()
    for _ in range(10):
        for number in range(3):
            shop.attempt(number, LoadReport(10, 10_000))
    assert local_share(shop) == 1.0

    shop.now += 1.0
    shop.attempt(0, LoadReport(10, 10_000))
    assert local_share(shop) < 0.5


def ramp_up(shop: Shop) -> None:
    shop.attempt(0, connection_refused())
    shop.now += 1.5
    for _ in range(3):
        shop.attempt(0, IDLE)


def slow_down(shop: Shop) -> None:
    shop.attempt(1, IDLE)
    shop.attempt(0, LoadReport(0, 100_000))


def hang(shop: Shop) -> None:
    for number in range(3):
        begin_attempt(shop.buy, shop.service.balancer.candidates[number], shop.now + number)
    shop.now += 1.0


@pytest.mark.guarantee("calls", "The instance in the caller's process")
@pytest.mark.parametrize(
    "impair",
    [
        lambda shop: shop.set_health("warning", "passing", "passing"),
        lambda shop: shop.set_health("critical", "passing", "passing"),
        lambda shop: shop.set_health("suspect", "passing", "passing"),
        lambda shop: shop.attempt(0, UnavailableError("leaving", reason="draining")),
        lambda shop: shop.attempt(0, OverloadedError("full", reason="shed")),
        lambda shop: shop.attempt(0, connection_refused()),
        ramp_up,
        slow_down,
        hang,
    ],
)
def test_an_unhealthy_local_instance_is_not_preferred(impair: Callable[[Shop], None]) -> None:
    shop = hosting_shop()

    impair(shop)

    assert local_share(shop) < 0.25
    assert not any(LOCAL_PREFERRED in row.ranked.reasons for row in rank(shop.buy, shop.now))


@pytest.mark.parametrize("pick", [RoundRobin(), Random()])
def test_an_explicit_strategy_overrides_the_local_instance(pick: RoundRobin | Random) -> None:
    shop = hosting_shop()

    shop.buy.set_policy(Policy(pick=pick))

    assert 0.25 < local_share(shop) < 0.42


@pytest.mark.guarantee("calls", "The instance in the caller's process")
def test_keys_retries_selectors_and_zones_override_the_local_instance() -> None:
    shop = hosting_shop()
    keys = [str(number) for number in range(30)]
    elsewhere = InstanceSelector(without=(InstanceSelector(node=instance(0).node),))

    assert [shop.choose(key=key) for key in keys] == [Shop(3).choose(key=key) for key in keys]
    assert {shop.choose(0) for _ in range(50)} == {1, 2}
    assert {shop.choose(0, 1, 2) for _ in range(50)} == {0, 1, 2}
    assert shop.buy.choose(shop.now, selector=elsewhere) is not shop.service.balancer.local

    # Our zone has a third of the instances and two thirds of the callers.
    zoned = [msgspec.structs.replace(instance(n), zone=f"eu/{n}") for n in range(3)]
    shop.service.sync(zoned, callers=3, zone="eu/0", callers_in_zone=2 / 3)
    assert 0.4 < local_share(shop) < 0.6


@pytest.mark.guarantee("calls", "The instance in the caller's process")
def test_the_local_instance_only_competes_for_its_share_of_a_split() -> None:
    shop = hosting_shop()
    versions = [msgspec.structs.replace(instance(n), version=v) for n, v in enumerate("221")]
    shop.service.sync(versions, callers=1)
    shop.service.splits = (TrafficSplit("shop", {"2": 0.1}),)

    selectors = [shop.buy.select(None, None, {}) for _ in range(500)]
    counts = Counter(shop.buy.choose(shop.now, selector=only) for only in selectors)

    local, sibling, stable = shop.service.balancer.candidates
    assert 25 < counts[local] < 75
    assert counts[sibling] == 0
    assert [row.candidate for row in rank(shop.buy, shop.now)] == [stable, local, sibling]


def test_requests_over_another_protocol_have_no_local_preference() -> None:
    shop = hosting_shop()
    shop.buy = RoutedEndpoint(
        "shop.*", shop.service, Policy(), random.Random(1), lambda event: None
    )

    assert local_share(shop) < 0.42


# Regions and zones.


ZONES = ("eu/a", "eu/b", "us/a", "us/a", "us/a", "us/a")


def shop_at(zone: str, *, critical: tuple[int, ...] = ()) -> Shop:
    """Return a service with six instances in two regions, as a node in `zone` sees it."""
    shop = Shop(0)
    instances = [
        msgspec.structs.replace(
            instance(n), zone=each, health="critical" if n in critical else "passing"
        )
        for n, each in enumerate(ZONES)
    ]
    shop.service.sync(instances, callers=6, zone=zone, callers_in_zone=0.5)
    return shop


def test_calls_leave_their_region_only_without_a_usable_instance() -> None:
    def chosen(shop: Shop, *tried: int) -> set[int]:
        return {shop.choose(*tried) for _ in range(100)}

    assert chosen(shop_at("eu/a")) == {0}
    assert chosen(shop_at("eu/a"), 0) == {1}
    assert chosen(shop_at("eu/a"), 0, 1) == {2, 3, 4, 5}
    assert chosen(shop_at("eu/a", critical=(0,))) == {1}
    assert chosen(shop_at("eu/a", critical=(0, 1))) == {2, 3, 4, 5}
    assert chosen(shop_at("eu/c")) == {0, 1}


@pytest.mark.parametrize(("round_trips", "nearest"), [((0.25, 0.08), "us"), ((0.08, 0.25), "eu")])
def test_calls_measure_the_distances_that_gossip_does_not_know(
    round_trips: tuple[float, float], nearest: str
) -> None:
    shop = shop_at("asia/a")
    regions = []
    for _ in range(20):
        number = shop.choose()
        regions.append(ZONES[number].partition("/")[0])
        attempt = begin_attempt(shop.buy, shop.service.balancer.candidates[number], shop.now)
        shop.now += round_trips[regions[-1] == "us"]
        attempt.record_response(IDLE, shop.now)

    assert set(regions[2:]) == {nearest}


def test_calls_from_an_overloaded_region_spill_over_to_another_one() -> None:
    shop = shop_at("eu/a")
    for number in (0, 1):
        shop.attempt(number, OverloadedError("full", reason="shed", retry_after=0.1))

    assert shop.choose() in {2, 3, 4, 5}


@pytest.mark.parametrize("critical", [(), (1,)])
def test_the_reason_says_whether_an_instance_is_in_another_zone_or_region(
    critical: tuple[int, ...],
) -> None:
    displayed = [row.ranked for row in rank(shop_at("eu/a", critical=critical).buy, 100.0)]
    reasons = {each.zone: each.reasons for each in displayed}

    assert displayed[0].zone == "eu/a"
    assert "in another zone" in reasons["eu/b"]
    assert "in another region" in reasons["us/a"]
