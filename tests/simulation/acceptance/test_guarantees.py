"""The statements in docs/guarantees.md that the tests of the individual packages don't cover."""

from collections.abc import AsyncIterator
from contextvars import copy_context
from functools import partial
from itertools import count

import pytest
import trio

import microos
from microos import NoQuorumError, Service, Settings, UncertainError
from microos.auth import acting_as
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.kv import number_of_fact, owners, ready
from tests.support.scenarios.limits import Load, api_on, known, reachable
from tests.support.scenarios.packages import SETTINGS as WITH_SECRET
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


@pytest.mark.guarantee("calls", "Streams")
def test_an_idempotent_stream_is_not_retried_after_its_first_item() -> None:
    feed, started = Service("feed"), list[str]()

    @feed.rpc(idempotent=True)
    async def follow() -> AsyncIterator[int]:
        started.append(microos.current_node().name)
        yield 1
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].discovery.instances("feed")) == 2, 5.0)
        async with cluster[0].call(follow) as items:
            assert await anext(items) == 1
            cluster.crash(int(started[0].removeprefix("n")))

            with pytest.raises(UncertainError):
                await anext(items)
        assert len(started) == 1

    run_cluster(scenario, 3, services=lambda number: [feed] * (number > 0))


@pytest.mark.guarantee("calls", "Rate limits")
def test_a_dead_instance_keeps_its_share_of_a_rate_limit_for_a_minute() -> None:
    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 2)
        cluster.crash(2)
        await cluster.wait_until(lambda: reachable(cluster[0]) == 1, 20.0)

        await cluster.sleep(55.0)
        assert await Load(cluster).run({0: 30.0}, seconds=2.0) == pytest.approx(10, abs=2)
        await cluster.sleep(5.0)
        assert await Load(cluster).run({0: 30.0}, seconds=2.0) == pytest.approx(20, abs=2)

    services = api_on(1, 2, rate=20, burst=2, shared=True)
    run_cluster(scenario, 3, settings=Settings.lan(), services=services, within=120.0)


@pytest.mark.guarantee("context-and-cancellation", "Identity")
def test_a_task_that_outlives_its_request_does_not_call_as_the_service() -> None:
    shop = Service("shop")

    @shop.rpc(public=True)
    async def whoami() -> str:
        identity = microos.current_call().identity
        return "nobody" if identity is None else identity.name

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth
        token = await auth.issue("ann", await auth.accounts.create("ann"))
        account = {"client_id": "shop", "client_secret": await auth.accounts.create("shop")}
        cluster.start(1, auth=cluster.settings.replace(auth=account).auth)
        await cluster.machines[1].opened.wait()
        await cluster[1].wait_ready()
        ann, seen = await auth.verify(token.access_token), list[str]()

        async def background() -> None:
            seen.append(await cluster[1].call(whoami))
            for identity in (ann, None):
                with acting_as(identity):
                    seen.append(await cluster[1].call(whoami))

        with acting_as(ann):
            inherited = copy_context()
        async with trio.open_nursery() as nursery:
            inherited.run(nursery.start_soon, background)

        assert seen == ["nobody", "ann", "shop"]

    run_cluster(scenario, 2, first=1, seeds=1, settings=WITH_SECRET, services=lambda _: [shop])


@pytest.mark.guarantee("messages", "Dead and slow subscribers")
def test_a_suspended_subscriber_delays_its_publisher_once_and_its_messages_count_as_lost() -> None:
    watcher = Service("watcher")

    @watcher.on("price")
    async def hear(price: int) -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: bool(cluster[0].discovery.instances("watcher")), 5.0)
        cluster.pause(2, 30.0)

        began = cluster.now
        for price in range(600):
            await cluster[0].publish("price", price)

        assert cluster.now - began == pytest.approx(0.05, abs=0.01)
        await cluster.wait_until(
            lambda: cluster[0].statistics().counters.get("messages.lost") == 600, 20.0
        )

    run_cluster(scenario, 3, services=lambda number: [watcher] * (number == 2))


@pytest.mark.guarantee("background-tasks", "Cancellation")
@pytest.mark.guarantee("background-tasks", "Delays")
def test_a_delayed_task_starts_on_time_unless_it_is_cancelled() -> None:
    mailer, started = Service("mailer"), dict[str, float]()

    @mailer.task
    async def remind(name: str) -> None:
        started[name] = trio.current_time()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks, due = cluster[0].tasks, trio.current_time() + 10.0
        await tasks.enqueue(remind, "ann", delay=10.0)
        assert await (await tasks.enqueue(remind, "bob", delay=10.0)).cancel()

        await cluster.sleep(15.0)

        assert started.keys() == {"ann"}
        assert due <= started["ann"] < due + 1.0

    run_cluster(scenario, 1, services=lambda _: [mailer])


@pytest.mark.guarantee("failures", "Lost, joining and leaving owners")
@pytest.mark.guarantee("partitions", "Each package")
def test_only_the_in_memory_store_works_without_a_raft_quorum() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        key = next(key for key in map(str, count()) if {0, 1} <= {*owners(cluster, key)})
        things = cluster[0].kv.bucket("things", int)
        stock = cluster[0].kv.bucket("stock", int, durable=True)
        await stock.put("book", 1)

        cluster.partition([0, 1], [2, 3, 4])
        await cluster.wait_until(lambda: not cluster[0].statistics().leader, 5.0)
        await cluster.sleep(cluster.bounds.S)

        await things.put(key, 1)
        assert await things.incr(key) == await things.get(key) == 2
        with pytest.raises(NoQuorumError):
            await stock.get("book", timeout=1.0)
        with pytest.raises(NoQuorumError):
            await stock.put("book", 2, timeout=1.0)

    run_cluster(scenario, 5)


@pytest.mark.guarantee("consistency-level-quorum", "Uncertain writes")
@pytest.mark.guarantee("multi-key-operations", "Batches, scans and watches")
def test_an_uncertain_write_names_its_keys_or_a_version_that_is_safe_to_retry() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def cut_off_once_stored(key: str) -> None:
            while await things.get(key, consistency="one") is None:
                await cluster.sleep(0.001)
            cluster.partition([0], [1, 2])

        await ready(cluster)
        things = cluster[0].kv.bucket("things", int)
        cluster.set_fault_profile(latency=0.02)

        cluster.start_soon(partial(cut_off_once_stored, "a"))
        with pytest.raises(UncertainError) as many:
            await things.put_many({"a": 1, "b": 1}, timeout=0.5)
        cluster.heal()
        await ready(cluster)
        cluster.start_soon(partial(cut_off_once_stored, "c"))
        with pytest.raises(UncertainError) as one:
            await things.put("c", 1, timeout=0.5)
        cluster.heal()
        await ready(cluster)
        await things.put("c", 2)
        await things.put("c", 1, version=number_of_fact(one.value))

        assert many.value.facts["keys"] == ("a", "b")
        assert await things.get("c") == 2

    run_cluster(scenario, 3)


@pytest.mark.guarantee("config-and-locks", "Reads and staleness")
def test_a_follower_reports_stale_config_after_one_election_timeout() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        follower = (cluster.leader() + 1) % 3
        config = cluster[follower].config
        assert not config.read("limit").is_stale

        cluster.partition([follower], sorted({0, 1, 2} - {follower}))

        await cluster.sleep(cluster.bounds.E + cluster.bounds.tick)
        assert config.read("limit").is_stale

    run_cluster(scenario, 3)


@pytest.mark.guarantee("config-and-locks", "Crashes")
def test_a_killed_holder_frees_its_lock_by_restarting_with_its_data_directory() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def hold() -> None:
            async with cluster[holder].sync.lock("ledger", ttl=60.0):
                held.set()
                await trio.sleep_forever()

        await cluster.ready()
        other, holder = cluster[cluster.leader()], (cluster.leader() + 1) % 3
        held = trio.Event()
        cluster.start_soon(hold)
        await cluster.wait_until(held.is_set, 1.0)
        cluster.crash(holder, power=False)
        cluster.restart(holder)
        await cluster.ready()

        async with cluster[holder].sync.lock("another"), other.sync.lock("ledger", wait=1.0):
            pass

    run_cluster(scenario, 3)


@pytest.mark.guarantee("leases", "Grace period")
def test_a_stopping_node_grants_locks_only_until_its_work_has_finished() -> None:
    shop = Service("shop")

    @shop.rpc
    async def buy() -> int:
        await trio.sleep(1.0)
        async with microos.current_node().sync.lock("ledger") as lease:
            return lease.token

    async def scenario(cluster: Cluster) -> None:
        async def stop_soon() -> None:
            await cluster.sleep(0.5)
            await cluster.stop(1)

        await cluster.ready()
        worker = await start_client(cluster, 1)
        await cluster.wait_until(lambda: bool(cluster[0].discovery.instances("shop")), 5.0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_soon)
            assert await cluster[0].call(buy) > 0

        with pytest.raises(NoQuorumError):
            async with worker.sync.lock("ledger"):
                pass

    run_cluster(scenario, 2, first=1, seeds=1, services=lambda number: [shop] * number)


@pytest.mark.guarantee("leases", "Hung event loops")
def test_a_lease_with_the_default_ttl_survives_a_stall_of_eight_seconds() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 1)

        # The stalls begin just after one renewal and just before the next.
        for delay in (0.1, 4.9):
            async with client.sync.lock("ledger") as lease:
                await cluster.sleep(delay)
                cluster.pause(1, 8.0)
                await cluster.sleep(8.001)
                lease.check()
            await cluster.sleep(2 * cluster.settings.sync.ttl)

    run_cluster(scenario, 2, first=1, seeds=1, settings=Settings.lan(), within=200.0)
