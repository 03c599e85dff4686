"""Events on Kafka work in every front end, and obey an enforced policy."""

import pytest
from pydantic import BaseModel

from microos import Event, Service, UnauthorizedError
from tests.support.app import App


class Order(BaseModel):
    id: int


async def test_events_work_under_an_enforced_policy(app: App, kafka: str) -> None:
    mails, app.seeds, event = Service("mails"), [], {"backend": kafka}
    attempts: list[Event[Order]] = []
    notified: list[Order] = []

    @mails.on("order.*", group="mail", durable=True, attempts=1)
    async def mail(order: Order, event: Event[Order]) -> None:
        attempts.append(event)
        if len(attempts) == 1:
            raise ValueError("the customer has no address")

    @mails.on("order.placed")
    async def notify(order: Order) -> None:
        notified.append(order)

    member = await app.open(client=False, event=event)
    await member.events.topic("order.secret", Order).publish(Order(id=0))
    await member.auth.accounts.create("admin", scopes=["microos:admin"])
    await member.auth.policy.allow("*/*", scope="")
    for action in ("read", "write"):
        await member.auth.policy.deny(f"event.{action}/order.secret", scope="", priority=1)
    await member.auth.policy.set_mode("enforce")
    app.seeds = [member.address]
    node = await app.open(mails, event=event)

    with pytest.raises(UnauthorizedError):
        await node.events.topic("order.secret", Order).publish(Order(id=1))
    with pytest.raises(UnauthorizedError):
        await node.events.search("order.secret")
    async with node.events.topic("order.*", Order).subscribe() as reader:
        id = await node.events.topic("order.placed", Order).publish(Order(id=7), key="ann")
        published = await anext(reader)
    await app.eventually(lambda: node.events.dead_letters("mail"))
    assert await node.events.retry("order.placed") == 1
    await app.eventually(lambda: len(attempts) == 2 and notified)

    assert [(each.id, each.value) for each in attempts] == [(id, Order(id=7))] * 2
    assert attempts[0].trace == published.trace != ""
    assert {each.topic for each in await node.events.search("order.*")} == {"order.placed"}
    assert notified == [Order(id=7)]
