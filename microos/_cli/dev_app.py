"""The main function of a process in which `microos dev` serves a web application.

import ─▶ wait for permission ─▶ serve requests ─▶ stop
                                   └─▶ open the nodes ─▶ wait for them ─▶ report "ready"
"""

import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from inspect import iscoroutinefunction
from typing import Any

from microos._admin.web.listener import BACKLOG
from microos._base.python.extras import missing_extra
from microos._cli.importing import TargetImportError, format_failure, import_target
from microos._cli.signals import STOP_SIGNALS, signal_handlers
from microos._cli.supervisor import WorkerLink
from microos._hosting.servers.hooks import postponing_worker_calls
from microos._kernel.execution.current_node import lazy_nodes, nodes
from microos.errors import SettingsError
from microos.settings import Settings
from microos.settings._shutdown import grace_period_of
from microos.trace._instrumentation import instrument


def serve_app(target: str, listener: socket.socket, settings: Settings, link: WorkerLink) -> int:
    """Serve an ASGI or WSGI application or, if it can't be imported, the reason why."""
    listener.set_inheritable(False)  # The app's subprocesses must not keep the port open.
    grace_period = grace_period_of(settings.shutdown)

    postponed_calls: list[Callable[[], object]] = []
    try:
        # Our Django integration opens a node on import. That has to wait, because the workers that
        # this one replaces are still running.
        with postponing_worker_calls(postponed_calls):
            app = _load(target, settings)
    except SettingsError as error:
        problem = "\n".join(error.errors) + "\n"
    except TargetImportError as error:
        problem = str(error)
    else:
        return _serve_loaded_app(app, postponed_calls, listener, grace_period, link)
    return _serve_problem(problem, listener, grace_period, link)


def _serve_loaded_app(
    app: Any,
    postponed_calls: list[Callable[[], object]],
    listener: socket.socket,
    grace_period: float,
    link: WorkerLink,
) -> int:
    """Finish the application's startup once the supervisor permits it, and serve requests."""
    _wait_for_permission(link)
    for function in postponed_calls:
        with suppress(Exception):  # `_report_when_ready` tries again, and reports the failure.
            function()

    reporter = threading.Thread(target=_report_when_ready, args=(link,), daemon=True)
    if _is_asgi(app):
        return _serve_asgi(app, listener, grace_period, on_serving=reporter.start)
    return _serve_wsgi(app, listener, grace_period, on_serving=reporter.start)


def _serve_problem(
    problem: str, listener: socket.socket, grace_period: float, link: WorkerLink
) -> int:
    """Serve an error in place of the application, so that requests fail instead of waiting."""
    sys.stderr.write(problem)
    _wait_for_permission(link)
    app = partial(_respond_with_error, problem.encode(errors="replace"))
    return _serve_asgi(app, listener, grace_period, on_serving=lambda: link.report("broken"))


def _wait_for_permission(link: WorkerLink) -> None:
    """Ask to start, which the supervisor allows once the cluster is ready and old workers exit."""
    link.report("imported")
    link.may_start.wait()


def _load(target: str, settings: Settings) -> Any:
    instrument(settings.trace)  # The application may connect to a database on import.
    app = import_target(target, "an ASGI or WSGI application", _is_app)
    if not _is_asgi(app) and not find_spec("werkzeug"):
        raise SettingsError([missing_extra("serving a WSGI application", "dev")])
    return _with_static_files(app)


def _is_app(value: Any) -> bool:
    return callable(value) and not isinstance(value, type)


def _is_asgi(app: Any) -> bool:
    return iscoroutinefunction(app) or iscoroutinefunction(app.__call__)


def _with_static_files(app: Any) -> Any:
    """Serve a Django project's static files whenever `runserver` would."""
    if "django.contrib.staticfiles" not in sys.modules:
        return app
    from django.apps import apps
    from django.conf import settings
    from django.contrib.staticfiles.handlers import ASGIStaticFilesHandler, StaticFilesHandler

    is_installed = apps.ready and apps.is_installed("django.contrib.staticfiles")
    if not (is_installed and settings.DEBUG and settings.STATIC_URL):
        return app
    return ASGIStaticFilesHandler(app) if _is_asgi(app) else StaticFilesHandler(app)


async def _respond_with_error(body: bytes, scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] == "http":
        headers = [(b"content-type", b"text/plain; charset=utf-8")]
        await send({"type": "http.response.start", "status": 500, "headers": headers})
        await send({"type": "http.response.body", "body": body})


def _serve_asgi(
    app: Any, listener: socket.socket, grace_period: float, on_serving: Callable[[], None]
) -> int:
    """Serve `app` with uvicorn until a stop signal arrives, and return the exit code."""
    import uvicorn  # Only these workers need it.

    class Server(uvicorn.Server):
        async def main_loop(self) -> None:
            on_serving()  # The lifespan has started, and may have opened a node.
            await super().main_loop()

    config = uvicorn.Config(
        app,
        interface="asgi3",
        backlog=BACKLOG,  # uvicorn calls `listen` again, which would lengthen the queue.
        log_config=None,  # Leave the process's logging configuration alone.
        timeout_graceful_shutdown=grace_period,  # type: ignore[arg-type]
    )
    server = Server(config)

    # When uvicorn has shut down, it restores the previous signal handlers and raises the signal
    # again. The default handler would kill the process before a `blocking.lazy` node has closed.
    with signal_handlers(dict.fromkeys(STOP_SIGNALS, server.handle_exit)):
        server.run([listener])
    return 0 if server.started else 1


def _serve_wsgi(
    app: Any, listener: socket.socket, grace_period: float, on_serving: Callable[[], None]
) -> int:
    from microos._cli.dev_wsgi import WsgiServer  # It needs the `dev` extra.

    server = WsgiServer(app, listener, grace_period)
    with signal_handlers(dict.fromkeys(STOP_SIGNALS, server.stop)):
        on_serving()
        server.run()
    return 0


def _report_when_ready(link: WorkerLink) -> None:
    """Open the application's lazy nodes, and report once its tasks and schedules are running."""
    # Imported here because the supervisor, which imports this module, needs no node.
    from microos._kernel.execution.portal.front_ends import front_ends_of
    from microos._kernel.execution.portal.proxy import handle_of
    from microos._node.internals import wait_running

    try:
        for lazy_node, open_now in list(lazy_nodes.items()):
            open_now(lazy_node)
        for node in list(nodes):
            front_ends_of(node).threads.run(wait_running(handle_of(node)))
    except Exception as error:
        # The supervisor prints this, because only it knows whether a reload is the cause.
        link.report("broken", format_failure(error))
    else:
        link.report("ready")
