"""One caller's excess hurts only that caller: nobody's body is read before their scope is checked,
and nobody holds more than half of anything that the API's callers share.

The requests go straight to the ASGI application, so that a test decides when a body arrives.
"""

import asyncio
import json
import re
import threading
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import anyio
import pytest
from starlette.routing import Route

import microos
from microos import blocking
from microos._admin.web import pacing
from microos._admin.web.endpoint import BODIES_MAX, BODY_MAX, HttpBinding, bindings
from microos._base.values import Codec
from microos.http import _application as application
from microos.http import _pools as pools
from microos.http import create_app
from microos.http._shedding import RouteShedders
from tests.support.processes import TIMEOUT

ADMIN = "microos:admin"

NESTED = {"a": json.loads("[" * 30 + "]" * 30)}
EVENT = {"specversion": "1.0", "id": "1", "source": "a", "type": "a"}

shop = microos.Service("shop")
may_return = threading.Event()
running: list[None] = []


@shop.rpc(timeout=30.0)
def wait() -> None:
    running.append(None)
    may_return.wait(TIMEOUT)


@shop.rpc(timeout=30.0)
def keep(value: Any) -> None:
    running.append(None)
    may_return.wait(TIMEOUT)


@shop.rpc
def ping() -> None:
    pass


@pytest.fixture(scope="module")
def node() -> Iterator[blocking.Node]:
    settings = microos.Settings.local(secret=microos.auth.generate_secret())
    with blocking.open(shop, settings=settings) as node:
        node.wait_ready()
        yield node


@pytest.fixture(scope="module")
def log_in(node: blocking.Node) -> Callable[[str], str]:
    """Return a function that gives an account a new token, as an `Authorization` header."""
    scopes = {"ann": [ADMIN], "bob": [ADMIN], "visitor": []}
    secrets = {name: node.auth.accounts.create(name, scopes=scopes[name]) for name in scopes}
    return lambda name: f"Bearer {node.auth.issue(name, secrets[name]).access_token}"


async def until(condition: Callable[[], object]) -> None:
    with anyio.fail_after(TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await anyio.sleep(0.01)


class Request:
    """A request whose client stays connected, and stalls if there is no `body`."""

    def __init__(
        self, app: Any, line: str, authorization: str, body: bytes | None = None, size: int = 0
    ) -> None:
        self.status = 0
        self.response = b""
        self.is_body_wanted = False
        self._body = body
        method, path = line.split()
        headers = {"host": "node", "authorization": authorization}
        if path == "/api/v1/events":
            headers["content-type"] = "application/cloudevents+json"
        if size:
            headers["content-length"] = str(size)
        scope: dict[str, Any] = {
            "type": "websocket" if method == "SOCKET" else "http",
            "method": method,
            "scheme": "http",
            "path": path,
            "raw_path": path.encode(),
            "root_path": "",
            "query_string": b"",
            "client": ("192.0.2.1", 1),  # Everyone is behind the same proxy.
            "server": ("192.0.2.2", 80),
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            "extensions": {"websocket.http.response": {}},
        }
        self._is_connecting = method == "SOCKET"
        self.task = asyncio.create_task(app(scope, self._receive, self._send))

    async def _receive(self) -> dict[str, Any]:
        if self._is_connecting:
            self._is_connecting = False
            return {"type": "websocket.connect"}
        self.is_body_wanted = True
        body, self._body = self._body, None
        if body is None:
            await asyncio.Event().wait()
        return {"type": "http.request", "body": body}

    async def _send(self, message: dict[str, Any]) -> None:
        accepted = 101 if message["type"] == "websocket.accept" else self.status
        self.status = message.get("status", accepted)
        self.response += message.get("body", b"")

    async def started(self) -> Request:
        await until(lambda: self.status or self.is_body_wanted)
        return self

    async def result(self) -> int:
        await asyncio.wait_for(self.task, TIMEOUT)
        return self.status


Send = Callable[..., Request]


@asynccontextmanager
async def serving(node: blocking.Node) -> AsyncIterator[Send]:
    app = create_app(node)
    requests = []

    def send(*arguments: Any, **options: Any) -> Request:
        requests.append(Request(app, *arguments, **options))
        return requests[-1]

    may_return.clear()
    running.clear()
    try:
        yield send
    finally:
        may_return.set()
        for each in requests:
            each.task.cancel()
        await asyncio.gather(*(each.task for each in requests), return_exceptions=True)


def run(node: blocking.Node, scenario: Callable[[Send], Awaitable[None]]) -> None:
    async def main() -> None:
        async with serving(node) as send:
            await scenario(send)

    asyncio.run(main())


def example_of(path: str) -> str:
    return re.sub(r"{[^}]+}", "x", path)


def test_no_route_reads_the_body_of_a_caller_without_rights(
    node: blocking.Node, log_in: Callable[[str], str]
) -> None:
    operations = [f"{each.method} /api/v1{example_of(each.path)}" for each in bindings()]
    others = [
        f"{method} {example_of(route.path)}"
        for route in create_app(node).routes
        # An OAuth request has its credentials in its body, which is limited to `FORM_MAX`.
        if isinstance(route, Route) and not route.path.startswith(("/oauth/", "/.well-known/"))
        for method in sorted(route.methods or ())
    ]

    async def scenario(send: Send) -> None:
        for authorization, denial in [("", (401, 403)), (log_in("visitor"), (403,))]:
            for line in [*operations, *others]:
                request = await send(line, authorization, size=BODY_MAX).started()
                assert not request.is_body_wanted, line
                assert line in others or request.status in denial, line

    run(node, scenario)


def test_a_scope_for_one_service_does_not_get_another_services_body_read(
    node: blocking.Node,
) -> None:
    secret = node.auth.accounts.create("points", scopes=["microos:register:points"])
    points = f"Bearer {node.auth.issue('points', secret).access_token}"

    async def scenario(send: Send) -> None:
        own = await send("PUT /api/v1/services/points/instances/1", points).started()
        other = await send("PUT /api/v1/services/billing/instances/1", points).started()
        assert (own.is_body_wanted, other.is_body_wanted, other.status) == (True, False, 403)

    run(node, scenario)


@pytest.mark.repetitive
@pytest.mark.parametrize(
    "binding", [each for each in bindings() if each.is_event_stream], ids=lambda each: each.path
)
def test_an_account_gets_half_of_the_streams_however_many_tokens_it_has(
    node: blocking.Node, log_in: Callable[[str], str], binding: HttpBinding
) -> None:
    async def scenario(send: Send) -> None:
        async def stream(name: str) -> Request:
            request = send(f"GET /api/v1{binding.path}", log_in(name), b"")
            await until(lambda: request.status)
            return request

        for _ in range(binding.operation.readers // 2):
            assert (await stream("ann")).status == 200
        refused = await stream("ann")

        assert await refused.result() == 429
        assert "the account 'ann' already holds" in json.loads(refused.response)["error"]["message"]
        assert (await stream("bob")).status == 200

    run(node, scenario)


@pytest.mark.parametrize("size", [BODY_MAX, 0], ids=["announced", "chunked"])
def test_an_account_gets_half_of_the_room_for_bodies(
    node: blocking.Node, log_in: Callable[[str], str], size: int
) -> None:
    largest = b'{"value": 1}'.ljust(BODY_MAX)
    share = BODIES_MAX // BODY_MAX // 2

    async def scenario(send: Send) -> None:
        line = "PUT /api/v1/store/carts/a"
        stalled = [await send(line, log_in("ann"), size=size).started() for _ in range(share)]
        waiting = send(line, log_in("ann"), largest, size)

        assert await send(line, log_in("bob"), largest, size).result() == 200
        assert not waiting.is_body_wanted
        stalled[0].task.cancel()
        assert await waiting.result() == 200

    run(node, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("item", [b"[[[]]]", b'{"":{}}', b"0,0"], ids=bytes.decode)
def test_an_account_has_one_body_full_of_values_decoded_at_a_time(
    node: blocking.Node, log_in: Callable[[str], str], monkeypatch: pytest.MonkeyPatch, item: bytes
) -> None:
    monkeypatch.setattr(pools, "QUEUE_TIMEOUT", 0.0)  # This reveals who would have to wait.
    items = b"[%b]" % b",".join([item] * 200_000)
    call = b'{"timeout_s": 30, "arguments": [%b]}' % items
    dense = b'{"value": %b}' % items
    text = b'{"value": "%b"}' % (b"x" * 1_000_000)

    async def scenario(send: Send) -> None:
        ann, bob = log_in("ann"), log_in("bob")
        first = send("POST /api/v1/calls/shop.keep", ann, call, len(call))
        await until(lambda: running)

        for each in bindings():
            if each.has_body:
                second = send(f"{each.method} /api/v1{example_of(each.path)}", ann, dense)
                assert await second.result() == 429, each.path
                assert b"values in request bodies" in second.response

        line = "PUT /api/v1/store/carts/a"
        assert await send(line, ann, text).result() == 200
        assert await send(line, bob, dense).result() == 200
        may_return.set()
        assert await first.result() == 200
        assert await send(line, ann, dense).result() == 200

    run(node, scenario)


@pytest.mark.repetitive
@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("PUT /store/carts/a", {"value": NESTED}),
        ("PUT /databases/shop/orders/a", {"value": NESTED}),
        ("PUT /config/written", {"value": NESTED}),
        ("POST /config/checked/validate", {"value": NESTED}),
        ("POST /messages/a", {"message": NESTED}),
        ("POST /events", {**EVENT, "data": NESTED}),
    ],
)
def test_others_are_served_while_a_value_is_being_encoded(
    node: blocking.Node,
    log_in: Callable[[str], str],
    monkeypatch: pytest.MonkeyPatch,
    line: str,
    body: dict[str, Any],
) -> None:
    write = Codec._write

    def stall(self: Codec[Any], value: Any, *arguments: Any, **options: Any) -> bytes:
        if value == NESTED:
            running.append(None)
            may_return.wait(2 * TIMEOUT)
        return write(self, value, *arguments, **options)

    monkeypatch.setattr(Codec, "_write", stall)
    data = json.dumps(body).encode()

    async def scenario(send: Send) -> None:
        ann, bob = log_in("ann"), log_in("bob")
        slow = send(line.replace(" ", " /api/v1"), ann, data, len(data))
        await until(lambda: running)

        assert await send("PUT /api/v1/store/carts/b", bob, b'{"value": 1}').result() == 200
        assert not slow.status

    run(node, scenario)


@pytest.fixture
def spent(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Make each decoding of `NESTED` seem to take a second, and return a list of the total."""
    decode = Codec.decode
    spent = [0.0]

    def expensive(self: Codec[Any], *arguments: Any, **options: Any) -> Any:
        value = decode(self, *arguments, **options)
        spent[0] += value == NESTED
        return value

    monkeypatch.setattr(Codec, "decode", expensive)
    monkeypatch.setattr(pacing, "time", SimpleNamespace(thread_time=lambda: spent[0]))
    return spent


@pytest.mark.slow
def test_an_accounts_streams_take_turns_to_decode_an_expensive_event(
    node: blocking.Node, log_in: Callable[[str], str], spent: list[float]
) -> None:
    secret = node.auth.accounts.create("tom", scopes=[ADMIN])
    tom = f"Bearer {node.auth.issue('tom', secret).access_token}"

    async def scenario(send: Send) -> None:
        bob = log_in("bob")
        streams = [await send("GET /api/v1/events/tail", tom, b"").started() for _ in range(3)]
        await until(lambda: all(each.status == 200 for each in streams))
        await asyncio.to_thread(node.events.topic("notes").publish, NESTED)
        await until(lambda: any(b"data:" in each.response for each in streams))

        assert await send("GET /api/v1/store/notes/nobody", bob).result() == 404
        assert spent == [2]  # The publisher has decoded it too, to validate it.
        await until(lambda: sum(b"data:" in each.response for each in streams) == 2)

    run(node, scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("spent")
def test_an_expensive_read_delays_only_its_own_account(
    node: blocking.Node, log_in: Callable[[str], str]
) -> None:
    node.kv.bucket("notes").put_many({"eve": NESTED, "bob": 1})
    secret = node.auth.accounts.create("eve", scopes=[ADMIN])
    eve = f"Bearer {node.auth.issue('eve', secret).access_token}"

    async def scenario(send: Send) -> None:
        bob = log_in("bob")
        reads = [send("GET /api/v1/store/notes/eve", eve) for _ in range(2)]
        await until(lambda: any(each.status for each in reads))

        assert await send("GET /api/v1/store/notes/bob", bob).result() == 200
        assert sorted(each.status for each in reads) == [0, 200]

    run(node, scenario)


def test_an_account_gets_half_of_the_threads_and_its_backlog_is_shed_apart(
    node: blocking.Node, log_in: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(application, "OPERATIONS_MAX", 8)
    monkeypatch.setattr(application, "OPERATIONS_WAITING", 4)
    judges: list[RouteShedders] = []
    admit = RouteShedders.admit

    def record(shedders: RouteShedders, *arguments: Any, **options: Any) -> Any:
        judges.append(shedders)
        return admit(shedders, *arguments, **options)

    monkeypatch.setattr(RouteShedders, "admit", record)

    async def scenario(send: Send) -> None:
        ann, bob = log_in("ann"), log_in("bob")
        for each in (ann, bob):
            assert await send("POST /api/v1/calls/shop.ping", each, b"{}").result() == 200
        body = b'{"timeout_s": 30}'
        flood = [send("POST /api/v1/calls/shop.wait", ann, body, len(body)) for _ in range(10)]
        await until(lambda: len(running) == 4 and [each.status for each in flood].count(429) == 4)

        assert await send("POST /api/v1/calls/shop.ping", bob, b"{}").result() == 200
        assert judges[-1] is not judges[-2]
        assert len(running) == 4
        may_return.set()
        assert sorted([await each.result() for each in flood]) == [200] * 6 + [429] * 4

    run(node, scenario)


@pytest.mark.parametrize(
    "line", ["PUT /api/v1/retention", "POST /api/v1/peering/events", "SOCKET /api/v1/peering/calls"]
)
def test_an_account_gets_half_of_the_connections(
    node: blocking.Node, log_in: Callable[[str], str], monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    monkeypatch.setattr(pools, "CONNECTIONS_MAX", 8)
    greedy = log_in("ann")
    if "peering" in line:
        name = line.split()[0].lower()
        secret = node.auth.accounts.create(name, scopes=["microos:export:service:shop"])
        greedy = "Basic " + b64encode(f"{name}:{secret}".encode()).decode()

    async def scenario(send: Send) -> None:
        requests = [await send(line, greedy, size=2).started() for _ in range(6)]

        assert [each.status >= 400 for each in requests] == [False] * 4 + [True] * 2
        assert await send("GET /api/v1/locks", log_in("bob")).result() == 200

    run(node, scenario)
