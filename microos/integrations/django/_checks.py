"""The app's system checks. Servers and the worker command refuse to start if they find an error."""

from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import Any

from django.conf import settings as django_settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils.module_loading import import_string

from microos._kernel.execution.current_node import lazy_nodes
from microos.errors import SettingsError
from microos.integrations.django import _project
from microos.integrations.django._cache import check_caches
from microos.integrations.django._node import all_services, project_node
from microos.integrations.django._relay import url_and_table
from microos.integrations.django._sessions import check_sessions
from microos.integrations.django._stranded_rows import stranded_rows
from microos.trace._instrumentation import check_instrumentation

TAG = "microos"


def register_checks() -> None:
    for check in (check_settings, check_services, check_backends, check_caches, check_sessions):
        checks.register(check, TAG)
    checks.register(check_outbox, TAG)
    checks.register(check_stranded_rows, TAG, checks.Tags.database)
    checks.register(check_storage, TAG, deploy=True)


def check_settings(**options: Any) -> list[checks.CheckMessage]:
    try:
        check_instrumentation(_project.project_options().settings.trace)
    except SettingsError as error:
        hint = "Correct the MICROOS setting, or the file or variable that the message names."
        return [checks.Error(each, hint, "MICROOS", "microos.E001") for each in error.errors]
    return []


def check_services(**options: Any) -> list[checks.CheckMessage]:
    hint = "Its tasks won't run. Silence this warning if the project doesn't need them."
    messages = [checks.Warning(each, hint, id="microos.W001") for each in _project.import_project()]
    try:
        all_services()
    except (SettingsError, ImportError) as error:
        messages.append(checks.Error(str(error), id="microos.E002"))
    if any(each is not project_node for each in list(lazy_nodes)):
        problem = "the project creates a node with microos.blocking.lazy, but the app has its own"
        hint = f"Use {_project.APP}.node, and declare services in an app's services.py or tasks.py."
        messages.append(checks.Error(problem, hint, id="microos.E003"))
    return messages


def check_backends(**options: Any) -> list[checks.CheckMessage]:
    """Load our backends, which Django would otherwise do only when a request first needs them."""
    messages = []
    for setting, alias, entry in _configured_backends():
        try:
            backend = import_string(entry["BACKEND"])
            if setting == "CHANNEL_LAYERS":
                backend(**entry.get("CONFIG", {}))  # This validates the options, and opens nothing.
        except (ImportError, TypeError, ValueError) as error:
            messages.append(
                checks.Error(str(error), obj=f"{setting}[{alias!r}]", id="microos.E004")
            )
    return messages


def _configured_backends() -> Iterator[tuple[str, str, dict[str, Any]]]:
    for setting in ("CACHES", "CHANNEL_LAYERS"):
        for alias, entry in getattr(django_settings, setting, {}).items():
            if str(entry.get("BACKEND")).startswith("microos."):
                yield setting, alias, entry


def check_outbox(**options: Any) -> list[checks.CheckMessage]:
    """Check the relay's URL and driver, but not its table, because `migrate` runs this too."""
    try:
        alias = _project.outbox_alias()
        if alias is None or project_node._is_test():
            return []
        url, _ = url_and_table(alias)
        import_module("microos.db._backends.sql_connections").SQLConnections(url, size=1).close()
    except SettingsError:
        return []  # `check_settings` reports it.
    except (ImportError, ImproperlyConfigured, ValueError) as error:
        return [checks.Error(str(error), obj='MICROOS["OUTBOX"]', id="microos.E006")]
    return _check_transaction_mode(alias)


def _check_transaction_mode(alias: str) -> list[checks.CheckMessage]:
    """By default, SQLite fails a transaction that has read and meets another writer."""
    connection = connections[alias]
    mode = connection.settings_dict["OPTIONS"].get("transaction_mode") or "DEFERRED"
    if connection.vendor != "sqlite" or mode.upper() != "DEFERRED":
        return []
    problem = 'the relay writes too, so some of your transactions will raise "database is locked"'
    hint = f'Add "transaction_mode": "IMMEDIATE" to DATABASES[{alias!r}]["OPTIONS"].'
    return [checks.Warning(problem, hint, 'MICROOS["OUTBOX"]', "microos.W003")]


def check_stranded_rows(
    databases: Sequence[str] | None = None, **options: Any
) -> list[checks.CheckMessage]:
    """Check the databases that `migrate` or `check --database` is about."""
    if project_node._is_test():
        return []
    try:
        problems = [stranded_rows(alias) for alias in databases or ()]
    except SettingsError:
        return []  # `check_settings` reports it.
    return [
        checks.Warning(each.reason, f"To resolve this, {each.advice}.", id="microos.W004")
        for each in problems
        if each is not None
    ]


def check_storage(**options: Any) -> list[checks.CheckMessage]:
    try:
        settings = _project.project_options().settings
    except SettingsError:
        return []  # `check_settings` reports it.
    if settings.data_dir or settings.seeds or settings.node:
        return []
    problem = "there is no data directory, so tasks are refused, and a restart loses the sessions"
    hint = 'Set MICROOS = {"DATA_DIR": "/var/lib/mysite"}, or the variable MICROOS_DATA_DIR.'
    return [checks.Warning(problem, hint, id="microos.W002")]
