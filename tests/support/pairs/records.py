"""Reads what the shop has stored, and what a backup holds of that."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import microos
from tests.support.pairs import shop
from tests.support.pairs.books import Books, DeclaredLoss, Loss, now, owner_of

RECORD_BY_ENDPOINT = {
    "cart.add": "carts",
    "cart.note": "notes",
    "orders.advertise": "adverts",
    "orders.place": "orders",
}
"""The record in which a request leaves its ID before it is acknowledged."""

RECORDS_OF_A_DELIVERY = ("payments", "parcels", "points", "mails", "reminders")
"""The further records of an order that can be delivered."""

RECORDS = (*RECORD_BY_ENDPOINT.values(), *RECORDS_OF_A_DELIVERY, "refunds", "insurances", "copies")

Records = Mapping[str, Sequence[str]]
"""The IDs in each of a site's records."""


@dataclass
class _Order:
    """An order of any release."""

    customer: str
    is_insured: bool = False


async def read_records(node: microos.Node) -> Records:
    """Return what the shop has stored. An ID that is filed under another user says so."""
    records: defaultdict[str, list[str]] = defaultdict(list)

    def file(record: str, request_id: str, user: str) -> None:
        is_own = owner_of(request_id).endswith(f"-{user}")
        records[record].append(request_id if is_own else f"{request_id} (under {user})")

    async for user, items in node.kv.bucket("carts", list[str], durable=True).scan():
        for item in items:
            file("carts", item, user)
    async for user, points in node.kv.bucket("points", shop.Points, durable=True).scan():
        for order_id in points.orders:
            file("points", order_id, user)
    async for item, user in node.kv.bucket("notes", str).scan():
        file("notes", item, user)
    async for order_id, order in node.db.table("orders", _Order, database="shop").scan():
        file("orders", order_id, order.customer)
        if order.is_insured:
            records["insured orders"].append(order_id)
    for item, user in ((await node.config.read_latest("adverts")).value or {}).items():
        file("adverts", item, user)
    async for order_id, state in node.kv.bucket("payments", str, durable=True).scan():
        records["payments" if state == "done" else "refunds"].append(order_id)
    for name in ("parcels", "mails", "reminders", "insurances", "copies"):
        records[name] = await node.kv.bucket(name, str, durable=True).list_keys()

    # Retention removes older ticks, and each cluster does that in its own time.
    ticks = await node.events.search("stock.taken", limit=1000, reverse=True)
    for tick in ticks:
        if tick.time > ticks[0].time - 3600.0:
            records[f"ticks of {tick.cluster}" if tick.cluster else "ticks"].append(tick.value)
    return records


async def prepare_for_restore(
    books: Books, node: microos.Node, outside: Collection[str] = ()
) -> DeclaredLoss:
    """Declare what restoring a backup loses, just before it is taken. Set `until` afterward.

    An order that the backup catches halfway must still be completed, unless its next step was
    waiting outside of the cluster. The outbox of the orders is always such a place.

    Args:
        outside: The other such places: `events` if an engine stores them, and `mails` if those go
            through an outbox too.
    """
    since = now()

    # Work moves from events to tasks to records, so reading them in that order misses none.
    published: set[tuple[str, str]] = set()
    if "events" not in outside:
        events = await node.events.search("order.*", limit=10_000)
        published = {(each.topic, each.value["id"]) for each in events if "id" in each.value}
    tasks = {
        each.id
        for function in ("orders.checkout", "mail.send")
        for each in await node.tasks.search(function, limit=500)
    }
    records = await read_records(node)

    unsaved: set[tuple[str, str]] = set()
    for id in [each.id for each in books.requests if each.endpoint == "orders.place"]:
        has_checkout = f"checkout-{id}" in tasks or id in (
            *records["payments"],
            *records["refunds"],
        )
        if ("order.placed", id) not in published and not has_checkout:
            unsaved |= {(name, id) for name in (*RECORDS_OF_A_DELIVERY, "refunds")}
        if ("order.insured", id) not in published and id not in records["insurances"]:
            unsaved.add(("insurances", id))
        for name, task_id in (("mails", f"mail-{id}"), ("reminders", f"remind-{id}")):
            if outside and task_id not in tasks and id not in records[name]:
                unsaved.add((name, id))
        if "events" in outside or ("payments", id) in unsaved:
            unsaved.add(("invoices", id))

    lost = books.declare(Loss.CHANGES_SINCE_BACKUP, since)
    lost.unsaved = unsaved
    return lost
