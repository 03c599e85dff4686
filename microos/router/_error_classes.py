"""Preserves application-defined exception classes across RPC calls.

    handler's error ─▶ capture ─▶ `ErrorSubclass` ─▶ built-in error ─▶ restore ─▶ original class

The callee sends the names of the exception class and its base classes, along with the encoded
attributes. The caller looks those names up among the subclasses of `MicroosError` that already
exist in its process, so a peer can never cause the caller to import a module or instantiate an
unrelated class. The error is rebuilt without calling `__init__`, whose signature is unknown.

`capture` and `restore` run application code, such as validators, so they must be called in the
application's thread. If a node hasn't imported the class, it raises the nearest available base
class, with the serialized original error attached. If this substitute propagates out of a handler,
the upstream caller can still restore the original class.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import InitVar
from dis import get_instructions
from inspect import get_annotations, isfunction
from typing import Any, ClassVar, get_origin, get_type_hints

from microos._base.exceptions import ORIGIN, importable_name, is_microos_module
from microos._base.values import UNTYPED, Codec, codec_of
from microos.errors import MicroosError, _causes
from microos.rpc.failure import CAPTURED, LOAD, RECEIVED
from microos.rpc.messages import CLASSES_MAX, ErrorSubclass

LOCAL_ATTRIBUTES = (LOAD, ORIGIN, CAPTURED, RECEIVED)
"""Attributes that are only meaningful within this process."""

DECLARED = b"d"
UNDECLARED = b"u"
"""Prefix bytes that indicate whether an attribute was encoded using its type annotation."""


def is_application_error(error: MicroosError) -> bool:
    """Return whether the error's class is application-defined, on this node or another."""
    return not is_microos_module(type(error).__module__) or RECEIVED in vars(error)


def has_application_errors(error: MicroosError) -> bool:
    """Return whether an error or one of its causes needs `capture` or `restore`."""
    return any(map(is_application_error, _causes(error)))


# Declarations.


def error_name(kind: type[MicroosError]) -> str:
    """Return the name by which other processes know a class. It isn't inherited."""
    name: str = vars(kind).get("_declared_name", kind.__name__)
    return name


def declared_errors(
    endpoint: str, raises: Iterable[type[MicroosError]]
) -> tuple[type[MicroosError], ...]:
    """Validate the `raises` option of an endpoint or a stub."""
    if not isinstance(raises, list | tuple):
        raise TypeError(f"{endpoint}: raises must be a list of error classes, got {raises!r}")
    classes: dict[str, type[MicroosError]] = {}
    for kind in raises:
        if not (isinstance(kind, type) and _is_application_class(kind)):
            raise TypeError(
                f"{endpoint}: raises must list your own subclasses of a microos error, such as "
                f"`class CardDeclined(microos.RejectedError)`, got {kind!r}"
            )
        if classes.setdefault(error_name(kind), kind) is not kind:
            raise ValueError(
                f"{endpoint}: raises lists two errors named {error_name(kind)!r}, which callers "
                "cannot tell apart; rename one of them"
            )
    return tuple(classes.values())


def declared_fields(kind: type[MicroosError]) -> dict[str, Any]:
    """Return the type of each public field that a class or one of its bases declares.

    A field is an annotated attribute, or a parameter that `__init__` stores under the same name.
    Its type is `Any` if the annotation is missing or can't be resolved.
    """
    names: list[str] = []
    for base in reversed(kind.__mro__):
        if not is_microos_module(base.__module__):
            names += _annotations(base)
            names += _stored_parameters(vars(base).get("__init__"))
    hints = {name: _hint(kind, name) for name in names if _is_public(name)}
    return {name: hint for name, hint in hints.items() if not _is_pseudo_field(hint)}


def _stored_parameters(constructor: object) -> list[str]:
    """Return the parameters that `__init__` uses as in `self.x = x` or `super().__init__(x=x)`."""
    if not isfunction(constructor):
        return []
    code = constructor.__code__
    attributes = [each.argval for each in get_instructions(code) if each.opname == "STORE_ATTR"]
    keywords = [name for each in code.co_consts if isinstance(each, tuple) for name in each]
    parameters = code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount]
    return [name for name in parameters if name in attributes or name in keywords]


def _hint(kind: type[MicroosError], name: str) -> Any:
    """Return an attribute's annotation, or else that of its `__init__` parameter, or `Any`."""
    for base in kind.__mro__:
        if is_microos_module(base.__module__):
            continue
        parameter = name.lstrip("_")  # As in `self._user = user`.
        for owner, key in ((base, name), (vars(base).get("__init__"), parameter)):
            # Resolve only this annotation, because another one may be unresolvable.
            with suppress(Exception):
                holder = type("Holder", (), {"__annotations__": {key: _annotations(owner)[key]}})
                module = getattr(sys.modules.get(base.__module__), "__dict__", {})
                return get_type_hints(holder, dict(vars(base)), module, include_extras=True)[key]
    return Any


def _annotations(owner: Any) -> dict[str, Any]:
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return get_annotations(owner, format=Format.FORWARDREF)
    return get_annotations(owner)


def _is_pseudo_field(hint: Any) -> bool:
    return (get_origin(hint) or hint) is ClassVar or isinstance(hint, InitVar)


def _is_public(name: str) -> bool:
    return _is_field(name) and not name.startswith("_") and name not in ("args", "facts", "reason")


def _is_application_class(kind: type) -> bool:
    return issubclass(kind, MicroosError) and not is_microos_module(kind.__module__)


# Callee side.


def capture(error: MicroosError) -> None:
    """Serialize the class names and attributes of an error and its causes for transmission."""
    for each in filter(is_application_error, _causes(error)):
        kind = type(each)
        names = []
        for base in kind.__mro__:
            if issubclass(base, MicroosError) and not is_microos_module(base.__module__):
                names += _names(base)
        fields = {name: _encode(kind, name, value) for name, value in _attributes(each).items()}
        vars(each)[CAPTURED] = ErrorSubclass(names[:CLASSES_MAX], fields)


def _attributes(error: MicroosError) -> dict[str, object]:
    state: Any = object.__getstate__(error)
    # The state is a tuple if the class defines `__slots__`.
    if isinstance(state, tuple):
        in_dict, in_slots = state
        attributes = {**in_dict, **in_slots}
    else:
        attributes = {**state}
    # Only send `args` if all of its items are scalars. Non-scalar items are constructor arguments,
    # and encoding them here would bypass their declared types.
    if all(isinstance(argument, str | int | float | None) for argument in error.args):
        attributes["args"] = error.args
    return {name: value for name, value in attributes.items() if _is_field(name)}


def _encode(kind: type[MicroosError], name: str, value: object) -> bytes:
    # Fall back to another encoding on failure, because the error must still reach the caller. An
    # attribute's type may differ from the type of the corresponding constructor parameter, as in
    # `self.user = user.id`.
    with suppress(Exception):
        return DECLARED + _codec(kind, name).encode(value)
    with suppress(Exception):
        return UNDECLARED + UNTYPED.encode(value)
    return b""


# Caller side.


def restore(error: MicroosError) -> MicroosError:
    """Rebuild a received error and its causes, using the most specific classes available."""
    cause = None
    for each in reversed([*_causes(error)]):
        restored = _restore(each)
        object.__setattr__(restored, "__cause__", cause)
        cause = restored
    return restored


def _restore(base: MicroosError) -> MicroosError:
    """Rebuild one received error as the most specific of its classes that exists here."""
    sent: ErrorSubclass | None = vars(base).get(RECEIVED)
    if sent is None:
        return base
    classes = _subclasses_by_name(type(base))
    for name in sent.names:
        if name not in classes:
            continue
        with suppress(Exception):  # A custom `__new__` may require arguments.
            kind = classes[name]
            error = _copy_as(kind, base)
            _set_attributes(kind, error, sent.fields)
            # Only a substitute keeps the serialized original, so that it can be forwarded.
            is_original_class = name == sent.names[0]
            if is_original_class:
                del vars(error)[RECEIVED]
            return error
    return base


def _subclasses_by_name(base: type[MicroosError]) -> dict[str, type[MicroosError]]:
    classes = {}
    # On a name collision, the most recently defined class takes precedence.
    for kind in _subclasses(base):
        name, *aliases = _names(kind)
        classes[name] = kind
        for alias in aliases:
            classes.setdefault(alias, kind)
    return classes


def _copy_as(kind: type[MicroosError], received: MicroosError) -> MicroosError:
    """Return a copy of the built-in error `received` that is an instance of the subclass `kind`."""
    # Bypass `__init__`, whose signature is unknown, and `__setattr__`, because the class may be a
    # frozen dataclass.
    error = kind.__new__(kind)
    vars(error).update(vars(received))
    object.__setattr__(error, "args", received.args)
    return error


def _set_attributes(
    kind: type[MicroosError], error: MicroosError, fields: dict[str, bytes]
) -> None:
    """Decode the attributes that `_encode` produced for the class `kind`, and set them."""
    # Filter the names again, so that a peer can't overwrite methods or special attributes.
    for name in filter(_is_field, fields):
        try:
            value = _decode(kind, name, fields[name])
            if name == "facts":
                error.facts.update(value)  # Keep those that only the built-in error had.
            else:
                object.__setattr__(error, name, value)
        except Exception:
            # The caller needs the error more than the attribute, so only leave a note.
            if name not in ("args", "facts", "reason"):  # These were also sent as strings.
                vars(error).setdefault("__notes__", []).append(
                    f"exception attribute {name!r} was not transmitted because it is too large, "
                    "is not serializable, or has a different type on the remote node"
                )


def _decode(kind: type[MicroosError], name: str, field: bytes) -> Any:
    codec = _codec(kind, name) if field.startswith(DECLARED) else UNTYPED
    return codec.decode(field[1:])


def _subclasses(kind: type[MicroosError]) -> Iterator[type[MicroosError]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


# Shared helpers.


def _names(kind: type) -> list[str]:
    """Return a class's `module:qualname`, plus an importable alias if a script defines it."""
    name = importable_name(kind.__module__)
    modules = [name] if name == kind.__module__ else ["__main__", name]
    return [f"{module}:{kind.__qualname__}" for module in modules]


def _is_field(name: str) -> bool:
    return not (
        name in LOCAL_ATTRIBUTES
        or name.startswith("__")
        or callable(getattr(Exception, name, None))
    )


def _codec(kind: type[MicroosError], name: str) -> Codec[Any]:
    """Return an attribute's codec, based on its annotation or that of its `__init__` parameter."""
    for base in kind.__mro__:
        if is_microos_module(base.__module__):
            continue
        constructor = vars(base).get("__init__")
        parameter = name.lstrip("_")  # As in `self._user = user`.
        for owner, key in ((base, name), (constructor, parameter)):
            with suppress(Exception):  # The annotation may be unresolvable or unsupported.
                if owner is not None and key in get_annotations(owner):
                    return codec_of(get_type_hints(owner, include_extras=True)[key], name)
    return UNTYPED
