"""A full share stops new work, but not the handlers that empty it, and makes no dead letters."""

import pytest

import microos
from microos import LimitError, Service
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def relay(group: str, pattern: str, target: str, done: list[str]) -> Service:
    """Return a service that publishes to `target` for each event on another topic."""
    service = Service(group)

    @service.on(pattern, group=group, durable=True, attempts=1)
    async def step(value: str, topic: str) -> None:
        if value != "follow-up":
            await microos.current_node().events.topic(target, str).publish("follow-up")
            done.append(group)

    return service


async def redeploy(cluster: Cluster, *services: Service) -> None:
    await cluster.stop(0)
    cluster.deploy(0, *services)
    await cluster.open(0)
    await cluster.ready()


async def fill_shares(cluster: Cluster, *topics: str) -> None:
    """Stop all consumers, and let a backlog of 12 events on each topic expire."""
    await cluster.ready()
    await cluster[0].wait_ready()
    await cluster[0].events.retention(seconds=24, size=400_000)
    await redeploy(cluster)
    for topic in topics * 12:
        await cluster[0].events.topic(topic, str).publish("x" * 10_000)
    await cluster.sleep(30.0)
    for topic in topics:
        with pytest.raises(LimitError) as caught:
            await cluster[0].events.topic(topic, str).publish("new")
        assert caught.value.reason == "quota"


def test_handlers_publish_past_the_shares_that_stop_their_own_topic() -> None:
    done: list[str] = []
    services = [relay(name, "order.*", f"order.{name}", done) for name in ("billed", "packed")]

    async def scenario(cluster: Cluster) -> None:
        done.clear()
        await fill_shares(cluster, "order.placed")

        await redeploy(cluster, *services)

        await cluster.wait_until(lambda: len(done) == 24, 10.0)
        await cluster.sleep(3.0)
        await cluster[0].events.topic("order.placed", str).publish("new")

    run_cluster(scenario, 1, seeds=1, services=lambda _: services)


def test_the_services_that_a_handler_calls_publish_past_its_share_too() -> None:
    done: list[str] = []
    orders, billing = Service("orders"), Service("billing")

    @billing.rpc
    async def announce() -> None:
        await microos.current_node().events.topic("order.billed", str).publish("follow-up")

    @billing.rpc
    async def bill() -> None:
        await microos.current_node().call(announce)

    @orders.on("order.*", group="orders", durable=True)
    async def handle(value: str) -> None:
        if value != "follow-up":
            await microos.current_node().call(bill)
            done.append(value)

    async def scenario(cluster: Cluster) -> None:
        done.clear()
        await fill_shares(cluster, "order.placed")
        await redeploy(cluster, billing)
        with pytest.raises(microos.RemoteError, match="has filled its share"):
            await cluster[0].call(bill)

        await redeploy(cluster, orders, billing)

        await cluster.wait_until(lambda: len(done) == 12, 10.0)

    run_cluster(scenario, 1, seeds=1, services=lambda _: [orders, billing])


def test_two_groups_that_publish_to_each_other_empty_their_shares() -> None:
    done: list[str] = []
    services = [relay("orders", "paid", "placed", done), relay("payments", "placed", "paid", done)]

    async def scenario(cluster: Cluster) -> None:
        done.clear()
        await fill_shares(cluster, "placed", "paid")

        await redeploy(cluster, *services)

        await cluster.wait_until(lambda: len(done) == 24, 60.0)

    run_cluster(scenario, 1, seeds=1, services=lambda _: services)


def test_another_groups_full_share_uses_up_no_attempts() -> None:
    done: list[str] = []
    billing = relay("billing", "payment", "paid", done)

    async def scenario(cluster: Cluster) -> None:
        done.clear()
        await fill_shares(cluster, "paid")
        await redeploy(cluster, billing)
        events = cluster[0].events

        await events.topic("payment", str).publish("first")
        await cluster.sleep(10.0)
        (failing,) = await events.failing("billing")
        assert "delete-group forgotten" in failing.error
        assert not done

        await events.delete_group("forgotten")
        await cluster.wait_until(lambda: done == ["billing"], 60.0)
        assert await events.dead_letters("billing") == []

    run_cluster(scenario, 1, seeds=1, services=lambda _: [relay("forgotten", "paid", "z", [])])


@pytest.mark.parametrize("role", ["member", "client"])
@pytest.mark.parametrize("through_a_call", [False, True])
def test_a_handler_is_not_repeated_while_it_waits_for_room(role: str, through_a_call: bool) -> None:
    mails: list[str] = []
    billing = Service("billing")

    @billing.rpc
    async def announce() -> None:
        await microos.current_node().events.topic("paid", str).publish("follow-up")

    @billing.on("payment", group="billing", durable=True)
    async def confirm(value: str) -> None:
        mails.append(value)
        await (microos.current_node().call(announce) if through_a_call else announce())

    async def scenario(cluster: Cluster) -> None:
        mails.clear()
        await fill_shares(cluster, "paid")
        if role == "member":
            await redeploy(cluster, billing)
        else:
            number = cluster.add_machine()
            cluster.deploy(number, billing)
            await cluster.open(number, client=True)
        events = cluster[0].events

        await events.topic("payment", str).publish("first")
        await cluster.sleep(100.0)
        assert mails == ["first"]

        await events.delete_group("forgotten")
        await cluster.sleep(65.0)
        assert mails == ["first", "first"]
        assert await events.failing("billing") == await events.dead_letters("billing") == []

    run_cluster(scenario, 1, seeds=1, services=lambda _: [relay("forgotten", "paid", "z", [])])


def test_a_topics_quota_uses_up_attempts() -> None:
    billing = relay("billing", "payment", "paid", [])

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.retention(quotas={"paid": 1})

        await events.topic("payment", str).publish("first")
        await cluster.sleep(5.0)

        assert len(await events.dead_letters("billing")) == 1

    run_cluster(scenario, 1, seeds=1, services=lambda _: [billing])


def test_a_hold_ends_although_no_leader_lives_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("microos.event._groups.state_machine.ABANDONED_AFTER", 20_000_000)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].wait_ready()
        for _ in range(4):
            await redeploy(cluster)
            await cluster.sleep(9.0)

        (group,) = await cluster[0].events.groups()
        assert not group.is_holding

    run_cluster(scenario, 1, seeds=1, services=lambda _: [relay("forgotten", "paid", "z", [])])


@pytest.mark.parametrize("is_freed", [True, False])
def test_a_refusal_that_the_consumer_cannot_confirm_is_free_only_a_few_times(
    is_freed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The consumer finds every topic free, as on a replica that lags.
    monkeypatch.setattr("microos.event._groups.dispatcher.full_group", lambda *_: "")
    mails: list[str] = []
    billing = Service("billing")

    @billing.on("payment", group="billing", durable=True, attempts=1)
    async def confirm(value: str) -> None:
        mails.append(value)
        await microos.current_node().events.topic("paid", str).publish("follow-up")

    async def scenario(cluster: Cluster) -> None:
        mails.clear()
        await fill_shares(cluster, "paid")
        await redeploy(cluster, billing)
        events = cluster[0].events

        await events.topic("payment", str).publish("first")
        await cluster.sleep(5.0)
        if is_freed:
            await events.delete_group("forgotten")
        await cluster.sleep(100.0)

        assert 1 < len(mails) <= 6
        assert await events.failing("billing") == []
        assert len(await events.dead_letters("billing")) == (0 if is_freed else 1)

    run_cluster(scenario, 1, seeds=1, services=lambda _: [relay("forgotten", "paid", "z", [])])


def test_a_topics_quota_uses_up_attempts_while_the_shares_are_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def status(_: object) -> None:
        raise microos.NoQuorumError("no member responded")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.retention(quotas={"paid": 1})

        with monkeypatch.context() as patch:
            patch.setattr("microos.event._log.local.EventLog.status", status)
            await events.topic("payment", str).publish("first")
            await cluster.sleep(5.0)

        assert len(await events.dead_letters("billing")) == 1

    run_cluster(scenario, 1, seeds=1, services=lambda _: [relay("billing", "payment", "paid", [])])
