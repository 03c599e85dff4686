"""A lease lasts as long as the code that holds it, but never outlives its event loop."""

from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
import pytest

from microos import Event, LeaseLostError, NoQuorumError, Service, Settings
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.portal.proxy import Adapter
from microos._kernel.execution.portal.threads import BlockingFrontEnd
from microos.event._record import PARTITIONS, key_hash
from microos.sync._lease import Lease
from tests.support.log_events import logged_fields
from tests.support.scenarios.clients import start_client
from tests.support.simulator.application import FrontEnd, SimulatedApplication
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

TTL = 2.0
GRACE = 8.0
PROMPTLY = 0.3
"""Seconds for a release and the next grant, which is far less than the TTL."""

OLD, NEW = 1, 2
"""The machines of the two instances. Machine 0 is the only voter."""

KEYS = list({key_hash(f"k{n}", 0) % PARTITIONS: f"k{n}" for n in range(500)}.values())
"""One key for each partition."""


class Run(msgspec.Struct):
    began: float
    ended: float | None = None
    attempt: int = 0


class Shop:
    """Two instances with a leader task, a consumer and a lock. The old instance's code is slow.

    Args:
        until: When each kind of code finishes on the old instance, in seconds after `self.origin`.
    """

    def __init__(self, front_end: FrontEnd, **until: float) -> None:
        settings = Settings.local(sync={"ttl": TTL}, shutdown={"grace_period": GRACE})
        self.cluster = Cluster(3, settings=settings, seeds=1, first=1, services=self._services)
        self.cluster.machines[OLD].adapter_factory = self._attach
        self._front_end: FrontEnd = front_end
        self.runs: dict[tuple[str, int], Run] = {}
        self.origin = 1e9
        self.fails = False
        self._until = until

    def _attach(self, portal: Portal, threads: BlockingFrontEnd) -> Adapter:
        process = self.cluster.machines[OLD].process
        assert process is not None
        self.application = SimulatedApplication(process.clock, self._front_end)
        return self.application.attach(portal, threads)

    async def work(self, what: str, machine: int, attempt: int = 0) -> None:
        run = self.runs[what, machine] = Run(self.cluster.now, attempt=attempt)
        if machine == OLD and what in self._until:
            while self.cluster.now < self.origin + self._until[what]:
                await self.application.sleep(0.05)
        run.ended = self.cluster.now

    async def hold_lock(self, machine: int) -> None:
        async with self.cluster[machine].sync.lock("ledger", wait=60.0):
            await self.work("lock", machine)

    def _services(self, machine: int) -> list[Service]:
        shop = Service("shop")

        @shop.leader_task
        async def lead(lease: Lease) -> None:
            await self.work("leader", machine)
            while True:
                lease.check()
                await self.cluster.sleep(0.05)

        @shop.on("order", group="shop", durable=True, attempts=1, timeout=30.0)
        async def handle(what: str, event: Event[Any]) -> None:
            await self.work(what, machine, event.attempt)
            if self.fails and machine == OLD:
                raise ConnectionError("the application has closed its database")

        return [shop] if machine else []

    async def publish(self, what: str, key: str) -> None:
        await self.cluster[0].events.topic("order", str).publish(what, key=key)

    async def start(self) -> None:
        """Let the old instance take every lease, and the new one wait for them."""
        cluster = self.cluster
        await cluster.ready()
        await start_client(cluster, OLD)
        await self.publish("slow event", KEYS[0])
        await self.publish("next event", KEYS[0])
        await self.wait_for("leader", OLD)
        await self.wait_for("slow event", OLD)
        await start_client(cluster, NEW)
        await cluster.sleep(1.0)

    async def wait_for(self, what: str, machine: int) -> Run:
        await self.cluster.wait_until(lambda: (what, machine) in self.runs, 60.0, what)
        return self.runs[what, machine]


@pytest.mark.guarantee("durable-events", "Failures")
@pytest.mark.guarantee("leases", "Release")
def test_each_lease_moves_as_soon_as_its_own_code_has_finished() -> None:
    shop = Shop("threads", **{"lock": 3.0, "leader": 5.0, "slow event": 7.0})

    async def scenario(cluster: Cluster) -> None:
        await shop.start()
        cluster.start_soon(partial(shop.hold_lock, OLD))
        await shop.wait_for("lock", OLD)
        cluster.start_soon(partial(shop.hold_lock, NEW))
        shop.origin = cluster.now
        cluster.start_soon(partial(cluster.stop, OLD))
        await cluster.sleep(0.01)
        for key in KEYS[1:]:
            await shop.publish(key, key)
        await cluster.sleep(PROMPTLY)
        assert all((key, NEW) in shop.runs for key in KEYS[1:])

        for old, new in [("lock", "lock"), ("leader", "leader"), ("slow event", "next event")]:
            began, ended = (await shop.wait_for(new, NEW)).began, shop.runs[old, OLD].ended
            assert ended is not None and ended <= began < ended + PROMPTLY
        assert ("slow event", NEW) not in shop.runs
        await cluster.wait_until(lambda: not cluster.machines[OLD].running, 1.0)
        assert not logged_fields(shop.cluster, "node.grace_period_exceeded")

    shop.cluster.run(scenario)


@pytest.mark.guarantee("leases", "Grace period")
def test_leases_expire_if_their_code_outlasts_the_grace_period() -> None:
    shop = Shop("threads", **{"leader": 100.0, "slow event": 100.0})

    async def scenario(cluster: Cluster) -> None:
        await shop.start()
        shop.origin = cluster.now
        await cluster.stop(OLD)
        assert GRACE <= cluster.now - shop.origin < GRACE + 1.0

        for what in ("leader", "slow event"):
            began = (await shop.wait_for(what, NEW)).began - shop.origin
            assert GRACE + TTL / 2 < began < GRACE + TTL + PROMPTLY
        assert shop.runs["slow event", NEW].attempt == 1
        (diagnostic,) = logged_fields(shop.cluster, "node.grace_period_exceeded")
        assert set(diagnostic["leases"]) == {"leadership 'shop.lead'", "partitions of group 'shop'"}

    shop.cluster.run(scenario)


@pytest.mark.guarantee("leases", "Delivery attempts")
@pytest.mark.parametrize("way", ["fails", "is killed"])
def test_an_attempt_that_a_shutdown_interrupts_is_not_counted(way: str) -> None:
    shop = Shop("threads", **{"slow event": 1.0})
    shop.fails = True

    async def scenario(cluster: Cluster) -> None:
        await shop.start()
        shop.origin = cluster.now
        cluster.start_soon(cluster[OLD]._kernel.shutdown.stop)
        if way == "is killed":
            await cluster.sleep(0.5)
            cluster.crash(OLD)

        again = await shop.wait_for("slow event", NEW)
        assert again.attempt == 1
        assert again.began - shop.origin < (1.0 if way == "fails" else 0.5 + TTL) + PROMPTLY
        assert await cluster[0].events.search("order.dlq") == []

    shop.cluster.run(scenario)


@pytest.mark.guarantee("leases", "Grace period")
def test_a_stopping_node_leaves_the_queues_of_locks() -> None:
    """Otherwise the lock would be granted to a process that is gone, for a whole TTL."""
    shop = Shop("trio")

    async def wait_in_vain() -> None:
        with pytest.raises(NoQuorumError, match="the node is shutting down"):
            await shop.hold_lock(OLD)

    async def scenario(cluster: Cluster) -> None:
        await shop.start()
        async with cluster[0].sync.lock("ledger"):
            cluster.start_soon(wait_in_vain)
            await cluster.sleep(0.5)
            began = cluster.now
            await cluster.stop(OLD)
            assert cluster.now - began < 1.0
        async with cluster[NEW].sync.lock("ledger", wait=0):
            pass

    shop.cluster.run(scenario)


@pytest.mark.guarantee("durable-events", "Failures")
@pytest.mark.guarantee("leases", "Hung event loops")
def test_a_hung_event_loop_loses_its_leases_when_they_expire() -> None:
    shop = Shop("asyncio", leader=100.0)

    async def scenario(cluster: Cluster) -> None:
        await shop.start()
        shop.application.hang()
        await cluster.sleep(TTL / 2)
        shop.application.resume()
        await cluster.sleep(2 * TTL)
        assert ("leader", NEW) not in shop.runs

        shop.origin = cluster.now
        shop.application.hang()
        for key in KEYS:
            await shop.publish(key, key)
        assert TTL / 2 < (await shop.wait_for("leader", NEW)).began - shop.origin < TTL + PROMPTLY
        assert [(await shop.wait_for(key, NEW)).attempt for key in KEYS] == [1] * len(KEYS)
        assert logged_fields(shop.cluster, "node.event_loop_hung")

        # It competes for no lease while it is hung, and for all of them afterwards.
        await cluster.stop(NEW)
        await cluster.sleep(3 * TTL)
        assert cluster[0].sync.leader_of("shop.lead") is None
        assert not cluster[0].events._parts.consumer_groups.state_machine.groups["shop"].consumers
        del shop.runs["leader", OLD]
        shop.application.resume()
        await shop.wait_for("leader", OLD)
        await shop.publish("last event", KEYS[0])
        await shop.wait_for("last event", OLD)
        assert not any((key, OLD) in shop.runs for key in KEYS)

    shop.cluster.run(scenario)


def test_a_lease_expires_on_time_in_an_otherwise_idle_cluster() -> None:
    async def hold(cluster: Cluster) -> None:
        with suppress(LeaseLostError):
            async with cluster[OLD].sync.lock("ledger", ttl=TTL):
                await cluster.sleep(10 * TTL)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, OLD)
        cluster.start_soon(partial(hold, cluster))
        await cluster.sleep(0.1)
        cluster.crash(OLD, silent=True)
        await cluster.wait_until(lambda: not cluster[0].sync.owner("ledger"), TTL + PROMPTLY)

    Cluster(2, seeds=1, first=1).run(scenario)
