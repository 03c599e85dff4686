"""Preserves application-defined exception classes across RPC calls.

    handler's error ─▶ capture ─▶ `ErrorSubclass` ─▶ built-in error ─▶ restore ─▶ original class

The callee sends the stable names of the exception class and its base classes, along with the
encoded attributes. The caller looks those names up among the application's subclasses of
`MicroosError` that already exist in its process, so a peer can never make it import a module. The
error is rebuilt without calling `__init__`, whose signature is unknown.

`except` only goes by inheritance. If no single class covers all matches and the callee's built-in
class, the caller therefore raises a combined class, which inherits from them all. If nothing
matches, it raises the built-in class. Either way the error keeps what was received, so that
forwarding it loses nothing.

`capture` and `restore` run application code, such as validators, so they must be called in the
application's thread.

Threads: any.
"""

import logging
import sys
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import InitVar
from dis import get_instructions
from inspect import isfunction
from typing import Any, ClassVar, get_origin, get_type_hints

import msgspec

from microos._base.failures.exceptions import ORIGIN, RAISED_AS, TASK_OUTCOME, is_microos_module
from microos._base.telemetry.log_record import safe_str
from microos._base.values import UNTYPED, Codec, codec_of
from microos._base.values.secrets import MASK, add_marker, mask, split_marker
from microos.errors import (
    MicroosError,
    _causes,
    _is_public,
    _name_of,
    _stable_name,
    _state_of,
)
from microos.rpc.failure import CAPTURED, LOAD, RECEIVED
from microos.rpc.messages import CLASSES_MAX, ErrorSubclass

logger = logging.getLogger("microos.router")

EXPLICIT_MESSAGE = "_explicit_message"
"""The attribute in which `MicroosError.__init__` notes the message of an application's error."""

LOCAL_ATTRIBUTES = (LOAD, ORIGIN, RAISED_AS, CAPTURED, RECEIVED, TASK_OUTCOME, EXPLICIT_MESSAGE)
"""Attributes that are only meaningful within this process."""

WITH_TYPE = b"d"
WITHOUT_TYPE = b"u"
"""Prefix bytes that indicate whether an attribute was encoded using its type annotation."""


def is_application_error(error: MicroosError) -> bool:
    """Return whether the error's class is application-defined, on this node or another."""
    return not is_microos_module(type(error).__module__) or RECEIVED in vars(error)


def has_application_errors(error: MicroosError) -> bool:
    """Return whether an error or one of its causes needs `capture` or `restore`."""
    return any(map(is_application_error, _causes(error)))


def has_explicit_message(error: MicroosError) -> bool:
    """Return whether `str(error)` is the message that was passed to `MicroosError.__init__`.

    If a class never calls that method, as with a dataclass, Python makes the message from the
    constructor's arguments. Showing it would reveal the fields, and so could a custom `__str__`.
    """
    received: ErrorSubclass | None = vars(error).get(RECEIVED)
    if received is not None:
        # Our copy of the class may have a `__str__` that the sender's lacks.
        return received.has_explicit_message and error.args == (safe_str(error),)
    if not is_application_error(error):
        return True
    message = vars(error).get(EXPLICIT_MESSAGE)
    return isinstance(message, str) and message == safe_str(error)


# Declarations.


def error_name(kind: type[MicroosError]) -> str:
    """Return the name by which other processes know a class. It isn't inherited."""
    return _name_of(kind)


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
        if not _declares_nothing(base):
            names += get_annotations(base, format=Format.FORWARDREF)
            names += _stored_parameters(vars(base).get("__init__"))
    hints = {name: _hint(kind, name) for name in dict.fromkeys(names) if _is_public(name)}
    return {name: hint for name, hint in hints.items() if not _is_pseudo_field(hint)}


def _stored_parameters(constructor: object) -> list[str]:
    """Return the parameters that `__init__` uses as in `self.x = x` or `super().__init__(x=x)`."""
    if not isfunction(constructor):
        return []
    code = constructor.__code__
    attributes = [each.argval for each in get_instructions(code) if each.opname == "STORE_ATTR"]
    # Python compiles the keyword names of a call into a constant tuple.
    keywords = [name for each in code.co_consts if isinstance(each, tuple) for name in each]
    parameters = code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount]  # Skip `self`.
    return [name for name in parameters if name in attributes or name in keywords]


def _hint(kind: type[MicroosError], name: str) -> Any:
    """Return an attribute's annotation, or else that of its `__init__` parameter, or `Any`."""
    for base in kind.__mro__:
        if _declares_nothing(base):
            continue
        parameter = name.lstrip("_")  # As in `self._user = user`.
        for owner, key in ((base, name), (vars(base).get("__init__"), parameter)):
            with suppress(Exception):
                # Resolve only this annotation, because another one may be unresolvable.
                annotation = get_annotations(owner, format=Format.FORWARDREF)[key]
                holder = type("Holder", (), {"__annotations__": {key: annotation}})
                module = getattr(sys.modules.get(base.__module__), "__dict__", {})
                return get_type_hints(holder, dict(vars(base)), module, include_extras=True)[key]
    return Any


def _declares_nothing(base: type) -> bool:
    return base.__module__ == "builtins" or is_microos_module(base.__module__)


def _is_pseudo_field(hint: Any) -> bool:
    return (get_origin(hint) or hint) is ClassVar or isinstance(hint, InitVar)


def _is_application_class(kind: type) -> bool:
    return issubclass(kind, MicroosError) and not is_microos_module(kind.__module__)


# Callee side.


def capture(error: MicroosError) -> None:
    """Serialize the class names and attributes of an error and its causes for transmission."""
    for each in filter(is_application_error, _causes(error)):
        if not _is_substitute(each):
            vars(each)[CAPTURED] = _serialize(each)


def _serialize(error: MicroosError) -> ErrorSubclass:
    kind = type(error)
    names = [error_name(base) for base in kind.__mro__ if _is_application_class(base)]
    original = vars(error).get(RECEIVED) or ErrorSubclass(names[:CLASSES_MAX], {}, path=_path(kind))
    fields = dict(original.fields)
    shown = dict(original.shown or {})
    for name, value in _attributes(error).items():
        field = _encode(kind, name, value)
        if name in fields and _is_as_received(error, name, field):
            continue  # Our class may know only a part of the value, or not that it is secret.
        fields[name] = field
        was_masked = MASK.encode() in shown.pop(name, b"")
        if field and _is_public(name):
            with suppress(Exception):  # Not every value has a JSON form.
                plain = MASK if was_masked else _show(_codec(kind, name), value, field)
                shown[name] = msgspec.json.encode(plain)
    # If a stub has chosen among namesakes, a caller that imports our handler gets that choice too.
    path = original.path if _is_combined(kind) else _path(kind)
    return msgspec.structs.replace(
        original,
        fields=fields,
        shown=shown,
        path=path,
        has_explicit_message=has_explicit_message(error),
    )


def _is_as_received(error: MicroosError, name: str, field: bytes) -> bool:
    """Return whether an attribute, encoded as `field`, is unchanged since the error arrived."""
    try:
        return field == _encode(type(error), name, _decode(error, name))
    except Exception:
        return True  # The attribute was never set, so this is only our class's default.


def _attributes(error: MicroosError) -> dict[str, object]:
    attributes = _state_of(error)
    for name in declared_fields(type(error)):
        with suppress(Exception):  # The value may also be a default or a property of the class.
            attributes[name] = getattr(error, name)
    # The facts that are also attributes travel as such, with their declared types.
    attributes["facts"] = {
        name: value
        for name, value in error.facts.items()
        if name not in attributes or attributes[name] is not value
    }
    # Only send `args` if all of its items are scalars. Non-scalar items are constructor arguments,
    # and encoding them here would bypass their declared types.
    if all(isinstance(argument, str | int | float | None) for argument in error.args):
        attributes["args"] = error.args
    return {name: value for name, value in attributes.items() if _is_field(name)}


def _encode(kind: type[MicroosError], name: str, value: object) -> bytes:
    # Fall back to another encoding on failure, because the error must still reach the caller. An
    # attribute's type may differ from the type of the corresponding constructor parameter, as in
    # `self.user = user.id`.
    codec = _codec(kind, name)
    if codec.hint is not Any:
        with suppress(Exception):
            return WITH_TYPE + codec.encode(value)
    with suppress(Exception):
        return WITHOUT_TYPE + UNTYPED.encode(value)
    return b""


def _show(declared: Codec[Any], value: object, field: bytes) -> Any:
    """Return a field as plain JSON data without its secrets, given what `_encode` made of it."""
    if declared.declares_secrets and not field.startswith(WITH_TYPE):
        return MASK  # It doesn't fit its type, which is what says where the secrets are.
    codec = declared if field.startswith(WITH_TYPE) else UNTYPED
    secrets = codec.secrets_in(value)
    if not all(isinstance(secret, str) for secret in secrets):
        return MASK  # It would have another form in JSON, where we couldn't find it.
    # `mask` needs the secrets' digests, which a marker lists. `[1:]` skips the prefix byte.
    digests, _ = split_marker(add_marker(field[1:], secrets))
    return mask(msgspec.json.decode(codec.render(value, "")), digests)


# Caller side.


def restore(
    error: MicroosError, raises: Sequence[type[MicroosError]] = (), *, is_stub: bool = True
) -> MicroosError:
    """Rebuild a received error and its causes, so that the classes of their names catch them.

    Args:
        raises: The stub's classes, which take precedence over others of the same names.
        is_stub: False if the caller has imported the handler. The very class that was raised then
            takes precedence too, so that `except orders.NotFound` lets `users.NotFound` pass.
    """
    cause = None
    for each in reversed([*_causes(error)]):
        restored = _restore(each, raises, is_stub) if RECEIVED in vars(each) else each
        object.__setattr__(restored, "__cause__", cause)
        cause = restored
    return restored


def _restore(
    received: MicroosError, raises: Sequence[type[MicroosError]], is_stub: bool
) -> MicroosError:
    built_in = vars(received).setdefault(RAISED_AS, type(received))
    known = _application_classes()
    if not is_stub:
        raises = [kind for kind in known if _path(kind) == vars(received)[RECEIVED].path] or raises
    preferred = [base for kind in raises for base in kind.__mro__ if _is_application_class(base)]
    matches: list[type[MicroosError]] = []
    for name in vars(received)[RECEIVED].names:
        named = [kind for kind in preferred if error_name(kind) == name]
        named = named or [kind for kind in known if error_name(kind) == name]
        if len(named) > 1:
            named.sort(key=lambda kind: _misfit(kind, received))
        matches += named

    error = _new_error((*dict.fromkeys(matches), built_in), received.args)
    vars(error).update(vars(received))
    _set_attributes(error)
    if _is_substitute(error):
        _add_note(error, f"the error is {error.error_name!r}, which this process doesn't declare")
    for name in declared_fields(type(error)):
        if name not in vars(received)[RECEIVED].fields and _lacks(error, name):
            _add_note(error, f"the remote node's {error.error_name} has no field {name!r}")
    return error


def class_paths(error: MicroosError) -> list[str]:
    """Return where the application defines the classes that catch an error."""
    classes = filter(_is_application_class, type(error).__mro__)
    return [_path(kind) for kind in classes if not _is_combined(kind)]


def classes_at(paths: Sequence[str]) -> list[type[MicroosError]]:
    """Return those classes from `class_paths` that this process has, for `restore` to prefer."""
    known = _application_classes()
    return [kind for path in paths for kind in known if _path(kind) == path]


def _lacks(error: MicroosError, name: str) -> bool:
    return name not in vars(error) and not hasattr(type(error), name)


def _application_classes() -> list[type[MicroosError]]:
    """Return the error classes that the application has defined, with later siblings first.

    If a class was redefined and both versions fit equally well, `_restore` thus prefers the newer.
    """
    classes = {}
    for kind in filter(_is_application_class, _subclasses(MicroosError)):
        if not _is_combined(kind):
            # `dataclass(slots=True)` replaces its class with a copy, and the original lingers.
            # Both share their `__dataclass_params__`, so with that key only the copy is kept.
            classes[vars(kind).get("__dataclass_params__", kind)] = kind
    return list(reversed(classes.values()))


def _misfit(kind: type[MicroosError], received: MicroosError) -> tuple[bool, int, bool]:
    """Return a sort key for classes of one name, which is lowest for the most like the sender's.

    That class supplies the error's methods and the types of its fields.
    """
    sent = set(filter(_is_public, vars(received)[RECEIVED].fields))
    has_other_path = _path(kind) != vars(received)[RECEIVED].path
    return (
        has_other_path,
        len(sent.symmetric_difference(declared_fields(kind))),
        kind.reason != received.reason,
    )


def _new_error(classes: tuple[type[MicroosError], ...], args: tuple[Any, ...]) -> MicroosError:
    """Create an error that all of these classes catch, without running their constructors."""
    kind = _covering_class(classes)
    try:
        error = MicroosError.__new__(kind)
    except TypeError:  # A base such as `OSError` insists on allocating its instances itself.
        error = kind.__new__(kind)
    object.__setattr__(error, "args", args)  # The class may be a frozen dataclass.
    return error


def _covering_class(classes: tuple[type[MicroosError], ...]) -> type[MicroosError]:
    """Return a subclass of all of these classes, which is one of them if possible."""
    covering, *others = classes
    for other in others:
        if issubclass(covering, other):
            continue
        try:
            covering = other if issubclass(other, covering) else _combine(covering, other)
        except Exception as error:  # For example, both have `__slots__`.
            logger.warning(
                "%r will not catch remote errors that are raised as %r (%s); choose the class "
                "with raises=[...] on the stub",
                other,
                covering,
                error,
            )
    return covering


def _combine(first: type[MicroosError], second: type[MicroosError]) -> type[MicroosError]:
    """Return a subclass of both classes that looks like the first, reusing any earlier one."""
    for existing in first.__subclasses__():
        if _is_combined(existing) and existing.__bases__ == (first, second):
            return existing
    # The second class's methods may rely on fields that the error doesn't have.
    inherited = ("__module__", "__str__", "__repr__", "__eq__", "__hash__")
    namespace = {name: getattr(first, name) for name in inherited}
    namespace["_is_combined"] = True
    namespace["_declared_name"] = error_name(first)
    namespace["__reduce__"] = _reduce_combined
    return type(first.__name__, (first, second), namespace)


def _is_combined(kind: type) -> bool:
    return "_is_combined" in vars(kind)


def _reduce_combined(error: MicroosError) -> tuple[object, ...]:
    """Describe an error by its bases, because `pickle` can't find a combined class by name."""
    bases = [base for base in type(error).__mro__ if issubclass(base, MicroosError)]
    classes = tuple(base for base in bases if not _is_combined(base))
    return _new_error, (classes, error.args), _state_of(error)


def _set_attributes(error: MicroosError) -> None:
    """Decode the attributes that an error has arrived with, and set them."""
    sent: ErrorSubclass = vars(error)[RECEIVED]
    other_facts: dict[str, object] = {}
    # Filter the names again, so that a peer can't overwrite methods or special attributes.
    for name in filter(_is_field, sent.fields):
        try:
            value = _decode(error, name)
            if name == "facts":
                other_facts.update(value)
                continue
            if name == "args" and _would_lose_message(error, value):
                continue
            if name in error.facts:
                error.facts[name] = value
            if isinstance(getattr(type(error), name, None), property):
                vars(error)[name] = value  # The property computes its own, and may be read-only.
            else:
                object.__setattr__(error, name, value)
        except Exception:
            # The caller needs the error more than the attribute, so only leave a note.
            if name not in ("args", "facts", "reason"):  # These were also sent as strings.
                _add_note(
                    error,
                    f"exception attribute {name!r} was not transmitted because it is too large, "
                    "is not serializable, or has a different type on the remote node",
                )
    error.facts.update(other_facts)


def _would_lose_message(error: MicroosError, args: tuple[Any, ...]) -> bool:
    """Return whether the callee's class has made the message with a `__str__` that ours lacks."""
    has_own_str = type(error).__str__ is not Exception.__str__
    return not has_own_str and not str(Exception(*args)).startswith(str(error))


def _decode(error: MicroosError, name: str) -> Any:
    """Decode a received attribute, as the type that our class declares for it."""
    sent: ErrorSubclass = vars(error)[RECEIVED]
    field = sent.fields[name]
    codec = _codec(type(error), name)
    was_typed = field.startswith(WITH_TYPE)
    if codec.hint is Any and (was_typed or _is_substitute(error)):
        shown = (sent.shown or {}).get(name, b"")
        if MASK.encode() in shown:  # Without its type, a secret would end up in logs.
            return msgspec.json.decode(shown)
    try:
        return codec.decode(field[1:])
    except Exception:
        if was_typed:
            raise
        return UNTYPED.decode(field[1:])


def _add_note(error: MicroosError, note: str) -> None:
    vars(error).setdefault("__notes__", []).append(note)  # `add_note` fails if the class is frozen.


def _subclasses(kind: type[MicroosError]) -> Iterator[type[MicroosError]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


# Shared helpers.


def _path(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _is_substitute(error: MicroosError) -> bool:
    """Return whether a base class stands in for a received error's own."""
    return _stable_name(error) != error_name(type(error))


def _is_field(name: str) -> bool:
    return not (
        name in LOCAL_ATTRIBUTES
        or name.startswith("__")
        or callable(getattr(Exception, name, None))
    )


def _codec(kind: type[MicroosError], name: str) -> Codec[Any]:
    try:
        return codec_of(_hint(kind, name), name)
    except Exception:  # The annotation may be unsupported.
        return UNTYPED
