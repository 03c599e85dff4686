"""Operations that show the traffic of services, their endpoints and their instances."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from msgspec import Struct

import microos.monitor
from microos._admin.cluster_view import (
    CallEdge,
    CallRates,
    ClusterView,
    HealthLevel,
    Period,
    TrafficSummary,
    failing_checks,
    level_of,
    milliseconds,
    rates_of,
    repeat_points,
    worst_level,
)
from microos._admin.operations.dashboard import (
    Alert,
    ChartAnnotation,
    alert_of,
    annotations_of,
)
from microos._admin.output import project
from microos._admin.registry import AdminCaller, http_operation
from microos._base.security.authentication import PEERING_CALLER
from microos._base.security.scopes import EXPORT_SERVICE, EXPORT_TOPIC
from microos._node.internals import features_of
from microos.errors import MicroosError, RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos._peering.status import PeeringStatus
    from microos.discovery._instance import Instance
    from microos.event import Event
    from microos.metrics._traffic import CallSeries

TOPICS_TIMEOUT = 2.0
"""Seconds that the service map waits for the event store."""

PEERINGS_TIMEOUT = 1.0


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


class PeeringMapEntry(Struct):
    name: str
    """`peering NAME`, as in edges and publishers. No service has a space in its name."""
    health: HealthLevel
    state: str
    """As in `microos peering list`, or `importer` for a cluster that only uses our exports."""
    latency: float | None
    """The round-trip time in seconds, or null if the peering is down or only an importer."""
    lag: float | None
    """The seconds for which events may have been waiting, or null if nobody copies any."""


class ServiceMap(Struct):
    services: list[ServiceMapEntry]
    edges: list[CallEdge]
    topics: list[TopicFlow]
    topics_error: str
    """Why some publishers or consumer groups are missing, if they are."""
    peerings: list[PeeringMapEntry]


async def _topic_flows(cluster: ClusterView, caller: AdminCaller) -> tuple[list[TopicFlow], str]:
    """Return the subscribed topics that the caller may read, and why they are incomplete."""
    if not caller.access.has_scope("event.search", "microos:event:read"):
        return [], ""
    flows = _TopicFlows(cluster, caller)
    flows.add_transient_subscribers()
    flows.add_importers(_exports(cluster, caller, EXPORT_TOPIC))
    # The rest comes from the event store. If that is down, a partial map is better than none.
    try:
        with caller.clock.timeout(TOPICS_TIMEOUT):
            await flows.add_consumer_groups()
            await flows.add_publishers()
            return list(flows.topics.values()), ""
        problem = "the event store didn't respond in time"
    except MicroosError as error:
        problem = str(error)
    explanation = f"Some publishers or consumer groups are missing: {problem}."
    return list(flows.topics.values()), explanation


def _exports(cluster: ClusterView, caller: AdminCaller, prefix: str) -> list[tuple[str, str]]:
    """Return each importer with each of its services or topics, if the caller may list accounts."""
    if not caller.access.has_scope("account.list", "microos:account:read"):
        return []
    return [
        (PEERING_CALLER + account.name, scope.removeprefix(prefix))
        for account in cluster.node.auth.accounts.list()
        if not account.is_disabled
        for scope in account.scopes
        if scope.startswith(prefix)
    ]


class _TopicFlows:
    """Collects the subscribers and the publishers of the topics that a caller may read."""

    def __init__(self, cluster: ClusterView, caller: AdminCaller) -> None:
        self._cluster = cluster
        self._access = caller.access
        self.topics: dict[str, TopicFlow] = {}

    def add_transient_subscribers(self) -> None:
        for service, instances in self._cluster.services.items():
            for instance in instances:
                for subscription in instance.subscriptions:
                    self._add(subscription.patterns, TopicSubscriber(service, subscription.group))

    def add_importers(self, exports: list[tuple[str, str]]) -> None:
        for importer, pattern in exports:
            self._add((pattern,), TopicSubscriber(importer, group=""))

    async def add_consumer_groups(self) -> None:
        for group in await self._cluster.node.events.groups():
            health = worst_level(
                level_of(finding)
                for finding in self._cluster.findings
                if finding.kind == "group" and finding.subject == group.name
            )
            self._add(group.patterns, TopicSubscriber(group.service, group.name, group.lag, health))

    async def add_publishers(self) -> None:
        """Add the origins of the latest events to each topic that has been collected so far."""
        from microos.event._store import suppress_gap

        events = self._cluster.node.events
        since = self._cluster.now / 1000 - self._cluster.period
        for topic in self.topics.values():
            with suppress_gap():
                latest = await events.search(topic.name, since=since, limit=32, reverse=True)
                topic.publishers = sorted({self._publisher_name(event) for event in latest})

    def _add(self, patterns: tuple[str, ...], subscriber: TopicSubscriber) -> None:
        from microos.event._topic import may_see

        for pattern in patterns:
            if not may_see(self._access, pattern):
                continue
            topic = self.topics.setdefault(pattern, TopicFlow(pattern))
            if subscriber not in topic.subscribers:
                topic.subscribers.append(subscriber)

    def _publisher_name(self, event: Event[Any]) -> str:
        """Name a publisher like a caller, so that an application's workers share one box."""
        from microos.metrics._traffic import application_of

        if event.cluster:
            return f"peering {event.cluster}"
        served = self._cluster.served.get(event.origin, ())
        return served[0].service if len(served) == 1 else application_of(event.origin)


@http_operation(
    "dashboard.service_map", "GET /service-map", scope="microos:node:read", resource="history"
)
async def service_map(node: Node, span: Period = 900, *, caller: AdminCaller) -> ServiceMap:
    """Return the services and peerings, and the calls and events between them."""
    cluster = await ClusterView.with_traffic(caller, span)
    traffic = cluster.traffic
    topics, topics_error = await _topic_flows(cluster, caller)

    # An importer is on the map before it has made any calls.
    called = {(edge.source, edge.to) for edge in traffic.edges}
    unused = [
        CallEdge(*rates_of(traffic.idle), importer, service)
        for importer, service in _exports(cluster, caller, EXPORT_SERVICE)
        if (importer, service) not in called
    ]

    # Also include non-service callers, and services that received calls but have no instances.
    names = list(cluster.services)
    for edge in (*traffic.edges, *unused):
        names += [edge.source, edge.to]
    for topic in topics:
        names += topic.publishers
        names += [subscriber.service for subscriber in topic.subscribers]

    statuses = await features_of(node).peering.statuses(PEERINGS_TIMEOUT)
    peerings = {f"peering {each.name}": each for each in statuses}
    forwarded = [
        CallEdge(
            *rates_of(traffic.forwarded.get((service, each.name), traffic.idle)), service, name
        )
        for name, each in peerings.items()
        for service in each.services
    ]
    names += [edge.source for edge in forwarded]
    names = [name for name in dict.fromkeys(names) if name not in peerings]
    # A cluster that we import from under the name of its export gets one box for both directions.
    importers = [name for name in names if name.startswith(PEERING_CALLER)]
    return ServiceMap(
        [_map_entry(cluster, name) for name in names if name not in importers],
        [*traffic.edges, *unused, *forwarded],
        topics,
        topics_error,
        [_peering_entry(cluster, name, each) for name, each in peerings.items()]
        + [PeeringMapEntry(name, "ok", "importer", latency=None, lag=None) for name in importers],
    )


def _peering_entry(cluster: ClusterView, name: str, status: PeeringStatus) -> PeeringMapEntry:
    subject = ("peering", status.name)
    findings = [each for each in cluster.findings if (each.kind, each.subject) == subject]
    return project(PeeringMapEntry, status, name=name, health=worst_level(map(level_of, findings)))


def _map_entry(cluster: ClusterView, name: str) -> ServiceMapEntry:
    is_service = name in cluster.services or any(edge.to == name for edge in cluster.traffic.edges)
    if is_service:
        health = cluster.health(name)
    else:  # A mere caller never has instances, which `health` would report as an error.
        health = worst_level(map(level_of, cluster.findings_about(name)))
    return ServiceMapEntry(
        *rates_of(cluster.traffic.of_service(name)),
        name=name,
        health=health,
        instances=len(cluster.services.get(name, ())),
    )


class CallHistory(CallRates):
    rate_history: list[float | None]
    error_rate_history: list[float | None]
    rejection_rate: float | None
    """The fraction of calls that were rejected, which `error_rate` doesn't include."""
    shed_rate: float | None
    """The fraction of calls that were shed, which `error_rate` doesn't include either."""
    name: str


def _history_of(name: str, calls: CallSeries) -> CallHistory:
    return CallHistory(
        *rates_of(calls),
        rate_history=calls.rates(),
        error_rate_history=calls.error_rates(),
        rejection_rate=calls.rejection_rate,
        shed_rate=calls.shed_rate,
        name=name,
    )


class ServiceTraffic(CallHistory):
    health: HealthLevel
    versions: dict[str, float]
    """The fraction of calls that each version receives."""
    instances: int
    instances_up: int
    down_since: int | None
    """When the service lost its last instance, in Unix milliseconds, or null if it has any."""
    clusters: list[str]
    """The peerings that import the service. The counts above leave out their instances."""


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
    instances = cluster.services[name]
    split = cluster.node.routes.all().get(name, {})
    down_since = cluster.down_since[name]
    return project(
        ServiceTraffic,
        _history_of(name, cluster.traffic.of_service(name)),
        health=cluster.health(name),
        versions=_shares_by_version(instances, split),
        instances=len(instances),
        instances_up=sum(instance.state == "alive" for instance in instances),
        down_since=milliseconds(down_since) if down_since else None,
        clusters=sorted({instance.cluster for instance in cluster.imported[name]}),
    )


def _shares_by_version(
    instances: Iterable[Instance], split: Mapping[str, float]
) -> dict[str, float]:
    """Return the fraction of calls that each running version receives under a traffic split."""
    counts = Counter(instance.version for instance in instances)
    # Versions without an explicit traffic share split the remainder in proportion to their instance
    # counts.
    remainder = 1.0 - sum(share for version, share in split.items() if version in counts)
    unassigned_count = sum(count for version, count in counts.items() if version not in split)
    shares = {}
    for version, count in counts.items():
        if version in split:
            shares[version] = split[version]
        else:
            shares[version] = remainder * count / unassigned_count
    return shares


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
    is_registered: bool = False
    """Whether `node` is the ID of a registered instance, which has no node."""
    cluster: str = ""
    """The peering that imports the instance, in which case `node` is `PEERING@MEMBER`."""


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
    checks: "list[microos.monitor.CheckResult]"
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

    traffic = cluster.traffic
    calls = traffic.of_service(name)
    functions = node.discovery.endpoints(name)
    listed = [*cluster.services[name], *cluster.imported[name]]
    instances = [_instance_traffic(traffic, each) for each in listed]
    endpoints = [_endpoint_traffic(cluster, name, function) for function in functions]

    # A `ServiceDetail` has the fields of the service's summary, plus those that are given here.
    return project(
        ServiceDetail,
        _traffic_of(cluster, name),
        instances=instances,
        endpoints=endpoints,
        routes=_route_traffic(traffic, name),
        callers=[edge for edge in traffic.edges if edge.to == name],
        dependencies=[edge for edge in traffic.edges if edge.source == name],
        latency={
            "p50": repeat_points(calls.quantiles(0.5)),
            "p99": repeat_points(calls.quantiles(0.99)),
        },
        annotations=annotations_of(cluster),
        checks=await failing_checks(caller, name),
        alerts=[alert_of(each, cluster) for each in cluster.findings_about(name)],
    )


def _instance_traffic(traffic: TrafficSummary, instance: Instance) -> InstanceTraffic:
    key = (instance.service, instance.name)
    attempts = traffic.instances.get(key, traffic.idle)
    handlers = traffic.handlers.get(key, traffic.idle)
    report = None if instance.is_registered else traffic.reports.nodes.get(instance.name)
    return InstanceTraffic(
        *rates_of(attempts),
        node=instance.name,
        address=instance.address,
        state=instance.state,
        version=instance.version,
        in_flight=report.running.get(instance.service, 0) if report else None,
        health=instance.health,
        handler_p99_ms=handlers.quantile(0.99),
        is_registered=instance.is_registered,
        cluster=instance.cluster,
    )


def _endpoint_traffic(cluster: ClusterView, service: str, function: str) -> EndpointTraffic:
    calls = cluster.traffic.endpoints.get(f"{service}.{function}", cluster.traffic.idle)
    schema = checked_schema(
        f"{service}.{function}", cluster.node.discovery.schema(service, function)
    )
    parameters, result = signature_of(schema)
    return project(
        EndpointTraffic,
        _history_of(function, calls),
        parameters=parameters,
        result=result,
        idempotent=schema.get("idempotent") is True,
        description=str(schema.get("description", "")),
    )


def _route_traffic(traffic: TrafficSummary, service: str) -> list[CallHistory]:
    routes = []
    for key, requests in sorted(traffic.routes.items()):
        if key.startswith(f"{service} "):
            _, _, method_and_route = key.partition(" ")
            routes.append(_history_of(method_and_route, requests))
    return routes


def checked_schema(endpoint: str, announced: dict[str, Any] | None) -> dict[str, Any]:
    """Return an endpoint's schema or, if it is malformed, one that only describes the problem.

    An application can put anything into its schemas, which must not hide the other endpoints.
    """
    from microos._contracts.validation import check_endpoint_schema  # Most nodes are never asked.

    schema = announced or {}
    try:
        check_endpoint_schema(endpoint, schema)
    except ValueError as error:
        return {"description": f"The types are unknown, because the schema is invalid: {error}"}
    return schema


def signature_of(schema: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the JSON schemas of the named arguments and the result in a `checked_schema`."""
    arguments = schema.get("arguments", {})
    items = {item["title"]: item for item in arguments.get("prefixItems", ())}
    definitions = {"$defs": schema["$defs"]} if schema.get("$defs") else {}
    required = list(items)[: arguments.get("minItems", 0)]
    if keywords := schema.get("keywords"):
        items |= keywords["properties"]
        required += keywords["required"]
    parameters = {"type": "object", "properties": items, "required": required, **definitions}
    result = schema.get("returns", schema.get("yields", {}))
    return parameters, {**schema.get("rendered", result), **definitions}
