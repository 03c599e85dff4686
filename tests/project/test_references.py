"""Checks that each `Class.member` in the documentation, docstrings and comments exists.

Nothing else notices when a member is renamed or moved, and its old name stays behind in prose.
The classes are read from the source, because most instance attributes exist only at run time.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.environments import ROOT, matching

REFERENCE = re.compile(r"`(?:([a-z_]\w*)\.(?:[a-z_]\w*\.)*)?(_?[A-Z]\w*)\.(\w+)[^`\n]*`")
"""Matches `Node.call`, and also `microos.Node.call(...)`."""

PACKAGES = {"", "microos", *(path.stem for path in (ROOT / "microos").iterdir())}
"""What may precede one of our classes. `threading.Lock.acquire` doesn't refer to our `Lock`."""

FOLDERS = ("benchmarks", "deploy", "docs", "examples", "microos", "tests", "tools")


@cache
def source_files() -> dict[str, list[Path]]:
    """Return the files that define each class. Parsing all of them would take too long."""
    files = defaultdict(list)
    for path in (ROOT / "microos").rglob("*.py*"):
        if path.suffix in (".py", ".pyi"):
            for name in re.findall(r"(?m)^class (\w+)", path.read_text(encoding="utf-8")):
                files[name].append(path)
    return dict(files)


def definitions(path: Path, name: str) -> list[ast.ClassDef]:
    module = ast.parse(path.read_text(encoding="utf-8"))
    return [each for each in module.body if isinstance(each, ast.ClassDef) and each.name == name]


@cache
def members(name: str) -> frozenset[str]:
    """Return the members of all our classes with this name, including the inherited ones."""
    found: set[str] = set()
    for path in source_files()[name]:
        [definition] = definitions(path, name)
        found.update(declared_members(definition))
        for base in definition.bases:
            base_name = ast.unparse(base).partition("[")[0]
            if base_name in source_files() and base_name != name:
                found |= members(base_name)
    return frozenset(found)


def has_member(name: str, member: str) -> bool:
    if member in members(name):
        return True
    # Only the imported class knows its other members, such as those of another library's base
    # class. Importing is slow, so it comes last.
    for path in source_files()[name]:
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if hasattr(getattr(import_module(module), name, None), member):
            return True
    return False


def declared_members(definition: ast.ClassDef) -> Iterator[str]:
    for statement in definition.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                yield name
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name


def broken_references(path: Path) -> Iterator[str]:
    for package, name, member in REFERENCE.findall(path.read_text(encoding="utf-8")):
        if name not in source_files() or package not in PACKAGES or has_member(name, member):
            continue
        # A test may mean a class of its own, which has the same name as one of the package's.
        own = definitions(path, name) if path.suffix == ".py" else []
        if not any(member in declared_members(each) for each in own):
            yield f"{name}.{member}"


def test_every_member_that_is_referred_to_exists() -> None:
    patterns = [f"{folder}/**/*.{suffix}" for folder in FOLDERS for suffix in ("md", "py", "pyi")]

    broken = [
        f"{file}: {reference}"
        for file in matching("*.md", *patterns)
        for reference in broken_references(ROOT / file)
    ]

    assert not broken, "\n".join(broken)


@pytest.mark.parametrize(
    ("reference", "broken"),
    [
        ("Routing.relay", ["Routing.relay"]),
        ("microos.Service.rcp(timeout=1)", ["Service.rcp"]),
        ("microos.Service.rpc(timeout=1)", []),
        ("Service.version", []),  # An instance attribute.
        ("NoQuorumError.reason", []),  # One that it inherits.
        ("NoQuorumError.add_note", []),  # This comes from a built-in base class.
        ("Path.anything", []),  # These classes aren't ours.
        ("threading.Event.is_set", []),
    ],
)
def test_only_a_missing_member_is_reported(
    reference: str, broken: list[str], tmp_path: Path
) -> None:
    module = tmp_path / "module.py"
    module.write_text(f"# See `{reference}`.")

    assert list(broken_references(module)) == broken
