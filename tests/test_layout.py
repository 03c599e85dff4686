"""Rules for the source tree that the import contracts in `pyproject.toml` can't express."""

from __future__ import annotations

import ast
import sys
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent / "microos"

# The required distributions. All others are optional.
REQUIRED = {"cryptography", "msgspec", "sortedcontainers", "trio", "xxhash"}

MODULES = sorted(p for p in ROOT.rglob("*.py") if p.stem != "__init__")


def unit(path: Path) -> str:
    """Return the top-level unit of a file: `raft` for raft/log.py, `aio` for aio.py."""
    return path.relative_to(ROOT).with_suffix("").parts[0]


def module(path: Path) -> str:
    """Return the dotted name of a file. An `__init__` file has the name of its package."""
    return ".".join(path.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__")


@cache
def imports(path: Path) -> list[str]:
    """Return every name that the file imports, including deferred but not typing-only imports."""
    names: list[str] = []
    tree = ast.parse(path.read_text(encoding="utf-8"))
    tree.body = [
        statement
        for statement in tree.body
        if not (isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING")
    ]
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            names += (f"{node.module}.{alias.name}" for alias in node.names)
    return names


def test_no_import_is_for_types_only() -> None:
    # The command line reads the declarations of admin operations, and must not import a node.
    for path in (path for path in MODULES if unit(path) != "_admin"):
        assert "typing.TYPE_CHECKING" not in imports(path), (
            f"{path}: import cycles are not allowed for types either"
        )


def test_modules_have_no_import_cycles() -> None:
    names = {module(path): path for path in MODULES}
    graph = {
        name: {part for i in imports(path) for part in (i, i.rpartition(".")[0])} & names.keys()
        for name, path in names.items()
    }
    TopologicalSorter(graph).prepare()  # Raises CycleError, which names the cycle.


def test_an_optional_distribution_has_one_importer_in_each_package() -> None:
    importers: dict[tuple[str, str], set[str]] = {}
    for path in MODULES:
        for top in {name.split(".")[0] for name in imports(path)}:
            if top not in sys.stdlib_module_names | REQUIRED | {"microos"}:
                importers.setdefault((unit(path), top), set()).add(module(path))
    assert {top: names for top, names in importers.items() if len(names) > 1} == {}


@pytest.mark.parametrize(
    ("name", "importers"),
    [
        ("ssl", {"microos._net.tls", "microos.db._cassandra"}),  # The driver needs a context.
        ("cryptography.x509", {"microos._net.identity"}),
    ],
)
def test_few_modules_import_ssl_or_x509(name: str, importers: set[str]) -> None:
    found = {module(p) for p in MODULES if any(f"{i}.".startswith(f"{name}.") for i in imports(p))}

    assert found == importers


@pytest.mark.parametrize("word", ["utils", "common", "base", "misc", "manager", "helpers"])
def test_module_names_are_specific(word: str) -> None:
    assert word not in {path.stem.lstrip("_") for path in MODULES}
