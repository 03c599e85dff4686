"""The client side of streaming RPC.

    async with node.call(export, "2026-12") as lines:
        async for line in lines: ...

    await node.call(upload, "report.pdf", chunks())  # chunks() is an async iterator

A streaming call lasts until all its streams have ended (`_cluster/calls/streams.py`). A
server-streaming call runs in a background task, because the caller's own task is busy reading the
items. Streams run in the application's event loop or, for threads, in the node's.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from inspect import isasyncgen
from typing import Any, TypeVar

from microos._base import forks
from microos._cluster.calls.outgoing import CallerStreams
from microos._cluster.calls.streams import ItemReceiver, ItemSender
from microos._execution.handle import in_caller
from microos._execution.iterator import ClosableIterator
from microos._execution.portal.proxy import Adapter
from microos._execution.scheduler import BackgroundTask, TaskScheduler, TrioScheduler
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

    _task: BackgroundTask | None = None

    def __init__(self, begin: StartCall, results: ItemReceiver[T]) -> None:
        self._begin_call = begin
        self._results = results
        self._needs_proxy = isinstance(results.scheduler, TrioScheduler)

    @in_caller
    async def __anext__(self) -> T:
        """Return the next item.

        Raises:
            MicroosError: Any error that `Node.call` can raise. Items sent before the failure are
                delivered first.
        """
        results = self._results
        item = results.take()
        if item is not None:
            return results.decode(item)
        try:
            if not self._is_started:
                await results.scheduler.enter(self._start())
            item = await results.receive()
        except UnavailableError as error:
            # A stopped node's error implies that the call was never executed, but that is only true
            # of this read. The handler may already have started.
            if error.reason == "stopped" and self._is_started:
                raise _node_stopped_error() from error
            raise
        return results.decode(item)

    async def aclose(self) -> None:
        """Cancel the call if it is still running. The blocking API names this method `close`."""
        await self._results.scheduler.enter(self._stop())

    async def _stop(self) -> None:
        self._close()
        self._results.close()
        if self._task is not None:
            await self._task.stop()

    async def _acquire(self) -> None:
        if self._is_closed:
            return
        # `run` must not hold a reference to `self`, or an abandoned stream would never be garbage
        # collected and `__del__` couldn't cancel the call.
        begin, results = self._begin_call, self._results

        async def run() -> None:
            try:
                await begin()
            except Exception as error:
                results.end(error)
            except BaseException as error:
                results.end(results.scheduler.handler_failure(error))
            else:
                results.end()

        self._task = results.scheduler.spawn(run, partial(results.end, _node_stopped_error()))

    def __del__(self) -> None:
        if self._task is not None and not self._is_closed and self._process == forks.process:
            self._task.cancel_soon()


def _node_stopped_error() -> UncertainError:
    return UncertainError(
        "the stream was interrupted because this node has stopped; open a node and retry",
        reason="connection_lost",
    )


class BlockingItems:
    """A thread's iterator, passed as the stream argument of a call."""

    def __init__(self, items: Iterator[Any], threads: Adapter) -> None:
        self._items = items
        self._threads = threads

    def __aiter__(self) -> AsyncIterator[Any]:
        """Always raise. This method only exists so that the object is detected as a stream."""
        raise TypeError(
            "an iterator can only be passed to an endpoint that accepts a request stream"
        )

    async def send_all(self, encode: Callable[[Any], bytes], sender: ItemSender) -> None:
        """Iterate in a single worker thread, so that a generator keeps its thread-local state."""
        wait_for_room, post = self._threads.callback(sender.wait_for_room), self._threads.post

        def send() -> None:
            for item in self._items:
                if not sender.offer(encode(item), post):
                    wait_for_room()

        await self._threads.run_function(send)


def wrap_iterators(arguments: tuple[Any, ...], threads: Adapter) -> tuple[Any, ...]:
    """Mark the iterators among a thread's arguments as streams."""
    return tuple([BlockingItems(a, threads) if hasattr(a, "__next__") else a for a in arguments])


async def call_with_arguments(
    scheduler: TaskScheduler,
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
    sender = ItemSender(name, scheduler)
    results = None if streams is None else streams.results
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

    async def send_all() -> None:
        if isinstance(arguments, BlockingItems):
            await arguments.send_all(encode_item, sender)
            return
        items = aiter(arguments)
        try:
            async for item in items:
                if not sender.offer(encode_item(item)):
                    await sender.wait_for_room()
        finally:
            if isasyncgen(items):
                await items.aclose()

    async def send() -> None:
        nonlocal failure
        try:
            await send_all()
        except BaseException as error:
            failure = error if isinstance(error, Exception) else scheduler.handler_failure(error)
            remote_error = RemoteError(
                f"{name}: the input stream was aborted because the caller's iterator raised "
                f"{type(failure).__name__}",
                reason="caller",
            )
            sender.end(remote_error)
        else:
            sender.end()

    result, error = None, None

    async def make_call() -> None:
        nonlocal result, error
        try:
            result = await call(*call_arguments, streams=CallerStreams(sender, results))
        except Exception as caught:
            error = caught

    await scheduler.run_alongside(make_call, send)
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
