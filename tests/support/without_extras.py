"""Restricts imports to the standard library, this project and its required dependencies.

After `only_core()`, importing anything else fails as if it weren't installed.
"""

import re
import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.metadata import PackageNotFoundError, files, requires
from types import ModuleType

OURS = ("microos", "tests")


def core_modules() -> frozenset[str]:
    """Return the top-level modules of the required dependencies, including transitive ones."""
    modules: set[str] = set()
    visited: set[str] = set()
    todo = ["microos"]
    while todo:
        name = todo.pop()
        try:
            needed = requires(name) or ()
        except PackageNotFoundError:
            continue  # It's for another platform or Python version.
        # `packages_distributions` would take a second, because it reads every installed package.
        modules |= {file.parts[0].partition(".")[0] for file in files(name) or ()}
        for requirement in needed:
            found = re.match(r"[\w.-]+", requirement)
            if found is None or re.search(r";.*\bextra\s*==", requirement):
                continue
            other = _normal(found[0])
            if other not in visited:
                visited.add(other)
                todo.append(other)
    return frozenset(filter(str.isidentifier, modules))


def _normal(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


class _ImportBlocker(MetaPathFinder):
    def __init__(self, allowed: frozenset[str]) -> None:
        self._allowed = allowed

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        top = name.partition(".")[0]
        if top not in self._allowed and top not in sys.stdlib_module_names:
            raise ModuleNotFoundError(f"{name} is no core dependency", name=name)
        return None


def only_core() -> None:
    """Make every later import of an optional dependency fail."""
    sys.meta_path.insert(0, _ImportBlocker(core_modules() | frozenset(OURS)))
