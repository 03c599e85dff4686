"""Describes the public API. `python -m tests.support.public_api` rewrites `exports.txt`."""

import ast
import inspect
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import Any

from microos._base.python.exports import INTEGRATIONS, LIBRARIES, PUBLIC_MODULES
from microos._base.python.fields import Section, field_types, is_preset_only

SNAPSHOT = Path(__file__).parents[1] / "project/exports.txt"
MODULES = ("microos", *(f"microos.{name}" for name in sorted(PUBLIC_MODULES)))


@cache
def exports() -> dict[str, Any]:
    """Return every exported object by its dotted name."""
    return {
        f"{module}.{name}": getattr(import_module(module), name)
        for module in (*MODULES, *INTEGRATIONS)
        for name in sorted(import_module(module).__all__)
    }


def provisional_names() -> list[str]:
    """Return the exports of the protocol cores, whose reference is in docs/libraries."""
    return [f"{module}.{name}" for module in LIBRARIES for name in import_module(module).__all__]


def classes() -> list[type]:
    """Return the exported classes, each once."""
    return list(dict.fromkeys(each for each in exports().values() if inspect.isclass(each)))


def is_ours(value: object) -> bool:
    """Return whether microos defines a class or function."""
    return str(getattr(value, "__module__", "")).partition(".")[0] == "microos"


def is_chosen_by_presets(kind: type, name: str) -> bool:
    """Return whether an attribute is a field of the settings that applications can't set."""
    return issubclass(kind, Section) and is_preset_only(field_types(kind).get(name))


@cache
def syntax_of(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


@cache
def members(kind: type) -> dict[str, bool]:
    """Return the public attributes that microos gives a class, and whether each has a docstring."""
    found: dict[str, bool] = {}
    for base in filter(is_ours, kind.__mro__):
        (definition,) = (
            node
            for node in syntax_of(base.__module__).body
            if isinstance(node, ast.ClassDef) and node.name == base.__name__
        )
        for name, is_documented in _definitions(definition):
            if not name.startswith("_"):
                found[name] = found.get(name, False) or is_documented
    return dict(sorted(found.items()))


def _definitions(definition: ast.ClassDef) -> Iterator[tuple[str, bool]]:
    """Yield the methods, class attributes and instance attributes of a class."""
    preset_only = {
        ast.unparse(field.target)
        for field in definition.body
        if isinstance(field, ast.AnnAssign) and "PresetOnly[" in ast.unparse(field.annotation)
    }
    yield from (each for each in assignments(definition.body) if each[0] not in preset_only)
    for method in definition.body:
        if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef):
            yield method.name, ast.get_docstring(method) is not None
            yield from assignments(method.body, "self.")
            for node in ast.walk(method):
                match node:
                    case ast.Attribute(value=ast.Name("self"), ctx=ast.Store()):
                        yield node.attr, False


def assignments(body: list[ast.stmt], prefix: str = "") -> Iterator[tuple[str, bool]]:
    """Yield the names that statements assign, and whether a docstring follows."""
    for statement, following in pairwise([*body, None]):
        match statement:
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
                name = ast.unparse(target)
                if name.startswith(prefix) and name.removeprefix(prefix).isidentifier():
                    value = following.value if isinstance(following, ast.Expr) else None
                    yield name.removeprefix(prefix), isinstance(value, ast.Constant)


def snapshot() -> str:
    """Return one line per exported name. For a class, the line lists its public attributes."""
    lines, seen = [], set()
    for name, value in exports().items():
        is_new = inspect.isclass(value) and value not in seen
        if is_new:
            seen.add(value)
        lines.append(" ".join([name, *(members(value) if is_new else ())]))
    return "\n".join(lines + provisional_names()) + "\n"


if __name__ == "__main__":
    SNAPSHOT.write_text(snapshot(), encoding="utf-8")
