"""The features that a client loads on first use, because most applications need only a few.

    node.kv ─▶ import the modules ─▶ create the object ─▶ an ordinary attribute from then on
               (calling thread)      (node's thread)

Importing takes tens of milliseconds, so it happens in the thread that asked for the feature.
Creating a feature subscribes it to the kernel, which isn't thread-safe. Each `_load_*` function in
`node.py` therefore only imports, and returns the function that creates the feature.

Other nodes rely on a member's features, so a member creates all of them when it opens.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import RLock
from typing import Any, TypeVar

T = TypeVar("T")

_importing = RLock()
"""Delays a fork until no other thread is importing a feature. The child would otherwise inherit a
half-initialized module, along with an import lock that no thread will ever release.
"""

os.register_at_fork(
    before=_importing.acquire, after_in_parent=_importing.release, after_in_child=_importing.release
)


def deferred(load: Callable[[Any], Callable[[], T]]) -> T:
    """Declare an attribute of `Node` that is created when any thread first reads it."""
    return _DeferredFeature(load)  # type: ignore[return-value]


class _DeferredFeature:
    """Like `functools.cached_property`, except that the node's thread creates the value."""

    def __init__(self, load: Callable[[Any], Callable[[], object]]) -> None:
        self._load = load

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, node: Any, owner: type) -> Any:
        if node is None:
            return self
        with _importing:
            create = self._load(node)

        def create_once() -> None:
            if self._name not in vars(node):
                setattr(node, self._name, create())

        if node._portal.is_in_node_thread():
            create_once()
        else:
            node._for_threads._front_end.run_now(create_once)
        return vars(node)[self._name]
