"""Treats nested settings sections as a flat table of fields, to load, validate and print them.

    class Raft(Section):                          {"raft.voters": int, ...}   field_types
        voters: Annotated[int, Meta(ge=0)] = 0    [raft]                      to_commented_toml
        '''Number of voters.'''                   # Number of voters.
                                                  # An integer >= 0.
                                                  voters = 0

A field's annotation defines its type and valid range, and its docstring provides the description.
Loading, validation and documentation are all derived from these definitions, so they always stay in
sync. The settings themselves are defined in `microos/settings/`.

Threads: any.
"""

import ast
import inspect
import math
import os.path
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec

from microos._base.addresses.urls import redact_url
from microos._base.encoding.text import check_location
from microos._base.timing.duration import duration_seconds

SECRET = msgspec.Meta(extra={"secret": True})
"""Marks a field whose value never appears in messages or printed settings."""

URL = msgspec.Meta(extra={"url": True})
"""Marks a URL, which is treated as a secret if it has userinfo, a token or a query."""

LOCATION = msgspec.Meta(extra={"location": True})
"""Marks a path or an address, which is refused if it has stray quotes or control characters."""

DURATION = msgspec.Meta(extra={"duration": True})
"""Marks a field in seconds, which also accepts a string with a unit, such as `500ms`."""

_T = TypeVar("_T")
_PRESET_ONLY = msgspec.Meta(extra={"preset_only": True})

PresetOnly = Annotated[_T, _PRESET_ONLY]
"""Marks a field that isn't a setting: the preset decides its value, and users can't set it."""

TABLES = ("kv.backends",)
"""The fields that hold `KEY=VALUE` items, and that can also be given as a mapping."""

DISPLAYED_BOUND_MAX = 1_000_000
"""Upper bounds this large are only sanity checks, so messages don't mention them."""


class SourcedValue(msgspec.Struct, frozen=True):
    """A value for a field, together with where it came from."""

    value: Any
    source: str
    """The file or environment variable, for error messages. Empty if the value was set in code."""
    strict: bool = True
    """If false, the value is a string that may be coerced to a number or a boolean."""
    is_from_section: bool = False
    """Whether the value was read from a `Section` object, rather than given by name."""

    @property
    def where(self) -> str:
        return f" ({self.source})" if self.source else ""


class Section(msgspec.Struct, frozen=True, kw_only=True):
    """A group of related fields. It is a Struct rather than a dataclass to keep startup fast."""

    def __repr__(self) -> str:
        """Show every field except the secrets."""
        kinds = get_type_hints(type(self), include_extras=True)
        fields = [
            f"{name}={get_field(self, name)!r}"
            for name in kinds
            if not is_secret(kinds[name], get_field(self, name))
        ]
        return f"{type(self).__name__}({', '.join(fields)})"


def is_section(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Section)


class FieldValidationError(Exception):
    """A value is invalid for its field. The message is a single line."""


# Field lookup by dotted name.


def field_types(of: type) -> dict[str, Any]:
    """Map each field's dotted name to its annotation, with the top-level fields first."""
    hints = get_type_hints(of, include_extras=True)
    types = {name: kind for name, kind in hints.items() if not is_section(kind)}
    for name, kind in hints.items():
        if is_section(kind):
            types |= {f"{name}.{field}": inner for field, inner in field_types(kind).items()}
    return types


def setting_types(of: type) -> dict[str, Any]:
    """Return the part of `field_types` that users can set."""
    return {name: kind for name, kind in field_types(of).items() if not is_preset_only(kind)}


def is_preset_only(kind: Any) -> bool:
    return _PRESET_ONLY in get_args(kind)


def get_field(value: Any, name: str) -> Any:
    """Look up a field by its dotted name."""
    for part in name.split("."):
        value = getattr(value, part)
    return value


def flatten(values: Mapping[str, Any], source: str) -> dict[str, SourcedValue]:
    """Flatten nested sections or mappings into values keyed by dotted name.

    Empty mappings are preserved so that their names can still be validated.
    """
    return dict(flat_items(values, source))


def flat_items(
    values: Mapping[str, Any], source: str, prefix: str = ""
) -> Iterator[tuple[str, SourcedValue]]:
    """Yield the items of `flatten`. A name repeats if it is both a dotted key and in a section."""
    for key, value in values.items():
        name = f"{prefix}{key}"
        if isinstance(value, Section):
            for field, item in msgspec.structs.asdict(value).items():
                path = f"{name}.{field}"
                yield path, SourcedValue(_as_items(path, item), source, is_from_section=True)
        elif name not in TABLES and isinstance(value, Mapping) and value:
            yield from flat_items(value, source, f"{name}.")
        else:
            yield name, SourcedValue(_as_items(name, value), source)


def _as_items(name: str, value: Any) -> Any:
    """Convert a table that was given as a mapping to `KEY=VALUE` items."""
    if name in TABLES and isinstance(value, Mapping):
        return tuple(f"{key}={item}" for key, item in value.items())
    return value


def split_by_section(values: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Split values keyed by dotted name into top-level values and per-section values."""
    plain: dict[str, Any] = {}
    sections: dict[str, dict[str, Any]] = {}
    for name, value in values.items():
        top, dot, rest = name.partition(".")
        if dot:
            sections.setdefault(top, {})[rest] = value
        else:
            plain[top] = value
    return plain, sections


def replace_fields(value: Any, changes: Mapping[str, Any]) -> Any:
    """Return a copy of a section with `changes` applied. The changes are keyed by dotted name."""
    plain, sections = split_by_section(changes)
    changed = {
        name: replace_fields(getattr(value, name), inner) for name, inner in sections.items()
    }
    return msgspec.structs.replace(value, **plain, **changed)


# Validation.


def convert_field(name: str, kind: Any, given: SourcedValue) -> Any:
    """Convert a value to its field's type.

    Raises:
        FieldValidationError: If the value is invalid. The message names the field, the source, the
            expected type and the value.
    """
    value = given.value
    if has_mark(kind, LOCATION):
        _check_locations(f"{name}{given.where}", value)
    if isinstance(value, str) and has_mark(kind, DURATION):
        seconds = duration_seconds(value)
        if seconds is not None:
            value = seconds
    try:
        return msgspec.convert(value, kind, strict=given.strict, dec_hook=_as_path)
    except msgspec.ValidationError:
        shown = "an invalid value (redacted)" if is_secret(kind, value) else repr(given.value)
        raise FieldValidationError(
            f"{name}{given.where}: expected {describe_type(kind)}, got {shown}"
        ) from None


def _check_locations(field: str, value: Any) -> None:
    items = value if isinstance(value, list | tuple) else [value]
    for number, item in enumerate(items, 1):
        if isinstance(item, str | Path):
            try:
                check_location(str(item), f"item {number}" if len(items) > 1 else "the value")
            except ValueError as error:
                raise FieldValidationError(f"{field}: {error}") from None


def closest_name(name: str, names: Iterable[str], *, cutoff: float = 0.6) -> str:
    """Return the name that `name` may be a misspelling of, or an empty string.

    Args:
        cutoff: The minimum similarity, from 0 to 1.
    """
    from difflib import get_close_matches  # Keeps the command line fast.

    matches = get_close_matches(name, list(names), 1, cutoff)
    return matches[0] if matches else ""


def unknown_field_error(
    name: str, given: SourcedValue, names: Collection[str], spelled: Callable[[str], str] = str
) -> FieldValidationError:
    """Build the error for an unknown field, suggesting the closest known name.

    Args:
        spelled: Converts a field name to the naming convention used by the source of `given`.
    """
    close = closest_name(name, names)
    advice = f"did you mean {spelled(close)}?" if close else "remove it"
    return FieldValidationError(f"{name}{given.where}: no such setting; {advice}")


def is_secret(kind: Any, value: object = "") -> bool:
    """Return whether a value of this type must be redacted."""
    marks = get_args(kind)[1:] if get_origin(kind) is Annotated else ()
    if SECRET in marks:
        return True
    return URL in marks and redact_url(str(value)) != str(value)


def has_mark(kind: Any, mark: msgspec.Meta) -> bool:
    """Return whether a type, or that of its items, is annotated with `mark`."""
    return kind is mark or any(has_mark(part, mark) for part in get_args(kind))


def describe_type(kind: Any) -> str:
    """Describe the values that a field accepts, such as "an integer >= 0"."""
    if get_origin(kind) is Annotated:
        inner, *metas = get_args(kind)
        constraints = [meta.description or _describe_range(meta) for meta in metas]
        return " ".join([describe_type(inner), *filter(None, constraints)])
    if get_origin(kind) is Literal:
        return f"one of {', '.join(get_args(kind))}"
    if get_origin(kind) in (Union, UnionType):
        return " or ".join(describe_type(option) for option in get_args(kind))
    if get_origin(kind) is tuple:
        return f"a list in which each item is {describe_type(get_args(kind)[0])}"
    return _TYPE_DESCRIPTIONS[kind]


_TYPE_DESCRIPTIONS: dict[Any, str] = {
    str: "a string",
    int: "an integer",
    float: "a number",
    bool: "true or false",
    Path: "a path",
    type(None): "None",
}


def _describe_range(meta: msgspec.Meta) -> str:
    bounds = [
        f"{word} {bound:.12g}"
        for word, bound in ((">", meta.gt), (">=", meta.ge), ("<", meta.lt))
        if bound is not None
    ]
    if meta.le is not None and meta.le < DISPLAYED_BOUND_MAX:
        bounds.append(f"<= {meta.le:.12g}")
    return " and ".join(bounds)


def _as_path(kind: type, value: Any) -> Any:
    if isinstance(value, str | Path) and str(value):
        # No shell expands the `~` in a settings file, a systemd unit or a Dockerfile.
        return Path(os.path.expanduser(value))
    raise TypeError("not a path")


# TOML output.


def to_commented_toml(value: Any) -> str:
    """Format a section as TOML, with each field's documentation in a comment above it.

    Secret fields and fields set to `None` are commented out, and preset-only fields are omitted.
    """
    descriptions = _collect_descriptions(type(value))
    lines: list[str] = []
    current_section = ""
    for name, kind in setting_types(type(value)).items():
        section, _, field = name.rpartition(".")
        if section != current_section:
            current_section = section
            lines += ["", f"[{section}]", *_to_comment(descriptions[section])]
        allowed = describe_type(kind)
        lines.append("")
        lines += _to_comment(descriptions.get(name, ""))
        lines.append(f"# {allowed[0].upper()}{allowed[1:]}.")
        lines.append(_to_assignment(field, kind, get_field(value, name)))
    return "\n".join(lines) + "\n"


def _to_assignment(field: str, kind: Any, value: Any) -> str:
    if value is None:
        return f"# {field} is not set"
    if is_secret(kind, value) and value:
        return f"# {field} is set (redacted)"
    return f"{field} = {_to_toml(value)}"


def _collect_descriptions(of: type) -> dict[str, str]:
    """Map the dotted name of each field and section to its docstring."""
    descriptions = dict(field_docstrings(of))
    for name, kind in get_type_hints(of).items():
        if is_section(kind):
            docstring = inspect.cleandoc(kind.__doc__ or "")
            descriptions[name], _, _ = docstring.partition("\n\nExample:")
            descriptions |= {f"{name}.{field}": text for field, text in field_docstrings(kind)}
    return descriptions


def field_docstrings(of: Any) -> Iterator[tuple[str, str]]:
    """Yield the name and docstring of each documented field of a class.

    Python discards these docstrings when it compiles a module, so there are none to yield if the
    package is installed without its source.
    """
    try:
        source = inspect.getsource(of)
    except OSError:
        return
    (tree,) = ast.parse(source).body
    assert isinstance(tree, ast.ClassDef)
    # A field's docstring is a string literal that directly follows its annotation.
    for statement, following in zip(tree.body, tree.body[1:], strict=False):
        match statement, following:
            case (
                ast.AnnAssign(target=ast.Name(id=name)),
                ast.Expr(value=ast.Constant(value=str(text))),
            ):
                yield name, inspect.cleandoc(text)


def _to_comment(text: str) -> list[str]:
    return [f"# {line}".rstrip() for line in text.splitlines()]


def _to_toml(value: Any) -> str:
    match value:
        case bool():
            return "true" if value else "false"
        case int():
            return str(value)
        case float():
            return "inf" if math.isinf(value) else repr(value)
        case tuple():
            return f"[{', '.join(_to_toml(item) for item in value)}]"
        case _:
            return f'"{"".join(_escape(character) for character in str(value))}"'


def _escape(character: str) -> str:
    if character in '"\\':
        return f"\\{character}"
    return character if character.isprintable() else f"\\U{ord(character):08x}"
