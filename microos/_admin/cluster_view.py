"""A snapshot of the cluster's members, services and recent traffic, for admin operations.

Collecting traffic statistics requires a query to every node, so concurrent requests share a cached
result. Aggregation takes time proportional to the cluster size, so it runs in a worker thread.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Literal
from weakref import WeakKeyDictionary

from msgspec import Struct, field
from msgspec.structs import replace

from microos._node.internals import features_of
from microos.errors import MicroosError
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.monitor._findings import Finding

if TYPE_CHECKING:
    from microos._admin.registry import AdminCaller
    from microos._node.node import Node
    from microos.discovery._instance import Instance
    from microos.metrics._traffic import CallSeries, NodeTraffic, TrafficHistory
    from microos.monitor._checks import CheckResult

Period = Literal[300, 900, 3600, 21600, 86400]
"""The length, in seconds, of the time window that statistics and charts cover."""

HealthLevel = Literal["ok", "warn", "error"]

_LEVELS: dict[str, HealthLevel] = {"passing": "ok", "warning": "warn", "critical": "error"}

MAX_AGE = 1.0
"""Seconds for which the other nodes' reports are cached and shared between requests."""


class CallRates(Struct):
    """The call rate per second, the error rate, and latency percentiles.

    The rate is null if the period wasn't measured, and the others also if it had no calls.
    """

    rate: float | None
    error_rate: float | None
    p50_ms: float | None
    p99_ms: float | None


class CallEdge(CallRates):
    """The calls from one service to another.

    If the calling node hosts exactly one service, the caller is identified by that service's name.
    Otherwise, the node name is used, without the suffix that tells workers apart.
    """

    source: str = field(name="from")
    to: str


def rates_of(series: CallSeries) -> tuple[float | None, float | None, float | None, float | None]:
    """Return the values of the `CallRates` fields for a call series."""
    return series.rate, series.error_rate, series.quantile(0.5), series.quantile(0.99)


class TrafficSummary:
    """Cluster-wide call statistics for one period, grouped by service, endpoint and caller.

    Args:
        is_live: If true, include only the two newest data points, the last of which is incomplete.
    """

    def __init__(self, reports: TrafficHistory, period: int, *, is_live: bool = False) -> None:
        from microos._admin import traffic_keys
        from microos.metrics._traffic import ClusterTraffic

        traffic = ClusterTraffic(reports, period, is_live=is_live)
        self.reports = reports
        self.idle = traffic.empty_series()
        """A series without any calls, which stands in for a key that the groups below lack."""

        self.kinds = {kind: traffic.of_kind(kind) for kind in ("rpc", "kv", "commit")}
        """The cluster's totals of RPC calls, KV operations and Raft commits."""
        self.requests = traffic.of_kind("rpc", "http")
        """The cluster's total of calls and HTTP requests."""
        self.routes = traffic.group_by(traffic_keys.by_route)
        """The HTTP requests, keyed by `APPLICATION METHOD ROUTE`."""
        self.endpoints = traffic.group_by(traffic_keys.by_endpoint)
        """The calls to each endpoint, keyed by `SERVICE.FUNCTION`."""
        self.services = traffic.by_service(self.endpoints | self.routes)
        """The calls and HTTP requests to each service, keyed by its name."""
        self.instances = traffic.group_by(traffic_keys.by_instance)
        """The attempts sent to each instance, keyed by service and node name.

        Callers measure these, so they include time in the instance's queue or blocked event loop.
        """
        self.handlers = traffic.group_by(traffic_keys.by_handler)
        """The time in each instance's handlers, keyed like `instances`."""

        calls_by_edge = traffic.group_by(traffic_keys.by_edge)
        self.edges = [
            CallEdge(*rates_of(calls), source=caller, to=service)
            for (caller, service), calls in calls_by_edge.items()
        ]
        """The call rates from each caller to each service that it has called."""
        self.forwarded = traffic.group_by(traffic_keys.by_peering)
        """The attempts sent to other clusters, keyed by service and peering."""
        self.cpu = {name: traffic.cpu(name) for name in reports.nodes}
        """Each node's CPU usage over the period, as a fraction of one core."""

        self._precompute_totals()

    def _precompute_totals(self) -> None:
        """Cache each total while we are in a worker thread, so as not to block the event loop."""
        _ = self.requests.total
        groups = self.services, self.endpoints, self.kinds, self.instances, self.handlers
        for group in (*groups, self.routes, self.forwarded):
            for series in group.values():
                _ = series.total

    def of_service(self, name: str) -> CallSeries:
        """Return the calls to a service and the HTTP requests that it served."""
        return self.services.get(name, self.idle)


class _TrafficCache:
    def __init__(self) -> None:
        import trio

        self.last_reports: dict[str, NodeTraffic] = {}
        self._lock = trio.Lock()
        self._summaries: dict[int, tuple[float, TrafficSummary]] = {}

    async def get(self, view: ClusterView, caller: AdminCaller) -> TrafficSummary:
        from trio import to_thread

        # Holding the lock while we collect makes concurrent requests wait for this one's result.
        async with self._lock:
            fetched_at, summary = self._summaries.get(view.period, (-inf, None))
            if summary is not None and caller.clock.now() - fetched_at <= MAX_AGE:
                return summary
            fetched_at = caller.clock.now()
            reports = await view.node.history.read(view.period)
            summary = await to_thread.run_sync(TrafficSummary, reports, view.period)
            self._summaries[view.period] = fetched_at, summary
            caller.clock.call_at(fetched_at + MAX_AGE, partial(self._expire, fetched_at))
            # Keep the previous report of a member that didn't respond, but forget former members.
            latest = self.last_reports | reports.nodes
            self.last_reports = {
                name: replace(report, points=[], latest=b"", archive=None)
                for name, report in latest.items()
                if name in view.states
            }
            return summary

    def _expire(self, fetched_at: float) -> None:
        """Free the summaries up to this age. Each takes megabytes, and may be the last for days."""
        self._summaries = {
            period: (at, summary)
            for period, (at, summary) in self._summaries.items()
            if at > fetched_at
        }


_caches: WeakKeyDictionary[Node, _TrafficCache] = WeakKeyDictionary()


class ClusterView:
    """A snapshot of the members and services. Use `with_traffic` to include call statistics."""

    traffic: TrafficSummary
    findings: list[Finding]
    last_reports: Mapping[str, NodeTraffic]
    """The last report from each member, even an unresponsive one, without its call history."""

    def __init__(self, node: Node, period: int = 900) -> None:
        self.node = node
        self.period = period
        self.statistics = node.statistics()
        self.members = current_members(node)
        self.states = {member.name: member.state.name.lower() for member in self.members}
        self._health = {each.service: each for each in node.monitor.services()}
        self.down_since = {name: each.down_since for name, each in self._health.items()}
        """When each service lost its last instance, or None if it has instances."""
        self.services: dict[str, list[Instance]] = {}
        """This cluster's own instances of each service."""
        self.imported: dict[str, list[Instance]] = {}
        for name in self._health:
            listed = node.discovery.instances(name)
            self.services[name] = [each for each in listed if not each.cluster]
            self.imported[name] = [each for each in listed if each.cluster]
        self.served: dict[str, list[Instance]] = {name: [] for name in self.states}
        """The instances on each node, by node name."""
        for instances in self.services.values():
            for instance in instances:
                if not instance.is_registered:
                    self.served.setdefault(instance.name, []).append(instance)

    @classmethod
    async def with_traffic(cls, caller: AdminCaller, period: int) -> ClusterView:
        """Return a view with `traffic` and `findings`, and set `caller.missing`."""
        import trio

        # Authorize here, because the reports may come from a cache that another caller filled.
        caller.access.require_scope("history", "microos:node:read")
        view = cls(caller.node, period)
        if view.node not in _caches:
            _caches[view.node] = _TrafficCache()
        cache = _caches[view.node]

        traffic_error: MicroosError | None = None

        async def read_traffic() -> None:
            nonlocal traffic_error
            try:
                view.traffic = await cache.get(view, caller)
            except MicroosError as error:
                # Raise it below, because the nursery would wrap it in an exception group.
                traffic_error = error

        async def read_findings() -> None:
            view.findings = await current_findings(view.node)  # A failure becomes a finding.

        # Read both concurrently, so that a hung node delays the response only once.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_traffic)
            nursery.start_soon(read_findings)
        if traffic_error is not None:
            raise traffic_error

        view.last_reports = cache.last_reports
        caller.missing = view.traffic.reports.missing
        return view

    @property
    def now(self) -> int:
        """The time of the reports, in Unix milliseconds."""
        return milliseconds(self.traffic.reports.time)

    def since(self, member: GossipMember) -> int:
        """Return when a member entered its current state, in Unix milliseconds."""
        return self.now - milliseconds(self.traffic.reports.clock - member.since)

    def findings_about(self, service: str) -> list[Finding]:
        """Return the findings about a service, and about the nodes or peerings that provide it."""
        instances = self.services.get(service, ())
        nodes = (("node", each.name) for each in instances if not each.is_registered)
        subjects = {("service", service), *nodes}
        if not instances:
            subjects |= {("peering", each.cluster) for each in self.imported.get(service, ())}
        return [each for each in self.findings if (each.kind, each.subject) in subjects]

    def health(self, service: str) -> HealthLevel:
        """Return a service's health. Trouble on a node only degrades the services that it runs."""
        levels: list[HealthLevel] = []
        if not self.services.get(service):
            if not self.imported.get(service):
                # A service that has only just lost its last instance has no finding yet.
                return "error"
            levels.append(_LEVELS[self._health[service].health])
        for finding in self.findings_about(service):
            if finding.kind == "service":
                levels.append(level_of(finding))
            elif finding.kind == "node" and finding.level == "critical":
                levels.append("warn")
        return worst_level(levels)


async def failing_checks(caller: AdminCaller, service: str = "") -> list[CheckResult]:
    """Return the failing checks if the caller may read them, and update `caller.missing`."""
    if not caller.access.has_scope("health", "microos:service:read"):
        return []
    report = await features_of(caller.node).health_reports.failing_checks(
        caller.timeout / 4, service
    )
    caller.missing = tuple(sorted({*(caller.missing or ()), *report.missing}))
    return report.checks


def current_members(node: Node) -> list[GossipMember]:
    """Return the members that haven't left, sorted by name."""
    members = (
        each for each in listed_members(node.members()) if each.state is not MemberState.LEFT
    )
    return sorted(members, key=lambda member: member.name)


def level_of(finding: Finding) -> HealthLevel:
    return "error" if finding.level == "critical" else "warn"


async def current_findings(node: Node) -> list[Finding]:
    """Return the problems for an operation that has already authorized its caller."""
    with features_of(node).kernel.access.exempt():
        return [each for each in await node.monitor.findings() if each.level != "info"]


def worst_level(levels: Iterable[HealthLevel]) -> HealthLevel:
    return max(levels, key=("ok", "warn", "error").index, default="ok")


def milliseconds(seconds: float) -> int:
    return int(1000 * seconds)


def repeat_points(points: Sequence[float | None]) -> list[float | None]:
    """Repeat each of a period's 30 data points to produce the 60 points that a chart expects."""
    return [point for point in points for _ in range(2)]
