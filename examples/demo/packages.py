"""One small use of each package: what node `a` does is seen on node `b`.

Each function returns a sentence for the table. It raises an AssertionError if something is missing.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import count

from demo.processes import Node
from microos.errors import UnavailableError
from microos.testing import eventually

ITEM = "vase"
"""Not one of the items that `traffic.py` counts."""

_numbers = count(1)


def place_order(node: Node) -> str:
    """Place an order, which several packages look at; return its id."""
    id = f"v-{next(_numbers)}"
    node.call("stock.fill", ITEM, 1_000, 1_000)
    node.call("orders.place", {"id": id, "item": ITEM, "count": 1})
    return id


def auth(a: Node, b: Node) -> str:
    name = f"ann-{next(_numbers)}"
    secret = a.ask("account.create", name=name, scopes=["orders:read"])["secret"]
    token = a.ask("token.issue", name=name, secret=secret)["token"]
    found = eventually(lambda: b.ask("token.show", token=token), f"{b.name} knows the account")
    return f"{name} got a token on {a.name}, and {b.name} finds {found['scopes'][0]} in it"


def config(a: Node, b: Node) -> str:
    value = next(_numbers)
    version = a.ask("config.set", path="orders.limits.per_minute", value=value)["version"]
    eventually(
        lambda: b.ask("config.get", path="orders.limits.per_minute")["value"] == value,
        f"{b.name} has the value",
    )
    return f"version {version} of orders, set on {a.name}, has arrived on {b.name}"


def db(a: Node, b: Node) -> str:
    a.call("orders.archive", place_order(a))
    found = b.ask("db.count", database="shop", table="orders", where={"item": ITEM})["count"]
    return f"{found} orders of the archive contain a {ITEM}"


def discovery(a: Node, b: Node) -> str:
    known = {each["service"]: each["instances"] for each in b.ask("services")}
    return f"{b.name} knows " + ", ".join(f"{n} of {name}" for name, n in known.items())


def event(a: Node, b: Node) -> str:
    key = f"v-{next(_numbers)}"
    for topic in ("order.packed", "order.sent"):
        a.ask("event.publish", topic=topic, value=ITEM, key=key, id=key)

    def chain() -> list[str]:
        with b.stream("event.chain", key=key) as events:
            return [event["topic"] for event in events]

    eventually(lambda: len(chain()) == 2, f"{b.name} has both events")
    return f"{b.name} finds {' and '.join(chain())} of {key} in this order"


def kv(a: Node, b: Node) -> str:
    a.ask("kv.put", bucket="carts", key="ann", value=[ITEM])
    total = b.ask("kv.incr", bucket="visits", key="home")["value"]
    (item,) = b.ask("kv.get", bucket="carts", key="ann")["value"]
    return f"{b.name} reads the {item} that {a.name} has written, and counts visit {total}"


def log(a: Node, b: Node) -> str:
    order = place_order(a)

    def lines() -> list[str]:
        found = b.ask("logs", text="order")["lines"]
        return [line["node"] for line in found if line["fields"].get("order") == order]

    eventually(lambda: len(lines()) == 3, f"{b.name} finds the lines of the order")
    return f"3 lines about {order}, written on {', '.join(sorted({*lines()}))}"


def metrics(a: Node, b: Node) -> str:
    labels = {"endpoint": "orders.place"}
    found = b.ask("metrics.cluster", name="microos_rpc_duration_seconds", labels=labels)
    half = found["p50"] * 1000
    return f"{found['value']:.0f} calls of orders.place on all nodes, half within {half:.0f} ms"


def monitor(a: Node, b: Node) -> str:
    def passes() -> bool:
        return all(each["health"] == "passing" for each in b.ask("health")["services"])

    eventually(passes, f"{b.name} finds all services healthy")
    return f"all services pass their checks, and {len(b.ask('doctor'))} risks are known"


def router(a: Node, b: Node) -> str:
    best, *others = b.ask("explain", endpoint="orders.place")
    return f"{b.name} prefers {best['node']} for orders.place, before {len(others)} other"


def sync(a: Node, b: Node) -> str:
    """Let `b` wait for a lock that `a` holds."""
    with ExitStack() as holding:
        held = holding.enter_context(a.stream("lock", name="ledger", ttl=5.0))
        token = next(held)["token"]
        # The lock is taken.
        with suppress(UnavailableError), b.stream("lock", name="ledger", wait=0.0) as denied:
            assert not next(denied)
        with b.stream("lock", name="ledger", ttl=5.0) as waiting:
            holding.close()
            later = next(waiting)["token"]
    assert later > token, f"fencing tokens do not increase: {token}, {later}"
    return f"the ledger passes from {a.name} to {b.name}, and its token increases"


def trace(a: Node, b: Node) -> str:
    place_order(a)
    newest = b.ask("traces", text="orders.place", limit=1)["traces"][0]["id"]
    spans = [row["span"] for row in b.ask("trace", id=newest)["spans"]]
    nodes = sorted({span["node"] for span in spans})
    return f"{len(spans)} steps of one order, on {', '.join(nodes)}"


PACKAGES: tuple[Callable[[Node, Node], str], ...] = (
    *(auth, config, db, discovery, event, kv, log, metrics, monitor, router, sync, trace),
)
