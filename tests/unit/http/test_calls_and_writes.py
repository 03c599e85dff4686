"""Calls and writes over HTTP, served by a node process while the service runs on another node."""

import json
import math
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest

import microos
from microos import blocking
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos.errors import ConflictError, OverloadedError, UncertainError
from tests.support.processes import CLUSTER, TIMEOUT, Processes, eventually, free_port

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SECRET = format_key(bytes(range(KEY_SIZE)))
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"

SECONDS = 8
"""Seconds to spend on random requests."""

shop = microos.Service("shop")


@dataclass
class Item:
    name: str
    cents: int = 100


@shop.rpc
def price(item: Item, count: int = 1, *, currency: str = "EUR") -> str:
    if item.cents < 0:
        raise ValueError("the price is negative")
    return f"{count * item.cents} {currency}"


@shop.rpc(scope="shop:order")
def order() -> dict[str, Any]:
    call = microos.current_call()
    assert call.identity is not None
    return {"account": call.identity.name}


@shop.rpc
def fail(reason: str) -> None:
    errors = {"sold": ConflictError, "busy": OverloadedError, "lost": UncertainError}
    raise errors[reason](reason, retry_after=0.01)


@shop.rpc
def slow() -> None:
    time.sleep(3.0)


@shop.rpc
def numbers(last: int) -> Iterator[int]:
    for number in count():
        if number == last:
            return
        yield number


@shop.task(executor="thread")
def ship(day: date, label: bytes, counts: dict[int, int], note: Any = None) -> str:
    return repr((day, label, counts, note))


class Gateway(NamedTuple):
    """The HTTP API of a node process."""

    node: blocking.Node
    """Another node, which runs the service."""
    url: str
    token: Callable[..., dict[str, str]]
    """Returns an Authorization header for the user ann with the given scopes."""
    own: dict[str, str]
    """The Authorization header with the node's token."""

    def ask(self, method: str, path: str, headers: dict[str, str], **options: Any) -> Any:
        """Return (status, data or error)."""
        response = httpx.request(
            method, self.url + path, headers=headers, timeout=TIMEOUT, **options
        )
        body = response.json()
        return response.status_code, body["data"] if response.is_success else body["error"]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    address = f"127.0.0.1:{free_port()}"
    settings = microos.Settings.local(cluster=CLUSTER, name="shop-1", secret=SECRET)
    with Processes(tmp_path_factory.mktemp("nodes"), MICROOS_SECRET=SECRET) as nodes:
        nodes.form(1, "--http", address)
        with blocking.open(shop, settings=settings, seeds=nodes.seeds) as node:
            node.wait_ready()
            scopes = ["microos:admin", "shop:order", "microos:kv:read", "microos:service:write"]
            secret = node.auth.accounts.create("ann", scopes=scopes)

            @cache
            def token(*scopes: str) -> dict[str, str]:
                issued = node.auth.issue("ann", secret, scopes=scopes)
                return {"Authorization": f"Bearer {issued.access_token}"}

            own = {"Authorization": f"Bearer {node.http_token}"}
            found = Gateway(node, f"http://{address}/api/v1", token, own)
            eventually(
                lambda: found.ask("GET", "/services/shop", own)[0] == 200, "the service is known"
            )
            yield found


def test_a_task_is_enqueued_once_per_account_and_key(gateway: Gateway) -> None:
    ann = gateway.token("microos:admin") | {"traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}
    auth = gateway.node.auth
    issued = auth.issue("clerk", auth.accounts.create("clerk", scopes=["microos:task:write"]))
    clerk = {"Authorization": f"Bearer {issued.access_token}"}
    forged = {"$microos.set": [1]}
    named = {"day": "2026-03-01", "label": "aGk=", "counts": {"1": 2}, "note": forged}

    def enqueue(headers: dict[str, str], key: str = "o-1", **changes: Any) -> Any:
        body = {"name": "shop.ship", "arguments": named, **changes}
        return gateway.ask("POST", "/tasks", headers | {"Idempotency-Key": key}, json=body)

    eventually(lambda: enqueue(clerk, "early")[0] == 200, "the worker has registered")
    _, theirs = enqueue(clerk, arguments=[*named.values()])
    _, ours = enqueue(ann)
    assert ours["created"]
    assert enqueue(ann) == (200, {"id": ours["id"], "created": False})
    for task in (theirs, ours):
        result = gateway.node.tasks.get(task["id"]).result(timeout=TIMEOUT)
        assert result == repr((date(2026, 3, 1), b"hi", {1: 2}, forged))
    _, shown = gateway.ask("GET", f"/tasks/{ours['id']}", ann)
    assert (shown["trace"], json.loads(shown["arguments_json"])) == (TRACE, named)

    assert enqueue(ann, name="shop.shp")[0] == 404
    _, delayed = enqueue(ann, name="depot.ship", allow_unknown=True, delay=3600)
    assert gateway.node.tasks.get(delayed["id"]).status().state == "scheduled"
    assert enqueue(ann, "large", arguments=["x" * 1_500_000])[0] == 413
    assert enqueue(ann, "")[0] == enqueue(ann, arguments=1)[0] == 422
    assert enqueue(gateway.own)[0] == 403


def test_a_call_over_http_reaches_a_service_on_another_node(gateway: Gateway) -> None:
    headers = gateway.token("microos:service:write", "shop:order")

    def call(endpoint: str, arguments: Any, **more: str) -> Any:
        asked = {"arguments": arguments}
        status, data = gateway.ask("POST", f"/calls/{endpoint}", headers | more, json=asked)
        assert status == 200, data
        assert (data["node"], len(data["trace_id"])) == ("shop-1", 32)
        return data["result"]

    book = {"name": "book", "cents": 995}
    assert call("shop.price", {"currency": "USD", "item": book}) == "995 USD"
    assert call("shop.price", [book, 2]) == "1990 EUR"
    assert call("shop.numbers", {"last": 3}) == [0, 1, 2]
    # The handler sees the account, and its span belongs to the client's trace.
    parent = f"00-{TRACE}-00f067aa0ba902b7-01"
    assert call("shop.order", {}, traceparent=parent) == {"account": "ann"}
    spans = gateway.node.traces.read(TRACE).spans
    assert {(span.kind, span.node) for span in spans} >= {("server", "a"), ("handler", "shop-1")}


def test_an_endless_stream_is_cut_off_at_the_timeout(gateway: Gateway) -> None:
    asked = {"arguments": [-1], "timeout_s": 0.2}
    headers = gateway.token("microos:service:write")

    def first_items() -> Any:
        _, data = gateway.ask("POST", "/calls/shop.numbers", headers, json=asked)
        return data.get("result", [])[:3]

    eventually(lambda: first_items() == [0, 1, 2], "some items arrive in time")


@pytest.mark.guarantee("errors", "HTTP statuses and exit codes")
@pytest.mark.parametrize(
    ("status", "kind", "path", "asked"),
    [
        (422, "rejected", "timeout_s", {"endpoint": "shop.price", "timeout_s": 31}),
        (422, "rejected", "", {"endpoint": "shop.price", "argument": {}}),
        (422, "rejected", "item", {"endpoint": "shop.price"}),
        (422, "rejected", "itm", {"endpoint": "shop.price", "arguments": {"itm": 1}}),
        (
            *(422, "rejected", "item.cents"),
            {"endpoint": "shop.price", "arguments": {"item": {"name": "pen", "cents": "1"}}},
        ),
        (404, "rejected", "", {"endpoint": "shop.prize", "arguments": {"item": 1}}),
        (404, "rejected", "", {"endpoint": "shop.prize"}),
        (404, "unavailable", "", {"endpoint": "shpo.price"}),
        (403, "rejected", "", {"endpoint": "shop.order"}),
        (409, "rejected", "", {"endpoint": "shop.fail", "arguments": ["sold"]}),
        (503, "remote", "", {"endpoint": "shop.fail", "arguments": ["busy"]}),
        (502, "remote", "", {"endpoint": "shop.fail", "arguments": ["lost"]}),
        (504, "uncertain", "", {"endpoint": "shop.slow", "timeout_s": 0.5}),
        (
            *(502, "remote", ""),
            {"endpoint": "shop.price", "arguments": [{"name": "pen", "cents": -1}]},
        ),
    ],
)
def test_the_status_of_a_failed_call_says_what_to_do_next(
    gateway: Gateway, status: int, kind: str, path: str, asked: dict[str, Any]
) -> None:
    headers = gateway.token("microos:service:write")
    body = {name: value for name, value in asked.items() if name != "endpoint"}

    found, error = gateway.ask("POST", f"/calls/{asked['endpoint']}", headers, json=body)

    assert (found, error["kind"]) == (status, kind), error
    assert [each["path"] for each in error["details"]] == [path] * bool(path), error


@pytest.mark.parametrize(
    ("endpoint", "reason"),
    [("shop.price", "bad_request"), ("shop.order", "forbidden"), ("shpo.price", "unknown_service")],
)
def test_a_failed_call_has_a_machine_readable_reason(
    gateway: Gateway, endpoint: str, reason: str
) -> None:
    headers = gateway.token("microos:service:write")

    _, error = gateway.ask("POST", f"/calls/{endpoint}", headers, json={})

    assert error["reason"] == reason


@pytest.mark.parametrize("path", ["/store/carts/ann/1", "/config/limits"])
def test_a_change_can_name_the_version_that_it_replaces(gateway: Gateway, path: str) -> None:
    headers = gateway.token("microos:admin")

    def put(value: Any, more: dict[str, str], **body: Any) -> Any:
        return gateway.ask("PUT", path, headers | more, json={"value": value, **body})

    status, first = put(1, {"If-None-Match": "*"})
    assert status == 200, first
    assert put(2, {"If-None-Match": "*"})[0] == 412
    assert put(2, {"If-Match": f'"{first["version"]}"'})[0] == 200
    assert put(3, {"If-Match": f'"{first["version"]}"'})[0] == 412
    assert put(3, {"If-Match": "1"})[0] == put(3, {"If-Match": "*", "If-None-Match": "*"})[0] == 422
    assert put(3, {}, if_version=first["version"])[0] == 409
    assert put(1 << 70, {})[0] == put(3, {}, if_version=1 << 70)[0] == 422
    read = httpx.get(gateway.url + path, headers=headers, timeout=TIMEOUT)
    assert read.json()["data"]["value"] == 2
    known = {"If-None-Match": read.headers["ETag"]}
    assert httpx.get(gateway.url + path, headers=headers | known, timeout=TIMEOUT).text == ""
    assert put(3, {"If-Match": "*"})[0] == 200


def test_names_in_a_path_may_contain_a_slash(gateway: Gateway) -> None:
    path, headers = "/store/a%2Fb/c%2Fd/e", gateway.token("microos:admin")
    assert gateway.ask("PUT", path, headers, json={"value": 1})[0] == 200
    assert gateway.node.kv.bucket("a/b").get("c/d/e") == 1
    assert gateway.ask("GET", path, headers)[1]["value"] == 1


def test_a_config_value_is_checked_against_the_types_of_all_applications(gateway: Gateway) -> None:
    node, headers = gateway.node, gateway.token("microos:admin")
    node.config.value("orders.book", Item)

    def errors(value: Any) -> list[tuple[str, str]]:
        path = "/config/orders/validate"
        status, found = gateway.ask("POST", path, headers, json={"value": value})
        assert status == 200, found
        return [(each["path"], each["message"]) for each in found["errors"]]

    book = {"name": "book", "cents": 995}
    assert errors({"book": book, "note": "other programs may use this"}) == []
    wrong = errors({"book": book | {"cents": "many"}})
    assert wrong == [("orders.book.cents", "Expected `int`, got `str`")]
    assert [path for path, _ in errors({})] == ["orders.book"]
    assert [path for path, _ in errors("(secret)")] == ["orders"]
    ((path, message),) = errors({"book": book | {"cents": 2**70}})
    assert path == "orders"
    assert message.startswith("config 'orders': cannot encode the value")
    assert node.config.get("orders") is None


def test_editing_a_config_document_as_json_keeps_the_other_fields(gateway: Gateway) -> None:
    node, headers = gateway.node, gateway.token("microos:admin")
    fees = {"rate": 1, "key": b"\xff", "caps": [math.inf], "by_id": {7: Decimal("0.10")}}
    node.config.set("fees", fees)
    eventually(lambda: gateway.ask("GET", "/config/fees", headers)[0] == 200, "the gateway has it")
    displayed = gateway.ask("GET", "/config/fees", headers)[1]["value"]

    def save(value: Any) -> Any:
        assert gateway.ask("PUT", "/config/fees", headers, json={"value": value})[0] == 200
        return node.config.read_latest("fees").value

    assert save(displayed | {"rate": 2, "caps": [None, 5]}) == fees | {
        "rate": 2,
        "caps": [math.inf, 5],
    }
    assert save({"rate": 3}) == {"rate": 3}
    assert save(displayed) == fees


def test_changes_need_their_scope_and_are_recorded_with_the_account(gateway: Gateway) -> None:
    node, admin = gateway.node, gateway.token("microos:admin")
    requests: dict[str, Any] = {
        "PUT /store/carts/bob": {"value": ["pen"]},
        "DELETE /store/carts/bob": None,
        "PUT /config/prices": {"value": {"pen": 2}, "reason": "cheaper"},
        "POST /counters/visits/home": {"amount": 2},
        "POST /config/prices/rollback": {"version": 1, "reason": "cheaper"},
        "DELETE /config/discounts": None,
        "POST /messages/chat.lobby": {"message": "hello"},
        "POST /streams/order.placed/retry": {},
        "PUT /retention": {},
        "PUT /log-levels/shop.orders": {"level": "default"},
        "PUT /traffic/shop": {"shares": {"1.2": 0.1}},
        "POST /access/explain": {"resource": "microos.config.set", "account": "ann"},
    }
    for request, body in requests.items():
        method, path = request.split()
        assert (
            gateway.ask(method, path, gateway.token("microos:service:write"), json=body)[0] == 403
        )
        status, data = gateway.ask(method, path, admin, json=body)
        assert status == 200, (request, data)

    assert data["allowed"]
    assert "does not exist" in gateway.ask("DELETE", "/groups/mailer", admin)[1]["message"]
    assert node.kv.bucket("visits").get("home") == 2
    assert node.routes.all() == {"shop": {"1.2": 0.1}}
    change = node.config.audit(name="prices")[0]
    assert (change.actor, change.node, change.details) == ("ann", "a", "cheaper")
    lines = node.logs.read(text="change_allowed", node="a").lines
    assert {(line.fields["account"], line.fields["command"]) for line in lines} >= {
        ("ann", "kv.put"),
        ("ann", "kv.delete"),
        ("ann", "route"),
    }


@pytest.mark.system
def test_all_responses_are_described_by_the_openapi_document(
    gateway: Gateway, scale: int, tmp_path: Path
) -> None:
    headers = gateway.token("microos:admin")
    response = httpx.get(f"{gateway.url}/openapi.json", headers=headers, timeout=TIMEOUT)
    schemas = response.json()["components"]["schemas"]
    request = response.json()["paths"]["/calls/shop.price"]["post"]["requestBody"]
    body = request["content"]["application/json"]["schema"]
    assert body["properties"]["arguments"]["required"] == ["item"]
    assert schemas["shop.price.Item"]["required"] == ["name"]

    # Streams never end, and this test's handlers fail or reject input that a schema can't rule out.
    options = (
        f"--max-time {SECONDS * scale} --phases fuzzing --seed 1 --no-shrink --warnings off "
        "--exclude-path-regex tail|changes "
        "--exclude-checks not_a_server_error,positive_data_acceptance"
    )
    command = [sys.executable, "-m", "schemathesis.cli", "run", f"{gateway.url}/openapi.json"]
    command += ["-H", f"Authorization: {headers['Authorization']}", *options.split()]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, cwd=tmp_path)

    assert ended.returncode == 0, ended.stdout
