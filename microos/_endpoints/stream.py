"""The client side of streaming RPC.

    async with node.call(export, "2026-12") as lines:
        async for line in lines: ...

    await node.call(upload, "report.pdf", chunks())  # chunks() is an async iterator

A streaming call lasts until all its streams have ended (`_kernel/calls/streams.py`). A
server-streaming call runs in a background task, because the caller's own task is busy reading the
items. Streams run in the application's event loop or, for threads, in the node's.

Threads: one at a time, in the event loop that runs the call.
"""

from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from inspect import isasyncgen
from typing import Any

from microos._base.process import forks
from microos._kernel.calls.outgoing import CallerStreams
from microos._kernel.calls.streams import ItemReceiver, ItemSender
from microos._kernel.execution.handle import in_caller
from microos._kernel.execution.iterator import ClosableIterator
from microos._kernel.execution.portal.proxy import Adapter
from microos._kernel.execution.scheduler import BackgroundTask, TaskScheduler, TrioScheduler
from microos.errors import RejectedError, RemoteError, UnavailableError, UncertainError

StartCall = Callable[[], Awaitable[Any]]
"""A function that performs the underlying call and returns when the stream has ended."""


class Stream[T](ClosableIterator[T]):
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
        # An item that has already arrived is returned without waiting for the scheduler.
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
        begin = self._begin_call
        results = self._results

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
        """Threads: any."""
        # A forked child inherits the stream, but the call belongs to its parent.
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
        wait_for_room = self._threads.callback(sender.wait_for_room)
        post = self._threads.post

        def send() -> None:
            """Threads: any."""
            for item in self._items:
                if not sender.offer(encode(item), post):
                    wait_for_room()

        await self._threads.run_function(send)


def wrap_iterators(arguments: tuple[Any, ...], threads: Adapter) -> tuple[Any, ...]:
    """Mark the iterators among a thread's arguments as streams."""
    return tuple(
        [BlockingItems(each, threads) if hasattr(each, "__next__") else each for each in arguments]
    )


async def call_with_upload(
    scheduler: TaskScheduler,
    name: str,
    items: AsyncIterable[Any],
    encode: Callable[[Any], bytes],
    call: Callable[..., Awaitable[Any]],
    *call_arguments: Any,
    streams: CallerStreams | None = None,
) -> Any:
    """Make a client-streaming call and return its result.

    Args:
        name: The endpoint name, for error messages.
        items: The stream argument, whose items are sent to the handler.
        encode: Encodes one of the items.
        call: The function that performs the call. It receives `call_arguments` and `streams=`.
        streams: Holds the result stream, if the call is bidirectional.

    Raises:
        Exception: The exception raised by the `items` iterator if there is one, and otherwise
            the call's own error. An `UnavailableError` or `RejectedError` from the iterator would
            wrongly imply that the call had no effect, so such an error is wrapped in
            `UncertainError` if the handler may have started.
    """
    upload = _Upload(scheduler, name, items, encode)
    results = None if streams is None else streams.results
    result = None
    call_error: Exception | None = None

    async def make_call() -> None:
        nonlocal result, call_error
        try:
            result = await call(*call_arguments, streams=CallerStreams(upload.sender, results))
        except Exception as error:
            call_error = error

    # Both keep their errors for later, because the iterator's failure usually makes the call fail
    # too, and it is the cause that the caller needs to see.
    try:
        await scheduler.run_alongside(make_call, upload.run)
        if upload.failure is not None:
            raise _upload_error(name, upload, call_error)
        if call_error is not None:
            raise call_error
        return result
    finally:
        upload.failure = call_error = None  # Their tracebacks lead back to these variables.


def _upload_error(name: str, upload: _Upload, call_error: Exception | None) -> Exception:
    """Return the upload's error, in a form that doesn't misstate whether the handler has run."""
    error = upload.failure
    assert error is not None
    if upload.has_invalid_item:
        return error  # This rejection is our own, so it does describe our call.

    # The iterator may have made a call of its own. If we passed on its `UnavailableError` or
    # `RejectedError`, the caller would conclude that our call had no effect.
    denies_effect = isinstance(error, UnavailableError | RejectedError)
    may_have_run = not isinstance(call_error, UnavailableError)
    if denies_effect and may_have_run:
        uncertain = UncertainError(
            f"{name}: the handler may have run, but the input stream failed: {error}",
            reason="interrupted",
        )
        uncertain.__cause__ = error
        return uncertain
    return error


class _Upload:
    """Sends the items of a call's stream argument to the handler."""

    def __init__(
        self,
        scheduler: TaskScheduler,
        name: str,
        items: AsyncIterable[Any],
        encode: Callable[[Any], bytes],
    ) -> None:
        self._scheduler = scheduler
        self._name = name
        self._items = items
        self._encode = encode
        self.sender = ItemSender(name, scheduler)
        self.failure: Exception | None = None
        self.has_invalid_item = False
        """Whether `failure` is an item's validation error, rather than raised by the iterator."""

    async def run(self) -> None:
        """Send every item, and then end the stream, with an error if the iterator has failed."""
        try:
            await self._send_all()
        except BaseException as error:
            if isinstance(error, Exception):
                self.failure = error
            else:
                # This re-raises our own cancellation, which comes when the call has ended.
                self.failure = self._scheduler.handler_failure(error)
            # Without an error, the handler would take the items so far for the whole stream.
            remote_error = RemoteError(
                f"{self._name}: the input stream was aborted because the caller's iterator raised "
                f"{type(self.failure).__name__}",
                reason="caller",
            )
            self.sender.end(remote_error)
        else:
            self.sender.end()

    async def _send_all(self) -> None:
        sender = self.sender
        if isinstance(self._items, BlockingItems):
            await self._items.send_all(self._encode_item, sender)
            return
        iterator = aiter(self._items)
        try:
            async for item in iterator:
                if not sender.offer(self._encode_item(item)):
                    await sender.wait_for_room()
        finally:
            # The call may end before the generator does, whose cleanup shouldn't have to wait for
            # the garbage collector.
            if isasyncgen(iterator):
                await iterator.aclose()

    def _encode_item(self, item: Any) -> bytes:
        """Threads: any."""
        try:
            encoded = self._encode(item)
            self.sender.check_size(encoded)
        except RejectedError:
            self.has_invalid_item = True
            raise
        return encoded
