"""Turn the token of an HTTP request into the account that it names.

    @app.get("/orders")                                                       FastAPI
    async def orders(user: Annotated[Identity, Depends(requires("orders:read"))]): ...

    app.add_middleware(AsgiAuthMiddleware)                                    Starlette
    app.wsgi_app = WsgiAuthMiddleware(app.wsgi_app)                           Flask
    application = WsgiAuthMiddleware(application)                             Django, in wsgi.py

The node checks the token by itself. Calls that the request makes carry the token, so the handlers
of other services see the same account. The identity ends with the request, which includes a
streamed response and Starlette's background tasks (see `acting_as`).

Source: RFC 6750, bearer tokens.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import nullcontext
from contextvars import Context, copy_context
from typing import Any

import msgspec

from microos import blocking
from microos._security.access import Identity, _acting, acting_as
from microos.errors import UnauthorizedError
from microos.trace._web import AsgiApp, Message, Receive, Send, WsgiApp, hide_from_server

CHALLENGES = {
    "no_token": (401, ""),
    "unauthenticated": (401, "invalid_token"),
    "forbidden": (403, "insufficient_scope"),
}
"""Status and error code of a refusal, by its reason."""

JSON = b"application/json"


def check(authorization: str, scope: str | None, node: Any = None) -> Identity | None:
    """Return the account of a request. Call it in a thread.

    Args:
        authorization: The header of the request; empty: it has none.
        scope: The token needs it. Empty: any valid token. None: a request without one passes.
        node: A node of `microos.blocking`. Default: the only open one.

    Raises:
        UnauthorizedError: `no_token`, `unauthenticated` (the token is not valid), `forbidden`.
    """
    kind, _, token = authorization.partition(" ")
    if kind.lower() != "bearer":
        if scope is None:
            return None
        raise UnauthorizedError(
            "this request needs a token; send it as `Authorization: Bearer TOKEN`",
            reason="no_token",
        )
    found: Any = blocking.current_node() if node is None else node
    identity = found.auth.verify(token.strip())
    if scope and scope not in identity.scopes:
        raise UnauthorizedError(
            f"the account {identity.name!r} may not do this: its token lacks the scope {scope!r}"
        )
    return identity  # type: ignore[no-any-return]


def challenge(error: UnauthorizedError, scope: str | None = None) -> tuple[int, str]:
    """Return the status of a refusal, and the value of its `WWW-Authenticate`."""
    status, code = CHALLENGES[error.reason]
    values = {"error": code, "error_description": printable(str(error)), "scope": scope or ""}
    found = ", ".join(f'{name}="{value}"' for name, value in values.items() if value)
    return status, f"Bearer {found}" if code else "Bearer"


def printable(text: str) -> str:
    """Return a text as OAuth allows it in descriptions: ASCII without quotes and backslashes."""
    return "".join(c if " " <= c <= "~" and c not in '"\\' else "?" for c in text)


class NoParentheses:
    """FastAPI cannot read it from a request. So it refuses `Depends(requires)`, which would protect
    nothing: write `Depends(requires())`.
    """


def requires(scope: str | NoParentheses = "") -> Callable[..., Any]:
    """Return a dependency for FastAPI: the `Identity` of a request with a valid token.

    Args:
        scope: The token needs it. Default: any valid token.
    """
    assert isinstance(scope, str)
    from fastapi import Depends, HTTPException, Security
    from fastapi.requests import HTTPConnection
    from fastapi.security import HTTPBearer

    # FastAPI describes it in the OpenAPI document.
    bearer = Security(
        HTTPBearer(auto_error=False, scheme_name="token"), scopes=[scope] if scope else []
    )

    def checked(sent: Any = bearer) -> Any:  # In a thread.
        try:
            return check(f"Bearer {sent.credentials}" if sent else "", scope)
        except UnauthorizedError as error:
            status, value = challenge(error, scope)
            raise HTTPException(status, str(error), {"WWW-Authenticate": value}) from error

    account = Depends(checked)

    async def identity(request: Any, found: Any = account) -> AsyncIterator[Any]:
        for name in ("app", "router"):  # In a mounted application, the router is the outer one's.
            _RequestBoundary.install(request.scope[name])
        with _RouteIdentity(found):  # In the task of the request.
            yield found

    identity.__annotations__["request"] = HTTPConnection  # FastAPI can't resolve a local import.
    return identity


class _RequestBoundary:
    """Keeps an identity from `requires` out of the next request on the same connection.

    That request may inherit the context and begin while its predecessor still runs background
    tasks. A dependency cannot wrap `receive` and `send` as `AsgiAuthMiddleware` does, so it puts
    this middleware in front of the application instead.
    """

    def __init__(self, app: AsgiApp) -> None:
        self.app = app

    @classmethod
    def install(cls, owner: Any) -> None:
        if not isinstance(owner.middleware_stack, cls):
            owner.middleware_stack = cls(owner.middleware_stack)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        with acting_as(None) if isinstance(_acting.get(), _RouteIdentity) else nullcontext():
            await self.app(scope, receive, send)


class _RouteIdentity(acting_as):
    """An identity from `requires`, as opposed to one that outer middleware has set."""


class AsgiAuthMiddleware:
    """Middleware for Starlette, FastAPI and other ASGI applications.

    Args:
        scope: Every request needs a token with this scope; empty: any valid token. Default:
            requests without a token pass as well, and `current_identity()` is None.
        node: A node of `microos.blocking`. Default: the only open one of this process.
    """

    def __init__(self, app: AsgiApp, scope: str | None = None, node: Any = None) -> None:
        self._app = app
        self._scope = scope
        self._node = node

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer a request."""
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        sent = [value for name, value in scope["headers"] if name == b"authorization"]
        header = b",".join(sent).decode("latin-1")
        try:
            identity = await asyncio.to_thread(check, header, self._scope, self._node)
        except UnauthorizedError as error:
            status, value = challenge(error, self._scope)
            headers = [(b"content-type", JSON), (b"www-authenticate", value.encode())]
            if scope["type"] == "websocket":
                await send({"type": "websocket.close", "code": 1008, "reason": str(error)[:100]})
                return
            await send({"type": "http.response.start", "status": status, "headers": headers})
            await send({"type": "http.response.body", "body": _body(error)})
            return
        with acting_as(identity):
            await self._app(scope, *hide_from_server(_acting, receive, send))


class WsgiAuthMiddleware:
    """The same as `AsgiAuthMiddleware`, for Flask, Django and other WSGI applications."""

    def __init__(self, app: WsgiApp, scope: str | None = None, node: Any = None) -> None:
        self._app = app
        self._scope = scope
        self._node = node

    def __call__(
        self, environment: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        """Answer a request."""
        try:
            header = environment.get("HTTP_AUTHORIZATION", "")
            identity = check(header, self._scope, self._node)
        except UnauthorizedError as error:
            status, value = challenge(error, self._scope)
            reason = "Unauthorized" if status == 401 else "Forbidden"
            headers = [("WWW-Authenticate", value), ("Content-Type", JSON.decode())]
            start_response(f"{status} {reason}", headers)
            return [_body(error)]
        # The request gets a context of its own, so nothing stays behind in the server's thread.
        context, acting = copy_context(), acting_as(identity)
        context.run(acting.__enter__)
        try:
            return _WsgiResponseBody(
                context.run(self._app, environment, start_response), context, acting
            )
        except BaseException:
            acting._end()
            raise


class _WsgiResponseBody:
    """A response body. The application may still be running while the server iterates over it."""

    def __init__(self, parts: Iterable[bytes], context: Context, acting: acting_as) -> None:
        self._parts = parts
        self._context = context
        self._acting = acting

    def __iter__(self) -> Iterator[bytes]:
        parts = self._context.run(iter, self._parts)
        while (part := self._context.run(next, parts, None)) is not None:
            yield part

    def close(self) -> None:
        """End the request. The server calls this."""
        try:
            self._context.run(getattr(self._parts, "close", tuple))
        finally:
            self._acting._end()


def _body(error: UnauthorizedError) -> bytes:
    return msgspec.json.encode({"error": str(error)})
