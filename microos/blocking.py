"""`microos.open` for programs with threads, such as Flask, Django and Celery.

    with microos.blocking.open(orders, seeds=["127.0.0.1:7946"]) as node:
        receipt = node.call(charge, "o-1", "4711", 995)

The node has the same methods as that of `microos.open`, and each blocks the calling thread until
its result is there. The node runs in a thread of its own. Handlers, middleware and the functions
given to `update` run in worker threads.

For type hints, import the blocking variants of the node's classes from here, such as
`microos.blocking.Bucket` in place of `microos.kv.Bucket`.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from importlib import import_module
from operator import attrgetter
from typing import Any

from microos._base.exports import PUBLIC_MODULES, dir_of_exports
from microos._base.handle import Handle
from microos._node import node as _node
from microos._node.node import Node
from microos._node.open import opener
from microos._portal.node_thread import NodeThread
from microos._portal.proxy import OnEntered, RunningBlock, handle_of
from microos._portal.threads import ThreadBlock
from microos.service._current import lazy_nodes
from microos.service._service import Service
from microos.settings import Settings

__all__ = ["LazyNode", "Node", "current_node", "lazy", "open"]
__dir__ = dir_of_exports(globals())


def open(
    *services: Service,
    seeds: Sequence[str] = (),
    settings: Settings | None = None,
    middleware: Sequence[Callable[..., Any]] = (),
    observe: Callable[[str, object], None] | None = None,
    client: bool = False,
) -> AbstractContextManager[Node, None]:
    """Run a node in this process while the returned block runs (`with`).

    Arguments and errors are those of `microos.open`. `observe` is called in the node's thread.
    `KeyboardInterrupt` or `SystemExit` while the node hands over its data aborts the shutdown.
    """
    open_node = opener(services, seeds, settings, middleware, observe, client)

    def start(entered: OnEntered, done: Callable[[], None]) -> RunningBlock:
        return NodeThread(open_node(lambda portal, threads: threads), entered, done)

    return ThreadBlock(start, attrgetter("_for_program"), abort=Node.abort_shutdown)


def lazy(
    *services: Service,
    seeds: Sequence[str] = (),
    settings: Settings | None = None,
    middleware: Sequence[Callable[..., Any]] = (),
    observe: Callable[[str, object], None] | None = None,
    client: bool = False,
) -> LazyNode:
    """Return a node that opens when it is first used, once in each process.

    Use it as a global variable of programs that fork, such as gunicorn and Celery. The node stops
    when the process ends, or by `close()`. Arguments and errors are those of `microos.open`. Wrong
    settings are an error at once, all others when it opens.
    """

    def open_now() -> Any:
        return open(
            *services,
            seeds=seeds,
            settings=settings,
            middleware=middleware,
            observe=observe,
            client=client,
        )

    open_now()  # Only checks the settings.
    return LazyNode(open_now)


def current_node() -> Any:
    """Return the node of the running handler, else the only open node of the process.

    It blocks the calling thread, also if the node was opened with `microos.open` or
    `microos.aio.open`. So use it in functions that run in threads, such as `def` endpoints of
    FastAPI. If no node is open, it opens the one of `lazy`, provided that there is exactly one.

    Raises:
        RuntimeError: No node is open, or more than one.
    """
    return handle_of(_node.current_node())._for_threads


def __getattr__(name: str) -> Any:
    """Return a class such as `Bucket`, whose type stub here has blocking methods."""
    for module in PUBLIC_MODULES if name[0].isupper() else ():
        package = import_module(f"microos.{module}")
        found = getattr(package, name) if name in package.__all__ else None
        if isinstance(found, type) and issubclass(found, Handle):
            return found
    raise AttributeError(f"module 'microos.blocking' has no attribute {name!r}")


class LazyNode:
    """The node of this process; opened when one of its attributes is first used."""

    def __init__(self, open_now: Callable[[], ThreadBlock]) -> None:
        self._open_now = open_now
        self._forget()
        lazy_nodes[self] = LazyNode._opened

    def _forget(self) -> None:
        self._lock = threading.Lock()
        self._block: ThreadBlock | None = None
        self._node: Any = None
        self._latest: Any = None
        """The node that was opened last, even if it is closing."""
        self._failure: Exception | None = None
        """Why the last attempt to open it has failed."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(f"'Node' has no attribute {name!r}")
        return getattr(self._opened(), name)

    def __dir__(self) -> list[str]:
        return ["close", *(n for n in (*Node.__annotations__, *dir(Node)) if n[0] != "_")]

    def _opened(self) -> Any:
        """Return the node; open it if necessary."""
        known = self._failure
        with self._lock:
            if self._failure is not None and self._failure is not known:
                raise self._failure  # Another thread has just tried the same.
            if self._node is not None and self._node._bridge._portal.has_ended:
                block, self._block, self._node = self._block, None, None
                assert block is not None
                block.__exit__(None, None, None)  # Raises the error that has stopped the node.
            if self._node is None:
                try:
                    block = self._open_now()
                    self._node = self._latest = block.__enter__()
                except Exception as error:
                    self._failure = error
                    raise
                self._block, self._failure = block, None
            return self._node  # `close` may set it to None from now on.

    def close(self) -> None:
        """Stop the node of this process, if it is open. It opens again at its next use."""
        with self._lock:
            block, self._block, self._node = self._block, None, None
        if block is not None:
            block.__exit__(None, None, None)

    def abort_shutdown(self) -> None:
        """Call `Node.abort_shutdown` on the open or closing node, without ever opening one."""
        if self._latest is not None:
            self._latest.abort_shutdown()

    def __repr__(self) -> str:
        return repr(self._node) if self._node is not None else "<Node, not open yet>"


def _forget_all() -> None:
    """Forget the nodes of the parent process: their threads do not exist in this one."""
    for node in lazy_nodes:
        node._forget()


os.register_at_fork(after_in_child=_forget_all)
