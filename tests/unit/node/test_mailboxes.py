"""The mailboxes behind the Channels layer, under faults and in virtual time."""

import logging

import pytest
import trio

from microos import Node, Service, Settings, UnauthorizedError
from microos._node.internals import features_of
from microos._node.mailboxes import Mailboxes, MailboxOptions
from microos.auth import generate_secret
from microos.errors import UnavailableError, UncertainError
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.scenarios.subscriptions import ready_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

OPTIONS = MailboxOptions("test", expiry=6, group_expiry=20, timeout=5, capacity_of=lambda name: 3)


def mailboxes(node: Node) -> Mailboxes:
    return Mailboxes(features_of(node), OPTIONS)


async def read(boxes: Mailboxes, name: str) -> list[bytes]:
    """Return the messages that arrive until a mailbox has been empty for a second."""
    messages = []
    while True:
        with trio.move_on_after(1) as scope:
            while (message := boxes.take(name)) is None:
                await boxes.wait(name)
            messages.append(message)
        if scope.cancelled_caught:
            return messages


def holds_nothing(boxes: Mailboxes) -> bool:
    return not (boxes._mailboxes or boxes._memberships or boxes._readers or boxes._replies)


def test_what_nobody_reads_or_discards_expires_and_is_freed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        owner = mailboxes(cluster[0])
        sender = mailboxes(cluster[1])
        abandoned = await owner.create("a")
        renewed = await owner.create("b")
        for name in (abandoned, renewed):
            await owner.add("room", name)

        for name in (renewed, "shared"):
            await sender.send(name, b"old")
        await trio.sleep(4)
        await sender.send("shared", b"new")
        for _ in range(50):
            await sender.send_to_group("room", b"new")
        await trio.sleep(2.5)
        assert await read(owner, renewed) == [b"new"] * 2
        assert await read(owner, "shared") == [b"new"]

        await owner.add("room", renewed)
        await trio.sleep(15)
        await sender.send_to_group("room", b"late")
        assert await read(owner, renewed) == [b"late"]
        assert await read(owner, abandoned) == []

        await trio.sleep(15)
        assert holds_nothing(owner) and holds_nothing(sender)
        assert sender._bus.count_receivers(sender._topic("group", "room")) == 0

    with caplog.at_level(logging.INFO, "microos.channels"):
        run_cluster(scenario, 2)

    # Fifty messages overflowed two mailboxes, each of which is reported once.
    assert sum("over capacity" in line for line in caplog.messages) == 2
    assert any("before they expired" in line for line in caplog.messages)


def test_a_lost_process_delays_no_group_and_an_outage_raises() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        sender = mailboxes(await ready_client(cluster, 1))
        victim = mailboxes(await ready_client(cluster, 2))
        own = await sender.create("a")
        lost = await victim.create("b")
        for name in (own, lost):
            await sender.add("room", name)

        cluster.crash(2)
        started = cluster.now
        await sender.send_to_group("room", b"first")
        assert cluster.now - started < 0.1
        try:
            await sender.send(lost, b"unheard")
        except UncertainError:
            await trio.sleep(30)
        assert cluster.now - started < 30.1 + 2 * OPTIONS.timeout
        assert await sender.send(lost, b"unheard")

        cluster.crash(0)
        await trio.sleep(30)
        for attempt in (sender.send_to_group("room", b"never"), sender.add("other", own)):
            started = cluster.now
            with pytest.raises(UnavailableError, match="no member of the cluster"):
                await attempt
            assert cluster.now - started == pytest.approx(OPTIONS.timeout, abs=0.1)
        await sender.discard("other", own)  # A consumer can still clean up.

        cluster.start(0)
        await trio.sleep(30)
        await sender.add("room", own)
        await sender.send_to_group("room", b"second")
        assert await read(sender, own) == [b"second"]

    run_cluster(scenario, 3, first=1, seeds=1)


def test_the_next_reader_gets_the_message_that_a_cancelled_one_was_fetching() -> None:
    async def wait_in(scope: trio.CancelScope, boxes: Mailboxes) -> None:
        with scope:
            await boxes.wait("jobs")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        boxes = mailboxes(await ready_client(cluster, 1))

        for milliseconds in range(1, 30):
            await boxes.send("jobs", b"job")
            cancelled = trio.CancelScope()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait_in, cancelled, boxes)
                await trio.sleep(milliseconds / 1000)
                cancelled.cancel()
                # Like the layer, this doesn't wait for the cancellation to take effect.
                assert await read(boxes, "jobs") == [b"job"]

    run_cluster(scenario, 2, first=1, seeds=1)


def test_a_message_within_one_process_does_not_overtake_an_earlier_one_to_a_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # An idle node delivers its own messages at once, so make it batch them, as it does under load.
    monkeypatch.setattr("microos._kernel.calls.driver.BATCH_THRESHOLD", 0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        boxes = mailboxes(cluster[0])
        name = await boxes.create("a")
        await boxes.add("room", name)

        await boxes.send_to_group("room", b"first")
        await boxes.send_to_group("room", b"second")
        await boxes.send(name, b"third")

        assert await read(boxes, name) == [b"first", b"second", b"third"]

    run_cluster(scenario, 1)


def test_applications_can_neither_see_nor_delay_nor_forge_the_layers_messages() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        owner, sender, node = mailboxes(cluster[0]), mailboxes(cluster[1]), cluster[1]
        async with node.subscribe("**", "channels.**", "channels.test.*.*.*") as messages:
            name = await owner.create("a")
            await sender.add("room", name)
            await sender.send_to_group("room", b"one")
            await sender.send(name, b"two")
            assert await read(owner, name) == [b"one", b"two"]
            await sender.clear()

            assert await node.publish("channels.news", None) == 1
            assert (await anext(messages)).topic == "channels.news"

        topic = owner._topic("process", owner.address)
        with pytest.raises(ValueError, match="reserved"):
            await node.publish(topic, None)
        with pytest.raises(ValueError, match="reserved"):
            node.subscribe(topic)
        features_of(node).messages.listen(topic, lambda data: None)  # As a modified client could.
        assert await sender.send(name, b"three")

    run_cluster(scenario, 2)


def test_a_process_that_may_not_reply_cannot_listen() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth
        await auth.accounts.create("root", scopes=["microos:admin"])
        await auth.policy.allow("event.read/channels.**", source="site", scope="")
        await auth.policy.allow("event.write/channels.test.**", source="site", scope="")
        await auth.policy.set_mode("enforce")
        allowed = mailboxes(cluster[0])
        read_only = Mailboxes(features_of(cluster[0]), OPTIONS._replace(prefix="other"))

        await allowed.add("room", await allowed.create("a"))
        with pytest.raises(UnauthorizedError, match=r"event\.write"):
            await read_only.create("a")

    settings = Settings.local(secret=generate_secret())
    run_cluster(scenario, 1, services=lambda index: [Service("site")], settings=settings)


@pytest.mark.parametrize("right", ["event.read/news", "event.read/channels.**"])
def test_a_client_that_may_not_reply_stalls_nothing(right: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        auth = cluster[0].auth
        await auth.accounts.create("root", scopes=["microos:admin"])
        for action in ("event.read/*", "event.write/*", "kv.read/*", "kv.write/*"):
            await auth.policy.allow(action, source="site", scope="")
        await auth.policy.allow(right, scope="")
        await auth.policy.set_mode("enforce")
        await join_client(cluster, 1)
        owner, sender = mailboxes(cluster[0]), mailboxes(cluster[0])
        name = await owner.create("a")
        with pytest.raises(UnauthorizedError):
            await mailboxes(cluster[1]).create("b")
        await cluster.sleep(0.5)

        with trio.fail_after(1):
            assert await sender.send(name, b"one")
            await sender.send(name.replace(owner.address, "departed"), b"unheard")
            await sender.clear()

    services = [[Service("site")], []]
    run_cluster(scenario, 2, settings=SETTINGS, services=services.__getitem__, first=0)
