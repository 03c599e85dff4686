"""Finds the files that a `lazy import` will load (PEP 810), without running any of them.

Importing them early would undo what they are lazy for: it would be slow, or circular.
"""

import ast
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path


def pending_imports() -> list[str]:
    """Return the names that have been imported lazily. Some are attributes rather than modules."""
    return list(getattr(sys, "lazy_modules", ()))


def find_module(name: str) -> ModuleSpec | None:
    """Like `importlib.util.find_spec`, which would import the module's packages."""
    package, _, last = name.rpartition(".")
    with suppress(ImportError, ValueError):
        if not package or name in sys.modules:
            return find_spec(name)
        if (parent := find_module(package)) and parent.submodule_search_locations:
            # Given its full name, a namespace package would look for its parent in `sys.modules`.
            return PathFinder.find_spec(last, list(parent.submodule_search_locations))
    return None


def find_metadata(name: str, path: str) -> str | None:
    """Return the `METADATA` file of the distribution that has installed a module, if there is one.

    `importlib.metadata.packages_distributions` would read them all, which can take a second.
    """
    file = Path(path)
    root = file.parents[name.count(".") + (file.stem == "__init__")]
    line = f"\n{file.relative_to(root).as_posix()},".encode()
    # Only an optimization: most distributions are named after their package.
    package = name.partition(".")[0].lower()
    for folder in sorted(root.glob("*.dist-info"), key=lambda x: package not in x.name.lower()):
        with suppress(OSError):
            if line in b"\n" + (folder / "RECORD").read_bytes():
                return str(folder / "METADATA")
    return None


def imports_in(source: bytes, package: str) -> Iterator[str]:
    """Yield every name that a module in `package` may import."""
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:
        return  # The import will report this, if it ever happens.
    for statement in ast.walk(tree):
        if isinstance(statement, ast.Import):
            yield from (each.name for each in statement.names)
        elif isinstance(statement, ast.ImportFrom):
            with suppress(ImportError):
                base = resolve_name("." * statement.level + (statement.module or ""), package)
                yield from (f"{base}.{each.name}" for each in statement.names)
