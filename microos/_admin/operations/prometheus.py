"""HTTP service discovery for Prometheus (`http_sd_configs`).

Source: https://prometheus.io/docs/prometheus/latest/http_sd/
"""

import re
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from msgspec import Struct

from microos._admin.parameters import ServiceName
from microos._admin.registry import http_operation
from microos._node.internals import features_of
from microos.discovery._registration import parse_address
from microos.errors import UnavailableError

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.discovery._instance import Instance


class TargetGroup(Struct):
    targets: list[str]
    labels: dict[str, str]


@http_operation(
    "prometheus.targets",
    "GET /prometheus/targets",
    scope="microos:service:read",
    resource="instances",
    has_envelope=False,
)
async def targets(node: Node, service: ServiceName = "") -> list[TargetGroup]:
    """Return the announced HTTP servers, in the format of Prometheus HTTP service discovery.

    Args:
        service: Only return this service's servers.
    """
    groups: dict[tuple[str, str, str], TargetGroup] = {}
    for instance in http_servers(node):
        if service in ("", instance.service):
            group = _group_of(instance)
            # Every worker of a server announces the same address, which is scraped only once.
            key = instance.service, group.targets[0], group.labels["__metrics_path__"]
            groups.setdefault(key, group)
    return [groups[key] for key in sorted(groups)]


def http_servers(node: Node) -> list[Instance]:
    """Return the instances that have a valid HTTP URL, for a program that polls for them."""
    # Such a program keeps its previous list after an error, but would adopt an incomplete one.
    if not node.statistics().ready or node.discovery.is_stale:
        raise UnavailableError(
            f"node {node.name!r} is not in contact with most of the cluster, so its list of "
            "services may be incomplete; ask another node"
        )
    servers = []
    for instance in features_of(node).catalog.servers():
        with suppress(ValueError):
            parse_address(instance.service, instance.url)
            servers.append(instance)
    return servers


def _group_of(instance: Instance) -> TargetGroup:
    address = parse_address(instance.service, instance.url)
    url = urlsplit(instance.url)
    # The scheme, the target and the path make up the URL that Prometheus scrapes.
    path = instance.labels.get("metrics_path") or f"{url.path.rstrip('/')}/metrics"
    return TargetGroup(
        targets=[str(address)],
        labels={"__scheme__": url.scheme, "__metrics_path__": path, **_meta_labels(instance)},
    )


def _meta_labels(instance: Instance) -> dict[str, str]:
    """Return the labels that Prometheus offers to the user's relabeling rules and then discards."""
    facts = {
        "service": instance.service,
        "version": instance.version,
        "node": instance.name,
        "zone": instance.zone,
        "health": instance.health,
        "url": instance.url,
    }
    for name, value in instance.labels.items():
        # One invalid label name would make Prometheus reject the whole response.
        valid_name = re.sub("[^A-Za-z0-9_]", "_", name)
        facts[f"label_{valid_name}"] = value
    return {f"__meta_microos_{name}": value for name, value in facts.items()}
