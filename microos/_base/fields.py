"""Nested sections as a flat table of fields, loaded from text and printed as TOML.

    class Raft(Section):                          {"raft.voters": int, ...}   kinds
        voters: Annotated[int, Meta(ge=0)] = 0    [raft]                      explained
        \"\"\"Number of voters.\"\"\"                   # Number of voters.
                                                  # A whole number from 0.
                                                  voters = 0

The annotation of a field gives its type and range. The string below it describes it. Loading,
checking and documentation use only these two, so they cannot disagree. The settings themselves
are defined in `microos/settings.py`.
"""

import ast
import inspect
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

SECRET = msgspec.Meta(extra={"secret": True})
"""Marks a field whose value never appears in messages or printed settings."""

DISPLAYED_BOUND_MAX = 1_000_000
"""Upper bounds from here on only catch mistakes. Messages do not mention them."""


class SourcedValue(msgspec.Struct, frozen=True):
    """A value for a field, and where it came from."""

    value: Any
    source: str
    """A file or an environment variable, for messages. Empty: set in the program."""
    strict: bool = True
    """False: the value is a text that may stand for a number or a boolean."""

    @property
    def where(self) -> str:
        return f" ({self.source})" if self.source else ""


class Section(msgspec.Struct, frozen=True, kw_only=True):
    """Fields that belong together. Structs are created faster than dataclasses, as is each node."""

    def __repr__(self) -> str:
        """Leave out secrets."""
        kinds = get_type_hints(type(self), include_extras=True)
        shown = [
            f"{name}={get_field(self, name)!r}" for name in kinds if not is_secret(kinds[name])
        ]
        return f"{type(self).__name__}({', '.join(shown)})"


def is_section(kind: Any) -> bool:
    """Return whether a type is a `Section`."""
    return isinstance(kind, type) and issubclass(kind, Section)


class FieldValidationError(Exception):
    """A value does not fit its field. The message is one line."""


# The table of fields.


def field_types(of: type) -> dict[str, Any]:
    """Return the annotation of every field by dotted name; the fields of sections come last."""
    hints = get_type_hints(of, include_extras=True)
    found = {name: kind for name, kind in hints.items() if not is_section(kind)}
    for name, kind in hints.items():
        if name not in found:
            found |= {f"{name}.{field}": inner for field, inner in field_types(kind).items()}
    return found


def get_field(value: Any, name: str) -> Any:
    """Return the field `name` (dotted) of a section."""
    for part in name.split("."):
        value = getattr(value, part)
    return value


def flatten(values: Mapping[str, Any], source: str, prefix: str = "") -> dict[str, SourcedValue]:
    """Return nested values by dotted name. A section may also be a mapping.

    An empty mapping is kept, so that its name can be checked.
    """
    given: dict[str, SourcedValue] = {}
    for key, value in values.items():
        name = f"{prefix}{key}"
        if isinstance(value, Section):
            value = msgspec.structs.asdict(value)
        if isinstance(value, Mapping) and value:
            given.update(flatten(value, source, f"{name}."))
        else:
            given[name] = SourcedValue(value, source)
    return given


def split_by_section(values: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Split values by dotted name into (top-level fields, fields by section)."""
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
    """Return a copy of a section with some fields changed, given by dotted name."""
    plain, sections = split_by_section(changes)
    changed = {
        name: replace_fields(getattr(value, name), inner) for name, inner in sections.items()
    }
    return msgspec.structs.replace(value, **plain, **changed)


# Checking one value.


def convert_field(name: str, kind: Any, given: SourcedValue) -> Any:
    """Return a value converted to the type of its field.

    Raises:
        Fault: The value does not fit. The message names field, source, expected type and value.
    """
    try:
        return msgspec.convert(given.value, kind, strict=given.strict, dec_hook=_as_path)
    except msgspec.ValidationError:
        found = "something else" if is_secret(kind) else repr(given.value)
        raise FieldValidationError(
            f"{name}{given.where}: expected {describe_type(kind)}, got {found}"
        ) from None


def unknown_field_error(
    name: str, given: SourcedValue, names: Collection[str], spelled: Callable[[str], str] = str
) -> FieldValidationError:
    """Return the fault for an unknown field. The message suggests the closest known name.

    Args:
        spelled: Returns a known name as the source of `given` writes it.
    """
    from difflib import get_close_matches  # Imported here because only a typing error needs it.

    close = get_close_matches(name, names, 1)
    advice = f"did you mean {spelled(close[0])}?" if close else "remove it"
    return FieldValidationError(f"{name}{given.where}: no such setting; {advice}")


def is_secret(kind: Any) -> bool:
    """Return whether values of this type must not be shown."""
    return get_origin(kind) is Annotated and any(meta is SECRET for meta in get_args(kind)[1:])


def describe_type(kind: Any) -> str:
    """Return a description of the values that a field may have."""
    if get_origin(kind) is Annotated:
        inner, *metas = get_args(kind)
        ranges = [text for meta in metas if (text := _describe_range(meta))]
        return " ".join([describe_type(inner), *ranges])
    if get_origin(kind) is Literal:
        return f"one of {', '.join(get_args(kind))}"
    if get_origin(kind) in (Union, UnionType):
        return " or ".join(describe_type(option) for option in get_args(kind))
    if get_origin(kind) is tuple:
        return f"a list, each item {describe_type(get_args(kind)[0])}"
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
        for word, bound in (("above", meta.gt), ("from", meta.ge), ("below", meta.lt))
        if bound is not None
    ]
    if meta.le is not None and meta.le < DISPLAYED_BOUND_MAX:
        bounds.append(f"up to {meta.le:.12g}")
    return " ".join(bounds)


def _as_path(kind: type, value: Any) -> Any:
    if isinstance(value, str | Path) and str(value).strip() and "\0" not in str(value):
        return Path(value)
    raise TypeError("not a path")


# Printing.


def to_commented_toml(value: Any) -> str:
    """Return a section as TOML with a comment above each field.

    Fields that are None and secrets appear as comments only.
    """
    about = _collect_descriptions(type(value))
    lines: list[str] = []
    section = ""
    for name, kind in field_types(type(value)).items():
        top, _, field = name.rpartition(".")
        if top != section:
            section = top
            lines += ["", f"[{section}]", *_to_comment(about[section])]
        current = get_field(value, name)
        allowed = describe_type(kind)
        lines += ["", *_to_comment(about[name]), f"# {allowed[0].upper()}{allowed[1:]}."]
        if current is None:
            lines.append(f"# {field} is not set")
        elif is_secret(kind) and current:
            lines.append(f"# {field} is set, and hidden")
        else:
            lines.append(f"{field} = {_to_toml(current)}")
    return "\n".join(lines) + "\n"


def _collect_descriptions(of: type) -> dict[str, str]:
    """Return the description of each field by dotted name, and of each section."""
    found = dict(field_docstrings(of))
    for name, kind in get_type_hints(of).items():
        if is_section(kind):
            found[name] = inspect.cleandoc(kind.__doc__ or "")
            found |= {f"{name}.{field}": text for field, text in field_docstrings(kind)}
    return found


def field_docstrings(of: Any) -> Iterator[tuple[str, str]]:
    """Yield the names of the fields of a class that are described, with their descriptions."""
    (tree,) = ast.parse(inspect.getsource(of)).body
    assert isinstance(tree, ast.ClassDef)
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
