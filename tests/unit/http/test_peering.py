"""The route through which other clusters' requests reach a node."""

from __future__ import annotations

import threading
from base64 import b64encode
from collections.abc import Iterator
from typing import Any

import anyio
import msgspec
import pytest

import microos.testing
from microos._base.codec import encode
from microos._peering.messages import PATH, CallRequest, CallResult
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


async def post(app: Any, credential: str, endpoint: str, *arguments: object) -> list[Any]:
    """Return the messages of the response. The client leaves once `hang` has started."""
    call = CallRequest(endpoint, msgspec.json.encode(arguments), 60.0, True, False, b"", {})
    messages = [{"type": "http.request", "body": encode(call)}]
    sent: list[Any] = []

    async def receive() -> Any:
        if messages:
            return messages.pop()
        if endpoint != "rate.hang":
            await anyio.sleep_forever()
        await anyio.to_thread.run_sync(has_started.wait)
        return {"type": "http.disconnect"}

    async def send(message: Any) -> None:
        sent.append(message)

    headers = [(b"authorization", b"Basic " + b64encode(credential.encode()))]
    scope = {"type": "http", "method": "POST", "path": f"{PATH}/call", "headers": headers}
    await app(scope, receive, send)
    return sent


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_only_a_known_credential_may_send_a_large_body(provider: Any, backend: str) -> None:
    app, credential = provider
    large = "x" * 100_000

    head, body = anyio.run(post, app, credential, "rate.size", large, backend=backend)
    assert head["status"] == 200
    assert msgspec.msgpack.decode(body["body"], type=CallResult).body == b"100000"

    for text, status in (("x", 401), (large, 400)):
        head, _ = anyio.run(post, app, "eu:wrong", "rate.size", text, backend=backend)
        assert head["status"] == status


def test_closing_the_connection_cancels_the_call(provider: Any) -> None:
    app, credential = provider

    assert anyio.run(post, app, credential, "rate.hang") == []

    assert was_cancelled.wait(30)
