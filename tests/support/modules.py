"""Imports the package's modules for the tests that search all of them."""

from importlib import import_module
from typing import Any


def namespace_of(module: str) -> dict[str, Any]:
    """Return a module's globals, or nothing if it needs Cassandra's driver and that is missing."""
    try:
        return vars(import_module(module))
    except ImportError as error:
        if getattr(error.__cause__, "name", None) != "cassandra":
            raise
        return {}
