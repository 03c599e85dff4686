"""Validates a handler's type hints, which are its contract, and derives its schema from them.

    async def place(order: Order, count: int = 1, *, gift: bool = False) -> Receipt

    arguments    [{"id": ...}, 2], {"gift": true}  MessagePack; defaults may be omitted
    result       {"order_id": ...}                 MessagePack
    streams      AsyncIterator[Order]              as a parameter, or as the result of a generator
    schema       {"arguments": {array}, "keywords": {object}, "returns": ..., "$defs": ...}   JSON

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
    Sequence,
)
from types import FunctionType
from typing import Annotated, Any, NamedTuple, get_args, get_origin

import msgspec

from microos._base import limits
from microos._values import UNTYPED, codec_of, hints_of, json_schemas

Handler = Callable[..., Any]
ASYNC_STREAMS = (AsyncGenerator, AsyncIterable, AsyncIterator)
"""The annotations that denote a stream in an `async def` function."""
SYNC_STREAMS = (Generator, Iterator)
"""The annotations that denote a stream in a `def` function."""
VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
OMITTED: Any = object()
"""What a `binder` returns for a parameter that was left at its default."""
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
    is_positional_only: bool = False
    is_keyword_only: bool = False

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


def signature(name: str, handler: Handler, *, needs_hints: bool = True) -> HandlerSignature:
    """Inspect and validate a handler's signature.

    Args:
        name: The endpoint name, for error messages.
        needs_hints: Whether a missing annotation is an error, instead of meaning `Any`.

    Raises:
        TypeError: If `handler` isn't a function, or a parameter is unannotated or variadic.
    """
    yields = inspect.isasyncgenfunction(handler) or inspect.isgeneratorfunction(handler)
    if inspect.ismethod(handler):
        raise TypeError(METHOD_ERROR.format(name))
    if not inspect.isfunction(handler):
        raise TypeError(f"{name}: a handler must be a function, got {handler!r}")
    try:
        hints = dict(hints_of(handler))
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise TypeError(
            f"{name}: the type hints cannot be resolved: {error}; "
            "define the types at module level, above the handler"
        ) from error
    parameters = inspect.signature(handler).parameters.values()
    for parameter in parameters:
        if parameter.kind in VARIADIC:
            raise TypeError(
                f"{name}: parameter `{parameter}` is variadic; declare each parameter by name, or "
                "accept a list or a dict"
            )
    for hinted in (*(parameter.name for parameter in parameters), "return"):
        if hinted == "self" and hinted not in hints:
            raise TypeError(METHOD_ERROR.format(name))
        if hinted not in hints and needs_hints:
            raise TypeError(f"{name}: `{hinted}` is missing a type annotation")
        hints.setdefault(hinted, Any)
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
    field: Any = None
    if type(default).__name__ == "FieldInfo":
        field = default
        kind = Annotated[kind, *field.metadata] if field.metadata else kind
        default = (
            msgspec.NODEFAULT
            if field.is_required()
            else field.get_default(call_default_factory=True)
        )
    elif is_stream and default is not msgspec.NODEFAULT:
        raise TypeError(f"{name}: stream parameter `{parameter.name}` cannot have a default value")
    return HandlerParameter(
        parameter.name,
        kind,
        default,
        is_stream,
        field,
        is_positional_only=parameter.kind is parameter.POSITIONAL_ONLY,
        is_keyword_only=parameter.kind is parameter.KEYWORD_ONLY,
    )


def binder(
    name: str, parameters: Sequence[HandlerParameter], *, is_strict: bool
) -> Callable[..., tuple[Any, ...]]:
    """Return a function that has these parameters and returns its arguments in their order.

    As in `dataclasses`, the function is compiled from source, so that the interpreter itself binds
    the arguments and words the errors. The source contains nothing but the parameter names.

    Args:
        is_strict: Whether positional-only parameters reject keywords. Only callers enforce this,
            because a JSON object has no other way to pass them.
    """
    positional = [each for each in parameters if not each.is_keyword_only]
    keyword_only = parameters[len(positional) :]
    words = [each.name for each in parameters]
    if keyword_only:
        words.insert(len(positional), "*")
    if is_strict and (count := sum(each.is_positional_only for each in positional)):
        words.insert(count, "/")
    values = "".join(f"{each.name}, " for each in parameters)
    bind: FunctionType = eval(f"lambda {', '.join(words)}: ({values})", {})
    bind.__qualname__ = name
    bind.__defaults__ = (OMITTED,) * (len(positional) - required_count(positional))
    bind.__kwdefaults__ = {each.name: OMITTED for each in keyword_only if not each.required}
    return bind


def required_count(positional: Sequence[HandlerParameter]) -> int:
    """Return the smallest number of positional arguments that covers every required parameter."""
    return max((number for number, each in enumerate(positional, 1) if each.required), default=0)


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

    `arguments` describes the parameters that can be passed by position, and `keywords`, if present,
    the keyword-only ones. Each parameter's name is the `title` of its schema.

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
    items, keywords, takes = [], {}, {}
    for parameter, item in zip(signature.parameters, item_schemas, strict=True):
        item["title"] = parameter.name
        if parameter.is_stream:
            takes = {"takes": item}
            continue
        if parameter.is_keyword_only:
            keywords[parameter.name] = item
        else:
            items.append(item)
        if not parameter.required and not (parameter.field and parameter.field.default_factory):
            try:
                item["default"] = msgspec.Raw(UNTYPED.render(parameter.default, ""))
            except TypeError as error:
                raise TypeError(
                    f"{name}: the default value of `{parameter.name}` is not JSON serializable: "
                    f"{error}; use a JSON-compatible value or None"
                ) from error
    values = [each for each in signature.parameters if not each.is_stream]
    arguments = {
        "type": "array",
        "prefixItems": items,
        "minItems": required_count(values[: len(items)]),
        "maxItems": len(items),
    }
    if keywords:
        required = sorted(each.name for each in values[len(items) :] if each.required)
        takes["keywords"] = {"type": "object", "properties": keywords, "required": required}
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
