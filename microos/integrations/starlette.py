"""The Starlette integration, which FastAPI applications use through `microos.integrations.fastapi`.

    lifespan   open the node ─▶ the application's own lifespan ─▶ stop the node
    request    probes ─▶ tracing ─▶ errors ─▶ its own middleware ─▶ errors ─▶ its handlers ─▶ route

Errors are mapped by middleware rather than by an exception handler, so that the application's
handlers always come first. The inner instance lets middleware such as CORS process the response,
and the outer one covers errors that the middleware itself raises.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from typing import Any

import trio

from microos import aio
from microos._base import app_server
from microos._base.exports import dir_of_exports
from microos._base.extras import missing_extra
from microos._execution.current_node import using_node
from microos._startup.open import open as open_under_trio
from microos._startup.supervision import supervise
from microos.errors import MicroosError, SettingsError
from microos.http._probes import PATHS, run_probe
from microos.integrations._frameworks import public_response, register_limits_storage
from microos.service._service import Service
from microos.settings import Settings
from microos.trace._instrumentation import instrument
from microos.trace._web import AsgiTracingMiddleware

try:
    from anyio import CapacityLimiter, to_thread
    from starlette.applications import Starlette
    from starlette.middleware import Middleware
    from starlette.responses import Response
    from starlette.routing import Router
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from microos.integrations._push import EventStreamMiddleware, relay
except ImportError as error:
    raise ImportError(missing_extra(__name__, "http")) from error

__all__ = ["install", "relay"]
__dir__ = dir_of_exports(globals())

_PROBE_THREADS = 4

register_limits_storage()


def install(app: Starlette, *services: Service, **options: Any) -> None:
    """Run a node with a FastAPI or Starlette application.

    The node opens before the application's own lifespan starts and stops after it has ended. In
    between, it is available as `microos.current_node()` and as `app.state.microos`. Requests are
    traced, and microos errors that the application doesn't handle become HTTP error responses.
    The health probes are served under `/microos/health/`. If the node fails, the worker exits, so
    that the server or the process manager replaces it. When uvicorn shuts down, the server-sent
    event streams of GET requests are ended, so that their clients reconnect to another worker.

    Args:
        app: The application, which must not have started yet.
        services: The services that each worker provides.
        options: Keyword arguments for `microos.aio.open`, such as `settings` or `client`.

    Raises:
        RuntimeError: If the application has already started, or `install` was called for it before.

    Example:
        >>> from fastapi import FastAPI
        >>> from microos.integrations.fastapi import install
        >>> app = FastAPI()
        >>> install(app, microos.Service("orders"), client=True)
    """
    inspect.signature(aio.open).bind(*services, **options)  # Report a misspelled option now.
    if app.middleware_stack is not None or hasattr(app.state, "microos"):
        raise RuntimeError("call install() only once for each application, before it starts")
    with suppress(SettingsError):  # The lifespan reports this, if the settings are still the same.
        # The application may connect to a database before its lifespan starts.
        instrument((options.get("settings") or Settings.load()).trace)
    app.state.microos = None
    own_lifespan, build = app.router.lifespan_context, app.build_middleware_stack

    @asynccontextmanager
    async def lifespan(started: Any) -> AsyncIterator[Any]:
        open_node = open_under_trio if trio.lowlevel.in_trio_run() else aio.open
        async with open_node(*services, **options) as node:
            app.state.microos = node
            supervise(node, app_server.fail_worker)
            try:
                with using_node(node):
                    async with own_lifespan(started) as state:
                        yield state
            finally:
                app.state.microos = None

    def build_middleware_stack() -> ASGIApp:
        # Starlette builds the stack on startup, when all middleware and mounts have been added.
        _map_errors(app)
        if all(each.cls is not AsgiTracingMiddleware for each in app.user_middleware):  # type: ignore[comparison-overlap]
            app.user_middleware.insert(0, Middleware(AsgiTracingMiddleware))
        app.user_middleware.insert(0, Middleware(_CurrentNodeMiddleware, owner=app))
        app.user_middleware.insert(0, Middleware(EventStreamMiddleware))
        # An application that mounts `create_app` there has chosen to serve the detailed probes.
        if all(getattr(route, "path", "") != "/microos" for route in app.routes):
            app.user_middleware.insert(0, Middleware(_ProbeMiddleware, owner=app))
        return build()

    app.router.lifespan_context = lifespan
    app.build_middleware_stack = build_middleware_stack  # type: ignore[method-assign]


def _map_errors(app: object) -> None:
    """Add the error middleware to an application and to those that are mounted in it.

    A mounted application would otherwise respond with 500 before the error reached its parent.
    """
    if isinstance(app, Starlette):
        errors = Middleware(_ErrorMiddleware)
        app.user_middleware = [errors, *app.user_middleware, errors]
    if isinstance(app, Starlette | Router):
        for route in app.routes:
            _map_errors(route)
    elif (inner := getattr(app, "app", None)) is not None:  # A mount, a host or middleware.
        _map_errors(inner)


class _CurrentNodeMiddleware:
    """Makes `current_node()` unambiguous in a process with several nodes, such as a test."""

    def __init__(self, app: ASGIApp, owner: Starlette) -> None:
        self._app = app
        self._state = owner.state

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with using_node(self._state.microos):
            await self._app(scope, receive, send)


class _ProbeMiddleware:
    """Serves the probes ahead of middleware that would reject them, such as a host name check."""

    def __init__(self, app: ASGIApp, owner: Starlette) -> None:
        self._app = app
        self._state = owner.state

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope.get("path", "").removeprefix(scope.get("root_path", ""))
        if scope["type"] != "http" or path not in PATHS:
            return await self._app(scope, receive, send)
        found = await to_thread.run_sync(
            run_probe, PATHS[path], self._get_node, limiter=self._threads
        )
        await Response(found.body, found.status, found.headers)(scope, receive, send)

    @cached_property
    def _threads(self) -> CapacityLimiter:
        """Probes have their own threads, so that slow `def` routes can't delay them."""
        return CapacityLimiter(_PROBE_THREADS)

    def _get_node(self) -> Any:
        if self._state.microos is None:
            raise RuntimeError("the application's lifespan isn't running")
        return self._state.microos


class _ErrorMiddleware:
    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        can_respond = scope["type"] == "http"

        async def send_and_note(message: Message) -> None:
            nonlocal can_respond
            can_respond = False
            await send(message)

        try:
            await self._app(scope, receive, send_and_note)
        except Exception as raised:
            error: BaseException = raised
            while isinstance(error, BaseExceptionGroup) and not error.split(MicroosError)[1]:
                error = error.exceptions[0]  # Concurrent calls in a task group often fail together.
            if not (can_respond and isinstance(error, MicroosError)):
                raise
            found = public_response(error, scope["method"], scope["path"])
            await Response(found.body, found.status, found.headers)(scope, receive, send)
