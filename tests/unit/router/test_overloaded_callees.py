"""Callers don't make an overload worse, and still tell it from an instance that is broken."""

from collections import Counter
from collections.abc import Sequence

import pytest
import trio
from msgspec.structs import replace

import microos
from microos import Service
from microos.errors import MicroosError, OverloadedError, RemoteError, root_cause
from microos.router._health.breaker import CircuitStateChanged
from microos.router._health.outliers import InstanceEjected
from tests.support.log_events import is_logged
from tests.support.scenarios.limits import USE, known
from tests.support.shedding import Shedding
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


class Api:
    """Serves one call at a time on each machine in `seconds`, whose number is also its version."""

    def __init__(self, seconds: dict[int, float]) -> None:
        self.seconds = seconds

    def __call__(self, machine: int) -> Sequence[Service]:
        service = Service("api", version=str(machine))
        worker = trio.Lock()

        @service.rpc(idempotent=True)
        async def use() -> int:
            async with worker:
                await trio.sleep(self.seconds[machine])
            return machine

        return (service,) if machine in self.seconds else ()


async def offer(cluster: Cluster, count: int, seconds: float) -> Counter[int | str]:
    """Spread calls over some time, and count the machines that served them and the errors."""
    outcomes: Counter[int | str] = Counter()

    async def call() -> None:
        began = cluster.now
        try:
            outcomes[await cluster[0].call(USE, timeout=1.0)] += 1
        except MicroosError as error:
            outcomes[type(error).__name__] += 1
            if isinstance(error, OverloadedError):
                assert cluster.now - began < 0.1

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(call)
            await cluster.sleep(seconds / count)
    return outcomes


def verdicts(cluster: Cluster) -> list[object]:
    events = [note.what for note in cluster.notes]
    return [each for each in events if isinstance(each, CircuitStateChanged | InstanceEjected)]


def test_a_burst_that_times_out_opens_no_circuit_and_is_not_hedged() -> None:
    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 2)
        await offer(cluster, 10, seconds=1.0)

        assert (await offer(cluster, 100, seconds=0.01))["UncertainError"] > 20
        await cluster.sleep(0.05)  # The instances' timers expire just after the caller's.

        assert not any(each.retries for each in cluster[0].router.statistics().endpoints)
        assert set(await offer(cluster, 20, seconds=1.0)) == {1, 2}
        assert not verdicts(cluster)

    run_cluster(scenario, 3, services=Api({1: 0.05, 2: 0.05}))


@pytest.mark.guarantee("calls", "Overloaded instances")
@pytest.mark.parametrize("shares", [{}, {"2": 0.5}])
def test_instances_that_all_shed_stay_busy_and_recover_at_once(shares: dict[str, float]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 2)
        await cluster[0].routes.split("api", shares)
        await offer(cluster, 10, seconds=1.0)
        await offer(cluster, 180, seconds=3.0)

        outcomes = await offer(cluster, 300, seconds=5.0)

        assert min(outcomes[1], outcomes[2]) >= 40
        assert set(await offer(cluster, 16, seconds=4.0)) <= {1, 2}
        assert not verdicts(cluster)
        assert cluster[0].routes.all().get("api", {}) == shares

    run_cluster(scenario, 3, services=Api({1: 0.1, 2: 0.1}))


def test_a_canary_that_alone_sheds_is_kept() -> None:
    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 2)
        await cluster[0].routes.split("api", {"2": 0.5})

        await offer(cluster, 500, seconds=10.0)

        assert cluster[0].routes.all() == {"api": {"2": 0.5}}

    run_cluster(scenario, 3, services=Api({1: 0.001, 2: 0.1}))


def test_a_canary_whose_own_calls_are_shed_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    def services(machine: int) -> Sequence[Service]:
        service = Service("api", version=str(machine))

        @service.rpc
        async def use() -> int:
            if machine == 2:
                await microos.current_node().call(query)
            return machine

        return [(), (service,), (service, database)][machine]

    database = Service("database")

    @database.rpc
    async def query() -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 2)
        await cluster[0].routes.split("api", {"2": 0.5})

        assert (await offer(cluster, 500, seconds=10.0))["RemoteError"] > 100

        assert cluster[0].routes.all() == {"api": {"2": 0.5}}

    Shedding(monkeypatch, "database.query")
    run_cluster(scenario, 3, services=services)


@pytest.mark.guarantee("calls", "Overloaded instances")
def test_calls_spill_over_to_another_region_and_return() -> None:
    async def scenario(cluster: Cluster) -> None:
        for machine, zone in enumerate(["eu/a", "us/a"]):
            cluster.start(machine, ring=replace(cluster.settings.ring, zone=zone))
        await known(cluster, 2)
        assert await offer(cluster, 10, seconds=2.0) == {0: 10}
        await offer(cluster, 120, seconds=4.0)

        outcomes = await offer(cluster, 120, seconds=4.0)

        assert outcomes[0] >= 30
        assert outcomes[0] + outcomes[1] >= 110
        assert "OverloadedError" not in outcomes
        assert (await offer(cluster, 10, seconds=2.0))[0] >= 9

    run_cluster(scenario, 2, first=0, services=Api({0: 0.1, 1: 0.001}))


def test_an_overloaded_instance_that_starts_to_hang_has_its_circuit_opened() -> None:
    api = Api({1: 0.1})

    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 1)
        await offer(cluster, 10, seconds=2.0)
        assert (await offer(cluster, 120, seconds=4.0))["OverloadedError"]
        assert not verdicts(cluster)

        api.seconds[1] = 1000.0

        assert (await offer(cluster, 140, seconds=7.0))["CircuitOpenError"]
        assert verdicts(cluster)

    run_cluster(scenario, 2, services=api)


def test_a_dependencys_overload_is_recognizable_at_any_depth_and_costs_nothing_more() -> None:
    runs: list[int] = []
    api = Service("api")

    @api.rpc(idempotent=True)
    async def descend(depth: int) -> None:
        runs.append(depth)
        if not depth:
            raise OverloadedError("the write was refused", reason="pending")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(microos.current_node().call, descend, depth - 1)

    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 2)
        for _ in range(10):
            with pytest.raises(RemoteError) as raised:
                await cluster[0].call(descend, 2)
            assert raised.value.reason == "overloaded"
            assert isinstance(root_cause(raised.value), OverloadedError)

        assert runs == [2, 1, 0] * 10
        assert not verdicts(cluster)
        assert not any(is_logged(note.what, "service.handler_failed") for note in cluster.notes)

    run_cluster(scenario, 2, services=lambda _: (api,))
