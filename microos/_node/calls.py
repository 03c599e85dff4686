"""Starts the calls that an application makes through its node."""

from __future__ import annotations

import math
from collections.abc import (
    AsyncIterable,
    Awaitable,
    Callable,
    Coroutine,
    Mapping,
    Sequence,
)
from functools import partial
from typing import Any, TypeVar, cast

from microos._cluster.calls.outgoing import CallerStreams
from microos._cluster.calls.streams import ItemReceiver
from microos._cluster.kernel import Kernel
from microos._endpoints.endpoint import BoundContract, JsonContract, TypedContract
from microos._endpoints.remote import CallOptions
from microos._endpoints.stream import Stream, call_with_upload, wrap_iterators
from microos._execution.handle import current_front_end, in_caller
from microos._execution.scheduler import Scheduler, TaskScheduler
from microos._values import Codec, codec_of
from microos.discovery._discovery import Discovery
from microos.router._middleware import filter_middleware
from microos.router._routing import Routing
from microos.router._selection import InstanceSelector

T = TypeVar("T")


class CallStarter:
    """Turns the arguments of `Node.call` into a coroutine or a `Stream` on the right data path."""

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        routing: Routing,
        middleware: Sequence[Callable[..., Any]],
    ) -> None:
        self._kernel = kernel
        self._discovery = discovery
        self._routing = routing
        self._has_middleware = bool(
            filter_middleware("call", middleware) or filter_middleware("attempt", middleware)
        )

    def start(
        self,
        contract: TypedContract,
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        options: CallOptions,
        assumed_options: tuple[str, ...],
    ) -> Any:
        """Return the coroutine or the `Stream` for a call. This runs in the caller's thread.

        Args:
            keywords: The keyword arguments for the handler, without the call's options.
            assumed_options: The names of the keywords that `take_options` assumed to be options.
        """
        timeout, key, only = options
        front_end = current_front_end.get()
        if front_end is not None and front_end.is_blocking:
            # A thread passes a stream as a plain iterator, but the call needs an async one.
            arguments = wrap_iterators(arguments, front_end)
            if keywords:
                wrapped = wrap_iterators((*keywords.values(),), front_end)
                keywords = dict(zip(keywords, wrapped, strict=True))

        # One argument may be a stream, whose items travel separately from the other values.
        values, stream = contract.take_stream(arguments, keywords)
        # A contract is shared by all calls to its endpoint, so what is specific to this call goes
        # into a wrapper. A plain positional call is spared that allocation.
        if keywords or assumed_options or self._has_middleware:
            contract = cast(TypedContract, BoundContract(contract, keywords, assumed_options))

        if stream is None and not contract.yields:
            return self._call_unary(contract, values, timeout, key, only)
        return self._call_streaming(contract, values, stream, timeout, key, only)

    def start_json(
        self,
        endpoint: str,
        arguments: tuple[Any, ...],
        *,
        idempotent: bool,
        timeout: float,
        only: InstanceSelector | None,
        stream_timeout: float = math.inf,
        keywords: Mapping[str, Any] | None = None,
    ) -> Coroutine[Any, Any, bytes] | Stream[bytes]:
        """Call an endpoint with plain values, returning the result or each item as JSON.

        Args:
            timeout: Seconds to wait for a unary result.
            stream_timeout: The maximum duration of a stream, in seconds.
        """
        service, _, function = endpoint.rpartition(".")
        yields = "yields" in (self._discovery.schema(service, function) or {})
        contract = JsonContract(endpoint, idempotent, yields, keywords=dict(keywords or {}))
        if not yields:
            return self._routing.call(contract, arguments, timeout=timeout, only=only)
        call = partial(self._routing.call, contract, arguments, timeout=stream_timeout, only=only)
        scheduler = self._kernel.calls.scheduler
        return self._stream(scheduler, endpoint, codec_of(bytes, endpoint), call)

    def _call_streaming(
        self,
        contract: TypedContract,
        values: tuple[Any, ...],
        stream: AsyncIterable[Any] | None,
        timeout: float | None,
        key: str | None,
        only: InstanceSelector | None,
    ) -> Any:
        """Start a call that takes a stream, returns one, or both.

        Returns:
            A `Stream` if the endpoint yields, and otherwise a coroutine for its single result.
        """
        if timeout is None and contract.timeout is None:
            timeout = math.inf  # `rpc.timeout` doesn't apply to streams.
        path = self._kernel.paths.for_streams(current_front_end.get())
        # Without a data path of its own, the stream runs in the node's thread.
        scheduler = cast(TaskScheduler, (path or self._kernel.calls).scheduler)

        def route(
            callee: Any, arguments: tuple[Any, ...], *, streams: CallerStreams
        ) -> Coroutine[Any, Any, Any]:
            return self._routing.call_on(path, callee, arguments, timeout, key, only, streams)

        # If the call takes a stream, `call_with_upload` sends its items while `route` runs.
        call: Callable[..., Any] = route
        if stream is not None:
            encode = contract.encode_item
            call = partial(call_with_upload, scheduler, contract.name, stream, encode, route)
        if not contract.yields:
            return _send_stream(scheduler, contract, values, call, self._has_middleware)

        # The endpoint yields. The `Stream` will begin the call, and pass `streams` to it.
        if self._has_middleware:
            # Middleware operates on decoded values, so leave the encoding to the router.
            begin = partial(call, contract, values)
        else:
            begin = partial(call, contract.encoded, (contract.encode(values),))
        return self._stream(scheduler, contract.name, contract.result_codec, begin)

    @in_caller
    async def _call_unary(
        self,
        contract: TypedContract,
        arguments: tuple[Any, ...],
        timeout: float | None,
        key: str | None,
        only: InstanceSelector | None,
    ) -> Any:
        run = self._kernel.paths.run
        call = self._routing.call_on
        if self._has_middleware:
            return await run(call, contract, arguments, timeout, key, only, None, needs_loop=True)
        # Without middleware, nothing else needs the values, so they stay in the caller's thread.
        body = contract.encode(arguments)
        response = await run(call, contract.encoded, (body,), timeout, key, only, None)
        return contract.decode(response)

    def _stream(
        self, scheduler: Scheduler, name: str, codec: Codec[T], call: Callable[..., Awaitable[Any]]
    ) -> Stream[T]:
        """Return a stream of the items that `call(streams=...)` produces."""
        results = ItemReceiver[T](
            name,
            codec.hint,
            scheduler=scheduler,
            idle=self._kernel.settings.rpc.idle,
            at_caller=True,
            decode=codec.decode,
        )
        begin = partial(call, streams=CallerStreams(None, results))
        return Stream(begin, results)


@in_caller
async def _send_stream(
    scheduler: TaskScheduler,
    contract: TypedContract,
    arguments: tuple[Any, ...],
    call: Callable[..., Any],
    has_middleware: bool,
) -> Any:
    """Make a call that takes a stream and returns a single value."""
    if has_middleware:
        return await scheduler.enter(call(contract, arguments))
    body = contract.encode(arguments)
    return contract.decode(await scheduler.enter(call(contract.encoded, (body,))))
