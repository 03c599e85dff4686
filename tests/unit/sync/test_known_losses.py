"""Nobody waits for a lease to expire once its holder is known to have stopped using it."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

import microos.testing
from microos import LeaseLostError, MicroosError, Node, Service, Settings, aio
from microos.sync._lease import Lease
from microos.sync._lock import Lock, set_holder
from microos.testing._sim.process import SimulatedProcess
from tests.support.seeds import current_seed
from tests.support.simulator.application import SimulatedApplication
from tests.support.simulator.scenario import Cluster
from tests.support.workers import Site

pytestmark = [pytest.mark.sim, pytest.mark.slow]

PROMPTLY = 2.0
SETTINGS = Settings.lan()
TTL = SETTINGS.sync.ttl

KINDS = ("lock", "leader", "event", "task")


class Shop(Site):
    """Workers that compete for one lease of each kind, and keep it for as long as they can.

    Args:
        hosts: The host of each worker.
    """

    def __init__(self, *hosts: int, has_server: bool = True) -> None:
        super().__init__(list(hosts), SETTINGS, has_server=has_server, services=self._services_of)
        self.holders: dict[str, SimulatedProcess] = {}
        self.starts = dict.fromkeys(KINDS, 0)
        self.candidates = set(range(len(hosts)))
        """The workers that compete for the leases when they start."""

    def _process(self, number: int) -> SimulatedProcess:
        process = self.cluster.machines[number].process
        assert process is not None
        return process

    def _services_of(self, number: int) -> list[Service]:
        return [self._service(self._process(number))] if number in self.candidates else []

    async def run_application(self, number: int, node: Node) -> None:
        if number not in self.candidates:
            await trio.sleep_forever()
        while True:
            with suppress(MicroosError):
                async with node.sync.lock("ledger", wait=1000.0):
                    await self._work("lock", self._process(number))

    def _service(self, process: SimulatedProcess) -> Service:
        shop = Service("shop")

        @shop.leader_task
        async def lead() -> None:
            await self._work("leader", process)

        @shop.on("order", group="shop", durable=True, attempts=100, timeout=1000.0)
        async def handle(order: int) -> None:
            await self._work("event", process)

        @shop.task(timeout=1000.0, max_crashes=100, max_interruptions=100)
        async def pack() -> None:
            await self._work("task", process)

        self._pack = pack
        return shop

    async def _work(self, kind: str, process: SimulatedProcess) -> None:
        holder = self.holders.get(kind)
        if holder is not None and not holder.gate.dead:
            self.cluster.sim.fail("safety", kind, f"it runs on {holder.name} and {process.name}")
        self.holders[kind] = process
        self.starts[kind] += 1
        try:
            await trio.sleep_forever()
        finally:
            if self.holders[kind] is process:
                del self.holders[kind]

    async def begin_work(self, node: Node) -> None:
        await node.wait_ready(30.0)
        await self.cluster.sleep(3.0)
        await node.events.topic("order", int).publish(1)
        await node.tasks.enqueue(self._pack)
        await self.cluster.wait_until(lambda: len(self.holders) == len(KINDS), 10.0)

    async def expect_restarts(self, before: dict[str, int], within: float = PROMPTLY) -> None:
        def waiting() -> list[str]:
            return [kind for kind in KINDS if self.starts[kind] == before[kind]]

        with suppress(AssertionError):
            await self.cluster.wait_until(lambda: not waiting(), within)
        assert waiting() == []


@pytest.mark.guarantee("leases", "Exits")
@pytest.mark.parametrize("hosts", [(0, 0, 0, 0), (0, 0, 0, 0, 1, 2)], ids=["1 host", "3 hosts"])
def test_the_leases_of_each_kind_of_worker_are_free_soon_after_it_is_killed(
    hosts: tuple[int, ...],
) -> None:
    shop = Shop(*hosts, has_server=False)
    shop.candidates = {1}

    async def replace(victims: list[int], successor: int) -> None:
        """Kill workers, among them the one with all the leases, while `successor` waits."""
        shop.candidates = {successor}
        await shop.start([successor])
        await shop.cluster.sleep(3.0)
        before = dict(shop.starts)
        shop.kill(*victims)
        await shop.expect_restarts(before)

    async def scenario(cluster: Cluster) -> None:
        await shop.start([0, 1, *range(4, len(hosts))])
        await shop.begin_work(cluster[1])

        await replace([1], successor=2)

        # The member in worker 0, and then the agent, take no leases with them.
        before = dict(shop.starts)
        for member in (0, shop.agents[0]):
            shop.kill(member)
            await cluster.sleep(TTL + PROMPTLY)
        assert shop.starts == before
        assert len(shop.holders) == len(KINDS)

        shop.directories[0].agent_start_time = 0.0
        await replace([2, shop.agents[0]], successor=3)

        before = dict(shop.starts)
        shop.kill(3)  # The only worker.
        await cluster.sleep(0.1)
        await shop.start([3])
        await shop.expect_restarts(before)

    shop.cluster._run(scenario)  # type: ignore[arg-type]


@pytest.mark.guarantee("leases", "Exits")
@pytest.mark.parametrize("has_rebooted", [False, True])
def test_restarted_workers_free_their_predecessors_leases_only_with_proof(
    has_rebooted: bool,
) -> None:
    shop = Shop(0, 0, 0)

    async def scenario(cluster: Cluster) -> None:
        await shop.start([0, 1, 2])
        await shop.begin_work(cluster[1])
        before = dict(shop.starts)

        shop.kill(0, 1, 2, shop.agents[0])
        await cluster.sleep(1.0)
        if has_rebooted:  # The directory now looks like a copy, whose original may be in use.
            shop.directories[0].reboot()
        await shop.start([0, 1, 2])

        if has_rebooted:
            await cluster.sleep(TTL / 2)
            assert shop.starts == before
        await shop.expect_restarts(before, within=TTL if has_rebooted else PROMPTLY)

    shop.cluster._run(scenario)  # type: ignore[arg-type]


@pytest.mark.guarantee("leases", "Exits")
def test_a_lock_held_for_another_process_outlives_the_worker() -> None:
    shop = Shop(0, 0)
    shop.candidates = set()

    async def scenario(cluster: Cluster) -> None:
        await shop.start([0, 1])
        for name in ("own", "command"):
            lock = cluster[0].sync.lock(name)
            if name == "command":
                set_holder(lock, "host", 4711)
            cluster.start_soon(partial(hold, lock))
        await cluster.sleep(3.0)

        shop.kill(0)
        await cluster.sleep(PROMPTLY)

        assert [owner.name for owner in cluster[1].sync.owners()] == ["command"]

    async def hold(lock: Lock) -> None:
        with suppress(MicroosError):
            async with lock:
                await trio.sleep_forever()

    shop.cluster._run(scenario)  # type: ignore[arg-type]


@pytest.mark.guarantee("leases", "Outages")
def test_every_lease_resumes_soon_after_each_quorum_outage() -> None:
    shop = Shop(0, 1, 2, 0, 1, has_server=False)
    shop.candidates = {3}  # A client.

    async def scenario(cluster: Cluster) -> None:
        await shop.start([0, 1, 2, 3])
        await shop.begin_work(cluster[3])
        shop.candidates = {4}  # Its lost places in the queues must not block anyone either.
        await shop.start([4])

        for outage in (14.0, 23.0):
            await cluster.sleep(5.0)
            before = dict(shop.starts)
            cluster.partition([0, 3], [1, 4], [2])
            await cluster.sleep(outage)
            cluster.heal()
            for number in (3, 4):
                await cluster[number].config.set("marker", 1, timeout=30.0)
            await shop.expect_restarts(before)

    shop.cluster._run(scenario)  # type: ignore[arg-type]


@pytest.mark.guarantee("leases", "Outages")
def test_a_lost_leadership_is_given_back_only_after_its_thread_has_returned() -> None:
    runs: list[float] = []
    may_return = trio.Event()

    def services(number: int) -> list[Service]:
        shop = Service("shop")

        @shop.leader_task
        async def lead(lease: Lease) -> None:
            runs.append(cluster.now)
            await may_return.wait()

        return [shop]

    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_until(lambda: len(runs) == 1, 30.0)
        cluster.partition([0], [1], [2])
        await cluster.sleep(14.0)
        cluster.heal()
        await cluster[0].config.set("marker", 1, timeout=30.0)

        await cluster.sleep(2 * PROMPTLY)
        assert len(runs) == 1
        may_return.set()
        await cluster.wait_until(lambda: len(runs) > 1, PROMPTLY)

    cluster = Cluster(3, settings=SETTINGS, services=services)
    for machine in cluster.machines:
        machine.adapter_factory = SimulatedApplication(machine.machine_clock, "threads").attach  # type: ignore[arg-type]
    cluster.run(scenario)


@pytest.mark.guarantee("leases", "Outages")
@pytest.mark.parametrize("outage", [9.0, 18.0], ids=["within the TTL", "beyond the TTL"])
def test_locks_and_cron_of_an_asyncio_application_resume_after_an_outage(outage: float) -> None:
    shop = Service("shop")
    ticks: list[None] = []

    @shop.cron("* * * * * *")
    async def tick() -> None:
        ticks.append(None)

    async def hold(node: aio.Node, name: str, until: asyncio.Event) -> None:
        with suppress(LeaseLostError):
            async with node.sync.lock(name):
                try:
                    await until.wait()
                finally:
                    await until.wait()  # Losing the lock doesn't end the block.

    @microos.testing.cluster(
        3, shop, settings=SETTINGS, timeout=200, schedules=True, seed=current_seed()
    )
    async def scenario(cluster: microos.testing.Cluster) -> None:
        node: Any = cluster[0]
        ends = {"quick": asyncio.Event(), "slow": asyncio.Event()}
        holders = [asyncio.create_task(hold(node, name, end)) for name, end in ends.items()]
        await cluster.sleep(2.0)
        cluster.partition([0], [1], [2])
        await cluster.sleep(1.0)
        ends["quick"].set()
        await cluster.sleep(outage - 1.0)
        cluster.heal()
        await node.config.set("marker", 1, timeout=30.0)
        before = len(ticks)

        await cluster.sleep(PROMPTLY)
        assert len(ticks) > before
        assert node.sync.owner("quick") is None
        assert node.sync.owner("slow") is not None
        ends["slow"].set()
        await cluster.wait_until(lambda: node.sync.owner("slow") is None, PROMPTLY)
        await asyncio.gather(*holders)

    scenario()
