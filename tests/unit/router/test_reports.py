"""Reports about failing instances: when they start, how long they last and what they cost."""

from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio
from trio.testing import MockClock

from microos._base.encoding.codec import encode
from microos._kernel.membership.health import (
    STATE_HEALTH,
    HealthAdvert,
    HealthAnnouncer,
    health_of,
    name_hash,
)
from microos.router._balancing.pick import LoadBalancer
from microos.router._health.reports import FailureReports
from tests.unit.gossip.network import Process, Simulation
from tests.unit.router.fake import Endpoint, FakeKernel, connection_refused, node, raises, router_on

BUY = Endpoint()


async def test_a_report_expires_after_the_last_failure(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 4))
    kernel.scripts[node(1)] = raises(connection_refused)
    router = router_on(kernel)
    while not kernel.health.failing:
        await router._routing.call(BUY, ("book",))

    # The caller makes no more calls, so it cannot learn that the instance has recovered.
    await trio.sleep(60.0)

    assert kernel.health.failing == []


async def test_a_success_clears_a_report(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 2))
    kernel.default = raises(connection_refused)
    router = router_on(kernel)
    with pytest.raises(Exception, match="refused"):
        await router._routing.call(BUY, ("book",))
    await trio.sleep(0.1)
    assert len(kernel.health.failing) == 1

    kernel.default = FakeKernel(range(0)).default
    await router._routing.call(BUY, ("book",))
    await trio.sleep(10.1)

    assert kernel.health.failing == []


async def test_only_the_reports_of_two_live_nodes_count(autojump_clock: MockClock) -> None:
    kernel = FakeKernel(range(1, 5))
    router = router_on(kernel)
    advert = encode(HealthAdvert("ready", 1.0, failing=(name_hash(f"shop/{node(1)}"),)))

    def report(*numbers: int) -> tuple[str, ...]:
        for number in range(2, 5):
            states = ((STATE_HEALTH, advert),) if number in numbers else ()
            member = kernel._members[node(number)]
            kernel._members[node(number)] = msgspec.structs.replace(member, states=states)
        kernel.notify()
        (found,) = [row for row in router.explain("shop.buy") if row.node == "node-1"]
        return tuple(reason for reason in found.reasons if "report" in reason)

    assert report(2) == ()
    assert report(2, 3) == ("reported as failing by several other nodes",)
    assert report() == ()


class Caller:
    """A node that calls 20 services. One instance of each fails."""

    def __init__(self, sim: Simulation, process: Process) -> None:
        self.sim, self.process = sim, process
        random = Random(process.me.node_id)
        clock: Any = SimpleNamespace(now=lambda: sim.now, call_at=sim._schedule)
        membership: Any = SimpleNamespace(update=partial(sim.do, process))
        kernel = SimpleNamespace(
            runtime=SimpleNamespace(clock=clock, random=lambda consumer: random),
            members=SimpleNamespace(health=HealthAnnouncer(membership, clock)),
        )
        self.reports = FailureReports(cast(Any, kernel))
        self.pools: dict[str, LoadBalancer] = {}
        for number in range(20):
            pool = self.pools[f"service-{number}"] = LoadBalancer(process.me.node_id, random)
            pool.on_failing = partial(self.reports.add, f"service-{number}")
            pool.sync([(f"node-{2 * number:03}", False)])

    def call(self) -> None:
        """Call the failing instances that this node does not avoid."""
        members = self.process.core.members()
        self.reports.read(
            [member for member in members if member.node_id != self.process.me.node_id]
        )
        for service, pool in self.pools.items():
            (instance,) = pool.candidates
            is_reported = self.reports.failing(service, [instance.node_id])
            if not is_reported and not pool.is_suspect(instance, self.sim.now):
                pool.failed(instance, self.sim.now)


@pytest.mark.sim
@pytest.mark.slow
def test_reports_cost_at_most_a_kilobyte_per_second_if_an_instance_of_each_service_fails() -> None:
    sim = Simulation()
    sim.checked = False
    sim.cluster(50)
    sim.run_until(sim.agree, 10.0)
    callers = [Caller(sim, process) for process in sim.running]

    def rate(seconds: int) -> float:
        """Return the bytes per second that each node sends."""
        before = sum(process.bytes for process in sim.running)
        sim.run(seconds)
        return (sum(process.bytes for process in sim.running) - before) / seconds / 50

    sim.run(5.0)
    usual = rate(10)
    for tick in range(600):
        # Most reports are sent in the first seconds.
        if tick < 50 or tick % 10 == 0:
            for caller in callers:
                sim._schedule(sim.now + tick / 10, caller.call)

    assert rate(60) - usual <= 1000
    reported = {hash for m in sim.running[0].core.members() for hash in health_of(m).failing}
    assert len(reported) == 20
