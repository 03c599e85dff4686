"""Validates a handler's type hints, which are its contract, and derives its schema from them.

    async def place(order: Order, count: int = 1) -> Receipt

    parameters   order: Order, count: int = 1      positional and annotated
    arguments    [{"id": ..., "total": ...}, 2]    a MessagePack array; defaults may be omitted
    result       {"order_id": ...}                 MessagePack
    streams      AsyncIterator[Order]              as a parameter, or as the result of a generator
    schema       {"arguments": {array of Order, integer}, "returns": ..., "$defs": ...}   JSON

Every parameter and the return value must be annotated with a type that `microos._values` supports.
"""

from __future__ import annotations

import inspect
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Generator,
    Iterator,
)
from typing import Annotated, Any, NamedTuple, get_args, get_origin

import msgspec

from microos._base import limits
from microos._values import UNTYPED, codec_of, hints_of, json_schemas

Handler = Callable[..., Any]
ASYNC_STREAMS = (AsyncGenerator, AsyncIterable, AsyncIterator)
"""The annotations that denote a stream in an `async def` function."""
SYNC_STREAMS = (Generator, Iterator)
"""The annotations that denote a stream in a `def` function."""
POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_json = msgspec.json.Encoder(order="deterministic")


METHOD_ERROR = (
    "{}: a method cannot be a handler; wrap it in a plain function, such as a closure defined "
    "where the service is created"
)


class HandlerParameter(msgspec.Struct, frozen=True):
    """One parameter of a handler."""

    name: str
    kind: Any
    """The parameter's type, or its item type if it is a stream."""

    default: Any = msgspec.NODEFAULT
    is_stream: bool = False
    field: Any = None
    """pydantic's `FieldInfo`, if the parameter is declared as `limit: int = Field(10, gt=0)`."""

    def new_default(self) -> Any:
        return self.field.get_default(call_default_factory=True) if self.field else self.default

    @property
    def required(self) -> bool:
        return self.default is msgspec.NODEFAULT


class HandlerSignature(NamedTuple):
    """A handler's parameter and result types."""

    parameters: tuple[HandlerParameter, ...]
    returns: Any
    """The result type, or the item type if the handler yields."""
    yields: bool


def is_async(function: Callable[..., Any]) -> bool:
    """Return whether a function is a coroutine function or an async generator function."""
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def signature(name: str, handler: Handler) -> HandlerSignature:
    """Inspect and validate a handler's signature.

    Args:
        name: The endpoint name, for error messages.

    Raises:
        TypeError: If `handler` isn't a function, or a parameter is unannotated or not positional.
    """
    yields = inspect.isasyncgenfunction(handler) or inspect.isgeneratorfunction(handler)
    if inspect.ismethod(handler):
        raise TypeError(METHOD_ERROR.format(name))
    if not inspect.isfunction(handler):
        raise TypeError(f"{name}: a handler must be a function, got {handler!r}")
    try:
        hints = hints_of(handler)
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise TypeError(
            f"{name}: the type hints cannot be resolved: {error}; "
            "define the types at module level, above the handler"
        ) from error
    parameters = inspect.signature(handler).parameters.values()
    for parameter in parameters:
        if parameter.kind not in POSITIONAL:
            raise TypeError(
                f"{name}: parameter `{parameter}` is not positional; handlers support only "
                "positional parameters, so use a dataclass for named options"
            )
    for hinted in (*(parameter.name for parameter in parameters), "return"):
        if hinted == "self" and hinted not in hints:
            raise TypeError(METHOD_ERROR.format(name))
        if hinted not in hints:
            raise TypeError(f"{name}: `{hinted}` is missing a type annotation")
    of_async = is_async(handler)
    returns, returns_stream = _item_type(name, "return", hints["return"], of_async)
    if yields and not returns_stream:
        raise TypeError(
            f"{name}: the handler is a generator, but its return annotation is {hints['return']}; "
            f"declare `-> {_stream_name(of_async)}`"
        )
    if returns_stream and not yields:
        raise TypeError(
            f"{name}: the handler is annotated as returning {hints['return']}, but is not a "
            "generator; yield the items, or return a list instead"
        )
    described = [
        _parameter(name, parameter, hints[parameter.name], of_async) for parameter in parameters
    ]
    if sum(parameter.is_stream for parameter in described) > 1:
        raise TypeError(
            f"{name}: a handler cannot have more than one stream parameter; use a single stream "
            "whose item type is a union"
        )
    return HandlerSignature(tuple(described), returns, yields)


def _parameter(
    name: str, parameter: inspect.Parameter, hint: Any, of_async: bool
) -> HandlerParameter:
    kind, is_stream = _item_type(name, parameter.name, hint, of_async)
    default = msgspec.NODEFAULT if parameter.default is parameter.empty else parameter.default
    if type(default).__name__ == "FieldInfo":
        field: Any = default
        kind = Annotated[kind, *field.metadata] if field.metadata else kind
        default = (
            msgspec.NODEFAULT
            if field.is_required()
            else field.get_default(call_default_factory=True)
        )
        return HandlerParameter(parameter.name, kind, default, is_stream, field)
    if is_stream and default is not msgspec.NODEFAULT:
        raise TypeError(f"{name}: stream parameter `{parameter.name}` cannot have a default value")
    return HandlerParameter(parameter.name, kind, default, is_stream)


def _item_type(name: str, hinted: str, hint: Any, of_async: bool) -> tuple[Any, bool]:
    """Return `(item type, True)` if `hint` denotes a stream, and otherwise `(hint, False)`.

    Args:
        of_async: Whether the handler is an `async def` function.
    """
    origin = get_origin(hint) or hint
    if origin not in (*ASYNC_STREAMS, *SYNC_STREAMS):
        return hint, False
    if (origin in ASYNC_STREAMS) != of_async:
        kind = "an `async def`" if of_async else "a `def`"
        raise TypeError(
            f"{name}: `{hinted}` is annotated as {hint}, but the handler is {kind} function; use "
            f"{_stream_name(of_async)}"
        )
    items = get_args(hint)
    if not items:
        raise TypeError(
            f"{name}: `{hinted}` does not specify an item type; use {_stream_name(of_async)}"
        )
    return items[0], True


def _stream_name(of_async: bool) -> str:
    return "AsyncIterator[T]" if of_async else "Iterator[T]"


def is_stream(kind: Any) -> bool:
    """Return whether an annotation denotes a stream."""
    return (get_origin(kind) or kind) in (*ASYNC_STREAMS, *SYNC_STREAMS)


def schema(name: str, signature: HandlerSignature, handler: Handler, *, idempotent: bool) -> bytes:
    """Return the JSON Schemas of an endpoint's arguments and result, with shared definitions.

    A stream is described by the schema of its items. This schema appears under `takes` for an input
    stream, and under `yields` (instead of `returns`) for an output stream. The encoding is
    deterministic, so equal types produce equal bytes. The handler's docstring, if it has one,
    becomes the `description`, and an idempotent endpoint has `"idempotent": true`.

    Raises:
        TypeError: If a type isn't supported, or a default can't be represented in JSON.
    """
    item_schemas, definitions = json_schemas(
        [codec_of(each.kind, name) for each in signature.parameters]
    )
    (result,), rendered = json_schemas([codec_of(signature.returns, name)], "serialization")
    definitions = rendered | definitions
    items, takes = [], {}
    for parameter, item in zip(signature.parameters, item_schemas, strict=True):
        item["title"] = parameter.name
        if parameter.is_stream:
            takes = {"takes": item}
            continue
        items.append(item)
        if not parameter.required and not (parameter.field and parameter.field.default_factory):
            try:
                item["default"] = msgspec.Raw(UNTYPED.render(parameter.default, ""))
            except TypeError as error:
                raise TypeError(
                    f"{name}: the default value of `{parameter.name}` is not JSON serializable: "
                    f"{error}; use a JSON-compatible value or None"
                ) from error
    arguments = {
        "type": "array",
        "prefixItems": items,
        "minItems": sum(p.required for p in signature.parameters if not p.is_stream),
        "maxItems": len(items),
    }
    returned = {"yields" if signature.yields else "returns": result}
    about: dict[str, Any] = {"idempotent": True} if idempotent else {}
    # Any other callable, such as a `partial`, would inherit the docstring of its class.
    if inspect.isroutine(handler) and (text := inspect.cleandoc(handler.__doc__ or "")):
        text = text.encode(errors="backslashreplace").decode()
        is_long = len(text) > limits.DESCRIPTION_LENGTH
        about["description"] = text[: limits.DESCRIPTION_LENGTH - 1] + "…" if is_long else text
    return _json.encode(
        {"title": name, **about, "arguments": arguments, **takes, **returned, "$defs": definitions}
    )
