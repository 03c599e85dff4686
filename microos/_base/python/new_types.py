"""The built-in types that are new in Python 3.15, and that the application may pass to us.

On 3.14 they are classes without instances, so that no other module has to test the version.

Threads: any.
"""

import sys
from typing import Any

if sys.version_info >= (3, 15):
    from builtins import frozendict as FrozenDict
    from builtins import sentinel as Sentinel
    from types import LazyImportType as LazyImport
else:

    class FrozenDict(dict[Any, Any]):
        """Stands in for `frozendict`."""

    class Sentinel:
        """Stands in for `sentinel`."""

    class LazyImport:
        """Stands in for what a module's globals hold until a `lazy import` is first used."""


__all__ = ["DICTS", "FrozenDict", "LazyImport", "Sentinel", "lazy_package", "resolve_lazy"]

DICTS = (dict, FrozenDict)
"""The built-in mappings. `frozendict` is no subclass of `dict`."""


def resolve_lazy(value: Any) -> Any:
    """Return what a value from a module's globals stands for, importing it if necessary."""
    return value.resolve() if type(value) is LazyImport else value  # type: ignore[attr-defined]


def lazy_package(value: LazyImport) -> str:
    """Return the top-level package of a lazy import, without importing it."""
    # Only the repr reveals the name, as in `<lazy_import 'trio.sleep'>`.
    return repr(value).split("'")[1].partition(".")[0]
