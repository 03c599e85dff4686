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
| `/api/v1/…` | the state of the whole cluster (`_admin/http_api.py`); needs a token (`_guard.py`) |
| `/api/v1/calls` | calls any endpoint (`_admin/http_actions.py`) |
| `/api/v1/openapi.json` | describes the API (`_openapi.py`) |
| `/api/v1/events` | publishes, reads and follows durable events as CloudEvents (`_events.py`) |
| `/oauth/…` | logins of users, and tokens (`_oauth.py`) |
"""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import cached_property, partial
from typing import Any, TypeVar
from urllib.parse import quote, unquote

import anyio
import msgspec
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import State
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import BaseRoute, Mount, Route, Router
from starlette.types import ASGIApp, Receive, Scope, Send

from microos import blocking
from microos._admin import http_actions as actions
from microos._admin import http_api as api
from microos._admin import http_contents as contents
from microos._admin.http_actions import ACTIONS, Action
from microos._admin.http_answers import HEADERS, REFUSALS, Answer, Meta, as_json, failure
from microos._admin.http_api import Changes, Tail
from microos._admin.http_view import Source, View
from microos._security.access import Identity, acting_as, actor, user
from microos._telemetry.metric_registry import registry
from microos._telemetry.span_recorder import own_work
from microos.auth._secrets import network_of
from microos.errors import LimitError, MicroosError, OverloadedError, RejectedError
from microos.http import _oauth as oauth
from microos.http._events import BATCH, BODY_MAX, EventTail, publish, read
from microos.http._guard import actor_of
from microos.http._openapi import document
from microos.http._pages import Console
from microos.metrics._prometheus import accepted_type, text_of

T = TypeVar("T")

TAILS_MAX = 8
"""Readers of `/logs/tail`. Each asks all nodes once a second."""

FOLLOWERS_MAX = 64
"""Readers of `/changes`, and of `/events/tail`. Each browser that shows the console is one."""

PATHS = api.PATHS | contents.PATHS

Opened = Changes | EventTail | Tail

STREAMS: dict[str, tuple[Callable[[Source, Mapping[str, str]], Opened], int]] = {
    "/changes": (Changes, FOLLOWERS_MAX),
    "/events/tail": (EventTail, FOLLOWERS_MAX),
    "/logs/tail": (Tail, TAILS_MAX),
}
"""The sources of server-sent events by path, each with the number of its readers at most."""

LOGINS_MAX, LOGINS_WAITING = 8, 64
"""Requests for logins and tokens that run, and that may wait. They must not take all threads."""

ACTIONS_MAX, ACTIONS_WAITING = 64, 256
"""The same for requests that call, change or publish something."""

READS_MAX, READS_WAITING = 32, 256
"""The same for all other requests of the API. They may wait for nodes that do not answer."""

WAIT = 10.0
"""Longest wait of a request for a thread [s]. Its client might no longer expect it to run."""

CONDITIONS = {"if-match", "if-none-match"}
"""Headers that name the version to replace. If it is another one, the status is 412."""

LOGINS_OF_ONE = 32
"""Those of one client. Otherwise, it could keep all others from logging in."""


def create(node: Any = None) -> Starlette:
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

    def page(function: Callable[..., Answer], request: Request) -> Response:
        return _response(function(**request.path_params))

    return Starlette(
        routes=[
            Route("/health/live", live),
            Route("/health/ready", ready),
            Route("/metrics", metrics),
            Mount("/api/v1", Guard(Router(_api(Source(find)), redirect_slashes=False), find)),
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
    refusal = _failure(RejectedError(text, reason="unknown_endpoint"))
    refusal.status_code = error.status_code
    refusal.headers.update(error.headers or {})
    return refusal


def _health(node: str, fault: str, **more: Any) -> Response:
    content = {"status": "fail" if fault else "pass", "node": node, "reason": fault, **more}
    return JSONResponse(content, status_code=503 if fault else 200)


class Threads:
    """Threads for requests that take long, so that health checks still find a free one.

    Args:
        count: Most requests that run at once.
        waiting: Most requests that wait. Further ones are refused.
    """

    def __init__(self, count: int, waiting: int) -> None:
        self._count = count
        self._waiting = waiting

    @cached_property
    def _limiter(self) -> anyio.CapacityLimiter:
        """Made by the first request, because it belongs to the event loop of the server."""
        return anyio.CapacityLimiter(self._count)

    async def run(self, function: Callable[[], T]) -> T:
        """Run a function in one of the threads.

        Raises:
            OverloadedError: Too many requests wait, or no thread became free within `WAIT`.
        """
        borrower, has_thread = object(), False
        if self._limiter.statistics().tasks_waiting < self._waiting:
            with anyio.move_on_after(WAIT):
                await self._limiter.acquire_on_behalf_of(borrower)
                has_thread = True
        if not has_thread:
            raise OverloadedError("too many requests like this one at once; try again later")
        try:
            return await anyio.to_thread.run_sync(function, limiter=anyio.CapacityLimiter(1))
        finally:
            self._limiter.release_on_behalf_of(borrower)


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
        self, function: Callable[[oauth.Request], Answer], request: Request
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
                await _body(request),
            )
            found = await self._threads.run(partial(function, asked))
        except MicroosError as error:
            return _failure(error)
        finally:
            self._pending[client] -= 1
            if not self._pending[client]:
                del self._pending[client]
        return _response(found)


# The API.


class Guard:
    """Passes on the requests that may use the API, and refuses all others.

    Args:
        find: Returns a node of `microos.blocking`.
    """

    def __init__(self, app: ASGIApp, find: Callable[[], Any]) -> None:
        self._app = app
        self._find = find

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            acting = await run_in_threadpool(actor_of, scope, self._find)
        except (MicroosError, RuntimeError, ImportError) as error:
            refusal = _failure(error)
            if refusal.status_code == 401:
                refusal.headers["WWW-Authenticate"] = 'Basic realm="microos console"'
            await refusal(scope, receive, send)
            return
        before = actor.set(acting)
        # Names may contain a slash, so the routes see the path before `%2F` is decoded.
        root, raw = scope["root_path"], scope["raw_path"].decode("ascii")
        scope["path"] = root + raw[len(quote(root)) :]
        try:
            is_read = scope["method"] == "GET"
            with acting_as(acting.identity), own_work() if is_read else nullcontext():
                await self._app(scope, receive, send)
        finally:
            actor.reset(before)


def _api(source: Source) -> list[BaseRoute]:
    """Return the routes of the API."""
    reads, changes = Threads(READS_MAX, READS_WAITING), Threads(ACTIONS_MAX, ACTIONS_WAITING)

    async def run(function: Callable[[Request], Response], request: Request) -> Response:
        try:
            return await reads.run(partial(function, request))
        except OverloadedError as error:
            return _failure(error)

    def show(path: str, request: Request) -> Response:
        try:
            view = View(source, request.query_params)
            data = PATHS[path](view, **_names_of(request))
            found = _json(view.answer(data))
        except REFUSALS as error:
            return _failure(error)
        if ("PUT", path) in ACTIONS:  # Changes can name the version that they replace.
            found.headers["ETag"] = tag = f'"{data["version"]}"'
            if tag in request.headers.get("if-none-match", ""):
                return Response(status_code=304, headers={**HEADERS, "ETag": tag})
        return found

    def index(request: Request) -> Response:
        return _json({"paths": [*PATHS, *STREAMS, "/events", "/openapi.json"]})

    def openapi(request: Request) -> Response:
        try:
            return _json(document(source.find(), request.scope["root_path"], PATHS, STREAMS))
        except REFUSALS as error:
            return _failure(error)

    async def events(request: Request) -> Response:
        try:
            if request.method == "POST":
                headers, body = dict(request.headers), await _body(request)
                await changes.run(lambda: publish(source.find(), headers, body))
                return Response(status_code=204, headers=HEADERS)
            found = await reads.run(lambda: read(source.find(), request.query_params))
            return Response(found, headers=HEADERS, media_type=BATCH)
        except REFUSALS as error:
            return _failure(error)

    return [
        Route("/", index),
        *(Route(path, Streams(source, *stream)) for path, stream in STREAMS.items()),
        Route("/openapi.json", partial(run, openapi)),
        Route("/events", events, methods=["GET", "POST"]),
        *Actions(source.find, changes).routes(),
        *(Route(path, partial(run, partial(show, path))) for path in PATHS),
    ]


class Actions:
    """Runs the requests that call or change something.

    Args:
        find: Returns a node of `microos.blocking`.
        threads: Run them.
    """

    def __init__(self, find: Callable[[], Any], threads: Threads) -> None:
        self._find = find
        self._threads = threads

    def routes(self) -> list[BaseRoute]:
        """Return their routes."""
        return [
            Route(path, partial(self._respond, action), methods=[method])
            for (method, path), action in ACTIONS.items()
        ]

    async def _respond(self, action: Action, request: Request) -> Response:
        try:
            sent = await _body(request)
            body = None if action.body is None else actions.decoded(sent, action.body)
            return await self._threads.run(partial(self._run, action, request, body))
        except REFUSALS as error:
            refusal = _failure(error)
            if refusal.status_code == 409 and CONDITIONS.intersection(request.headers):
                refusal.status_code = 412
            return refusal

    def _run(self, action: Action, request: Request, body: Any) -> Response:
        began, node = time.time(), self._find()
        asked = actions.Request(node, body, request.headers)
        data = action.function(asked, **_names_of(request))
        took = round(1000 * (time.time() - began), 1)
        meta = Meta(node.name, int(1000 * began), took)
        found = _json({"meta": meta, "data": data})
        if hasattr(data, "version"):
            found.headers["ETag"] = f'"{data.version}"'
        return found


def _names_of(request: Request) -> dict[str, str]:
    """Return the names in the path of a request to the API."""
    return {parameter: unquote(name) for parameter, name in request.path_params.items()}


async def _body(request: Request) -> bytes:
    """Return the body of a request.

    Raises:
        LimitError: It is too large.
    """
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > BODY_MAX:
            raise LimitError(f"the request has more than {BODY_MAX} bytes; send less")
    return bytes(body)


class Streams:
    """Sends server-sent events to several readers.

    Args:
        open: Returns the source of one reader. Its `read` returns the new messages. It is called at
            every `INTERVAL`.
        readers_max: Further readers are refused.
    """

    def __init__(
        self,
        source: Source,
        open: Callable[[Source, Mapping[str, str]], Opened],
        readers_max: int,
    ) -> None:
        self._source = source
        self._open = open
        self._readers_max = readers_max
        self._readers = 0
        self._threads = Threads(readers_max, readers_max)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response: Response
        if self._readers >= self._readers_max:
            why = (
                f"the node already sends {scope['path']} to {self._readers_max} readers; close one "
                "of them"
            )
            response = _failure(OverloadedError(why))
            await response(scope, receive, send)
            return
        self._readers += 1
        try:
            query = Request(scope).query_params
            try:
                opened = await self._threads.run(partial(self._open, self._source, query))
                # This checks the query.
                first: Sequence[Any] = await self._threads.run(opened.read)
            except REFUSALS as error:
                response = _failure(error)
            else:
                state, account = scope["app"].state, user.get()
                lines = _events(opened, first, state, self._source, account, self._threads)
                response = StreamingResponse(lines, headers=HEADERS, media_type="text/event-stream")
            await response(scope, receive, send)
        finally:
            self._readers -= 1


async def _events(
    opened: Opened,
    messages: Sequence[Any],
    app: State,
    source: Source,
    account: Identity | None,
    threads: Threads,
) -> AsyncIterator[bytes]:
    def next_messages() -> Sequence[Any]:
        if account is not None:
            source.find().auth.verify(account.token)  # The answer ends with the token.
        return opened.read()

    while not _is_stopping(app):
        # A comment shows whether the reader is still there.
        yield b"".join(b"data: %b\n\n" % msgspec.json.encode(each) for each in messages) or b":\n\n"
        await anyio.sleep(opened.INTERVAL)
        try:
            messages = await threads.run(next_messages)
        except REFUSALS:
            return  # The node stops, or the token or service is gone. Browsers connect again.


def _is_stopping(app: State) -> bool:
    """Return whether uvicorn wants to stop. It waits for the end of all answers without notice."""
    # In the main thread, uvicorn handles signals itself. `Server` runs it in another one.
    server = getattr(app, "server", None) or getattr(
        signal.getsignal(signal.SIGTERM), "__self__", None
    )
    return bool(getattr(server, "should_exit", False))


def _json(content: Any) -> Response:
    return _response(as_json(content))


def _failure(error: Exception) -> Response:
    return _response(failure(error))


def _response(found: Answer) -> Response:
    return Response(found.body, found.status, found.headers)
