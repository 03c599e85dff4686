"""The `handler` middleware, which runs between decoding a call's arguments and its handler.

Threads: any. A `HandlerCall` belongs to one call.
"""

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from microos._base.failures.exceptions import mark_as_request_error, origin_of
from microos._base.security.authentication import Identity
from microos.errors import UnavailableError
from microos.rpc.metadata import Metadata
from microos.service._handler_runner import Function


class HandlerCall(msgspec.Struct):
    """An incoming call, as passed to `handler` middleware, which may modify it before proceeding.

    Example:
        >>> from microos.service import HandlerCall
        >>> @microos.middleware("handler")
        ... async def log_calls(call: HandlerCall, proceed) -> object:
        ...     print(call.endpoint, call.arguments)
        ...     return await proceed(call)
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def count(item: str) -> int:
        ...     return 5
        >>> async with microos.aio.open(stock, middleware=[log_calls]) as node:
        ...     available = await node.call(count, "book")
        stock.count ('book',)
    """

    endpoint: str
    """The endpoint name, as `service.function`."""
    arguments: tuple[Any, ...]
    """The decoded arguments in the order of the handler's parameters, however the caller passed
    them. Trailing defaults may be omitted, and keyword-only parameters are in `keywords`.
    """
    metadata: Metadata
    """The metadata that the caller sent. Its keys are case-insensitive."""
    caller: str
    """The name of the calling service, taken from the connection, or else `peering NAME`."""
    deadline: float
    """The time at which the call times out, in seconds on this node's monotonic clock."""

    attempt: int
    """The attempt number, which starts at 1 and increases with each retry or hedge."""
    reply_metadata: dict[str, str]
    """Metadata to send back with the response."""
    _run: Function
    """The handler function to invoke at the end of the middleware chain."""
    identity: Identity | None = None
    """The account on whose behalf the call is made, or None if the call carries no valid token."""
    node: str = ""
    """The ID of the calling node, taken from the connection."""
    keywords: dict[str, Any] = {}
    """The value of each keyword-only parameter, including those left at their defaults."""


Proceed = Callable[[HandlerCall], Awaitable[Any]]
Middleware = Callable[[HandlerCall, Proceed], Awaitable[Any]]
"""The signature of handler middleware. The first middleware in a list is the outermost."""


async def through_middleware(chain: Proceed, call: HandlerCall) -> Any:
    """Run a call through the middleware chain.

    An `UnavailableError` that middleware raises before the handler starts is passed to the caller
    unchanged, so that the call can be retried on another instance.
    """
    handler = call._run
    has_started = False

    def start(*arguments: Any) -> Awaitable[Any]:
        nonlocal has_started
        has_started = True
        return handler(*arguments)

    call._run = start
    try:
        return await chain(call)
    except UnavailableError as error:
        if not has_started and origin_of(error) == "application":
            mark_as_request_error(error)
        raise
