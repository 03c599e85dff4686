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

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Mount, Route, Router

from microos import blocking
from microos._admin.registry import operations
from microos._node.node import Node
from microos._portal.proxy import handle_of
from microos._telemetry.metric_registry import registry
from microos.auth._secrets import network_of
from microos.errors import MicroosError, OverloadedError, RejectedError
from microos.http import _oauth as oauth
from microos.http._endpoint import HttpCaller, OperationEndpoint, bindings
from microos.http._guard import Guard
from microos.http._limits import Threads, read_body
from microos.http._openapi import document, endpoint_schemas
from microos.http._pages import Console
from microos.http._responses import REQUEST_ERRORS, RawResponse, error_response, json_response
from microos.metrics._prometheus import accepted_type, text_of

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
        return Response(text_of(registry.collect(), content_type), media_type=content_type)

    console = Console()

    def page(function: Callable[..., RawResponse], request: Request) -> Response:
        return _response(function(**request.path_params))

    return Starlette(
        routes=[
            Route("/health/live", live),
            Route("/health/ready", ready),
            Route("/metrics", metrics),
            Mount("/api/v1", Guard(Router(_api(find), redirect_slashes=False), find)),
            *Logins(find).routes(),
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
    refusal = error_response(RejectedError(text, reason="unknown_endpoint"))
    refusal.status_code = error.status_code
    refusal.headers.update(error.headers or {})
    return refusal


def _health(node: str, fault: str, **more: Any) -> Response:
    content = {"status": "fail" if fault else "pass", "node": node, "reason": fault, **more}
    return JSONResponse(content, status_code=503 if fault else 200)


class Logins:
    """Passes requests on to the authorization server, in threads of their own.

    Args:
        find: Returns a node of `microos.blocking`.
    """

    def __init__(self, find: Callable[[], Any]) -> None:
        self._server = oauth.AuthorizationServer(find)
        self._threads = Threads(LOGINS_MAX, LOGINS_WAITING)
        self._pending: Counter[bytes] = Counter()
        """By client: its requests that run or wait."""

    def routes(self) -> list[BaseRoute]:
        """Return the routes of the application."""
        return [
            Route(path, partial(self._respond, function), methods=methods.split())
            for path, (methods, function) in self._server.paths.items()
        ]

    async def _respond(
        self, function: Callable[[oauth.Request], RawResponse], request: Request
    ) -> Response:
        host = request.client.host if request.client else ""
        client = network_of(host)
        self._pending[client] += 1
        try:
            if self._pending[client] > LOGINS_OF_ONE:
                raise OverloadedError("too many logins at once; try again later")
            asked = oauth.Request(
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
            return error_response(error)
        finally:
            self._pending[client] -= 1
            if not self._pending[client]:
                del self._pending[client]
        return _response(found)


def _api(find: Callable[[], Any]) -> list[BaseRoute]:
    """Return the routes of the admin operations, their index and their OpenAPI document."""
    reads, writes = Threads(READS_MAX, READS_WAITING), Threads(ACTIONS_MAX, ACTIONS_WAITING)
    exposed = bindings()

    def find_node() -> Node:
        proxy = find()
        node: Node = handle_of(proxy._opened() if hasattr(proxy, "_opened") else proxy)
        return node

    async def index(request: Request) -> Response:
        paths = [binding.path for binding in exposed if binding.method == "GET"]
        return json_response({"paths": [*paths, "/openapi.json"]})

    def describe(request: Request) -> Response:
        caller = HttpCaller.of(find_node(), request)
        caller.wait_for(caller.authorize(operations()["services"], {}))
        endpoints = caller.wait_for(endpoint_schemas(caller.node))
        url = request.scope["root_path"]
        return json_response(document(exposed, endpoints, caller.node.cluster, url))

    async def openapi(request: Request) -> Response:
        try:
            return await reads.run(partial(describe, request))
        except REQUEST_ERRORS as error:
            return error_response(error)

    routes: list[BaseRoute] = [Route("/", index), Route("/openapi.json", openapi)]
    for each in exposed:
        endpoint = OperationEndpoint(each, find_node, reads if each.method == "GET" else writes)
        routes.append(Route(each.path, endpoint, methods=[each.method]))
    return routes


def _response(raw: RawResponse) -> Response:
    return Response(raw.body, raw.status, raw.headers)
