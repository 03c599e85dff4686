"""The node of a Django process, whose role depends on what the process turns out to be.

| Process | How we know | Its node |
|---|---|---|
| a test | a test runner is on the stack | forms a private cluster, and serves |
| a task's child process | `lazy_substitutes` | is the one that runs the task |
| a web server | it creates a WSGI or ASGI handler | opens at once, and serves |
| the worker command | it says so | opens at once, and serves |
| any other command, script or fork | | opens on first use, and serves nothing |

Every process starts in the last row, so a server that uses the cache while Django is still being
set up gets a node that serves nothing. `_serve` replaces that node.
"""

import concurrent.futures.thread  # noqa: F401 - its exit hook must be registered before ours
import re
import sys
import threading
from collections.abc import Callable
from functools import partial
from traceback import walk_stack
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.core.management import ManagementUtility

from microos import blocking
from microos._base.process.test_runs import current_test_run
from microos._hosting.open import opener
from microos._hosting.servers.detection import current_server
from microos._hosting.servers.stopping import limit_wait_for_threads
from microos._kernel.execution.current_node import lazy_nodes, lazy_substitutes, nodes
from microos._kernel.execution.portal.background_loop import open_with_background_loop
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.node_thread import NodeThread
from microos._kernel.execution.portal.threads import ThreadBlock
from microos._kernel.shutdown.leases import LeaseTracker
from microos._node.internals import features_of, record_exit
from microos._node.node import Node
from microos.integrations._frameworks import default_nodes, logger
from microos.integrations.django import _project, _relay, _runserver, _testing
from microos.integrations.django._stranded_rows import with_stranded_rows_report
from microos.service._service import Service
from microos.settings import Settings


def is_called_by(*functions: Callable[..., Any]) -> bool:
    """Return whether any of these functions is on the calling thread's stack."""
    codes = [function.__code__ for function in functions]
    return any(frame.f_code in codes for frame, _ in walk_stack(sys._getframe()))


def calling_object(method: Callable[..., Any]) -> Any:
    """Return the object whose `method` is on the calling thread's stack, or None."""
    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    return next((each.f_locals["self"] for each in frames if each.f_code is method.__code__), None)


_LazyNode: Any = blocking.LazyNode  # Its stub shows a node's methods instead of its own.


class ProjectNode(_LazyNode):  # type: ignore[misc]
    """A lazy node that chooses its settings and services when it opens."""

    def __init__(self) -> None:
        super().__init__(self._block_for_role)
        self._command = ""
        """The management command that this process runs, if any."""
        self._has_project_services = False
        self._opened_for_test = False
        self._task_backends: list[str] | None = None
        """The entries of `TASKS` that a test's node serves, or None if it opened during setup."""

    def _forget(self) -> None:
        super()._forget()
        # What a server forks, such as a view's `multiprocessing.Pool`, mustn't take tasks. A fork
        # that is a web worker after all says so again, at the latest on its first request.
        self._is_serving = False
        self._leases: LeaseTracker | None = None
        """Those of this process's latest node, which tell whether it has left code running."""

    def _note_command(self) -> None:
        """Record the management command. Call this while Django is being set up."""
        if is_called_by(ManagementUtility.execute):
            self._command = sys.argv[1] if len(sys.argv) > 1 else "help"

    def _is_server_command(self) -> bool:
        """Return whether the command is `runserver`, or a variant such as `runserver_plus`."""
        return re.search(r"^run.*server|(^|_)server?(_|$)", self._command) is not None

    def _is_test(self) -> bool:
        return self._command in ("test", "testserver") or current_test_run() is not None

    def _serve(self, *, has_project_services: bool) -> bool:
        """Make this process a server or a worker, and return False if it already was one."""
        with self._lock:
            if self._is_serving:
                return False
            self._is_serving = True
            self._has_project_services = has_project_services
        self.close()
        return True

    def _opened(self) -> Any:
        if lazy_substitutes:
            # The child may still be importing the project, so we can't ask for a service by name.
            return next(iter(lazy_substitutes.values()))()
        if self._is_replaced():
            return blocking.current_node()
        if self._is_incomplete_for_test():
            self.close()
        return super()._opened()

    def _is_replaced(self) -> bool:
        """Return whether the process has opened a node itself, for example with `install`."""
        return bool(nodes) and self._node is None and not self._is_serving

    def _is_incomplete_for_test(self) -> bool:
        """Return whether the node opened before setup ended, or before a test overrode `TASKS`."""
        if not (self._opened_for_test and apps.ready and self._node is not None):
            return False
        served = self._task_backends
        return served is None or not set(_project.task_backend_aliases()) <= set(served)

    def _block_for_role(self) -> ThreadBlock:
        """Return the context manager that opens the node in the process's current role."""
        if self not in lazy_nodes:
            raise ImproperlyConfigured(f'add "{_project.APP}" to INSTALLED_APPS to use its node')

        # Choose the settings and services by role; see the table in the module's docstring.
        configured = _project.project_options().settings
        self._opened_for_test = self._is_test()
        if self._opened_for_test:
            settings = _testing.private_settings(configured)
            # An app may use the cache on import, before the services are known. `_opened` then
            # replaces this node once Django is ready.
            services = all_services() if apps.ready else []
            self._task_backends = _project.task_backend_aliases() if apps.ready else None
        elif self._is_serving:
            settings = configured
            services = self._services_to_serve()
            if bridge := _project.celery_bridge():
                settings = bridge.with_worker_settings("", settings)
                bridge.warn_of_ignored_settings("", settings)
        else:
            settings = self._settings_for_command(configured)
            services = []

        # `LazyNode` recognizes our lifespan hooks by their services. They would otherwise wait for
        # the node to open, while the node waits for them.
        self._services = services
        return _block(settings, services, is_test=self._opened_for_test, relays=self._is_serving)

    def _chosen_settings(self) -> Settings:
        configured = _project.project_options().settings
        if self._is_test():
            return _testing.private_settings(configured)
        return self._settings_for_command(configured)

    def _services_to_serve(self) -> list[Service]:
        """Return the services of a web server or a worker."""
        if self._has_project_services:
            return all_services()
        # This web server leaves them to the workers. An empty service still names its node.
        return [Service(_project.service_name())]

    def _settings_for_command(self, settings: Settings) -> Settings:
        """Return the settings for a command or a script.

        With only a data directory, `find_cluster` makes the process a client of the server in it.
        While the server is stopped, as during `migrate`, the process starts an agent.
        """
        must_search = bool(self._command) and settings.data_dir is None
        if settings.seeds or must_search:
            return settings.replace(client=True)
        return settings if settings.data_dir is None else settings.replace(agent=True)


def all_services() -> list[Service]:
    """Return the project's own service, which names the node, and those of its apps.

    Raises:
        SettingsError: If two services have the same name, or `TASKS` is invalid.
    """
    _project.import_project()
    project_service = Service(_project.service_name())
    if _project.task_backend_aliases():
        from microos.integrations.django._task_backend import queue_service  # It needs an extra.

        project_service = queue_service()
    services = [project_service, *_project.declared_services()]
    if bridge := _project.celery_bridge():
        settings = bridge.with_worker_settings("", _project.project_options().settings)
        services += bridge.declare_services("", settings)
    return services


def _block(
    settings: Settings, services: list[Service], *, is_test: bool, relays: bool
) -> ThreadBlock:
    """Like `blocking.open`, but with an event loop for the `async def` functions.

    Args:
        relays: Whether the node should relay the project's outbox, or only look for tasks in it.
    """
    # Only the worker command is dedicated. `runserver`, for one, isn't detected as a site.
    server = current_server()
    open_node = opener(
        services,
        seeds=(),
        settings=settings,
        middleware=(),
        observe=None,
        client=False,
        is_dedicated_worker=server is not None and not server.is_web,
    )
    if not is_test and (alias := _project.outbox_alias()):
        with_outbox = _relay.with_relay if relays else _relay.with_lookups
        open_node = with_outbox(open_node, alias)
    if relays and not is_test:
        open_node = with_stranded_rows_report(open_node)

    def for_threads(opened: Node) -> Any:
        project_node._leases = features_of(opened).kernel.shutdown.leases
        store = features_of(opened).task_store
        if is_test:
            served = {each.endpoint.name for each in features_of(opened).host.tasks()}
            store.after_enqueue = partial(_testing.run_within_test, opened.tasks, served)
        if settings.data_dir is not None and settings.data_dir.is_absolute():
            # The server has the same settings, so it will find what the first `migrate` enqueues.
            store.is_stray = lambda: False
        return front_ends_of(opened).node_for_threads

    start = partial(NodeThread, open_with_background_loop(open_node))
    return ThreadBlock(start, for_threads, abort=Node.abort_shutdown, on_exit=record_exit)


project_node = ProjectNode()

node: blocking.LazyNode = project_node
"""The process's node with the blocking API, for views, signal receivers, commands and tests.

In an `async def` function, call `microos.current_node()` instead, and await its methods.
"""

# Importing this module mustn't make `current_node()` open a node, but installing the app does.
del lazy_nodes[project_node]


def install_node() -> None:
    """Make the project's node the one that `current_node()` and the backends use."""
    project_node._note_command()
    lazy_nodes[project_node] = ProjectNode._opened
    default_nodes[:] = [project_node]
    if project_node._is_server_command():
        _runserver.wait_for_reloaded_server()
    # Left alone, the node would drain after Python has shut down its thread pools, and the running
    # tasks couldn't use `sync_to_async` any more. Unlike `atexit`, this hook runs before that.
    threading._register_atexit(_close_at_exit)  # type: ignore[attr-defined]


def _close_at_exit() -> None:
    close_node()
    leases = project_node._leases
    if leases is not None and leases.tasks_due.is_reached and not leases.has_code_ended:
        # A task that we have given up on may be in `sync_to_async`. Python would wait for that
        # thread next, and the site would be down meanwhile.
        limit_wait_for_threads(seconds=1)


def close_node() -> None:
    """Stop the node on the way out, where an exception would skip the other exit hooks."""
    _runserver.ignore_repeated_stop()
    try:
        project_node.close()
    except Exception:
        logger.exception("the node did not shut down cleanly")
