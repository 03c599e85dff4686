"""Customers who check out in `examples/shop`, and a new release of its checkout."""

from collections.abc import Iterable
from typing import Any

import microos

PRICE = 60_000
"""A card's limit covers one item, but not two."""

DONE = ["succeeded", "charged", "shipped"]

_PAYING = """\
    await task.on_failure("refund", payment_client.refund, order.id)
    receipt = await task.step("charge", payment_client.charge, order.id, order.total_cents)
"""
_SHIPPING = """\
    await task.on_failure("recall", stock.recall, order.id)
    await task.step("ship", stock.ship, order.id)
"""
_SCREENING = """\
    async def screen() -> None:
        await microos.current_node().kv.bucket("screened", bool, durable=True).put(order.id, True)

    await task.step("screen", screen)
"""


def next_release(source: str) -> str:
    """Return the orders service with a checkout that adds a step, and ships before it charges."""
    assert source.count(_PAYING + _SHIPPING) == 1
    return source.replace(_PAYING + _SHIPPING, _SCREENING + _SHIPPING + _PAYING)


def assert_all_or_nothing(outcomes: Iterable[list[str]]) -> None:
    for facts in outcomes:
        is_paid = "charged" in facts and "refunded" not in facts
        is_shipped = "shipped" in facts and "recalled" not in facts
        assert is_paid == is_shipped == ("succeeded" in facts), facts


class Customers:
    """Uses the shop without importing it. Every method is safe to repeat."""

    def __init__(self, node: microos.Node) -> None:
        self._node = node

    async def _call(self, endpoint: str, *arguments: object) -> None:
        await self._node.call(microos.remote(endpoint, returns=Any), *arguments)

    async def _read(self, bucket: str, id: str) -> Any:
        return await self._node.kv.bucket(bucket, dict[str, Any], durable=True).get(id) or {}

    async def place(self, id: str) -> None:
        """Place an order, which is too expensive if its ID says `declined`."""
        count = 2 if "declined" in id else 1
        await self._call("stock.fill", "piano", count, PRICE)
        await self._call("orders.place", {"id": id, "item": "piano", "count": count}, "ann")

    async def check_out(self, id: str) -> None:
        await self._call("orders.start_checkout", id)

    async def cancel(self, id: str) -> None:
        await self._node.tasks.get(f"checkout-{id}").cancel()

    async def facts(self, id: str) -> list[str]:
        """Return the state of an order's checkout, and what the participants have recorded."""
        status = await self._node.tasks.get(f"checkout-{id}").status()
        payment = await self._read("payments", id)
        parcel = await self._read("parcels", id)
        facts = {
            "screened": await self._node.kv.bucket("screened", bool, durable=True).get(id),
            "charged": payment.get("receipt"),
            "shipped": parcel.get("is_shipped"),
            "refunded": payment.get("is_refunded"),
            "recalled": parcel.get("is_recalled"),
        }
        return [status.state, *(fact for fact, holds in facts.items() if holds)]

    async def unfinished(self) -> list[str]:
        """Return the function of each unfinished checkout or compensation."""
        tasks = await self._node.tasks.search(limit=500)
        finished = ("succeeded", "failed", "cancelled")
        return [each.name for each in tasks if each.state not in finished]

    async def refuses_late_calls(self, id: str) -> bool:
        """Return whether both participants refuse an order, as they must once it is undone."""
        for endpoint, *arguments in (("payment.charge", id, PRICE), ("stock.ship", id)):
            try:
                await self._call(str(endpoint), *arguments)
            except microos.ConflictError:
                continue
            return False
        return True
