"""Tasks during a deployment: splits, health, broken workers, regions, and old code beside new."""

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Literal

import pydantic
import pytest
import trio

import microos
from microos import Service
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

work = microos.remote("shop.work", returns=str)


def shop(version: str, faults: set[str], attempts: int = 1, **options: Any) -> Service:
    service = Service("shop", version=version)

    @service.check(every=1.0, timeout=0.5)
    async def database() -> None:
        assert f"{version} is critical" not in faults

    @service.task(concurrency=2, attempts=attempts, **options)
    async def work(seconds: float) -> str:
        assert f"{version} raises" not in faults
        await trio.sleep(seconds)
        return version

    return service


def run(scenario: Callable[[Cluster], Awaitable[None]], *workers: Service, **options: Any) -> None:
    async def started(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(len(workers)):
            cluster.start(number + 1, client=True)
        await cluster.ready()
        await cluster.sleep(3.0)
        await scenario(cluster)

    services = [[], *[[each] for each in workers]]
    run_cluster(started, len(services), first=1, seeds=1, services=services.__getitem__, **options)


async def burst(cluster: Cluster, tasks: int) -> Counter[str]:
    handles = [await cluster[0].tasks.enqueue(work, 0.5) for _ in range(tasks)]
    return Counter([await handle.result() for handle in handles])


async def one_by_one(cluster: Cluster, tasks: int, argument: Any = 0.0) -> Counter[str]:
    enqueue = cluster[0].tasks.enqueue
    return Counter([await (await enqueue(work, argument)).result(timeout=2) for _ in range(tasks)])


def test_tasks_follow_splits_and_health_checks() -> None:
    faults: set[str] = set()

    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("shop", {"2": 0.2})
        await cluster.sleep(2.0)
        assert 3 <= (await one_by_one(cluster, 20))["2"] <= 5
        assert 6 <= (await burst(cluster, 40))["2"] <= 10

        await cluster[0].routes.split("shop", {"2": 0.0})
        await cluster.sleep(2.0)
        assert await burst(cluster, 6) == {"1": 6}

        faults.add("1 is critical")
        await cluster.sleep(6.0)
        assert await burst(cluster, 6) == {"2": 6}

        await cluster.stop(2)
        assert await burst(cluster, 2) == {"1": 2}

    run(scenario, shop("1", faults), shop("2", faults))


def test_a_broken_worker_does_not_devour_a_backlog_and_is_used_again_once_repaired() -> None:
    faults = {"2 raises"}

    async def scenario(cluster: Cluster) -> None:
        tasks = cluster[0].tasks
        assert await burst(cluster, 40) == {"1": 40}
        assert sum(each.attempts - 1 for each in await tasks.search()) <= 12
        findings = await cluster[0].monitor.findings()
        (problem,) = [each.problem for each in findings if each.check == "failing_worker"]
        assert f"on {cluster[2].name}," in problem

        faults.clear()
        for _ in range(3):  # One is a trial, and only the leader's timer can start the next.
            await tasks.enqueue(work, 500.0)
        assert await (await tasks.enqueue(work, 0.0)).result(timeout=61.0) == "2"
        assert await one_by_one(cluster, 3) == {"2": 3}

    run(scenario, shop("1", faults, attempts=2), shop("2", faults, attempts=2))


def test_a_worker_is_no_longer_reported_once_its_failures_are_long_past() -> None:
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 40)
        assert "failing_worker" in [each.check for each in await cluster[0].monitor.findings()]

        await cluster.sleep(100.0)  # No task comes that could be its trial.

        assert "failing_worker" not in [each.check for each in await cluster[0].monitor.findings()]

    run(scenario, *[shop(version, {"2 raises"}, attempts=2) for version in "12"])


def test_a_failure_that_retry_on_does_not_list_still_counts_against_its_worker() -> None:
    faults = {"2 raises"}

    async def scenario(cluster: Cluster) -> None:
        tasks = cluster[0].tasks
        for _ in range(40):
            await tasks.enqueue(work, 0.5)
        await cluster.sleep(12.0)
        failed = [each for each in await tasks.search() if each.state == "failed"]
        assert 1 <= len(failed) <= 12
        assert "failing_worker" in [each.check for each in await cluster[0].monitor.findings()]

        faults.clear()
        handle = tasks.get(failed[0].id, work)
        await handle.retry()
        assert await handle.result() in ("1", "2")

    run(scenario, *[shop(version, faults, attempts=2, retry_on=OSError) for version in "12"])


def test_a_task_leaves_its_region_only_if_no_worker_there_is_free() -> None:
    async def scenario(cluster: Cluster) -> None:
        assert await one_by_one(cluster, 4) == {"near": 4}
        assert await burst(cluster, 3) == {"near": 2, "far": 1}

    run(scenario, shop("far", set()), shop("near", set()), zones=["eu/a", "us/a", "eu/b"])


@dataclass
class Order:
    id: int


@dataclass
class GiftOrder(Order):
    note: str = ""


class Cart(pydantic.BaseModel):
    id: int


class SharedCart(Cart):
    owner: str = ""


def taking(kind: Any, label: str, **options: Any) -> Service:
    service = Service("shop", **options)

    @service.task(attempts=1, concurrency=1)
    async def work(value: kind, seconds: float = 0.0) -> str:
        await trio.sleep(seconds)
        return label

    return service


@pytest.mark.parametrize(
    ("old_type", "new_type", "old_value", "new_value"),
    [
        (Literal["a"], Literal["a", "b"], "a", "b"),
        (list[Order], list[GiftOrder], [Order(1)], [GiftOrder(1, "for Ann")]),
        (Cart, SharedCart, Cart(id=1), SharedCart(id=1, owner="Ann")),
    ],
    ids=["choice", "dataclass field", "model field"],
)
def test_a_task_waits_for_the_code_that_understands_it_without_holding_up_others(
    old_type: Any, new_type: Any, old_value: Any, new_value: Any
) -> None:
    async def scenario(cluster: Cluster) -> None:
        handles = [await cluster[0].tasks.enqueue(work, new_value, 3.0) for _ in range(3)]

        assert await one_by_one(cluster, 3, old_value) == {"old": 3}
        assert "waiting for a worker that understands it" in (await handles[-1].status()).error
        for handle in handles:
            assert await handle.result() == "new"
            assert (await handle.status()).attempts == 1

    run(scenario, taking(old_type, "old"), taking(new_type, "new"))


def test_only_a_field_in_use_takes_a_task_to_a_version_without_a_share() -> None:
    async def checks(cluster: Cluster) -> set[str]:
        await cluster.sleep(6.0)
        return {each.check for each in await cluster[0].monitor.findings()}

    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("shop", {"2": 0.0})
        await cluster.sleep(2.0)

        assert await one_by_one(cluster, 2, SharedCart(id=1)) == {"old": 2}
        assert "no_better_instance" not in await checks(cluster)
        assert await one_by_one(cluster, 2, SharedCart(id=1, owner="Ann")) == {"new": 2}
        assert "no_better_instance" in await checks(cluster)

    run(scenario, taking(Cart, "old"), taking(SharedCart, "new", version="2"))


def test_a_field_that_no_worker_knows_is_ignored() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("shop", {"2": 0.0})
        await cluster.sleep(2.0)

        assert await one_by_one(cluster, 3, {"id": 1, "removed": True}) == {"old": 3}
        assert len(cluster.logged("task.field_ignored")) == 1

    run(scenario, taking(Order, "old"), taking(GiftOrder, "new", version="2"))


def test_a_field_is_not_dropped_while_the_code_that_knows_it_may_be_restarting() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.stop(2)
        await cluster.sleep(16.0)  # Its lease ends.
        handle = await cluster[0].tasks.enqueue(work, GiftOrder(1, "for Ann"))
        assert await one_by_one(cluster, 2, Order(1)) == {"old": 2}
        await cluster.open(2, client=True)
        assert await handle.result() == "new"

        await cluster.stop(2)
        handle = await cluster[0].tasks.enqueue(work, GiftOrder(1, "for Ann"))
        assert await handle.result(timeout=80.0) == "old"

    run(scenario, taking(Order, "old"), taking(GiftOrder, "new"))


def test_health_can_be_read_at_every_moment_after_the_last_worker_has_died() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster[0].tasks.enqueue(work, 500.0)
        cluster.crash(1)
        for _ in range(30):  # The worker is first unreachable, and then loses its lease.
            await cluster.sleep(1.0)
            findings = await cluster[0].monitor.findings()
            assert "failing_worker" not in [each.check for each in findings]

    run(scenario, shop("1", set()))
