"""Tracing middleware for web frameworks, which records a span for each HTTP request.

    app.add_middleware(AsgiTracingMiddleware)              FastAPI, Starlette
    app.wsgi_app = WsgiTracingMiddleware(app.wsgi_app)     Flask
    application = WsgiTracingMiddleware(application)       Django, in wsgi.py

If a request has a `traceparent` header, its span is added to the trace that the header identifies.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from contextvars import ContextVar
from functools import partial
from typing import Any

from microos._telemetry.span_recorder import SERVER, SERVER_ERROR, OpenSpan, _current, span

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]
AsgiApp = Callable[[Message, Receive, Send], Any]
WsgiApp = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]

HEADERS = (
    *("traceparent", "tracestate", "baggage", "b3"),
    *("x-b3-traceid", "x-b3-spanid", "x-b3-sampled", "x-b3-flags"),
)
"""The trace context headers to look up in a WSGI environment."""

PATH_MAX = 200
"""A span's `path` field is truncated to this many characters."""


def hide_from_server(
    variable: ContextVar[Any], receive: Receive, send: Send
) -> tuple[Receive, Send]:
    """Wrap the callables of an ASGI server so that `variable` is None while they transfer a body.

    ASGI servers may resume reading from the socket or start a pipelined request from inside these
    callables. asyncio would then copy the current context, leaking `variable` into the connection's
    next request.
    """

    async def hidden(function: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        token = variable.set(None)
        try:
            return await function(*arguments)
        finally:
            variable.reset(token)

    def send_hidden(message: Any) -> Awaitable[None]:
        # Leave the trace context visible for `http.response.start`, because servers write their
        # access log entry during that call, and the entry should include the request's trace ID.
        return send(message) if message["type"] == "http.response.start" else hidden(send, message)

    return partial(hidden, receive), send_hidden


def _start_span(method: str, path: str, parent: dict[str, str]) -> OpenSpan:
    found = span(f"{method} {path}", parent=parent, path=path[:PATH_MAX])
    found._kind = SERVER
    return found


def _record_status(found: OpenSpan, status: int) -> None:
    found["status"] = status
    if status >= SERVER_ERROR and not found._is_failure:
        found._fail(f"status {status}")
        _record_handled_exception()  # Starlette's exception handlers respond in an `except` block.


def _record_handled_exception(sender: object = None, **details: object) -> None:
    """Add the exception that a web framework is turning into a response to the request's span."""
    current, error = _current.get(), sys.exception()
    if current is not None and current._kind == SERVER and error is not None:
        current._set_error(error)


def _connect_exception_signals() -> None:
    """Subscribe to the exceptions of Flask and Django, which never reach a middleware."""
    for name in ("flask.signals", "django.core.signals"):
        if name in sys.modules:
            sys.modules[name].got_request_exception.connect(_record_handled_exception)


class AsgiTracingMiddleware:
    """Tracing middleware for FastAPI, Starlette and other ASGI applications.

    The middleware records a span for each HTTP request. If the request has W3C Trace Context or B3
    headers, the span becomes part of the client's trace. A 5xx response marks the span as failed.

    Args:
        app: The ASGI application to wrap.

    Example:
        >>> from fastapi import FastAPI
        >>> app = FastAPI()
        >>> app.add_middleware(microos.trace.AsgiTracingMiddleware)
    """

    def __init__(self, app: AsgiApp) -> None:
        _connect_exception_signals()
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle a request inside a span."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        parent: dict[str, str] = {}
        for name, value in scope["headers"]:
            key = name.decode("latin-1")
            parent[key] = ",".join([*filter(None, [parent.get(key)]), value.decode("latin-1")])
        method = scope["method"]
        receive, send = hide_from_server(_current, receive, send)

        async def send_traced(message: Any) -> None:
            if message["type"] == "http.response.start":
                _record_status(found, message["status"])
            await send(message)

        with _start_span(method, scope["path"], parent) as found:
            try:
                await self._app(scope, receive, send_traced)
            finally:
                # FastAPI stores the matched route template, such as /orders/{id}, in the scope.
                route = getattr(scope.get("route"), "path", None)
                if route is not None:
                    found.name = f"{method} {route}"


class WsgiTracingMiddleware:
    """Tracing middleware for Flask, Django and other WSGI applications.

    The middleware records a span for each HTTP request. If the request has W3C Trace Context or B3
    headers, the span becomes part of the client's trace. A 5xx response marks the span as failed.

    Args:
        app: The WSGI application to wrap.

    Example:
        >>> from flask import Flask
        >>> app = Flask("shop")
        >>> app.wsgi_app = microos.trace.WsgiTracingMiddleware(app.wsgi_app)
    """

    def __init__(self, app: WsgiApp) -> None:
        _connect_exception_signals()
        self._app = app

    def __call__(
        self, environment: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        """Handle a request inside a span."""
        sent = {name: environment.get(f"HTTP_{name.upper().replace('-', '_')}") for name in HEADERS}
        parent = {name: value for name, value in sent.items() if value is not None}

        def start_traced(status: str, *arguments: Any) -> Any:
            _record_status(found, int(status.split()[0]))
            return start_response(status, *arguments)

        with _start_span(environment["REQUEST_METHOD"], environment["PATH_INFO"], parent) as found:
            return self._app(environment, start_traced)
