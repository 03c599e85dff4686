"""Imported instances only get the calls that our own cluster can't take."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from microos.discovery._instance import Instance
from microos.discovery._record import EndpointOptions
from microos.errors import MicroosError, OverloadedError, RemoteError, UnavailableError
from microos.router import Policy, RoundRobin
from microos.router._calls.attempt import begin_attempt
from microos.router._selection import ANY, OWN_CLUSTER, InstanceSelector
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.explain import rank
from microos.router._services.imports import ImportRule
from microos.router._services.service import RoutedService
from microos.router._splits.split import TrafficSplit
from microos.rpc.failure import attach_load
from microos.rpc.messages import LoadReport
from tests.unit.router.model import instance

LOAD = LoadReport(0, 1000)


def imported(first: int, cluster: str, latency: float) -> list[Instance]:
    each = (instance(number, version="") for number in range(first, first + 3))
    return [replace(one, cluster=cluster, latency=latency) for one in each]


class Peered:
    """A caller of one instance for each of `versions`, and of two other clusters."""

    def __init__(self, seed: int, *versions: str, policy: Policy | None = None) -> None:
        self.random = random.Random(seed)
        self.now = 100.0
        self.errors: dict[str, type[MicroosError]] = {}
        """The error that each version or other cluster fails with."""
        self.bad_share = 0.0
        self.service = RoutedService("shop", "me", self.random)
        self.service.import_rule = ImportRule(("asia", "us"), failover=("asia", "us"))
        self.buy = RoutedEndpoint(
            "shop.buy", self.service, policy or Policy(), self.random, lambda _: None
        )
        self.service.endpoints["shop.buy"] = self.buy
        own = [instance(number, version=version) for number, version in enumerate(versions)]
        everywhere = [*imported(10, "asia", 0.25), *imported(20, "us", 0.08), *own]
        self.instances = [replace(each, endpoints=("buy",)) for each in everywhere]
        self.service.sync(self.instances, callers=1)

    def run(
        self, calls: int, selector: InstanceSelector | None = None, *, is_keyed: bool = False
    ) -> Counter[str]:
        """Make 20 calls per second without retries, and count them by version or cluster."""
        return Counter(self._call(selector, str(n) if is_keyed else None) for n in range(calls))

    def _call(self, selector: InstanceSelector | None, key: str | None) -> str:
        self.now += 0.05
        selector = self.buy.select(selector, key, {})
        candidate = self.buy.choose(self.now, key, selector)
        assert candidate is not None
        attempt = begin_attempt(self.buy, candidate, self.now, key, selector)
        target = attempt.instance.cluster or attempt.instance.version
        kind = RemoteError if self.random.random() < self.bad_share else self.errors.get(target)
        if kind is None:
            attempt.record_response(LOAD, self.now)
            attempt.record_outcome(None, self.now)
        else:
            error = kind("no", reason="shed" if kind is OverloadedError else "handler")
            attach_load(error, LOAD)
            attempt.failed(error, self.now)
            attempt.close()
        self.service.check()
        return target


@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("policy", [Policy(), Policy(pick=RoundRobin())])
def test_occasional_failures_move_no_call(seed: int, policy: Policy, is_keyed: bool) -> None:
    shop = Peered(seed, "1", policy=policy)
    shop.bad_share = 0.02

    assert shop.run(500, is_keyed=is_keyed) == {"1": 500}


def test_input_that_often_fails_everywhere_stays_at_home(seed: int) -> None:
    shop = Peered(seed, "1")
    shop.bad_share = 0.5
    shop.run(1200)

    assert shop.run(1200)["1"] > 1100


@pytest.mark.parametrize("outage", ["errors", "critical"])
def test_home_is_not_judged_by_the_calls_that_left_during_an_earlier_outage(
    seed: int, outage: str
) -> None:
    shop = Peered(seed, "1")
    shop.bad_share = 1.0
    shop.run(5 if outage == "errors" else 1)
    shop.bad_share = 0.0
    if outage == "critical":
        *others, home = shop.instances
        shop.service.sync([*others, replace(home, health="critical")], callers=1)
    assert shop.run(100)["us"] > 5
    shop.service.sync(shop.instances, callers=1)
    assert shop.run(10) == {"1": 10}

    served: Counter[str] = Counter()
    for bad_share in [1.0, 1.0, 1.0, 0.0] * 100:
        shop.bad_share = bad_share
        served += shop.run(1)

    assert served == {"1": 400}


def test_calls_that_must_stay_in_our_cluster_still_leave_a_broken_region(seed: int) -> None:
    shop = Peered(seed, "home", "away")
    *others, home, away = shop.instances
    own = [replace(home, zone="eu/a"), replace(away, zone="uk/a")]
    shop.service.sync([*others, *own], callers=1, zone="eu/a")
    shop.errors["home"] = RemoteError

    counts = shop.run(400, OWN_CLUSTER)

    assert counts.keys() == {"home", "away"}
    assert counts["home"] < 20


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("shares", [None, {"1": 1.0}])
def test_a_broken_service_is_left_for_the_nearest_cluster(
    seed: int, shares: dict[str, float] | None, count: int, is_keyed: bool
) -> None:
    shop = Peered(seed, *["1"] * count)
    shop.service.splits = (TrafficSplit("shop", shares),) if shares else ()
    shop.errors["1"] = RemoteError

    counts = shop.run(1200, is_keyed=is_keyed)

    assert counts.keys() == {"1", "us"}
    assert counts["1"] < 24
    shop.errors.clear()
    shop.run(600, is_keyed=is_keyed)
    assert shop.run(100, is_keyed=is_keyed) == {"1": 100}


@pytest.mark.parametrize("error", [RemoteError, UnavailableError, OverloadedError])
def test_the_next_nearest_cluster_follows(seed: int, error: type[MicroosError]) -> None:
    shop = Peered(seed, "1")
    shop.errors = {"1": error, "us": error}

    assert shop.run(1200)["asia"] > 1100


def test_a_failing_canary_moves_no_call_to_another_cluster(seed: int) -> None:
    shop = Peered(seed, "1", "2")
    shop.service.splits = (TrafficSplit("shop", {"2": 0.05}),)
    shop.errors["2"] = RemoteError

    assert shop.run(600).keys() == {"1", "2"}
    assert shop.service.oldest_version == "1"


def test_a_call_that_must_stay_follows_the_split_and_never_crosses(seed: int) -> None:
    shop = Peered(seed, "1", "2")
    shop.service.splits = (TrafficSplit("shop", {"2": 1.0}),)
    shop.errors["2"] = RemoteError

    assert shop.run(100, OWN_CLUSTER) == {"2": 100}
    assert shop.run(100, InstanceSelector(version="3", fallback=OWN_CLUSTER)) == {"2": 100}
    shop.service.sync(shop.instances[:-1], callers=1)
    assert shop.run(100, OWN_CLUSTER) == {"1": 100}


def test_a_selector_names_a_cluster(seed: int) -> None:
    shop = Peered(seed, "1")

    assert shop.run(10, InstanceSelector(cluster="asia")) == {"asia": 10}
    assert shop.run(10, InstanceSelector(cluster="mars", fallback=ANY)) == {"1": 10}


def test_imported_options_only_apply_to_calls_that_cross(seed: int) -> None:
    shop = Peered(seed, "1")
    options = {each.node: {"buy": EndpointOptions(timeout=60.0)} for each in shop.instances}
    options[instance(0).node] = {"buy": EndpointOptions(idempotent=True, timeout=2.0)}
    shop.service.sync(shop.instances, callers=1, options=options)

    assert shop.buy.is_idempotent(None)
    assert len(shop.buy.not_idempotent) == 6
    assert shop.buy.default_timeout(None, 5.0) == 2.0
    assert shop.buy.default_timeout(InstanceSelector(cluster="us"), 5.0) == 60.0


def test_one_slow_call_moves_no_others_but_silence_does(seed: int) -> None:
    shop = Peered(seed, "1")
    shop.run(10)
    (home,) = shop.buy.selected(OWN_CLUSTER)
    begin_attempt(shop.buy, home, shop.now)
    assert shop.run(40) == {"1": 40}

    begin_attempt(shop.buy, home, shop.now)
    shop.now += 1.0
    assert shop.run(10) == {"us": 10}


def test_the_ranking_is_by_distance(seed: int) -> None:
    shop = Peered(seed, "1")

    reasons = [row.ranked.reasons[:1] for row in rank(shop.buy, shop.now)]

    assert reasons[1] == ("in cluster 'us', 80 ms away",)
    assert reasons[-1] == ("in cluster 'asia', 250 ms away",)
