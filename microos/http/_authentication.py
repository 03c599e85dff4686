"""Bearer token authentication for FastAPI, Starlette, Flask and Django applications.

    @app.get("/orders")                                                       FastAPI
    async def orders(user: Annotated[Identity, Depends(requires("orders:read"))]): ...

    app.add_middleware(AsgiAuthMiddleware)                                    Starlette
    app.wsgi_app = WsgiAuthMiddleware(app.wsgi_app)                           Flask
    application = WsgiAuthMiddleware(application)                             Django, in wsgi.py

The node verifies tokens locally. Calls made during the request carry the token, so handlers in
other services see the same identity. The identity remains in effect until the request is complete,
including any streamed response and Starlette background tasks (see `acting_as`).

Source: RFC 6750, bearer tokens.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import nullcontext
from contextvars import Context, copy_context
from http import HTTPStatus
from typing import Any

import msgspec

from microos import blocking
from microos._base.security.actors import _acting, acting_as, end_acting
from microos._base.security.authentication import Identity
from microos._base.security.web_request import current_request, serving_request
from microos._base.telemetry.durations import FAILED, OUTCOME_HEADER
from microos.errors import MicroosError, UnauthorizedError, UnavailableError
from microos.trace._web import AsgiApp, Message, Receive, Send, WsgiApp, hide_from_server

CHALLENGES = {
    "no_token": (401, ""),
    "unauthenticated": (401, "invalid_token"),
    "forbidden": (403, "insufficient_scope"),
}
"""Maps the reason of an `UnauthorizedError` to an HTTP status and an RFC 6750 error code."""

JSON = b"application/json"


def authenticate_bearer(authorization: str, scope: str | None, node: Any = None) -> Identity | None:
    """Authenticate a request and return the caller's identity.

    This function blocks, so async code must run it in a worker thread.

    Args:
        authorization: The `Authorization` header, or an empty string if there is none.
        scope: The scope that the token must have. An empty string accepts any valid token, and None
            also allows anonymous requests.
        node: A `microos.blocking` node. Defaults to the only open node in this process.

    Raises:
        UnauthorizedError: With the reason `no_token`, `unauthenticated` (the token is invalid) or
            `forbidden`.
        UnavailableError: If the cluster or the external provider is needed, but unreachable.
    """
    kind, _, token = authorization.partition(" ")
    if kind.lower() != "bearer":
        if scope is None:
            return None
        raise UnauthorizedError(
            "authentication required; send an access token as `Authorization: Bearer TOKEN`",
            reason="no_token",
        )
    if node is None:
        node = blocking.current_node()
    identity = node.auth.verify(token.strip())
    if scope and scope not in identity.scopes:
        raise UnauthorizedError(
            f"the account {identity.name!r} is not authorized: its token lacks the scope {scope!r}"
        )
    return identity  # type: ignore[no-any-return]


def _denial(error: MicroosError, scope: str | None) -> tuple[int, dict[str, str]]:
    """Return the status code and the headers with which an application denies a request."""
    status, value = challenge(error, scope)
    headers = {"WWW-Authenticate": value}
    if status == HTTPStatus.SERVICE_UNAVAILABLE:
        headers[OUTCOME_HEADER] = FAILED  # One unverifiable token mustn't open our circuit.
    return status, headers


def challenge(error: MicroosError, scope: str | None = None) -> tuple[int, str]:
    """Return the status code and `WWW-Authenticate` header for a denied request."""
    if isinstance(error, UnavailableError):
        # A 401 for a token that merely couldn't be verified would make the client discard it.
        return 503, "Bearer"
    status, code = CHALLENGES[error.reason]
    if not code:
        return status, "Bearer"
    values = {
        "error": code,
        "error_description": sanitize_description(str(error)),
        "scope": scope,
    }
    parameters = ", ".join(f'{name}="{value}"' for name, value in values.items() if value)
    return status, f"Bearer {parameters}"


def sanitize_description(text: str) -> str:
    """Replace the characters that OAuth forbids in error descriptions."""
    return "".join(c if " " <= c <= "~" and c not in '"\\' else "?" for c in text)


class NoParentheses:
    """A type that FastAPI can't read from a request, which makes it reject `Depends(requires)`.

    Otherwise, omitting the inner parentheses from `Depends(requires())` would silently leave the
    route unprotected.
    """


def requires(scope: str | NoParentheses = "") -> Callable[..., Any]:
    """Return a FastAPI dependency that authenticates a request and provides its `Identity`.

    A request without a valid bearer token is rejected with status 401, and a request whose token
    lacks the scope is rejected with status 403.

    Args:
        scope: The scope that the token must have. By default, any valid token is accepted.

    Example:
        >>> from fastapi import Depends, FastAPI
        >>> app = FastAPI()
        >>> @app.get("/orders")
        ... async def orders(user=Depends(microos.http.requires("orders:read"))):
        ...     return {"account": user.name}
    """
    assert isinstance(scope, str)  # `NoParentheses` is only in the signature for FastAPI to see.
    from fastapi import Depends
    from fastapi.requests import HTTPConnection

    # This takes two dependencies. Verifying blocks, so it is a `def`, which FastAPI runs in its
    # thread pool. The identity must be set in the request's own task, which takes an `async def`.
    from_verified_token = Depends(_token_verifier(scope))

    async def set_identity(
        request: HTTPConnection, identity: Any = from_verified_token
    ) -> AsyncIterator[Any]:
        # A boundary keeps the identity from leaking into the connection's next request. In a
        # mounted app, the router is the outer app's, so both need one.
        _RequestBoundary.install(request.scope["app"])
        _RequestBoundary.install(request.scope["router"])
        with _RouteIdentity(identity):
            yield identity

    return set_identity


def _token_verifier(scope: str) -> Callable[..., Any]:
    """Return a blocking FastAPI dependency that provides the `Identity` of a request's token."""
    from fastapi import HTTPException, Security
    from fastapi.security import HTTPBearer

    # `Security` makes FastAPI list the requirement in its OpenAPI document.
    from_header = Security(
        HTTPBearer(auto_error=False, scheme_name="token"), scopes=[scope] if scope else []
    )

    def verify(bearer: Any = from_header) -> Any:
        authorization = f"Bearer {bearer.credentials}" if bearer else ""
        try:
            return authenticate_bearer(authorization, scope)
        except (UnauthorizedError, UnavailableError) as error:
            status, headers = _denial(error, scope)
            raise HTTPException(status, str(error), headers) from error

    return verify


class _RequestBoundary:
    """Prevents an identity set by `requires` from leaking into the connection's next request.

    The next request may inherit the previous request's context, and may start while that request's
    background tasks are still running. Unlike `AsgiAuthMiddleware`, a FastAPI dependency can't wrap
    `receive` and `send`, so `requires` installs this middleware in front of the application
    instead.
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
    """Marks an identity as set by `requires` rather than by outer middleware."""


class AsgiAuthMiddleware:
    """Bearer token authentication for Starlette, FastAPI and other ASGI applications.

    During a request, `current_identity()` returns the token's account, and calls to other services
    carry the token. A request is rejected with status 401 if its token is invalid, and with status
    403 if the token lacks the required scope.

    Args:
        app: The ASGI application to wrap.
        scope: The scope that every request's token must have, or an empty string to require any
            valid token. With None (the default), anonymous requests are also allowed, and
            `current_identity()` returns None for them.
        node: A `microos.blocking` node. Defaults to the only open node in this process.

    Example:
        >>> from fastapi import FastAPI
        >>> app = FastAPI()
        >>> app.add_middleware(microos.http.AsgiAuthMiddleware, scope="orders:read")
    """

    def __init__(self, app: AsgiApp, scope: str | None = None, node: Any = None) -> None:
        self._app = app
        self._scope = scope
        self._node = node

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Authenticate a request, and pass it to the application if it is allowed."""
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        sent = [value for name, value in scope["headers"] if name == b"authorization"]
        header = b",".join(sent).decode("latin-1")
        try:
            identity = await asyncio.to_thread(authenticate_bearer, header, self._scope, self._node)
        except (UnauthorizedError, UnavailableError) as error:
            await self._deny(scope, send, error)
            return
        with acting_as(identity), serving_request(scope):
            await self._app(scope, *hide_from_server(_acting, receive, send))

    async def _deny(self, scope: Message, send: Send, error: MicroosError) -> None:
        if scope["type"] == "websocket":
            # 1008 means "policy violation", and a close frame only has room for a short reason.
            await send({"type": "websocket.close", "code": 1008, "reason": str(error)[:100]})
            return
        status, denial = _denial(error, self._scope)
        headers = [(b"content-type", JSON)]
        headers += [(name.lower().encode(), value.encode()) for name, value in denial.items()]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": _body(error)})


class WsgiAuthMiddleware:
    """Bearer token authentication for Flask, Django and other WSGI applications.

    It behaves like `AsgiAuthMiddleware`.

    Args:
        app: The WSGI application to wrap.
        scope: The scope that every request's token must have, or an empty string to require any
            valid token. With None (the default), anonymous requests are also allowed.
        node: A `microos.blocking` node. Defaults to the only open node in this process.

    Example:
        >>> from flask import Flask
        >>> app = Flask("shop")
        >>> app.wsgi_app = microos.http.WsgiAuthMiddleware(app.wsgi_app, scope="orders:read")
    """

    def __init__(self, app: WsgiApp, scope: str | None = None, node: Any = None) -> None:
        self._app = app
        self._scope = scope
        self._node = node

    def __call__(
        self, environment: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        """Authenticate a request, and pass it to the application if it is allowed."""
        try:
            header = environment.get("HTTP_AUTHORIZATION", "")
            identity = authenticate_bearer(header, self._scope, self._node)
        except (UnauthorizedError, UnavailableError) as error:
            return self._deny(start_response, error)

        # Run the request in a copied context, so that its identity doesn't leak into later requests
        # on the same thread.
        context = copy_context()
        acting = acting_as(identity)
        # A `with` block would end the identity before the server has iterated over the body.
        context.run(acting.__enter__)
        context.run(current_request.set, environment)
        try:
            body = context.run(self._app, environment, start_response)
        except BaseException:
            end_acting(acting)
            raise
        # The request isn't over until the server closes the body, which then ends the identity.
        return _WsgiResponseBody(body, context, acting)

    def _deny(self, start_response: Callable[..., Any], error: MicroosError) -> list[bytes]:
        status, denial = _denial(error, self._scope)
        headers = [*denial.items(), ("Content-Type", JSON.decode())]
        start_response(f"{status} {HTTPStatus(status).phrase}", headers)
        return [_body(error)]


class _WsgiResponseBody:
    """Iterates over a response body in the request's context.

    The context is needed because producing the body may run application code.
    """

    def __init__(self, parts: Iterable[bytes], context: Context, acting: acting_as) -> None:
        self._parts = parts
        self._context = context
        self._acting = acting

    def __iter__(self) -> Iterator[bytes]:
        parts = self._context.run(iter, self._parts)
        while (part := self._context.run(next, parts, None)) is not None:
            yield part

    def close(self) -> None:
        """Finish the request. Called by the WSGI server."""
        try:
            if hasattr(self._parts, "close"):
                self._context.run(self._parts.close)
        finally:
            end_acting(self._acting)


def _body(error: MicroosError) -> bytes:
    return msgspec.json.encode({"error": str(error)})
