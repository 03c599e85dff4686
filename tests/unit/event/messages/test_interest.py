"""The protocol through which subscribers tell publishers what to send them."""

from contextlib import AsyncExitStack
from unittest.mock import Mock

import pytest
import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos.discovery import Subscription
from microos.errors import LimitError
from microos.event._messages.interest import (
    ENTRY_MAX,
    REFRESH_INTERVAL,
    UPDATE_SIZE,
    InterestAck,
    InterestUpdate,
    SubscriptionDirectory,
    _SubscriptionBacklog,
)
from microos.testing._sim.simulation import MILLISECOND
from tests.support.log_events import is_logged
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.scenarios.messages import Order, Subscribers, wait_until_subscribed
from tests.support.scenarios.subscriptions import WAIT_MAX, check_delivery, unconfirmed
from tests.support.scenarios.work import running_handlers
from tests.support.simulator.scenario import Cluster, FaultProfile, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("messages", "Many subscriptions and a frozen publisher")
def test_ten_thousand_subscriptions_churn_while_a_publisher_is_frozen() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        gateway, publisher, frozen = cluster.nodes
        sockets = {number: gateway.subscribe(f"user.{number}") for number in range(10_000)}
        await check_delivery(cluster, gateway, frozen)
        (before,) = (member for member in gateway.members() if member.node_id == gateway.id)
        cluster.pause(2, 30.0)

        # Only the first subscriptions wait for the frozen node.
        started = cluster.now
        for number in range(100):
            await sockets[number].__aenter__()
        async with trio.open_nursery() as nursery:
            for number in range(100, 10_000):
                nursery.start_soon(sockets[number].__aenter__)
        assert cluster.now - started < WAIT_MAX + 1.0
        for number in range(10_000, 10_100):
            await sockets.pop(number - 10_000).aclose()
            async with gateway.subscribe(f"user.{number}.*") as messages:
                assert await publisher.publish(f"user.{number}.inbox", number) == 1
                assert (await anext(messages)).value == number

        # The subscriptions that came and went have left no trace, not even in gossip.
        for peer in gateway._features.messages._directory._peers.values():
            assert len(peer.backlog.added) + len(peer.backlog.removed) <= len(sockets) + 2
        (after,) = (member for member in gateway.members() if member.node_id == gateway.id)
        assert (after.incarnation, after.record) == (before.incarnation, before.record)

        await cluster.sleep(started + 30.0 - cluster.now)
        await cluster.ready()
        await check_delivery(cluster, gateway, frozen)
        for number in range(0, 10_100, 50):
            assert await frozen.publish(f"user.{number}", number) == (number in sockets)
            if number in sockets:
                assert (await anext(sockets[number])).value == number

    run_cluster(scenario, 3)


@pytest.mark.parametrize("delay", ["long backlog", "stalled subscriber"])
def test_a_subscribers_own_delay_does_not_use_up_the_wait(
    delay: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos.event._messages.interest.UPDATE_SIZE", 1)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        publisher, subscriber = cluster.nodes
        await check_delivery(cluster, subscriber, publisher)
        # Their updates take longer than `WAIT_MAX` in all, but stay well below `ENTRY_MAX`.
        readers = [subscriber.subscribe("room") for _ in range(25)]
        started = cluster.now
        async with trio.open_nursery() as nursery:
            if delay == "long backlog":
                constant_latency = FaultProfile(60 * MILLISECOND, 0, rare=False, bias=False)
                cluster.rules.fault_profile = constant_latency
            else:
                cluster.pause(1, WAIT_MAX + 0.5)
            for reader in readers:
                nursery.start_soon(reader.__aenter__)

        assert await publisher.publish("room", 1) == len(readers)
        assert unconfirmed(subscriber) == 0
        assert cluster.now - started > WAIT_MAX

    run_cluster(scenario, 2)


def test_a_publisher_that_responds_slowly_delays_a_subscription_for_a_bounded_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos.event._messages.interest.UPDATE_SIZE", 1)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        readers = [cluster[1].subscribe("room") for _ in range(200)]
        cluster.set_fault_profile(latency=0.05)
        started = cluster.now
        async with trio.open_nursery() as nursery:
            for reader in readers:
                nursery.start_soon(reader.__aenter__)

        assert cluster.now - started == pytest.approx(ENTRY_MAX, abs=0.1)
        assert 0 < unconfirmed(cluster[1]) < len(readers)

    run_cluster(scenario, 2)


def test_a_publisher_that_has_forgotten_a_subscriber_learns_its_subscriptions_again() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        async with cluster[0].subscribe("news"):
            # A node does this once a partition has outlasted the member's tombstone.
            directory = cluster[1]._features.messages._directory
            for peer in list(directory._peers.values()):
                directory._forget(peer)
            assert await cluster[1].publish("news", 1) == 0

            await cluster.sleep(REFRESH_INTERVAL + 2.0)
            assert await cluster[1].publish("news", 2) == 1

    run_cluster(scenario, 2)


def test_subscriptions_are_bounded_even_if_a_client_ignores_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "SUBSCRIPTION_SEGMENTS_MAX", 4)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        member, client = cluster.nodes
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(client.subscribe("a.1", "a.2"))
            with pytest.raises(LimitError, match="limit of 4 segments"):
                await stack.enter_async_context(client.subscribe("b"))

            monkeypatch.setattr(client._features.messages._directory, "require_room", do_nothing)
            await stack.enter_async_context(client.subscribe("b"))
            assert [await member.publish(topic, 1) for topic in ("a.1", "b")] == [1, 0]
        await check_delivery(cluster, client, member)

    cluster = run_cluster(scenario, 2, first=0, settings=SETTINGS)

    assert (
        sum(is_logged(note.what, "messages.subscriptions_rejected") for note in cluster.notes) == 1
    )


def test_late_copies_of_updates_change_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[tuple[SubscriptionDirectory, InterestUpdate]] = []
    apply = SubscriptionDirectory._apply

    def record(directory: SubscriptionDirectory, update: InterestUpdate) -> InterestAck:
        received.append((directory, update))
        return apply(directory, update)

    monkeypatch.setattr(SubscriptionDirectory, "_apply", record)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        publisher, subscriber = cluster.nodes
        await check_delivery(cluster, subscriber, publisher)
        async with subscriber.subscribe("a"):
            for directory, update in received:
                apply(directory, update)
                assert await publisher.publish("a", 1) == 1

    run_cluster(scenario, 2)


def test_a_name_that_is_added_again_survives_a_long_backlog_of_removals() -> None:
    backlog = _SubscriptionBacklog(1, {})
    known = {f"s{number}" for number in range(2 * UPDATE_SIZE)}
    for name in sorted(known):
        backlog.remove(name)
    backlog.added["s0"] = Subscription(name="s0", patterns=("a",))

    while backlog.added or backlog.removed:
        removed, added = backlog.take()
        known -= set(removed)
        known |= {subscription.name for subscription in added}

    assert known == {"s0"}


def test_nodes_without_subscribers_receive_no_messages() -> None:
    subscribers = Subscribers()

    async def scenario(cluster: Cluster) -> None:
        await wait_until_subscribed(cluster, 3)
        await cluster.sleep(3.0)  # Gossip is still spreading the subscriptions, with their topic.
        # The publisher's messages to itself would never appear on the network.
        spies = []
        for number in (0, 4):
            handlers = cluster[number]._kernel.calls._inline
            spy = Mock(wraps=handlers["microos.messages"])
            handlers["microos.messages"] = spy
            spies.append(spy)
        packets = cluster.capture()
        for id in range(100):
            await cluster[0].publish("order.placed", Order(id))
        await cluster.sleep(1.0)
        assert [spy.call_count for spy in spies] == [0, 0]
        receivers = {packet.receiver for packet in packets if b"order.placed" in packet.data}
        assert receivers == {"n1", "n2", "n3"}
        assert not any(map(running_handlers, cluster.nodes))

    run_cluster(scenario, 5, services=subscribers)
