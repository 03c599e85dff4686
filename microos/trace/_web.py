"""Tracing middleware for web frameworks, which records a span for each HTTP request.

    app.add_middleware(AsgiTracingMiddleware)              FastAPI, Starlette
    app.wsgi_app = WsgiTracingMiddleware(app.wsgi_app)     Flask

If a request has a `traceparent` header, its span is added to the trace that the header identifies.
Each response is also counted by route and status, which gives the application an error rate.
"""

import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, MutableMapping
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from hashlib import blake2s
from http import HTTPMethod, HTTPStatus
from typing import Any

import msgspec

from microos._base import limits
from microos._base.addresses.urls import HIDDEN_SEGMENT, redact_path
from microos._base.security.web_request import WebRequest, current_request, serving_request
from microos._base.telemetry.durations import SERVER_ERROR
from microos._base.telemetry.log_record import safe_str
from microos._base.telemetry.recorded_span import NO_PARENT, _current
from microos._base.telemetry.span import SERVER
from microos._base.telemetry.span_recorder import current_recorder
from microos._base.telemetry.trace_context import (
    TRACE_HEADERS,
    RemoteParent,
    extract_parent,
    select_trace_headers,
)

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]
AsgiApp = Callable[[Message, Receive, Send], Any]
WsgiApp = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]

WSGI_KEYS = {f"HTTP_{name.upper().replace('-', '_')}": name for name in TRACE_HEADERS}
"""The name of each trace header, by its key in a WSGI environment."""

LOAD_STATUSES = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
"""The status codes that overload can cause. See `is_load_symptom`."""

ASGI_NAMES = frozenset(name.encode() for name in TRACE_HEADERS)

METHODS = frozenset(HTTPMethod.__members__)

SHED_SCOPE_KEY = "microos.shed"
"""Marks the ASGI scope of a request that has been shed, and has already been counted as such."""

NO_RESPONSE = 0
"""The status of a request that has had no response, as when its client abandons it."""


def wsgi_parent(environment: Mapping[str, Any]) -> RemoteParent | None:
    """Return the client's span, given a WSGI environment or Django's `request.META`."""
    if environment.keys().isdisjoint(WSGI_KEYS.keys()):
        return None
    sent = [(name, environment[key]) for key, name in WSGI_KEYS.items() if key in environment]
    return extract_parent(select_trace_headers(sent))


def _asgi_parent(scope: Message) -> RemoteParent | None:
    sent = [
        (name.decode(), value.decode("latin-1"))
        for name, value in scope["headers"]
        if name.lower() in ASGI_NAMES
    ]
    return extract_parent(select_trace_headers(sent))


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
        return send(message) if message["type"] == "http.response.start" else hidden(send, message)

    return partial(hidden, receive), send_hidden


def _path_digest(path: str, key: bytes) -> str:
    """Return what tells a caller's retry from its request for another hidden ID."""
    data = path.encode(errors="backslashreplace")
    return blake2s(data, key=key, digest_size=6).hexdigest()


class TracedRequest(msgspec.Struct, eq=False):
    """Records a request's span between `start` and `end`, and counts its response.

    It also makes the request the current one (`_base/security/web_request.py`). This isn't a
    context manager, because calling one costs a noticeable part of a trivial request.
    """

    _request: WebRequest
    _method: str
    _path: str
    _span: Any = None
    _token: Any = None
    """Restores `current_request` when the request ends."""
    _status: int = NO_RESPONSE

    def start(self, parent: RemoteParent | None) -> None:
        # The span gets its name and its path when it ends, because the route isn't known yet.
        fields = {"path": ""}
        self._span = current_recorder().received(SERVER, "", parent, fields).__enter__()
        self._token = current_request.set(self._request)

    def record_status(self, status: int) -> None:
        span = self._span
        self._status = int(status)  # It may be an `HTTPStatus`.
        span.fields["status"] = self._status
        if status >= SERVER_ERROR and not span.is_failure:
            span.fail(f"status {status}", is_symptom=status in LOAD_STATUSES)
            _record_handled_exception()  # Starlette's exception handlers respond in `except`.

    def end(self, route: str | None, error: BaseException | None = None) -> None:
        """End the request, in the context in which it was started.

        Args:
            route: The template that matched the path, such as `/orders/{id}`.
        """
        span = self._span
        method = self._method
        route = route or django_route(self._path)

        path = route if route == self._path else redact_path(self._path, route)
        span.fields["path"] = path
        if HIDDEN_SEGMENT in path and span.trace.parent != NO_PARENT:
            span.fields["path_digest"] = _path_digest(self._path, span.trace.recorder.path_key)
        if route is None:
            span.name = safe_str(f"{method} {path}")[: limits.SPAN_NAME_LENGTH]
        else:
            span.name = f"{method} {route}"

        # The label groups responses in the metrics. It has `*` for anything that clients can choose
        # freely, or they could create any number of labels.
        if method not in METHODS:
            label = f"* {route or '*'}"
        elif route is None:
            label = f"{method} *"
        else:
            label = span.name

        span.__exit__(None, error, None)
        current_request.reset(self._token)

        # A failure counts as a server error even if a successful status has already been sent,
        # unless it merely says that the client has disconnected.
        is_our_failure = span.is_failure and not span.error.startswith("ClientDisconnect:")
        status = max(self._status, SERVER_ERROR) if is_our_failure else self._status
        if status == NO_RESPONSE:
            return  # There is nothing to count.
        requests = span.trace.recorder.requests
        if requests is not None and span.kind == SERVER:
            requests.add_response(label, status, span.duration)


def django_route(path: str) -> str | None:
    """Return the Django URL pattern that matches a path, or None.

    Django's own `request.resolver_match` is unset if a middleware responds before the view, and
    out of reach for a middleware that wraps the whole application.
    """
    if "django.urls" in sys.modules:
        with suppress(Exception):  # No pattern matches, or Django is imported but not configured.
            return f"/{sys.modules['django.urls'].resolve(path).route}"
    return None


def _record_handled_exception(sender: object = None, **details: object) -> None:
    """Add the exception that a web framework is turning into a response to the request's span."""
    current = _current.get()
    error = sys.exception()
    if current is not None and current.kind == SERVER and error is not None:
        current.set_error(error)


def connect_exception_signals() -> None:
    """Subscribe to the exceptions of Flask and Django, which never reach a middleware."""
    for name in ("flask.signals", "django.core.signals"):
        if name in sys.modules:
            sys.modules[name].got_request_exception.connect(_record_handled_exception)


class _TracedAsgiRequest(TracedRequest):
    """Stands in for the server's callables, and hides the span as `hide_from_server` does."""

    server_receive: Any = None
    server_send: Any = None

    async def receive(self) -> Any:
        token = _current.set(None)
        try:
            return await self.server_receive()
        finally:
            _current.reset(token)

    def send(self, message: Any) -> Any:
        if message["type"] != "http.response.start":
            return self._send_hidden(message)
        if SHED_SCOPE_KEY not in self._request:  # A failure's trace would be stored.
            self.record_status(message["status"])
        # Leave the span visible, because servers write their access log entry during this call,
        # and the entry should include the request's trace ID.
        return self.server_send(message)

    async def _send_hidden(self, message: Any) -> None:
        token = _current.set(None)
        try:
            await self.server_send(message)
        finally:
            _current.reset(token)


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
            context = serving_request(scope) if scope["type"] == "websocket" else nullcontext()
            with context:
                await self._app(scope, receive, send)
            return
        # Few requests have trace headers, so first look for any without a loop in Python.
        is_root = ASGI_NAMES.isdisjoint(map(bytes.lower, dict(scope["headers"])))
        traced = _TracedAsgiRequest(scope, scope["method"], scope["path"])
        traced.server_receive = receive
        traced.server_send = send
        traced.start(None if is_root else _asgi_parent(scope))
        try:
            await self._app(scope, traced.receive, traced.send)
        except BaseException as error:
            traced.end(getattr(scope.get("route"), "path", None), error)
            raise
        traced.end(getattr(scope.get("route"), "path", None))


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
        traced = TracedRequest(environment, environment["REQUEST_METHOD"], environment["PATH_INFO"])
        route = None

        def start_traced(status: str, *arguments: Any) -> Any:
            nonlocal route
            # The route has to be read now, because Flask removes its request from the environment
            # before it returns. With other frameworks it stays None.
            rule = getattr(environment.get("werkzeug.request"), "url_rule", None)
            route = getattr(rule, "rule", None)
            traced.record_status(int(status.split()[0]))  # The status is a line like "200 OK".
            return start_response(status, *arguments)

        traced.start(wsgi_parent(environment))
        try:
            body = self._app(environment, start_traced)
        except BaseException as error:
            traced.end(route, error)
            raise
        traced.end(route)
        return body
