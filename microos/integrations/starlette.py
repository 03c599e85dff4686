"""The Starlette integration, which FastAPI applications use through `microos.integrations.fastapi`.

    lifespan   open the node ─▶ the application's own lifespan ─▶ stop the node
    request    shedding ─▶ tracing ─▶ health, node, errors ─▶ its middleware ─▶ errors ─▶ its routes

Errors are mapped by middleware rather than by an exception handler, so that the application's
handlers always come first. The inner layer lets middleware such as CORS process the response, and
the outer one covers errors that the middleware itself raises. Each layer adds a few percent to a
trivial request, so the outer one does everything else as well, and the inner one is only there if
the application has middleware.
"""

import inspect
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from typing import Any

import trio

from microos import aio
from microos._base.python.exports import dir_of_exports
from microos._base.python.extras import missing_extra
from microos._base.telemetry.open_span import internal_work
from microos._hosting.open import open as open_under_trio
from microos._hosting.servers import stopping
from microos._hosting.servers.app_name import declare_web_application
from microos._hosting.supervision import supervise
from microos._kernel.execution.current_node import hosting_node, using_node
from microos.errors import LeaseLostError, MicroosError, SettingsError
from microos.http._health import PATHS, check_health
from microos.integrations._frameworks import public_response
from microos.integrations._leases import RequestLocks
from microos.integrations._limits_uri import register_limits_storage
from microos.service._service import Service
from microos.settings import Settings
from microos.sync._lease import current_request
from microos.trace._instrumentation import instrument
from microos.trace._web import AsgiTracingMiddleware

try:
    from anyio import CapacityLimiter, to_thread
    from starlette.applications import Starlette
    from starlette.middleware import Middleware
    from starlette.responses import Response
    from starlette.routing import Router
    from starlette.types import ASGIApp, Receive, Scope, Send

    from microos.http._shedding_middleware import SheddingMiddleware
    from microos.integrations._push import EventStreams, WatchedResponse, push_to_websocket
except ImportError as error:
    raise ImportError(missing_extra(__name__, "http")) from error

__all__ = ["install", "push_to_websocket"]
__dir__ = dir_of_exports(globals())

_HEALTH_THREADS = 4

register_limits_storage()


def install(app: Starlette, *services: Service, **options: Any) -> None:
    """Run a node with a FastAPI or Starlette application.

    The node opens before the application's own lifespan starts and stops after it has ended. In
    between, it is available as `microos.current_node()` and as `app.state.microos`. Requests are
    traced, and microos errors that the application doesn't handle become HTTP error responses.
    The health endpoints are served under `/microos/health/`. If the node fails, the worker exits,
    so that the server or the process manager replaces it. When uvicorn shuts down, the server-sent
    event streams of GET requests are ended, so that their clients reconnect to another worker.
    An overloaded route responds with 503 and `Retry-After`, unless `http.shed_load` is off.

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
    declare_web_application(getattr(app, "title", ""))  # Only FastAPI has a title.
    app.state.microos = None
    installation = _Installation(app, services, options)
    app.router.lifespan_context = installation.lifespan
    app.build_middleware_stack = installation.build_middleware_stack  # type: ignore[method-assign]


class _Installation:
    """Wraps an application's lifespan and the construction of its middleware stack."""

    def __init__(
        self, app: Starlette, services: tuple[Service, ...], options: dict[str, Any]
    ) -> None:
        self._app = app
        self._services = services
        self._options = options
        self._original_lifespan = app.router.lifespan_context
        self._original_build = app.build_middleware_stack
        self.node: Any = None
        """The open node. Middleware reads it here, because attributes of `app.state` are slow."""

    @asynccontextmanager
    async def lifespan(self, started: Any) -> AsyncIterator[Any]:
        open_node = open_under_trio if trio.lowlevel.in_trio_run() else aio.open
        async with open_node(*self._services, **self._options) as node:
            self._app.state.microos = self.node = node
            supervise(node, stopping.fail_worker)
            try:
                with using_node(node):
                    async with self._original_lifespan(started) as state:
                        yield state
            finally:
                self._app.state.microos = self.node = None

    def build_middleware_stack(self) -> ASGIApp:
        """Add our layers. Starlette calls this on startup, when all others have been added."""
        app = self._app
        _map_errors(app.router)
        # An application that mounts `create_app` there has chosen to serve the detailed health
        # endpoints.
        serves_health = all(getattr(route, "path", "") != "/microos" for route in app.routes)
        layers = app.user_middleware  # The outermost comes first.
        if layers:
            layers.append(Middleware(_ErrorMiddleware))
        node_layer = Middleware(_NodeMiddleware, installation=self, serves_health=serves_health)
        layers.insert(0, node_layer)
        if all(layer.cls is not AsgiTracingMiddleware for layer in layers):  # type: ignore[comparison-overlap]
            layers.insert(0, Middleware(AsgiTracingMiddleware))
        layers.insert(0, Middleware(SheddingMiddleware, router=app, get_node=lambda: self.node))
        return self._original_build()


def _map_errors(app: object) -> None:
    """Add the error middleware to the applications that are mounted in a router.

    A mounted application would otherwise respond with 500 before the error reached its parent.
    """
    if isinstance(app, Starlette):
        errors = Middleware(_ErrorMiddleware)
        layers = app.user_middleware
        app.user_middleware = [errors, *layers, errors] if layers else [errors]
    if isinstance(app, Starlette | Router):
        for route in app.routes:
            _map_errors(route)
    elif (inner := getattr(app, "app", None)) is not None:  # A mount, a host or middleware.
        _map_errors(inner)


class _NodeMiddleware:
    """Serves the health endpoints, sets the current node, maps errors and ends event streams.

    The health endpoints come ahead of middleware that would reject them, such as a host name check.
    Setting the node makes `current_node()` unambiguous in a process with several nodes, such as a
    test.
    """

    def __init__(self, app: ASGIApp, installation: _Installation, serves_health: bool) -> None:
        self._app = app
        self._installation = installation
        self._health_paths = PATHS if serves_health else {}
        self._streams = EventStreams()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            # A WebSocket or the lifespan only needs the current node.
            with using_node(self._installation.node):
                return await self._app(scope, receive, send)
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        if path in self._health_paths:
            return await self._serve_health(path, scope, receive, send)

        # Watch the response, to learn whether it has started and whether it is an event stream.
        # Only the streams of GET requests are ended on shutdown, because browsers resume those.
        is_resumable = scope["method"] == "GET"
        locks = RequestLocks()
        watcher = WatchedResponse(send, self._streams if is_resumable else None, locks)

        # This does the same as `with using_node(node)`, which costs too much for every request.
        node = self._installation.node
        node_reset_token = None if node is None else hosting_node.set(node)
        request_reset_token = current_request.set(locks)
        try:
            await self._app(scope, receive, watcher.send)
        except Exception as error:
            if watcher.has_started:  # It is too late to send another status.
                raise
            has_responded = await _respond_to_error(error, scope, receive, send)
            if not has_responded:  # It isn't a microos error.
                raise
        finally:
            current_request.reset(request_reset_token)
            if node_reset_token is not None:
                hosting_node.reset(node_reset_token)
            if watcher.stream is not None:
                self._streams.discard(watcher.stream)

    async def _serve_health(self, path: str, scope: Scope, receive: Receive, send: Send) -> None:
        with internal_work():  # A health request is neither listed among the traces nor counted.
            response = await to_thread.run_sync(
                check_health, self._health_paths[path], self._get_node, limiter=self._threads
            )
        await Response(response.body, response.status, response.headers)(scope, receive, send)

    @cached_property
    def _threads(self) -> CapacityLimiter:
        """Health endpoints have their own threads, so that slow `def` routes can't delay them."""
        return CapacityLimiter(_HEALTH_THREADS)

    def _get_node(self) -> Any:
        if self._installation.node is None:
            raise RuntimeError("the application's lifespan isn't running")
        return self._installation.node


class _ErrorMiddleware:
    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        locks = current_request.get()
        if isinstance(locks, RequestLocks):
            locks.continue_in_current_task()
        else:  # This is a WebSocket or the lifespan, which has no status to change.
            locks = RequestLocks()
        response = WatchedResponse(send, None, locks)
        try:
            await self._app(scope, receive, response.send)
        except Exception as error:
            if response.has_started:  # It is too late to send another status.
                raise
            if not await _respond_to_error(error, scope, receive, send):
                raise


async def _respond_to_error(
    error: BaseException, scope: Scope, receive: Receive, send: Send
) -> bool:
    """Send the response for a microos error. Return False for any other exception."""
    # Concurrent calls in a task group often fail together, and the first stands for all of them.
    while isinstance(error, BaseExceptionGroup):
        _, other_errors = error.split(MicroosError)
        if other_errors is not None:
            return False
        error = error.exceptions[0]
    # `WatchedResponse` reports a lost lock from within `send`. If the application has a handler for
    # that error, Starlette thinks it too late to call it, and raises its own.
    # A dependency may have turned it into an exception of its own first.
    if type(error) is RuntimeError and (cause := error.__cause__) is not None:
        lost = (each for each in (cause, cause.__context__) if isinstance(each, LeaseLostError))
        error = next(lost, error)
    if scope["type"] != "http" or not isinstance(error, MicroosError):
        return False
    response = public_response(error, scope["method"], scope["path"])
    await Response(response.body, response.status, response.headers)(scope, receive, send)
    return True
