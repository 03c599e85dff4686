"""The health evaluator finds each incident in time, dates it, and clears it when it ends."""

import pytest
import trio

import microos
from tests.support.scenarios.incidents import CALLER, ONE, OTHER, Shop
from tests.support.scenarios.joining import is_ready
from tests.support.scenarios.keys import B
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]
STRANGER = 6
PRICE, REFUND = (microos.remote(f"shop.{name}", returns=int) for name in ("price", "refund"))


def test_failing_and_slow_calls_are_found_and_cleared() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        async with shop.calling(PRICE, 0.2):
            await shop.expect_silence(5.0)

            began = shop.time
            async with shop.calling(REFUND, 25.0):
                [found] = await shop.expect("error_rate")
                assert "shop.refund" in found.problem
                assert began - 10 < found.since <= began
                await cluster.sleep(24.0)
                [later] = await shop.expect("error_rate", within=0.0)
                assert later.since == found.since
            await shop.expect(within=62.0)

            shop.delays[ONE], began = 0.3, shop.time
            # The caller tries a slow instance only every 11 s. The finding needs three such calls
            # after the first, which can share its interval with quick ones.
            [found] = await shop.expect("slow_instance", within=37.0)
            assert found.problem.startswith(f"shop is slow on {cluster[ONE].name}")
            assert abs(found.since - began) <= 10
            shop.delays.clear()
            await shop.expect()

            shop.delays = {ONE: 60.0, OTHER: 60.0}
            errors, circuit = await shop.expect("error_rate", "open_circuit")
            assert cluster[CALLER].name in circuit.problem
            assert errors.subject == circuit.subject == "shop"
            shop.delays.clear()
            await shop.expect(within=62.0)

    shop.run(scenario)


def test_a_stuck_consumer_is_reported_but_one_that_is_catching_up_is_not() -> None:
    shop = Shop(handler_time=1000.0)

    async def scenario(cluster: Cluster) -> None:
        began = shop.time
        for order in range(120):
            await cluster[0].events.topic("placed", int).publish(order, key="same")
        [found] = await shop.expect("consumer_lag")
        assert found.since == pytest.approx(began, abs=1.0)

        shop.handler_time = 0.25
        await shop.expect(within=10.0)
        [group] = await cluster[0].events.groups()
        assert group.lag > 20

    shop.run(scenario)


def test_slow_disks_and_rejected_joins_are_found_and_cleared() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        async def write() -> None:
            for number in range(6):
                await cluster[0].events.topic("written", int).publish(number)
                await cluster.sleep(1.0)

        cluster.disk(2, sync=0.4)
        await write()
        [found] = await shop.expect("slow_disk")
        assert (found.subject, found.level) == ("n2", "warning")
        cluster.disk(2, sync=0.001)
        await write()
        await shop.expect(within=0.0)

        cluster.start(STRANGER, secret=B)
        [found] = await shop.expect("rejected_join")
        assert cluster.machines[STRANGER].ip in found.problem
        cluster.crash(STRANGER)
        await shop.expect(within=62.0)

    shop.run(scenario)


@pytest.mark.guarantee("monitoring", "The same findings everywhere")
@pytest.mark.system
def test_deployments_raise_no_alarm_but_crashes_do() -> None:
    shop = Shop()

    async def restart(number: int) -> None:
        shop.cluster.restart(number)
        await shop.cluster.wait_until(lambda: is_ready(shop.cluster, number), 10.0)
        await shop.cluster[number].wait_ready()

    async def scenario(cluster: Cluster) -> None:
        async with shop.calling(PRICE, 0.5), trio.open_nursery() as nursery:
            nursery.start_soon(shop.expect_silence, 100.0)
            for number in (ONE,) * 5 + (OTHER, 1, 2):
                await cluster.stop(number)
                await restart(number)
                await cluster.sleep(1.0)
            await cluster.sleep(5.0)
            nursery.cancel_scope.cancel()

        for _ in range(4):
            cluster.crash(ONE)
            await cluster.sleep(3.0)
            await restart(ONE)
            await cluster.sleep(1.0)
        assert "crash_loop" in [each.check for each in await cluster[0].monitor.findings()]
        await shop.expect(within=62.0)

    shop.run(scenario)


def test_a_daemon_that_keeps_crashing_is_reported_although_it_is_up() -> None:
    shop = Shop()

    async def looping() -> list[str]:
        findings = await shop.cluster[0].monitor.findings()
        return [each.subject for each in findings if each.check == "crash_loop"]

    async def scenario(cluster: Cluster) -> None:
        # Without downtime, it is back before anyone has declared it dead.
        for is_crash, downtime in [(False, 0), (True, 0), (True, 3), (True, 0), (True, 3)]:
            assert await looping() == []
            if is_crash:
                cluster.crash(2)
            else:
                await cluster.stop(2)
            await cluster.sleep(downtime)
            cluster.restart(2)
            await cluster.sleep(4.0)

        assert await looping() == ["n2"]
        await cluster.sleep(60.0)
        assert await looping() == []

    shop.run(scenario)


def test_a_member_that_keeps_crashing_is_reported_together_with_its_service() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(4):
            cluster.crash(2)
            await cluster.sleep(3.0)
            cluster.restart(2)
            await cluster.sleep(3.0)

        findings = await cluster[0].monitor.findings()
        assert {each.subject for each in findings if each.check == "crash_loop"} == {"shop", "n2"}

    shop = microos.Service("shop")
    run_cluster(scenario, 3, services=lambda number: [shop] if number == 2 else [])


def test_a_node_that_has_just_started_reports_nothing_critical() -> None:
    async def scenario(cluster: Cluster) -> None:
        while cluster.machines[0].node is None:
            await cluster.sleep(0.001)
        found = await cluster[0].monitor.findings(test_network=True)
        assert [each.check for each in found if each.level == "critical"] == []

    run_cluster(scenario, 1)
