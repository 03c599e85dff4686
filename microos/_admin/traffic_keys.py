"""The keys by which `TrafficSummary` groups call statistics.

Each function receives who measured the calls, their kind and their name, and returns None to leave
them out. The module is imported lazily, so that the command line doesn't load the metrics feature.
"""

from microos.discovery._record import is_internal
from microos.metrics._traffic import service_of


def _called_service(kind: str, name: str) -> str | None:
    """Return the service that a series of calls went to, unless it is an internal one."""
    if kind != "rpc":
        return None
    service = service_of(name)
    return service if service and not is_internal(service) else None


def by_route(caller: str, kind: str, name: str) -> str | None:
    return name if kind == "http" else None


def by_endpoint(caller: str, kind: str, name: str) -> str | None:
    return name if _called_service(kind, name) else None


def by_edge(caller: str, kind: str, name: str) -> tuple[str, str] | None:
    service = _called_service(kind, name)
    return (caller, service) if service else None


def by_instance(caller: str, kind: str, name: str) -> tuple[str, str] | None:
    service, _, target = name.partition("@")
    is_listed = kind == "attempt" and target and not is_internal(service)
    return (service, target) if is_listed else None


def by_peering(caller: str, kind: str, name: str) -> tuple[str, str] | None:
    service, _, target = name.partition("@")
    peering, is_imported, _ = target.partition("@")  # An imported instance is `PEERING@MEMBER`.
    return (service, peering) if kind == "attempt" and is_imported else None


def by_handler(node: str, kind: str, name: str) -> tuple[str, str] | None:
    return (name, node) if kind == "handler" else None
