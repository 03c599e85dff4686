"""The customers, who send HTTP requests, and the bookkeeper, who checks what became of them."""

import itertools
import json
import random
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from http.client import HTTPConnection, HTTPException
from typing import Any
from uuid import uuid4

import msgspec

from microos._admin.control.client import ControlClient
from tests.system.soak.cluster import CLUSTER, Server, Shop
from tests.system.soak.records import (
    SHIPPING_TIME,
    Books,
    Checkout,
    Expectation,
    Export,
    FailedRequest,
    Journal,
    Purchase,
    is_shed,
    mail_ids,
)
from tests.system.soak.verdict import CYCLE

CUSTOMERS = [f"customer{number}@example.com" for number in range(10)]
PASSWORD = "a soak test's password"
ITEMS = [f"item{number}" for number in range(20)]
INITIAL_STOCK = 100_000_000
PRICE = 250

CARD_LIMIT = 2 * PRICE
"""Orders have one to three items, so a third of the checkouts are declined."""

CANCELLED_SHARE = 0.3

CHECKOUT_INTERVAL = 2.0
NOTE_INTERVAL = 1.0
EXPORT_INTERVAL = 45.0
"""Seconds between the requests of each kind that are sent on top of the rate."""

CHECKOUT_AGE = 60.0
"""Seconds after which a checkout is examined, when none of its requests can still be on its way."""

TIMEOUT = 20.0

LOGIN_INTERVAL = 30.0
"""Seconds between logins. The oldest token is renewed, so a failed login doesn't cost a turn."""

BURST = 8
"""The number of extra orders that are sent just before a kill."""

RESERVATION_AGE = 30
"""Seconds after which a reservation is settled, which is longer than any request can take."""

REVIEW_DELAY = 10
EVENT_RETENTION = 300

VARYING = re.compile(r"[\w.-]*\d[\w.-]*")
"""Matches the IDs, node names and numbers in an error message."""


class RequestFailedError(Exception):
    """The shop responded with an error status, or not at all."""

    def __init__(self, server: str, kind: str, detail: str) -> None:
        super().__init__(detail)
        self.server = server
        self.kind = kind


def _error_kind(status: int, content: bytes) -> str:
    with suppress(ValueError, KeyError):
        message = json.loads(content)["error"]["message"]
        cause, _, _ = message.partition(";")
        return f"{status} {VARYING.sub('…', cause)}"
    return str(status)


class Customers:
    """Sends requests without retrying them, each on a new connection as a proxy would."""

    def __init__(self, servers: Sequence[Server], journal: Journal) -> None:
        self._servers = servers
        self._journal = journal
        self._pool = ThreadPoolExecutor(max_workers=512)
        self._tokens: dict[str, str] = {}
        self._logged_in_at: dict[str, float] = {}
        self._order_numbers = itertools.count(1)
        self._unanswered: set[Future[None]] = set()
        self.outcomes: deque[tuple[float, FailedRequest | None]] = deque()
        """The latency in milliseconds and the error, if any, of each request not yet sampled."""
        self.acknowledged: list[Purchase] = []
        self.uncertain: list[Purchase] = []
        self.shed: list[Purchase] = []
        self._unpaid: deque[Purchase] = deque(maxlen=BURST)
        self.checkouts: dict[str, Expectation] = {}
        self.exports: list[str] = []
        self.notes: dict[str, str] = {}
        self.open_checkouts: dict[str, float] = {}
        """When each checkout was made, until the bookkeeper is done with it."""
        self.open_notes: dict[str, float] = {}
        """Likewise, but by the journal's clock, because a note meets no faults during a rest."""

    def request(self, method: str, path: str, customer: str = "", body: object = None) -> Any:
        headers = {"Content-Type": "application/json"}
        if customer:
            headers["Authorization"] = f"Bearer {self._tokens[customer]}"
        data = None if body is None else json.dumps(body)
        server, connection = self._connect()
        try:
            connection.request(method, path, data, headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, HTTPException) as error:
            raise RequestFailedError(server, type(error).__name__, f"{path}: {error}") from error
        finally:
            connection.close()
        if response.status >= 300:
            kind = _error_kind(response.status, content)
            raise RequestFailedError(server, kind, f"{path}: {content[:600]!r}")
        return json.loads(content)

    def _connect(self) -> tuple[str, HTTPConnection]:
        """Connect to a random server, choosing it in proportion to its workers.

        Like a load balancer, this skips those that are being restarted or refuse the connection.
        """
        servers = [server for server in self._servers for _ in range(server.worker_count)]
        random.shuffle(servers)
        for server in servers:
            if not server.is_draining:
                connection = HTTPConnection("127.0.0.1", server.http_port, timeout=TIMEOUT)
                with suppress(ConnectionRefusedError):
                    connection.connect()
                    return server.name, connection
        raise ConnectionRefusedError("no server accepts connections")

    def sign_up(self) -> None:
        for customer in CUSTOMERS:
            self.request("POST", "/signup", body={"email": customer, "password": PASSWORD})
            self._log_in(customer)

    def _log_in(self, customer: str) -> None:
        token = self.request("POST", "/login", body={"email": customer, "password": PASSWORD})
        self._tokens[customer] = token["access_token"]
        self._logged_in_at[customer] = time.monotonic()

    def _browse(self, customer: str) -> None:
        self.request("GET", "/products")

    def _list_orders(self, customer: str) -> None:
        self.request("GET", "/orders", customer)

    def _order(self, customer: str) -> None:
        order_id = f"o{next(self._order_numbers)}"
        purchase = Purchase(order_id, customer, random.choice(ITEMS), random.randint(1, 3))
        cart = {"id": order_id, "item": purchase.item, "count": purchase.count}
        try:
            self.request("POST", "/orders", customer, cart)
        except Exception as error:
            if isinstance(error, RequestFailedError) and is_shed(error.kind):
                self.shed.append(purchase)
            else:
                self.uncertain.append(purchase)
            raise
        self.acknowledged.append(purchase)
        self._unpaid.append(purchase)

    def _check_out(self, purchase: Purchase, customer: str) -> None:
        is_declined = purchase.count * PRICE > CARD_LIMIT
        self.checkouts[purchase.id] = "declined" if is_declined else "uncertain"
        self.open_checkouts[purchase.id] = time.monotonic()
        self.request("POST", f"/orders/{purchase.id}/checkout", customer)
        if is_declined:
            return
        if random.random() < CANCELLED_SHARE:
            due = time.monotonic() + random.uniform(0, 1.5 * SHIPPING_TIME)
            self._send(partial(self._cancel, purchase), customer, due)
        else:
            self.checkouts[purchase.id] = "completed"

    def _cancel(self, purchase: Purchase, customer: str) -> None:
        try:
            self.request("DELETE", f"/orders/{purchase.id}/checkout", customer)
            self.checkouts[purchase.id] = "cancelled"
        except RequestFailedError as error:
            if "the checkout has already ended" not in str(error):
                raise
            self.checkouts[purchase.id] = "completed"

    def _write_note(self, customer: str) -> None:
        name = uuid4().hex
        text = uuid4().hex
        self.request("PUT", f"/notes/{name}?text={text}")
        self.notes[name] = text
        self.open_notes[name] = self._journal.now()

    def _export(self, customer: str) -> None:
        export_id = uuid4().hex
        self.request("POST", f"/exports/{export_id}")
        self.exports.append(export_id)

    def send_checkout(self) -> None:
        with suppress(IndexError):  # No order has been acknowledged lately.
            purchase = self._unpaid.pop()
            self._send(partial(self._check_out, purchase), purchase.customer, time.monotonic())

    def send_note(self) -> None:
        self._send(self._write_note, "", time.monotonic())

    def send_export(self) -> None:
        self._send(self._export, "", time.monotonic())

    def _send(self, action: Callable[[str], None], customer: str, due: float) -> Future[None]:
        def timed() -> None:
            time.sleep(max(0.0, due - time.monotonic()))
            failure = None
            try:
                action(customer)
            except Exception as error:
                end = self._journal.now()
                failure = FailedRequest(
                    start=round(end - (time.monotonic() - due), 2),
                    end=end,
                    action=getattr(action, "func", action).__name__.lstrip("_"),
                    server=getattr(error, "server", ""),
                    kind=getattr(error, "kind", type(error).__name__),
                    detail=str(error),
                )
            # Measuring from the due time avoids coordinated omission.
            self.outcomes.append((round(1000 * (time.monotonic() - due), 1), failure))

        future = self._pool.submit(timed)
        self._unanswered.add(future)
        future.add_done_callback(self._unanswered.discard)
        return future

    def run(self, rate: float, stopping: threading.Event) -> None:
        """Send `rate` requests per second, however slowly the shop responds."""
        actions = itertools.cycle(
            [self._browse, self._order, self._browse, self._list_orders, self._order]
        )
        due = logged_in = 0.0
        while self._journal.wait_until(due, stopping):
            since = time.monotonic() - (self._journal.now() - due)
            if due - logged_in >= LOGIN_INTERVAL:
                logged_in = due
                self._send(self._log_in, min(CUSTOMERS, key=self._logged_in_at.__getitem__), since)
            else:
                self._send(next(actions), random.choice(CUSTOMERS), since)
            due += 1 / rate

    def interrupt(self, kill: Callable[[], None]) -> int:
        """Call `kill` in the middle of a burst of orders, and return how many were in flight."""
        self.send_checkout()
        self.send_note()
        burst = [self._send(self._order, each, time.monotonic()) for each in CUSTOMERS[:BURST]]
        wait(burst, return_when=FIRST_COMPLETED)
        in_flight = len(self._unanswered)
        kill()
        return in_flight

    @property
    def are_answered(self) -> bool:
        return not self._unanswered

    def close(self) -> None:
        """Wait for the requests in flight."""
        wait(self._unanswered.copy())  # A checkout may yet send its cancellation.
        self._pool.shutdown()


class Bookkeeper:
    """Does the work of the shop's nightly job continuously, and reads the books at the end.

    Reservations, payments, parcels and notes would otherwise accumulate, and look like a leak.
    Every step can be repeated after a failure.

    Tasks append their IDs to files. Their results wouldn't do, because they expire before a
    bookkeeper who has fallen behind can read them.
    """

    def __init__(self, shop: Shop, customers: Customers, journal: Journal) -> None:
        address = shop.steady.address
        self._connect = partial(ControlClient, address, cluster=CLUSTER, timeout=TIMEOUT)
        self._shop = shop
        self._customers = customers
        self._journal = journal
        self._awaited: set[str] = set()
        self._checkouts: dict[str, Checkout] = {}
        self._notes: dict[str, str | None] = {}

    def open_shop(self) -> None:
        with self._connect() as client:
            client.call("config.set", path="mail.review_delay", value=REVIEW_DELAY)
            client.call("config.set", path="payment.limit_cents", value=CARD_LIMIT)
            client.call("event.retention", seconds=EVENT_RETENTION)
            for item in ITEMS:
                _call(client, "stock.fill", item=item, count=INITIAL_STOCK, price_cents=PRICE)

    def reconcile(self) -> bool:
        """Settle the old reservations, and return whether no reservation or mail is outstanding."""
        now = datetime.now(UTC)
        with self._connect() as client:
            reservations = _call(client, "stock.reservations", before=now.isoformat())
            for each in reservations:
                if (now - datetime.fromisoformat(each["made"])).total_seconds() > RESERVATION_AGE:
                    is_sold = _call(client, "orders.find", order_id=each["id"]) is not None
                    if is_sold:
                        self._awaited |= mail_ids(each["id"])
                    _call(client, "stock.settle", reservation=each, sold=is_sold)
        return not reservations and self._awaited <= self._mails()

    def settle_checkouts(self) -> bool:
        """Record how the old checkouts have ended, and return whether none is left."""
        remaining = self._customers.open_checkouts
        with self._connect() as client:
            for order_id in _made_before(time.monotonic() - CHECKOUT_AGE, remaining):
                checkout = self._checkouts.get(order_id)
                if checkout is None or not checkout.is_settled:
                    checkout = Checkout(**_call(client, "office.read_checkout", order_id=order_id))
                    self._checkouts[order_id] = checkout
                if checkout.is_settled:
                    _call(client, "office.forget_checkout", order_id=order_id)
                    del remaining[order_id]
        return not remaining

    def read_notes(self, age: float = CYCLE) -> None:
        """Read back and delete the notes that are old enough to have met every fault."""
        names = _made_before(self._journal.now() - age, self._customers.open_notes)
        with self._connect() as client:
            found = _call(client, "office.read_notes", names=names)
            for name in names:
                # The first reading counts, because a deletion that has failed may have had effect.
                self._notes.setdefault(name, found.get(name))
            _call(client, "office.forget_notes", names=names)
        for name in names:
            del self._customers.open_notes[name]

    def catch_up(self) -> bool:
        """Settle what can be settled, and return whether the shop has no work left."""
        are_answered = self._customers.are_answered
        are_exported = set(self._customers.exports) <= {each.id for each in self._exports()}
        return all([are_answered, self.reconcile(), self.settle_checkouts(), are_exported])

    def finish(self) -> bool:
        """Do what is left after the load has ended, and return whether that was everything."""
        self.read_notes(age=0.0)
        return self.catch_up()

    def _exports(self) -> list[Export]:
        return msgspec.json.Decoder(Export).decode_lines(self._shop.exports.read_bytes())

    def _mails(self) -> set[str]:
        return set(self._shop.sent_mails.read_text(encoding="utf-8").split())

    def books(self) -> Books:
        customers = self._customers
        with self._connect() as client:
            paid_or_shipped = set(_call(client, "office.paid_or_shipped"))
            left = {item: _call(client, "stock.left", item=item) for item in ITEMS}
            with client.stream(
                "db.search", database="shop", table="orders", limit=1 << 30
            ) as found:
                orders = [record["value"] for record in found]
        stored = [Purchase(o["id"], o["customer"], o["item"], o["count"]) for o in orders]
        taken = {item: INITIAL_STOCK - count for item, count in left.items()}
        return Books(
            acknowledged=customers.acknowledged,
            uncertain=customers.uncertain,
            shed=customers.shed,
            stored=stored,
            taken=taken,
            mails=sorted(self._mails()),
            expected_checkouts=customers.checkouts,
            checkouts=self._checkouts,
            leftovers=sorted(paid_or_shipped - customers.open_checkouts.keys()),
            acknowledged_exports=customers.exports,
            exports=self._exports(),
            written_keys=customers.notes,
            read_keys=self._notes,
        )


def _made_before(limit: float, times: dict[str, float]) -> list[str]:
    return [name for name, made in times.copy().items() if made <= limit]


def _call(client: ControlClient, endpoint: str, **keywords: object) -> Any:
    return client.call("call", endpoint=endpoint, keywords=keywords)
