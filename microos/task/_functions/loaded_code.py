"""Remembers which code this process has loaded, so that its tasks get no other before a reload.

Between `git pull` and the reload, the files are ahead of the server and of its database schema.
Python keeps no record of what it has read, so we hash the files while the application is being
imported. Opening the node would be too late: a lazy node opens at the first request, and
`gunicorn --preload` forks workers with the old code for as long as it runs.

A `lazy import` reads its files even later, so we also hash those that it will read.

A child loads only what its tasks need at first, and may import the rest in the middle of a task,
lazily or inside a function. It therefore keeps the source of the application's other modules that
the worker knows. Any module that the worker doesn't know comes from disk, as it would there.

Only a file's contents count, so reinstalling or touching it changes nothing.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from glob import glob
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from xxhash import xxh3_64_hexdigest

from microos._base.failures.exceptions import is_microos_module
from microos.task._functions.lazy_imports import (
    find_metadata,
    find_module,
    imports_in,
    pending_imports,
)

HASHED_MAX = 1 << 20
"""How many bytes of a file are hashed along with its size. A compiled library can be huge."""

CONFIGURATION = (".env*", "*.env", "*.ini", "*.toml", "*.yaml", "*.yml")
"""The files in the working directory that an application is likely to read while it is imported."""

_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep


class ModuleFile(NamedTuple):
    path: str
    digest: str

    def has_changed(self) -> bool:
        return _digest(self.path) != self.digest


class CodeChanged(BaseException):
    """A file differs from what the worker has loaded. An optional import mustn't swallow this."""

    def __init__(self, path: str) -> None:
        super().__init__(
            f"{path} has changed since the application was loaded; restart the application to run "
            "tasks with the new code"
        )


_loaded: dict[str, tuple[object, ModuleFile | None]] = {}
"""Each module's `__spec__`, which `importlib.reload` replaces, and its file if that matters."""

_deferred: dict[str, ModuleFile | None] = {}
"""What each name that a lazy import leads to was when we first saw it. None if it had no file."""

_VERSION = " version"
"""Follows a library's name in the key of the file that has its version.

That file stands for the modules that the library imports in turn, which are too many to hash.
"""


def remember_code(importing: str = "") -> None:
    """Hash the modules that are new. Call this while the application is being imported.

    Args:
        importing: The module that declares a task. Only its first declaration costs anything.
    """
    if not (importing and _is_known(importing, sys.modules.get(importing))):
        _add_new_modules(with_libraries=True)


def loaded_code() -> dict[str, ModuleFile]:
    """Return the files of the application's modules, and of the libraries that its tasks import."""
    # What the server and the node have imported since then varies from one worker to the next.
    _add_new_modules(with_libraries=False)
    deferred = {name: file for name, file in _deferred.copy().items() if file is not None}
    return deferred | {name: file for name, (_, file) in _loaded.copy().items() if file is not None}


def release_of(code: dict[str, ModuleFile]) -> list[ModuleFile]:
    """Return the files that identify a release: the libraries in `code`, and the application's.

    The latter are read from disk now, to include modules that only a running task imports.
    """
    libraries = {file for name, file in code.items() if _is_library(name, file.path)}
    directories = {os.path.dirname(file.path) for file in code.values() if file not in libraries}
    paths = {path for each in directories for path in _sources_in(os.path.realpath(each))}
    paths |= {path for pattern in CONFIGURATION for path in glob(pattern) if os.path.isfile(path)}
    return sorted([*libraries, *(ModuleFile(path, _digest(path)) for path in paths)])


@contextmanager
def only_importing(code: dict[str, ModuleFile]) -> Iterator[None]:
    """Raise `CodeChanged` if this process loads or has loaded another version of a module."""
    guard = _ImportGuard(code)
    sys.meta_path.insert(0, guard)
    try:
        yield
    finally:
        sys.meta_path.remove(guard)
    # The guard misses what was imported before it, and a name that now leads to another file.
    remember_code()
    for name, file in loaded_code().items():
        if name in code and file.digest != code[name].digest:
            raise CodeChanged(file.path)
    for name, deferred in _deferred.copy().items():
        if deferred is None:  # It may have been deleted.
            require_unchanged(name, code)


def pin_later_imports(code: dict[str, ModuleFile]) -> None:
    """Keep the tasks of this process and its forks from importing other versions of `code`."""
    sources = {}
    for name, file in code.items():
        source = None if name in sys.modules else _application_source(name, file.path)
        if source is not None and _digest_of(source, len(source)) == file.digest:
            sources[name] = source
    if sources or _deferred:
        sys.meta_path.insert(0, _PinnedFinder(code, sources))


def require_unchanged(name: str, code: dict[str, ModuleFile]) -> None:
    """Raise `CodeChanged` if a module's file is no longer the one that was loaded."""
    if name in code and code[name].has_changed():
        raise CodeChanged(code[name].path)


class _ImportGuard:
    """Checks a module before it runs, because even an import may write to a database."""

    def __init__(self, code: dict[str, ModuleFile]) -> None:
        self._code = code

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        require_unchanged(name, self._code)


class _PinnedFinder:
    """Supplies the kept source of a module whose file has changed, and leaves the rest alone."""

    def __init__(self, code: dict[str, ModuleFile], sources: dict[str, bytes]) -> None:
        self._code = code
        self._sources = sources

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if target is not None:
            return None  # `importlib.reload` asks for what is on disk.
        if name in self._sources:
            file = self._code[name]
            if not file.has_changed():
                return None
            loader = _KeptSourceLoader(name, file.path, self._sources[name])
            return spec_from_file_location(name, file.path, loader=loader)
        for deferred in (_deferred.get(name), _deferred.get(name + _VERSION)):
            if deferred is not None and deferred.has_changed():
                # This fails the attempt. An `ImportError` could be taken for a missing option.
                raise RuntimeError(str(CodeChanged(deferred.path)))
        return None


class _KeptSourceLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._source, self.path, "exec", dont_inherit=True)


def _add_new_modules(*, with_libraries: bool) -> None:
    """Record the hash of each imported module's file, unless it is already known."""
    for name, module in sys.modules.copy().items():
        if _is_exempt(name) or _is_known(name, module):
            continue
        attributes = _attributes(module)
        path = attributes.get("__file__")
        if isinstance(path, str) and (with_libraries or not _is_library(name, path)):
            digest = _digest(path)
            file = ModuleFile(os.path.abspath(path), digest) if digest else None
            deferred = None if name in _loaded else _deferred.get(name)
            if deferred is not None and deferred.path == os.path.abspath(path):
                file = deferred  # The file may have changed since it was imported.
            # `_is_known` uses the spec to notice a module that was imported anew.
            _loaded[name] = attributes.get("__spec__"), file
    _add_deferred_modules(with_libraries=with_libraries)


def _add_deferred_modules(*, with_libraries: bool) -> None:
    """Record the modules that lazy imports name, and whatever the application's import in turn."""
    names = pending_imports()
    for name in names:  # The list grows while we iterate over it.
        if not name or name in _deferred or name in sys.modules or _is_exempt(name):
            continue
        package = name.rpartition(".")[0]
        names.append(package)
        spec = find_module(name)
        if spec is None or not spec.has_location or spec.origin is None:
            _deferred[name] = None
            continue
        is_library = _is_library(name, spec.origin)
        if is_library and not with_libraries:
            continue
        file = ModuleFile(os.path.abspath(spec.origin), _digest(spec.origin))
        _deferred[name] = file if file.digest else None
        if (source := _application_source(name, file.path)) is not None:
            is_package = spec.submodule_search_locations is not None
            names += imports_in(source, name if is_package else package)
        elif is_library and (metadata := find_metadata(name, file.path)):
            _deferred[name + _VERSION] = ModuleFile(metadata, _digest(metadata))


def _application_source(name: str, path: str) -> bytes | None:
    """Return the source of a module, unless it is a library, compiled or gone."""
    if path.endswith(".py") and not _is_library(name, path):
        with suppress(OSError):
            return Path(path).read_bytes()
    return None


def _is_exempt(name: str) -> bool:
    # Our own `__init__.py` has the version, and so stands for the rest of microos.
    return name.startswith("microos.") or name.partition(".")[0] in sys.stdlib_module_names


def _is_known(name: str, module: object) -> bool:
    return name in _loaded and _loaded[name][0] is _attributes(module).get("__spec__")


def _attributes(module: object) -> dict[str, Any]:
    """Return a module's globals without loading it, as `vars` would if it is lazy."""
    is_module = issubclass(type(module), ModuleType)
    return object.__getattribute__(module, "__dict__") if is_module else {}


def _is_library(name: str, path: str) -> bool:
    is_installed = "/site-packages/" in path or "/dist-packages/" in path
    return is_installed or is_microos_module(name) or path.startswith(_STANDARD_LIBRARY)


def _sources_in(directory: str) -> Iterator[str]:
    """Yield the Python files in a directory, and in the packages below it."""
    for parent, children, names in os.walk(directory):
        children[:] = [each for each in children if os.path.exists(f"{parent}/{each}/__init__.py")]
        yield from (f"{parent}/{name}" for name in names if name.endswith(".py"))


def _digest(path: str) -> str:
    try:
        with open(path, "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            return _digest_of(file.read(min(size, HASHED_MAX)), size)
    except OSError:
        return ""  # It is in an archive, for example.


def _digest_of(contents: bytes, size: int) -> str:
    return xxh3_64_hexdigest(contents[:HASHED_MAX], seed=size)
