"""The steps of a call that run in the application's thread. Each has an async and a sync variant.

Threads: any.
"""

from collections.abc import Awaitable, Callable
from contextlib import aclosing, closing
from typing import Any, NamedTuple

from microos._endpoints.endpoint import Endpoint
from microos._kernel.calls.incoming import IncomingCall
from microos.rpc.messages import JSON


async def _serve_async(endpoint: Endpoint, incoming: IncomingCall) -> bytes:
    value = await endpoint.invoke(*_arguments(endpoint, incoming))
    return endpoint.result(value, is_json=bool(incoming.flags & JSON))


def _serve(endpoint: Endpoint, incoming: IncomingCall) -> bytes:
    value = endpoint.invoke(*_arguments(endpoint, incoming))
    return endpoint.result(value, is_json=bool(incoming.flags & JSON))


async def _arguments_async(endpoint: Endpoint, incoming: IncomingCall) -> tuple[Any, ...]:
    return _arguments(endpoint, incoming)


def _arguments(endpoint: Endpoint, incoming: IncomingCall) -> tuple[Any, ...]:
    if incoming.on_start is not None:
        incoming.on_start()
    return endpoint.arguments(incoming.body, is_json=bool(incoming.flags & JSON))


async def _keyed_async(endpoint: Endpoint, incoming: IncomingCall) -> tuple[int, tuple[Any, ...]]:
    return _keyed(endpoint, incoming)


def _keyed(endpoint: Endpoint, incoming: IncomingCall) -> tuple[int, tuple[Any, ...]]:
    assert endpoint.rate_key is not None
    arguments = _arguments(endpoint, incoming)
    return endpoint.rate_key(arguments), arguments


async def _send_async_items(
    generator: Callable[..., Any], send: Callable[[Any], Awaitable[None] | None], *arguments: Any
) -> None:
    """Call `send` with each value that an async generator yields, awaiting it if necessary."""
    async with aclosing(generator(*arguments)) as values:
        async for value in values:
            if (waiting := send(value)) is not None:
                await waiting


def _send_items(
    generator: Callable[..., Any], send: Callable[[Any], None], *arguments: Any
) -> None:
    with closing(generator(*arguments)) as values:
        for value in values:
            send(value)


class _Steps(NamedTuple):
    """The variants of these functions for one kind of handler."""

    serve: Callable[..., Any]
    decode: Callable[..., Any]
    decode_keyed: Callable[..., Any]
    send_items: Callable[..., Any]


ASYNC_STEPS = _Steps(_serve_async, _arguments_async, _keyed_async, _send_async_items)
BLOCKING_STEPS = _Steps(_serve, _arguments, _keyed, _send_items)
