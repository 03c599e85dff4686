"""Acceptance tests for traffic splits, zones, failure reports and labels on simulated clusters."""

from collections import Counter
from collections.abc import AsyncIterator, Sequence

import pytest
import trio
from msgspec.structs import replace

import microos
from microos import Service
from microos.errors import MicroosError
from microos.router import OutgoingCall, Policy, Proceed
from tests.support.log_events import is_logged
from tests.support.scenarios.calls import concurrent_calls
from tests.support.scenarios.work import ONCE, Work, sleep_briefly
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

BUY = microos.remote("shop.buy", returns=str)


class Shop:
    """A service deployed in several versions. The versions in `failing` raise exceptions.

    Args:
        versions: The version that each machine runs.
    """

    def __init__(self, versions: dict[int, str]) -> None:
        self.versions = versions
        self.failing: dict[str, None] = {}

    def __call__(self, machine: int) -> Sequence[Service]:
        if machine not in self.versions:
            return ()
        version = self.versions[machine]
        service = Service("shop", version=version)

        @service.rpc
        async def buy() -> str:
            if version in self.failing:
                raise ValueError("a bug")
            return version

        return (service,)


async def versions_of(cluster: Cluster, caller: int, count: int) -> Counter[str]:
    """Make calls without a routing key, and count the failures and the responses per version."""
    found: Counter[str] = Counter()
    for _ in range(count):
        try:
            found[await cluster[caller].call(BUY)] += 1
        except MicroosError:
            found["failed"] += 1
    return found


def test_a_split_applies_on_all_nodes_and_a_failing_version_is_rolled_back() -> None:
    shop = Shop({1: "1", 2: "1", 3: "2"})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(
            lambda: all(len(node.discovery.instances("shop")) == 3 for node in cluster.nodes), 5.0
        )
        assert (await versions_of(cluster, 0, 60))["2"] > 10

        await cluster[0].routes.split("shop", {"2": 0.0})
        await cluster.sleep(cluster.bounds.G + 1.0)
        for caller in range(4):
            assert await versions_of(cluster, caller, 20) == {"1": 20}

        await cluster[1].routes.split("shop", {"2": 0.5})
        await cluster.sleep(1.0)
        assert 30 <= (await versions_of(cluster, 0, 100))["2"] <= 70
        keyed = {await cluster[n % 4].call(BUY, key="ann") for n in range(12)}
        assert len(keyed) == 1

        shop.failing["2"] = None
        # A caller may eject the canary before it has enough evidence for a rollback, so all call.
        failed = [(await versions_of(cluster, caller, 40))["failed"] for caller in range(4)]
        assert sum(failed) > 10
        await cluster.wait_until(
            lambda: all(node.routes.all() == {"shop": {"2": 0.0}} for node in cluster.nodes), 3.0
        )
        await cluster.sleep(0.1)
        assert await versions_of(cluster, 2, 20) == {"1": 20}

        await cluster[0].routes.split("shop", {})
        assert cluster[0].routes.all() == {}

    cluster = run_cluster(scenario, 4, services=shop)

    (note,) = [note.what for note in cluster.notes if is_logged(note.what, "router.version_failed")]
    assert (note.fields["service"], note.fields["version"], note.fields["others"]) == (
        "shop",
        "2",
        0.0,
    )


# Zones.


def test_calls_stay_in_their_zone_and_overflow_in_proportion_to_missing_capacity() -> None:
    broken: dict[int, None] = {}

    def services(machine: int) -> Sequence[Service]:
        service = Service("shop")

        @service.rpc
        async def buy() -> str:
            return "ab"[machine // 3]

        @service.check(every=0.2)
        async def disk() -> None:
            if machine in broken:
                raise OSError("the disk is full")

        return (service,)

    def health(cluster: Cluster) -> dict[str, int]:
        return Counter(i.health for node in cluster.nodes for i in node.discovery.instances("shop"))

    async def scenario(cluster: Cluster) -> None:
        for machine in range(6):
            ring = replace(cluster.settings.ring, zone="ab"[machine // 3])
            cluster.start(machine, ring=ring)
        await cluster.ready()
        await cluster.wait_until(lambda: health(cluster) == {"passing": 36}, 5.0)
        assert await versions_of(cluster, 0, 60) == {"a": 60}
        assert await versions_of(cluster, 5, 60) == {"b": 60}

        # The zone has half of the callers but only two of five instances, so a fifth overflows.
        broken[1] = None
        await cluster.wait_until(lambda: health(cluster)["critical"] == 6, 5.0)
        assert 30 <= (await versions_of(cluster, 0, 250))["b"] <= 70
        assert await versions_of(cluster, 5, 60) == {"b": 60}

        broken.clear()
        await cluster.wait_until(lambda: health(cluster) == {"passing": 36}, 5.0)
        assert await versions_of(cluster, 0, 60) == {"a": 60}

    run_cluster(scenario, 6, first=0, services=services)


# Failure reports.


# The instance in the caller's own process.


@pytest.mark.guarantee("calls", "The instance in the caller's process")
def test_calls_stay_in_their_process_until_its_instance_is_busier_than_the_others() -> None:
    work = Work(0, 1, 2)

    async def machines_called(cluster: Cluster) -> set[int]:
        return {(await cluster[0].call(ONCE, id))[0] for id in range(30)}

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster[0].router.apply("work.*", Policy())
        assert await machines_called(cluster) == {0}
        best, *others = cluster[0].router.explain(ONCE.name)
        assert (best.node, best.reasons) == ("n0", ())
        assert all("own process is preferred" in each.reasons[0] for each in others)

        # The caller's own burst is shared out.
        work.behavior.update(dict.fromkeys(work.machines, sleep_briefly))
        found = await concurrent_calls(cluster, 0, 60, work)
        assert all(15 <= found[machine] <= 25 for machine in work.machines)

        async def hang_if_negative(id: int) -> None:
            await trio.sleep(60.0 if id < 0 else 0.0)

        # Another caller saturates the instance, which only its load reports reveal.
        work.behavior.update(dict.fromkeys(work.machines, hang_if_negative))
        await cluster.sleep(10.0)
        async with trio.open_nursery() as nursery:
            pinned = cluster[3].with_options(node="n0", timeout=120.0)
            for id in range(-20, 0):
                nursery.start_soon(pinned.call, ONCE, id)
            await cluster.sleep(1.0)
            first = len(work.runs)
            await machines_called(cluster)
            assert sum(run.machine == 0 for run in work.runs[first:]) <= 3
            nursery.cancel_scope.cancel()

        await cluster.sleep(10.0)
        assert await machines_called(cluster) == {0}

    run_cluster(scenario, 4, services=work)


def test_a_caller_that_hosts_an_instance_spreads_its_streams() -> None:
    """The router doesn't count open streams, so the local instance would never look busy."""
    running: Counter[int] = Counter()

    def services(machine: int) -> Sequence[Service]:
        service = Service("shop")

        @service.rpc
        async def export() -> AsyncIterator[int]:
            running[machine] += 1
            await trio.sleep(1.0)
            yield machine

        return (service,)

    async def scenario(cluster: Cluster) -> None:
        async def read() -> None:
            async for _ in cluster[0].call(microos.remote("shop.export", yields=int)):
                pass

        running.clear()
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].discovery.instances("shop")) == 3, 10.0)
        async with trio.open_nursery() as nursery:
            for _ in range(60):
                nursery.start_soon(read)
        assert running.keys() == {0, 1, 2}

    run_cluster(scenario, 3, services=services)


def test_a_caller_that_hosts_an_instance_is_not_held_to_its_share_of_a_rate_limit() -> None:
    def services(machine: int) -> Sequence[Service]:
        service = Service("shop")

        @service.rpc(rate=30.0, burst=9, shared=True)
        async def buy() -> str:
            return str(machine)

        return (service,)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].discovery.instances("shop")) == 3, 10.0)
        found: Counter[str] = Counter()
        for _ in range(100):  # This is twice the rate that one instance admits.
            found += await versions_of(cluster, 0, 1)
            await cluster.sleep(0.05)
        assert found.keys() == {"0", "1", "2"}

    run_cluster(scenario, 3, services=services)


# Routing rules.


Rules = dict[str, dict[str, float]]

TABLE: tuple[tuple[Rules, dict[str, str], set[int]], ...] = (
    # Each row holds the splits, the call metadata and the machines that should be called.
    ({"shop": {"2": 0.0}}, {}, {1, 2}),
    ({"shop": {"2": 1.0}}, {}, {3, 4}),
    ({"shop": {"region=eu": 0.0}}, {}, {2, 4}),
    # If several shares match an instance, the lowest wins.
    ({"shop": {"2": 1.0, "region=eu": 0.0}}, {}, {4}),
    ({"shop": {"1": 0.0, "region=eu": 1.0}}, {}, {3}),
    # If several splits match, the most specific wins, and ties are broken by name.
    ({"shop": {"2": 0.0}, "shop@tenant=a": {"2": 1.0}}, {"Tenant": "a"}, {3, 4}),
    ({"shop": {"2": 0.0}, "shop@tenant=a": {"2": 1.0}}, {"tenant": "b"}, {1, 2}),
    ({"shop@a=1": {"2": 1.0}, "shop@b=1": {"1": 1.0}}, {"a": "1", "b": "1"}, {3, 4}),
    ({"shop@a=1": {"2": 1.0}, "shop@a=1,b=1": {"1": 1.0}}, {"a": "1", "b": "1"}, {1, 2}),
)


def test_routing_rules_apply_on_all_nodes_and_can_be_rolled_back() -> None:
    """Machines 1 and 2 run version 1, and 3 and 4 run version 2. Odd machines are in region eu."""
    metadata: dict[str, str] = {}

    def services(machine: int) -> Sequence[Service]:
        region = "eu" if machine % 2 else "us"
        service = Service("shop", version=str((machine + 1) // 2), labels={"region": region})

        @service.rpc
        async def buy() -> str:
            return str(machine)

        return (service,) if machine else ()

    @microos.middleware("call")
    async def identify(call: OutgoingCall, proceed: Proceed) -> object:
        call.metadata.update(metadata)
        return await proceed(call)

    async def machines(cluster: Cluster) -> set[int]:
        """Call from every node, and return the machines that were reached."""
        await cluster.sleep(cluster.bounds.G + 1.0)
        found: Counter[str] = Counter()
        for caller in range(5):
            found += await versions_of(cluster, caller, 12)
        return {int(machine) for machine in found}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        routes, config = cluster[0].routes, cluster[3].config
        await cluster.wait_until(
            lambda: all(len(node.discovery.instances("shop")) == 4 for node in cluster.nodes), 5.0
        )
        for splits, sent, expected in TABLE:
            for name, shares in splits.items():
                await routes.split(name, shares)
            metadata.update(sent)
            assert await machines(cluster) == expected, splits
            metadata.clear()
            for name in splits:
                await routes.split(name, {})

        with pytest.raises(ValueError, match="every condition requires a value"):
            await routes.split("shop@tenant", {"2": 0.0})
        assert await machines(cluster) == {1, 2, 3, 4}
        await routes.split("shop", {"2": 0.0})
        await routes.split("shop", {"1": 0.0})
        assert await machines(cluster) == {3, 4}
        now, before, *_ = config.audit("routes", namespace="microos")
        assert {now.node, before.node} == {cluster[0].name}
        await config.rollback("routes", before.version, namespace="microos")
        assert await machines(cluster) == {1, 2}

    run_cluster(scenario, 5, services=services, middleware=(identify,))


def test_deleting_the_secret_invalidates_signed_tags_and_creates_another_one() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        splits = {"shop": {"2": 0.0}, "shop@tenant=a": {"2": 1.0}}
        await cluster[0].config.set("routes", splits, namespace="microos")
        await cluster.sleep(3.0)
        with cluster[1].routes.matching({"tenant": "a"}):
            assert await cluster[0].call(BUY) == "2"

            await cluster[0].config.delete("route-secret", namespace="microos")
            await cluster.sleep(3.0)

            assert await cluster[0].call(BUY) == "1"
        with cluster[1].routes.matching({"tenant": "a"}):
            assert await cluster[0].call(BUY) == "2"

    run_cluster(scenario, 3, services=Shop({1: "1", 2: "2"}))
