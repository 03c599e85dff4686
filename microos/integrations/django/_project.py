"""What a Django project tells the app: its `MICROOS` setting, and the services in its apps."""

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings as django_settings
from django.db import DEFAULT_DB_ALIAS
from django.utils.module_loading import import_string, module_has_submodule

from microos._base.python.fields import TABLES
from microos.errors import SettingsError
from microos.service._service import Service
from microos.settings import Settings

APP = "microos.integrations.django"

DISCOVERED_MODULES = ("tasks", "services")

startup_modules: set[str] = set()
"""The modules that were loaded when `import_project` returned. It is empty until then."""


@dataclass(frozen=True)
class ProjectOptions:
    """The `MICROOS` setting, validated."""

    settings: Settings
    service: str
    """The name of the project's own service, which runs the tasks of `django.tasks`."""
    serve: bool
    """Whether web servers provide the services, instead of leaving that to the worker command."""


def project_options() -> ProjectOptions:
    """Return the project's options. As everywhere, `MICROOS_*` variables take precedence.

    Raises:
        SettingsError: If any of them is invalid.
    """
    given = _given_options()
    serve = given.pop("serve", True)
    given.pop("service", None)
    given.pop("outbox", None)
    outbox_alias()  # This validates it.
    if not isinstance(serve, bool):
        raise SettingsError([f"serve: expected True or False, got {serve!r}"])
    return ProjectOptions(Settings.load(defaults=given), service_name(), serve)


def service_name() -> str:
    """Return the name of the project's own service, such as `django.mysite`."""
    name = _given_options().get("service", f"django.{_project_package() or 'project'}")
    try:
        return Service(name).name
    except (TypeError, ValueError) as error:
        raise SettingsError([f"service: {error}"]) from None


def outbox_alias() -> str | None:
    """Return the entry of `DATABASES` that holds the outbox, or None if the project has none."""
    given = _given_options().get("outbox")
    if given is None or given is False:
        return None
    alias = DEFAULT_DB_ALIAS if given is True else given
    if not (isinstance(alias, str) and alias in django_settings.DATABASES):
        raise SettingsError([f"outbox: expected True or a key of DATABASES, got {given!r}"])
    return alias


def _project_package() -> str:
    """Return the package that holds the project's URLs, or an empty string."""
    urls = getattr(django_settings, "ROOT_URLCONF", None)
    return urls.partition(".")[0] if isinstance(urls, str) else ""


def _given_options() -> dict[str, Any]:
    given = getattr(django_settings, "MICROOS", {})
    if not isinstance(given, Mapping):
        example = '{"DATA_DIR": "/var/lib/mysite"}'
        raise SettingsError([f"expected a dictionary such as {example}, got {given!r}"])
    return _with_lowercase_names(given)


def _with_lowercase_names(given: Mapping[Any, Any], prefix: str = "") -> dict[str, Any]:
    """Turn Django's customary `DATA_DIR` into `data_dir`, but leave the keys of tables alone."""
    lowered: dict[str, Any] = {}
    for key, value in given.items():
        name = str(key).lower()
        if isinstance(value, Mapping) and f"{prefix}{name}" not in TABLES:
            value = _with_lowercase_names(value, f"{prefix}{name}.")
        lowered[name] = value
    return lowered


def import_project() -> list[str]:
    """Import each app's `tasks` and `services`, and the URLs. Return the problems with libraries.

    A server imports the URLs anyway. A task must see the same signal receivers, wherever it runs.
    """
    problems = []
    for app in apps.get_app_configs():
        for name in DISCOVERED_MODULES:
            if not module_has_submodule(app.module, name):
                continue
            try:
                import_module(f"{app.name}.{name}")
            except ModuleNotFoundError as error:
                # Many libraries ship optional tasks for Celery, which need not be installed.
                directories = Path(app.path).parts
                is_library = "site-packages" in directories or "dist-packages" in directories
                if not is_library:
                    raise
                problems.append(f"cannot import {app.name}.{name}: {error}")
    if _project_package():
        import_module(django_settings.ROOT_URLCONF)
    if bridge := celery_bridge():
        bridge.load_app("")
    startup_modules.update(sys.modules)
    return problems


def celery_bridge() -> Any:
    """Return the bridge's `_services` module if the project's Celery application uses microos."""
    if "celery" not in sys.modules:
        return None
    from microos.integrations.celery import _cluster

    if not _cluster.bridged_apps():
        return None
    from microos.integrations.celery import _services

    return _services


def declared_services() -> list[Service]:
    """Return the services in the imported modules of the installed apps and of the project.

    Raises:
        SettingsError: If two of them have the same name.
    """
    names = [_project_package(), *(app.name for app in apps.get_app_configs())]
    packages = tuple(f"{name}." for name in names)
    services: dict[str, Service] = {}
    first_seen_in: dict[str, str] = {}
    for module_name, module in sys.modules.copy().items():
        if not f"{module_name}.".startswith(packages):
            continue
        for service in _services_in(module):
            if service.name not in services:
                services[service.name] = service
                first_seen_in[service.name] = module_name
            elif services[service.name] is not service:  # Importing the same one is fine.
                origin = first_seen_in[service.name]
                problem = f"{origin} and {module_name} both create a service {service.name!r}"
                raise SettingsError([f"{problem}; rename one, or import it from the other module"])
    return [services[name] for name in sorted(services)]


def _services_in(module: object) -> list[Service]:
    values = list(getattr(module, "__dict__", {}).values())
    # `isinstance` would evaluate Django's lazy objects.
    return [value for value in values if issubclass(type(value), Service)]


def task_backend_aliases() -> list[str]:
    """Return the entries of `TASKS` that name our backend, or a subclass of it."""
    configured = getattr(django_settings, "TASKS", {})
    return [alias for alias, each in configured.items() if _is_task_backend(each.get("BACKEND"))]


def _is_task_backend(path: object) -> bool:
    if path == f"{APP}.MicroosTaskBackend":
        return True  # Even if its extra is missing, which the system check then reports.
    try:
        backend = import_string(str(path))
    except ImportError:
        return False  # Django reports this.
    return any(each.__module__.startswith(APP) for each in getattr(backend, "__mro__", ()))
