"""HTTP-only operations that provide the data for the web console's overview and charts.

Timestamps are in milliseconds since the Unix epoch, and rates are per second. Each `*_history`
field contains 30 data points that cover the requested `span`, and each chart contains 60 data
points.
"""

import re
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import quote

from msgspec import Struct, field

from microos._admin.cluster_view import (
    ClusterView,
    HealthLevel,
    Period,
    current_findings,
    level_of,
    milliseconds,
    repeat_points,
    worst_level,
)
from microos._admin.registry import AdminCaller, http_operation
from microos._base.limits import RING_SLOTS
from microos._base.security.actors import OWNER_NAME, actor, current_identity
from microos._base.security.scopes import ADMIN
from microos._base.version import microos_version
from microos._node.internals import features_of
from microos.monitor._findings import Finding, FindingLink

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.event import Event
    from microos.metrics._traffic import CallSeries

EVENT_MESSAGES = {
    "breaker.opened": (
        "{by} opened its circuit breaker for {endpoint} on {node}",
        "#/nodes/{node}",
    ),
    "config.changed": ("{author} changed config {name}", "#/config/{name}"),
    "leader.changed": ("{node} became the leader", "#/nodes/{node}"),
    "lock.lost": ("{node} lost lock {name}", "#/locks"),
    "member.died": ("{node} died", "#/nodes"),
    "member.joined": ("{node} joined", "#/nodes/{node}"),
    "member.left": ("{node} left", "#/nodes"),
    "service.appeared": ("{service} registered on {node}", "#/services/{service}"),
    "service.disappeared": ("{service} deregistered from {node}", "#/services"),
    "service.health": ("Health of {service} on {node} changed to {health}", "#/services/{service}"),
}
"""The message and link templates for each event of `monitor/_events/platform_events.py`."""

WARNING_EVENTS = ("breaker.opened", "lock.lost", "member.died", "service.disappeared")

POLL_INTERVAL = 0.25
"""Seconds between polls for changes."""

TRAFFIC_INTERVAL = 2.0
"""Seconds between traffic notifications."""


class NodeState(Struct):
    name: str
    state: str


class ConsoleUser(Struct):
    account: str | None
    """The account name, or null if the request uses the node's read-only token."""
    scopes: list[str]


class AlertCounts(Struct):
    """The number of findings, in total and for each section of the console."""

    overview: int
    services: int
    nodes: int
    events: int
    tasks: int
    locks: int


class ClusterSummary(Struct):
    name: str
    address: str
    """The address at which other nodes can join."""
    version: str
    secured: bool
    user: ConsoleUser
    nodes: list[NodeState]
    alerts: AlertCounts
    health: dict[str, dict[str, HealthLevel]]
    """The level of everything that has a finding, by the kind of subject and then by name."""


@http_operation(
    "dashboard.cluster",
    "GET /cluster",
    scope="microos:node:read",
    resource="status",
    includes=("members",),
)
async def summarize(node: Node) -> ClusterSummary:
    """Return the cluster's name, members and health, and the authenticated account."""
    cluster = ClusterView(node)
    nodes = [NodeState(name, state) for name, state in cluster.states.items()]

    findings = await current_findings(node)
    count_by_kind = Counter(finding.kind for finding in findings)
    return ClusterSummary(
        name=node.cluster,
        address=node.address,
        version=microos_version(),
        secured=features_of(node).kernel.keyring is not None,
        user=_console_user(),
        nodes=nodes,
        alerts=AlertCounts(
            overview=len(findings),
            services=count_by_kind["service"],
            nodes=count_by_kind["node"],
            events=count_by_kind["group"],  # The events section shows the consumer groups.
            tasks=count_by_kind["task"],
            locks=count_by_kind["lock"],
        ),
        health=_worst_levels(findings),
    )


def _worst_levels(findings: list[Finding]) -> dict[str, dict[str, HealthLevel]]:
    """Return the level of each subject's worst finding, by the kind of subject and then by name."""
    levels: dict[str, dict[str, HealthLevel]] = {}
    for finding in findings:
        level_by_subject = levels.setdefault(finding.kind, {})
        if finding.subject not in level_by_subject:  # The most severe findings come first.
            level_by_subject[finding.subject] = level_of(finding)
    return levels


def _console_user() -> ConsoleUser:
    if account := current_identity():
        return ConsoleUser(account.name, sorted(account.scopes))
    who = actor.get()
    if who is not None and who.kind == "owner":
        return ConsoleUser(OWNER_NAME, [ADMIN])
    return ConsoleUser(None, [])


@http_operation("dashboard.findings", "GET /findings", scope="microos:node:read", resource="doctor")
async def list_findings(node: Node) -> list[Finding]:
    """Return the cluster's current problems, most urgent first, as `microos doctor` does."""
    return await node.monitor.findings()


class CallTotals(Struct):
    rate: float | None
    error_rate: float | None
    p99_ms: float | None
    rate_history: list[float | None]
    error_rate_history: list[float | None]
    p99_history: list[float | None]
    shed_rate: float | None
    """The fraction of all calls and HTTP requests that were shed."""
    shed_rate_history: list[float | None]


class SlotCounts(Struct):
    slots: int
    fully_replicated: int


class QuorumSummary(Struct):
    leader: str | None
    term: int
    voters: int
    voters_up: int


class EventNotice(Struct):
    id: str
    time: int
    kind: str
    level: Literal["info", "warn"]
    message: str
    href: str


class Alert(Struct):
    """A finding of the health evaluator, as the console shows it."""

    id: str
    check: str
    subject: str
    level: HealthLevel
    title: str
    text: str
    """The details of the problem, or an empty string if the title says it all."""
    advice: str
    since: int
    """The Unix time at which the problem started, in milliseconds."""
    links: tuple[FindingLink, ...]
    history: list[float | None] = []
    """The error rate over the period, if the alert is about failing calls."""


def alert_of(finding: Finding, cluster: ClusterView) -> Alert:
    """Split a finding's problem into a title that is short enough for a headline, and the rest."""
    names = {*cluster.states, *cluster.services, finding.subject}
    title, details = _split_problem(finding.problem)

    if finding.check == "error_rate":
        history = cluster.traffic.of_service(finding.subject).error_rates()
    else:
        history = []

    return Alert(
        id=f"{finding.check} {finding.subject}",
        check=finding.check,
        subject=finding.subject,
        level=level_of(finding),
        title=_capitalize(title, names),
        text="" if details is None else f"{_capitalize(details, names)}.",
        advice=f"{_capitalize(finding.advice, names)}.",
        since=milliseconds(finding.since),
        links=finding.links,
        history=history,
    )


def _split_problem(problem: str) -> tuple[str, str | None]:
    """Return what precedes the first colon or semicolon, and what follows it, if there is one."""
    separator = re.search("[:;] ", problem)
    if separator is None:
        return problem, None
    return problem[: separator.start()], problem[separator.end() :]


def _capitalize(text: str, names: set[str]) -> str:
    """Capitalize a sentence, unless it starts with a case-sensitive name or identifier."""
    first_word = re.split("[ ,;]", text, maxsplit=1)[0]
    if first_word in names or not first_word.isalpha():
        return text
    return text[0].upper() + text[1:]


class ClusterOverview(Struct):
    health: Literal["ok", "warn", "error", "empty"]
    alerts: list[Alert]
    service_count: int
    metrics: CallTotals
    store: SlotCounts
    raft: QuorumSummary
    events: list[EventNotice]


@http_operation(
    "dashboard.overview",
    "GET /overview",
    scope="microos:node:read",
    resource="history",
    includes=("status",),
)
async def overview(node: Node, span: Period = 900, *, caller: AdminCaller) -> ClusterOverview:
    """Return the cluster's health, alerts, call totals and latest events."""
    cluster = await ClusterView.with_traffic(caller, span)
    status = cluster.statistics
    calls = cluster.traffic.kinds["rpc"]
    alerts = [alert_of(finding, cluster) for finding in cluster.findings]
    is_empty = not cluster.services and not alerts
    voters_up = sum(cluster.states.get(name) == "alive" for name in status.voters)
    return ClusterOverview(
        health="empty" if is_empty else worst_level(alert.level for alert in alerts),
        alerts=alerts,
        service_count=len(cluster.services),
        metrics=CallTotals(
            rate=calls.rate,
            error_rate=calls.error_rate,
            p99_ms=calls.quantile(0.99),
            rate_history=calls.rates(),
            error_rate_history=calls.error_rates(),
            p99_history=calls.quantiles(0.99),
            shed_rate=cluster.traffic.requests.shed_rate,
            shed_rate_history=cluster.traffic.requests.shed_rates(),
        ),
        store=SlotCounts(
            slots=RING_SLOTS, fully_replicated=RING_SLOTS - node.kv.statistics().under_replicated
        ),
        raft=QuorumSummary(
            leader=status.leader,
            term=status.raft_term,
            voters=len(status.voters),
            voters_up=voters_up,
        ),
        events=await _latest_events(node),
    )


async def _latest_events(node: Node) -> list[EventNotice]:
    """Describe the newest of microos's own events, or none if the caller may not read events."""
    if not features_of(node).kernel.access.has_scope("event.search", "microos:event:read"):
        return []

    from microos.event._store import suppress_gap

    notices = []
    with suppress_gap():
        for event in await node.events.search("microos.**", limit=8, reverse=True):
            kind = event.topic.removeprefix("microos.")
            if kind in EVENT_MESSAGES:  # Without a template, there is nothing to show.
                notices.append(_notice_of(event, kind))
    return notices


def _notice_of(event: Event[Any], kind: str) -> EventNotice:
    """Fill in the templates for this kind of event from the event's fields."""
    message_template, link_template = EVENT_MESSAGES[kind]
    fields = event.value
    if kind == "config.changed" and fields.get("namespace", "default") != "default":
        message_template += " in the namespace {namespace}"
        link_template += "?namespace={namespace}"
    url_encoded_fields = {name: quote(str(value), safe="") for name, value in fields.items()}
    reports_bad_health = "health" in fields and fields["health"] != "passing"
    is_warning = kind in WARNING_EVENTS or reports_bad_health
    return EventNotice(
        id=event.id,
        time=milliseconds(event.time),
        kind=kind,
        level="warn" if is_warning else "info",
        message=message_template.format_map(fields),
        href=link_template.format_map(url_encoded_fields),
    )


class ChartSeries(Struct):
    name: str
    points: list[float | None]
    """The evenly spaced values. Null marks an interval without a measurement."""
    is_error: bool = False


class Chart(Struct):
    name: str
    unit: str
    description: str
    series: list[ChartSeries]


class ChartAnnotation(Struct):
    """A config change, marked on charts to help correlate it with changes in the metrics."""

    time: int
    label: str


class ClusterCharts(Struct):
    start: int = field(name="from")
    to: int
    charts: list[Chart]
    annotations: list[ChartAnnotation]


def annotations_of(cluster: ClusterView) -> list[ChartAnnotation]:
    if not features_of(cluster.node).kernel.access.has_scope(
        "config.history", "microos:config:read"
    ):
        return []
    changes = cluster.node.config.audit(
        since=cluster.now / 1000 - cluster.period, limit=5, namespace="default"
    )
    return [ChartAnnotation(milliseconds(each.time), f"config {each.target}") for each in changes]


@http_operation("dashboard.metrics", "GET /metrics", scope="microos:node:read", resource="history")
async def charts(node: Node, span: Period = 900, *, caller: AdminCaller) -> ClusterCharts:
    """Return charts of calls, the KV store, CPU usage and Raft commits."""
    cluster = await ClusterView.with_traffic(caller, span)
    calls = cluster.traffic.kinds["rpc"]
    kv_operations = cluster.traffic.kinds["kv"]
    commits = cluster.traffic.kinds["commit"]

    error_rates = ChartSeries("errors", repeat_points(calls.error_rates()), is_error=True)
    call_rates = ChartSeries("calls", repeat_points(calls.rates()))
    return ClusterCharts(
        start=cluster.now - 1000 * span,  # `span` is in seconds.
        to=cluster.now,
        charts=[
            Chart("calls.duration", "ms", "Call latency, all services", _latency_series(calls)),
            Chart("calls.errors", "ratio", "Error rate, all services", [error_rates]),
            Chart("calls.rate", "/s", "Call rate, all services", [call_rates]),
            Chart("store.duration", "ms", "KV store latency", _latency_series(kv_operations)),
            Chart("node.cpu", "ratio", "CPU usage by node", _cpu_series(cluster.traffic.cpu)),
            Chart("raft.commit", "ms", "Raft commit latency", _latency_series(commits)),
        ],
        annotations=annotations_of(cluster),
    )


def _latency_series(calls: CallSeries) -> list[ChartSeries]:
    return [
        ChartSeries(f"p{percentile}", repeat_points(calls.quantiles(percentile / 100)))
        for percentile in (50, 90, 99)
    ]


def _cpu_series(usage_by_node: Mapping[str, Sequence[float | None]]) -> list[ChartSeries]:
    """Return the median CPU usage of all nodes, and that of the node that is busiest now."""
    from statistics import median

    medians = []
    for samples in zip(*usage_by_node.values(), strict=True):
        measured = [sample for sample in samples if sample is not None]
        medians.append(median(measured) if measured else None)
    busiest = max(usage_by_node, key=lambda name: usage_by_node[name][-1] or 0.0, default="")
    return [
        ChartSeries("median", repeat_points(medians)),
        ChartSeries(f"highest: {busiest}", repeat_points(usage_by_node.get(busiest, []))),
    ]


@http_operation(
    "dashboard.changes", "GET /changes", scope="microos:node:read", resource="status", readers=64
)
async def follow_changes(node: Node, *, caller: AdminCaller) -> AsyncIterator[list[str]]:
    """Stream change notifications, so that clients know which API resources to refetch.

    Each message lists the top-level path segments, such as `nodes`, whose data has changed. The
    first message is empty. Traffic statistics change continually, so a notification for them is
    sent every two seconds.
    """
    previous = _dependencies(node, caller.clock.now())
    yield []
    while True:
        await caller.clock.sleep(POLL_INTERVAL)
        current = _dependencies(node, caller.clock.now())
        if changed := [path for path in current if current[path] != previous[path]]:
            yield changed
        previous = current


_TASK_PATHS = ("tasks", "task-counts", "schedules")
_REPLICATED_PATHS = ("config", "config-namespaces", "streams", "events", "access")
_TRAFFIC_PATHS = (
    "cluster",
    "findings",
    "overview",
    "service-map",
    "services",
    "nodes",
    "raft",
    "metrics",
    "store",
    "databases",
    "groups",
)


def _dependencies(node: Node, now: float) -> dict[str, Any]:
    """Map each top-level API path segment to the state that its responses depend on."""
    status = node.statistics()
    cluster = (
        status.leader,
        [(member.name, member.state) for member in node.members()],
        [(each.name, each.health, each.version) for each in node.discovery.all_instances()],
        [each.name for each in node.monitor.outages()],
    )
    ring, _ = features_of(node).kernel.ring.current()
    # What changes continually depends on this counter, which advances at a fixed interval.
    tick = now // TRAFFIC_INTERVAL
    return {
        "ring": (cluster, ring.revision),
        "locks": (cluster, status.raft_applied_index, tick),  # Leases age.
        **dict.fromkeys(_TASK_PATHS, (cluster, tick)),
        **dict.fromkeys(_REPLICATED_PATHS, (cluster, status.raft_applied_index)),
        **dict.fromkeys(_TRAFFIC_PATHS, (cluster, tick)),
    }
