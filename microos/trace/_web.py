"""Tracing middleware for web frameworks, which records a span for each HTTP request.

    app.add_middleware(AsgiTracingMiddleware)              FastAPI, Starlette
    app.wsgi_app = WsgiTracingMiddleware(app.wsgi_app)     Flask

If a request has a `traceparent` header, its span is added to the trace that the header identifies.
Each response is also counted by route and status, which gives the application an error rate.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from http import HTTPMethod
from typing import Any

from microos._security.web_request import serving_request
from microos._telemetry.durations import SERVER_ERROR
from microos._telemetry.span_recorder import SERVER, RecordedSpan, _current, server_span
from microos._telemetry.trace_context import TRACE_HEADERS, select_trace_headers

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]
AsgiApp = Callable[[Message, Receive, Send], Any]
WsgiApp = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]

WSGI_KEYS = {name: f"HTTP_{name.upper().replace('-', '_')}" for name in TRACE_HEADERS}
"""The key of each trace header in a WSGI environment."""

PATH_MAX = 200
"""A span's `path` field is truncated to this many characters."""


def wsgi_trace_headers(environment: Mapping[str, Any]) -> dict[str, str]:
    """Return the trace headers in a WSGI environment, or in Django's `request.META`."""
    return {name: environment[key] for name, key in WSGI_KEYS.items() if key in environment}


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


@contextmanager
def request_span(
    method: str, path: str, parent: dict[str, str], get_route: Callable[[], str | None]
) -> Iterator[RecordedSpan]:
    """Record a request's span and count its response.

    Args:
        get_route: Returns the template that matched the path, such as `/orders/{id}`.
    """
    found = server_span(f"{method} {path}", parent, path=path[:PATH_MAX])
    route = None
    try:
        with found:
            try:
                yield found
            finally:
                route = get_route() or _django_route(path)
                if route is not None:
                    found.name = f"{method} {route}"
    finally:
        requests, status = found.trace.recorder.requests, _status_of(found)
        if requests is not None and status and found.kind == SERVER:
            # Clients choose the method and the path, so neither may become a label unchecked.
            label = f"{method if method in HTTPMethod.__members__ else '*'} {route or '*'}"
            requests.add_response(label, status, found.duration)


def _django_route(path: str) -> str | None:
    """Resolve the path, for a request that a Django middleware has responded to before its view.

    This also serves our own middleware around a Django handler, which can't see the match.
    """
    if "django.urls" in sys.modules:
        with suppress(Exception):  # No pattern matches, or Django is imported but not configured.
            return f"/{sys.modules['django.urls'].resolve(path).route}"
    return None


def _status_of(found: RecordedSpan) -> int:
    """Return the status that a finished request counts as, or 0 if its client abandoned it."""
    status = found.fields.get("status")
    status = status if isinstance(status, int) else 0
    if found.is_failure and not found.error.startswith("ClientDisconnect:"):
        return max(status, SERVER_ERROR)
    return status


def record_status(found: RecordedSpan, status: int) -> None:
    found["status"] = status
    if status >= SERVER_ERROR and not found.is_failure:
        found.fail(f"status {status}")
        _record_handled_exception()  # Starlette's exception handlers respond in an `except` block.


def _record_handled_exception(sender: object = None, **details: object) -> None:
    """Add the exception that a web framework is turning into a response to the request's span."""
    current, error = _current.get(), sys.exception()
    if current is not None and current.kind == SERVER and error is not None:
        current.set_error(error)


def connect_exception_signals() -> None:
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
        connect_exception_signals()
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle a request inside a span."""
        if scope["type"] != "http":
            with serving_request(scope) if scope["type"] == "websocket" else nullcontext():
                await self._app(scope, receive, send)
            return
        parent = select_trace_headers(
            (name.decode("latin-1"), value.decode("latin-1")) for name, value in scope["headers"]
        )
        method = scope["method"]
        receive, send = hide_from_server(_current, receive, send)

        async def send_traced(message: Any) -> None:
            if message["type"] == "http.response.start":
                record_status(found, message["status"])
            await send(message)

        def get_route() -> str | None:
            return getattr(scope.get("route"), "path", None)

        with (
            serving_request(scope),
            request_span(method, scope["path"], parent, get_route) as found,
        ):
            await self._app(scope, receive, send_traced)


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
        connect_exception_signals()
        self._app = app

    def __call__(
        self, environment: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        """Handle a request inside a span."""
        parent = wsgi_trace_headers(environment)
        route = None

        def start_traced(status: str, *arguments: Any) -> Any:
            nonlocal route
            # Flask removes its request from the environment before it returns.
            rule = getattr(environment.get("werkzeug.request"), "url_rule", None)
            route = getattr(rule, "rule", None)
            record_status(found, int(status.split()[0]))
            return start_response(status, *arguments)

        method, path = environment["REQUEST_METHOD"], environment["PATH_INFO"]
        with (
            serving_request(environment),
            request_span(method, path, parent, lambda: route) as found,
        ):
            return self._app(environment, start_traced)
