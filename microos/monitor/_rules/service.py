"""The health rules for services and their instances."""

from collections.abc import Callable, Iterator
from functools import partial
from statistics import median_low
from typing import Literal, NamedTuple
from urllib.parse import quote

from microos._base.types import region_of
from microos.discovery._instance import Instance
from microos.metrics._traffic import CallStatistics, service_of, service_total
from microos.monitor._evidence.recent_calls import WINDOW_MAX, Series, latest
from microos.monitor._evidence.snapshot import RECENT_WINDOW, ClusterSnapshot, NodeSnapshot
from microos.monitor._findings import (
    Finding,
    FindingLink,
    format_names,
    instance_link,
    pluralize,
    subject_link,
)

CRASHES_MIN = 4
"""A service is in a crash loop if this many of its processes have died within `RECENT_WINDOW`, and
more than it has instances. Processes that shut down, as in a deployment, don't count.
"""

CRASH_QUIET_PERIOD = 60.0
"""Seconds without a crash after which a crash loop has ended."""

CALLS_MIN = 5
"""The number of calls that an error rate or a sibling's latency should be based on."""

ERRORS_CRITICAL = 5
"""An error rate based on fewer failures than this is only a warning."""

SLOW_CALLS_MIN = 3
"""The minimum sample for reporting an instance as slow. It is small because callers avoid one."""

SLOW_MARGIN = 0.05
"""Seconds by which an instance must be slower than its siblings, since smaller gaps are noise."""

WARM_UP_TIME = 5.0
"""Seconds after a process has become ready in which its latency isn't judged."""


def _check_outages(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for outage in snapshot.outages:
        if outage.kind == "service" and outage.is_overdue:
            name = outage.name
            problem = f"service {name} is down"
            if outage.last_node:
                problem += f"; its last instance ran on {outage.last_node}"
            failover = {each.name for each in snapshot.peerings if name in each.failover}
            if clusters := [each for each in snapshot.clusters_serving(name) if each in failover]:
                problem += f"; its calls can fail over to cluster {format_names(clusters)}"
            yield Finding(
                "service_down",
                "critical",
                kind="service",
                subject=name,
                problem=problem,
                advice=f"start it or, if it has been retired, run `microos forget service {name}`",
                since=outage.since,
            )


def _describe_checks(snapshot: ClusterSnapshot, service: str) -> str:
    """Return the name and the output of each failing check, as seen on one of its nodes."""
    failing = sorted(
        (each for each in snapshot.checks if each.service == service),
        key=lambda each: each.state != "critical",
    )
    described: dict[str, str] = {}
    for each in failing:
        described.setdefault(each.name, f"check {each.name} on {each.node} ({each.note})")
    return f": {format_names(described.values())}" if described else ""


def _check_health(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    imported = {each.service for each in snapshot.imported}
    for service in snapshot.services:
        name = service.service
        if name in imported and not snapshot.instances.get(name):
            continue  # `check_peerings` reports a service that is only imported.
        if service.critical or service.warning:
            state = "critical" if service.critical else "degraded"
            is_registered = any(each.is_registered for each in snapshot.instances.get(name, ()))
            noun = "instance" if is_registered else "node"
            retired = (
                ", and `microos deregister` for any that you have retired" if is_registered else ""
            )
            yield Finding(
                "health_check",
                "critical" if service.critical else "warning",
                kind="service",
                subject=name,
                problem=f"service {name} is {state} on "
                f"{pluralize(service.critical or service.warning, noun)}"
                + _describe_checks(snapshot, name),
                advice=f"run `microos health {name}`{retired}",
            )


def _check_crashes(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the services whose processes keep dying, and likewise the members."""
    instance_counts = {
        each.service: each.passing + each.warning + each.critical for each in snapshot.services
    }
    for service, times in sorted(snapshot.crashes.items()):
        # One failed host may take many instances with it, which doesn't make a crash loop.
        if len(times) > instance_counts.get(service, 0):
            advice = (
                "investigate why its processes are dying; "
                f"`microos services {service} --history` lists the recent restarts"
            )
            yield from _crash_loop(snapshot, "service", service, times, advice)

    for name, times in sorted(snapshot.member_crashes.items()):
        advice = "check its log and its supervisor's, for example for an out-of-memory kill"
        yield from _crash_loop(snapshot, "node", name, times, advice)


def _crash_loop(
    snapshot: ClusterSnapshot,
    kind: Literal["service", "node"],
    subject: str,
    times: list[float],
    advice: str,
) -> Iterator[Finding]:
    """Report repeated crashes, unless they have stopped. `times` has the latest crash first."""
    latest_crash = times[0]
    first_crash = times[-1]
    if len(times) >= CRASHES_MIN and snapshot.time - latest_crash < CRASH_QUIET_PERIOD:
        yield Finding(
            "crash_loop",
            "warning",
            kind=kind,
            subject=subject,
            problem=(
                f"{subject} has crashed {len(times)} times in the last "
                f"{RECENT_WINDOW / 60:.0f} minutes"
            ),
            advice=advice,
            since=first_crash,
        )


def _check_error_rates(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Judge each endpoint and route separately, so that a busy one can't hide a broken one."""
    threshold = snapshot.thresholds.error_rate
    history = {**snapshot.calls.endpoints, **snapshot.calls.routes}
    calls_by_service = _latest_calls_by_service(history, snapshot)

    # There is one finding for each service with a failing endpoint, highest error rate first.
    error_rates: dict[str, float] = {}
    for service, endpoints in calls_by_service.items():
        if any(_has_error_rate(calls, threshold) for calls in endpoints.values()):
            total = service_total(endpoints)
            error_rates[service] = total.errors / total.count
    for service in sorted(error_rates, key=lambda name: error_rates[name], reverse=True):
        yield _error_rate_finding(service, calls_by_service[service], history, snapshot)


def _error_rate_finding(
    service: str,
    endpoints: dict[str, CallStatistics],
    history: dict[str, Series],
    snapshot: ClusterSnapshot,
) -> Finding:
    """Describe a service that has at least one failing endpoint or route.

    Args:
        endpoints: The latest calls to each of the service's endpoints and routes.
        history: The calls over time, by endpoint or route, which show when the errors began.
    """

    def is_failing(calls: CallStatistics) -> bool:
        return _has_error_rate(calls, snapshot.thresholds.error_rate)

    failing = {name: calls for name, calls in endpoints.items() if is_failing(calls)}
    failing_total = service_total(failing)
    overall = service_total(endpoints)

    # Quote the whole service's error rate only if that is over the threshold too. Otherwise it
    # would make the problem look harmless.
    names = format_names(failing)
    if is_failing(overall):
        problem = f"{_describe_errors(overall, service)}: the errors come from {names}"
    else:
        problem = _describe_errors(failing_total, names)

    command, links = _failed_traces(service, snapshot)
    return Finding(
        "error_rate",
        "critical" if failing_total.errors >= ERRORS_CRITICAL else "warning",
        kind="service",
        subject=service,
        problem=problem,
        advice=f"check the failed traces for the cause: `{command}`",
        since=min(_since(history[name], is_failing) for name in failing),
        links=links,
    )


def _latest_calls_by_service(
    history: dict[str, Series], snapshot: ClusterSnapshot
) -> dict[str, dict[str, CallStatistics]]:
    """Return the latest calls to each route, and to each endpoint of a known service."""
    registered = {each.service for each in snapshot.services}
    services: dict[str, dict[str, CallStatistics]] = {}
    for name, series in sorted(history.items()):
        is_route = name in snapshot.calls.routes
        service = name.partition(" ")[0] if is_route else service_of(name)
        if is_route or service in registered:
            services.setdefault(service, {})[name] = latest(series, snapshot.time, CALLS_MIN)
    return services


def _failed_traces(service: str, snapshot: ClusterSnapshot) -> tuple[str, tuple[FindingLink, ...]]:
    """Return the command and the console links that lead to a service's failed traces."""
    # A web application that hasn't announced a service has no page, and no spans by its name.
    if all(each.service != service for each in snapshot.services):
        return "microos traces --failed", (FindingLink("Failed traces", "#/traces?errors=1"),)
    traces = FindingLink("Failed traces", f"#/traces?errors=1&service={quote(service)}")
    return f"microos traces --failed --service {service}", (
        traces,
        subject_link("service", service),
    )


def _has_error_rate(calls: CallStatistics, rate: float) -> bool:
    """Return whether some calls have failed, and they are at least the fraction `rate` of all."""
    return calls.errors > 0 and calls.errors >= rate * calls.count


def _describe_errors(calls: CallStatistics, target: str) -> str:
    if calls.count == 1:
        return f"the last call to {target} failed"
    if calls.count < 4 * CALLS_MIN:  # A percentage would suggest more precision than there is.
        return f"{calls.errors} of the last {calls.count} calls to {target} failed"
    return f"{calls.errors / calls.count:.0%} of calls to {target} are failing"


def _since(series: Series, is_affected: Callable[[CallStatistics], bool]) -> float:
    """Return the start of the latest run of affected data points, or 0 if there is none."""
    since = 0.0
    for begin in sorted(series, reverse=True):
        if is_affected(series[begin]) and (not since or since - begin <= WINDOW_MAX):
            since = begin
        elif since:
            break
    return since


def _is_slow(calls: CallStatistics, limit: float) -> bool:
    return calls.durations.quantile(0.5) > limit


def _registered(service: str, snapshot: ClusterSnapshot) -> dict[str, Instance]:
    """Return a service's instances that have no node, by name."""
    return {each.name: each for each in snapshot.instances.get(service, ()) if each.is_registered}


def _check_slow_instances(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Compare each instance's typical call with the slow calls of its siblings.

    Comparing medians would flag an instance that happened to get a few expensive calls. Callers
    measure the latency, so only instances in the same region are siblings.
    """
    live = {node.name: node for node in snapshot.nodes if node.state != "dead"}
    for (service, _), instances in _sibling_groups(live, snapshot).items():
        registered = _registered(service, snapshot)
        tails = _tail_latencies(instances, snapshot.time)
        for name, series in instances.items():
            # A cold process is slow, and so was its predecessor of the same name as it shut down.
            # Callers then avoid the instance, so those few calls would decide for up to a minute.
            warm_at = 0.0 if name in registered else live[name].ready_since + WARM_UP_TIME
            judged = {begin: point for begin, point in series.items() if begin >= warm_at}
            calls = latest(judged, snapshot.time, SLOW_CALLS_MIN)
            sibling_tails = [tail for other, tail in tails.items() if other != name]
            if calls.durations.count < SLOW_CALLS_MIN or not sibling_tails:
                continue
            median = calls.durations.quantile(0.5)
            sibling_tail = median_low(sibling_tails)
            limit = max(snapshot.thresholds.slow_factor * sibling_tail, sibling_tail + SLOW_MARGIN)
            if median > limit:
                since = _since(judged, partial(_is_slow, limit=limit))
                link = instance_link(service, name, is_registered=name in registered)
                yield _slow_instance_finding(service, name, median, sibling_tail, since, link)


def _sibling_groups(
    live: dict[str, NodeSnapshot], snapshot: ClusterSnapshot
) -> dict[tuple[str, str], dict[str, Series]]:
    """Return the attempts sent to each live instance, by service and region, then by node name."""
    registered = {each.service: _registered(each.service, snapshot) for each in snapshot.services}
    groups: dict[tuple[str, str], dict[str, Series]] = {}
    for instance, series in sorted(snapshot.calls.instances.items()):
        service, _, name = instance.partition("@")
        if name in registered.get(service, ()):
            zone = registered[service][name].zone
        elif name in live and service in registered:
            zone = live[name].advert.zone
        else:
            continue
        region = region_of(zone) if "/" in zone else ""
        groups.setdefault((service, region), {})[name] = series
    return groups


def _tail_latencies(instances: dict[str, Series], now: float) -> dict[str, float]:
    """Return the 90th percentile of each instance that has had enough calls, and works."""
    tails = {}
    for name, series in instances.items():
        calls = latest(series, now, CALLS_MIN)
        # An instance that fails at once would make the healthy ones look slow.
        works = 2 * (calls.errors + calls.rejections + calls.shed) < calls.count
        if calls.count >= CALLS_MIN and works:
            tails[name] = calls.durations.quantile(0.9)
    return tails


def _slow_instance_finding(
    service: str, node: str, median: float, sibling_tail: float, since: float, link: FindingLink
) -> Finding:
    median_ms = 1000 * median
    filters = f"service={quote(service)}&node={quote(node)}&min_ms={median_ms / 2:.0f}"
    traces = FindingLink("Slow traces", f"#/traces?{filters}")
    return Finding(
        "slow_instance",
        "warning",
        kind="service",
        subject=service,
        problem=(
            f"{service} is slow on {node}: calls typically take {median_ms:.0f} ms, while 90% take "
            f"less than {max(1, 1000 * sibling_tail):.0f} ms on its siblings"
        ),
        advice=f"check the CPU, the logs and the dependencies of {node}, or restart it",
        since=since,
        links=(traces, subject_link("service", service), link),
    )


class _OpenCircuit(NamedTuple):
    endpoint: str
    instance: str
    caller: str
    age: float


def _open_circuits(snapshot: ClusterSnapshot) -> dict[str, list[_OpenCircuit]]:
    """Return the open circuits to the live instances of each known service."""
    names = {node.node_id: node.name for node in snapshot.nodes if node.state != "dead"}
    for instances in snapshot.instances.values():
        for each in instances:
            # Like a dead node, an instance that fails its check has a finding already.
            if each.is_registered and each.health != "critical":
                names[each.node] = each.name
    circuits: dict[str, list[_OpenCircuit]] = {each.service: [] for each in snapshot.services}
    for caller in snapshot.nodes:
        for endpoint, node_id, age in caller.symptoms.circuits:
            service = service_of(endpoint)
            if node_id in names and service in circuits:
                circuits[service].append(_OpenCircuit(endpoint, names[node_id], caller.name, age))
    return circuits


def _check_circuits(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for service, circuits in _open_circuits(snapshot).items():
        if not circuits:
            continue
        endpoints = sorted({circuit.endpoint for circuit in circuits})
        instances = sorted({circuit.instance for circuit in circuits})
        callers = sorted({circuit.caller for circuit in circuits})
        is_registered = instances[0] in _registered(service, snapshot)
        link = instance_link(service, instances[0], is_registered=is_registered)
        yield Finding(
            "open_circuit",
            "warning",
            kind="service",
            subject=service,
            problem=(
                f"circuit open for {format_names(endpoints)} on {format_names(instances)}: calls "
                f"from {format_names(callers)} timed out or were refused"
            ),
            advice=(
                f"check whether {format_names(instances)} is overloaded or stuck; the circuit "
                "closes once trial calls succeed"
            ),
            since=snapshot.time - max(circuit.age for circuit in circuits),
            links=(subject_link("service", service), link),
        )


SERVICE_RULES = (
    _check_outages,
    _check_health,
    _check_crashes,
    _check_error_rates,
    _check_slow_instances,
    _check_circuits,
)
