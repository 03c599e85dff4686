"""Sheds the requests of a Starlette application, by the rules of `_shedding.py`.

This comes ahead of the application's middleware, which would make a rejection expensive and may be
where requests queue. No router has seen the request by then, so we look its route up ourselves.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Collection, Iterator
from functools import cached_property
from typing import Any, NamedTuple

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import Response
from starlette.routing import Host, Mount, Route
from starlette.types import ASGIApp, Receive, Scope, Send

from microos.http._health import PATHS
from microos.http._listen_queue import HARMLESS_WAIT
from microos.http._shedding import REJECTION, RouteShedders, is_exempt
from microos.http._thread_limit import limit_threads
from microos.trace._web import METHODS


class _RoutePattern(NamedTuple):
    regex: re.Pattern[str]
    methods: Collection[str]
    template: str
    """The route's own path, by which the metrics name it."""
    target: str
    """Its full path, which tells it from a route with the same template under another prefix."""
    reject: ASGIApp
    serve: ASGIApp
    """The application, behind the limit of `_thread_limit.py` if the route needs threads."""
    is_exempt: bool = False
    children: list[_RoutePattern] | None = None
    is_host: bool = False


class SheddingMiddleware:
    """Responds with 503 to the requests that would be late.

    Args:
        router: The application or router whose routes are shed.
        get_node: Returns the open node or None, without blocking.
        split_by: A path parameter, each of whose values is judged on its own.
    """

    def __init__(
        self, app: ASGIApp, router: object, get_node: Callable[[], Any], split_by: str = ""
    ) -> None:
        self._app = app
        self._router = router
        self._get_node = get_node
        self._split_by = split_by
        self._shedders = RouteShedders()

    @cached_property
    def _patterns(self) -> list[_RoutePattern]:
        """These are collected on the first request, because a lifespan may still add routes."""
        return list(_patterns_of(self._router, "", _reject, self._app))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        found = None
        if scope["type"] == "http" and self._shedders.is_enabled_for(self._get_node()):
            path = scope["path"]
            if (root := scope.get("root_path")) and path.startswith(f"{root}/"):
                path = path[len(root) :]
            if path not in PATHS:
                found = _find(self._patterns, scope, path)
        if found is None:
            return await self._app(scope, receive, send)

        pattern, match = found
        if pattern.is_exempt:
            return await pattern.serve(scope, receive, send)
        if self._sheds_for_waiting(scope, pattern):
            return await pattern.reject(scope, receive, send)

        target = (
            match.groupdict().get(self._split_by, "")[:256] if self._split_by else pattern.target
        )
        request = self._shedders.admit(scope, pattern.template, target)
        if request is None:
            return await pattern.reject(scope, receive, send)
        request.server_receive = receive
        request.server_send = send
        try:
            # asyncio accepts the whole listen queue at once. If the route blocks the event loop,
            # its requests then do their waiting here, so look again.
            has_waited = not request.route.is_trivial and await request.queue() >= HARMLESS_WAIT
            if has_waited and self._sheds_for_waiting(scope, pattern):
                request.discard()
                return await pattern.reject(scope, receive, send)
            await pattern.serve(scope, request.receive, request.send)
        finally:
            request.end()

    def _sheds_for_waiting(self, scope: Scope, pattern: _RoutePattern) -> bool:
        is_late = self._shedders.has_waited_too_long(scope)
        if is_late:
            self._shedders.count_shed(scope, scope["method"], pattern.template)
        return is_late


async def _reject(scope: Scope, receive: Receive, send: Send) -> None:
    await Response(REJECTION.body, REJECTION.status, REJECTION.headers)(scope, receive, send)


def _patterns_of(app: Any, prefix: str, reject: ASGIApp, serve: ASGIApp) -> Iterator[_RoutePattern]:
    """Yield an application's routes in order. One that isn't built on Starlette has none."""
    while app is not None and not hasattr(app, "routes"):
        app = getattr(app, "app", None)  # Look inside middleware.
    if app is None or getattr(getattr(app, "state", None), "is_microos_api", False):
        return  # The HTTP API decides for itself, so that operators are never locked out.

    # Without the application's CORS headers, a browser would hide the rejection from its page.
    for cls, arguments, options in getattr(app, "user_middleware", ()):
        if isinstance(cls, type) and issubclass(cls, CORSMiddleware):
            reject = cls(reject, *arguments, **options)

    # Only older versions of FastAPI copy the routes of an included router into its parent.
    flatten = getattr(sys.modules.get("fastapi.routing"), "iter_route_contexts", iter)
    for route in flatten(app.routes if isinstance(app.routes, list) else ()):
        original = getattr(route, "original_route", route)
        if isinstance(original, Route):
            yield _RoutePattern(
                route.path_regex,
                route.methods or METHODS,
                original.path,
                prefix + route.path,
                reject,
                limit_threads(route, serve, reject),
                is_exempt(route.endpoint),
            )
        elif isinstance(original, Mount):
            children = list(_patterns_of(route.app, prefix + route.path, reject, serve))
            yield _RoutePattern(route.path_regex, METHODS, "", "", reject, serve, children=children)
        elif isinstance(original, Host):
            children = list(_patterns_of(route.app, prefix + route.host, reject, serve))
            yield _RoutePattern(
                route.host_regex, METHODS, "", "", reject, serve, children=children, is_host=True
            )


def _find(
    patterns: list[_RoutePattern], scope: Scope, path: str
) -> tuple[_RoutePattern, re.Match[str]] | None:
    for pattern in patterns:
        text = Headers(scope=scope).get("host", "").split(":")[0] if pattern.is_host else path
        match = pattern.regex.match(text)
        if match is None or scope["method"] not in pattern.methods:
            continue
        if pattern.children is None:
            return pattern, match
        return _find(pattern.children, scope, path if pattern.is_host else f"/{match['path']}")
    return None
