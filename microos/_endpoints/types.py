"""Validates a handler's type hints, which are its contract, and derives its schema from them.

    async def place(order: Order, count: int = 1, *, gift: bool = False) -> Receipt

    arguments    [{"id": ...}, 2], {"gift": true}  MessagePack; defaults may be omitted
    result       {"order_id": ...}                 MessagePack
    streams      AsyncIterator[Order]              as a parameter, or as the result of a generator
    schema       {"arguments": {array}, "keywords": {object}, "returns": ..., "$defs": ...}   JSON

Every parameter and the return value must be annotated with a type that `microos._base.values`
supports.

Threads: any. Nothing changes once an endpoint has been declared.
"""

import inspect
import math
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
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin

import msgspec

from microos._base import limits
from microos._base.failures.exceptions import is_microos_module
from microos._base.python.new_types import Sentinel
from microos._base.python.signatures import signature_of
from microos._base.values import UNTYPED, codec_of, hints_of
from microos._base.values.schemas import SharedDefinitions, in_stable_order, is_finite
from microos.errors import MicroosError
from microos.router._calls.error_classes import declared_fields, error_name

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


def require_awaited(name: str, value: object) -> None:
    """Raise `TypeError` if the function `name` has returned a coroutine, whose work is left undone.

    This can't be checked when the function is declared, because a `def` wrapper around an
    `async def` function may well run it, as with `asyncio.run`.
    """
    if inspect.iscoroutine(value):
        value.close()  # The error makes Python's "never awaited" warning redundant.
        raise TypeError(
            f"{name} returned the coroutine {value.__qualname__}() without running it; add the "
            "missing `await`, or if the function has a decorator, make its wrapper `async def`"
        )


def signature(name: str, handler: Handler, *, needs_hints: bool = True) -> HandlerSignature:
    """Inspect and validate a handler's signature.

    Args:
        name: The endpoint name, for error messages.
        needs_hints: Whether a missing annotation is an error, instead of meaning `Any`.

    Raises:
        TypeError: If `handler` isn't a function, or a parameter is unannotated or variadic.
    """
    if inspect.ismethod(handler):
        raise TypeError(METHOD_ERROR.format(name))
    if not inspect.isfunction(handler):
        raise TypeError(f"{name}: a handler must be a function, got {handler!r}")

    given_hints = _resolve_hints(name, handler)
    parameters = list(signature_of(handler).parameters.values())
    for parameter in parameters:
        if parameter.kind in VARIADIC:
            raise TypeError(
                f"{name}: parameter `{parameter}` is variadic; declare each parameter by name, or "
                "accept a list or a dict"
            )

    hints = _complete_hints(name, given_hints, parameters, needs_hints=needs_hints)
    returns, yields = _result_type(name, handler, hints["return"])
    described = tuple(
        _parameter(name, parameter, hints[parameter.name], is_async(handler))
        for parameter in parameters
    )

    streams = [parameter for parameter in described if parameter.is_stream]
    if len(streams) > 1:
        raise TypeError(
            f"{name}: a handler cannot have more than one stream parameter; use a single stream "
            "whose item type is a union"
        )
    return HandlerSignature(described, returns, yields)


def _resolve_hints(name: str, handler: Handler) -> dict[str, Any]:
    try:
        return dict(hints_of(handler))
    except (NameError, AttributeError, SyntaxError, TypeError, ImportError) as error:
        raise TypeError(
            f"{name}: the type hints cannot be resolved: {error}; "
            "define the types at module level, above the handler"
        ) from error


def _complete_hints(
    name: str, given: dict[str, Any], parameters: Sequence[inspect.Parameter], *, needs_hints: bool
) -> dict[str, Any]:
    """Return a type for every parameter and for `return`. See `signature` for the arguments."""
    hints: dict[str, Any] = {}
    for hinted in [parameter.name for parameter in parameters] + ["return"]:
        if hinted in given:
            hints[hinted] = given[hinted]
        elif hinted == "self":  # In the body of its class, a method is still a plain function.
            raise TypeError(METHOD_ERROR.format(name))
        elif needs_hints:
            raise TypeError(f"{name}: `{hinted}` is missing a type annotation")
        else:
            hints[hinted] = Any
    return hints


def _result_type(name: str, handler: Handler, hint: Any) -> tuple[Any, bool]:
    """Like `_item_type`, but check that exactly the generators are annotated as streams."""
    is_generator = inspect.isasyncgenfunction(handler) or inspect.isgeneratorfunction(handler)
    returns, returns_stream = _item_type(name, "return", hint, is_async(handler))
    if is_generator and not returns_stream:
        raise TypeError(
            f"{name}: the handler is a generator, but its return annotation is {hint}; "
            f"declare `-> {_stream_name(is_async(handler))}`"
        )
    if returns_stream and not is_generator:
        raise TypeError(
            f"{name}: the handler is annotated as returning {hint}, but is not a "
            "generator; yield the items, or return a list instead"
        )
    return returns, returns_stream


def _parameter(
    name: str, parameter: inspect.Parameter, hint: Any, is_async_def: bool
) -> HandlerParameter:
    """Describe one parameter of the endpoint `name`, given its resolved annotation."""
    value_type, is_stream = _item_type(name, parameter.name, hint, is_async_def)

    field: Any = None
    default: Any
    if parameter.default is parameter.empty:
        default = msgspec.NODEFAULT
    elif _is_pydantic_field(parameter.default):
        # In `limit: int = Field(10, gt=0)`, the field holds both constraints and the real default.
        field = parameter.default
        if field.metadata:
            value_type = Annotated[value_type, *field.metadata]
        if field.is_required():
            default = msgspec.NODEFAULT
        else:
            default = field.get_default(call_default_factory=True)
    else:
        default = parameter.default
        if is_stream and default is not msgspec.NODEFAULT:
            raise TypeError(
                f"{name}: stream parameter `{parameter.name}` cannot have a default value"
            )

    # In `limit: int | MISSING = MISSING`, the sentinel means that the caller has sent nothing.
    if type(default) is Sentinel and get_origin(value_type) is Union:
        members = tuple(each for each in get_args(value_type) if each is not default)
        value_type = Union[members]  # noqa: UP007 - the members aren't known statically

    return HandlerParameter(
        name=parameter.name,
        kind=value_type,
        default=default,
        is_stream=is_stream,
        field=field,
        is_positional_only=parameter.kind is parameter.POSITIONAL_ONLY,
        is_keyword_only=parameter.kind is parameter.KEYWORD_ONLY,
    )


def _is_pydantic_field(value: object) -> bool:
    return type(value).__name__ == "FieldInfo"  # Going by the name saves importing pydantic.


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
    keyword_only = [each for each in parameters if each.is_keyword_only]

    # For `def f(a, /, b=1, *, c)`, the source is `lambda a, /, b, *, c: (a, b, c, )`.
    header = [each.name for each in positional if each.is_positional_only]
    if header and is_strict:
        header.append("/")
    header += [each.name for each in positional if not each.is_positional_only]
    if keyword_only:
        header.append("*")
    header += [each.name for each in keyword_only]
    values = "".join(f"{each.name}, " for each in parameters)
    bind: FunctionType = eval(f"lambda {', '.join(header)}: ({values})", {})

    bind.__qualname__ = name  # The interpreter's errors then name the endpoint.
    # Optional parameters default to `OMITTED`, so that the result shows which ones were left out.
    bind.__defaults__ = (OMITTED,) * (len(positional) - required_count(positional))
    bind.__kwdefaults__ = {each.name: OMITTED for each in keyword_only if not each.required}
    return bind


def required_count(positional: Sequence[HandlerParameter]) -> int:
    """Return the smallest number of positional arguments that covers every required parameter."""
    return max((number for number, each in enumerate(positional, 1) if each.required), default=0)


def _item_type(name: str, hinted: str, hint: Any, is_async_def: bool) -> tuple[Any, bool]:
    """Return `(item type, True)` if `hint` denotes a stream, and otherwise `(hint, False)`.

    Args:
        is_async_def: Whether the handler is an `async def` function.
    """
    origin = get_origin(hint) or hint
    if origin not in (*ASYNC_STREAMS, *SYNC_STREAMS):
        return hint, False
    if (origin in ASYNC_STREAMS) != is_async_def:
        kind = "an `async def`" if is_async_def else "a `def`"
        raise TypeError(
            f"{name}: `{hinted}` is annotated as {hint}, but the handler is {kind} function; use "
            f"{_stream_name(is_async_def)}"
        )
    items = get_args(hint)
    if not items:
        raise TypeError(
            f"{name}: `{hinted}` does not specify an item type; use {_stream_name(is_async_def)}"
        )
    return items[0], True


def _stream_name(is_async_def: bool) -> str:
    return "AsyncIterator[T]" if is_async_def else "Iterator[T]"


def is_stream(kind: Any) -> bool:
    """Return whether an annotation denotes a stream."""
    return (get_origin(kind) or kind) in (*ASYNC_STREAMS, *SYNC_STREAMS)


def schema(
    name: str,
    signature: HandlerSignature,
    handler: Handler,
    *,
    idempotent: bool,
    timeout: float | None = None,
    raises: Sequence[type[MicroosError]] = (),
) -> bytes:
    """Return the JSON Schemas of an endpoint's arguments and result, with shared definitions.

    `arguments` describes the parameters that can be passed by position, and `keywords`, if present,
    the keyword-only ones. Each parameter's name is the `title` of its schema.

    A stream is described by the schema of its items. This schema appears under `takes` for an input
    stream, and under `yields` (instead of `returns`) for an output stream. The encoding is
    deterministic, so equal types produce equal bytes. The handler's docstring, if it has one,
    becomes the `description`, and an idempotent endpoint has `"idempotent": true`.

    `rendered` describes the result for HTTP clients, if they get something other than Python
    callers do, such as a model's computed fields. `raises` names the declared errors, and `errors`
    describes them and their base classes.

    Raises:
        TypeError: If a type isn't supported, or a default can't be represented in JSON.
    """
    definitions = SharedDefinitions()
    parameter_schemas = [
        codec_of(parameter.kind, f"{name}: `{parameter.name}`").json_schema(definitions)
        for parameter in signature.parameters
    ]
    result_codec = codec_of(signature.returns, name)
    result_schema = result_codec.json_schema(definitions)
    rendered_schema = result_codec.json_schema(definitions, "serialization")

    # The encoder sorts the keys, so the order in which they are added doesn't matter.
    document: dict[str, Any] = {
        "title": name,
        "$defs": definitions.schemas,
        **_describe_parameters(name, signature.parameters, parameter_schemas),
    }
    if signature.yields:
        document["yields"] = result_schema
    else:
        document["returns"] = result_schema
    if rendered_schema != result_schema:
        document["rendered"] = rendered_schema
    if raises:
        document["raises"] = sorted(map(error_name, raises))
        document["errors"] = _describe_errors(name, raises, definitions)
    if idempotent:
        document["idempotent"] = True
    if timeout is not None:
        document["timeout"] = "inf" if math.isinf(timeout) else float(timeout)
    if description := _description(handler):
        document["description"] = description
    return _json.encode(document)


def _describe_parameters(
    name: str, parameters: Sequence[HandlerParameter], schemas: Sequence[dict[str, Any]]
) -> dict[str, Any]:
    """Return the `arguments`, `keywords` and `takes` entries of an endpoint's schema.

    Args:
        schemas: The schema of each parameter, to which its name and its default are added.
    """
    schema_of: dict[str, dict[str, Any]] = {}
    for parameter, parameter_schema in zip(parameters, schemas, strict=True):
        parameter_schema["title"] = parameter.name
        _add_default(name, parameter, parameter_schema)
        schema_of[parameter.name] = parameter_schema

    # A parameter is passed as a stream, by position, or only by keyword.
    stream = next((each for each in parameters if each.is_stream), None)
    others = [each for each in parameters if not each.is_stream]
    positional = [each for each in others if not each.is_keyword_only]
    keyword_only = [each for each in others if each.is_keyword_only]

    described: dict[str, Any] = {}
    described["arguments"] = {
        "type": "array",
        "prefixItems": [schema_of[each.name] for each in positional],
        "minItems": required_count(positional),
        "maxItems": len(positional),
    }
    if keyword_only:
        described["keywords"] = {
            "type": "object",
            "properties": {each.name: schema_of[each.name] for each in keyword_only},
            "required": sorted(each.name for each in keyword_only if each.required),
        }
    if stream is not None:
        described["takes"] = schema_of[stream.name]
        if not stream.is_keyword_only:
            described["takes"]["x-position"] = parameters.index(stream)
    return described


def _add_default(name: str, parameter: HandlerParameter, parameter_schema: dict[str, Any]) -> None:
    if parameter.required or parameter.is_stream or not is_finite(parameter.default):
        return
    if type(parameter.default) is Sentinel:
        return
    if parameter.field and parameter.field.default_factory:
        return  # Its value may differ each time, but equal signatures must have equal schemas.
    try:
        rendered = msgspec.json.decode(UNTYPED.render(parameter.default, ""))
    except TypeError as error:
        raise TypeError(
            f"{name}: the default value of `{parameter.name}` is not JSON serializable: "
            f"{error}; use a JSON-compatible value or None"
        ) from error
    parameter_schema["default"] = in_stable_order(parameter.default, rendered)


def _describe_errors(
    name: str, raises: Sequence[type[MicroosError]], definitions: SharedDefinitions
) -> dict[str, Any]:
    """Describe some errors, and their base classes, which a caller may catch instead."""
    classes = {
        error_name(base): base
        for kind in raises
        for base in reversed(kind.__mro__)
        if issubclass(base, MicroosError) and not is_microos_module(base.__module__)
    }
    described = {}
    for class_name, kind in sorted(classes.items()):
        properties = {
            field: codec_of(hint, f"{name}: `{class_name}.{field}`").json_schema(definitions)
            for field, hint in declared_fields(kind).items()
        }
        defaults = _simple_defaults(kind)
        for field in properties.keys() & defaults.keys():
            properties[field]["default"] = defaults[field]
        required = sorted(properties.keys() - defaults.keys())
        described[class_name] = {
            "description": _description(kind),
            "bases": [
                _base_name(base) for base in kind.__bases__ if issubclass(base, MicroosError)
            ],
            "reason": _class_attribute(kind, "reason", str) or "",
            "http_status": _class_attribute(kind, "http_status", int),
            "fields": {"type": "object", "properties": properties, "required": required},
        }
    return described


def _simple_defaults(kind: type[MicroosError]) -> dict[str, Any]:
    """Return possible defaults for an error's fields: scalars from its class or constructor."""
    values = dict(inspect.getmembers_static(kind))
    values |= {name: each.default for name, each in signature_of(kind.__init__).parameters.items()}
    simple = (str, int, float, bool, type(None))
    return {
        name: value for name, value in values.items() if type(value) in simple and is_finite(value)
    }


def _class_attribute(kind: type, name: str, expected: type) -> Any:
    """Return a constant of a class, or None if only its instances have one, as with a property."""
    value = getattr(kind, name, None)
    return value if isinstance(value, expected) else None


def _base_name(base: type[MicroosError]) -> str:
    return f"microos.{base.__name__}" if is_microos_module(base.__module__) else error_name(base)


def _description(declared: Any) -> str:
    """Return the docstring of a handler or a class, cut to the length that a schema may have."""
    text = inspect.cleandoc(declared.__doc__ or "")
    if text.startswith(f"{declared.__name__}("):
        return ""  # A dataclass invents this from its signature, with module paths.
    text = text.encode(errors="backslashreplace").decode()  # JSON can't hold a lone surrogate.
    if len(text) > limits.DESCRIPTION_LENGTH:
        return text[: limits.DESCRIPTION_LENGTH - 1] + "…"
    return text
