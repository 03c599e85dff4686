"""Messages and durable events."""

from collections import Counter
from datetime import UTC, datetime
from typing import Any, cast

import pytest
from pydantic import BaseModel

import microos
from microos import Event, Service, UnavailableError
from tests.support.app import PATIENCE, App


class Order(BaseModel):
    id: int


@pytest.mark.guarantee("messages", "Consumer groups")
async def test_every_subscriber_and_one_subscriber_per_group_get_a_message(app: App) -> None:
    watcher = Service("watcher")
    received: list[tuple[str, int]] = []
    shared: list[tuple[int, str]] = []

    @watcher.on("order.placed", "order.paid")
    async def read(order: Order) -> None:
        received.append((microos.current_node().name, order.id))

    @watcher.on("order.**", group="pool", durable=False)
    async def share(order: Order, topic: str) -> None:
        shared.append((order.id, topic))

    node, other = await app.open(watcher), await app.open(watcher)
    names = [node.name, other.name]

    for id in range(100):
        assert await node.publish("order.placed", Order(id=id)) == 3
    assert await node.publish("order.placed.eu", Order(id=100)) == 1
    assert await node.publish("payment.failed", Order(id=101)) == 0
    await app.eventually(lambda: len(received) >= 200 and len(shared) >= 101)

    assert Counter(received) == {(name, id): 1 for name in names for id in range(100)}
    assert sorted(shared) == [(id, "order.placed") for id in range(100)] + [
        (100, "order.placed.eu")
    ]


async def test_a_message_that_only_a_durable_handler_waits_for_is_rejected(app: App) -> None:
    mailer = Service("mailer")

    @mailer.on("order.placed", "audit.**", group="mailer", durable=True)
    async def confirm(order: int) -> None: ...

    await app.open(mailer)
    node = await app.open()

    with pytest.raises(microos.RejectedError, match=r"'mailer'.*node\.events\.topic"):
        await node.publish("order.placed", 1)
    assert await node.publish("audit.room", 1) == 0
    async with node.subscribe("order.placed"):
        assert await node.publish("order.placed", 1) == 1


@pytest.mark.slow
async def test_a_subscription_receives_messages_during_its_block(app: App) -> None:
    publisher, node = await app.open(), await app.open()

    async def reaches(count: int) -> bool:
        return await publisher.publish("order.paid", Order(id=7)) == count

    async with node.subscribe("order.*", type=Order) as messages:
        assert await reaches(1)
        message = await anext(messages)
    await app.eventually(lambda: reaches(0))

    assert (message.topic, message.value) == ("order.paid", Order(id=7))


async def test_a_misused_subscription_fails_without_affecting_others(app: App) -> None:
    node = await app.open()

    with pytest.raises(ValueError, match=r"expected 1 to 64 topic patterns, .* got 65"):
        node.subscribe(*map(str, range(65)))
    with pytest.raises(TypeError):
        async with node.subscribe("order.*", group="x" * 129):
            pass
    async with node.subscribe("order.*"):
        pass


async def test_events_are_stored_once_searched_and_replayed(app: App) -> None:
    publisher, node = await app.open(), await app.open()
    topic = publisher.events.topic("order.placed", Order)

    assert await topic.publish(Order(id=0), key="ann", id="a", metadata={"shop": "paris"}) == "a"
    assert await topic.publish(Order(id=9), key="ann", id="a") == "a"
    await topic.publish_many([Order(id=1), Order(id=2)], keys=["bob", "ann"], ids=[], metadata=[])

    async with node.events.topic("order.*", Order).subscribe(since=0) as reader:
        events = [await anext(reader) for _ in range(3)]
    assert [event.value for event in events] == [Order(id=id) for id in range(3)]
    assert (events[0].origin, events[0].metadata["shop"]) == (publisher.name, "paris")
    newest = await node.events.search("order.*", reverse=True, limit=2)
    assert [event.value for event in newest] == [{"id": 2}, {"id": 1}]
    assert [event.id for event in await node.events.chain("ann")] == ["a", events[2].id]
    for metadata in ("eu", 5, {"shop": 5}):
        with pytest.raises(TypeError, match=r"metadata .*must be a"):
            await topic.publish(Order(id=3), metadata=cast(Any, metadata))
    with pytest.raises(TypeError, match="metadata 'shop' must be a str, got int 5"):
        topic.subscribe(metadata=cast(Any, {"shop": 5}))


async def test_a_durable_subscriber_resumes_after_a_restart(app: App) -> None:
    mails = Service("mails")
    handled: list[int] = []

    @mails.on("order.placed", group="mail", durable=True)
    async def mail(order: Order, event: Event[Order]) -> None:
        assert (event.value, event.key) == (order, "ann")
        handled.append(order.id)

    node = await app.open()
    topic = node.events.topic("order.placed", Order)
    async with app.running(mails):
        await topic.publish(Order(id=0), key="ann")
        await app.eventually(lambda: handled)
    await topic.publish_many([Order(id=1), Order(id=2)], keys=["ann"] * 2)
    await app.open(mails)
    await app.eventually(lambda: 2 in handled)

    assert list(dict.fromkeys(handled)) == [0, 1, 2]  # Delivery is at least once.
    assert [group.name for group in await node.events.groups()] == ["mail"]


async def test_a_failing_event_can_be_set_aside_and_retried_later(app: App) -> None:
    mails = Service("mails")
    handled: list[int] = []

    @mails.on("order.placed", group="mail", durable=True)
    async def mail(order: Order) -> None:
        if order.id == 0 and not handled:
            raise ValueError("the address is invalid")
        handled.append(order.id)

    node = await app.open(mails)
    topic = node.events.topic("order.placed", Order)
    await topic.publish_many([Order(id=0), Order(id=1)], keys=["ann"] * 2)
    await app.eventually(node.events.groups)
    await app.eventually(lambda: node.events.failing("mail"))
    (failing,) = await node.events.failing("mail")
    assert await node.events.skip("mail", failing.id, dead_letter=True)
    await app.eventually(lambda: node.events.dead_letters("mail"))
    await app.eventually(lambda: handled)
    (letter,) = await node.events.dead_letters("mail")
    assert await node.events.retry_one("mail", letter.id)
    await app.eventually(lambda: 0 in handled)
    assert await node.events.discard("mail") == 0

    assert letter.value["id"] == 0
    assert "the address is invalid" in letter.error


@pytest.mark.slow
@pytest.mark.guarantee("durable-events", "New groups")
async def test_a_new_group_starts_with_the_retained_events_unless_told_otherwise(app: App) -> None:
    mails = Service("mails")
    everything: list[int] = []
    only_new: list[int] = []

    @mails.on("order.*", group="everything", durable=True)
    async def mail(number: int) -> None:
        everything.append(number)

    @mails.on("order.*", group="only-new", durable=True, start="latest")
    async def notify(number: int) -> None:
        only_new.append(number)

    topic = (await app.open()).events.topic("order.placed", int)
    await topic.publish(1, key="ann")
    await app.open(mails)
    await topic.publish(2, key="ann")
    await app.eventually(lambda: 2 in everything and 2 in only_new)

    assert (set(everything), set(only_new)) == ({1, 2}, {2})


@pytest.mark.slow
async def test_a_failed_event_becomes_a_dead_letter_and_can_be_retried(app: App) -> None:
    mails = Service("mails")
    attempts: list[Order] = []

    @mails.on("order.placed", group="mail", durable=True, attempts=1)
    async def mail(order: Order) -> None:
        attempts.append(order)
        if len(attempts) == 1:
            raise ValueError("the customer has no address")

    node = await app.open(mails)
    await node.events.topic("order.placed", Order).publish(Order(id=7))

    (letter,) = await app.eventually(lambda: node.events.search("order.placed.dlq"))
    assert "the customer has no address" in letter.metadata["microos.reason"]
    assert await node.events.retry("order.placed") == 1
    await app.eventually(lambda: attempts == [Order(id=7)] * 2)


@pytest.mark.slow
async def test_reads_of_events_take_a_timeout(app: App) -> None:
    node = await app.open(client=True)  # A client has to ask a member, which takes some time.
    await node.events.topic("order.placed", int).publish(1, key="ann")

    assert len(await node.events.chain("ann", timeout=PATIENCE)) == 1
    with pytest.raises(UnavailableError, match=r"event\.search timed out after 0 s"):
        await node.events.search("order.*", timeout=0)


async def test_a_time_of_the_wrong_type_is_not_described_as_a_duration(app: App) -> None:
    node = await app.open()
    time: Any = datetime(2030, 1, 1, tzinfo=UTC)

    with pytest.raises(TypeError, match="since must be a Unix time"):
        node.events.topic("order.placed").subscribe(since=time)
    with pytest.raises(TypeError, match="until must be a Unix time"):
        await node.events.search("order.placed", until=time)
