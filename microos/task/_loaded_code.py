"""Remembers which code this process has loaded, so that its tasks never run anything newer.

Between `git pull` and the restart, the files are ahead of the server and of its database schema.
Python keeps no record of what it has read, so we stamp the files while the application is being
imported. Opening the node would be too late: a lazy node opens at the first request, and
`gunicorn --preload` forks workers with the old code for as long as it runs.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from math import inf
from types import ModuleType
from typing import Any, NamedTuple

from microos._base.exceptions import is_microos_module


class ModuleStamp(NamedTuple):
    path: str
    version: str
    """Changes with the file. It is empty if we can't tell which version was loaded."""


class CodeChanged(BaseException):
    """A file differs from what the worker has loaded. An optional import mustn't swallow this."""

    def __init__(self, path: str) -> None:
        super().__init__(
            f"{path} has changed since the application was loaded; restart the application to run "
            "tasks with the new code"
        )


_stamps: dict[str, tuple[object, ModuleStamp | None]] = {}
"""Each module's `__spec__`, which a reload replaces, and its stamp if it has a file."""

_stamped_at = inf
"""When `remember_code` last ran, as Unix time."""


def remember_code(importing: str = "") -> None:
    """Stamp the modules that are new. Call this while the application is being imported.

    Args:
        importing: The module that declares a task. Only its first declaration costs anything.
    """
    global _stamped_at
    if importing and _is_stamped(importing, sys.modules.get(importing)):
        return
    _stamp_new_modules(unchanged_since=inf)
    _stamped_at = time.time()


def loaded_code() -> dict[str, ModuleStamp]:
    """Return the stamps of this process's modules, apart from the standard library."""
    # These modules may have been imported at any time since the last stamps were taken.
    _stamp_new_modules(unchanged_since=_stamped_at)
    return {name: stamp for name, (_, stamp) in _stamps.copy().items() if stamp is not None}


def release_of(code: dict[str, ModuleStamp]) -> list[tuple[str, ModuleStamp]]:
    """Return the stamps that the workers of one release have in common.

    Servers and microos load their submodules on demand, and an upgrade rewrites a whole package.
    Whether microos loads LMDB or h11 depends on what a worker finds in its directory or cluster.
    """
    return [
        (name, stamp)
        for name, stamp in sorted(code.items())
        if not (_is_library(name, stamp.path) and name.rpartition(".")[0] in code)
        and name not in ("h11", "lmdb")
    ]


@contextmanager
def only_importing(code: dict[str, ModuleStamp]) -> Iterator[None]:
    """Raise `CodeChanged` if this process loads or has loaded another version of a module."""
    guard = _ImportGuard(code)
    sys.meta_path.insert(0, guard)
    try:
        yield
    finally:
        sys.meta_path.remove(guard)
    # The guard misses what was imported before it, and a name that now leads to another file.
    remember_code()
    for name, stamp in loaded_code().items():
        if name in code and stamp.version != code[name].version:
            raise CodeChanged(stamp.path)


def require_unchanged(name: str, code: dict[str, ModuleStamp]) -> None:
    """Raise `CodeChanged` if a module's file no longer matches its stamp."""
    stamp = code.get(name)
    if stamp is not None and _stamp(name, stamp.path, unchanged_since=inf) != stamp:
        raise CodeChanged(stamp.path)


class _ImportGuard:
    """Checks a module before it runs, because even an import may write to a database."""

    def __init__(self, code: dict[str, ModuleStamp]) -> None:
        self._code = code

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        require_unchanged(name, self._code)


def _stamp_new_modules(unchanged_since: float) -> None:
    for name, module in sys.modules.copy().items():
        if _is_stamped(name, module):
            continue
        attributes = _attributes(module)
        path = attributes.get("__file__")
        stamp = None
        if isinstance(path, str) and name.partition(".")[0] not in sys.stdlib_module_names:
            stamp = _stamp(name, path, unchanged_since)
        _stamps[name] = attributes.get("__spec__"), stamp


def _is_stamped(name: str, module: object) -> bool:
    return name in _stamps and _stamps[name][0] is _attributes(module).get("__spec__")


def _attributes(module: object) -> dict[str, Any]:
    """Return a module's globals without loading it, as `vars` would if it is lazy."""
    is_module = issubclass(type(module), ModuleType)
    return object.__getattribute__(module, "__dict__") if is_module else {}


def _is_library(name: str, path: str) -> bool:
    return is_microos_module(name) or "/site-packages/" in path or "/dist-packages/" in path


def _stamp(name: str, path: str, unchanged_since: float) -> ModuleStamp | None:
    path = os.path.abspath(path)
    try:
        status = os.stat(path)
        if unchanged_since < status.st_ctime <= time.time():
            return ModuleStamp(path, "")
        if _is_library(name, path) or not path.endswith(".py"):  # Reading these takes too long.
            return ModuleStamp(path, f"{status.st_size} {status.st_mtime_ns}")
        with open(path, "rb") as file:
            return ModuleStamp(path, sha256(file.read()).hexdigest()[:16])
    except OSError:
        return None  # It is in an archive, for example.
