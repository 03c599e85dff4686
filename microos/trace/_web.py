"""Middleware of web frameworks: each HTTP request becomes a span in the trace of its client.

    app.add_middleware(AsgiTracingMiddleware)              FastAPI, Starlette
    app.wsgi_app = WsgiTracingMiddleware(app.wsgi_app)     Flask
    application = WsgiTracingMiddleware(application)       Django, in wsgi.py

A request that carries a `traceparent` header continues that trace.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from contextvars import ContextVar
from functools import partial
from typing import Any

from microos._telemetry.span_recorder import SERVER, OpenSpan, _current, span

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]
AsgiApp = Callable[[Message, Receive, Send], Any]
WsgiApp = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]

HEADERS = (
    *("traceparent", "tracestate", "baggage", "b3"),
    *("x-b3-traceid", "x-b3-spanid", "x-b3-sampled", "x-b3-flags"),
)
"""Those that WSGI needs by name."""

PATH_TEXT = 200
"""Longer paths are cut in the fields of a span [characters]."""

FAILED = 500
"""Answers with this status or a higher one are errors of the server."""


def hide_from_server(
    variable: ContextVar[Any], receive: Receive, send: Send
) -> tuple[Receive, Send]:
    """Wrap the callables of an ASGI server so that `variable` is None while they transfer a body.

    That is where a server resumes reading from the socket or starts a pipelined request, and
    asyncio gives the connection's next request a copy of the context in which it did so.
    """

    async def hidden(function: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        token = variable.set(None)
        try:
            return await function(*arguments)
        finally:
            variable.reset(token)

    def send_hidden(message: Any) -> Awaitable[None]:
        # Servers write their access log here, and its lines should name the request's trace.
        return send(message) if message["type"] == "http.response.start" else hidden(send, message)

    return partial(hidden, receive), send_hidden


def _begin(method: str, path: str, parent: dict[str, str]) -> OpenSpan:
    found = span(f"{method} {path}", parent=parent, path=path[:PATH_TEXT])
    found._kind = SERVER
    return found


def _answered(found: OpenSpan, status: int) -> None:
    found["status"] = status
    if status >= FAILED:
        found.error = f"status {status}"
        found.keep()


class AsgiTracingMiddleware:
    """Middleware for FastAPI, Starlette and other ASGI applications."""

    def __init__(self, app: AsgiApp) -> None:
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer a request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        parent: dict[str, str] = {}
        for name, value in scope["headers"]:
            key = name.decode("latin-1")
            parent[key] = ",".join([*filter(None, [parent.get(key)]), value.decode("latin-1")])
        method = scope["method"]
        receive, send = hide_from_server(_current, receive, send)

        async def send_noted(message: Any) -> None:
            if message["type"] == "http.response.start":
                _answered(found, message["status"])
            await send(message)

        with _begin(method, scope["path"], parent) as found:
            try:
                await self._app(scope, receive, send_noted)
            finally:
                # FastAPI notes the pattern of the path, such as /orders/{id}.
                route = getattr(scope.get("route"), "path", None)
                if route is not None:
                    found.name = f"{method} {route}"


class WsgiTracingMiddleware:
    """Middleware for Flask, Django and other WSGI applications."""

    def __init__(self, app: WsgiApp) -> None:
        self._app = app

    def __call__(
        self, environment: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        """Answer a request."""
        sent = {name: environment.get(f"HTTP_{name.upper().replace('-', '_')}") for name in HEADERS}
        parent = {name: value for name, value in sent.items() if value is not None}

        def start_noted(status: str, *arguments: Any) -> Any:
            _answered(found, int(status.split()[0]))
            return start_response(status, *arguments)

        with _begin(environment["REQUEST_METHOD"], environment["PATH_INFO"], parent) as found:
            return self._app(environment, start_noted)
