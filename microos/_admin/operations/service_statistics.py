"""Operations that show the traffic of services, their endpoints and their instances."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from msgspec import Struct

import microos.monitor
from microos._admin.cluster_view import (
    CallEdge,
    CallRates,
    ClusterView,
    HealthLevel,
    Period,
    failing_checks,
    level_of,
    milliseconds,
    rates_of,
    repeat_points,
    worst_level,
)
from microos._admin.operations.dashboard import Alert, ChartAnnotation, alert_of, annotations_of
from microos._admin.output import project
from microos._admin.registry import AdminCaller, http_operation
from microos.errors import MicroosError, RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.metrics._traffic import CallSeries

TOPICS_TIMEOUT = 2.0
"""Seconds that the service map waits for the event store."""


class ServiceMapEntry(CallRates):
    name: str
    health: HealthLevel
    instances: int


class TopicSubscriber(Struct):
    service: str
    group: str
    """Empty for a transient subscription without a group."""
    lag: int = 0
    health: HealthLevel = "ok"


class TopicFlow(Struct):
    name: str
    """A topic or a pattern that a service subscribes to."""
    publishers: list[str] = []
    """The origins of the latest durable events. Transient messages aren't recorded."""
    subscribers: list[TopicSubscriber] = []


class ServiceMap(Struct):
    services: list[ServiceMapEntry]
    edges: list[CallEdge]
    topics: list[TopicFlow]
    topics_error: str
    """Why some publishers or consumer groups are missing, if they are."""


async def _topic_flows(cluster: ClusterView, caller: AdminCaller) -> tuple[list[TopicFlow], str]:
    """Return the subscribed topics that the caller may read, and why they are incomplete."""
    from microos.event._topic import may_see
    from microos.metrics._traffic import application_of

    events, topics = cluster.node.events, dict[str, TopicFlow]()
    if not caller.access.has_scope("event.search", "microos:event:read"):
        return [], ""

    def add(patterns: tuple[str, ...], subscriber: TopicSubscriber) -> None:
        for pattern in (each for each in patterns if may_see(caller.access, each)):
            subscribers = topics.setdefault(pattern, TopicFlow(pattern)).subscribers
            if subscriber not in subscribers:
                subscribers.append(subscriber)

    def publisher(origin: str) -> str:
        """Name a publisher like a caller, so that an application's workers share one box."""
        served = cluster.served.get(origin, ())
        return served[0].service if len(served) == 1 else application_of(origin)

    for name, instances in cluster.services.items():
        for each in (each for instance in instances for each in instance.subscriptions):
            add(each.patterns, TopicSubscriber(name, each.group))
    problem, since = "the event store didn't respond in time", cluster.now / 1000 - cluster.period
    try:
        with caller.clock.timeout_at(caller.clock.now() + TOPICS_TIMEOUT):
            for group in await events.groups():
                health = worst_level(
                    level_of(each)
                    for each in cluster.findings
                    if (each.kind, each.subject) == ("group", group.name)
                )
                add(group.patterns, TopicSubscriber(group.service, group.name, group.lag, health))
            for topic in topics.values():
                found = await events.search(topic.name, since=since, limit=32, reverse=True)
                topic.publishers = sorted({publisher(event.origin) for event in found})
            return [*topics.values()], ""
    except MicroosError as error:
        problem = str(error)
    return [*topics.values()], f"Some publishers or consumer groups are missing: {problem}."


@http_operation(
    "dashboard.service_map", "GET /service-map", scope="microos:node:read", resource="history"
)
async def service_map(node: Node, span: Period = 900, *, caller: AdminCaller) -> ServiceMap:
    """Return the services and the calls and events between them."""
    cluster = await ClusterView.with_traffic(caller, span)
    traffic, entries = cluster.traffic, []
    # Also include non-service callers, and services that received calls but have no instances.
    ends = [name for edge in traffic.edges for name in (edge.source, edge.to)]
    topics, topics_error = await _topic_flows(cluster, caller)
    for topic in topics:
        ends += [*topic.publishers, *(each.service for each in topic.subscribers)]
    for name in dict.fromkeys([*cluster.services, *ends]):
        instances = len(cluster.services.get(name, ()))
        health = worst_level(map(level_of, cluster.findings_about(name)))
        if name in cluster.services or any(edge.to == name for edge in traffic.edges):
            health = cluster.health(name)
        entries.append(
            ServiceMapEntry(*rates_of(traffic.of_service(name)), name, health, instances)
        )
    return ServiceMap(entries, traffic.edges, topics, topics_error)


class CallHistory(CallRates):
    rate_history: list[float | None]
    error_rate_history: list[float | None]
    rejection_rate: float | None
    """The fraction of calls that were rejected, which `error_rate` doesn't include."""
    name: str


def _history_of(calls: CallSeries) -> tuple[Any, Any, Any, Any, Any, Any, Any]:
    """Return the values of the `CallHistory` fields, apart from the name."""
    return *rates_of(calls), calls.rates(), calls.error_rates(), calls.rejection_rate


class ServiceTraffic(CallHistory):
    health: HealthLevel
    versions: dict[str, float]
    """The fraction of calls that each version receives."""
    instances: int
    instances_up: int
    down_since: int | None
    """When the service lost its last instance, in Unix milliseconds, or null if it has any."""


@http_operation(
    "dashboard.services", "GET /services", scope="microos:service:read", resource="services"
)
async def list_traffic(
    node: Node, span: Period = 900, *, caller: AdminCaller
) -> list[ServiceTraffic]:
    """Return the health and traffic of every service."""
    cluster = await ClusterView.with_traffic(caller, span)
    return [_traffic_of(cluster, name) for name in cluster.services]


def _traffic_of(cluster: ClusterView, name: str) -> ServiceTraffic:
    instances, calls = cluster.services[name], cluster.traffic.of_service(name)
    split = cluster.node.routes.all().get(name, {})
    counts = Counter(instance.version for instance in instances)
    # Versions without an explicit traffic share split the remainder in proportion to their instance
    # counts.
    others = sum(count for version, count in counts.items() if version not in split)
    rest = 1.0 - sum(share for version, share in split.items() if version in counts)
    return ServiceTraffic(
        *_history_of(calls),
        name=name,
        health=cluster.health(name),
        versions={v: split[v] if v in split else rest * counts[v] / others for v in counts},
        instances=len(instances),
        instances_up=sum(instance.state == "alive" for instance in instances),
        down_since=milliseconds(since) if (since := cluster.down_since[name]) else None,
    )


class InstanceTraffic(CallRates):
    """The attempts that were sent to one instance, as measured by their callers."""

    node: str
    address: str
    state: str
    version: str
    in_flight: int | None
    """The number of running handlers, or null if the node didn't respond."""
    health: str
    """The worst state among the instance's health checks."""
    handler_p99_ms: float | None = None
    """The latency of the handlers alone, without the time that calls wait before they start."""


class EndpointTraffic(CallHistory):
    parameters: dict[str, Any]
    """The JSON schema of the arguments, as an object keyed by parameter name."""
    result: dict[str, Any]
    """The JSON schema of the result."""
    idempotent: bool
    """Whether the endpoint is declared idempotent."""
    description: str
    """The handler's docstring, truncated to 1,000 characters."""


class ServiceDetail(ServiceTraffic):
    instances: list[InstanceTraffic]  # type: ignore[assignment]
    endpoints: list[EndpointTraffic]
    routes: list[CallHistory]
    """The HTTP routes that received requests, as measured by the tracing middleware."""
    callers: list[CallEdge]
    dependencies: list[CallEdge]
    latency: dict[str, list[float | None]]
    """The chart points for `p50` and `p99`, in milliseconds."""
    annotations: list[ChartAnnotation]
    alerts: list[Alert]
    checks: list[microos.monitor.CheckResult]
    """The health checks that are failing, with their output."""


@http_operation(
    "dashboard.service",
    "GET /services/{name}",
    scope="microos:service:read",
    resource="services",
    includes=("instances", "schema"),
)
async def describe(
    node: Node, name: str, span: Period = 900, *, caller: AdminCaller
) -> ServiceDetail:
    """Return the traffic of one service by instance, by endpoint and by caller."""
    cluster = await ClusterView.with_traffic(caller, span)
    if name not in cluster.services:
        raise RejectedError(
            f"there is no service named {name!r}; `microos services` lists the services",
            reason="unknown_endpoint",
        )
    traffic, instances, endpoints = cluster.traffic, [], []
    for each in cluster.services[name]:
        rates = rates_of(traffic.instances.get((name, each.name), traffic.idle))
        report = traffic.reports.nodes.get(each.name)
        running = report.running.get(name, 0) if report else None
        handled = traffic.handlers.get((name, each.name), traffic.idle).quantile(0.99)
        instances.append(
            InstanceTraffic(
                *rates,
                each.name,
                each.address,
                each.state,
                each.version,
                running,
                each.health,
                handled,
            )
        )
    for function in node.discovery.endpoints(name):
        calls = traffic.endpoints.get(f"{name}.{function}", traffic.idle)
        schema = node.discovery.schema(name, function) or {}
        about = schema.get("idempotent") is True, str(schema.get("description", ""))
        endpoints.append(
            EndpointTraffic(
                *_history_of(calls),
                function,
                *signature_of(schema),
                *about,
            )
        )
    return project(
        ServiceDetail,
        _traffic_of(cluster, name),
        instances=instances,
        endpoints=endpoints,
        routes=[
            CallHistory(*_history_of(calls), route.partition(" ")[2])
            for route, calls in sorted(traffic.routes.items())
            if route.startswith(f"{name} ")
        ],
        callers=[edge for edge in traffic.edges if edge.to == name],
        dependencies=[edge for edge in traffic.edges if edge.source == name],
        latency={
            f"p{p}": repeat_points(traffic.of_service(name).quantiles(p / 100)) for p in (50, 99)
        },
        annotations=annotations_of(cluster),
        checks=await failing_checks(caller, name),
        alerts=[alert_of(each, cluster) for each in cluster.findings_about(name)],
    )


def signature_of(schema: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the JSON schemas of an endpoint's named arguments and of its result."""
    arguments = schema.get("arguments", {})
    items = {item["title"]: item for item in arguments.get("prefixItems", ())}
    definitions = {"$defs": schema["$defs"]} if schema.get("$defs") else {}
    required = list(items)[: arguments.get("minItems", 0)]
    if keywords := schema.get("keywords"):
        items |= keywords["properties"]
        required += keywords["required"]
    parameters = {"type": "object", "properties": items, "required": required, **definitions}
    return parameters, {**schema.get("returns", schema.get("yields", {})), **definitions}
