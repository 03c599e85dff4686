"""The client side of streaming RPC.

    async with node.call(export, "2026-12") as lines:
        async for line in lines: ...

    await node.call(upload, "report.pdf", chunks())  # chunks() is an async iterator

A streaming call lasts until all its streams have ended (`_cluster/calls/streams.py`). A
server-streaming call runs in one of the node's background tasks, because the caller's own task is
busy reading the items.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import aclosing
from inspect import isasyncgen
from typing import Any, TypeVar

import trio

from microos._base.handle import in_caller, in_node
from microos._base.iterator import ClosableIterator, Release
from microos._cluster.calls.outgoing import CallerStreams
from microos._cluster.calls.streams import ItemReceiver, ItemSender
from microos._portal.proxy import ForeignIterator
from microos.errors import RejectedError, RemoteError, UnavailableError, UncertainError

T = TypeVar("T")

StartCall = Callable[[], Awaitable[Any]]
"""A function that performs the underlying call and returns when the stream has ended."""


class Stream(ClosableIterator[T]):
    """The results of a server-streaming call, as an async iterator and async context manager.

    Don't instantiate this class; `Node.call` returns a `Stream` for endpoints whose handler is a
    generator. Items arrive in order, and a slow reader applies backpressure to the handler.

    The call starts when you enter the `async with` block or read the first item. The call is
    cancelled when you leave the block or drop the last reference to the stream, for example after
    `break`.

    Example:
        >>> from collections.abc import AsyncIterator
        >>> sales = microos.Service("sales")
        >>> @sales.rpc
        ... async def export(month: str) -> AsyncIterator[int]:
        ...     yield 995
        ...     yield 1200
        >>> async with node.call(export, "2026-12") as amounts:
        ...     async for cents in amounts:
        ...         print(cents)
        995
        1200
    """

    def __init__(
        self,
        begin: StartCall,
        results: ItemReceiver[T],
        spawn: Callable[[Callable[[], Awaitable[None]]], bool],
    ) -> None:
        self._begin_call = begin
        self._results = results
        self._spawn = spawn
        self._ended = trio.Event()

    @in_caller
    async def __anext__(self) -> T:
        """Return the next item.

        Raises:
            MicroosError: Any error that `Node.call` can raise. Items sent before the failure are
                delivered first.
        """
        try:
            item = await in_node(self._next())
        except UnavailableError as error:
            # A stopped node's error implies that the call was never executed, but that is only true
            # of this read. The handler may already have started.
            if error.reason == "stopped" and self._is_started:
                raise _node_stopped_error() from error
            raise
        return self._results.decode(item)

    async def _receive(self) -> Any:
        return await self._results.receive()

    async def aclose(self) -> None:
        """Cancel the call if it is still running. The blocking API names this method `close`."""
        self._close()
        if self._is_started:
            with trio.CancelScope(shield=True):
                await self._ended.wait()
        self._results.end()

    async def _acquire(self) -> Release:
        # `run` must not hold a reference to `self`, or an abandoned stream would never be garbage
        # collected and `__del__` couldn't cancel the call.
        begin, results, ended = self._begin_call, self._results, self._ended
        scope = trio.CancelScope()

        async def run() -> None:
            error: Exception | None = _node_stopped_error()
            try:
                with scope:
                    await begin()
                error = None
            except Exception as caught:
                error = caught
            finally:
                results.end(error)
                ended.set()

        if not self._spawn(run):
            results.end(_node_stopped_error())
            ended.set()
        return scope.cancel


def _node_stopped_error() -> UncertainError:
    return UncertainError(
        "the stream was interrupted because this node has stopped; open a node and retry",
        reason="connection_lost",
    )


async def call_with_arguments(
    name: str,
    arguments: AsyncIterable[Any],
    encode: Callable[[Any], bytes],
    call: Callable[..., Awaitable[Any]],
    *call_arguments: Any,
    streams: CallerStreams | None = None,
) -> Any:
    """Make a client-streaming call and return its result.

    Args:
        name: The endpoint name, for error messages.
        encode: Encodes one item from `arguments`.
        call: The function that performs the call. It receives `call_arguments` and `streams=`.
        streams: Holds the result stream, if the call is bidirectional.

    Raises:
        Exception: The exception raised by the `arguments` iterator if there is one, and otherwise
            the call's own error. An `UnavailableError` or `RejectedError` from the iterator would
            wrongly imply that the call had no effect, so such an error is wrapped in
            `UncertainError` if the handler may have started.
    """
    sender, results = ItemSender(name), None if streams is None else streams.results
    failure: Exception | None = None
    has_invalid_item = False
    """Whether `failure` is a validation error for an item, rather than raised by the iterator."""

    def encode_item(item: Any) -> bytes:
        nonlocal has_invalid_item
        try:
            encoded = encode(item)
            sender.check_size(encoded)
        except RejectedError:
            has_invalid_item = True
            raise
        return encoded

    async def send() -> None:
        nonlocal failure
        try:
            if isinstance(arguments, ForeignIterator):
                await arguments.drain(encode_item, sender.send)
            else:
                async for item in arguments:
                    await sender.send(encode_item(item))
        except Exception as error:
            failure = error
            remote_error = RemoteError(
                f"{name}: the input stream was aborted because the caller's iterator raised "
                f"{type(error).__name__}",
                reason="caller",
            )
            sender.end(remote_error)
        else:
            sender.end()

    async def send_and_close() -> None:
        if isasyncgen(arguments):
            async with aclosing(arguments):
                await send()
        else:
            await send()

    result, error = None, None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_and_close)
        try:
            result = await call(*call_arguments, streams=CallerStreams(sender, results))
        except Exception as caught:
            error = caught
        nursery.cancel_scope.cancel()
    denies_effects = isinstance(failure, UnavailableError | RejectedError)
    if denies_effects and not has_invalid_item and not isinstance(error, UnavailableError):
        raise UncertainError(
            f"{name}: the handler may have run, but the input stream failed: {failure}",
            reason="interrupted",
        ) from failure
    if failure is not None:
        raise failure
    if error is not None:
        raise error
    return result
