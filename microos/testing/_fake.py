"""Stands in for a service of another code base, with the declarations in its generated client."""

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from types import ModuleType
from typing import Any, get_args

from microos._base.failures.exceptions import is_microos_module
from microos._base.python.signatures import signature_of
from microos._base.values import codec_of, hints_of
from microos._contracts.source import PROVIDER_DEFAULT
from microos._endpoints.endpoint import Endpoint
from microos._endpoints.remote import DECLARATION
from microos._endpoints.types import is_async, is_stream
from microos.errors import MicroosError
from microos.router._calls.error_classes import declared_fields
from microos.service._service import Service


def fake(client: ModuleType, /, **functions: Callable[..., Any]) -> Service:
    """Return a service that replaces the provider of a generated client in a test.

    The contract applies to the fake as it does to the provider. Its types validate the arguments,
    results and events, whatever annotations your functions have, and its options apply, apart from
    limits on rate and concurrency. A call fails with `RemoteError` if your function returns another
    type, or raises an application error that the endpoint doesn't declare.

    Args:
        client: A module that `microos generate` wrote.
        functions: A function for each endpoint or task that the test needs, under the name of its
            stub. It takes the stub's parameters, and can be `def`, `async def` or a lambda. Where
            the stub has `PROVIDER_DEFAULT`, it gets its own default, or else None.

    Returns:
        A `Service` to pass to `nodes`, `cluster` or `open`.

    Raises:
        TypeError: If `client` isn't a generated client, or a function doesn't match the contract.

    Example:
        >>> def payment_that_accepts_any_card():
        ...     import payment_client as payment
        ...     return microos.testing.fake(
        ...         payment, charge=lambda order_id, cents: payment.Receipt(id="r-1", cents=cents)
        ...     )
    """
    declared = getattr(client, "__microos_contract__", None)
    if declared is None:
        raise TypeError(f"expected a module that `microos generate` wrote, got {client!r}")
    service = Service(declared["service"])
    for topic, value_type in declared["events"].items():
        service.publishes(topic, value_type)

    offered = declared["endpoints"] | declared["tasks"]
    for name, function in functions.items():
        if name not in offered:
            raise TypeError(
                f"the contract of {service.name} has no endpoint or task {name!r}; choose from "
                f"{', '.join(offered)}, or generate the client again"
            )
        stub: Endpoint = getattr(getattr(client, name), DECLARATION)
        options = offered[name] | {"raises": stub.raises}
        if "timeout" in options:
            options["timeout"] = float(options["timeout"])  # It may be "inf".
        handler = _handler(stub, function)
        if name in declared["tasks"]:
            service.task(executor="thread", **options)(handler)
        else:
            service.rpc(**options)(handler)
    return service


def _handler(stub: Endpoint, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that has the stub's name and types, and calls `function`."""
    signature = _checked_signature(stub, function)

    def call(positional: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        bound = signature.bind(*positional, **keywords)
        bound.apply_defaults()
        return function(**bound.arguments)

    # `Service` goes by a handler's kind, so there is one for each: sync or async, result or stream.
    def returns(*positional: Any, **keywords: Any) -> Any:
        with _only_declared_errors(stub):
            return call(positional, keywords)

    async def returns_async(*positional: Any, **keywords: Any) -> Any:
        with _only_declared_errors(stub):
            return await call(positional, keywords)

    def yields(*positional: Any, **keywords: Any) -> Iterator[Any]:
        with _only_declared_errors(stub):
            yield from call(positional, keywords)

    async def yields_async(*positional: Any, **keywords: Any) -> AsyncIterator[Any]:
        with _only_declared_errors(stub):
            async with aclosing(call(positional, keywords)) as items:
                async for item in items:
                    yield item

    handler: Any
    hints = hints_of(stub.handler)
    if is_async(function):
        handler = yields_async if stub.yields else returns_async
    else:
        handler = yields if stub.yields else returns
        hints = {name: _as_blocking(hint) for name, hint in hints.items()}
    handler.__name__ = stub.function
    handler.__signature__ = signature
    handler.__annotations__ = hints
    return handler  # type: ignore[no-any-return]


def _checked_signature(stub: Endpoint, function: Callable[..., Any]) -> inspect.Signature:
    """Return the stub's signature, with the function's defaults where the contract has none."""
    expected = signature_of(stub.handler)
    actual = signature_of(function)
    try:
        actual.bind(**dict.fromkeys(expected.parameters))
    except TypeError as error:
        names = ", ".join(expected.parameters)
        raise TypeError(f"the fake of {stub.name} must take ({names}), but {error}") from None
    if is_async(function) and inspect.isasyncgenfunction(function) != stub.yields:
        verb = "yield its items" if stub.yields else "return its result"
        raise TypeError(f"the fake of {stub.name} must {verb}")

    own = actual.parameters.values()
    own_defaults = {each.name: each.default for each in own if each.default is not each.empty}
    parameters = []
    for name, parameter in expected.parameters.items():
        if parameter.default == PROVIDER_DEFAULT:
            parameter = parameter.replace(default=own_defaults.get(name))
        parameters.append(parameter)
    return expected.replace(parameters=parameters)


def _as_blocking(hint: Any) -> Any:
    return Iterator[get_args(hint)[0]] if is_stream(hint) else hint  # type: ignore[misc]


@contextmanager
def _only_declared_errors(stub: Endpoint) -> Iterator[None]:
    """Raise `TypeError` for an application error that the contract doesn't declare."""
    try:
        yield
    except MicroosError as error:
        if is_microos_module(type(error).__module__):
            raise
        if isinstance(error, stub.raises):
            for name, hint in declared_fields(type(error)).items():
                where = f"the fake of {stub.name}: {error.error_name}.{name}"
                codec_of(hint, where).encode(getattr(error, name), where)  # Checks its type.
            raise
        raise TypeError(
            f"the fake of {stub.name} raised {type(error).__name__}, which the contract doesn't "
            "declare for it"
        ) from None
