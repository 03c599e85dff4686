"""Acceptance tests for observers, the nodes beyond `raft.learners` that don't store the Raft
log.
"""

from collections import Counter
from functools import partial

import pytest
import trio
from msgspec.structs import replace

import microos
from microos.sync import Lease
from tests.support.scenarios.work import AGAIN, Work
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]

SETTINGS = microos.Settings.local().replace(raft={"voters": 3, "learners": 1, "dead_after": 10.0})
LOG_REPLICAS = 4
"""Three voters and one learner."""


def roles(cluster: Cluster) -> Counter[str]:
    return Counter(node.statistics().role for node in cluster.nodes)


async def settled(cluster: Cluster, observers: int) -> None:
    expected = {"leader": 1, "follower": LOG_REPLICAS - 1, "observer": observers}
    await cluster.wait_until(
        lambda: dict(roles(cluster)) == expected, 60.0, f"the roles {expected}"
    )


@pytest.mark.guarantee("durable-events", "Storage")
def test_every_node_of_a_large_cluster_can_do_everything() -> None:
    work = Work(*range(12))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await settled(cluster, 8)
        seen: list[str] = []
        for number, node in enumerate(cluster.nodes):
            await node.config.set("limits", number)
            assert node.config.get("limits") == number
            await node.kv.bucket("carts", int).put(node.name, number)
            async with node.sync.lock("ledger") as lease:
                assert lease.token > 0
            topic = node.events.topic("order.placed", int)
            await topic.publish(number, key=node.name)
            seen += [event.key for event in await node.events.search("order.placed", limit=100)]
            assert (await node.call(AGAIN, number))[1] == number
        assert len(seen) == sum(range(13))
        observer = next(n for n in cluster.nodes if n.statistics().role == "observer")
        assert observer.statistics().ready
        ring = await cluster.ask(cluster.nodes.index(observer), "ring")
        owners = {owner["node"] for owner in ring["members"] + ring["former"] if owner["replicas"]}
        assert {node.id for node in cluster.nodes} == owners

    run_cluster(scenario, 12, settings=SETTINGS, services=work)


def test_an_observer_replaces_a_lost_voter_and_keeps_its_locks() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await settled(cluster, 3)
        observers = [n for n in range(7) if cluster[n].statistics().role == "observer"]
        held: dict[int, Lease] = {}

        async def hold(number: int) -> None:
            async with cluster[number].sync.lock(f"of {number}") as lease:
                held[number] = lease
                await trio.sleep_forever()

        for number in observers:
            cluster.start_soon(partial(hold, number))
        await cluster.wait_until(lambda: len(held) == len(observers), 5.0)
        await cluster[observers[0]].events.topic("order.placed", int).publish(1)

        cluster.crash(cluster.leader())
        await settled(cluster, 2)
        taken = next(n for n in observers if cluster[n].statistics().role != "observer")
        assert cluster[taken].name in cluster[observers[0]].statistics().learners

        for lease in held.values():
            lease.check()
        await cluster[taken].config.set("limits", 1)
        assert len(await cluster[taken].events.search("order.placed")) == 1

    run_cluster(scenario, 7, settings=SETTINGS)


def test_nodes_resume_the_right_role_after_a_restart() -> None:
    """A voter that was replaced while it was down comes back as an observer."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await settled(cluster, 2)
        ids = {node.id for node in cluster.nodes}
        observer = next(n for n in range(6) if cluster[n].statistics().role == "observer")
        voter = next(n for n in range(6) if cluster[n].statistics().role == "follower")
        await cluster[voter].events.topic("order.placed", int).publish(1)
        cluster.crash(voter)
        await cluster.stop(observer)
        cluster.restart(observer)
        await settled(cluster, 1)
        cluster.restart(voter)
        await settled(cluster, 2)
        await cluster.ready()
        assert {node.id for node in cluster.nodes} == ids
        await cluster[voter].config.set("limits", 1)

    run_cluster(scenario, 6, settings=SETTINGS)


def test_observers_leave_a_member_that_is_partitioned_from_the_leader() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: roles(cluster)["observer"] == 4, 30.0, "observers")
        learner = next(n for n in range(6) if cluster[n].statistics().role == "follower")
        observers = [node for node in cluster.nodes if node.statistics().role == "observer"]
        await cluster[0].config.set("limits", 1)
        await cluster.wait_until(lambda: all(n.config.get("limits") for n in observers), 5.0)

        cluster.partition([learner], [cluster.leader()])
        await cluster[cluster.leader()].config.set("limits", 2)

        await cluster.wait_until(lambda: all(n.config.get("limits") == 2 for n in observers), 10.0)
        assert not cluster[learner].statistics().leader

    settings = SETTINGS.replace(raft={"voters": 1})
    run_cluster(scenario, 6, settings=settings)


def test_an_observer_preserves_the_config_when_all_log_replicas_are_lost() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: roles(cluster)["observer"] == 1, 30.0, "an observer")
        observer = next(n for n in range(3) if cluster[n].statistics().role == "observer")
        await cluster[observer].config.set("limits", 7)
        for number in {0, 1, 2} - {observer}:
            cluster.crash(number)
        await cluster.wait_until(lambda: not cluster[observer].statistics().leader, 30.0)

        with pytest.raises(microos.errors.IncompleteBackupError, match="the tasks") as caught:
            await cluster[observer].backup(stale=True)
        cluster.crash(observer)
        for number in range(3):
            cluster.restart(number, disk=False)
        await cluster.ready()
        lacks = await cluster[cluster.leader()].restore(caught.value.data)

        assert lacks == caught.value.lacks
        assert cluster[cluster.leader()].config.get("limits") == 7

    run_cluster(scenario, 3, settings=SETTINGS.replace(raft={"voters": 1}))


def test_a_subscription_continues_when_its_node_becomes_an_observer() -> None:
    async def scenario(cluster: Cluster) -> None:
        received: list[str] = []

        async def read(number: int) -> None:
            async with cluster[number].events.topic("order.placed", int).subscribe() as events:
                await anext(events)
                received.append(cluster[number].name)

        await cluster.wait_until(lambda: len(cluster.nodes) == 5, 5.0, "all nodes")
        assert "observer" not in roles(cluster)
        for number in range(5):
            cluster.start_soon(partial(read, number))
        await settled(cluster, 1)
        await cluster[0].events.topic("order.placed", int).publish(1)
        await cluster.wait_until(lambda: len(received) == 5, 2.0, "an event on all nodes")

    run_cluster(scenario, 5, settings=SETTINGS)


def test_an_observer_with_a_full_disk_keeps_working_until_there_is_room_for_a_log() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await settled(cluster, 1)
        number = next(n for n in range(5) if cluster[n].statistics().role == "observer")
        observer = cluster[number]
        async with observer.sync.lock("ledger") as lease:
            cluster.disk(number, full=True)
            cluster.crash(cluster.leader())
            await cluster.wait_until(
                lambda: "full" in observer.statistics().reason, 60.0, "a log that cannot begin"
            )
            for value in range(30):
                await observer.config.set("limits", value)
                await cluster.sleep(1.0)
            await cluster.sleep(70.0)  # From here on, no write prompts the observer to try again.
            assert observer.statistics().role == "observer"
            cluster.disk(number, full=False)
            await cluster.wait_until(lambda: "observer" not in roles(cluster), 15.0, "a log")
            await cluster.wait_until(lambda: not observer.statistics().reason, 5.0, "a leader")
            lease.check()

    run_cluster(scenario, 5, settings=SETTINGS)


def test_an_observer_whose_disk_fails_while_creating_its_log_stops_with_a_reason() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await settled(cluster, 1)
        number = next(n for n in range(5) if cluster[n].statistics().role == "observer")
        cluster.disk(number, broken=True)
        cluster.crash(cluster.leader())
        why = await cluster[number].wait_failed()
        assert "disk" in why

        # It shuts down gracefully, but the others count that as a crash.
        await cluster.stop(number)
        await cluster.sleep(5.0)
        history = cluster.nodes[0].discovery.history("shop")
        crashed = [each.before.name for each in history if each.before and each.crashed]
        assert f"n{number}" in crashed

    shop = microos.Service("shop")
    run_cluster(scenario, 5, settings=SETTINGS, services=lambda number: [shop])


def test_an_observer_keeps_its_locks_while_it_gets_a_log_on_a_slow_disk() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await settled(cluster, 1)
        observer = next(n for n in range(5) if cluster[n].statistics().role == "observer")
        async with cluster[observer].sync.lock("ledger") as lease:
            cluster.disk(observer, sync=3.0)
            cluster.crash(cluster.leader())
            await cluster.wait_until(lambda: "observer" not in roles(cluster), 60.0, "a log")
            await cluster.sleep(5.0)
            lease.check()

    run_cluster(scenario, 5, settings=SETTINGS)


@pytest.mark.parametrize("way", ["stop", "crash"])
def test_permanent_observers_never_vote_and_outlast_a_restart_of_the_only_voter(way: str) -> None:
    """This is what workers that share a data directory see when one of them takes it over."""
    handled: list[int] = []
    mailer = microos.Service("mailer")

    @mailer.on("order.placed", group="mailer", durable=True)
    async def send(order: int) -> None:
        handled.append(order)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (1, 2, 3):
            raft = replace(SETTINGS.raft, observer=True)
            cluster.start(number, data_dir=None, raft=raft, kv={"require_data_dir": False})
        await cluster.wait_until(lambda: roles(cluster) == {"leader": 1, "observer": 3}, 30.0)
        await cluster.ready()
        await cluster[0].kv.bucket("carts", int).put("ann", 1)
        topic = cluster[1].events.topic("order.placed", int)
        await topic.publish(1)

        async with cluster[2].sync.lock("ledger") as lease:
            if way == "stop":
                await cluster.stop(0)
            else:
                cluster.crash(0)
            cluster.start(0, ring=replace(SETTINGS.ring, participate=False))
            await topic.publish(2)
            await cluster.sleep(3 * SETTINGS.raft.dead_after)
            lease.check()

        own = cluster[0].statistics()
        assert (own.voters, own.learners) == ((cluster[0].name,), ())
        assert await cluster[3].kv.bucket("carts", int).get("ann") == 1
        assert set(handled) == {1, 2}

    run_cluster(
        scenario,
        4,
        settings=SETTINGS,
        seeds=1,
        first=1,
        services=lambda number: [mailer] if number else [],
    )
