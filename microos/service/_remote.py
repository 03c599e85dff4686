"""Declare an endpoint by name and type, to call it without importing its handler.

    @microos.remote("payments.charge", idempotent=True)
    async def charge(order_id: str, card: str, amount_cents: int) -> Receipt:
        raise NotImplementedError  # Never runs; type checkers want a body.

    receipt = await node.call(charge, "o-1", "4711", 995)
    receipt = await charge("o-1", "4711", 995)              by current_node()

The short form names only the result, so type checkers accept any arguments:

    charge = microos.remote("payments.charge", returns=Receipt)
    tail = microos.remote("logs.tail", yields=Line)

    async for line in node.call(tail, "orders"): ...
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Generic, TypeVar, overload

import msgspec
from msgspec import UNSET

from microos.service import _types as types
from microos.service._current import current_node
from microos.service._endpoint import Endpoint, TypedContract
from microos.service._stream import Stream

R = TypeVar("R")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

DECLARATION = "__microos_endpoint__"
"""The attribute under which a remote or a declared handler carries its contract."""


class _RemoteBase:
    def __init__(self, contract: TypedContract) -> None:
        self.name = contract.name
        """The endpoint, as `service.function`."""
        setattr(self, DECLARATION, contract)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"


class Remote(_RemoteBase, Generic[R]):
    """An endpoint declared by its caller. Immutable. Made by `remote`."""

    def __call__(self, *arguments: Any) -> Coroutine[Any, Any, R]:
        """Call the endpoint through the current node, as `node.call` does.

        Raises:
            RuntimeError: There is no current node.
        """
        call: Coroutine[Any, Any, R] = current_node().call(self, *arguments)
        return call


class RemoteStream(_RemoteBase, Generic[T]):
    """A streaming endpoint declared by its caller. Immutable. Made by `remote`."""

    def __call__(self, *arguments: Any) -> Stream[T]:
        """Call the endpoint through the current node; return the stream of its results.

        Raises:
            RuntimeError: There is no current node.
        """
        stream: Stream[T] = current_node().call(self, *arguments)
        return stream


class RemoteDecorator(msgspec.Struct, frozen=True):
    """What `remote` returns without a type: put it above a function."""

    name: str
    idempotent: bool
    timeout: float | None

    def __call__(self, function: F) -> F:
        """Return a function that calls the endpoint that `function` describes."""
        service, _, endpoint = self.name.rpartition(".")
        declaration = Endpoint(
            service, function, function=endpoint, idempotent=self.idempotent, timeout=self.timeout
        )

        @wraps(function)
        def call(*arguments: Any) -> Any:
            return current_node().call(call, *arguments)

        setattr(call, DECLARATION, declaration)
        return call  # type: ignore[return-value]


@overload
def remote(
    name: str, *, idempotent: bool = ..., timeout: float | None = ...
) -> Callable[[F], F]: ...
@overload
def remote(
    name: str, *, yields: type[T], idempotent: bool = ..., timeout: float | None = ...
) -> RemoteStream[T]: ...
@overload
def remote(
    name: str, *, returns: type[R], idempotent: bool = ..., timeout: float | None = ...
) -> Remote[R]: ...
@overload
def remote(
    name: str, *, returns: None, idempotent: bool = ..., timeout: float | None = ...
) -> Remote[None]: ...
@overload
def remote(
    name: str, *, returns: Any, idempotent: bool = ..., timeout: float | None = ...
) -> Remote[Any]: ...
def remote(
    name: str,
    *,
    returns: Any = UNSET,
    yields: Any = UNSET,
    idempotent: bool = False,
    timeout: float | None = None,
) -> Any:
    """Declare an endpoint that other nodes serve, to call it by name.

    Put it above a function whose type hints describe the endpoint; its body never runs. Or name the
    type of the result: then type checkers accept any arguments.

    Args:
        name: `service.function`.
        returns: Type of the result. A union such as `Receipt | None` is checked at run time,
            but mypy cannot infer it and takes the result for `Any`.
        yields: In place of `returns`: the endpoint returns a stream, and this is the type of its
            items.
        idempotent: A second call changes nothing, so a call may be retried and hedged.
        timeout: How long a call may take [s]; None: `settings.rpc.timeout`, or without end if it
            is a stream.

    Raises:
        ValueError: The name is invalid, or the timeout is not positive.
        TypeError: A type is not supported, or both `returns` and `yields` are given.
    """
    if returns is UNSET and yields is UNSET:
        return RemoteDecorator(name, idempotent, timeout)
    if returns is not UNSET and yields is not UNSET:
        raise TypeError(
            f"{name}: pass either returns=TYPE, or yields=TYPE if the endpoint returns a stream"
        )
    kind = returns if yields is UNSET else yields
    if types.is_stream(kind):
        raise TypeError(f"{name}: pass the type of the items of a stream: yields=int")
    is_stream = yields is not UNSET
    contract = TypedContract(name, kind, yields=is_stream, idempotent=idempotent, timeout=timeout)
    return RemoteStream(contract) if is_stream else Remote(contract)


def contract_of(callee: object) -> TypedContract:
    """Return the contract of a remote or of a declared handler.

    Raises:
        TypeError: `callee` is neither.
    """
    declared = getattr(callee, DECLARATION, None)
    if isinstance(declared, TypedContract):
        return declared
    if isinstance(callee, RemoteDecorator):
        raise TypeError(
            f'cannot call {callee.name}: microos.remote("{callee.name}") needs the type of the '
            "result as returns=..., or a function below it"
        )
    raise TypeError(
        f"cannot call {callee!r}: it is neither a remote nor a declared handler; "
        'pass microos.remote("service.function", returns=...), or put @service.rpc above it'
    )
