"""A small demonstration of each package, in which node `a` acts and node `b` observes the effect.

Each function returns a summary for the result table, or raises AssertionError if its check fails.
"""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import count

from demo.processes import CUSTOMER, Node
from microos.errors import UnavailableError
from microos.testing import eventually

ITEM = "vase"
"""Distinct from the items whose stock `traffic.py` verifies."""

_numbers = count(1)


def place_order(node: Node) -> str:
    """Place an order for several of the demonstrations to inspect, and return its ID."""
    id = f"v-{next(_numbers)}"
    node.call("stock.fill", ITEM, 1, 1_000, idempotent=False)
    node.call("orders.place", {"id": id, "item": ITEM, "count": 1}, CUSTOMER)
    return id


def auth(a: Node, b: Node) -> str:
    name = f"ann-{next(_numbers)}"
    secret = a.ask("account.create", name=name, scopes=["orders:read"])["secret"]
    token = a.ask("token.issue", name=name, secret=secret)["token"]
    found = eventually(lambda: b.ask("token.show", token=token), f"{b.name} has the account")
    return f"{name} got a token on {a.name}, and {b.name} verified its scope {found['scopes'][0]}"


def config(a: Node, b: Node) -> str:
    value = next(_numbers)
    version = a.ask("config.set", path="orders.limits.per_minute", value=value)["version"]
    eventually(
        lambda: b.ask("config.get", path="orders.limits.per_minute")["value"] == value,
        f"{b.name} has the value",
    )
    return f"version {version} of orders, set on {a.name}, has reached {b.name}"


def db(a: Node, b: Node) -> str:
    place_order(a)
    found = b.ask("db.count", database="shop", table="orders", where={"item": ITEM})["count"]
    return f"{found} orders in the database contain a {ITEM}"


def discovery(a: Node, b: Node) -> str:
    known = {each["service"]: each["instances"] for each in b.ask("services")}
    return f"{b.name} has discovered " + ", ".join(f"{n} × {name}" for name, n in known.items())


def event(a: Node, b: Node) -> str:
    key = f"v-{next(_numbers)}"
    for topic in ("order.packed", "order.sent"):
        a.ask("event.publish", topic=topic, value=ITEM, key=key, id=key)

    def chain() -> list[str]:
        with b.stream("event.search", key=key) as events:
            return [event["topic"] for event in events]

    eventually(lambda: len(chain()) == 2, f"{b.name} has both events")
    return f"{b.name} reads {' and '.join(chain())} for {key}, in order"


def kv(a: Node, b: Node) -> str:
    a.ask("kv.put", bucket="carts", key="ann", value=[ITEM])
    total = b.ask("kv.incr", bucket="visits", key="home")["value"]
    (item,) = b.ask("kv.get", bucket="carts", key="ann")["value"]
    return f"{b.name} reads the {item} that {a.name} wrote, and increments a counter to {total}"


def log(a: Node, b: Node) -> str:
    order = place_order(a)

    def lines() -> list[str]:
        found = b.ask("logs", text="order")["lines"]
        return [line["node"] for line in found if line["fields"].get("order") == order]

    eventually(lambda: len(lines()) == 3, f"{b.name} finds the order's log lines")
    return f"3 log lines about {order}, written on {', '.join(sorted({*lines()}))}"


def metrics(a: Node, b: Node) -> str:
    labels = {"endpoint": "orders.place"}
    found = b.ask("metrics.cluster", name="microos_rpc_duration_seconds", labels=labels)
    half = found["p50"] * 1000
    return f"{found['value']:.0f} calls to orders.place cluster-wide, median latency {half:.0f} ms"


def monitor(a: Node, b: Node) -> str:
    def passes() -> bool:
        return all(each["health"] == "passing" for each in b.ask("health")["services"])

    eventually(passes, f"{b.name} sees all services as healthy")
    return f"all health checks pass, and doctor reports {len(b.ask('doctor'))} risks"


def router(a: Node, b: Node) -> str:
    best, *others = b.ask("explain", endpoint="orders.place")
    return (
        f"{b.name} routes orders.place to {best['node']}, the best of {len(others) + 1} instances"
    )


def sync(a: Node, b: Node) -> str:
    """Make `b` wait for a lock that `a` holds."""
    with ExitStack() as holding:
        held = holding.enter_context(a.stream("lock", name="ledger", ttl=5.0))
        token = next(held)["token"]
        # A non-blocking attempt fails while the lock is held.
        with suppress(UnavailableError), b.stream("lock", name="ledger", wait=0.0) as denied:
            assert not next(denied)
        with b.stream("lock", name="ledger", ttl=5.0) as waiting:
            holding.close()
            later = next(waiting)["token"]
    assert later > token, f"fencing tokens did not increase: {token}, {later}"
    return f"a lock passes from {a.name} to {b.name} with a higher fencing token"


def trace(a: Node, b: Node) -> str:
    place_order(a)
    newest = b.ask("traces", text="orders.place", limit=1)["traces"][0]["id"]
    spans = [row["span"] for row in b.ask("trace", id=newest)["spans"]]
    nodes = sorted({span["node"] for span in spans})
    return f"{len(spans)} spans for one order, across {', '.join(nodes)}"


PACKAGES: tuple[Callable[[Node, Node], str], ...] = (
    *(auth, config, db, discovery, event, kv, log, metrics, monitor, router, sync, trace),
)
