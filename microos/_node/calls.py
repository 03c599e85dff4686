"""Starts the calls that an application makes through its node.

Threads: any. A `CallStarter` never changes, and the rest belongs to one call.
"""

import math
from collections.abc import (
    AsyncIterable,
    Callable,
    Coroutine,
    Mapping,
    Sequence,
)
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from microos._base.values import Codec, codec_of, copy_data
from microos._endpoints.endpoint import BoundContract, JsonContract, TypedContract
from microos._endpoints.remote import CallOptions
from microos._endpoints.stream import Stream, call_with_upload, wrap_iterators
from microos._kernel.calls.data_path import DataPath
from microos._kernel.calls.outgoing import CallerStreams
from microos._kernel.calls.streams import ItemReceiver
from microos._kernel.execution.handle import current_front_end, in_caller
from microos._kernel.execution.scheduler import Scheduler, TaskScheduler
from microos._kernel.kernel import Kernel
from microos.discovery._discovery import Discovery
from microos.router._calls.middleware import filter_middleware
from microos.router._routing import Routing
from microos.router._selection import InstanceSelector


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
        """Return the coroutine or the `Stream` for a call.

        Args:
            keywords: The keyword arguments for the handler, without the call's options.
            assumed_options: The names of the keywords that `take_options` assumed to be options.
        """
        if contract.cluster is not None:
            options = self._with_cluster(contract.cluster, options)
        front_end = current_front_end.get()
        if front_end is not None and front_end.is_blocking:
            # A thread passes a stream as a plain iterator, but the call needs an async one.
            arguments = wrap_iterators(arguments, front_end)
            if keywords:
                wrapped = wrap_iterators((*keywords.values(),), front_end)
                keywords = dict(zip(keywords, wrapped, strict=True))

        # One argument may be a stream, whose items travel separately from the other values.
        values, items_to_send = contract.take_stream(arguments, keywords)

        # Middleware may change the values, so they are only encoded after it has run. By then, the
        # caller may have changed them too.
        if self._has_middleware:
            values = copy_data(values)
            keywords = copy_data(keywords)
        # A contract is shared by all calls to its endpoint, so what is specific to this call goes
        # into a wrapper. A plain positional call is spared that allocation.
        if keywords or assumed_options or self._has_middleware:
            contract = cast(TypedContract, BoundContract(contract, keywords, assumed_options))

        if items_to_send is None and not contract.yields:
            return self._call_unary(contract, values, options)
        return self._call_streaming(contract, values, items_to_send, options)

    def _with_cluster(self, cluster: str, options: CallOptions) -> CallOptions:
        """Add a stub's cluster to a call's options, unless they name one themselves."""
        timeout, key, selector = options
        selector = selector or InstanceSelector()
        if selector.cluster is None:
            is_own = cluster == self._kernel.settings.cluster
            selector = replace(selector, cluster="" if is_own else cluster)
        return timeout, key, selector

    def start_json(
        self,
        endpoint: str,
        arguments: tuple[Any, ...],
        *,
        idempotent: bool | None,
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
        self._kernel.access.protect_internal("call", endpoint)
        service, _, function = endpoint.rpartition(".")
        yields = "yields" in (self._discovery.schema(service, function) or {})
        contract = JsonContract(endpoint, idempotent, yields, keywords=dict(keywords or {}))
        if not yields:
            return self._routing.call(contract, arguments, timeout=timeout, only=only)
        results = self._receiver(self._kernel.calls.scheduler, endpoint, codec_of(bytes, endpoint))
        begin = partial(
            self._routing.call,
            contract,
            arguments,
            timeout=stream_timeout,
            only=only,
            streams=CallerStreams(None, results),
        )
        return Stream(begin, results)

    def _call_streaming(
        self,
        contract: TypedContract,
        values: tuple[Any, ...],
        items_to_send: AsyncIterable[Any] | None,
        options: CallOptions,
    ) -> Any:
        """Start a call that takes a stream, returns one, or both.

        Returns:
            A `Stream` if the endpoint yields, and otherwise a coroutine for its single result.
        """
        timeout, key, selector = options
        path = self._kernel.paths.for_streams(current_front_end.get())
        # Without a data path of its own, the call runs in the node's thread.
        scheduler = cast(TaskScheduler, (path or self._kernel.calls).scheduler)
        call = _StreamingCall(
            self._routing, path, scheduler, contract, items_to_send, timeout, key, selector
        )
        if not contract.yields:
            return _call_for_one_result(call, values, self._has_middleware)

        callee: Any
        if self._has_middleware:
            # Middleware operates on decoded values, so leave the encoding to the router.
            callee = contract
            arguments = values
        else:
            callee = contract.encoded
            arguments = (contract.encode(values),)
        results = self._receiver(scheduler, contract.name, contract.result_codec)
        begin = partial(call.begin, callee, arguments, CallerStreams(None, results))
        return Stream(begin, results)

    @in_caller
    async def _call_unary(
        self, contract: TypedContract, arguments: tuple[Any, ...], options: CallOptions
    ) -> Any:
        timeout, key, only = options
        call = self._routing.call_from_caller
        if self._has_middleware:
            return await call(contract, arguments, timeout, key, only)
        # Without middleware, nothing else needs the values, so they stay in the caller's thread.
        body = contract.encode(arguments)
        response = await call(contract.encoded, (body,), timeout, key, only)
        return response.decode(contract)

    def _receiver[T](self, scheduler: Scheduler, name: str, codec: Codec[T]) -> ItemReceiver[T]:
        """Return the caller's end of the items that an endpoint yields."""
        return ItemReceiver[T](
            name,
            codec.hint,
            scheduler=scheduler,
            idle=self._kernel.settings.rpc.idle,
            at_caller=True,
            decode=codec.decode,
        )


@dataclass
class _StreamingCall:
    """A call that takes a stream, returns one, or both."""

    routing: Routing
    path: DataPath | None
    scheduler: TaskScheduler
    contract: TypedContract
    items_to_send: AsyncIterable[Any] | None
    """The argument that is a stream, if there is one."""
    timeout: float | None
    key: str | None
    selector: InstanceSelector | None

    def begin(
        self, callee: Any, arguments: tuple[Any, ...], streams: CallerStreams | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that makes the call, and meanwhile sends any items.

        Args:
            callee: The contract, or its `encoded` form if `arguments` are already encoded.
            streams: Holds the receiver for the results, if the endpoint yields.
        """
        if self.items_to_send is None:
            return self._route(callee, arguments, streams=streams)
        return call_with_upload(
            self.scheduler,
            self.contract.name,
            self.items_to_send,
            self.contract.encode_item,
            self._route,
            callee,
            arguments,
            streams=streams,
        )

    def _route(
        self, callee: Any, arguments: tuple[Any, ...], *, streams: CallerStreams | None
    ) -> Coroutine[Any, Any, Any]:
        return self.routing.call_on(
            self.path, callee, arguments, self.timeout, self.key, self.selector, streams
        )


@in_caller
async def _call_for_one_result(
    call: _StreamingCall, values: tuple[Any, ...], has_middleware: bool
) -> Any:
    """Make a call that takes a stream and returns a single value."""
    contract = call.contract
    if has_middleware:
        return await call.scheduler.enter(call.begin(contract, values))
    body = contract.encode(values)
    response = await call.scheduler.enter(call.begin(contract.encoded, (body,)))
    return response.decode(contract)
