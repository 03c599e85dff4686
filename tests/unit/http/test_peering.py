"""The route through which other clusters' requests reach a node."""

import threading
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from functools import partial
from typing import Any, cast

import anyio
import msgspec
import pytest
from starlette.testclient import TestClient

import microos.testing
from microos._base.encoding.codec import encode
from microos._peering.messages import (
    PART_MAX,
    PATH,
    BodyPart,
    CallRequest,
    CallResult,
    CatalogRequest,
    SocketFrame,
)
from microos.http import create_app

rate = microos.Service("rate")
has_started = threading.Event()
was_cancelled = threading.Event()


@rate.rpc
async def size(text: str) -> int:
    return len(text)


@rate.rpc
async def hang() -> None:
    has_started.set()
    try:
        await anyio.sleep_forever()
    finally:
        was_cancelled.set()


@pytest.fixture(scope="module")
def provider() -> Iterator[tuple[Any, str]]:
    with microos.testing.nodes(1, rate) as (node,):
        secret = node.auth.accounts.create("eu", scopes=["microos:export:service:rate"])
        yield create_app(node), f"eu:{secret}"


def scope_of(kind: str, action: str, credential: str, **fields: Any) -> dict[str, Any]:
    headers = [(b"authorization", b"Basic " + b64encode(credential.encode()))]
    return {"type": kind, "path": f"{PATH}/{action}", "headers": headers, **fields}


async def call(app: Any, scope: Any, endpoint: str, *arguments: object) -> list[Any]:
    """Return what the application sends. The client leaves on a result, or once `hang` starts."""
    request = CallRequest(endpoint, msgspec.json.encode(arguments), 60.0, True, False, b"", {})
    body = encode(request)
    offsets = range(0, len(body), PART_MAX)
    parts = [BodyPart(0, "call", len(body), at, body[at : at + PART_MAX]) for at in offsets]
    sent: list[Any] = []
    is_accepted, is_done = anyio.Event(), anyio.Event()

    async def messages() -> AsyncIterator[Any]:
        yield {"type": "websocket.connect"}
        await is_accepted.wait()
        for part in parts:
            yield {"type": "websocket.receive", "bytes": encode([part])}
        if endpoint == "rate.hang":
            await anyio.to_thread.run_sync(has_started.wait)
        else:
            await is_done.wait()
        yield {"type": "websocket.disconnect"}

    async def send(message: Any) -> None:
        if message["type"] == "websocket.accept":
            is_accepted.set()
        elif message["type"] != "websocket.send":
            sent.append(message)
        else:
            frames = msgspec.msgpack.decode(message["bytes"], type=list[SocketFrame])
            sent.extend(each for each in frames if isinstance(each, BodyPart))
            if sent:
                is_done.set()

    async with aclosing(cast(Any, messages())) as incoming:
        await app(scope, partial(anext, incoming), send)
    return sent


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_only_a_known_credential_may_open_a_socket(provider: Any, backend: str) -> None:
    app, credential = provider
    large = "x" * 1_000_000

    scope = scope_of("websocket", "calls", credential)
    (part,) = anyio.run(call, app, scope, "rate.size", large, backend=backend)
    assert part.subject == 200
    assert msgspec.msgpack.decode(part.data, type=CallResult).body == b"1000000"

    scope = scope_of("websocket", "calls", "eu:wrong")
    sent = anyio.run(call, app, scope, "rate.size", large, backend=backend)
    assert sent == [{"type": "websocket.close"}]

    scope = scope_of("websocket", "calls", "eu:wrong", extensions={"websocket.http.response": {}})
    head, _ = anyio.run(call, app, scope, "rate.size", large, backend=backend)
    assert head["status"] == 401


def test_closing_the_connection_cancels_the_call(provider: Any) -> None:
    app, credential = provider

    assert anyio.run(call, app, scope_of("websocket", "calls", credential), "rate.hang") == []

    assert was_cancelled.wait(30)


def test_a_post_is_small_and_runs_no_call(provider: Any) -> None:
    app, credential = provider
    name, secret = credential.split(":")

    def post(action: str, body: bytes, secret: str = secret) -> tuple[int, bytes]:
        response = TestClient(app).post(f"{PATH}/{action}", content=body, auth=(name, secret))
        return response.status_code, response.content

    topics_only = encode(CatalogRequest((), ("order.*",)))
    assert post("catalog", topics_only)[0] == 200
    assert post("catalog", topics_only, "wrong")[0] == 401
    status, body = post("catalog", bytes(100_000))
    assert (status, b"exceeds" in body) == (400, True)

    request = CallRequest("rate.size", b'["x"]', 60.0, True, False, b"", {})
    status, body = post("call", encode(request))
    assert (status, b"WebSocket" in body) == (400, True)
