"""The configuration of the Django app, which Django finds through `INSTALLED_APPS`.

| Module | What it decides |
|---|---|
| `_project.py` | The node's settings, and the services that the project declares |
| `_node.py` | Whether this process serves, is a client or is a test, and when its node opens |
| `_middleware.py` | That this process is a server; it traces requests and reports health too |
| `_connections.py` | When a handler's database connections are closed |
| `_outbox.py` | How tasks and events join a transaction, and `_relay.py` how they leave the table |
| `_testing.py` | How tasks run inside a `TestCase` |
"""

from contextlib import suppress
from importlib import import_module
from types import ModuleType

from django.apps import AppConfig
from django.conf import settings
from django.core.signals import request_started

from microos._base.telemetry import sentry
from microos._kernel.workers.secret_keys import declare_secret_keys
from microos.errors import SettingsError
from microos.integrations.django._checks import register_checks
from microos.integrations.django._connections import manage_connections
from microos.integrations.django._node import ProjectNode, install_node, project_node
from microos.integrations.django._outbox import project_outbox
from microos.integrations.django._project import APP, outbox_alias, project_options
from microos.integrations.django._signing import secret_keys
from microos.integrations.django._testing import watch_connections
from microos.task._schedules.cron import CronSchedule
from microos.trace._instrumentation import instrument

MIDDLEWARE = f"{APP}._middleware.NodeMiddleware"
SHEDDING_MIDDLEWARE = [f"{APP}._middleware.{each}SheddingMiddleware" for each in ("Asgi", "Wsgi")]
"""A handler only uses the one for its own interface."""


class MicroosConfig(AppConfig):  # type: ignore[misc]
    """Sets up a process, but opens no node, because its role isn't known yet."""

    name = APP
    label = "microos"
    verbose_name = "microos"

    @property
    def node(self) -> ProjectNode:
        """The project's node, for the modules that `_node.py` itself depends on."""
        return project_node

    def __init__(self, app_name: str, app_module: ModuleType) -> None:
        super().__init__(app_name, app_module)
        CronSchedule.default_timezone = settings.TIME_ZONE or "UTC"
        declare_secret_keys(secret_keys)
        install_node()  # Other apps may use the cache before our `ready` is called.
        sentry.remember_scope()
        with suppress(SettingsError):  # The system checks report it.
            instrument(project_options().settings.trace)  # They may also connect to a database.

    def import_models(self) -> None:
        """Load the outbox's model and migration, which other projects shouldn't have to apply."""
        super().import_models()
        with suppress(SettingsError):  # The system checks report it.
            if outbox_alias() is None:
                return
            self.models_module = import_module(f"{APP}._outbox_model")
            if self.label not in settings.MIGRATION_MODULES:
                ours = {self.label: f"{APP}._outbox_migrations"}
                settings.MIGRATION_MODULES = {**settings.MIGRATION_MODULES, **ours}
            request_started.connect(_relay_in_host)

    def ready(self) -> None:
        watch_connections()
        manage_connections()
        register_checks()
        # Ours come first, so that a load balancer's health requests needn't pass `ALLOWED_HOSTS`.
        for each in (MIDDLEWARE, *SHEDDING_MIDDLEWARE):
            if each not in settings.MIDDLEWARE:
                settings.MIDDLEWARE = [each, *settings.MIDDLEWARE]


def _relay_in_host(**details: object) -> None:
    """Start relaying on the first request, if Django is mounted in an application with a node."""
    if project_node._is_replaced():
        project_outbox()
