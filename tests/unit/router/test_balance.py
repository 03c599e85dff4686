"""How load balancing and circuit breakers distribute calls in the queueing model of `model.py`."""

import pytest

from microos.router import Policy, RoundRobin
from microos.router._health.breaker import CircuitStateChanged
from tests.support.seeds import current_seed
from tests.unit.router.model import DEADLINE, Model

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("callers", [1, 3, 10, 30])
@pytest.mark.seeds(1)
def test_a_slow_instance_gets_fewer_calls_until_it_recovers(callers: int, seed: int) -> None:
    model = Model(seed, instances=5, callers=callers, load=0.5)
    model.run(until=10.0)
    assert model.share(0) > 0.15

    model.servers[0].speed = 0.1
    model.run(until=12.0)
    model.run(until=30.0)
    assert model.share(0) <= 0.08

    model.servers[0].speed = 1.0
    model.run(until=35.0)
    model.run(until=50.0)
    assert model.share(0) >= 0.15


@pytest.mark.slow
def test_a_slow_instance_hardly_raises_the_tail_latency() -> None:
    model = Model(current_seed(), instances=5, callers=10, load=0.5, workers=4)
    model.run(until=5.0)
    model.servers[0].speed = 0.1
    model.run(until=7.0)

    model.run(until=17.0)

    assert model.quantile(0.99) <= 1.5 * model.quantile(0.99, without=0)


@pytest.mark.slow
@pytest.mark.parametrize("load", [0.3, 0.7, 0.9])
@pytest.mark.seeds(1)
def test_equal_instances_get_equal_shares(seed: int, load: float) -> None:
    model = Model(seed, instances=10, callers=10, load=load)

    model.run(until=10_200 * 0.01288 / (10 * load))

    assert model.picked.total() >= 10_000
    assert max(model.picked.values()) / (model.picked.total() / 10) <= 1.15


@pytest.mark.slow
@pytest.mark.parametrize("how", ["fails", "is_silent"])
def test_one_failing_instance_of_ten_fails_few_calls(how: str) -> None:
    model = Model(current_seed(), instances=10, callers=10, load=0.7, workers=4)
    setattr(model.servers[0], how, True)

    model.run(until=10.0)

    assert model.failures / model.picked.total() <= 0.002
    assert model.quantile(0.99) < 0.1


@pytest.mark.slow
def test_least_load_has_a_shorter_tail_than_round_robin_on_unequal_instances() -> None:
    tails = []
    for policy in (Policy(), Policy(pick=RoundRobin())):
        model = Model(current_seed(), instances=8, callers=4, load=0.6, workers=4, policy=policy)
        for number in range(2):
            model.servers[number].speed = 1 / 16
        model.run(until=2.0)
        model.run(until=10.0)
        tails.append(model.quantile(0.99))

    assert tails[0] < 0.1
    assert tails[1] > 0.9 * DEADLINE


@pytest.mark.slow
def test_if_all_instances_fail_the_breakers_stop_the_calls() -> None:
    model = Model(current_seed(), instances=5, callers=5, load=0.5)
    for server in model.servers:
        server.fails = True
    model.run(until=10.0)

    model.run(until=40.0)
    assert model.rejected > 50 * model.picked.total() > 0
    assert {type(diagnostic) for diagnostic in model.diagnostics} == {CircuitStateChanged}

    for server in model.servers:
        server.fails = False
    model.run(until=90.0)
    model.run(until=100.0)
    assert (model.failures, model.rejected) == (0, 0)
