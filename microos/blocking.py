"""The blocking front end, for threaded applications such as Flask, Django and Celery.

    with microos.blocking.open(orders, seeds=["127.0.0.1:7946"]) as node:
        receipt = node.call(charge, "o-1", "4711", 995)

The API is the same as under trio, except that every method is thread-safe and blocks the calling
thread until the operation completes. The node itself runs in a dedicated thread, while handlers,
middleware and `update` callbacks run in worker threads.

For type hints, import the blocking variants of the node's classes from this module, such as
`microos.blocking.Bucket` in place of `microos.kv.Bucket`.
"""

import logging
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from importlib import import_module
from typing import Any

from microos._base.python.exports import PUBLIC_MODULES, dir_of_exports
from microos._hosting.collector import collector_paused

with collector_paused():
    from microos._hosting.open import OpenNode, opener
    from microos._hosting.supervision import supervise
    from microos._kernel.execution.current_node import hosting_node, lazy_nodes, lazy_substitutes
    from microos._kernel.execution.handle import Handle
    from microos._kernel.execution.portal.front_ends import front_ends_of
    from microos._kernel.execution.portal.node_thread import NodeThread
    from microos._kernel.execution.portal.proxy import OnEntered, RunningBlock, handle_of
    from microos._kernel.execution.portal.threads import ThreadBlock
    from microos._node import node as _node
    from microos._node.internals import features_of, record_exit
    from microos._node.node import Node
    from microos.service._service import Service
    from microos.settings import Settings
    from microos.task._functions import current as _current

__all__ = ["LazyNode", "Node", "current_node", "current_task", "lazy", "open"]
__dir__ = dir_of_exports(globals())


def open(
    *services: Service,
    seeds: Sequence[str] = (),
    settings: Settings | None = None,
    middleware: Sequence[Callable[..., Any]] = (),
    observe: Callable[[str, object], None] | None = None,
    client: bool = False,
) -> AbstractContextManager[Node, None]:
    """Return a context manager that runs a node for a threaded application.

    This is the blocking counterpart of `microos.open`; see that function for details of startup,
    shutdown and exceptions. A `KeyboardInterrupt` or `SystemExit` during the data handover aborts
    the shutdown.

    Args:
        services: The services that this node provides.
        seeds: The `HOST:PORT` addresses of some nodes in the cluster. Defaults to `settings.seeds`.
        settings: The node's settings. Defaults to `Settings.load()`.
        middleware: Middleware functions for the node's calls, outermost first. There are none by
            default.
        observe: An optional callback, invoked as `observe(source, event)` for every
            diagnostic event. It runs in the node's thread and must not block.
        client: If true, open the node in client mode. Defaults to false.

    Raises:
        SettingsError: If the settings are invalid.

    Example:
        >>> def main():
        ...     with microos.blocking.open() as local:
        ...         local.config.set("orders.limit", 10)
        ...         return local.config.get("orders.limit")
        >>> await asyncio.to_thread(main)
        10
    """
    return _block_of(opener(services, seeds, settings, middleware, observe, client))


def _block_of(open_node: OpenNode) -> ThreadBlock:
    def start(entered: OnEntered, done: Callable[[], None]) -> RunningBlock:
        return NodeThread(open_node(lambda portal, threads: threads), entered, done)

    return ThreadBlock(
        start,
        lambda node: front_ends_of(node).node_for_application,
        abort=Node.abort_shutdown,
        on_exit=record_exit,
    )


def lazy(
    *services: Service,
    seeds: Sequence[str] = (),
    settings: Settings | None = None,
    middleware: Sequence[Callable[..., Any]] = (),
    observe: Callable[[str, object], None] | None = None,
    client: bool = False,
) -> LazyNode:
    """Return a node that opens on first use, once in each process.

    Use this function if your server forks its workers, as gunicorn and Celery do, and store the
    result in a global variable. The node stops when the process exits or when you call `close()`.
    Invalid settings are reported immediately; any other exception that `microos.open` can raise is
    deferred until first use. A node that fails is closed and opened again.

    Args:
        services: The services that this node provides.
        seeds: The `HOST:PORT` addresses of some nodes in the cluster. Defaults to `settings.seeds`.
        settings: The node's settings. Defaults to `Settings.load()`.
        middleware: Middleware functions for the node's calls, outermost first. There are none by
            default.
        observe: An optional callback, invoked as `observe(source, event)` for every
            diagnostic event. It runs in the node's thread and must not block.
        client: If true, open the node in client mode. Defaults to false.

    Raises:
        SettingsError: If the settings are invalid.
    """

    def create_block() -> Any:
        """Return a context manager that starts a node when it is entered."""
        return open(
            *services,
            seeds=seeds,
            settings=settings,
            middleware=middleware,
            observe=observe,
            client=client,
        )

    create_block()  # Report invalid settings now. This block is never entered.
    return LazyNode(
        create_block, services, {"seeds": seeds, "settings": settings, "client": client}
    )


def current_node() -> Any:
    """Return the node that is running the current handler, or else the process's only open node.

    The returned node always exposes the blocking API, even if it was opened with `microos.open` or
    `microos.aio.open`. Use this function in code that runs in a thread, such as a FastAPI `def`
    endpoint. If no node is open and there is exactly one `lazy` node, that node is opened
    automatically.

    Raises:
        RuntimeError: If no node is open, or if more than one node is open.
    """
    return front_ends_of(_node.current_node()).node_for_threads


def current_task() -> Any:
    """Return `microos.current_task()`, typed for a `def` task, whose steps aren't awaited.

    Raises:
        RuntimeError: If called outside a task.
    """
    return _current.current_task()


def __getattr__(name: str) -> Any:
    """Resolve classes such as `Bucket`, which this module's stub declares with blocking methods."""
    # Only a class is worth importing the packages for, and not a name such as `__path__`.
    if name[0].isupper():
        for module in PUBLIC_MODULES:
            package = import_module(f"microos.{module}")
            exported = getattr(package, name) if name in package.__all__ else None
            if isinstance(exported, type) and issubclass(exported, Handle):
                return exported
    raise AttributeError(f"module 'microos.blocking' has no attribute {name!r}")


class LazyNode:
    """A proxy that opens a `Node` on first attribute access, once per process.

    Don't instantiate this class directly; call `lazy` instead. The proxy is thread-safe, and a
    forked child opens its own node.

    Example:
        >>> shared = microos.blocking.lazy()
        >>> shared
        <Node, not open yet>
        >>> def work():
        ...     return shared.config.set("orders.limit", 10)
        >>> await asyncio.to_thread(work)
        1
        >>> await asyncio.to_thread(shared.close)
    """

    def __init__(
        self,
        create_block: Callable[[], ThreadBlock],
        services: Sequence[Service] = (),
        options: Mapping[str, Any] | None = None,
    ) -> None:
        self._options = options or {}
        """The keyword arguments with which `create_block` calls `open`."""
        self._services = services
        self._create_block = create_block
        self._forget()
        lazy_nodes[self] = LazyNode._opened

    def _forget(self) -> None:
        self._lock = threading.Lock()
        self._block: ThreadBlock | None = None
        self._node: Any = None
        self._latest: Any = None
        """The most recently opened node, even while it is closing."""
        self._closing: Any = None
        """The node that `close` is waiting for."""
        self._failure: Exception | None = None
        """The exception from the last attempt to open the node, if it failed."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(f"'Node' object has no attribute {name!r}")
        return getattr(self._opened(), name)

    def __dir__(self) -> list[str]:
        names = (*Node.__annotations__, *dir(Node))
        return ["close", *(name for name in names if not name.startswith("_"))]

    def _opened(self) -> Any:
        """Return the node, opening it first if necessary."""
        if lazy_substitutes:  # This is a child process that runs tasks, and has a node for them.
            for service in self._services:
                if service.name in lazy_substitutes:
                    return lazy_substitutes[service.name]()
        # The node's own code, such as a lifespan hook, may run while it opens or closes. It must
        # not wait for the lock, whose holder may in turn be waiting for that code.
        if self._node is None and self._is_used_by_own_code():
            return front_ends_of(handle_of(hosting_node.get())).node_for_threads

        failure_before_waiting = self._failure
        with self._lock:
            if self._failure is not None and self._failure is not failure_before_waiting:
                # Another thread failed to open the node while we waited for the lock. Share its
                # error, so that the waiting threads don't each make a slow attempt of their own.
                raise self._failure

            if self._node is not None:
                if not front_ends_of(self._node).portal.has_ended:
                    return self._node
                # The node has stopped by itself. Exiting its block re-raises the exception that
                # stopped it, if there was one. Otherwise, we go on to open a new node.
                self._detach().__exit__(None, None, None)

            if self._closing is not None:
                # `close` is waiting for the node's last tasks, whose threads mustn't open another.
                return self._closing
            self._open()
            return self._node  # Read this while holding the lock, because `close` resets it.

    def _probe(self) -> ThreadBlock | None:
        """Return a client of this node's cluster that opens without waiting for a quorum.

        Returns:
            None if this node would form a cluster of its own.
        """
        settings, seeds = self._chosen_settings(), self._options.get("seeds", ())
        is_client = settings.client or self._options.get("client")
        if not (is_client or seeds or settings.seeds or settings.node or settings.data_dir):
            return None
        return _block_of(opener((), seeds, settings, (), None, client=True, is_probe=True))

    def _chosen_settings(self) -> Settings:
        return self._options.get("settings") or Settings.load()

    def _is_used_by_own_code(self) -> bool:
        """Return whether the running code belongs to a node that hosts this proxy's services."""
        hosting = handle_of(hosting_node.get())
        if hosting is None or not self._services:
            return False
        # Two proxies may host the same service in different clusters.
        if any(handle_of(each._latest) is hosting for each in list(lazy_nodes) if each is not self):
            return False
        return self._services[0] in features_of(hosting).host.services

    def _open(self) -> None:
        """Open the node, and have it replaced if it fails. The caller must hold the lock."""
        try:
            block = self._create_block()
            self._node = block.__enter__()
        except Exception as error:
            self._failure = error
            raise
        self._latest = self._node
        self._block = block
        self._failure = None
        supervise(self._node, partial(self._replace, self._node))

    def _detach(self) -> ThreadBlock:
        """Forget the open node, and return the block to exit. The caller must hold the lock."""
        block = self._block
        assert block is not None
        self._block = None
        self._node = None
        return block

    def _replace(self, failed: Any) -> None:
        """Reopen a failed node without waiting for its next use, because it may run tasks."""
        with self._lock:
            if self._block is None or self._node is not failed:
                return  # Another thread has closed or replaced it in the meantime.
            block = self._detach()
            with _logging_errors():
                block.__exit__(None, None, None)
        # If this fails, the next use, such as a request to a health endpoint, tries again.
        with _logging_errors():
            self._opened()

    def close(self) -> None:
        """Stop this process's node if it is open. Using the proxy again reopens the node."""
        with self._lock:
            if self._block is None:
                return
            self._closing = self._node
            block = self._detach()
        # The shutdown waits for running tasks, whose threads need the lock if they use this proxy.
        try:
            block.__exit__(None, None, None)
        finally:
            self._closing = None

    def abort_shutdown(self) -> None:
        """Forward to `Node.abort_shutdown` if a node is open or closing. Never opens a node."""
        if self._latest is not None:
            self._latest.abort_shutdown()

    def __repr__(self) -> str:
        return repr(self._node) if self._node is not None else "<Node, not open yet>"


@contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        logging.getLogger("microos").exception("an error occurred while replacing a failed node")


def _forget_all() -> None:
    """Discard the parent's nodes after a fork, because their threads don't exist in the child."""
    for node in lazy_nodes:
        node._forget()


os.register_at_fork(after_in_child=_forget_all)
