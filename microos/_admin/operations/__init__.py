"""The admin operations, one module per topic. `_admin/registry.py` explains how to declare one."""

from collections.abc import Mapping

# Importing a module registers its operations.
from microos._admin.operations import (  # noqa: F401
    accounts,
    application_metrics,
    backup,
    call_gateway,
    cluster,
    config,
    config_editor,
    dashboard,
    db,
    event,
    forget,
    kv,
    locks,
    node_statistics,
    peering,
    policy,
    prometheus,
    registrations,
    ring,
    service_statistics,
    services,
    tasks,
    telemetry,
    traefik,
)
from microos._admin.registry import DECLARED, AdminOperation


def operations() -> Mapping[str, AdminOperation]:
    """Return all operations by name."""
    return DECLARED
