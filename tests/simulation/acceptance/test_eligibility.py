"""Events, messages, schedules and leader tasks follow traffic splits and health checks."""

from collections import Counter
from collections.abc import Sequence

import pytest
import trio

from microos import Service
from tests.support.scenarios.eligibility import Mailer, run_pair
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


class Orders:
    """A service whose version is the number of its machine."""

    def __init__(self) -> None:
        self.critical: set[int] = set()
        self.broken: set[int] = set()
        self.events: Counter[int] = Counter()
        self.messages: Counter[int] = Counter()
        self.leaders: list[int] = []
        self.leads_briefly = False

    def __call__(self, machine: int) -> Sequence[Service]:
        service = Service("orders", version=str(machine))

        @service.check(every=2.0, timeout=1.5)
        async def database() -> None:
            if machine in self.critical:
                await trio.sleep_forever()

        @service.on("placed", group="orders", durable=True)
        async def confirm(number: int) -> None:
            if machine in self.broken:
                raise ConnectionError("wrong password")
            self.events[machine] += 1

        @service.on("placed", group="live", durable=False)
        async def display(number: int) -> None:
            self.messages[machine] += 1

        @service.leader_task
        async def audit() -> None:
            self.leaders.append(machine)
            if not self.leads_briefly:
                await trio.sleep_forever()

        @service.task
        async def fulfil() -> None: ...

        return (service,)

    async def place(self, cluster: Cluster, count: int = 100) -> Counter[int]:
        """Publish events with different keys, and return how many each machine has handled."""
        self.events.clear()
        self.messages.clear()
        keys = [str(number) for number in range(count)]
        await cluster[0].events.topic("placed", int).publish_many(list(range(count)), keys=keys)
        await cluster.wait_until(lambda: self.events.total() == count, 5.0)
        await cluster.sleep(0.2)
        return self.events


async def last_resort(cluster: Cluster) -> list[str]:
    findings = await cluster[0].monitor.findings()
    return [each.problem for each in findings if each.check == "no_better_instance"]


@pytest.mark.parametrize("role", ["client", "observer"])
def test_work_moves_to_the_best_instance_and_never_stops(role: str) -> None:
    orders = Orders()

    async def scenario(cluster: Cluster) -> None:
        async def expect_only(machine: int) -> None:
            await cluster.sleep(6.0)
            assert await orders.place(cluster) == orders.messages == {machine: 100}
            assert orders.leaders[-1] == machine

        await cluster[0].routes.split("orders", {"1": 1.0})
        await expect_only(1)
        assert not await last_resort(cluster)

        orders.critical.add(1)
        await expect_only(0)
        (problem,) = await last_resort(cluster)
        for work in ("orders.fulfil", "group orders", "orders.audit", "group live"):
            assert work in problem

        orders.critical.add(0)
        await expect_only(1)

        orders.critical.remove(0)
        await cluster[0].routes.split("orders", {})
        await expect_only(0)
        assert not await last_resort(cluster)
        assert orders.leaders == [0, 1, 0, 1, 0]

    run_pair(scenario, orders, role)


def test_a_canary_gets_about_its_share() -> None:
    orders = Orders()

    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("orders", {"1": 0.1})
        await cluster.sleep(2.0)
        # It gets whole partitions, over which only many keys spread evenly.
        assert 50 <= (await orders.place(cluster, 1000))[1] <= 175
        assert 50 <= orders.messages[1] <= 175

    run_pair(scenario, orders)


@pytest.mark.parametrize("fault", ["no share", "critical"])
def test_a_recycled_worker_takes_no_events_while_it_starts(fault: str) -> None:
    orders = Orders()

    async def scenario(cluster: Cluster) -> None:
        await cluster.stop(1)
        if fault == "critical":
            orders.critical.add(1)
        else:
            await cluster[0].routes.split("orders", {"1": 0.0})
        cluster.start(1, client=True)
        for _ in range(15):
            assert await orders.place(cluster, 10) == {0: 10}
        assert len((await cluster[0].events.groups())[0].consumers) == 2

    run_pair(scenario, orders)


def test_a_leader_task_stays_away_from_a_worse_instance_between_two_runs() -> None:
    orders = Orders()
    orders.leads_briefly = True

    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("orders", {"1": 0.0})
        await cluster.sleep(1.0)
        orders.leaders.clear()
        await cluster.sleep(40.0)
        assert set(orders.leaders) == {0}

    run_pair(scenario, orders)


def test_a_rolled_back_version_keeps_only_the_schedules_that_nobody_else_declares() -> None:
    def services(machine: int) -> Sequence[Service]:
        service = Service("orders", version=str(machine))

        @service.cron("0 0 * * *")
        async def common() -> None: ...

        if machine == 0:

            @service.cron("0 0 * * *")
            async def novel() -> None: ...

        return (service,)

    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("orders", {"0": 0.0})
        await cluster.sleep(2.0)
        leaders = {each.name: each.node for each in cluster[0].sync.owners()}
        assert leaders == {"orders.common": cluster[1].name, "orders.novel": cluster[0].name}
        (problem,) = await last_resort(cluster)
        assert "orders.novel" in problem
        assert "orders.common" not in problem

    run_pair(scenario, services)


def test_a_consumer_that_fails_everything_is_ejected_until_it_works() -> None:
    orders = Orders()

    async def scenario(cluster: Cluster) -> None:
        orders.broken.add(1)
        assert await orders.place(cluster) == {0: 100}
        assert cluster.logged("event.consumer_ejected")
        findings = await cluster[0].monitor.findings()
        (problem,) = [each.problem for each in findings if each.check == "failing_worker"]
        assert f"on {cluster[1].name}," in problem
        await cluster.sleep(35.0)
        assert await orders.place(cluster) == {0: 100}
        orders.broken.clear()
        await cluster.sleep(65.0)
        assert (await orders.place(cluster))[1] > 30

    run_pair(scenario, orders)


def test_a_common_outage_does_not_use_up_attempts_in_handovers() -> None:
    orders = Orders()

    async def scenario(cluster: Cluster) -> None:
        orders.broken = {0, 1}
        await cluster[0].events.topic("placed", int).publish_many(list(range(30)))
        await cluster.sleep(70.0)
        failing = await cluster[0].events.failing("orders")
        assert len(failing) == 30
        assert max(each.attempts for each in failing) == 7  # As many as the backoff allows.

    run_pair(scenario, orders)


def test_no_consumer_is_ejected_while_most_of_them_fail() -> None:
    orders = Orders()
    orders.broken = {1, 2}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2.0)
        await cluster[0].events.topic("placed", int).publish_many(list(range(90)))
        await cluster.sleep(3.0)
        (group,) = await cluster[0].events.groups()
        assert group.lag and not group.ejected

    run_cluster(scenario, 3, services=orders)


def test_a_handover_keeps_the_backoff_unless_an_operator_has_ended_it() -> None:
    orders = Orders()
    orders.broken.add(1)

    async def scenario(cluster: Cluster) -> None:
        events = cluster[0].events
        await events.topic("placed", int).publish_many([1, 2])
        await cluster.sleep(16.0)
        await cluster.stop(1)
        await events.retry_one("orders", (await events.failing("orders"))[0].id)
        orders.broken.clear()
        await cluster.open(1, client=True)
        await cluster.sleep(4.0)
        assert orders.events == {1: 1}
        await cluster.wait_until(lambda: orders.events == {1: 2}, 13.0)

    run_pair(scenario, lambda machine: orders(machine) if machine else ())


def test_failures_that_a_consumer_has_only_inherited_do_not_eject_it() -> None:
    orders = Orders()
    orders.broken = {0, 1}

    async def scenario(cluster: Cluster) -> None:
        await cluster.stop(1)
        await cluster[0].events.topic("placed", int).publish_many(list(range(30)))
        await cluster.sleep(0.5)
        await cluster.open(1, client=True)
        await cluster.sleep(10.0)
        (group,) = await cluster[0].events.groups()
        assert group.ejected == (cluster[0].name,)

    run_pair(scenario, orders)


async def recycle(cluster: Cluster) -> None:
    await cluster.stop(1)
    await cluster.open(1, client=True)
    await cluster.sleep(2.0)


def test_an_undecodable_event_blocks_only_its_key_until_new_code_takes_over() -> None:
    mailer = Mailer()

    async def scenario(cluster: Cluster) -> None:
        events = cluster[0].events
        await events.topic("placed").publish_many(["new", 1, 2], keys=["a", "a", "b"])
        for _ in range(3):
            await recycle(cluster)
        assert mailer.handled == [(2, 1)]
        assert [(each.stuck, each.dead_letters) for each in await events.groups()] == [(1, 0)]

        mailer.understood = int | str
        await recycle(cluster)
        assert mailer.handled == [(2, 1), ("new", 1), (1, 1)]

    run_pair(scenario, mailer)


def test_undecodable_events_share_one_bounded_wait_across_recycled_workers() -> None:
    mailer = Mailer()

    async def scenario(cluster: Cluster) -> None:
        events = cluster[0].events
        await events.topic("placed").publish_many(["x", "y", "z", 1], keys=["a"] * 4)
        for _ in range(3):
            await cluster.sleep(90.0)
            await recycle(cluster)
        assert not await events.dead_letters("mailer")
        await cluster.sleep(30.0)
        assert len(await events.dead_letters("mailer")) == 3
        assert mailer.handled == [(1, 1)]

    run_pair(scenario, mailer)


def test_an_operator_can_retry_or_give_up_on_an_undecodable_event() -> None:
    mailer = Mailer()

    async def scenario(cluster: Cluster) -> None:
        events = cluster[0].events
        await events.topic("placed").publish_many(["x", 1], keys=["a", "a"])
        await cluster.sleep(1.0)
        (waiting,) = await events.failing("mailer")
        assert waiting.attempts == 0
        assert await events.retry_one("mailer", waiting.id)
        await cluster.sleep(2.0)
        assert [each.attempts for each in await events.failing("mailer")] == [1]
        assert await events.skip("mailer", waiting.id, dead_letter=True)
        await cluster.sleep(1.0)
        assert len(await events.dead_letters("mailer")) == 1
        assert mailer.handled == [(1, 1)]

    run_pair(scenario, mailer)
