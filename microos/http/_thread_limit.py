"""Lets in no more requests that need threads than AnyIO has threads, while the others wait.

FastAPI runs each `def` dependency, the handler and the validation of its result as separate jobs in
one pool of threads. Under load, every thread ends up waiting for a database connection, while the
requests that hold the connections wait for a thread, and nothing moves until the database pool
times out. With no more requests than threads, each of them always finds one.

A request only holds its *place* while it is up to the server how long that takes. Otherwise, a few
slow visitors or long polls would block everyone else:

    in line ──── waits for its body ──── `async def` handler or response starts ──── ends
           holds     holds none     holds                  holds none

A request without a place may still hold its connection and need a thread, to read a file or to run
a background task. So while all places are taken, the pool gets a few spare threads. The exit code
of a generator dependency needs none, because FastAPI gives it its own.

The line is behind the shedder, which counts the wait as latency and so keeps the line short.

Source: https://github.com/fastapi/fastapi/issues/3205 and /pull/12066, for the deadlock.
"""

import inspect
from collections import OrderedDict
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from typing import Any

import anyio
from anyio.lowlevel import RunVar
from starlette.types import ASGIApp, Receive, Scope, Send

from microos._kernel.execution.portal.anyio_threads import resize_listeners
from microos.trace._web import Message

IsLate = Callable[[Scope], bool]

WAITING_MAX = 4096
"""Beyond this many waiting requests, more are refused, since a route that hangs isn't shed."""

SPARE_THREADS = 4
"""One would prevent the deadlock, but then a single slow job could hold up all the others."""


class _Line:
    """The places of one event loop, which has one pool of threads for all of its applications."""

    def __init__(self) -> None:
        self._threads = anyio.to_thread.current_default_thread_limiter()
        self._spare_threads = 0
        self.taken = 0
        self.waiting: OrderedDict[_Place, anyio.Event] = OrderedDict()

    @property
    def is_full(self) -> bool:
        # Read the size each time: the application may change it, and so does waiting for a lock.
        return self.taken >= self._threads.total_tokens - self._spare_threads

    def advance(self) -> None:
        while self.waiting and not self.is_full:
            place, turn = self.waiting.popitem(last=False)
            place.take()
            turn.set()
        spare = SPARE_THREADS if self.is_full else 0
        if spare != self._spare_threads:
            self._threads.total_tokens = max(
                1, self._threads.total_tokens + spare - self._spare_threads
            )
            self._spare_threads = spare


class _Place:
    """One request's claim to a thread. Its `receive` and `send` stand in for the server's."""

    def __init__(self, line: _Line, receive: Any, send: Any, reads_body_first: bool) -> None:
        self.is_held = False
        self._line = line
        self._receive = receive
        self._send = send
        self._reads_body_first = reads_body_first
        self._expects_body = True
        self._needs_threads = True

    async def wait(self, *, is_returning: bool = False) -> None:
        turn = self._line.waiting[self] = anyio.Event()
        self._line.waiting.move_to_end(self, last=not is_returning)
        self._line.advance()
        try:
            if not self.is_held:
                await turn.wait()
        finally:
            self._line.waiting.pop(self, None)

    def take(self) -> None:
        if self._needs_threads and not self.is_held:
            self.is_held = True
            self._line.taken += 1

    def _release(self) -> None:
        if self.is_held:
            self.is_held = False
            self._line.taken -= 1
            self._line.advance()

    def leave(self) -> None:
        """Give up the place permanently."""
        self._needs_threads = False
        self._release()

    async def receive(self) -> Any:
        # After the body, an application only listens for a disconnect, and works in the meantime.
        if not (self._expects_body and self._needs_threads):
            return await self._receive()
        self._release()
        message = await self._receive()
        self._expects_body = message.get("more_body", False)
        if self._expects_body:
            return message
        if self._reads_body_first and message["type"] == "http.request":
            await self.wait(is_returning=True)  # It has stood in line once, so it goes first.
        else:
            # A dependency is reading the body, and an earlier one may have taken a connection. If
            # we waited, it could be for requests that are waiting for that connection.
            self.take()
            self._line.advance()
        return message

    def send(self, message: Message) -> Any:
        if message["type"] == "http.response.start":
            self.leave()
        return self._send(message)


_line: RunVar[_Line] = RunVar("microos_thread_line")
_place: ContextVar[_Place | None] = ContextVar("place", default=None)


def _use_new_threads() -> None:
    """A request that waits for a lock adds a thread, so that it doesn't hold up the line."""
    if line := _line.get(None):
        line.advance()


resize_listeners.append(_use_new_threads)


def limit_threads(route: Any, app: ASGIApp, reject: ASGIApp, is_late: IsLate) -> ASGIApp:
    """Return the ASGI application for a route's requests: `app`, behind the line if need be.

    Args:
        reject: The ASGI application that responds if the line is full, or the request is late.
        is_late: Returns whether to shed a request that has waited in line, given its scope.
    """
    dependant = getattr(route, "dependant", None)  # Only FastAPI's routes have one.
    if dependant is None:
        # Starlette takes anything but a function or a method for an ASGI application.
        function = _without_partial(route.endpoint)
        if not inspect.isroutine(function) or _is_async(function):
            return app
    elif _is_async(dependant.call):
        overrides = getattr(route.dependency_overrides_provider, "dependency_overrides", {})
        if not _has_def_dependency(dependant, overrides):
            return app
        # Hundreds of long polls may be open whose only `def` code was to check a token. So add a
        # last dependency, which gives up the place just before the handler starts.
        if dependant.dependencies[-1].call is not _leave:
            dependant.dependencies.append(_dependant_of(_leave, route.path))
    return partial(_serve, app, reject, is_late, getattr(route, "body_field", None) is not None)


async def _serve(
    app: ASGIApp,
    reject: ASGIApp,
    is_late: IsLate,
    reads_body_first: bool,
    scope: Scope,
    receive: Receive,
    send: Send,
) -> None:
    line = _line.get(None)
    if line is None:
        line = _Line()
        _line.set(line)
    if len(line.waiting) >= WAITING_MAX:
        await reject(scope, receive, send)
        return

    place = _Place(line, receive, send, reads_body_first)
    caller = _place.get()
    token = _place.set(place)
    try:
        if caller is not None and caller.is_held:
            # A request is calling its own application. If all that hold a place did that, and we
            # waited, none would ever end.
            place.leave()
        else:
            has_to_wait = line.is_full
            await place.wait()
            if has_to_wait and is_late(scope):
                await reject(scope, receive, place.send)
                return
        await app(scope, place.receive, place.send)
    finally:
        place.leave()
        _place.reset(token)


async def _leave() -> None:
    if place := _place.get():
        place.leave()


def _has_def_dependency(dependant: Any, overrides: dict[Any, Any]) -> bool:
    for each in dependant.dependencies:
        if each.scope == "lifespan":
            continue  # It has run before the first request.
        is_overridden = overrides and each.call in overrides
        actual = _dependant_of(overrides[each.call], each.path) if is_overridden else each
        if not _is_async(actual.call) or _has_def_dependency(actual, overrides):
            return True
    return False


def _dependant_of(call: Any, path: str) -> Any:
    return import_module("fastapi.dependencies.utils").get_dependant(path=path, call=call)


def _is_async(call: Any) -> bool:
    """Return whether FastAPI runs a handler or a dependency in the event loop."""
    call = _without_partial(call)
    functions = [call] if inspect.isroutine(call) else [call, type(call).__call__]
    functions += [inspect.unwrap(each) for each in functions]
    return any(inspect.iscoroutinefunction(f) or inspect.isasyncgenfunction(f) for f in functions)


def _without_partial(call: Any) -> Any:
    while isinstance(call, partial):
        call = call.func
    return call
