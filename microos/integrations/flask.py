"""The Flask extension, which runs a node in each worker process."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from microos import blocking
from microos._base.process.test_runs import current_test_run
from microos._base.python.exports import dir_of_exports
from microos._base.python.extras import missing_extra
from microos._hosting.servers import gunicorn, hooks
from microos._hosting.servers.app_name import declare_web_application
from microos._hosting.servers.app_origin import origin_of_app
from microos._kernel.execution.current_node import nodes, using_node
from microos._kernel.workers.secret_keys import declare_secret_keys
from microos.errors import MicroosError
from microos.http._health import WsgiHealthMiddleware
from microos.http._shedding import REJECTION, RouteShedders, is_exempt, report_hangup
from microos.integrations._frameworks import (
    open_if_available,
    public_response,
)
from microos.integrations._limits_uri import register_limits_storage
from microos.service._service import Service
from microos.task._functions.context import TaskContext, task_contexts
from microos.trace._web import WsgiTracingMiddleware

try:
    from click import get_current_context
    from flask import Flask, Response, request
    from flask.cli import FlaskGroup, run_command
    from werkzeug.exceptions import HTTPException
except ImportError as error:
    raise ImportError(missing_extra(__name__, "flask")) from error

__all__ = ["Microos", "create_cache"]
__dir__ = dir_of_exports(globals())

_WsgiApp = Callable[..., Iterable[bytes]]

register_limits_storage()


class Microos:
    """A Flask extension that runs a node in each worker process.

    The node opens when gunicorn or uWSGI boots a worker, or else on first use, and stops when the
    worker exits. Nothing is started on import, so the extension is safe with `gunicorn --preload`.
    Requests are traced, and microos errors that the application doesn't handle become HTTP error
    responses. The health endpoints are served under `/microos/health/`. The services' tasks run in
    an application context. A `flask` command provides no services, unless it serves requests.
    An overloaded site responds with 503 and `Retry-After`, unless `http.shed_load` is off.

    Args:
        app: The application. With an application factory, leave it out and call `init_app` later.
        services: The services that each worker provides.
        options: Keyword arguments for `microos.blocking.lazy`, such as `settings` or `client`.

    Raises:
        SettingsError: If the settings are invalid.

    Example:
        >>> from flask import Flask
        >>> from microos.integrations.flask import Microos
        >>> extension = Microos(microos.Service("stock"))
        >>> extension.init_app(Flask("shop"))
        >>> extension.node
        <Node, not open yet>
    """

    def __init__(
        self, app: Flask | Service | None = None, *services: Service, **options: Any
    ) -> None:
        if isinstance(app, Service):
            services = (app, *services)  # The application was left out.
            app = None
        self._withholds_services = bool(services) and _is_loaded_by_command()
        """True in a command, which would otherwise take the site's tasks, and then exit."""

        def create_block() -> Any:
            if self._withholds_services and current_test_run() is None:
                return blocking.open(**options)
            self._withholds_services = False
            return blocking.open(*services, **options)

        create_block()  # Report invalid settings now. This block is never entered.
        self.node: blocking.LazyNode = blocking.LazyNode(create_block, services, options)  # type: ignore[call-arg]
        """The current process's node, which you can keep in a global variable."""
        self._open_attempted_in: int | None = None
        """The ID of the last process in which a request has tried to open the node."""
        self._services = services
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Set up an application, and register the extension as `app.extensions["microos"]`.

        Args:
            app: The application. Several applications can share the extension and its node. Tasks
                get the context of the latest one.

        Raises:
            RuntimeError: If the application already has this extension.
        """
        if "microos" in app.extensions:
            raise RuntimeError(f"the application {app.name!r} already has a Microos extension")

        # Don't replace the application's own handler. Flask indexes handlers by blueprint and by
        # status code, and ours has neither.
        if MicroosError not in app.error_handler_spec[None][None]:
            app.register_error_handler(MicroosError, _handle_error)
        app.extensions["microos"] = self
        declare_web_application(app.name.partition(".")[0])
        config = app.config
        declare_secret_keys(
            lambda: [config["SECRET_KEY"], *(config.get("SECRET_KEY_FALLBACKS") or ())]
        )

        self._task_context = TaskContext(self._services, app.app_context, origin_of_app(app))
        for service in self._services:
            task_contexts[service.name] = self._task_context

        # Wrap from the inside out, so a request reaches the health endpoints first.
        traced = _with_tracing(app.wsgi_app)
        hosted = self._with_node(self._with_shedding(app, traced))
        app.wsgi_app = WsgiHealthMiddleware(hosted, self.node)  # type: ignore[method-assign, assignment]
        hooks.call_when_worker_has_loaded(self._start_worker)

    def _start_worker(self) -> None:
        """Open the node before any request, because even an idle worker looks after the agent."""
        gunicorn.call_when_worker_exits(self.node.close)
        self._open_once_per_process()

    def _with_node(self, inner: _WsgiApp) -> _WsgiApp:
        """Wrap a WSGI application, so that this node is open and current during its requests."""

        def wsgi_app(environment: Any, start_response: Any) -> Iterable[bytes]:
            self._open_once_per_process()
            with using_node(self._running_node()):
                return inner(environment, start_response)

        return wsgi_app

    def _with_shedding(self, app: Flask, inner: _WsgiApp) -> _WsgiApp:
        """Wrap a WSGI application, so that requests which have queued for too long get a 503."""
        shedders = RouteShedders()
        rejection = Response(REJECTION.body, REJECTION.status, REJECTION.headers)

        def wsgi_app(environment: Any, start_response: Any) -> Iterable[bytes]:
            is_enabled = shedders.is_enabled_for(self._running_node())
            if is_enabled and shedders.has_waited_too_long(environment):
                template, view = _route_of(app, environment)
                method = environment["REQUEST_METHOD"]
                if not is_exempt(view, method):
                    shedders.count_shed(environment, method, template)
                    return rejection(environment, start_response)
            body = inner(environment, start_response)
            report_hangup(environment)
            return body

        return wsgi_app

    def _open_once_per_process(self) -> None:
        """Try to open the node, unless this process has tried before.

        If every request tried, an outage would delay even the views that don't need the node.
        """
        if self._open_attempted_in != os.getpid():
            self._open_attempted_in = os.getpid()
            if self._withholds_services:  # The command has turned out to be a web server.
                self._withholds_services = False
                self.node.close()
            open_if_available(self.node)

    def _running_node(self) -> Any:
        """Return the node, or None if it has failed to open or has stopped."""
        opened = self.node._node  # type: ignore[attr-defined]
        return opened if opened in nodes else None


def create_cache(
    app: Flask, config: Mapping[str, Any], args: Sequence[Any], options: Mapping[str, Any]
) -> Any:
    """Return the backend for Flask-Caching, which calls this function if `CACHE_TYPE` names it.

    The backend is a `microos.integrations.cachelib.BucketCache` that evicts values when memory
    runs short. It uses the bucket `flask.cache`, and signs values with the `SECRET_KEY`.

    Args:
        app: The application.
        config: The application's configuration, combined with that of the extension.
        args: Positional arguments for `BucketCache`, from `CACHE_ARGS`.
        options: Keyword arguments for `BucketCache`, such as `bucket`, from `CACHE_OPTIONS`.

    Raises:
        ImportError: If the `cachelib` extra isn't installed.
        TypeError: If an option is unknown.
        ValueError: If an option is invalid, or the application has no `SECRET_KEY`.
    """
    # Flask-Caching can't be given the class itself, because it withholds the configuration from a
    # backend whose import path contains "cachelib".
    from microos.integrations.cachelib import BucketCache

    defaults = {
        "secret_key": config.get("SECRET_KEY"),
        "secret_key_fallbacks": config.get("SECRET_KEY_FALLBACKS") or (),
        "key_prefix": config.get("CACHE_KEY_PREFIX"),
        "evict": not options.get("durable"),
    }
    if not args:
        defaults["bucket"] = "flask.cache"
    arguments: dict[str, Any] = {**defaults, **options}
    return BucketCache(*args, **arguments)


def _is_loaded_by_command() -> bool:
    """Return whether a `flask` command other than `run` is loading the application."""
    context = get_current_context(silent=True)
    if context is None or context.command is run_command:
        return False
    return isinstance(context.find_root().command, FlaskGroup)


def _route_of(app: Flask, environment: Any) -> tuple[str | None, object]:
    """Return the template and the view of the route that a request matches, or None twice."""
    try:
        adapter: Any = app.create_url_adapter(app.request_class(environment, False))
        rule, _ = adapter.match(return_rule=True)
    except HTTPException:
        return None, None
    return rule.rule, app.view_functions.get(rule.endpoint)


def _with_tracing(app: _WsgiApp) -> _WsgiApp:
    if isinstance(app, WsgiTracingMiddleware):
        return app  # The application has added tracing itself.
    return WsgiTracingMiddleware(app)


def _handle_error(error: MicroosError) -> Response:
    response = public_response(error, request.method, request.path)
    return Response(response.body, response.status, response.headers)
