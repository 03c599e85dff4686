"""Client stubs, which let you call an endpoint without importing its handler.

    @microos.remote("payments.charge")
    async def charge(order_id: str, card: str, amount_cents: int) -> Receipt:
        raise NotImplementedError  # Never runs, but type checkers require a body.

    receipt = await node.call(charge, "o-1", "4711", 995)
    receipt = await charge("o-1", "4711", amount_cents=995)  # Uses current_node().

The short form declares only the result type, so type checkers accept any arguments:

    charge = microos.remote("payments.charge", returns=Receipt)
    tail = microos.remote("logs.tail", yields=Line)

    async for line in node.call(tail, "orders"): ...

Threads: any. Nothing changes once an endpoint has been declared.
"""

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from copy import copy
from functools import wraps
from numbers import Real
from types import CoroutineType, NoneType
from typing import Any, overload

import msgspec
from msgspec import UNSET

from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_seconds, require_str
from microos._endpoints import types
from microos._endpoints.endpoint import Endpoint, TypedContract
from microos._endpoints.stream import Stream
from microos._kernel.execution.current_node import current_node
from microos._kernel.execution.handle import Handle, any_thread, awaited
from microos.errors import MicroosError
from microos.router._selection import Fallback, InstanceSelector, select

DECLARATION = "__microos_endpoint__"
"""The name of the attribute that stores the `TypedContract` on a stub or a declared handler."""


OptionTypes = Mapping[str, tuple[type, ...]]
"""The name of each option, with the types of all the values that it accepts."""

OPTION_TYPES: OptionTypes = {
    "timeout": (Real, NoneType),
    "key": (str, NoneType),
    "node": (str, NoneType),
    "version": (str, NoneType),
    "labels": (Mapping, NoneType),
    "cluster": (str, NoneType),
    "fallback": (str,),
}

CallOptions = tuple[float | None, str | None, InstanceSelector | None]
"""The timeout, the affinity key and the selector of a call."""


def call_options(
    own_cluster: str,
    timeout: float | None = None,
    key: str | None = None,
    node: str | None = None,
    version: str | None = None,
    labels: Mapping[str, str] | None = None,
    cluster: str | None = None,
    fallback: Fallback = "none",
) -> CallOptions:
    """Validate the options of `Node.with_options`, given the label of the node's cluster."""
    if timeout is not None:
        require_seconds("timeout", timeout)
    if key is not None:
        require_str("key", key)
    if cluster == own_cluster:
        cluster = ""
    return timeout, key, select(node, version, labels, fallback, cluster)


def take_options(
    contract: TypedContract, count: int, keywords: dict[str, Any], types: OptionTypes, method: str
) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Remove the options from `keywords`, which then holds only arguments.

    Nothing tells us whether `enqueue(send, order, id="o-7")` was written before or after `send`
    gained a parameter `id`. Either guess would silently be wrong for some callers, so we never
    guess. A keyword that names both is the option if the parameter was passed by position, and the
    argument if the option can't have its type, as in `id=7`. Otherwise it is an error.

    Args:
        count: The number of positional arguments.
        method: The method of `with_options` that keeps the two apart, or an empty string if the
            caller can't use one.

    Returns:
        The options, and the `SentArguments.options` that the callee must check because the
        contract has no signature.

    Raises:
        TypeError: If a keyword could be either an option or an argument, or if the contract has no
            signature and a string option has another type.
    """
    options = {}
    positions = contract.positions
    for name in list(keywords):
        if name not in types:
            continue
        value = keywords[name]
        if positions is None and str in types[name] and not isinstance(value, types[name]):
            # The usual advice to convert it with `str()` would turn an argument into the option.
            remedy = "pass it by position"
            if method:
                remedy = f"write `with_options().{method}(..., {name}=...)`"
            raise TypeError(
                f"the option {name} must be a str, "
                f"got {type(value).__name__} {quoted(value)}; if it is "
                f"an argument of {contract.name}, {remedy}"
            )
        if positions is None or positions.get(name, -1) < count:
            options[name] = keywords.pop(name)
        elif isinstance(value, types[name]):
            remedy = "pass the argument by position, or rename the parameter"
            if method:
                remedy = (
                    f"write `with_options({name}=...).{method}(...)` for the option, or "
                    f"`with_options().{method}(..., {name}=...)` for the argument"
                )
            raise TypeError(
                f"{name!r} is both an option and a parameter of {contract.name}, so nothing was "
                f"sent; {remedy}"
            )
    if positions is None:
        return options, tuple(options)
    return options, ()


class Caller(Handle):
    """Makes calls with a fixed set of options, such as a timeout.

    Don't instantiate this class; use `Node.with_options`. A caller is immutable and reusable.

    Example:
        >>> jobs = microos.Service("jobs")
        >>> @jobs.rpc
        ... async def describe(name: str, *, timeout: int = 60) -> str:
        ...     return f"{name} may run for {timeout} s"
        >>> await node.with_options(timeout=2.0).call(describe, "backup", timeout=3600)
        'backup may run for 3600 s'
    """

    def __init__(self, start: Callable[..., Any], options: CallOptions) -> None:
        self._start = start
        self._options = options

    @overload
    def call[**P, R](
        self,
        callee: Callable[P, Coroutine[Any, Any, R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def call[**P, R](  # type: ignore[overload-overlap]
        self,
        callee: Callable[P, AsyncIterator[R] | Iterator[R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Stream[R]: ...
    @overload
    def call[**P, R](
        self, callee: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @any_thread
    @awaited
    def call(self, callee: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Call an endpoint and return its result. Errors and cancellation are as for `Node.call`.

        Args:
            callee: A handler declared with `Service.rpc`, or a stub from `microos.remote`.
            arguments: The handler's positional arguments.
            keywords: The handler's keyword arguments. None of them is treated as an option.
        """
        return self._start(contract_of(callee), arguments, keywords, self._options, ())


def _call_stub(stub: object, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    """Call a stub through the current node, passing every keyword on to the handler."""
    node = current_node()
    if keywords:
        # `Node.call` would take a keyword such as `timeout` for an option, but a `Caller` doesn't.
        return node.with_options().call(stub, *arguments, **keywords)
    return node.call(stub, *arguments)


class _RemoteBase:
    def __init__(self, contract: TypedContract) -> None:
        self.name: str = contract.name
        """The endpoint name, as `service.function`."""
        setattr(self, DECLARATION, contract)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"


class Remote[R](_RemoteBase):
    """A client stub for an endpoint that returns a single result.

    Don't instantiate this class; use `remote` with `returns=`. You can pass a stub to `Node.call`,
    or call it directly to use the current node. Stubs are immutable.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def count(item: str) -> int:
        ...     return 5
        >>> count_stock = microos.remote("stock.count", returns=int)
        >>> await node.call(count_stock, "book")
        5
    """

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Coroutine[Any, Any, R]:
        """Call the endpoint through the current node, and return an awaitable for the result.

        Errors and cancellation behave as for `Node.call`.

        Args:
            arguments: The handler's positional arguments.
            keywords: The handler's keyword arguments.

        Raises:
            RuntimeError: If there is no current node.
        """
        call: Coroutine[Any, Any, R] = _call_stub(self, arguments, keywords)
        return call


class RemoteStream[T](_RemoteBase):
    """A client stub for a server-streaming endpoint.

    Don't instantiate this class; use `remote` with `yields=`. You can pass a stub to `Node.call`,
    or call it directly to use the current node. Stubs are immutable.

    Example:
        >>> from collections.abc import AsyncIterator
        >>> sales = microos.Service("sales")
        >>> @sales.rpc
        ... async def export(month: str) -> AsyncIterator[int]:
        ...     yield 995
        ...     yield 1200
        >>> export_sales = microos.remote("sales.export", yields=int)
        >>> [cents async for cents in node.call(export_sales, "2026-12")]
        [995, 1200]
    """

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Stream[T]:
        """Call the endpoint through the current node, and return a `Stream` of its results.

        Args:
            arguments: The handler's positional arguments.
            keywords: The handler's keyword arguments.

        Raises:
            RuntimeError: If there is no current node.
        """
        stream: Stream[T] = _call_stub(self, arguments, keywords)
        return stream


class RemoteDecorator(msgspec.Struct, frozen=True):
    """The decorator that `remote` returns when it isn't given a result type."""

    name: str
    idempotent: bool | None
    timeout: float | None
    raises: Sequence[type[MicroosError]]
    task: bool | None

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        """Return a stub for the endpoint whose signature `function` describes."""
        service, _, endpoint = self.name.rpartition(".")
        declaration = Endpoint(
            service,
            function,
            function=endpoint,
            idempotent=self.idempotent,
            timeout=self.timeout,
            raises=self.raises,
        )
        declaration.stands_for_task = self.task

        @wraps(function)
        def call(*arguments: Any, **keywords: Any) -> Any:
            return _call_stub(call, arguments, keywords)

        setattr(call, DECLARATION, declaration)
        return call  # type: ignore[return-value]


@overload
def remote[F: Callable[..., Any]](
    name: str,
    *,
    idempotent: bool | None = ...,
    timeout: float | None = ...,
    raises: Sequence[type[MicroosError]] = ...,
    task: bool | None = ...,
) -> Callable[[F], F]: ...
@overload
def remote[T](
    name: str,
    *,
    yields: type[T],
    idempotent: bool | None = ...,
    timeout: float | None = ...,
    raises: Sequence[type[MicroosError]] = ...,
    task: bool | None = ...,
) -> RemoteStream[T]: ...
@overload
def remote[R](
    name: str,
    *,
    returns: type[R],
    idempotent: bool | None = ...,
    timeout: float | None = ...,
    raises: Sequence[type[MicroosError]] = ...,
    task: bool | None = ...,
) -> Remote[R]: ...
@overload
def remote(
    name: str,
    *,
    returns: None,
    idempotent: bool | None = ...,
    timeout: float | None = ...,
    raises: Sequence[type[MicroosError]] = ...,
    task: bool | None = ...,
) -> Remote[None]: ...
@overload
def remote(
    name: str,
    *,
    returns: Any,
    idempotent: bool | None = ...,
    timeout: float | None = ...,
    raises: Sequence[type[MicroosError]] = ...,
    task: bool | None = ...,
) -> Remote[Any]: ...
def remote(
    name: str,
    *,
    returns: Any = UNSET,
    yields: Any = UNSET,
    idempotent: bool | None = None,
    timeout: float | None = None,
    raises: Sequence[type[MicroosError]] = (),
    task: bool | None = None,
) -> Any:
    """Declare a client stub for an endpoint, so that you can call it without importing its handler.

    Apply this decorator to a function whose annotations describe the endpoint. The function's body
    is never executed. Alternatively, pass `returns` or `yields` to declare only the result type, in
    which case type checkers accept any arguments.

    Args:
        name: The endpoint name, as `"service.function"`.
        returns: The result type. A union such as `Receipt | None` is validated at run time, but
            mypy can't infer it and treats the result as `Any`.
        yields: The item type of a server-streaming endpoint. Use this instead of `returns`.
        idempotent: Pass False to never repeat a call that may have run. By default, the instance
            that receives the call decides, and True can't overrule it.
        timeout: The default timeout for calls, in seconds. Defaults to the endpoint's own.
        raises: The classes to raise for the endpoint's errors of the same names. By default, any
            class of that name in this process catches an error.
        task: True if the stub may only be enqueued, and False if it may only be called. By default,
            both are allowed.

    Returns:
        A `Remote` if you pass `returns`, a `RemoteStream` if you pass `yields`, and otherwise a
        decorator.

    Raises:
        ValueError: If the name is invalid or the timeout isn't positive.
        TypeError: If a type isn't supported, or you pass both `returns` and `yields`.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def count(item: str) -> int:
        ...     return 5
        >>> @microos.remote("stock.count")
        ... async def count_stock(item: str) -> int:
        ...     raise NotImplementedError
        >>> await node.call(count_stock, "book")
        5
    """
    if returns is UNSET and yields is UNSET:
        return RemoteDecorator(name, idempotent, timeout, raises, task)
    if returns is not UNSET and yields is not UNSET:
        raise TypeError(
            f"{name}: specify either returns=TYPE or, for a streaming endpoint, yields=TYPE"
        )

    # Exactly one of the two was given.
    is_stream = yields is not UNSET
    result_type = yields if is_stream else returns
    if types.is_stream(result_type):
        raise TypeError(f"{name}: specify the stream's item type, such as yields=int")
    contract = TypedContract(
        name, result_type, yields=is_stream, idempotent=idempotent, timeout=timeout, raises=raises
    )
    contract.stands_for_task = task
    return RemoteStream(contract) if is_stream else Remote(contract)


class CrossingTaskError(TypeError):
    """A cluster was named for a task. Every attempt would do the same, so this ends a saga."""

    def __str__(self) -> str:
        return (
            f"cannot run {self.args[0]} as a task in a named cluster: tasks don't cross between "
            "clusters; call an endpoint from a task of your own"
        )


def in_cluster[F: Callable[..., Any]](cluster: str, callee: F) -> F:
    """Return a stub whose calls go to one cluster, as if each of them had the option `cluster`.

    Use it where there is no place for that option: to call a generated client's function directly,
    or as the function of a saga's step. `Node.call` takes it too.

    Args:
        cluster: The name of a peering, or this cluster's own label to rule out a failover.
        callee: A stub from `microos.remote`, or a handler declared with `Service.rpc`.

    Raises:
        TypeError: If `callee` is neither. Tasks don't cross between clusters.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def count(item: str) -> int:
        ...     return 5
        >>> count_here = microos.service.in_cluster(node.cluster, count)
        >>> await node.call(count_here, "book")
        5
    """
    require_str("cluster", cluster)
    declared = getattr(callee, DECLARATION, None)
    if isinstance(declared, TypedContract):
        is_declared_task = isinstance(declared, Endpoint) and declared.is_task
        if is_declared_task or declared.stands_for_task:
            raise CrossingTaskError(declared.name)
    contract = copy(contract_of(callee))
    contract.cluster = cluster
    contract.stands_for_task = False

    def call(*arguments: Any, **keywords: Any) -> Any:
        return _call_stub(call, arguments, keywords)

    setattr(call, DECLARATION, contract)
    return call  # type: ignore[return-value]


def contract_of(callee: object) -> TypedContract:
    """Return the `TypedContract` of a client stub or a declared handler.

    Raises:
        TypeError: If `callee` is neither a stub nor a handler that receives calls.
    """
    declared = getattr(callee, DECLARATION, None)
    if isinstance(declared, Endpoint) and declared.is_subscriber:
        raise TypeError(f"cannot call {declared.name}: {declared.usage}")
    if isinstance(declared, TypedContract):
        if declared.stands_for_task:
            raise TypeError(
                f"cannot call {declared.name}: it is a task; use node.tasks.enqueue(...)"
            )
        return declared
    if isinstance(callee, RemoteDecorator):
        raise TypeError(
            f'cannot call {callee.name}: microos.remote("{callee.name}") has no return type; '
            "specify one with returns=..., or use the stub as a function decorator"
        )
    reject_coroutine(callee, "call")
    raise TypeError(
        f"cannot call {callee!r}: expected a client stub or a declared handler; pass "
        'microos.remote("service.function", returns=...), or decorate it with @service.rpc'
    )


def reject_coroutine(given: object, method: str) -> None:
    """Raise `TypeError` if the application wrote `method(f(x))` instead of `method(f, x)`."""
    if isinstance(given, CoroutineType):
        given.close()  # The error makes Python's "never awaited" warning redundant.
        raise TypeError(
            f"{method} needs a function, not a coroutine; pass the arguments separately, as in "
            f"{method}({given.__name__}, ...)"
        )
