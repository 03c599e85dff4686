"""The application whose data the fixtures hold, and how to read that data back.

Every commit in `save.py` imports this module, and so does today's code, so it only uses what all of
them have. The saved contents are compared with what `read_contents` returns now: add to it, but
don't change what is there.
"""

import base64
import json
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any

import msgspec
import trio

import microos
from microos.errors import ConflictError, MicroosError, RejectedError

SECRET = base64.b64encode(bytes(range(32))).decode()
"""The cluster's secret. It protects nothing but these fixtures."""

CLUSTER = "fixtures"
PASSWORD = "plum anchor violin 47"
DECADES = 1e9
LOCK_TTL = 20.0

START = 1_700_000_000
"""The Unix time at which every simulation begins, 22:13:20 in UTC."""

CRON = "14,15,20 22 * * *"
"""Ticks 40, 100 and 400 seconds after `START`: once in each stage, and once after the upgrade."""

DUE = START + 400
"""When the delayed work is due, which is after every fixture was saved."""

FINISHED = ("succeeded", "failed", "cancelled")
BATCH = [f"batch{number}" for number in range(4)]
TASKS = [
    *BATCH,
    *("mismatched", "flaky", "broken", "rejected", "revived", "cancelled", "delayed", "pending"),
]


class Order(msgspec.Struct):
    item: str
    total: Decimal = Decimal("9.95")
    placed: datetime = datetime(2020, 1, 2, tzinfo=UTC)


class Shop:
    """A service whose handlers succeed, fail or hang, depending on the name of an order's item.

    Args:
        has_tasks: False for format 1.
    """

    def __init__(self, *, has_tasks: bool = True) -> None:
        self.service = service = microos.Service("shop")
        self.unblocked = trio.Event()
        """The work on `pending` items hangs until this is set."""
        self.ran: list[str] = []
        self.handled: list[str] = []
        self.ticks: list[float] = []

        async def work(item: str, calls: list[str]) -> None:
            calls.append(item)
            kind, is_first = item.partition("-")[0], calls.count(item) == 1
            if kind == "pending":
                await self.unblocked.wait()
            if kind == "broken" or (kind == "flaky" and is_first):
                raise OSError(f"no stock of {item}")
            if kind == "rejected" or (kind == "revived" and is_first):
                raise RejectedError(f"we don't sell {item}")

        @service.on("order.placed", group="mailer", durable=True, attempts=2, timeout=3600)
        async def mail(order: Order) -> None:
            await work(order.item, self.handled)

        @service.on("order.paid", group="clerk", durable=True, timeout=3600)
        async def book(order: Order) -> None:
            await work(order.item, self.handled)

        if not has_tasks:
            return

        @service.task(attempts=2, timeout=3600)
        async def ship(order: Order) -> Order:
            await work(order.item, self.ran)
            return order

        @service.cron(CRON)
        async def report(tick: datetime) -> None:
            self.ticks.append(tick.timestamp())

        self.ship = ship


# Format 1 has its accounts and rules directly in `node.auth`, and up to format 2, `node.events` is
# called `node.event`.


def events_of(node: Any) -> Any:
    return node.events if hasattr(node, "events") else node.event


def accounts_of(node: Any) -> Any:
    return node.auth.accounts if hasattr(node.auth, "policy") else node.auth


def policy_of(node: Any) -> Any:
    return getattr(node.auth, "policy", node.auth)


async def is_refused(operation: Any, error: type[Exception] = ConflictError) -> None:
    with suppress(error):
        await operation
        raise AssertionError(f"expected {error.__name__}")


async def write_config(node: Any, stage: str) -> None:
    config = node.config
    await config.set(stage, {"per_minute": 600, "hosts": ["a", "b"]})
    await config.set(f"{stage}.password", "an earlier one", secret=True)
    await config.set(f"{stage}.password", PASSWORD, secret=True, reason="rotated")
    await is_refused(config.set(stage, "lost", if_version=1))
    await config.set(f"{stage}-secret", {"key": PASSWORD}, secret=True)
    await config.set(f"{stage}-deleted", 1)
    await config.delete(f"{stage}-deleted")


async def write_accounts(node: Any, stage: str) -> dict[str, str]:
    """Return what the stage's app needs to refresh its login, and a token that it has revoked."""
    accounts, back = accounts_of(node), "https://shop.example/back"
    await accounts.create(stage, secret=PASSWORD, scopes=["orders:read"], user=True)
    await is_refused(accounts.create(stage))
    await accounts.create(f"{stage}-deleted")
    await accounts.delete(f"{stage}-deleted")
    await policy_of(node).allow(f"{stage}.*", scope="orders:read")

    # A token makes the cluster store a signing key, and revoking it leaves a record.
    app = f"{stage}-app"
    granted = {"login_scopes": ["orders:read"]} if hasattr(node.auth, "logins") else {}
    secret = await accounts.create(app, scopes=["orders:read"], redirects=[back], **granted)
    token = await node.auth.issue(app, secret)
    await node.auth.revoke(token.access_token)

    # The verifier and challenge are the example of RFC 7636.
    verifier = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"
    challenge = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"
    login = {"redirect": back, "challenge": challenge, "scopes": ["orders:read"]}
    if hasattr(node.auth, "logins"):
        code = await node.auth.logins.authorize(app, stage, password=PASSWORD, **login)
        exchange = partial(node.auth.logins.exchange, secret=secret)
    else:
        code = await node.auth.authorize(app, stage, **login)
        exchange = node.auth.exchange
    tokens = await exchange(app, code, redirect=back, verifier=verifier)
    return {"secret": secret, "refresh": tokens.refresh_token, "revoked": token.access_token}


async def write_events(node: Any, stage: str) -> None:
    placed = events_of(node).topic("order.placed", Order)
    for kind in ("plain", "plain", "flaky", "broken"):  # The second is a duplicate.
        item = f"{kind}-{stage}"
        await placed.publish(Order(item), key=kind, id=item, metadata={"stage": stage})
    paid = events_of(node).topic("order.paid", Order)
    await paid.publish(Order(f"paid-{stage}"), key="o-1" if stage == "snapshot" else stage)
    await paid.publish(Order(f"pending-{stage}"), key="o-2")


async def write_keys(node: Any, stage: str) -> None:
    orders = node.kv.bucket("orders", Order, durable=True)
    await orders.put(stage, Order(stage))
    await is_refused(orders.put(stage, Order("lost"), if_absent=True))
    await orders.put(f"{stage}-expiring", Order(stage), ttl=86400)
    await orders.put(f"{stage}-expired", Order(stage), ttl=1)
    await orders.put(f"{stage}-deleted", Order(stage))
    await orders.delete(f"{stage}-deleted")


async def write_tasks(node: Any, shop: Shop, stage: str) -> None:
    async def enqueue(kind: str, **options: Any) -> Any:
        item = f"{kind}-{stage}"
        return await node.tasks.enqueue(shop.ship, Order(item), id=item, **options)

    # A worker reports these outcomes in one command, so they are all lost if one doesn't decode.
    stub = microos.remote("shop.ship", returns=Order)
    async with trio.open_nursery() as nursery:
        for kind in BATCH:
            nursery.start_soon(enqueue, kind)
        nursery.start_soon(partial(node.tasks.enqueue, stub, "text", id=f"mismatched-{stage}"))

    for kind in (BATCH[0], "flaky", "broken", "rejected", "pending"):  # The first is a duplicate.
        await enqueue(kind)
    revived = await enqueue("revived")
    await is_refused(revived.result(timeout=10), MicroosError)
    await revived.retry()
    await (await enqueue("cancelled", at=DUE)).cancel()
    await enqueue("delayed", at=DUE)
    await events_of(node).topic("order.placed", Order).publish(Order(f"delayed-{stage}"), at=DUE)


def fields(value: Any, names: str) -> dict[str, Any]:
    """Return those of the named attributes that this release has."""
    return {name: getattr(value, name) for name in names.split() if hasattr(value, name)}


def read_config(node: Any, stages: list[str]) -> dict[str, Any]:
    names = [stage + suffix for stage in stages for suffix in ("", "-secret", "-deleted")]
    versions = "version time author reason is_deleted value"
    return {
        name: {
            "value": node.config.get(name),
            "audit": [fields(each, "version time") for each in node.config.audit(name)],
            "history": [fields(each, versions) for each in node.config.history(name, secrets=True)],
        }
        for name in names
    }


def read_accounts(node: Any, stages: list[str]) -> dict[str, Any]:
    accounts = node.auth.accounts.list() if hasattr(node.auth, "policy") else node.auth.accounts()
    rule = "resource allow scope source priority number"
    audit = [each for each in node.auth.audit(limit=1000) if each.target.startswith(tuple(stages))]
    return {
        "access audit": [fields(each, "time node target") for each in audit],
        "accounts": [fields(each, "name scopes redirects is_user") for each in accounts],
        "rules": [fields(each, rule) for each in policy_of(node).rules()],
    }


async def read_events(node: Any) -> dict[str, Any]:
    events = events_of(node)
    event = "topic value key id time origin position metadata"
    groups = {group.name: group for group in await events.groups()}
    contents = {
        "events": [fields(each, event) for each in await events.search("order.**", limit=1000)],
        "filler events": [each.value for each in await events.search("filler.*", limit=1000)],
        "patterns": {name: groups[name].patterns for name in ("mailer", "clerk")},
    }
    if hasattr(events, "dead_letters"):
        letter = "topic attempts error event_id key value"
        contents["dead letters"] = [
            fields(each, letter) for each in await events.dead_letters("mailer")
        ]
    return contents


async def read_keys(node: Any, stages: list[str]) -> dict[str, Any]:
    orders = node.kv.bucket("orders", Order, durable=True)
    suffixes = ("", "-expiring", "-expired", "-deleted")
    keys = [stage + suffix for stage in stages for suffix in suffixes]
    items = {key: await orders.read(key) for key in keys}
    return {
        key: item and {**fields(item, "value version"), "hours": round((item.expires or 0) / 3600)}
        for key, item in items.items()
    }


async def read_task(node: Any, id: str) -> dict[str, Any]:
    handle = node.tasks.get(id)
    status = await handle.status()
    if status.state not in FINISHED:  # A restart changes the state and the number of attempts.
        return {"state": "unfinished", **fields(status, "name enqueued")}
    task = fields(status, "state name enqueued attempts finished error")
    try:
        task["result"] = await handle.result()
    except MicroosError as error:
        task["raises"] = type(error).__name__
    return task


async def read_contents(node: Any, stages: list[str], format: int) -> dict[str, Any]:
    """Return everything that the stages have stored in a format, as JSON types."""
    contents = {"config": read_config(node, stages), **read_accounts(node, stages)}
    contents |= await read_events(node)
    owners = {stage: node.sync.owner(f"held-{stage}") for stage in stages}
    contents["locks"] = {stage: owner and owner.token for stage, owner in owners.items()}
    if format > 1:
        contents["keys"] = await read_keys(node, stages)
        ids = [f"{kind}-{stage}" for stage in stages for kind in TASKS]
        contents["tasks"] = {id: await read_task(node, id) for id in ids}
    plain: dict[str, Any] = json.loads(msgspec.json.encode(contents, enc_hook=str))
    return plain
