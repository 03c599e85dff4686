"""A subscription is in effect as soon as its block has been entered."""

from contextlib import AsyncExitStack
from itertools import permutations

import pytest
import trio

from microos import Node, Settings
from microos.discovery import MemberState
from microos.service import Service
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.scenarios.subscriptions import (
    check_delivery,
    opened,
    ready_client,
    start_client,
    unconfirmed,
)
from tests.support.scenarios.work import counted
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def is_listed(node: Node, other: Node, state: MemberState) -> bool:
    return any(m.node_id == other.id and m.state is state for m in node.members())


@pytest.mark.guarantee("messages", "New subscriptions")
def test_a_message_published_right_after_entering_arrives() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (2, 3, 4):
            start_client(cluster, number)
            await (await opened(cluster, number)).wait_ready()

        # Start with the clients, which have neither published nor subscribed before.
        await check_delivery(cluster, cluster[2], cluster[3])
        async with cluster[2].subscribe("order.*", group="pool") as orders:
            await cluster[4].events.topic("order.placed").publish(7)
            assert (await anext(orders)).value == 7
        for subscriber, publisher in permutations(cluster.nodes, 2):
            await check_delivery(cluster, subscriber, publisher)

    run_cluster(scenario, 5, first=2, seeds=2)


@pytest.mark.guarantee("messages", "New subscriptions")
@pytest.mark.seeds(2)
def test_nodes_that_have_just_joined_reach_each_other(seed: int) -> None:
    handled: list[str] = []
    service = Service("chat")

    @service.on("greeting")
    async def greet(text: str) -> None:
        handled.append(text)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        start_client(cluster, 3, seeds=cluster.seeds[:1])
        start_client(cluster, 4, seeds=cluster.seeds[1:2])
        await check_delivery(cluster, await opened(cluster, 3), await opened(cluster, 4))

        for greeting in ("first process", "second process"):
            cluster.start(5)
            await (await opened(cluster, 5)).wait_ready()
            assert await cluster[4].publish("greeting", greeting) == 1
            await check_delivery(cluster, cluster[3], cluster[5])
            await cluster.sleep(0.1)
            cluster.crash(5)
        assert handled == ["first process", "second process"]

    run_cluster(scenario, 6, seed=seed, first=3, services=lambda number: [service] * (number == 5))


@pytest.mark.guarantee("messages", "New subscriptions")
@pytest.mark.parametrize("frozen_role", ["publisher", "subscriber"])
@pytest.mark.parametrize("history", ["joined before", "joined meanwhile", "reaped"])
def test_a_node_that_was_declared_dead_meets_those_that_started_meanwhile(
    frozen_role: str, history: str
) -> None:
    async def use_messages(node: Node, *, as_publisher: bool) -> None:
        if as_publisher:
            await node.publish("first", 1)
        else:
            async with node.subscribe("first"):
                pass

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        member = cluster[0]
        frozen = await ready_client(cluster, 1)
        if history != "joined meanwhile":
            await ready_client(cluster, 2)
        await use_messages(frozen, as_publisher=frozen_role == "publisher")
        cluster.pause(1, 20.0)
        await cluster.sleep(19.0)
        assert is_listed(member, frozen, MemberState.DEAD) == (history != "reaped")
        if history == "joined meanwhile":
            await ready_client(cluster, 2)
        other = cluster[2]

        started = cluster.now
        await use_messages(other, as_publisher=frozen_role != "publisher")
        assert cluster.now - started < 0.5  # Nobody waits for a dead node.

        while not is_listed(other, frozen, MemberState.ALIVE):
            await cluster.sleep(0.0005)
        if history == "reaped":
            await cluster.sleep(0.1)  # Nobody remembers it, so it has to introduce itself again.
        if frozen_role == "publisher":
            await check_delivery(cluster, other, frozen)
        else:
            await check_delivery(cluster, frozen, other)

    settings = Settings()
    if history == "reaped":
        settings = settings.replace(gossip={"reconnect_timeout": 5.0})
    run_cluster(scenario, 3, first=1, seeds=1, settings=settings)


@pytest.mark.guarantee("messages", "Broadcasts")
@pytest.mark.parametrize(("publisher", "subscriber"), [(0, 1), (1, 0), (1, 2)])
def test_a_message_travels_once_to_a_node_however_many_subscriptions_it_has(
    publisher: int, subscriber: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_limits(monkeypatch, RPC_CALLS_MAX=16)
    payload = bytes(64 * 1024)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        await join_client(cluster, 2)
        groups = [""] * 20 + [f"user{number}" for number in range(20)]
        readers = [cluster[subscriber].subscribe("room", group=group) for group in groups]
        async with AsyncExitStack() as stack:
            for reader in readers:
                await stack.enter_async_context(reader)
            packets = cluster.capture()

            for _ in range(3):
                assert await cluster[publisher].publish("room", payload) == len(readers)
            await cluster.sleep(1.0)

            assert counted(cluster[publisher], "messages.lost") == 0
            assert sum(len(packet.data) for packet in packets) < 7 * len(payload)
            for reader in readers * 3:
                assert (await anext(reader)).value == payload

    run_cluster(scenario, 3, first=0, settings=SETTINGS)


@pytest.mark.parametrize("publisher", [0, 1])
def test_only_the_groups_that_reject_a_shared_message_fail_over(publisher: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        await join_client(cluster, 2)
        node = cluster[2]
        async with AsyncExitStack() as stack:
            staying = []
            leaving = []
            for group in map(str, range(10)):
                staying.append(await stack.enter_async_context(node.subscribe("a", group=group)))
                leaving.append(await stack.enter_async_context(node.subscribe("a", group=group)))
            await check_delivery(cluster, node, cluster[publisher])

            # The publisher sends several messages in one batch before it learns of this.
            for reader in leaving:
                await reader.aclose()
            for number in range(5):
                assert await cluster[publisher].publish("a", number) == len(staying)
            await cluster.sleep(1.0)

        for reader in staying:
            assert sorted([message.value async for message in reader]) == [0, 1, 2, 3, 4]

    run_cluster(scenario, 3, first=0, settings=SETTINGS)


@pytest.mark.parametrize("kind", ["events", "messages"])
def test_a_process_that_publishes_and_exits_reaches_the_subscribers(kind: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        subscriber = await ready_client(cluster, 1)
        async with subscriber.subscribe("order.placed") as messages:
            script = await ready_client(cluster, 2)
            if kind == "events":
                await script.events.topic("order.placed").publish_many([1, 2, 3])
            else:
                for number in (1, 2, 3):
                    await script.publish("order.placed", number)
            await cluster.stop(2)
            await cluster.sleep(1.0)

        assert sorted([message.value async for message in messages]) == [1, 2, 3]

    run_cluster(scenario, 3, first=1, seeds=1)


def test_a_frozen_subscriber_delays_the_first_event_by_no_more_than_its_timeout() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        subscriber = await ready_client(cluster, 1)
        script = await ready_client(cluster, 2)
        async with subscriber.subscribe("order.placed"):
            cluster.pause(1, 3.0)
            started = cluster.now
            await script.events.topic("order.placed").publish_many([1, 2, 3], timeout=0.2)
            assert cluster.now - started < 0.3
            await cluster.sleep(3.0)

    run_cluster(scenario, 3, first=1, seeds=1)


def test_subscriptions_count_as_unconfirmed_while_no_member_can_introduce_them() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        publisher = await ready_client(cluster, 1)
        known = await ready_client(cluster, 2)
        stranger = await ready_client(cluster, 3)
        await check_delivery(cluster, known, publisher)
        assert unconfirmed(known) == 0
        cluster.crash(0)
        await cluster.sleep(10.0)

        await check_delivery(cluster, known, publisher)
        async with stranger.subscribe("news"):
            assert await publisher.publish("news", 1) == 0
            assert unconfirmed(stranger) == 1

            cluster.restart(0)
            await cluster.sleep(5.0)
            assert await publisher.publish("news", 2) == 1
        await check_delivery(cluster, stranger, publisher)
        assert unconfirmed(stranger) == 1

    run_cluster(scenario, 4, first=1, seeds=1)


def test_cancelling_the_wait_ends_the_subscription() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.pause(1, 5.0)
        messages = cluster[0].subscribe("news")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(messages.__aenter__)
            await cluster.sleep(0.1)
            nursery.cancel_scope.cancel()

        assert await cluster[0].publish("news", 1) == 0

    run_cluster(scenario, 2)


def test_watches_see_a_change_that_another_node_makes_right_after_entering() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        start_client(cluster, 3)
        client = await opened(cluster, 3)
        await client.wait_ready()
        other = cluster[0]
        for number, node in enumerate((client, cluster[1])):
            name = f"item{number}"
            async with node.kv.bucket("jobs").watch(name) as states:
                await other.kv.bucket("jobs").put(name, "done")
                item = await anext(states)
                assert item is not None
                assert item.value == "done"
            async with node.config.watch(name) as versions:
                await other.config.set(name, 5)
                while (await anext(versions)).value != 5:
                    pass
            async with node.events.topic(name).subscribe() as events:
                await other.events.topic(name).publish(7)
                assert (await anext(events)).value == 7
            async with node.discovery.subscribe(name) as changes:
                other.discovery.announce(name, port=80)
                await cluster.sleep(2.0)
                change = await anext(changes)
                assert (change.kind, change.initial) == ("created", False)

    run_cluster(scenario, 4, first=3)


@pytest.mark.guarantee("messages", "Order")
def test_small_messages_do_not_overtake_large_ones() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        sizes = [900_000, 10, 10, 200_000, 10, 70_000, 10] * 4
        async with cluster[0].subscribe("feed", type=tuple[int, bytes]) as messages:
            for number, size in enumerate(sizes):
                await cluster[1].publish("feed", (number, bytes(size)))
            received = [(await anext(messages)).value[0] for _ in sizes]
        assert received == list(range(len(sizes)))

    run_cluster(scenario, 2)
