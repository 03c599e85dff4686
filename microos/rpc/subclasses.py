"""Send the application's own error classes to callers that have imported them.

The callee names the class and its bases and encodes each attribute. The caller looks these names up
among the subclasses of `MicroosError` that already exist in its process, so a peer can never make
it import a module or instantiate an unrelated class. As with `copy.copy` of an ordinary object,
the error is rebuilt without calling `__init__`, whose signature is the application's business.

A node that lacks the class keeps the description on the fallback error, so that the original still
reaches its own caller if the error propagates.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath
from typing import Any, get_type_hints

from microos.codec import decoder_of, encode, encode_value
from microos.errors import MicroosError, is_ours
from microos.rpc.messages import CLASSES_MAX, Subclass

FORWARDED = "_forwarded"
"""The attribute in which a fallback error keeps the `Subclass` that it stands for."""

LOCAL = ("load", "_origin", FORWARDED)
"""Attributes that only have a meaning in this process."""


def is_application_error(error: MicroosError) -> bool:
    """Return whether the application has defined the error's class, here or on another node."""
    return not is_ours(type(error).__module__) or FORWARDED in vars(error)


def describe(error: MicroosError, room: int) -> Subclass | None:
    """Return the class and attributes of an application's error in at most `room` bytes."""
    if not is_application_error(error):
        return None
    whole: Subclass | None = vars(error).get(FORWARDED)
    if whole is None:
        kind = type(error)
        bases = (k for k in kind.__mro__ if issubclass(k, MicroosError))
        names = [name for base in bases if not is_ours(base.__module__) for name in _names(base)]
        fields = {name: _encode(kind, name, value) for name, value in _attributes(error).items()}
        whole = Subclass(names[:CLASSES_MAX], fields)
    fields = dict.fromkeys(whole.fields, b"")
    room -= len(encode(Subclass(whole.names, fields)))
    # Smallest first, so that one huge value doesn't displace all the others.
    for name, value in sorted(whole.fields.items(), key=lambda field: len(field[1])):
        if len(value) + 3 <= room:  # A longer value also has a longer header.
            fields[name] = value
            room -= len(value) + 3
    return Subclass(whole.names, fields) if room >= 0 else None


def restore(base: MicroosError, sent: Subclass) -> MicroosError:
    """Return `base` as the most specific of the named classes that this process has imported."""
    known = {}
    for kind in _subclasses(type(base)):  # Of classes with the same name, the newest wins.
        name, *aliases = _names(kind)
        known[name] = kind
        for alias in aliases:
            known.setdefault(alias, kind)
    error = base
    for name in filter(known.__contains__, sent.names):
        with suppress(Exception):  # Its `__new__` may require arguments.
            error = _rebuild(known[name], base, sent.fields)
            break
    if sent.names and sent.names[0] not in _names(type(error)):
        vars(error)[FORWARDED] = sent
    return error


def _rebuild(
    kind: type[MicroosError], base: MicroosError, fields: dict[str, bytes]
) -> MicroosError:
    error = kind.__new__(kind)
    # Bypass `__setattr__`, because the class may be a frozen dataclass.
    vars(error).update(vars(base))
    object.__setattr__(error, "args", base.args)
    for name, packed in fields.items():
        if not _is_field(name) or callable(getattr(MicroosError, name, None)):
            continue
        try:
            object.__setattr__(error, name, _decode(kind, name, packed))
        except Exception:  # Decoding runs the application's validators.
            if name not in ("args", "facts", "reason"):  # These also arrive as strings.
                vars(error).setdefault("__notes__", []).append(
                    f"the attribute {name!r} was lost on the way: it is too large or not of its "
                    "annotated type, or it needs a type annotation"
                )
    return error


def _subclasses(kind: type[MicroosError]) -> Iterator[type[MicroosError]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _names(kind: type) -> list[str]:
    """Return `module:qualname`. For a script's class, add the name under which others import it."""
    modules = [kind.__module__]
    if kind.__module__ in ("__main__", "__mp_main__"):
        script = sys.modules.get(kind.__module__)
        spec, path = getattr(script, "__spec__", None), getattr(script, "__file__", None)
        modules = ["__main__", spec.name if spec else PurePath(path or "__main__").stem]
    return [f"{module}:{kind.__qualname__}" for module in modules]


def _attributes(error: MicroosError) -> dict[str, object]:
    state: Any = object.__getstate__(error)
    attributes = {**state[0], **state[1]} if isinstance(state, tuple) else state  # With slots.
    attributes = {"args": error.args, **attributes}
    return {name: value for name, value in attributes.items() if _is_field(name)}


def _is_field(name: str) -> bool:
    return name not in LOCAL and not name.startswith("__")


def _declared_type(kind: type[MicroosError], name: str) -> Any:
    """Return the annotation of an attribute, or of the `__init__` parameter with its name."""
    if name == "args":
        return tuple[Any, ...]
    if name == "facts":
        return dict[str, Any]
    for base in kind.__mro__:
        if is_ours(base.__module__):
            continue
        for owner, key in ((base, name), (vars(base).get("__init__"), name.lstrip("_"))):
            with suppress(Exception):  # There is no such annotation, or it cannot be resolved.
                return get_type_hints(owner, include_extras=True)[key]
    return str if name == "reason" else Any


def _encode(kind: type[MicroosError], name: str, value: object) -> bytes:
    try:
        return encode_value(value)
    except Exception:  # The error must reach its caller in any case.
        return b""


def _decode(kind: type[MicroosError], name: str, packed: bytes) -> object:
    return decoder_of(_declared_type(kind, name)).decode(packed)
