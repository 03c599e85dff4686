"""The HTTP application of a node: health for Kubernetes, metrics for Prometheus, logins, an API.

    from microos.http import create_app
    app.mount("/microos", create_app())          in FastAPI or Starlette

`microos-node --http HOST:PORT` serves it as well.

| path | |
|---|---|
| `/` | the web console (`_pages.py`) |
| `/health/live` | 200 while the node's event loop answers, else 503: restart the process |
| `/health/ready` | 200 while the node is ready and no check fails, else 503: send no requests |
| `/metrics` | the metrics of the program and of its node; they need no node |
| `/api/v1/…` | the admin operations that declare `http` (`_endpoint.py`), behind `_guard.py` |
| `/api/v1/openapi.json` | their description (`_openapi.py`) |
| `/oauth/…` | logins of users, and tokens (`_oauth.py`) |
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from typing import Any, TypeVar
from urllib.parse import quote

import anyio
import msgspec
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import BaseRoute, Mount, Route, Router
from starlette.types import ASGIApp, Receive, Scope, Send

from microos import blocking
from microos._admin.registry import operations
from microos._base.limits import MIB
from microos._node.node import Node
from microos._portal.proxy import handle_of
from microos._telemetry.metric_registry import registry
from microos._telemetry.span_recorder import internal_work
from microos.auth._secrets import network_of
from microos.errors import LimitError, MicroosError, OverloadedError, RejectedError
from microos.http import _oauth as oauth
from microos.http._endpoint import (
    READ_TIMEOUT,
    ApiRequest,
    HttpBinding,
    HttpCaller,
    OperationEndpoint,
    StreamReader,
    bindings,
)
from microos.http._guard import authenticate, check_scope
from microos.http._openapi import document, endpoint_schemas
from microos.http._pages import Console
from microos.http._responses import (
    HEADERS,
    REQUEST_ERRORS,
    RawResponse,
    error_response,
    json_response,
)
from microos.metrics._prometheus import accepted_type, render_metrics

T = TypeVar("T")

BODY_MAX = 2 * MIB
"""The size of a request body, which fits an event of 1 MiB in base64."""

WAIT = 10.0
"""Seconds that a request waits for a thread. After that, its client may have given up on it."""

HEARTBEAT = 1.0
"""Seconds after which an idle stream sends a comment and checks the token again."""

TOKEN = "microos.token"
"""The key of the ASGI scope in which `GuardMiddleware` leaves the result of `authenticate`."""

LOGINS_MAX, LOGINS_WAITING = 8, 64
"""Requests for logins and tokens that run, and that may wait. They must not take all threads."""

ACTIONS_MAX, ACTIONS_WAITING = 64, 256
"""The same for requests that call, change or publish something."""

READS_MAX, READS_WAITING = 32, 256
"""The same for all other requests of the API. They may wait for nodes that do not answer."""

LOGINS_OF_ONE = 32
"""Those of one client. Otherwise, it could keep all others from logging in."""


def create_app(node: Any = None) -> Starlette:
    """Return the application.

    Args:
        node: A node of `microos.blocking`, whose health is shown. Default: the only open one.
    """

    def find() -> Any:
        return blocking.current_node() if node is None else node

    # Starlette runs `def` functions in threads, so they may wait for the node.

    def live(request: Request) -> Response:
        try:
            return _health(find().statistics().name, "")
        except (MicroosError, RuntimeError) as error:
            return _health("", str(error))

    def ready(request: Request) -> Response:
        try:
            found = find()
            readiness = found.monitor._readiness()
        except (MicroosError, RuntimeError) as error:
            return _health("", str(error))
        checks = msgspec.to_builtins(readiness.checks)
        return _health(found.name, readiness.reason, checks=checks)

    def metrics(request: Request) -> Response:
        content_type = accepted_type(request.headers.get("accept", ""))
        return Response(render_metrics(registry.collect(), content_type), media_type=content_type)

    console = Console()

    def page(function: Callable[..., RawResponse], request: Request) -> Response:
        return _response(function(**request.path_params))

    return Starlette(
        routes=[
            Route("/health/live", live),
            Route("/health/ready", ready),
            Route("/metrics", metrics),
            Mount("/api/v1", GuardMiddleware(Router(_api(find), redirect_slashes=False), find)),
            *OAuthApp(find).routes(),
            Route("/", partial(page, console.page)),
            Route(
                "/console/{digest}/{name:path}",
                partial(page, console.file),
                middleware=[Middleware(GZipMiddleware)],
            ),
        ],
        exception_handlers={HTTPException: _refuse_path},
    )


def _refuse_path(request: Request, error: Exception) -> Response:
    """Answer a request for a path that does not exist, or that has other methods."""
    assert isinstance(error, HTTPException)
    text = f"{request.method} {request.url.path}: there is no such request"
    refusal = _failure(RejectedError(text, reason="unknown_endpoint"))
    refusal.status_code = error.status_code
    refusal.headers.update(error.headers or {})
    return refusal


def _health(node: str, fault: str, **more: Any) -> Response:
    content = {"status": "fail" if fault else "pass", "node": node, "reason": fault, **more}
    return JSONResponse(content, status_code=503 if fault else 200)


class SlowRequestThreads:
    """Threads for requests that take long, so that health checks still find a free one.

    Args:
        count: Most requests that run at once.
        waiting: Most requests that wait. Further ones are refused.
    """

    def __init__(self, count: int, waiting: int) -> None:
        self._count = count
        self._waiting = waiting

    @cached_property
    def _limiter(self) -> anyio.CapacityLimiter:
        """Made by the first request, because it belongs to the event loop of the server."""
        return anyio.CapacityLimiter(self._count)

    async def run(self, function: Callable[[], T]) -> T:
        """Run a function in one of the threads.

        Raises:
            OverloadedError: Too many requests wait, or no thread became free within `WAIT`.
        """
        borrower, has_thread = object(), False
        if self._limiter.statistics().tasks_waiting < self._waiting:
            with anyio.move_on_after(WAIT):
                await self._limiter.acquire_on_behalf_of(borrower)
                has_thread = True
        if not has_thread:
            raise OverloadedError("too many requests like this one at once; try again later")
        try:
            return await anyio.to_thread.run_sync(function, limiter=anyio.CapacityLimiter(1))
        finally:
            self._limiter.release_on_behalf_of(borrower)


async def read_body(request: Request) -> bytes:
    """Return the body of a request, or raise LimitError if it is too large."""
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > BODY_MAX:
            raise LimitError(f"the request has more than {BODY_MAX} bytes; send less")
    return bytes(body)


class OAuthApp:
    """Passes requests on to the authorization server, in threads of their own.

    Args:
        find: Returns a node of `microos.blocking`.
    """

    def __init__(self, find: Callable[[], Any]) -> None:
        self._server = oauth.AuthorizationServer(find)
        self._threads = SlowRequestThreads(LOGINS_MAX, LOGINS_WAITING)
        self._pending: Counter[bytes] = Counter()
        """By client: its requests that run or wait."""

    def routes(self) -> list[BaseRoute]:
        """Return the routes of the application."""
        return [
            Route(path, partial(self._respond, function), methods=methods.split())
            for path, (methods, function) in self._server.paths.items()
        ]

    async def _respond(
        self, function: Callable[[oauth.OAuthRequest], RawResponse], request: Request
    ) -> Response:
        host = request.client.host if request.client else ""
        client = network_of(host)
        self._pending[client] += 1
        try:
            if self._pending[client] > LOGINS_OF_ONE:
                raise OverloadedError("too many logins at once; try again later")
            asked = oauth.OAuthRequest(
                request.method,
                str(request.url.replace(query="")),
                request.url.query,
                request.headers,
                request.cookies,
                host,
                await read_body(request),
            )
            found = await self._threads.run(partial(function, asked))
        except MicroosError as error:
            return _failure(error)
        finally:
            self._pending[client] -= 1
            if not self._pending[client]:
                del self._pending[client]
        return _response(found)


class GuardMiddleware:
    """ASGI middleware that rejects every request that isn't authenticated (`_guard.py`)."""

    def __init__(self, app: ASGIApp, find: Callable[[], Any]) -> None:
        self._app = app
        self._find = find

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            scope[TOKEN] = await run_in_threadpool(authenticate, scope, self._find)
        except (MicroosError, RuntimeError, ImportError) as error:
            response = _failure(error)
            if response.status_code == 401:
                response.headers["WWW-Authenticate"] = 'Basic realm="microos console"'
            await response(scope, receive, send)
            return
        # Names may contain a slash, so the routes see the path before `%2F` is decoded.
        root, raw = scope["root_path"], scope["raw_path"].decode("ascii")
        scope["path"] = root + raw[len(quote(root)) :]
        with internal_work() if scope.get("method") == "GET" else nullcontext():
            await self._app(scope, receive, send)


def _api(find: Callable[[], Any]) -> list[BaseRoute]:
    """Return the routes of the admin operations, their index and their OpenAPI document."""
    reads, writes = (
        SlowRequestThreads(READS_MAX, READS_WAITING),
        SlowRequestThreads(ACTIONS_MAX, ACTIONS_WAITING),
    )
    exposed = bindings()

    def find_node() -> Node:
        proxy = find()
        node: Node = handle_of(proxy._opened() if hasattr(proxy, "_opened") else proxy)
        return node

    def index(request: Request) -> RawResponse:
        if request.scope[TOKEN]:
            caller = HttpCaller.of(find_node(), _api_request(request))
            caller.wait_for(caller.authorize(operations()["status"], {}))
        paths = [binding.path for binding in exposed if binding.method == "GET"]
        return json_response({"paths": [*paths, "/openapi.json"]})

    def describe(request: Request) -> RawResponse:
        caller = HttpCaller.of(find_node(), _api_request(request))
        caller.wait_for(caller.authorize(operations()["services"], {}))
        endpoints = caller.wait_for(endpoint_schemas(caller.node))
        url = request.scope["root_path"]
        return json_response(document(exposed, endpoints, caller.node.cluster, url))

    async def serve(read: Callable[[Request], RawResponse], request: Request) -> Response:
        try:
            return _response(await reads.run(partial(read, request)))
        except REQUEST_ERRORS as error:
            return _failure(error)

    routes: list[BaseRoute] = [
        Route("/", partial(serve, index)),
        Route("/openapi.json", partial(serve, describe)),
    ]
    for each in exposed:
        app = OperationApp(each, find_node, reads if each.method == "GET" else writes)
        routes.append(Route(each.path, app, methods=[each.method]))
    return routes


class OperationApp:
    """The ASGI application of one admin operation."""

    def __init__(
        self, binding: HttpBinding, find: Callable[[], Node], threads: SlowRequestThreads
    ) -> None:
        self._binding = binding
        self._endpoint = OperationEndpoint(binding, find)
        self._threads = threads
        self._readers = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            check_scope(scope[TOKEN], self._binding.operation.scope)
            if self._binding.is_event_stream:
                return await self._stream(request, send)
            body = await read_body(request) if self._binding.has_body else b""
            respond = partial(self._endpoint.respond, _api_request(request, body))
            response = _response(await self._threads.run(respond))
        except REQUEST_ERRORS as error:
            response = _failure(error)
        await response(scope, receive, send)

    async def _stream(self, request: Request, send: Send) -> None:
        if self._readers >= self._binding.operation.readers:
            raise OverloadedError(
                f"the node is already streaming {request.url.path} to {self._readers} readers; "
                "close one of them"
            )
        self._readers += 1
        reader = None
        try:
            reader = await self._threads.run(
                partial(self._endpoint.subscribe, _api_request(request))
            )
            # Waiting until the operation has started lets its errors determine the status.
            chunks = _until_stopped(reader, await _read(reader, READ_TIMEOUT), request)
            response = StreamingResponse(chunks, headers=HEADERS, media_type="text/event-stream")
            await response(request.scope, request.receive, send)
        finally:
            self._readers -= 1
            if reader is not None:
                reader.cancel()


async def _until_stopped(
    reader: StreamReader, chunk: bytes, request: Request
) -> AsyncIterator[bytes]:
    # Uvicorn waits for all responses without telling them that it is stopping. In the main thread
    # it handles signals itself, and `Server` runs it in another thread.
    handler = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    server = getattr(request.app.state, "server", handler)
    # It's too late for an error status. A client that reconnects receives the error.
    with suppress(*REQUEST_ERRORS):
        while chunk and not getattr(server, "should_exit", False):
            yield chunk
            chunk = await _read(reader, HEARTBEAT)


async def _read(reader: StreamReader, timeout: float) -> bytes:
    # The limit on readers bounds these threads, and cancelling the reader ends an abandoned one.
    return await anyio.to_thread.run_sync(
        reader.read, timeout, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1)
    )


def _api_request(request: Request, body: bytes = b"") -> ApiRequest:
    scope = request.scope
    path = scope["path"].removeprefix(scope["root_path"])
    parameters = request.path_params, request.query_params
    return ApiRequest(request.method, path, scope[TOKEN], request.headers, *parameters, body)


def _failure(error: Exception) -> Response:
    return _response(error_response(error))


def _response(raw: RawResponse) -> Response:
    return Response(raw.body, raw.status, raw.headers)
