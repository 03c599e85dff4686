"""Sheds the requests of a Starlette application, by the rules of `_shedding.py`.

This comes ahead of the application's middleware, which would make a rejection expensive and may be
where requests queue. No router has seen the request by then, so we look its route up ourselves.
"""

import re
import sys
from collections.abc import Callable, Collection, Iterator
from functools import cached_property, partial
from typing import Any, NamedTuple

from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import Response
from starlette.routing import Host, Mount, Route
from starlette.types import ASGIApp, Receive, Scope, Send

from microos.http._health import PATHS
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
    may_shed: bool = True
    children: list[_RoutePattern] | None = None
    is_host: bool = False


_Match = tuple[_RoutePattern, re.Match[str]]


class SheddingMiddleware:
    """Responds with 503 to the requests that would be late.

    Args:
        router: The application, or a router with only those of its routes that may be shed.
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
        self._has_all_routes = isinstance(router, Starlette)
        self._shedders = RouteShedders()
        self._found: dict[tuple[str, str], _Match] = {}
        """Saves trying each route in turn, for the methods and paths that have no parameters."""
        self._depends_on_host = False

    @cached_property
    def _patterns(self) -> list[_RoutePattern]:
        """These are collected on the first request, because a lifespan may still add routes."""
        return list(self._patterns_of(self._router, "", _reject))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or not self._shedders.is_enabled_for(self._get_node()):
            return await self._app(scope, receive, send)
        path = scope["path"]
        if (root := scope.get("root_path")) and path.startswith(f"{root}/"):
            path = path[len(root) :]
        if path in PATHS:
            return await self._app(scope, receive, send)

        found = self._found.get((scope["method"], path)) or self._find(scope, path)
        if found is None:
            # Middleware may yet rewrite the path. We have no route's latency to go by, but the
            # listen queue is the same for all.
            is_late = self._has_all_routes and self._shedders.shed_if_late("*", scope)
            return await (_reject if is_late else self._app)(scope, receive, send)

        pattern, match = found
        if not pattern.may_shed:
            return await pattern.serve(scope, receive, send)
        if self._shedders.shed_if_late(pattern.template, scope):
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
            if request.route.is_trivial or await request.queue():
                await pattern.serve(scope, request.receive, request.send)
            else:
                await pattern.reject(scope, receive, send)
        finally:
            request.end()

    def _find(self, scope: Scope, path: str) -> _Match | None:
        found = _first_match(self._patterns, scope, path)
        if found is not None and found[0].target == path and not self._depends_on_host:
            self._found[scope["method"], path] = found
        return found

    def _patterns_of(self, app: Any, prefix: str, reject: ASGIApp) -> Iterator[_RoutePattern]:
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
                yield from self._patterns_of_route(route, original.path, prefix, reject)
            elif isinstance(original, Mount | Host):
                is_host = isinstance(original, Host)
                self._depends_on_host |= is_host
                regex, name = (
                    (route.host_regex, route.host) if is_host else (route.path_regex, route.path)
                )
                children = list(self._patterns_of(route.app, prefix + name, reject))
                yield _RoutePattern(
                    regex, METHODS, "", "", reject, self._app, False, children, is_host
                )

    def _patterns_of_route(
        self, route: Any, template: str, prefix: str, reject: ASGIApp
    ) -> Iterator[_RoutePattern]:
        """Yield one pattern for a route's methods that may be shed, and one for the exempt ones."""

        async def count_and_reject(scope: Scope, receive: Receive, send: Send) -> None:
            self._shedders.count_shed(scope, scope["method"], template)
            await reject(scope, receive, send)

        methods = set(route.methods or METHODS)
        exempt = set(filter(partial(is_exempt, route.endpoint), methods))
        for group, may_shed in ((methods - exempt, True), (exempt, False)):
            if group:
                is_late = self._shedders.has_waited_too_long if may_shed else lambda scope: False
                serve = limit_threads(route, self._app, count_and_reject, is_late)
                target = prefix + route.path
                yield _RoutePattern(
                    route.path_regex, group, template, target, reject, serve, may_shed
                )


async def _reject(scope: Scope, receive: Receive, send: Send) -> None:
    await Response(REJECTION.body, REJECTION.status, REJECTION.headers)(scope, receive, send)


def _first_match(patterns: list[_RoutePattern], scope: Scope, path: str) -> _Match | None:
    for pattern in patterns:
        text = Headers(scope=scope).get("host", "").split(":")[0] if pattern.is_host else path
        match = pattern.regex.match(text)
        if match is None or scope["method"] not in pattern.methods:
            continue
        if not pattern.children:  # This includes a mounted application that we can't look into.
            return pattern, match
        rest = path if pattern.is_host else f"/{match['path']}"
        return _first_match(pattern.children, scope, rest)
    return None
