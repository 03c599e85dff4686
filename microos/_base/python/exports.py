"""Lazy exports (PEP 562), so that importing a package loads neither trio nor an optional library.

A public package lists its API as ordinary imports under `if TYPE_CHECKING:`, where type checkers,
editors and the documentation find it, and then calls `export_lazily(globals())`. Each import is
then deferred until the exported name is first accessed.
"""

import sys
from collections.abc import Callable
from dis import get_instructions
from importlib import import_module
from types import CodeType
from typing import Any


def export_lazily(namespace: dict[str, Any]) -> None:
    """Install `__getattr__` and `__dir__` in the calling package, to load its `__all__` lazily."""
    package = namespace["__name__"]
    # The caller's bytecode includes the imports under `TYPE_CHECKING`, although they never ran.
    package_code = sys._getframe(1).f_code

    def __getattr__(name: str) -> object:
        path = f"{package}.{name}"
        if name in namespace["__all__"]:
            return _import_export(namespace, package_code, name)
        if (package == "microos" and name in PUBLIC_MODULES) or path in INTEGRATIONS + LIBRARIES:
            # Support `microos.kv` without an explicit `import microos.kv`, so that attribute access
            # never depends on import order.
            return import_module(path)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    namespace["__getattr__"] = __getattr__
    namespace["__dir__"] = dir_of_exports(namespace)
    # These two were only imported to set up the exports.
    namespace.pop("TYPE_CHECKING", None)
    del namespace["export_lazily"]


def _import_export(namespace: dict[str, Any], package_code: CodeType, name: str) -> object:
    """Perform the deferred import of `name`, and bind the result in the package's namespace."""
    # The names differ if the package has `from module import original_name as name`.
    module, original_name = _imports(package_code)[name]
    try:
        value = getattr(import_module(module), original_name)
    except ImportError as error:
        return _unavailable(f"{namespace['__name__']}.{name}", error)
    namespace[name] = value  # From now on, Python finds it without calling `__getattr__`.
    return value


def dir_of_exports(namespace: dict[str, Any]) -> Callable[[], list[str]]:
    """Return a module's `__dir__`, which hides its imports from `dir()` and tab completion."""
    return lambda: [*namespace["__all__"], *(name for name in namespace if name.startswith("__"))]


PUBLIC_MODULES = (
    *("aio", "blocking", "errors", "settings", "service", "http", "integrations", "testing"),
    *("auth", "config", "db", "discovery", "event", "kv"),
    *("log", "metrics", "monitor", "router", "sync", "task", "trace"),
)

INTEGRATIONS = tuple(
    f"microos.integrations.{name}"
    for name in (
        *("cachelib", "celery", "channels", "django", "fastapi"),
        *("flask", "gunicorn", "limits", "starlette"),
    )
)
"""Public modules that load a web framework or the node as soon as they are imported."""

LIBRARIES = ("microos.gossip", "microos.raft", "microos.ring")
"""The protocol cores that work without a node. Their API is provisional."""


def _imports(code: CodeType) -> dict[str, tuple[str, str]]:
    """Return the module and original name of everything that `code` imports with `from`."""
    # Read bytecode rather than source, which frozen applications don't ship. The statement
    # `from a import b as c` compiles to IMPORT_NAME a, IMPORT_FROM b, STORE_NAME c.
    imports = {}
    module = ""
    original = ""
    for instruction in get_instructions(code):
        if instruction.opname == "IMPORT_NAME":
            module = instruction.argval
        elif instruction.opname == "IMPORT_FROM":
            original = instruction.argval
        elif instruction.opname == "STORE_NAME" and original:
            imports[instruction.argval] = (module, original)
            original = ""
    return imports


def _unavailable(name: str, error: ImportError) -> object:
    """Return a placeholder class that raises an `ImportError` naming the missing extra when used.

    Raising immediately would break `import *` and `help()` for the rest of the package.
    """
    from microos._base.python.extras import extra_of, missing_extra  # Keeps `import microos` fast.

    extra = extra_of(error)
    if extra is None:
        raise error

    def fail(*_: object, **__: object) -> None:
        raise ImportError(missing_extra(name, extra)) from error

    return type(name.rpartition(".")[2], (), {"__new__": fail, "__init_subclass__": fail})
