"""Authentication in real FastAPI, Starlette, Flask and Django applications."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import nullcontext
from contextvars import Context, copy_context
from typing import Annotated, Any

import httpx
import pytest
from django.conf import settings as django_settings
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpRequest, StreamingHttpResponse
from django.urls import path
from fastapi import Depends, FastAPI, WebSocket, WebSocketDisconnect
from fastapi.exceptions import FastAPIError
from flask import Flask, Response
from starlette.background import BackgroundTask
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient
from werkzeug.test import Client

import microos
import microos.trace
from microos import blocking
from microos._base.limits import KEY_SIZE
from microos._base.security.actors import acting_as
from microos._base.security.authentication import Identity
from microos._base.security.keyring import format_key
from microos.auth import current_identity
from microos.http._authentication import (
    AsgiAuthMiddleware,
    WsgiAuthMiddleware,
    requires,
)
from microos.trace._web import AsgiTracingMiddleware
from tests.support.django_project import configure_django

pytestmark = [pytest.mark.proc, pytest.mark.slow]

stock = microos.Service("stock")

Headers = dict[str, str]


@stock.rpc(scope="stock:write")
def take(item: str) -> str:
    identity = microos.current_call().identity
    assert identity is not None
    return f"{identity.name} took a {item}"


def stream_response() -> Iterator[str]:
    """Call another service while the response is already streaming."""
    yield blocking.current_node().call(take, "book")


@pytest.fixture(scope="module")
def tokens() -> Iterator[dict[str, Headers]]:
    """Authorization headers for ann, who may take items, and bob, who may not."""
    settings = microos.Settings.local(secret=format_key(bytes(KEY_SIZE)))
    with blocking.open(stock, settings=settings) as node:
        found: dict[str, Headers] = {"nobody": {}, "forged": {"Authorization": "Bearer a.b.c"}}
        for name, scopes in (("ann", ["stock:write"]), ("bob", ["stock:read"])):
            secret = node.auth.accounts.create(name, scopes=scopes)
            token = node.auth.issue(name, secret).access_token
            found[name] = {"Authorization": f"Bearer {token}"}
        yield found


Get = Callable[[str, Headers], tuple[int, str, str]]
"""Sends a request for a path; returns (status, text, WWW-Authenticate)."""


def fastapi_application() -> Get:
    app = FastAPI()

    @app.get("/take")
    def _take(user: Annotated[Identity, Depends(requires("stock:write"))]) -> str:
        return f"{user.name}: {''.join(stream_response())}"

    @app.get("/open")
    async def _open() -> str:
        return str(current_identity())

    document = app.openapi()
    scheme = document["components"]["securitySchemes"]["token"]
    assert (scheme["type"], scheme["scheme"]) == ("http", "bearer")
    assert document["paths"]["/take"]["get"]["security"] == [{"token": ["stock:write"]}]
    return through_asgi(app)


def starlette_application() -> Get:
    app = FastAPI()
    app.add_middleware(AsgiAuthMiddleware, scope="stock:write")

    @app.get("/take")
    def _take() -> str:
        user = current_identity()
        assert user is not None
        return f"{user.name}: {''.join(stream_response())}"

    outer = FastAPI()

    @outer.get("/open")
    async def _open() -> str:
        return str(current_identity())

    outer.mount("/", app)
    return through_asgi(outer)


def through_asgi(app: Any) -> Get:
    client = TestClient(app)

    def get(path: str, headers: Headers) -> tuple[int, str, str]:
        found = client.get(path, headers=headers)
        return found.status_code, found.text, found.headers.get("www-authenticate", "")

    return get


def greeted() -> Iterator[str]:
    user = current_identity()
    assert user is not None
    yield f'"{user.name}: '
    yield from stream_response()
    yield '"'


def flask_application() -> Get:
    app = Flask("shop")
    app.get("/take")(lambda: Response(greeted()))
    return through_wsgi(app)


def django_take(request: HttpRequest) -> StreamingHttpResponse:
    return StreamingHttpResponse(greeted())


urlpatterns = [path("take", django_take)]


def django_application() -> Get:
    configure_django()
    django_settings.ROOT_URLCONF = __name__
    return through_wsgi(WSGIHandler())


def through_wsgi(app: Any) -> Get:
    client = Client(WsgiAuthMiddleware(app, "stock:write"))

    def get(path: str, headers: Headers) -> tuple[int, str, str]:
        if path == "/open":  # The thread must be reusable for other applications' requests.
            return 200, f'"{current_identity()}"', ""
        with client.get(path, headers=headers) as found:
            challenge = found.headers.get("www-authenticate", "")
            return found.status_code, found.get_data(as_text=True), challenge

    return get


@pytest.mark.parametrize(
    "application",
    [fastapi_application, starlette_application, flask_application, django_application],
)
def test_a_request_acts_for_the_account_of_its_token(
    application: Callable[[], Get], tokens: dict[str, Headers]
) -> None:
    get = application()

    assert get("/take", tokens["ann"]) == (200, '"ann: ann took a book"', "")
    assert get("/open", {}) == (200, '"None"', "")

    status, text, challenge = get("/take", tokens["nobody"])
    assert (status, "authentication required" in text, challenge) == (401, True, "Bearer")
    status, _, challenge = get("/take", tokens["forged"])
    assert (status, 'error="invalid_token"' in challenge) == (401, True)
    status, text, challenge = get("/take", tokens["bob"])
    assert (status, "stock:write" in text) == (403, True)
    assert 'error="insufficient_scope"' in challenge
    assert 'scope="stock:write"' in challenge


def test_without_a_scope_the_middleware_only_checks_tokens_that_are_sent(
    tokens: dict[str, Headers],
) -> None:
    app = FastAPI()
    app.add_middleware(AsgiAuthMiddleware)

    @app.get("/")
    async def show() -> str:
        user = current_identity()
        return user.name if user else "nobody"

    get = through_asgi(app)

    assert [get("/", tokens[name])[:2] for name in ("bob", "nobody")] == [
        (200, '"bob"'),
        (200, '"nobody"'),
    ]
    assert get("/", tokens["forged"])[0] == 401


def test_a_websocket_needs_a_token_as_well(tokens: dict[str, Headers]) -> None:
    app = FastAPI()
    app.add_middleware(AsgiAuthMiddleware, scope="")

    @app.websocket("/")
    async def greet(socket: WebSocket) -> None:
        user = current_identity()
        assert user is not None
        await socket.accept()
        await socket.send_text(user.name)

    client = TestClient(app)

    with client.websocket_connect("/", headers=tokens["bob"]) as socket:
        assert socket.receive_text() == "bob"
    with pytest.raises(WebSocketDisconnect), client.websocket_connect("/"):
        pass


@pytest.mark.guarantee("context-and-cancellation", "Identity")
def test_the_identity_is_cleared_after_the_request(tokens: dict[str, Headers]) -> None:
    async def ask() -> Identity | None:
        # This client runs the application in its own task.
        transport = httpx.ASGITransport(AsgiAuthMiddleware(FastAPI()))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            await client.get("/", headers=tokens["bob"])
        return current_identity()

    assert asyncio.run(ask()) is None


def test_the_server_does_not_see_the_identity_while_it_sends_the_body(
    tokens: dict[str, Headers],
) -> None:
    """It may start the next request there, and middleware further out would see that identity."""
    seen = {}

    async def send(message: Any) -> None:
        seen[message["type"]] = current_identity()

    headers = [(b"authorization", tokens["ann"]["Authorization"].encode())]
    app = AsgiAuthMiddleware(PlainTextResponse("hello"), scope="")

    asyncio.run(app({"type": "http", "headers": headers}, asyncio.Future, send))

    assert seen["http.response.start"] is not None
    assert seen["http.response.body"] is None


def test_a_dependency_without_parentheses_is_rejected() -> None:
    """It would protect nothing, because FastAPI would only call `requires` itself."""
    with pytest.raises(FastAPIError, match="NoParentheses"):
        FastAPI().get("/salaries", dependencies=[Depends(requires)])(lambda: 1)


@pytest.mark.guarantee("context-and-cancellation", "Identity")
@pytest.mark.parametrize("how", ["requires", "middleware", "acting_as"])
def test_the_next_request_on_a_connection_inherits_nothing(
    how: str, tokens: dict[str, Headers]
) -> None:
    """Like uvicorn, the server here starts a request in the context of its predecessor's `send`."""
    app, seen = FastAPI(), {}
    second_has_run = asyncio.Event()
    ann = blocking.current_node().auth.verify(tokens["ann"]["Authorization"].split()[1])
    if how == "middleware":
        app.add_middleware(AsgiAuthMiddleware)
    app.add_middleware(AsgiTracingMiddleware)

    async def in_background() -> None:
        await second_has_run.wait()
        seen["background"] = current_identity()

    async def log_in() -> AsyncIterator[None]:
        with acting_as(ann) if how == "acting_as" else nullcontext():
            yield

    overlaps = how in ("requires", "middleware")

    @app.get("/first", dependencies=[Depends(requires() if how == "requires" else log_in)])
    async def first() -> Any:
        seen["first"] = current_identity()
        return PlainTextResponse(background=BackgroundTask(in_background) if overlaps else None)

    @app.get("/second")
    def second() -> None:
        seen["second"] = current_identity()

    async def serve(path: str, headers: Headers, copies: Any) -> None:
        async def send(message: Any) -> None:
            if message["type"] == "http.response.body":
                copies.put_nowait(copy_context())

        sent = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        scope = {"type": "http", "method": "GET", "path": path, "query_string": b""}
        await app({**scope, "headers": sent}, asyncio.Future, send)

    async def main() -> None:
        copies: asyncio.Queue[Context] = asyncio.Queue()
        earlier = asyncio.create_task(serve("/first", tokens["ann"], copies))
        context = await copies.get()
        if not overlaps:
            await earlier
        assert context.run(microos.trace.headers) == {}
        await asyncio.create_task(serve("/second", {}, copies), context=context)
        second_has_run.set()
        await earlier

    asyncio.run(main())

    assert seen == {"first": ann, "second": None, **({"background": ann} if overlaps else {})}


@pytest.mark.guarantee("context-and-cancellation", "Identity")
def test_a_wsgi_thread_keeps_no_identity_even_if_the_response_is_not_closed(
    tokens: dict[str, Headers],
) -> None:
    app = Flask("shop")
    app.get("/")(lambda: Response(greeted()))

    response = Client(WsgiAuthMiddleware(app)).get("/", headers=tokens["ann"])

    assert current_identity() is None
    assert response.text == '"ann: ann took a book"'
