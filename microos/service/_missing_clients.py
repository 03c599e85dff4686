"""Imports a service before the generated clients that it uses exist, for `microos schema`.

Whatever a client lacks is replaced by a placeholder. Most are only used inside handlers, where they
can't affect the contract. The others leave `MARKER` in a schema or a topic, and the declarations
that have it are left out, because we could only guess their types.

Threads: any.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import make_dataclass
from functools import partial
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

from microos.errors import RejectedError
from microos.service._service import Service

MARKER = "microos_missing_client"


@contextmanager
def placeholders_for(modules: Sequence[str]) -> Iterator[None]:
    """Let these modules, and any name in them, be imported even if they don't exist."""
    importer = _ClientImporter(modules)
    sys.meta_path.insert(0, importer)
    try:
        yield
    finally:
        sys.meta_path.remove(importer)


def remove_incomplete(service: Service) -> Iterator[str]:
    """Remove the declarations that depend on a placeholder, and yield their names."""
    for name, endpoint in list(service._endpoints.items()):
        subscription = service._durable_subscriptions.get(name) or service._subscriptions.get(name)
        if MARKER in repr((endpoint.schema, subscription)):
            del service._endpoints[name]
            yield endpoint.name
    for topic, event in list(service._events.items()):
        if MARKER in repr((topic, event.schema, event.definitions)):
            del service._events[topic]
            yield f"the event {topic}"


class _ClientImporter(Loader):
    def __init__(self, modules: Sequence[str]) -> None:
        self._modules = modules

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        if name not in self._modules:
            return None
        return ModuleSpec(name, self, loader_state=PathFinder.find_spec(name, path))

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        if existing := module.__spec__.loader_state:
            existing.loader.exec_module(module)
        vars(module)["__getattr__"] = partial(_placeholder, module.__name__)


def _placeholder(module: str, name: str) -> object:
    """Return a stand-in for a public name that a client module lacks."""
    if name.startswith("_"):
        raise AttributeError(name)
    if name.isupper():
        return f"{MARKER}.{name}"  # A client's constants are topics.
    # The name may be that of a model or of an error, so this class can serve as both. The marker is
    # a field so that subclasses inherit it.
    placeholder = make_dataclass(name, [(MARKER, int)], bases=(RejectedError,))
    placeholder.__module__ = module  # `raises` would reject an error that microos has defined.
    return placeholder
