"""Opens a web server's node, sheds and traces its requests and serves its health endpoints.

Django has no signal for the start of a server, but every server creates a handler, which creates
its middleware. The app therefore adds ours to `MIDDLEWARE`.
"""

import sys
from collections.abc import Callable
from contextlib import nullcontext
from io import StringIO
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.core.exceptions import MiddlewareNotUsed
from django.core.handlers.asgi import ASGIHandler, get_script_prefix
from django.core.handlers.wsgi import WSGIHandler
from django.core.management import call_command
from django.http import HttpRequest, HttpResponse
from django.urls import resolve
from django.utils import translation

from microos._base.failures.exceptions import is_overload, unwrap_group
from microos._base.python.internals import read_internal
from microos._hosting.servers import hooks
from microos._kernel.execution.current_node import lazy_substitutes
from microos.errors import MicroosError
from microos.http._health import PATHS, check_health
from microos.http._shedding import REJECTION, RouteShedders, is_exempt, node_if_open, report_hangup
from microos.integrations._frameworks import open_if_available, process_node, public_response
from microos.integrations.django._connections import disconnect
from microos.integrations.django._node import calling_object, close_node, is_called_by, project_node
from microos.integrations.django._project import project_options
from microos.task._functions.loaded_code import remember_code
from microos.trace._web import (
    METHODS,
    Message,
    Receive,
    Send,
    TracedRequest,
    connect_exception_signals,
    wsgi_parent,
)


class WsgiSheddingMiddleware:
    """Responds with 503 to the requests that have queued for too long (`http/_shedding.py`)."""

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        if not is_called_by(WSGIHandler.__init__):
            raise MiddlewareNotUsed("this handler doesn't serve WSGI")
        self._get_response = get_response
        self._shedders = RouteShedders()

    def __call__(self, request: HttpRequest) -> Any:
        if _sheds_for_waiting(self._shedders, request.META, request.method, request.path_info):
            return _rejection()
        response = self._get_response(request)
        report_hangup(request.META)
        return response


class AsgiSheddingMiddleware:
    """Responds with 503 to the requests that would be late (`http/_shedding.py`).

    This can't be part of `NodeMiddleware`, which Django moves to a thread if any other middleware
    is synchronous. Django receives the body before it calls us, and sends the response afterward.
    """

    sync_capable = False
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        handler = calling_object(ASGIHandler.__init__)
        if handler is None:
            raise MiddlewareNotUsed("this handler doesn't serve ASGI")
        markcoroutinefunction(self)
        self._get_response = get_response
        self._shedders = RouteShedders()

        # Django drops a request whose visitor has hung up before any middleware sees it, and those
        # are our evidence. It has no hook that comes earlier, so we wrap the handler's method.
        effect = "requests that have waited in the listen queue aren't shed"
        self._handle = read_internal(handler, "handle", None, project="Django", effect=effect)
        handler.handle = self._handle_unless_late

    async def _handle_unless_late(self, scope: Message, receive: Receive, send: Send) -> None:
        path = scope["path"].removeprefix(get_script_prefix(scope))
        if not _sheds_for_waiting(self._shedders, scope, scope["method"], path):
            await self._handle(scope, receive, send)
            return
        headers = [(k.lower().encode(), v.encode()) for k, v in REJECTION.headers.items()]
        await send({"type": "http.response.start", "status": 503, "headers": headers})
        await send({"type": "http.response.body", "body": REJECTION.body})

    async def __call__(self, request: HttpRequest) -> Any:
        is_judged = request.path_info not in PATHS and request.method in METHODS
        if not (is_judged and self._shedders.is_enabled_for(node_if_open())):
            return await self._get_response(request)
        template, view = _resolve(request.path_info)
        if template is None or is_exempt(view, request.method):
            return await self._get_response(request)

        admitted = self._shedders.admit(request.scope, template)
        if admitted is None:
            return _rejection()
        try:
            if not await admitted.queue():
                return _rejection()
            response = await self._get_response(request)
            admitted.end(response.status_code)
        finally:
            admitted.end()
        return response


def _sheds_for_waiting(shedders: RouteShedders, request: Message, method: str, path: str) -> bool:
    """Return whether a request has queued for too long, and count it as shed if so."""
    if path in PATHS or not shedders.is_enabled_for(node_if_open()):
        return False
    if not shedders.has_waited_too_long(request):
        return False
    template, view = _resolve(path)
    if is_exempt(view, method):
        return False
    shedders.count_shed(request, method, template)
    return True


def _resolve(path: str) -> tuple[str | None, object]:
    """Return the template and the view of the route that a path matches, or None twice."""
    # `i18n_patterns` only match in the active language, and `LocaleMiddleware` hasn't run yet.
    language = translation.get_language_from_path(path)
    with translation.override(language) if language else nullcontext():
        try:
            match = resolve(path)
        except Exception:  # No pattern matches, or Django will report what is wrong with them.
            return None, None
    return f"/{match.route}", match.func


def _rejection() -> HttpResponse:
    rejection = HttpResponse(REJECTION.body, status=503, headers=REJECTION.headers)
    rejection._has_been_logged = True  # Django would log it, and mail it to the `ADMINS`.
    return rejection


class NodeMiddleware:
    """Wraps the project's middleware in every handler, including that of the test client."""

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self._get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)
        connect_exception_signals()
        self._is_for_a_server = _is_for_a_server()
        if self._is_for_a_server and _is_surely_a_server() and not project_node._is_serving:
            _start_server()

    def __call__(self, request: HttpRequest) -> Any:
        if self._is_for_a_server and not (project_node._is_serving or project_node._is_replaced()):
            _start_worker()  # The request proves that this process is a server after all.
        if self._is_async:
            return self._respond_async(request)
        if request.path_info in PATHS:
            return _health_response(request)
        traced = _start_tracing(request)
        try:
            response = self._get_response(request)
            traced.record_status(response.status_code)
        except BaseException as error:
            traced.end(_route_of(request), error)
            raise
        traced.end(_route_of(request))
        return response

    async def _respond_async(self, request: HttpRequest) -> Any:
        if request.path_info in PATHS:
            return await sync_to_async(_health_response, thread_sensitive=False)(request)
        traced = _start_tracing(request)
        try:
            response = await self._get_response(request)
            traced.record_status(response.status_code)
        except BaseException as error:
            traced.end(_route_of(request), error)
            raise
        traced.end(_route_of(request))
        return response

    def process_exception(self, request: HttpRequest, exception: Exception) -> HttpResponse | None:
        """Answer 503 if a view has met overload, and leave every other error to Django."""
        error = unwrap_group(exception)
        if not (isinstance(error, MicroosError) and is_overload(error)):
            return None
        raw = public_response(error, request.method, request.path)
        response = HttpResponse(raw.body, status=raw.status, headers=raw.headers)
        response._has_been_logged = True  # Django would mail each one to the `ADMINS`.
        return response


def _is_for_a_server() -> bool:
    """Return whether the handler that is being created is one that a web server would call."""
    if not is_called_by(WSGIHandler.__init__, ASGIHandler.__init__):
        return False  # The test client has a handler too, and so do page previews.
    return not (project_node._is_test() or lazy_substitutes)


def _is_surely_a_server() -> bool:
    """Return whether the node can open now. Otherwise, the first request decides."""
    if "microos.integrations.starlette" in sys.modules:
        return False  # Django may be mounted in an application that opens a node in its lifespan.
    # Any command may happen to import wsgi.py.
    return not project_node._command or project_node._is_server_command()


def _start_server() -> None:
    """Check the project, and open the node in each of the server's workers."""
    if not project_node._command:  # Commands run the checks themselves.
        # An error raises `SystemCheckError`. Warnings are left to `manage.py check`.
        call_command("check", stdout=StringIO(), stderr=StringIO())
    # A server that preloads the project is about to fork. The checks have imported the views and
    # the tasks, which may have used the cache or run a query.
    project_node.close()
    disconnect()
    remember_code()
    hooks.call_in_worker(_start_worker)


def _start_worker() -> None:
    if project_node._serve(has_project_services=project_options().serve):
        hooks.call_before_termination(close_node)
        open_if_available(project_node)


def _start_tracing(request: HttpRequest) -> TracedRequest:
    raw = getattr(request, "scope", request.META)
    traced = TracedRequest(raw, request.method, request.path_info)
    traced.start(wsgi_parent(request.META))
    return traced


def _route_of(request: HttpRequest) -> str | None:
    match = request.resolver_match
    return None if match is None else f"/{match.route}"


def _health_response(request: HttpRequest) -> HttpResponse:
    health = check_health(PATHS[request.path_info], process_node)
    # Django leaves it to the server to drop the body, and gunicorn warns each time that it does.
    body = b"" if request.method == "HEAD" else health.body
    response = HttpResponse(body, status=health.status, headers=health.headers)
    response["Content-Length"] = len(health.body)
    response._has_been_logged = True  # Django would mail each failing response to the `ADMINS`.
    return response
