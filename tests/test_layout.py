"""The layers of the code: which module may import which, and what the cores must not import."""

from __future__ import annotations

import ast
import sys
from collections.abc import Collection
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent / "microos"

# The lowest layer comes last. A module may import from its own unit and from lower layers, but not
# from higher layers or from other units in its own layer. Units that do not exist yet are already
# listed.
LAYERS = """
    cli pytest_plugin
    http testing
    sim
    _cached _recover
    aio blocking
    _open
    _node
    control
    db
    service
    backup observe
    auth config event kv sync
    router
    discovery
    node
    net storage
    gossip raft ring rpc
    log portal wire
    trace
    settings values
    clock codec deadlines fields hashing hlc join_token keyring log_record metrics
    access
    contexts errors extras forks handle identity limits types
"""
LEVELS = [set(line.split()) for line in reversed(LAYERS.strip().splitlines())]
LEVEL_OF = {unit: level for level, units in enumerate(LEVELS) for unit in units}

# Cores are pure state machines. They receive time, randomness and I/O results from their driver.
CORES = {"gossip", "raft", "ring", "rpc"}
BANNED = {
    *("asyncio", "logging", "os", "random", "secrets", "socket"),
    *("ssl", "subprocess", "threading", "time", "trio"),
}
CORES_USE = {
    "codec",
    "deadlines",
    "errors",
    "hashing",
    "hlc",
    "limits",
    "settings",
    "types",
}

# The required distributions. All others are optional.
REQUIRED = {"cryptography", "msgspec", "sortedcontainers", "trio", "xxhash"}

MODULES = sorted(p for p in ROOT.rglob("*.py") if p.parent != ROOT or p.stem != "__init__")


def unit(path: Path) -> str:
    """Return the top-level unit of a file: `raft` for raft/log.py, `codec` for codec.py."""
    return path.relative_to(ROOT).with_suffix("").parts[0]


def module(path: Path) -> str:
    """Return the dotted name of a file. An `__init__` file has the name of its package."""
    return ".".join(path.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__")


@cache
def imports(path: Path) -> list[str]:
    """Return every name that the file imports, including deferred and typing-only imports."""
    names: list[str] = []
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            names += (f"{node.module}.{alias.name}" for alias in node.names)
    return names


def defining_module(name: str, modules: Collection[str]) -> str | None:
    """Return the module that defines `name`: its longest prefix that is a file of ours."""
    parts = name.split(".")
    prefixes = (".".join(parts[:n]) for n in range(len(parts), 0, -1))
    return next((prefix for prefix in prefixes if prefix in modules), None)


def test_every_layer_except_planned_ones_has_modules() -> None:
    built = {unit(path) for path in MODULES}

    assert set(LEVEL_OF) == built


def test_modules_import_only_lower_layers() -> None:
    for path in MODULES:
        unit_name = unit(path)
        assert unit_name in LEVEL_OF, f"{unit_name} is not listed in LAYERS"
        for name in imports(path):
            top, imported, *_ = f"{name}..".split(".")
            if top == "microos":
                assert imported in LEVEL_OF, f"{path}: imports the façade ({name})"
                assert imported == unit_name or LEVEL_OF[imported] < LEVEL_OF[unit_name], (
                    f"{path}: {unit_name} may not import {imported}"
                )


def test_no_import_is_for_types_only() -> None:
    for path in MODULES:
        assert "typing.TYPE_CHECKING" not in imports(path), (
            f"{path}: import cycles are not allowed for types either"
        )


def test_cores_do_no_io() -> None:
    for path in MODULES:
        if unit(path) in CORES:
            names = imports(path)
            ours = {name.split(".")[1] for name in names if name.startswith("microos.")}
            assert not {name.split(".")[0] for name in names} & BANNED, path
            assert ours <= {unit(path)} | CORES_USE, path


def test_modules_have_no_import_cycles() -> None:
    names = {module(path): path for path in MODULES}
    graph = {
        name: {defining_module(i, names) for i in imports(path)} - {None}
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
        ("ssl", {"microos.net.tls", "microos.db.cassandra"}),  # The driver needs a context.
        ("cryptography.x509", {"microos.net.identity"}),
    ],
)
def test_few_modules_import_ssl_or_x509(name: str, importers: set[str]) -> None:
    found = {module(p) for p in MODULES if any(f"{i}.".startswith(f"{name}.") for i in imports(p))}

    assert found == importers


@pytest.mark.parametrize("word", ["utils", "common", "base", "misc", "manager", "helpers"])
def test_module_names_are_specific(word: str) -> None:
    assert word not in {path.stem for path in MODULES}
